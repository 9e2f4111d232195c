//! The cases that measure the CPU time for readings of many topics, at QoS 0.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weida_compat_tests::bench_gateway;
use weida_testkit::Process;
use weida_testkit::raw_mqtt::{Client, encode_string, packet};

use crate::client::{self, ArrivalCounter};
use crate::harness::BenchResult;
use crate::messages::{LIMIT, Source, route};
use crate::mosquitto::{self, Mosquitto};

const PUBLISH: u8 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than the period of [`Rule::Summary`], so that its last summaries count too.
const LAST_PERIOD: Duration = Duration::from_millis(1500);

/// The keys of the route.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rule {
    /// A condition that every reading passes.
    When,
    Deadband,
    /// A deadband on every field.
    DeadbandOfAll,
    Summary,
}

impl Rule {
    const fn keys(self) -> &'static str {
        match self {
            Self::When => "when = 'json.field_000 > 10'",
            Self::Deadband => "report = { on_change = 'json.field_000', deadband = 0.5 }",
            Self::DeadbandOfAll => "report = { on_change = 'json', deadband = 0.5 }",
            Self::Summary => "report.every = '1s'",
        }
    }
}

/// The messages of one run. In each round, every topic has one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Readings {
    pub(crate) topics: u64,
    /// Each field takes 17 bytes.
    pub(crate) fields: u64,
    pub(crate) rounds: u64,
}

impl Readings {
    pub(crate) const fn count(self) -> u64 {
        self.topics * self.rounds
    }

    /// Publishes the readings. Their numbers drift so that a tenth exceed a deadband of 0.5.
    async fn publish(self, port: u16) -> Client {
        let mut device = Client::connect(port, "readings").await;
        for round in 0..self.rounds {
            let value = 20.0 + round as f64 * 0.055;
            let fields = (0..self.fields).map(|field| format!(r#""field_{field:03}":{value:.1}"#));
            let payload = format!("{{{}}}", Vec::from_iter(fields).join(","));
            let publish = |topic| {
                let topic = encode_string(&format!("plant/{topic}"));
                packet(0x30, &[&topic, payload.as_bytes()].concat())
            };
            let packets = Vec::from_iter((0..self.topics).flat_map(publish));
            device.send(&packets).await;
        }
        device
    }
}

/// Returns the gateway's CPU time for a route from its listener to one subscriber.
pub(crate) async fn through_route(readings: Readings, rule: Rule) -> BenchResult<Duration> {
    let gateway = bench_gateway::start(&route("r", Source::Listener, "+", rule.keys())).await;
    let local = ([127, 0, 0, 1], 0).into();
    let (reading, writing) = client::device(gateway.mqtt_address(), local, "out").await?;
    let arrived = Arc::<ArrivalCounter>::default();
    let mut tasks = JoinSet::new();
    let counter = Arc::clone(&arrived);
    tasks.spawn(client::count_packets(
        reading,
        Some(writing),
        PUBLISH,
        counter,
    ));
    let before = gateway.process.cpu_time()?;
    let _device = readings.publish(gateway.mqtt_port).await;
    let finished = async {
        loop {
            let route = gateway.get("routes/r").await;
            let counters = ["delivered", "filtered"].map(|name| route[name].as_u64());
            if counters.into_iter().sum::<Option<u64>>() == Some(readings.count()) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        sleep(LAST_PERIOD).await;
        arrived.wait_for(readings.topics).await;
    };
    timeout(LIMIT, finished).await?;
    Ok(gateway.process.cpu_time()?.saturating_sub(before))
}

/// Returns the gateway's CPU time for a route from Mosquitto to one file.
pub(crate) async fn into_files(readings: Readings) -> BenchResult<Duration> {
    let broker = mosquitto::start("").await;
    let folder = broker.dir.path();
    let tables = format!(
        "[[broker]]\nname = 'in'\nurl = 'mqtt://{}'\n\
         [[broker]]\nname = 'archive'\nurl = 'file://{}'\n\
         [[route]]\nname = 'r'\nfrom = {{ broker = 'in', topic = 'plant/#' }}\n\
         to = {{ broker = 'archive', path = 'readings' }}",
        broker.address,
        folder.display(),
    );
    // With the default limit, the store would claim all of a small disk.
    let config = bench_gateway::BASE_CONFIG.replace("[store]", "[store]\nmax_bytes = '256MiB'");
    let gateway = bench_gateway::builder(&format!("{config}\n{tables}\n"));
    let gateway = gateway.start().await;
    into_file(readings, &broker, &gateway.process).await
}

/// Returns the CPU time of `mosquitto_sub` with its output in a file.
pub(crate) async fn into_mosquitto_sub(readings: Readings) -> BenchResult<Duration> {
    let broker = mosquitto::start("").await;
    let port = broker.address.port();
    let command = format!("exec mosquitto_sub -h 127.0.0.1 -p {port} -v -t 'plant/#' > readings");
    let subscriber = Process::builder("sh").args(["-c", &command]);
    let subscriber = subscriber.current_dir(broker.dir.path()).spawn().await?;
    into_file(readings, &broker, &subscriber).await
}

/// Returns the CPU time of `writer` until the file `readings` in the broker's folder has them all.
async fn into_file(
    readings: Readings,
    broker: &Mosquitto,
    writer: &Process,
) -> BenchResult<Duration> {
    let file = broker.dir.path().join("readings");
    let port = broker.address.port();
    // A retained message shows when the writer has subscribed.
    let mut first = Client::connect(port, "first").await;
    let retained = packet(0x31, &[&encode_string("plant/first")[..], b"1"].concat());
    first.send(&retained).await;
    timeout(LIMIT, wait_for_lines(&file, 1)).await?;
    let before = writer.cpu_time()?;
    let _device = readings.publish(port).await;
    timeout(LIMIT, wait_for_lines(&file, 1 + readings.count())).await?;
    Ok(writer.cpu_time()?.saturating_sub(before))
}

async fn wait_for_lines(file: &Path, count: u64) {
    loop {
        let content = std::fs::read(file).unwrap_or_default();
        if content.iter().filter(|byte| **byte == b'\n').count() as u64 >= count {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}
