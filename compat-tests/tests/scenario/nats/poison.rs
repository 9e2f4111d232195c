//! Messages that nobody takes, among others. [nats 19: N-08]

use serde_json::json;
use weida_testkit::{NatsServer, NatsVersion};

use super::Other;
use crate::world::{Gateway, admin_port};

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
retry = {{ backoff_min = "10ms", backoff_max = "20ms" }}
dead_letter = {{ to = {{ broker = "n", subject = "dead.{{topic}}", expect_stream = "DEAD" }}, max_attempts = 3 }}
{more}
[admin]
bind = "127.0.0.1:{}"
"##,
        server.url(),
        admin_port()
    ))
    .await
}

/// Every hundredth message finds its place taken, each time it is tried: it is a dead letter that says why, and the others go on.
#[tokio::test(flavor = "multi_thread")]
async fn nats_19_n08_poison_is_kept_aside_with_its_reason() {
    const MESSAGES: u64 = 400;
    let server = NatsServer::start(NatsVersion::Current).await;
    let other = Other::at(&server).await;
    other.stream("IN", &["in.>"]).await;
    other.stream("DEAD", &["dead.>"]).await;
    let config = json!({
        "name": "OUT", "subjects": ["out.>"], "storage": "memory", "discard": "new",
        "max_msgs_per_subject": 1, "discard_new_per_subject": true,
    });
    let made = other.ask("STREAM.CREATE.OUT", config).await;
    assert!(made.get("error").is_none(), "{made}");
    other.keep_once("out.poison", "taken").await;
    for number in 1..=MESSAGES {
        let subject = match number % 100 {
            0 => "in.poison".to_owned(),
            _ => format!("in.{number}"),
        };
        other.keep_once(&subject, &number.to_string()).await;
    }
    let gateway = gateway(&server, "").await;
    let poison = MESSAGES / 100;
    other.keeps("DEAD", poison).await;
    other.keeps("OUT", MESSAGES - poison + 1).await;
    let mut letters = other.all("DEAD", poison).await;
    letters.sort_by(|a, b| a.payload.cmp(&b.payload));
    for (letter, number) in letters.iter().zip((100..).step_by(100)) {
        assert_eq!(letter.payload, number.to_string());
        let headers = letter.headers.as_ref().unwrap();
        let expected = [
            ("Weida-Reason", "attempts_exhausted".to_owned()),
            ("Weida-Attempts", "3".to_owned()),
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
    let terminated = r#"weida_gateway_nats_terminated_total{broker="n"}"#;
    gateway.metric_reaches(terminated, 4.0).await;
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
