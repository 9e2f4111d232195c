//! A weida peer that drains: what it refuses for that is sent to its successor.

use tokio::task::JoinSet;
use weida::{Binding, Drained, Runtime, TransferMeta, Trust};
use weida_bridge::metrics::RetryCause;
use weida_bridge::{DropCause, Outcome, Refusal};
use weida_testkit::UdpRelay;

use crate::world::{Gate, PATIENCE, Peer, eventually, message, within};

fn route(pattern: &str, url: &str, rest: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "plant/#" }}
to = {{ weida = "{url}", pattern = "{pattern}" }}
{rest}
"##
    )
}

/// Keeps a runtime's drain from ending: a finished transfer that its peer never acknowledges.
struct Stuck {
    _sink: (Peer, Binding),
    _relay: UdpRelay,
}

impl Stuck {
    async fn on(runtime: &Runtime) -> Self {
        let sink = Peer::new();
        let _puller = sink.listener.puller("/sink").unwrap();
        let tls = sink.identity.clone();
        let address = ([127, 0, 0, 1], 0).into();
        let binding = sink.listener.bind_quic(address, tls).await.unwrap();
        let relay = UdpRelay::start(binding.local_addr(), 1).await.unwrap();
        let pusher = runtime.pusher(Trust::by_address());
        let url = format!("weida://{}@{}/sink", sink.key(), relay.addr());
        within("the sink", pusher.connect(&url)).await.unwrap();
        relay.cut();
        pusher.send(b"stuck").await.unwrap();
        Self {
            _sink: (sink, binding),
            _relay: relay,
        }
    }
}

/// Drains a runtime for as long as `late` takes, however slow the machine is, and ends it then.
async fn drain_through(runtime: &Runtime, late: impl Future<Output = ()>) -> Drained {
    let draining = runtime.clone().drain(PATIENCE * 2);
    let ended = async {
        late.await;
        runtime.clone().shutdown().await;
    };
    // The drain is polled first: it has begun before anything comes late.
    let (drained, ()) = within("the drain", async { tokio::join!(draining, ended) }).await;
    drained
}

/// A push that the peer stops because it drains is not refused: it waits, and its successor has it, once. [weida DR-4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dr_4_a_push_refused_by_a_draining_peer_reaches_its_successor() {
    let peer = Peer::new();
    let _puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let port = binding.local_addr().port();
    let gate = Gate::start(&route(
        "push",
        &peer.url(&binding, "/sink"),
        r#"ack_on = "receipt""#,
    ))
    .await;
    gate.reached("up").await;
    let _stuck = Stuck::on(&peer.runtime).await;

    // Beyond the stream window no receipt can come before the stop. [weida TX-6]
    let body = vec![7; 1024 * 1024];
    let mut end = None;
    let late = async {
        end = Some(gate.offer("up", [message("plant.1", body.clone())]));
        eventually("the refusal", || {
            gate.state("up").1.ends_with("is shutting down")
        })
        .await;
    };
    let drained = drain_through(&peer.runtime, late).await;
    let end = end.unwrap();
    assert_eq!(drained.outstanding, 1);

    let successor = Peer {
        identity: peer.identity.clone(),
        ..Peer::new()
    };
    let puller = successor.listener.puller("/sink").unwrap();
    let _binding = successor.bind(port).await;
    let taken = async {
        let got = within("the transfer", puller.recv()).await.unwrap();
        within("its end", got.collect(1 << 20)).await.unwrap()
    };
    let (end, got) = tokio::join!(within("the receipt", end), taken);
    assert_eq!(end, [Outcome::Receipt]);
    assert_eq!(got, body);
    let row = gate.row("up");
    assert_eq!((row.delivered, row.dropped.total()), (1, 0));
    assert_eq!(
        row.duplicates_possible, 0,
        "a draining peer accepts nothing"
    );
}

/// The same for a request, although the route may not repeat one: nothing was taken.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dr_4_a_request_refused_by_a_draining_peer_reaches_its_successor() {
    let peer = Peer::new();
    let _replier = peer.listener.replier("/ask").unwrap();
    let binding = peer.bind(0).await;
    let port = binding.local_addr().port();
    let gate = Gate::start(&route(
        "request",
        &peer.url(&binding, "/ask"),
        r#"delivery = "at-most-once""#,
    ))
    .await;
    gate.reached("up").await;
    let _stuck = Stuck::on(&peer.runtime).await;

    let mut end = None;
    let late = async {
        end = Some(gate.offer("up", [message("plant.1", "open")]));
        eventually("the refusal", || {
            gate.state("up").1.ends_with("is shutting down")
        })
        .await;
    };
    let drained = drain_through(&peer.runtime, late).await;
    let end = end.unwrap();
    assert_eq!(drained.outstanding, 1);

    let successor = Peer {
        identity: peer.identity.clone(),
        ..Peer::new()
    };
    let replier = successor.listener.replier("/ask").unwrap();
    let _binding = successor.bind(port).await;
    let mut answers = JoinSet::new();
    answers.spawn(async move {
        let request = replier.accept().await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(b"opened").await.unwrap();
        reply.finish().unwrap().delivered().await.unwrap();
    });
    let outcome = end.await.remove(0);
    let Outcome::Reply(reply) = outcome else {
        panic!("expected a reply, got {outcome:?}; {:?}", gate.route("up"))
    };
    assert_eq!(reply.payload, "opened");
    assert_eq!(gate.row("up").delivered, 1);
}

/// The neighbour: a peer that declines is a refusal, at once and for good.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn br_19_a_push_that_a_peer_declines_is_refused_for_good() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let gate = Gate::start(&route("push", &peer.url(&binding, "/sink"), "")).await;
    gate.reached("up").await;
    let decline = async {
        // Dropped unread: REJECTED.
        drop(within("the transfer", puller.recv()).await.unwrap());
    };
    // Beyond the stream window no receipt can come first. [weida TX-6]
    let body = vec![7; 1024 * 1024];
    let (outcome, ()) = tokio::join!(gate.send("up", message("plant.1", body)), decline);
    assert_eq!(outcome, Outcome::Refused(Refusal::Rejected));
    assert_eq!(
        gate.row("up").dropped.of(DropCause::RefusedByDestination),
        1
    );
    assert!(
        RetryCause::ALL
            .iter()
            .all(|cause| gate.row("up").retries(*cause) == 0)
    );
}
