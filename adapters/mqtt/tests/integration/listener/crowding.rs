//! Strangers must not use up what a client needs.

use std::time::Duration;

use tokio::task::JoinSet;
use weida_engine::config::{Count, Size};
use weida_mqtt::codec::{QoS, ReasonCode, Version};
use weida_mqtt::config::{AuthMethod, Config, SessionExpiry};
use weida_mqtt::metrics::CloseCause;

use crate::listener::common::{
    Client, ConnectOptions, TestServer, advance_clock, allow, config, password_config,
    persistent_config, persistent_options,
};

const LARGEST_BYTES: usize = 1920 << 10;

/// Returns a configuration in which `ann` and anonymous clients may do everything, and `bob`
/// nothing.
fn mixed_config() -> Config {
    let mut config = password_config();
    let listener = &mut config.listeners[0];
    listener.common.auth.push(AuthMethod::Anonymous);
    listener.options.anonymous_sessions = Some(true);
    listener.options.session_expiry_max = Some(SessionExpiry::Never);
    config.acl = vec![
        allow("user:ann", &["#"], &["#"]),
        allow("anonymous", &["#"], &["#"]),
        allow("user:bob", &[], &[]),
    ];
    config
}

async fn log_in(server: &TestServer, id: &str, user: &str) -> Client {
    Client::try_connect(server.addr, persistent_options(id).login(user, user)).await
}

/// Returns an MQTT 5 PUBLISH to `t` at QoS 1, with identifier 1 and a payload of 400 KiB.
fn large_packet() -> Vec<u8> {
    let mut packet = vec![0x32, 0x86, 0x80, 0x19, 0, 1, b't', 0, 1, 0];
    packet.resize(packet.len() + (400 << 10), b'x');
    packet
}

#[tokio::test]
async fn anonymous_session_does_not_reserve_a_client_id() {
    for is_online in [true, false] {
        let server = TestServer::with_config(mixed_config()).await;
        let mut guest = Client::connect(server.addr, persistent_options("press")).await;
        guest.subscribe("planted", QoS::AtMostOnce).await;
        if !is_online {
            guest.disconnect(ReasonCode::Success).await;
            server.wait_offline(1).await;
        }
        let mut device = log_in(&server, "press", "ann").await;
        assert_eq!(device.connack_reason(), Some(ReasonCode::Success));
        assert!(!device.session_present());
        let again = Client::try_connect(server.addr, persistent_options("press")).await;
        let refused = Some(ReasonCode::ClientIdentifierNotValid);
        assert_eq!(again.connack_reason(), refused);
        let code = device.publish_acked("planted", b"").await;
        assert_eq!(code, ReasonCode::NoMatchingSubscribers);
    }
}

#[tokio::test]
async fn full_listener_evicts_clients_without_permission_and_then_anonymous_ones() {
    let mut config = mixed_config();
    config.listeners[0].common.max_sessions = Some(Count::new(2));
    config.limits.max_sessions = Count::new(2);
    config.limits.max_sessions_per_principal = Some(Count::new(3));
    let server = TestServer::with_config(config).await;
    let success = Some(ReasonCode::Success);
    let full = Some(ReasonCode::QuotaExceeded);
    let mut guest = Client::connect(server.addr, persistent_options("guest")).await;
    let mut idle = log_in(&server, "idle", "bob").await;
    assert_eq!(log_in(&server, "x", "bob").await.connack_reason(), full);

    let mut first = log_in(&server, "first", "ann").await;
    assert_eq!(first.connack_reason(), success);
    assert_eq!(idle.wait_closed().await, full);
    let other_guest = Client::try_connect(server.addr, ConnectOptions::v5("x")).await;
    assert_eq!(other_guest.connack_reason(), full);

    let second = log_in(&server, "second", "ann").await;
    assert_eq!(second.connack_reason(), success);
    assert_eq!(guest.wait_closed().await, full);
    assert_eq!(log_in(&server, "x", "ann").await.connack_reason(), full);
    first.ping().await;
}

