//! Tests of the source: messages from a node, and the outcomes that the broker gets.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use weida_amqp::amqp10::codec::{DeliveryState, Role, SenderSettleMode, Value};
use weida_amqp::amqp10::config::broker::NodeSource;
use weida_amqp::amqp10::state::Event;
use weida_engine::config::Count;
use weida_engine::engine::DeadLetterTarget;
use weida_engine::{
    AckOn, ConnectionState, DeliveryClass, DropCause, MemoryRouteTable, Outcome, Pattern, Refusal,
};
use weida_testkit::{SteppedClock, eventually};

use crate::nodes::broker::{Broker, message};
use crate::nodes::harness::{Harness, TIMEOUT, source};

#[tokio::test]
async fn message_is_accepted_only_after_the_route_delivers_it() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![source(Pattern::Push)], vec![]);
    let mut peer = broker.accept().await;
    let (link, attach) = peer.accept_next_link().await;
    assert_eq!(attach.role, Role::Receiver);
    assert_eq!(attach.snd_settle_mode, SenderSettleMode::Unsettled);
    // Some brokers confuse a sender and a receiver of the same name.
    assert!(attach.name.starts_with("weida-gateway.in."));
    assert!(attach.name.ends_with(".receiver"));
    let id = peer.send(link, &message("eu.new", "1")).await;
    let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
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
    harness.stop().await;
}

#[tokio::test]
async fn route_outcomes_map_to_dispositions() {
    let route_table = MemoryRouteTable::new();
    route_table.set_dead_letter(DeadLetterTarget::Source);
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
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
    harness.stop().await;
}

#[tokio::test]
async fn undecodable_message_is_dead_lettered_unchanged() {
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    let malformed = Bytes::from_static(b"\x00\x53\x99no section");
    let id = peer.send_bytes(link, malformed.clone()).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    let dead_letters = harness.route_table.dead_letters();
    assert_eq!(
        (&dead_letters[0].0.payload, dead_letters[0].1),
        (&malformed, DropCause::BadPayload)
    );
    let id = peer.send(link, &message("a", "good")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!(probe.seen(), 1);
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn paused_route_releases_its_messages_once_and_in_order() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    let at_sink = peer.send(link, &message("a", "0")).await;
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    probe.stall();
    let mut waiting = Vec::new();
    for payload in ["1", "2", "3"] {
        waiting.push(peer.send(link, &message("a", payload)).await);
    }
    assert!(eventually(|| harness.metrics.prefetch_used.get() == 4, TIMEOUT).await);

    probe.pause(true);
    peer.wait_for_credit_withdrawal(link).await;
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
    harness.stop().await;
}

#[tokio::test]
async fn transfer_in_flight_during_a_short_pause_does_not_overtake_released_messages() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    let first = peer.send(link, &message("a", "1")).await;
    assert!(eventually(|| harness.metrics.prefetch_used.get() == 1, TIMEOUT).await);

    let paused_at = Instant::now();
    probe.pause(true);
    assert!(eventually(|| harness.metrics.prefetch_used.get() == 0, TIMEOUT).await);
    probe.pause(false);
    probe.resume();
    sleep(Duration::from_millis(50)).await;
    // The broker has not read the withdrawal of its credit yet.
    let late = peer.send(link, &message("a", "2")).await;
    assert_eq!(peer.outcome(first).await, DeliveryState::Released);
    let is_released = peer.outcome(late).await == DeliveryState::Released;
    assert!(is_released || paused_at.elapsed() >= Duration::from_secs(1));
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn long_subject_many_headers_and_via_are_forwarded() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    let subject = "a.".repeat(300);
    let mut sent = message(&subject, "1");
    let text = |text: &str| Value::String(text.into());
    let mut headers = Vec::from_iter((0..300).map(|n| (text(&format!("h{n}")), Value::Int(n))));
    headers.push((text("x-weida-via"), text("0123456789abcdef")));
    sent.application_properties = Value::Map(headers);
    peer.send(link, &sent).await;
    let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
    assert_eq!(arrived.topic.as_str(), subject);
    let headers = arrived
        .headers
        .iter()
        .filter(|(name, _)| *name != "amqp.durable");
    assert_eq!((headers.count(), arrived.via.len()), (300, 1));
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn credit_bounds_unsettled_messages() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut config = source(Pattern::Push);
    config.from.credit = Count::new(2);
    let (harness, mut peer, link) = Harness::attach_source(route_table, config).await;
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
    let gauge = &harness.metrics.prefetch_used;
    assert!(eventually(|| gauge.get() == 0, TIMEOUT).await);
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn at_most_once_route_accepts_immediately() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Indeterminate);
    probe.hold();
    let mut config = source(Pattern::Push);
    config.route = config.route.with_delivery(DeliveryClass::AtMostOnce);
    config.route.ack_on = AckOn::Sent;
    let (harness, mut peer, link) = Harness::attach_source(route_table, config).await;
    let id = peer.send(link, &message("a", "1")).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    probe.release_all();
    drop(peer);
    harness.stop().await;
    assert_eq!(probe.seen(), 1);
}

