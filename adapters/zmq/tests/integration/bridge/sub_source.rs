//! A SUB socket as the source of routes.

use weida_engine::{ConnectionState, DropCause, MemoryRouteTable, Outcome, Pattern};
use weida_testkit::{free_address, wait_for};
use weida_zmq::bridge::metrics::DisconnectReason;
use weida_zmq::bridge::{FrameLayout, SocketPattern, TopicEncoding};
use weida_zmq::{Context, Message, PubSocket, SocketOptions, XPubEvent, XPubSocket};

use crate::bridge::support::{
    TestAdapter, broker, listener, prefixes, source_listener, source_route, with_timeout,
};

const PUBLISHED: Outcome = Outcome::Published {
    copies: 1,
    dropped: 0,
};

/// Connects a PUB socket, and waits until the adapter has subscribed to everything.
async fn connect_publisher(adapter: &TestAdapter) -> PubSocket {
    let publisher = PubSocket::new(&Context::new()).unwrap();
    publisher.connect(&adapter.endpoint).unwrap();
    let subscribed = with_timeout(publisher.wait_for_subscribers(b"", 1));
    subscribed.await.unwrap();
    publisher
}

#[tokio::test]
async fn each_route_receives_the_topics_of_its_prefixes() {
    let context = Context::new();
    let publisher = PubSocket::new(&context).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let route_table = MemoryRouteTable::new();
    let ticks = route_table.add_ingress("ticks", PUBLISHED);
    let all = route_table.add_ingress("both", PUBLISHED);
    let mut config = broker(SocketPattern::Sub, endpoint.as_str());
    for (id, prefixes) in [("ticks", &["ticks."][..]), ("both", &["ticks.E", "news"])] {
        let mut route = source_route(id, Pattern::Publish, FrameLayout::TopicPayload);
        route.prefixes = prefixes
            .iter()
            .map(|prefix| prefix.as_bytes().to_vec())
            .collect();
        config.routes.sources.push(route);
    }
    let adapter = TestAdapter::start(config, &route_table).await;
    for prefix in [&b"ticks."[..], b"ticks.E", b"news"] {
        with_timeout(publisher.wait_for_subscribers(prefix, 1))
            .await
            .unwrap();
    }
    wait_for("the route is connected", || {
        route_table.state_of("ticks") == Some(ConnectionState::Connected)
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
        let message = with_timeout(ticks.next()).await;
        assert_eq!(
            (message.topic.as_str(), &message.payload[..]),
            (topic, payload.as_bytes())
        );
    }
    for topic in ["ticks.EUR/USD", "news"] {
        assert_eq!(with_timeout(all.next()).await.topic.as_str(), topic);
    }
    assert_eq!((ticks.seen(), all.seen()), (2, 2));
    adapter.stop().await;
}

#[tokio::test]
async fn unconvertible_messages_are_counted_by_cause() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", PUBLISHED);
    let config = source_listener(
        SocketPattern::XSub,
        "in",
        Pattern::Publish,
        FrameLayout::TopicPayload,
    );
    let adapter = TestAdapter::start(config, &route_table).await;
    let publisher = connect_publisher(&adapter).await;
    let long = "x".repeat(257);
    for frames in [
        &["alone"][..],
        &["a", "b", "c"],
        &[&long, "b"],
        &["a", "good"],
    ] {
        let frames = frames.iter().map(|frame| frame.as_bytes().to_vec());
        publisher.send(Message::multipart(frames)).await.unwrap();
    }
    assert_eq!(with_timeout(probe.next()).await.topic.as_str(), long);
    assert_eq!(with_timeout(probe.next()).await.payload, "good");
    publisher
        .send(Message::multipart([&b"\xff"[..], b"b"]))
        .await
        .unwrap();
    let lost = |cause| route_table.counters("in").dropped.of(cause);
    wait_for("counted", || lost(DropCause::BadName) == 1).await;
    assert_eq!(lost(DropCause::BadPayload), 2);
    assert_eq!(probe.seen(), 2);
}

#[tokio::test]
async fn binary_topics_and_multipart_messages_are_encoded() {
    let route_table = MemoryRouteTable::new();
    let hex = route_table.add_ingress("hex", PUBLISHED);
    let cbor = route_table.add_ingress("cbor", PUBLISHED);
    let mut config = listener(SocketPattern::Sub);
    for (id, frames) in [
        ("hex", FrameLayout::TopicPayload),
        ("cbor", FrameLayout::Cbor),
    ] {
        let mut route = source_route(id, Pattern::Publish, frames);
        route.topic_encoding = TopicEncoding::Hex;
        config.routes.sources.push(route);
    }
    let adapter = TestAdapter::start(config, &route_table).await;
    let publisher = connect_publisher(&adapter).await;
    publisher
        .send(Message::multipart([&b"\xff."[..], b"p"]))
        .await
        .unwrap();
    assert_eq!(with_timeout(hex.next()).await.topic.as_str(), "ff2e");
    let framed = with_timeout(cbor.next()).await;
    assert_eq!(framed.topic.as_str(), "ff2e");
    assert_eq!(
        framed.content_type.as_deref(),
        Some("application/zmq-frames+cbor")
    );
    assert_eq!(&framed.payload[..], b"\x82\x42\xff.\x41p");
}

