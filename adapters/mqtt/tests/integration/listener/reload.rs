//! Tests of reloading the configuration while clients are connected.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use weida_engine::adapter::RouteStats;
use weida_engine::config::Size;
use weida_engine::{
    Component as _, ComponentContext, MemoryRouteTable, Outcome, RouteId, RouteTable,
    RouteTableError, SinkHandle, SourceHandle,
};
use weida_mqtt::codec::{QoS, ReasonCode};
use weida_mqtt::config::{Bind, Config, SessionExpiry, TopicFilter};
use weida_testkit::{free_address, wait_for};

use crate::listener::common::{
    Client, ConnectOptions, Disk, TestServer, allow, config, context, egress, envelope, listener,
    push_route,
};

const QUIET_PERIOD: Duration = Duration::from_millis(100);

/// Applies a new configuration.
async fn reload(server: &TestServer, config: &Config, route_table: &MemoryRouteTable) {
    let prepared = server
        .handle
        .prepare(config, &route_table.context())
        .unwrap();
    prepared.apply().await;
}

/// A message in flight is still acknowledged after its route is removed.
#[tokio::test]
async fn routes_change_under_connected_clients() {
    let route_table = MemoryRouteTable::new();
    let old = route_table.add_ingress("old", Outcome::Receipt);
    let unchanged = route_table.add_ingress("stays", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("old", "old/#"), push_route("stays", "stays/#")];
    let server = TestServer::start(config.clone(), route_table).await;
    let mut client = server.client("c").await;
    old.hold();
    let pending_id = client.publish("old/1", b"x", QoS::AtLeastOnce).await;
    assert_eq!(old.next().await.topic.as_str(), "old/1");

    let next = MemoryRouteTable::new();
    let new = next.add_ingress("new", Outcome::Receipt);
    let reloaded = next.add_ingress("stays", Outcome::Receipt);
    let egress_probe = next.add_egress("down", 4);
    config.ingress = vec![push_route("stays", "stays/#"), push_route("new", "new/#")];
    config.egress = vec![egress("down", weida_engine::AckOn::Sent)];
    reload(&server, &config, &next).await;

    old.release_all();
    assert_eq!(
        client.puback().await,
        (pending_id.unwrap(), ReasonCode::Success)
    );
    for (topic, code) in [
        ("old/2", ReasonCode::NoMatchingSubscribers),
        ("new/1", ReasonCode::Success),
        ("stays/1", ReasonCode::Success),
    ] {
        assert_eq!(client.publish_acked(topic, b"").await, code, "{topic}");
    }
    assert_eq!((old.seen(), unchanged.seen()), (1, 0));
    assert_eq!((new.seen(), reloaded.seen()), (1, 1));
    // A new route to clients is also served.
    client.subscribe("to/#", QoS::AtMostOnce).await;
    let outcome = egress_probe.push(envelope("to.me", b"hi"));
    assert_eq!(client.next_message().await.topic.as_str(), "to/me");
    drop(outcome);
    assert_eq!(server.stop().await.aborted_connections, 0);
}

/// Revoked permissions apply immediately, and a client without any rule is disconnected.
#[tokio::test]
async fn acl_rules_change_under_connected_clients() {
    let mut config = config();
    let server = TestServer::with_config(config.clone()).await;
    let mut reader = server.client("reader").await;
    let mut writer = server.client("writer").await;
    assert_eq!(
        reader.subscribe("#", QoS::AtLeastOnce).await,
        ReasonCode::GrantedQos1
    );
    config.acl = vec![allow("anonymous", &["a/#", "b/#"], &["a/#"])];
    reload(&server, &config, &MemoryRouteTable::new()).await;
    assert_eq!(
        writer.publish_acked("c/1", b"").await,
        ReasonCode::NotAuthorized
    );
    assert_eq!(
        writer.publish_acked("b/1", b"").await,
        ReasonCode::NoMatchingSubscribers
    );
    assert_eq!(writer.publish_acked("a/1", b"").await, ReasonCode::Success);
    let received = reader.next_message().await;
    assert_eq!(received.topic.as_str(), "a/1", "b/1 is no longer allowed");
    reader.acknowledge(&received).await;
    reader.assert_silent_for(QUIET_PERIOD).await;
    config.acl = vec![allow("user:ann", &["#"], &["#"])];
    reload(&server, &config, &MemoryRouteTable::new()).await;
    assert_eq!(reader.wait_closed().await, Some(ReasonCode::NotAuthorized));
    assert_eq!(writer.wait_closed().await, Some(ReasonCode::NotAuthorized));
}

