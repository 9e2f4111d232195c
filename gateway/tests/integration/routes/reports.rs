//! Tests of delivery reports in both directions: from weida peers to the gateway, and from the
//! gateway to pushers.
//!
//! A delivery report is a cursor stream on which a receiver tells the sender which acknowledgement
//! level a message has reached. See `docs/internals/wire-protocol.md#cursors`.

use std::time::Duration;

use weida::{Acknowledgement, CursorLevel, Cursors, Pusher, TransferMeta};
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{Outcome, Refusal};
use weida_testkit::wait_for;

use crate::common::reports::{ACCEPTED, push_route, read_and_report};
use crate::common::routes::{ANY_PEER, Peer, TestSink, TestTopology, message, with_timeout};

const STORED: CursorLevel = CursorLevel::Known(Acknowledgement::Stored);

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
