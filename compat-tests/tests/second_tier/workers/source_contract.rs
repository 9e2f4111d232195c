//! The contract of a source that reads from a broker, checked against real brokers.
//!
//! Every source runs every check. Where a protocol has no such condition, the check says why.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use weida_testkit::{TcpRelay, eventually_some, mosquitto};

use super::fixture::{BATCH, Fixture, Source, Worker};

/// With this limit, a route may request [`MAX_PREFETCH`] messages of the default size.
const LIMITS: &str = "[limits]\nmemory_high = '128MiB'\n";
const MAX_PREFETCH: f64 = 32.0;
/// It covers two reports of the lag.
const NOTICED_WITHIN: Duration = Duration::from_secs(60);

#[tokio::test]
async fn mqtt() {
    check_all(Source::mqtt().await, "topic = 'in'").await;
}

#[tokio::test]
async fn jetstream() {
    check_all(Source::Nats, "stream = 'IN'").await;
}

#[tokio::test]
async fn rabbitmq() {
    check_all(Source::rabbit().await, "queue = 'in'").await;
}

#[tokio::test]
async fn kafka() {
    check_all(Source::kafka().await, "topic = 'in', start = 'new'").await;
}

async fn check_all(source: Source, from: &str) {
    let mut fixture = Fixture::new(source).await;
    let relay = TcpRelay::start(fixture.destination(), 0).await.unwrap();
    let tables = fixture.tables(from, relay.addr()) + LIMITS;
    let worker = fixture.join(&tables).await;
    // The route may have started after the first batch.
    fixture.missing.clear();
    let mut route = Route {
        fixture,
        worker,
        relay,
        tables,
    };
    route.full_window_keeps_the_budget_and_shows_the_lag().await;
    route.restart_reports_no_gap().await;
    route.unparsable_message_stops_nothing().await;
    route.stopped_consumer_is_not_idle().await;
    route.discarded_messages_are_reported().await;
    route.lost_position_is_reported().await;
}

/// A route from the broker under test, through a relay to its destination.
struct Route {
    fixture: Fixture,
    worker: Worker,
    relay: TcpRelay,
    tables: String,
}

impl Route {
    async fn full_window_keeps_the_budget_and_shows_the_lag(&mut self) {
        self.fixture.expect_all("start").await;
        self.relay.freeze();
        for _ in 0..3 {
            self.fixture.send().await;
        }
        self.wait_for("routes/work", |route| route["state"] == "blocked")
            .await;
        // The other sources stop at a number of bytes, which `faults::limits` checks.
        if matches!(self.fixture.source, Source::Nats | Source::Rabbit(_)) {
            let in_flight = self.worker.gateway.sum("route_in_flight").await;
            assert!(in_flight <= MAX_PREFETCH, "{in_flight}");
        }
        // The other protocols do not tell a consumer what waits for it.
        if matches!(self.fixture.source, Source::Nats | Source::Kafka(_)) {
            self.wait_for("routes/work", |route| {
                route["lag"].as_u64() >= Some(3 * BATCH as u64)
            })
            .await;
        }
        self.relay.thaw();
        self.fixture.expect_all("full window").await;
    }

    async fn restart_reports_no_gap(&mut self) {
        self.worker.stop().await;
        self.fixture.send().await;
        self.worker.start_again(&self.tables).await;
        self.fixture.expect_all("restart").await;
        assert_eq!(self.worker.gateway.sum("route_missed_total").await, 0.0);
    }

    async fn unparsable_message_stops_nothing(&mut self) {
        match &self.fixture.source {
            Source::Nats => {
                let mut client = TcpStream::connect(self.fixture.destination())
                    .await
                    .unwrap();
                self.jetstream(
                    "STREAM.UPDATE.IN",
                    json!({ "name": "IN", "subjects": ["in", "in.*"] }),
                )
                .await;
                client
                    .write_all(b"CONNECT {}\r\nPUB in.k\xfcche 1\r\n0\r\n")
                    .await
                    .unwrap();
                self.fixture.missing.insert(0);
                self.fixture.expect_all("Latin-1 subject").await;
            }
            Source::Kafka(kafka) => {
                let record = json!({ "key": "\u{fc}", "value": "0", "headers": [["a", "\u{fc}"]] });
                kafka.client.call(json!(["produce", "in", [record]])).await;
                self.fixture.expect_all("Latin-1 key").await;
            }
            // Mosquitto and our RabbitMQ client refuse such names. The adapters' tests script them.
            Source::Mqtt { .. } | Source::Rabbit(_) => {}
        }
    }

