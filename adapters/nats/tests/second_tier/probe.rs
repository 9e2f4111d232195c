//! Tests of `Adapter::probe`, which implements `check --connect`.

use serde_json::json;
use weida_engine::Template;
use weida_engine::adapter::Adapter;
use weida_nats::{NATS, NatsAdapter};

use crate::fixture::{
    Server, TIMEOUT, Table, Version, broker_config, bucket_source, durable, stream, stream_sink,
    stream_source,
};
use crate::logins::password;
use crate::streams::server_with_orders;
use crate::support::{TestEndpoint, spec};
use crate::with_both;

with_both! {
    probe_verifies_streams_consumers_and_buckets_without_creating_them;
    probe_reports_a_rejected_login_and_missing_permissions;
}

/// Returns each result as `ok: FOUND` or `error: MESSAGE; HELP`.
pub(crate) async fn probe(
    broker: &Table,
    sources: Vec<TestEndpoint>,
    sinks: Vec<TestEndpoint>,
) -> Vec<String> {
    let results = NatsAdapter::probe(&spec(broker, sources, sinks, TIMEOUT)).await;
    let results = results.into_iter().map(|step| match step.result {
        Ok(found) => format!("ok: {found}"),
        Err(error) => format!("error: {error}"),
    });
    results.collect()
}

#[track_caller]
pub(crate) fn assert_results(results: &[String], expected: &[(&str, &str)]) {
    assert_eq!(results.len(), expected.len(), "{results:#?}");
    for (result, (kind, text)) in results.iter().zip(expected) {
        assert!(
            result.starts_with(kind) && result.contains(text),
            "{text}: {result}"
        );
    }
}

pub(crate) fn sink_publishing_to(subject: &str, name: &str) -> TestEndpoint {
    let mut sink = stream_sink("out", stream(name));
    sink.spec.route.topic = Template::parse(subject, &NATS).unwrap();
    sink
}

async fn probe_verifies_streams_consumers_and_buckets_without_creating_them(version: Version) {
    let (server, client) = server_with_orders(version).await;
    for (name, policy) in [("good", "explicit"), ("lossy", "none")] {
        let config = json!({ "durable_name": name, "ack_policy": policy });
        let request = json!({ "stream_name": "ORDERS", "config": config });
        let create = format!("CONSUMER.DURABLE.CREATE.ORDERS.{name}");
        client.api(&create, request).await;
    }
    let sources = [
        Table::new("stream = 'ORDERS'"),
        Table::new("stream = 'ORDERS'\nsubject = 'order.new'"),
        Table::new("stream = 'NEW'"),
        Table::new("stream = 'NEW'\nstream_subjects = 'new.>'"),
        durable("ORDERS", "good"),
        durable("ORDERS", "good").with("ack_wait = '7s'"),
        durable("ORDERS", "lossy"),
        durable("ORDERS", "missing"),
        durable("ORDERS", "missing").with("provision = 'ensure'"),
    ];
    let mut sources = Vec::from(sources.map(|from| stream_source("in", from)));
    sources.push(bucket_source("watch", "cfg", ">"));
    let mut sinks = vec![
        sink_publishing_to("jobs.{topic}", "ORDERS"),
        sink_publishing_to("jobs.new", "JOBS"),
        sink_publishing_to("orders.{topic}", "ORDERS"),
    ];
    sinks[2].spec.route.max_message_bytes = 32 << 20;
    sinks[2].spec.checks_message_size = true;
    assert_results(
        &probe(&broker_config(&server), sources, sinks).await,
        &[
            ("ok", "connected, NATS 2."),
            ("ok", "stream `ORDERS` exists"),
            ("error", "but not \"order.new\""),
            ("error", "stream `NEW` does not exist"),
            ("ok", "the gateway will create it"),
            ("ok", "consumer `good` of stream `ORDERS` exists"),
            ("error", "so that the gateway updates it"),
            ("error", "remove `consumer`"),
            ("error", "so that the gateway creates it"),
            ("ok", "the gateway will create it"),
            ("error", "nats kv add cfg"),
            ("error", "--subjects 'orders.>,jobs.>'"),
            ("error", "nats stream add JOBS --subjects 'jobs.new'"),
            ("ok", "stream `ORDERS` exists"),
            ("error", "max_payload: 33554432"),
        ],
    );
    let account = client.api("INFO", json!({})).await;
    assert_eq!(
        (&account["streams"], &account["consumers"]),
        (&json!(1), &json!(2))
    );
}

async fn probe_reports_a_rejected_login_and_missing_permissions(version: Version) {
    let user = "{ user: gw, password: pw, permissions: { publish: { deny: '$JS.API.>' } } }";
    let server = Server::start_with(version, &format!("authorization {{ users: [{user}] }}")).await;
    let rejected = probe(&broker_config(&server), Vec::new(), Vec::new()).await;
    assert_results(&rejected, &[("error", "rejected the credentials")]);
    let broker = broker_config(&server).with(&password("gw", "pw"));
    let sources = vec![stream_source("in", durable("S", "c"))];
    assert_results(
        &probe(&broker, sources, vec![sink_publishing_to("a", "S")]).await,
        &[
            ("ok", "NATS"),
            ("error", "permission to publish to `$JS.API.>`"),
            ("ok", "not tried"),
        ],
    );
}
