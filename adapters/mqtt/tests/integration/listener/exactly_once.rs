//! Tests of QoS 2 exchanges in both directions.

use std::time::Duration;

use weida_engine::{MemoryRouteTable, Outcome};
use weida_mqtt::codec::{Ack, Packet, PacketId, QoS, ReasonCode};
use weida_testkit::wait_for;

use crate::listener::common::{Client, ConnectOptions, TestServer, allow, config, push_route};
use weida_mqtt::testing::message;

fn id(id: u16) -> PacketId {
    PacketId::new(id).unwrap()
}

#[tokio::test]
async fn duplicate_publish_is_delivered_once() {
    let server = TestServer::local().await;
    for options in [ConnectOptions::v5("p"), ConnectOptions::v4("p")] {
        let v5 = options.connect.version.is_v5();
        let mut reader = server.client("reader").await;
        reader.subscribe("x", QoS::AtMostOnce).await;
        let mut client = Client::connect(server.addr, options).await;
        let mut publish = message("x", b"one", QoS::ExactlyOnce);
        publish.packet_id = Some(id(7));
        for dup in [false, true, false] {
            publish.dup = dup;
            client.publish_with(publish.clone()).await;
            assert_eq!(client.pubrec().await, (id(7), ReasonCode::Success));
        }
        assert_eq!(client.release(id(7)).await, ReasonCode::Success);
        let unknown = if v5 {
            ReasonCode::PacketIdentifierNotFound
        } else {
            ReasonCode::Success
        };
        assert_eq!(
            client.release(id(7)).await,
            unknown,
            "an unknown PUBREL does not close the connection"
        );
        publish.payload = b"two"[..].into();
        client.publish_with(publish).await;
        client.pubrec().await;
        assert_eq!(&reader.next_message().await.payload[..], b"one");
        assert_eq!(&reader.next_message().await.payload[..], b"two");
    }
}

#[tokio::test]
async fn outgoing_qos2_holds_its_window_slot_until_pubcomp() {
    let server = TestServer::local().await;
    let mut reader = Client::connect(server.addr, ConnectOptions::v5("r").receive_maximum(1)).await;
    assert_eq!(
        reader.subscribe("x", QoS::ExactlyOnce).await,
        ReasonCode::GrantedQos2
    );
    let mut client = server.client("p").await;
    client.publish("x", b"1", QoS::ExactlyOnce).await;
    client.pubrec().await;
    client.publish("x", b"2", QoS::AtLeastOnce).await;
    let first = reader.next_message().await;
    let first_id = first.packet_id.unwrap();
    assert_eq!(first.qos, QoS::ExactlyOnce);
    for _ in 0..2 {
        reader
            .send(&Packet::PubRec(Ack::new(first_id, ReasonCode::Success)))
            .await;
        assert_eq!(
            reader.next().await,
            Some(Packet::PubRel(Ack::new(first_id, ReasonCode::Success)))
        );
    }
    reader.send(&Packet::Pingreq).await;
    assert_eq!(
        reader.next().await,
        Some(Packet::Pingresp),
        "the window is still full"
    );
    reader
        .send(&Packet::PubComp(Ack::new(first_id, ReasonCode::Success)))
        .await;
    let second = reader.next_message().await;
    assert_eq!(
        (&second.payload[..], second.qos),
        (&b"2"[..], QoS::AtLeastOnce)
    );
}

#[tokio::test]
async fn pubrec_with_an_error_frees_the_window() {
    let server = TestServer::local().await;
    let mut reader = Client::connect(server.addr, ConnectOptions::v5("r").receive_maximum(1)).await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = server.client("p").await;
    for payload in [b"1", b"2"] {
        client.publish("x", payload, QoS::ExactlyOnce).await;
        client.pubrec().await;
    }
    let first = reader.next_message().await.packet_id.unwrap();
    let rejection = Ack::new(first, ReasonCode::QuotaExceeded);
    reader.send(&Packet::PubRec(rejection)).await;
    assert_eq!(&reader.next_message().await.payload[..], b"2");
}

