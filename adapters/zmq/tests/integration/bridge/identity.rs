//! Tests that a peer's routing ID is used only as a label, never as an authenticated identity.

use weida_engine::{MemoryRouteTable, Outcome, Pattern};
use weida_testkit::wait_for;
use weida_zmq::bridge::{FrameLayout, SocketPattern};
use weida_zmq::{Context, DealerSocket, Message, SocketOptions};

use crate::bridge::support::{TestAdapter, listener, source_listener, source_route, with_timeout};

const FINGERPRINT: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";

fn dealer_with_id(id: &str) -> DealerSocket {
    let mut options = SocketOptions::default();
    options.routing_id = Some(id.to_owned().into());
    DealerSocket::with_options(&Context::new(), options).unwrap()
}

/// A routing ID that looks like a key fingerprint appears only in the session and the optional
/// headers.
#[tokio::test]
async fn routing_id_is_not_treated_as_an_identity() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Indeterminate);
    let mut config = listener(SocketPattern::Router);
    let mut route = source_route("ask", Pattern::Request, FrameLayout::Single);
    route.route.add_client_headers = true;
    config.routes.sources.push(route);
    let adapter = TestAdapter::start(config, &route_table).await;
    let dealer = dealer_with_id(FINGERPRINT);
    dealer.connect(&adapter.endpoint).unwrap();
    dealer.send(Message::multipart(["", "q"])).await.unwrap();
    let message = with_timeout(probe.next()).await;
    assert_eq!(message.peer, None);
    let session = message.session.unwrap();
    assert_eq!(session.principal.as_ref().unwrap().as_str(), "anonymous");
    let hex: String = FINGERPRINT
        .bytes()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    assert_eq!(&*session.client_id, hex);
    let headers: Vec<_> = message.headers.iter().collect();
    assert_eq!(
        headers,
        [
            ("gateway.principal", "anonymous"),
            ("zmq.routing-id", &*hex)
        ]
    );
}

#[tokio::test]
async fn peer_state_is_released_on_disconnect() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Indeterminate);
    let config = source_listener(
        SocketPattern::Router,
        "ask",
        Pattern::Request,
        FrameLayout::Single,
    );
    let adapter = TestAdapter::start(config, &route_table).await;
    probe.hold();
    for round in 1..=3 {
        let dealer = dealer_with_id("again");
        dealer.connect(&adapter.endpoint).unwrap();
        dealer.send(Message::multipart(["", "q"])).await.unwrap();
        wait_for("the request arrives", || probe.seen() == round).await;
        drop(dealer);
        wait_for("the peer has disconnected", || {
            adapter.metrics.peers.get() == 0
        })
        .await;
    }
    probe.release_all();
    wait_for("no request is pending", || {
        adapter.metrics.pending.get() == 0
    })
    .await;
}

/// A duplicate ID may be a reconnecting peer or an impostor, so the log names both addresses.
#[test]
fn duplicate_routing_id_is_logged_with_both_addresses() {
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
            let route_table = MemoryRouteTable::new();
            let _probe = route_table.add_ingress("ask", Outcome::Indeterminate);
            let config = source_listener(
                SocketPattern::Router,
                "ask",
                Pattern::Request,
                FrameLayout::Single,
            );
            let adapter = TestAdapter::start(config, &route_table).await;
            let first = dealer_with_id("one");
            let second = dealer_with_id("one");
            first.connect(&adapter.endpoint).unwrap();
            with_timeout(first.wait_for_peers(1)).await.unwrap();
            second.connect(&adapter.endpoint).unwrap();
            wait_for("the duplicate is counted", || {
                adapter.metrics.duplicate_ids.get() > 0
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
