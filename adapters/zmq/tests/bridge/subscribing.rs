//! PUB: a weida source to foreign subscribers, each judged and answered. [zmq 17.2 B2, 17.4]

use weida_bridge::adapter::ComponentContext;
use weida_bridge::config::Count;
use weida_bridge::engine::{Ends, RouteSettings};
use weida_bridge::metrics::{RefusedCause, RefusedOp, RetryCause};
use weida_bridge::{
    DropCause, Fabric, FabricError, MemoryFabric, Outcome, Pattern, RouteId, SinkHandle,
    SourceHandle, Topic,
};
use weida_zmq::bridge::metrics::Reason;
use weida_zmq::bridge::settings::{Auth, Side};
use weida_zmq::bridge::{FrameLayout, SocketPattern, ZEROMQ};
use weida_zmq::{Context, Error, Security, SocketOptions, SubSocket};

use crate::raw::Raw;
use crate::world::{
    Config, SOON, World, egress, envelope, eventually, listener, prefixes, principal, soon,
};

fn publisher() -> Config {
    let mut config = listener(SocketPattern::XPub);
    let route = egress("out", Pattern::Subscribe, FrameLayout::TopicPayload);
    config.routes.sinks.push(route);
    config
}

/// SUBSCRIBE as a command.
fn subscribe(prefix: &str) -> Vec<u8> {
    let mut frame = vec![0x04, u8::try_from(prefix.len() + 10).unwrap()];
    frame.extend(b"\x09SUBSCRIBE");
    frame.extend(prefix.as_bytes());
    frame
}

/// A subscription holds on local knowledge alone: nothing of weida has answered, and the next message that begins so arrives.
#[tokio::test]
async fn zmq_s17_32_a_subscription_holds_at_once() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 16);
    let world = World::start(publisher(), &fabric).await;
    assert_eq!(
        fabric.wants_of("out"),
        Some(Vec::new()),
        "no filters are requested yet"
    );
    let nobody = source.push(envelope("eu.de", b"0"));
    assert_eq!(
        soon(nobody).await,
        Outcome::Dropped(DropCause::NoSubscriber)
    );

    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("eu.").unwrap();
    subscriber.connect(&world.endpoint).unwrap();
    eventually("the filter is requested", || {
        fabric.wants_of("out") == Some(vec!["eu.#".to_owned()])
    })
    .await;
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;
    // The parent and what is beside it match the weida filter or another route's, and no subscription here.
    for (topic, reached) in [("eu", false), ("us.x", false), ("eu.%2A", true)] {
        let settled = source.push(envelope(topic, b"1"));
        let outcome = soon(settled).await;
        let fanned = outcome
            == Outcome::Fanned {
                copies: 1,
                dropped: 0,
            };
        assert_eq!(fanned, reached, "{topic}: {outcome:?}");
    }
    assert_eq!(
        soon(subscriber.recv()).await.unwrap().frames(),
        ["eu.*", "1"]
    );
    drop(subscriber);
    eventually("the filter is released", || {
        fabric.wants_of("out") == Some(Vec::new())
    })
    .await;
    world.stop().await;
}

/// What no grant allows is answered with ERROR and the reason, counted, and costs nobody else anything.
#[tokio::test]
async fn zmq_s17_31_a_refused_subscription_is_answered_with_its_reason() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 16);
    let mut config = publisher();
    config.socket.acl[0].subscribe = prefixes(&["eu."]);
    let world = World::start(config, &fabric).await;
    let good = SubSocket::new(&Context::new()).unwrap();
    good.subscribe("eu.de.").unwrap();
    good.connect(&world.endpoint).unwrap();
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;

    let mut raw = Raw::connect(&world.endpoint, "SUB").await;
    // The first one is granted: with the second the peer loses both, because a refusal is for the connection.
    raw.send(&subscribe("eu.de.")).await;
    raw.send(&subscribe("us.")).await;
    let said = raw.rest().await;
    assert_eq!(said, b"\x04\x12\x05ERROR\x0bnot allowed");
    eventually("only the good one is left", || {
        world.metrics.subscriptions.get() == 1
    })
    .await;
    let settled = source.push(envelope("eu.de.x", b"1"));
    assert_eq!(
        soon(settled).await,
        Outcome::Fanned {
            copies: 1,
            dropped: 0
        }
    );
    assert_eq!(soon(good.recv()).await.unwrap().frames(), ["eu.de.x", "1"]);
    let metrics = &world.metrics;
    assert_eq!(metrics.refused_peers(Reason::NotAllowed).get(), 1);
    let refused = metrics.refused(RefusedOp::Subscribe, RefusedCause::NotAuthorized);
    assert_eq!(refused.get(), 1);
}

