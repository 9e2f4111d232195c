//! Tests of the sink: messages to a node, and the meaning of the broker's outcomes.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody, Role, Value};
use weida_amqp::amqp10::config::broker::NodeSink;
use weida_engine::engine::RouteSettings;
use weida_engine::{
    AckAction, ConnectionState, DropCause, MemoryRouteTable, Outcome, Pattern, Refusal, RouteTable,
    SourceHandle,
};
use weida_testkit::{SteppedClock, eventually};

use crate::nodes::broker::{Broker, Peer, payload};
use crate::nodes::harness::{Harness, TIMEOUT, envelope, sink};
use crate::reload::reload;

/// The outcome of an accepted message follows the configured `sink_durability`.
#[tokio::test]
async fn broker_outcomes_map_to_route_outcomes() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let broker = Broker::start().await;
    let mut config = sink(Pattern::Pull);
    config.to.sink_durability = Some(weida_amqp::Durability::Stored);
    let harness = Harness::start(route_table, &broker, vec![], vec![config]);
    let mut peer = broker.accept().await;
    let (_, attach) = peer.accept_next_link().await;
    assert_eq!(attach.role, Role::Sender);
    assert_eq!(&*attach.name, "weida-gateway.out.sender");
    assert_eq!(attach.target.unwrap().address(), Some("events"));
    let rejected = |condition| {
        let error = ErrorBody::new(condition, "full");
        DeliveryState::Rejected(Some(error))
    };
    for (state, expected) in [
        (DeliveryState::Accepted, Outcome::Stored),
        (
            rejected(Condition::DecodeError),
            Outcome::Refused(Refusal::Rejected),
        ),
        (rejected(Condition::InternalError), Outcome::Uncertain),
        (DeliveryState::Rejected(None), Outcome::Uncertain),
        (
            rejected(Condition::UnauthorizedAccess),
            Outcome::Unavailable,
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
        let (link, delivery, message) = peer.next_delivery().await;
        assert_eq!(message.properties.subject.as_deref(), Some("eu.new"));
        assert!(message.header.durable && !delivery.settled);
        peer.settle(link, &delivery, state.clone()).await;
        let outcome = timeout(TIMEOUT, settled).await.unwrap();
        assert_eq!(outcome, expected, "{state:?}");
    }
    drop(peer);
    harness.stop().await;
}

/// RabbitMQ 4 has the routing key in the address, so each message carries its own in `to`.
#[tokio::test]
async fn subject_placeholder_uses_the_anonymous_relay() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let broker = Broker::start().await;
    let config = NodeSink {
        address: "/exchanges/events/{subject}".into(),
        ..sink(Pattern::Pull)
    };
    let harness = Harness::start(route_table, &broker, vec![], vec![config]);
    let mut peer = broker.accept().await;
    let (_, attach) = peer.accept_next_link().await;
    assert_eq!(attach.target.unwrap().address(), None);
    let settled = probe.push(envelope("eu.new", "1"));
    let (link, delivery, message) = peer.next_delivery().await;
    let to = message.properties.to.as_deref();
    assert_eq!(to, Some("/exchanges/events/eu.new"));
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
    drop(peer);
    harness.stop().await;
}

/// Starts a retrying route `out` that keeps dead letters, and pushes `(topic, payload)` pairs.
fn start_route(broker: &Broker, messages: &[(&str, &str)]) -> (Harness, SourceHandle) {
    let route_table = MemoryRouteTable::new();
    let millisecond = Duration::from_millis(1);
    let settings = RouteSettings {
        backoff: (millisecond, millisecond),
        ..RouteSettings::default()
    };
    route_table.add_route("out", settings);
    route_table.store_dead_letters();
    let mut source = route_table.source(&"out".into()).unwrap();
    for (tag, (topic, payload)) in (0..).zip(messages) {
        source.push(Some(tag), envelope(topic, payload));
    }
    source.acks(&mut Vec::new()).now_or_never();
    (
        Harness::start(route_table, broker, vec![], vec![sink(Pattern::Pull)]),
        source,
    )
}

async fn assert_all_acknowledged(source: &mut SourceHandle) {
    let mut acks = Vec::new();
    while source.outstanding() > 0 {
        timeout(TIMEOUT, source.acks(&mut acks)).await.unwrap();
    }
    assert!(
        acks.iter().all(|ack| ack.action == AckAction::Acknowledge),
        "{acks:?}"
    );
}

