//! PULL sources and PUSH sinks, which apply backpressure instead of dropping messages.

use std::time::Duration;

use tokio::time::timeout;
use weida_engine::access::account::Resource;
use weida_engine::engine::RouteSettings;
use weida_engine::{
    ConnectionState, DeliveryPlan, DropCause, MemoryRouteTable, Outcome, Pattern, Principal,
    RouteTable,
};
use weida_testkit::{SteppedClock, wait_for};
use weida_zmq::bridge::config::settings::{ListenerAuth, Side};
use weida_zmq::bridge::metrics::DisconnectReason;
use weida_zmq::bridge::{FrameLayout, SocketPattern};
use weida_zmq::{Context, Message, PullSocket, PushSocket, Security, SocketOptions, curve_keypair};

use crate::bridge::support::{
    TIMEOUT, TestAdapter, envelope, listener, principal, sink_listener, source_listener,
    source_route, with_timeout,
};
use crate::sockets::support::RawPeer;

const SENT: Outcome = Outcome::Published {
    copies: 1,
    dropped: 0,
};

#[tokio::test]
async fn full_route_applies_backpressure_without_loss() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", SENT);
    let mut config = source_listener(
        SocketPattern::Pull,
        "in",
        Pattern::Push,
        FrameLayout::Single,
    );
    config.socket.options.recv_hwm = 4;
    let adapter = TestAdapter::start(config, &route_table).await;
    probe.stall();
    let mut options = SocketOptions::default();
    options.send_hwm = 4;
    let push = PushSocket::with_options(&Context::new(), options).unwrap();
    push.connect(&adapter.endpoint).unwrap();
    let payload = |number: u32| {
        let mut payload = vec![0; 64 << 10];
        payload[..4].copy_from_slice(&number.to_be_bytes());
        payload
    };
    let mut sent = 0;
    // The sender blocks once the socket queues and the kernel buffers are full.
    while timeout(Duration::from_millis(300), push.send(payload(sent)))
        .await
        .is_ok()
    {
        sent += 1;
        assert!(sent < 1000, "the sender was never blocked");
    }
    assert_eq!(probe.seen(), 0);
    probe.resume();
    for number in 0..sent {
        let message = with_timeout(probe.next()).await;
        assert_eq!(message.payload[..4], number.to_be_bytes());
    }
    assert_eq!(route_table.counters("in").dropped.total(), 0);
}

#[tokio::test]
async fn incomplete_messages_of_one_login_take_turns_when_it_has_no_room() {
    const HALF: usize = 20 << 10;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", SENT);
    let config = source_listener(
        SocketPattern::Pull,
        "in",
        Pattern::Push,
        FrameLayout::Single,
    );
    let adapter = TestAdapter::start(config, &route_table).await;
    let accounts = adapter.security.accounts();
    accounts.set_max_memory(400 << 10);
    let account = accounts.get(&Principal::anonymous());
    let mut peers = Vec::new();
    for _ in 0..8 {
        let mut peer = RawPeer::connect(&adapter.endpoint, "PUSH").await;
        peer.send(&[&[0x02][..], &(2 * HALF as u64).to_be_bytes(), &[0; HALF]].concat())
            .await;
        peers.push(peer);
    }
    wait_for("a peer waits", || !accounts.refusals().is_empty()).await;
    for peer in &mut peers {
        peer.send(&[0; HALF]).await;
    }
    for _ in &peers {
        assert_eq!(with_timeout(probe.next()).await.payload.len(), 2 * HALF);
    }
    drop(peers);
    wait_for("the memory is free", || account.memory() == 0).await;
}

#[tokio::test]
async fn incomplete_message_is_charged_with_the_bytes_that_have_arrived() {
    const LIMIT: usize = 4 << 20;
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("in", SENT);
    let mut config = source_listener(
        SocketPattern::Pull,
        "in",
        Pattern::Push,
        FrameLayout::Single,
    );
    config.socket.max_message_bytes = LIMIT;
    let adapter = TestAdapter::start(config, &route_table).await;
    let accounts = adapter.security.accounts();
    let account = accounts.get(&Principal::anonymous());
    let mut peer = RawPeer::connect(&adapter.endpoint, "PUSH").await;
    let head = [&[0x02][..], &(LIMIT as u64).to_be_bytes()].concat();
    peer.send(&[head, vec![0; LIMIT / 2]].concat()).await;
    let is_charged = || account.held(Resource::Memory) >> 20 == 2;
    wait_for("half of the message is charged", is_charged).await;
}

