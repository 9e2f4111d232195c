//! The back channel in both directions: cursors that weida peers send, and those the gateway sends them.

use std::time::Duration;

use futures_util::FutureExt as _;
use weida::{Acknowledgement, CursorLevel, Cursors, IncomingTransfer, Pusher, TransferMeta};
use weida_bridge::metrics::{RefusedCause, RefusedOp, RouteState};
use weida_bridge::{DropCause, Outcome, Refusal};

use crate::world::{ANY_PEER, Gate, Peer, TestSink, eventually, message, within};

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);
const STORED: CursorLevel = CursorLevel::Known(Acknowledgement::Stored);

fn push_route(url: &str, rest: &str) -> String {
    format!(
        r##"
[[route]]
name = "up"
from = {{ listen = "mqtt", filter = "plant/#" }}
to = {{ weida = "{url}", pattern = "push" }}
{rest}
"##
    )
}

pub(crate) async fn report(transfer: IncomingTransfer, level: Acknowledgement, bytes: Option<u64>) {
    let mut reporter = transfer.reporter().unwrap();
    let body = within("the body", transfer.collect(1 << 20)).await.unwrap();
    let bytes = bytes.unwrap_or(body.len() as u64);
    reporter.report(level.into(), bytes).await.unwrap();
    within("the report", reporter.finish()).await.unwrap();
}

