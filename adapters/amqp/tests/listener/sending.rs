//! What clients send, and when they hear of it. [amqp 5.3]

use std::time::Duration;

use tokio::time::timeout;
use weida_amqp::amqp10::Closed;
use weida_amqp::amqp10::codec::{
    Attach, Condition, DeliveryState, Performative, Role, SenderSettleMode, Source, Target, Value,
};
use weida_bridge::engine::RouteSettings;
use weida_bridge::{DropCause, Fabric, MemoryFabric, Outcome, Pattern, Refusal};
use weida_testkit::eventually;

use crate::client::{Client, message};
use crate::world::{PATIENCE, World, config};

/// No outcome before weida's. [amqp 21 B-5] [gateway rule 3]
#[tokio::test]
async fn amqp_b05_a_message_is_accepted_after_weida_has_it_and_not_before() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let world = World::start(fabric, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "/in").await.unwrap();
    let id = client.send(0, &message("eu.new", "1")).await;
    let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
    assert_eq!(
        (arrived.topic.as_str(), &*arrived.payload),
        ("eu.new", &b"1"[..])
    );
    assert!(arrived.peer.is_none());
    let early = timeout(Duration::from_millis(200), client.outcome(id)).await;
    assert!(early.is_err(), "{early:?}");
    probe.release_all();
    assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    drop(client);
    assert_eq!(world.stop().await, 0);
}

/// Each end has its own outcome, and the link goes on. [BR-19] [reconciled 3]
#[tokio::test]
async fn br_19_outcomes_are_told_in_the_words_of_amqp() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let world = World::start(fabric, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "in").await.unwrap();
    for (outcome, expected) in [
        (
            Outcome::Refused(Refusal::Rejected),
            Err(Condition::PreconditionFailed),
        ),
        (
            Outcome::Refused(Refusal::UnknownEndpoint),
            Err(Condition::NotFound),
        ),
        (
            Outcome::DeadLettered(DropCause::AttemptsExhausted),
            Ok(DeliveryState::Accepted),
        ),
        (Outcome::Expired, Err(Condition::PreconditionFailed)),
        (
            Outcome::Refused(Refusal::QueueFull),
            Err(Condition::ResourceLimitExceeded),
        ),
        (Outcome::Indeterminate, Ok(DeliveryState::Released)),
        (Outcome::Stored, Ok(DeliveryState::Accepted)),
    ] {
        probe.then(outcome.clone());
        let id = client.send(0, &message("a", "1")).await;
        match (client.outcome(id).await, expected) {
            (DeliveryState::Rejected(Some(error)), Err(condition)) => {
                assert!(error.is(condition), "{outcome:?}: {error:?}");
            }
            (state, Ok(expected)) => assert_eq!(state, expected, "{outcome:?}"),
            (state, _) => panic!("{outcome:?}: {state:?}"),
        }
    }
    world.stop().await;
}

#[tokio::test]
async fn loop_mark_of_a_client_is_removed() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let world = World::start(fabric, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "in").await.unwrap();
    let mut sent = message("a", "1");
    let text = |text: &str| Value::String(text.into());
    sent.application_properties = Value::Map(vec![(text("x-weida-via"), text("0123456789abcdef"))]);
    client.send(0, &sent).await;
    let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
    assert!(arrived.via.is_empty() && arrived.meta.is_empty());
    world.stop().await;
}

#[tokio::test]
async fn link_with_a_backlog_loses_its_credit_until_its_route_admits_again() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.pause(true);
    let world = World::start(fabric, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "in").await.unwrap();
    let has_credit = |expected: bool| move |frame: &Performative| matches!(frame, Performative::Flow(flow) if flow.link_credit.map(|credit| credit > 0) == Some(expected));
    client.wait(has_credit(true)).await.unwrap();
    for _ in 0..2 {
        client.send(0, &message("a", &"x".repeat(40 << 10))).await;
    }
    client.wait(has_credit(false)).await.unwrap();
    probe.pause(false);
    client.wait(has_credit(true)).await.unwrap();
    assert!(eventually(|| probe.seen() == 2, PATIENCE).await);
    world.stop().await;
}

/// A full route holds its own link and no other. [BR-10]
#[tokio::test]
async fn br_10_a_full_route_stops_its_own_link_only() {
    let fabric = MemoryFabric::new();
    let full = fabric.add_ingress("full", Outcome::Receipt);
    fabric.add_ingress("free", Outcome::Receipt);
    full.stall();
    let routes = [("full", Pattern::Push), ("free", Pattern::Push)];
    let world = World::start(fabric, config(&routes)).await;
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "full").await.unwrap();
    client.sender(1, "free").await.unwrap();
    let waits = client.send(0, &message("a", "1")).await;
    for _ in 0..300 {
        let id = client.send(1, &message("a", "2")).await;
        assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    }
    full.resume();
    assert_eq!(client.outcome(waits).await, DeliveryState::Accepted);
    world.stop().await;
}

