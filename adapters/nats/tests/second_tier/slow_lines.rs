//! Tests of messages that take longer than the deadlines of the server or of async-nats.

use serde_json::json;
use weida_engine::ConnectionState;
use weida_engine::adapter::memory::IngressProbe;
use weida_testkit::relay::Direction;
use weida_testkit::{TcpRelay, eventually};

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, TestClient, Version, bucket_source, connect_client, durable,
    next, publish_raw, stream_source,
};
use crate::outages::{broker_config_via_relay, relay};
use crate::support::TestEndpoint;
use crate::with_both;

with_both! {
    route_waits_in_order_until_write_deadline_is_raised;
    route_waits_in_order_beyond_max_deliver;
    wait_ends_when_the_message_is_deleted;
    watch_waits_for_a_value_that_the_server_cuts_off;
    slow_message_with_malformed_headers_is_not_waited_for;
    download_may_outlast_the_pings;
}

/// More than the server's socket buffer holds on loopback, plus what the line carries in time.
const HUGE_BYTES: usize = 12 << 20;
const LINE_RATE: u64 = 1 << 20;

const AROUND_A_HUGE_ONE: [(&str, usize); 4] = [
    ("s.in.a", 1),
    ("s.in.huge", HUGE_BYTES),
    ("s.in.a", 2),
    ("s.in.huge", 3),
];

fn server_config(write_deadline: &str) -> String {
    format!("max_payload: 32MB\nwrite_deadline: '{write_deadline}'")
}

/// Starts a server with a stream of these messages, behind a slow line.
async fn behind_slow_line(
    version: Version,
    write_deadline: &str,
    stream: &str,
    messages: &[(&str, usize)],
) -> (Server, TestClient, TcpRelay) {
    let server = Server::start_with(version, &server_config(write_deadline)).await;
    let client = connect_client(&server).await;
    let config = json!({ "name": stream, "subjects": ["s.>", "$KV.>"], "storage": "memory" });
    client.api(&format!("STREAM.CREATE.{stream}"), config).await;
    for (subject, bytes) in messages {
        client.stream_publish(subject, &"x".repeat(*bytes)).await;
    }
    let relay = relay(&server).await;
    relay.faults(|faults| faults.line_rate = Some(LINE_RATE));
    (server, client, relay)
}

fn source() -> TestEndpoint {
    let from = "stream = 'S'\nsubject = 's.in.>'\nack_wait = '2s'";
    let mut source = stream_source("in", Table::new(from));
    source.spec.route.max_message_bytes = 2 * HUGE_BYTES;
    source
}

/// Waits longer than [`next`], because several downloads may come first.
async fn wait_for_messages(probe: &IngressProbe, count: u64) {
    assert!(eventually(|| probe.seen() >= count, TIMEOUT * 3).await);
}

/// Waits until the route names `write_deadline`. Only its first message may have arrived.
async fn wait_for_advice(fixture: &Fixture, probe: &IngressProbe) {
    assert!(eventually(|| has_advice(fixture), TIMEOUT * 3).await);
    assert_eq!(probe.seen(), 1);
}

fn has_advice(fixture: &Fixture) -> bool {
    matches!(
        fixture.route_table.state_of("in"),
        Some(ConnectionState::Reconnecting(reason)) if reason.contains("write_deadline")
    )
}

/// Expects messages of these sizes, and then a healthy route.
async fn expect_recovery(fixture: Fixture, probe: &IngressProbe, sizes: &[usize]) {
    wait_for_messages(probe, sizes.len() as u64).await;
    for bytes in sizes {
        assert_eq!(next(probe).await.payload.len(), *bytes);
    }
    fixture.wait_connected("in").await;
    fixture.stop().await;
}

async fn route_waits_in_order_until_write_deadline_is_raised(version: Version) {
    let (mut server, _client, relay) =
        behind_slow_line(version, "2s", "S", &AROUND_A_HUGE_ONE).await;
    let broker = broker_config_via_relay(&server, &relay);
    let (fixture, probe) = Fixture::with_source(&broker, source());
    wait_for_advice(&fixture, &probe).await;
    server.reload(&server_config("10m")).await;
    expect_recovery(fixture, &probe, &[1, HUGE_BYTES, 2, 3]).await;
}

