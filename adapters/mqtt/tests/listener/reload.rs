//! Another configuration for a running adapter: who is connected stays, and what holds from then on. [gateway 7.4]

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use weida_bridge::config::Size;
use weida_bridge::{Component as _, MemoryFabric, Outcome};
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::config::{Bind, Config, SessionExpiry, TopicFilter};
use weida_testkit::free_address;

use crate::common::{
    Client, Disk, Options, World, allow, config, context, egress, envelope, eventually, listener,
    push,
};

const QUIET: Duration = Duration::from_millis(100);

/// Puts a configuration into force.
async fn renew(world: &World, config: &Config, fabric: &MemoryFabric) {
    let renewal = world.server.prepare(config, &fabric.context()).unwrap();
    renewal.apply().await;
}

/// Clients stay connected, their next publish takes the routes of now, and what a route has is answered though the route is gone.
#[tokio::test]
async fn gateway_7_4_routes_change_under_connected_clients() {
    let fabric = MemoryFabric::new();
    let (old, stays) = (
        fabric.add_ingress("old", Outcome::Receipt),
        fabric.add_ingress("stays", Outcome::Receipt),
    );
    let mut config = config();
    config.ingress = vec![push("old", "old/#"), push("stays", "stays/#")];
    let world = World::start(config.clone(), fabric).await;
    let mut client = world.client("c").await;
    old.hold();
    let held = client.publish("old/1", b"x", QoS::AtLeastOnce).await;
    assert_eq!(old.next().await.topic.as_str(), "old/1");

    let next = MemoryFabric::new();
    let new = next.add_ingress("new", Outcome::Receipt);
    let again = next.add_ingress("stays", Outcome::Receipt);
    let down = next.add_egress("down", 4);
    config.ingress = vec![push("stays", "stays/#"), push("new", "new/#")];
    config.egress = vec![egress("down", weida_bridge::AckOn::Sent)];
    renew(&world, &config, &next).await;

    old.release_all();
    assert_eq!(client.puback().await, (held.unwrap(), ReasonCode::Success));
    for (topic, code) in [
        ("old/2", ReasonCode::NoMatchingSubscribers),
        ("new/1", ReasonCode::Success),
        ("stays/1", ReasonCode::Success),
    ] {
        assert_eq!(client.publish_acked(topic, b"").await, code, "{topic}");
    }
    assert_eq!((old.seen(), stays.seen()), (1, 0));
    assert_eq!((new.seen(), again.seen()), (1, 1));
    // A route toward clients that is new is served too.
    client.subscribe("to/#", QoS::AtMostOnce).await;
    let settled = down.push(envelope("to.me", b"hi"));
    assert_eq!(client.message().await.topic.as_str(), "to/me");
    drop(settled);
    assert_eq!(world.stop().await.cut_connections, 0);
}

