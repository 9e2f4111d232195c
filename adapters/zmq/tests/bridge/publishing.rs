//! SUB: foreign publishers into a weida fan-out. [zmq 17.2 B1]

use weida_bridge::{ConnectionState, DropCause, MemoryFabric, Outcome, Pattern};
use weida_testkit::free_address;
use weida_zmq::bridge::metrics::Ended;
use weida_zmq::bridge::{FrameLayout, SocketPattern, TopicEncoding};
use weida_zmq::{Context, Message, PubSocket, SocketOptions, XPubEvent, XPubSocket};

use crate::world::{World, broker, eventually, ingress, listener, prefixes, soon};

const FANNED: Outcome = Outcome::Fanned {
    copies: 1,
    dropped: 0,
};

/// Topics, payloads and their order cross; only what a route subscribes to is asked for, and each route gets its own.
#[tokio::test]
async fn zmq_17_2_b1_each_route_gets_what_begins_with_its_prefixes() {
    let context = Context::new();
    let publisher = PubSocket::new(&context).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let fabric = MemoryFabric::new();
    let (ticks, all) = (
        fabric.add_ingress("ticks", FANNED),
        fabric.add_ingress("both", FANNED),
    );
    let mut config = broker(SocketPattern::Sub, endpoint.as_str());
    for (id, prefixes) in [("ticks", &["ticks."][..]), ("both", &["ticks.E", "news"])] {
        let mut route = ingress(id, Pattern::Publish, FrameLayout::TopicPayload);
        route.prefixes = prefixes.iter().map(|it| it.as_bytes().to_vec()).collect();
        config.routes.sources.push(route);
    }
    let world = World::start(config, &fabric).await;
    for prefix in [&b"ticks."[..], b"ticks.E", b"news"] {
        soon(publisher.wait_for_subscribers(prefix, 1))
            .await
            .unwrap();
    }
    eventually("the route is connected", || {
        fabric.state_of("ticks") == Some(ConnectionState::Connected)
    })
    .await;
    for (number, topic) in ["ticks.EUR/USD", "ticks.*", "news", "other"]
        .iter()
        .enumerate()
    {
        let frames = [(*topic).to_owned(), number.to_string()];
        publisher.send(Message::multipart(frames)).await.unwrap();
    }
    for (topic, payload) in [("ticks.EUR/USD", "0"), ("ticks.*", "1")] {
        let message = soon(ticks.next()).await;
        assert_eq!(
            (message.topic.as_str(), &message.payload[..]),
            (topic, payload.as_bytes())
        );
    }
    for topic in ["ticks.EUR/USD", "news"] {
        assert_eq!(soon(all.next()).await.topic.as_str(), topic);
    }
    assert_eq!((ticks.seen(), all.seen()), (2, 2));
    world.stop().await;
}

/// What cannot cross whole is refused with its cause and changes nothing for the messages behind it.
#[tokio::test]
async fn zmq_17_3_l1_l4_what_cannot_cross_is_counted_by_cause() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", FANNED);
    let mut config = listener(SocketPattern::XSub);
    config
        .routes
        .sources
        .push(ingress("in", Pattern::Publish, FrameLayout::TopicPayload));
    let world = World::start(config, &fabric).await;
    let publisher = PubSocket::new(&Context::new()).unwrap();
    publisher.connect(&world.endpoint).unwrap();
    soon(publisher.wait_for_subscribers(b"", 1)).await.unwrap();
    let long = "x".repeat(257);
    for frames in [
        &["alone"][..],
        &["a", "b", "c"],
        &[&long, "b"],
        &["a", "good"],
    ] {
        let frames = frames.iter().map(|it| it.as_bytes().to_vec());
        publisher.send(Message::multipart(frames)).await.unwrap();
    }
    assert_eq!(soon(probe.next()).await.topic.as_str(), long);
    assert_eq!(soon(probe.next()).await.payload, "good");
    publisher
        .send(Message::multipart([&b"\xff"[..], b"b"]))
        .await
        .unwrap();
    let lost = |cause| fabric.counters("in").dropped.of(cause);
    eventually("counted", || lost(DropCause::BadName) == 1).await;
    assert_eq!(lost(DropCause::BadPayload), 2);
    assert_eq!(probe.seen(), 2);
}

