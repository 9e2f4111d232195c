//! Order and `max_deliver` across kills, pauses and a full stream.

use std::time::Duration;

use serde_json::json;
use weida_bridge::engine::{Ordering, RouteSettings};
use weida_bridge::memory::IngressProbe;
use weida_bridge::{Fabric, MemoryFabric, Outcome};
use weida_nats::metrics::{NACKED, PUBLISH_ACKS, REDELIVERED};
use weida_testkit::{TcpRelay, eventually, eventually_some};

use crate::outages::{broker_behind, relay};
use crate::streams::{orders, server_with_orders};
use crate::support::RouteEnd;
use crate::with_both;
use crate::world::{
    Client, PATIENCE, Server, Table, Version, World, broker_of, client_of, consumes, envelope,
    keeps, next, stream,
};

with_both! {
    messages_of_a_killed_gateway_come_first;
    exclusive_consumer_does_not_wait_for_ack_wait_after_a_kill;
    paused_route_leaves_its_messages_to_another_gateway;
    pauses_do_not_use_up_max_deliver;
    pull_requests_of_a_half_open_connection_take_no_messages_away;
    second_gateway_continues_a_total_order;
    old_message_does_not_acknowledge_one_of_a_recreated_stream;
    full_stream_keeps_the_order_while_it_is_drained;
    redelivered_message_is_stored_once;
}

const MESSAGES: u64 = 400;
const LONG: &str = "ack_wait = '10m'";

async fn filled(version: Version) -> (Server, Client) {
    let (server, client) = server_with_orders(version).await;
    for number in 0..MESSAGES {
        client.keep("orders.new", &number.to_string()).await;
    }
    (server, client)
}

fn source(from: Table, ordering: Ordering) -> RouteEnd {
    let mut source = consumes("in", from);
    source.spec.ordering = ordering;
    source
}

fn start(server: &Server, origin: &RouteEnd) -> (World, IngressProbe) {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let sources = vec![origin.clone()];
    (
        World::start(&broker_of(server), fabric, sources, Vec::new()),
        probe,
    )
}

/// Starts a gateway whose route admits nothing, and waits until it holds a full window.
async fn start_stalled(server: &Server, origin: &RouteEnd) -> (World, IngressProbe) {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.stall();
    let sources = vec![origin.clone()];
    let world = World::start(&broker_of(server), fabric, sources, Vec::new());
    let client = client_of(server).await;
    let is_full = || async {
        let info = client.ask("CONSUMER.INFO.ORDERS.weida", json!({})).await;
        (info["num_ack_pending"] == origin.spec.max_in_flight).then_some(())
    };
    assert!(eventually_some(is_full, PATIENCE).await.is_some());
    (world, probe)
}

async fn arrive_in_order(probe: &IngressProbe) {
    for number in 0..MESSAGES {
        assert_eq!(next(probe).await.payload, number.to_string());
    }
}

async fn kill_and_resume(version: Version, origin: RouteEnd) {
    let (server, client) = filled(version).await;
    start_stalled(&server, &origin).await.0.kill();
    let (world, probe) = start(&server, &origin);
    arrive_in_order(&probe).await;
    client.settled("ORDERS", "weida", 0).await;
    world.stop().await;
    assert_eq!(probe.seen(), MESSAGES);
}

async fn messages_of_a_killed_gateway_come_first(version: Version) {
    kill_and_resume(version, consumes("in", orders())).await;
}

async fn exclusive_consumer_does_not_wait_for_ack_wait_after_a_kill(version: Version) {
    kill_and_resume(version, source(orders().with(LONG), Ordering::PerKey)).await;
}

async fn paused_route_leaves_its_messages_to_another_gateway(version: Version) {
    let (server, _client) = filled(version).await;
    let origin = consumes("in", orders().with(LONG));
    let (paused, unused) = start_stalled(&server, &origin).await;
    unused.pause(true);
    assert!(eventually(|| paused.count(&NACKED) == 256, PATIENCE).await);
    let (other, probe) = start(&server, &origin);
    arrive_in_order(&probe).await;
    assert_eq!((unused.seen(), paused.count(&NACKED)), (0, 256));
    tokio::join!(paused.stop(), other.stop());
}

async fn pauses_do_not_use_up_max_deliver(version: Version) {
    let (server, client) = filled(version).await;
    let origin = consumes("in", orders().with("max_deliver = 5"));
    let (world, probe) = start_stalled(&server, &origin).await;
    probe.pause(true);
    assert!(eventually(|| world.count(&NACKED) == 256, PATIENCE).await);
    probe.pause(false);
    assert!(eventually(|| world.count(&REDELIVERED) == 256, PATIENCE).await);
    probe.pause(true);
    // Longer than ack_wait.
    tokio::time::sleep(Duration::from_secs(3)).await;
    probe.pause(false);
    probe.resume();
    arrive_in_order(&probe).await;
    client.settled("ORDERS", "weida", 0).await;
    assert_eq!(
        (world.count(&NACKED), world.count(&REDELIVERED)),
        (256, 256)
    );
    world.stop().await;
}