#[tokio::test]
async fn stored_sessions_of_one_login_leave_room_at_each_listener_and_in_total() {
    let mut config = mixed_config();
    let mut small = config.listeners[0].clone();
    small.name = "small".into();
    small.common.max_sessions = Some(Count::new(4));
    config.listeners.push(small);
    config.limits.max_sessions = Count::new(12);
    let server = TestServer::with_config(config).await;
    let mut ids = 0..;
    for (listener, attempts, expected) in [(0, 5, 5), (1, 4, 3), (0, 4, 1)] {
        let mut accepted = 0;
        for id in ids.by_ref().take(attempts) {
            let options = persistent_options(&format!("c{id}")).login("ann", "ann");
            let mut client = Client::try_connect(server.addrs[listener], options).await;
            if client.connack_reason() == Some(ReasonCode::Success) {
                accepted += 1;
                client.disconnect(ReasonCode::Success).await;
            }
        }
        assert_eq!(accepted, expected, "listener {listener}");
    }
    assert!(log_in(&server, "c0", "ann").await.session_present());
    server.client("guest").await.ping().await;
}

#[tokio::test]
async fn connections_without_a_proxy_header_are_evicted() {
    let mut config = config();
    config.listeners[0].options.proxy_protocol.0 = vec!["127.0.0.1/32".parse().unwrap()];
    config.listeners[0].common.max_sessions = Some(Count::new(1));
    config.limits.max_handshakes = Count::new(4);
    let server = TestServer::with_config(config).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(Client::open(server.addr, Version::V5).await);
    }
    let mut client = Client::via_proxy(server.addr, ConnectOptions::v5("c")).await;
    client.ping().await;
    assert_eq!(silent[0].next().await, None, "closed");
}

#[tokio::test]
async fn large_packet_that_the_acl_denies_is_not_buffered() {
    let mut config = mixed_config();
    config.acl[0] = allow("user:ann", &["own"], &[]);
    config.limits.max_held_bytes = Size::new(200 << 10);
    let server = TestServer::with_config(config).await;
    let mut ann = log_in(&server, "ann", "ann").await;
    ann.send_raw(&large_packet()).await;
    assert_eq!(ann.puback().await.1, ReasonCode::NotAuthorized);
    ann.ping().await;
    let mut bob = log_in(&server, "bob", "bob").await;
    bob.send_raw(&large_packet()[..100 << 10]).await;
    assert_eq!(bob.wait_closed().await, Some(ReasonCode::NotAuthorized));
}

#[tokio::test]
async fn stalled_packets_give_way_to_the_messages_of_others() {
    let mut config = config();
    config.limits.max_held_bytes = Size::new(4 << 20);
    let server = TestServer::with_config(config).await;
    let mut stalled = Vec::new();
    // Seven such packets are the share of one login.
    for number in 0..7 {
        let mut client = server.client(&format!("stalled-{number}")).await;
        client.send_raw(&large_packet()[..400 << 10]).await;
        stalled.push(client);
    }
    let mut reader = server.client("reader").await;
    let mut writer = server.client("writer").await;
    reader.subscribe("t", QoS::AtLeastOnce).await;
    writer.send_raw(&large_packet()[..4 << 10]).await;
    writer.assert_silent_for(Duration::from_millis(200)).await;
    advance_clock(Duration::from_secs(11)).await;
    writer.send_raw(&large_packet()[4 << 10..]).await;
    assert_eq!(writer.puback().await.1, ReasonCode::Success);
    assert_eq!(reader.next_message().await.payload.len(), 400 << 10);
    // The message had to wait for a turn, so a stalled packet was closed for it.
    assert!(server.metrics.closed(CloseCause::Limit).get() > 0);
    writer.ping().await;
}

/// Returns a server whose budget holds two messages of [`LARGEST_BYTES`].
async fn server_for_two_large_messages() -> TestServer {
    let mut config = config();
    config.limits.max_held_bytes = Size::new(4 << 20);
    config.listeners[0].common.max_message_bytes = Some(Size::new(2 << 20));
    TestServer::with_config(config).await
}