async fn accept_delivery(peer: &mut Peer, expected: &str) {
    let (link, delivery, message) = peer.next_delivery().await;
    assert_eq!(payload(&message), expected.as_bytes());
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
}

#[tokio::test]
async fn full_queue_does_not_count_as_an_attempt() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "1")]);
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    let full = ErrorBody::new(Condition::ResourceLimitExceeded, "full");
    for state in [DeliveryState::Released, DeliveryState::Rejected(Some(full))] {
        for _ in 0..20 {
            let (link, delivery, _) = peer.next_delivery().await;
            peer.settle(link, &delivery, state.clone()).await;
        }
    }
    accept_delivery(&mut peer, "1").await;
    assert_all_acknowledged(&mut source).await;
    assert!(harness.route_table.dead_letters().is_empty());
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn rejected_message_is_dead_lettered_with_the_brokers_error() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "bad"), ("a", "good")]);
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    let (link, delivery, _) = peer.next_delivery().await;
    let error = ErrorBody::new(Condition::DecodeError, "not JSON");
    peer.settle(link, &delivery, DeliveryState::Rejected(Some(error)))
        .await;
    accept_delivery(&mut peer, "good").await;
    assert_all_acknowledged(&mut source).await;
    assert_eq!(harness.route_table.dead_letters()[0].0.payload, "bad");
    let reason = harness
        .route_table
        .route("out")
        .status(Instant::now())
        .reason
        .unwrap();
    let expected =
        r#"address "events": the broker rejected the message: amqp:decode-error: not JSON"#;
    assert!(reason.contains(expected), "{reason}");
    drop(peer);
    harness.stop().await;
}

/// Imitates Azure Service Bus, which throttles with a rejection, a `detach` or a `close`.
#[tokio::test]
async fn throttling_and_missing_nodes_do_not_make_messages_poison() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "1")]);
    for condition in ["com.microsoft:server-busy", "amqp:not-found"] {
        let error = Some(ErrorBody {
            condition: condition.into(),
            description: Some("try again".into()),
        });
        for round in 0..10 {
            let mut peer = accept_connection_and_link(&broker).await;
            let (link, delivery, _) = peer.next_delivery().await;
            let rejected = DeliveryState::Rejected(error.clone());
            peer.settle(link, &delivery, rejected).await;
            peer.next_delivery().await;
            if round < 5 {
                peer.machine.detach(link, error.clone());
            } else {
                peer.machine.close(error.clone());
            }
            while peer.next().await.is_some() {}
        }
    }
    let mut peer = accept_connection_and_link(&broker).await;
    accept_delivery(&mut peer, "1").await;
    assert_all_acknowledged(&mut source).await;
    assert!(harness.route_table.dead_letters().is_empty());
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn message_that_ends_the_link_is_found_by_sending_it_alone() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "1"), ("a", "big"), ("a", "3")]);
    let error = ErrorBody::new(Condition::MessageSizeExceeded, "256 KB");
    let mut first = broker.accept().await;
    let (link, _) = first.accept_next_link().await;
    assert_delivered(&mut first, &["1", "big", "3"]).await;
    first.machine.detach(link, Some(error.clone()));
    first.flush().await;
    let mut second = accept_connection_and_link(&broker).await;
    accept_delivery(&mut second, "1").await;
    assert_delivered(&mut second, &["big"]).await;
    second.machine.close(Some(error));
    second.flush().await;
    accept_delivery(&mut accept_connection_and_link(&broker).await, "3").await;
    assert_all_acknowledged(&mut source).await;
    let [(dead_letter, DropCause::TooLarge)] = &*harness.route_table.dead_letters() else {
        panic!("{:?}", harness.route_table.dead_letters());
    };
    assert_eq!(dead_letter.payload, "big");
}

#[tokio::test]
async fn unknown_error_that_ends_the_link_is_uncertain() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let broker = Broker::start().await;
    let _harness = Harness::start(route_table, &broker, vec![], vec![sink(Pattern::Pull)]);
    let mut peer = accept_connection_and_link(&broker).await;
    let settled = probe.push(envelope("a", "1"));
    let (link, ..) = peer.next_delivery().await;
    let error = ErrorBody::new(Condition::InternalError, "try again");
    peer.machine.detach(link, Some(error));
    peer.flush().await;
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Uncertain);
}

