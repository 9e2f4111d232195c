//! Tests of persistent sessions from the client's point of view.

use std::collections::HashSet;
use std::time::Duration;

use weida_engine::config::{Count, Parsed};
use weida_engine::{MemoryRouteTable, Outcome};
use weida_mqtt::codec::{Ack, Disconnect, Packet, PacketId, Publish, QoS, ReasonCode, Version};
use weida_mqtt::config::{QueueFull, SessionExpiry};
use weida_testkit::wait_for;

use crate::listener::common::{
    Client, ConnectOptions, HOUR, TestServer, password_config, persistent_config,
    persistent_options, push_route,
};
use weida_mqtt::testing::message;

/// Drops the connection and waits until the session is offline.
async fn drop_connection(server: &TestServer, client: Client) {
    let offline = server.metrics.sessions_offline.get();
    drop(client);
    wait_for("the session is offline", || {
        server.metrics.sessions_offline.get() > offline
    })
    .await;
}

/// Receives a message and acknowledges it according to its QoS.
async fn receive(client: &mut Client) -> Publish {
    let publish = client.next_message().await;
    complete(client, &publish).await;
    publish
}

async fn complete(client: &mut Client, publish: &Publish) {
    let Some(id) = publish.packet_id else { return };
    if publish.qos == QoS::AtLeastOnce {
        return client.acknowledge(publish).await;
    }
    client
        .send(&Packet::PubRec(Ack::new(id, ReasonCode::Success)))
        .await;
    let released = Packet::PubRel(Ack::new(id, ReasonCode::Success));
    assert_eq!(client.next().await, Some(released));
    client
        .send(&Packet::PubComp(Ack::new(id, ReasonCode::Success)))
        .await;
}

/// Publishes a message and completes its QoS exchange.
async fn publish_and_complete(client: &mut Client, topic: &str, payload: &str, qos: QoS) {
    let id = client.publish(topic, payload.as_bytes(), qos).await;
    match qos {
        QoS::AtMostOnce => {}
        QoS::AtLeastOnce => drop(client.puback().await),
        QoS::ExactlyOnce => {
            client.pubrec().await;
            client.release(id.unwrap()).await;
        }
    }
}

#[tokio::test]
async fn messages_are_queued_for_an_offline_client() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut options = ConnectOptions::v4("reader");
    options.connect.clean_start = false;
    let mut reader = Client::connect(server.addr, options.clone()).await;
    assert!(!reader.session_present());
    reader.subscribe("x", QoS::AtLeastOnce).await;
    drop_connection(&server, reader).await;
    let mut client = server.client("p").await;
    for n in 0..100 {
        publish_and_complete(&mut client, "x", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let mut reader = Client::connect(server.addr, options).await;
    assert!(reader.session_present());
    for n in 0..100 {
        assert_eq!(
            &receive(&mut reader).await.payload[..],
            n.to_string().as_bytes()
        );
    }
}

#[tokio::test]
async fn a_session_survives_many_reconnects() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut client = server.client("p").await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    for n in 0..50 {
        drop_connection(&server, reader).await;
        publish_and_complete(&mut client, "x", &n.to_string(), QoS::ExactlyOnce).await;
        reader = Client::connect(server.addr, persistent_options("r")).await;
        assert!(reader.session_present());
        let received = receive(&mut reader).await;
        assert_eq!(
            (&received.payload[..], received.dup),
            (n.to_string().as_bytes(), false)
        );
    }
    reader.ping().await;
    assert_eq!(server.metrics.queue_messages.get(), 0);
}

#[tokio::test]
async fn clean_start_discards_a_persistent_session() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut old = Client::connect(server.addr, persistent_options("same")).await;
    old.subscribe("old", QoS::AtLeastOnce).await;
    drop_connection(&server, old).await;
    let mut new = Client::connect(server.addr, ConnectOptions::v4("same")).await;
    assert!(!new.session_present());
    new.subscribe("new", QoS::AtMostOnce).await;
    new.publish("old", b"", QoS::AtMostOnce).await;
    new.publish("new", b"here", QoS::AtMostOnce).await;
    assert_eq!(&new.next_message().await.payload[..], b"here");
    assert_eq!(server.metrics.sessions_offline.get(), 0);
}

