//! The cases, and how each is measured.
//!
//! One gateway has two routes: `in` from its MQTT listener to the broker, and `out` from the broker
//! to the listener. One of them reaches the broker through the line, and the other directly.

use std::sync::Arc;
use std::time::Duration;

use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::json;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_compat_tests::bench_gateway;
use weida_compat_tests::figures::{BenchTarget, Better};

use crate::brokers::{Protocol, SharedBrokers};
use crate::client::{self, ArrivalCounter};
use crate::harness::{BenchResult, Case};

pub(crate) const LINE_KBITS: f64 = 500.0;
const LINE_DELAY: Duration = Duration::from_millis(40);
/// A backlog of about half a minute.
pub(crate) const MESSAGES: u64 = 1000;
const PAYLOAD_BYTES: usize = 2000;
/// The time for the first message, and for the backlog.
const LIMIT: Duration = Duration::from_secs(300);
const PUBLISH: u8 = 3;

/// The direction in which messages cross the line, as seen from the gateway that connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    Up,
    Down,
}

type Workload = (Protocol, Way);

/// The number of cases at the start of [`CASES`] whose brokers start quickly.
pub(crate) const SMOKE_CASES: usize = 7;

pub(crate) const CASES: &[Case<Workload>] = &[
    case("MQTT, up", Protocol::Mqtt, Way::Up),
    case("MQTT, down", Protocol::Mqtt, Way::Down),
    case("JetStream, up", Protocol::JetStream, Way::Up),
    case("JetStream, down", Protocol::JetStream, Way::Down),
    case("ZeroMQ, up", Protocol::Zmq, Way::Up),
    case("ZeroMQ, down", Protocol::Zmq, Way::Down),
    case("HTTP, to a listener", Protocol::Http, Way::Up),
    case("AMQP 0-9-1, up", Protocol::Amqp091, Way::Up),
    case("AMQP 0-9-1, down", Protocol::Amqp091, Way::Down),
    case("AMQP 1.0, up", Protocol::Amqp10, Way::Up),
    case("AMQP 1.0, down", Protocol::Amqp10, Way::Down),
    case("Kafka, up", Protocol::Kafka, Way::Up),
    case("Kafka, down", Protocol::Kafka, Way::Down),
];

const fn case(name: &'static str, protocol: Protocol, way: Way) -> Case<Workload> {
    Case {
        name,
        unit: "kbit/s",
        better: Better::Higher,
        reference: "the line",
        third: None,
        aim: BenchTarget {
            ratio: Some(0.8),
            of_third: None,
            at_most: None,
        },
        workload: (protocol, way),
    }
}

/// Returns the payload that a backlog of `messages` carries, in kbit/s.
pub(crate) async fn drain(
    (protocol, way): Workload,
    messages: u64,
    brokers: &SharedBrokers,
) -> BenchResult<f64> {
    let broker = Box::pin(brokers.start(protocol)).await;
    broker.line().faults(|faults| {
        faults.line_rate = Some((LINE_KBITS * 1000.0 / 8.0) as u64);
        faults.delay = LINE_DELAY;
    });
    let gateway = bench_gateway::start(&broker.tables(way == Way::Up)).await;
    let listener = gateway.mqtt_address();
    let stream = TcpStream::connect(listener).await?;
    let halves = client::connect(stream, "reader", true).await?;
    let (reading, writing) = client::subscribe(halves, "out", 1).await?;
    let arrived = Arc::<ArrivalCounter>::default();
    let mut tasks = JoinSet::new();
    let counter = Arc::clone(&arrived);
    tasks.spawn(client::count_packets(
        reading,
        Some(writing),
        PUBLISH,
        counter,
    ));
    let (mut publisher, acks) = client::publisher(listener, "in").await?;
    tasks.spawn(client::count_packets(acks, None, 0, Arc::default()));

    // Connecting and subscribing are not measured.
    let is_flowing = async {
        while timeout(Duration::from_millis(500), arrived.wait_for(1))
            .await
            .is_err()
        {
            publisher.queue(b"probe", true);
            publisher.flush(true).await?;
        }
        // The last probes have arrived once nothing does.
        while timeout(LINE_DELAY * 8, arrived.wait_for(arrived.get() + 1))
            .await
            .is_ok()
        {}
        BenchResult::Ok(())
    };
    timeout(LIMIT, is_flowing).await??;
    arrived.reset();

    // Random, so that no protocol gains by compression.
    let payload = |_| Alphanumeric.sample_string(&mut rand::rng(), PAYLOAD_BYTES);
    let payloads = Vec::from_iter((0..messages).map(payload));
    let start = Instant::now();
    if let (Some((client, topic)), Way::Down) = (broker.kafka_topic(), way) {
        // The size of a batch decides what a fetch wastes. This is the default of Java's producer.
        let records = Vec::from_iter(payloads.iter().map(|value| json!({ "value": value })));
        let settings = json!({ "batch.size": 16_384 });
        client
            .call(json!(["produce", topic, records, settings]))
            .await;
    } else {
        for payload in &payloads {
            publisher.queue(payload.as_bytes(), true);
        }
        timeout(LIMIT, publisher.flush(true)).await??;
    }
    let drained = timeout(LIMIT, arrived.wait_for(messages)).await;
    drained.map_err(|_| format!("{} of {messages} messages arrived", arrived.get()))?;
    let kbits = (messages * PAYLOAD_BYTES as u64 * 8) as f64 / 1000.0;
    Ok(kbits / start.elapsed().as_secs_f64())
}