/// The sender has no copy, so the messages must outlive their link and connection.
#[tokio::test]
async fn amqp_b10_pre_settled_messages_are_delivered_on_any_route() {
    for pattern in [Pattern::Push, Pattern::Publish] {
        for mode in [SenderSettleMode::Settled, SenderSettleMode::Mixed] {
            let fabric = MemoryFabric::new();
            let probe = fabric.add_ingress("in", Outcome::Receipt);
            let world = World::start(fabric, config(&[("in", pattern)])).await;
            let mut client = Client::connect(world.addr).await;
            let attach = Attach {
                snd_settle_mode: mode,
                source: Some(Source::default()),
                target: Some(Target::node(Some("in"))),
                ..Attach::new("in", 0, Role::Sender)
            };
            assert_eq!(client.attach(attach).await.unwrap().snd_settle_mode, mode);
            client.send_and_leave(0, &vec![message("a", "1"); 50]).await;
            assert!(client.is_thrown_out().await);
            let has_all = eventually(|| probe.seen() == 50, PATIENCE).await;
            assert!(has_all, "{pattern:?} {mode:?}");
            world.stop().await;
        }
    }
}

/// A stop takes the credit back, gives back what still comes, and says goodbye when readers are done. [amqp 16]
#[tokio::test]
async fn amqp_16_a_stop_begins_nothing() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let out = fabric.add_egress("out", 1);
    let routes = [("in", Pattern::Push), ("out", Pattern::Pull)];
    let world = World::start(fabric, config(&routes)).await;
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "in").await.unwrap();
    client.receiver(1, "out", 1).await.unwrap();
    let envelope = crate::reading::envelope("1");
    let settled = out.push(envelope);
    let (unsettled, _) = client.receive().await;
    world.begin_stop();
    let taken_back = |it: &Performative| matches!(it, Performative::Flow(it) if it.handle == Some(0) && it.link_credit == Some(0));
    assert!(client.wait(taken_back).await.is_some());
    let late = client.send(0, &message("a", "1")).await;
    assert_eq!(client.outcome(late).await, DeliveryState::Released);
    client.dispose(unsettled, DeliveryState::Accepted).await;
    let closes = |it: &Performative| matches!(it, Performative::Close(it) if it.error.as_ref().is_some_and(|it| it.is(Condition::ConnectionForced)));
    assert!(client.wait(closes).await.is_some());
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    assert_eq!((world.stop().await, probe.seen()), (0, 0));
}

/// What is on its way when we stop is finished, then every client hears goodbye. [BR-17]
#[tokio::test]
async fn br_17_a_stop_finishes_what_was_begun() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let world = World::start(fabric, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "in").await.unwrap();
    let id = client.send(0, &message("a", "1")).await;
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    world.begin_stop();
    probe.release_all();
    assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    assert!(client.is_thrown_out().await);
    assert_eq!(world.stop().await, 0);
}

/// A link is answered on what we know: neither a full route nor weida's silence delays it. [weida S17-32]
#[tokio::test]
async fn s17_32_a_link_is_answered_on_local_knowledge() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let world = World::start(fabric, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(world.addr).await;
    client.sender(0, "in").await.unwrap();
    assert_eq!(probe.seen(), 0);
    world.stop().await;
}

#[tokio::test]
async fn messages_of_a_killed_sender_keep_their_place_before_those_of_its_next_connection() {
    let fabric = MemoryFabric::new();
    let route = fabric.add_route("in", RouteSettings::default());
    let mut sink = fabric.sink(&"in".into()).unwrap();
    let world = World::start(fabric, config(&[("in", Pattern::Push)])).await;
    for (count, payload) in (1..).zip(["1", "2", "3"]) {
        let mut client = Client::connect(world.addr).await;
        client.sender(0, "in").await.unwrap();
        client.send(0, &message("a", payload)).await;
        assert!(eventually(|| route.unfinished() == count, PATIENCE).await);
    }
    let lost = || world.metrics.closed(Closed::Lost).get() == 3;
    assert!(eventually(lost, PATIENCE).await);
    let mut taken = Vec::new();
    timeout(PATIENCE, sink.recv_many(&mut taken, 4))
        .await
        .unwrap();
    let payloads = taken.iter().map(|delivery| &*delivery.envelope.payload);
    assert_eq!(Vec::from_iter(payloads), [b"1", b"2", b"3"]);
}