/// In-flight messages are resent first, with DUP and their original identifiers.
#[tokio::test]
async fn a_resume_keeps_identifiers_and_order() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut reader =
        Client::connect(server.addr, persistent_options("r").receive_maximum(20)).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = server.client("p").await;
    for n in 0..120 {
        publish_and_complete(&mut client, "x", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let mut ids = Vec::new();
    for _ in 0..20 {
        ids.push(reader.next_message().await.packet_id);
    }
    drop_connection(&server, reader).await;
    for n in 120..220 {
        publish_and_complete(&mut client, "x", &n.to_string(), QoS::AtLeastOnce).await;
    }
    let mut reader =
        Client::connect(server.addr, persistent_options("r").receive_maximum(10)).await;
    let mut in_flight = HashSet::new();
    let mut waiting = std::collections::VecDeque::new();
    for n in 0..220 {
        let received = reader.next_message().await;
        assert_eq!(&received.payload[..], n.to_string().as_bytes());
        assert_eq!(received.dup, n < 20, "{n}");
        if let Some(id) = ids.get(n) {
            assert_eq!(received.packet_id, *id);
        }
        assert!(
            in_flight.insert(received.packet_id),
            "an identifier is in use: {n}"
        );
        assert!(in_flight.len() <= 10, "the new connection's window");
        waiting.push_back(received);
        if waiting.len() == 10 {
            let first = waiting.pop_front().unwrap();
            in_flight.remove(&first.packet_id);
            reader.acknowledge(&first).await;
        }
    }
    assert_eq!(server.metrics.retransmitted.get(), 20);
}

#[tokio::test]
async fn qos2_exchanges_resume_after_a_reconnect() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    let mut publish = message("x", b"1", QoS::ExactlyOnce);
    publish.packet_id = PacketId::new(5);
    client.publish_with(publish.clone()).await;
    client.pubrec().await;
    // The publisher lost PUBREC, the subscriber lost PUBREL.
    let packet_id = reader.next_message().await.packet_id.unwrap();
    let pubrec = Packet::PubRec(Ack::new(packet_id, ReasonCode::Success));
    reader.send(&pubrec).await;
    assert!(matches!(reader.next().await, Some(Packet::PubRel(_))));
    drop_connection(&server, client).await;
    drop_connection(&server, reader).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    publish.dup = true;
    client.publish_with(publish).await;
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    assert_eq!(
        client.release(PacketId::new(5).unwrap()).await,
        ReasonCode::Success
    );
    publish_and_complete(&mut client, "x", "2", QoS::ExactlyOnce).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    let pubrel = Packet::PubRel(Ack::new(packet_id, ReasonCode::Success));
    assert_eq!(reader.next().await, Some(pubrel), "before anything else");
    assert_eq!(&reader.next_message().await.payload[..], b"2");
}

#[tokio::test]
async fn pubrel_is_accepted_after_a_reconnect() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut reader = server.client("r").await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    let id = client.publish("x", b"1", QoS::ExactlyOnce).await.unwrap();
    client.pubrec().await;
    drop_connection(&server, client).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    assert_eq!(client.release(id).await, ReasonCode::Success);
    let received = reader.next_message().await;
    assert_eq!(
        (received.qos, &received.payload[..]),
        (QoS::ExactlyOnce, &b"1"[..])
    );
}