/// Rights hold from the moment of the reload: what is not granted any more is neither taken nor sent, and who has no grant at all
/// has to go.
#[tokio::test]
async fn gateway_7_4_grants_change_under_connected_clients() {
    let mut config = config();
    let world = World::start(config.clone(), MemoryFabric::new()).await;
    let (mut reader, mut writer) = (world.client("reader").await, world.client("writer").await);
    assert_eq!(
        reader.subscribe("#", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    config.grants = vec![allow("anonymous", &["a/#", "b/#"], &["a/#"])];
    renew(&world, &config, &MemoryFabric::new()).await;
    assert_eq!(
        writer.publish_acked("c/1", b"").await,
        ReasonCode::NotAuthorized
    );
    assert_eq!(
        writer.publish_acked("b/1", b"").await,
        ReasonCode::NoMatchingSubscribers
    );
    assert_eq!(writer.publish_acked("a/1", b"").await, ReasonCode::Success);
    let got = reader.message().await;
    assert_eq!(got.topic.as_str(), "a/1", "b/1 is no longer allowed");
    reader.acknowledge(&got).await;
    reader.silent_for(QUIET).await;
    config.grants = vec![allow("user:ann", &["#"], &["#"])];
    renew(&world, &config, &MemoryFabric::new()).await;
    assert_eq!(reader.closed().await, Some(ReasonCode::NotAuthorized));
    assert_eq!(writer.closed().await, Some(ReasonCode::NotAuthorized));
}

/// A listener keeps its socket when its address stays, another one is opened and one that is gone says goodbye. An address that
/// cannot be had changes nothing.
#[tokio::test]
async fn gateway_7_4_a_listener_whose_address_stays_keeps_its_socket() {
    let mut config = config();
    config
        .listeners
        .push(listener("second", &free_address().to_string()));
    let world = World::start(config.clone(), MemoryFabric::new()).await;
    let mut stays = world.client("stays").await;
    let mut goes = Client::connect(world.addrs[1], Options::v5("goes")).await;

    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    config.listeners[0].common.max_message_bytes = Some(Size::new(1024));
    config.listeners[1] = listener("third", &taken.local_addr().unwrap().to_string());
    let refused = world
        .server
        .prepare(&config, &MemoryFabric::new().context());
    assert_eq!(
        refused.unwrap_err().key.as_deref(),
        Some("listener.third.bind")
    );
    let large = [0; 1025];
    assert_eq!(
        stays.publish_acked("x", &large).await,
        ReasonCode::NoMatchingSubscribers,
        "the old configuration is still active"
    );
    goes.ping().await;

    config.listeners[1] = listener("third", "127.0.0.1:0");
    renew(&world, &config, &MemoryFabric::new()).await;
    assert_eq!(goes.closed().await, Some(ReasonCode::ServerShuttingDown));
    assert_eq!(
        stays.publish_acked("x", &large).await,
        ReasonCode::QuotaExceeded
    );
    let addrs = world.server.addresses();
    let names: Vec<_> = addrs.iter().map(|(name, _)| &**name).collect();
    assert_eq!(names, ["mqtt", "third"]);
    assert_eq!(addrs[0].1, Bind::Ip(world.addr));
    Client::connect(addrs[1].1.ip().unwrap(), Options::v5("new")).await;
    Client::connect(world.addr, Options::v5("another")).await;
    eventually("the old port is free", || {
        std::net::TcpListener::bind(world.addrs[1]).is_ok()
    })
    .await;
}

/// What sessions are built on is said once.
#[tokio::test]
async fn gateway_7_4_what_sessions_share_needs_a_restart() {
    let mut config = config();
    let world = World::start(config.clone(), MemoryFabric::new()).await;
    config.listeners[0].options.mqtt.group = "another".into();
    let refused = world
        .server
        .prepare(&config, &MemoryFabric::new().context());
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("mqtt.group"), "{text}");
}

#[tokio::test]
async fn a_route_takes_a_message_once_while_its_filters_change() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push("in", "plant/#")];
    let world = World::start(config.clone(), fabric.clone()).await;
    let mut client = world.client("c").await;
    for (filters, expected) in [(&["plant/#", "+/alarm"][..], 3), (&["+/alarm"], 5)] {
        let filters = filters.iter().map(|text| TopicFilter::parse(text).unwrap());
        config.ingress[0].filters = filters.collect();
        renew(&world, &config, &fabric).await;
        for topic in ["plant/alarm", "plant/temp", "yard/alarm", "yard/temp"] {
            client.publish_acked(topic, b"").await;
        }
        assert_eq!(probe.seen(), expected);
    }
}

#[tokio::test]
async fn listeners_that_are_added_again_have_their_stored_sessions() {
    let cx = context(Arc::new(MemoryFabric::new()), Some(Disk::new().run()));
    let mut config = config();
    config.listeners[0].options.anonymous_sessions = true;
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    for expected in [0, 1] {
        let world = World::serve(&config, &cx, None).await;
        assert_eq!(world.server.sessions().len(), expected);
        drop(Client::connect(world.addr, Options::v5("c").expiry(3600)).await);
        world.stop().await;
    }
}
