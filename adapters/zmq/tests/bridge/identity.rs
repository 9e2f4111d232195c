//! What a peer says of itself is shown, and decides nothing. [zmq 8.1] [weida 20]

use weida_bridge::{MemoryFabric, Outcome, Pattern};
use weida_zmq::bridge::{FrameLayout, SocketPattern};
use weida_zmq::{Context, DealerSocket, Message, SocketOptions};

use crate::world::{World, eventually, ingress, listener, soon};

const ANSWER: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";

fn named(id: &str) -> DealerSocket {
    let mut options = SocketOptions::default();
    options.routing_id = Some(id.to_owned().into());
    DealerSocket::with_options(&Context::new(), options).unwrap()
}

/// A routing id shaped like a fingerprint is a label: quoted as a claim, in the metadata only when the route says so, and
/// nowhere near the peer.
#[tokio::test]
async fn zmq_s8_31_a_routing_id_is_a_label_and_nothing_else() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", Outcome::Indeterminate);
    let mut config = listener(SocketPattern::Router);
    let mut route = ingress("ask", Pattern::Request, FrameLayout::Single);
    route.route.labels = true;
    config.routes.sources.push(route);
    let world = World::start(config, &fabric).await;
    let dealer = named(ANSWER);
    dealer.connect(&world.endpoint).unwrap();
    dealer.send(Message::multipart(["", "q"])).await.unwrap();
    let message = soon(probe.next()).await;
    assert_eq!(message.peer, None);
    let session = message.session.unwrap();
    assert_eq!(session.principal.as_ref().unwrap().as_str(), "anonymous");
    let hex: String = ANSWER.bytes().map(|it| format!("{it:02x}")).collect();
    assert_eq!(&*session.foreign, hex);
    let headers: Vec<_> = message.meta.iter().collect();
    assert_eq!(
        headers,
        [
            ("gateway.principal", "anonymous"),
            ("zmq.routing-id", &*hex)
        ]
    );
}

/// Nothing of a peer outlives its connection: the same id comes back as somebody who has asked nothing.
#[tokio::test]
async fn zmq_s8_30_a_peer_has_no_state_beyond_its_connection() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", Outcome::Indeterminate);
    let mut config = listener(SocketPattern::Router);
    config
        .routes
        .sources
        .push(ingress("ask", Pattern::Request, FrameLayout::Single));
    let world = World::start(config, &fabric).await;
    probe.hold();
    for visit in 1..=3 {
        let dealer = named("again");
        dealer.connect(&world.endpoint).unwrap();
        dealer.send(Message::multipart(["", "q"])).await.unwrap();
        eventually("asked", || probe.seen() == visit).await;
        drop(dealer);
        eventually("left", || world.metrics.peers.get() == 0).await;
    }
    probe.release_all();
    eventually("nothing is kept", || world.metrics.pending.get() == 0).await;
}

/// Whether a second claim of an id is the same peer come back or a rogue cannot be known; both addresses are told.
#[test]
fn zmq_s8_35_a_second_claim_is_logged_with_both_addresses() {
    use std::io::Write;
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);
    impl Write for Log {
        fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(line)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    let log = Log::default();
    let lines = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(move || lines.clone())
        .finish();
    // With a single dispatcher, a callsite that another test's thread reaches first stays disabled.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    // One thread, so that the whole adapter logs here.
    tracing::subscriber::with_default(subscriber, || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let fabric = MemoryFabric::new();
            let _probe = fabric.add_ingress("ask", Outcome::Indeterminate);
            let mut config = listener(SocketPattern::Router);
            config
                .routes
                .sources
                .push(ingress("ask", Pattern::Request, FrameLayout::Single));
            let world = World::start(config, &fabric).await;
            let (first, second) = (named("one"), named("one"));
            first.connect(&world.endpoint).unwrap();
            soon(first.wait_for_peers(1)).await.unwrap();
            second.connect(&world.endpoint).unwrap();
            eventually("the duplicate is counted", || {
                world.metrics.duplicate_ids.get() > 0
            })
            .await;
        });
    });
    let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let line = log
        .lines()
        .find(|line| line.contains("duplicate routing id"))
        .unwrap();
    assert_eq!(line.matches("127.0.0.1:").count(), 2, "{line}");
    assert!(
        line.contains("claimed by 127") && line.contains("in use by 127"),
        "{line}"
    );
}
