//! Tests of reading from and writing to streams: acknowledgements, redelivery and deduplication.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;
use weida_engine::{AckOn, DropCause, MemoryRouteTable, Outcome, Refusal};
use weida_nats::metrics::{ACKED, NACKED, PUBLISH_ACKS, REDELIVERED, TERMINATED};
use weida_testkit::{Direction, eventually};

use crate::fixture::{
    Fixture, Server, TIMEOUT, Table, TestClient, Version, broker_config, connect_client, durable,
    envelope, next, publish_raw, push, stream, stream_sink, stream_source,
};
use crate::outages::{broker_config_via_relay, relay};
use crate::with_both;

with_both! {
    message_is_acknowledged_after_its_route_has_finished;
    rejected_messages_are_terminated_and_the_rest_continue;
    slow_work_is_not_delivered_twice;
    shutdown_returns_unfinished_messages;
    full_stream_is_unavailable_until_it_has_space;
    malformed_header_in_a_stream_does_not_block_the_consumer;
    resent_publish_is_deduplicated;
    resend_after_the_duplicate_window_is_stored_again;
    lost_acknowledgement_causes_no_duplicate;
    equal_sender_message_ids_are_not_deduplicated;
    small_max_ack_pending_is_obeyed;
    age_of_a_message_counts_from_its_storing;
}

/// Returns the `from` table of most tests, with a consumer that the route creates.
pub(crate) fn orders() -> Table {
    durable("ORDERS", "weida")
        .with("provision = 'ensure'")
        .with("ack_wait = '2s'")
        .with("max_deliver = -1")
}

pub(crate) async fn server_with_orders(version: Version) -> (Server, TestClient) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    client.create_stream("ORDERS", &["orders.>"]).await;
    (server, client)
}

async fn message_is_acknowledged_after_its_route_has_finished(version: Version) {
    let (server, client) = server_with_orders(version).await;
    for number in 0..1000 {
        client
            .stream_publish("orders.new", &number.to_string())
            .await;
    }
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Processed);
    probe.hold();
    let mut source = stream_source("in", orders());
    source.spec.route.ack_on = AckOn::Processed;
    let fixture = Fixture::reading(&server, route_table, vec![source]);
    assert!(
        eventually(|| probe.held() == 256, TIMEOUT).await,
        "{}",
        probe.held()
    );
    let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
    assert_eq!(
        info["num_ack_pending"], 256,
        "nothing is acknowledged early"
    );
    probe.release_all();
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    assert_eq!(probe.seen(), 1000, "each message is delivered once");
    for number in 0..1000 {
        assert_eq!(next(&probe).await.payload, number.to_string());
    }
    assert!(eventually(|| fixture.count(&ACKED) == 1000, TIMEOUT).await);
    fixture.stop().await;
}

async fn age_of_a_message_counts_from_its_storing(version: Version) {
    const AGE: Duration = Duration::from_millis(800);

    let (server, client) = server_with_orders(version).await;
    client.stream_publish("orders.new", "start").await;
    tokio::time::sleep(AGE).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Processed);
    let fixture = Fixture::reading(&server, route_table, vec![stream_source("in", orders())]);
    let age = next(&probe).await.prior_age;
    assert!((AGE / 2..AGE + TIMEOUT).contains(&age), "{age:?}");
    fixture.stop().await;
}

async fn small_max_ack_pending_is_obeyed(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let config = json!({ "durable_name": "weida", "ack_policy": "explicit", "max_ack_pending": 5 });
    let request = json!({ "stream_name": "ORDERS", "config": config });
    let create = "CONSUMER.DURABLE.CREATE.ORDERS.weida";
    client.api(create, request).await;
    for number in 0..20 {
        client
            .stream_publish("orders.new", &number.to_string())
            .await;
    }
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let from = durable("ORDERS", "weida").with("batch = 5");
    let fixture = Fixture::reading(&server, route_table, vec![stream_source("in", from)]);
    for total in (5..=20).step_by(5) {
        let has_full_window = || (probe.seen(), probe.held()) == (total, 5);
        assert!(eventually(has_full_window, TIMEOUT).await);
        let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
        assert_eq!(info["num_ack_pending"], 5);
        probe.release(5);
    }
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    fixture.stop().await;
}

