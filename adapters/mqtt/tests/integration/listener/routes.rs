//! Tests of messages between MQTT clients and routes: acknowledgements, backpressure and outcomes.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_engine::config::{Count, Size};
use weida_engine::engine::RouteSettings;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{
    AckOn, ConnectionState, DeliveryPlan, DropCause, MemoryRouteTable, Outcome, Principal, Refusal,
    RouteTable, SourceMode, Template,
};
use weida_mqtt::MQTT;
use weida_mqtt::codec::{Ack, Packet, PacketType, QoS, ReasonCode, TopicName};
use weida_mqtt::config::SessionExpiry;
use weida_mqtt::metrics::{CloseCause, PublishResult};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, TestServer, advance_clock, allow, config, egress, envelope, ingress,
    push_route,
};
use weida_mqtt::testing::{message, user_properties};

const QUIET_PERIOD: Duration = Duration::from_millis(100);

/// [MQTT5 4.3.2]
#[tokio::test]
async fn puback_waits_for_the_receipt() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "plant/+/temp")];
    let server = TestServer::start(config, route_table).await;
    let mut sensor = server.client("sensor-7").await;
    probe.hold();
    let id = sensor
        .publish("plant/7/temp", b"21.5", QoS::AtLeastOnce)
        .await;
    let received = probe.next().await;
    assert_eq!(
        (received.topic.as_str(), &received.payload[..]),
        ("plant/7/temp", &b"21.5"[..])
    );
    sensor.assert_silent_for(QUIET_PERIOD).await;
    probe.release_all();
    assert_eq!(sensor.puback().await, (id.unwrap(), ReasonCode::Success));
}

#[tokio::test]
async fn route_outcomes_map_to_puback_reason_codes() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    let cases = [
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
    for (outcome, code) in cases {
        probe.set_outcome(outcome.clone());
        assert_eq!(
            client.publish_acked("x", b"").await.code(),
            code,
            "{outcome:?}"
        );
    }
    assert_eq!(server.metrics.inflight.get(), 0);
}

#[tokio::test]
async fn indeterminate_is_never_acknowledged() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe
        .then(Outcome::Indeterminate)
        .then(Outcome::Unavailable);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    client.publish("x", b"1", QoS::AtLeastOnce).await;
    client.publish("x", b"2", QoS::AtLeastOnce).await;
    let third = client.publish("x", b"3", QoS::AtLeastOnce).await.unwrap();
    assert_eq!(client.puback().await, (third, ReasonCode::Success));
    client.ping().await;
    let counter = server
        .metrics
        .published_in(QoS::AtLeastOnce, PublishResult::Indeterminate);
    assert_eq!(counter.get(), 2);
}

/// An unacknowledged message occupies the client's window and is only resent after a reconnect, so
/// the server eventually closes the connection.
#[tokio::test]
async fn unacknowledged_publishes_eventually_close_the_connection() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Indeterminate);
    let mut config = config();
    config.listeners[0].options.mqtt.receive_maximum = Count::new(4);
    config.ingress = vec![push_route("in", "in")];
    let server = TestServer::start(config, route_table).await;
    for options in [ConnectOptions::v5("c"), ConnectOptions::v4("c")] {
        let is_v5 = options.connect.version.is_v5();
        let mut client = Client::connect(server.addr, options.clone()).await;
        let before = server.metrics.closed(CloseCause::Unanswered).get();
        for _ in 0..4 {
            client.publish("in", b"", QoS::AtLeastOnce).await;
        }
        client.ping().await;
        advance_clock(Duration::from_secs(21)).await;
        let expected = is_v5.then_some(ReasonCode::UnspecifiedError);
        assert_eq!(client.wait_closed().await, expected);
        assert_eq!(
            server.metrics.closed(CloseCause::Unanswered).get(),
            before + 1
        );
        let mut client = Client::connect(server.addr, options).await;
        probe.then(Outcome::Receipt);
        assert_eq!(client.publish_acked("in", b"").await, ReasonCode::Success);
        client.disconnect(ReasonCode::Success).await;
        client.wait_closed().await;
    }
}

