//! Tests of servers behind WebSocket, and of JetStream in another domain or account.

use sha2::{Digest, Sha256};
use weida_engine::{MemoryRouteTable, Outcome};
use weida_testkit::{TestCa, free_port};

use crate::fixture::{
    Fixture, Server, Table, TestClient, Version, broker_config, bucket_source, connect_client,
    envelope, next, push, request, request_sink, stream, stream_sink, stream_source,
};
use crate::with_both;

with_both! {
    jetstream_works_over_websocket;
    pin_applies_to_every_connection;
    jetstream_of_another_account_is_reached_by_its_prefix;
    jetstream_of_another_domain_is_reached_through_a_leaf_node;
}

const ROUTES: [&str; 5] = ["put", "get", "watch", "out", "in"];

async fn create_stream_and_bucket(client: &TestClient) {
    client.create_stream("S", &["s.>"]).await;
    client.create_stream("KV_cfg", &["$KV.cfg.>"]).await;
}

/// Writes and reads the stream `S` and the bucket `cfg`, which takes both kinds of connection.
async fn assert_jetstream_works(broker: &Table) {
    let route_table = MemoryRouteTable::new();
    let [put, get, out] = ["put", "get", "out"].map(|route| route_table.add_egress(route, 8));
    let [watch, consumed] = ["watch", "in"].map(|id| route_table.add_ingress(id, Outcome::Receipt));
    let bucket = || Table::new("bucket = 'cfg'");
    let sources = vec![
        bucket_source("watch", "cfg", ">"),
        stream_source("in", Table::new("stream = 'S'")),
    ];
    let sinks = vec![
        stream_sink("put", bucket()),
        request_sink("get", bucket().with("kv = 'get'")),
        stream_sink("out", stream("S")),
    ];
    let fixture = Fixture::start(broker, route_table, sources, sinks);
    for route in ROUTES {
        fixture.wait_connected(route).await;
    }
    let large = "x".repeat(200_000);
    assert_eq!(
        push(&out, envelope("s.a", large.clone())).await,
        Outcome::Accepted
    );
    assert_eq!(next(&consumed).await.payload, large);
    assert_eq!(push(&put, envelope("a", "on")).await, Outcome::Accepted);
    assert_eq!(next(&watch).await.topic.as_str(), "a");
    let value = request(&get, envelope("a", "")).await;
    assert!(
        matches!(&value, Outcome::Reply(reply) if reply.payload == "on"),
        "{value:?}"
    );
    fixture.stop().await;
}

async fn jetstream_works_over_websocket(version: Version) {
    let port = free_port();
    let config = format!("websocket {{ listen: 127.0.0.1:{port}, no_tls: true }}");
    let server = Server::start_with(version, &config).await;
    create_stream_and_bucket(&connect_client(&server).await).await;
    assert_jetstream_works(&Table::new(&format!("url = 'ws://127.0.0.1:{port}'"))).await;
}

async fn pin_applies_to_every_connection(version: Version) {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let certificate = TestCa::new().unwrap().server(&["elsewhere"]).unwrap();
    let (cert, key) = certificate.write_to(dir.path(), "server").unwrap();
    let tls = format!("tls {{ cert_file: {cert:?}, key_file: {key:?} }}");
    let config = format!("websocket {{ listen: 127.0.0.1:{port}, {tls} }}");
    let mut server = Server::start_with(version, &config).await;
    create_stream_and_bucket(&connect_client(&server).await).await;
    server.reconfigure(&format!("{config}\n{tls}"));
    server.kill_and_restart().await;

    let digest = Sha256::digest(&certificate.cert_der);
    let digits: Vec<_> = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    let broker = |url: &str, pin: &str| Table::new(&format!("url = '{url}'\ntls.pin = '{pin}'"));
    for url in [
        format!("wss://127.0.0.1:{port}"),
        format!("tls://127.0.0.1:{}", server.port),
    ] {
        assert_jetstream_works(&broker(&url, &digits.concat())).await;
        let wrong = broker(&url, &"0".repeat(64));
        let (watch, _probe) = Fixture::with_source(&wrong, bucket_source("watch", "cfg", ">"));
        watch.wait_reconnecting("watch", "tls.pin").await;
        let (put, _probe) = Fixture::with_sink(&wrong, stream_sink("out", stream("S")));
        put.wait_reconnecting("out", "tls.pin").await;
    }
}

async fn jetstream_of_another_account_is_reached_by_its_prefix(version: Version) {
    let config = r#"
        accounts {
            OWNER {
                jetstream = enabled, users: [{ user: owner, password: owner }]
                exports: [
                    { service: "$JS.API.>", response_type: stream }
                    { service: "$JS.ACK.>" }, { service: "$KV.>" }, { service: "s.>" }
                ]
            }
            GUEST {
                users: [{ user: guest, password: guest }]
                imports: [
                    { service: { account: OWNER, subject: "$JS.API.>" }, to: "owner.api.>" }
                    { service: { account: OWNER, subject: "$KV.>" }, to: "owner.api.$KV.>" }
                    { service: { account: OWNER, subject: "$JS.ACK.>" } }
                    { service: { account: OWNER, subject: "s.>" } }
                ]
            }
        }
        no_auth_user: guest"#;
    let server = Server::start_with(version, config).await;
    let login = async_nats::ConnectOptions::with_user_and_password("owner".into(), "owner".into());
    create_stream_and_bucket(&TestClient(login.connect(server.url()).await.unwrap())).await;
    let broker = broker_config(&server).with("nats.jetstream_prefix = 'owner.api'");
    assert_jetstream_works(&broker).await;
}

async fn jetstream_of_another_domain_is_reached_through_a_leaf_node(version: Version) {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let jetstream = |domain: &str| {
        let store = dir.path().join(domain);
        format!("server_name: {domain}\njetstream: {{ domain: {domain}, store_dir: {store:?} }}")
    };
    let hub = format!(
        "{}\nleafnodes {{ listen: 127.0.0.1:{port} }}",
        jetstream("hub")
    );
    let hub = Server::start_with(version, &hub).await;
    create_stream_and_bucket(&connect_client(&hub).await).await;
    let remote = format!("leafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{port}\" }}] }}");
    let leaf = Server::start_with(version, &format!("{}\n{remote}", jetstream("leaf"))).await;
    assert_jetstream_works(&broker_config(&leaf).with("nats.jetstream_domain = 'hub'")).await;
}
