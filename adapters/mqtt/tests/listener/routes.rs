//! Between MQTT clients and weida: when PUBACK leaves, what back-pressure does, what is settled.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_bridge::config::{Count, Size, Time};
use weida_bridge::engine::RouteSettings;
use weida_bridge::{
    AckOn, ConnectionState, DropCause, Fabric, MemoryFabric, Outcome, Principal, Refusal, Template,
};
use weida_mqtt::MQTT;
use weida_mqtt::codec::{Ack, Packet, PacketType, QoS, ReasonCode};
use weida_mqtt::config::SessionExpiry;
use weida_mqtt::metrics::{Cause, Closed, Op, PublishResult};

use crate::common::client::{message, user_properties};
use crate::common::{
    Client, Options, World, allow, config, egress, envelope, eventually, ingress, later, push,
};

const QUIET: Duration = Duration::from_millis(100);

/// A QoS 1 publisher hears PUBACK only after weida reports the receipt. [MQTT5 4.3.2]
#[tokio::test]
async fn puback_waits_for_the_receipt() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "plant/+/temp")];
    let world = World::start(config, fabric).await;
    let mut sensor = world.client("sensor-7").await;
    probe.hold();
    let id = sensor
        .publish("plant/7/temp", b"21.5", QoS::AtLeastOnce)
        .await;
    let got = probe.next().await;
    assert_eq!(
        (got.topic.as_str(), &got.payload[..]),
        ("plant/7/temp", &b"21.5"[..])
    );
    sensor.silent_for(QUIET).await;
    probe.release_all();
    assert_eq!(sensor.puback().await, (id.unwrap(), ReasonCode::Success));
}

/// The whole MQTT column of the table, at 5.0 and at 3.1.1. [reconciled 3]
#[tokio::test]
async fn reconciled_3_every_outcome_reaches_the_publisher() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    let rows = [
        (Outcome::Receipt, 0x00),
        (Outcome::Processed, 0x00),
        (Outcome::Dropped(DropCause::NoSubscriber), 0x10),
        (Outcome::DeadLettered(DropCause::RefusedByDestination), 0x00),
        (Outcome::DeadLettered(DropCause::Unroutable), 0x10),
        (Outcome::Refused(Refusal::Rejected), 0x83),
        (Outcome::Refused(Refusal::UnknownEndpoint), 0x10),
        (Outcome::Refused(Refusal::NotAuthorized), 0x87),
        (Outcome::Refused(Refusal::QueueFull), 0x97),
        (Outcome::Filtered, 0x00),
    ];
    for (outcome, code) in rows {
        probe.answer(outcome.clone());
        assert_eq!(
            client.publish_acked("x", b"").await.code(),
            code,
            "{outcome:?}"
        );
    }
    assert_eq!(world.metrics.inflight.get(), 0);
}

/// Indeterminate: no PUBACK, and the connection lives. [BR-18]
#[tokio::test]
async fn br_18_indeterminate_is_never_acknowledged() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe
        .then(Outcome::Indeterminate)
        .then(Outcome::Unavailable);
    let mut config = config();
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    client.publish("x", b"1", QoS::AtLeastOnce).await;
    client.publish("x", b"2", QoS::AtLeastOnce).await;
    let third = client.publish("x", b"3", QoS::AtLeastOnce).await.unwrap();
    assert_eq!(client.puback().await, (third, ReasonCode::Success));
    client.ping().await;
    let counted = world
        .metrics
        .published_in(QoS::AtLeastOnce, PublishResult::Indeterminate);
    assert_eq!(counted.get(), 2);
}

/// What no route answers keeps its place in the client's window, and only a reconnect makes the client send it again: so the
/// connection is closed for it, and the client goes on. [mqtt 8.1]
#[tokio::test]
async fn br_18_unanswered_publishes_do_not_keep_the_window_for_ever() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Indeterminate);
    let mut config = config();
    config.listeners[0].options.mqtt.receive_maximum = Count::new(4);
    config.ingress = vec![push("in", "in")];
    let world = World::start(config, fabric).await;
    for version in [Options::v5("c"), Options::v4("c")] {
        let is_v5 = version.connect.version.is_v5();
        let mut client = Client::connect(world.addr, version.clone()).await;
        let before = world.metrics.closed(Closed::Unanswered).get();
        for _ in 0..4 {
            client.publish("in", b"", QoS::AtLeastOnce).await;
        }
        client.ping().await;
        later(Duration::from_secs(21)).await;
        let told = is_v5.then_some(ReasonCode::UnspecifiedError);
        assert_eq!(client.closed().await, told);
        assert_eq!(world.metrics.closed(Closed::Unanswered).get(), before + 1);
        let mut client = Client::connect(world.addr, version).await;
        probe.then(Outcome::Receipt);
        assert_eq!(client.publish_acked("in", b"").await, ReasonCode::Success);
        client.disconnect(ReasonCode::Success).await;
        client.closed().await;
    }
}