/// Whatever the weida side cannot serve is refused here, each with its own word.
#[tokio::test]
async fn zmq_s17_33_what_weida_cannot_serve_is_refused_with_a_reason() {
    let fabric = MemoryFabric::new();
    let _source = fabric.add_egress("out", 16);
    let mut config = publisher();
    config.routes.sinks[0].route.filters = vec!["eu.#".into()];
    config.routes.sinks[0].strict_prefixes = true;
    config.socket.limits.max_filters_per_session = Count::new(2);
    let world = World::start(config, &fabric).await;
    let heard = async |prefixes: &[&str]| {
        let mut raw = Raw::connect(&world.endpoint, "SUB").await;
        for prefix in prefixes {
            raw.send(&subscribe(prefix)).await;
        }
        let said = raw.rest().await;
        let at = said.windows(6).position(|it| it == b"\x05ERROR").unwrap();
        String::from_utf8(said[at + 7..].to_vec()).unwrap()
    };
    assert_eq!(
        heard(&["us."]).await,
        "bad prefix",
        "no route has such topics"
    );
    assert_eq!(
        heard(&["eu.d"]).await,
        "bad prefix",
        "in the middle of a segment"
    );
    assert_eq!(heard(&["eu.a.", "eu.b.", "eu.c."]).await, "limit");
    fabric.take_subscriptions(false);
    assert_eq!(heard(&["eu.a."]).await, "upstream refused");
    for (reason, count) in [
        (Reason::BadPrefix, 2),
        (Reason::Limit, 1),
        (Reason::UpstreamRefused, 1),
    ] {
        assert_eq!(
            world.metrics.refused_peers(reason).get(),
            count,
            "{reason:?}"
        );
    }
    eventually("all subscriptions are removed", || {
        world.metrics.subscriptions.get() == 0
    })
    .await;
}

/// Without a refusal no ERROR leaves: the octets that a served subscriber sees are its messages.
#[tokio::test]
async fn zmq_s17_34_a_served_subscriber_sees_messages_and_nothing_else() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 16);
    let world = World::start(publisher(), &fabric).await;
    let mut raw = Raw::connect(&world.endpoint, "SUB").await;
    raw.send(&subscribe("")).await;
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;
    let settled = source.push(envelope("t", b"p"));
    soon(settled).await;
    world.stop().await;
    assert_eq!(raw.rest().await, b"\x01\x01t\x00\x01p");
}

/// 300 subscribers of 300 prefixes are one filter at the weida publisher, and every one of them gets its own.
#[tokio::test]
async fn zmq_s17_35_300_subscribers_are_one_filter() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 16);
    let mut config = publisher();
    config.socket.limits.max_filters_per_session = Count::new(300);
    let world = World::start(config, &fabric).await;
    let context = Context::new();
    let subscriber = SubSocket::new(&context).unwrap();
    for number in 0..300 {
        subscriber.subscribe(format!("s{number}.")).unwrap();
    }
    subscriber.connect(&world.endpoint).unwrap();
    eventually("applied", || world.metrics.subscriptions.get() == 300).await;
    assert_eq!(fabric.wants_of("out"), Some(vec!["#".to_owned()]));
    for (topic, reached) in [("s299.x", 1), ("s300.x", 0)] {
        let settled = source.push(envelope(topic, b"1"));
        let copies = match soon(settled).await {
            Outcome::Fanned { copies, .. } => copies,
            _ => 0,
        };
        assert_eq!(copies, reached, "{topic}");
    }
}

/// A subscriber that does not read misses copies, which are counted; the others miss nothing.
#[tokio::test]
async fn zmq_17_2_b2_a_slow_subscriber_costs_only_its_own_copies() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 16);
    let mut config = publisher();
    config.socket.options.send_hwm = 4;
    let world = World::start(config, &fabric).await;
    let mut slow = Raw::connect(&world.endpoint, "SUB").await;
    slow.send(&subscribe("")).await;
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;
    let payload = vec![0; 256 << 10];
    let mut lost = false;
    for _ in 0..200 {
        let settled = source.push(envelope("t", &payload));
        lost |= soon(settled).await
            == Outcome::Fanned {
                copies: 0,
                dropped: 1,
            };
        if lost {
            break;
        }
    }
    assert!(lost, "no message was dropped");
    let quick = SubSocket::new(&Context::new()).unwrap();
    quick.subscribe("").unwrap();
    quick.connect(&world.endpoint).unwrap();
    eventually("applied", || world.metrics.subscriptions.get() == 2).await;
    let settled = source.push(envelope("t", b"p"));
    assert_eq!(
        soon(settled).await,
        Outcome::Fanned {
            copies: 1,
            dropped: 1
        }
    );
    assert_eq!(soon(quick.recv()).await.unwrap().frames(), ["t", "p"]);
}

#[tokio::test]
async fn queue_source_waits_for_a_subscriber_at_its_high_water_mark() {
    let fabric = MemoryFabric::new();
    // Only room at the subscriber can end such a backoff in time.
    let backoff = (SOON * 10, SOON * 10);
    let settings = RouteSettings {
        at_most_once: true,
        backoff,
        ..RouteSettings::default()
    };
    fabric.add_route("out", settings);
    let mut config = publisher();
    config.socket.options.send_hwm = 4;
    config.routes.sinks[0].waits_for_room = true;
    let world = World::start(config, &fabric).await;
    let mut options = SocketOptions::default();
    options.recv_hwm = 4;
    let subscriber = SubSocket::with_options(&Context::new(), options).unwrap();
    subscriber.subscribe("").unwrap();
    subscriber.connect(&world.endpoint).unwrap();
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;
    let mut source = fabric.source(&"out".into()).unwrap();
    for number in 0..200 {
        source.push(None, envelope("t", &[number; 1024]));
    }
    source.acks(&mut Vec::new()).await;
    for number in 0..200 {
        assert_eq!(
            soon(subscriber.recv()).await.unwrap().frames()[1][0],
            number
        );
    }
    let counters = fabric.counters("out");
    assert_eq!(counters.dropped.total(), 0);
    assert!(
        counters.retries(RetryCause::Refused) > 0,
        "expected a retry"
    );
}

