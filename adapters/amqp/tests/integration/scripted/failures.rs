//! Tests with brokers that stop, fall silent or raise an error at a chosen moment.

use tokio::time::{Instant, timeout};
use weida_engine::adapter::status::BrokerState;
use weida_engine::{DropCause, Envelope, Outcome, Refusal};
use weida_testkit::eventually;

use crate::scripted::broker::{
    ACK, BLOCKED, CHANNEL_CLOSE, CLOSE, CONSUME, DECLARE, NACK, SELECT, Settlement,
};
use crate::scripted::harness::{Harness, QUIET_PERIOD, TIMEOUT, message, push_all};
use crate::scripted::sink::assert_all_acknowledged;

fn envelope() -> Envelope {
    message("a", "1")
}

#[tokio::test]
async fn tuning_and_prefetch_are_sent_to_the_broker() {
    let (mut harness, _probe) = Harness::consuming(|broker| broker.amqp = Default::default()).await;
    let peer = harness.next_peer().await;
    // 64 channels, frames of 128 KiB, a heartbeat of 10 s.
    assert_eq!(peer.tune_ok, [0, 64, 0, 2, 0, 0, 0, 10]);
    assert_eq!(peer.prefetch, 128);
    harness.shutdown(peer).await;
}

/// Every message in flight is sent again with its original ID.
#[tokio::test]
async fn unconfirmed_messages_are_resent_after_a_disconnect() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut peer = harness.next_peer().await;
    push_all(&mut source, (0..257).map(|_| envelope()));
    let mut sent = Vec::new();
    for _ in 0..256 {
        sent.push(peer.next_published_header().await);
    }
    assert_ne!(sent[0], sent[1], "each message has its own ID");
    assert!(
        timeout(QUIET_PERIOD, peer.next_published_header())
            .await
            .is_err()
    );
    drop(peer);
    let mut peer = harness.next_peer().await;
    for before in sent {
        assert_eq!(peer.next_published_header().await, before);
    }
    peer.confirm(256).await;
    peer.next_published_header().await;
    peer.confirm(257).await;
    assert_all_acknowledged(&mut source).await;
    assert_eq!(harness.metrics.republished.get(), 256);
    harness.shutdown(peer).await;
}

/// Frames after the broker's `close` are ignored, and old deliveries are not acknowledged on the
/// new connection.
#[tokio::test]
async fn old_connection_does_not_affect_the_new_one() {
    let (mut harness, probe) = Harness::consuming(|_| {}).await;
    let mut old = harness.next_peer().await;
    probe.hold();
    old.deliver(1, &[]).await;
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    old.close(CLOSE, 320).await;
    old.send_method(BLOCKED, b"\x03why").await;
    let mut peer = harness.next_peer().await;
    probe.release_all();
    assert!(timeout(QUIET_PERIOD, peer.next_settlement()).await.is_err());
    peer.deliver(1, &[]).await;
    assert_eq!(peer.next_settlement().await, Settlement::Ack(1));
    assert_eq!((probe.seen(), harness.metrics.settle_stale.get()), (2, 1));
    assert_eq!(
        harness.metrics.status.snapshot().state,
        BrokerState::Running
    );
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn publish_is_resent_after_the_broker_closes() {
    let (mut harness, mut source) = Harness::with_sink(|_| {}).await;
    let mut old = harness.next_peer().await;
    push_all(&mut source, [envelope()]);
    let sent = old.next_published_header().await;
    old.close(CLOSE, 320).await;
    let mut peer = harness.next_peer().await;
    assert_eq!(peer.next_published_header().await, sent);
    peer.confirm(1).await;
    assert_all_acknowledged(&mut source).await;
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn shutdown_waits_for_confirms() {
    let (mut harness, probe) = Harness::publishing(|_| {}).await;
    let mut peer = harness.next_peer().await;
    let settled = probe.push(envelope());
    peer.next_published_header().await;
    harness.stop.cancel();
    assert!(
        timeout(QUIET_PERIOD, peer.read_until(&[CLOSE, CHANNEL_CLOSE]))
            .await
            .is_err()
    );
    peer.confirm(1).await;
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
    harness.shutdown(peer).await;
}

/// Covers a deleted exchange, a failed precondition that is not explained, and a large message.
#[tokio::test]
async fn channel_exception_fails_its_message_immediately() {
    let (mut harness, probe) = Harness::publishing(|_| {}).await;
    let mut peer = harness.next_peer().await;
    for (code, outcome) in [
        (404, Outcome::Unavailable),
        (406, Outcome::Uncertain),
        (311, Outcome::Refused(Refusal::TooLarge)),
    ] {
        let settled = probe.push(envelope());
        peer.next_published_header().await;
        peer.close(CHANNEL_CLOSE, code).await;
        assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), outcome);
        timeout(TIMEOUT, peer.read_until(&[SELECT]))
            .await
            .unwrap()
            .unwrap();
    }
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn unencodable_header_fails_only_its_own_message() {
    let (mut harness, probe) = Harness::publishing(|_| {}).await;
    let mut peer = harness.next_peer().await;
    let mut invalid = envelope();
    invalid.headers.push("x".repeat(256), "1").unwrap();
    let invalid = probe.push(invalid);
    let good = probe.push(envelope());
    peer.next_published_header().await;
    peer.confirm(1).await;
    assert_eq!(timeout(TIMEOUT, good).await.unwrap(), Outcome::Accepted);
    assert_eq!(invalid.await, Outcome::Dropped(DropCause::BadPayload));
    harness.shutdown(peer).await;
}

#[tokio::test]
async fn only_retryable_failures_are_requeued() {
    let (mut harness, probe) = Harness::consuming(|_| {}).await;
    let mut peer = harness.next_peer().await;
    probe
        .then(Outcome::Refused(Refusal::Rejected))
        .then(Outcome::Accepted)
        .then(Outcome::Unavailable);
    for (tag, expected) in (1..).zip([Settlement::Reject, Settlement::Ack]) {
        peer.deliver(tag, &[]).await;
        assert_eq!(peer.next_settlement().await, expected(tag));
    }
    // The client requeues a delivery by closing the channel, and then consumes on a new one.
    peer.deliver(3, &[]).await;
    assert_eq!(
        peer.wait_for_method(&[ACK, NACK, CHANNEL_CLOSE]).await,
        CHANNEL_CLOSE
    );
    peer.wait_for_method(&[CONSUME]).await;
    harness.shutdown(peer).await;
}

/// The reply queue is declared again, and pending requests become indeterminate.
#[tokio::test]
async fn exclusive_reply_queue_does_not_survive_a_reconnect() {
    let (mut harness, probe) = Harness::requesting().await;
    let mut old = harness.next_peer().await;
    let pending = probe.request(envelope(), Instant::now() + TIMEOUT);
    old.next_published_header().await;
    drop(old);
    assert_eq!(pending.await, Outcome::Indeterminate);
    let mut peer = harness.next_peer().await;
    let (_, fields) = timeout(TIMEOUT, peer.read_until(&[DECLARE]))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(fields[2], 0, "the queue is declared without its old name");
    assert!(
        timeout(QUIET_PERIOD, peer.next_published_header())
            .await
            .is_err()
    );
    harness.shutdown(peer).await;
}
