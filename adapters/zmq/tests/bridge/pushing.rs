//! PULL and PUSH: work that waits instead of being dropped, whichever side is full. [zmq 17.2 B3, B4]

use std::time::Duration;

use tokio::time::timeout;
use weida_bridge::engine::RouteSettings;
use weida_bridge::{ConnectionState, DropCause, Fabric, MemoryFabric, Outcome, Pattern};
use weida_zmq::bridge::metrics::Ended;
use weida_zmq::bridge::settings::{Auth, Side};
use weida_zmq::bridge::{FrameLayout, SocketPattern};
use weida_zmq::{Context, Message, PullSocket, PushSocket, Security, SocketOptions, curve_keypair};

use crate::world::{SOON, World, egress, envelope, eventually, ingress, listener, principal, soon};

const SENT: Outcome = Outcome::Fanned {
    copies: 1,
    dropped: 0,
};

/// A weida side that takes nothing stops the reading, and in the end the pusher; then everything arrives, in order.
#[tokio::test]
async fn zmq_17_4_b3_a_full_route_makes_pushers_wait_and_loses_nothing() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", SENT);
    let mut config = listener(SocketPattern::Pull);
    config.socket.options.recv_hwm = 4;
    config
        .routes
        .sources
        .push(ingress("in", Pattern::Push, FrameLayout::Single));
    let world = World::start(config, &fabric).await;
    probe.stall();
    let mut options = SocketOptions::default();
    options.send_hwm = 4;
    let push = PushSocket::with_options(&Context::new(), options).unwrap();
    push.connect(&world.endpoint).unwrap();
    let payload = |number: u32| {
        let mut payload = vec![0; 64 << 10];
        payload[..4].copy_from_slice(&number.to_be_bytes());
        payload
    };
    let mut sent = 0;
    // The queues hold a few messages, the kernel some more; then the pusher waits.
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
        let message = soon(probe.next()).await;
        assert_eq!(message.payload[..4], number.to_be_bytes());
    }
    assert_eq!(fabric.counters("in").dropped.total(), 0);
}

#[tokio::test]
async fn oversized_message_is_dead_lettered_and_the_next_one_arrives() {
    let (server_secret, server) = curve_keypair();
    let curve = (
        Auth::Curve {
            secret: server_secret,
            allowed: None,
        },
        Security::CurveClient {
            secret: curve_keypair().0,
            server,
        },
    );
    for (auth, security) in [(Auth::Anonymous, Security::Null), curve] {
        let fabric = MemoryFabric::new();
        fabric.keep_letters();
        let probe = fabric.add_ingress("in", SENT);
        let mut config = listener(SocketPattern::Pull);
        config.socket.max_message_bytes = 1000;
        config.socket.side = Side::Listener(auth);
        config.socket.acl[0]
            .principals
            .push(principal("curve-key:*"));
        config
            .routes
            .sources
            .push(ingress("in", Pattern::Push, FrameLayout::Single));
        let world = World::start(config, &fabric).await;
        let mut options = SocketOptions::default();
        options.security = security;
        let push = PushSocket::with_options(&Context::new(), options).unwrap();
        push.connect(&world.endpoint).unwrap();
        for sizes in [&[1001][..], &[300_000], &[1, 300_000, 1], &[1000]] {
            let frames = sizes.iter().map(|size| vec![0; *size]);
            push.send(Message::multipart(frames)).await.unwrap();
        }
        assert_eq!(soon(probe.next()).await.payload.len(), 1000);
        let counted = || fabric.counters("in").dead_lettered.of(DropCause::TooLarge);
        eventually("counted on the route", || counted() == 3).await;
        let letters = fabric.buried();
        let kept: Vec<_> = letters
            .iter()
            .map(|(letter, _)| letter.payload.len())
            .collect();
        assert_eq!(kept, [1001, 0, 0]);
        assert_eq!(world.metrics.ended(Ended::ProtocolError).get(), 0);
    }
}

#[tokio::test]
async fn high_water_mark_applies_backpressure_and_keeps_the_order() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 1024);
    let mut config = listener(SocketPattern::Push);
    config.socket.options.send_hwm = 4;
    config
        .routes
        .sinks
        .push(egress("out", Pattern::Pull, FrameLayout::Single));
    let world = World::start(config, &fabric).await;
    let mut options = SocketOptions::default();
    options.recv_hwm = 4;
    let worker = PullSocket::with_options(&Context::new(), options).unwrap();
    worker.connect(&world.endpoint).unwrap();
    let push = |number: u8| source.push(envelope("", &vec![number; 256 << 10]));
    let mut outcomes: Vec<_> = (0..=200).map(push).collect();
    let mut last = Box::pin(outcomes.pop().unwrap());
    assert!(
        timeout(Duration::from_millis(300), &mut last)
            .await
            .is_err()
    );
    for number in 0..=200 {
        assert_eq!(soon(worker.recv()).await.unwrap().first()[0], number);
    }
    for outcome in outcomes {
        assert_eq!(soon(outcome).await, SENT);
    }
    assert_eq!(soon(last).await, SENT);
}