/// A client that was not read for a while was not silent: its pings wait in the socket, and are read before it is judged.
/// [mqtt 8.3]
#[tokio::test]
async fn mqtt_8_3_silence_is_judged_after_the_socket_was_read() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let mut client = Client::connect(world.addr, Options::v5("c").keep_alive(10)).await;
    probe.stall();
    for _ in 0..3 {
        client.publish("x", &[0; 1_000_000], QoS::AtLeastOnce).await;
    }
    eventually("reading is paused", || world.metrics.inflight.get() == 3).await;
    client.send(&Packet::Pingreq).await;
    later(Duration::from_secs(60)).await;
    probe.resume();
    let mut answers = Vec::new();
    for _ in 0..4 {
        answers.push(client.next().await.unwrap().packet_type());
    }
    answers.sort_unstable_by_key(|packet| *packet as u8);
    let puback = PacketType::PubAck;
    assert_eq!(answers, [puback, puback, puback, PacketType::Pingresp]);
}

/// How a message was published crosses, whatever the route makes of it; QoS 0 promises nothing on any route. [mqtt 11.3]
/// [reconciled 4]
#[tokio::test]
async fn mqtt_11_3_the_published_qos_crosses() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let low = fabric.add_ingress("low", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "#"), push("low", "#")];
    config.ingress[1].qos_cap = 0;
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    let rows = [
        (QoS::AtMostOnce, None),
        (QoS::AtLeastOnce, Some("1")),
        (QoS::ExactlyOnce, Some("2")),
    ];
    for (qos, mark) in rows {
        client.publish("x", b"", qos).await;
        let got = probe.next().await;
        assert_eq!(got.meta.get("mqtt.qos"), mark);
        assert_eq!(got.at_most_once, qos == QoS::AtMostOnce);
        let got = low.next().await;
        assert_eq!(got.meta.get("mqtt.qos"), mark);
        assert!(got.at_most_once, "qos_cap = 0 forces at-most-once");
    }
}