/// Octets cross as one segment when the route says how, and frames as an array when it says that.
#[tokio::test]
async fn zmq_17_3_l1_l4_octets_and_frames_cross_when_the_route_says_how() {
    let fabric = MemoryFabric::new();
    let (hex, cbor) = (
        fabric.add_ingress("hex", FANNED),
        fabric.add_ingress("cbor", FANNED),
    );
    let mut config = listener(SocketPattern::Sub);
    for (id, frames) in [
        ("hex", FrameLayout::TopicPayload),
        ("cbor", FrameLayout::Cbor),
    ] {
        let mut route = ingress(id, Pattern::Publish, frames);
        route.topic_encoding = TopicEncoding::Hex;
        config.routes.sources.push(route);
    }
    let world = World::start(config, &fabric).await;
    let publisher = PubSocket::new(&Context::new()).unwrap();
    publisher.connect(&world.endpoint).unwrap();
    soon(publisher.wait_for_subscribers(b"", 1)).await.unwrap();
    publisher
        .send(Message::multipart([&b"\xff."[..], b"p"]))
        .await
        .unwrap();
    assert_eq!(soon(hex.next()).await.topic.as_str(), "ff2e");
    let framed = soon(cbor.next()).await;
    assert_eq!(framed.topic.as_str(), "ff2e");
    assert_eq!(
        framed.content_type.as_deref(),
        Some("application/zmq-frames+cbor")
    );
    assert_eq!(&framed.payload[..], b"\x82\x42\xff.\x41p");
}

/// On demand a feed is subscribed to only while somebody is at the weida path, and 5 s longer. [zmq 17.4]
#[tokio::test(start_paused = true)]
async fn zmq_17_4_b1_subscriptions_follow_demand() {
    let fabric = MemoryFabric::new();
    let _feed = fabric.add_ingress("feed", FANNED);
    let mut config = broker(SocketPattern::Sub, "tcp://127.0.0.1:9");
    // Nobody has to be there, and with nothing to connect to the clock is the test's own.
    config.socket.connect.clear();
    let mut route = ingress("feed", Pattern::Publish, FrameLayout::TopicPayload);
    route.on_demand = true;
    config.routes.sources.push(route);
    fabric.set_wanted("feed", false);
    let world = World::start(config, &fabric).await;
    for (wanted, seconds, subscriptions) in [
        (false, 1, 0),
        (true, 1, 1),
        (false, 4, 1),
        // Back before it was over: the wait begins anew.
        (true, 1, 1),
        (false, 4, 1),
        (false, 2, 0),
    ] {
        fabric.set_wanted("feed", wanted);
        tokio::time::sleep(std::time::Duration::from_secs(seconds)).await;
        let now = world.metrics.subscriptions.get();
        assert_eq!(
            now, subscriptions,
            "subscribers: {wanted}, after {seconds} s"
        );
    }
}

/// What a peer publishes under is judged also where the route takes the frame for a payload.
#[tokio::test]
async fn zmq_17_4_a_denied_topic_is_denied_in_every_layout() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", FANNED);
    let mut config = listener(SocketPattern::Sub);
    config.socket.acl[0].deny_publish = prefixes(&["secret."]);
    config
        .routes
        .sources
        .push(ingress("in", Pattern::Publish, FrameLayout::Single));
    let world = World::start(config, &fabric).await;
    let publisher = PubSocket::new(&Context::new()).unwrap();
    publisher.connect(&world.endpoint).unwrap();
    soon(publisher.wait_for_subscribers(b"", 1)).await.unwrap();
    for topic in ["secret.x", "open"] {
        publisher.send(Message::from(topic)).await.unwrap();
    }
    assert_eq!(&soon(probe.next()).await.payload[..], b"open");
    assert_eq!(probe.seen(), 1);
    world.stop().await;
}

