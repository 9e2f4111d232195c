//! A PUB socket as the destination of routes, including subscription checks.

use weida_engine::adapter::ComponentContext;
use weida_engine::config::Count;
use weida_engine::engine::{RouteEnds, RouteSettings};
use weida_engine::metrics::{RefusedCause, RefusedOp, RetryCause};
use weida_engine::{
    DeliveryPlan, DropCause, MemoryRouteTable, Outcome, Pattern, RouteId, RouteTable,
    RouteTableError, SinkHandle, SourceHandle, Topic,
};
use weida_testkit::{SteppedClock, wait_for};
use weida_zmq::bridge::config::settings::Side;
use weida_zmq::bridge::metrics::RejectReason;
use weida_zmq::bridge::{FrameLayout, SocketPattern, ZEROMQ};
use weida_zmq::{Context, Error, Security, SocketOptions, SubSocket};

use crate::bridge::support::{
    TIMEOUT, TestAdapter, TestConfig, envelope, listener, plain, prefixes, principal, sink_route,
    with_timeout,
};
use crate::sockets::support::RawPeer;

fn publisher() -> TestConfig {
    let mut config = listener(SocketPattern::XPub);
    let route = sink_route("out", Pattern::Subscribe, FrameLayout::TopicPayload);
    config.routes.sinks.push(route);
    config
}

/// Encodes a SUBSCRIBE command.
fn subscribe(prefix: &str) -> Vec<u8> {
    let mut frame = vec![0x04, u8::try_from(prefix.len() + 10).unwrap()];
    frame.extend(b"\x09SUBSCRIBE");
    frame.extend(prefix.as_bytes());
    frame
}

/// The subscription does not wait for a confirmation from the weida source.
#[tokio::test]
async fn subscription_takes_effect_immediately() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let adapter = TestAdapter::start(publisher(), &route_table).await;
    assert_eq!(
        route_table.demanded_filters("out"),
        Some(Vec::new()),
        "no filters are requested yet"
    );
    let unrouted = source.push(envelope("eu.de", b"0"));
    assert_eq!(
        with_timeout(unrouted).await,
        Outcome::Dropped(DropCause::NoSubscriber)
    );

    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("eu.").unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("the filter is requested", || {
        route_table.demanded_filters("out") == Some(vec!["eu.#".to_owned()])
    })
    .await;
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    // `eu` matches the weida filter `eu.#`, but not the prefix `eu.`.
    for (topic, is_expected) in [("eu", false), ("us.x", false), ("eu.%2A", true)] {
        let pending = source.push(envelope(topic, b"1"));
        let outcome = with_timeout(pending).await;
        let is_published = outcome
            == Outcome::Published {
                copies: 1,
                dropped: 0,
            };
        assert_eq!(is_published, is_expected, "{topic}: {outcome:?}");
    }
    assert_eq!(
        with_timeout(subscriber.recv()).await.unwrap().frames(),
        ["eu.*", "1"]
    );
    drop(subscriber);
    wait_for("the filter is released", || {
        route_table.demanded_filters("out") == Some(Vec::new())
    })
    .await;
    adapter.stop().await;
}

#[tokio::test]
async fn stalled_subscribers_of_one_login_pay_once_and_stop_at_the_free_memory() {
    const MIB: usize = 1 << 20;
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let mut config = publisher();
    config.socket.options.queue_bytes = 64 * MIB;
    let adapter = TestAdapter::start(config, &route_table).await;
    let accounts = adapter.security.accounts();
    accounts.set_max_memory(4 * MIB);
    let account = accounts.get(&weida_engine::Principal::anonymous());
    let mut peers = Vec::new();
    for _ in 0..4 {
        let mut peer = RawPeer::connect(&adapter.endpoint, "SUB").await;
        peer.send(&subscribe("eu.")).await;
        peers.push(peer);
    }
    wait_for("applied", || adapter.metrics.subscriptions.get() == 4).await;
    let mut sent = 0;
    while accounts.refusals().is_empty() {
        with_timeout(source.push(envelope("eu.de", &vec![0; MIB / 4]))).await;
        sent += 1;
        assert!(sent < 200, "no message was refused");
    }
    assert!(sent > 8 && account.memory() <= 4 * MIB + MIB / 2, "{sent}");
    drop(peers);
    wait_for("the memory is free", || account.memory() == 0).await;
}

