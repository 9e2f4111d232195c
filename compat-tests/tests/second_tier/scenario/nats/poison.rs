//! Tests that poison messages are dead-lettered without blocking the other messages of a stream.

use serde_json::json;
use weida_testkit::{Gateway, NatsServer, NatsVersion, free_port};

use super::NatsClient;

/// Starts a route from stream `IN` to `OUT`, with dead letters in `DEAD`.
async fn gateway(server: &NatsServer, extra: &str) -> Gateway {
    Gateway::run(&format!(
        r##"
[gateway]
data_dir = "data"
[[broker]]
name = "n"
protocol = "nats"
url = "{}"
[[route]]
name = "jobs"
from = {{ broker = "n", stream = "IN", consumer = "weida", subject = ["in.>"], provision = "ensure" }}
to = {{ broker = "n", subject = "out.{{rest}}", expect_stream = "OUT" }}
ack_on = "accepted"
dead_letter = {{ to = {{ broker = "n", subject = "dead.{{topic}}", expect_stream = "DEAD" }} }}
{extra}
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await
}

/// Every hundredth message is too large for the stream. It is dead-lettered with the reason, and
/// the others are delivered.
#[tokio::test(flavor = "multi_thread")]
async fn poison_message_is_dead_lettered_with_its_reason() {
    const MESSAGES: u64 = 400;
    let server = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&server).await;
    nats.create_stream("IN", &["in.>"]).await;
    nats.create_stream("DEAD", &["dead.>"]).await;
    let config = json!({
        "name": "OUT", "subjects": ["out.>"], "storage": "memory", "max_msg_size": 1000,
    });
    let created = nats.api_request("STREAM.CREATE.OUT", config).await;
    assert!(created.get("error").is_none(), "{created}");
    for number in 1..=MESSAGES {
        let width = if number % 100 == 0 { 2000 } else { 0 };
        let payload = format!("{number:0width$}");
        let stored = nats.0.request(format!("in.{number}"), payload.into());
        stored.await.unwrap();
    }
    let gateway = gateway(&server, "").await;
    let poison = MESSAGES / 100;
    nats.wait_for_count("DEAD", poison).await;
    nats.wait_for_count("OUT", MESSAGES - poison).await;
    let mut dead_letters = nats.read_stream("DEAD", poison).await;
    dead_letters.sort_by(|a, b| a.payload.cmp(&b.payload));
    for (dead_letter, number) in dead_letters.iter().zip((100..).step_by(100)) {
        assert_eq!(dead_letter.payload, format!("{number:02000}"));
        let headers = dead_letter.headers.as_ref().unwrap();
        let expected = [
            ("Weida-Reason", "too_large".to_owned()),
            ("Weida-Attempts", "1".to_owned()),
            ("Weida-Route", "jobs".to_owned()),
            ("Nats-Stream", "IN".to_owned()),
            ("Nats-Sequence", number.to_string()),
        ];
        for (name, value) in expected {
            assert_eq!(
                headers.get(name).map(|value| value.as_str()),
                Some(&*value),
                "{name}"
            );
        }
    }
    let acked = r#"weida_gateway_nats_acked_total{broker="n"}"#;
    gateway.wait_for_metric(acked, 400.0).await;
    gateway.assert_counters_balance().await;
}

/// The route rejects the message before it reaches the destination.
#[tokio::test(flavor = "multi_thread")]
async fn message_without_its_ordering_key_is_dead_lettered() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let nats = NatsClient::connect(&server).await;
    for (stream, subjects) in [("IN", "in.>"), ("OUT", "out.>"), ("DEAD", "dead.>")] {
        nats.create_stream(stream, &[subjects]).await;
    }
    nats.publish_with_retry("in.a", "whose?").await;
    let gateway = gateway(
        &server,
        "ordering = 'per-key'\nordering_key = '{meta.customer}'",
    )
    .await;
    nats.wait_for_count("DEAD", 1).await;
    let dead_letter = nats.read_stream("DEAD", 1).await.remove(0);
    assert_eq!(dead_letter.payload, "whose?");
    assert_eq!(
        dead_letter
            .headers
            .unwrap()
            .get("Weida-Reason")
            .unwrap()
            .as_str(),
        "bad_name"
    );
    gateway.assert_counters_balance().await;
}
