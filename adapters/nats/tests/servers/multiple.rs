//! Tests of routes with several subjects, and of several routes on one stream.

use serde_json::json;
use sha2::{Digest, Sha256};
use weida_bridge::{MemoryRouteTable, Outcome};

use crate::fixture::{
    Fixture, Server, Table, Version, broker_config, connect_client, next, stream_source,
    subject_source, warm_up,
};
use crate::streams::server_with_orders;
use crate::with_both;

with_both! {
    message_matching_several_core_subjects_is_forwarded_once;
    default_consumers_of_an_earlier_release_are_adopted;
}

async fn message_matching_several_core_subjects_is_forwarded_once(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    for queue in ["", "queue = 'gw'"] {
        let from = Table::new("subject = ['a.*.c', 'a.b.*', 'a.b.c']").with(queue);
        let (fixture, probe) =
            Fixture::with_source(&broker_config(&server), subject_source("in", from));
        fixture.wait_connected("in").await;
        warm_up(&client, "a.b.x", &probe).await;
        let subjects = ["a.b.c", "a.x.c", "a.b.x"].repeat(20);
        for (number, subject) in subjects.iter().enumerate() {
            client.publish(subject, &number.to_string()).await;
        }
        for number in 0..subjects.len() {
            assert_eq!(next(&probe).await.payload, number.to_string(), "{queue}");
        }
        fixture.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_matching_several_stream_filters_is_forwarded_once() {
    let (server, client) = server_with_orders(Version::Current).await;
    let subjects = ["orders.b.c", "orders.x.c", "orders.b.x"];
    for subject in subjects {
        client.stream_publish(subject, subject).await;
    }
    let from =
        Table::new("stream = 'ORDERS'\nsubject = ['orders.*.c', 'orders.b.*', 'orders.b.c']");
    let (fixture, probe) = Fixture::with_source(&broker_config(&server), stream_source("in", from));
    fixture.wait_connected("in").await;
    for subject in subjects {
        assert_eq!(next(&probe).await.payload, subject);
    }
    fixture.stop().await;
    assert_eq!(probe.seen(), 3);
}

/// An earlier gateway release may have recorded a different destination digest in the consumer's
/// description.
async fn default_consumers_of_an_earlier_release_are_adopted(version: Version) {
    let (server, client) = server_with_orders(version).await;
    for payload in ["1", "2", "3"] {
        client.stream_publish("orders.new", payload).await;
    }
    let route_table = MemoryRouteTable::new();
    let gateway = route_table.context().process.gateway_id;
    let routes = [("a", 2), ("b", 3)];
    for (route, start) in routes {
        let digest = u32::from_be_bytes(*Sha256::digest(route).first_chunk().unwrap());
        let name = format!("weida-{gateway}-{digest:08x}");
        let config = json!({
            "durable_name": name,
            "description": format!("route {route} to 0123abcd"),
            "ack_policy": "explicit",
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": start,
        });
        let request = json!({ "stream_name": "ORDERS", "config": config });
        let create = format!("CONSUMER.DURABLE.CREATE.ORDERS.{name}");
        client.api(&create, request).await;
    }
    let probes = routes.map(|(route, _)| route_table.add_ingress(route, Outcome::Receipt));
    let sources = routes.map(|(route, _)| stream_source(route, Table::new("stream = 'ORDERS'")));
    let fixture = Fixture::reading(&server, route_table, sources.into());
    for (probe, (_, start)) in probes.iter().zip(routes) {
        assert_eq!(next(probe).await.payload, start.to_string());
    }
    fixture.stop().await;
    assert_eq!(client.api("INFO", json!({})).await["consumers"], 2);
}
