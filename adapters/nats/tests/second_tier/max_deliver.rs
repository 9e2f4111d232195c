//! Tests that messages that reach `max_deliver` ("exhausted" messages) are still delivered, and
//! that messages that cannot be converted are dead-lettered.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};
use weida_engine::{DropCause, Envelope, MemoryRouteTable, Outcome};
use weida_nats::metrics::{ACKED, MAX_DELIVERIES};
use weida_testkit::eventually;

use crate::fixture::{
    Fixture, Server, TIMEOUT, TestClient, Version, connect_client, durable, next, stream_source,
};
use crate::outages::{broker_config_via_relay, relay};
use crate::streams::server_with_orders;
use crate::with_both;

with_both! {
    exhausted_message_is_fetched_from_the_stream;
    acknowledged_messages_are_not_delivered_again;
    message_exhausted_without_a_gateway_is_delivered_first;
    unconvertible_message_is_dead_lettered;
}

/// Creates a consumer with `max_deliver` and an `ack_wait` of one second.
async fn create_consumer(client: &TestClient, max_deliver: u64) {
    create_consumer_from(client, max_deliver, "all").await;
}

async fn create_consumer_from(client: &TestClient, max_deliver: u64, deliver_policy: &str) {
    let config = json!({
        "durable_name": "weida", "ack_policy": "explicit", "max_deliver": max_deliver,
        "ack_wait": 1_000_000_000u64, "deliver_policy": deliver_policy,
    });
    let request = json!({ "stream_name": "ORDERS", "config": config });
    let create = "CONSUMER.DURABLE.CREATE.ORDERS.weida";
    client.api(create, request).await;
}

/// Pulls a message without acknowledging it, like a gateway that crashes.
async fn pull_without_ack(client: &TestClient, payload: &str) -> async_nats::Message {
    let inbox = client.0.new_inbox();
    let mut received = client.0.subscribe(inbox.clone()).await.unwrap();
    let pull_subject = "$JS.API.CONSUMER.MSG.NEXT.ORDERS.weida";
    let sent = client.0.publish_with_reply(pull_subject, inbox, "".into());
    sent.await.unwrap();
    let received = timeout(TIMEOUT, received.next()).await.unwrap().unwrap();
    assert_eq!(received.payload, payload);
    received
}

fn start(
    server: &Server,
    outcome: Outcome,
) -> (Fixture, weida_engine::adapter::memory::IngressProbe) {
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    let probe = route_table.add_ingress("in", outcome);
    let source = stream_source("in", durable("ORDERS", "weida"));
    let fixture = Fixture::reading(server, route_table, vec![source]);
    (fixture, probe)
}

/// Waits for exactly `count` dead letters, and returns them.
async fn wait_for_dead_letters(fixture: &Fixture, count: usize) -> Vec<(Envelope, DropCause)> {
    let dead_letters = || fixture.route_table.dead_letters();
    let all = eventually(|| dead_letters().len() >= count, TIMEOUT).await;
    assert!(all, "{:?}", dead_letters());
    assert_eq!(dead_letters().len(), count);
    dead_letters()
}

async fn exhausted_message_is_fetched_from_the_stream(version: Version) {
    let (server, client) = server_with_orders(version).await;
    create_consumer(&client, 1).await;
    client.stream_publish("orders.new", "exhausted").await;
    pull_without_ack(&client, "exhausted").await;
    let (fixture, probe) = start(&server, Outcome::Receipt);
    let message = next(&probe).await;
    assert_eq!(
        (&*message.payload, message.topic.as_str()),
        (&b"exhausted"[..], "orders.new")
    );
    assert!(eventually(|| fixture.count(&ACKED) == 1, TIMEOUT).await);
    assert_eq!((probe.seen(), fixture.count(&MAX_DELIVERIES)), (1, 1));
    fixture.stop().await;
}

/// The consumer's ack floor can stay at an exhausted message, even if later ones are acknowledged.
async fn acknowledged_messages_are_not_delivered_again(version: Version) {
    let (server, client) = server_with_orders(version).await;
    create_consumer(&client, 1).await;
    for name in ["poison", "good"] {
        client.stream_publish("orders.new", name).await;
    }
    pull_without_ack(&client, "poison").await;
    // Let its `ack_wait` expire. The server shows that only at the next pull.
    sleep(Duration::from_millis(1500)).await;
    let done = pull_without_ack(&client, "good").await.reply.unwrap();
    client.0.publish(done, "+ACK".into()).await.unwrap();
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    for round in ["one", "two"] {
        let (fixture, probe) = start(&server, Outcome::Receipt);
        let route_table = fixture.route_table.clone();
        client.stream_publish("orders.new", round).await;
        assert_eq!(next(&probe).await.payload, round);
        client.wait_for_ack_pending("ORDERS", "weida", 0).await;
        fixture.stop().await;
        assert_eq!((probe.seen(), route_table.dead_letters().len()), (1, 0));
    }
}

