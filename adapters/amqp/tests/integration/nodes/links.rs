//! Tests with brokers that refuse a link, do not respond, or give the link to another connection.

use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use weida_amqp::amqp10::codec::{Condition, ErrorBody, SaslCode, Target};
use weida_amqp::amqp10::state::Event;
use weida_engine::adapter::status::BrokerState;
use weida_engine::config::Time;
use weida_engine::{ConnectionState, MemoryRouteTable, Outcome, Pattern, RouteId};
use weida_testkit::{SteppedClock, eventually};

use crate::nodes::broker::Broker;
use crate::nodes::harness::{Harness, TIMEOUT, short_attach_timeout, sink, source};

#[tokio::test]
async fn refused_link_fails_its_route_and_is_retried() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let harness = Harness::start_with(
        route_table,
        &broker,
        vec![source(Pattern::Push)],
        vec![],
        short_attach_timeout,
    );
    let route = RouteId::new("in");
    let problem_contains = |text: &str| {
        let problem = harness.metrics.problem(&route);
        problem.is_some_and(|problem| problem.contains(text))
    };
    let mut peer = broker.accept().await;
    let (link, _) = peer.next_attach().await;
    let error = ErrorBody::new(Condition::NotFound, "no queue 'orders'");
    peer.refuse(link, error).await;
    assert!(
        eventually(
            || problem_contains("amqp:not-found: no queue 'orders'"),
            TIMEOUT
        )
        .await
    );
    let failed = || {
        matches!(
            harness.route_table.state_of("in"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(failed, TIMEOUT).await);
    // The broker itself is still reachable.
    assert_eq!(
        harness.metrics.status.snapshot().state,
        BrokerState::Running
    );
    // This broker does not respond to the `attach`.
    let mut peer = broker.accept().await;
    peer.next_attach().await;
    assert!(eventually(|| problem_contains("did not respond"), TIMEOUT).await);
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    let is_recovered = || harness.metrics.problem(&route).is_none();
    assert!(eventually(is_recovered, TIMEOUT).await);
    drop(peer);
    harness.stop().await;
}

/// A link that the broker detached as idle is reattached. A stolen one is not.
#[tokio::test]
async fn stolen_link_is_not_reattached() {
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_egress("out", 16);
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![], vec![sink(Pattern::Pull)]);
    let mut peer = broker.accept().await;
    let (link, _) = peer.accept_next_link().await;
    let idle = ErrorBody::new(Condition::DetachForced, "idle for ten minutes");
    peer.machine.detach(link, Some(idle));
    peer.flush().await;
    let mut peer = broker.accept().await;
    let (link, _) = peer.accept_next_link().await;
    assert!(harness.metrics.problem(&RouteId::new("out")).is_none());
    let stolen = ErrorBody::new(Condition::Stolen, "another attach took the link over");
    peer.machine.detach(link, Some(stolen));
    peer.flush().await;
    let has_failed = || {
        matches!(
            harness.route_table.state_of("out"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(has_failed, TIMEOUT).await);
    let again = timeout(Duration::from_millis(200), broker.accept_tcp()).await;
    assert!(again.is_err(), "the client reconnected");
    // An operator's reconnect request applies to both a halted and a running route.
    let mut peers = vec![peer];
    for _ in 0..2 {
        harness.metrics.status.request_reconnect();
        let mut peer = broker.accept().await;
        peer.accept_next_link().await;
        let is_recovered =
            || harness.route_table.state_of("out") == Some(ConnectionState::Connected);
        assert!(eventually(is_recovered, TIMEOUT).await);
        peers.push(peer);
    }
    drop(peers);
    harness.stop().await;
}

#[tokio::test]
async fn rejected_login_is_reported_and_retried_slowly() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![source(Pattern::Push)], vec![]);
    drop(broker.accept_with(SaslCode::Auth).await);
    let has_failed = || harness.metrics.status.snapshot().state == BrokerState::Broken;
    assert!(eventually(has_failed, TIMEOUT).await);
    let again = timeout(Duration::from_millis(200), broker.accept_tcp()).await;
    assert!(again.is_err(), "the client reconnected without a delay");
    harness.stop().await;
}

