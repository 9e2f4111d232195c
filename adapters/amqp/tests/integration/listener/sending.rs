//! Tests of clients that send messages.

use std::time::Duration;

use tokio::time::timeout;
use weida_amqp::amqp10::CloseReason;
use weida_amqp::amqp10::codec::{
    Attach, Condition, DeliveryState, Performative, Role, SenderSettleMode, Source, Target, Value,
};
use weida_engine::engine::RouteSettings;
use weida_engine::{DropCause, MemoryRouteTable, Outcome, Pattern, Refusal, RouteTable};
use weida_testkit::eventually;

use crate::listener::client::{Client, message};
use crate::listener::harness::{Harness, TIMEOUT, config};

#[tokio::test]
async fn message_is_accepted_only_after_the_route_delivers_it() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "/in").await.unwrap();
    let id = client.send(0, &message("eu.new", "1")).await;
    let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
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
    assert_eq!(harness.stop().await, 0);
}

#[tokio::test]
async fn route_outcomes_map_to_dispositions() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(harness.addr).await;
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
    harness.stop().await;
}

#[tokio::test]
async fn via_header_of_a_client_is_removed() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "in").await.unwrap();
    let mut sent = message("a", "1");
    let text = |text: &str| Value::String(text.into());
    sent.application_properties = Value::Map(vec![(text("x-weida-via"), text("0123456789abcdef"))]);
    client.send(0, &sent).await;
    let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
    assert!(arrived.via.is_empty() && arrived.headers.get("x-weida-via").is_none());
    harness.stop().await;
}

#[tokio::test]
async fn link_with_a_backlog_loses_its_credit_until_its_route_admits_again() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.pause(true);
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "in").await.unwrap();
    let has_credit = |expected: bool| {
        move |frame: &Performative| match frame {
            Performative::Flow(flow) => flow.link_credit.map(|credit| credit > 0) == Some(expected),
            _ => false,
        }
    };
    client.wait(has_credit(true)).await.unwrap();
    for _ in 0..2 {
        client.send(0, &message("a", &"x".repeat(40 << 10))).await;
    }
    client.wait(has_credit(false)).await.unwrap();
    probe.pause(false);
    client.wait(has_credit(true)).await.unwrap();
    assert!(eventually(|| probe.seen() == 2, TIMEOUT).await);
    harness.stop().await;
}

#[tokio::test]
async fn full_route_blocks_only_its_own_link() {
    let route_table = MemoryRouteTable::new();
    let full = route_table.add_ingress("full", Outcome::Receipt);
    route_table.add_ingress("free", Outcome::Receipt);
    full.stall();
    let routes = [("full", Pattern::Push), ("free", Pattern::Push)];
    let harness = Harness::start(route_table, config(&routes)).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "full").await.unwrap();
    client.sender(1, "free").await.unwrap();
    let blocked = client.send(0, &message("a", "1")).await;
    for _ in 0..300 {
        let id = client.send(1, &message("a", "2")).await;
        assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    }
    full.resume();
    assert_eq!(client.outcome(blocked).await, DeliveryState::Accepted);
    harness.stop().await;
}

/// The sender has no copy, so the messages must outlive their link and connection.
#[tokio::test]
async fn pre_settled_messages_are_delivered_on_any_route() {
    for pattern in [Pattern::Push, Pattern::Publish] {
        for mode in [SenderSettleMode::Settled, SenderSettleMode::Mixed] {
            let route_table = MemoryRouteTable::new();
            let probe = route_table.add_ingress("in", Outcome::Receipt);
            let harness = Harness::start(route_table, config(&[("in", pattern)])).await;
            let mut client = Client::connect(harness.addr).await;
            let attach = Attach {
                snd_settle_mode: mode,
                source: Some(Source::default()),
                target: Some(Target::node(Some("in"))),
                ..Attach::new("in", 0, Role::Sender)
            };
            assert_eq!(client.attach(attach).await.unwrap().snd_settle_mode, mode);
            client.send_and_close(0, &vec![message("a", "1"); 50]).await;
            assert!(client.wait_for_disconnect().await);
            let has_all = eventually(|| probe.seen() == 50, TIMEOUT).await;
            assert!(has_all, "{pattern:?} {mode:?}");
            harness.stop().await;
        }
    }
}

/// The listener withdraws credit, releases late messages, and closes once its receivers have
/// settled.
#[tokio::test]
async fn shutdown_starts_no_new_deliveries() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let out = route_table.add_egress("out", 1);
    let routes = [("in", Pattern::Push), ("out", Pattern::Pull)];
    let harness = Harness::start(route_table, config(&routes)).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "in").await.unwrap();
    client.receiver(1, "out", 1).await.unwrap();
    let envelope = crate::listener::receiving::envelope("1");
    let settled = out.push(envelope);
    let (unsettled, _) = client.receive().await;
    harness.begin_stop();
    let is_credit_withdrawn = |frame: &Performative| match frame {
        Performative::Flow(flow) => flow.handle == Some(0) && flow.link_credit == Some(0),
        _ => false,
    };
    assert!(client.wait(is_credit_withdrawn).await.is_some());
    let late = client.send(0, &message("a", "1")).await;
    assert_eq!(client.outcome(late).await, DeliveryState::Released);
    client.settle(unsettled, DeliveryState::Accepted).await;
    let is_forced_close = |frame: &Performative| match frame {
        Performative::Close(Some(error)) => error.is(Condition::ConnectionForced),
        _ => false,
    };
    assert!(client.wait(is_forced_close).await.is_some());
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
    assert_eq!((harness.stop().await, probe.seen()), (0, 0));
}

#[tokio::test]
async fn shutdown_completes_deliveries_in_flight() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "in").await.unwrap();
    let id = client.send(0, &message("a", "1")).await;
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    harness.begin_stop();
    probe.release_all();
    assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    assert!(client.wait_for_disconnect().await);
    assert_eq!(harness.stop().await, 0);
}

#[tokio::test]
async fn attach_does_not_wait_for_the_route() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "in").await.unwrap();
    assert_eq!(probe.seen(), 0);
    harness.stop().await;
}

#[tokio::test]
async fn order_is_kept_across_a_senders_reconnects() {
    let route_table = MemoryRouteTable::new();
    let route = route_table.add_route("in", RouteSettings::default());
    let mut sink = route_table.sink(&"in".into()).unwrap();
    let harness = Harness::start(route_table, config(&[("in", Pattern::Push)])).await;
    for (count, payload) in (1..).zip(["1", "2", "3"]) {
        let mut client = Client::connect(harness.addr).await;
        client.sender(0, "in").await.unwrap();
        client.send(0, &message("a", payload)).await;
        assert!(eventually(|| route.unfinished() == count, TIMEOUT).await);
    }
    let lost = || harness.metrics.closed(CloseReason::Lost).get() == 3;
    assert!(eventually(lost, TIMEOUT).await);
    let mut deliveries = Vec::new();
    timeout(TIMEOUT, sink.recv_many(&mut deliveries, 4))
        .await
        .unwrap();
    let payloads = deliveries
        .iter()
        .map(|delivery| &*delivery.envelope.payload);
    assert_eq!(Vec::from_iter(payloads), [b"1", b"2", b"3"]);
}