async fn message_exhausted_without_a_gateway_is_delivered_first(version: Version) {
    let (server, client) = server_with_orders(version).await;
    create_consumer(&client, 2).await;
    let advisories = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.>";
    let mut advisories = client.0.subscribe(advisories).await.unwrap();
    client.stream_publish("orders.new", "exhausted").await;
    for _ in 0..2 {
        pull_without_ack(&client, "exhausted").await;
    }
    // The server marks the message as exhausted when it is due for this request.
    let pull = "$JS.API.CONSUMER.MSG.NEXT.ORDERS.weida";
    let inbox = client.0.new_inbox();
    let mut unanswered = client.0.subscribe(inbox.clone()).await.unwrap();
    client
        .0
        .publish_with_reply(pull, inbox, "".into())
        .await
        .unwrap();
    timeout(TIMEOUT, advisories.next()).await.unwrap().unwrap();
    unanswered.unsubscribe().await.unwrap();
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    client.stream_publish("orders.new", "later").await;
    let (fixture, probe) = start(&server, Outcome::Receipt);
    for payload in ["exhausted", "later"] {
        assert_eq!(next(&probe).await.payload, payload);
    }
    fixture.stop().await;
    let info = client.api("CONSUMER.INFO.ORDERS.weida", json!({})).await;
    assert_eq!((probe.seen(), &info["num_redelivered"]), (2, &json!(0)));
}

/// Version 2.10 moves the ack floor past these messages, so the gateway can only log an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_deliver_1_message_is_recovered_after_a_kill_and_after_a_lost_connection() {
    let versions = [Version::V2_12, Version::Current].map(async |version| {
        let (server, client) = server_with_orders(version).await;
        client
            .stream_publish("orders.new", "before the consumer")
            .await;
        create_consumer_from(&client, 1, "new").await;
        client.stream_publish("orders.new", "killed").await;
        pull_without_ack(&client, "killed").await;
        client.wait_for_ack_pending("ORDERS", "weida", 0).await;
        let relay = relay(&server).await;
        let source = stream_source("in", durable("ORDERS", "weida"));
        let broker = broker_config_via_relay(&server, &relay);
        let (fixture, probe) = Fixture::with_source(&broker, source);
        assert_eq!(next(&probe).await.payload, "killed");
        client.stream_publish("orders.new", "plain").await;
        assert_eq!(next(&probe).await.payload, "plain");
        assert!(eventually(|| fixture.count(&ACKED) == 2, TIMEOUT).await);

        relay.blackhole();
        client.stream_publish("orders.new", "in transit").await;
        client.wait_for_ack_pending("ORDERS", "weida", 0).await;
        relay.cut();
        relay.restore();
        assert_eq!(next(&probe).await.payload, "in transit", "{version:?}");
        fixture.stop().await;
        assert_eq!(probe.seen(), 3);
    });
    join_all(versions).await;
}

/// A work queue keeps exactly the unacknowledged messages, so exhausted ones can be found.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_queue_delivers_all_exhausted_messages() {
    let versions = Version::ALL.map(async |version| {
        let server = Server::start(version).await;
        let client = connect_client(&server).await;
        let config =
            json!({ "name": "ORDERS", "subjects": ["orders.>"], "retention": "workqueue" });
        client.api("STREAM.CREATE.ORDERS", config).await;
        create_consumer(&client, 1).await;
        client.stream_publish("orders.new", "first").await;
        pull_without_ack(&client, "first").await;
        // Let its `ack_wait` expire.
        sleep(Duration::from_secs(2)).await;
        client.stream_publish("orders.new", "second").await;
        pull_without_ack(&client, "second").await;
        let (fixture, probe) = start(&server, Outcome::Receipt);
        client.stream_publish("orders.new", "third").await;
        let mut payloads = Vec::new();
        for _ in 0..3 {
            payloads.push(next(&probe).await.payload);
        }
        payloads.sort_unstable();
        assert_eq!(payloads, ["first", "second", "third"], "{version:?}");
        let is_empty = |info: &serde_json::Value| info["state"]["messages"] == 0;
        client
            .wait_for("STREAM.INFO.ORDERS", json!({}), is_empty)
            .await;
        fixture.stop().await;
    });
    join_all(versions).await;
}