#[tokio::test]
async fn peer_with_another_protocol_is_retried() {
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![source(Pattern::Push)], vec![]);
    for response in [
        &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
        b"AMQP\x00\x00\x09\x01",
        b"AMQP\x03\x01\x00\x00\xff\xff\xff\xff\x02\x01\x00\x00",
    ] {
        let mut stream = broker.accept_tcp().await;
        stream.write_all(response).await.unwrap();
        // The socket stays open, so only its content can cause the disconnect.
        let ended = harness.metrics.status.disconnects("lost").get();
        let more = || harness.metrics.status.disconnects("lost").get() > ended;
        assert!(eventually(more, TIMEOUT).await, "{response:?}");
        // Three failures in a row would make the client examine the port.
        let mut peer = broker.accept().await;
        peer.accept_next_link().await;
    }
    harness.stop().await;
}

/// Imitates Artemis, which creates a topic for a link that does not ask for a queue.
#[tokio::test]
async fn route_that_names_a_queue_asks_for_one_and_refuses_a_topic() {
    for route in ["in", "out"] {
        let route_table = MemoryRouteTable::new();
        route_table.add_ingress("in", Outcome::Receipt);
        route_table.add_egress("out", 16);
        let mut source = source(Pattern::Push);
        let mut sink = sink(Pattern::Pull);
        source.from.queue = Some("orders".into());
        sink.to.queue = Some("orders".into());
        let (sources, sinks) = match route {
            "in" => (vec![source], vec![]),
            _ => (vec![], vec![sink]),
        };
        let broker = Broker::start().await;
        let harness = Harness::start(route_table, &broker, sources, sinks);
        let accept_as = async |stated: &[&str]| {
            let mut peer = broker.accept().await;
            let (link, mut attach) = peer.next_attach().await;
            let capabilities = match (route, &mut attach.source, &mut attach.target) {
                ("in", Some(source), _) => &mut source.capabilities,
                (_, _, Some(Target::Node { capabilities, .. })) => capabilities,
                _ => panic!("no terminus"),
            };
            assert_eq!(*capabilities, ["queue".into()]);
            *capabilities = stated.iter().copied().map(Box::from).collect();
            peer.accept(link, &attach).await;
            peer
        };
        let has_state = async |state| {
            let state = Some(state);
            eventually(|| harness.route_table.state_of(route) == state, TIMEOUT).await
        };
        let event = accept_as(&["topic"]).await.event().await;
        assert!(matches!(event, Event::Closed(_)), "no credit: {event:?}");
        let reason =
            r#"address "orders": the route names a queue, but the broker's node is a topic"#;
        let remedy =
            "Create a queue of this name at the broker, or write `address` to use the topic.";
        let reason = weida_engine::Reason::advised(reason, remedy);
        assert!(has_state(ConnectionState::Failed(reason)).await);
        let _peer = accept_as(&[]).await;
        assert!(has_state(ConnectionState::Connected).await);
    }
}

#[tokio::test]
async fn stream_is_sought_at_the_next_address() {
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let first = Broker::start().await;
    let second = Broker::start().await;
    let sources = vec![source(Pattern::Push)];
    let harness = Harness::start_with(route_table, &first, sources, vec![], |broker| {
        broker.urls.push(second.addr())
    });
    let mut peer = first.accept().await;
    let (link, _) = peer.next_attach().await;
    let text = "queue 'orders' in vhost '/' does not have a running replica on the local node";
    peer.refuse(link, ErrorBody::new(Condition::InternalError, text))
        .await;
    tokio::select! {
        _ = first.accept_tcp() => panic!("the route has stayed at the node"),
        mut peer = second.accept() => drop(peer.accept_next_link().await),
    }
    harness.stop().await;
}

#[tokio::test]
async fn hung_node_is_left_as_silent_by_a_source_and_by_a_sink() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let _ingress = route_table.add_ingress("in", Outcome::Receipt);
    let _egress = route_table.add_egress("out", 1);
    let broker = Broker::start().await;
    let sources = vec![source(Pattern::Push)];
    let sinks = vec![sink(Pattern::Push)];
    let harness = Harness::start_with(route_table, &broker, sources, sinks, |broker| {
        broker.amqp.idle_timeout = Time::new(2000);
    });
    let mut peers = [broker.accept().await, broker.accept().await];
    for peer in &mut peers {
        peer.accept_next_link().await;
    }
    let have_left = || harness.metrics.status.disconnects("silent").get() >= 2;
    assert!(eventually(have_left, TIMEOUT).await);
    harness.stop().await;
}
