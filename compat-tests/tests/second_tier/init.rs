//! `init` joins a broker of every kind, and the file that it writes carries their messages.

use std::collections::BTreeSet;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use serde_json::json;
use tokio::time::{sleep, timeout};
use weida_compat_tests::peers::kafka::Kafka;
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_testkit::{
    Gateway, NatsServer, NatsVersion, Process, TIMEOUT, bin, free_address, free_port, mosquitto,
    raw_mqtt,
};
use weida_zmq::{Context, PubSocket};

/// The topic of all messages.
const TOPIC: &str = "reading";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Mqtt,
    Amqp,
    Amqp10,
    Nats,
    Zmq,
    Kafka,
    /// The MQTT listener, which `init` adds in the image.
    Clients,
}

impl Source {
    /// Returns its name in the generated file.
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The brokers of one gateway. The slow ones are shared, with an exchange, a queue and a topic
/// that are named after `setting`.
struct Brokers<'a> {
    setting: &'static str,
    mosquitto_port: u16,
    nats: async_nats::Client,
    rabbit: Client,
    kafka: &'a Kafka,
    zmq: PubSocket,
}

impl Brokers<'_> {
    async fn publish(&self, source: Source, gateway: &Gateway, payload: &str) {
        match source {
            Source::Mqtt => publish_mqtt(self.mosquitto_port, payload).await,
            Source::Clients => publish_mqtt(gateway.mqtt_port, payload).await,
            Source::Amqp => {
                let sent = self.rabbit.channel.basic_publish(
                    self.setting.into(),
                    TOPIC.into(),
                    BasicPublishOptions::default(),
                    payload.as_bytes(),
                    BasicProperties::default(),
                );
                sent.await.unwrap().await.unwrap();
            }
            Source::Amqp10 => {
                let queue = format!("{}-jobs", self.setting);
                self.rabbit.put(&queue, payload).await;
            }
            Source::Nats => {
                let sent = self.nats.publish(TOPIC, payload.to_owned().into());
                sent.await.unwrap();
            }
            Source::Zmq => {
                let frames = [TOPIC.to_owned(), payload.to_owned()];
                self.zmq.send(frames).await.unwrap();
            }
            Source::Kafka => {
                let call = json!(["produce", self.setting, [{ "value": payload }], {}]);
                self.kafka.client.call(call).await;
            }
        }
    }
}

async fn publish_mqtt(port: u16, payload: &str) {
    let mut client = raw_mqtt::Client::connect(port, "sensor").await;
    let packet = raw_mqtt::publish(TOPIC, 1, payload.as_bytes());
    client.send(&packet).await;
    client.expect_bytes(&raw_mqtt::puback(1)).await;
    client.disconnect().await;
}

async fn join_every_broker(rabbit: &Rabbit, kafka: &Kafka, is_in_image: bool) {
    let setting = if is_in_image { "image" } else { "host" };
    let folder = tempfile::tempdir().unwrap();
    let mosquitto_port = free_port();
    let _mosquitto = mosquitto::start(folder.path(), mosquitto_port, "allow_anonymous true").await;
    let nats = NatsServer::start(NatsVersion::Current).await;
    let context = Context::new();
    let brokers = Brokers {
        setting,
        mosquitto_port,
        nats: async_nats::connect(nats.url()).await.unwrap(),
        rabbit: rabbit.client().await,
        kafka,
        zmq: PubSocket::new(&context).unwrap(),
    };
    brokers.rabbit.exchange(setting, "#").await;
    brokers.rabbit.queue(&format!("{setting}-jobs")).await;
    kafka.client.create(setting, 1).await;
    let urls = [
        format!("mqtt://127.0.0.1:{mosquitto_port}"),
        format!("{}#{setting}", rabbit.url()),
        format!(
            "amqp10://127.0.0.1:{}#/amq/queue/{setting}-jobs",
            rabbit.port
        ),
        format!("{}#*", nats.url()),
        brokers
            .zmq
            .bind("tcp://127.0.0.1:*")
            .unwrap()
            .as_str()
            .to_owned(),
        format!("kafka://{}#{setting}", kafka.direct[0]),
    ];
    let mut sources = vec![
        Source::Mqtt,
        Source::Amqp,
        Source::Amqp10,
        Source::Nats,
        Source::Zmq,
        Source::Kafka,
    ];

    let mut builder = Gateway::builder();
    let mut init = format!(
        "init --offline --data-dir data --weida 127.0.0.1:0 --admin {} --broker {}",
        free_address(),
        urls.join(" --broker ")
    );
    if is_in_image {
        builder = builder.env("WEIDA_GATEWAY_IMAGE", "weida-gateway:local");
        // Only moves the listener off its fixed port.
        init += " --serve-mqtt 127.0.0.1:0";
        sources.push(Source::Clients);
    }
    builder.stdout_of(&init);
    let token = std::fs::read_to_string(builder.path("admin_token")).unwrap();
    let gateway = builder.token(token.trim()).start().await;

    let port = mosquitto_port.to_string();
    let arguments = ["-oL", "mosquitto_sub", "-p", &port, "-t", "#"];
    let at_mosquitto = Process::builder("stdbuf").args(arguments).spawn();
    let at_mosquitto = at_mosquitto.await.unwrap();
    for source in sources {
        let name = source.name();
        let at_path = Process::builder(bin("weida").unwrap())
            .args(["sub", "--identity", "client.pem"])
            .arg(format!("{}/{name}", gateway.weida))
            .current_dir(folder.path());
        let at_path = at_path.spawn().await.unwrap();
        let prefix = format!("{name}-");
        let has_message = |subscriber: &Process| {
            let lines = subscriber.stdout();
            lines.iter().any(|line| line.starts_with(&prefix))
        };
        // Two routes would share the messages of a queue, so they go only to its path.
        let is_copied = source != Source::Amqp10;
        // The subscribers miss what is published before they are ready.
        let attempts = async {
            for number in 0.. {
                if has_message(&at_path) && (!is_copied || has_message(&at_mosquitto)) {
                    break;
                }
                let payload = format!("{prefix}{number}");
                brokers.publish(source, &gateway, &payload).await;
                sleep(Duration::from_millis(300)).await;
            }
        };
        if timeout(TIMEOUT, attempts).await.is_err() {
            let status = gateway.stdout_of("status");
            panic!("{setting}: {name}: {:?}\n{status}", at_path.stderr());
        }
    }

    // The other direction. By now, a message that went round would have come back.
    while brokers
        .rabbit
        .take(setting)
        .await
        .data
        .starts_with(b"amqp-")
    {}
    let lines = at_mosquitto.stdout();
    let distinct = BTreeSet::from_iter(&lines);
    assert_eq!(distinct.len(), lines.len(), "{setting}: {lines:?}");
    let dead_letters = gateway.sum("route_dead_lettered_total").await;
    assert!(dead_letters < 0.5, "{}", gateway.stdout_of("status"));
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_file_carries_messages_from_every_kind_of_broker() {
    let (rabbit, kafka) = tokio::join!(Rabbit::start_with_plugin(), Kafka::start(1));
    for is_in_image in [false, true] {
        Box::pin(join_every_broker(&rabbit, &kafka, is_in_image)).await;
    }
}