/// An on-demand route subscribes while the destination has a subscriber, and for 5 s afterwards.
#[tokio::test(start_paused = true)]
async fn on_demand_subscription_follows_the_destination() {
    let route_table = MemoryRouteTable::new();
    let _feed = route_table.add_ingress("feed", PUBLISHED);
    let mut config = broker(SocketPattern::Sub, "tcp://127.0.0.1:9");
    // Without network I/O, the paused clock advances only with the test.
    config.socket.connect.clear();
    let mut route = source_route("feed", Pattern::Publish, FrameLayout::TopicPayload);
    route.on_demand = true;
    config.routes.sources.push(route);
    route_table.set_demand("feed", false);
    let adapter = TestAdapter::start(config, &route_table).await;
    for (has_subscribers, seconds, subscriptions) in [
        (false, 1, 0),
        (true, 1, 1),
        (false, 4, 1),
        // A subscriber returns within the delay, which restarts it.
        (true, 1, 1),
        (false, 4, 1),
        (false, 2, 0),
    ] {
        route_table.set_demand("feed", has_subscribers);
        tokio::time::sleep(std::time::Duration::from_secs(seconds)).await;
        let actual = adapter.metrics.subscriptions.get();
        assert_eq!(
            actual, subscriptions,
            "subscribers: {has_subscribers}, after {seconds} s"
        );
    }
}

/// The ACL applies to the first frame even if the layout treats it as the payload.
#[tokio::test]
async fn denied_topic_is_dropped_in_every_frame_layout() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", PUBLISHED);
    let mut config = source_listener(
        SocketPattern::Sub,
        "in",
        Pattern::Publish,
        FrameLayout::Single,
    );
    config.socket.acl[0].deny_publish = prefixes(&["secret."]);
    let adapter = TestAdapter::start(config, &route_table).await;
    let publisher = connect_publisher(&adapter).await;
    for topic in ["secret.x", "open"] {
        publisher.send(Message::from(topic)).await.unwrap();
    }
    assert_eq!(&with_timeout(probe.next()).await.payload[..], b"open");
    assert_eq!(probe.seen(), 1);
    adapter.stop().await;
}

#[tokio::test]
async fn stalled_route_does_not_stall_other_routes_of_the_socket() {
    let route_table = MemoryRouteTable::new();
    let stalled = route_table.add_ingress("stalled", PUBLISHED);
    let healthy = route_table.add_ingress("healthy", PUBLISHED);
    stalled.stall();
    let mut config = listener(SocketPattern::Sub);
    for id in ["stalled", "healthy"] {
        config.routes.sources.push(source_route(
            id,
            Pattern::Publish,
            FrameLayout::TopicPayload,
        ));
    }
    let adapter = TestAdapter::start(config, &route_table).await;
    let publisher = connect_publisher(&adapter).await;
    for number in 0..1500 {
        let frames = ["t".to_owned(), number.to_string()];
        publisher.send(Message::multipart(frames)).await.unwrap();
        assert_eq!(
            with_timeout(healthy.next()).await.payload,
            number.to_string()
        );
    }
    let dropped = route_table
        .counters("stalled")
        .dropped
        .of(DropCause::QueueFull);
    assert_eq!(dropped, 1500 - 1024);
    stalled.resume();
    for number in 0..1024 {
        assert_eq!(
            with_timeout(stalled.next()).await.payload,
            number.to_string()
        );
    }
}

#[tokio::test]
async fn reconnecting_state_reports_the_endpoint_and_the_error() {
    let endpoint = format!("tcp://{}", free_address());
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", PUBLISHED);
    let mut config = broker(SocketPattern::Sub, &endpoint);
    config.routes.sources.push(source_route(
        "in",
        Pattern::Publish,
        FrameLayout::TopicPayload,
    ));
    let _adapter = TestAdapter::start(config, &route_table).await;
    wait_for("the reason is reported", || {
        matches!(route_table.state_of("in"), Some(ConnectionState::Reconnecting(reason))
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
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", PUBLISHED);
    let mut config = broker(SocketPattern::Sub, endpoint.as_str());
    let route = source_route("in", Pattern::Publish, FrameLayout::TopicPayload);
    config.routes.sources.push(route);
    let adapter = TestAdapter::start(config, &route_table).await;
    with_timeout(publisher.recv()).await.unwrap();
    publisher.refuse("not allowed").unwrap();
    wait_for("the route's connection state is `Failed`", || {
        matches!(route_table.state_of("in"), Some(ConnectionState::Failed(reason))
            if reason.contains("not allowed") && reason.contains(endpoint.as_str()))
    })
    .await;
    assert_eq!(
        adapter
            .metrics
            .disconnects(DisconnectReason::RefusedByPeer)
            .get(),
        1
    );

    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(31)).await;
    tokio::time::resume();
    loop {
        if let XPubEvent::Subscribe { prefix, token, .. } =
            with_timeout(publisher.recv()).await.unwrap()
        {
            assert!(publisher.admit(token, prefix));
            break;
        }
    }
    publisher
        .send(Message::multipart(["a", "1"]))
        .await
        .unwrap();
    assert_eq!(with_timeout(probe.next()).await.payload, "1");
    adapter.stop().await;
}

#[tokio::test]
async fn broker_reconnects_when_an_operator_requests_it() {
    let publisher = PubSocket::new(&Context::new()).unwrap();
    let endpoint = publisher.bind("tcp://127.0.0.1:*").unwrap();
    let config = broker(SocketPattern::Sub, endpoint.as_str());
    let adapter = TestAdapter::start(config, &MemoryRouteTable::new()).await;
    for connects in 1..=2 {
        wait_for("connected", || {
            let status = adapter.status.snapshot();
            (status.state.as_str(), status.connects) == ("running", connects)
        })
        .await;
        adapter.status.request_reconnect();
    }
}
