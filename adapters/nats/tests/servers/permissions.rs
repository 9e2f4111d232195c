//! What a server allows can change while the gateway is connected. [nats 13: permission revoked at runtime]

use async_nats::ConnectOptions;
use serde_json::json;
use weida_bridge::{ConnectionState, DropCause, MemoryFabric, Outcome};

use crate::logins::password;
use crate::with_both;
use crate::world::{
    Client, Server, Version, World, broker_of, consumes, core, durable, envelope, keeps, push,
    reads, stream, writes,
};

with_both! {
    nats_13_a_permission_that_is_taken_away_concerns_its_own_routes;
    nats_19_n11_answers_and_streams_need_permissions_of_their_own;
}

/// Two users, one of whom may not use these subjects.
fn users(denied: &[&str]) -> String {
    let denied = json!({ "deny": denied });
    format!(
        "authorization {{ users: [{{ user: gw, password: pw, permissions: {{ publish: {denied}, subscribe: {denied} }} }}, \
         {{ user: other, password: pw }}] }}"
    )
}

async fn nats_13_a_permission_that_is_taken_away_concerns_its_own_routes(version: Version) {
    let nothing = users(&["nothing"]);
    let mut server = Server::start_with(version, &nothing).await;
    let login = ConnectOptions::with_user_and_password("other".to_owned(), "pw".to_owned());
    let client = Client(login.connect(server.url()).await.unwrap());
    client.stream("ORDERS", &["orders.>"]).await;
    let fabric = MemoryFabric::new();
    for route in ["open", "taken", "jobs"] {
        fabric.add_ingress(route, Outcome::Receipt);
    }
    let out = fabric.add_egress("out", 8);
    // Messages whose acknowledgements the reconnect cuts off come again after `ack_wait`.
    let jobs = durable("ORDERS", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '2s'");
    let sources = vec![
        reads("open", core("a.>")),
        reads("taken", core("secret.a")),
        consumes("jobs", jobs),
    ];
    let broker = broker_of(&server).with(&password("gw", "pw"));
    let world = World::start(&broker, fabric, sources, vec![writes("out")]);
    for route in ["open", "taken", "jobs", "out"] {
        world.here(route).await;
    }
    let secret = || envelope("secret.x", "1");
    assert_eq!(push(&out, secret()).await, Outcome::Receipt);

    let denied = ["secret.>", "$JS.API.CONSUMER.MSG.NEXT.>"];
    server.reload(&users(&denied)).await;
    let broken = |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("subscribe"));
    world.reaches("taken", broken).await;
    assert_eq!(
        push(&out, secret()).await,
        Outcome::Dropped(DropCause::NotAuthorized)
    );
    // More than was asked for before.
    for number in 0..300 {
        client.publish("orders.new", &number.to_string()).await;
    }
    let broken = |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("pull from the consumer"));
    world.reaches("jobs", broken).await;
    assert_eq!(push(&out, envelope("a.x", "1")).await, Outcome::Receipt);
    assert_eq!(
        world.fabric.state_of("open"),
        Some(ConnectionState::Connected)
    );

    server.reload(&nothing).await;
    world.cx.status.request_reconnect();
    world.here("taken").await;
    world.here("jobs").await;
    client.settled("ORDERS", "weida", 0).await;
    world.stop().await;
}

/// Many deployments deny the usual inbox: a route that needs answers says so, and another prefix helps.
async fn nats_19_n11_answers_and_streams_need_permissions_of_their_own(version: Version) {
    let denied = users(&["_INBOX.>", "$JS.API.CONSUMER.INFO.ORDERS.>"]);
    let server = Server::start_with(version, &denied).await;
    let start = |prefix: &str| {
        let fabric = MemoryFabric::new();
        fabric.add_ingress("open", Outcome::Receipt);
        fabric.add_ingress("jobs", Outcome::Receipt);
        fabric.add_egress("keep", 8);
        let out = fabric.add_egress("out", 8);
        let jobs = durable("ORDERS", "weida");
        let sources = vec![reads("open", core("a.>")), consumes("jobs", jobs)];
        let broker = broker_of(&server).with(&password("gw", "pw"));
        let broker = broker.with(&format!("nats.inbox_prefix = '{prefix}'"));
        let keep = keeps("keep", stream("ORDERS"));
        let world = World::start(&broker, fabric, sources, vec![writes("out"), keep]);
        // Its end would be that of the route.
        (world, out)
    };
    let (world, out) = start("_INBOX");
    assert_eq!(push(&out, envelope("a.x", "1")).await, Outcome::Receipt);
    let broken =
        |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("inbox_prefix"));
    world.reaches("keep", broken).await;
    world.reaches("jobs", broken).await;
    world.here("open").await;
    world.stop().await;
    let (world, _out) = start("_GW");
    world.here("keep").await;
    let broken = |reach| matches!(reach, ConnectionState::Failed(why) if why.contains("JetStream"));
    world.reaches("jobs", broken).await;
    world.stop().await;
}
