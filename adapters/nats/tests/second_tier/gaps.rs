//! Tests of the reports of messages that a stream has discarded unread, and of lost consumers.

use std::sync::Arc;

use serde_json::{Value, json};
use weida_engine::adapter::Process;
use weida_engine::adapter::memory::IngressProbe;
use weida_engine::store::{KeyRange, MemoryStore};
use weida_testkit::{eventually_some, wait_until};

use crate::fixture::{
    Fixture, Server, TIMEOUT, TestClient, Version, broker_config, durable, next, stream_source,
};
use crate::streams::server_with_orders;
use crate::with_both;

with_both! {
    expiry_is_reported_without_a_later_message;
    purge_during_a_pause_is_reported;
    purge_while_the_gateway_is_off_is_reported;
    purge_of_returned_messages_is_reported;
    purge_of_delivered_messages_is_not_reported;
    loss_of_other_subjects_is_not_reported;
    loss_of_a_filtered_backlog_is_reported;
    limit_per_subject_is_reported_unless_it_preceded_the_consumer;
    lost_consumer_continues_at_its_first_unacknowledged_message;
}

const CONSUMER_INFO: &str = "CONSUMER.INFO.ORDERS.weida";

fn start(server: &Server) -> (Fixture, IngressProbe) {
    let from = durable("ORDERS", "weida").with("provision = 'ensure'");
    Fixture::with_source(&broker_config(server), stream_source("in", from))
}

/// Starts a route, and waits until it has read one message.
async fn start_and_read(server: &Server, client: &TestClient) -> (Fixture, IngressProbe) {
    client.stream_publish("orders.first", "first").await;
    let (fixture, probe) = start(server);
    assert_eq!(next(&probe).await.payload, "first");
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    (fixture, probe)
}

/// A gateway that keeps its store across restarts, with a route that reads `subject`.
struct Gateway {
    process: Arc<Process>,
    subject: &'static str,
}

impl Gateway {
    fn new(subject: &'static str) -> Self {
        let process = Arc::new(Process {
            store: Some(Arc::new(MemoryStore::new(16, 1 << 16))),
            ..Process::default()
        });
        Self { process, subject }
    }

    fn start(&self, server: &Server) -> (Fixture, IngressProbe) {
        let keys = format!("provision = 'ensure'\nsubject = '{}'", self.subject);
        let source = stream_source("in", durable("ORDERS", "weida").with(&keys));
        Fixture::with_source_in(&self.process, &broker_config(server), source)
    }

    /// Starts the route, and waits until it has read one message.
    async fn start_and_read(
        &self,
        server: &Server,
        client: &TestClient,
    ) -> (Fixture, IngressProbe) {
        client.stream_publish("orders.new", "first").await;
        let (fixture, probe) = self.start(server);
        assert_eq!(next(&probe).await.payload, "first");
        client.wait_for_ack_pending("ORDERS", "weida", 0).await;
        (fixture, probe)
    }

    /// Starts the route, and returns what it has reported once a new message has arrived.
    async fn missed_at_start(&self, server: &Server, client: &TestClient) -> Option<u64> {
        client.stream_publish("orders.new", "later").await;
        let (fixture, probe) = self.start(server);
        assert_eq!(next(&probe).await.payload, "later");
        stop(fixture, client).await;
        missed(&probe)
    }

    /// Returns whether a row of the store contains `text`.
    async fn has_stored(&self, text: &str) -> bool {
        let store = self.process.store.as_ref().unwrap();
        let rows = store.scan(KeyRange::prefix("O"), 16).await.unwrap();
        rows.iter()
            .any(|(_, row)| String::from_utf8_lossy(row).contains(text))
    }
}

/// Waits until the consumer has an open pull request, or until it has none.
async fn wait_for_pulling(client: &TestClient, is_pulling: bool) {
    let is_reached = |info: &Value| (info["num_waiting"].as_u64() > Some(0)) == is_pulling;
    client.wait_for(CONSUMER_INFO, json!({}), is_reached).await;
}

async fn stop(fixture: Fixture, client: &TestClient) {
    fixture.stop().await;
    wait_for_pulling(client, false).await;
}