/// Deliveries in flight complete, and the others are released.
#[tokio::test]
async fn shutdown_completes_deliveries_in_flight() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    let in_flight = peer.send(link, &message("a", "1")).await;
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    probe.stall();
    let queued = peer.send(link, &message("a", "2")).await;
    let has_both = || harness.metrics.prefetch_used.get() == 2;
    assert!(eventually(has_both, TIMEOUT).await);
    harness.begin_stop();
    peer.wait_for_credit_withdrawal(link).await;
    probe.release_all();
    assert_eq!(peer.outcome(in_flight).await, DeliveryState::Accepted);
    assert_eq!(peer.outcome(queued).await, DeliveryState::Released);
    let route_table = harness.route_table.clone();
    let stopped = harness.stop();
    let closed = async { while !matches!(peer.event().await, Event::Closed(_)) {} };
    tokio::join!(stopped, closed);
    assert_eq!(
        route_table.state_of("in"),
        Some(ConnectionState::Reconnecting(
            "the gateway is shutting down".into()
        ))
    );
}

#[tokio::test]
async fn message_without_a_subject_gets_the_default_topic() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let config = NodeSource {
        default_topic: "orders".into(),
        ..source(Pattern::Push)
    };
    let (harness, mut peer, link) = Harness::attach_source(route_table, config).await;
    for (subject, topic) in [(None, "orders"), (Some("eu.new"), "eu.new")] {
        let mut sent = message("", "1");
        sent.properties.subject = subject.map(Box::from);
        peer.send(link, &sent).await;
        let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
        assert_eq!(arrived.topic.as_str(), topic);
    }
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn message_within_the_routes_share_is_dead_lettered_with_its_payload() {
    const BYTES: usize = 16 << 20;
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    route_table.set_max_read_bytes(BYTES);
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    let id = peer.send(link, &message("a", &"x".repeat(BYTES))).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    let (letter, _) = harness.route_table.dead_letters().remove(0);
    assert_eq!(letter.payload.len(), BYTES);
    drop(peer);
    harness.stop().await;
}

/// The dead letter has no payload, so the broker has the only copy.
#[tokio::test]
async fn message_too_large_to_buffer_stays_at_the_broker_and_stops_no_other() {
    let route_table = MemoryRouteTable::new();
    route_table.set_max_read_bytes(1 << 20);
    route_table.store_dead_letters();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Push)).await;
    peer.send_bytes(link, vec![0; 2 << 20].into()).await;
    let good = peer.send(link, &message("a", "good")).await;
    // This would fail on an outcome for the first message.
    assert_eq!(peer.outcome(good).await, DeliveryState::Accepted);
    let is_named = || {
        let state = harness.route_table.state_of("in");
        matches!(state, Some(ConnectionState::Reconnecting(reason))
            if reason.contains("stays at the broker"))
    };
    assert!(eventually(is_named, TIMEOUT).await);
    let good = peer.send(link, &message("a", "good")).await;
    assert_eq!(peer.outcome(good).await, DeliveryState::Accepted);
    let causes = harness
        .route_table
        .dead_letters()
        .into_iter()
        .map(|(_, cause)| cause);
    assert_eq!(Vec::from_iter(causes), [DropCause::TooLarge]);
    assert_eq!(
        (probe.seen(), harness.route_table.counters("in").received),
        (2, 3)
    );
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn oversized_message_stays_at_the_broker_if_the_route_stops() {
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let config = NodeSource {
        stops_at_oversize: true,
        ..source(Pattern::Push)
    };
    let (harness, mut peer, link) = Harness::attach_source(route_table, config).await;
    peer.send_bytes(link, vec![0; 129 << 20].into()).await;
    while let Some(event) = peer.next().await {
        assert!(!matches!(event, Event::Settled(..)), "{event:?}");
    }
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn lost_connection_relies_on_redelivery() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![source(Pattern::Push)], vec![]);
    let mut old = broker.accept().await;
    let (link, _) = old.accept_next_link().await;
    for payload in ["1", "2"] {
        old.send(link, &message("a", payload)).await;
    }
    assert!(eventually(|| harness.metrics.prefetch_used.get() == 2, TIMEOUT).await);
    drop(old);
    let mut peer = broker.accept().await;
    let (link, _) = peer.accept_next_link().await;
    probe.resume();
    for payload in ["1", "2"] {
        let id = peer.send(link, &message("a", payload)).await;
        assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    }
    assert_eq!(probe.seen(), 2);
    assert_eq!(harness.route_table.counters("in").dropped.total(), 0);
}

#[tokio::test]
async fn no_property_takes_the_topic_outside_a_wildcard_address() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = source(Pattern::Push);
    config.address = "plant.#".into();
    let (harness, mut peer, link) = Harness::attach_source(route_table, config).await;
    for (to, subject, expected) in [
        ("plant.7", "plant.8", "plant.7"),
        ("cmd.open", "plant.8", "plant.8"),
        ("cmd.open", "cmd.open", ""),
    ] {
        let mut sent = message(subject, "1");
        sent.properties.to = Some(to.into());
        peer.send(link, &sent).await;
        let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
        assert_eq!(arrived.topic.as_str(), expected);
    }
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn wildcard_address_does_not_stand_in_for_a_topic() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = source(Pattern::Push);
    config.address = "plant.*".into();
    config.default_topic = "plant.*".into();
    let (harness, mut peer, link) = Harness::attach_source(route_table, config).await;
    for subject in ["cmd.open", "plant.7"] {
        let id = peer.send(link, &message(subject, "1")).await;
        peer.outcome(id).await;
    }
    let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
    assert_eq!(arrived.topic.as_str(), "plant.7");
    assert_eq!(probe.seen(), 1);
    drop(peer);
    harness.stop().await;
}
