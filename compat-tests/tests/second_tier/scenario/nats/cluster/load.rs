//! The clients that keep the cluster busy, and what they observe.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

use super::client::Client;
use super::connection::Login;
use super::jetstream::JetStream;
use super::ledger::{Flow, Invariant, Ledger, payload};
use super::network::client_address;
use super::plan::Plan;

/// The number of devices that publish at half the plan's pace, so that every fault interrupts some
/// messages. The others publish every `QUIET_INTERVAL`.
const BUSY_DEVICES: usize = 12;
const QUIET_INTERVAL: Duration = Duration::from_secs(20);
const WORKERS: usize = 4;
/// The client ID and the topic of the monitor.
const MONITOR: &str = "monitor";

/// The totals at one time.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) time: Duration,
    pub(super) acknowledged: u64,
    pub(super) delivered: u64,
    pub(super) connected: usize,
}

/// What the clients have observed. Times are relative to the start of the load.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) ledger: Ledger,
    pub(super) is_publishing: bool,
    /// Whether the checks at the end of the run were made.
    pub(super) has_finished: bool,
    /// Whether the offline session should fetch its messages.
    pub(super) is_collecting: bool,
    /// The number of clients, without the offline session.
    pub(super) clients: usize,
    /// The number of sessions that wait for their first SUBACK.
    pub(super) subscribing: usize,
    pub(super) connected: usize,
    pub(super) reconnects: u64,
    pub(super) takeovers: u64,
    /// The connections that a takeover has replaced, and that are still open.
    pub(super) replaced_connections: usize,
    /// The times of the monitor's PUBACKs.
    pub(super) pulses: Vec<Duration>,
    /// For each busy device, the times of its PUBACKs, which also depend on a route.
    pub(super) device_pulses: [Vec<Duration>; BUSY_DEVICES],
    /// The source of the monitor.
    pub(super) monitor: usize,
    pub(super) samples: Vec<Sample>,
}

/// A handle to the observations.
#[derive(Clone)]
pub(super) struct Recorder {
    start: Instant,
    observations: Arc<Mutex<Observations>>,
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            observations: Arc::default(),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Observations> {
        let mut observations = self.observations.lock().unwrap();
        observations.ledger.clock = self.now().as_secs();
        observations
    }

    pub(super) fn violate(&self, invariant: Invariant, description: &str) {
        self.lock().ledger.violate(invariant, description);
    }

    async fn sample_every_second(self) {
        let mut ticks = interval(Duration::from_secs(1));
        loop {
            ticks.tick().await;
            let mut seen = self.lock();
            let Ledger {
                sources,
                deliveries,
                ..
            } = &seen.ledger;
            let live = deliveries
                .iter()
                .filter(|(flow, _)| !matches!(flow, Flow::OrderedRoute | Flow::OfflineSession));
            let sample = Sample {
                time: self.now(),
                acknowledged: sources
                    .iter()
                    .map(|source| u64::from(source.acknowledged))
                    .sum(),
                delivered: live.map(|(_, deliveries)| deliveries.first).sum(),
                connected: seen.connected,
            };
            seen.samples.push(sample);
        }
    }
}

/// Starts all clients. They subscribe, and publish while [`Observations::is_publishing`] is set.
///
/// - A device publishes to its own topic, and subscribes to that of the next device.
/// - The workers share a subscription to all devices, and one to the jobs from JetStream.
/// - The monitor publishes to itself and quickly gives up on a connection.
/// - An offline session subscribes to the monitor and to the busy devices.
///   Their messages must be stored, whereas one that a subscriber has acknowledged need not be.
pub(super) fn start(
    plan: &Plan,
    balancer: SocketAddr,
    jetstream: &JetStream,
    recorder: &Recorder,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let mut seen = recorder.lock();
    let mut clients = Vec::new();
    let client = |index: usize, id: String, filters: Vec<String>| Client {
        login: Login {
            id,
            source: client_address(index),
            server: balancer,
            is_direct: false,
            is_v5: index % 2 == 1,
            is_clean: false,
        },
        filters,
        source: None,
        is_monitor: false,
        is_offline: false,
        interval: QUIET_INTERVAL,
        next_burst: Instant::now(),
        timeout: plan.lease,
        is_established: false,
        recorder: recorder.clone(),
    };
    let is_retained = |device: usize| device.is_multiple_of(3) && device < 150;
    let topic = |device| {
        if is_retained(device) {
            format!("plant/state/{device}")
        } else {
            format!("plant/data/{device}")
        }
    };
    for device in 0..plan.devices {
        let mut flows = vec![
            Flow::Subscription,
            Flow::SharedSubscription,
            Flow::OrderedRoute,
        ];
        flows.extend((device < BUSY_DEVICES).then_some(Flow::OfflineSession));
        let interval = if device < BUSY_DEVICES {
            2 * plan.pace
        } else {
            QUIET_INTERVAL
        };
        let filters = vec![topic((device + 1) % plan.devices)];
        clients.push(Client {
            source: Some(
                seen.ledger
                    .add_source(&topic(device), is_retained(device), &flows),
            ),
            interval,
            next_burst: Instant::now() + interval.mul_f64(device as f64 / plan.devices as f64),
            ..client(device, format!("device-{device}"), filters)
        });
    }
    for worker in 0..WORKERS {
        let filters = ["$share/audit/plant/#", "$share/workers/jobs/#"].map(str::to_owned);
        let id = format!("worker-{worker}");
        clients.push(client(clients.len(), id, filters.into()));
    }
    let flows = [Flow::Subscription, Flow::OfflineSession];
    seen.monitor = seen.ledger.add_source(MONITOR, false, &flows);
    clients.push(Client {
        source: Some(seen.monitor),
        is_monitor: true,
        interval: plan.pace,
        timeout: Duration::from_secs(2),
        ..client(clients.len(), MONITOR.to_owned(), vec![MONITOR.to_owned()])
    });
    seen.clients = clients.len();
    let mut filters = Vec::from_iter((0..BUSY_DEVICES).map(topic));
    filters.push(MONITOR.to_owned());
    clients.push(Client {
        is_offline: true,
        ..client(clients.len(), "offline".to_owned(), filters)
    });
    seen.subscribing = clients.len();
    for client in clients {
        tasks.spawn(client.run());
    }
    let jobs = seen
        .ledger
        .add_source("jobs/new", false, &[Flow::UnorderedRoute]);
    tasks.spawn(publish_jobs(
        jetstream.clone(),
        jobs,
        plan.pace,
        recorder.clone(),
    ));
    tasks.spawn(recorder.clone().sample_every_second());
    tasks
}

async fn publish_jobs(jetstream: JetStream, source: usize, pace: Duration, recorder: Recorder) {
    loop {
        sleep(pace).await;
        let number = {
            let mut seen = recorder.lock();
            if !seen.is_publishing {
                continue;
            }
            seen.ledger.sources[source].published += 1;
            seen.ledger.sources[source].acknowledged
        };
        jetstream
            .request("jobs.new", &payload(source, number))
            .await;
        recorder.lock().ledger.sources[source].acknowledged += 1;
    }
}