/// While reading is paused, the client's pings wait in the socket.
#[tokio::test]
async fn keep_alive_does_not_expire_while_reading_is_paused() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = Client::connect(server.addr, ConnectOptions::v5("c").keep_alive(10)).await;
    probe.stall();
    for _ in 0..3 {
        client.publish("x", &[0; 1_000_000], QoS::AtLeastOnce).await;
    }
    wait_for("reading is paused", || server.metrics.inflight.get() == 3).await;
    client.send(&Packet::Pingreq).await;
    advance_clock(Duration::from_secs(60)).await;
    probe.resume();
    let mut packets = Vec::new();
    for _ in 0..4 {
        packets.push(client.next().await.unwrap().packet_type());
    }
    packets.sort_unstable_by_key(|packet| *packet as u8);
    let puback = PacketType::PubAck;
    assert_eq!(packets, [puback, puback, puback, PacketType::Pingresp]);
}

#[tokio::test]
async fn published_qos_is_passed_to_the_route_as_a_header() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let capped = route_table.add_ingress("low", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#"), push_route("low", "#")];
    config.ingress[1].qos_cap = 0;
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    let cases = [
        (QoS::AtMostOnce, None),
        (QoS::AtLeastOnce, Some("1")),
        (QoS::ExactlyOnce, Some("2")),
    ];
    for (qos, header) in cases {
        client.publish("x", b"", qos).await;
        let received = probe.next().await;
        assert_eq!(received.headers.get("mqtt.qos"), header);
        assert_eq!(
            received.source_mode == SourceMode::Unacknowledged,
            qos == QoS::AtMostOnce
        );
        let received = capped.next().await;
        assert_eq!(received.headers.get("mqtt.qos"), header);
        assert_eq!(
            received.source_mode,
            SourceMode::Unacknowledged,
            "qos_cap = 0 forces at-most-once"
        );
    }
}