#[tokio::test]
async fn unauthorized_subscription_gets_error_with_reason() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let mut config = publisher();
    config.socket.acl[0].subscribe = prefixes(&["eu."]);
    let adapter = TestAdapter::start(config, &route_table).await;
    let authorized = SubSocket::new(&Context::new()).unwrap();
    authorized.subscribe("eu.de.").unwrap();
    authorized.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;

    let mut raw = RawPeer::connect(&adapter.endpoint, "SUB").await;
    // The first subscription is allowed. The second closes the connection, which ends both.
    raw.send(&subscribe("eu.de.")).await;
    raw.send(&subscribe("us.")).await;
    let received = raw.read_to_end().await;
    assert_eq!(received, b"\x04\x12\x05ERROR\x0bnot allowed");
    wait_for("only the authorized subscription remains", || {
        adapter.metrics.subscriptions.get() == 1
    })
    .await;
    let pending = source.push(envelope("eu.de.x", b"1"));
    assert_eq!(
        with_timeout(pending).await,
        Outcome::Published {
            copies: 1,
            dropped: 0
        }
    );
    assert_eq!(
        with_timeout(authorized.recv()).await.unwrap().frames(),
        ["eu.de.x", "1"]
    );
    let metrics = &adapter.metrics;
    assert_eq!(metrics.refused_peers(RejectReason::NotAllowed).get(), 1);
    let refused = metrics.refused(RefusedOp::Subscribe, RefusedCause::NotAuthorized);
    assert_eq!(refused.get(), 1);
}

#[tokio::test]
async fn subscription_to_everything_gets_what_the_peer_may_read() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let mut config = publisher();
    config.socket.acl[0].subscribe = prefixes(&["eu."]);
    config.socket.acl[0].deny_subscribe = prefixes(&["eu.secret"]);
    let adapter = TestAdapter::start(config, &route_table).await;
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("").unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    for topic in ["us.x", "eu.secret.x", "eu.x"] {
        with_timeout(source.push(envelope(topic, b"1"))).await;
    }
    let received = with_timeout(subscriber.recv()).await.unwrap();
    assert_eq!(received.frames(), ["eu.x", "1"]);
}

#[tokio::test]
async fn client_lists_its_subscriptions() {
    let route_table = MemoryRouteTable::new();
    let _source = route_table.add_egress("out", 16);
    let adapter = TestAdapter::start(publisher(), &route_table).await;
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("eu.").unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("listed", || {
        let mut clients = adapter.clients.clients().into_values();
        clients.any(|client| client.subscriptions() == ["eu."])
    })
    .await;
}

#[tokio::test]
async fn unsupported_subscriptions_get_distinct_reasons() {
    let route_table = MemoryRouteTable::new();
    let _source = route_table.add_egress("out", 16);
    let mut config = publisher();
    config.routes.sinks[0].route.filters = vec!["eu.#".into()];
    config.socket.limits.max_filters_per_session = Count::new(2);
    let adapter = TestAdapter::start(config, &route_table).await;
    let rejection_reason = async |prefixes: &[&str]| {
        let mut raw = RawPeer::connect(&adapter.endpoint, "SUB").await;
        for prefix in prefixes {
            raw.send(&subscribe(prefix)).await;
        }
        let received = raw.read_to_end().await;
        let index = received
            .windows(6)
            .position(|window| window == b"\x05ERROR")
            .unwrap();
        String::from_utf8(received[index + 7..].to_vec()).unwrap()
    };
    assert_eq!(
        rejection_reason(&["us."]).await,
        "bad prefix",
        "no route has such topics"
    );
    assert_eq!(
        rejection_reason(&["eu.a.", "eu.b.", "eu.c."]).await,
        "limit"
    );
    route_table.accept_subscriptions(false);
    assert_eq!(rejection_reason(&["eu.a."]).await, "upstream refused");
    for (reason, count) in [
        (RejectReason::BadPrefix, 1),
        (RejectReason::Limit, 1),
        (RejectReason::UpstreamRefused, 1),
    ] {
        assert_eq!(
            adapter.metrics.refused_peers(reason).get(),
            count,
            "{reason:?}"
        );
    }
    wait_for("all subscriptions are removed", || {
        adapter.metrics.subscriptions.get() == 0
    })
    .await;
}

