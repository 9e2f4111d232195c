//! Messages as fast as they go through a route.

use std::net::SocketAddr;
use std::sync::Arc;

use weida_testkit::Process;
use weida_testkit::load::Length;

use super::client::{self, Arrived};
use super::gateway::Gateway;
use super::harness;
use super::mosquitto;
use super::peers::{self, Receiver};
use super::publisher::{PAYLOAD_BYTES, WARM_UP, publish};

pub(crate) const PUBLISH: u8 = 3;
/// Routes and bridges take it.
const TOPIC: &str = "cmd/load";

/// Else the end of a window of messages waits for a delayed acknowledgement of TCP, and the machine is idle for half of a run.
const NO_DELAY: &str = "set_tcp_nodelay true\n";

/// What one run says.
pub(crate) struct Flow {
    /// Messages in a second.
    pub(crate) rate: f64,
    /// Microseconds of processor time that the process in the middle took for each.
    pub(crate) effort: f64,
}

/// A broker that hands on what it gets.
pub(crate) struct Relay {
    pub(crate) mqtt: SocketAddr,
    pub(crate) process: Process,
    _folder: Option<tempfile::TempDir>,
}

/// A gateway whose one route goes to the broker there.
pub(crate) async fn gateway_before(broker: SocketAddr, qos: u8) -> Gateway {
    let delivery = match qos {
        0 => "delivery = \"at-most-once\"",
        _ => "ack_on = \"receipt\"",
    };
    Gateway::start(&format!(
        r#"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{broker}"

[[route]]
name = "bench"
from = {{ listen = "mqtt", filter = "cmd/#", qos = {qos} }}
to = {{ broker = "b", qos = {qos} }}
{delivery}"#
    ))
    .await
}

async fn relay(ours: bool, broker: SocketAddr, qos: u8) -> Relay {
    if ours {
        let gateway = gateway_before(broker, qos).await;
        return Relay {
            mqtt: gateway.mqtt,
            process: gateway.process,
            _folder: Some(gateway.folder),
        };
    }
    let bridge = format!(
        "{NO_DELAY}connection bench\naddress {broker}\ntopic cmd/# out {qos}\ncleansession true\nnotifications false\ntry_private false\nrestart_timeout 1\n"
    );
    let mosquitto = mosquitto::start(&bridge).await;
    Relay {
        mqtt: mosquitto.address,
        process: mosquitto.process,
        _folder: Some(mosquitto.folder),
    }
}

/// From a client of one broker to a client of another one.
pub(crate) async fn to_broker(ours: bool, length: Length, qos: u8) -> Result<Flow, String> {
    let far = mosquitto::start(NO_DELAY).await;
    let relay = relay(ours, far.address, qos).await;
    let subscriber = client::subscriber(far.address, "bench-subscriber", true, qos);
    let (reading, writing) = subscriber.await.unwrap();
    let receiver = Receiver::new(async move |arrived| {
        client::count(reading, Some(writing), PUBLISH, arrived).await;
    });
    crosses(relay.mqtt, &receiver.arrived).await?;
    let before = relay.process.processor_time();
    let paced = Some((receiver.arrived.clone(), 1));
    let run = publish(length, relay.mqtt, TOPIC, qos, paced).await;
    let after = relay.process.processor_time();
    let used = after.and_then(|after| Ok(after.saturating_sub(before?)));
    let used = used.map_err(|error| error.to_string())?;
    let messages = (run.operations + WARM_UP) as f64;
    Ok(Flow {
        rate: harness::rate(&run)?,
        effort: used.as_secs_f64() * 1e6 / messages,
    })
}

/// Until the connection between the two stands.
async fn crosses(from: SocketAddr, arrived: &Arrived) -> Result<(), String> {
    let (mut probe, _answers) = client::publisher(from, TOPIC).await.unwrap();
    peers::stands(arrived, async || {
        probe.queue(b"probe", false);
        probe.flush(true).await.unwrap();
    })
    .await
}

/// From an MQTT client to a weida puller, acknowledged when the peer has each message.
pub(crate) async fn into_weida(length: Length) -> Result<f64, String> {
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let receiver = Receiver::pulls(listener.puller("/bench").unwrap());
    let gateway = Gateway::start(&format!(
        r#"
[[route]]
name = "bench"
from = {{ listen = "mqtt", filter = "cmd/#", qos = 1 }}
to = {{ weida = "{url}", pattern = "push" }}
ack_on = "receipt""#
    ))
    .await;
    crosses(gateway.mqtt, &receiver.arrived).await?;
    let paced = Some((receiver.arrived.clone(), 1));
    let run = publish(length, gateway.mqtt, TOPIC, 1, paced).await;
    drop(gateway);
    runtime.shutdown().await;
    harness::rate(&run)
}

/// From a weida publisher to an MQTT client.
pub(crate) async fn out_of_weida(length: Length) -> Result<f64, String> {
    let runtime = peers::runtime();
    let (listener, _binding, url) = peers::bind(&runtime).await;
    let publisher = listener.publisher("/bench").unwrap();
    let gateway = Gateway::start(&format!(
        r#"
[[route]]
name = "bench"
from = {{ weida = "{url}", pattern = "subscribe" }}
to = {{ listen = "mqtt", topic = "{{topic}}" }}
delivery = "at-most-once""#
    ))
    .await;
    let subscriber = client::subscriber(gateway.mqtt, "bench-subscriber", true, 0);
    let (reading, writing) = subscriber.await.unwrap();
    let receiver = Receiver::new(async move |arrived| {
        client::count(reading, Some(writing), PUBLISH, arrived).await;
    });
    let rate = peers::copies(publisher, &receiver, PAYLOAD_BYTES, length).await;
    drop(gateway);
    runtime.shutdown().await;
    rate
}

/// Messages that are acknowledged while nobody is at the destination: on our disk, or in the memory of the broker.
pub(crate) async fn spill(ours: bool, length: Length) -> Result<f64, String> {
    if !ours {
        let broker = mosquitto::start("").await;
        let subscriber = client::subscriber(broker.address, "bench-subscriber", false, 1);
        drop(subscriber.await.unwrap());
        let run = publish(length, broker.address, TOPIC, 1, None).await;
        return harness::rate(&run);
    }
    // Nobody listens there any more.
    let nobody = mosquitto::start("").await;
    let gateway = Gateway::start(&format!(
        r#"
[[broker]]
name = "b"
protocol = "mqtt"
url = "mqtt://{}"

[[route]]
name = "bench"
from = {{ listen = "mqtt", filter = "cmd/#", qos = 1 }}
to = {{ broker = "b", qos = 1 }}
ack_on = "accepted"
overflow = "spill""#,
        nobody.address
    ))
    .await;
    drop(nobody);
    let nothing: Option<(Arc<Arrived>, u64)> = None;
    let run = publish(length, gateway.mqtt, TOPIC, 1, nothing).await;
    harness::rate(&run)
}
