//! Runs each bridge of the README and the quick start as printed, beside brokers with stock
//! settings. Only the addresses are replaced. The first tier runs the README's file, which needs no
//! broker.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;

use futures_util::stream::{LocalBoxStream, StreamExt};
use lapin::options::BasicConsumeOptions;
use lapin::types::FieldTable;
use tokio::time::timeout;
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_testkit::{
    Gateway, GatewayBuilder, Process, Ready, TIMEOUT, TcpRelay, book, eventually_some,
    free_address, free_port, http_get, mosquitto, raw_mqtt,
};

const QUICK_START: &str = "docs/guides/quick-start.md";
const TOPIC: &str = "plant/7/temp";
const QUEUE: &str = "readings";
const MESSAGES: u16 = 20_000;
/// How far the publisher is ahead of the gateway at most. Mosquitto queues 1,000 messages.
const BURST: u16 = 250;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Example {
    /// The text of `gateway.toml`.
    File(String),
    /// The arguments of a `bridge` command.
    Bridge(Vec<String>),
}

impl Example {
    /// Returns the distinct examples of the pages.
    fn all() -> BTreeSet<Self> {
        let snippets = book::snippets().unwrap();
        let calls = book::calls("weida-gateway").unwrap();
        let mut examples: BTreeSet<_> = (snippets.iter())
            .filter(|snippet| snippet.location.starts_with(QUICK_START))
            .filter(|snippet| snippet.language == "toml")
            .map(|snippet| Self::File(snippet.text.clone()))
            .collect();
        assert!(!examples.is_empty());
        for page in ["README.md", QUICK_START] {
            let bridges: Vec<_> = (calls.iter())
                .filter(|(location, words)| location.starts_with(page) && words[1] == "bridge")
                .map(|(_, words)| Self::Bridge(words[1..].to_vec()))
                .collect();
            assert!(!bridges.is_empty(), "{page}");
            examples.extend(bridges);
        }
        examples
    }

    fn gateway(&self, source: u16, destination: SocketAddr, admin: SocketAddr) -> GatewayBuilder {
        let readdress = |text: &String| {
            text.replace("mqtt://localhost", &format!("mqtt://127.0.0.1:{source}"))
                .replace("://localhost", &format!("://{destination}"))
        };
        let builder = Gateway::builder();
        let state = builder.path("state");
        let builder = builder.env("XDG_STATE_HOME", state);
        match self {
            Self::File(text) => builder
                .config(&readdress(text))
                .env("RABBIT_PASSWORD", "guest")
                .env("WEIDA_GATEWAY__ADMIN__BIND", admin.to_string()),
            Self::Bridge(words) => {
                let words = words.iter().map(readdress);
                builder.arguments(words.chain([format!("--admin={admin}")]))
            }
        }
    }
}

async fn start(gateway: &GatewayBuilder, admin: SocketAddr) -> Process {
    let process = gateway.process().ready(Ready::Port(admin));
    process.spawn().await.unwrap()
}

/// Waits until a counter of the route to the destination reaches `count`, and returns whether it did.
async fn reaches(admin: SocketAddr, counter: &str, count: u16) -> bool {
    let series = format!("weida_gateway_route_{counter}_total{{");
    let poll = || async {
        let page = http_get(&format!("http://{admin}"), "/metrics").await;
        let line = page.lines().find(|line| line.starts_with(&series))?;
        let value: f64 = line.rsplit(' ').next()?.parse().ok()?;
        (value >= f64::from(count)).then_some(())
    };
    eventually_some(poll, TIMEOUT).await.is_some()
}

async fn publish(client: &mut raw_mqtt::Client, numbers: Range<u16>) {
    let packet = |number: u16| raw_mqtt::publish(TOPIC, number + 1, number.to_string().as_bytes());
    let packets: Vec<_> = numbers.clone().flat_map(packet).collect();
    client.send(&packets).await;
    let acks: Vec<_> = numbers
        .flat_map(|number| raw_mqtt::puback(number + 1))
        .collect();
    client.expect_bytes(&acks).await;
}

/// Publishes all messages while the broker at `port` is unreachable, and kills the gateway.
/// `consume` is awaited once the route has created its destination, and returns the payloads.
async fn assert_nothing_is_lost(
    example: &Example,
    port: u16,
    consume: impl Future<Output = LocalBoxStream<'static, Vec<u8>>>,
) {
    let folder = tempfile::tempdir().unwrap();
    let source = free_port();
    // The log shows when the gateway has subscribed.
    let settings = "allow_anonymous true\nlog_type subscribe\n";
    let mosquitto = mosquitto::start(folder.path(), source, settings).await;
    let line = TcpRelay::start(([127, 0, 0, 1], port).into(), 0)
        .await
        .unwrap();
    let admin = free_address();
    let builder = example.gateway(source, line.addr(), admin);
    let mut gateway = start(&builder, admin).await;
    assert!(mosquitto.wait_for_line("plant/#", TIMEOUT).await.is_some());
    let mut publisher = raw_mqtt::Client::connect(source, "sensor").await;
    publish(&mut publisher, 0..1).await;
    assert!(reaches(admin, "delivered", 1).await, "{example:?}");
    let mut payloads = consume.await;

    line.faults(|faults| faults.refusing = true);
    let connections = line.accepted();
    line.cut();
    // Publish only once the gateway has noticed the outage.
    weida_testkit::wait_until(|| line.accepted() > connections).await;
    for first in (1..=MESSAGES).step_by(BURST.into()) {
        let keeps_up = reaches(admin, "received", first).await;
        assert!(keeps_up, "{example:?} stops before message {first}");
        publish(&mut publisher, first..first + BURST).await;
    }
    gateway.kill().unwrap();
    let _gateway = start(&builder, admin).await;
    line.restore();

    let mut missing: BTreeSet<_> = (1..=MESSAGES).collect();
    while !missing.is_empty() {
        let Ok(Some(payload)) = timeout(TIMEOUT, payloads.next()).await else {
            panic!("{example:?} has lost {} messages", missing.len());
        };
        missing.remove(&String::from_utf8(payload).unwrap().parse().unwrap());
    }
}

async fn consume_queue(client: &Client) -> LocalBoxStream<'static, Vec<u8>> {
    let options = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let channel = &client.channel;
    let consumer = channel.basic_consume(QUEUE.into(), "".into(), options, FieldTable::default());
    let consumer = consumer.await.unwrap();
    consumer.map(|message| message.unwrap().data).boxed_local()
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_configurations_lose_nothing_in_an_outage_with_a_kill() {
    let rabbit = Rabbit::start().await;
    for example in Example::all() {
        let client = rabbit.client().await;
        assert_nothing_is_lost(&example, rabbit.port, consume_queue(&client)).await;
        client.delete(QUEUE).await;
    }
}
