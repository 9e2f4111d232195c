//! Tests of missing and revoked permissions.

use async_nats::ConnectOptions;
use serde_json::json;
use weida_engine::{ConnectionState, DropCause, MemoryRouteTable, Outcome};

use crate::fixture::{
    Fixture, Server, TestClient, Version, broker_config, core, durable, envelope, push, stream,
    stream_sink, stream_source, subject_sink, subject_source,
};
use crate::logins::password;
use crate::with_both;

with_both! {
    revoked_permission_affects_only_its_routes;
    denied_inbox_or_jetstream_api_is_reported;
}

/// Returns a server configuration with two users, of which `gw` is denied these subjects.
fn users(denied: &[&str]) -> String {
    let denied = json!({ "deny": denied });
    format!(
        "authorization {{ users: [{{ user: gw, password: pw, \
         permissions: {{ publish: {denied}, subscribe: {denied} }} }}, \
         {{ user: other, password: pw }}] }}"
    )
}

async fn revoked_permission_affects_only_its_routes(version: Version) {
    let allow_all = users(&["nothing"]);
    let mut server = Server::start_with(version, &allow_all).await;
    let login = ConnectOptions::with_user_and_password("other".to_owned(), "pw".to_owned());
    let client = TestClient(login.connect(server.url()).await.unwrap());
    client.create_stream("ORDERS", &["orders.>"]).await;
    let route_table = MemoryRouteTable::new();
    for route in ["open", "taken", "jobs"] {
        route_table.add_ingress(route, Outcome::Receipt);
    }
    let out = route_table.add_egress("out", 8);
    // Messages whose acknowledgements are lost in the reconnect are redelivered after `ack_wait`.
    let jobs = durable("ORDERS", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '2s'");
    let sources = vec![
        subject_source("open", core("a.>")),
        subject_source("taken", core("secret.a")),
        stream_source("jobs", jobs),
    ];
    let broker = broker_config(&server).with(&password("gw", "pw"));
    let fixture = Fixture::start(&broker, route_table, sources, vec![subject_sink("out")]);
    for route in ["open", "taken", "jobs", "out"] {
        fixture.wait_connected(route).await;
    }
    let secret = || envelope("secret.x", "1");
    assert_eq!(push(&out, secret()).await, Outcome::Receipt);

    let denied = ["secret.>", "$JS.API.CONSUMER.MSG.NEXT.>"];
    server.reload(&users(&denied)).await;
    fixture.wait_failed("taken", "subscribe").await;
    assert_eq!(
        push(&out, secret()).await,
        Outcome::Dropped(DropCause::NotAuthorized)
    );
    // More messages than the open pull requests cover.
    for number in 0..300 {
        client.publish("orders.new", &number.to_string()).await;
    }
    fixture.wait_failed("jobs", "pull from the consumer").await;
    assert_eq!(push(&out, envelope("a.x", "1")).await, Outcome::Receipt);
    assert_eq!(
        fixture.route_table.state_of("open"),
        Some(ConnectionState::Connected)
    );

    server.reload(&allow_all).await;
    fixture.cx.status.request_reconnect();
    fixture.wait_connected("taken").await;
    fixture.wait_connected("jobs").await;
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    fixture.stop().await;
}

/// Many deployments deny the default inbox. A route that needs replies reports that, and another
/// prefix fixes it.
async fn denied_inbox_or_jetstream_api_is_reported(version: Version) {
    let denied = users(&["_INBOX.>", "$JS.API.CONSUMER.INFO.ORDERS.>"]);
    let server = Server::start_with(version, &denied).await;
    let start = |prefix: &str| {
        let route_table = MemoryRouteTable::new();
        route_table.add_ingress("open", Outcome::Receipt);
        route_table.add_ingress("jobs", Outcome::Receipt);
        route_table.add_egress("keep", 8);
        let out = route_table.add_egress("out", 8);
        let jobs = durable("ORDERS", "weida");
        let sources = vec![
            subject_source("open", core("a.>")),
            stream_source("jobs", jobs),
        ];
        let broker = broker_config(&server).with(&password("gw", "pw"));
        let broker = broker.with(&format!("nats.inbox_prefix = '{prefix}'"));
        let stream_route = stream_sink("keep", stream("ORDERS"));
        let fixture = Fixture::start(
            &broker,
            route_table,
            sources,
            vec![subject_sink("out"), stream_route],
        );
        // Dropping the probe would close the route.
        (fixture, out)
    };
    let (fixture, out) = start("_INBOX");
    assert_eq!(push(&out, envelope("a.x", "1")).await, Outcome::Receipt);
    fixture.wait_failed("keep", "reply inbox").await;
    fixture.wait_failed("jobs", "reply inbox").await;
    fixture.wait_connected("open").await;
    fixture.stop().await;
    let (fixture, _out) = start("_GW");
    fixture.wait_connected("keep").await;
    fixture.wait_failed("jobs", "JetStream").await;
    fixture.stop().await;
}