async fn route_waits_in_order_beyond_max_deliver(version: Version) {
    let (server, client, relay) = behind_slow_line(version, "2s", "S", &AROUND_A_HUGE_ONE).await;
    let config = json!({
        "durable_name": "C", "ack_policy": "explicit", "max_deliver": 2,
        "ack_wait": 2_000_000_000_u64,
    });
    let request = json!({ "stream_name": "S", "config": config });
    client.api("CONSUMER.DURABLE.CREATE.S.C", request).await;
    let mut source = stream_source("in", durable("S", "C"));
    source.spec.route.max_message_bytes = 2 * HUGE_BYTES;
    let broker = broker_config_via_relay(&server, &relay);
    let (fixture, probe) = Fixture::with_source(&broker, source);
    wait_for_advice(&fixture, &probe).await;
    // Both kinds of attempt fail once more. An alarm needs the advice without interruption.
    let connections = relay.accepted() + 2;
    let has_retried = || {
        assert_ne!(
            fixture.route_table.state_of("in"),
            Some(ConnectionState::Connected)
        );
        relay.accepted() > connections
    };
    assert!(eventually(has_retried, TIMEOUT * 3).await);
    wait_for_advice(&fixture, &probe).await;
    relay.faults(|faults| faults.line_rate = None);
    expect_recovery(fixture, &probe, &[1, HUGE_BYTES, 2, 3]).await;
}

async fn wait_ends_when_the_message_is_deleted(version: Version) {
    let (server, client, relay) = behind_slow_line(version, "2s", "S", &AROUND_A_HUGE_ONE).await;
    let broker = broker_config_via_relay(&server, &relay);
    let (fixture, probe) = Fixture::with_source(&broker, source());
    wait_for_advice(&fixture, &probe).await;
    let request = json!({ "seq": 2, "no_erase": true });
    client.api("STREAM.MSG.DELETE.S", request).await;
    expect_recovery(fixture, &probe, &[1, 2, 3]).await;
}

async fn watch_waits_for_a_value_that_the_server_cuts_off(version: Version) {
    let values = [
        ("$KV.cfg.a", 1),
        ("$KV.cfg.huge", HUGE_BYTES),
        ("$KV.cfg.b", 2),
    ];
    let (server, _client, relay) = behind_slow_line(version, "2s", "KV_cfg", &values).await;
    let mut source = bucket_source("in", "cfg", ">");
    source.spec.route.max_message_bytes = 2 * HUGE_BYTES;
    let broker = broker_config_via_relay(&server, &relay);
    let (fixture, probe) = Fixture::with_source(&broker, source);
    wait_for_advice(&fixture, &probe).await;
    relay.faults(|faults| faults.line_rate = None);
    expect_recovery(fixture, &probe, &[1, HUGE_BYTES, 2]).await;
}

async fn slow_message_with_malformed_headers_is_not_waited_for(version: Version) {
    let (server, client, relay) = behind_slow_line(version, "10m", "S", &[]).await;
    let payload = vec![b'x'; 2 << 20];
    publish_raw(
        &server,
        "s.in.bad",
        b"NATS/1.0\r\nx: \xe4\r\n\r\n",
        &payload,
    )
    .await;
    client.stream_publish("s.in.a", "1").await;
    let broker = broker_config_via_relay(&server, &relay);
    let (fixture, probe) = Fixture::with_source(&broker, source());
    expect_recovery(fixture, &probe, &[payload.len(), 1]).await;
}

/// The download takes twelve ping intervals and six times `ack_wait`.
async fn download_may_outlast_the_pings(version: Version) {
    let messages = [("s.in.huge", HUGE_BYTES), ("s.in.a", 1)];
    let (server, _client, relay) = behind_slow_line(version, "10m", "S", &messages).await;
    let broker = broker_config_via_relay(&server, &relay).with("nats.ping_interval = '1s'");
    let (fixture, probe) = Fixture::with_source(&broker, source());
    wait_for_messages(&probe, 2).await;
    for (_, bytes) in messages {
        assert_eq!(next(&probe).await.payload.len(), bytes);
    }
    let carried = relay.forwarded(Direction::Down);
    assert!(carried < HUGE_BYTES as u64 * 13 / 10, "{carried}");
    fixture.stop().await;
}