    async fn stopped_consumer_is_not_idle(&mut self) {
        let has_problem = |route: &Value| route["reason"].is_string();
        match &self.fixture.source {
            Source::Nats => {
                let pause = format!("CONSUMER.PAUSE.IN.{}", self.consumer().await);
                self.jetstream(&pause, json!({ "pause_until": "2100-01-01T00:00:00Z" }))
                    .await;
                self.fixture.send().await;
                self.wait_for("routes/work", has_problem).await;
                self.jetstream(&pause, json!({})).await;
            }
            Source::Rabbit(rabbit) => {
                rabbit.1.delete("in").await;
                self.wait_for("routes/work", has_problem).await;
                rabbit.1.queue("in").await;
            }
            // These brokers cannot pause or delete a connected consumer.
            Source::Mqtt { .. } | Source::Kafka(_) => return,
        }
        self.fixture.expect_all("resumed consumer").await;
    }

    async fn discarded_messages_are_reported(&mut self) {
        // Their messages have no numbers.
        if matches!(self.fixture.source, Source::Mqtt { .. } | Source::Rabbit(_)) {
            return;
        }
        self.worker.stop().await;
        self.jetstream(
            "STREAM.UPDATE.IN",
            json!({ "name": "IN", "subjects": ["in"], "max_msgs": BATCH }),
        )
        .await;
        self.fixture.send().await;
        self.fixture.send().await;
        if let Source::Kafka(kafka) = &self.fixture.source {
            kafka.client.call(json!(["delete_records", "in", -1])).await;
        }
        self.expect_gap().await;
    }

    async fn lost_position_is_reported(&mut self) {
        self.worker.stop().await;
        match &mut self.fixture.source {
            Source::Nats => {
                let delete = format!("CONSUMER.DELETE.IN.{}", self.consumer().await);
                self.jetstream(&delete, json!({})).await;
            }
            Source::Kafka(kafka) => {
                kafka.client.call(json!(["delete_groups"])).await;
            }
            Source::Mqtt { port, broker } => {
                broker.0.kill().unwrap();
                broker.0 = mosquitto::start(broker.1.path(), *port, "allow_anonymous true\n").await;
            }
            // A queue has no position.
            Source::Rabbit(_) => return,
        }
        self.expect_gap().await;
    }

    /// Starts the gateway, which must raise the alarm and continue.
    async fn expect_gap(&mut self) {
        self.worker.start_again(&self.tables).await;
        self.wait_for("status", |status| {
            status["alarms"].to_string().contains("source_gap")
        })
        .await;
        assert!(self.worker.gateway.sum("route_missed_total").await > 0.0);
        self.worker.wait_until_connected().await;
        self.fixture.missing.clear();
        self.fixture.expect_all("gap").await;
    }

    async fn wait_for(&self, path: &str, condition: impl Fn(&Value) -> bool) {
        let check = async || condition(&self.worker.api(path).await).then_some(());
        let found = eventually_some(check, NOTICED_WITHIN).await;
        assert!(found.is_some(), "{}", self.worker.api(path).await);
    }

    async fn jetstream(&self, api: &str, body: Value) -> Value {
        let request = self
            .fixture
            .nats
            .request(format!("$JS.API.{api}"), body.to_string().into());
        let response: Value = serde_json::from_slice(&request.await.unwrap().payload).unwrap();
        assert!(response["error"].is_null(), "{api}: {response}");
        response
    }

    async fn consumer(&self) -> String {
        let names = self.jetstream("CONSUMER.NAMES.IN", json!({})).await;
        names["consumers"][0].as_str().unwrap().to_owned()
    }
}
