//! A route to its node, and what each outcome of the broker means. [amqp 5.3]

use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::client::NodeSink;
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody, Role, Value};
use weida_bridge::engine::RouteSettings;
use weida_bridge::{
    AckAction, ConnectionState, DropCause, Fabric, MemoryFabric, Outcome, Pattern, Refusal,
    SourceHandle,
};
use weida_testkit::eventually;

use crate::broker::{Broker, Peer, payload};
use crate::reload::reload;
use crate::world::{PATIENCE, World, envelope, sink};

/// Completion is the broker's word, and its level is what the operator says of the node. [amqp 21 B-04]
#[tokio::test]
async fn amqp_b04_outcomes_of_the_broker_are_told_to_the_sender() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let broker = Broker::start().await;
    let mut config = sink(Pattern::Pull);
    config.table.sink_durability = Some(weida_amqp::Durability::Stored);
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
    for (state, expected) in [
        (DeliveryState::Accepted, Outcome::Stored),
        (
            rejected(Condition::PreconditionFailed),
            Outcome::Refused(Refusal::Rejected),
        ),
        (
            rejected(Condition::ResourceLimitExceeded),
            Outcome::Refused(Refusal::QueueFull),
        ),
        (rejected(Condition::NotFound), Outcome::Unavailable),
        (DeliveryState::Released, Outcome::Unavailable),
        (
            DeliveryState::Modified {
                delivery_failed: true,
                undeliverable_here: true,
            },
            Outcome::Refused(Refusal::Rejected),
        ),
    ] {
        let settled = probe.push(envelope("eu.new", "1"));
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
    let settled = probe.push(envelope("eu.new", "1"));
    let (link, delivery, message) = peer.delivered().await;
    let to = message.properties.to.as_deref();
    assert_eq!(to, Some("/exchanges/events/eu.new"));
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    drop(peer);
    world.stop().await;
}

/// Starts a retrying route `out` that keeps dead letters, and pushes `(topic, payload)` pairs.
fn start_route(broker: &Broker, messages: &[(&str, &str)]) -> (World, SourceHandle) {
    let fabric = MemoryFabric::new();
    let millisecond = Duration::from_millis(1);
    let settings = RouteSettings {
        backoff: (millisecond, millisecond),
        ..RouteSettings::default()
    };
    fabric.add_route("out", settings);
    fabric.keep_letters();
    let mut source = fabric.source(&"out".into()).unwrap();
    for (tag, (topic, payload)) in (0..).zip(messages) {
        source.push(Some(tag), envelope(topic, payload));
    }
    source.acks(&mut Vec::new()).now_or_never();
    (
        World::start(fabric, broker, vec![], vec![sink(Pattern::Pull)]),
        source,
    )
}

async fn all_acknowledged(source: &mut SourceHandle) {
    let mut acks = Vec::new();
    while source.outstanding() > 0 {
        timeout(PATIENCE, source.acks(&mut acks)).await.unwrap();
    }
    assert!(
        acks.iter().all(|ack| ack.action == AckAction::Acknowledge),
        "{acks:?}"
    );
}

async fn accept(peer: &mut Peer, expected: &str) {
    let (link, delivery, message) = peer.delivered().await;
    assert_eq!(payload(&message), expected.as_bytes());
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
}

