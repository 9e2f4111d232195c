//! Runs the fault tests on slow lines, in little memory, and at QoS 0.

#![expect(clippy::print_stderr, reason = "shows the progress of a long test")]

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weida_compat_tests::report;
use weida_testkit::memory_limit::MemoryLimit;
use weida_testkit::relay::Direction;
use weida_testkit::{Signal, eventually, is_long};

use crate::faults::TestResult;
use crate::faults::deployment::{Deployment, Link};
use crate::faults::driver::{self, Driver, Fault};
use crate::faults::pairs::{AT_MOST_ONCE, Pairs, Selection, deploy};
use crate::faults::producer::BURST;

const MEMORY_BYTES: u64 = 128 << 20;
/// Just below the default size limits of the gateway and of all brokers.
const LARGEST: usize = 990_000;
/// 500 kbit/s, in bytes per second.
const CELLULAR_RATE: u64 = 62_500;
/// The most bytes that a slow line may carry, relative to a fast one.
const MAX_OVERHEAD: f64 = 1.3;

#[tokio::test(flavor = "multi_thread")]
async fn backlogs_cross_slow_lines_in_little_memory() {
    let limit = MemoryLimit::new(MEMORY_BYTES);
    let pairs = Box::pin(deploy_in_little_memory(Selection::Limits, &limit)).await;
    let mut driver = Driver::new(pairs.deployment, Some(pairs.routes), driver::seed());
    let result = Box::pin(run_backlogs(&mut driver)).await;
    let summary = driver.conclude(result).await;
    drop(pairs.slow_brokers);
    report(
        "faults on slow lines in 128 MiB",
        &summary.unwrap_or_else(|failure| panic!("{failure}")),
    );
}

async fn deploy_in_little_memory(selection: Selection, limit: &io::Result<MemoryLimit>) -> Pairs {
    let mut pairs = Box::pin(deploy(selection)).await;
    let gateway = &mut pairs.deployment.gateways[0];
    match limit {
        Ok(limit) => gateway.limit_memory(limit),
        Err(error) => {
            eprintln!("the memory limit is configured, but not enforced: {error}");
            pairs.routes.base_config += "[limits]\nmemory_high = '96MiB'\nmemory_max = '115MiB'\n";
            gateway.configure(&pairs.routes.config());
        }
    }
    pairs
}

async fn run_backlogs(driver: &mut Driver) -> TestResult {
    driver.start().await?;
    let mut sizes = [100, 1000, 10_000, 10_000].repeat(10);
    sizes.push(LARGEST);
    let on_fast_line = drain(driver, &sizes).await?;
    // Together, these backlogs exceed the memory.
    drain(driver, &vec![LARGEST; if is_long() { 150 } else { 12 }]).await?;

    driver.lost_connections = true;
    let rates: &[u64] = if is_long() {
        &[CELLULAR_RATE, 16_000]
    } else {
        &[CELLULAR_RATE]
    };
    for &rate in rates {
        for link in driver.deployment.links.values() {
            link.slow_down(rate);
            link.cut();
        }
        driver.verify().await?;
        for (link, bytes) in drain(driver, &sizes).await? {
            let fast = on_fast_line[&link];
            eprintln!("{link}: {bytes} bytes at {rate} B/s, and {fast} on a fast line");
            // These routes never send a copy, but may drop other messages on each line.
            let may_drop = AT_MOST_ONCE.contains(&link.trim_end_matches("-in"));
            let is_comparable = fast > LARGEST as u64 && !may_drop;
            if is_comparable && bytes as f64 > fast as f64 * MAX_OVERHEAD {
                return Err(format!("{link} carried {bytes} bytes instead of {fast}").into());
            }
        }
        for fault in [Fault::Silence, Fault::Restart(Signal::Kill)] {
            add_backlogs(driver, &[10_000; 20]);
            driver.inject(fault).await?;
        }
        driver.verify().await?;
    }
    driver.finish().await
}