#[tokio::test]
async fn accepted_subscriber_receives_only_messages() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let adapter = TestAdapter::start(publisher(), &route_table).await;
    let mut raw = RawPeer::connect(&adapter.endpoint, "SUB").await;
    raw.send(&subscribe("")).await;
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    let pending = source.push(envelope("t", b"p"));
    with_timeout(pending).await;
    adapter.stop().await;
    assert_eq!(raw.read_to_end().await, b"\x01\x01t\x00\x01p");
}

#[tokio::test]
async fn many_prefixes_collapse_into_one_filter() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let mut config = publisher();
    config.socket.limits.max_filters_per_session = Count::new(300);
    let adapter = TestAdapter::start(config, &route_table).await;
    let context = Context::new();
    let subscriber = SubSocket::new(&context).unwrap();
    for number in 0..300 {
        subscriber.subscribe(format!("s{number}.")).unwrap();
    }
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 300).await;
    assert_eq!(
        route_table.demanded_filters("out"),
        Some(vec!["#".to_owned()])
    );
    for (topic, expected_copies) in [("s299.x", 1), ("s300.x", 0)] {
        let pending = source.push(envelope(topic, b"1"));
        let copies = match with_timeout(pending).await {
            Outcome::Published { copies, .. } => copies,
            _ => 0,
        };
        assert_eq!(copies, expected_copies, "{topic}");
    }
}

#[tokio::test]
async fn slow_subscriber_does_not_affect_others() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let mut config = publisher();
    config.socket.options.send_hwm = 4;
    // A kernel buffer that grows would make room in the queue again.
    config.socket.options.send_buffer_bytes = Some(4096);
    let adapter = TestAdapter::start(config, &route_table).await;
    let mut slow = RawPeer::connect(&adapter.endpoint, "SUB").await;
    slow.send(&subscribe("")).await;
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    let payload = vec![0; 256 << 10];
    let mut lost = false;
    for _ in 0..200 {
        let pending = source.push(envelope("t", &payload));
        lost |= with_timeout(pending).await
            == Outcome::Published {
                copies: 0,
                dropped: 1,
            };
        if lost {
            break;
        }
    }
    assert!(lost, "no message was dropped");
    let fast = SubSocket::new(&Context::new()).unwrap();
    fast.subscribe("").unwrap();
    fast.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 2).await;
    let pending = source.push(envelope("t", b"p"));
    assert_eq!(
        with_timeout(pending).await,
        Outcome::Published {
            copies: 1,
            dropped: 1
        }
    );
    assert_eq!(
        with_timeout(fast.recv()).await.unwrap().frames(),
        ["t", "p"]
    );
}

#[tokio::test]
async fn queue_source_waits_while_the_subscriber_is_at_its_high_water_mark() {
    let route_table = MemoryRouteTable::new();
    // The backoff exceeds the timeout, so only a drained subscriber queue can trigger the retry.
    let backoff = (TIMEOUT * 10, TIMEOUT * 10);
    let settings = RouteSettings {
        plan: DeliveryPlan::AtMostOnce,
        backoff,
        ..RouteSettings::default()
    };
    route_table.add_route("out", settings);
    let mut config = publisher();
    config.socket.options.send_hwm = 4;
    config.routes.sinks[0].blocks_when_full = true;
    let adapter = TestAdapter::start(config, &route_table).await;
    let mut options = SocketOptions::default();
    options.recv_hwm = 4;
    let subscriber = SubSocket::with_options(&Context::new(), options).unwrap();
    subscriber.subscribe("").unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    let mut source = route_table.source(&"out".into()).unwrap();
    for number in 0..200 {
        source.push(None, envelope("t", &[number; 1024]));
    }
    source.acks(&mut Vec::new()).await;
    for number in 0..200 {
        assert_eq!(
            with_timeout(subscriber.recv()).await.unwrap().frames()[1][0],
            number
        );
    }
    let counters = route_table.counters("out");
    assert_eq!(counters.dropped.total(), 0);
    assert!(
        counters.retries(RetryCause::Refused) > 0,
        "expected a retry"
    );
}