/// [MQTT5 4.6]
#[tokio::test]
async fn pubacks_are_sent_in_publish_order() {
    let route_table = MemoryRouteTable::new();
    let slow = route_table.add_ingress("slow", Outcome::Receipt);
    let _fast = route_table.add_ingress("fast", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("slow", "slow"), push_route("fast", "fast")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    slow.hold();
    let first = client.publish("slow", b"", QoS::AtLeastOnce).await.unwrap();
    let second = client.publish("fast", b"", QoS::AtLeastOnce).await.unwrap();
    client.assert_silent_for(QUIET_PERIOD).await;
    slow.release_all();
    assert_eq!(client.puback().await.0, first);
    assert_eq!(client.puback().await.0, second);
}

#[tokio::test]
async fn order_is_not_preserved_across_routes() {
    let route_table = MemoryRouteTable::new();
    let slow = route_table.add_ingress("slow", Outcome::Receipt);
    let fast = route_table.add_ingress("fast", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("slow", "first"), push_route("fast", "second")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    slow.stall();
    client.publish("first", b"", QoS::AtLeastOnce).await;
    client.publish("second", b"", QoS::AtLeastOnce).await;
    fast.next().await;
    assert_eq!(slow.seen(), 0, "the second message overtook the first");
    slow.resume();
    slow.next().await;
}

/// Pings, acknowledgements and subscribes continue. Publishes to other routes wait only once the
/// window is full.
#[tokio::test]
async fn blocked_route_delays_only_publishes() {
    let route_table = MemoryRouteTable::new();
    let blocked = route_table.add_ingress("blocked", Outcome::Receipt);
    let free = route_table.add_ingress("free", Outcome::Receipt);
    let mut config = config();
    config.listeners[0].options.mqtt.receive_maximum = Count::new(4);
    config.ingress = vec![push_route("blocked", "blocked"), push_route("free", "free")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    let mut other = server.client("other").await;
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
    let received = client.next_message().await;
    client.acknowledge(&received).await;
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

#[tokio::test]
async fn qos0_waiting_for_a_full_route_does_not_delay_pings() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "in/#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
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

/// Reading pauses for 1 s, after which each message is dropped and counted once.
#[tokio::test]
async fn qos0_for_a_full_route_is_dropped_after_a_second() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let routes = route_table.clone();
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    probe.stall();
    let started = Instant::now();
    client.publish("x", b"", QoS::AtMostOnce).await;
    // The connection has now found the route full, but still handles the packets that it has
    // already read.
    client.ping().await;
    for _ in 0..70 {
        client.publish("x", b"", QoS::AtMostOnce).await;
    }
    client.ping().await;
    let waited = started.elapsed();
    assert!(
        waited >= Duration::from_millis(950),
        "the socket was not read: {waited:?}"
    );
    assert!(waited < Duration::from_secs(3));
    client.publish("x", b"at once", QoS::AtMostOnce).await;
    let resumed_at = Instant::now();
    client.ping().await;
    assert!(
        resumed_at.elapsed() < Duration::from_millis(200),
        "no second wait while it stays full"
    );
    let dropped = routes.counters("in").dropped.of(DropCause::QueueFull);
    assert_eq!(dropped, 71, "one message stays queued");
    assert_eq!(
        server
            .metrics
            .refused(RefusedOp::Publish, RefusedCause::Limit)
            .get(),
        71
    );
    probe.resume();
    assert!(probe.next().await.payload.is_empty());
    client.publish("x", b"later", QoS::AtMostOnce).await;
    assert_eq!(&probe.next().await.payload[..], b"later");
}

#[tokio::test]
async fn qos_1_waits_for_a_full_at_most_once_route_while_qos_0_is_dropped() {
    for (options, qos_cap) in [(ConnectOptions::v5("c"), 2), (ConnectOptions::v4("c"), 0)] {
        let route_table = MemoryRouteTable::new();
        let settings = RouteSettings {
            plan: DeliveryPlan::AtMostOnce,
            ..RouteSettings::default()
        };
        route_table.add_route("in", settings).set_paused(true);
        let mut sink = route_table.sink(&"in".into()).unwrap();
        sink.set_state(ConnectionState::Connected);
        let mut config = config();
        config.ingress = vec![push_route("in", "#")];
        config.ingress[0].qos_cap = qos_cap;
        let server = TestServer::start(config, route_table.clone()).await;
        let mut client = Client::connect(server.addr, options).await;
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce].repeat(3) {
            client.publish("x", &[qos.bits()], qos).await;
        }
        client.ping().await;
        advance_clock(Duration::from_secs(5)).await;
        let dropped = || route_table.counters("in").dropped.total();
        wait_for("QoS 0 is dropped", || dropped() > 0).await;
        client.assert_silent_for(QUIET_PERIOD).await;
        route_table.route("in").set_paused(false);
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
    for options in [ConnectOptions::v5("c"), ConnectOptions::v4("c")] {
        let route_table = MemoryRouteTable::new();
        let settings = RouteSettings {
            can_spool: true,
            ..RouteSettings::default()
        };
        route_table.add_route("down", settings);
        let mut down = route_table.sink(&"down".into()).unwrap();
        down.set_state(ConnectionState::Reconnecting("down".into()));
        let healthy = route_table.add_ingress("healthy", Outcome::Receipt);
        let mut config = config();
        config.ingress = vec![push_route("down", "down"), push_route("healthy", "healthy")];
        let server = TestServer::start(config, route_table.clone()).await;
        let mut client = Client::connect(server.addr, options).await;
        let first = client.publish("down", b"", QoS::AtLeastOnce).await;
        client.assert_silent_for(QUIET_PERIOD * 3).await;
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
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let mut config = config();
        config.fixed.max_finishing_bytes = 1 << 20;
        config.listeners[0].options.session_expiry_max =
            Some(SessionExpiry::After(Duration::from_secs(60)));
        config.listeners[0].options.anonymous_sessions = Some(true);
        config.ingress = vec![push_route("in", "#")];
        let server = TestServer::start(config, route_table.clone()).await;
        probe.stall();
        let will = "x".repeat(30_000);
        for number in 0..40 {
            let options = ConnectOptions::v5(&format!("c{number}")).expiry(60);
            drop(Client::connect(server.addr, options.will("will", &will, delay)).await);
        }
        let dropped = || route_table.counters("in").dropped.of(DropCause::QueueFull);
        wait_for("wills are dropped", || dropped() > 0).await;
        probe.resume();
        wait_for("the others arrive", || probe.seen() + dropped() == 40).await;
        assert!(probe.seen() >= 30);
    }
}

#[tokio::test]
async fn qos0_publish_is_counted_under_one_result() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let _request_probe = route_table.add_ingress("ask", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![
        push_route("in", "in/#"),
        ingress("ask", "ask", AckOn::Reply),
    ];
    config.ingress[1].route.replies.prefixes = vec!["back/".into()];
    let server = TestServer::start(config, route_table.clone()).await;
    let mut client = server.client("c").await;
    client.publish("in/x", b"taken", QoS::AtMostOnce).await;
    assert_eq!(&probe.next().await.payload[..], b"taken");
    let mut request = message("ask", b"12345", QoS::AtMostOnce);
    request.properties.message.response_topic = Some(TopicName::parse("cmd/7").unwrap());
    client.publish_with(request).await;
    client.publish("absent", b"", QoS::AtMostOnce).await;
    client.ping().await;
    let counter = |result| server.metrics.published_in(QoS::AtMostOnce, result).get();
    let results = PublishResult::ALL
        .iter()
        .map(|result| (*result, counter(*result)));
    assert_eq!(
        results.filter(|entry| entry.1 > 0).collect::<Vec<_>>(),
        [
            (PublishResult::Ok, 1),
            (PublishResult::NoSubscriber, 1),
            (PublishResult::Refused, 1)
        ]
    );
    // The rejected message matched the route, so the route counts it too.
    let counters = route_table.counters("ask");
    assert_eq!((counters.received, counters.received_bytes), (1, 5));
    assert_eq!(counters.dropped.of(DropCause::NotAuthorized), 1);
}

#[tokio::test]
async fn message_above_the_listener_limit_is_dead_lettered_by_its_route() {
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.listeners[0].common.max_message_bytes = Some(Size::new(2048));
    config.ingress = vec![push_route("in", "in/#")];
    let server = TestServer::start(config, route_table.clone()).await;
    let code = server
        .client("v5")
        .await
        .publish_acked("in/x", &[5; 2049])
        .await;
    assert_eq!(code, ReasonCode::QuotaExceeded);
    // Closing the connection would make a 3.1.1 client send it again.
    let code = server
        .client_v4("v4")
        .await
        .publish_acked("in/x", &[4; 2049])
        .await;
    assert_eq!(code, ReasonCode::Success);
    let dead_letters = route_table.dead_letters();
    let dead_letters = dead_letters
        .iter()
        .map(|(dead_letter, cause)| (dead_letter.payload[0], *cause));
    assert_eq!(
        dead_letters.collect::<Vec<_>>(),
        [(5, DropCause::TooLarge), (4, DropCause::TooLarge)]
    );
    assert_eq!(probe.seen(), 0);
}

#[tokio::test]
async fn v311_client_continues_after_a_message_above_the_packet_limit() {
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.listeners[0].common.max_message_bytes = Some(Size::new(2048));
    config.ingress = vec![push_route("in", "in/#")];
    let server = TestServer::start(config, route_table.clone()).await;
    let mut client = server.client_v4("v4").await;
    // The discarded payload looks like PUBACKs.
    for payload in [&[0x40, 2, 0, 1].repeat(50_000)[..], b"next"] {
        let code = client.publish_acked("in/x", payload).await;
        assert_eq!(code, ReasonCode::Success);
    }
    assert_eq!(probe.next().await.payload, "next");
    let (dead_letter, cause) = route_table.dead_letters().remove(0);
    assert_eq!((dead_letter.payload.len(), cause), (0, DropCause::TooLarge));
}

#[tokio::test]
async fn routed_publish_completes_after_its_client_disconnects() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    probe.hold();
    probe.stall();
    client.publish("x", b"waiting", QoS::AtLeastOnce).await;
    client.ping().await;
    drop(client);
    wait_for("the session ends", || server.metrics.sessions.get() == 0).await;
    probe.resume();
    assert_eq!(&probe.next().await.payload[..], b"waiting");
    wait_for("the route has the message", || probe.held() == 1).await;
    probe.release_all();
    let report = server.stop().await;
    assert_eq!(report.aborted_publishes, 0);
}

/// Publishes beyond the limit are discarded; they were never acknowledged. A QoS 0 publish still
/// waits only for 1 s.
#[tokio::test]
async fn pending_publishes_of_disconnected_clients_are_bounded() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let routes = route_table.clone();
    let mut config = config();
    config.fixed.max_finishing_bytes = 1 << 20;
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    probe.stall();
    let dropped = || routes.counters("in").dropped.of(DropCause::QueueFull);
    for _ in 0..8 {
        let mut client = server.client("c").await;
        client.publish("x", &[0; 400_000], QoS::AtLeastOnce).await;
        client.ping().await;
        client.disconnect(ReasonCode::Success).await;
        client.wait_closed().await;
    }
    let mut client = server.client("c").await;
    client.publish("x", b"", QoS::AtMostOnce).await;
    client.disconnect(ReasonCode::Success).await;
    client.wait_closed().await;
    wait_for("the QoS 0 message is dropped", || dropped() == 1).await;
    probe.resume();
    wait_for("the two messages within the limit arrive", || {
        probe.seen() == 2
    })
    .await;
    assert_eq!(server.stop().await.aborted_publishes, 0);
}

/// The client ID is added as a header only on request, and never becomes a peer identity.
#[tokio::test]
async fn client_id_is_a_header_and_not_an_identity() {
    let route_table = MemoryRouteTable::new();
    let labelled = route_table.add_ingress("labelled", Outcome::Receipt);
    let plain = route_table.add_ingress("plain", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("labelled", "l/#"), push_route("plain", "p/#")];
    config.ingress[0].route.add_client_headers = true;
    let server = TestServer::start(config, route_table).await;
    let fingerprint = "sha256:9f2c4e6a8b0d1f3355779900aabbccddeeff00112233445566778899aabbccdd";
    let mut client = server.client(fingerprint).await;
    client.publish("l/x", b"", QoS::AtMostOnce).await;
    client.publish("p/x", b"", QoS::AtMostOnce).await;
    let received = labelled.next().await;
    assert_eq!(received.headers.get("mqtt.client-id"), Some(fingerprint));
    assert_eq!(received.headers.get("gateway.principal"), Some("anonymous"));
    assert_eq!(received.peer, None);
    let received = plain.next().await;
    assert!(received.headers.is_empty());
    assert_eq!(received.peer, None);
    let session_ref = received.session.unwrap();
    assert_eq!(session_ref.principal, Some(Principal::anonymous()));
    assert_eq!(
        &*session_ref.client_id, fingerprint,
        "reported as the client ID"
    );
}

#[tokio::test]
async fn reserved_user_properties_are_stripped() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut a = server.client("a").await;
    let mut b = server.client("b").await;
    b.subscribe("x", QoS::AtMostOnce).await;
    let mut publish = message("x", b"", QoS::AtMostOnce);
    let pairs = [
        ("weida-peer", "sha256:00"),
        ("mqtt.retain", "1"),
        ("site", "1"),
    ];
    publish.properties.message.user_properties = user_properties(&pairs);
    a.publish_with(publish).await;
    let routed = probe.next().await;
    assert_eq!(routed.headers.iter().collect::<Vec<_>>(), [("site", "1")]);
    let local = b.next_message().await;
    assert_eq!(
        local
            .properties
            .message
            .user_properties
            .iter()
            .collect::<Vec<_>>(),
        [("site", "1")]
    );
    assert_eq!(server.metrics.reserved_meta_removed.get(), 2);
    let mut marked = message("x", b"", QoS::AtLeastOnce);
    marked.properties.message.user_properties =
        user_properties(&[("weida-via", "abababababababab")]);
    a.publish_with(marked).await;
    assert_eq!(a.puback().await.1, ReasonCode::Success);
    let routed = probe.next().await;
    assert!(routed.via.is_empty());
    assert_eq!(routed.headers.get("weida-via"), None);
    let local = b.next_message().await;
    assert!(local.properties.message.user_properties.is_empty());
}