/// Makes each flow send messages of these sizes at once.
pub(super) fn add_backlogs(driver: &Driver, sizes: &[usize]) {
    for flow in driver.deployment.flows.all() {
        let mut record = flow.record();
        // The current burst may already be on its way.
        let first = record.acknowledged + BURST;
        record.fillers.extend((first..).zip(sizes.iter().copied()));
    }
}

/// Sends backlogs, waits for them, and returns the bytes that each TCP link has carried meanwhile.
async fn drain(driver: &Driver, sizes: &[usize]) -> TestResult<BTreeMap<String, u64>> {
    let before = carried(driver);
    let started = Instant::now();
    add_backlogs(driver, sizes);
    let mut waiting = driver.deployment.flows.all();
    // A restart also edits the routes.
    if let Some(routes) = &driver.routes {
        waiting.retain(|flow| !routes.is_removed(&flow.name));
    }
    let is_drained = || {
        waiting.retain(|flow| {
            let record = flow.record();
            let is_waiting = record.highest_arrival < record.fillers.keys().next_back().copied();
            if !is_waiting {
                eprintln!("{}: drained after {:.1?}", flow.name, started.elapsed());
            }
            is_waiting
        });
        waiting.is_empty()
    };
    let limit = Duration::from_secs(if is_long() { 1200 } else { 180 });
    if !eventually(is_drained, limit).await {
        let names = Vec::from_iter(waiting.iter().map(|flow| &flow.name));
        return Err(format!("backlogs did not drain: {names:?}").into());
    }
    let mut bytes = carried(driver);
    for (link, bytes) in &mut bytes {
        *bytes -= before[link];
    }
    driver.verify().await?;
    Ok(bytes)
}

fn carried(driver: &Driver) -> BTreeMap<String, u64> {
    let mut bytes = BTreeMap::new();
    for (name, link) in &driver.deployment.links {
        if let Link::Tcp(relay) = link {
            bytes.insert(
                name.clone(),
                relay.forwarded(Direction::Up) + relay.forwarded(Direction::Down),
            );
        }
    }
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn spool_keeps_what_arrived_without_acknowledgements() {
    let limit = MemoryLimit::new(MEMORY_BYTES);
    let pairs = Box::pin(deploy_in_little_memory(Selection::Qos0, &limit)).await;
    let mut driver = Driver::new(pairs.deployment, None, driver::seed());
    let result = kill_in_blackout(&mut driver).await;
    let summary = driver.conclude(result).await;
    drop(pairs.slow_brokers);
    summary.unwrap_or_else(|failure| panic!("{failure}"));
}

async fn kill_in_blackout(driver: &mut Driver) -> TestResult {
    for link in driver.deployment.links.values() {
        link.slow_down(CELLULAR_RATE);
    }
    driver.start().await?;
    let deployment = &mut driver.deployment;
    set_destinations_silent(deployment, true);
    sleep(Duration::from_secs(3)).await;
    let flows = deployment.flows.all();
    let ends = Vec::from_iter(flows.iter().map(|flow| flow.record().acknowledged));
    // The last two seconds before a kill are not guaranteed. The third is for a busy machine.
    sleep(Duration::from_secs(3)).await;
    deployment.gateways[0].stop(Signal::Kill).await?;
    set_destinations_silent(deployment, false);
    deployment.gateways[0].start().await?;
    for (flow, end) in flows.iter().zip(ends) {
        let missing = || flow.missing(end, &[], true);
        if !eventually(|| missing().is_empty(), driver::RECOVERY).await {
            return Err(format!("{}: lost: {:?}", flow.name, missing()).into());
        }
        if let Some(violation) = flow.violations(true).pop() {
            return Err(format!("{}: {violation}", flow.name).into());
        }
    }
    Ok(())
}

/// Starts or ends a blackout of all links except those of the sources, which would lose messages
/// before the gateway has them.
fn set_destinations_silent(deployment: &Deployment, is_silent: bool) {
    for (name, link) in &deployment.links {
        if !matches!(&**name, "mosquitto-in" | "subject") {
            link.set_silent(is_silent);
        }
    }
}
