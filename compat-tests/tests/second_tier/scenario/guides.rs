//! Runs examples of the guides, with only their addresses and times changed.

use std::time::Duration;

use async_nats::jetstream::{self, stream};
use futures_util::StreamExt as _;
use lapin::BasicProperties;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_compat_tests::python;
use weida_testkit::gateway::base_config;
use weida_testkit::raw_mqtt::{Client, puback, publish};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Process, TIMEOUT, bin, free_port, mosquitto, run_command,
};

const AMQP: &str = include_str!("../../../../docs/guides/protocols/amqp.md");
const NATS: &str = include_str!("../../../../docs/guides/protocols/nats.md");
const PATHS: &str = include_str!("../../../../docs/guides/paths.md");
const STORE: &str = include_str!("../../../../docs/operations/store.md");

/// Returns the code blocks in `language` from the `heading` of a page on.
fn blocks<'a>(page: &'a str, heading: &str, language: &str) -> Vec<&'a str> {
    let (_, section) = page.split_once(&format!("# {heading}\n")).unwrap();
    let blocks = section.split("```").skip(1).step_by(2);
    blocks
        .filter_map(|block| block.strip_prefix(language))
        .collect()
}

async fn run(tables: &str) -> Gateway {
    let config = base_config(&format!("[store]\nmin_free_disk = '0B'\n{tables}"));
    Gateway::run(&config).await
}

