//! Which topics a route reads, and the partitions and times of the records that it writes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use weida_compat_tests::peers::kafka::Kafka;
use weida_testkit::Gateway;

use crate::kafka::routes::{copy, create_both};
use crate::kafka::{api, expect_reason, expect_values, numbered, produce, receive, until};

const DAY_MILLIS: u64 = 86_400_000;

fn now() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    since_epoch.as_millis().try_into().unwrap()
}

/// Returns the value and the partition of the next `count` records, sorted by value.
async fn placements(kafka: &Kafka, topic: &str, count: usize) -> Vec<(String, Value)> {
    let records = receive(&kafka.client, topic, count).await.into_iter();
    let placed = records.map(|record| (record["value"].to_string(), record["partition"].clone()));
    let mut placed = Vec::from_iter(placed);
    placed.sort_by(|one, other| one.0.cmp(&other.0));
    placed
}

/// All records have one key, so only their source's partitions can spread them.
pub(super) async fn copy_keeps_partitions_unless_its_route_has_a_key(kafka: &Kafka) {
    let mut records = numbered(0..12);
    for (number, record) in records.iter_mut().enumerate() {
        record["partition"] = json!(number % 4);
    }
    for (name, keys, is_kept) in [("kept", "", true), ("keyed", "\nordering_key = 'x'", false)] {
        create_both(kafka, name, 4).await;
        produce(&kafka.client, &format!("{name}-in"), &records).await;
        let _gateway = Gateway::run(&(copy(kafka, "r", name) + keys)).await;
        let before = placements(kafka, &format!("{name}-in"), 12).await;
        let after = placements(kafka, &format!("{name}-out"), 12).await;
        assert_eq!(after == before, is_kept, "{after:?}");
    }
}

pub(super) async fn copy_has_the_time_that_the_broker_gave(kafka: &Kafka) {
    let client = &kafka.client;
    let config = json!({ "message.timestamp.type": "LogAppendTime" });
    client
        .call(json!(["create", "stamped-in", 1, config]))
        .await;
    client.create("stamped-out", 1).await;
    let records = [json!({ "value": "v", "timestamp": DAY_MILLIS })];
    produce(client, "stamped-in", &records).await;
    let _gateway = Gateway::run(&copy(kafka, "r", "stamped")).await;
    let original = receive(client, "stamped-in", 1).await;
    let copies = receive(client, "stamped-out", 1).await;
    assert_ne!(original[0]["timestamp"], DAY_MILLIS);
    assert_eq!(copies[0]["timestamp"], original[0]["timestamp"]);
}

pub(super) async fn timeout_counts_only_from_a_time_that_the_broker_gave(kafka: &Kafka) {
    let client = &kafka.client;
    for (name, time, expired) in [
        ("appended", "LogAppendTime", 1),
        ("created", "CreateTime", 0),
    ] {
        let topic = format!("{name}-in");
        let config = json!({ "message.timestamp.type": time });
        client.call(json!(["create", topic, 1, config])).await;
        client.create(&format!("{name}-out"), 1).await;
        produce(client, &topic, &[json!({ "value": "start" })]).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        let gateway = Gateway::run(&(copy(kafka, "r", name) + "\ntimeout = '2s'")).await;
        let status = async || api(&gateway, "routes/r").await;
        let is_read = |route: &Value| route["received"] == 1;
        let route = until("the record", status, is_read).await;
        assert_eq!(route["expired"], expired, "{route}");
    }
}

/// `max_age` names the topic's setting, which differs between versions.
pub(super) async fn refused_time_is_replaced_and_kept_in_a_header(kafka: &Kafka, max_age: &str) {
    let client = &kafka.client;
    client.create("aged-in", 1).await;
    let config = json!({ max_age: DAY_MILLIS.to_string() });
    client.call(json!(["create", "aged-out", 1, config])).await;
    let start = now();
    let is_old = |index: usize| index % 3 == 1;
    let mut records = numbered(0..30);
    for (index, record) in records.iter_mut().enumerate() {
        let age = if is_old(index) { 2 * DAY_MILLIS } else { 1000 };
        record["timestamp"] = json!(start - age);
    }
    produce(client, "aged-in", &records).await;
    let _gateway = Gateway::run(&copy(kafka, "r", "aged")).await;
    let copies = receive(client, "aged-out", records.len()).await;
    for (index, (record, copy)) in records.iter().zip(&copies).enumerate() {
        let header = json!(["kafka-original-timestamp", record["timestamp"].to_string()]);
        let has_header = copy["headers"].as_array().unwrap().contains(&header);
        assert_eq!(copy["value"], record["value"]);
        assert_eq!(has_header, is_old(index), "{copy}");
        if is_old(index) {
            assert!(copy["timestamp"].as_u64() >= Some(start), "{copy}");
        } else {
            assert_eq!(copy["timestamp"], record["timestamp"]);
        }
    }
}

pub(super) async fn source_reads_a_list_and_a_pattern(kafka: &Kafka) {
    let client = &kafka.client;
    for (topic, partitions) in [("many.a", 2), ("many.b", 3), ("many-x", 1), ("many-out", 1)] {
        client.create(topic, partitions).await;
    }
    let config = copy(kafka, "r", "many").replace("'many-in'", "['many.*', 'many-late']");
    produce(client, "many-x", &numbered(90..95)).await;
    produce(client, "many.a", &numbered(0..5)).await;
    let gateway = Gateway::run(&config).await;
    expect_values(client, "many-out", &numbered(0..5)).await;
    expect_reason(&gateway, "r", "many-late").await;
    produce(client, "many.b", &numbered(5..10)).await;
    expect_values(client, "many-out", &numbered(5..10)).await;

    for (topic, first) in [("many.c", 10), ("many-late", 15)] {
        let records = numbered(first..first + 5);
        client.create(topic, 1).await;
        produce(client, topic, &records).await;
        expect_values(client, "many-out", &records).await;
    }
    for topic in ["many.a", "many.b", "many.c", "many-late"] {
        let groups = async || client.call(json!(["groups", topic])).await;
        until(topic, groups, |groups| groups[0]["committed"] == 5).await;
    }
    let status = async || api(&gateway, "routes/r").await;
    let status = until("the lag", status, |status| status["lag"] == 0).await;
    assert_eq!(status["delivered"], 20);
}
