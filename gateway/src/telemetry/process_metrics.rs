//! The standard `process_*` metrics, read from `/proc/self`. Other systems have none.

use std::fmt;

use prometheus_client::encoding::EncodeMetric as _;
use prometheus_client::metrics::counter::ConstCounter;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use weida_engine::metrics::{Collector, DescriptorEncoder, Kind, Metric};

/// The unit of CPU time in `/proc`, which is fixed for user space.
const TICKS_PER_SECOND: u64 = 100;
/// Percentage of the open-file limit from which the process counts as close to the limit.
const NEAR_LIMIT_PERCENT: u64 = 90;

/// Exports the `process_*` metrics. It omits a value that it cannot read.
#[derive(Debug)]
pub struct ProcessMetrics;

impl Collector for ProcessMetrics {
    #[expect(clippy::cast_precision_loss, reason = "Prometheus values are floats")]
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
        for (name, kind, help, value) in [
            (
                "process_cpu_seconds_total",
                Kind::Counter,
                "User and system CPU time, in whole seconds.",
                cpu_ticks(&stat).map(|ticks| ticks / TICKS_PER_SECOND),
            ),
            (
                "process_max_fds",
                Kind::Gauge,
                "Maximum number of open file descriptors.",
                getrlimit(Resource::Nofile).current,
            ),
            (
                "process_open_fds",
                Kind::Gauge,
                "Number of open file descriptors.",
                open_files().ok(),
            ),
            (
                "process_resident_memory_bytes",
                Kind::Gauge,
                "Resident memory size in bytes.",
                resident_bytes(),
            ),
            (
                "process_threads",
                Kind::Gauge,
                "Number of threads.",
                status_field("Threads:"),
            ),
        ] {
            let Some(value) = value else { continue };
            let labels = &[];
            let metric = Metric {
                name,
                kind,
                labels,
                help,
            };
            let mut series = metric.describe(&mut encoder)?;
            match kind {
                Kind::Counter => ConstCounter::new(value).encode(series)?,
                Kind::Gauge | Kind::Histogram => series.encode_gauge(&(value as f64))?,
            }
        }
        Ok(())
    }
}

/// Returns the resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> Option<u64> {
    status_field("VmRSS:")?.checked_mul(1024)
}

/// Returns the resident bytes that the kernel cannot reclaim, which excludes the program's code.
pub(crate) fn anonymous_bytes() -> Option<u64> {
    match status_field("RssAnon:") {
        Some(kibibytes) => kibibytes.checked_mul(1024),
        None => resident_bytes(),
    }
}

/// Returns the open-file limit if the process is close to it.
pub(crate) fn near_file_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile).current?;
    let near = limit.saturating_mul(NEAR_LIMIT_PERCENT) / 100;
    // Counting open files is slow with many connections. Skip it if the descriptor table is too
    // small to be close to the limit.
    if status_field("FDSize:").is_some_and(|table| table < near) {
        return None;
    }
    let is_near = match open_files() {
        Ok(open) => open >= near,
        Err(error) => Errno::from_io_error(&error) == Some(Errno::MFILE),
    };
    is_near.then_some(limit)
}

fn open_files() -> std::io::Result<u64> {
    Ok(std::fs::read_dir("/proc/self/fd")?.count() as u64)
}

fn status_field(key: &str) -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Returns the user and system time from the text of `/proc/self/stat`.
fn cpu_ticks(stat: &str) -> Option<u64> {
    // The command name may contain spaces and parentheses.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let user: u64 = fields.nth(11)?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_found_after_a_command_with_parentheses() {
        let stat = "7 (a) b (c)) S 1 7 7 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 9 0 1 2 3";
        assert_eq!(cpu_ticks(stat), Some(200));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_has_memory_and_files() {
        assert!(resident_bytes().unwrap() > 0);
        assert!(open_files().unwrap() >= 3);
    }
}