/// PUBACKs leave in the order the publishes came, whatever order the routes answer in.
/// [MQTT5 4.6]
#[tokio::test]
async fn pubacks_leave_in_receipt_order() {
    let fabric = MemoryFabric::new();
    let slow = fabric.add_ingress("slow", Outcome::Receipt);
    let _fast = fabric.add_ingress("fast", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("slow", "slow"), push("fast", "fast")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    slow.hold();
    let first = client.publish("slow", b"", QoS::AtLeastOnce).await.unwrap();
    let second = client.publish("fast", b"", QoS::AtLeastOnce).await.unwrap();
    client.silent_for(QUIET).await;
    slow.release_all();
    assert_eq!(client.puback().await.0, first);
    assert_eq!(client.puback().await.0, second);
}

/// Named loss N8: what goes to two topics may arrive the other way round.
#[tokio::test]
async fn mqtt_n8_two_topics_may_pass_each_other() {
    let fabric = MemoryFabric::new();
    let slow = fabric.add_ingress("slow", Outcome::Receipt);
    let fast = fabric.add_ingress("fast", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("slow", "first"), push("fast", "second")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    slow.stall();
    client.publish("first", b"", QoS::AtLeastOnce).await;
    client.publish("second", b"", QoS::AtLeastOnce).await;
    fast.next().await;
    assert_eq!(slow.seen(), 0, "the second message overtook the first");
    slow.resume();
    slow.next().await;
}

/// A full route stops that client's publishes, never its pings, acknowledgements or subscribes;
/// named loss N15: when the window is full, publishes to other routes wait too. [BR-10]
#[tokio::test]
async fn mqtt_n15_a_blocked_route_stops_publishes_and_nothing_else() {
    let fabric = MemoryFabric::new();
    let blocked = fabric.add_ingress("blocked", Outcome::Receipt);
    let free = fabric.add_ingress("free", Outcome::Receipt);
    let mut config = config();
    config.listeners[0].options.mqtt.receive_maximum = Count::new(4);
    config.ingress = vec![push("blocked", "blocked"), push("free", "free")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    let mut other = world.client("other").await;
    blocked.stall();
    for _ in 0..3 {
        client.publish("blocked", b"", QoS::AtLeastOnce).await;
    }
    client.publish("free", b"passes", QoS::AtLeastOnce).await;
    assert_eq!(
        &free.next().await.payload[..],
        b"passes",
        "the window is not full yet"
    );
    let started = Instant::now();
    client.ping().await;
    assert_eq!(
        client.subscribe("x", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    other.publish("x", b"in", QoS::AtLeastOnce).await;
    let got = client.message().await;
    client.acknowledge(&got).await;
    assert_eq!(other.puback().await.1, ReasonCode::Success);
    assert!(started.elapsed() < Duration::from_secs(1));
    assert_eq!(other.publish_acked("free", b"").await, ReasonCode::Success);
    assert_eq!(blocked.seen(), 0);
    blocked.resume();
    for _ in 0..4 {
        assert_eq!(client.puback().await.1, ReasonCode::Success);
    }
    assert_eq!(blocked.seen(), 3);
}

/// QoS 0 that waits in front of a full route does not hold up the pings behind it. [BR-10]
#[tokio::test]
async fn br_10_qos0_into_a_full_route_leaves_pings_alone() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.listeners[0].options.mqtt.qos0_block = Time::new(5000);
    config.ingress = vec![push("in", "in/#")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    probe.stall();
    let started = Instant::now();
    for _ in 0..3 {
        client.publish("in/x", b"waits", QoS::AtMostOnce).await;
        client.ping().await;
    }
    assert_eq!(
        client.subscribe("x", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    assert!(started.elapsed() < Duration::from_secs(1));
    probe.resume();
    for _ in 0..3 {
        assert_eq!(&probe.next().await.payload[..], b"waits");
    }
}

/// A client that floods a full route with QoS 0 is not read for `qos0_block`; then every message is
/// dropped, and counted once. [mqtt 11.1]
#[tokio::test]
async fn qos0_into_a_full_route_waits_a_second_then_drops() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let routes = fabric.clone();
    let mut config = config();
    config.listeners[0].options.mqtt.qos0_block = Time::new(300);
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    probe.stall();
    let started = Instant::now();
    client.publish("x", b"", QoS::AtMostOnce).await;
    // The driver has met the full route: what comes in the same read is still handled.
    client.ping().await;
    for _ in 0..70 {
        client.publish("x", b"", QoS::AtMostOnce).await;
    }
    client.ping().await;
    let waited = started.elapsed();
    assert!(
        waited >= Duration::from_millis(250),
        "the socket was not read: {waited:?}"
    );
    assert!(waited < Duration::from_secs(2));
    client.publish("x", b"at once", QoS::AtMostOnce).await;
    let again = Instant::now();
    client.ping().await;
    assert!(
        again.elapsed() < Duration::from_millis(200),
        "no second wait while it stays full"
    );
    let dropped = routes.counters("in").dropped.of(DropCause::QueueFull);
    assert_eq!(dropped, 71, "one message stays queued");
    assert_eq!(world.metrics.refused(Op::Publish, Cause::Limit).get(), 71);
    probe.resume();
    assert!(probe.next().await.payload.is_empty());
    client.publish("x", b"later", QoS::AtMostOnce).await;
    assert_eq!(&probe.next().await.payload[..], b"later");
}

#[tokio::test]
async fn qos_1_waits_for_a_full_at_most_once_route_while_qos_0_is_dropped() {
    for (options, qos_cap) in [(Options::v5("c"), 2), (Options::v4("c"), 0)] {
        let fabric = MemoryFabric::new();
        let settings = RouteSettings {
            at_most_once: true,
            ..RouteSettings::default()
        };
        fabric.add_route("in", settings).set_paused(true);
        let mut sink = fabric.sink(&"in".into()).unwrap();
        sink.set_state(ConnectionState::Connected);
        let mut config = config();
        config.ingress = vec![push("in", "#")];
        config.ingress[0].qos_cap = qos_cap;
        let world = World::start(config, fabric.clone()).await;
        let mut client = Client::connect(world.addr, options).await;
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce].repeat(3) {
            client.publish("x", &[qos.bits()], qos).await;
        }
        client.ping().await;
        later(Duration::from_secs(5)).await;
        let dropped = || fabric.counters("in").dropped.total();
        eventually("QoS 0 is dropped", || dropped() > 0).await;
        client.silent_for(QUIET).await;
        fabric.route("in").set_paused(false);
        let mut batch = Vec::new();
        sink.recv_many(&mut batch, 16).await;
        let arrived = batch.iter().map(|delivery| delivery.envelope.payload[0]);
        assert_eq!(
            (arrived.collect::<Vec<_>>(), dropped()),
            (vec![0, 1, 1, 1], 2)
        );
    }
}

#[tokio::test]
async fn stalled_route_does_not_use_up_the_window_of_a_client_with_other_routes() {
    for options in [Options::v5("c"), Options::v4("c")] {
        let fabric = MemoryFabric::new();
        let settings = RouteSettings {
            can_spool: true,
            ..RouteSettings::default()
        };
        fabric.add_route("down", settings);
        let mut down = fabric.sink(&"down".into()).unwrap();
        down.set_state(ConnectionState::Reconnecting("down".into()));
        let healthy = fabric.add_ingress("healthy", Outcome::Receipt);
        let mut config = config();
        config.ingress = vec![push("down", "down"), push("healthy", "healthy")];
        let world = World::start(config, fabric.clone()).await;
        let mut client = Client::connect(world.addr, options).await;
        let first = client.publish("down", b"", QoS::AtLeastOnce).await;
        client.silent_for(QUIET * 3).await;
        let second = client.publish("healthy", b"", QoS::AtLeastOnce).await;
        for packet_id in [first, second] {
            assert_eq!(
                client.puback().await,
                (packet_id.unwrap(), ReasonCode::Success)
            );
        }
        assert_eq!(healthy.seen(), 1);
        down.set_state(ConnectionState::Connected);
        assert_eq!(down.recv_many(&mut Vec::new(), 16).await, Some(1));
    }
}

#[tokio::test]
async fn wills_that_wait_for_a_full_route_are_bounded() {
    for delay in [None, Some(1)] {
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let mut config = config();
        config.fixed.max_finishing_bytes = 1 << 20;
        config.listeners[0].options.session_expiry_max =
            Some(SessionExpiry::After(Duration::from_secs(60)));
        config.listeners[0].options.anonymous_sessions = true;
        config.ingress = vec![push("in", "#")];
        let world = World::start(config, fabric.clone()).await;
        probe.stall();
        let will = "x".repeat(30_000);
        for number in 0..40 {
            let options = Options::v5(&format!("c{number}")).expiry(60);
            drop(Client::connect(world.addr, options.will("will", &will, delay)).await);
        }
        let dropped = || fabric.counters("in").dropped.of(DropCause::QueueFull);
        eventually("wills are dropped", || dropped() > 0).await;
        probe.resume();
        eventually("the others arrive", || probe.seen() + dropped() == 40).await;
        assert!(probe.seen() >= 30);
    }
}

/// A QoS 0 publish has one result: a route that took it counts, and one that refused it does too.
#[tokio::test]
async fn a_qos0_publish_has_one_result() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let _asked = fabric.add_ingress("ask", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "in/#"), ingress("ask", "ask", AckOn::Reply)];
    let world = World::start(config, fabric.clone()).await;
    let mut client = world.client("c").await;
    client.publish("in/x", b"taken", QoS::AtMostOnce).await;
    assert_eq!(&probe.next().await.payload[..], b"taken");
    client.publish("ask", b"12345", QoS::AtMostOnce).await;
    client.publish("nobody", b"", QoS::AtMostOnce).await;
    client.ping().await;
    let counted = |result| world.metrics.published_in(QoS::AtMostOnce, result).get();
    let results = PublishResult::ALL.iter().map(|it| (*it, counted(*it)));
    assert_eq!(
        results.filter(|it| it.1 > 0).collect::<Vec<_>>(),
        [
            (PublishResult::Ok, 1),
            (PublishResult::NoSubscriber, 1),
            (PublishResult::Refused, 1)
        ]
    );
    // It matched the route, so it is a message of the route, and its end is counted there.
    let row = fabric.counters("ask");
    assert_eq!((row.received, row.received_bytes), (1, 5));
    assert_eq!(row.dropped.of(DropCause::BadName), 1);
}

#[tokio::test]
async fn message_above_the_listener_limit_is_dead_lettered_by_its_route() {
    let fabric = MemoryFabric::new();
    fabric.keep_letters();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.listeners[0].common.max_message_bytes = Some(Size::new(2048));
    config.ingress = vec![push("in", "in/#")];
    let world = World::start(config, fabric.clone()).await;
    let code = world
        .client("v5")
        .await
        .publish_acked("in/x", &[5; 2049])
        .await;
    assert_eq!(code, ReasonCode::QuotaExceeded);
    // Closing the connection would make a 3.1.1 client send it again.
    let code = world
        .client_v4("v4")
        .await
        .publish_acked("in/x", &[4; 2049])
        .await;
    assert_eq!(code, ReasonCode::Success);
    let letters = fabric.buried();
    let letters = letters
        .iter()
        .map(|(letter, cause)| (letter.payload[0], *cause));
    assert_eq!(
        letters.collect::<Vec<_>>(),
        [(5, DropCause::TooLarge), (4, DropCause::TooLarge)]
    );
    assert_eq!(probe.seen(), 0);
}

#[tokio::test]
async fn mqtt_3_client_continues_after_a_message_above_the_packet_limit() {
    let fabric = MemoryFabric::new();
    fabric.keep_letters();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.listeners[0].common.max_message_bytes = Some(Size::new(2048));
    config.ingress = vec![push("in", "in/#")];
    let world = World::start(config, fabric.clone()).await;
    let mut client = world.client_v4("v4").await;
    // The discarded payload looks like PUBACKs.
    for payload in [&[0x40, 2, 0, 1].repeat(50_000)[..], b"next"] {
        let code = client.publish_acked("in/x", payload).await;
        assert_eq!(code, ReasonCode::Success);
    }
    assert_eq!(probe.next().await.payload, "next");
    let (letter, cause) = fabric.buried().remove(0);
    assert_eq!((letter.payload.len(), cause), (0, DropCause::TooLarge));
}

/// What a route took over is seen through although its client left. [gateway rule 2]
#[tokio::test]
async fn route_calls_outlive_their_client() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    probe.hold();
    probe.stall();
    client.publish("x", b"parked", QoS::AtLeastOnce).await;
    client.ping().await;
    drop(client);
    eventually("the session ends", || world.metrics.sessions.get() == 0).await;
    probe.resume();
    assert_eq!(&probe.next().await.payload[..], b"parked");
    eventually("the route has the message", || probe.held() == 1).await;
    probe.release_all();
    let drained = world.stop().await;
    assert_eq!(drained.cut_publishes, 0);
}

/// Clients that leave their messages in front of a full route and go do not fill our memory: what finds no place was not
/// acknowledged. The wait limit for QoS 0 does not change.
#[tokio::test]
async fn mqtt_8_1_what_clients_leave_in_front_of_a_full_route_is_bounded() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let routes = fabric.clone();
    let mut config = config();
    config.fixed.max_finishing_bytes = 1 << 20;
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    probe.stall();
    let dropped = || routes.counters("in").dropped.of(DropCause::QueueFull);
    for _ in 0..8 {
        let mut client = world.client("c").await;
        client.publish("x", &[0; 400_000], QoS::AtLeastOnce).await;
        client.ping().await;
        client.disconnect(ReasonCode::Success).await;
        client.closed().await;
    }
    let mut client = world.client("c").await;
    client.publish("x", b"", QoS::AtMostOnce).await;
    client.disconnect(ReasonCode::Success).await;
    client.closed().await;
    eventually("the QoS 0 message is dropped", || dropped() == 1).await;
    probe.resume();
    eventually("the two messages within the limit arrive", || {
        probe.seen() == 2
    })
    .await;
    assert_eq!(world.stop().await.cut_publishes, 0);
}

/// Labels are claims in the metadata, only when the route says so. [mqtt 11.2] [S8-31]
#[tokio::test]
async fn s8_31_a_client_id_is_a_label_and_nothing_else() {
    let fabric = MemoryFabric::new();
    let labelled = fabric.add_ingress("labelled", Outcome::Receipt);
    let plain = fabric.add_ingress("plain", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("labelled", "l/#"), push("plain", "p/#")];
    config.ingress[0].route.labels = true;
    let world = World::start(config, fabric).await;
    let fingerprint = "sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd";
    let mut client = world.client(fingerprint).await;
    client.publish("l/x", b"", QoS::AtMostOnce).await;
    client.publish("p/x", b"", QoS::AtMostOnce).await;
    let got = labelled.next().await;
    assert_eq!(got.meta.get("mqtt.client-id"), Some(fingerprint));
    assert_eq!(got.meta.get("gateway.principal"), Some("anonymous"));
    assert_eq!(got.peer, None);
    let got = plain.next().await;
    assert!(got.meta.is_empty());
    assert_eq!(got.peer, None);
    let shown = got.session.unwrap();
    assert_eq!(shown.principal, Some(Principal::anonymous()));
    assert_eq!(&*shown.foreign, fingerprint, "reported as the client ID");
}

/// Reserved names from a client are removed and counted, and so is a loop mark.
#[tokio::test]
async fn mqtt_11_2_reserved_names_cannot_be_forged() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let (mut a, mut b) = (world.client("a").await, world.client("b").await);
    b.subscribe("x", QoS::AtMostOnce).await;
    let mut publish = message("x", b"", QoS::AtMostOnce);
    let pairs = [
        ("weida-peer", "sha256:00"),
        ("mqtt.retain", "1"),
        ("site", "1"),
    ];
    publish.properties.message.user_properties = user_properties(&pairs);
    a.publish_with(publish).await;
    let crossed = probe.next().await;
    assert_eq!(crossed.meta.iter().collect::<Vec<_>>(), [("site", "1")]);
    let local = b.message().await;
    assert_eq!(
        local
            .properties
            .message
            .user_properties
            .iter()
            .collect::<Vec<_>>(),
        [("site", "1")]
    );
    assert_eq!(world.metrics.reserved_meta_removed.get(), 2);
    let mut marked = message("x", b"", QoS::AtLeastOnce);
    marked.properties.message.user_properties =
        user_properties(&[("weida-via", "abababababababab")]);
    a.publish_with(marked).await;
    assert_eq!(a.puback().await.1, ReasonCode::Success);
    let crossed = probe.next().await;
    assert!(crossed.via.is_empty());
    assert_eq!(crossed.meta.get("weida-via"), None);
    let local = b.message().await;
    assert!(local.properties.message.user_properties.is_empty());
}

