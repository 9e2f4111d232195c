//! Brokers that stop, fall silent and refuse, at the very moment that a test chooses. [amqp 16] [amqp 20]

use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_amqp::amqp091::Broker;
use weida_bridge::config::Time;
use weida_bridge::status::BrokerState;
use weida_bridge::{DropCause, Envelope, Outcome, Refusal};
use weida_testkit::eventually;

use crate::broker::{ACK, BLOCKED, CHANNEL_CLOSE, CLOSE, CONSUME, DECLARE, NACK, SELECT, Settled};
use crate::sink::{expect_acknowledged, push_all};
use crate::world::{A_WHILE, PATIENCE, World, message};

fn envelope() -> Envelope {
    message("a", "1")
}

fn hasty(broker: &mut Broker) {
    broker.amqp.heartbeat = Time::new(1000);
}

#[tokio::test]
async fn amqp_10_tuning_and_prefetch_are_told_to_the_broker() {
    let (mut world, _probe) = World::reading(|_| {}).await;
    let peer = world.peer().await;
    // 64 channels, frames of 128 KiB, a heartbeat of 10 s.
    assert_eq!(peer.tuned, [0, 64, 0, 2, 0, 0, 0, 10]);
    assert_eq!(peer.prefetch, 128);
    world.end(peer).await;
}

/// As many as were in flight come twice, each under the id that it had.
#[tokio::test]
async fn amqp_10_in_flight_amqp_16_killed_publish_repeats_what_was_unconfirmed() {
    let (mut world, mut source) = World::with_sink(|_| {}).await;
    let mut peer = world.peer().await;
    push_all(&mut source, (0..257).map(|_| envelope()));
    let mut sent = Vec::new();
    for _ in 0..256 {
        sent.push(peer.published().await);
    }
    assert_ne!(sent[0], sent[1], "each has an id");
    assert!(timeout(A_WHILE, peer.published()).await.is_err());
    drop(peer);
    let mut peer = world.peer().await;
    for before in sent {
        assert_eq!(peer.published().await, before);
    }
    peer.confirm(256).await;
    peer.published().await;
    peer.confirm(257).await;
    expect_acknowledged(&mut source).await;
    assert_eq!(world.metrics.republished.get(), 256);
    world.end(peer).await;
}

/// What the broker says after its goodbye means nothing, and no word of the old connection is said on the new one.
#[tokio::test]
async fn amqp_16_stopped_consume_amqp_17_after_close_amqp_20_07_nothing_old_is_heard() {
    let (mut world, probe) = World::reading(|_| {}).await;
    let mut old = world.peer().await;
    probe.hold();
    old.deliver(1, &[]).await;
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    old.close(CLOSE, 320).await;
    old.say(BLOCKED, b"\x03why").await;
    let mut peer = world.peer().await;
    probe.release_all();
    assert!(timeout(A_WHILE, peer.settled()).await.is_err());
    peer.deliver(1, &[]).await;
    assert_eq!(peer.settled().await, Settled::Ack(1));
    assert_eq!((probe.seen(), world.metrics.settle_stale.get()), (2, 1));
    assert_eq!(world.metrics.status.snapshot().state, BrokerState::Running);
    world.end(peer).await;
}

#[tokio::test]
async fn amqp_16_stopped_publish_amqp_20_01_no_message_hangs() {
    let (mut world, mut source) = World::with_sink(|_| {}).await;
    let mut old = world.peer().await;
    push_all(&mut source, [envelope()]);
    let sent = old.published().await;
    old.close(CLOSE, 320).await;
    let mut peer = world.peer().await;
    assert_eq!(peer.published().await, sent);
    peer.confirm(1).await;
    expect_acknowledged(&mut source).await;
    world.end(peer).await;
}

#[tokio::test]
async fn amqp_16_cut_consume_amqp_20_04_an_idle_reader_notices_silence() {
    let (mut world, _probe) = World::reading(hasty).await;
    let _silent = world.peer().await;
    let peer = world.peer().await;
    assert!(world.metrics.status.disconnects("lost").get() >= 1);
    world.end(peer).await;
}

