//! Who we are at the broker and what we ask of it. [mqtt 13: versions, identity, session, subscribe, options, will]

use weida_bridge::Outcome;

use super::super::dial::Tcp;
use super::*;
use crate::codec::{Packet, QoS, ReasonCode, RetainHandling, Utf8Bytes, Version};

/// 5.0 first; 3.1.1 at once when the broker does not speak it, and for ten minutes.
#[tokio::test(start_paused = true)]
async fn mqtt_13_1_the_version_is_found_and_remembered() {
    // Three ways to say "not 5.0": its own code, the words of 3.1.1, a close.
    for way in 0..3 {
        let mut world = World::start(broker(), MemoryFabric::new(), Vec::new(), Vec::new());
        let (_, mut peer) = world.dialled().await;
        match way {
            0 => peer.refuse(ReasonCode::UnsupportedProtocolVersion).await,
            1 => {
                peer.hear_connect().await;
                peer.raw(&[0x20, 2, 0, 1]).await;
            }
            _ => {
                // One close may be an outage.
                drop(peer);
                (_, peer) = world.dialled().await;
                peer.hear_connect().await;
            }
        }
        assert_eq!(peer.connect.as_ref().unwrap().version, Version::V5);
        drop(peer);
        let begun = Instant::now();
        drop(world.connected(false).await);
        assert_eq!(begun.elapsed(), Duration::ZERO, "case {way}");
        let mut peer = world.connected(false).await;
        assert_eq!(peer.connect.as_ref().unwrap().version, Version::V311);
        let quiet = timeout(Duration::from_secs(601), peer.next()).await;
        assert!(quiet.is_err());
        drop(peer);
        let (_, mut peer) = world.dialled().await;
        assert_eq!(peer.hear_connect().await.version, Version::V5);
        world.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn outage_behind_a_proxy_does_not_change_the_version() {
    let mut world = World::start(broker(), MemoryFabric::new(), Vec::new(), Vec::new());
    drop(world.connected(false).await);
    for _ in 0..10 {
        let (_, mut peer) = world.dialled().await;
        assert_eq!(peer.hear_connect().await.version, Version::V5);
    }
    world.stop().await;
}

#[tokio::test(start_paused = true)]
async fn mqtt_13_1_a_fixed_version_is_never_changed() {
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V5;
    let mut world = World::start(broker, MemoryFabric::new(), Vec::new(), Vec::new());
    for _ in 0..3 {
        let (_, mut peer) = world.dialled().await;
        peer.refuse(ReasonCode::UnsupportedProtocolVersion).await;
        assert_eq!(peer.connect.as_ref().unwrap().version, Version::V5);
    }
    world.stop().await;
}

/// Several connections share the routes, each under a name of its own.
#[tokio::test]
async fn mqtt_13_2_connections_share_the_routes_under_names_of_their_own() {
    let fabric = MemoryFabric::new();
    let mut sources = Vec::new();
    for name in ["one", "two", "three"] {
        fabric.add_ingress(name, Outcome::Receipt);
        sources.push(source(name, name, 1));
    }
    let mut broker = broker();
    broker.options.mqtt.connections = Count::new(2);
    let config = config(broker, sources, Vec::new());
    let (_, links) = MqttClient::with_links(&config, &fabric.context(), None, || Tcp).unwrap();
    let mut seen = Vec::new();
    for link in links {
        let filters = link.memory.subscriptions.filters();
        seen.push((link.client_id.as_str().to_owned(), filters.count()));
    }
    assert_eq!(seen, [("gw-1".to_owned(), 2), ("gw-2".to_owned(), 1)]);
}

/// The session is kept exactly when a route needs it.
#[tokio::test(start_paused = true)]
async fn mqtt_13_3_the_broker_keeps_our_session_when_a_route_needs_it() {
    for (qos, clean, expiry) in [(1, false, Some(3600)), (0, true, None)] {
        let fabric = MemoryFabric::new();
        fabric.add_ingress("in", Outcome::Receipt);
        let mut world = World::start(broker(), fabric, vec![source("in", "a", qos)], Vec::new());
        let connect = world.connected(false).await.connect.unwrap();
        assert_eq!(connect.client_id.as_str(), "gw");
        assert_eq!(connect.clean_start, clean, "QoS {qos}");
        assert_eq!(connect.properties.session_expiry_secs, expiry);
        world.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn mqtt_13_3_mqtt_13_10_a_lost_session_is_subscribed_anew_and_counted() {
    let fabric = MemoryFabric::new();
    fabric.add_ingress("in", Outcome::Receipt);
    let mut world = World::start(broker(), fabric, vec![source("in", "a", 1)], Vec::new());
    let mut handling = Vec::new();
    for present in [false, true, false] {
        let mut peer = world.connected(present).await;
        peer.settle().await;
        let options = peer.subscribes[0].filters.iter().next().unwrap().options;
        assert!(!options.no_local && options.retain_as_published);
        handling.push(options.retain_handling);
    }
    use RetainHandling::{Send, SendIfNew};
    assert_eq!(handling, [Send, SendIfNew, Send]);
    assert_eq!(world.metrics.session_lost.get(), 1);
    world.stop().await;
}

/// One refused filter breaks its route alone, and is asked for again after a minute.
#[tokio::test(start_paused = true)]
async fn mqtt_13_9_a_refused_filter_breaks_its_route_alone() {
    let fabric = MemoryFabric::new();
    let (good, bad) = (
        fabric.add_ingress("good", Outcome::Receipt),
        fabric.add_ingress("bad", Outcome::Receipt),
    );
    let sources = vec![source("good", "g", 1), source("bad", "b", 1)];
    let mut world = World::start(broker(), fabric, sources, Vec::new());
    let (_, mut peer) = world.dialled().await;
    peer.accept(false).await;
    for code in [ReasonCode::GrantedQos1, ReasonCode::NotAuthorized] {
        let subscribe = peer.hear_subscribe().await;
        peer.suback(&subscribe, vec![code]).await;
    }
    peer.publish("g", "", QoS::AtLeastOnce, 1).await;
    assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    let why = "the broker rejected the subscription: not authorized (filter \"b\")";
    assert_eq!(world.fabric.state_of("good"), CONNECTED);
    assert_eq!(
        world.fabric.state_of("bad"),
        Some(ConnectionState::Failed(why.into()))
    );
    let begun = Instant::now();
    let answered = timeout(Duration::from_secs(61), peer.next()).await;
    assert!(
        answered.is_err(),
        "only pings and the retried SUBSCRIBE are expected"
    );
    assert!(begun.elapsed() >= Duration::from_secs(60));
    assert_eq!(peer.subscribes.len(), 3);
    assert_eq!(world.fabric.state_of("bad"), CONNECTED);
    assert_eq!((good.seen(), bad.seen()), (1, 0));
    world.stop().await;
}

/// Two routes with filters that overlap get each message once, whether the broker sends one copy or two.
#[tokio::test(start_paused = true)]
async fn mqtt_13_9_overlapping_routes_get_one_copy_each() {
    let fabric = MemoryFabric::new();
    let wide = fabric.add_ingress("wide", Outcome::Receipt);
    let narrow = fabric.add_ingress("narrow", Outcome::Receipt);
    let sources = vec![source("wide", "a/#", 1), source("narrow", "a/b", 1)];
    let mut world = World::start(broker(), fabric, sources, Vec::new());
    let mut peer = world.connected(false).await;
    peer.settle().await;
    let ids: Vec<_> = peer
        .subscribes
        .iter()
        .map(|it| it.properties.subscription_id.unwrap())
        .collect();
    assert_eq!(ids.len(), 2);
    // Mosquitto's way, then everybody else's.
    for (packet_id, copy) in [(1, &ids[..1]), (2, &ids[1..]), (3, &ids[..])] {
        let mut publish = peer::publish("a/b", "", QoS::AtLeastOnce, packet_id);
        publish.properties.subscription_ids = copy.iter().copied().collect();
        peer.write(&Packet::Publish(publish)).await;
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    }
    assert_eq!((wide.seen(), narrow.seen()), (2, 2));
    world.stop().await;
}

/// A refused login is no outage: the state says so, and it is not tried every second.
#[tokio::test(start_paused = true)]
async fn mqtt_13_13_a_refused_login_is_broken_and_tried_slowly() {
    let mut world = World::start(broker(), MemoryFabric::new(), Vec::new(), Vec::new());
    let (_, mut peer) = world.dialled().await;
    peer.refuse(ReasonCode::BadUserNameOrPassword).await;
    let begun = Instant::now();
    tokio::time::sleep(Duration::from_millis(1)).await;
    let status = world.metrics.status.snapshot();
    let refused = (
        BrokerState::Broken,
        Some("the broker rejected the login: bad user name or password"),
    );
    assert_eq!((status.state, status.reason.as_deref()), refused);
    assert_eq!(world.disconnects(DisconnectKind::Refused), 1);
    world.dialled().await;
    assert_eq!(begun.elapsed().as_secs(), 30);
    world.stop().await;
}

/// A redirect is followed only where it is allowed.
#[tokio::test(start_paused = true)]
async fn mqtt_13_13_a_redirect_is_followed_when_allowed() {
    for allowed in [true, false] {
        let mut broker = broker();
        broker.options.mqtt.follow_redirect = allowed;
        let mut world = World::start(broker, MemoryFabric::new(), Vec::new(), Vec::new());
        let (_, mut peer) = world.dialled().await;
        peer.accept_with(|connack| {
            connack.reason = ReasonCode::ServerMoved;
            connack.properties.server_reference = Some(Utf8Bytes::from_static("other:99"));
        })
        .await;
        let (addr, _peer) = world.dialled().await;
        let expected = match allowed {
            true => "mqtt://other:99",
            false => "mqtt://broker:1883",
        };
        assert_eq!(addr.to_string(), expected);
        world.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn mqtt_13_16_the_broker_says_whether_we_are_there() {
    let mut broker = broker();
    broker.options.mqtt.availability = Some("gw/state".into());
    let mut world = World::start(broker, MemoryFabric::new(), Vec::new(), Vec::new());
    let mut peer = world.connected(false).await;
    let will = peer.connect.clone().unwrap().will.unwrap();
    assert_eq!((&will.payload[..], will.retain), (&b"offline"[..], true));
    let birth = peer.expect_publish().await;
    assert_eq!((&birth.payload[..], birth.retain), (&b"online"[..], true));
    world.stop.cancel();
    let last = peer.expect_publish().await;
    assert_eq!((&last.payload[..], last.retain), (&b"offline"[..], true));
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    drop(peer);
    world.stop().await;
}
