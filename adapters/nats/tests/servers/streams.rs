//! Streams both ways: acknowledged last, repeated without duplicates. [nats 4]

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;
use weida_bridge::{AckOn, DropCause, MemoryFabric, Outcome, Refusal};
use weida_nats::metrics::{ACKED, NACKED, PUBLISH_ACKS, REDELIVERED, TERMINATED};
use weida_testkit::{Direction, eventually};

use crate::outages::{broker_behind, relay};
use crate::with_both;
use crate::world::{
    Client, PATIENCE, Server, Table, Version, World, broker_of, client_of, consumes, durable,
    envelope, keeps, next, publish_raw, push, stream,
};

with_both! {
    nats_19_n04_a_message_is_acknowledged_when_its_route_is_done;
    nats_19_n08_poison_ends_and_the_rest_goes_on;
    nats_19_n10_slow_work_is_not_delivered_twice;
    nats_19_n22_a_gateway_that_leaves_gives_back_what_it_did_not_finish;
    nats_19_n24_a_full_stream_says_so_and_takes_more_when_there_is_room;
    nats_n16_a_malformed_header_in_a_stream_stops_nothing;
    a_repeated_publish_is_one_message;
    a_stream_stores_a_copy_again_after_its_duplicate_window;
    nats_18_11_a_lost_acknowledgement_doubles_nothing;
    two_senders_may_call_their_messages_the_same;
    nats_scenario_16_a_consumer_with_a_small_window_is_obeyed;
}

/// The consumer of most tests: made by the route.
pub(crate) fn orders() -> Table {
    durable("ORDERS", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '2s'")
        .with("max_deliver = -1")
}

pub(crate) async fn server_with_orders(version: Version) -> (Server, Client) {
    let server = Server::start(version).await;
    let client = client_of(&server).await;
    client.stream("ORDERS", &["orders.>"]).await;
    (server, client)
}

async fn nats_19_n04_a_message_is_acknowledged_when_its_route_is_done(version: Version) {
    let (server, client) = server_with_orders(version).await;
    for number in 0..1000 {
        client.keep("orders.new", &number.to_string()).await;
    }
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Processed);
    probe.hold();
    let mut source = consumes("in", orders());
    source.spec.route.ack_on = AckOn::Processed;
    let world = World::start(&broker_of(&server), fabric, vec![source], Vec::new());
    assert!(
        eventually(|| probe.held() == 256, PATIENCE).await,
        "{}",
        probe.held()
    );
    let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
    assert_eq!(
        info["num_ack_pending"], 256,
        "nothing is acknowledged early"
    );
    probe.release_all();
    client.settled("ORDERS", "weida", 0).await;
    assert_eq!(probe.seen(), 1000, "each once");
    for number in 0..1000 {
        assert_eq!(next(&probe).await.payload, number.to_string());
    }
    assert!(eventually(|| world.count(&ACKED) == 1000, PATIENCE).await);
    world.stop().await;
}

/// Whoever set the consumer up allows five messages in hand. [gateway 17: 16]
async fn nats_scenario_16_a_consumer_with_a_small_window_is_obeyed(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let config = json!({ "durable_name": "weida", "ack_policy": "explicit", "max_ack_pending": 5 });
    let request = json!({ "stream_name": "ORDERS", "config": config });
    let made = "CONSUMER.DURABLE.CREATE.ORDERS.weida";
    client.api(made, request).await;
    for number in 0..20 {
        client.keep("orders.new", &number.to_string()).await;
    }
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let origin = durable("ORDERS", "weida").with("batch = 5");
    let world = World::start(
        &broker_of(&server),
        fabric,
        vec![consumes("in", origin)],
        Vec::new(),
    );
    for taken in (5..=20).step_by(5) {
        let in_hand = || (probe.seen(), probe.held()) == (taken, 5);
        assert!(eventually(in_hand, PATIENCE).await);
        let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
        assert_eq!(info["num_ack_pending"], 5);
        probe.release(5);
    }
    client.settled("ORDERS", "weida", 0).await;
    world.stop().await;
}

