//! Tests of messages that take longer than the deadlines of the server or of async-nats.

use serde_json::json;
use weida_engine::adapter::memory::IngressProbe;
use weida_testkit::relay::Direction;
use weida_testkit::{TcpRelay, eventually};

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, TestClient, Version, broker_config, bucket_source,
    connect_client, next, stream_source,
};
use crate::outages::{broker_config_via_relay, relay};
use crate::support::TestEndpoint;
use crate::with_both;

with_both! {
    message_that_the_server_cuts_off_holds_back_only_its_subject;
    messages_behind_one_that_the_server_cuts_off_do_not_fill_the_window;
    value_that_the_server_cuts_off_does_not_stop_a_watch;
    download_may_outlast_the_pings;
}

/// More than the server's socket buffer holds on loopback, plus what the line carries in time.
const HUGE_BYTES: usize = 12 << 20;
const LINE_RATE: u64 = 1 << 20;

/// Starts a server with a stream of these messages, behind a slow line.
async fn behind_slow_line(
    version: Version,
    write_deadline: &str,
    stream: &str,
    messages: &[(&str, usize)],
) -> (Server, TestClient, TcpRelay) {
    let config = format!("max_payload: 16MB\nwrite_deadline: '{write_deadline}'");
    let server = Server::start_with(version, &config).await;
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

async fn message_that_the_server_cuts_off_holds_back_only_its_subject(version: Version) {
    let messages = [
        ("s.in.a", 1),
        ("s.other", 1),
        ("s.in.huge", HUGE_BYTES),
        ("s.in.a", 2),
        ("s.in.huge", 5),
        ("s.in.b", 3),
    ];
    let (server, client, relay) = behind_slow_line(version, "2s", "S", &messages).await;
    let broker = broker_config_via_relay(&server, &relay);
    let (fixture, probe) = Fixture::with_source(&broker, source());
    wait_for_messages(&probe, 3).await;
    for bytes in 1..=3 {
        assert_eq!(next(&probe).await.payload.len(), bytes);
    }
    let reason = "message 3 of stream S is too large";
    fixture.wait_reconnecting("in", reason).await;
    client.stream_publish("s.in.a", "four").await;
    assert_eq!(next(&probe).await.payload, "four");
    fixture.stop().await;

    let (fixture, probe) = Fixture::with_source(&broker_config(&server), source());
    for bytes in [HUGE_BYTES, 5] {
        assert_eq!(next(&probe).await.payload.len(), bytes);
    }
    fixture.stop().await;
}

async fn messages_behind_one_that_the_server_cuts_off_do_not_fill_the_window(version: Version) {
    // More than the route's window, and than the consumer's `max_ack_pending`.
    const LATER: usize = 1100;
    let mut messages = vec![("s.in.huge", HUGE_BYTES)];
    messages.extend((1..=LATER).map(|bytes| ("s.in.huge", bytes)));
    messages.push(("s.in.a", LATER + 1));
    let (server, _client, relay) = behind_slow_line(version, "2s", "S", &messages).await;
    let broker = broker_config_via_relay(&server, &relay);
    let (fixture, probe) = Fixture::with_source(&broker, source());
    wait_for_messages(&probe, 1).await;
    for (_, bytes) in &messages[1..] {
        assert_eq!(next(&probe).await.payload.len(), *bytes);
    }
    fixture.wait_reconnecting("in", "have overtaken it").await;
    fixture.stop().await;

    let (fixture, probe) = Fixture::with_source(&broker_config(&server), source());
    assert_eq!(next(&probe).await.payload.len(), HUGE_BYTES);
    fixture.stop().await;
}

async fn value_that_the_server_cuts_off_does_not_stop_a_watch(version: Version) {
    let values = [
        ("$KV.cfg.a", 1),
        ("$KV.cfg.huge", HUGE_BYTES),
        ("$KV.cfg.b", 1),
    ];
    let (server, _client, relay) = behind_slow_line(version, "2s", "KV_cfg", &values).await;
    let broker = broker_config_via_relay(&server, &relay);
    let (fixture, probe) = Fixture::with_source(&broker, bucket_source("in", "cfg", ">"));
    wait_for_messages(&probe, 2).await;
    for key in ["a", "b"] {
        assert_eq!(next(&probe).await.topic.as_str(), key);
    }
    fixture.stop().await;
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