/// The gateway closes for an operator, and after a frame that it cannot parse.
#[tokio::test]
async fn close_by_the_gateway_does_not_make_messages_poison() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "1")]);
    for round in 0..10 {
        let mut peer = accept_connection_and_link(&broker).await;
        assert_delivered(&mut peer, &["1"]).await;
        if round < 5 {
            harness.metrics.status.request_reconnect();
        } else {
            peer.machine.output().extend_from_slice(&[0xff; 8]);
        }
        while peer.next().await.is_some() {}
    }
    accept_delivery(&mut accept_connection_and_link(&broker).await, "1").await;
    assert_all_acknowledged(&mut source).await;
    assert!(harness.route_table.dead_letters().is_empty());
}

#[tokio::test]
async fn denied_topic_is_dead_lettered_and_ends_only_one_session() {
    let _clock = SteppedClock::start();
    let broker = Broker::start().await;
    let messages = [("secret", "1"), ("a", "2"), ("secret", "3"), ("a", "4")];
    let (harness, mut source) = start_route(&broker, &messages);
    let mut first = broker.accept().await;
    let (link, _) = first.accept_next_link().await;
    first.next_delivery().await;
    let description = "write access to topic 'secret' in exchange 'events' in vhost '/' refused";
    first.machine.detach(
        link,
        Some(ErrorBody::new(Condition::UnauthorizedAccess, description)),
    );
    first.flush().await;
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    let (link, delivery, _) = peer.next_delivery().await;
    let early = timeout(Duration::from_millis(100), peer.next_delivery()).await;
    assert!(
        early.is_err(),
        "another denial would duplicate a pipelined message"
    );
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    accept_delivery(&mut peer, "4").await;
    source.push(Some(4), envelope("secret", "5"));
    assert_all_acknowledged(&mut source).await;
    let causes = harness
        .route_table
        .dead_letters()
        .into_iter()
        .map(|(_, cause)| cause);
    assert_eq!(Vec::from_iter(causes), [DropCause::NotAuthorized; 3]);
    drop(peer);
    harness.stop().await;
}

/// The resent message keeps its ID.
#[tokio::test]
async fn unsettled_message_is_resent_on_the_next_connection() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "1")]);
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    let (_, _, first) = peer.next_delivery().await;
    assert_ne!(first.properties.message_id, Value::Null);
    drop(peer);
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    let (link, delivery, resent) = peer.next_delivery().await;
    assert_eq!(payload(&resent), b"1");
    assert_eq!(resent.properties.message_id, first.properties.message_id);
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    assert_all_acknowledged(&mut source).await;
    assert_eq!(harness.metrics.republished.get(), 1);
    assert_eq!(harness.metrics.status.snapshot().connects, 2);
    drop(peer);
    harness.stop().await;
}

/// The broker counts as disconnected, and messages stay in the route.
#[tokio::test]
async fn sink_waits_for_link_credit() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![], vec![sink(Pattern::Pull)]);
    let mut peer = broker.accept().await;
    let (link, attach) = peer.next_attach().await;
    // Grant credit, and withdraw it immediately.
    peer.accept(link, &attach).await;
    peer.machine.stop_receiving();
    peer.flush().await;
    let blocked = ConnectionState::Reconnecting(weida_engine::Reason::advised(
        r#"address "events": the broker is not granting link credit"#,
        "Check the broker's memory and disk alarms, and whether the queue is full.",
    ));
    let is_blocked = || harness.route_table.state_of("out").as_ref() == Some(&blocked);
    assert!(eventually(is_blocked, TIMEOUT).await);
    let settled = probe.push(envelope("a", "1"));
    assert!(timeout(Duration::from_millis(100), settled).await.is_err());
    assert_eq!(
        harness.route_table.counters("out").in_flight,
        0,
        "it stays in the route"
    );
    drop(peer);
    harness.stop().await;
}

async fn accept_connection_and_link(broker: &Broker) -> Peer {
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    peer
}

async fn assert_delivered(peer: &mut Peer, payloads: &[&str]) {
    for expected in payloads {
        assert_eq!(payload(&peer.next_delivery().await.2), expected.as_bytes());
    }
}

