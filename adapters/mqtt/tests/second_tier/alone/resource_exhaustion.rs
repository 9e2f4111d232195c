//! Resource exhaustion attacks: oversized and flooding clients.

use std::time::Duration;

use weida_engine::config::Time;
use weida_mqtt::codec::Version;
use weida_mqtt::metrics::CloseCause;
use weida_testkit::wait_for;

use crate::common::{Client, TestServer, config};

fn resident_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok())
        .unwrap_or_default()
}

/// The Remaining Length must not cause an allocation. Guards against bugs like CVE-2017-7651.
#[tokio::test]
async fn oversized_connect_is_refused_before_its_body_is_read() {
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = TestServer::local().await;
    let before = resident_kib();
    let mut attackers = Vec::new();
    for _ in 0..200 {
        let mut attacker = Client::open(server.addr, Version::V5).await;
        // 256 MiB announced.
        attacker
            .send_hex("10 ff ff ff 7f 00 04 4d 51 54 54 05")
            .await;
        attackers.push(attacker);
    }
    for attacker in &mut attackers {
        attacker.wait_closed().await;
    }
    let grown = resident_kib().saturating_sub(before);
    assert!(grown < 200 * 64, "{grown} KiB for 200 connections");
    let _valid = server.client("ok").await;
}

#[tokio::test]
async fn client_that_floods_pings_without_reading_is_closed() {
    let mut config = config();
    config.listeners[0].options.mqtt.write_stall = Time::new(600);
    let server = TestServer::with_config(config).await;
    let mut flood = server.client("flood").await;
    let pings = [0xc0, 0].repeat(32 << 10);
    let sent = async {
        for _ in 0..400 {
            flood.send_raw(&pings).await;
        }
    };
    let _result: Result<(), _> = tokio::time::timeout(Duration::from_secs(20), sent).await;
    wait_for("the connection is closed for a write stall", || {
        server.metrics.closed(CloseCause::WriteStall).get() == 1
    })
    .await;
    let _valid = server.client("ok").await;
}
