//! Tests the delivery guarantees of NATS and ZeroMQ routes that set only `from` and `to` and
//! otherwise use the defaults.

use std::time::Duration;

use futures_util::StreamExt;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::timeout;
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Signal, TIMEOUT, eventually_some, free_port,
};
use weida_zmq::{Context, PushSocket, SubSocket};

use super::NatsClient;

/// A route's name, `from` and `to`.
type Route<'a> = (&'a str, &'a str, &'a str);

const FROM_STREAM: &str = "broker = 'n', stream = 'IN'";
const TO_STREAM: &str = "broker = 'n', subject = 'out.{topic}', expect_stream = 'OUT'";
const TO_SUBJECT: &str = "broker = 'n', subject = 'core.{topic}'";
const TO_BUCKET: &str = "broker = 'n', bucket = 'out'";

/// A server with the stream `IN`, and the data directory of one gateway.
struct Fixture {
    server: NatsServer,
    client: NatsClient,
    folder: TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let server = NatsServer::start(NatsVersion::Current).await;
        let client = NatsClient::connect(&server).await;
        client.create_stream("IN", &["in.>"]).await;
        let folder = tempfile::tempdir().unwrap();
        Self {
            server,
            client,
            folder,
        }
    }

    fn config(&self, routes: &[Route<'_>]) -> String {
        let url = self.server.url();
        let admin = free_port();
        let mut config = format!(
            "broker = [{{ name = 'n', protocol = 'nats', url = '{url}' }}]
             [[listener]]
             name = 'pub'\nprotocol = 'zmq'\npattern = 'pub'
             bind = 'tcp://127.0.0.1:*'\nauth = ['anonymous']
             [[listener]]
             name = 'pull'\nprotocol = 'zmq'\npattern = 'pull'
             bind = 'tcp://127.0.0.1:*'\nauth = ['anonymous']
             [[acl]]
             principals = ['anonymous']\nlistener = 'pub'\nsubscribe = ['']
             [[acl]]
             principals = ['anonymous']\nlistener = 'pull'\npublish = ['']
             [gateway]\ndata_dir = 'data'\n[store]\nmin_free_disk = '0B'\n\
             [admin]\nbind = \"127.0.0.1:{admin}\"\n"
        );
        for (name, from, to) in routes {
            // `NAME=ID` stands for a route that was renamed.
            let (name, id) = name.split_once('=').unwrap_or((name, name));
            config += &format!("[[route]]\nname = '{name}'\nid = '{id}'\n");
            config += &format!("from = {{ {from} }}\nto = {{ {to} }}\n");
        }
        config
    }

    async fn start(&self, routes: &[Route<'_>]) -> Gateway {
        Gateway::run_in(self.folder.path().to_owned(), &self.config(routes)).await
    }

    async fn publish(&self, subject: &str, payloads: impl IntoIterator<Item = String>) {
        for payload in payloads {
            let stored = self.client.0.request(subject.to_owned(), payload.into());
            stored.await.unwrap();
        }
    }

    /// Waits until the consumers of `IN` satisfy `predicate`.
    async fn wait_for_consumers(&self, predicate: impl Fn(&[Value]) -> bool) {
        let list = || self.client.api_request("CONSUMER.LIST.IN", json!({}));
        let check = || async { predicate(list().await["consumers"].as_array()?).then_some(()) };
        let satisfied = eventually_some(check, TIMEOUT).await;
        assert!(satisfied.is_some(), "{}", list().await);
    }

    async fn assert_numbers(&self, stream: &str, count: u64) {
        self.client.wait_for_count(stream, count).await;
        let messages = self.client.read_stream(stream, count).await;
        let payloads: Vec<_> = messages
            .into_iter()
            .map(|message| message.payload)
            .collect();
        assert_eq!(payloads, numbers(0..count).collect::<Vec<_>>(), "{stream}");
    }
}

fn numbers(range: std::ops::Range<u64>) -> impl Iterator<Item = String> {
    range.map(|number| number.to_string())
}

fn is_settled(consumer: &Value) -> bool {
    consumer["num_pending"] == 0 && consumer["num_ack_pending"] == 0
}

async fn stop(mut gateway: Gateway) {
    gateway.process.signal(Signal::Term).unwrap();
    gateway.wait_for_exit(TIMEOUT * 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn default_consumer_keeps_its_position_when_routes_are_edited() {
    let fixture = Fixture::new().await;
    fixture.client.create_stream("A", &["a.>"]).await;
    fixture.client.create_stream("B", &["b.>"]).await;
    // Without `dedup = false`, the streams would discard the duplicates from a consumer that lost
    // its position.
    let to_a = "broker = 'n', subject = 'a.x', expect_stream = 'A', dedup = false";
    let to_b = "broker = 'n', subject = 'b.x', expect_stream = 'B', dedup = false";
    let narrow = "broker = 'n', stream = 'IN', subject = 'in.x'";
    let edits: [&[Route<'_>]; 4] = [
        &[("one", narrow, to_a), ("two", narrow, to_b)],
        &[("two", narrow, to_b)],
        &[("one=two", narrow, to_b), ("two=one", narrow, to_a)],
        &[
            ("wide=one", FROM_STREAM, to_a),
            ("b=two", FROM_STREAM, to_b),
        ],
    ];
    for (routes, round) in edits.into_iter().zip(0..) {
        fixture
            .publish("in.x", numbers(round * 10..round * 10 + 10))
            .await;
        let gateway = fixture.start(routes).await;
        let settled = |consumers: &[Value]| {
            consumers
                .iter()
                .filter(|consumer| is_settled(consumer))
                .count()
        };
        fixture
            .wait_for_consumers(|consumers| {
                consumers.len() == 2 && settled(consumers) == routes.len()
            })
            .await;
        stop(gateway).await;
    }
    fixture.assert_numbers("A", 40).await;
    fixture.assert_numbers("B", 40).await;

    // Another installation with the same routes gets consumers of its own.
    let _other = Gateway::run(&fixture.config(edits[3])).await;
    fixture.client.wait_for_count("A", 80).await;
    fixture
        .wait_for_consumers(|consumers| consumers.len() == 4)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mistyped_subject_does_not_delete_the_backlog() {
    for (retention, start) in [("limits", "new"), ("interest", "first")] {
        let fixture = Fixture::new().await;
        let client = &fixture.client;
        client
            .0
            .request("$JS.API.STREAM.DELETE.IN", "".into())
            .await
            .unwrap();
        let stream = json!({ "name": "IN", "subjects": ["in.>"], "retention": retention });
        let created = client.api_request("STREAM.CREATE.IN", stream).await;
        assert!(created.get("error").is_none(), "{created}");
        client.create_stream("OUT", &["out.>"]).await;
        let correct = format!("{FROM_STREAM}, subject = 'in.x', start = '{start}'");
        let mistyped = correct.replace("in.x", "in.y");

        let gateway = fixture.start(&[("r", correct.as_str(), TO_STREAM)]).await;
        fixture
            .wait_for_consumers(|consumers| consumers.len() == 1)
            .await;
        stop(gateway).await;
        fixture.publish("in.x", numbers(0..10)).await;

        let gateway = fixture.start(&[("r", mistyped.as_str(), TO_STREAM)]).await;
        let find_error = || async {
            let route = gateway.page("/api/v1/routes/r").await;
            route.find("previous subjects have a backlog")
        };
        assert!(eventually_some(find_error, TIMEOUT).await.is_some());
        stop(gateway).await;

        let _gateway = fixture.start(&[("r", correct.as_str(), TO_STREAM)]).await;
        fixture.assert_numbers("OUT", 10).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn narrowed_subject_logs_the_excluded_backlog() {
    let fixture = Fixture::new().await;
    fixture.client.create_stream("OUT", &["out.>"]).await;
    let wide = format!("{FROM_STREAM}, subject = 'in.>'");
    let narrow = format!("{FROM_STREAM}, subject = 'in.x'");
    let gateway = fixture.start(&[("r", wide.as_str(), TO_STREAM)]).await;
    fixture
        .wait_for_consumers(|consumers| consumers.len() == 1)
        .await;
    stop(gateway).await;
    fixture.publish("in.y", numbers(0..7)).await;
    fixture.publish("in.x", numbers(0..3)).await;

    let gateway = fixture.start(&[("r", narrow.as_str(), TO_STREAM)]).await;
    fixture.assert_numbers("OUT", 3).await;
    let find_warning = || async {
        let mut lines = gateway.process.stderr().into_iter();
        lines.find(|line| line.contains("consumer filter changed"))
    };
    let warning = eventually_some(find_warning, TIMEOUT).await.unwrap();
    for part in ["in.>", "in.x", r#""excluded":7"#] {
        assert!(warning.contains(part), "{warning}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_id_starts_over_and_the_old_consumer_is_an_alarm() {
    let fixture = Fixture::new().await;
    fixture.client.create_stream("A", &["a.>"]).await;
    let to = "broker = 'n', subject = 'a.x', expect_stream = 'A'";
    fixture.publish("in.x", numbers(0..10)).await;
    let gateway = fixture.start(&[("old", FROM_STREAM, to)]).await;
    fixture.client.wait_for_count("A", 10).await;
    stop(gateway).await;

    let gateway = fixture.start(&[("new", FROM_STREAM, to)]).await;
    fixture.client.wait_for_count("A", 20).await;
    let find_alarm = || async {
        let status = gateway.page("/api/v1/status").await;
        status.find(r#"-old\" of stream \"IN\" at broker"#)
    };
    assert!(eventually_some(find_alarm, TIMEOUT).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_during_an_outage_do_not_use_up_max_deliver() {
    let fixture = Fixture::new().await;
    let config = json!({
        "durable_name": "ours", "ack_policy": "explicit", "max_deliver": 3,
        "ack_wait": 2_000_000_000u64,
    });
    let request = json!({ "stream_name": "IN", "config": config });
    fixture
        .client
        .api_request("CONSUMER.DURABLE.CREATE.IN.ours", request)
        .await;
    fixture.publish("in.x", numbers(0..20)).await;
    let routes = [(
        "r",
        "broker = 'n', stream = 'IN', consumer = 'ours'",
        TO_STREAM,
    )];
    let mut gateway = fixture.start(&routes).await;
    fixture
        .wait_for_consumers(|consumers| consumers[0]["num_ack_pending"] == 20)
        .await;
    gateway.process.kill().unwrap();
    // The second delivery moves the messages to the spool.
    let mut gateway = fixture.start(&routes).await;
    fixture
        .wait_for_consumers(|consumers| is_settled(&consumers[0]))
        .await;
    gateway.process.kill().unwrap();
    fixture.client.create_stream("OUT", &["out.>"]).await;
    let _gateway = fixture.start(&routes).await;
    fixture.assert_numbers("OUT", 20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_waits_for_a_destination_that_appears_later() {
    const MESSAGES: u64 = 20;
    let fixture = Fixture::new().await;
    fixture.publish("in.x", numbers(0..MESSAGES)).await;
    let routes = [
        ("stream", FROM_STREAM, TO_STREAM),
        ("bucket", FROM_STREAM, TO_BUCKET),
        ("subject", FROM_STREAM, TO_SUBJECT),
        ("socket", FROM_STREAM, "socket = 'pub'"),
    ];
    let gateway = fixture.start(&routes).await;
    for (name, ..) in routes {
        let retries =
            format!("weida_gateway_route_retries_total{{route=\"{name}\",cause=\"refused\"}}");
        gateway.wait_for_metric(&retries, 1.0).await;
    }
    let is_pending = |consumer: &Value| consumer["num_ack_pending"] == MESSAGES;
    fixture
        .wait_for_consumers(|consumers| {
            consumers.len() == routes.len() && consumers.iter().any(is_pending)
        })
        .await;

    let mut subject = fixture.client.0.subscribe("core.>").await.unwrap();
    let socket = subscribe(&gateway, "").await;
    fixture.client.create_stream("OUT", &["out.>"]).await;
    fixture.client.create_stream("KV_out", &["$KV.out.>"]).await;
    for number in numbers(0..MESSAGES) {
        let message = timeout(TIMEOUT, subject.next()).await.unwrap().unwrap();
        assert_eq!(message.payload, number);
        let message = timeout(TIMEOUT, socket.recv()).await.unwrap().unwrap();
        assert_eq!(message.frames()[1], number);
    }
    fixture.assert_numbers("OUT", MESSAGES).await;
    fixture.assert_numbers("KV_out", MESSAGES).await;
    assert!(gateway.sum("route_dead_lettered_total").await < 0.5);
}

async fn subscribe(gateway: &Gateway, prefix: &'static str) -> SubSocket {
    let socket = SubSocket::new(&Context::new()).unwrap();
    socket.subscribe(prefix).unwrap();
    let address = gateway.address("pub").await;
    socket.connect(format!("tcp://{address}")).unwrap();
    socket
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_without_a_subscriber_does_not_stall_the_others() {
    let fixture = Fixture::new().await;
    // More than a consumer's window.
    fixture.publish("in.unwanted", numbers(0..300)).await;
    fixture.publish("in.wanted", numbers(0..1)).await;
    let mut subject = fixture.client.0.subscribe("core.in.wanted").await.unwrap();
    let routes = [
        ("subject", FROM_STREAM, TO_SUBJECT),
        ("socket", FROM_STREAM, "socket = 'pub'"),
    ];
    let gateway = fixture.start(&routes).await;
    let socket = subscribe(&gateway, "in.wanted").await;
    let limit = Duration::from_secs(50);
    timeout(limit, socket.recv()).await.unwrap().unwrap();
    timeout(limit, subject.next()).await.unwrap().unwrap();
    assert!(gateway.sum("route_dropped_total").await < 0.5);
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_message_does_not_affect_others_and_long_topics_pass() {
    let fixture = Fixture::new().await;
    fixture.client.create_stream("KV_in", &["$KV.in.>"]).await;
    let sources = [
        ("stream", FROM_STREAM, "in"),
        ("subject", "broker = 'n', subject = 'core.>'", "core"),
        ("bucket", "broker = 'n', bucket = 'in'", "$KV.in"),
    ];
    let destinations = sources.map(|(name, ..)| {
        format!("broker = 'n', subject = '{name}.{{topic}}', expect_stream = '{name}'")
    });
    let mut routes = Vec::new();
    for ((name, from, _), to) in sources.into_iter().zip(&destinations) {
        let config =
            json!({ "name": name, "subjects": [format!("{name}.>")], "max_msg_size": 2000 });
        fixture
            .client
            .api_request(&format!("STREAM.CREATE.{name}"), config)
            .await;
        routes.push((name, from, to.as_str()));
    }
    let gateway = fixture.start(&routes).await;
    let is_subscribed = || async {
        let route = gateway.page("/api/v1/routes/subject").await;
        let route: Value = serde_json::from_str(&route).unwrap();
        (route["state"] == "idle").then_some(())
    };
    assert!(eventually_some(is_subscribed, TIMEOUT).await.is_some());
    let long = "x".repeat(300);
    let mut headers = async_nats::HeaderMap::new();
    for number in 0..40 {
        headers.insert(format!("h{number}"), number.to_string());
    }
    for (name, _, prefix) in sources {
        for (key, payload) in [("a", "0"), ("large", &"x".repeat(3000)), (&long, "1")] {
            let subject = format!("{prefix}.{key}");
            let payload = payload.to_owned().into();
            let published =
                fixture
                    .client
                    .0
                    .publish_with_headers(subject, headers.clone(), payload);
            published.await.unwrap();
        }
        fixture.assert_numbers(name, 2).await;
        let last = fixture.client.read_stream(name, 2).await.remove(1);
        assert!(last.subject.ends_with(&long), "{name}");
        assert_eq!(last.headers.unwrap().get("h39").unwrap().as_str(), "39");
        let series = format!(
            "weida_gateway_route_dead_lettered_total{{route=\"{name}\",cause=\"too_large\"}}"
        );
        gateway.wait_for_metric(&series, 1.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_oversized_zeromq_message_is_dead_lettered() {
    let fixture = Fixture::new().await;
    let to = "broker = 'n', subject = 'in.x', expect_stream = 'IN'";
    let gateway = fixture.start(&[("r", "socket = 'pull'", to)]).await;
    let socket = PushSocket::new(&Context::new()).unwrap();
    let address = gateway.address("pull").await;
    socket.connect(format!("tcp://{address}")).unwrap();
    for payload in ["0".to_owned(), "x".repeat(2 << 20), "1".to_owned()] {
        socket.send(payload).await.unwrap();
    }
    fixture.assert_numbers("IN", 2).await;
    let dead_letters = r#"weida_gateway_route_dead_lettered_total{route="r",cause="too_large"}"#;
    gateway.wait_for_metric(dead_letters, 1.0).await;
}