/// The killed gateway's messages are redelivered while new messages flow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_a_killed_gateway_are_redelivered_once() {
    const MESSAGES: u64 = 3000;
    let server = Server::start(Version::Current).await;
    let client = connect_client(&server).await;
    let config = json!({ "name": "ORDERS", "subjects": ["orders.>"], "retention": "workqueue" });
    client.api("STREAM.CREATE.ORDERS", config).await;
    create_consumer(&client, 5).await;
    for _ in 0..20 {
        client.stream_publish("orders.old", "old").await;
    }
    let (killed, stuck) = start(&server, Outcome::Receipt);
    stuck.hold();
    assert!(eventually(|| stuck.held() == 20, TIMEOUT).await);
    killed.kill();
    let (fixture, probe) = start(&server, Outcome::Receipt);
    for _ in 20..MESSAGES {
        client.publish("orders.new", "new").await;
    }
    let all = eventually(|| probe.seen() >= MESSAGES, TIMEOUT).await;
    assert!(
        all,
        "{} and {:?}",
        probe.seen(),
        fixture.route_table.dead_letters()
    );
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    assert_eq!(
        (probe.seen(), fixture.route_table.dead_letters().len()),
        (MESSAGES, 0)
    );
    fixture.stop().await;
}

/// The message reaches `max_deliver` while the gateway is disconnected and the route still has it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_exhausted_during_an_outage_is_delivered_once() {
    let versions = [Version::V2_10, Version::V2_12, Version::Current];
    let versions = versions.map(async |version| {
        let (server, client) = server_with_orders(version).await;
        create_consumer(&client, 1).await;
        let relay = relay(&server).await;
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("in", Outcome::Receipt);
        probe.hold();
        let source = stream_source("in", durable("ORDERS", "weida"));
        let broker = broker_config_via_relay(&server, &relay);
        let fixture = Fixture::start(&broker, route_table, vec![source], Vec::new());
        let advisories = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.>";
        let mut advisories = client.0.subscribe(advisories).await.unwrap();
        client.sync().await;
        client.stream_publish("orders.new", "slow").await;
        assert_eq!(next(&probe).await.payload, "slow");
        relay.faults(|faults| faults.refusing = true);
        relay.cut();
        timeout(TIMEOUT, advisories.next()).await.unwrap().unwrap();
        relay.restore();
        probe.release_all();
        client.stream_publish("orders.new", "another").await;
        assert_eq!(next(&probe).await.payload, "another");
        assert!(
            eventually(|| fixture.count(&ACKED) == 2, TIMEOUT).await,
            "{version:?}"
        );
        assert_eq!(probe.seen(), 2);
        fixture.stop().await;
    });
    join_all(versions).await;
}

/// A work queue deletes a message when it is terminated, so it would otherwise be lost.
async fn unconvertible_message_is_dead_lettered(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    let config = json!({ "name": "ORDERS", "subjects": ["orders.>"], "retention": "workqueue" });
    client.api("STREAM.CREATE.ORDERS", config).await;
    create_consumer(&client, 5).await;
    client
        .stream_publish("orders.large", &"x".repeat(100))
        .await;
    let mut headers = async_nats::HeaderMap::new();
    for number in 0..200 {
        headers.insert(format!("n{number}"), "x");
    }
    let published = client
        .0
        .publish_with_headers("orders.headers", headers, "y".into());
    published.await.unwrap();
    client.stream_publish("orders.fits", "z").await;
    let route_table = MemoryRouteTable::new();
    route_table.store_dead_letters();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut source = stream_source("in", durable("ORDERS", "weida"));
    source.spec.route.max_message_bytes = 10;
    let fixture = Fixture::reading(&server, route_table, vec![source]);
    assert_eq!(next(&probe).await.headers.get("n199"), Some("x"));
    assert_eq!(next(&probe).await.payload, "z");
    let dead_letters = wait_for_dead_letters(&fixture, 1).await;
    let summary = dead_letters.iter().map(|(envelope, cause)| {
        let seq = envelope.headers.get("nats.stream-seq").unwrap();
        (envelope.topic.as_str(), envelope.payload.len(), seq, *cause)
    });
    let expected = [("orders.large", 100, "1", DropCause::TooLarge)];
    assert_eq!(summary.collect::<Vec<_>>(), expected);
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    assert_eq!(client.message_count("ORDERS").await, 0);
    assert_eq!(fixture.route_table.counters("in").dead_lettered.total(), 1);
    fixture.stop().await;
}
