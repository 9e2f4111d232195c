//! Tests of consumer validation, creation and updates.

use std::collections::BTreeSet;

use serde_json::json;
use weida_engine::{MemoryRouteTable, Outcome};

use crate::fixture::{
    Fixture, Server, Table, Version, broker_config, connect_client, durable, next, stream_source,
};
use crate::streams::{orders, server_with_orders};
use crate::with_both;

with_both! {
    mismatched_or_missing_consumer_stops_the_route;
    restart_keeps_the_consumer_and_its_position;
    update_changes_only_the_configured_keys;
    changed_filter_keeps_the_backlog;
    filter_changed_by_another_worker_stops_the_route;
}

async fn mismatched_or_missing_consumer_stops_the_route(version: Version) {
    let (server, client) = server_with_orders(version).await;
    for (name, policy) in [("none", "none"), ("all", "all")] {
        let config = json!({ "durable_name": name, "ack_policy": policy });
        let request = json!({ "stream_name": "ORDERS", "config": config });
        client
            .api(&format!("CONSUMER.DURABLE.CREATE.ORDERS.{name}"), request)
            .await;
    }
    let route_table = MemoryRouteTable::new();
    let passive = |consumer: &str| durable("ORDERS", consumer);
    for route in ["none", "all", "missing"] {
        route_table.add_ingress(route, Outcome::Receipt);
    }
    let sources = ["none", "all", "missing"].map(|name| stream_source(name, passive(name)));
    let fixture = Fixture::reading(&server, route_table, sources.into());
    fixture
        .wait_failed("none", "does not match the route")
        .await;
    fixture.wait_failed("all", "does not match the route").await;
    fixture
        .wait_reconnecting("missing", "consumer does not exist")
        .await;
    fixture.stop().await;
}

async fn restart_keeps_the_consumer_and_its_position(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let mut created = BTreeSet::new();
    for round in 0..3u64 {
        client
            .stream_publish("orders.new", &round.to_string())
            .await;
        let (fixture, probe) =
            Fixture::with_source(&broker_config(&server), stream_source("in", orders()));
        assert_eq!(next(&probe).await.payload, round.to_string());
        client.wait_for_ack_pending("ORDERS", "weida", 0).await;
        fixture.stop().await;
        assert_eq!(probe.seen(), 1);
        let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
        created.insert(info["created"].to_string());
    }
    assert_eq!(created.len(), 1, "the consumer was not recreated");
}

async fn update_changes_only_the_configured_keys(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let config = json!({
        "durable_name": "weida", "ack_policy": "explicit", "deliver_policy": "new",
        "max_deliver": 20, "max_ack_pending": 500, "description": "ours",
    });
    let request = json!({ "stream_name": "ORDERS", "config": config });
    let create = "CONSUMER.DURABLE.CREATE.ORDERS.weida";
    client.api(create, request).await;
    let route_table = MemoryRouteTable::new();
    let _probe = route_table.add_ingress("in", Outcome::Receipt);
    let from = durable("ORDERS", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '7s'");
    let sources = vec![stream_source("in", from)];
    let fixture = Fixture::reading(&server, route_table, sources);
    fixture.wait_connected("in").await;
    let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
    let setting = |key: &str| info["config"][key].clone();
    assert_eq!(setting("ack_wait"), 7_000_000_000u64);
    assert_eq!(
        (setting("max_deliver"), setting("max_ack_pending")),
        (json!(20), json!(500))
    );
    assert_eq!(
        (setting("deliver_policy"), setting("description")),
        (json!("new"), json!("ours"))
    );
    fixture.stop().await;
}

async fn changed_filter_keeps_the_backlog(version: Version) {
    let (server, client) = server_with_orders(version).await;
    // Each entry is a new filter, and the backlog that is published before the filter is applied.
    let edits = [
        (&["orders.a"][..], &[][..]),
        (&[], &["orders.a", "orders.b"]),
        (&["orders.b"], &["orders.b"]),
        (&["orders.>"], &["orders.a", "orders.b"]),
    ];
    for (filters, backlog) in edits {
        for name in backlog {
            client.stream_publish(name, name).await;
        }
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        let from = orders().with(&format!("subject = {filters:?}"));
        let sources = vec![stream_source("in", from)];
        let fixture = Fixture::reading(&server, route_table, sources);
        if filters == ["orders.>"] && server.version() < (2, 10) {
            fixture.wait_failed("in", "2.10").await;
        } else {
            fixture.wait_connected("in").await;
            for name in backlog {
                assert_eq!(next(&probe).await.payload, *name);
            }
            client.wait_for_ack_pending("ORDERS", "weida", 0).await;
        }
        fixture.stop().await;
    }
}

async fn filter_changed_by_another_worker_stops_the_route(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let start_worker = |subject: &str| {
        let from = orders().with(&format!("subject = '{subject}'"));
        Fixture::with_source(&broker_config(&server), stream_source("in", from))
    };
    let (first, first_probe) = start_worker("orders.a");
    first.wait_connected("in").await;
    let (second, second_probe) = start_worker("orders.b");
    second.wait_connected("in").await;
    first.wait_failed("in", "another client changed").await;

    client.stream_publish("orders.b", "b").await;
    assert_eq!(next(&second_probe).await.payload, "b");
    assert_eq!(first_probe.seen(), 0);
    first.stop().await;
    second.stop().await;
}

/// Version 2.9 accepts such a consumer but ignores its filters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multiple_filters_need_nats_2_10() {
    for version in Version::ALL {
        let (server, client) = server_with_orders(version).await;
        for name in ["a", "b", "c"] {
            client.stream_publish(&format!("orders.{name}"), name).await;
        }
        let from = orders().with("subject = ['orders.a', 'orders.c']");
        let (fixture, probe) =
            Fixture::with_source(&broker_config(&server), stream_source("in", from));
        if server.version() < (2, 10) {
            fixture.wait_failed("in", "2.10").await;
            let names = client.api("CONSUMER.NAMES.ORDERS", json!({})).await;
            assert_eq!(names["total"], 0, "no consumer was created");
        } else {
            assert_eq!(
                (next(&probe).await.payload, next(&probe).await.payload),
                ("a".into(), "c".into())
            );
            client.wait_for_ack_pending("ORDERS", "weida", 0).await;
        }
        fixture.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn declared_stream_and_consumer_are_declared_again() {
    let server = Server::start(Version::Current).await;
    let client = connect_client(&server).await;
    let from =
        Table::new("stream = 'S'\nstream_subjects = 's.>'\nconsumer = 'c'\nprovision = 'ensure'");
    let (fixture, probe) = Fixture::with_source(&broker_config(&server), stream_source("in", from));
    let exists = |info: &serde_json::Value| info["num_waiting"].as_u64() > Some(0);
    for deletion in ["CONSUMER.DELETE.S.c", "STREAM.DELETE.S"] {
        client
            .wait_for("CONSUMER.INFO.S.c", json!({}), exists)
            .await;
        client.api(deletion, json!({})).await;
    }
    client
        .wait_for("CONSUMER.INFO.S.c", json!({}), exists)
        .await;
    client.stream_publish("s.a", "again").await;
    assert_eq!(next(&probe).await.payload, "again");
    fixture.stop().await;
}