#[tokio::test]
async fn unreleased_identifiers_are_bounded() {
    let server = TestServer::local().await;
    let mut client = server.client("c").await;
    for _ in 0..64 {
        client.publish("x", b"", QoS::ExactlyOnce).await;
        let (_, reason) = client.pubrec().await;
        assert_eq!(reason, ReasonCode::NoMatchingSubscribers);
    }
    client.publish("x", b"", QoS::ExactlyOnce).await;
    assert_eq!(
        client.wait_closed().await,
        Some(ReasonCode::ReceiveMaximumExceeded)
    );
}

#[tokio::test]
async fn rejected_publish_frees_its_identifier() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["ok"], &["#"])];
    let server = TestServer::with_config(config).await;
    let mut client = server.client("c").await;
    let mut publish = message("secret", b"", QoS::ExactlyOnce);
    publish.packet_id = Some(id(1));
    client.publish_with(publish).await;
    assert_eq!(client.pubrec().await, (id(1), ReasonCode::NotAuthorized));
    let unknown = ReasonCode::PacketIdentifierNotFound;
    assert_eq!(client.release(id(1)).await, unknown);
    client.publish("ok", b"", QoS::ExactlyOnce).await;
    let (_, reason) = client.pubrec().await;
    assert_eq!(reason, ReasonCode::NoMatchingSubscribers);
}

#[tokio::test]
async fn message_is_forwarded_at_publish_not_at_pubrel() {
    let server = TestServer::local().await;
    let mut reader = server.client("reader").await;
    reader.subscribe("x", QoS::ExactlyOnce).await;
    let mut client = server.client("c").await;
    let mut publish = message("x", b"kept", QoS::ExactlyOnce);
    publish.retain = true;
    let sent = client.publish_with(publish).await.unwrap();
    assert_eq!(client.pubrec().await, (sent, ReasonCode::Success));
    drop(client);
    let mut client = server.client("c").await;
    client.release(sent).await;
    let received = reader.next_message().await;
    assert_eq!(
        (&received.payload[..], received.qos),
        (&b"kept"[..], QoS::ExactlyOnce)
    );
    let mut late = server.client("late").await;
    late.subscribe("x", QoS::ExactlyOnce).await;
    let received = late.next_message().await;
    assert_eq!((received.retain, received.qos), (true, QoS::ExactlyOnce));
    reader.assert_silent_for(Duration::from_millis(50)).await;
}

/// QoS 2 holds per hop only. A clean session that disconnects before PUBREC resends the message,
/// and the route gets it twice.
#[tokio::test]
async fn disconnect_before_pubrec_duplicates_the_message_on_the_route() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut config = config();
    config.ingress = vec![push_route("in", "x")];
    let server = TestServer::start(config, route_table).await;
    let mut publish = message("x", b"once", QoS::ExactlyOnce);
    publish.packet_id = Some(id(1));
    let mut client = server.client("c").await;
    client.publish_with(publish.clone()).await;
    assert_eq!(&probe.next().await.payload[..], b"once");
    drop(client);
    probe.release_all();
    let mut client = server.client("c").await;
    publish.dup = true;
    client.publish_with(publish).await;
    assert_eq!(client.pubrec().await, (id(1), ReasonCode::Success));
    assert_eq!(&probe.next().await.payload[..], b"once");
}

#[tokio::test]
async fn pubrec_waits_for_the_route() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let mut config = config();
    config.ingress = vec![push_route("in", "x")];
    let server = TestServer::start(config, route_table).await;
    let mut client = server.client("c").await;
    let sent = client.publish("x", b"", QoS::ExactlyOnce).await.unwrap();
    client.assert_silent_for(Duration::from_millis(50)).await;
    probe.release(1);
    assert_eq!(client.pubrec().await, (sent, ReasonCode::Success));
}

/// A session that ends with its connection takes its packet identifiers with it.
#[tokio::test]
async fn packet_identifiers_end_with_their_session() {
    let server = TestServer::local().await;
    let mut publish = message("x", b"old", QoS::ExactlyOnce);
    publish.packet_id = Some(id(1));
    let mut client = server.client("c").await;
    client.publish_with(publish).await;
    client.pubrec().await;
    drop(client);
    wait_for("the session ends", || server.metrics.sessions.get() == 0).await;
    let mut client = server.client("c").await;
    let code = client.release(id(1)).await;
    assert_eq!(code, ReasonCode::PacketIdentifierNotFound);
}
