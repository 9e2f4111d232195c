//! Consumers as the route asks for them, or not. [nats 4]

use std::collections::BTreeSet;

use serde_json::json;
use weida_bridge::{ConnectionState, MemoryFabric, Outcome};

use crate::streams::{orders, server_with_orders};
use crate::with_both;
use crate::world::{Version, World, broker_of, consumes, durable, next};

with_both! {
    nats_18_13_a_consumer_that_is_not_as_asked_for_stops_the_route;
    nats_18_14_a_restart_keeps_the_consumer_and_its_place;
    an_update_changes_what_the_route_names_and_nothing_else;
    changed_filter_keeps_the_backlog;
}

async fn nats_18_13_a_consumer_that_is_not_as_asked_for_stops_the_route(version: Version) {
    let (server, client) = server_with_orders(version).await;
    for (name, policy) in [("none", "none"), ("all", "all")] {
        let config = json!({ "durable_name": name, "ack_policy": policy });
        let request = json!({ "stream_name": "ORDERS", "config": config });
        client
            .api(&format!("CONSUMER.DURABLE.CREATE.ORDERS.{name}"), request)
            .await;
    }
    let fabric = MemoryFabric::new();
    let passive = |consumer: &str| durable("ORDERS", consumer);
    for route in ["none", "all", "missing"] {
        fabric.add_ingress(route, Outcome::Receipt);
    }
    let sources = ["none", "all", "missing"].map(|name| consumes(name, passive(name)));
    let world = World::start(&broker_of(&server), fabric, sources.into(), Vec::new());
    let unfit = |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("does not match the route"));
    world.reaches("none", unfit).await;
    world.reaches("all", unfit).await;
    let missing = |reach| matches!(reach, ConnectionState::Reconnecting(why) if why.contains("consumer does not exist"));
    world.reaches("missing", missing).await;
    world.stop().await;
}

/// [nats 18.14]
async fn nats_18_14_a_restart_keeps_the_consumer_and_its_place(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let mut created = BTreeSet::new();
    for round in 0..3u64 {
        client.keep("orders.new", &round.to_string()).await;
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let world = World::start(
            &broker_of(&server),
            fabric,
            vec![consumes("in", orders())],
            Vec::new(),
        );
        assert_eq!(next(&probe).await.payload, round.to_string());
        client.settled("ORDERS", "weida", 0).await;
        world.stop().await;
        assert_eq!(probe.seen(), 1);
        let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
        created.insert(info["created"].to_string());
    }
    assert_eq!(created.len(), 1, "the consumer was not recreated");
}

async fn an_update_changes_what_the_route_names_and_nothing_else(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let config = json!({
        "durable_name": "weida", "ack_policy": "explicit", "deliver_policy": "new", "max_deliver": 20,
        "max_ack_pending": 500, "description": "ours",
    });
    let request = json!({ "stream_name": "ORDERS", "config": config });
    let made = "CONSUMER.DURABLE.CREATE.ORDERS.weida";
    client.api(made, request).await;
    let fabric = MemoryFabric::new();
    let _probe = fabric.add_ingress("in", Outcome::Receipt);
    let origin = durable("ORDERS", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '7s'");
    let sources = vec![consumes("in", origin)];
    let world = World::start(&broker_of(&server), fabric, sources, Vec::new());
    world.here("in").await;
    let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
    let has = |key: &str| info["config"][key].clone();
    assert_eq!(has("ack_wait"), 7_000_000_000u64);
    assert_eq!(
        (has("max_deliver"), has("max_ack_pending")),
        (json!(20), json!(500))
    );
    assert_eq!(
        (has("deliver_policy"), has("description")),
        (json!("new"), json!("ours"))
    );
    world.stop().await;
}

async fn changed_filter_keeps_the_backlog(version: Version) {
    let (server, client) = server_with_orders(version).await;
    // Each filter reads the messages that were published while the one before it was in place.
    let edits = [
        (&["orders.a"][..], &[][..]),
        (&[], &["orders.a", "orders.b"]),
        (&["orders.b"], &["orders.b"]),
        (&["orders.>"], &["orders.a", "orders.b"]),
    ];
    for (filters, backlog) in edits {
        for name in backlog {
            client.keep(name, name).await;
        }
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let origin = orders().with(&format!("subject = {filters:?}"));
        let sources = vec![consumes("in", origin)];
        let world = World::start(&broker_of(&server), fabric, sources, Vec::new());
        if filters == ["orders.>"] && server.version() < (2, 10) {
            let is_refused =
                |state| matches!(state, ConnectionState::Failed(why) if why.contains("2.10"));
            world.reaches("in", is_refused).await;
        } else {
            world.here("in").await;
            for name in backlog {
                assert_eq!(next(&probe).await.payload, *name);
            }
            client.settled("ORDERS", "weida", 0).await;
        }
        world.stop().await;
    }
}

/// [nats rule 5]: 2.9 takes such a consumer, forgets its filters, and would deliver everything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_19_n18_several_filters_need_a_server_that_knows_them() {
    for version in Version::ALL {
        let (server, client) = server_with_orders(version).await;
        for name in ["a", "b", "c"] {
            client.keep(&format!("orders.{name}"), name).await;
        }
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        let origin = orders().with("subject = ['orders.a', 'orders.c']");
        let world = World::start(
            &broker_of(&server),
            fabric,
            vec![consumes("in", origin)],
            Vec::new(),
        );
        if server.version() < (2, 10) {
            let broken =
                |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("2.10"));
            world.reaches("in", broken).await;
            let names = client.api("CONSUMER.NAMES.ORDERS", json!({})).await;
            assert_eq!(names["total"], 0, "no consumer was created");
        } else {
            assert_eq!(
                (next(&probe).await.payload, next(&probe).await.payload),
                ("a".into(), "c".into())
            );
            client.settled("ORDERS", "weida", 0).await;
        }
        world.stop().await;
    }
}