#[tokio::test]
async fn message_enters_every_matching_route_with_its_own_topic() {
    let fabric = MemoryFabric::new();
    let filters = ["plant/+/#", "plant/7.1/temp", "other/#"];
    let probes = filters.map(|filter| fabric.add_ingress(filter, Outcome::Receipt));
    let mut config = config();
    config.ingress = filters.map(|filter| push(filter, filter)).into();
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    let long = format!("plant/{}/x", "n".repeat(300));
    let topics = [
        "plant/7.1/temp",
        "plant/7.1/temp",
        "nowhere",
        &long,
        "plant/7.1/temp",
    ];
    for topic in topics {
        client.publish_acked(topic, b"").await;
    }
    for topic in topics.into_iter().filter(|topic| *topic != "nowhere") {
        assert_eq!(probes[0].next().await.topic.as_str(), topic);
    }
    assert_eq!(probes.map(|probe| probe.seen()), [4, 3, 0]);
}

/// A delivery reaches the matching sessions with the proved mark, and is settled by their
/// acknowledgements. [mqtt 11.1]
#[tokio::test]
async fn a_delivery_is_settled_when_every_session_acknowledged() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Receipt)];
    let world = World::start(config, fabric).await;
    let (mut a, mut b) = (world.client("a").await, world.client_v4("b").await);
    a.subscribe("cmd/#", QoS::AtLeastOnce).await;
    b.subscribe("cmd/7/open", QoS::AtLeastOnce).await;
    let mut marked = envelope("cmd.7.open", b"now");
    marked.via.push([0xab; 8]).unwrap();
    let settled = probe.push(marked);
    let mut settled = Box::pin(settled);
    let (first, second) = (a.message().await, b.message().await);
    assert_eq!(
        (first.topic.as_str(), &first.payload[..]),
        ("cmd/7/open", &b"now"[..])
    );
    let pairs: Vec<_> = first.properties.message.user_properties.iter().collect();
    assert_eq!(pairs, [("weida-via", "abababababababab")]);
    a.acknowledge(&first).await;
    assert!(
        timeout(QUIET, &mut settled).await.is_err(),
        "one session has not acknowledged"
    );
    b.acknowledge(&second).await;
    assert_eq!(settled.await, Outcome::Receipt);
}