async fn equal_sender_message_ids_are_not_deduplicated(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let to = stream("ORDERS");
    let sinks = vec![stream_sink("out", to)];
    let fixture = Fixture::start(&broker_config(&server), route_table, Vec::new(), sinks);
    fixture.wait_connected("out").await;
    for sender in ["north", "south"] {
        let mut message = envelope("orders.new", sender);
        message.headers.push("message-id", "1").unwrap();
        assert_eq!(push(&out, message).await, Outcome::Accepted);
    }
    assert_eq!(client.message_count("ORDERS").await, 2);
    fixture.stop().await;
}

async fn rejected_messages_are_terminated_and_the_rest_continue(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe
        .then(Outcome::Refused(Refusal::Rejected))
        .then(Outcome::Unavailable)
        .then(Outcome::Expired);
    for number in 0..4 {
        client
            .stream_publish("orders.new", &number.to_string())
            .await;
    }
    let fixture = Fixture::reading(&server, route_table, vec![stream_source("in", orders())]);
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    assert_eq!(probe.seen(), 5, "one message was returned and redelivered");
    let counted = || {
        (
            fixture.count(&TERMINATED),
            fixture.count(&NACKED),
            fixture.count(&ACKED),
        )
    };
    // To keep the order, the source also returns later messages that the sink has not seen yet.
    assert!(
        eventually(|| matches!(counted(), (2, 1..=3, 2)), TIMEOUT).await,
        "{:?}",
        counted()
    );
    fixture.stop().await;
}

/// The route holds the message for three times `ack_wait`.
async fn slow_work_is_not_delivered_twice(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    probe.hold();
    let fixture = Fixture::reading(&server, route_table, vec![stream_source("in", orders())]);
    client.stream_publish("orders.new", "slow").await;
    next(&probe).await;
    tokio::time::sleep(Duration::from_secs(6)).await;
    probe.release_all();
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    assert_eq!((probe.seen(), fixture.count(&REDELIVERED)), (1, 0));
    fixture.stop().await;
}

async fn shutdown_returns_unfinished_messages(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let slow = orders().with("ack_wait = '600s'");
    for number in 0..200 {
        client
            .stream_publish("orders.new", &number.to_string())
            .await;
    }
    let first = MemoryRouteTable::new();
    let stuck = first.add_ingress("in", Outcome::Receipt);
    stuck.hold();
    let fixture = Fixture::start_with(
        Duration::from_millis(500),
        &broker_config(&server),
        first,
        vec![stream_source("in", slow.clone())],
        Vec::new(),
    );
    assert!(eventually(|| stuck.held() == 200, TIMEOUT).await);
    fixture.stop().await;
    let second = MemoryRouteTable::new();
    let probe = second.add_ingress("in", Outcome::Receipt);
    let fixture = Fixture::reading(&server, second, vec![stream_source("in", slow)]);
    assert!(
        eventually(|| probe.seen() == 200, TIMEOUT).await,
        "{}",
        probe.seen()
    );
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    fixture.stop().await;
}

async fn full_stream_is_unavailable_until_it_has_space(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    let config = json!({ "name": "SMALL", "subjects": ["s.>"], "max_msgs": 2, "discard": "new" });
    client.api("STREAM.CREATE.SMALL", config).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let to = stream("SMALL");
    let sink = stream_sink("out", to);
    let fixture = Fixture::start(&broker_config(&server), route_table, Vec::new(), vec![sink]);
    for _ in 0..2 {
        assert_eq!(push(&out, envelope("s.x", "1")).await, Outcome::Accepted);
    }
    let full = push(&out, envelope("s.x", "1")).await;
    assert_eq!(full, Outcome::Unavailable);
    client.api("STREAM.PURGE.SMALL", json!({})).await;
    assert_eq!(push(&out, envelope("s.x", "1")).await, Outcome::Accepted);
    let unroutable = push(&out, envelope("other.x", "1")).await;
    assert_eq!(unroutable, Outcome::Dropped(DropCause::Unroutable));
    client.api("STREAM.DELETE.SMALL", json!({})).await;
    assert_eq!(push(&out, envelope("s.x", "1")).await, Outcome::Unavailable);
    fixture.stop().await;
}