/// Sends all but the last `missing` bytes of a PUBLISH with a payload of [`LARGEST_BYTES`].
async fn send_largest(client: &mut Client, missing: usize) {
    client.send_hex("32 86 80 78 0001 74 0001 00").await;
    client.send_raw(&vec![0; LARGEST_BYTES - missing]).await;
}

#[tokio::test]
async fn large_packets_that_exceed_the_budget_together_are_read_in_turn() {
    let server = server_for_two_large_messages().await;
    let mut publishers = JoinSet::new();
    for number in 0..10 {
        let mut client = server.client(&format!("camera-{number}")).await;
        publishers.spawn(async move {
            send_largest(&mut client, LARGEST_BYTES).await;
            // The clients take turns, as if they shared a line.
            for _ in 0..LARGEST_BYTES >> 14 {
                client.send_raw(&[0; 1 << 14]).await;
                tokio::task::yield_now().await;
            }
            client.puback().await.1
        });
    }
    let codes = publishers.join_all().await;
    assert_eq!(codes, [ReasonCode::NoMatchingSubscribers; 10]);
}

#[tokio::test]
async fn stalled_large_packet_is_closed_for_one_that_waits() {
    let server = server_for_two_large_messages().await;
    let mut stalled = server.client("stalled").await;
    send_largest(&mut stalled, 1).await;
    stalled.assert_silent_for(Duration::from_millis(200)).await;
    advance_clock(Duration::from_secs(11)).await;
    stalled.assert_silent_for(Duration::from_millis(200)).await;
    let mut waiting = server.client("waiting").await;
    let publish = async {
        send_largest(&mut waiting, 0).await;
        waiting.puback().await.1
    };
    let (code, closed) = tokio::join!(publish, stalled.wait_closed());
    assert_eq!(code, ReasonCode::NoMatchingSubscribers);
    assert_eq!(closed, Some(ReasonCode::QuotaExceeded));
}

#[tokio::test]
async fn large_packet_does_not_wait_for_the_memory_of_an_offline_session() {
    let mut config = persistent_config();
    config.limits.max_held_bytes = Size::new(3 << 20);
    config.listeners[0].common.max_message_bytes = Some(Size::new(2 << 20));
    let server = TestServer::with_config(config).await;
    let mut offline = Client::connect(server.addr, persistent_options("offline")).await;
    offline.subscribe("t", QoS::AtLeastOnce).await;
    offline.disconnect(ReasonCode::Success).await;
    server.wait_offline(1).await;
    let mut camera = server.client("camera").await;
    send_largest(&mut camera, 0).await;
    assert_eq!(camera.puback().await.1, ReasonCode::Success);

    send_largest(&mut camera, 0).await;
    assert_eq!(camera.puback().await.1, ReasonCode::Success);
}

#[tokio::test]
async fn client_is_not_closed_for_the_time_that_it_waits_for_a_turn() {
    let server = server_for_two_large_messages().await;
    let mut slow = server.client("slow").await;
    let mut missing = 1 << 20;
    send_largest(&mut slow, missing).await;
    let options = ConnectOptions::v5("waiting").keep_alive(5);
    let mut waiting = Client::connect(server.addr, options).await;
    waiting.subscribe("command", QoS::AtLeastOnce).await;
    send_largest(&mut waiting, LARGEST_BYTES - (4 << 10)).await;
    // Its acknowledgement can only follow the large packet.
    let mut office = server.client("office").await;
    office.publish_acked("command", b"open").await;
    waiting.next_message().await;
    for _ in 0..12 {
        advance_clock(Duration::from_secs(4)).await;
        slow.send_raw(&[0; 32 << 10]).await;
        missing -= 32 << 10;
        waiting.assert_silent_for(Duration::from_millis(20)).await;
    }
    slow.send_raw(&vec![0; missing]).await;
    waiting.send_raw(&vec![0; LARGEST_BYTES - (4 << 10)]).await;
    for mut client in [slow, waiting] {
        assert_eq!(client.puback().await.1, ReasonCode::NoMatchingSubscribers);
    }
}