#[tokio::test]
async fn queue_source_waits_for_an_absent_subscriber_and_holds_up_no_other_topic() {
    let fabric = MemoryFabric::new();
    let settings = RouteSettings {
        at_most_once: true,
        // Only a subscription can end such a backoff in time.
        backoff: (SOON * 10, SOON * 10),
        ..RouteSettings::default()
    };
    fabric.add_route("out", settings);
    let world = World::start(publisher(), &fabric).await;
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("awake").unwrap();
    subscriber.connect(&world.endpoint).unwrap();
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;
    let mut source = fabric.source(&"out".into()).unwrap();
    for number in 0..300 {
        source.push(None, envelope("asleep", number.to_string().as_bytes()));
    }
    source.push(None, envelope("awake", b"now"));
    soon(source.acks(&mut Vec::new())).await;
    assert_eq!(soon(subscriber.recv()).await.unwrap().frames()[1], "now");
    subscriber.subscribe("asleep").unwrap();
    for number in 0..300 {
        let received = soon(subscriber.recv()).await.unwrap();
        assert_eq!(received.frames()[1], number.to_string());
    }
}

/// The next configuration of one route.
#[derive(Debug)]
struct Reloaded(Ends);

impl Fabric for Reloaded {
    fn source(&self, _: &RouteId) -> Result<SourceHandle, FabricError> {
        Ok(self.0.source())
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, FabricError> {
        self.0.sink().ok_or(FabricError::SinkTaken)
    }
}

#[tokio::test]
async fn subscriber_keeps_receiving_when_its_route_gets_new_ends() {
    let fabric = MemoryFabric::new();
    let route = fabric.add_route("out", RouteSettings::default());
    let world = World::start(publisher(), &fabric).await;
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe("a").unwrap();
    subscriber.connect(&world.endpoint).unwrap();
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;
    for payload in ["1", "2", "3"] {
        let next = std::sync::Arc::new(Reloaded(route.prepare(RouteSettings::default())));
        let cx = ComponentContext::new(next.clone());
        let mut reload = world
            .socket
            .reattach(&publisher().routes, cx)
            .unwrap()
            .unwrap();
        reload.before_routes().await;
        next.0.activate();
        reload.commit().await;
        let mut source = next.0.source();
        source.push(None, envelope("a", payload.as_bytes()));
        soon(source.acks(&mut Vec::new())).await;
        assert_eq!(soon(subscriber.recv()).await.unwrap().frames()[1], payload);
        assert!(route.is_connected());
    }
}

#[tokio::test]
async fn subscriber_without_a_grant_gets_nothing_on_a_prefix_that_another_holds() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 16);
    let mut config = publisher();
    config.socket.side = Side::Listener(Auth::Plain);
    config.socket.acl[0].principals = vec![principal("user:ann")];
    let world = World::start(config, &fabric).await;
    let subscriber = |user: &'static str| {
        let mut options = SocketOptions::default();
        options.security = Security::PlainClient {
            user: user.into(),
            password: b"secret".to_vec().into(),
        };
        let sub = SubSocket::with_options(&Context::new(), options).unwrap();
        sub.subscribe("eu.").unwrap();
        sub.connect(&world.endpoint).unwrap();
        sub
    };
    let ann = subscriber("ann");
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;
    let eve = subscriber("eve");
    let publish = async {
        loop {
            source.push(envelope("eu.de", b"1")).await;
            ann.recv().await.unwrap();
        }
    };
    let received = tokio::select! {
        received = soon(eve.recv()) => received,
        () = publish => unreachable!(),
    };
    assert!(
        matches!(&received, Err(Error::Refused { reason, .. }) if reason == "not allowed"),
        "{received:?}"
    );
    world.stop().await;
}

#[tokio::test]
async fn long_topic_reaches_a_subscriber_with_a_long_prefix() {
    let fabric = MemoryFabric::new();
    let source = fabric.add_egress("out", 16);
    let world = World::start(publisher(), &fabric).await;
    let topic = "level.".repeat(100);
    let subscriber = SubSocket::new(&Context::new()).unwrap();
    subscriber.subscribe(topic.clone()).unwrap();
    subscriber.connect(&world.endpoint).unwrap();
    eventually("applied", || world.metrics.subscriptions.get() == 1).await;
    let mut message = envelope("", b"1");
    message.topic = Topic::new(&ZEROMQ, &*topic);
    soon(source.push(message)).await;
    assert_eq!(
        soon(subscriber.recv()).await.unwrap().frames(),
        [&topic, "1"]
    );
}
