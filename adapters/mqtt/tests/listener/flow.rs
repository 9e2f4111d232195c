//! Credit, aliases and last words over a socket. [mqtt 5.6] [mqtt 8.1]

use std::num::NonZeroU16;

use weida_bridge::MemoryFabric;
use weida_mqtt::codec::{Packet, QoS, ReasonCode, TopicName};
use weida_mqtt::config::SessionExpiry;
use weida_mqtt::metrics::PublishResult;

use crate::common::client::message;
use crate::common::{Client, Options, World, config, eventually};

const EVERY_QOS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];

/// A client that goes on writing after its last credit still reads why it is closed: the socket is drained, not reset.
#[tokio::test]
async fn mqtt_8_1_0x93_is_readable_behind_everything_else() {
    let world = World::local().await;
    let mut client = world.client("c").await;
    for _ in 0..2000 {
        client.publish("x", &[0; 64], QoS::ExactlyOnce).await;
    }
    let reason = client.closed().await;
    assert_eq!(reason, Some(ReasonCode::ReceiveMaximumExceeded));
}

/// 3.1.1 has no Receive Maximum: a client may send what it has and release it later.
#[tokio::test]
async fn mqtt_4_5_a_v4_client_has_as_many_exchanges_as_identifiers() {
    const MESSAGES: u16 = 3000;
    let world = World::local().await;
    let mut reader = world.client("reader").await;
    reader.subscribe("x", QoS::AtMostOnce).await;
    let mut client = world.client_v4("c").await;
    let mut sent = Vec::new();
    for _ in 0..MESSAGES {
        sent.push(client.publish("x", b"", QoS::ExactlyOnce).await.unwrap());
    }
    for id in &sent {
        assert_eq!(client.pubrec().await.0, *id);
    }
    for id in sent {
        client.release(id).await;
    }
    let taken = || {
        world
            .metrics
            .published_in(QoS::ExactlyOnce, PublishResult::Ok)
    };
    eventually("each message is counted once", || {
        taken().get() == u64::from(MESSAGES)
    })
    .await;
    for _ in 0..MESSAGES {
        reader.message().await;
    }
}

/// The first message teaches the number, whatever its QoS; the next ones use it; a further topic takes it over.
#[tokio::test]
async fn mqtt_5_6_aliases_toward_a_client_hold_at_every_qos() {
    let world = World::local().await;
    let mut source = world.client("source").await;
    for first in 0..3 {
        let id = format!("reader-{first}");
        let mut reader = Client::connect(world.addr, Options::v5(&id).aliases(1)).await;
        reader.subscribe("long/#", QoS::ExactlyOnce).await;
        for (at, topic) in ["long/a", "long/a", "long/a", "long/b", "long/a"]
            .iter()
            .enumerate()
        {
            let qos = EVERY_QOS[(first + at) % 3];
            source.publish(topic, b"", qos).await;
            let got = reader.message().await;
            assert_eq!(got.properties.topic_alias, NonZeroU16::new(1));
            let known = at == 1 || at == 2;
            assert_eq!(
                got.topic.as_str(),
                if known { "" } else { topic },
                "{qos:?}"
            );
            assert_eq!(got.qos, qos);
            match qos {
                QoS::AtMostOnce => {}
                QoS::AtLeastOnce => drop(source.puback().await),
                QoS::ExactlyOnce => {
                    let (id, _) = source.pubrec().await;
                    source.release(id).await;
                }
            }
        }
    }
}

/// What a client taught dies with its connection.
#[tokio::test]
async fn mqtt_5_6_a_new_connection_knows_no_alias() {
    let world = World::local().await;
    let mut taught = message("x", b"", QoS::AtLeastOnce);
    taught.properties.topic_alias = NonZeroU16::new(1);
    let mut used = taught.clone();
    used.topic = TopicName::default();
    let mut client = world.client("c").await;
    for publish in [taught, used.clone()] {
        client.publish_with(publish).await;
        client.puback().await;
    }
    drop(client);
    let mut client = world.client("c").await;
    client.publish_with(used).await;
    assert_eq!(client.closed().await, Some(ReasonCode::ProtocolError));
}

/// A grant with `ordered`: the next message goes out when the last one is finished, so that a cut connection changes no order.
/// [mqtt 4.6]
#[tokio::test]
async fn mqtt_4_6_ordered_means_one_at_a_time() {
    let mut config = config();
    config.grants[0].ordered = true;
    config.listeners[0].options.anonymous_sessions = true;
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    let world = World::start(config, MemoryFabric::new()).await;
    let options = || Options::v5("r").not_clean().expiry(60);
    let mut reader = Client::connect(world.addr, options()).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = world.client("p").await;
    for payload in [b"1", b"2", b"3"] {
        client.publish_acked("x", payload).await;
    }
    let first = reader.message().await;
    reader.send(&Packet::Pingreq).await;
    assert_eq!(reader.next().await, Some(Packet::Pingresp), "one in flight");
    reader.acknowledge(&first).await;
    assert_eq!(&reader.message().await.payload[..], b"2");
    drop(reader);
    let mut reader = Client::connect(world.addr, options()).await;
    for payload in [b"2", b"3"] {
        let got = reader.message().await;
        assert_eq!(&got.payload[..], payload);
        reader.acknowledge(&got).await;
    }
}
