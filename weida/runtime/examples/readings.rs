//! Prints the temperatures that MQTT clients publish into a path of a gateway. The argument is the
//! path's address, which `cargo demo` and `weida-gateway identity show` print.
#![expect(clippy::print_stdout, reason = "the example prints its result")]

use weida::{ClientTls, Identity, Runtime, RuntimeConfig, Trust};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = std::env::args().nth(1).ok_or("usage: readings ADDRESS")?;
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let identity = Identity::load_or_create("readings.pem")?;
    let readings = runtime.subscriber(ClientTls::new(Trust::by_address()).with_identity(identity));
    readings.connect(&address).await?;
    readings.subscribe("plant.*.temp").await?;
    loop {
        let message = readings.recv_message(1 << 20).await?;
        let topic = message.meta().original_topic().unwrap_or_default();
        println!("{topic}: {}", String::from_utf8_lossy(message.payload()));
    }
}
