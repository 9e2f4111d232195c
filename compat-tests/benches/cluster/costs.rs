//! Measures what a device, a reading and a command cost a fleet of independent gateways.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use weida_compat_tests::bench_gateway;
use weida_compat_tests::fleet::{self, Balancer, Member};
use weida_testkit::{NatsServer, NatsVersion};

use super::client::{ArrivalCounter, count_packets};
use super::cluster::{TIMEOUT, Usage, total_usage};
use super::devices::{self, Device, PAYLOAD, PUBLISH};
use super::harness::BenchResult;
use super::nats::NatsClient;
use super::plan::Sizes;

/// The time between messages. It is fixed, because batching makes a message cheaper at a high rate.
const TICK: Duration = Duration::from_millis(1);

/// Prints a Markdown table, one row as soon as it is measured.
pub(crate) async fn print(sizes: Sizes) -> BenchResult {
    println!(
        "\n| Gateways | Operation | Per second | All gateways, µs | HAProxy, µs | NATS, µs \
         | Gateway memory, bytes | HAProxy memory, bytes |\n{}|",
        "| --- ".repeat(8)
    );
    let counts: &[usize] = if sizes.is_smoke { &[2] } else { &[1, 2, 4] };
    for &gateways in counts {
        Box::pin(measure(gateways, sizes)).await?;
    }
    Ok(())
}

async fn measure(gateways: usize, sizes: Sizes) -> BenchResult {
    let mut fleet = Fleet::start(gateways).await?;
    let count = sizes.idle_clients.div_ceil(2);
    let ticks = sizes.window.div_duration_f64(TICK) as usize;

    let start = fleet.sample()?;
    let mut devices = devices::connect_all(&[fleet.balancer.address], 0..count, true).await?;
    fleet.print_row("new device", count, &start)?;
    // The gateways release the buffers of idle connections.
    sleep(sizes.window / 2).await;

    let start = fleet.sample()?;
    timeout(sizes.window + TIMEOUT, send_readings(&mut devices, ticks)).await??;
    fleet.print_row("reading", ticks, &start)?;

    let arrived = Arc::new(ArrivalCounter::default());
    let mut receivers = JoinSet::new();
    for device in devices {
        let (reading, writing) = device.halves;
        receivers.spawn(count_packets(
            reading,
            Some(writing),
            PUBLISH,
            arrived.clone(),
        ));
    }
    let start = fleet.sample()?;
    fleet
        .send_commands((0..count).cycle().take(ticks), 1)
        .await?;
    timeout(TIMEOUT, arrived.wait_for(ticks as u64)).await?;
    fleet.print_row("command to a connected device", ticks, &start)?;

    receivers.shutdown().await;
    sleep(sizes.window / 2).await;
    let start = fleet.sample()?;
    fleet
        .send_commands((0..count).cycle().take(ticks), 1)
        .await?;
    fleet.print_row("command to a sleeping device", ticks, &start)?;

    // A gateway of a large fleet skips far more commands than it delivers.
    for per_tick in [1, 5] {
        let commands = ticks * per_tick;
        let strangers = (count..2 * count).cycle().take(commands);
        let start = fleet.sample()?;
        fleet.send_commands(strangers, per_tick).await?;
        fleet.print_row("command that every gateway skips", commands, &start)?;
    }
    Ok(())
}

/// Sends `count` readings from the devices in turn, and waits for their PUBACKs.
async fn send_readings(devices: &mut [Device], count: usize) -> BenchResult {
    let turns = (0..devices.len()).cycle().take(count);
    let mut ticks = interval(TICK);
    for (index, id) in turns.clone().zip((1..=u16::MAX).cycle()) {
        ticks.tick().await;
        let mut packet = Vec::new();
        devices::put_publish(&mut packet, &format!("readings/{index}"), id);
        devices[index].halves.1.write_all(&packet).await?;
    }
    for index in turns {
        devices[index].halves.0.read_u32().await?;
    }
    Ok(())
}

/// The programs of `docker/compose.fleet.yaml`.
struct Fleet {
    balancer: Balancer,
    members: Vec<Member>,
    server: NatsServer,
    commands_sent: usize,
}

/// The resources that a [`Fleet`] has used up to `time`.
struct Sample {
    time: Instant,
    gateways: Usage,
    balancer: Usage,
    server: Usage,
}

impl Fleet {
    async fn start(gateways: usize) -> BenchResult<Self> {
        let server = NatsServer::start(NatsVersion::Current).await;
        for stream in ["READINGS", "COMMANDS"] {
            let client = NatsClient::connect(server.port).await?;
            client.create_stream(stream, &stream.to_lowercase()).await?;
        }
        let config = fleet::jetstream_config(&server.url());
        let mut members = Vec::new();
        for _ in 0..gateways {
            members.push(Member::start(bench_gateway::program(), &config).await);
        }
        Ok(Self {
            balancer: Balancer::start(&members).await,
            members,
            server,
            commands_sent: 0,
        })
    }

    /// Sends a command to each of `devices`, and waits until every gateway has processed them.
    async fn send_commands(
        &mut self,
        devices: impl Iterator<Item = usize>,
        per_tick: usize,
    ) -> BenchResult {
        let mut client = NatsClient::connect(self.server.port).await?;
        let payload = str::from_utf8(&PAYLOAD)?;
        let mut ticks = interval(TICK);
        for batch in Vec::from_iter(devices).chunks(per_tick) {
            ticks.tick().await;
            for number in batch {
                client.queue(&format!("commands.{number}"), payload);
            }
            client.flush().await?;
            self.commands_sent += batch.len();
        }
        for member in &self.members {
            member.wait_for_commands(self.commands_sent).await;
        }
        Ok(())
    }

    fn sample(&self) -> BenchResult<Sample> {
        Ok(Sample {
            time: Instant::now(),
            gateways: total_usage(self.members.iter().map(|member| &member.gateway.process))?,
            balancer: total_usage([&self.balancer.process])?,
            server: total_usage([&self.server.process])?,
        })
    }

    /// Prints the CPU time and the growth in memory for one of `count` operations since `start`.
    fn print_row(&self, operation: &str, count: usize, start: &Sample) -> BenchResult {
        let end = self.sample()?;
        let count = count as f64;
        let micros = |start: Usage, end: Usage| 1e6 * (end.cpu_seconds - start.cpu_seconds) / count;
        let bytes =
            |start: Usage, end: Usage| (end.anonymous_bytes - start.anonymous_bytes) / count;
        println!(
            "| {} | {operation} | {:.0} | {:.0} | {:.0} | {:.0} | {:.0} | {:.0} |",
            self.members.len(),
            count / (end.time - start.time).as_secs_f64(),
            micros(start.gateways, end.gateways),
            micros(start.balancer, end.balancer),
            micros(start.server, end.server),
            bytes(start.gateways, end.gateways),
            bytes(start.balancer, end.balancer),
        );
        Ok(())
    }
}