#[tokio::test]
async fn oversized_message_is_dead_lettered_and_the_next_one_arrives() {
    let (server_secret, server) = curve_keypair();
    let curve = (
        ListenerAuth::Curve {
            secret: server_secret,
            allowed: None,
        },
        Security::CurveClient {
            secret: curve_keypair().0,
            server,
        },
    );
    for (auth, security) in [(ListenerAuth::Anonymous, Security::Null), curve] {
        let route_table = MemoryRouteTable::new();
        route_table.store_dead_letters();
        let probe = route_table.add_ingress("in", SENT);
        let mut config = listener(SocketPattern::Pull);
        config.socket.max_message_bytes = 1000;
        config.socket.side = Side::Listener(auth);
        config.socket.acl[0]
            .principals
            .push(principal("curve-key:*"));
        config
            .routes
            .sources
            .push(source_route("in", Pattern::Push, FrameLayout::Single));
        let adapter = TestAdapter::start(config, &route_table).await;
        let mut options = SocketOptions::default();
        options.security = security;
        let push = PushSocket::with_options(&Context::new(), options).unwrap();
        push.connect(&adapter.endpoint).unwrap();
        for sizes in [&[1001][..], &[300_000], &[1, 300_000, 1], &[1000]] {
            let frames = sizes.iter().map(|size| vec![0; *size]);
            push.send(Message::multipart(frames)).await.unwrap();
        }
        assert_eq!(with_timeout(probe.next()).await.payload.len(), 1000);
        let counted = || {
            route_table
                .counters("in")
                .dead_lettered
                .of(DropCause::TooLarge)
        };
        wait_for("counted on the route", || counted() == 3).await;
        let dead_letters = route_table.dead_letters();
        let sizes: Vec<_> = dead_letters
            .iter()
            .map(|(dead_letter, _)| dead_letter.payload.len())
            .collect();
        assert_eq!(sizes, [1001, 0, 0]);
        assert_eq!(
            adapter
                .metrics
                .disconnects(DisconnectReason::ProtocolError)
                .get(),
            0
        );
    }
}

#[tokio::test]
async fn high_water_mark_applies_backpressure_and_keeps_the_order() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 1024);
    let mut config = sink_listener(
        SocketPattern::Push,
        "out",
        Pattern::Pull,
        FrameLayout::Single,
    );
    config.socket.options.send_hwm = 4;
    let adapter = TestAdapter::start(config, &route_table).await;
    let mut options = SocketOptions::default();
    options.recv_hwm = 4;
    let worker = PullSocket::with_options(&Context::new(), options).unwrap();
    worker.connect(&adapter.endpoint).unwrap();
    let push = |number: u8| source.push(envelope("", &vec![number; 256 << 10]));
    let mut outcomes: Vec<_> = (0..=200).map(push).collect();
    let mut last = Box::pin(outcomes.pop().unwrap());
    assert!(
        timeout(Duration::from_millis(300), &mut last)
            .await
            .is_err()
    );
    for number in 0..=200 {
        assert_eq!(
            with_timeout(worker.recv()).await.unwrap().first()[0],
            number
        );
    }
    for outcome in outcomes {
        assert_eq!(with_timeout(outcome).await, SENT);
    }
    assert_eq!(with_timeout(last).await, SENT);
}

/// The PUSH peer does not resend messages that the socket has already received.
#[tokio::test]
async fn shutdown_forwards_received_messages() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", SENT);
    let config = source_listener(
        SocketPattern::Pull,
        "in",
        Pattern::Push,
        FrameLayout::Single,
    );
    let adapter = TestAdapter::start(config, &route_table).await;
    probe.stall();
    let push = PushSocket::new(&Context::new()).unwrap();
    push.connect(&adapter.endpoint).unwrap();
    wait_for("connected", || adapter.metrics.peers.get() == 1).await;
    for number in 0..100 {
        push.send(number.to_string()).await.unwrap();
    }
    // The socket sees the disconnect only after it has read all messages.
    push.close_within(TIMEOUT).await;
    wait_for("disconnected", || adapter.metrics.peers.get() == 0).await;
    let stopping = adapter.stop();
    probe.resume();
    stopping.await;
    assert_eq!(probe.seen(), 100);
}

