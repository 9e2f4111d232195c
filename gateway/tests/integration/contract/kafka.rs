//! Tests with the scripted Kafka broker that have no counterpart in other protocols.

use tokio::task::JoinSet;
use weida_gateway::monitor::ReloadResult;
use weida_testkit::free_address;

use crate::common::contract::gateway::InProcessGateway;
use crate::common::contract::peers::Peer as _;
use crate::common::contract::peers::kafka::{
    INVALID_TIMESTAMP, MAX_REQUEST_BYTES, Scripted, UNSUPPORTED_COMPRESSION_TYPE,
};
use crate::common::contract::script::{Answer, Script};

async fn start(script: &Script) -> (JoinSet<()>, InProcessGateway) {
    let address = free_address();
    let server = Scripted.start(address, script.clone()).await;
    let gateway = InProcessGateway::start(&Scripted, &[address.to_string()]).await;
    (server, gateway)
}

#[tokio::test]
async fn broker_that_refuses_the_default_compression_gets_none() {
    let refusal = Answer::Unknown(UNSUPPORTED_COMPRESSION_TYPE);
    let script = Script::default();
    script.answer_with(move |payload| match payload.strip_suffix(" compressed") {
        Some(_) => refusal,
        None => Answer::Accept,
    });
    let (_server, mut gateway) = Box::pin(start(&script)).await;
    gateway.send(&["z1", "z2"]);
    let is_delivered = || gateway.counters().delivered == 2;
    gateway.wait_for("both messages", is_delivered).await;
    assert_eq!(script.received(refusal), ["z1 compressed"]);
    assert_eq!(script.received(Answer::Accept), ["z1", "z2"]);
}

#[tokio::test]
async fn route_waits_while_the_current_time_is_refused_too() {
    let refusal = Answer::Unknown(INVALID_TIMESTAMP);
    let script = Script::default();
    script.answer_with(move |_| refusal);
    let (_server, mut gateway) = Box::pin(start(&script)).await;
    gateway.send(&["z1", "z2"]);
    // That is more than the route's `dead_letter.max_attempts`.
    let has_retried = || script.received(refusal).len() > 20;
    gateway.wait_for("many attempts", has_retried).await;
    let names_the_clock = || gateway.status().1.contains("with the current time");
    gateway.wait_for("the reason", names_the_clock).await;

    script.answer_with(move |payload| match payload.strip_suffix(" restamped") {
        Some(_) => Answer::Accept,
        None => refusal,
    });
    let is_delivered = || gateway.counters().delivered == 2;
    gateway.wait_for("both messages", is_delivered).await;
    let accepted = script.received(Answer::Accept);
    assert_eq!(accepted, ["z1 restamped", "z2 restamped"]);
    assert_eq!(gateway.counters().dead_lettered.total(), 0);
}

#[tokio::test]
async fn only_a_record_above_the_request_limit_is_dead_lettered() {
    let script = Script::default();
    let (_server, mut gateway) = Box::pin(start(&script)).await;
    gateway.set_config(&format!("{}\nkafka.compression = 'none'", gateway.config()));
    let result = gateway.reload().await;
    assert!(matches!(result, ReloadResult::Applied { .. }), "{result:?}");
    let sizes = [10, 840_000, 1_020_000, MAX_REQUEST_BYTES, 20];
    let payloads = sizes.map(|bytes| "a".repeat(bytes));
    gateway.send(&payloads.each_ref().map(String::as_str));
    let is_done = || {
        let counters = gateway.counters();
        counters.delivered == 4 && counters.dead_lettered.total() == 1
    };
    gateway.wait_for("all outcomes", is_done).await;
    let accepted = script.received(Answer::Accept);
    let accepted = Vec::from_iter(accepted.iter().map(String::len));
    assert_eq!(accepted, [10, 840_000, 1_020_000, 20]);
}

/// The Kafka client keeps a timer for a minute after each failed connection, so this test cannot
/// count allocations.
#[tokio::test]
async fn metrics_of_a_renamed_kafka_source_end() {
    let nowhere = [free_address().to_string()];
    let mut gateway = InProcessGateway::start(&Scripted, &nowhere).await;
    let first = gateway.config();
    for name in ["old", "new"] {
        gateway.set_config(&format!(
            "{first}
            [[route]]
            name = '{name}'
            from = {{ broker = 'peer', topic = 'in', group = 'gateways' }}
            to = {{ listener = 'devices', topic = 'in' }}"
        ));
        let result = gateway.reload().await;
        assert!(matches!(result, ReloadResult::Applied { .. }), "{result:?}");
    }
    let has_only_the_new_name = || {
        let mut text = String::new();
        gateway.state.metrics().encode(&mut text).unwrap();
        text.contains(r#"broker="peer",route="new""#) && !text.contains(r#"route="old""#)
    };
    gateway.wait_for("the metrics", has_only_the_new_name).await;
}
