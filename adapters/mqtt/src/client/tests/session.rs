//! Tests of version negotiation, client IDs, sessions, subscriptions and availability messages.

use weida_engine::Outcome;

use super::*;
use crate::codec::{Packet, QoS, ReasonCode, RetainHandling, Utf8Bytes, Version};

/// After a fallback, MQTT 3.1.1 is tried first for ten minutes.
#[tokio::test(start_paused = true)]
async fn falls_back_to_v311_and_remembers_it() {
    // A broker can reject MQTT 5 with a 5.0 CONNACK or with a 3.1.1 CONNACK.
    for case in 0..2 {
        let mut fixture = Fixture::start(broker(), MemoryRouteTable::new(), Vec::new(), Vec::new());
        let (_, mut peer) = fixture.next_dial().await;
        if case == 0 {
            peer.refuse(ReasonCode::UnsupportedProtocolVersion).await;
        } else {
            peer.expect_connect().await;
            peer.write_raw(&[0x20, 2, 0, 1]).await;
        }
        assert_eq!(peer.connect.as_ref().unwrap().version, Version::V5);
        drop(peer);
        let start = Instant::now();
        drop(fixture.accept_connection(false).await);
        assert_eq!(start.elapsed(), Duration::ZERO, "case {case}");
        let mut peer = fixture.accept_connection(false).await;
        assert_eq!(peer.connect.as_ref().unwrap().version, Version::V311);
        let quiet = timeout(Duration::from_secs(601), peer.next()).await;
        assert!(quiet.is_err());
        drop(peer);
        let (_, mut peer) = fixture.next_dial().await;
        assert_eq!(peer.expect_connect().await.version, Version::V5);
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn outage_behind_a_proxy_does_not_change_the_version() {
    let mut fixture = Fixture::start(broker(), MemoryRouteTable::new(), Vec::new(), Vec::new());
    drop(fixture.accept_connection(false).await);
    for _ in 0..10 {
        let (_, mut peer) = fixture.next_dial().await;
        assert_eq!(peer.expect_connect().await.version, Version::V5);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_fixed_version_is_never_changed() {
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V5;
    let mut fixture = Fixture::start(broker, MemoryRouteTable::new(), Vec::new(), Vec::new());
    for _ in 0..3 {
        let (_, mut peer) = fixture.next_dial().await;
        peer.refuse(ReasonCode::UnsupportedProtocolVersion).await;
        assert_eq!(peer.connect.as_ref().unwrap().version, Version::V5);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn session_is_persistent_only_if_a_route_needs_it() {
    for (qos, clean, expiry) in [(1, false, Some(u32::MAX)), (0, true, None)] {
        let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", qos));
        let connect = fixture.accept_connection(false).await.connect.unwrap();
        assert_eq!(connect.client_id.as_str(), "gw");
        assert_eq!(connect.clean_start, clean, "QoS {qos}");
        assert_eq!(connect.properties.session_expiry_secs, expiry);
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_session_is_resubscribed_and_counted() {
    let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", 1));
    let mut handling = Vec::new();
    for present in [false, true, false] {
        let mut peer = fixture.accept_connection(present).await;
        peer.expect_idle().await;
        let options = peer.subscribes[0].filters.iter().next().unwrap().options;
        assert!(!options.no_local && options.retain_as_published);
        handling.push(options.retain_handling);
    }
    use RetainHandling::{Send, SendIfNew};
    assert_eq!(handling, [Send, SendIfNew, Send]);
    assert_eq!(fixture.metrics.session_lost.get(), 1);
    fixture.stop().await;
}

/// The filter is retried after a minute.
#[tokio::test(start_paused = true)]
async fn rejected_filter_fails_only_its_route() {
    let route_table = MemoryRouteTable::new();
    let good = route_table.add_ingress("good", Outcome::Receipt);
    let bad = route_table.add_ingress("bad", Outcome::Receipt);
    let sources = vec![source("good", "g", 1), source("bad", "b", 1)];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let (_, mut peer) = fixture.next_dial().await;
    peer.accept(false).await;
    for code in [ReasonCode::GrantedQos1, ReasonCode::NotAuthorized] {
        let subscribe = peer.expect_subscribe().await;
        peer.suback(&subscribe, vec![code]).await;
    }
    peer.publish("g", "", QoS::AtLeastOnce, 1).await;
    assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    let reason = "the broker rejected the subscription: not authorized (filter \"b\")";
    assert_eq!(fixture.route_table.state_of("good"), CONNECTED);
    assert_eq!(
        fixture.route_table.state_of("bad"),
        Some(ConnectionState::Failed(weida_engine::Reason::advised(
            reason,
            weida_engine::remedy::GRANT_PERMISSION
        )))
    );
    let start = Instant::now();
    let packet = timeout(Duration::from_secs(61), peer.next()).await;
    assert!(
        packet.is_err(),
        "only pings and the retried SUBSCRIBE are expected"
    );
    assert!(start.elapsed() >= Duration::from_secs(60));
    assert_eq!(peer.subscribes.len(), 3);
    assert_eq!(fixture.route_table.state_of("bad"), CONNECTED);
    assert_eq!((good.seen(), bad.seen()), (1, 0));
    fixture.stop().await;
}

/// Two routes with filters that overlap get each message once, whether the broker sends one copy or
/// two.
#[tokio::test(start_paused = true)]
async fn overlapping_routes_get_one_copy_each() {
    let route_table = MemoryRouteTable::new();
    let wide = route_table.add_ingress("wide", Outcome::Receipt);
    let narrow = route_table.add_ingress("narrow", Outcome::Receipt);
    let sources = vec![source("wide", "a/#", 1), source("narrow", "a/b", 1)];
    let mut fixture = Fixture::start(broker(), route_table, sources, Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    let ids: Vec<_> = peer
        .subscribes
        .iter()
        .map(|subscribe| subscribe.properties.subscription_id.unwrap())
        .collect();
    assert_eq!(ids.len(), 2);
    // Mosquitto sends one copy per subscription. Other brokers send one copy with all identifiers.
    for (packet_id, copy) in [(1, &ids[..1]), (2, &ids[1..]), (3, &ids[..])] {
        let mut publish = peer::publish("a/b", "", QoS::AtLeastOnce, packet_id);
        publish.properties.subscription_ids = copy.iter().copied().collect();
        peer.write(&Packet::Publish(publish)).await;
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
    }
    assert_eq!((wide.seen(), narrow.seen()), (2, 2));
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rejected_login_is_reported_and_retried_slowly() {
    let mut fixture = Fixture::start(broker(), MemoryRouteTable::new(), Vec::new(), Vec::new());
    let (_, mut peer) = fixture.next_dial().await;
    peer.refuse(ReasonCode::BadUserNameOrPassword).await;
    let start = Instant::now();
    tokio::time::sleep(Duration::from_millis(1)).await;
    let status = fixture.metrics.status.snapshot();
    let refused = (
        BrokerState::Broken,
        Some(
            "the broker rejected the login: bad user name or password: BadUserNameOrPassword (0x86)",
        ),
    );
    assert_eq!((status.state, status.reason.as_deref()), refused);
    assert_eq!(fixture.disconnects(DisconnectKind::Refused), 1);
    fixture.next_dial().await;
    assert_eq!(start.elapsed().as_secs(), 30);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_redirect_is_followed_when_allowed() {
    for allowed in [true, false] {
        let mut broker = broker();
        broker.options.mqtt.follow_redirect = allowed;
        let mut fixture = Fixture::start(broker, MemoryRouteTable::new(), Vec::new(), Vec::new());
        let (_, mut peer) = fixture.next_dial().await;
        peer.accept_with(|connack| {
            connack.reason = ReasonCode::ServerMoved;
            connack.properties.server_reference = Some(Utf8Bytes::from_static("other:99"));
        })
        .await;
        let (addr, _peer) = fixture.next_dial().await;
        let expected = if allowed {
            "mqtt://other:99"
        } else {
            "mqtt://broker:1883"
        };
        assert_eq!(addr.to_string(), expected);
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn availability_topic_reports_online_and_offline() {
    let mut broker = broker();
    broker.options.mqtt.availability = Some("gw/state".into());
    let mut fixture = Fixture::start(broker, MemoryRouteTable::new(), Vec::new(), Vec::new());
    let mut peer = fixture.accept_connection(false).await;
    let will = peer.connect.clone().unwrap().will.unwrap();
    assert_eq!((&will.payload[..], will.retain), (&b"offline"[..], true));
    let birth = peer.expect_publish().await;
    assert_eq!((&birth.payload[..], birth.retain), (&b"online"[..], true));
    fixture.stop.cancel();
    let last = peer.expect_publish().await;
    assert_eq!((&last.payload[..], last.retain), (&b"offline"[..], true));
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    drop(peer);
    fixture.stop().await;
}
