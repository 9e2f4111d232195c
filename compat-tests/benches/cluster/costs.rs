//! Measures what each operation costs the gateways, the servers and the log.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weida_testkit::{NatsServer, NatsVersion};

use super::cluster::{Cluster, Layout, LogSize, Usage};
use super::devices::{self, Device};
use super::harness::BenchResult;
use super::nats::NatsClient;
use super::plan::Sizes;
use super::traffic::{Destination, Traffic};

/// The numbers of gateways and shards. The first layout shows the cost without sharding.
const LAYOUTS: [(usize, usize); 4] = [(1, 1), (1, 6), (2, 6), (3, 6)];
/// Messages per second. The rate is fixed, because a higher one puts more messages in each record.
const RATE: u32 = 1000;
/// The first topic level of each subscription of a client.
const LEVELS: [&str; 4] = ["cmd", "config", "firmware", "time"];

/// Prints a Markdown table, one row as soon as it is measured.
pub(crate) async fn print(sizes: Sizes) -> BenchResult {
    println!(
        "\n| Gateways | Shards | Operation | Per second | Gateway CPU, µs | Server CPU, µs \
         | Log records | Log bytes | Gateway memory, bytes |\n{}|",
        "| --- ".repeat(9)
    );
    let count = if sizes.is_smoke { 1 } else { LAYOUTS.len() };
    for (gateways, shards) in LAYOUTS.into_iter().take(count) {
        Box::pin(measure(Layout { gateways, shards }, sizes)).await?;
    }
    Ok(())
}

async fn measure(layout: Layout, sizes: Sizes) -> BenchResult {
    // The route has its own server, whose CPU time is not counted.
    let target = NatsServer::start(NatsVersion::Current).await;
    let creator = NatsClient::connect(target.port).await?;
    creator.create_stream("plant").await?;
    let route = format!(
        r#"
[[broker]]
name = "target"
url = "{}"

[[route]]
name = "readings"
from = {{ listener = "devices", topic = "plant/#" }}
to = {{ broker = "target", expect_stream = "plant" }}
"#,
        target.url()
    );
    let cluster = &Cluster::start(layout, &route).await?;
    let start = || Meter::start(cluster, layout, sizes.window / 2);
    let connect = |number| async move { Ok(Device::connect(cluster, number, false).await) };

    // The first clients cause one-time allocations.
    let (count, others) = (sizes.idle_clients / 2, 2 * sizes.publishers);
    let _first = devices::for_each(count..count + others, connect).await?;
    sleep(sizes.window / 3).await;
    let meter = start().await?;
    sleep(sizes.window).await;
    let seconds = meter.time.elapsed().as_secs_f64();
    meter.print("idle second", seconds, false).await?;

    let meter = start().await?;
    let mut clients = devices::for_each(0..count, connect).await?;
    meter.print("new session", count as f64, true).await?;

    let meter = start().await?;
    for level in LEVELS {
        clients = devices::for_each(clients, |device| device.subscribe(level)).await?;
    }
    let subscriptions = (count * LEVELS.len()) as f64;
    meter.print("subscription", subscriptions, true).await?;

    let meter = start().await?;
    clients = devices::for_each(clients, Device::retain).await?;
    meter
        .print("new retained topic", count as f64, true)
        .await?;

    let meter = start().await?;
    let _clients = devices::for_each(clients, |device| device.reconnect(cluster)).await?;
    meter.print("reconnect", count as f64, false).await?;

    let mut first = count;
    for (name, destination) in [
        ("message to a client", Destination::Client),
        ("message to an offline client", Destination::Queue),
        ("message to a route", Destination::Route(target.port)),
        ("retained message", Destination::Retained),
    ] {
        first += others;
        let devices = (first, sizes.publishers);
        let mut traffic = Traffic::start(cluster, destination, devices, Some(RATE)).await?;
        sleep(sizes.window / 3).await;
        let (meter, before) = (start().await?, traffic.arrived()?);
        sleep(sizes.window).await;
        let messages = traffic.arrived()? - before;
        meter.print(name, messages, false).await?;
    }
    Ok(())
}

/// The readings at the start of a measurement.
struct Meter<'a> {
    cluster: &'a Cluster,
    layout: Layout,
    /// The time for the gateways to return unused memory to the system.
    settle_time: Duration,
    log: LogSize,
    usage: [Usage; 2],
    time: Instant,
}

impl<'a> Meter<'a> {
    async fn start(
        cluster: &'a Cluster,
        layout: Layout,
        settle_time: Duration,
    ) -> BenchResult<Self> {
        Ok(Self {
            cluster,
            layout,
            settle_time,
            log: Box::pin(cluster.log_size()).await?,
            usage: cluster.usage()?,
            time: Instant::now(),
        })
    }

    /// Prints the cost of one of the `count` operations since the start.
    async fn print(self, operation: &str, count: f64, keeps_memory: bool) -> BenchResult {
        let (usage, seconds) = (self.cluster.usage()?, self.time.elapsed().as_secs_f64());
        let log = Box::pin(self.cluster.log_size()).await?;
        let [gateway_cpu, server_cpu] = [0, 1]
            .map(|group| 1e6 * (usage[group].cpu_seconds - self.usage[group].cpu_seconds) / count);
        let growth = |is_known: bool, difference: f64| match is_known {
            true => format!("{:.0}", difference / count),
            false => "–".to_owned(),
        };
        let was_purged = log.purged_records > self.log.purged_records;
        if keeps_memory {
            sleep(self.settle_time).await;
        }
        let memory = self.cluster.usage()?[0].resident_bytes - self.usage[0].resident_bytes;
        println!(
            "| {} | {} | {operation} | {:.0} | {gateway_cpu:.0} | {server_cpu:.0} | {:.2} | {} \
             | {} |",
            self.layout.gateways,
            self.layout.shards,
            count / seconds,
            (log.records - self.log.records) / count,
            growth(!was_purged, log.bytes - self.log.bytes),
            growth(keeps_memory, memory),
        );
        Ok(())
    }
}