#[tokio::test]
async fn full_queue_spends_no_attempts() {
    let broker = Broker::start().await;
    let (world, mut source) = start_route(&broker, &[("a", "1")]);
    let mut peer = broker.accept().await;
    peer.attached().await;
    let full = ErrorBody::new(Condition::ResourceLimitExceeded, "full");
    for state in [DeliveryState::Released, DeliveryState::Rejected(Some(full))] {
        for _ in 0..20 {
            let (link, delivery, _) = peer.delivered().await;
            peer.settle(link, &delivery, state.clone()).await;
        }
    }
    accept(&mut peer, "1").await;
    all_acknowledged(&mut source).await;
    assert!(world.fabric.buried().is_empty());
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn rejected_message_is_dead_lettered_with_the_brokers_error() {
    let broker = Broker::start().await;
    let (world, mut source) = start_route(&broker, &[("a", "bad"), ("a", "good")]);
    let mut peer = broker.accept().await;
    peer.attached().await;
    let (link, delivery, _) = peer.delivered().await;
    let error = ErrorBody::new(Condition::DecodeError, "not JSON");
    peer.settle(link, &delivery, DeliveryState::Rejected(Some(error)))
        .await;
    accept(&mut peer, "good").await;
    all_acknowledged(&mut source).await;
    assert_eq!(world.fabric.buried()[0].0.payload, "bad");
    let reason = world
        .fabric
        .route("out")
        .status(Instant::now())
        .reason
        .unwrap();
    let expected =
        r#"address "events": the broker rejected the message: amqp:decode-error: not JSON"#;
    assert!(reason.contains(expected), "{reason}");
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn link_that_ends_over_a_missing_node_makes_no_poison_message() {
    let broker = Broker::start().await;
    let (world, mut source) = start_route(&broker, &[("a", "1")]);
    for _ in 0..10 {
        let mut peer = broker.accept().await;
        peer.attached().await;
        let (link, ..) = peer.delivered().await;
        peer.machine.detach(
            link,
            Some(ErrorBody::new(Condition::NotFound, "no exchange")),
        );
        peer.flush().await;
        while peer.next().await.is_some() {}
    }
    let mut peer = broker.accept().await;
    peer.attached().await;
    accept(&mut peer, "1").await;
    all_acknowledged(&mut source).await;
    assert!(world.fabric.buried().is_empty());
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn denied_topic_is_dead_lettered_and_ends_only_one_session() {
    let broker = Broker::start().await;
    let messages = [("secret", "1"), ("a", "2"), ("secret", "3"), ("a", "4")];
    let (world, mut source) = start_route(&broker, &messages);
    let mut first = broker.accept().await;
    let (link, _) = first.attached().await;
    first.delivered().await;
    let words = "write access to topic 'secret' in exchange 'events' in vhost '/' refused";
    first.machine.detach(
        link,
        Some(ErrorBody::new(Condition::UnauthorizedAccess, words)),
    );
    first.flush().await;
    let mut peer = broker.accept().await;
    peer.attached().await;
    let (link, delivery, _) = peer.delivered().await;
    let early = timeout(Duration::from_millis(100), peer.delivered()).await;
    assert!(
        early.is_err(),
        "another denial would duplicate a pipelined message"
    );
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    accept(&mut peer, "4").await;
    source.push(Some(4), envelope("secret", "5"));
    all_acknowledged(&mut source).await;
    let causes = world.fabric.buried().into_iter().map(|(_, cause)| cause);
    assert_eq!(Vec::from_iter(causes), [DropCause::NotAuthorized; 3]);
    drop(peer);
    world.stop().await;
}

/// A broker that goes in the middle gets the message again, under its name. [amqp 21 B-03]
#[tokio::test]
async fn amqp_b03_a_message_without_outcome_goes_out_again_on_the_next_connection() {
    let broker = Broker::start().await;
    let (world, mut source) = start_route(&broker, &[("a", "1")]);
    let mut peer = broker.accept().await;
    peer.attached().await;
    let (_, _, first) = peer.delivered().await;
    assert_ne!(first.properties.message_id, Value::Null);
    drop(peer);
    let mut peer = broker.accept().await;
    peer.attached().await;
    let (link, delivery, again) = peer.delivered().await;
    assert_eq!(payload(&again), b"1");
    assert_eq!(again.properties.message_id, first.properties.message_id);
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    all_acknowledged(&mut source).await;
    assert_eq!(world.metrics.republished.get(), 1);
    assert_eq!(world.metrics.status.snapshot().connects, 2);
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
    let away = ConnectionState::Reconnecting(
        r#"address "events": the broker is not granting link credit"#.into(),
    );
    let is_away = || world.fabric.state_of("out").as_ref() == Some(&away);
    assert!(eventually(is_away, PATIENCE).await);
    let settled = probe.push(envelope("a", "1"));
    assert!(timeout(Duration::from_millis(100), settled).await.is_err());
    assert_eq!(
        world.fabric.counters("out").in_flight,
        0,
        "it stays in the route"
    );
    drop(peer);
    world.stop().await;
}

async fn attached(broker: &Broker) -> Peer {
    let mut peer = broker.accept().await;
    peer.attached().await;
    peer
}

async fn expect_unsettled(peer: &mut Peer, payloads: &[&str]) {
    for expected in payloads {
        assert_eq!(payload(&peer.delivered().await.2), expected.as_bytes());
    }
}

#[tokio::test]
async fn message_that_keeps_ending_the_connection_is_dead_lettered_alone() {
    let broker = Broker::start().await;
    let (world, mut source) = start_route(&broker, &[("a", "1"), ("a", "2"), ("a", "3")]);
    for payloads in [&["1", "2", "3"][..], &["1", "2", "3"], &["1"], &["1"]] {
        expect_unsettled(&mut attached(&broker).await, payloads).await;
    }
    let mut peer = attached(&broker).await;
    accept(&mut peer, "2").await;
    accept(&mut peer, "3").await;
    all_acknowledged(&mut source).await;
    let [(letter, cause)] = &*world.fabric.buried() else {
        panic!("{:?}", world.fabric.buried());
    };
    assert_eq!(letter.payload, "1");
    assert_eq!(*cause, DropCause::AttemptsExhausted);
}

#[tokio::test]
async fn broker_that_withdraws_its_credit_gets_no_second_copy() {
    let broker = Broker::start().await;
    let (world, mut source) = start_route(&broker, &[("a", "1")]);
    let mut peer = attached(&broker).await;
    let (link, first, _) = peer.delivered().await;
    peer.machine.withdraw_credit(link);
    peer.flush().await;
    assert!(eventually(|| !world.fabric.route("out").is_connected(), PATIENCE).await);
    source.push(Some(1), envelope("a", "2"));
    source.acks(&mut Vec::new()).now_or_never();
    peer.machine.restore_credit(link);
    accept(&mut peer, "2").await;
    peer.settle(link, &first, DeliveryState::Accepted).await;
    all_acknowledged(&mut source).await;
    assert_eq!(world.metrics.status.snapshot().connects, 1);
}

#[tokio::test]
async fn reload_resends_only_the_unsettled_and_keeps_the_order() {
    let broker = Broker::start().await;
    let (world, mut source) = start_route(&broker, &[("a", "1"), ("a", "2"), ("a", "3")]);
    let mut old = attached(&broker).await;
    let (link, first, _) = old.delivered().await;
    expect_unsettled(&mut old, &["2", "3"]).await;
    let fabric = world.fabric.clone();
    let routes = reload(&fabric, "out");
    world.begin_stop();
    source.push(Some(3), envelope("a", "4"));
    source.acks(&mut Vec::new()).now_or_never();
    old.settle(link, &first, DeliveryState::Accepted).await;
    assert!(eventually(|| fabric.counters("out").delivered == 1, PATIENCE).await);
    drop(old);
    world.stop().await;

    let ends = (vec![], vec![sink(Pattern::Pull)]);
    let _world = World::start_on(fabric, routes, &broker, ends, |_| {});
    let mut peer = attached(&broker).await;
    for expected in ["2", "3", "4"] {
        accept(&mut peer, expected).await;
    }
    all_acknowledged(&mut source).await;
}

#[tokio::test]
async fn full_queue_keeps_its_order_and_holds_up_no_other_subject() {
    let broker = Broker::start().await;
    let (_world, mut source) = start_route(&broker, &[("full", "1"), ("full", "2")]);
    let mut peer = attached(&broker).await;
    let error = ErrorBody::new(Condition::ResourceLimitExceeded, "full");
    for expected in ["1", "2", "1", "1"] {
        let (link, delivery, message) = peer.delivered().await;
        assert_eq!(payload(&message), expected.as_bytes());
        let full = DeliveryState::Rejected(Some(error.clone()));
        peer.settle(link, &delivery, full).await;
    }
    let (link, probe, _) = peer.delivered().await;
    source.push(Some(2), envelope("free", "3"));
    source.acks(&mut Vec::new()).now_or_never();
    accept(&mut peer, "3").await;
    peer.settle(link, &probe, DeliveryState::Accepted).await;
    accept(&mut peer, "2").await;
    all_acknowledged(&mut source).await;
}
