//! The contract of a source that reads from a broker or peer, checked against real ones.
//!
//! Every source runs every check. Where a protocol has no such condition, the check says why.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::sleep;
use weida_testkit::{TcpRelay, eventually_some, free_address, mosquitto};

use super::fixture::{BATCH, Fixture, Source, Worker, create_stream};

/// With this limit, the window of a source holds [`WINDOW_MIB`] messages of the default size.
const LIMITS: &str = "[limits]\nmemory_high = '64MiB'\n";
const WINDOW_MIB: usize = 8;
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

#[tokio::test]
async fn rabbitmq_stream() {
    let from = "queue = 'in', start = 'first'";
    check_all(Source::rabbit_stream().await, from).await;
}

#[tokio::test]
async fn amqp10() {
    check_all(Source::amqp10().await, "queue = 'in'").await;
}

#[tokio::test]
async fn zmq() {
    check_all(Source::Zmq(free_address()), "").await;
}

#[tokio::test]
async fn weida() {
    check_all(Source::Weida(free_address()), "pattern = 'queue'").await;
}

#[tokio::test]
async fn paused_zmq_route_that_gets_another_id_keeps_what_it_has_read() {
    let mut route = Route::start(Source::Zmq(free_address()), "").await;
    route.fixture.expect_all("start").await;
    route.run(&["routes", "pause", "work"]).await;
    route.fixture.send().await;
    // No counter shows that the source has read a message that the route has not admitted.
    sleep(Duration::from_secs(2)).await;
    let renamed = route.tables.replace("'work'", "'next'");
    route.worker.reload(&renamed).await;
    route.wait_for_alarm("stored messages").await;
    let move_spool = async || {
        let arguments = ["spool", "move", "work", "--to", "next"];
        (route.worker.command(&arguments).await.0 == Some(0)).then_some(())
    };
    assert!(eventually_some(move_spool, NOTICED_WITHIN).await.is_some());
    route.fixture.expect_all("new ID").await;
}

