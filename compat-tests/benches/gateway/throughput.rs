//! The throughput cases of the gateway benchmark.

use std::net::SocketAddr;
use std::sync::Arc;

use weida_compat_tests::bench_gateway;
use weida_testkit::load::RunLength;
use weida_testkit::{Gateway, Process};

use super::client::{self, ArrivalCounter};
use super::harness;
use super::mosquitto;
use super::peers::{self, Receiver};
use super::publisher::{PAYLOAD_BYTES, WARM_UP, publish};
use crate::harness::BenchResult;

pub(crate) const PUBLISH: u8 = 3;
/// A topic that the routes and bridges forward.
const TOPIC: &str = "cmd/load";

/// Without this, the last message of each window waits for a delayed TCP ACK, which halves the
/// throughput.
const NO_DELAY: &str = "set_tcp_nodelay true\n";

/// The result of one run.
pub(crate) struct Sample {
    /// Messages per second.
    pub(crate) rate: f64,
    /// Microseconds of CPU time per message in the forwarding process.
    pub(crate) cpu_micros: f64,
}

/// A gateway or Mosquitto bridge that forwards messages to another broker.
pub(crate) struct Forwarder {
    pub(crate) mqtt: SocketAddr,
    pub(crate) process: Process,
    _dir: Option<tempfile::TempDir>,
}

/// Starts a gateway with one route from its MQTT listener to `broker`.
pub(crate) async fn gateway_to(broker: SocketAddr, qos: u8) -> Gateway {
    let delivery = match qos {
        0 => "delivery = \"at-most-once\"",
        _ => "ack_on = \"receipt\"",
    };
    bench_gateway::start(&format!(
        r#"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{broker}"

[[route]]
name = "bench"
from = {{ listener = "mqtt", topic = "cmd/#", qos = {qos} }}
to = {{ broker = "b", qos = {qos} }}
{delivery}"#
    ))
    .await
}

/// Starts a gateway or a Mosquitto that forwards `cmd/#` to `broker`.
pub(crate) async fn start_forwarder(use_gateway: bool, broker: SocketAddr, qos: u8) -> Forwarder {
    if use_gateway {
        let gateway = gateway_to(broker, qos).await;
        return Forwarder {
            mqtt: gateway.mqtt_address(),
            process: gateway.process,
            _dir: None,
        };
    }
    let bridge = format!(
        "{NO_DELAY}connection bench\naddress {broker}\ntopic cmd/# out {qos}\n\
         cleansession true\nnotifications false\ntry_private false\nrestart_timeout 1\n"
    );
    let mosquitto = mosquitto::start(&bridge).await;
    Forwarder {
        mqtt: mosquitto.address,
        process: mosquitto.process,
        _dir: Some(mosquitto.dir),
    }
}

/// Measures forwarding from a client of one broker to a client of another.
pub(crate) async fn to_broker(
    use_gateway: bool,
    length: RunLength,
    qos: u8,
) -> BenchResult<Sample> {
    let destination = mosquitto::start(NO_DELAY).await;
    let forwarder = start_forwarder(use_gateway, destination.address, qos).await;
    let subscriber = client::subscriber(destination.address, "bench-subscriber", true, qos);
    let (reading, writing) = subscriber.await.unwrap();
    let receiver = Receiver::new(async move |arrived| {
        client::count_packets(reading, Some(writing), PUBLISH, arrived).await;
    });
    wait_until_connected(forwarder.mqtt, &receiver.arrived).await?;
    let before = forwarder.process.cpu_time();
    let paced = Some((receiver.arrived.clone(), 1));
    let run = publish(length, forwarder.mqtt, TOPIC, qos, paced).await;
    let after = forwarder.process.cpu_time();
    let used = after.and_then(|after| Ok(after.saturating_sub(before?)));
    let used = used?;
    let messages = (run.operations + WARM_UP) as f64;
    Ok(Sample {
        rate: harness::rate(&run)?,
        cpu_micros: used.as_secs_f64() * 1e6 / messages,
    })
}

/// Waits until a message published at `from` arrives.
async fn wait_until_connected(from: SocketAddr, arrived: &ArrivalCounter) -> BenchResult {
    let (mut probe, _acks) = client::publisher(from, TOPIC).await.unwrap();
    peers::wait_until_flowing(arrived, async || {
        probe.queue(b"probe", false);
        probe.flush(true).await.unwrap();
    })
    .await
}

/// Measures a route from an MQTT client to a weida puller, acknowledged after the puller's receipt.
pub(crate) async fn into_weida(length: RunLength) -> BenchResult<f64> {
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let receiver = Receiver::from_puller(listener.puller("/bench").unwrap());
    let gateway = bench_gateway::start(&format!(
        r#"
[[route]]
name = "bench"
from = {{ listener = "mqtt", topic = "cmd/#", qos = 1 }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt""#
    ))
    .await;
    wait_until_connected(gateway.mqtt_address(), &receiver.arrived).await?;
    let paced = Some((receiver.arrived.clone(), 1));
    let run = publish(length, gateway.mqtt_address(), TOPIC, 1, paced).await;
    drop(gateway);
    runtime.shutdown().await;
    harness::rate(&run)
}

/// Measures a route from a weida publisher to an MQTT client.
pub(crate) async fn from_weida(length: RunLength) -> BenchResult<f64> {
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let publisher = listener.publisher("/bench").unwrap();
    let gateway = bench_gateway::start(&format!(
        r#"
[[route]]
name = "bench"
from = {{ weida = "{url}", pattern = "subscribe" }}
to = {{ listener = "mqtt", topic = "{{topic}}" }}
delivery = "at-most-once""#
    ))
    .await;
    let subscriber = client::subscriber(gateway.mqtt_address(), "bench-subscriber", true, 0);
    let (reading, writing) = subscriber.await.unwrap();
    let receiver = Receiver::new(async move |arrived| {
        client::count_packets(reading, Some(writing), PUBLISH, arrived).await;
    });
    let rate = peers::measure_publish_rate(publisher, &receiver, PAYLOAD_BYTES, length).await;
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// Measures acknowledged messages while the destination is down. The gateway spools them to disk,
/// and Mosquitto queues them in memory.
pub(crate) async fn spill(use_gateway: bool, length: RunLength) -> BenchResult<f64> {
    if !use_gateway {
        let broker = mosquitto::start("").await;
        let subscriber = client::subscriber(broker.address, "bench-subscriber", false, 1);
        drop(subscriber.await.unwrap());
        let run = publish(length, broker.address, TOPIC, 1, None).await;
        return harness::rate(&run);
    }
    // Start and stop a broker, to get an address that refuses connections.
    let stopped = mosquitto::start("").await;
    let gateway = bench_gateway::start(&format!(
        r#"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{}"

[[route]]
name = "bench"
from = {{ listener = "mqtt", topic = "cmd/#", qos = 1 }}
to = {{ broker = "b", qos = 1 }}
ack_on = "accepted"
overflow = "spill""#,
        stopped.address
    ))
    .await;
    drop(stopped);
    let no_subscribers: Option<(Arc<ArrivalCounter>, u64)> = None;
    let run = publish(length, gateway.mqtt_address(), TOPIC, 1, no_subscribers).await;
    harness::rate(&run)
}