/// A route may ask for QoS 2 toward the clients; PUBCOMP is what settles it. [mqtt 11.1]
#[tokio::test]
async fn mqtt_11_1_a_qos_2_delivery_is_settled_by_pubcomp() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Receipt)];
    config.egress[0].to.qos = Count::new(2);
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    client.subscribe("x", QoS::ExactlyOnce).await;
    let settled = probe.push(envelope("x", b""));
    let mut settled = Box::pin(settled);
    let got = client.message().await;
    assert_eq!(got.qos, QoS::ExactlyOnce);
    let ack = || Ack::new(got.packet_id.unwrap(), ReasonCode::Success);
    client.send(&Packet::PubRec(ack())).await;
    assert_eq!(client.next().await, Some(Packet::PubRel(ack())));
    assert!(timeout(QUIET, &mut settled).await.is_err());
    client.send(&Packet::PubComp(ack())).await;
    assert_eq!(settled.await, Outcome::Receipt);
}

/// Nobody matched, a session that left, a message that is too large, a name that is none.
#[tokio::test]
async fn deliveries_that_do_not_arrive_say_why() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let mut config = config();
    config.listeners[0].common.max_message_bytes = Some(Size::new(2048));
    config.egress = vec![egress("out", AckOn::Receipt)];
    let world = World::start(config, fabric).await;
    let push = |topic: &'static str, payload: Vec<u8>| {
        let envelope = envelope(topic, &payload);
        let probe = &probe;
        probe.push(envelope)
    };
    assert_eq!(
        push("x", vec![]).await,
        Outcome::Dropped(DropCause::NoSubscriber)
    );
    assert_eq!(push("", vec![]).await, Outcome::Dropped(DropCause::BadName));
    let mut a = world.client("a").await;
    a.subscribe("x", QoS::AtLeastOnce).await;
    let (outcome, ()) = tokio::join!(push("x", vec![0; 2048]), async {
        let got = a.message().await;
        a.acknowledge(&got).await;
    });
    assert_eq!(
        outcome,
        Outcome::Receipt,
        "a message at the limit is delivered"
    );
    let one_over = push("x", vec![0; 2049]).await;
    assert_eq!(one_over, Outcome::Refused(Refusal::TooLarge));
    let (outcome, _) = tokio::join!(push("x", vec![1]), async {
        a.message().await;
        drop(a);
    });
    assert_eq!(outcome, Outcome::Unavailable);
}

