//! A broker goes on under another configuration. [gateway 7.4]

use weida_bridge::Outcome;

use super::super::renewal::Unchanged;
use super::peer::id;
use super::*;
use crate::codec::{Ack, Packet, QoS, ReasonCode};
use crate::config::Refused;

/// These routes are as they were, and so is the broker.
struct Same(&'static [&'static str]);

impl Unchanged for Same {
    fn broker(&self, _: &str) -> bool {
        true
    }

    fn route(&self, id: &RouteId) -> bool {
        self.0.contains(&id.as_str())
    }
}

fn next(sources: Vec<BrokerSource>, sinks: Vec<BrokerSink>) -> ConnectorConfig {
    ConnectorConfig {
        brokers: vec![broker()],
        sources,
        sinks,
        gateway_id: [9; 8],
        drain_timeout: Duration::from_secs(5),
    }
}

/// The session at the broker stays: filters that nobody wants are given up, new ones are asked for, and what was under way goes to the
/// route that has the name now.
#[tokio::test(start_paused = true)]
async fn gateway_7_4_routes_of_a_broker_change_between_two_connections() {
    let fabric = MemoryFabric::new();
    let first = fabric.add_ingress("one", Outcome::Receipt);
    first.stall();
    fabric.add_ingress("gone", Outcome::Receipt);
    let down = fabric.add_egress("down", 8);
    let sources = vec![source("one", "a/#", 1), source("gone", "x/#", 1)];
    let mut world = World::start(broker(), fabric.clone(), sources, vec![sink("down", 1)]);
    let mut peer = world.connected(false).await;
    peer.settle().await;
    // It waits in front of a route that takes nothing.
    peer.publish("a/1", "waits", QoS::AtLeastOnce, 7).await;
    peer.settle().await;
    let unfinished = down.push(envelope("v.1", "open"));
    let open = peer.expect_publish().await;

    let second = fabric.add_ingress("one", Outcome::Receipt);
    let third = fabric.add_ingress("two", Outcome::Receipt);
    let more = fabric.add_egress("more", 8);
    let config = next(
        vec![source("two", "b/#", 1), source("one", "a/#", 1)],
        vec![sink("down", 1), sink("more", 1)],
    );
    let renewal = world.renewer.prepare(&config, &fabric, &Same(&["down"]));
    renewal.unwrap().commit();
    // The connection waits for what is in flight, so that nothing is sent twice.
    peer.settle().await;
    peer.acknowledge(&open).await;
    assert_eq!(unfinished.await, Outcome::Receipt);
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    let mut peer = world.connected(true).await;
    let Some(Packet::Unsubscribe(unsubscribe)) = peer.next().await else {
        panic!("the former filter is not given up");
    };
    let filters: Vec<_> = unsubscribe.filters.iter().collect();
    assert_eq!(filters.len(), 1);
    assert_eq!(peer.subscribes.len(), 2, "subscribing comes first");
    // As the broker does with what was not acknowledged.
    peer.publish("a/1", "waits", QoS::AtLeastOnce, 7).await;
    peer.publish("b/1", "new", QoS::AtLeastOnce, 8).await;
    assert_eq!(second.next().await.payload, "waits");
    assert_eq!(third.next().await.payload, "new");
    for packet_id in [7, 8] {
        let puback = Packet::PubAck(Ack::new(id(packet_id), ReasonCode::Success));
        assert_eq!(peer.next().await, Some(puback));
    }
    assert_eq!(first.seen(), 0);
    for probe in [&down, &more] {
        let settled = probe.push(envelope("v.2", "shut"));
        let publish = peer.expect_publish().await;
        peer.puback(publish.packet_id.unwrap(), ReasonCode::Success)
            .await;
        assert_eq!(settled.await, Outcome::Receipt);
    }
    world.stop().await;
}

/// What belongs to our session at the broker is said once, and a reload that says nothing new disturbs nobody.
#[tokio::test(start_paused = true)]
async fn gateway_7_4_a_brokers_session_is_said_once() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("one", Outcome::Receipt);
    let sources = || vec![source("one", "a/#", 1)];
    let mut world = World::start(broker(), fabric.clone(), sources(), Vec::new());
    let mut peer = world.connected(false).await;
    peer.settle().await;
    let prepare = |config: &ConnectorConfig| {
        let renewal = world.renewer.prepare(config, &fabric, &Same(&["one"]));
        renewal.map_err(|error| error.refused)
    };
    prepare(&next(sources(), Vec::new())).unwrap().commit();
    peer.settle().await;
    let mut other = next(sources(), vec![]);
    other.brokers[0].client_id = ClientId::parse("other").unwrap();
    let Err(refused) = world
        .renewer
        .prepare(&other, &fabric, &Same(&[]))
        .map_err(|error| error.refused)
    else {
        panic!("another name is another session");
    };
    assert!(
        matches!(refused[..], [Refused::FixedBroker { .. }]),
        "{refused:?}"
    );
    let none = ConnectorConfig::default();
    assert!(prepare(&none).is_err());
    peer.settle().await;
    world.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_first_route_of_a_broker_starts_a_stored_session() {
    let store = Arc::new(MemoryStore::new(1 << 16, 1 << 24));
    let fabric = MemoryFabric::new();
    let mut world = World::start_on(&store, broker(), fabric.clone(), Vec::new(), Vec::new()).await;
    let mut peer = world.connected(false).await;
    peer.settle().await;
    assert!(peer.connect.as_ref().unwrap().clean_start);

    fabric.add_ingress("in", Outcome::Receipt);
    let config = next(vec![source("in", "a/#", 1)], Vec::new());
    let renewal = world.renewer.prepare(&config, &fabric, &Same(&[]));
    renewal.unwrap().commit();
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    let mut peer = world.connected(false).await;
    peer.hear_subscribe().await;
    assert!(!peer.connect.unwrap().clean_start);
    world.kill().await;
    let stored = Stored::load(store).await.unwrap().take_brokers();
    assert!(stored.has_filter("b", "gw", &config.sources[0].filter));
}
