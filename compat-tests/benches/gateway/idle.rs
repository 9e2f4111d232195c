//! The memory of an idle process that bridges its MQTT clients to a broker.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};
use weida_compat_tests::bench_gateway;
use weida_testkit::{Process, Ready, free_address};

use super::peers::TIMEOUT;
use super::throughput::start_forwarder;
use super::{client, mosquitto};
use crate::harness::BenchResult;

/// Time to wait before reading a process's memory.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Returns the resident memory in MiB, after the bridge has forwarded a message.
pub(crate) async fn memory(use_gateway: bool) -> BenchResult<f64> {
    let destination = mosquitto::start("").await;
    let broker = destination.address;
    if !use_gateway {
        let bridge = start_forwarder(false, broker, 1).await;
        return measure(&bridge.process, bridge.mqtt, broker).await;
    }
    // The other cases start a larger configuration, with a weida listener.
    let listener = free_address();
    let config = format!(
        "[gateway]\ndata_dir = '.'\n[admin]\nbind = '127.0.0.1:0'\n\
         [[listener]]\nname = 'in'\nprotocol = 'mqtt'\nbind = '{listener}'\nauth = ['anonymous']\n\
         [[acl]]\nprincipals = ['anonymous']\nlistener = 'in'\npublish = ['#']\n\
         [[broker]]\nname = 'out'\nurl = 'mqtt://{broker}'\n\
         [[route]]\nname = 'bridge'\nfrom = {{ listener = 'in', topic = 'cmd/#' }}\n\
         to = {{ broker = 'out' }}"
    );
    // The bare process, because a request to the admin API would add to its memory.
    let gateway = bench_gateway::builder(&config)
        .arguments(["run", "--config", "gateway.toml"])
        .process()
        .ready(Ready::Port(listener))
        .spawn()
        .await?;
    measure(&gateway, listener, broker).await
}

async fn measure(bridge: &Process, listener: SocketAddr, broker: SocketAddr) -> BenchResult<f64> {
    timeout(TIMEOUT, forward_one(listener, broker)).await??;
    sleep(SETTLE_TIME).await;
    Ok(bridge.resident_bytes()? as f64 / f64::from(1 << 20))
}

/// Publishes until a message arrives, because the bridge may not be connected yet.
async fn forward_one(listener: SocketAddr, broker: SocketAddr) -> BenchResult {
    let (mut subscriber, _writing) = client::subscriber(broker, "bench-idle", true, 0).await?;
    let (mut publisher, _reading) = client::publisher(listener, "cmd/idle").await?;
    let mut arrived = std::pin::pin!(subscriber.read_u8());
    loop {
        publisher.queue(b"x", false);
        publisher.flush(true).await?;
        if let Ok(result) = timeout(Duration::from_millis(100), &mut arrived).await {
            return Ok(result.map(drop)?);
        }
    }
}