/// Named loss N17: a name that clients close their connection over is dropped, and who is subscribed hears the next message.
#[tokio::test]
async fn mqtt_n17_a_name_that_clients_close_over_is_dropped() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Sent)];
    let world = World::start(config, fabric).await;
    let mut a = world.client("a").await;
    a.subscribe("#", QoS::AtMostOnce).await;
    for topic in ["a\nb", "a.\u{7f}", "\t", "\u{85}", "\u{ffff}", "\u{fdd0}.x"] {
        let outcome = probe.push(envelope(topic, b"x")).await;
        assert_eq!(outcome, Outcome::Dropped(DropCause::BadName), "{topic:?}");
    }
    let mut odd = envelope("next", b"x");
    odd.content_type = Some("text\nplain".into());
    odd.meta.push("site", "a\tb").unwrap();
    odd.meta.push("unit", "°C").unwrap();
    probe.push(odd).await;
    let got = a.message().await;
    assert_eq!(got.topic.as_str(), "next");
    assert_eq!(got.properties.message.content_type, None);
    let pairs: Vec<_> = got.properties.message.user_properties.iter().collect();
    assert_eq!(pairs, [("unit", "°C")]);
}

/// Below `$` stands what the gateway says and what clients that were asked answer: no weida peer can write there, unless the
/// route itself leads there. [mqtt 5.3]
#[tokio::test]
async fn mqtt_11_2_a_weida_peer_cannot_speak_for_the_gateway() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let spelled = fabric.add_egress("spelled", 16);
    let mut config = config();
    config.grants = vec![allow("anonymous", &["#"], &["#", "$SYS/#", "$reply/#"])];
    let sent = |name| egress(name, AckOn::Sent);
    config.egress = vec![sent("out"), sent("spelled")];
    config.egress[1].route.topic = Template::parse("$SYS/site/{topic}", &MQTT).unwrap();
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    client.subscribe("$SYS/#", QoS::AtMostOnce).await;
    for topic in ["$SYS.gateway.version", "$reply.abab.1", "$x"] {
        let settled = probe.push(envelope(topic, b""));
        assert_eq!(settled.await, Outcome::Dropped(DropCause::BadName));
    }
    let settled = spelled.push(envelope("load", b"7"));
    assert_eq!(client.message().await.topic.as_str(), "$SYS/site/load");
    let fanned = Outcome::Fanned {
        copies: 1,
        dropped: 0,
    };
    assert_eq!(settled.await, fanned);
}