async fn has_waiting_pulls(client: &Client, count: u64) {
    let has_all = || async {
        let info = client.ask("CONSUMER.INFO.ORDERS.weida", json!({})).await;
        (info["num_waiting"] == count).then_some(())
    };
    assert!(eventually_some(has_all, PATIENCE).await.is_some());
}

async fn pull_requests_of_a_half_open_connection_take_no_messages_away(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let firewall = relay(&server).await;
    let path = TcpRelay::start(firewall.addr(), 0).await.unwrap();
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let sources = vec![consumes("in", orders().with(LONG))];
    let world = World::start(&broker_behind(&server, &path), fabric, sources, Vec::new());
    has_waiting_pulls(&client, 2).await;
    // Only the gateway learns that its connection has ended.
    firewall.freeze();
    path.redirect(([127, 0, 0, 1], server.port).into());
    path.cut();
    has_waiting_pulls(&client, 4).await;
    for number in 0..MESSAGES {
        client.keep("orders.new", &number.to_string()).await;
    }
    arrive_in_order(&probe).await;
    world.stop().await;
}

/// Both gateways write to one route here, which therefore sees the order of the destination.
async fn second_gateway_continues_a_total_order(version: Version) {
    let (server, _client) = filled(version).await;
    let origin = source(orders().with(LONG), Ordering::Total);
    let (first, probe) = start(&server, &origin);
    probe.hold();
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    let sources = vec![origin];
    let second = World::start(
        &broker_of(&server),
        first.fabric.clone(),
        sources,
        Vec::new(),
    );
    second.here("in").await;
    tokio::join!(first.stop(), async { probe.release_all() });
    let mut last = 0;
    while last < MESSAGES - 1 {
        let payload = next(&probe).await.payload;
        let number: u64 = str::from_utf8(&payload).unwrap().parse().unwrap();
        assert!(number <= last + 1, "{number} after {last}");
        last = last.max(number);
    }
    second.stop().await;
}

async fn old_message_does_not_acknowledge_one_of_a_recreated_stream(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let (world, probe) = start(&server, &consumes("in", orders()));
    probe.hold();
    client.keep("orders.new", "old").await;
    assert_eq!(next(&probe).await.payload, "old");
    client.api("STREAM.DELETE.ORDERS", json!({})).await;
    client.stream("ORDERS", &["orders.>"]).await;
    for payload in ["first", "second"] {
        client.keep("orders.new", payload).await;
    }
    for payload in ["first", "second"] {
        assert_eq!(next(&probe).await.payload, payload);
    }
    probe.release(1);
    assert!(eventually(|| world.fabric.counters("in").delivered == 1, PATIENCE).await);
    client.settled("ORDERS", "weida", 2).await;
    probe.release_all();
    client.settled("ORDERS", "weida", 0).await;
    world.stop().await;
}

async fn full_stream_keeps_the_order_while_it_is_drained(version: Version) {
    let server = Server::start(version).await;
    let config = json!({
        "name": "ORDERS", "subjects": ["orders.>"], "retention": "workqueue", "discard": "new",
        "max_msgs": 40,
    });
    client_of(&server)
        .await
        .api("STREAM.CREATE.ORDERS", config)
        .await;
    let fabric = MemoryFabric::new();
    let backoff = (Duration::from_millis(1), Duration::from_millis(20));
    fabric.add_route(
        "out",
        RouteSettings {
            backoff,
            ..RouteSettings::default()
        },
    );
    let mut source = fabric.source(&"out".into()).unwrap();
    for number in 0..MESSAGES {
        source.push(None, envelope("orders.new", number.to_string()));
    }
    source.acks(&mut Vec::new()).await;
    let sinks = vec![keeps("out", stream("ORDERS"))];
    let writer = World::start(&broker_of(&server), fabric, Vec::new(), sinks);
    assert!(
        eventually(
            || writer.count_with(&PUBLISH_ACKS, &[("duplicate", "no")]) == 40,
            PATIENCE
        )
        .await
    );
    let (reader, probe) = start(&server, &consumes("in", orders()));
    arrive_in_order(&probe).await;
    tokio::join!(writer.stop(), reader.stop());
}

/// The first gateway stores the messages and is killed before it acknowledges them.
async fn redelivered_message_is_stored_once(version: Version) {
    let (server, client) = server_with_orders(version).await;
    client.stream("OUT", &["out"]).await;
    client.keep("orders.new", "once").await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let mut sink = keeps("out", stream("OUT"));
    sink.spec.route.topic = weida_bridge::Template::parse("out", &weida_nats::NATS).unwrap();
    let writer = World::start(&broker_of(&server), fabric, Vec::new(), vec![sink]);
    for _ in 0..2 {
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("in", Outcome::Receipt);
        probe.hold();
        let sources = vec![source(orders(), Ordering::PerKey)];
        let reader = World::start(&broker_of(&server), fabric, sources, Vec::new());
        assert_eq!(out.push(next(&probe).await).await, Outcome::Accepted);
        reader.kill();
    }
    assert_eq!(
        (
            client.kept("OUT").await,
            writer.count_with(&PUBLISH_ACKS, &[("duplicate", "yes")])
        ),
        (1, 1)
    );
    writer.stop().await;
}
