//! The soak test: one gateway runs routes of every protocol for an hour, without a restart, while
//! its routes are renamed and edited and its clients come and go. It and a second site have links
//! to a hub, and the three gateways share 256 MiB.
//!
//! Besides the invariants of all fault tests, it checks that memory, file descriptors and disk use
//! do not grow in any gateway. Only `compat-tests/long soak` runs it; that script lists its
//! variables.

mod churn;
mod usage;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep};
use weida_compat_tests::report;
use weida_testkit::memory_limit::MemoryLimit;

use self::churn::Churn;
use self::usage::Usage;
use crate::faults::TestResult;
use crate::faults::driver::{self, Driver, Fault};
use crate::faults::flow::Guarantee;
use crate::faults::pairs::{Selection, deploy};

const MEMORY_BYTES: u64 = 256 << 20;

/// The number of points in the plot.
const SAMPLES: u32 = 720;

/// The faults of one round. One broker's restart is added to them.
const FAULTS: [Fault; 13] = [
    Fault::Rename,
    Fault::Rename,
    Fault::Rename,
    Fault::Rename,
    Fault::Rename,
    Fault::Edit,
    Fault::Edit,
    Fault::Reload,
    Fault::Pause,
    Fault::Absence,
    Fault::Cut,
    Fault::Silence,
    Fault::Freeze,
];

/// Injects faults until `end`, and checks all messages after every tenth round.
async fn inject_until(driver: &mut Driver, end: Instant) -> TestResult {
    for round in 1.. {
        let broker = round % driver.deployment.brokers.len();
        let mut faults = [&FAULTS[..], &[Fault::RestartBroker(broker)]].concat();
        faults.shuffle(&mut driver.rng);
        for fault in faults {
            sleep(driver.random_millis(1000..7000)).await;
            if Instant::now() >= end {
                return Ok(());
            }
            driver.inject(fault).await?;
            driver.deployment.check_clients()?;
        }
        if round % 10 == 0 {
            driver.verify().await?;
        }
    }
    Ok(())
}

/// Describes the load and each flow's messages, as Markdown.
fn describe_load(driver: &Driver, churn: &Churn) -> String {
    let renames = driver.routes.as_ref().map_or(0, |routes| routes.renames());
    let mut text = format!(
        "{} faults renamed {renames} routes. Short-lived clients: {churn}.\n\n\
         A route that is not at-least-once may miss messages while it is removed or disconnected.\n\n\
         | Route | Guarantee | Acknowledged | Missing | Duplicates |\n\
         | --- | --- | ---: | ---: | ---: |\n",
        driver.history.len(),
    );
    for flow in driver.deployment.flows.all() {
        let guarantee = match flow.guarantee {
            Guarantee::AtLeastOnce => "at least once",
            Guarantee::WhileSubscribed => "while subscribed",
            Guarantee::AtMostOnce => "at most once",
        };
        let record = flow.record();
        let mut numbers = record.arrivals.clone();
        numbers.retain(|number| *number >= record.first_checked);
        let copies = numbers.len();
        numbers.sort_unstable();
        numbers.dedup();
        // Later messages were still on their way when the test ended.
        let end = numbers.last().map_or(record.first_checked, |last| last + 1);
        let missing = end - record.first_checked - numbers.len() as u64;
        let name = &flow.name;
        let sent = record.acknowledged;
        let duplicates = copies - numbers.len();
        let row = format!("| {name} | {guarantee} | {sent} | {missing} | {duplicates} |");
        writeln!(text, "{row}").unwrap();
    }
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_and_nothing_grows() {
    let seconds = std::env::var("WEIDA_SOAK_SECONDS").map_or(3600, |text| text.parse().unwrap());
    let duration = Duration::from_secs(seconds);
    let default_folder = || PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("../soak-report");
    let folder = std::env::var_os("WEIDA_SOAK_REPORT").map_or_else(default_folder, PathBuf::from);
    std::fs::create_dir_all(&folder).unwrap();

    let limit = MemoryLimit::new(MEMORY_BYTES).expect("the soak test must create a control group");
    let mut pairs = Box::pin(deploy(Selection::Soak)).await;
    for gateway in &mut pairs.deployment.gateways {
        gateway.limit_memory(&limit);
    }
    let mut driver = Driver::new(pairs.deployment, Some(pairs.routes), driver::seed());
    // Reloads reconnect brokers. Long outages would leave less time for them.
    driver.lost_connections = true;
    driver.has_long_outages = false;
    let mut observed = Vec::new();
    let mut churn = Churn::new(pairs.listeners);
    let run = async {
        driver.start().await?;
        observed.extend(driver.deployment.gateways.iter().map(Usage::new));
        let start = Instant::now();
        let sample = async {
            loop {
                for usage in &mut observed {
                    usage.sample(start.elapsed())?;
                }
                sleep(duration / SAMPLES).await;
            }
        };
        tokio::select! {
            result = Box::pin(inject_until(&mut driver, start + duration)) => result?,
            result = sample => return result,
            never = Box::pin(churn.run()) => match never {},
        }
        driver.finish().await?;
        churn.check()
    };
    let mut result: TestResult = Box::pin(run).await;
    let mut tables = String::new();
    for usage in &observed {
        let (table, growth) = usage.report(&folder);
        tables += &table;
        result = result.and(growth);
    }
    let result = Box::pin(driver.conclude(result)).await;
    // They would print their logs if they were dropped by the panic.
    drop(pairs.slow_brokers);

    let (verdict, details) = match &result {
        Ok(summary) => ("passed", summary.clone()),
        Err(failure) => ("FAILED", failure.to_string()),
    };
    let text = format!(
        "# Soak test of {seconds} s: {verdict}\n\n{tables}## Load\n\n{}\n```text\n{details}\n```\n",
        describe_load(&driver, &churn),
    );
    std::fs::write(folder.join("report.md"), text).unwrap();
    let summary = result.unwrap_or_else(|failure| panic!("{failure}\n{tables}"));
    report(
        &format!("soak test of {seconds} s over all protocols and two sites, in 256 MiB"),
        &format!("{summary}; no growth of memory, descriptors or disk use"),
    );
}
