//! Bridges an existing MQTT broker to weida paths. rumqttd runs in this process, and a gateway
//! connects to both of its ports.
//!
//! ```text
//! sensor ──3.1.1──> rumqttd ──3.1.1──> gateway ──/readings──> weida subscriber
//! valve  <──5.0──── rumqttd <──5.0──── gateway <──/commands── weida pusher
//! ```
//!
//! Run `cargo build -p weida-gateway`, then `cargo run -p weida-compat-tests --example rumqttd`.

#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::error::Error;
use std::time::Duration;

use rumqttc::{AsyncClient, MqttOptions, v5};
use tokio::time::timeout;
use weida::{ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};
use weida_compat_tests::peers::rumqttd;
use weida_testkit::{Process, Ready, TIMEOUT, bin};

/// Returns the configuration: one `[[broker]]` for each port, and one `[[route]]` for each
/// direction.
fn configuration(v311: u16, v5: u16) -> String {
    format!(
        r##"
[gateway]
data_dir = "data"

[[listener]]
name = "weida"
protocol = "weida"
bind = "127.0.0.1:0"

[[broker]]
name = "old"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{v311}"
mqtt = {{ version = "3.1.1", client_id = "gateway-old" }}

[[broker]]
name = "new"
protocol = "mqtt"
url = "mqtt://127.0.0.1:{v5}"
mqtt = {{ version = "5", client_id = "gateway-new" }}

[[route]]
name = "readings"
from = {{ broker = "old", topic = "plant/#" }}
to = {{ weida = "/readings", pattern = "publish" }}
delivery = "at-most-once"

[[route]]
name = "commands"
from = {{ weida = "/commands", pattern = "pull" }}
to = {{ broker = "new", topic = "valves/{{topic}}" }}

[[acl]]
principals = ["peer:*"]
listener = "weida"
publish = ["/commands"]
subscribe = ["/readings"]

[admin]
bind = "127.0.0.1:0"
"##
    )
}

/// Starts the broker and the gateway, sends one message each way, and returns the received
/// messages.
async fn run() -> Result<[String; 2], Box<dyn Error>> {
    let (v311, v5) = rumqttd::start().await;
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("gateway.toml"), configuration(v311, v5))?;
    let gateway = Process::builder(bin("weida-gateway")?)
        .args(["--config", "gateway.toml", "--log-format", "json", "run"])
        .current_dir(folder.path())
        .ready(Ready::Line("\"ready\"".to_owned()))
        .ready_within(TIMEOUT)
        .spawn()
        .await?;
    let address = address(&gateway)
        .await
        .ok_or("the gateway did not log its address")?;
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let tls = ClientTls::new(Trust::by_address()).with_identity(Identity::generate()?);
    let up = readings(&runtime, &tls, &address, v311).await?;
    let down = commands(&runtime, &tls, &address, v5).await?;
    Ok([up, down])
}

/// Reads the gateway's `weida://KEY@HOST:PORT` from its log.
async fn address(gateway: &Process) -> Option<String> {
    let field = |line: &str, name: &str| {
        let line: serde_json::Value = serde_json::from_str(line).ok()?;
        let found = line.get(name).or_else(|| line.get("fields")?.get(name));
        found?.as_str().map(str::to_owned)
    };
    let ready = gateway.wait_for_line("\"ready\"", TIMEOUT).await?;
    let listening = gateway.wait_for_line("\"listening\"", TIMEOUT).await?;
    let key = field(&ready, "fingerprint")?;
    let address = field(&listening, "addr")?;
    Some(format!("weida://{key}@{address}"))
}

/// Sends a reading from an MQTT 3.1.1 sensor to a weida subscriber.
async fn readings(
    runtime: &Runtime,
    tls: &ClientTls,
    gateway: &str,
    port: u16,
) -> Result<String, Box<dyn Error>> {
    let subscriber = runtime.subscriber(tls.clone());
    subscriber.subscribe("plant.#").await?;
    subscriber.connect(&format!("{gateway}/readings")).await?;
    let options = MqttOptions::new("sensor", "127.0.0.1", port);
    let (sensor, mut connection) = AsyncClient::new(options, 10);
    connection
        .network_options
        .set_connection_timeout(TIMEOUT.as_secs());
    let publish_loop = async {
        loop {
            // Publish repeatedly, because messages are lost until the subscription is active.
            let publish = sensor.publish("plant/7/temp", rumqttc::QoS::AtLeastOnce, false, "21.5");
            publish.await?;
            while !matches!(
                connection.poll().await?,
                rumqttc::Event::Incoming(rumqttc::Packet::PubAck(_))
            ) {}
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        #[expect(unreachable_code, reason = "sets the error type of the block")]
        Ok::<(), Box<dyn Error>>(())
    };
    let received = timeout(TIMEOUT, subscriber.recv());
    let transfer = tokio::select! {
        received = received => received??,
        result = publish_loop => { result?; return Err("the sensor stopped".into()) }
    };
    let topic = transfer.meta().topic.clone().unwrap_or_default();
    let payload = String::from_utf8(transfer.collect(1024).await?)?;
    Ok(format!("{topic} {payload}"))
}

/// Sends a command from a weida pusher to an MQTT 5.0 valve.
async fn commands(
    runtime: &Runtime,
    tls: &ClientTls,
    gateway: &str,
    port: u16,
) -> Result<String, Box<dyn Error>> {
    let mut options = v5::MqttOptions::new("valve", "127.0.0.1", port);
    options.set_connection_timeout(TIMEOUT.as_secs());
    let (valve, mut connection) = v5::AsyncClient::new(options, 10);
    valve
        .subscribe("valves/#", v5::mqttbytes::QoS::AtLeastOnce)
        .await?;
    let subscribed = async {
        while !matches!(
            connection.poll().await?,
            v5::Event::Incoming(v5::Incoming::SubAck(_))
        ) {}
        Ok::<(), Box<dyn Error>>(())
    };
    timeout(TIMEOUT, subscribed).await??;
    let pusher = runtime.pusher(tls.clone());
    pusher.connect(&format!("{gateway}/commands")).await?;
    let meta = TransferMeta::default().with_topic("7");
    pusher.send_with(meta, b"open").await?;
    let received = async {
        loop {
            if let v5::Event::Incoming(v5::Incoming::Publish(publish)) = connection.poll().await? {
                let topic = String::from_utf8(publish.topic.to_vec())?;
                let payload = String::from_utf8(publish.payload.to_vec())?;
                return Ok::<_, Box<dyn Error>>(format!("{topic} {payload}"));
            }
        }
    };
    timeout(TIMEOUT, received).await?
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [up, down] = run().await?;
    println!("a weida subscriber received: {up}");
    println!("a valve at rumqttd received: {down}");
    Ok(())
}
