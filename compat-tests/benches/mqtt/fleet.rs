//! Holds 19,000 connections under a steady load, then restarts the broker and waits until all
//! clients are back.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use weida_compat_tests::bench_gateway;
use weida_testkit::mosquitto::MosquittoBuild;
use weida_testkit::{Process, Ready, free_address};

use super::client::{self, ArrivalCounter};
use super::harness::{BenchResult, Contender, Options};
use super::idle::source_address;

const CLIENTS: usize = 19_000;
/// How long the load lasts, whatever `--seconds` says.
const DURATION: Duration = Duration::from_secs(120);
/// The time between two messages, for 1,000 messages a second.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(1);
/// The longest that a client waits before it connects again. The clients spread over this time.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How long all clients may take to connect, and the last message to arrive.
const TIMEOUT: Duration = Duration::from_secs(180);
const PAYLOAD_BYTES: usize = 64;
const PUBACK: u8 = 4;

/// Everything is at its default, except that a listener admits only 10,000 sessions by default.
const GATEWAY_CONFIG: &str = r##"
gateway.data_dir = "."
admin.bind = "127.0.0.1:0"

[[listener]]
name = "mqtt"
protocol = "mqtt"
bind = "127.0.0.1:PORT"
auth = ["anonymous"]
max_sessions = SESSIONS

[[acl]]
principals = ["anonymous"]
listener = "mqtt"
publish = ["#"]
subscribe = ["#"]
"##;
const MOSQUITTO_CONFIG: &str = "listener PORT 127.0.0.1\nallow_anonymous true\nuser root\n\
                                log_dest none\nset_tcp_nodelay true\n";

/// The results of one run. Each is taken when it is reported, so that it counts as one round.
#[derive(Debug)]
pub(crate) struct FleetResult {
    /// The resident memory of the broker at the end of the load.
    pub(crate) memory_mib: Option<f64>,
    /// From the publisher's write to the subscriber's read, at QoS 1.
    pub(crate) p99_micros: Option<f64>,
    /// From the start of the new process until every client has subscribed again.
    pub(crate) reconnect_secs: Option<f64>,
}

/// The state that all clients share.
struct Fleet {
    address: SocketAddr,
    clients: usize,
    /// The origin of the timestamps in the payloads.
    epoch: Instant,
    subscribed: ArrivalCounter,
    received: ArrivalCounter,
    latencies: Mutex<Vec<Duration>>,
}

impl Fleet {
    /// Keeps one client connected and subscribed.
    async fn run_device(self: Arc<Self>, number: usize) {
        let delay = MAX_RECONNECT_DELAY.mul_f64((number + 1) as f64 / CLIENTS as f64);
        sleep(delay).await;
        loop {
            let kind = self.serve(number).await.err().map(|error| error.kind());
            let was_refused = kind == Some(io::ErrorKind::ConnectionRefused);
            sleep(if was_refused {
                MAX_RECONNECT_DELAY
            } else {
                delay
            })
            .await;
        }
    }

    async fn serve(&self, number: usize) -> io::Result<()> {
        let name = format!("device-{number}");
        let (mut reading, mut writing) =
            client::device(self.address, source_address(number), &name).await?;
        self.subscribed.add(1);
        let mut packet = publish_packet(number, 1, 0);
        loop {
            reading.read_exact(&mut packet).await?;
            let (header, payload) = packet.split_at(packet.len() - PAYLOAD_BYTES);
            let sent_at = Duration::from_nanos(u64::from_be_bytes(*payload.first_chunk().unwrap()));
            let latency = self.epoch.elapsed().saturating_sub(sent_at);
            self.latencies.lock().unwrap().push(latency);
            self.received.add(1);
            let [high, low] = *header.last_chunk().unwrap();
            writing.write_all(&[0x40, 2, high, low]).await?;
        }
    }