#[tokio::test]
async fn message_enters_every_matching_route_with_its_own_topic() {
    let route_table = MemoryRouteTable::new();
    let filters = ["plant/+/#", "plant/7.1/temp", "other/#"];
    let probes = filters.map(|filter| route_table.add_ingress(filter, Outcome::Receipt));
    let mut config = config();
    config.ingress = filters.map(|filter| push_route(filter, filter)).into();
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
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

/// The delivery also carries the `weida-via` loop detection property.
#[tokio::test]
async fn delivery_completes_when_every_session_has_acknowledged() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Receipt)];
    let server = TestServer::start(config, route_table).await;
    let mut a = server.client("a").await;
    let mut b = server.client_v4("b").await;
    a.subscribe("cmd/#", QoS::AtLeastOnce).await;
    b.subscribe("cmd/7/open", QoS::AtLeastOnce).await;
    let mut marked = envelope("cmd.7.open", b"now");
    marked.via.push([0xab; 8]).unwrap();
    let pending_outcome = probe.push(marked);
    let mut pending_outcome = Box::pin(pending_outcome);
    let first = a.next_message().await;
    let second = b.next_message().await;
    assert_eq!(
        (first.topic.as_str(), &first.payload[..]),
        ("cmd/7/open", &b"now"[..])
    );
    let pairs: Vec<_> = first.properties.message.user_properties.iter().collect();
    assert_eq!(pairs, [("weida-via", "abababababababab")]);
    a.acknowledge(&first).await;
    assert!(
        timeout(QUIET_PERIOD, &mut pending_outcome).await.is_err(),
        "one session has not acknowledged"
    );
    b.acknowledge(&second).await;
    assert_eq!(pending_outcome.await, Outcome::Receipt);
}