async fn send(port: u16, topic: &str, payload: &str) {
    let mut device = Client::connect(port, "device").await;
    device.send(&publish(topic, 1, payload.as_bytes())).await;
    device.expect_bytes(&puback(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn python_program_gets_what_passed_the_path_while_it_was_stopped() {
    let port = free_port();
    let example = |language| {
        blocks(PATHS, "From Python or Go", language)[0].replace("1884", &port.to_string())
    };
    let settings =
        "gateway.data_dir = 'data'\nadmin.bind = '127.0.0.1:0'\nstore.min_free_disk = '0B'";
    let gateway = Gateway::run(&format!("{settings}{}", example("toml"))).await;
    let start = || Process::builder(python()).args(["-c", &example("python")]);
    let mut program = start().spawn().await.unwrap();
    let sessions = "/api/v1/sessions";
    gateway
        .wait_for_page(sessions, "\"filters\":1", TIMEOUT)
        .await;
    program.kill().unwrap();
    gateway
        .wait_for_page(sessions, "\"connected\":false", TIMEOUT)
        .await;

    let mut pager = Client::connect(port, "pager").await;
    pager.subscribe("feed/plant/+/alarm").await;
    send(port, "plant/8/temp", "21").await;
    send(port, "plant/7/temp", "35").await;
    let _program = start().spawn().await.unwrap();
    assert_eq!(
        pager.acknowledge_next("feed/plant/7/alarm").await,
        "too hot"
    );
}

/// The two brokers of the NATS guide.
struct Brokers {
    nats: NatsServer,
    mqtt_port: u16,
    _mosquitto: (Process, tempfile::TempDir),
}

impl Brokers {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mqtt_port = free_port();
        let process = mosquitto::start(folder.path(), mqtt_port, mosquitto::ANONYMOUS).await;
        Self {
            nats: NatsServer::start(NatsVersion::Current).await,
            mqtt_port,
            _mosquitto: (process, folder),
        }
    }

    async fn gateway(&self, routes: &str) -> Gateway {
        run(&format!(
            "[[broker]]\nname = 'mosquitto'\nurl = 'mqtt://127.0.0.1:{}'
            [[broker]]\nname = 'nats'\nurl = '{}'\n{routes}",
            self.mqtt_port,
            self.nats.url()
        ))
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_device_raises_an_alarm() {
    let brokers = Brokers::start().await;
    let client = async_nats::connect(brokers.nats.url()).await.unwrap();
    let bucket = json!({
        "name": "KV_alive", "subjects": ["$KV.alive.>"], "max_msgs_per_subject": 1,
        "allow_rollup_hdrs": true, "allow_direct": true, "allow_msg_ttl": true,
        "max_age": Duration::from_secs(2).as_nanos(),
        "subject_delete_marker_ttl": Duration::from_hours(1).as_nanos(),
    });
    let created = client.request("$JS.API.STREAM.CREATE.KV_alive", bucket.to_string().into());
    let created: Value = serde_json::from_slice(&created.await.unwrap().payload).unwrap();
    assert!(created["error"].is_null(), "{created}");
    let mut alarms = client.subscribe("alarms.silent.>").await.unwrap();
    let routes = blocks(NATS, "Raise an alarm for a silent device", "toml")[0];
    let gateway = brokers.gateway(routes).await;
    gateway.stdout_of("check --strict");

    send(brokers.mqtt_port, "plant/7/temp", "21").await;
    let alarm = timeout(TIMEOUT, alarms.next()).await.unwrap().unwrap();
    assert_eq!(alarm.subject.as_str(), "alarms.silent.7");
    assert!(alarm.payload.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn period_of_a_stream_is_sent_again() {
    let brokers = Brokers::start().await;
    let context = jetstream::new(async_nats::connect(brokers.nats.url()).await.unwrap());
    let config = stream::Config {
        name: "PLANT".to_owned(),
        subjects: vec!["plant.>".to_owned()],
        ..stream::Config::default()
    };
    let stream = context.create_stream(config).await.unwrap();
    let mut times = Vec::new();
    for payload in ["before", "during", "after"] {
        let stored = context.publish("plant.7", payload.into()).await.unwrap();
        let message = stream.get_raw_message(stored.await.unwrap().sequence).await;
        let time = message.unwrap().time;
        let (hour, minute, second, milli) = time.to_hms_milli();
        let date = time.date();
        times.push(format!(
            "{date}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z"
        ));
        // Each message gets a millisecond of its own.
        sleep(Duration::from_millis(5)).await;
    }
    let mut subscriber = Client::connect(brokers.mqtt_port, "subscriber").await;
    subscriber.subscribe("again/#").await;
    let route = blocks(NATS, "Send a period again", "toml")[0]
        .replace("2026-03-02T00:00:00Z", &times[1])
        .replace("2026-03-03T00:00:00Z", &times[2]);
    let gateway = brokers.gateway(&route).await;
    assert_eq!(subscriber.acknowledge_next("again/plant/7").await, "during");
    let page = "/api/v1/routes/again";
    gateway
        .wait_for_page(page, "\"filtered\":2,", TIMEOUT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_gateway_keeps_its_key_its_names_and_its_spool() {
    let mut old = run(
        "[[route]]\nname = 'copy'\nfrom = { listener = 'mqtt', topic = 'in' }
        to = { listener = 'mqtt', topic = 'out' }\noverflow = 'spill'\non_unroutable = 'retry'",
    )
    .await;
    send(old.mqtt_port, "in", "kept").await;
    let key = old.get("status").await["fingerprint"].clone();
    old.stop().await;

    let new = Gateway::builder();
    let steps = blocks(STORE, "Move a gateway to another machine", "sh");
    let script = format!(
        "set -e; PATH=\"$(dirname \"$3\"):$PATH\"; cd \"$1\"; {} mv gateway.tgz \"$2\"; cd \"$2\"; {}",
        steps[0], steps[1]
    );
    let paths = [old.path(""), new.path(""), bin("weida-gateway").unwrap()];
    let [from, to, program] = paths.each_ref().map(|path| path.to_str().unwrap());
    let (code, _, stderr) = run_command("sh", &["-c", &script, "sh", from, to, program], b"").await;
    assert_eq!(code, Some(0), "{stderr}");
    let new = new.start().await;
    assert_eq!(new.get("status").await["fingerprint"], key);
    let id = |gateway: &Gateway| std::fs::read(gateway.path("data/gateway.id")).unwrap();
    assert_eq!(id(&new), id(&old));
    let mut subscriber = Client::connect(new.mqtt_port, "subscriber").await;
    subscriber.subscribe("out").await;
    assert_eq!(subscriber.acknowledge_next("out").await, "kept");
}

/// Answers one HTTP request whose body is `tea`, and then stops listening.
async fn serve_price(service: TcpListener) {
    let (mut stream, _) = service.accept().await.unwrap();
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\ntea") {
        // The gateway may connect ahead of its first request, and close that connection.
        if stream.read_buf(&mut request).await.unwrap() == 0 {
            (stream, _) = service.accept().await.unwrap();
        }
    }
    let response = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\n4.2";
    stream.write_all(response).await.unwrap();
}

/// Runs on the broker of another test, because RabbitMQ is slow to start.
pub(super) async fn requests_are_answered_in_a_private_queue(rabbit: &Rabbit) {
    let client = rabbit.client().await;
    client.queue("prices").await;
    let options = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    let channel = &client.channel;
    let declared = channel.queue_declare("".into(), options, FieldTable::default());
    let replies = declared.await.unwrap().name().clone();
    let service = TcpListener::bind(("127.0.0.1", free_port())).await.unwrap();
    let example = blocks(AMQP, "Answer requests from a queue", "toml")[0]
        .replace("127.0.0.1:8080", &service.local_addr().unwrap().to_string());
    let broker = format!("[[broker]]\nname = 'rabbit'\nurl = '{}'", rabbit.url());
    let gateway = run(&format!("{broker}\n{example}").replace("\"5s\"", "\"1h\"")).await;
    let ask = async |id: &str| {
        let properties = BasicProperties::default()
            .with_reply_to(replies.clone())
            .with_correlation_id(id.into());
        client.put_with("prices", b"tea", properties).await;
        let reply = client.take(replies.as_str()).await;
        assert_eq!(*reply.properties.correlation_id(), Some(id.into()));
        let headers = reply.properties.headers().clone().unwrap_or_default();
        let error = headers.inner().get("x-weida-error").cloned();
        (reply.data, error)
    };
    let (answered, ()) = tokio::join!(ask("first"), serve_price(service));
    assert_eq!(answered, (b"4.2".to_vec(), None));

    gateway.reload_with("\"1h\"", "\"1s\"").await;
    let (payload, error) = ask("second").await;
    let Some(AMQPValue::LongString(error)) = error else {
        panic!("{error:?}");
    };
    assert!(payload.is_empty() && AMQP.contains(&format!("| `{error}` |")));
}
