//! The broker of each protocol, the line in front of it, and the gateway's routes.

use std::net::SocketAddr;

use tokio::sync::OnceCell;
use weida_compat_tests::peers::kafka::{Client, Kafka};
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::{NatsServer, NatsVersion, TcpRelay, free_address};

use crate::mosquitto::{self, Mosquitto};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Mqtt,
    JetStream,
    Zmq,
    Http,
    Amqp091,
    Amqp10,
    Kafka,
}

/// The brokers that all samples share, because they take long to start.
#[derive(Default)]
pub(crate) struct SharedBrokers {
    rabbit: OnceCell<Rabbit>,
    kafka: OnceCell<Kafka>,
}

/// The broker of one sample. For ZeroMQ and HTTP, it is a listener of the gateway itself.
pub(crate) struct Broker<'a> {
    protocol: Protocol,
    address: SocketAddr,
    /// The name of the sample's queue or topic.
    name: String,
    line: Line<'a>,
    _nats: Option<NatsServer>,
    _mosquitto: Option<Mosquitto>,
}

enum Line<'a> {
    Own(TcpRelay),
    /// Kafka advertises the address of its relay.
    OfKafka(&'a Kafka),
}

impl SharedBrokers {
    pub(crate) async fn start(&self, protocol: Protocol) -> Broker<'_> {
        let name = format!("bench-{:x}", rand::random::<u64>());
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let mut nats = None;
        let mut mosquitto = None;
        let mut kafka = None;
        let address = match protocol {
            Protocol::Mqtt => mosquitto.insert(mosquitto::start("").await).address,
            Protocol::JetStream => loopback(
                nats.insert(NatsServer::start(NatsVersion::Current).await)
                    .port,
            ),
            Protocol::Zmq | Protocol::Http => free_address(),
            Protocol::Amqp091 | Protocol::Amqp10 => {
                let starting = || Box::pin(Rabbit::start_version_4());
                let rabbit = self.rabbit.get_or_init(starting).await;
                let client = rabbit.client().await;
                client.queue(&name).await;
                client.close().await;
                loopback(rabbit.port)
            }
            Protocol::Kafka => {
                let cluster = self.kafka.get_or_init(|| Box::pin(Kafka::start(1))).await;
                cluster.client.create(&name, 3).await;
                kafka.insert(cluster).direct[0]
            }
        };
        let line = match kafka {
            Some(kafka) => Line::OfKafka(kafka),
            None => Line::Own(TcpRelay::start(address, 0).await.unwrap()),
        };
        Broker {
            protocol,
            address,
            name,
            line,
            _nats: nats,
            _mosquitto: mosquitto,
        }
    }
}

impl Broker<'_> {
    pub(crate) fn line(&self) -> &TcpRelay {
        match &self.line {
            Line::Own(relay) => relay,
            Line::OfKafka(kafka) => &kafka.relays[0],
        }
    }

    pub(crate) fn kafka_topic(&self) -> Option<(&Client, &str)> {
        match &self.line {
            Line::Own(_) => None,
            Line::OfKafka(kafka) => Some((&kafka.client, &self.name)),
        }
    }

    /// Returns the gateway's tables. If `is_up`, the route to the broker crosses the line, and
    /// otherwise the route from it.
    pub(crate) fn tables(&self, is_up: bool) -> String {
        let name = &self.name;
        let (writer, reader) = if is_up {
            (self.line().addr(), self.address)
        } else {
            (self.address, self.line().addr())
        };
        let broker = |name, url: String, keys: &str| {
            format!("[[broker]]\nname = '{name}'\nurl = '{url}'\n{keys}\n")
        };
        let listener = |name, bind: String, keys: &str, rule: &str| {
            format!(
                "[[listener]]\nname = '{name}'\nbind = '{bind}'\nauth = ['anonymous']\n{keys}\n\
                 [[acl]]\nprincipals = ['anonymous']\nlistener = '{name}'\n{rule}\n"
            )
        };
        let both = |scheme: &str, keys: &str, to: &str, from: &str| {
            let tables = broker("writer", format!("{scheme}://{writer}"), keys)
                + &broker("reader", format!("{scheme}://{reader}"), keys);
            let to = format!("broker = 'writer', {to}");
            (tables, to, format!("broker = 'reader', {from}"))
        };
        let (tables, to, from) = match self.protocol {
            // Both entries reach one broker, so they need different client IDs.
            Protocol::Mqtt => (
                broker("writer", format!("mqtt://{writer}"), "mqtt.client_id = 'w'")
                    + &broker("reader", format!("mqtt://{reader}"), "mqtt.client_id = 'r'"),
                "broker = 'writer', topic = 'data'".to_owned(),
                "broker = 'reader', topic = 'data'".to_owned(),
            ),
            Protocol::JetStream => both(
                "nats",
                "",
                "subject = 'data', expect_stream = 'S'",
                "stream = 'S', stream_subjects = 'data'",
            ),
            Protocol::Amqp091 => both(
                "amqp",
                "protocol = 'amqp091'",
                &format!("exchange = '', topic = '{name}'"),
                &format!("queue = '{name}'"),
            ),
            Protocol::Amqp10 => {
                let queue = format!("queue = '{name}'");
                both("amqp", "protocol = 'amqp10'", &queue, &queue)
            }
            Protocol::Kafka => {
                let topic = format!("topic = '{name}'");
                both("kafka", "", &topic, &topic)
            }
            Protocol::Zmq if is_up => (
                broker("writer", format!("tcp://{writer}"), "pattern = 'push'")
                    + &listener(
                        "reader",
                        format!("tcp://{reader}"),
                        "protocol = 'zmq'\npattern = 'pull'",
                        "publish = ['']",
                    ),
                "broker = 'writer'".to_owned(),
                "listener = 'reader'".to_owned(),
            ),
            Protocol::Zmq => (
                broker("reader", format!("tcp://{reader}"), "pattern = 'pull'")
                    + &listener(
                        "writer",
                        format!("tcp://{writer}"),
                        "protocol = 'zmq'\npattern = 'push'",
                        "subscribe = ['']",
                    ),
                "listener = 'writer'".to_owned(),
                "broker = 'reader'".to_owned(),
            ),
            // The messages of one topic would each take a round trip, unlike those of many devices.
            Protocol::Http => (
                broker("writer", format!("http://{writer}"), "")
                    + &listener(
                        "reader",
                        reader.to_string(),
                        "protocol = 'http'",
                        "publish = ['#']",
                    ),
                "broker = 'writer', path = '/data', ordered = false".to_owned(),
                "listener = 'reader', topic = 'data'".to_owned(),
            ),
        };
        format!(
            "{tables}\
             [[route]]\nname = 'in'\nfrom = {{ listener = 'mqtt', topic = 'in' }}\nto = {{ {to} }}\n\
             [[route]]\nname = 'out'\nfrom = {{ {from} }}\nto = {{ listener = 'mqtt', topic = 'out' }}"
        )
    }
}
