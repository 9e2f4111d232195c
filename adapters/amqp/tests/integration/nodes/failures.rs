//! Tests of the client's behaviour when the broker or the connection fails.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody};
use weida_engine::config::Time;
use weida_engine::{ConnectionState, MemoryRouteTable, Outcome, Pattern};
use weida_testkit::{SteppedClock, eventually};

use crate::nodes::broker::{Broker, message};
use crate::nodes::harness::{Harness, TIMEOUT, envelope, sink, source};

/// An outcome for a delivery of the old connection is not sent on the new one.
#[tokio::test]
async fn source_reconnects_after_the_broker_closes() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![source(Pattern::Push)], vec![]);
    let mut old = broker.accept().await;
    let (link, _) = old.accept_next_link().await;
    old.send(link, &message("a", "1")).await;
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    old.machine.close(Some(ErrorBody::new(
        Condition::ConnectionForced,
        "shutdown",
    )));
    old.flush().await;
    let mut peer = broker.accept().await;
    let (link, _) = peer.accept_next_link().await;
    probe.release_all();
    let id = peer.send(link, &message("a", "1")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!((probe.seen(), harness.metrics.settle_stale.get()), (2, 1));
    assert_eq!(harness.metrics.status.disconnects("refused").get(), 1);
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn sink_reconnects_after_the_idle_timeout() {
    let _clock = SteppedClock::start();
    const IDLE: Duration = Duration::from_secs(1);
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 1);
    let broker = Broker::start().await;
    let sinks = vec![sink(Pattern::Pull)];
    let start = Instant::now();
    let harness = Harness::start_with(route_table, &broker, vec![], sinks, |config| {
        config.amqp.idle_timeout = Time::new(IDLE.as_secs() * 1000)
    });
    let mut silent = broker.accept().await;
    silent.accept_next_link().await;
    let settled = probe.push(envelope("a", "1"));
    assert_eq!(
        timeout(TIMEOUT, settled).await.unwrap(),
        Outcome::Indeterminate
    );
    assert!(start.elapsed() >= IDLE);
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    let settled = probe.push(envelope("a", "2"));
    let (link, delivery, _) = peer.next_delivery().await;
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn deleted_node_fails_its_route_until_it_is_recreated() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![source(Pattern::Push)], vec![]);
    let mut old = broker.accept().await;
    let (link, _) = old.accept_next_link().await;
    old.machine.detach(
        link,
        Some(ErrorBody::new(Condition::ResourceDeleted, "by an operator")),
    );
    old.flush().await;
    let reason =
        r#"address "orders": the broker detached the link: amqp:resource-deleted: by an operator"#;
    let reason = weida_engine::Reason::advised(reason, weida_engine::remedy::CREATE_MISSING);
    let failed = Some(ConnectionState::Failed(reason));
    assert!(eventually(|| harness.route_table.state_of("in") == failed, TIMEOUT).await);
    assert_eq!(harness.metrics.consumer_cancelled.get(), 1);
    let mut peer = broker.accept().await;
    let (link, _) = peer.accept_next_link().await;
    let id = peer.send(link, &message("a", "1")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn crash_leaves_undelivered_messages_unsettled() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    let finished = peer.send(link, &message("a", "1")).await;
    peer.send(link, &message("a", "2")).await;
    assert!(eventually(|| probe.held() == 2, TIMEOUT).await);
    probe.release(1);
    assert_eq!(peer.outcome(finished).await, DeliveryState::Accepted);
    drop(harness);
    let last = peer.next().await;
    assert!(last.is_none(), "{last:?}");
}
