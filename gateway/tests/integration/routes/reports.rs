//! Tests of delivery reports in both directions: from weida peers to the gateway, and from the
//! gateway to pushers.
//!
//! A delivery report is a cursor stream on which a receiver tells the sender which acknowledgement
//! level a message has reached. See `docs/internals/wire-protocol.md#cursors`.

use std::time::Duration;

use futures_util::FutureExt as _;
use weida::{Acknowledgement, CursorLevel, Cursors, IncomingTransfer, Pusher, TransferMeta};
use weida_engine::metrics::{RefusedCause, RefusedOp, RouteState};
use weida_engine::{DropCause, Outcome, Refusal};
use weida_testkit::wait_for;

use crate::routes::harness::{ANY_PEER, Peer, TestSink, TestTopology, message, with_timeout};

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);
const STORED: CursorLevel = CursorLevel::Known(Acknowledgement::Stored);

fn push_route(url: &str, rest: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listener = "mqtt", topic = "plant/#" }}
to = {{ weida = "{url}", pattern = "push" }}
{rest}
"##
    )
}

/// Reads `transfer` and reports `level` for `bytes` bytes, or for the whole body if `bytes` is
/// `None`.
pub(crate) async fn read_and_report(
    transfer: IncomingTransfer,
    level: Acknowledgement,
    bytes: Option<u64>,
) {
    let mut reporter = transfer.reporter().unwrap();
    let body = with_timeout("the body", transfer.collect(1 << 20))
        .await
        .unwrap();
    let bytes = bytes.unwrap_or(body.len() as u64);
    reporter.report(level.into(), bytes).await.unwrap();
    with_timeout("the report", reporter.finish()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_is_settled_by_the_peers_report_at_the_requested_level() {
    for (ack_on, level, outcome) in [
        ("accepted", Acknowledgement::Accepted, Outcome::Accepted),
        ("stored", Acknowledgement::Stored, Outcome::Stored),
        ("processed", Acknowledgement::Processed, Outcome::Processed),
    ] {
        let peer = Peer::new();
        let puller = peer.listener.puller("/in").unwrap();
        let binding = peer.bind(0).await;
        let route = push_route(&peer.url(&binding, "/in"), &format!("ack_on = {ack_on:?}"));
        let gateway = TestTopology::start(&route).await;
        gateway.wait_connected("up").await;
        let receive = async {
            let transfer = with_timeout("the push", puller.recv()).await.unwrap();
            assert!(transfer.meta().report.contains(&level.into()));
            read_and_report(transfer, level, None).await;
        };
        let (sent, ()) = tokio::join!(gateway.send("up", message("plant.7", "21.5")), receive);
        assert_eq!(sent, outcome);
        // An empty message is reported as well.
        let receive = async {
            let transfer = with_timeout("the push", puller.recv()).await.unwrap();
            read_and_report(transfer, level, None).await;
        };
        let (sent, ()) = tokio::join!(gateway.send("up", message("plant.7", "")), receive);
        assert_eq!(sent, outcome);
        assert_eq!(gateway.counters("up").delivered, 2);
        assert_eq!(gateway.counters("up").difference(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_that_never_reports_is_shown_in_the_route_state_and_gets_no_duplicate() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let route = push_route(&peer.url(&binding, "/in"), "attempt_timeout = \"50ms\"");
    let gateway = TestTopology::start(&route).await;
    let sent = gateway.offer("up", [message("plant.7", "21.5")]);
    let transfer = with_timeout("the push", puller.recv()).await.unwrap();
    wait_for("the state", || gateway.state("up").0 == RouteState::Broken).await;
    let reason = gateway.state("up").1;
    assert!(reason.contains("sends no delivery reports"), "{reason}");
    assert!(reason.contains(r#"ack_on = "receipt""#), "{reason}");
    assert!(puller.recv().now_or_never().is_none());

    read_and_report(transfer, Acknowledgement::Accepted, None).await;
    assert_eq!(sent.await, [Outcome::Accepted]);
    assert_eq!(gateway.state("up"), (RouteState::Flowing, String::new()));
}

/// The peer ends its report before it covers the whole payload.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_report_is_shown_in_the_route_state_and_never_dead_lettered() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let gateway = TestTopology::start(&push_route(&peer.url(&binding, "/in"), "")).await;
    let sent = gateway.offer("up", [message("plant.7", "21.5")]);
    let next = async || with_timeout("the push", puller.recv()).await.unwrap();
    for _ in 0..2 {
        read_and_report(next().await, Acknowledgement::Accepted, Some(3)).await;
    }
    let copy = tokio::time::timeout(Duration::from_millis(500), puller.recv());
    assert!(copy.await.is_err());
    let third = next().await;
    let reason = gateway.state("up").1;
    assert!(reason.contains("the peer requeued the message"), "{reason}");
    assert!(!reason.contains("receipt"), "{reason}");
    read_and_report(third, Acknowledgement::Accepted, None).await;
    assert_eq!(sent.await, [Outcome::Accepted]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn report_below_the_requested_level_causes_no_resend_on_its_connection() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let route = push_route(&peer.url(&binding, "/in"), r#"ack_on = "processed""#);
    let gateway = TestTopology::start(&route).await;
    let sent = gateway.offer("up", [message("plant.7", "21.5")]);
    let next = async || with_timeout("the push", puller.recv()).await.unwrap();
    read_and_report(next().await, Acknowledgement::Accepted, None).await;
    let mentions_level = || gateway.state("up").1.contains("make it report `processed`");
    wait_for("the state", mentions_level).await;
    assert!(puller.recv().now_or_never().is_none());
    binding.disconnect(gateway.key);
    read_and_report(next().await, Acknowledgement::Processed, None).await;
    assert_eq!(sent.await, [Outcome::Processed]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poison_message_does_not_stop_the_route() {
    // The larger one exceeds the stream window, so the connection ends while it is written.
    for bytes in [4, 1 << 20] {
        let peer = Peer::new();
        let puller = peer.listener.puller("/in").unwrap();
        let binding = peer.bind(0).await;
        let gateway = TestTopology::start(&push_route(&peer.url(&binding, "/in"), "")).await;
        let poison = message("plant.poison", vec![0; bytes]);
        let sent = gateway.offer("up", [poison, message("plant.7", "21.5")]);
        let serve = async {
            loop {
                let transfer = puller.recv().await.unwrap();
                if transfer.meta().topic.as_deref() == Some("plant.poison") {
                    binding.disconnect(gateway.key);
                    continue;
                }
                let mut reporter = transfer.reporter().unwrap();
                if transfer.collect(4).await.is_ok() {
                    reporter.report(ACCEPTED, 4).await.unwrap();
                    reporter.finish().await.unwrap();
                }
            }
        };
        let exhausted = Outcome::Dropped(DropCause::AttemptsExhausted);
        tokio::select! {
            outcomes = sent => assert_eq!(outcomes, [exhausted, Outcome::Accepted]),
            () = serve => {}
        }
    }
}

// Reports from the gateway to pushers.

const PULL: &str = r#"
[[route]]
name = "down"
from = { weida = "/to-mqtt", pattern = "pull" }
to = { listener = "mqtt", topic = "{topic}", qos = 1 }
max_message_bytes = "64KiB"
"#;

struct PushFixture {
    gateway: TestTopology,
    sink: TestSink,
    pusher: Pusher,
    _peer: Peer,
}

impl PushFixture {
    async fn start() -> Self {
        Self::with_acl(ANY_PEER).await
    }

    async fn with_acl(acl: &str) -> Self {
        let gateway = TestTopology::start(&format!("{PULL}{acl}")).await;
        let sink = gateway.sink("down");
        let peer = Peer::new();
        let pusher = peer.runtime.pusher(peer.client_tls(&gateway));
        with_timeout("connect", pusher.connect(&gateway.url("/to-mqtt")))
            .await
            .unwrap();
        Self {
            gateway,
            sink,
            pusher,
            _peer: peer,
        }
    }

    async fn push(&self, topic: Option<&str>, body: &[u8]) -> Cursors {
        let mut meta = TransferMeta::default().with_report([ACCEPTED, STORED]);
        meta.topic = topic.map(str::to_owned);
        let mut transfer = with_timeout("the stream", self.pusher.open(meta))
            .await
            .unwrap();
        let cursors = transfer.cursors().unwrap();
        // The gateway may reject the transfer before it is fully written.
        if transfer.write_all(body).await.is_ok() {
            drop(transfer.finish());
        }
        cursors
    }
}

/// Waits for the end of a report, and returns its final cursors.
async fn final_cursors(mut cursors: Cursors) -> Vec<(CursorLevel, u64)> {
    with_timeout("the end of the report", async {
        while cursors.changed().await.is_some() {}
    })
    .await;
    cursors.snapshot().iter().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pusher_receives_a_report_of_the_destinations_outcome() {
    let mut fixture = PushFixture::start().await;
    let outcome = |reached: &str| match reached {
        "receipt" => Outcome::Receipt,
        "stored" => Outcome::Stored,
        "sent" => Outcome::Published {
            copies: 1,
            dropped: 0,
        },
        "refused" => Outcome::Refused(Refusal::Rejected),
        _ => Outcome::Indeterminate,
    };
    for (reached, expected) in [
        ("receipt", &[(ACCEPTED, 3)][..]),
        ("stored", &[(ACCEPTED, 3), (STORED, 3)]),
        // The route no longer holds the message, so it reports `Accepted` and the pusher need not
        // keep it.
        ("sent", &[(ACCEPTED, 3)]),
        ("refused", &[]),
    ] {
        let mut cursors = fixture.push(Some("cmd.7"), b"now").await;
        let delivery = with_timeout("the delivery", fixture.sink.next()).await;
        // There is no report before the destination has responded.
        let early = tokio::time::timeout(Duration::from_millis(100), cursors.changed()).await;
        assert!(early.is_err(), "{reached}: {early:?}");
        delivery.settle(outcome(reached));
        assert_eq!(final_cursors(cursors).await, expected, "{reached}");
    }
    assert_eq!(fixture.gateway.counters("down").difference(), 0);
}

/// A rejected transfer's report ends without cursors, so the pusher does not have to wait for a
/// timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_transfer_ends_its_report() {
    let mut fixture = PushFixture::start().await;
    let large = fixture.push(Some("cmd.7"), &[0; 65 << 10]).await;
    assert_eq!(final_cursors(large).await, []);
    // The next transfer is reported normally.
    let good = fixture.push(Some("cmd.7"), b"now").await;
    let delivery = with_timeout("the delivery", fixture.sink.next()).await;
    delivery.settle(Outcome::Receipt);
    assert_eq!(final_cursors(good).await, [(ACCEPTED, 3)]);
    wait_for("the delivery to be counted", || {
        fixture.gateway.counters("down").delivered == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_transfer_ends_its_report() {
    let acl = ANY_PEER.replace("publish = [\"*\"]", "publish = []");
    let fixture = PushFixture::with_acl(&acl).await;
    let refused = fixture.push(Some("cmd.7"), b"now").await;
    assert_eq!(final_cursors(refused).await, []);
    let refused = || {
        fixture
            .gateway
            .rejection_count(0, RefusedOp::Publish, RefusedCause::NotAuthorized)
    };
    wait_for("the rejection to be counted", || refused() == 1).await;
    assert_eq!(fixture.gateway.counters("down").received, 0);
}
