//! Tests that messages rejected by a draining weida peer are resent to the peer that replaces it.

use tokio::task::JoinSet;
use weida::{Binding, Drained, Runtime, TransferMeta, Trust};
use weida_engine::metrics::RetryCause;
use weida_engine::{DropCause, Outcome, Refusal};
use weida_testkit::{TIMEOUT, UdpRelay, wait_for};

use crate::common::routes::{Peer, TestTopology, message, with_timeout};

fn route(pattern: &str, url: &str, rest: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{url}", pattern = "{pattern}" }}
{rest}
"##
    )
}

/// A finished transfer that its peer never acknowledges. It keeps a runtime's drain from ending.
struct UnackedTransfer {
    _sink: (Peer, Binding),
    _relay: UdpRelay,
}

impl UnackedTransfer {
    async fn on(runtime: &Runtime) -> Self {
        let sink = Peer::new();
        let _puller = sink.listener.puller("/sink").unwrap();
        let tls = sink.identity.clone();
        let address = ([127, 0, 0, 1], 0).into();
        let binding = sink.listener.bind_quic(address, tls).await.unwrap();
        let relay = UdpRelay::start(binding.local_addr(), 1).await.unwrap();
        let pusher = runtime.pusher(Trust::by_address());
        let url = format!("weida://{}@{}/sink", sink.key(), relay.addr());
        with_timeout("the sink", pusher.connect(&url))
            .await
            .unwrap();
        relay.cut();
        pusher.send(b"stuck").await.unwrap();
        Self {
            _sink: (sink, binding),
            _relay: relay,
        }
    }
}

/// Drains a runtime while `during` runs, and then shuts it down.
async fn drain_during(runtime: &Runtime, during: impl Future<Output = ()>) -> Drained {
    let draining = runtime.clone().drain(TIMEOUT * 2);
    let ended = async {
        during.await;
        runtime.clone().close_now().await;
    };
    // The drain is polled first, so it starts before `during` does.
    let (drained, ()) = with_timeout("the drain", async { tokio::join!(draining, ended) }).await;
    drained
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_rejected_by_a_draining_peer_reaches_its_successor_once() {
    let peer = Peer::new();
    let _puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let port = binding.local_addr().port();
    let gateway = TestTopology::start(&route(
        "push",
        &peer.url(&binding, "/sink"),
        r#"ack_on = "receipt""#,
    ))
    .await;
    gateway.wait_connected("up").await;
    let _stuck = UnackedTransfer::on(&peer.runtime).await;

    // The body exceeds the stream window, so no receipt can arrive before the stop code.
    let body = vec![7; 1024 * 1024];
    let mut pending = None;
    let during = async {
        pending = Some(gateway.offer("up", [message("plant.1", body.clone())]));
        wait_for("the rejection", || {
            gateway.state("up").1.ends_with("is shutting down")
        })
        .await;
    };
    let drained = drain_during(&peer.runtime, during).await;
    let pending = pending.unwrap();
    assert_eq!(drained.outstanding, 1);

    let successor = Peer {
        identity: peer.identity.clone(),
        ..Peer::new()
    };
    let puller = successor.listener.puller("/sink").unwrap();
    let _binding = successor.bind(port).await;
    let receive = async {
        let received = with_timeout("the transfer", puller.recv()).await.unwrap();
        with_timeout("the body", received.collect(1 << 20))
            .await
            .unwrap()
    };
    let (pending, received) = tokio::join!(with_timeout("the receipt", pending), receive);
    assert_eq!(pending, [Outcome::Receipt]);
    assert_eq!(received, body);
    let counters = gateway.counters("up");
    assert_eq!((counters.delivered, counters.dropped.total()), (1, 0));
    assert_eq!(
        counters.duplicates_possible, 0,
        "a draining peer accepts nothing"
    );
}

/// A route normally never resends a request. It does so here because a draining peer rejects the
/// request without executing it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_rejected_by_a_draining_peer_reaches_its_successor() {
    let peer = Peer::new();
    let _replier = peer.listener.replier("/ask").unwrap();
    let binding = peer.bind(0).await;
    let port = binding.local_addr().port();
    let gateway = TestTopology::start(&route(
        "request",
        &peer.url(&binding, "/ask"),
        r#"delivery = "at-most-once""#,
    ))
    .await;
    gateway.wait_connected("up").await;
    let _stuck = UnackedTransfer::on(&peer.runtime).await;

    let mut pending = None;
    let during = async {
        pending = Some(gateway.offer("up", [message("plant.1", "open")]));
        wait_for("the rejection", || {
            gateway.state("up").1.ends_with("is shutting down")
        })
        .await;
    };
    let drained = drain_during(&peer.runtime, during).await;
    let pending = pending.unwrap();
    assert_eq!(drained.outstanding, 1);

    let successor = Peer {
        identity: peer.identity.clone(),
        ..Peer::new()
    };
    let replier = successor.listener.replier("/ask").unwrap();
    let _binding = successor.bind(port).await;
    let mut responder = JoinSet::new();
    responder.spawn(async move {
        let request = replier.accept().await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(b"opened").await.unwrap();
        reply.finish().unwrap().delivered().await.unwrap();
    });
    let outcome = pending.await.remove(0);
    let Outcome::Reply(reply) = outcome else {
        panic!(
            "expected a reply, got {outcome:?}; {:?}",
            gateway.route("up")
        )
    };
    assert_eq!(reply.payload, "opened");
    assert_eq!(gateway.counters("up").delivered, 1);
}

/// A peer that rejects a push while it is not draining causes no retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_rejected_by_a_peer_is_not_retried() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/sink").unwrap();
    let binding = peer.bind(0).await;
    let gateway = TestTopology::start(&route("push", &peer.url(&binding, "/sink"), "")).await;
    gateway.wait_connected("up").await;
    let decline = async {
        // Dropping an unread transfer stops it with REJECTED.
        drop(with_timeout("the transfer", puller.recv()).await.unwrap());
    };
    // The body exceeds the stream window, so no receipt can arrive first.
    let body = vec![7; 1024 * 1024];
    let (outcome, ()) = tokio::join!(gateway.send("up", message("plant.1", body)), decline);
    assert_eq!(outcome, Outcome::Refused(Refusal::Rejected));
    assert_eq!(
        gateway
            .counters("up")
            .dropped
            .of(DropCause::RefusedByDestination),
        1
    );
    assert!(
        RetryCause::ALL
            .iter()
            .all(|cause| gateway.counters("up").retries(*cause) == 0)
    );
}