#[tokio::test]
async fn a_clamped_expiry_is_announced() {
    let server = TestServer::with_config(persistent_config()).await;
    for (requested, expected) in [
        (HOUR, None),
        (60, None),
        (HOUR + 1, Some(HOUR)),
        (u32::MAX, Some(HOUR)),
    ] {
        let client = Client::connect(server.addr, ConnectOptions::v5("c").expiry(requested)).await;
        let connack = client.connack.unwrap();
        assert_eq!(
            connack.properties.session_expiry_secs, expected,
            "{requested}"
        );
    }
    let mut config = persistent_config();
    config.listeners[0].options.anonymous_sessions = Some(false);
    let server = TestServer::with_config(config).await;
    let client = Client::connect(server.addr, ConnectOptions::v5("c").expiry(60)).await;
    let connack = client.connack.unwrap();
    assert_eq!(connack.properties.session_expiry_secs, Some(0));
}

#[tokio::test]
async fn disconnect_changes_the_expiry() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut client = Client::connect(server.addr, persistent_options("c")).await;
    let mut disconnect = Disconnect::new(ReasonCode::Success);
    disconnect.properties.session_expiry_secs = Some(0);
    client.send(&Packet::Disconnect(disconnect.clone())).await;
    client.wait_closed().await;
    let mut client = Client::connect(server.addr, persistent_options("c")).await;
    assert!(!client.session_present(), "the session ended");
    client.disconnect(ReasonCode::Success).await;
    client.wait_closed().await;
    let client = Client::connect(server.addr, persistent_options("c")).await;
    assert!(client.session_present(), "the expiry from CONNECT applies");
    let mut other = Client::connect(server.addr, ConnectOptions::v5("other")).await;
    disconnect.properties.session_expiry_secs = Some(5);
    other.send(&Packet::Disconnect(disconnect)).await;
    assert_eq!(other.wait_closed().await, Some(ReasonCode::ProtocolError));
}

#[tokio::test]
async fn takeover_keeps_in_flight_messages_across_versions() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut old = Client::connect(server.addr, persistent_options("r")).await;
    old.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = server.client("p").await;
    publish_and_complete(&mut client, "x", "1", QoS::AtLeastOnce).await;
    let first = old.next_message().await;
    let mut options = ConnectOptions::v4("r");
    options.connect.clean_start = false;
    let mut new = Client::connect(server.addr, options).await;
    assert!(new.session_present());
    assert_eq!(old.wait_closed().await, Some(ReasonCode::SessionTakenOver));
    let resent = receive(&mut new).await;
    assert_eq!((resent.packet_id, resent.dup), (first.packet_id, true));
    publish_and_complete(&mut client, "x", "2", QoS::AtLeastOnce).await;
    assert_eq!(&receive(&mut new).await.payload[..], b"2");
}

#[tokio::test]
async fn receive_maximum_limits_qos2_messages_in_flight() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut reader =
        Client::connect(server.addr, persistent_options("r").receive_maximum(10)).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = server.client("p").await;
    for _ in 0..30 {
        publish_and_complete(&mut client, "x", "", QoS::ExactlyOnce).await;
    }
    for _ in 0..10 {
        reader.next_message().await;
    }
    reader.send(&Packet::Pingreq).await;
    assert_eq!(
        reader.next().await,
        Some(Packet::Pingresp),
        "the window is full"
    );
}

