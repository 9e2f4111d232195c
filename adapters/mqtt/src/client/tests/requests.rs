//! Tests of request/reply through a broker, in both directions.

use weida_engine::{DropCause, Outcome, Refusal, Reply};

use super::peer::id;
use super::*;
use crate::codec::{Packet, Publish, QoS, ReasonCode, TopicName};

fn request_route(id: &str) -> Route {
    Route {
        is_request: true,
        ack_on: AckOn::Reply,
        ..route(id, 1)
    }
}

fn request_source(id: &str) -> BrokerSource {
    let filter = TopicFilter::parse("ask/#").unwrap();
    BrokerSource::new(request_route(id), filter)
}

fn request_sink(id: &str) -> BrokerSink {
    BrokerSink::new(request_route(id))
}

fn request(response_topic: Option<&str>, packet_id: u16) -> Packet {
    let mut publish = peer::publish("ask/life", "42?", QoS::AtLeastOnce, packet_id);
    let message = &mut publish.properties.message;
    message.response_topic = response_topic.map(|topic| TopicName::parse(topic).unwrap());
    message.correlation_data = Some(Bytes::from_static(b"\x00\xff"));
    Packet::Publish(publish)
}

/// Returns the next PUBLISH and acknowledges it, skipping any PUBACK.
async fn next_publish(peer: &mut ScriptedBroker) -> Publish {
    loop {
        match peer.next().await.unwrap() {
            Packet::Publish(publish) => {
                if let Some(packet_id) = publish.packet_id {
                    peer.puback(packet_id, ReasonCode::Success).await;
                }
                return publish;
            }
            Packet::PubAck(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn filtered_request_fails_only_if_no_route_takes_it() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("a", Outcome::Filtered);
    let probe = route_table.add_ingress("b", Outcome::Filtered);
    probe.then(Outcome::Reply(Box::new(Reply {
        payload: Bytes::from_static(b"yes"),
        ..Reply::default()
    })));
    let sources = vec![request_source("a"), request_source("b")];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    for (packet_id, payload) in [(1, "yes"), (2, "")] {
        peer.write(&request(Some("back/7"), packet_id)).await;
        assert_eq!(next_publish(&mut peer).await.payload, payload);
        let second = timeout(Duration::from_secs(1), next_publish(&mut peer));
        assert!(second.await.is_err());
    }
    fixture.stop().await;
}

/// The reply, or the error, carries the request's Correlation Data.
#[tokio::test(start_paused = true)]
async fn broker_client_gets_the_reply_of_a_weida_peer() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Receipt);
    let reply = Reply {
        payload: Bytes::from_static(b"yes"),
        ..Reply::default()
    };
    probe.then(Outcome::Reply(Box::new(reply)));
    probe.then(Outcome::Refused(Refusal::UnknownEndpoint));
    let mut fixture = Fixture::start(
        broker(),
        route_table,
        vec![request_source("ask")],
        Vec::new(),
    );
    let mut peer = fixture.accept_connection(false).await;
    for (packet_id, payload, error) in [(1, "yes", None), (2, "", Some("unknown-endpoint"))] {
        peer.write(&request(Some("back/7"), packet_id)).await;
        let response = next_publish(&mut peer).await;
        assert_eq!(
            (response.topic.as_str(), &response.payload[..]),
            ("back/7", payload.as_bytes())
        );
        let message = &response.properties.message;
        assert_eq!(message.correlation_data.as_deref(), Some(&b"\x00\xff"[..]));
        let mut pairs = message.user_properties.iter();
        assert_eq!(
            pairs
                .find(|(name, _)| *name == "weida-error")
                .map(|pair| pair.1),
            error
        );
        let mut pairs = message.user_properties.iter();
        assert!(
            pairs.any(|(name, _)| name == "weida-via"),
            "replies are marked so that no route picks them up"
        );
        let forwarded = probe.next().await;
        assert_eq!(
            (forwarded.topic.as_str(), &forwarded.payload[..]),
            ("ask/life", &b"42?"[..])
        );
        assert_eq!(forwarded.headers.get("mqtt.response-topic"), None);
    }
    // A Response Topic under `$SYS` is rejected, and a message without one is no request.
    for (packet_id, topic, reason) in [
        (3, Some("$SYS/x"), ReasonCode::TopicNameInvalid),
        (4, None, ReasonCode::Success),
    ] {
        peer.write(&request(topic, packet_id)).await;
        loop {
            let Some(Packet::PubAck(ack)) = peer.next().await else {
                panic!("expected PUBACK");
            };
            if ack.packet_id == id(packet_id) {
                assert_eq!(ack.reason, reason);
                break;
            }
        }
    }
    assert!(probe.next().await.is_one_way);
    assert_eq!(probe.seen(), 3);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reply_or_stored_value_is_not_forwarded_as_a_one_way_message() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Reply(Box::default()));
    let sources = vec![request_source("ask")];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.write(&request(Some("ask/back"), 1)).await;
    let reply = next_publish(&mut peer).await;
    let mut stored = peer::publish("ask/door", "open", QoS::AtMostOnce, 0);
    stored.retain = true;
    peer.write(&Packet::Publish(stored)).await;
    peer.write(&Packet::Publish(reply)).await;
    peer.write(&request(None, 9)).await;
    for _ in 0..2 {
        assert_eq!(probe.next().await.topic.as_str(), "ask/life");
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn one_way_message_ends_with_its_puback() {
    let (mut fixture, out) = Fixture::with_sink(broker(), request_sink("devices"));
    let mut peer = fixture.accept_connection(false).await;
    let mut event = envelope("press.7", "started");
    event.is_one_way = true;
    let outcome = out.request(event, Instant::now() + Duration::from_secs(5));
    let publish = peer.expect_publish().await;
    assert_eq!(publish.properties.message.response_topic, None);
    let packet_id = publish.packet_id.unwrap();
    peer.puback(packet_id, ReasonCode::NoMatchingSubscribers)
        .await;
    assert!(matches!(outcome.await, Outcome::Reply(_)));
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_max_pending_replies_are_rejected() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Indeterminate);
    probe.hold();
    let mut route = request_source("ask");
    route.max_pending_replies = 1;
    let mut fixture = Fixture::start(broker(), route_table, vec![route], Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    let mut codes = Vec::new();
    for packet_id in [1, 2] {
        peer.write(&request(Some("back/7"), packet_id)).await;
        let Some(Packet::PubAck(ack)) = peer.next().await else {
            panic!("expected PUBACK");
        };
        codes.push(ack.reason);
    }
    assert_eq!(codes, [ReasonCode::Success, ReasonCode::QuotaExceeded]);
    probe.release_all();
    next_publish(&mut peer).await;
    peer.write(&request(Some("back/7"), 3)).await;
    next_publish(&mut peer).await;
    assert_eq!(probe.seen(), 2);
    fixture.stop().await;
}

/// The first reply with the right Correlation Data completes the request. Later replies are
/// counted, and a request without a reply times out.
#[tokio::test(start_paused = true)]
async fn weida_peer_gets_the_reply_of_a_broker_client() {
    let (mut fixture, out) = Fixture::with_sink(broker(), request_sink("devices"));
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    let deadline = Instant::now() + Duration::from_secs(5);
    let send_request = || out.request(envelope("press.7", "state?"), deadline);
    let outcome = send_request();
    let forwarded = next_publish(&mut peer).await;
    assert_eq!(forwarded.topic.as_str(), "press/7");
    let message = forwarded.properties.message.clone();
    assert_eq!(message.message_expiry_secs, Some(5));
    let topic = message.response_topic.clone().unwrap();
    let filter = peer.subscribes[0].filters.iter().next().unwrap();
    assert!(filter.filter.unwrap().matches(&topic), "{topic:?}");
    let mut response = peer::publish(topic.as_str(), "wrong", QoS::AtMostOnce, 0);
    peer.write(&Packet::Publish(response.clone())).await;
    response.properties.message.correlation_data = message.correlation_data.clone();
    for payload in ["fine", "late"] {
        response.payload = payload.into();
        peer.write(&Packet::Publish(response.clone())).await;
    }
    let Outcome::Reply(reply) = outcome.await else {
        panic!("no reply");
    };
    assert_eq!(reply.payload, "fine");
    peer.expect_idle().await;
    assert_eq!(fixture.metrics.late_reply.get(), 1);

    let unanswered = send_request();
    next_publish(&mut peer).await;
    assert_eq!(unanswered.await, Outcome::Indeterminate);
    assert_eq!(Instant::now(), deadline);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn request_without_subscribers_fails_immediately() {
    let (mut fixture, out) = Fixture::with_sink(broker(), request_sink("devices"));
    let mut peer = fixture.accept_connection(false).await;
    let deadline = Instant::now() + Duration::from_secs(5);
    let forwarded = envelope("press.7", "state?");
    let outcome = out.request(forwarded, deadline);
    let packet_id = peer.expect_publish().await.packet_id.unwrap();
    peer.puback(packet_id, ReasonCode::NoMatchingSubscribers)
        .await;
    assert_eq!(outcome.await, Outcome::Dropped(DropCause::NoSubscriber));
    assert!(Instant::now() < deadline);
    fixture.stop().await;
}

/// MQTT 3.1.1 has no Response Topic.
#[tokio::test(start_paused = true)]
async fn request_routes_fail_on_a_v311_broker() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Receipt);
    let _out = route_table.add_egress("devices", 8);
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    let sources = vec![request_source("ask")];
    let sinks = vec![request_sink("devices")];
    let mut fixture = Fixture::start(broker, route_table, sources, sinks);
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    peer.publish("ask/life", "42?", QoS::AtLeastOnce, 1).await;
    assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    let failed = Some(ConnectionState::Failed(weida_engine::Reason::advised(
        "request/reply needs MQTT 5, but the broker connection uses MQTT 3.1.1",
        crate::remedy::USE_MQTT_5,
    )));
    for route in ["ask", "devices"] {
        assert_eq!(fixture.route_table.state_of(route), failed, "{route}");
    }
    // MQTT 3.1.1 has no Response Topic, so the message has passed as a one-way message.
    peer.expect_idle().await;
    assert_eq!(probe.seen(), 1);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn request_for_a_reply_outside_the_prefix_is_not_forwarded() {
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("ask", Outcome::Reply(Box::default()));
    let mut source = request_source("ask");
    source.route.replies.prefixes = vec!["back/".into()];
    let mut fixture = Fixture::start(broker(), route_table, vec![source], Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.write(&request(Some("cmd/7/open"), 1)).await;
    peer.write(&request(Some("back/7"), 2)).await;
    assert_eq!(next_publish(&mut peer).await.topic.as_str(), "back/7");
}

#[tokio::test(start_paused = true)]
async fn one_way_message_is_not_acknowledged_while_its_route_has_it() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("ask", Outcome::Receipt);
    probe.hold();
    let sources = vec![request_source("ask")];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.write(&request(None, 1)).await;
    assert!(probe.next().await.is_kept_by_source());
    peer.expect_idle().await;
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn request_route_has_a_short_session_for_its_one_way_messages() {
    for (delivery, expiry) in [
        (DeliveryClass::AtLeastOnce, Some(300)),
        (DeliveryClass::AtMostOnce, None),
    ] {
        let mut source = request_source("ask");
        source.route.request_delivery = DeliveryClass::AtMostOnce;
        source.route.plan = delivery.into();
        let (mut fixture, _probe) = Fixture::with_source(broker(), source);
        let connect = fixture.accept_connection(false).await.connect.unwrap();
        assert_eq!(connect.clean_start, expiry.is_none());
        assert_eq!(connect.properties.session_expiry_secs, expiry);
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn redelivered_request_runs_only_if_it_is_idempotent() {
    for (delivery, runs) in [
        (DeliveryClass::AtLeastOnce, true),
        (DeliveryClass::AtMostOnce, false),
    ] {
        let mut source = request_source("ask");
        source.route.request_delivery = delivery;
        let (mut fixture, probe) = Fixture::with_source(broker(), source);
        let mut peer = fixture.accept_connection(false).await;
        for mut packet in [request(Some("back/7"), 1), request(None, 2)] {
            if let Packet::Publish(publish) = &mut packet {
                publish.dup = true;
            }
            peer.write(&packet).await;
        }
        let first = probe.next().await;
        if runs {
            assert_ne!(first.is_one_way, probe.next().await.is_one_way);
        } else {
            assert!(first.is_one_way);
            assert_eq!(probe.seen(), 1);
        }
        fixture.kill().await;
    }
}
