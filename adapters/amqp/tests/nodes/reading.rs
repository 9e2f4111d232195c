//! A node into its route, and what its broker hears of each message. [amqp 5.3]

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use weida_amqp::amqp10::client::NodeSource;
use weida_amqp::amqp10::codec::{DeliveryState, ReceiverSettleMode, Role, SenderSettleMode, Value};
use weida_amqp::amqp10::state::Event;
use weida_bridge::config::Count;
use weida_bridge::engine::DeadLetterTarget;
use weida_bridge::{
    AckOn, ConnectionState, DeliveryClass, DropCause, MemoryFabric, Outcome, Pattern, Refusal,
};
use weida_testkit::eventually;

use crate::broker::{Broker, message};
use crate::world::{PATIENCE, World, source};

/// No outcome before weida's. [amqp 21 B-01] [gateway rule 3]
#[tokio::test]
async fn amqp_b01_a_message_is_accepted_after_weida_has_it_and_not_before() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, asked) = peer.attached().await;
    assert_eq!(asked.role, Role::Receiver);
    assert_eq!(asked.snd_settle_mode, SenderSettleMode::Unsettled);
    // Some nodes can't tell a sender from a receiver of one name.
    assert_eq!(&*asked.name, "weida-gateway.in.receiver");
    let id = peer.send(link, &message("eu.new", "1")).await;
    let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
    assert_eq!(
        (arrived.topic.as_str(), &*arrived.payload),
        ("eu.new", &b"1"[..])
    );
    assert!(arrived.peer.is_none());
    let early = timeout(Duration::from_millis(100), peer.outcome(id)).await;
    assert!(early.is_err(), "{early:?}");
    probe.release_all();
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    drop(peer);
    world.stop().await;
}

/// Each end has its own outcome, and the link goes on. [reconciled 3] [amqp 13]
#[tokio::test]
async fn reconciled_3_brokers_hear_outcomes_in_the_words_of_amqp() {
    let fabric = MemoryFabric::new();
    fabric.set_dead_letter(DeadLetterTarget::Source);
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    for (outcome, expected) in [
        (Outcome::Refused(Refusal::Rejected), None),
        (Outcome::Expired, None),
        (Outcome::Indeterminate, Some(DeliveryState::Released)),
        (Outcome::Stored, Some(DeliveryState::Accepted)),
    ] {
        probe.then(outcome.clone());
        let id = peer.send(link, &message("a", "1")).await;
        match (peer.outcome(id).await, expected) {
            (DeliveryState::Rejected(Some(_)), None) => {}
            (state, expected) => assert_eq!(Some(state), expected, "{outcome:?}"),
        }
    }
    drop(peer);
    world.stop().await;
}

/// Bytes that nobody can read go where the route keeps such messages, and not to waste at the broker. [amqp 13]
#[tokio::test]
async fn amqp_17_what_cannot_be_read_is_kept_as_it_came() {
    let fabric = MemoryFabric::new();
    fabric.keep_letters();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let odd = Bytes::from_static(b"\x00\x53\x99no section");
    let id = peer.send_bytes(link, odd.clone()).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    let buried = world.fabric.buried();
    assert_eq!(
        (&buried[0].0.payload, buried[0].1),
        (&odd, DropCause::BadPayload)
    );
    let id = peer.send(link, &message("a", "good")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!(probe.seen(), 1);
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn paused_route_releases_its_messages_once_and_in_order() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let at_sink = peer.send(link, &message("a", "0")).await;
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    probe.stall();
    let mut waiting = Vec::new();
    for payload in ["1", "2", "3"] {
        waiting.push(peer.send(link, &message("a", payload)).await);
    }
    assert!(eventually(|| world.metrics.prefetch_used.get() == 4, PATIENCE).await);

    probe.pause(true);
    peer.credit_withdrawn(link).await;
    let early = timeout(Duration::from_millis(100), peer.event()).await;
    assert!(
        early.is_err(),
        "another consumer could overtake the first message: {early:?}"
    );
    probe.release_all();
    assert_eq!(peer.outcome(at_sink).await, DeliveryState::Accepted);
    for id in waiting {
        assert_eq!(peer.outcome(id).await, DeliveryState::Released);
    }
    assert_eq!(peer.machine.credit(link), 0);

    probe.resume();
    probe.pause(false);
    let id = peer.send(link, &message("a", "1")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!(probe.seen(), 2);
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn long_subjects_many_headers_and_loop_marks_of_a_broker_cross() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let subject = "a.".repeat(300);
    let mut sent = message(&subject, "1");
    let text = |text: &str| Value::String(text.into());
    let mut headers = Vec::from_iter((0..300).map(|n| (text(&format!("h{n}")), Value::Int(n))));
    headers.push((text("x-weida-via"), text("0123456789abcdef")));
    sent.application_properties = Value::Map(headers);
    peer.send(link, &sent).await;
    let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
    assert_eq!(arrived.topic.as_str(), subject);
    assert_eq!((arrived.meta.len(), arrived.via.len()), (300, 1));
    drop(peer);
    world.stop().await;
}

/// What is settled frees its place, and what isn't does not. [amqp 9]
#[tokio::test]
async fn amqp_9_credit_is_the_room_of_the_route() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let broker = Broker::start().await;
    let mut config = source(Pattern::Push);
    config.table.credit = Count::new(2);
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let ids = [
        peer.send(link, &message("a", "1")).await,
        peer.send(link, &message("a", "2")).await,
    ];
    let third = message("a", "3");
    let early = timeout(Duration::from_millis(100), peer.send(link, &third)).await;
    assert!(early.is_err(), "{early:?}");
    probe.release_all();
    for id in ids {
        assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    }
    let id = peer.send(link, &third).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    let gauge = &world.metrics.prefetch_used;
    assert!(eventually(|| gauge.get() == 0, PATIENCE).await);
    drop(peer);
    world.stop().await;
}

/// A route that may lose messages lets go before the outcome, and never tries twice. [BR-1]
#[tokio::test]
async fn br_1_an_at_most_once_route_lets_go_at_once() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Indeterminate);
    probe.hold();
    let broker = Broker::start().await;
    let mut config = source(Pattern::Push);
    config.route.delivery = DeliveryClass::AtMostOnce;
    config.route.ack_on = AckOn::Sent;
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let id = peer.send(link, &message("a", "1")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    probe.release_all();
    drop(peer);
    world.stop().await;
    assert_eq!(probe.seen(), 1);
}

