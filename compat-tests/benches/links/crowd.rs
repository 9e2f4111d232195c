//! A hub with 200 sites. One floods it, the broker denies the topics of another, and twenty are absent
//! with full queues. Each of the others sends a reading and gets a command every second.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};
use weida_native::simulate_site;
use weida_testkit::raw_mqtt::{connect, encode_string, packet, publish, session};
use weida_testkit::{TIMEOUT, eventually, free_address, mosquitto};

use crate::fleet::start_hub;
use crate::harness::BenchResult;

const FLOODING: u64 = 0;
const REFUSED: u64 = 1;
const FIRST_ABSENT: u64 = 2;
/// The readings of the refused site in a second, which fill the dead-letter queue during the run.
const REFUSED_RATE: u64 = 500;
/// The commands for each absent site in a second.
const ABSENT_RATE: u64 = 5;

struct Plan {
    sites: u64,
    absent: u64,
    queue: u64,
    seconds: u64,
}

/// The hub waits a minute for an absent site, and the run covers the time before and after that.
const FULL: Plan = Plan {
    sites: 200,
    absent: 20,
    queue: 500,
    seconds: 90,
};
const SMOKE: Plan = Plan {
    sites: 6,
    absent: 2,
    queue: 5,
    seconds: 1,
};

/// The messages of one direction. A payload is the number of its message.
#[derive(Default)]
struct Tracker {
    sent: u64,
    in_flight: HashMap<u64, Instant>,
    latencies: Vec<Duration>,
}

type SharedTracker = Arc<Mutex<Tracker>>;

impl Tracker {
    fn send(&mut self) -> Vec<u8> {
        self.sent += 1;
        self.in_flight.insert(self.sent, Instant::now());
        self.sent.to_be_bytes().to_vec()
    }

    fn receive(&mut self, message: &[u8]) {
        let number = u64::from_be_bytes(*message.last_chunk().unwrap());
        if let Some(sent_at) = self.in_flight.remove(&number) {
            self.latencies.push(sent_at.elapsed());
        }
    }

    fn print(&mut self, name: &str) {
        self.latencies.sort_unstable();
        let count = self.latencies.len();
        let [p50, p99, max] = [50, 99, 100].map(|percent| {
            let latency = self.latencies.get(count.saturating_sub(1) * percent / 100);
            latency.map_or(0, Duration::as_millis)
        });
        let lost = self.in_flight.len();
        // Rounded down, so that a loss never shows as 100 %.
        let percent = (count * 10_000 / (count + lost).max(1)) as f64 / 100.0;
        println!(
            "    {name}: {percent} % arrived, {lost} lost; p50 {p50} ms, p99 {p99} ms, max {max} ms"
        );
    }
}

