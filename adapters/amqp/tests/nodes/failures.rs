//! Cells of the failure matrix for a broker of 1.0. [amqp 16]

use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody};
use weida_bridge::config::Time;
use weida_bridge::{ConnectionState, MemoryFabric, Outcome, Pattern};
use weida_testkit::eventually;

use crate::broker::{Broker, message};
use crate::world::{PATIENCE, World, envelope, sink, source};

/// An outcome that belongs to the old connection is not told on the new one.
#[tokio::test]
async fn amqp_16_stopped_node_is_read_again() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut old = broker.accept().await;
    let (link, _) = old.attached().await;
    old.send(link, &message("a", "1")).await;
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    old.machine.close(Some(ErrorBody::new(
        Condition::ConnectionForced,
        "shutdown",
    )));
    old.flush().await;
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    probe.release_all();
    let id = peer.send(link, &message("a", "1")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!((probe.seen(), world.metrics.settle_stale.get()), (2, 1));
    assert_eq!(world.metrics.status.disconnects("refused").get(), 1);
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn amqp_16_cut_node_is_given_up_after_the_idle_timeout() {
    const IDLE: Duration = Duration::from_secs(2);
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 1);
    let broker = Broker::start().await;
    let (sinks, begun) = (vec![sink(Pattern::Pull)], Instant::now());
    let world = World::start_with(fabric, &broker, vec![], sinks, |hub| {
        hub.amqp.idle_timeout = Time::new(IDLE.as_secs() * 1000)
    });
    let mut silent = broker.accept().await;
    silent.attached().await;
    let settled = probe.push(envelope("a", "1"));
    assert_eq!(
        timeout(PATIENCE, settled).await.unwrap(),
        Outcome::Indeterminate
    );
    assert!(begun.elapsed() >= IDLE);
    let mut peer = broker.accept().await;
    peer.attached().await;
    let settled = probe.push(envelope("a", "2"));
    let (link, delivery, _) = peer.delivered().await;
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn amqp_16_deleted_node_breaks_its_route_until_it_is_back() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut old = broker.accept().await;
    let (link, _) = old.attached().await;
    old.machine.detach(
        link,
        Some(ErrorBody::new(Condition::ResourceDeleted, "by an operator")),
    );
    old.flush().await;
    let reason =
        r#"address "orders": the broker detached the link: amqp:resource-deleted: by an operator"#;
    let failed = Some(ConnectionState::Failed(reason.into()));
    assert!(eventually(|| world.fabric.state_of("in") == failed, PATIENCE).await);
    assert_eq!(world.metrics.consumer_cancelled.get(), 1);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let id = peer.send(link, &message("a", "1")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    drop(peer);
    world.stop().await;
}

/// A gateway that dies says nothing more: the broker has heard of no message that weida has not.
#[tokio::test]
async fn amqp_16_crash_node_has_all_that_was_unfinished() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let finished = peer.send(link, &message("a", "1")).await;
    peer.send(link, &message("a", "2")).await;
    assert!(eventually(|| probe.held() == 2, PATIENCE).await);
    probe.release(1);
    assert_eq!(peer.outcome(finished).await, DeliveryState::Accepted);
    drop(world);
    let last = peer.next().await;
    assert!(last.is_none(), "{last:?}");
}