/// Where the broker is to settle last, it hears the outcome and is left to it. [amqp 4]
#[tokio::test]
async fn amqp_4_the_broker_settles_second_where_the_route_says_so() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let mut config = source(Pattern::Push);
    config.table.settle = weida_amqp::amqp10::config::SettleMode::Second;
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, asked) = peer.attached().await;
    assert_eq!(asked.rcv_settle_mode, ReceiverSettleMode::Second);
    for payload in ["1", "2", "3"] {
        let id = peer.send(link, &message("a", payload)).await;
        assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    }
    drop(peer);
    world.stop().await;
}

/// A stop finishes what was begun and gives the rest back. [amqp 16]
#[tokio::test]
async fn amqp_16_a_stop_finishes_what_was_begun() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let begun = peer.send(link, &message("a", "1")).await;
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    probe.stall();
    let waits = peer.send(link, &message("a", "2")).await;
    let held = || world.metrics.prefetch_used.get() == 2;
    assert!(eventually(held, PATIENCE).await);
    world.begin_stop();
    peer.credit_withdrawn(link).await;
    probe.release_all();
    assert_eq!(peer.outcome(begun).await, DeliveryState::Accepted);
    assert_eq!(peer.outcome(waits).await, DeliveryState::Released);
    let fabric = world.fabric.clone();
    let stopped = world.stop();
    let ends = async { while !matches!(peer.event().await, Event::Closed(_)) {} };
    tokio::join!(stopped, ends);
    assert_eq!(
        fabric.state_of("in"),
        Some(ConnectionState::Reconnecting(
            "the gateway is shutting down".into()
        ))
    );
}

#[tokio::test]
async fn message_without_a_subject_gets_the_default_topic() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let config = NodeSource {
        default_topic: "orders".into(),
        ..source(Pattern::Push)
    };
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    for (subject, topic) in [(None, "orders"), (Some("eu.new"), "eu.new")] {
        let mut sent = message("", "1");
        sent.properties.subject = subject.map(Box::from);
        peer.send(link, &sent).await;
        let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
        assert_eq!(arrived.topic.as_str(), topic);
    }
    drop(peer);
    world.stop().await;
}

/// The dead letter has no payload, so the broker's own dead-lettering must apply as well.
#[tokio::test]
async fn amqp_n21_message_too_large_to_buffer_is_dead_lettered_and_rejected() {
    let fabric = MemoryFabric::new();
    fabric.keep_letters();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let id = peer.send_bytes(link, vec![0; 129 << 20].into()).await;
    let DeliveryState::Rejected(Some(error)) = peer.outcome(id).await else {
        panic!("not rejected");
    };
    assert_eq!(error.description.as_deref(), Some("too_large"));
    let id = peer.send(link, &message("a", "good")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    let causes = world.fabric.buried().into_iter().map(|(_, cause)| cause);
    assert_eq!(Vec::from_iter(causes), [DropCause::TooLarge]);
    assert_eq!((probe.seen(), world.fabric.counters("in").received), (1, 2));
    drop(peer);
    world.stop().await;
}

/// Unless its route would rather stand still.
#[tokio::test]
async fn amqp_n21_a_route_that_stops_leaves_it_at_the_broker() {
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let stops = NodeSource {
        stops_at_oversize: true,
        ..source(Pattern::Push)
    };
    let world = World::start(fabric, &broker, vec![stops], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    peer.send_bytes(link, vec![0; 129 << 20].into()).await;
    while let Some(event) = peer.next().await {
        assert!(!matches!(event, Event::Settled(..)), "{event:?}");
    }
    drop(peer);
    world.stop().await;
}

#[tokio::test]
async fn lost_connection_leaves_its_messages_to_the_redelivery() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut old = broker.accept().await;
    let (link, _) = old.attached().await;
    for payload in ["1", "2"] {
        old.send(link, &message("a", payload)).await;
    }
    assert!(eventually(|| world.metrics.prefetch_used.get() == 2, PATIENCE).await);
    drop(old);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    probe.resume();
    for payload in ["1", "2"] {
        let id = peer.send(link, &message("a", payload)).await;
        assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    }
    assert_eq!(probe.seen(), 2);
    assert_eq!(world.fabric.counters("in").dropped.total(), 0);
}