#[tokio::test]
async fn long_qos2_queue_is_delivered_once_and_in_order() {
    const COUNT: usize = 10_000;
    let mut config = persistent_config();
    config.listeners[0].options.mqtt.queue_messages = Some(Count::new(COUNT as u64));
    let server = TestServer::with_config(config).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    drop_connection(&server, reader).await;
    let mut client = server.client("p").await;
    let mut sent = 0;
    while sent < COUNT {
        let mut ids = Vec::new();
        for _ in 0..50 {
            let payload = sent.to_string();
            ids.push(
                client
                    .publish("x", payload.as_bytes(), QoS::ExactlyOnce)
                    .await,
            );
            sent += 1;
        }
        for _ in 0..50 {
            client.pubrec().await;
        }
        for id in ids {
            client.release(id.unwrap()).await;
        }
    }
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    let mut next = 0;
    while next < COUNT {
        match reader.next().await {
            Some(Packet::Publish(publish)) => {
                assert_eq!(&publish.payload[..], next.to_string().as_bytes());
                next += 1;
                let id = publish.packet_id.unwrap();
                reader
                    .send(&Packet::PubRec(Ack::new(id, ReasonCode::Success)))
                    .await;
            }
            Some(Packet::PubRel(ack)) => {
                let done = Ack::new(ack.packet_id, ReasonCode::Success);
                reader.send(&Packet::PubComp(done)).await;
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn end_session_policy_ends_an_offline_session() {
    let mut config = persistent_config();
    config.listeners[0].options.mqtt.queue_full = QueueFull::EndSession;
    config.listeners[0].options.mqtt.queue_messages = Some(Count::new(3));
    let server = TestServer::with_config(config).await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    drop_connection(&server, reader).await;
    let mut client = server.client("p").await;
    for _ in 0..4 {
        publish_and_complete(&mut client, "x", "", QoS::AtLeastOnce).await;
    }
    server.wait_offline(0).await;
    assert_eq!(server.metrics.queue_dropped(QueueFull::EndSession).get(), 1);
    let reader = Client::connect(server.addr, persistent_options("r")).await;
    assert!(!reader.session_present());
}

#[tokio::test]
async fn block_policy_delays_puback_and_pubrec() {
    let mut config = persistent_config();
    let listener = &mut config.listeners[0];
    listener.options.mqtt.queue_full = QueueFull::Block;
    listener.options.mqtt.queue_messages = Some(Count::new(2));
    listener.options.mqtt.queue_block_for = vec![Parsed("anonymous".parse().unwrap())];
    let server = TestServer::with_config(config).await;
    let mut reader = Client::connect(server.addr, persistent_options("r").receive_maximum(1)).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = server.client("p").await;
    for _ in 0..2 {
        publish_and_complete(&mut client, "x", "", QoS::AtLeastOnce).await;
    }
    for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
        client.publish("x", b"waits", qos).await;
    }
    client.send(&Packet::Pingreq).await;
    assert_eq!(client.next().await, Some(Packet::Pingresp));
    receive(&mut reader).await;
    assert_eq!(client.puback().await.1, ReasonCode::Success);
    receive(&mut reader).await;
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    assert_eq!(&receive(&mut reader).await.payload[..], b"waits");
    assert_eq!(&receive(&mut reader).await.payload[..], b"waits");
    assert_eq!(server.metrics.queue_dropped(QueueFull::Block).get(), 0);
}

#[tokio::test]
async fn unsuback_bypasses_a_full_queue() {
    let mut config = persistent_config();
    config.listeners[0].options.mqtt.queue_messages = Some(Count::new(5));
    let server = TestServer::with_config(config).await;
    let mut reader = Client::connect(server.addr, persistent_options("r").receive_maximum(1)).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    let mut client = server.client("p").await;
    for _ in 0..10 {
        publish_and_complete(&mut client, "x", "", QoS::AtLeastOnce).await;
    }
    reader.next_message().await;
    let unsuback = reader.unsubscribe(&["x", "never"]).await;
    let codes = [ReasonCode::Success, ReasonCode::NoSubscriptionExisted];
    assert_eq!(unsuback.codes, codes);
    assert_eq!(server.metrics.queue_dropped(QueueFull::DropNewest).get(), 5);
}

#[tokio::test]
async fn other_principal_cannot_use_the_client_id_of_an_offline_session() {
    let mut config = password_config();
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    let server = TestServer::with_config(config).await;
    let mut owner =
        Client::connect(server.addr, persistent_options("id").login("ann", "ann")).await;
    owner.subscribe("mine", QoS::AtLeastOnce).await;
    drop_connection(&server, owner).await;
    for version in [Version::V311, Version::V5] {
        for clean in [true, false] {
            let mut options = ConnectOptions::new(version, "id").login("bob", "bob");
            options.connect.clean_start = clean;
            let other = Client::try_connect(server.addr, options).await;
            let refused = Some(ReasonCode::ClientIdentifierNotValid);
            assert_eq!(other.connack_reason(), refused);
        }
    }
    let mut bob = Client::connect(server.addr, ConnectOptions::v5("bob").login("bob", "bob")).await;
    publish_and_complete(&mut bob, "mine", "for ann", QoS::AtLeastOnce).await;
    let mut owner =
        Client::connect(server.addr, persistent_options("id").login("ann", "ann")).await;
    assert!(owner.session_present());
    assert_eq!(&receive(&mut owner).await.payload[..], b"for ann");
}

#[tokio::test]
async fn qos2_duplicate_waits_for_the_pending_route_outcome() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut config = persistent_config();
    config.ingress = vec![push_route("in", "x")];
    let server = TestServer::start(config, route_table).await;
    let mut reader = server.client("r").await;
    reader.subscribe("x", QoS::AtMostOnce).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    let mut publish = message("x", b"1", QoS::ExactlyOnce);
    publish.packet_id = PacketId::new(9);
    client.publish_with(publish.clone()).await;
    reader.next_message().await;
    drop_connection(&server, client).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    publish.dup = true;
    client.publish_with(publish).await;
    client.ping().await;
    probe.release(1);
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    assert_eq!(probe.seen(), 1, "the route got it once");
    reader.assert_silent_for(Duration::from_millis(50)).await;
}

#[tokio::test]
async fn qos2_duplicate_is_routed_again_after_an_indeterminate_outcome() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.then(Outcome::Indeterminate);
    let mut config = persistent_config();
    config.ingress = vec![push_route("in", "x")];
    let server = TestServer::start(config, route_table).await;
    let mut reader = server.client("r").await;
    reader.subscribe("x", QoS::AtMostOnce).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    let mut publish = message("x", b"1", QoS::ExactlyOnce);
    publish.packet_id = PacketId::new(9);
    client.publish_with(publish.clone()).await;
    client.ping().await;
    drop_connection(&server, client).await;
    let mut client = Client::connect(server.addr, persistent_options("p")).await;
    publish.dup = true;
    client.publish_with(publish).await;
    assert_eq!(client.pubrec().await.1, ReasonCode::Success);
    assert_eq!(probe.seen(), 2);
    reader.next_message().await;
    reader.assert_silent_for(Duration::from_millis(50)).await;
}

#[tokio::test]
async fn v311_takeover_publishes_the_will() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut watcher = server.client("watcher").await;
    watcher.subscribe("will", QoS::AtLeastOnce).await;
    for clean in [true, false] {
        let mut options = ConnectOptions::v4("same").will("will", "gone", None);
        options.connect.clean_start = clean;
        let mut old = Client::connect(server.addr, options.clone()).await;
        let new = Client::connect(server.addr, options).await;
        assert_eq!(new.session_present(), !clean);
        assert_eq!(old.wait_closed().await, None);
        assert_eq!(&receive(&mut watcher).await.payload[..], b"gone");
        drop(new);
        assert_eq!(&receive(&mut watcher).await.payload[..], b"gone");
    }
}

#[tokio::test]
async fn resumed_session_gets_no_retained_replay() {
    let server = TestServer::with_config(persistent_config()).await;
    let mut client = server.client("p").await;
    let mut publish = message("x", b"1", QoS::AtLeastOnce);
    publish.retain = true;
    client.publish_with(publish).await;
    client.puback().await;
    let mut reader = Client::connect(server.addr, persistent_options("r")).await;
    reader.subscribe("x", QoS::AtLeastOnce).await;
    assert!(receive(&mut reader).await.retain);
    reader.ping().await;
    let mut takeover = Client::connect(server.addr, persistent_options("r")).await;
    takeover.send(&Packet::Pingreq).await;
    assert_eq!(takeover.next().await, Some(Packet::Pingresp));
    drop_connection(&server, takeover).await;
    let mut resumed = Client::connect(server.addr, persistent_options("r")).await;
    assert!(resumed.session_present());
    resumed.send(&Packet::Pingreq).await;
    assert_eq!(resumed.next().await, Some(Packet::Pingresp));
}