#[tokio::test]
async fn messages_wait_for_workers_and_are_sent_round_robin() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 64);
    let config = sink_listener(
        SocketPattern::Push,
        "out",
        Pattern::Pull,
        FrameLayout::Single,
    );
    let adapter = TestAdapter::start(config, &route_table).await;
    wait_for("the route has no peer", || {
        matches!(
            route_table.state_of("out"),
            Some(ConnectionState::Reconnecting(_))
        )
    })
    .await;
    let mut outcomes = Vec::new();
    for number in 0..20 {
        let message = envelope("", number.to_string().as_bytes());
        outcomes.push(source.push(message));
    }
    let first = outcomes.remove(0);
    tokio::pin!(first);
    assert!(
        timeout(Duration::from_millis(50), &mut first)
            .await
            .is_err()
    );
    let worker = PullSocket::new(&Context::new()).unwrap();
    worker.connect(&adapter.endpoint).unwrap();
    assert_eq!(with_timeout(first).await, SENT);
    for outcome in outcomes {
        assert_eq!(with_timeout(outcome).await, SENT);
    }
    for number in 0..20 {
        assert_eq!(
            with_timeout(worker.recv()).await.unwrap().first(),
            &number.to_string()
        );
    }
    assert_eq!(
        route_table.state_of("out"),
        Some(ConnectionState::Connected)
    );
    let other = PullSocket::new(&Context::new()).unwrap();
    other.connect(&adapter.endpoint).unwrap();
    wait_for("two workers are connected", || {
        adapter.metrics.peers.get() == 2
    })
    .await;
    for number in 0..4 {
        let message = envelope("", number.to_string().as_bytes());
        assert_eq!(with_timeout(source.push(message)).await, SENT);
    }
    for worker in [&worker, &other] {
        with_timeout(worker.recv()).await.unwrap();
        with_timeout(worker.recv()).await.unwrap();
        assert!(worker.try_recv().is_err());
    }
}

#[tokio::test]
async fn messages_wait_in_order_between_one_worker_and_the_next() {
    let route_table = MemoryRouteTable::new();
    let settings = RouteSettings {
        plan: DeliveryPlan::AtMostOnce,
        ..RouteSettings::default()
    };
    let route = route_table.add_route("out", settings);
    let mut source = route_table.source(&"out".into()).unwrap();
    let config = sink_listener(
        SocketPattern::Push,
        "out",
        Pattern::Pull,
        FrameLayout::Single,
    );
    let adapter = TestAdapter::start(config, &route_table).await;
    for numbers in [0..50, 50..100, 100..150] {
        wait_for("the route has no worker", || !route.is_connected()).await;
        for number in numbers.clone() {
            source.push(None, envelope("", &[number]));
        }
        with_timeout(source.acks(&mut Vec::new())).await;
        let worker = PullSocket::new(&Context::new()).unwrap();
        worker.connect(&adapter.endpoint).unwrap();
        for number in numbers {
            assert_eq!(
                with_timeout(worker.recv()).await.unwrap().first()[0],
                number
            );
        }
        wait_for("a worker is connected", || route.is_connected()).await;
    }
    assert_eq!(route_table.counters("out").delivered, 150);
}

#[tokio::test]
async fn paused_route_keeps_messages_of_a_disconnected_peer() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", SENT);
    probe.pause(true);
    let config = source_listener(
        SocketPattern::Pull,
        "in",
        Pattern::Push,
        FrameLayout::Single,
    );
    let adapter = TestAdapter::start(config, &route_table).await;
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&adapter.endpoint).unwrap();
    wait_for("connected", || adapter.metrics.peers.get() == 1).await;
    for number in 0..500 {
        push.send(number.to_string()).await.unwrap();
    }
    assert_eq!(context.shutdown(TIMEOUT).await, 0);
    wait_for("the peer has disconnected", || {
        adapter.metrics.peers.get() == 0
    })
    .await;
    probe.pause(false);
    for number in 0..500 {
        assert_eq!(with_timeout(probe.next()).await.payload, number.to_string());
    }
}
