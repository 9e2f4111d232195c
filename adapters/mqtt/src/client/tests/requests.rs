//! Requests over the broker, both ways. [mqtt 11.4] [mqtt 13]

use weida_bridge::{DropCause, Outcome, Refusal, Reply};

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

fn asks(id: &str) -> BrokerSource {
    let filter = TopicFilter::parse("ask/#").unwrap();
    BrokerSource::new(request_route(id), filter)
}

fn answers(id: &str) -> BrokerSink {
    BrokerSink::new(request_route(id))
}

fn request(response_topic: Option<&str>, packet_id: u16) -> Packet {
    let mut publish = peer::publish("ask/life", "42?", QoS::AtLeastOnce, packet_id);
    let message = &mut publish.properties.message;
    message.response_topic = response_topic.map(|topic| TopicName::parse(topic).unwrap());
    message.correlation_data = Some(Bytes::from_static(b"\x00\xff"));
    Packet::Publish(publish)
}

/// The next message and the acknowledgements before it.
async fn next_publish(peer: &mut Peer) -> Publish {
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

/// A client of the broker gets the answer of a weida peer, or the word why there is none, under its own Correlation Data.
#[tokio::test(start_paused = true)]
async fn mqtt_11_4_a_client_of_a_broker_asks_a_weida_peer() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", Outcome::Indeterminate);
    let reply = Reply {
        payload: Bytes::from_static(b"yes"),
        ..Reply::default()
    };
    probe.then(Outcome::Reply(Box::new(reply)));
    probe.then(Outcome::Refused(Refusal::UnknownEndpoint));
    let mut world = World::start(broker(), fabric, vec![asks("ask")], Vec::new());
    let mut peer = world.connected(false).await;
    for (packet_id, payload, error) in [(1, "yes", None), (2, "", Some("unknown-endpoint"))] {
        peer.write(&request(Some("back/7"), packet_id)).await;
        let answer = next_publish(&mut peer).await;
        assert_eq!(
            (answer.topic.as_str(), &answer.payload[..]),
            ("back/7", payload.as_bytes())
        );
        let message = &answer.properties.message;
        assert_eq!(message.correlation_data.as_deref(), Some(&b"\x00\xff"[..]));
        let mut pairs = message.user_properties.iter();
        assert_eq!(
            pairs
                .find(|(name, _)| *name == "weida-error")
                .map(|it| it.1),
            error
        );
        let mut pairs = message.user_properties.iter();
        assert!(
            pairs.any(|(name, _)| name == "weida-via"),
            "replies are marked so that no route picks them up"
        );
        let question = probe.next().await;
        assert_eq!(
            (question.topic.as_str(), &question.payload[..]),
            ("ask/life", &b"42?"[..])
        );
        assert_eq!(question.meta.get("mqtt.response-topic"), None);
    }
    // Neither without a place for the answer nor at one that is the broker's own.
    for (packet_id, topic) in [(3, None), (4, Some("$SYS/x"))] {
        peer.write(&request(topic, packet_id)).await;
        loop {
            let Some(Packet::PubAck(ack)) = peer.next().await else {
                panic!("expected PUBACK");
            };
            if ack.packet_id == id(packet_id) {
                assert_eq!(ack.reason, ReasonCode::TopicNameInvalid);
                break;
            }
        }
    }
    assert_eq!(probe.seen(), 2);
    world.stop().await;
}

/// As many requests as may be open are; the next one is refused, and its place is free once an answer left.
#[tokio::test(start_paused = true)]
async fn mqtt_11_4_open_requests_of_a_broker_are_bounded() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", Outcome::Indeterminate);
    probe.hold();
    let mut asks = asks("ask");
    asks.max_pending_replies = 1;
    let mut world = World::start(broker(), fabric, vec![asks], Vec::new());
    let mut peer = world.connected(false).await;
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
    world.stop().await;
}

/// A weida peer gets the first answer under the right Correlation Data; later ones are counted, and silence ends with its
/// patience.
#[tokio::test(start_paused = true)]
async fn mqtt_11_4_a_weida_peer_asks_the_clients_of_a_broker() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("devices", 8);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![answers("devices")]);
    let mut peer = world.connected(false).await;
    peer.settle().await;
    let deadline = Instant::now() + Duration::from_secs(5);
    let ask = || out.request(envelope("press.7", "state?"), deadline);
    let settled = ask();
    let question = next_publish(&mut peer).await;
    assert_eq!(question.topic.as_str(), "press/7");
    let message = question.properties.message.clone();
    assert_eq!(message.message_expiry_secs, Some(5));
    let topic = message.response_topic.clone().unwrap();
    let filter = peer.subscribes[0].filters.iter().next().unwrap();
    assert!(filter.filter.unwrap().matches(&topic), "{topic:?}");
    let mut answer = peer::publish(topic.as_str(), "wrong", QoS::AtMostOnce, 0);
    peer.write(&Packet::Publish(answer.clone())).await;
    answer.properties.message.correlation_data = message.correlation_data.clone();
    for payload in ["fine", "late"] {
        answer.payload = payload.into();
        peer.write(&Packet::Publish(answer.clone())).await;
    }
    let Outcome::Reply(reply) = settled.await else {
        panic!("no reply");
    };
    assert_eq!(reply.payload, "fine");
    peer.settle().await;
    assert_eq!(world.metrics.late_reply.get(), 1);

    let silent = ask();
    next_publish(&mut peer).await;
    assert_eq!(silent.await, Outcome::Indeterminate);
    assert_eq!(Instant::now(), deadline);
    world.stop().await;
}

/// Nobody subscribed: the requester does not wait.
#[tokio::test(start_paused = true)]
async fn mqtt_11_4_a_request_that_reaches_nobody_ends_at_once() {
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("devices", 8);
    let mut world = World::start(broker(), fabric, Vec::new(), vec![answers("devices")]);
    let mut peer = world.connected(false).await;
    let deadline = Instant::now() + Duration::from_secs(5);
    let question = envelope("press.7", "state?");
    let settled = out.request(question, deadline);
    let packet_id = peer.expect_publish().await.packet_id.unwrap();
    peer.puback(packet_id, ReasonCode::NoMatchingSubscribers)
        .await;
    assert_eq!(settled.await, Outcome::Dropped(DropCause::NoSubscriber));
    assert!(Instant::now() < deadline);
    world.stop().await;
}

/// Named loss N9: 3.1.1 has no place for the topic of an answer, and the routes say so.
#[tokio::test(start_paused = true)]
async fn mqtt_n9_requests_over_a_3_1_1_broker_do_not_run() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("ask", Outcome::Receipt);
    let _out = fabric.add_egress("devices", 8);
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    let (sources, sinks) = (vec![asks("ask")], vec![answers("devices")]);
    let mut world = World::start(broker, fabric, sources, sinks);
    let mut peer = world.connected(false).await;
    peer.settle().await;
    peer.publish("ask/life", "42?", QoS::AtLeastOnce, 1).await;
    assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    let broken = Some(ConnectionState::Failed(
        "request/reply needs MQTT 5, but the broker connection uses MQTT 3.1.1".into(),
    ));
    for route in ["ask", "devices"] {
        assert_eq!(world.fabric.state_of(route), broken, "{route}");
    }
    assert_eq!(probe.seen(), 0);
    world.stop().await;
}
