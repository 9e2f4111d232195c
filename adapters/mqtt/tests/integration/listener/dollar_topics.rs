//! Topics that start with `$`, which an ACL rule has to name.

use weida_engine::{MemoryRouteTable, Outcome};
use weida_mqtt::codec::{QoS, ReasonCode};

use crate::listener::common::{
    Client, ConnectOptions, Disk, TestServer, allow, config, push_route,
};
use weida_mqtt::testing::message;

#[tokio::test]
async fn named_topic_reaches_routes_and_subscribers_and_is_retained() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.acl = vec![allow("anonymous", &["$aws/#"], &["$aws/#"])];
    let mut with_route = config.clone();
    with_route.ingress = vec![push_route("in", "$aws/things/#")];
    let disk = Disk::new();
    let mut server = TestServer::with_disk_and_routes(with_route, &disk, route_table).await;
    let mut reader = server.client("reader").await;
    reader.subscribe("$aws/#", QoS::AtMostOnce).await;
    let options = ConnectOptions::v4("pump").will("$aws/gone", "pump", None);
    let mut device = Client::connect(server.addr, options).await;
    let mut shadow = message("$aws/things/pump", b"{}", QoS::AtLeastOnce);
    shadow.retain = true;
    device.publish_with(shadow).await;
    device.puback().await;
    assert_eq!(probe.seen(), 1);
    drop(device);
    for topic in ["$aws/things/pump", "$aws/gone"] {
        assert_eq!(reader.next_message().await.topic.as_str(), topic);
    }
    server.kill().await;
    let server = TestServer::with_disk(config, &disk).await;
    let mut reader = server.client("reader").await;
    reader.subscribe("$aws/#", QoS::AtMostOnce).await;
    assert_eq!(
        reader.next_message().await.topic.as_str(),
        "$aws/things/pump"
    );
}

#[tokio::test]
async fn denied_topic_does_not_disconnect_a_v311_client() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["#"], &["$a/#", "$reply/#"])];
    let server = TestServer::with_config(config).await;
    let options = ConnectOptions::v4("c").will("$a/will", "", None);
    let mut client = Client::connect(server.addr, options).await;
    client.subscribe("$a/#", QoS::AtMostOnce).await;
    client.subscribe("$reply/#", QoS::AtMostOnce).await;
    for topic in ["$a/b", "$reply/x"] {
        client.publish_acked(topic, b"").await;
        let id = client.publish(topic, b"", QoS::ExactlyOnce).await.unwrap();
        client.pubrec().await;
        client.release(id).await;
    }
    assert_eq!(server.metrics.refused_total(), 4);
}

#[tokio::test]
async fn topics_of_the_gateway_cannot_be_granted() {
    let mut config = config();
    config.acl = vec![allow("anonymous", &["$SYS/#", "$reply/#"], &[])];
    let server = TestServer::with_config(config).await;
    let mut client = server.client("c").await;
    for (topic, code) in [
        ("$SYS/site/load", ReasonCode::NoMatchingSubscribers),
        ("$SYS/gateway/uptime", ReasonCode::NotAuthorized),
        ("$reply/x", ReasonCode::NotAuthorized),
    ] {
        assert_eq!(client.publish_acked(topic, b"").await, code, "{topic}");
    }
}
