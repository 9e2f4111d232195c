//! A route to its node, and what each outcome of the broker means. [amqp 5.3]

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::client::NodeSink;
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody, Role, Value};
use weida_bridge::{Envelope, MemoryFabric, Outcome, Pattern, Reach, Refusal, RouteId};
use weida_core::Topic;
use weida_testkit::eventually;

use crate::broker::{Broker, payload};
use crate::world::{PATIENCE, World, sink};

pub(crate) fn envelope(topic: &str, payload: &str) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    let topic = Topic::new(topic).unwrap();
    Envelope::new(RouteId::new("out"), topic, payload, Instant::now())
}

/// Completion is the broker's word, and its level is what the operator says of the node. [amqp 21 B-04]
#[tokio::test]
async fn amqp_b04_outcomes_of_the_broker_are_told_to_the_sender() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let config = NodeSink {
        stored: true,
        ..sink(Pattern::Pull)
    };
    let world = World::start(fabric, &broker, vec![], vec![config]);
    let mut peer = broker.accept().await;
    let (_, asked) = peer.attached().await;
    assert_eq!(asked.role, Role::Sender);
    assert_eq!(&*asked.name, "weida-gateway.out.sender");
    assert_eq!(asked.target.unwrap().address(), Some("events"));
    let rejected = |condition| {
        let error = ErrorBody::new(condition, "full");
        DeliveryState::Rejected(Some(error))
    };
    let full = Refusal::LimitExceeded(Some("full".to_owned()));
    for (state, expected) in [
        (DeliveryState::Accepted, Outcome::Stored),
        (
            rejected(Condition::PreconditionFailed),
            Outcome::Refused(Refusal::Rejected),
        ),
        (
            rejected(Condition::ResourceLimitExceeded),
            Outcome::Refused(full),
        ),
        (
            DeliveryState::Modified {
                delivery_failed: true,
                undeliverable_here: true,
            },
            Outcome::Refused(Refusal::UnknownEndpoint),
        ),
    ] {
        let settled = probe.push(envelope("eu.new", "1")).await.unwrap();
        let (link, delivery, message) = peer.delivered().await;
        assert_eq!(message.properties.subject.as_deref(), Some("eu.new"));
        assert!(message.header.durable && !delivery.settled);
        peer.settle(link, &delivery, state.clone()).await;
        let outcome = timeout(PATIENCE, settled).await.unwrap();
        assert_eq!(outcome, expected, "{state:?}");
    }
    drop(peer);
    world.stop().await;
}

/// Exchanges of RabbitMQ 4 have their routing keys in the address, so each message names its own. [amqp 4]
#[tokio::test]
async fn amqp_4_each_message_may_name_an_address_of_its_own() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let config = NodeSink {
        address: "/exchanges/events/{subject}".into(),
        ..sink(Pattern::Pull)
    };
    let world = World::start(fabric, &broker, vec![], vec![config]);
    let mut peer = broker.accept().await;
    let (_, asked) = peer.attached().await;
    assert_eq!(asked.target.unwrap().address(), None);
    let settled = probe.push(envelope("eu.new", "1")).await.unwrap();
    let (link, delivery, message) = peer.delivered().await;
    let to = message.properties.to.as_deref();
    assert_eq!(to, Some("/exchanges/events/eu.new"));
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    drop(peer);
    world.stop().await;
}

/// What the broker gives back goes out again, and no more often than it may. [amqp 5.3]
#[tokio::test]
async fn amqp_5_3_what_the_broker_gives_back_is_sent_again() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let config = NodeSink {
        max_attempts: 2,
        ..sink(Pattern::Pull)
    };
    let world = World::start(fabric, &broker, vec![], vec![config]);
    let mut peer = broker.accept().await;
    peer.attached().await;
    for (last, expected) in [
        (DeliveryState::Accepted, Outcome::Accepted),
        (
            DeliveryState::Released,
            Outcome::Refused(Refusal::UnknownEndpoint),
        ),
    ] {
        let settled = probe.push(envelope("a", "1")).await.unwrap();
        let (link, delivery, first) = peer.delivered().await;
        peer.settle(link, &delivery, DeliveryState::Released).await;
        let (link, delivery, second) = peer.delivered().await;
        assert_eq!(first.properties.message_id, second.properties.message_id);
        peer.settle(link, &delivery, last).await;
        assert_eq!(timeout(PATIENCE, settled).await.unwrap(), expected);
    }
    assert_eq!(world.metrics.unroutable.get(), 3);
    drop(peer);
    world.stop().await;
}

/// A broker that goes in the middle gets the message again, under its name. [amqp 21 B-03]
#[tokio::test]
async fn amqp_b03_a_message_without_outcome_goes_out_again_on_the_next_connection() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![], vec![sink(Pattern::Pull)]);
    let mut peer = broker.accept().await;
    peer.attached().await;
    let settled = probe.push(envelope("a", "1")).await.unwrap();
    let (_, _, first) = peer.delivered().await;
    assert_ne!(first.properties.message_id, Value::Null);
    drop(peer);
    let mut peer = broker.accept().await;
    peer.attached().await;
    let (link, delivery, again) = peer.delivered().await;
    assert_eq!(payload(&again), b"1");
    assert_eq!(again.properties.message_id, first.properties.message_id);
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    assert_eq!(world.metrics.republished.get(), 1);
    assert_eq!(world.metrics.connects.get(), 2);
    drop(peer);
    world.stop().await;
}

/// A broker that grants nothing is away, and nothing is taken off the route for it. [amqp 9]
#[tokio::test]
async fn amqp_9_a_broker_without_credit_for_us_is_waited_for() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![], vec![sink(Pattern::Pull)]);
    let mut peer = broker.accept().await;
    let (link, attach) = peer.asked().await;
    // Grants, and takes it back at once.
    peer.accept(link, &attach).await;
    peer.machine.stop();
    peer.flush().await;
    let away = Reach::Away("the broker is not granting link credit");
    let is_away = || world.fabric.reach_of("out") == Some(away);
    assert!(eventually(is_away, PATIENCE).await);
    let mut settled = probe.push(envelope("a", "1")).await.unwrap();
    let taken = timeout(Duration::from_millis(100), settled.taken()).await;
    assert!(taken.is_err(), "it stays in the queue of the route");
    drop(peer);
    world.stop().await;
}