/// async-nats would otherwise disconnect at every redelivery.
async fn malformed_header_in_a_stream_does_not_block_the_consumer(version: Version) {
    let (server, client) = server_with_orders(version).await;
    publish_raw(
        &server,
        "orders.odd",
        b"NATS/1.0\r\nx: \xe4\r\ny: 1\r\n\r\n",
        b"odd",
    )
    .await;
    client.stream_publish("orders.new", "plain").await;
    let (fixture, probe) =
        Fixture::with_source(&broker_config(&server), stream_source("in", orders()));
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    let mut payloads = BTreeSet::new();
    while let Some(message) = probe.try_next() {
        if message.payload == "odd" {
            assert_eq!(
                message.headers.get("y"),
                Some("1"),
                "the valid headers are forwarded"
            );
        }
        payloads.insert(message.payload);
    }
    assert_eq!(payloads.len(), 2, "{payloads:?}");
    fixture.stop().await;
}

/// A route resends the same message if it gets no acknowledgement.
async fn resent_publish_is_deduplicated(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 64);
    let target = stream("ORDERS");
    let sink = stream_sink("out", target);
    let fixture = Fixture::start(&broker_config(&server), route_table, Vec::new(), vec![sink]);
    fixture.wait_connected("out").await;
    let mut pushes = JoinSet::new();
    for number in 0..100 {
        let out = out.clone();
        let first = envelope("orders.new", number.to_string());
        pushes.spawn(async move {
            let duplicate = first.clone();
            for message in [first, duplicate] {
                assert_eq!(push(&out, message).await, Outcome::Accepted);
            }
        });
    }
    while let Some(pushed) = pushes.join_next().await {
        pushed.unwrap();
    }
    assert_eq!(client.message_count("ORDERS").await, 100);
    assert_eq!(
        (
            fixture.count_with(&PUBLISH_ACKS, &[("duplicate", "no")]),
            fixture.count_with(&PUBLISH_ACKS, &[("duplicate", "yes")])
        ),
        (100, 100)
    );
    // Two distinct messages with equal content.
    for _ in 0..2 {
        assert_eq!(
            push(&out, envelope("orders.new", "same")).await,
            Outcome::Accepted
        );
    }
    assert_eq!(client.message_count("ORDERS").await, 102);
    fixture.stop().await;
}

async fn lost_acknowledgement_causes_no_duplicate(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let relay = relay(&server).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let sinks = vec![stream_sink("out", stream("ORDERS"))];
    let broker = broker_config_via_relay(&server, &relay).with("nats.ping_interval = '300ms'");
    let fixture = Fixture::start(&broker, route_table, Vec::new(), sinks);
    fixture.wait_connected("out").await;
    relay.freeze_only(Direction::Down);
    let message = envelope("orders.new", "once");
    assert_eq!(push(&out, message.clone()).await, Outcome::Indeterminate);
    assert_eq!(client.message_count("ORDERS").await, 1);
    relay.thaw();
    assert_eq!(push(&out, message).await, Outcome::Accepted);
    assert_eq!(
        (
            client.message_count("ORDERS").await,
            fixture.count_with(&PUBLISH_ACKS, &[("duplicate", "yes")])
        ),
        (1, 1)
    );
    fixture.stop().await;
}

/// A duplicate is preferred to a loss.
async fn resend_after_the_duplicate_window_is_stored_again(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    let window = Duration::from_millis(100);
    let config = json!({ "name": "S", "subjects": ["s"], "duplicate_window": window.as_nanos() });
    client.api("STREAM.CREATE.S", config).await;
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let sinks = vec![stream_sink("out", stream("S"))];
    let fixture = Fixture::start(&broker_config(&server), route_table, Vec::new(), sinks);
    let message = envelope("s", "1");
    let resends = async {
        while client.message_count("S").await < 2 {
            assert_eq!(push(&out, message.clone()).await, Outcome::Accepted);
            tokio::time::sleep(window).await;
        }
    };
    tokio::time::timeout(TIMEOUT, resends).await.unwrap();
    fixture.stop().await;
}