/// A push is settled by what the peer's application says, at the level that was asked and not below. [weida 7.6]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weida_7_6_a_push_is_settled_by_the_peers_application() {
    for (ack_on, level, outcome) in [
        ("accepted", Acknowledgement::Accepted, Outcome::Accepted),
        ("stored", Acknowledgement::Stored, Outcome::Stored),
        ("processed", Acknowledgement::Processed, Outcome::Processed),
    ] {
        let peer = Peer::new();
        let puller = peer.listener.puller("/in").unwrap();
        let binding = peer.bind(0).await;
        let route = push_route(&peer.url(&binding, "/in"), &format!("ack_on = {ack_on:?}"));
        let gate = Gate::start(&route).await;
        gate.reached("up").await;
        let taking = async {
            let transfer = within("the push", puller.recv()).await.unwrap();
            assert!(transfer.meta().report.contains(&level.into()));
            report(transfer, level, None).await;
        };
        let (sent, ()) = tokio::join!(gate.send("up", message("plant.7", "21.5")), taking);
        assert_eq!(sent, outcome);
        // A message of no bytes is taken as well.
        let taking = async {
            let transfer = within("the push", puller.recv()).await.unwrap();
            report(transfer, level, None).await;
        };
        let (sent, ()) = tokio::join!(gate.send("up", message("plant.7", "")), taking);
        assert_eq!(sent, outcome);
        assert_eq!(gate.row("up").delivered, 2);
        assert_eq!(gate.row("up").difference(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_peer_is_named_in_the_state_and_gets_one_copy() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let route = push_route(&peer.url(&binding, "/in"), "attempt_timeout = \"50ms\"");
    let gate = Gate::start(&route).await;
    let sent = gate.offer("up", [message("plant.7", "21.5")]);
    let transfer = within("the push", puller.recv()).await.unwrap();
    eventually("the state", || gate.state("up").0 == RouteState::Broken).await;
    let reason = gate.state("up").1;
    assert!(reason.contains("sends no delivery reports"), "{reason}");
    assert!(reason.contains(r#"ack_on = "receipt""#), "{reason}");
    assert!(puller.recv().now_or_never().is_none());

    report(transfer, Acknowledgement::Accepted, None).await;
    assert_eq!(sent.await, [Outcome::Accepted]);
    assert_eq!(gate.state("up"), (RouteState::Flowing, String::new()));
}

/// A gateway of version 0.2 ends its reports like this whenever it cannot deliver.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_report_is_named_in_the_state_and_never_dead_lettered() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let gate = Gate::start(&push_route(&peer.url(&binding, "/in"), "")).await;
    let sent = gate.offer("up", [message("plant.7", "21.5")]);
    let next = async || within("the push", puller.recv()).await.unwrap();
    for _ in 0..2 {
        report(next().await, Acknowledgement::Accepted, Some(3)).await;
    }
    let copy = tokio::time::timeout(Duration::from_millis(500), puller.recv());
    assert!(copy.await.is_err());
    let third = next().await;
    let reason = gate.state("up").1;
    assert!(reason.contains(r#"ack_on = "receipt""#), "{reason}");
    report(third, Acknowledgement::Accepted, None).await;
    assert_eq!(sent.await, [Outcome::Accepted]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn report_below_the_ordered_level_causes_no_copy_on_its_connection() {
    let peer = Peer::new();
    let puller = peer.listener.puller("/in").unwrap();
    let binding = peer.bind(0).await;
    let route = push_route(&peer.url(&binding, "/in"), r#"ack_on = "processed""#);
    let gate = Gate::start(&route).await;
    let sent = gate.offer("up", [message("plant.7", "21.5")]);
    let next = async || within("the push", puller.recv()).await.unwrap();
    report(next().await, Acknowledgement::Accepted, None).await;
    let names_level = || gate.state("up").1.contains("make it report `processed`");
    eventually("the state", names_level).await;
    assert!(puller.recv().now_or_never().is_none());
    binding.disconnect(gate.key);
    report(next().await, Acknowledgement::Processed, None).await;
    assert_eq!(sent.await, [Outcome::Processed]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_the_peer_closes_over_does_not_stop_the_route() {
    // The larger one exceeds the stream window, so the connection ends while it is written.
    for bytes in [4, 1 << 20] {
        let peer = Peer::new();
        let puller = peer.listener.puller("/in").unwrap();
        let binding = peer.bind(0).await;
        let gate = Gate::start(&push_route(&peer.url(&binding, "/in"), "")).await;
        let poison = message("plant.poison", vec![0; bytes]);
        let sent = gate.offer("up", [poison, message("plant.7", "21.5")]);
        let serve = async {
            loop {
                let transfer = puller.recv().await.unwrap();
                if transfer.meta().topic.as_deref() == Some("plant.poison") {
                    binding.disconnect(gate.key);
                    continue;
                }
                let mut reporter = transfer.reporter().unwrap();
                if transfer.collect(4).await.is_ok() {
                    reporter.report(ACCEPTED, 4).await.unwrap();
                    reporter.finish().await.unwrap();
                }
            }
        };
        let given_up = Outcome::Dropped(DropCause::AttemptsExhausted);
        tokio::select! {
            outcomes = sent => assert_eq!(outcomes, [given_up, Outcome::Accepted]),
            () = serve => {}
        }
    }
}

// === the gateway reports ===

const PULL: &str = r#"
[[route]]
name = "down"
from = { weida = "/to-mqtt", pattern = "pull" }
to = { listen = "mqtt", topic = "{topic}", qos = 1 }
max_message_bytes = "64KiB"
"#;

struct Pushing {
    gate: Gate,
    queue: TestSink,
    pusher: Pusher,
    _peer: Peer,
}

impl Pushing {
    async fn start() -> Self {
        Self::granted(ANY_PEER).await
    }

    async fn granted(grants: &str) -> Self {
        let gate = Gate::start(&format!("{PULL}{grants}")).await;
        let queue = gate.sink("down");
        let peer = Peer::new();
        let pusher = peer.runtime.pusher(peer.client(&gate));
        within("connect", pusher.connect(&gate.url("/to-mqtt")))
            .await
            .unwrap();
        Self {
            gate,
            queue,
            pusher,
            _peer: peer,
        }
    }

    async fn push(&self, topic: Option<&str>, body: &[u8]) -> Cursors {
        let mut meta = TransferMeta::default().with_report([ACCEPTED, STORED]);
        meta.topic = topic.map(str::to_owned);
        let mut transfer = within("the stream", self.pusher.open(meta)).await.unwrap();
        let cursors = transfer.cursors().unwrap();
        // A refusal may come before everything is written.
        if transfer.write_all(body).await.is_ok() {
            drop(transfer.finish());
        }
        cursors
    }
}

/// Everything a report says until it ends.
async fn last_word(mut cursors: Cursors) -> Vec<(CursorLevel, u64)> {
    within("the end of the report", async {
        while cursors.changed().await.is_some() {}
    })
    .await;
    cursors.snapshot().iter().collect()
}

/// A pusher that ordered a report is told what the foreign side took, once it did, and never more. (D4a)
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn d4a_a_pusher_hears_what_the_foreign_side_took() {
    let mut pushing = Pushing::start().await;
    let outcome = |reached: &str| match reached {
        "receipt" => Outcome::Receipt,
        "stored" => Outcome::Stored,
        "sent" => Outcome::Fanned {
            copies: 1,
            dropped: 0,
        },
        "refused" => Outcome::Refused(Refusal::Rejected),
        _ => Outcome::Indeterminate,
    };
    for (reached, said) in [
        ("receipt", &[(ACCEPTED, 3)][..]),
        ("stored", &[(ACCEPTED, 3), (STORED, 3)]),
        // The route has released it, so the pusher need not keep it.
        ("sent", &[(ACCEPTED, 3)]),
        ("refused", &[]),
    ] {
        let mut cursors = pushing.push(Some("cmd.7"), b"now").await;
        let delivery = within("the delivery", pushing.queue.next()).await;
        // Nothing is said before the foreign side answered.
        let early = tokio::time::timeout(Duration::from_millis(100), cursors.changed()).await;
        assert!(early.is_err(), "{reached}: {early:?}");
        delivery.settle(outcome(reached));
        assert_eq!(last_word(cursors).await, said, "{reached}");
    }
    assert_eq!(pushing.gate.row("down").difference(), 0);
}

/// What the route does not take is not reported, and the pusher need not wait to learn that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn d4a_a_transfer_that_is_not_taken_ends_its_report() {
    let mut pushing = Pushing::start().await;
    let large = pushing.push(Some("cmd.7"), &[0; 65 << 10]).await;
    assert_eq!(last_word(large).await, []);
    // The next one is.
    let good = pushing.push(Some("cmd.7"), b"now").await;
    let delivery = within("the delivery", pushing.queue.next()).await;
    delivery.settle(Outcome::Receipt);
    assert_eq!(last_word(good).await, [(ACCEPTED, 3)]);
    eventually("the end", || pushing.gate.row("down").delivered == 1).await;
}

/// Nor is what its peer may not send.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn d4a_a_transfer_that_is_not_allowed_ends_its_report() {
    let grants = ANY_PEER.replace("publish = [\"*\"]", "publish = []");
    let pushing = Pushing::granted(&grants).await;
    let refused = pushing.push(Some("cmd.7"), b"now").await;
    assert_eq!(last_word(refused).await, []);
    let refused = || {
        pushing
            .gate
            .refused(0, RefusedOp::Publish, RefusedCause::NotAuthorized)
    };
    eventually("the count", || refused() == 1).await;
    assert_eq!(pushing.gate.row("down").received, 0);
}
