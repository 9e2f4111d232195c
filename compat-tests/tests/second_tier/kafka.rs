//! The gateway against Apache Kafka, observed with librdkafka.
//!
//! A broker takes long to start, so each test runs several scenarios on one.
//! `compat-tests/tests/second_tier/faults/kafka.rs` has the fault test.

mod copies;
mod logins;
mod routes;

use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use weida_compat_tests::peers::kafka::Client;
use weida_testkit::Gateway;

/// The time limit of each step. It covers the 30 s after which a refused login is retried.
const STEP: Duration = Duration::from_secs(90);

/// Polls `observe` until its result is as `wanted`.
async fn until<T: std::fmt::Debug>(
    what: &str,
    mut observe: impl AsyncFnMut() -> T,
    wanted: impl Fn(&T) -> bool,
) -> T {
    let deadline = Instant::now() + STEP;
    loop {
        let seen = observe().await;
        if wanted(&seen) {
            return seen;
        }
        assert!(Instant::now() < deadline, "{what}: {seen:?}");
        sleep(Duration::from_millis(250)).await;
    }
}

/// Returns records of one key whose values are these numbers.
fn numbered(numbers: Range<u32>) -> Vec<Value> {
    let record = |number: u32| json!({ "key": "k", "value": number.to_string() });
    numbers.map(record).collect()
}

async fn produce(client: &Client, topic: &str, records: &[Value]) {
    client.call(json!(["produce", topic, records, {}])).await;
}

/// Waits for at least `count` further records.
async fn receive(client: &Client, topic: &str, count: usize) -> Vec<Value> {
    let mut records = Vec::new();
    let read = async || {
        records.extend(client.read(topic).await.unwrap());
        records.len()
    };
    until(topic, read, |received| *received >= count).await;
    records
}

/// Asserts that the next records of `topic` have exactly the values of `expected`, in their order.
async fn expect_values(client: &Client, topic: &str, expected: &[Value]) {
    let values = |records: &[Value]| Vec::from_iter(records.iter().map(|r| r["value"].clone()));
    let received = receive(client, topic, expected.len()).await;
    assert_eq!(values(&received), values(expected), "{topic}");
}

async fn api(gateway: &Gateway, path: &str) -> Value {
    serde_json::from_str(&gateway.page(&format!("/api/v1/{path}")).await).unwrap()
}

/// Waits until the status of `route` gives a reason that contains `words`.
async fn expect_reason(gateway: &Gateway, route: &str, words: &str) {
    let status = async || api(gateway, &format!("routes/{route}")).await;
    let has_words = |status: &Value| {
        let mut texts = ["reason", "remedy"]
            .into_iter()
            .filter_map(|key| status[key].as_str());
        texts.any(|text| text.contains(words))
    };
    let status = until(words, status, has_words).await;
    assert_eq!(status["dead_lettered"], 0);
}