/// Also covers adding and removing listeners, and a bind failure, which changes nothing.
#[tokio::test]
async fn listener_with_an_unchanged_address_keeps_its_socket() {
    let mut config = config();
    config
        .listeners
        .push(listener("second", &free_address().to_string()));
    let server = TestServer::with_config(config.clone()).await;
    let mut unchanged = server.client("stays").await;
    let mut removed = Client::connect(server.addrs[1], ConnectOptions::v5("goes")).await;

    let occupied = TcpListener::bind("127.0.0.1:0").await.unwrap();
    config.listeners[0].common.max_message_bytes = Some(Size::new(1024));
    config.listeners[1] = listener("third", &occupied.local_addr().unwrap().to_string());
    let result = server
        .handle
        .prepare(&config, &MemoryRouteTable::new().context());
    assert_eq!(
        result.unwrap_err().key.as_deref(),
        Some("listener.third.bind")
    );
    let large = [0; 1025];
    assert_eq!(
        unchanged.publish_acked("x", &large).await,
        ReasonCode::NoMatchingSubscribers,
        "the old configuration is still active"
    );
    removed.ping().await;

    config.listeners[1] = listener("third", "127.0.0.1:0");
    reload(&server, &config, &MemoryRouteTable::new()).await;
    assert_eq!(
        removed.wait_closed().await,
        Some(ReasonCode::ServerShuttingDown)
    );
    assert_eq!(
        unchanged.publish_acked("x", &large).await,
        ReasonCode::QuotaExceeded
    );
    let addrs = server.handle.addresses();
    let names: Vec<_> = addrs.iter().map(|(name, _)| &**name).collect();
    assert_eq!(names, ["mqtt", "third"]);
    assert_eq!(addrs[0].1, Bind::Ip(server.addr));
    Client::connect(addrs[1].1.ip().unwrap(), ConnectOptions::v5("new")).await;
    Client::connect(server.addr, ConnectOptions::v5("another")).await;
    wait_for("the old port is free", || {
        std::net::TcpListener::bind(server.addrs[1]).is_ok()
    })
    .await;
}

#[tokio::test]
async fn changing_the_listener_group_needs_a_restart() {
    let mut config = config();
    let server = TestServer::with_config(config.clone()).await;
    config.listeners[0].options.mqtt.group = "another".into();
    let result = server
        .handle
        .prepare(&config, &MemoryRouteTable::new().context());
    let text = result.unwrap_err().to_string();
    assert!(text.contains("mqtt.group"), "{text}");
}

#[tokio::test]
async fn route_gets_each_message_once_while_its_filters_change() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config();
    config.ingress = vec![push_route("in", "plant/#")];
    let server = TestServer::start(config.clone(), route_table.clone()).await;
    let mut client = server.client("c").await;
    for (filters, expected) in [(&["plant/#", "+/alarm"][..], 3), (&["+/alarm"], 5)] {
        let filters = filters.iter().map(|text| TopicFilter::parse(text).unwrap());
        config.ingress[0].filters = filters.collect();
        reload(&server, &config, &route_table).await;
        for topic in ["plant/alarm", "plant/temp", "yard/alarm", "yard/temp"] {
            client.publish_acked(topic, b"").await;
        }
        assert_eq!(probe.seen(), expected);
    }
}

/// Gives names to the routes `x` and `y`. Their counters identify their engines.
#[derive(Debug)]
struct NamedRoutes {
    table: MemoryRouteTable,
    name_of_x: &'static str,
    stats: [Arc<RouteStats>; 2],
}

impl NamedRoutes {
    fn index(&self, route: &RouteId) -> usize {
        usize::from(route.as_str() != self.name_of_x)
    }
}

impl RouteTable for NamedRoutes {
    fn source(&self, route: &RouteId) -> Result<SourceHandle, RouteTableError> {
        self.table.source(&["x", "y"][self.index(route)].into())
    }

    fn sink(&self, _: &RouteId) -> Result<SinkHandle, RouteTableError> {
        Err(RouteTableError::UnknownRoute)
    }

    fn stats(&self, route: &RouteId) -> Arc<RouteStats> {
        Arc::clone(&self.stats[self.index(route)])
    }
}

#[tokio::test]
async fn backlog_stays_with_its_route_when_routes_swap_names() {
    let table = MemoryRouteTable::new();
    let stats = <[Arc<RouteStats>; 2]>::default();
    let [x, y] = ["x", "y"].map(|route| table.add_ingress(route, Outcome::Receipt));
    let named = |name_of_x| {
        Arc::new(NamedRoutes {
            table: table.clone(),
            name_of_x,
            stats: stats.clone(),
        })
    };
    let mut config = config();
    config.ingress = vec![push_route("a", "x/#"), push_route("b", "y/#")];
    let server = TestServer::with_route_table(config.clone(), named("a")).await;
    let mut client = server.client("c").await;
    table.route("x").set_paused(true);
    for topic in ["x/1", "x/2"] {
        client.publish(topic, b"", QoS::AtLeastOnce).await;
    }
    client.ping().await;

    config.ingress = vec![push_route("b", "x/#"), push_route("a", "y/#")];
    let cx = ComponentContext::new(named("b"));
    server.handle.prepare(&config, &cx).unwrap().apply().await;
    for topic in ["x/3", "x/4", "y/1"] {
        client.publish(topic, b"", QoS::AtLeastOnce).await;
    }
    assert_eq!(y.next().await.topic.as_str(), "y/1");
    table.route("x").set_paused(false);
    for topic in ["x/1", "x/2", "x/3", "x/4"] {
        assert_eq!(x.next().await.topic.as_str(), topic);
    }
}

#[tokio::test]
async fn recreated_server_restores_its_sessions() {
    let cx = context(Arc::new(MemoryRouteTable::new()), Some(Disk::new().open()));
    let mut config = config();
    config.listeners[0].options.anonymous_sessions = Some(true);
    config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
    for expected in [0, 1] {
        let server = TestServer::serve(&config, &cx, None).await;
        assert_eq!(server.handle.sessions().len(), expected);
        drop(Client::connect(server.addr, ConnectOptions::v5("c").expiry(3600)).await);
        server.stop().await;
    }
}