/// Named loss N4: a weida payload one byte over the cap is refused whole, never cut.
#[tokio::test]
async fn mqtt_n4_one_byte_over_the_cap_is_refused() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 16);
    let mut config = config();
    config.listeners[0].common.max_message_bytes = Some(Size::new(4096));
    config.egress = vec![egress("out", AckOn::Sent)];
    let world = World::start(config, fabric).await;
    let mut a = world.client("a").await;
    a.subscribe("#", QoS::AtMostOnce).await;
    let settled = probe.push(envelope("x", &[7; 4096])).await;
    assert_eq!(
        settled,
        Outcome::Fanned {
            copies: 1,
            dropped: 0
        }
    );
    assert_eq!(a.message().await.payload.len(), 4096);
    let settled = probe.push(envelope("x", &[7; 4097])).await;
    assert_eq!(settled, Outcome::Refused(Refusal::TooLarge));
    a.silent_for(QUIET).await;
}

/// Named loss N3: a receipt is not processing. The publisher hears success although the consumer
/// never looked at the message.
#[tokio::test]
async fn mqtt_n3_receipt_is_not_processing() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    assert_eq!(
        client.publish_acked("x", b"unread").await,
        ReasonCode::Success
    );
    // The consumer dies here: nobody ever calls next() on the probe.
    assert_eq!(probe.seen(), 1);
    drop(probe);
    client.ping().await;
}