async fn kill(fixture: Fixture, client: &TestClient) {
    wait_for_pulling(client, true).await;
    fixture.kill();
    wait_for_pulling(client, false).await;
}

async fn publish_three(client: &TestClient) {
    for payload in ["1", "2", "3"] {
        client.stream_publish("orders.new", payload).await;
    }
}

async fn set_limit(client: &TestClient, key: &str, limit: u64) {
    let config = json!({ "name": "ORDERS", "subjects": ["orders.>"], key: limit });
    client.api("STREAM.UPDATE.ORDERS", config).await;
}

fn missed(probe: &IngressProbe) -> Option<u64> {
    probe.route().gaps().map(|gaps| gaps.messages)
}

async fn expiry_is_reported_without_a_later_message(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let (fixture, _probe) = start_and_read(&server, &client).await;
    stop(fixture, &client).await;
    publish_three(&client).await;
    set_limit(&client, "max_age", 200_000_000).await;
    let is_empty = |info: &Value| info["state"]["messages"] == 0;
    client
        .wait_for("STREAM.INFO.ORDERS", json!({}), is_empty)
        .await;
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    set_limit(&client, "max_age", 0).await;

    let (fixture, probe) = start(&server);
    wait_for_pulling(&client, true).await;
    wait_until(|| missed(&probe).is_some()).await;
    assert_eq!(missed(&probe), Some(3));
    client.stream_publish("orders.new", "later").await;
    assert_eq!(next(&probe).await.payload, "later");
    assert_eq!(missed(&probe), Some(3), "the loss is counted once");
    fixture.stop().await;
}

async fn purge_during_a_pause_is_reported(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let (fixture, probe) = start_and_read(&server, &client).await;
    wait_for_pulling(&client, true).await;
    probe.pause(true);
    wait_for_pulling(&client, false).await;
    publish_three(&client).await;
    client.api("STREAM.PURGE.ORDERS", json!({})).await;
    client.stream_publish("orders.new", "later").await;
    probe.pause(false);
    assert_eq!(next(&probe).await.payload, "later");
    assert_eq!(missed(&probe), Some(3));
    fixture.stop().await;
}

async fn purge_while_the_gateway_is_off_is_reported(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let gateway = Gateway::new("orders.>");
    let (fixture, _probe) = gateway.start_and_read(&server, &client).await;
    kill(fixture, &client).await;
    // After the kill, and then after a shutdown.
    for _ in 0..2 {
        publish_three(&client).await;
        client.api("STREAM.PURGE.ORDERS", json!({})).await;
        assert_eq!(gateway.missed_at_start(&server, &client).await, Some(3));
    }
    assert_eq!(gateway.missed_at_start(&server, &client).await, None);
}

async fn purge_of_returned_messages_is_reported(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let gateway = Gateway::new("orders.new");
    let (fixture, probe) = gateway.start_and_read(&server, &client).await;
    probe.stall();
    publish_three(&client).await;
    client.wait_for_ack_pending("ORDERS", "weida", 3).await;
    probe.pause(true);
    stop(fixture, &client).await;
    client.api("STREAM.PURGE.ORDERS", json!({})).await;
    assert_eq!(gateway.missed_at_start(&server, &client).await, Some(3));
}

async fn purge_of_delivered_messages_is_not_reported(version: Version) {
    let (server, client) = server_with_orders(version).await;
    let gateway = Gateway::new("orders.>");
    let (fixture, _probe) = gateway.start_and_read(&server, &client).await;
    kill(fixture, &client).await;
    client.api("STREAM.PURGE.ORDERS", json!({})).await;
    assert_eq!(gateway.missed_at_start(&server, &client).await, None);

    // Another gateway reads the consumer meanwhile.
    let other = Gateway::new("orders.>");
    let (fixture, _probe) = other.start_and_read(&server, &client).await;
    stop(fixture, &client).await;
    client.api("STREAM.PURGE.ORDERS", json!({})).await;
    assert_eq!(gateway.missed_at_start(&server, &client).await, None);
}

