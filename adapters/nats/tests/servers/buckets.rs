//! Values of buckets: read, written, watched. [nats 7]

use serde_json::json;
use weida_bridge::{MemoryFabric, Outcome, Refusal};
use weida_testkit::eventually;

use crate::with_both;
use crate::world::{
    PATIENCE, Server, Table, Version, World, asks, broker_of, client_of, envelope, keeps, next,
    push, request, watches,
};

with_both! {
    nats_19_n19_values_are_written_read_and_watched;
}

async fn nats_19_n19_values_are_written_read_and_watched(version: Version) {
    let mut server = Server::start(version).await;
    let client = client_of(&server).await;
    let config = json!({
        "name": "KV_cfg", "subjects": ["$KV.cfg.>"], "max_msgs_per_subject": 1,
        "allow_rollup_hdrs": true, "deny_delete": true, "discard": "new",
    });
    client.api("STREAM.CREATE.KV_cfg", config).await;
    let fabric = MemoryFabric::new();
    let put = fabric.add_egress("put", 8);
    let get = fabric.add_egress("get", 8);
    let changes = fabric.add_ingress(
        "watch",
        Outcome::Fanned {
            copies: 1,
            dropped: 0,
        },
    );
    let bucket = || Table::new("bucket = 'cfg'");
    let sinks = vec![
        keeps("put", bucket()),
        asks("get", bucket().with("kv = 'get'")),
    ];
    let world = World::start(
        &broker_of(&server),
        fabric,
        vec![watches("watch", "cfg", "app.>")],
        sinks,
    );
    world.here("put").await;
    world.here("get").await;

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
        (&*value.payload, value.meta.get("revision")),
        (&b"1"[..], Some("1"))
    );

    // Only whoever knows the value replaces it.
    let mut replace = envelope("app.a", "2");
    replace.meta.push("revision", "1").unwrap();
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

    // What changed meanwhile comes after the outage, and nothing that came before it.
    server.kill_and_start_again().await;
    let client = client_of(&server).await;
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("KV-Operation", "DEL");
    let deleted = client
        .0
        .request_with_headers("$KV.cfg.app.a", headers, "".into());
    deleted.await.unwrap();
    let deleted = next(&changes).await;
    assert_eq!(
        (&*deleted.payload, deleted.meta.get("nats.kv-op")),
        (&b""[..], Some("DEL"))
    );
    let gone = async || request(&get, envelope("app.a", "")).await;
    world.here("get").await;
    assert_eq!(gone().await, Outcome::Refused(Refusal::UnknownEndpoint));
    assert!(eventually(|| changes.try_next().is_none(), PATIENCE).await);
    world.stop().await;
}
