//! A node into its route, and what its broker hears of each message. [amqp 5.3]

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use weida_amqp::amqp10::client::{DeadLetter, NodeSource};
use weida_amqp::amqp10::codec::{DeliveryState, ReceiverSettleMode, Role, SenderSettleMode};
use weida_amqp::amqp10::state::Event;
use weida_bridge::{
    AckOn, DeliveryClass, DropCause, FabricErrorKind, MemoryFabric, Outcome, Pattern, Reach,
    Refusal,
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
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let config = NodeSource {
        dead_letter: DeadLetter::Broker,
        ..source(Pattern::Push)
    };
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let failed = DeliveryState::Modified {
        delivery_failed: true,
        undeliverable_here: false,
    };
    for (outcome, expected) in [
        (Outcome::Refused(Refusal::Rejected), None),
        (Outcome::DeadLettered(DropCause::AttemptsExhausted), None),
        (Outcome::Indeterminate, Some(failed)),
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

/// A message that fails again and again is poison at last, and the others are done meanwhile. [amqp 13]
#[tokio::test]
async fn amqp_13_a_message_that_always_fails_is_given_to_the_route_to_keep() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let config = NodeSource {
        max_attempts: 2,
        ..source(Pattern::Push)
    };
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    probe.then(Outcome::Indeterminate);
    let mut bad = message("a", "bad");
    let id = peer.send(link, &bad).await;
    assert!(matches!(
        peer.outcome(id).await,
        DeliveryState::Modified { .. }
    ));
    // As a broker does that counts.
    bad.header.delivery_count = 1;
    bad.header.first_acquirer = false;
    probe.then(Outcome::Indeterminate);
    let id = peer.send(link, &bad).await;
    // The fabric in memory keeps no dead letters, so nobody has it but the broker.
    assert!(matches!(peer.outcome(id).await, DeliveryState::Rejected(_)));
    let id = peer.send(link, &message("a", "good")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!(probe.seen(), 3);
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

/// While weida is away a message waits at us, and is no failure. [reconciled R8]
#[tokio::test]
async fn amqp_16_weida_away_is_waited_for() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    for _ in 0..3 {
        probe.then_fail(FabricErrorKind::Away);
    }
    let broker = Broker::start().await;
    let world = World::start(fabric, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let id = peer.send(link, &message("a", "1")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!(probe.seen(), 4);
    assert_eq!(world.metrics.nacked.get(), 0);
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
    let config = NodeSource {
        credit: 2,
        ..source(Pattern::Push)
    };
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
    let config = NodeSource {
        settles_second: true,
        ..source(Pattern::Push)
    };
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
    let config = NodeSource {
        in_order: true,
        ..source(Pattern::Push)
    };
    let world = World::start(fabric, &broker, vec![config], vec![]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.attached().await;
    let begun = peer.send(link, &message("a", "1")).await;
    let waits = peer.send(link, &message("a", "2")).await;
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    let held = || world.metrics.prefetch_used.get() == 2;
    assert!(eventually(held, PATIENCE).await);
    world.begin_stop();
    assert_eq!(peer.outcome(waits).await, DeliveryState::Released);
    probe.release_all();
    assert_eq!(peer.outcome(begun).await, DeliveryState::Accepted);
    let fabric = world.fabric.clone();
    let stopped = world.stop();
    let ends = async { while !matches!(peer.event().await, Event::Closed(_)) {} };
    tokio::join!(stopped, ends);
    assert_eq!(
        fabric.reach_of("in"),
        Some(Reach::Away("the gateway is shutting down"))
    );
}

/// Too large even for a dead letter: it is the broker's own, and the next one follows on the same link. [amqp 14: N21]
#[tokio::test]
async fn amqp_n21_a_message_beyond_measure_is_rejected_and_holds_up_nobody() {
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
    assert_eq!((probe.seen(), world.fabric.buried().len()), (1, 0));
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