#[tokio::test]
async fn message_that_keeps_ending_the_connection_is_dead_lettered_alone() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "1"), ("a", "2"), ("a", "3")]);
    for payloads in [&["1", "2", "3"][..], &["1", "2", "3"], &["1"], &["1"]] {
        assert_delivered(&mut accept_connection_and_link(&broker).await, payloads).await;
    }
    let mut peer = accept_connection_and_link(&broker).await;
    let mut accepted = Vec::new();
    // A probe can fail with its connection, and the next one then passes it.
    while !accepted.ends_with(&[b"2".to_vec(), b"3".to_vec()]) {
        let (link, delivery, message) = peer.next_delivery().await;
        if payload(&message) == b"1".as_slice() {
            drop(peer);
            peer = accept_connection_and_link(&broker).await;
        } else {
            peer.settle(link, &delivery, DeliveryState::Accepted).await;
            accepted.push(payload(&message).to_vec());
        }
    }
    assert_all_acknowledged(&mut source).await;
    let [(dead_letter, cause)] = &*harness.route_table.dead_letters() else {
        panic!("{:?}", harness.route_table.dead_letters());
    };
    assert_eq!(dead_letter.payload, "1");
    assert_eq!(*cause, DropCause::AttemptsExhausted);
}

#[tokio::test]
async fn broker_that_withdraws_its_credit_gets_no_second_copy() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "1")]);
    let mut peer = accept_connection_and_link(&broker).await;
    let (link, first, _) = peer.next_delivery().await;
    peer.machine.withdraw_credit(link);
    peer.flush().await;
    assert!(eventually(|| !harness.route_table.route("out").is_connected(), TIMEOUT).await);
    source.push(Some(1), envelope("a", "2"));
    source.acks(&mut Vec::new()).now_or_never();
    peer.machine.restore_credit(link);
    accept_delivery(&mut peer, "2").await;
    peer.settle(link, &first, DeliveryState::Accepted).await;
    assert_all_acknowledged(&mut source).await;
    assert_eq!(harness.metrics.status.snapshot().connects, 1);
}

#[tokio::test]
async fn reload_resends_only_unsettled_messages_in_order() {
    let broker = Broker::start().await;
    let (harness, mut source) = start_route(&broker, &[("a", "1"), ("a", "2"), ("a", "3")]);
    let mut old = accept_connection_and_link(&broker).await;
    let (link, first, _) = old.next_delivery().await;
    assert_delivered(&mut old, &["2", "3"]).await;
    let route_table = harness.route_table.clone();
    let context = reload(&route_table, "out");
    harness.begin_stop();
    source.push(Some(3), envelope("a", "4"));
    source.acks(&mut Vec::new()).now_or_never();
    old.settle(link, &first, DeliveryState::Accepted).await;
    assert!(eventually(|| route_table.counters("out").delivered == 1, TIMEOUT).await);
    drop(old);
    harness.stop().await;

    let routes = (vec![], vec![sink(Pattern::Pull)]);
    let _harness = Harness::start_on(route_table, context, &broker, routes, |_| {});
    let mut peer = accept_connection_and_link(&broker).await;
    for expected in ["2", "3", "4"] {
        accept_delivery(&mut peer, expected).await;
    }
    assert_all_acknowledged(&mut source).await;
}

#[tokio::test]
async fn full_queue_keeps_its_order_and_does_not_block_other_subjects() {
    let broker = Broker::start().await;
    let (_harness, mut source) = start_route(&broker, &[("full", "1"), ("full", "2")]);
    let mut peer = accept_connection_and_link(&broker).await;
    let error = ErrorBody::new(Condition::ResourceLimitExceeded, "full");
    for expected in ["1", "2", "1", "1"] {
        let (link, delivery, message) = peer.next_delivery().await;
        assert_eq!(payload(&message), expected.as_bytes());
        let full = DeliveryState::Rejected(Some(error.clone()));
        peer.settle(link, &delivery, full).await;
    }
    let (link, probe, _) = peer.next_delivery().await;
    source.push(Some(2), envelope("free", "3"));
    source.acks(&mut Vec::new()).now_or_never();
    accept_delivery(&mut peer, "3").await;
    peer.settle(link, &probe, DeliveryState::Accepted).await;
    accept_delivery(&mut peer, "2").await;
    assert_all_acknowledged(&mut source).await;
}