async fn two_senders_may_call_their_messages_the_same(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let to = stream("ORDERS");
    let sinks = vec![keeps("out", to)];
    let world = World::start(&broker_of(&server), fabric, Vec::new(), sinks);
    world.here("out").await;
    for sender in ["north", "south"] {
        let mut message = envelope("orders.new", sender);
        message.meta.push("message-id", "1").unwrap();
        assert_eq!(push(&out, message).await, Outcome::Accepted);
    }
    assert_eq!(client.kept("ORDERS").await, 2);
    world.stop().await;
}

async fn nats_19_n08_poison_ends_and_the_rest_goes_on(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe
        .then(Outcome::Refused(Refusal::Rejected))
        .then(Outcome::Unavailable)
        .then(Outcome::Expired);
    for number in 0..4 {
        client.keep("orders.new", &number.to_string()).await;
    }
    let world = World::start(
        &broker_of(&server),
        fabric,
        vec![consumes("in", orders())],
        Vec::new(),
    );
    client.settled("ORDERS", "weida", 0).await;
    assert_eq!(probe.seen(), 5, "one message was returned and redelivered");
    let counted = || {
        (
            world.count(&TERMINATED),
            world.count(&NACKED),
            world.count(&ACKED),
        )
    };
    assert!(
        eventually(|| counted() == (2, 1, 2), PATIENCE).await,
        "{:?}",
        counted()
    );
    world.stop().await;
}

/// Three times longer than the server waits. [nats 18.8]
async fn nats_19_n10_slow_work_is_not_delivered_twice(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let world = World::start(
        &broker_of(&server),
        fabric,
        vec![consumes("in", orders())],
        Vec::new(),
    );
    client.keep("orders.new", "slow").await;
    next(&probe).await;
    tokio::time::sleep(Duration::from_secs(6)).await;
    probe.release_all();
    client.settled("ORDERS", "weida", 0).await;
    assert_eq!((probe.seen(), world.count(&REDELIVERED)), (1, 0));
    world.stop().await;
}

async fn nats_19_n22_a_gateway_that_leaves_gives_back_what_it_did_not_finish(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let slow = orders().with("ack_wait = '600s'");
    for number in 0..200 {
        client.keep("orders.new", &number.to_string()).await;
    }
    let first = MemoryFabric::new();
    let stuck = first.add_ingress("in", Outcome::Receipt);
    stuck.hold();
    let world = World::start_with(
        Duration::from_millis(500),
        &broker_of(&server),
        first,
        vec![consumes("in", slow.clone())],
        Vec::new(),
    );
    assert!(eventually(|| stuck.held() == 200, PATIENCE).await);
    world.stop().await;
    let second = MemoryFabric::new();
    let probe = second.add_ingress("in", Outcome::Receipt);
    let world = World::start(
        &broker_of(&server),
        second,
        vec![consumes("in", slow)],
        Vec::new(),
    );
    assert!(
        eventually(|| probe.seen() == 200, PATIENCE).await,
        "{}",
        probe.seen()
    );
    client.settled("ORDERS", "weida", 0).await;
    world.stop().await;
}

async fn nats_19_n24_a_full_stream_says_so_and_takes_more_when_there_is_room(version: Version) {
    let server = Server::start(version).await;
    let client = client_of(&server).await;
    let config = json!({ "name": "SMALL", "subjects": ["s.>"], "max_msgs": 2, "discard": "new" });
    client.api("STREAM.CREATE.SMALL", config).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let to = stream("SMALL");
    let sink = keeps("out", to);
    let world = World::start(&broker_of(&server), fabric, Vec::new(), vec![sink]);
    for _ in 0..2 {
        assert_eq!(push(&out, envelope("s.x", "1")).await, Outcome::Accepted);
    }
    let full = push(&out, envelope("s.x", "1")).await;
    assert_eq!(full, Outcome::Unavailable);
    client.api("STREAM.PURGE.SMALL", json!({})).await;
    assert_eq!(push(&out, envelope("s.x", "1")).await, Outcome::Accepted);
    let nowhere = push(&out, envelope("other.x", "1")).await;
    assert_eq!(nowhere, Outcome::Dropped(DropCause::Unroutable));
    client.api("STREAM.DELETE.SMALL", json!({})).await;
    assert_eq!(push(&out, envelope("s.x", "1")).await, Outcome::Unavailable);
    world.stop().await;
}

