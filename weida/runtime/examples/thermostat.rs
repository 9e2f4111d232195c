//! Receives MQTT temperature readings through a gateway and sends a command when one is too high.
//!
//! ```text
//! weida-gateway quickstart
//! cargo run -p weida@0.2.0 --example thermostat -- 'weida://sha256:...@127.0.0.1:7443'
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its result")]

use weida::{Runtime, RuntimeConfig, TransferMeta, Trust};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let gateway = std::env::args()
        .nth(1)
        .ok_or("usage: thermostat weida://sha256:HEX@HOST:PORT")?;
    let runtime = Runtime::new(RuntimeConfig::default())?;

    // The fingerprint in the address pins the gateway's key.
    let readings = runtime.subscriber(Trust::by_address());
    readings.subscribe("*.*.temp").await?;
    readings.connect(&format!("{gateway}/mqtt")).await?;
    let commands = runtime.pusher(Trust::by_address());
    commands.connect(&format!("{gateway}/to-mqtt")).await?;

    loop {
        let reading = readings.recv().await?;
        let topic = reading.meta().topic.clone().unwrap_or_default();
        let degrees = String::from_utf8(reading.collect(64).await?)?;
        println!("{topic} {degrees}");
        if degrees.parse::<f32>()? > 24.5 {
            // MQTT clients receive this on the topic `fan/on`.
            let meta = TransferMeta::default().with_topic("fan.on");
            commands.send_with(meta, degrees.as_bytes()).await?;
        }
    }
}
