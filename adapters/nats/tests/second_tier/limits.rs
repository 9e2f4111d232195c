//! Tests of the limits and settings that the owner of a server or stream has chosen.

use serde_json::{Value, json};
use weida_engine::Outcome;

use crate::fixture::{
    Fixture, Server, Table, TestClient, Version, broker_config, bucket_source, connect_client,
    durable, envelope, next, push, stream, stream_sink, stream_source,
};
use crate::probe::{assert_results, probe, sink_publishing_to};
use crate::with_both;

with_both! {
    sources_stay_within_the_limits_of_the_server_and_the_stream;
    created_stream_gets_the_size_limit_that_the_account_requires;
    consumer_without_payloads_is_refused;
    stream_without_acknowledgements_is_refused;
    probe_reports_what_the_server_would_not_create;
}

const SECOND: u64 = 1_000_000_000;

async fn create_consumer(client: &TestClient, stream: &str, name: &str, mut config: Value) {
    config["durable_name"] = name.into();
    config["ack_policy"] = "explicit".into();
    let request = json!({ "stream_name": stream, "config": config });
    let endpoint = format!("CONSUMER.DURABLE.CREATE.{stream}.{name}");
    client.api(&endpoint, request).await;
}

async fn sources_stay_within_the_limits_of_the_server_and_the_stream(version: Version) {
    let dir = tempfile::tempdir().unwrap();
    let limits = "limits { max_ack_pending: 20, max_request_batch: 3 }";
    let config = format!("jetstream: {{ store_dir: {:?}, {limits} }}", dir.path());
    let server = Server::start_with(version, &config).await;
    let client = connect_client(&server).await;
    // nats-server 2.9 ignores `consumer_limits`.
    let limits = json!({ "max_ack_pending": 10, "inactive_threshold": 50 * SECOND });
    let config = json!({ "name": "KV_b", "subjects": ["$KV.b.>"], "consumer_limits": limits });
    client.api("STREAM.CREATE.KV_b", config).await;
    create_consumer(&client, "KV_b", "brief", json!({ "max_expires": SECOND })).await;
    create_consumer(&client, "KV_b", "small", json!({ "max_ack_pending": 1 })).await;
    for number in 0..50 {
        let subject = format!("$KV.b.{number}");
        client.stream_publish(&subject, &number.to_string()).await;
    }
    for source in [
        stream_source("in", Table::new("stream = 'KV_b'")),
        stream_source("in", durable("KV_b", "brief")),
        stream_source("in", durable("KV_b", "small").with("provision = 'ensure'")),
        bucket_source("in", "b", ">"),
    ] {
        let (fixture, arrived) = Fixture::with_source(&broker_config(&server), source);
        for number in 0..50 {
            assert_eq!(next(&arrived).await.payload, number.to_string());
        }
        fixture.stop().await;
    }
    let raised = client.api("CONSUMER.INFO.KV_b.small", json!({})).await;
    assert!(raised["config"]["max_ack_pending"].as_u64() >= Some(10));
}

async fn created_stream_gets_the_size_limit_that_the_account_requires(version: Version) {
    let limits = "max_bytes_required: true, max_file: 100000000, disk_max_stream_bytes: 2000000";
    let account = format!("A {{ jetstream {{ {limits} }}, users: [{{ user: u, password: p }}] }}");
    let config = format!("accounts {{ {account} }}\nno_auth_user: u");
    let server = Server::start_with(version, &config).await;
    let from = Table::new("stream = 'S'\nstream_subjects = 's.>'");
    let (fixture, _) = Fixture::with_source(&broker_config(&server), stream_source("in", from));
    fixture.wait_connected("in").await;
    let client = connect_client(&server).await;
    let info = client.api("STREAM.INFO.S", json!({})).await;
    assert_eq!(info["config"]["max_bytes"], 2_000_000);
    fixture.stop().await;
}

async fn consumer_without_payloads_is_refused(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    let config = json!({ "name": "S", "subjects": ["s.>"], "retention": "workqueue" });
    client.api("STREAM.CREATE.S", config).await;
    create_consumer(&client, "S", "c", json!({ "headers_only": true })).await;
    client.stream_publish("s.a", "job").await;
    let broker = broker_config(&server);
    for provision in ["provision = 'passive'", "provision = 'ensure'"] {
        let source = || stream_source("in", durable("S", "c").with(provision));
        let results = probe(&broker, vec![source()], Vec::new()).await;
        assert_results(&results[1..], &[("error", "headers_only")]);
        let (fixture, arrived) = Fixture::with_source(&broker, source());
        fixture.wait_failed("in", "headers_only").await;
        fixture.stop().await;
        assert_eq!(arrived.seen(), 0);
    }
    assert_eq!(client.message_count("S").await, 1);
}

async fn stream_without_acknowledgements_is_refused(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    let mut config = json!({ "name": "S", "subjects": ["s.>"], "no_ack": true });
    client.api("STREAM.CREATE.S", config.clone()).await;
    let broker = broker_config(&server);
    let results = probe(&broker, Vec::new(), vec![sink_publishing_to("s.a", "S")]).await;
    assert_results(&results[1..], &[("error", "no_ack")]);
    let (fixture, out) = Fixture::with_sink(&broker, stream_sink("out", stream("S")));
    fixture.wait_failed("out", "no_ack").await;
    config["no_ack"] = false.into();
    client.api("STREAM.UPDATE.S", config).await;
    fixture.wait_connected("out").await;
    assert_eq!(push(&out, envelope("s.a", "1")).await, Outcome::Accepted);
    fixture.stop().await;
}

async fn probe_reports_what_the_server_would_not_create(version: Version) {
    let account = "A { jetstream { max_streams: 3 }, users: [{ user: u, password: p }] }";
    let config = format!("accounts {{ {account} }}\nno_auth_user: u");
    let server = Server::start_with(version, &config).await;
    let client = connect_client(&server).await;
    for config in [
        json!({ "name": "FULL", "subjects": ["full.>"], "max_consumers": 1 }),
        json!({ "name": "WORK", "subjects": ["work.>"], "retention": "workqueue" }),
        json!({ "name": "SEALED", "subjects": ["sealed.>"] }),
    ] {
        let endpoint = format!("STREAM.CREATE.{}", config["name"].as_str().unwrap());
        client.api(&endpoint, config).await;
    }
    let sealed = json!({ "name": "SEALED", "subjects": ["sealed.>"], "sealed": true });
    client.api("STREAM.UPDATE.SEALED", sealed).await;
    create_consumer(&client, "FULL", "hasty", json!({ "ack_wait": SECOND / 2 })).await;
    let sources = [
        Table::new("stream = 'FULL'"),
        durable("FULL", "hasty"),
        durable("FULL", "hasty").with("provision = 'ensure'\nack_wait = '5s'"),
        Table::new("stream = 'WORK'\nstart = 'new'"),
        Table::new("stream = 'NEW'\nstream_subjects = 'work.*'"),
        Table::new("stream = 'NEW'\nstream_subjects = 'new.>'"),
    ];
    let sources = Vec::from(sources.map(|from| stream_source("in", from)));
    let sinks = vec![sink_publishing_to("sealed.a", "SEALED")];
    assert_results(
        &probe(&broker_config(&server), sources, sinks).await[1..],
        &[
            ("error", "max_consumers"),
            ("error", "at least 1 s"),
            ("ok", "the gateway will update it"),
            ("error", "remove `start`"),
            ("error", "stream `WORK` has subjects"),
            ("error", "max_streams"),
            ("error", "is sealed"),
        ],
    );
}
