//! Resource exhaustion attacks: slow and oversized clients.

use std::time::Duration;

use tokio::time::Instant;
use weida_engine::config::{Size, Time};
use weida_mqtt::codec::{QoS, ReasonCode, Version};
use weida_mqtt::metrics::CloseCause;
use weida_testkit::wait_for;

use crate::listener::common::{Client, TestServer, config};

#[tokio::test]
async fn slow_connect_is_closed_at_the_handshake_deadline() {
    let mut config = config();
    config.listeners[0].common.handshake_timeout = Some(Time::new(400));
    let server = TestServer::with_config(config).await;
    let _valid = server.client("ok").await;
    let started = Instant::now();
    let mut slow = Client::open(server.addr, Version::V5).await;
    let mut silent = Client::open(server.addr, Version::V5).await;
    let trickle = async {
        for byte in [
            "10", "0e", "00", "04", "4d", "51", "54", "54", "05", "02", "00", "3c",
        ] {
            slow.send_hex(byte).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let (closed, ()) = tokio::join!(silent.wait_closed(), trickle);
    assert_eq!(closed, None);
    assert_eq!(slow.wait_closed().await, None);
    assert!(started.elapsed() < Duration::from_secs(3));
    wait_for("both are counted", || {
        server.metrics.closed(CloseCause::Handshake).get() == 2
    })
    .await;
}

#[tokio::test]
async fn a_connect_over_64_kib_is_refused() {
    let server = TestServer::local().await;
    let mut client = Client::open(server.addr, Version::V5).await;
    client.send_hex("10 81 80 04").await;
    client.send_raw(&[0; 4096]).await;
    assert_eq!(client.wait_closed().await, None);
    let mut fits = server.client("ok").await;
    fits.ping().await;
    assert_eq!(
        fits.subscribe("x", QoS::AtMostOnce).await,
        ReasonCode::Success
    );
}

/// The client that exceeds the budget is closed, and the others are unaffected.
#[tokio::test]
async fn partial_packets_count_against_the_memory_budget() {
    let mut config = config();
    config.limits.max_held_bytes = Size::new(600 << 10);
    let server = TestServer::with_config(config).await;
    let mut first = server.client("first").await;
    let mut second = server.client("second").await;
    let mut small = server.client("small").await;
    small.subscribe("t", QoS::AtLeastOnce).await;
    // A QoS 1 PUBLISH to `t` with identifier 1 and a 400 KiB payload.
    let mut packet = vec![0x32, 0x86, 0x80, 0x19, 0, 1, b't', 0, 1, 0];
    packet.resize(packet.len() + (400 << 10), b'x');
    let half = 330 << 10;
    first.send_raw(&packet[..half]).await;
    second.send_raw(&packet[..half]).await;
    let refused = tokio::select! {
        code = first.wait_closed() => code,
        code = second.wait_closed() => code,
    };
    assert_eq!(refused, Some(ReasonCode::QuotaExceeded));
    wait_for("counted", || {
        server.metrics.closed(CloseCause::Limit).get() == 1
    })
    .await;
    assert_eq!(small.publish_acked("t", b"1").await, ReasonCode::Success);
    let received = small.next_message().await;
    small.acknowledge(&received).await;
}