/// Named loss N11: SUBACK says that we registered the filter, not that anything will ever come.
/// [S17-32]
#[tokio::test]
async fn s17_32_suback_is_given_on_local_knowledge() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("out", 4);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Sent)];
    let world = World::start(config, fabric).await;
    let mut a = world.client("a").await;
    assert_eq!(
        a.subscribe("silent/path", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    a.silent_for(QUIET).await;
    let settled = probe.push(envelope("silent.path", b"late"));
    assert_eq!(&a.message().await.payload[..], b"late");
    assert_eq!(
        settled.await,
        Outcome::Fanned {
            copies: 1,
            dropped: 0
        }
    );
}

/// Where nothing could ever come, a filter is refused instead of granted in silence. [S17-33]
#[tokio::test]
async fn s17_33_a_filter_that_nothing_can_reach_is_refused() {
    let mut config = config();
    config.listeners[0].options.mqtt.routes_only = true;
    let fabric = MemoryFabric::new();
    let world = World::start(config.clone(), fabric).await;
    let mut a = world.client("a").await;
    let code = a.subscribe("x", QoS::AtLeastOnce).await;
    assert_eq!(code, ReasonCode::ImplementationSpecificError);
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_egress("out", 4);
    config.egress = vec![egress("out", AckOn::Sent)];
    let world = World::start(config, fabric).await;
    let mut a = world.client("a").await;
    assert_eq!(
        a.subscribe("x", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    let mut b = world.client("b").await;
    let code = b.publish_acked("x", b"").await;
    assert_eq!(
        code,
        ReasonCode::NoMatchingSubscribers,
        "routes_only: no local exchange"
    );
}

/// Local subscribers and routes both get a message; one refusal is what the publisher hears.
#[tokio::test]
async fn the_most_serious_answer_of_routes_and_sessions_decides() {
    let fabric = MemoryFabric::new();
    let _good = fabric.add_ingress("good", Outcome::Receipt);
    let bad = fabric.add_ingress("bad", Outcome::Refused(Refusal::Rejected));
    let mut config = config();
    config.ingress = vec![push("good", "#"), push("bad", "#")];
    let world = World::start(config, fabric).await;
    let mut a = world.client("a").await;
    let mut b = world.client("b").await;
    b.subscribe("x", QoS::AtMostOnce).await;
    let code = a.publish_acked("x", b"").await;
    assert_eq!(code, ReasonCode::ImplementationSpecificError);
    assert_eq!(b.message().await.topic.as_str(), "x");
    bad.answer(Outcome::Receipt);
    assert_eq!(a.publish_acked("x", b"").await, ReasonCode::Success);
}

/// A route of pattern publish is settled by the fan-out itself. [mqtt 11.1]
#[tokio::test]
async fn a_fan_out_route_acknowledges_at_sent() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress(
        "pub",
        Outcome::Fanned {
            copies: 3,
            dropped: 0,
        },
    );
    let mut config = config();
    config.ingress = vec![ingress("pub", "#", AckOn::Sent)];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    assert_eq!(client.publish_acked("x", b"").await, ReasonCode::Success);
    probe.answer(Outcome::Fanned {
        copies: 0,
        dropped: 0,
    });
    assert_eq!(
        client.publish_acked("x", b"").await,
        ReasonCode::NoMatchingSubscribers
    );
}

/// A route only takes what its own listener accepted. [mqtt 2]
#[tokio::test]
async fn a_route_takes_only_what_its_listener_accepted() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    let mut second = config.listeners[0].clone();
    second.name = "second".into();
    config.listeners.push(second);
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let mut here = world.client("here").await;
    let mut there = Client::connect(world.addrs[1], Options::v5("there")).await;
    here.subscribe("x", QoS::AtMostOnce).await;
    there.publish("x", b"local only", QoS::AtMostOnce).await;
    assert_eq!(
        &here.message().await.payload[..],
        b"local only",
        "listeners of one group exchange messages"
    );
    here.publish("y", b"routed", QoS::AtMostOnce).await;
    assert_eq!(&probe.next().await.payload[..], b"routed");
    assert_eq!(probe.seen(), 1);
}

#[tokio::test]
async fn a_route_that_the_gateway_lacks_fails_the_build() {
    let mut config = config();
    config.ingress = vec![push("unknown", "#")];
    let built = weida_mqtt::MqttServer::new(&config, &MemoryFabric::new().context()).await;
    assert_eq!(built.unwrap_err().key.as_deref(), Some("route.unknown"));
}

/// A drain with a stuck route ends at its bound and says what was cut. [gateway rule 10]
#[tokio::test]
async fn a_drain_is_bounded_and_reports() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.drain_timeout = Duration::from_millis(300);
    config.ingress = vec![push("in", "#")];
    let world = World::start(config, fabric).await;
    let mut client = world.client("c").await;
    probe.hold();
    client.publish("x", b"", QoS::AtLeastOnce).await;
    probe.next().await;
    let metrics = std::sync::Arc::clone(&world.metrics);
    let started = Instant::now();
    let (drained, _) = tokio::join!(world.stop(), client.closed());
    assert!(started.elapsed() < Duration::from_secs(5));
    assert_eq!(drained.cut_publishes, 1);
    assert_eq!(metrics.closed(Closed::Shutdown).get(), 1);
}