#[tokio::test]
async fn qos2_delivery_completes_at_pubcomp() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Receipt)];
    config.egress[0].to.qos = Count::new(2);
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    client.subscribe("x", QoS::ExactlyOnce).await;
    let pending_outcome = probe.push(envelope("x", b""));
    let mut pending_outcome = Box::pin(pending_outcome);
    let received = client.next_message().await;
    assert_eq!(received.qos, QoS::ExactlyOnce);
    let ack = || Ack::new(received.packet_id.unwrap(), ReasonCode::Success);
    client.send(&Packet::PubRec(ack())).await;
    assert_eq!(client.next().await, Some(Packet::PubRel(ack())));
    assert!(timeout(QUIET_PERIOD, &mut pending_outcome).await.is_err());
    client.send(&Packet::PubComp(ack())).await;
    assert_eq!(pending_outcome.await, Outcome::Receipt);
}

/// Covers no subscriber, an invalid topic, an oversized message and a disconnect.
#[tokio::test]
async fn failed_deliveries_report_their_cause() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = config();
    config.listeners[0].common.max_message_bytes = Some(Size::new(2048));
    config.egress = vec![egress("out", AckOn::Receipt)];
    let server = TestServer::start(config, route_table).await;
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
    let mut a = server.client("a").await;
    a.subscribe("x", QoS::AtLeastOnce).await;
    let (outcome, ()) = tokio::join!(push("x", vec![0; 2048]), async {
        let received = a.next_message().await;
        a.acknowledge(&received).await;
    });
    assert_eq!(
        outcome,
        Outcome::Receipt,
        "a message at the limit is delivered"
    );
    let one_over = push("x", vec![0; 2049]).await;
    assert_eq!(one_over, Outcome::Refused(Refusal::TooLarge));
    let (outcome, _) = tokio::join!(push("x", vec![1]), async {
        a.next_message().await;
        drop(a);
    });
    assert_eq!(outcome, Outcome::Unavailable);
}