/// What the gateway's queue had when it was told to stop was taken off its pusher, so it still goes on.
#[tokio::test]
async fn zmq_17_3_l12_what_has_arrived_goes_on_after_the_stop() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", SENT);
    let mut config = listener(SocketPattern::Pull);
    config
        .routes
        .sources
        .push(ingress("in", Pattern::Push, FrameLayout::Single));
    let world = World::start(config, &fabric).await;
    probe.stall();
    let push = PushSocket::new(&Context::new()).unwrap();
    push.connect(&world.endpoint).unwrap();
    soon(push.wait_for_peers(1)).await.unwrap();
    for number in 0..100 {
        push.send(number.to_string()).await.unwrap();
    }
    eventually("all of it was sent", || push.peers()[0].send_queue == 0).await;
    // Written is not read yet: the one reader takes what is there in one go.
    tokio::time::sleep(Duration::from_millis(50)).await;
    let stopping = world.stop();
    probe.resume();
    stopping.await;
    assert_eq!(probe.seen(), 100);
}

/// Without a worker the route waits; workers get messages in turn, each message once.
#[tokio::test]
async fn zmq_17_4_b4_work_waits_for_workers_and_goes_round() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 64);
    let mut config = listener(SocketPattern::Push);
    config
        .routes
        .sinks
        .push(egress("out", Pattern::Pull, FrameLayout::Single));
    let world = World::start(config, &fabric).await;
    eventually("the route has no peer", || {
        matches!(
            fabric.state_of("out"),
            Some(ConnectionState::Reconnecting(_))
        )
    })
    .await;
    let mut settled = Vec::new();
    for number in 0..20 {
        let message = envelope("", number.to_string().as_bytes());
        settled.push(source.push(message));
    }
    let first = settled.remove(0);
    tokio::pin!(first);
    assert!(
        timeout(Duration::from_millis(50), &mut first)
            .await
            .is_err()
    );
    let worker = PullSocket::new(&Context::new()).unwrap();
    worker.connect(&world.endpoint).unwrap();
    assert_eq!(soon(first).await, SENT);
    for outcome in settled {
        assert_eq!(soon(outcome).await, SENT);
    }
    for number in 0..20 {
        assert_eq!(
            soon(worker.recv()).await.unwrap().first(),
            &number.to_string()
        );
    }
    assert_eq!(fabric.state_of("out"), Some(ConnectionState::Connected));
    let other = PullSocket::new(&Context::new()).unwrap();
    other.connect(&world.endpoint).unwrap();
    eventually("two workers", || world.metrics.peers.get() == 2).await;
    for number in 0..4 {
        let message = envelope("", number.to_string().as_bytes());
        assert_eq!(soon(source.push(message)).await, SENT);
    }
    for worker in [&worker, &other] {
        soon(worker.recv()).await.unwrap();
        soon(worker.recv()).await.unwrap();
        assert!(worker.try_recv().is_err());
    }
}

#[tokio::test]
async fn messages_wait_in_order_between_one_worker_and_the_next() {
    let fabric = MemoryFabric::new();
    let settings = RouteSettings {
        at_most_once: true,
        ..RouteSettings::default()
    };
    let route = fabric.add_route("out", settings);
    let mut source = fabric.source(&"out".into()).unwrap();
    let mut config = listener(SocketPattern::Push);
    config
        .routes
        .sinks
        .push(egress("out", Pattern::Pull, FrameLayout::Single));
    let world = World::start(config, &fabric).await;
    for numbers in [0..50, 50..100, 100..150] {
        eventually("no worker", || !route.is_connected()).await;
        for number in numbers.clone() {
            source.push(None, envelope("", &[number]));
        }
        soon(source.acks(&mut Vec::new())).await;
        let worker = PullSocket::new(&Context::new()).unwrap();
        worker.connect(&world.endpoint).unwrap();
        for number in numbers {
            assert_eq!(soon(worker.recv()).await.unwrap().first()[0], number);
        }
        eventually("a worker", || route.is_connected()).await;
    }
    assert_eq!(fabric.counters("out").delivered, 150);
}

#[tokio::test]
async fn paused_route_keeps_the_messages_of_a_pusher_that_has_gone() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", SENT);
    probe.pause(true);
    let mut config = listener(SocketPattern::Pull);
    config
        .routes
        .sources
        .push(ingress("in", Pattern::Push, FrameLayout::Single));
    let world = World::start(config, &fabric).await;
    let context = Context::new();
    let push = PushSocket::new(&context).unwrap();
    push.connect(&world.endpoint).unwrap();
    eventually("connected", || world.metrics.peers.get() == 1).await;
    for number in 0..500 {
        push.send(number.to_string()).await.unwrap();
    }
    assert_eq!(context.shutdown(SOON).await, 0);
    eventually("gone", || world.metrics.peers.get() == 0).await;
    probe.pause(false);
    for number in 0..500 {
        assert_eq!(soon(probe.next()).await.payload, number.to_string());
    }
}