#[tokio::test]
async fn absent_subscriber_does_not_block_other_topics() {
    let route_table = MemoryRouteTable::new();
    let settings = RouteSettings {
        plan: DeliveryPlan::AtMostOnce,
        // The backoff exceeds the timeout, so only a new subscription can trigger the retry.
        backoff: (TIMEOUT * 10, TIMEOUT * 10),
        ..RouteSettings::default()
    };
    route_table.add_route("out", settings);
    let adapter = TestAdapter::start(publisher(), &route_table).await;
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("awake").unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    let mut source = route_table.source(&"out".into()).unwrap();
    for number in 0..300 {
        source.push(None, envelope("asleep", number.to_string().as_bytes()));
    }
    source.push(None, envelope("awake", b"now"));
    with_timeout(source.acks(&mut Vec::new())).await;
    assert_eq!(
        with_timeout(subscriber.recv()).await.unwrap().frames()[1],
        "now"
    );
    subscriber.subscribe("asleep").unwrap();
    for number in 0..300 {
        let received = with_timeout(subscriber.recv()).await.unwrap();
        assert_eq!(received.frames()[1], number.to_string());
    }
}

/// A route table with the reloaded configuration of one route.
#[derive(Debug)]
pub(crate) struct ReloadedRouteTable(pub(crate) RouteEnds);

impl RouteTable for ReloadedRouteTable {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, RouteTableError> {
        Ok(self.0.source())
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, RouteTableError> {
        self.0.sink().ok_or(RouteTableError::SinkTaken)
    }
}

#[tokio::test]
async fn subscriber_keeps_receiving_across_route_reloads() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let route = route_table.add_route("out", RouteSettings::default());
    let adapter = TestAdapter::start(publisher(), &route_table).await;
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("a").unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    for payload in ["1", "2", "3"] {
        let next = std::sync::Arc::new(ReloadedRouteTable(route.prepare(RouteSettings::default())));
        let cx = ComponentContext::new(next.clone());
        let mut reload = adapter
            .socket
            .reattach(&publisher().routes, cx)
            .unwrap()
            .unwrap();
        reload.before_routes().await;
        next.0.activate();
        reload.commit().await;
        let mut source = next.0.source();
        source.push(None, envelope("a", payload.as_bytes()));
        with_timeout(source.acks(&mut Vec::new())).await;
        assert_eq!(
            with_timeout(subscriber.recv()).await.unwrap().frames()[1],
            payload
        );
        assert!(route.is_connected());
    }
}

/// After routes have swapped names, each name stands for another source.
#[tokio::test]
async fn route_with_another_source_gets_the_existing_subscriptions() {
    let _clock = SteppedClock::start();
    let [before, after] = [(); 2].map(|()| MemoryRouteTable::new());
    let _sources = [&before, &after].map(|table| table.add_egress("out", 16));
    let adapter = TestAdapter::start(publisher(), &before).await;
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("eu.").unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    let reload = adapter
        .socket
        .reattach(&publisher().routes, after.context());
    let mut reload = reload.unwrap().unwrap();
    reload.before_routes().await;
    reload.commit().await;
    wait_for("the filter is requested", || {
        after.demanded_filters("out") == Some(vec!["eu.#".to_owned()])
    })
    .await;
}