    /// Sends `count` messages to the clients in turn, and waits until all have arrived.
    async fn publish(&self, count: u64) -> BenchResult {
        let stream = tokio::net::TcpStream::connect(self.address).await?;
        let (reading, mut writing) = client::connect(stream, "bench-publisher", true).await?;
        let mut acks = JoinSet::new();
        acks.spawn(client::count_packets(reading, None, PUBACK, Arc::default()));
        let mut ticks = interval(MESSAGE_INTERVAL);
        for index in 0..count {
            ticks.tick().await;
            let number = index as usize % self.clients;
            let id = (index % 65_535) as u16 + 1;
            let nanos = self.epoch.elapsed().as_nanos() as u64;
            writing
                .write_all(&publish_packet(number, id, nanos))
                .await?;
        }
        wait_for(&self.received, count, "messages have arrived").await
    }
}

/// Returns a QoS 1 PUBLISH to one client, whose payload starts with a timestamp.
fn publish_packet(number: usize, id: u16, nanos: u64) -> Vec<u8> {
    let topic = format!("cmd/device-{number}");
    let length = 2 + topic.len() + 2 + PAYLOAD_BYTES;
    let header = [0x32, length as u8, 0, topic.len() as u8];
    let mut packet = [
        &header[..],
        topic.as_bytes(),
        &id.to_be_bytes(),
        &nanos.to_be_bytes(),
    ]
    .concat();
    packet.resize(2 + length, 0);
    packet
}

async fn wait_for(counter: &ArrivalCounter, count: u64, what: &str) -> BenchResult {
    let reached = timeout(TIMEOUT, counter.wait_for(count)).await;
    reached.map_err(|_| format!("only {} of {count} {what}", counter.get()).into())
}

async fn start(contender: Contender, fleet: &Fleet, dir: &std::path::Path) -> BenchResult<Process> {
    let (config, builder) = if contender == Contender::Ours {
        (
            GATEWAY_CONFIG,
            Process::builder(bench_gateway::program()).arg("run"),
        )
    } else {
        (
            MOSQUITTO_CONFIG,
            Process::builder(MosquittoBuild::Current.program()),
        )
    };
    let config = config.replace("PORT", &fleet.address.port().to_string());
    let file = dir.join("broker.conf");
    std::fs::write(
        &file,
        config.replace("SESSIONS", &(fleet.clients + 1).to_string()),
    )?;
    let builder = builder
        .arg("-c")
        .arg(file)
        .ready(Ready::Port(fleet.address));
    Ok(builder.spawn().await?)
}

pub(crate) fn raise_open_files() -> BenchResult {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;
    Ok(())
}

/// Runs the scenario once. It fails if a message is lost or a client is disconnected under load.
pub(crate) async fn run(contender: Contender, options: &Options) -> BenchResult<FleetResult> {
    let (clients, duration) = if options.is_smoke {
        (20, options.window)
    } else {
        (CLIENTS, DURATION)
    };
    raise_open_files()?;
    let dir = tempfile::tempdir()?;
    let count = clients as u64;
    let fleet = Arc::new(Fleet {
        address: free_address(),
        clients,
        epoch: Instant::now(),
        subscribed: ArrivalCounter::default(),
        received: ArrivalCounter::default(),
        latencies: Mutex::default(),
    });
    let mut broker = start(contender, &fleet, dir.path()).await?;
    let mut devices = JoinSet::new();
    for number in 0..clients {
        devices.spawn(Arc::clone(&fleet).run_device(number));
    }
    wait_for(
        &fleet.subscribed,
        count,
        "clients have connected; see `ulimit -Hn`",
    )
    .await?;

    fleet
        .publish(duration.div_duration_f64(MESSAGE_INTERVAL) as u64)
        .await?;
    let memory = broker.resident_bytes()?;
    if fleet.subscribed.get() > count {
        return Err("the broker has disconnected a client".into());
    }

    broker.stop(TIMEOUT).await?;
    let restarted_at = Instant::now();
    let _broker = start(contender, &fleet, dir.path()).await?;
    wait_for(&fleet.subscribed, 2 * count, "connects have succeeded").await?;
    let reconnect_time = restarted_at.elapsed();
    devices.shutdown().await;

    let mut latencies = fleet.latencies.lock().unwrap();
    latencies.sort_unstable();
    Ok(FleetResult {
        memory_mib: Some(memory as f64 / f64::from(1 << 20)),
        p99_micros: Some(latencies[latencies.len() * 99 / 100].as_secs_f64() * 1e6),
        reconnect_secs: Some(reconnect_time.as_secs_f64()),
    })
}