#[tokio::test]
async fn consumer_that_an_edited_route_leaves_behind_is_an_alarm() {
    let mut route = Route::start(Source::Nats, "stream = 'IN'").await;
    let stream = json!({ "name": "NEXT", "subjects": ["next"] });
    route.jetstream("STREAM.CREATE.NEXT", stream).await;
    let moved = route.tables.replace("'IN'", "'NEXT'");
    route.worker.reload(&moved).await;
    route.wait_for_alarm(r#"of stream \"IN\""#).await;

    route.worker.stop().await;
    route.worker.start_again(&moved).await;
    route.wait_for_alarm("spool discard work").await;
    route.run(&["spool", "discard", "work"]).await;
    route
        .wait_for("status", |status| status["alarms"] == json!([]))
        .await;
}

async fn check_all(source: Source, from: &str) {
    let mut route = Route::start(source, from).await;
    route.full_window_shows_the_lag().await;
    route.large_messages_keep_the_budget_and_their_order().await;
    route.restart_reports_no_gap().await;
    route.unparsable_message_stops_nothing().await;
    route.stopped_consumer_is_not_idle().await;
    route.discarded_messages_are_reported().await;
    route.lost_position_is_reported().await;
    route.oversized_messages_are_dead_lettered().await;
}

/// A route from the broker under test, through a relay to its destination.
struct Route {
    fixture: Fixture,
    worker: Worker,
    relay: TcpRelay,
    tables: String,
}

impl Route {
    async fn start(source: Source, from: &str) -> Self {
        let mut fixture = Fixture::new(source).await;
        let relay = TcpRelay::start(fixture.destination(), 0).await.unwrap();
        let tables = fixture.tables(from, relay.addr()) + "delivery = 'at-least-once'\n" + LIMITS;
        let worker = fixture.join(&tables).await;
        // The route may have started after the first batch.
        fixture.missing.clear();
        Self {
            fixture,
            worker,
            relay,
            tables,
        }
    }

    async fn full_window_shows_the_lag(&mut self) {
        self.fixture.expect_all("start").await;
        self.relay.freeze();
        for _ in 0..3 {
            self.fixture.send().await;
        }
        self.wait_for("routes/work", |route| route["state"] == "blocked")
            .await;
        // Small messages are not counted as large ones.
        self.wait_for("routes/work", |route| {
            let held = ["in_flight", "queued"].map(|key| route[key].as_u64().unwrap());
            held[0] + held[1] > WINDOW_MIB as u64
        })
        .await;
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

    async fn large_messages_keep_the_budget_and_their_order(&mut self) {
        let summary = self.run(&["check"]).await;
        let (summary, _) = summary.split_once(" MiB for route buffers").unwrap();
        let bound_mib: u64 = summary.rsplit(' ').next().unwrap().parse().unwrap();
        let before = self.worker.gateway.process.resident_bytes().unwrap();
        self.relay.freeze();
        self.fixture.payload_bytes = 900_000;
        for _ in 0..3 {
            self.fixture.send().await;
        }
        self.fixture.payload_bytes = 0;
        self.wait_for("routes/work", |route| route["state"] == "blocked")
            .await;
        let peak = self.worker.gateway.process.peak_resident_bytes().unwrap();
        // The budget leaves as much again for encoded copies and the allocator.
        let grown_mib = (peak - before) >> 20;
        assert!(grown_mib <= 2 * bound_mib, "{grown_mib} of {bound_mib} MiB");

        self.fixture.overtaken = 0;
        self.relay.thaw();
        self.fixture.expect_all("large messages").await;
        // The topic has several partitions.
        if !matches!(self.fixture.source, Source::Kafka(_)) {
            assert_eq!(self.fixture.overtaken, 0);
        }
    }

    async fn oversized_messages_are_dead_lettered(&mut self) {
        // The other brokers refuse such messages, or their adapters' tests send them.
        let Some(client) = self.fixture.source.rabbit_client() else {
            return;
        };
        for mebibytes in [2, WINDOW_MIB, WINDOW_MIB, WINDOW_MIB + 1] {
            client.put("in", &" ".repeat(mebibytes << 20)).await;
        }
        self.fixture.expect_all("oversized messages").await;
        self.wait_for("routes/work", |route| route["dead_letters"] == 4)
            .await;
        let letters = self.worker.api("deadletters").await.to_string();
        assert_eq!(letters.matches("payload was not kept").count(), 1);
        if matches!(self.fixture.source, Source::RabbitStream(_)) {
            return;
        }
        self.wait_for("routes/work", |route| {
            route["reason"].to_string().contains("stays at the broker")
        })
        .await;
        self.fixture.expect_all("behind an unread message").await;

        self.worker.stop().await;
        let ample = self.tables.replace(LIMITS, "");
        self.worker.start_again(&ample).await;
        self.wait_for("routes/work", |route| route["dead_letters"] == 5)
            .await;
        let letters = self.worker.api("deadletters").await.to_string();
        assert_eq!(letters.matches("payload was not kept").count(), 1);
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
            Source::Mqtt { .. }
            | Source::Rabbit(_)
            | Source::Amqp10(_)
            | Source::RabbitStream(_) => {}
            // A gateway sends no such message. The adapters' tests use raw peers.
            Source::Zmq(_) | Source::Weida(_) => {}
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
            Source::Rabbit(rabbit) | Source::Amqp10(rabbit) => {
                rabbit.1.delete("in").await;
                self.wait_for("routes/work", has_problem).await;
                rabbit.1.queue("in").await;
            }
            Source::RabbitStream(rabbit) => {
                rabbit.1.delete("in").await;
                self.wait_for("routes/work", has_problem).await;
                create_stream(&rabbit.1).await;
            }
            // These cannot pause or delete a connected consumer.
            Source::Mqtt { .. } | Source::Kafka(_) | Source::Zmq(_) | Source::Weida(_) => return,
        }
        self.fixture.expect_all("resumed consumer").await;
    }

    async fn discarded_messages_are_reported(&mut self) {
        // A RabbitMQ stream discards only whole segments, at a time of its own choice. The messages
        // of the other sources have no numbers.
        if !matches!(self.fixture.source, Source::Nats | Source::Kafka(_)) {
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
                // The gateway knows its position, so only what exceeds the stream's limit is lost.
                self.fixture.send().await;
                self.fixture.send().await;
            }
            Source::Kafka(kafka) => {
                kafka.client.call(json!(["delete_groups"])).await;
            }
            Source::Mqtt { port, broker } => {
                broker.0.kill().unwrap();
                broker.0 = mosquitto::start(broker.1.path(), *port, "allow_anonymous true\n").await;
            }
            Source::RabbitStream(rabbit) => {
                rabbit.1.delete("in").await;
                create_stream(&rabbit.1).await;
                self.fixture.send().await;
            }
            // A queue or socket has no position.
            Source::Rabbit(_) | Source::Amqp10(_) | Source::Zmq(_) | Source::Weida(_) => {
                return self.worker.start_again(&self.tables).await;
            }
        }
        self.expect_gap().await;
    }

    /// Starts the gateway, which must raise the alarm and continue.
    async fn expect_gap(&mut self) {
        self.worker.start_again(&self.tables).await;
        self.wait_for_alarm("source_gap").await;
        assert!(self.worker.gateway.sum("route_missed_total").await > 0.0);
        self.worker.wait_until_connected().await;
        self.fixture.missing.clear();
        self.fixture.expect_all("gap").await;
    }

    async fn run(&self, arguments: &[&str]) -> String {
        let (code, output) = self.worker.command(arguments).await;
        assert_eq!(code, Some(0), "{output}");
        output
    }

    async fn wait_for_alarm(&self, text: &str) {
        self.wait_for("status", |status| {
            status["alarms"].to_string().contains(text)
        })
        .await;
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
