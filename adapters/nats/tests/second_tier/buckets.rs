//! Tests of key-value buckets.

use serde_json::json;
use weida_engine::{MemoryRouteTable, Outcome, Refusal};
use weida_testkit::eventually;

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, Version, broker_config, bucket_source, connect_client,
    durable, envelope, next, publish_raw, push, request, request_sink, stream_sink, stream_source,
};
use crate::with_both;

with_both! {
    values_are_written_read_and_watched;
    malformed_header_does_not_block_the_watch;
    last_value_above_the_bytes_of_a_pull_is_not_skipped;
}

async fn values_are_written_read_and_watched(version: Version) {
    let mut server = Server::start(version).await;
    let client = connect_client(&server).await;
    let config = json!({
        "name": "KV_cfg", "subjects": ["$KV.cfg.>"], "max_msgs_per_subject": 1,
        "allow_rollup_hdrs": true, "deny_delete": true, "discard": "new",
    });
    client.api("STREAM.CREATE.KV_cfg", config).await;
    let route_table = MemoryRouteTable::new();
    let put = route_table.add_egress("put", 8);
    let get = route_table.add_egress("get", 8);
    let changes = route_table.add_ingress(
        "watch",
        Outcome::Published {
            copies: 1,
            dropped: 0,
        },
    );
    let bucket = || Table::new("bucket = 'cfg'");
    let sinks = vec![
        stream_sink("put", bucket()),
        request_sink("get", bucket().with("kv = 'get'")),
    ];
    let fixture = Fixture::start(
        &broker_config(&server),
        route_table,
        vec![bucket_source("watch", "cfg", "app.>")],
        sinks,
    );
    fixture.wait_connected("put").await;
    fixture.wait_connected("get").await;

    let missing = request(&get, envelope("app.a", "")).await;
    assert_eq!(
        missing,
        Outcome::Refused(Refusal::UnknownEndpoint),
        "a missing key is not an empty value"
    );
    assert_eq!(push(&put, envelope("app.a", "1")).await, Outcome::Accepted);
    let Outcome::Reply(value) = request(&get, envelope("app.a", "")).await else {
        panic!("no value")
    };
    assert_eq!(
        (&*value.payload, value.headers.get("revision")),
        (&b"1"[..], Some("1"))
    );

    // A put with a stale revision is rejected.
    let mut replace = envelope("app.a", "2");
    replace.headers.push("revision", "1").unwrap();
    assert_eq!(push(&put, replace.clone()).await, Outcome::Accepted);
    assert_eq!(
        push(&put, replace).await,
        Outcome::Refused(Refusal::Rejected)
    );

    let watched = next(&changes).await;
    let mut last = watched;
    while last.payload != "2" {
        last = next(&changes).await;
    }
    assert_eq!(last.topic.as_str(), "app.a");
    assert_eq!(
        push(&put, envelope("other.a", "x")).await,
        Outcome::Accepted
    );
    client.0.flush().await.unwrap();

    // After an outage, only the changes since then are delivered.
    server.kill_and_restart().await;
    let client = connect_client(&server).await;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("KV-Operation", "DEL");
    let deleted = client
        .0
        .request_with_headers("$KV.cfg.app.a", headers, "".into());
    deleted.await.unwrap();
    let deleted = next(&changes).await;
    assert_eq!(
        (&*deleted.payload, deleted.headers.get("nats.kv-op")),
        (&b""[..], Some("DEL"))
    );
    let get_deleted = async || request(&get, envelope("app.a", "")).await;
    fixture.wait_connected("get").await;
    assert_eq!(
        get_deleted().await,
        Outcome::Refused(Refusal::UnknownEndpoint)
    );
    assert!(eventually(|| changes.try_next().is_none(), TIMEOUT).await);
    fixture.stop().await;
}

/// async-nats would otherwise disconnect at every new watch.
async fn malformed_header_does_not_block_the_watch(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    let config = json!({ "name": "KV_cfg", "subjects": ["$KV.cfg.>"], "max_msgs_per_subject": 5 });
    client.api("STREAM.CREATE.KV_cfg", config).await;
    let malformed = b"NATS/1.0\r\nx: \xe4\r\n\r\n";
    publish_raw(&server, "$KV.cfg.odd", malformed, b"1").await;
    client.stream_publish("$KV.cfg.a", "old").await;
    client.stream_publish("$KV.cfg.a", "2").await;
    let route_table = MemoryRouteTable::new();
    let changes = route_table.add_ingress("watch", Outcome::Accepted);
    let sources = vec![bucket_source("watch", "cfg", ">")];
    let fixture = Fixture::reading(&server, route_table, sources);
    assert_eq!(next(&changes).await.payload, "1");
    assert_eq!(next(&changes).await.payload, "2");
    publish_raw(&server, "$KV.cfg.odd", malformed, b"3").await;
    client.stream_publish("$KV.cfg.a", "4").await;
    assert_eq!(next(&changes).await.payload, "3");
    assert_eq!(next(&changes).await.payload, "4");
    fixture.stop().await;
}

async fn last_value_above_the_bytes_of_a_pull_is_not_skipped(version: Version) {
    // More than half of the source's window.
    const LARGE_BYTES: usize = 9 << 20;
    let server = Server::start_with(version, "max_payload: 32MB").await;
    let client = connect_client(&server).await;
    let config = json!({ "name": "KV_cfg", "subjects": ["$KV.cfg.>"], "max_msgs_per_subject": 5 });
    client.api("STREAM.CREATE.KV_cfg", config).await;
    let sizes = [1, LARGE_BYTES, 2];
    for bytes in sizes {
        client
            .stream_publish(&format!("$KV.cfg.{bytes}"), &"x".repeat(bytes))
            .await;
    }
    let config = json!({
        "durable_name": "C", "ack_policy": "explicit", "deliver_policy": "last_per_subject",
        "filter_subject": "$KV.cfg.>",
    });
    let request = json!({ "stream_name": "KV_cfg", "config": config });
    client
        .api("CONSUMER.DURABLE.CREATE.KV_cfg.C", request)
        .await;
    for mut source in [
        bucket_source("in", "cfg", ">"),
        stream_source("in", durable("KV_cfg", "C").with("subject = '$KV.cfg.>'")),
    ] {
        source.spec.route.max_message_bytes = 2 * LARGE_BYTES;
        let (fixture, probe) = Fixture::with_source(&broker_config(&server), source);
        for bytes in sizes {
            assert_eq!(next(&probe).await.payload.len(), bytes);
        }
        fixture.stop().await;
    }
}
