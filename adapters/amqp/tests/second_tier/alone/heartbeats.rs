//! Tests of AMQP 0-9-1 heartbeats. They need real time, because `lapin` has its own thread.

use std::time::Duration;

use tokio::time::Instant;
use weida_amqp::amqp091::Broker;
use weida_engine::config::Time;
use weida_testkit::eventually;

use crate::scripted::harness::{Harness, TIMEOUT, message, push_all};

fn short_heartbeat(broker: &mut Broker) {
    broker.amqp.heartbeat = Time::new(1000);
}

#[tokio::test]
async fn idle_consumer_detects_a_silent_broker() {
    let (mut harness, _probe) = Harness::consuming(short_heartbeat).await;
    let _silent = harness.next_peer().await;
    let peer = harness.next_peer().await;
    assert!(harness.metrics.status.disconnects("silent").get() >= 1);
    harness.shutdown(peer).await;
}

/// The broker falls silent, disconnects, and falls silent again. A message that expires meanwhile
/// is not resent.
#[tokio::test]
async fn publisher_reconnects_repeatedly() {
    let (mut harness, mut source) = Harness::with_sink(short_heartbeat).await;
    let mut silent = harness.next_peer().await;
    let mut expiring = message("a", "1");
    expiring.expires_at = Some(Instant::now() + Duration::from_secs(1));
    push_all(&mut source, [message("a", "1"), expiring]);
    let sent = silent.next_published_header().await;
    drop(harness.next_peer().await);
    let _silent_too = harness.next_peer().await;
    let mut peer = harness.next_peer().await;
    assert_eq!(peer.next_published_header().await, sent);
    peer.confirm(1).await;
    let counters = || harness.route_table.counters("r");
    assert!(eventually(|| counters().delivered == 1, TIMEOUT).await);
    assert_eq!(counters().expired, 1);
    harness.shutdown(peer).await;
}