/// Silence, a cut, and silence again. A message whose time ran out meanwhile is not sent again.
#[tokio::test]
async fn amqp_16_cut_publish_amqp_20_15_a_writer_comes_back_again_and_again() {
    let (mut world, mut source) = World::with_sink(hasty).await;
    let mut silent = world.peer().await;
    let mut brief = envelope();
    brief.expires_at = Some(Instant::now() + Duration::from_secs(1));
    push_all(&mut source, [envelope(), brief]);
    let sent = silent.published().await;
    drop(world.peer().await);
    let _silent_too = world.peer().await;
    let mut peer = world.peer().await;
    assert_eq!(peer.published().await, sent);
    peer.confirm(1).await;
    let counters = || world.fabric.counters("r");
    assert!(eventually(|| counters().delivered == 1, PATIENCE).await);
    assert_eq!(counters().expired, 1);
    world.end(peer).await;
}

#[tokio::test]
async fn amqp_16_sigterm_publish_waits_for_confirmations() {
    let (mut world, probe) = World::writing(|_| {}).await;
    let mut peer = world.peer().await;
    let settled = probe.push(envelope());
    peer.published().await;
    world.stop.cancel();
    assert!(
        timeout(A_WHILE, peer.until(&[CLOSE, CHANNEL_CLOSE]))
            .await
            .is_err()
    );
    peer.confirm(1).await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    world.end(peer).await;
}

/// Covers a deleted exchange, and a `user-id` that differs from the gateway's login.
#[tokio::test]
async fn amqp_16_deleted_publish_fails_its_message_at_once() {
    let (mut world, probe) = World::writing(|_| {}).await;
    let mut peer = world.peer().await;
    for (code, outcome) in [
        (404, Outcome::Unavailable),
        (406, Outcome::Refused(Refusal::Rejected)),
    ] {
        let settled = probe.push(envelope());
        peer.published().await;
        peer.close(CHANNEL_CLOSE, code).await;
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), outcome);
        timeout(PATIENCE, peer.until(&[SELECT]))
            .await
            .unwrap()
            .unwrap();
    }
    world.end(peer).await;
}

#[tokio::test]
async fn amqp_17_metadata_without_a_spelling_ends_its_message_alone() {
    let (mut world, probe) = World::writing(|_| {}).await;
    let mut peer = world.peer().await;
    let mut odd = envelope();
    odd.meta.push("x".repeat(256), "1").unwrap();
    let odd = probe.push(odd);
    let good = probe.push(envelope());
    peer.published().await;
    peer.confirm(1).await;
    assert_eq!(timeout(PATIENCE, good).await.unwrap(), Outcome::Accepted);
    assert_eq!(odd.await, Outcome::Dropped(DropCause::BadPayload));
    world.end(peer).await;
}

#[tokio::test]
async fn amqp_20_12_only_what_may_succeed_is_requeued() {
    let (mut world, probe) = World::reading(|_| {}).await;
    let mut peer = world.peer().await;
    probe
        .then(Outcome::Refused(Refusal::Rejected))
        .then(Outcome::Accepted)
        .then(Outcome::Unavailable);
    for (tag, said) in (1..).zip([Settled::Reject, Settled::Ack]) {
        peer.deliver(tag, &[]).await;
        assert_eq!(peer.settled().await, said(tag));
    }
    peer.deliver(3, &[]).await;
    assert_eq!(
        peer.expect(&[ACK, NACK, CHANNEL_CLOSE]).await,
        CHANNEL_CLOSE
    );
    peer.expect(&[CONSUME]).await;
    world.end(peer).await;
}

/// No configuration says otherwise: the queue is made anew, and whoever waited at the old one is told. [amqp 7]
#[tokio::test]
async fn amqp_15_exclusive_queues_bring_no_answers_across_a_reconnect() {
    let (mut world, probe) = World::asking().await;
    let mut old = world.peer().await;
    let asked = probe.request(envelope(), Instant::now() + PATIENCE);
    old.published().await;
    drop(old);
    assert_eq!(asked.await, Outcome::Indeterminate);
    let mut peer = world.peer().await;
    let (_, fields) = timeout(PATIENCE, peer.until(&[DECLARE]))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(fields[2], 0, "without its old name");
    assert!(timeout(A_WHILE, peer.published()).await.is_err());
    world.end(peer).await;
}