async fn loss_of_other_subjects_is_not_reported(version: Version) {
    let (server, client) = server_with_orders(version).await;
    set_limit(&client, "max_msgs", 2).await;
    let gateway = Gateway::new("orders.new");
    let (fixture, _probe) = gateway.start_and_read(&server, &client).await;
    stop(fixture, &client).await;
    for payload in ["1", "2", "3"] {
        client.stream_publish("orders.other", payload).await;
    }
    assert_eq!(gateway.missed_at_start(&server, &client).await, None);
}

async fn loss_of_a_filtered_backlog_is_reported(version: Version) {
    let (server, client) = server_with_orders(version).await;
    set_limit(&client, "max_msgs", 3).await;
    let gateway = Gateway::new("orders.new");
    let (fixture, probe) = gateway.start_and_read(&server, &client).await;
    wait_for_pulling(&client, true).await;
    probe.pause(true);
    wait_for_pulling(&client, false).await;
    publish_three(&client).await;
    // Only the stored position shows that the source has seen the backlog.
    let has_backlog = async || gateway.has_stored("last_seq").await.then_some(());
    assert!(eventually_some(has_backlog, TIMEOUT).await.is_some());
    stop(fixture, &client).await;

    // As many messages wait as before.
    publish_three(&client).await;
    let (fixture, probe) = gateway.start(&server);
    assert_eq!(next(&probe).await.payload, "1");
    // The source may have looked before all three were published.
    assert!(matches!(missed(&probe), Some(1..=3)));
    fixture.stop().await;
}

async fn limit_per_subject_is_reported_unless_it_preceded_the_consumer(version: Version) {
    let (server, client) = server_with_orders(version).await;
    client.api("STREAM.DELETE.ORDERS", json!({})).await;
    let config = json!({ "name": "ORDERS", "subjects": ["orders.>"], "max_msgs_per_subject": 2 });
    client.api("STREAM.CREATE.ORDERS", config).await;
    client.stream_publish("orders.first", "first").await;
    publish_three(&client).await;
    let (fixture, probe) = start(&server);
    for payload in ["first", "2", "3"] {
        assert_eq!(next(&probe).await.payload, payload);
    }
    assert_eq!(missed(&probe), None);
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    stop(fixture, &client).await;

    publish_three(&client).await;
    let (fixture, probe) = start(&server);
    assert_eq!(next(&probe).await.payload, "2");
    assert_eq!(missed(&probe), Some(1));
    fixture.stop().await;
}

async fn lost_consumer_continues_at_its_first_unacknowledged_message(version: Version) {
    const DELETE: &str = "CONSUMER.DELETE.ORDERS.weida";
    let (server, client) = server_with_orders(version).await;
    let gateway = Gateway::new("orders.>");
    let (fixture, probe) = gateway.start_and_read(&server, &client).await;
    wait_for_pulling(&client, true).await;
    probe.pause(true);
    wait_for_pulling(&client, false).await;
    client.api(DELETE, json!({})).await;
    client.stream_publish("orders.new", "paused").await;
    probe.pause(false);
    assert_eq!(next(&probe).await.payload, "paused");
    assert_eq!(missed(&probe), None);
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;

    probe.stall();
    publish_three(&client).await;
    client.wait_for_ack_pending("ORDERS", "weida", 3).await;
    probe.pause(true);
    stop(fixture, &client).await;
    client.api(DELETE, json!({})).await;
    let (fixture, probe) = gateway.start(&server);
    for payload in ["1", "2", "3"] {
        assert_eq!(next(&probe).await.payload, payload);
    }
    assert_eq!(missed(&probe), None);
    client.wait_for_ack_pending("ORDERS", "weida", 0).await;
    stop(fixture, &client).await;

    // The stream discards messages while it has no consumer.
    client.api(DELETE, json!({})).await;
    publish_three(&client).await;
    client.api("STREAM.PURGE.ORDERS", json!({})).await;
    client.stream_publish("orders.new", "later").await;
    let (fixture, probe) = gateway.start(&server);
    assert_eq!(next(&probe).await.payload, "later");
    assert!(missed(&probe).is_some());
    fixture.stop().await;
}
