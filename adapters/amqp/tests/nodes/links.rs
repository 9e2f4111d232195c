//! Brokers that refuse, fall silent, or give our link to somebody else. [amqp 16] [amqp 20]

use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use weida_amqp::amqp10::codec::{Condition, ErrorBody, SaslCode};
use weida_bridge::status::BrokerState;
use weida_bridge::{ConnectionState, MemoryFabric, Outcome, Pattern, RouteId};
use weida_testkit::eventually;

use crate::broker::Broker;
use crate::world::{PATIENCE, World, sink, source};

/// Whatever way the broker says no, the route says why, and tries again. [amqp 21 B-02]
#[tokio::test]
async fn amqp_b02_a_refused_link_is_a_fault_of_its_route_with_a_reason() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let route = RouteId::new("in");
    let says = |what: &str| {
        let problem = world.metrics.problem(&route);
        problem.is_some_and(|it| it.contains(what))
    };
    let mut peer = broker.accept().await;
    let (link, _) = peer.asked().await;
    let error = ErrorBody::new(Condition::NotFound, "no queue 'orders'");
    peer.refuse(link, error).await;
    assert!(eventually(|| says("amqp:not-found: no queue 'orders'"), PATIENCE).await);
    let failed = || {
        matches!(
            world.fabric.state_of("in"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(failed, PATIENCE).await);
    // The broker is there all the same.
    assert_eq!(world.metrics.status.snapshot().state, BrokerState::Running);
    // This one says nothing at all. [amqp 20 B-24]
    let mut peer = broker.accept().await;
    peer.asked().await;
    assert!(eventually(|| says("did not respond"), PATIENCE).await);
    let mut peer = broker.accept().await;
    peer.attached().await;
    let here = || world.metrics.problem(&route).is_none();
    assert!(eventually(here, PATIENCE).await);
    drop(peer);
    world.stop().await;
}

/// A link that idles is let go of and had again; one that somebody else took is not fought for. [amqp 20 B-23] [amqp 20 B-25]
#[tokio::test]
async fn amqp_20_25_a_stolen_link_stays_stolen() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![], vec![sink(Pattern::Pull)]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let idle = ErrorBody::new(Condition::DetachForced, "idle for ten minutes");
    peer.machine.detach(link, Some(idle));
    peer.flush().await;
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    assert!(world.metrics.problem(&RouteId::new("out")).is_none());
    let stolen = ErrorBody::new(Condition::Stolen, "another attach took the link over");
    peer.machine.detach(link, Some(stolen));
    peer.flush().await;
    let broken = || {
        matches!(
            world.fabric.state_of("out"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(broken, PATIENCE).await);
    let again = timeout(Duration::from_millis(200), broker.raw()).await;
    assert!(again.is_err(), "the client reconnected");
    // An operator's word reaches it, and one that runs as well.
    let mut peers = vec![peer];
    for _ in 0..2 {
        world.metrics.status.request_reconnect();
        let mut peer = broker.accept().await;
        peer.attached().await;
        let here = || world.fabric.state_of("out") == Some(ConnectionState::Connected);
        assert!(eventually(here, PATIENCE).await);
        peers.push(peer);
    }
    drop(peers);
    world.stop().await;
}

/// What only people can mend is told as that, and not tried in a storm. [amqp 16]
#[tokio::test]
async fn amqp_16_a_refused_login_needs_an_operator() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    drop(broker.accept_with(SaslCode::Auth).await);
    let broken = || world.metrics.status.snapshot().state == BrokerState::Broken;
    assert!(eventually(broken, PATIENCE).await);
    let again = timeout(Duration::from_millis(200), broker.raw()).await;
    assert!(again.is_err(), "the client reconnected without a delay");
    world.stop().await;
}

/// Somebody who speaks something else is no broker, and harms nobody. [amqp 17]
#[tokio::test]
async fn amqp_17_whoever_speaks_something_else_is_tried_again() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    for said in [
        &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
        b"AMQP\x00\x00\x09\x01",
        b"AMQP\x03\x01\x00\x00\xff\xff\xff\xff\x02\x01\x00\x00",
    ] {
        let mut stream = broker.raw().await;
        stream.write_all(said).await.unwrap();
        // Held open, so that it is the words that end it.
        let ended = world.metrics.status.disconnects("lost").get();
        let more = || world.metrics.status.disconnects("lost").get() > ended;
        assert!(eventually(more, PATIENCE).await, "{said:?}");
    }
    let mut peer = broker.accept().await;
    peer.attached().await;
    drop(peer);
    world.stop().await;
}