type Reading = (&'static str, Vec<u8>);

/// The senders of readings and commands.
struct Load {
    /// The readings of each site.
    sites: Vec<mpsc::Sender<Reading>>,
    operator: TcpStream,
    packet_id: u16,
    readings: SharedTracker,
    commands: SharedTracker,
}

impl Load {
    async fn command(&mut self, site: u64, payload: &[u8]) -> BenchResult {
        self.packet_id = self.packet_id % u16::MAX + 1;
        let command = publish(&format!("commands/{site}"), self.packet_id, payload);
        self.operator.write_all(&command).await?;
        Ok(())
    }

    /// Sends a site's messages of one second.
    async fn drive(&mut self, site: u64, plan: &Plan) -> BenchResult {
        let readings = self.sites[usize::try_from(site)?].clone();
        if site == REFUSED {
            for _ in 0..REFUSED_RATE {
                readings.try_send(("temp", vec![0; 8]))?;
            }
        } else if site >= FIRST_ABSENT + plan.absent {
            readings.try_send(("temp", self.readings.lock().unwrap().send()))?;
            let payload = self.commands.lock().unwrap().send();
            self.command(site, &payload).await?;
        } else if site != FLOODING {
            for _ in 0..ABSENT_RATE {
                self.command(site, &[0; 100]).await?;
            }
        }
        // Discard the broker's acknowledgements.
        drop(self.operator.try_read(&mut [0; 1024]));
        Ok(())
    }

    /// Runs for `seconds`, and returns whether all messages of the healthy sites then arrive.
    async fn run(&mut self, plan: &Plan, seconds: u64) -> BenchResult<bool> {
        let mut turns = interval(Duration::from_micros(1_000_000 / plan.sites));
        for turn in 0..seconds * plan.sites {
            turns.tick().await;
            self.drive(turn % plan.sites, plan).await?;
        }
        let is_done = |tracker: &SharedTracker| tracker.lock().unwrap().in_flight.is_empty();
        Ok(eventually(
            || is_done(&self.readings) && is_done(&self.commands),
            TIMEOUT,
        )
        .await)
    }
}

pub(crate) async fn print(is_smoke: bool) -> BenchResult {
    let plan = if is_smoke { SMOKE } else { FULL };
    let dir = tempfile::tempdir()?;
    let broker = free_address();
    let acl = format!("topic deny sites/{REFUSED}/#\ntopic readwrite #\n");
    std::fs::write(dir.path().join("acl"), acl)?;
    let settings = [
        mosquitto::ANONYMOUS,
        "acl_file acl\nmax_queued_messages 100000\n",
    ]
    .concat();
    let _broker = mosquitto::start(dir.path(), broker.port(), &settings).await;
    let (hub, identities) = start_hub(broker, plan.sites, plan.queue).await?;
    hub.wait_for_page("/api/v1/status", r#""state":"ready""#, TIMEOUT)
        .await;
    let mut load = Load {
        sites: Vec::new(),
        operator: session(broker.port(), &connect("operator", None)).await.0,
        packet_id: 0,
        readings: SharedTracker::default(),
        commands: SharedTracker::default(),
    };
    let mut tasks = JoinSet::new();
    let subscriber = subscribe(broker.port()).await?;
    tasks.spawn(read_readings(subscriber, Arc::clone(&load.readings)));
    let flooded = Arc::new(AtomicU64::new(0));
    for (site, identity) in (0..).zip(identities) {
        // This stands for the site's spool, and holds a whole run.
        let (sender, mut receiver) = mpsc::channel(1 << 20);
        load.sites.push(sender);
        if (FIRST_ABSENT..FIRST_ABSENT + plan.absent).contains(&site) {
            for _ in 0..plan.queue {
                load.command(site, &[0; 100]).await?;
            }
            continue;
        }
        let readings = if site == FLOODING {
            flood(Arc::clone(&flooded))
        } else {
            stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed()
        };
        let up = format!("{}/up", hub.weida);
        let down = format!("{}/down/{site}", hub.weida);
        let commands = Arc::clone(&load.commands);
        let on_command = move |message: &[u8]| commands.lock().unwrap().receive(message);
        tasks.spawn(async move {
            simulate_site(identity, &up, &down, readings, on_command)
                .await
                .unwrap();
        });
    }
    if !load.run(&plan, 1).await? {
        return Err("not all healthy sites are linked".into());
    }
    load.readings.lock().unwrap().latencies.clear();
    load.commands.lock().unwrap().latencies.clear();
    flooded.store(0, Relaxed);
    let start = Instant::now();
    let is_complete = load.run(&plan, plan.seconds).await?;

    let rate = u128::from(flooded.load(Relaxed)) * 1000 / start.elapsed().as_millis().max(1);
    let memory = hub.process.peak_resident_bytes()? >> 20;
    let alarms = hub
        .page("/api/v1/status")
        .await
        .matches(r#""site_queue_full""#)
        .count();
    println!(
        "crowd: {} sites; the targets are no loss and a p99 of 1,000 ms",
        plan.sites
    );
    load.readings.lock().unwrap().print("readings");
    load.commands.lock().unwrap().print("commands");
    println!(
        "    flood {rate} messages/s; {alarms} alarms for full queues; peak memory {memory} MiB"
    );
    if !is_complete {
        return Err("healthy sites have lost messages".into());
    }
    Ok(())
}

/// Returns endless readings that do not compress well, so that few fit into the link's window.
fn flood(count: Arc<AtomicU64>) -> BoxStream<'static, Reading> {
    let next = move || {
        let noise = count
            .fetch_add(1, Relaxed)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ("bulk", noise.to_be_bytes().repeat(12))
    };
    stream::repeat_with(next).boxed()
}

async fn subscribe(port: u16) -> BenchResult<TcpStream> {
    // This has no keep-alive, because the subscriber only reads.
    let login = [
        encode_string("MQTT"),
        vec![4, 2, 0, 0],
        encode_string("centre"),
    ];
    let (mut stream, _) = session(port, &packet(0x10, &login.concat())).await;
    let filter = [vec![0, 1], encode_string("sites/+/temp"), vec![0]];
    stream.write_all(&packet(0x82, &filter.concat())).await?;
    stream.read_exact(&mut [0; 5]).await?;
    Ok(stream)
}

/// Reads PUBLISH packets of less than 128 bytes.
async fn read_readings(stream: TcpStream, readings: SharedTracker) {
    let mut stream = BufReader::new(stream);
    let mut header = [0; 2];
    while stream.read_exact(&mut header).await.is_ok() {
        let mut body = vec![0; usize::from(header[1])];
        stream.read_exact(&mut body).await.unwrap();
        readings.lock().unwrap().receive(&body);
    }
}
