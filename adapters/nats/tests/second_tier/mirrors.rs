//! Tests of messages that a server passes on to other streams, and of buckets that are mirrors.

use serde_json::{Value, json};
use weida_engine::{MemoryRouteTable, Outcome, Refusal};
use weida_testkit::{eventually_some, free_port};

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, TestClient, Version, broker_config, bucket_source,
    connect_client, envelope, next, push, request, request_sink, stream, stream_sink,
};
use crate::probe::{assert_results, probe};
use crate::with_both;

with_both! {
    written_message_reaches_a_mirror_and_a_stream_behind_republish;
    message_for_another_stream_is_rejected;
    subject_that_the_server_maps_into_the_stream_is_written;
    mirror_of_a_bucket_is_watched_read_and_written;
    mirror_in_another_domain_is_watched_read_and_written;
}

async fn create(client: &TestClient, config: Value) {
    let endpoint = format!("STREAM.CREATE.{}", config["name"].as_str().unwrap());
    client.api(&endpoint, config).await;
}

async fn wait_for_last_seq(client: &TestClient, stream: &str, seq: u64) {
    let endpoint = format!("STREAM.INFO.{stream}");
    let is_reached = |info: &Value| info["state"]["last_seq"] == seq;
    client.wait_for(&endpoint, json!({}), is_reached).await;
}

async fn written_message_reaches_a_mirror_and_a_stream_behind_republish(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    let republish = json!({ "src": "s.>", "dest": "stored.>" });
    create(
        &client,
        json!({ "name": "S", "subjects": ["s.>"], "republish": republish }),
    )
    .await;
    client.create_stream("ARCHIVE", &["stored.>"]).await;
    create(
        &client,
        json!({ "name": "COPY", "mirror": { "name": "S" } }),
    )
    .await;
    let sink = stream_sink("out", stream("S"));
    let (fixture, out) = Fixture::with_sink(&broker_config(&server), sink);
    fixture.wait_connected("out").await;
    for _ in 0..3 {
        assert_eq!(push(&out, envelope("s.a", "1")).await, Outcome::Accepted);
    }
    wait_for_last_seq(&client, "ARCHIVE", 3).await;
    wait_for_last_seq(&client, "COPY", 3).await;
    fixture.stop().await;
}

async fn message_for_another_stream_is_rejected(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    client.create_stream("S", &["s.>", "moved.>"]).await;
    client.create_stream("OTHER", &["other.>"]).await;
    let sources = json!([{ "name": "OTHER" }]);
    create(&client, json!({ "name": "ALL", "sources": sources })).await;
    let broker = broker_config(&server);
    let rejected = Outcome::Refused(Refusal::Rejected);
    for name in ["S", "MISSING", "ALL"] {
        let (fixture, out) = Fixture::with_sink(&broker, stream_sink("out", stream(name)));
        fixture.wait_connected("out").await;
        assert_eq!(push(&out, envelope("other.a", "1")).await, rejected);
        fixture.stop().await;
    }
    assert_eq!(client.message_count("OTHER").await, 0);

    // Only the acknowledgement shows that a subject has moved since the route connected.
    let (fixture, out) = Fixture::with_sink(&broker, stream_sink("out", stream("S")));
    fixture.wait_connected("out").await;
    let config = json!({ "name": "S", "subjects": ["s.>", "added.>"] });
    client.api("STREAM.UPDATE.S", config).await;
    client.create_stream("MOVED", &["moved.>"]).await;
    assert_eq!(push(&out, envelope("moved.a", "1")).await, rejected);
    assert_eq!(client.message_count("MOVED").await, 1);
    assert_eq!(
        push(&out, envelope("added.a", "1")).await,
        Outcome::Accepted
    );
    fixture.stop().await;
}

