//! Tests of the connect and disconnect events that routes can receive.

use std::time::Duration;

use serde_json::Value;
use weida_engine::adapter::memory::IngressProbe;
use weida_engine::{MemoryRouteTable, Outcome};
use weida_mqtt::codec::{QoS, ReasonCode};

use crate::listener::common::{Client, ConnectOptions, TestServer, allow, config, push_route};

/// Starts a server whose clients may use all of `$SYS`, with a route for events and one for `#`.
async fn start() -> (TestServer, IngressProbe, IngressProbe) {
    let table = MemoryRouteTable::new();
    let events = table.add_ingress("events", Outcome::Receipt);
    let all = table.add_ingress("all", Outcome::Receipt);
    let mut config = config();
    config.acl = vec![allow("anonymous", &["#", "$SYS/#"], &["#", "$SYS/#"])];
    config.ingress = vec![
        push_route("events", "$SYS/gateway/clients/#"),
        push_route("all", "#"),
    ];
    (TestServer::start(config, table).await, events, all)
}

#[tokio::test]
async fn events_keep_their_order_across_a_takeover() {
    let (server, events, all) = start().await;
    let _first = server.client("a/+").await;
    let mut second = server.client("a/+").await;
    second.disconnect(ReasonCode::Success).await;
    for (name, reason) in [
        ("connected", None),
        ("disconnected", Some("taken_over")),
        ("connected", None),
        ("disconnected", Some("client")),
    ] {
        let event = events.next().await;
        let topic = format!("$SYS/gateway/clients/a%2F%2B/{name}");
        assert_eq!(event.topic.as_str(), topic);
        assert_eq!(event.ordering_key.unwrap(), "a%2F%2B");
        let json: Value = serde_json::from_slice(&event.payload).unwrap();
        assert_eq!(json["event"], name);
        assert_eq!(json["client_id"], "a/+");
        assert_eq!(json["principal"], "anonymous");
        assert_eq!(json["reason"].as_str(), reason);
    }
    assert_eq!(all.seen(), 0);
}

#[tokio::test]
async fn clients_can_neither_forge_nor_read_events() {
    const TOPIC: &str = "$SYS/gateway/clients/victim/disconnected";
    let (server, events, _) = start().await;
    let mut spy = server.client("spy").await;
    spy.subscribe("$SYS/gateway/clients/#", QoS::AtMostOnce)
        .await;
    assert_eq!(
        spy.publish_acked(TOPIC, b"{}").await,
        ReasonCode::NotAuthorized
    );
    let forger = ConnectOptions::v5("forger").will(TOPIC, "{}", None);
    drop(Client::try_connect(server.addr, forger).await);
    let _other = server.client("other").await;
    spy.assert_silent_for(Duration::from_millis(100)).await;
    assert!(events.seen() >= 2);
    while let Some(event) = events.try_next() {
        assert_ne!(event.topic.as_str(), TOPIC);
    }
}

#[tokio::test]
async fn full_route_drops_events_and_does_not_delay_clients() {
    let (server, events, _) = start().await;
    events.stall();
    server.client("a").await.ping().await;
    assert_eq!(events.seen(), 0);
    assert!(events.route().counters().received >= 1);
}
