//! Messages that nobody takes, among others. [nats 19: N-08]

use serde_json::json;
use weida_testkit::{NatsServer, NatsVersion, free_port};

use super::Other;
use crate::world::Gateway;

/// From stream `IN` to `OUT`, with dead letters in `DEAD`.
async fn gateway(server: &NatsServer, more: &str) -> Gateway {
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
from = {{ broker = "n", stream = "IN", consumer = "weida", filter_subject = ["in.>"], provision = "ensure" }}
to = {{ broker = "n", subject = "out.{{rest}}", expect_stream = "OUT" }}
ack_on = "accepted"
dead_letter = {{ to = {{ broker = "n", subject = "dead.{{topic}}", expect_stream = "DEAD" }} }}
{more}
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        free_port()
    ))
    .await
}

/// Every hundredth message is too large for the stream: it is a dead letter that says why, and the others go on.
#[tokio::test(flavor = "multi_thread")]
async fn nats_19_n08_poison_is_kept_aside_with_its_reason() {
    const MESSAGES: u64 = 400;
    let server = NatsServer::start(NatsVersion::Current).await;
    let other = Other::at(&server).await;
    other.stream("IN", &["in.>"]).await;
    other.stream("DEAD", &["dead.>"]).await;
    let config = json!({
        "name": "OUT", "subjects": ["out.>"], "storage": "memory", "max_msg_size": 1000,
    });
    let made = other.ask("STREAM.CREATE.OUT", config).await;
    assert!(made.get("error").is_none(), "{made}");
    for number in 1..=MESSAGES {
        let width = if number % 100 == 0 { 2000 } else { 0 };
        let payload = format!("{number:0width$}");
        let stored = other.0.request(format!("in.{number}"), payload.into());
        stored.await.unwrap();
    }
    let gateway = gateway(&server, "").await;
    let poison = MESSAGES / 100;
    other.keeps("DEAD", poison).await;
    other.keeps("OUT", MESSAGES - poison).await;
    let mut letters = other.all("DEAD", poison).await;
    letters.sort_by(|a, b| a.payload.cmp(&b.payload));
    for (letter, number) in letters.iter().zip((100..).step_by(100)) {
        assert_eq!(letter.payload, format!("{number:02000}"));
        let headers = letter.headers.as_ref().unwrap();
        let expected = [
            ("Weida-Reason", "too_large".to_owned()),
            ("Weida-Attempts", "1".to_owned()),
            ("Weida-Route", "jobs".to_owned()),
            ("Nats-Stream", "IN".to_owned()),
            ("Nats-Sequence", number.to_string()),
        ];
        for (name, value) in expected {
            assert_eq!(
                headers.get(name).map(|it| it.as_str()),
                Some(&*value),
                "{name}"
            );
        }
    }
    let acked = r#"weida_gateway_nats_acked_total{broker="n"}"#;
    gateway.metric_reaches(acked, 400.0).await;
    gateway.law_holds().await;
}

/// The route's own rules end it, before any destination is asked.
#[tokio::test(flavor = "multi_thread")]
async fn nats_4_a_message_without_its_key_is_a_dead_letter() {
    let server = NatsServer::start(NatsVersion::Current).await;
    let other = Other::at(&server).await;
    for (stream, subjects) in [("IN", "in.>"), ("OUT", "out.>"), ("DEAD", "dead.>")] {
        other.stream(stream, &[subjects]).await;
    }
    other.keep_once("in.a", "whose?").await;
    let gateway = gateway(&server, "ordering = 'per-key'\nkey = '{meta.customer}'").await;
    other.keeps("DEAD", 1).await;
    let letter = other.all("DEAD", 1).await.remove(0);
    assert_eq!(letter.payload, "whose?");
    assert_eq!(
        letter
            .headers
            .unwrap()
            .get("Weida-Reason")
            .unwrap()
            .as_str(),
        "bad_name"
    );
    gateway.law_holds().await;
}
