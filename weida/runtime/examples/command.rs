//! Sends one command to an MQTT device through a gateway, and waits until the device has it.
//!
//! ```text
//! cargo run -p weida@0.4.0 --example command -- 'weida://sha256:...@127.0.0.1:7443/commands' 7/open now
//! ```

use std::time::Duration;

use weida::{ClientTls, Identity, Runtime, RuntimeConfig, TransferMeta, Trust};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [_, url, topic, text] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: command URL TOPIC TEXT".into());
    };
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let identity = Identity::load_or_create("me.pem")?;
    let commands = runtime.pusher(ClientTls::new(Trust::by_address()).with_identity(identity));
    commands.connect(url).await?;
    let meta = TransferMeta::default().with_original_topic(topic)?;
    let confirmed = commands.send_confirmed(meta, text.as_bytes());
    tokio::time::timeout(Duration::from_secs(30), confirmed).await??;
    Ok(())
}