/// A client may close its connection on such characters.
#[tokio::test]
async fn control_characters_are_refused_in_topics_and_encoded_in_properties() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Sent)];
    let server = TestServer::start(config, route_table).await;
    let mut a = server.client("a").await;
    a.subscribe("#", QoS::AtMostOnce).await;
    for topic in ["a\nb", "a.\u{7f}", "\t", "\u{85}", "\u{ffff}", "\u{fdd0}.x"] {
        let outcome = probe.push(envelope(topic, b"x")).await;
        assert_eq!(outcome, Outcome::Dropped(DropCause::BadName), "{topic:?}");
    }
    let mut invalid = envelope("next", b"x");
    invalid.content_type = Some("text\nplain".into());
    invalid.headers.push("site", "a\tb").unwrap();
    invalid.headers.push("unit", "°C").unwrap();
    probe.push(invalid).await;
    let received = a.next_message().await;
    assert_eq!(received.topic.as_str(), "next");
    let content_type = received.properties.message.content_type.as_ref();
    assert_eq!(content_type.unwrap().as_str(), "base64url:dGV4dApwbGFpbg");
    let pairs: Vec<_> = received.properties.message.user_properties.iter().collect();
    assert_eq!(pairs, [("site", "base64url:YQli"), ("unit", "°C")]);
}