#[tokio::test]
async fn unauthorized_subscriber_cannot_share_an_active_prefix() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let mut config = publisher();
    config.socket.side = Side::Listener(plain());
    config.socket.acl.push(config.socket.acl[0].clone());
    config.socket.acl[0].principals = vec![principal("user:ann")];
    config.socket.acl[1].principals = vec![principal("user:eve")];
    config.socket.acl[1].subscribe = prefixes(&["us."]);
    let adapter = TestAdapter::start(config, &route_table).await;
    let subscriber = |user: &'static str| {
        let mut options = SocketOptions::default();
        options.security = Security::PlainClient {
            user: user.into(),
            password: b"secret".to_vec().into(),
        };
        let sub = SubSocket::with_options(&Context::new(), options).unwrap();
        sub.subscribe("eu.").unwrap();
        sub.connect(&adapter.endpoint).unwrap();
        sub
    };
    let ann = subscriber("ann");
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    let eve = subscriber("eve");
    let publish = async {
        loop {
            source.push(envelope("eu.de", b"1")).await;
            ann.recv().await.unwrap();
        }
    };
    let received = tokio::select! {
        received = with_timeout(eve.recv()) => received,
        () = publish => unreachable!(),
    };
    assert!(
        matches!(&received, Err(Error::Refused { reason, .. }) if reason == "not allowed"),
        "{received:?}"
    );
    adapter.stop().await;
}

#[tokio::test]
async fn long_topic_reaches_a_subscriber_with_a_long_prefix() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let adapter = TestAdapter::start(publisher(), &route_table).await;
    let topic = "level.".repeat(100);
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe(topic.clone()).unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    wait_for("applied", || adapter.metrics.subscriptions.get() == 1).await;
    let mut message = envelope("", b"1");
    message.topic = Topic::new(&ZEROMQ, &*topic);
    with_timeout(source.push(message)).await;
    assert_eq!(
        with_timeout(subscriber.recv()).await.unwrap().frames(),
        [&topic, "1"]
    );
}

#[tokio::test]
async fn withdrawn_permission_stops_part_of_a_subscription() {
    let route_table = MemoryRouteTable::new();
    let source = route_table.add_egress("out", 16);
    let config = publisher();
    let mut acl = config.socket.acl.clone();
    let adapter = TestAdapter::start(config, &route_table).await;
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("eu.").unwrap();
    subscriber.connect(&adapter.endpoint).unwrap();
    let is_subscribed = || route_table.demanded_filters("out") == Some(vec!["eu.#".to_owned()]);
    wait_for("subscribed", is_subscribed).await;
    acl[0].subscribe = prefixes(&["eu.de"]);
    adapter.socket.set_access(acl, None);
    for topic in ["eu.fr", "eu.de"] {
        with_timeout(source.push(envelope(topic, b""))).await;
    }
    assert_eq!(with_timeout(subscriber.recv()).await.unwrap()[0], "eu.de");
}

#[tokio::test]
async fn subscriber_without_permissions_yields_its_slot() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let _source = route_table.add_egress("out", 16);
    let mut config = publisher();
    config.socket.side = Side::Listener(plain());
    config.socket.acl[0].principals = vec![principal("user:ann")];
    config.socket.options.max_peers = 1;
    let adapter = TestAdapter::start(config, &route_table).await;
    let connect = |user: &'static str| {
        let mut options = SocketOptions::default();
        options.security = Security::PlainClient {
            user: user.into(),
            password: b"secret".to_vec().into(),
        };
        let subscriber = SubSocket::with_options(&Context::new(), options).unwrap();
        subscriber.connect(&adapter.endpoint).unwrap();
        subscriber
    };
    let _bob = connect("bob");
    wait_for("bob is connected", || adapter.clients.clients().len() == 1).await;
    let ann = connect("ann");
    ann.subscribe("eu.").unwrap();
    let is_subscribed = || route_table.demanded_filters("out") == Some(vec!["eu.#".to_owned()]);
    wait_for("ann is subscribed", is_subscribed).await;
}