#[tokio::test]
async fn stalled_route_does_not_stall_other_routes_of_the_socket() {
    let fabric = MemoryFabric::new();
    let (stalled, healthy) = (
        fabric.add_ingress("stalled", FANNED),
        fabric.add_ingress("healthy", FANNED),
    );
    stalled.stall();
    let mut config = listener(SocketPattern::Sub);
    for id in ["stalled", "healthy"] {
        config
            .routes
            .sources
            .push(ingress(id, Pattern::Publish, FrameLayout::TopicPayload));
    }
    let world = World::start(config, &fabric).await;
    let publisher = PubSocket::new(&Context::new()).unwrap();
    publisher.connect(&world.endpoint).unwrap();
    soon(publisher.wait_for_subscribers(b"", 1)).await.unwrap();
    for number in 0..1500 {
        let frames = ["t".to_owned(), number.to_string()];
        publisher.send(Message::multipart(frames)).await.unwrap();
        assert_eq!(soon(healthy.next()).await.payload, number.to_string());
    }
    let dropped = fabric.counters("stalled").dropped.of(DropCause::QueueFull);
    assert_eq!(dropped, 1500 - 1024);
    stalled.resume();
    for number in 0..1024 {
        assert_eq!(soon(stalled.next()).await.payload, number.to_string());
    }
}

#[tokio::test]
async fn state_names_the_endpoint_and_the_connection_error() {
    let endpoint = format!("tcp://{}", free_address());
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", FANNED);
    let mut config = broker(SocketPattern::Sub, &endpoint);
    config
        .routes
        .sources
        .push(ingress("in", Pattern::Publish, FrameLayout::TopicPayload));
    let _world = World::start(config, &fabric).await;
    eventually("the reason is reported", || {
        matches!(fabric.state_of("in"), Some(ConnectionState::Reconnecting(reason))
            if reason.contains(&endpoint) && reason.contains("connection refused"))
    })
    .await;
}

/// A refusal must not end the socket's task, because the gateway retries the endpoint later.
#[tokio::test]
async fn refused_subscriber_keeps_running_and_reconnects() {
    let mut publisher =
        XPubSocket::with_admission(&Context::new(), SocketOptions::default()).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", FANNED);
    let mut config = broker(SocketPattern::Sub, endpoint.as_str());
    let route = ingress("in", Pattern::Publish, FrameLayout::TopicPayload);
    config.routes.sources.push(route);
    let world = World::start(config, &fabric).await;
    soon(publisher.recv()).await.unwrap();
    publisher.refuse("not allowed").unwrap();
    eventually("the route is marked as broken", || {
        matches!(fabric.state_of("in"), Some(ConnectionState::Failed(reason))
            if reason.contains("not allowed") && reason.contains(endpoint.as_str()))
    })
    .await;
    assert_eq!(world.metrics.ended(Ended::Declined).get(), 1);

    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(31)).await;
    tokio::time::resume();
    loop {
        if let XPubEvent::Subscribe { prefix, token, .. } = soon(publisher.recv()).await.unwrap() {
            assert!(publisher.admit(token, prefix));
            break;
        }
    }
    publisher
        .send(Message::multipart(["a", "1"]))
        .await
        .unwrap();
    assert_eq!(soon(probe.next()).await.payload, "1");
    world.stop().await;
}

#[tokio::test]
async fn broker_reconnects_when_an_operator_requests_it() {
    let publisher = PubSocket::new(&Context::new()).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let config = broker(SocketPattern::Sub, endpoint.as_str());
    let world = World::start(config, &MemoryFabric::new()).await;
    for connects in 1..=2 {
        eventually("connected", || {
            let status = world.status.snapshot();
            (status.state.as_str(), status.connects) == ("running", connects)
        })
        .await;
        world.status.request_reconnect();
    }
}