#[tokio::test]
async fn dollar_topics_need_an_explicit_route_template() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let explicit = route_table.add_egress("spelled", 16);
    let mut config = config();
    config.acl = vec![allow("anonymous", &["#"], &["#", "$SYS/#", "$reply/#"])];
    let sent = |name| egress(name, AckOn::Sent);
    config.egress = vec![sent("out"), sent("spelled")];
    config.egress[1].route.topic = Template::parse("$SYS/site/{topic}", &MQTT).unwrap();
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    client.subscribe("$SYS/#", QoS::AtMostOnce).await;
    for topic in ["$SYS.gateway.version", "$reply.abab.1", "$x"] {
        let pending_outcome = probe.push(envelope(topic, b""));
        assert_eq!(pending_outcome.await, Outcome::Dropped(DropCause::BadName));
    }
    let pending_outcome = explicit.push(envelope("load", b"7"));
    assert_eq!(client.next_message().await.topic.as_str(), "$SYS/site/load");
    let expected = Outcome::Published {
        copies: 1,
        dropped: 0,
    };
    assert_eq!(pending_outcome.await, expected);
}

#[tokio::test]
async fn payload_one_byte_over_the_limit_is_rejected() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let mut config = config();
    config.listeners[0].common.max_message_bytes = Some(Size::new(4096));
    config.egress = vec![egress("out", AckOn::Sent)];
    let server = TestServer::start(config, route_table).await;
    let mut a = server.client("a").await;
    a.subscribe("#", QoS::AtMostOnce).await;
    let pending_outcome = probe.push(envelope("x", &[7; 4096])).await;
    assert_eq!(
        pending_outcome,
        Outcome::Published {
            copies: 1,
            dropped: 0
        }
    );
    assert_eq!(a.next_message().await.payload.len(), 4096);
    let pending_outcome = probe.push(envelope("x", &[7; 4097])).await;
    assert_eq!(pending_outcome, Outcome::Refused(Refusal::TooLarge));
    a.assert_silent_for(QUIET_PERIOD).await;
}

#[tokio::test]
async fn puback_on_receipt_does_not_imply_processing() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    assert_eq!(
        client.publish_acked("x", b"unread").await,
        ReasonCode::Success
    );
    // The consumer never reads the message.
    assert_eq!(probe.seen(), 1);
    drop(probe);
    client.ping().await;
}

