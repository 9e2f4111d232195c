//! The cases that compare a gateway cluster with nats-server's MQTT listener.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weida_compat_tests::figures::{BenchTarget, Better};

use super::cluster::{Cluster, TIMEOUT};
use super::devices;
use super::harness::{BenchResult, Case, Contender, Options};
use super::traffic::Traffic;

/// The size of a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sizes {
    pub(crate) is_smoke: bool,
    pub(crate) publishers: usize,
    pub(crate) idle_clients: usize,
    pub(crate) window: Duration,
}

impl Sizes {
    pub(crate) fn new(options: &Options) -> Self {
        let (publishers, idle_clients) = if options.is_smoke {
            (2, 4)
        } else {
            (100, 10_000)
        };
        Self {
            is_smoke: options.is_smoke,
            publishers,
            idle_clients: options.operations.unwrap_or(idle_clients) as usize,
            window: options.window,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    /// Pairs of a publisher and a subscriber, at full speed.
    Throughput,
    /// One of the results of [`idle`].
    Idle(usize),
}

const fn case(
    name: &'static str,
    unit: &'static str,
    better: Better,
    workload: Workload,
) -> Case<Workload> {
    Case {
        name,
        unit,
        better,
        reference: "nats-server",
        third: None,
        aim: BenchTarget {
            ratio: Some(1.0),
            of_third: None,
            at_most: None,
        },
        workload,
    }
}

pub(crate) const CASES: &[Case<Workload>] = &[
    case(
        "QoS 1 between persistent sessions",
        "deliveries/s",
        Better::Higher,
        Workload::Throughput,
    ),
    case(
        "idle sessions connected within a minute, of 10,000",
        "sessions",
        Better::Higher,
        Workload::Idle(0),
    ),
    case(
        "CPU use with those idle sessions",
        "% of a core",
        Better::Lower,
        Workload::Idle(1),
    ),
    case(
        "memory with those idle sessions",
        "MiB",
        Better::Lower,
        Workload::Idle(2),
    ),
];

/// Takes the samples. The idle cases share one round, because it takes minutes.
pub(crate) struct Sampler {
    sizes: Sizes,
    /// The idle results of each contender that have not been reported yet.
    idle: [Option<[Option<f64>; 3]>; 2],
}

impl Sampler {
    pub(crate) const fn new(sizes: Sizes) -> Self {
        Self {
            sizes,
            idle: [None; 2],
        }
    }

    pub(crate) async fn sample(
        &mut self,
        workload: Workload,
        contender: Contender,
    ) -> BenchResult<Option<f64>> {
        let (gateways, unreported) = match contender {
            Contender::Ours => (2, &mut self.idle[0]),
            Contender::Reference => (0, &mut self.idle[1]),
            Contender::Third => return Ok(None),
        };
        let name = contender.as_str();
        let start = || Box::pin(Cluster::start(gateways));
        match workload {
            Workload::Throughput => {
                let cluster = start().await?;
                let rate = throughput(&cluster, self.sizes).await?;
                println!("  {name}: {rate:.0} deliveries/s");
                // A smoke run saves the time of starting another cluster.
                if self.sizes.is_smoke {
                    *unreported = Some(idle(&cluster, name, self.sizes).await?.map(Some));
                }
                Ok(Some(rate))
            }
            Workload::Idle(index) => {
                if unreported.is_none() {
                    *unreported = Some(idle(&start().await?, name, self.sizes).await?.map(Some));
                }
                Ok(unreported.as_mut().and_then(|all| all[index].take()))
            }
        }
    }
}

async fn throughput(cluster: &Cluster, sizes: Sizes) -> BenchResult<f64> {
    let mut traffic =
        Traffic::start(&cluster.listeners, sizes.idle_clients, sizes.publishers).await?;
    sleep(sizes.window / 2).await;
    let before = traffic.arrived()?;
    let start = Instant::now();
    sleep(sizes.window).await;
    Ok((traffic.arrived()? - before) / start.elapsed().as_secs_f64())
}

/// Connects persistent sessions with one subscription each. Returns their number, and the CPU use
/// in percent and the memory in MiB of all gateways and servers together.
async fn idle(cluster: &Cluster, name: &str, sizes: Sizes) -> BenchResult<[f64; 3]> {
    println!("  {name}: connecting {} sessions", sizes.idle_clients);
    let start = Instant::now();
    let devices =
        devices::connect_within(&cluster.listeners, 0..sizes.idle_clients, true, TIMEOUT).await;
    println!("  {name}: {} in {:.1?}", devices.len(), start.elapsed());
    sleep(sizes.window * 2).await;
    let before = cluster.usage()?;
    let start = Instant::now();
    sleep(sizes.window * 3).await;
    let after = cluster.usage()?;
    let seconds = start.elapsed().as_secs_f64();
    let mut cpu = 0.0;
    let mut memory = 0.0;
    for (index, group) in ["gateways", "servers"].into_iter().enumerate() {
        let percent = 100.0 * (after[index].cpu_seconds - before[index].cpu_seconds) / seconds;
        let mib = after[index].resident_bytes / f64::from(1 << 20);
        println!("  {name}: the {group} use {percent:.1} % of a core and {mib:.0} MiB");
        cpu += percent;
        memory += mib;
    }
    Ok([devices.len() as f64, cpu, memory])
}