/// Named loss N16, where it would come again for ever.
async fn nats_n16_a_malformed_header_in_a_stream_stops_nothing(version: Version) {
    let (server, client) = server_with_orders(version).await;
    publish_raw(
        &server,
        "orders.odd",
        b"NATS/1.0\r\nx: \xe4\r\ny: 1\r\n\r\n",
        b"odd",
    )
    .await;
    client.keep("orders.new", "plain").await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("in", Outcome::Receipt);
    let world = World::start(
        &broker_of(&server),
        fabric,
        vec![consumes("in", orders())],
        Vec::new(),
    );
    client.settled("ORDERS", "weida", 0).await;
    let mut payloads = BTreeSet::new();
    while let Some(message) = probe.try_next() {
        if message.payload == "odd" {
            assert_eq!(
                message.meta.get("y"),
                Some("1"),
                "the valid headers are forwarded"
            );
        }
        payloads.insert(message.payload);
    }
    assert_eq!(payloads.len(), 2, "{payloads:?}");
    world.stop().await;
}

/// The same message again, as a route sends it that heard no acknowledgement. [BR-12]
async fn a_repeated_publish_is_one_message(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 64);
    let target = stream("ORDERS");
    let sink = keeps("out", target);
    let world = World::start(&broker_of(&server), fabric, Vec::new(), vec![sink]);
    world.here("out").await;
    let mut pushes = JoinSet::new();
    for number in 0..100 {
        let (out, first) = (out.clone(), envelope("orders.new", number.to_string()));
        pushes.spawn(async move {
            let again = first.clone();
            for message in [first, again] {
                assert_eq!(push(&out, message).await, Outcome::Accepted);
            }
        });
    }
    while let Some(pushed) = pushes.join_next().await {
        pushed.unwrap();
    }
    assert_eq!(client.kept("ORDERS").await, 100);
    assert_eq!(
        (
            world.count_with(&PUBLISH_ACKS, &[("duplicate", "no")]),
            world.count_with(&PUBLISH_ACKS, &[("duplicate", "yes")])
        ),
        (100, 100)
    );
    // Equal in everything but that they are two messages.
    for _ in 0..2 {
        assert_eq!(
            push(&out, envelope("orders.new", "same")).await,
            Outcome::Accepted
        );
    }
    assert_eq!(client.kept("ORDERS").await, 102);
    world.stop().await;
}

/// The stream has the message, and its word is lost on the way back.
async fn nats_18_11_a_lost_acknowledgement_doubles_nothing(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let relay = relay(&server).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let sinks = vec![keeps("out", stream("ORDERS"))];
    let broker = broker_behind(&server, &relay).with("nats.ping_interval = '300ms'");
    let world = World::start(&broker, fabric, Vec::new(), sinks);
    world.here("out").await;
    relay.freeze_only(Direction::Down);
    let message = envelope("orders.new", "once");
    assert_eq!(push(&out, message.clone()).await, Outcome::Unavailable);
    assert_eq!(client.kept("ORDERS").await, 1);
    relay.thaw();
    assert_eq!(push(&out, message).await, Outcome::Accepted);
    assert_eq!(
        (
            client.kept("ORDERS").await,
            world.count_with(&PUBLISH_ACKS, &[("duplicate", "yes")])
        ),
        (1, 1)
    );
    world.stop().await;
}

/// A duplicate is preferred to a loss.
async fn a_stream_stores_a_copy_again_after_its_duplicate_window(version: Version) {
    let server = Server::start(version).await;
    let client = client_of(&server).await;
    let window = Duration::from_millis(100);
    let config = json!({ "name": "S", "subjects": ["s"], "duplicate_window": window.as_nanos() });
    client.api("STREAM.CREATE.S", config).await;
    let fabric = MemoryFabric::new();
    let out = fabric.add_egress("out", 8);
    let sinks = vec![keeps("out", stream("S"))];
    let world = World::start(&broker_of(&server), fabric, Vec::new(), sinks);
    let message = envelope("s", "1");
    let resends = async {
        while client.kept("S").await < 2 {
            assert_eq!(push(&out, message.clone()).await, Outcome::Accepted);
            tokio::time::sleep(window).await;
        }
    };
    tokio::time::timeout(PATIENCE, resends).await.unwrap();
    world.stop().await;
}