#[tokio::test]
async fn suback_does_not_depend_on_a_publisher() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 4);
    let mut config = config();
    config.egress = vec![egress("out", AckOn::Sent)];
    let server = TestServer::start(config, route_table).await;
    let mut a = server.client("a").await;
    assert_eq!(
        a.subscribe("silent/path", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    a.assert_silent_for(QUIET_PERIOD).await;
    let pending_outcome = probe.push(envelope("silent.path", b"late"));
    assert_eq!(&a.next_message().await.payload[..], b"late");
    assert_eq!(
        pending_outcome.await,
        Outcome::Published {
            copies: 1,
            dropped: 0
        }
    );
}

#[tokio::test]
async fn subscription_is_rejected_if_nothing_can_publish_to_it() {
    let mut config = config();
    config.listeners[0].options.mqtt.routes_only = true;
    let route_table = MemoryRouteTable::new();
    let server = TestServer::start(config.clone(), route_table).await;
    let mut a = server.client("a").await;
    let code = a.subscribe("x", QoS::AtLeastOnce).await;
    assert_eq!(code, ReasonCode::ImplementationSpecificError);
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_egress("out", 4);
    config.egress = vec![egress("out", AckOn::Sent)];
    let server = TestServer::start(config, route_table).await;
    let mut a = server.client("a").await;
    assert_eq!(
        a.subscribe("x", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    let mut b = server.client("b").await;
    let code = b.publish_acked("x", b"").await;
    assert_eq!(
        code,
        ReasonCode::NoMatchingSubscribers,
        "routes_only: no local exchange"
    );
}

#[tokio::test]
async fn worst_outcome_determines_the_puback_code() {
    let route_table = MemoryRouteTable::new();
    let _good = route_table.add_ingress("good", Outcome::Receipt);
    let bad = route_table.add_ingress("bad", Outcome::Refused(Refusal::Rejected));
    let mut config = config();
    config.ingress = vec![push_route("good", "#"), push_route("bad", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut a = server.client("a").await;
    let mut b = server.client("b").await;
    b.subscribe("x", QoS::AtMostOnce).await;
    let code = a.publish_acked("x", b"").await;
    assert_eq!(code, ReasonCode::ImplementationSpecificError);
    assert_eq!(b.next_message().await.topic.as_str(), "x");
    bad.set_outcome(Outcome::Receipt);
    assert_eq!(a.publish_acked("x", b"").await, ReasonCode::Success);
}

#[tokio::test]
async fn fan_out_route_acknowledges_once_the_message_is_sent() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress(
        "pub",
        Outcome::Published {
            copies: 3,
            dropped: 0,
        },
    );
    let mut config = config();
    config.ingress = vec![ingress("pub", "#", AckOn::Sent)];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    assert_eq!(client.publish_acked("x", b"").await, ReasonCode::Success);
    probe.set_outcome(Outcome::Published {
        copies: 0,
        dropped: 0,
    });
    assert_eq!(
        client.publish_acked("x", b"").await,
        ReasonCode::NoMatchingSubscribers
    );
}

#[tokio::test]
async fn route_receives_only_messages_from_its_listener() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    let mut second = config.listeners[0].clone();
    second.name = "second".into();
    config.listeners.push(second);
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut first_client = server.client("here").await;
    let mut second_client = Client::connect(server.addrs[1], ConnectOptions::v5("there")).await;
    first_client.subscribe("x", QoS::AtMostOnce).await;
    second_client
        .publish("x", b"local only", QoS::AtMostOnce)
        .await;
    assert_eq!(
        &first_client.next_message().await.payload[..],
        b"local only",
        "listeners of one group exchange messages"
    );
    first_client.publish("y", b"routed", QoS::AtMostOnce).await;
    assert_eq!(&probe.next().await.payload[..], b"routed");
    assert_eq!(probe.seen(), 1);
}

#[tokio::test]
async fn unknown_route_fails_the_build() {
    let mut config = config();
    config.ingress = vec![push_route("unknown", "#")];
    let built = weida_mqtt::MqttServer::new(&config, &MemoryRouteTable::new().context()).await;
    assert_eq!(built.unwrap_err().key.as_deref(), Some("route.unknown"));
}

#[tokio::test]
async fn drain_times_out_and_reports_aborted_publishes() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.drain_timeout = Duration::from_millis(300);
    config.ingress = vec![push_route("in", "#")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    probe.hold();
    client.publish("x", b"", QoS::AtLeastOnce).await;
    probe.next().await;
    let metrics = std::sync::Arc::clone(&server.metrics);
    let started = Instant::now();
    let (report, _) = tokio::join!(server.stop(), client.wait_closed());
    assert!(started.elapsed() < Duration::from_secs(5));
    assert_eq!(report.aborted_publishes, 1);
    assert_eq!(metrics.closed(CloseCause::Shutdown).get(), 1);
}