async fn subject_that_the_server_maps_into_the_stream_is_written(version: Version) {
    let server = Server::start_with(version, r#"mappings { "old.*": "s.$1" }"#).await;
    let client = connect_client(&server).await;
    client.create_stream("S", &["s.>"]).await;
    let sink = stream_sink("out", stream("S"));
    let (fixture, out) = Fixture::with_sink(&broker_config(&server), sink);
    fixture.wait_connected("out").await;
    for subject in ["old.a", "old.b"] {
        assert_eq!(push(&out, envelope(subject, "1")).await, Outcome::Accepted);
    }
    assert_eq!(client.message_count("S").await, 2);
    fixture.stop().await;
}

/// Creates the bucket `settings` at `origin` and its mirror `local` at `site`, and uses the mirror.
async fn assert_mirror_works(origin: &Server, site: &Server, mirror: Value) {
    let origin_client = connect_client(origin).await;
    let client = connect_client(site).await;
    let subjects = ["$KV.settings.>"];
    let config = json!({ "name": "KV_settings", "subjects": subjects, "max_msgs_per_subject": 1 });
    create(&origin_client, config).await;
    origin_client.stream_publish("$KV.settings.a", "1").await;
    let config = json!({ "name": "KV_local", "mirror": mirror, "max_msgs_per_subject": 1 });
    create(&client, config).await;

    let route_table = MemoryRouteTable::new();
    let [put, get] = ["put", "get"].map(|route| route_table.add_egress(route, 8));
    let changes = route_table.add_ingress("watch", Outcome::Receipt);
    let bucket = || Table::new("bucket = 'local'");
    let sources = vec![bucket_source("watch", "local", ">")];
    let sinks = vec![
        stream_sink("put", bucket()),
        request_sink("get", bucket().with("kv = 'get'")),
    ];
    let broker = broker_config(site);
    let fixture = Fixture::start(&broker, route_table, sources, sinks);
    fixture.wait_connected("put").await;
    fixture.wait_connected("get").await;
    let first = next(&changes).await;
    assert_eq!((first.topic.as_str(), &*first.payload), ("a", &b"1"[..]));

    // The mirror follows writes with `Nats-Expected-Last-Subject-Sequence`, and those behind them.
    for (value, revision) in [("2", Some("1")), ("3", Some("2")), ("4", None)] {
        let mut change = envelope("a", value);
        if let Some(revision) = revision {
            change.headers.push("revision", revision).unwrap();
        }
        assert_eq!(push(&put, change).await, Outcome::Accepted);
        assert_eq!(next(&changes).await.payload, value);
    }
    let value = request(&get, envelope("a", "")).await;
    assert!(
        matches!(&value, Outcome::Reply(reply) if reply.payload == "4"),
        "{value:?}"
    );
    fixture.stop().await;

    let check = || probe(&broker, Vec::new(), vec![stream_sink("put", bucket())]);
    assert_results(
        &check().await[1..],
        &[("ok", "the origin of bucket `local`")],
    );
    origin_client
        .api("STREAM.DELETE.KV_settings", json!({}))
        .await;
    assert_results(&check().await[1..], &[("error", "cannot be reached")]);
}

async fn mirror_of_a_bucket_is_watched_read_and_written(version: Version) {
    let server = Server::start(version).await;
    assert_mirror_works(&server, &server, json!({ "name": "KV_settings" })).await;
}

async fn mirror_in_another_domain_is_watched_read_and_written(version: Version) {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let config = |domain: &str, leaf_nodes: String| {
        let store = dir.path().join(domain);
        format!(
            "server_name: {domain}\njetstream: {{ domain: {domain}, store_dir: {store:?} }}\n\
             leafnodes {{ {leaf_nodes} }}"
        )
    };
    let hub = config("hub", format!("listen: 127.0.0.1:{port}"));
    let hub = Server::start_with(version, &hub).await;
    let remote = format!("remotes: [{{ url: \"nats://127.0.0.1:{port}\" }}]");
    let leaf = Server::start_with(version, &config("leaf", remote)).await;
    // A mirror that starts before its leaf node has connected waits for its next attempt.
    let client = connect_client(&leaf).await;
    let is_connected = || async { client.0.request("$JS.hub.API.INFO", "".into()).await.ok() };
    assert!(eventually_some(is_connected, TIMEOUT).await.is_some());
    let mirror = json!({ "name": "KV_settings", "external": { "api": "$JS.hub.API" } });
    assert_mirror_works(&hub, &leaf, mirror).await;
}
