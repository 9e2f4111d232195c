//! Latency and error statistics for `ping` and `bench`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};
use weida::Error;

use crate::exit::CliError;

/// Highest recordable latency: one hour, in nanoseconds. Larger values are clamped.
const MAX_NANOS: u64 = 3_600_000_000_000;
/// Significant digits of the histogram.
const DIGITS: u8 = 3;

/// A latency histogram of bounded size.
#[derive(Debug)]
pub(crate) struct Latencies {
    histogram: Histogram<u64>,
}

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, MAX_NANOS, DIGITS);
        Self {
            histogram: histogram.expect("the histogram bounds are valid"),
        }
    }
}

impl Latencies {
    pub(crate) fn record(&mut self, latency: Duration) {
        let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.histogram.saturating_record(nanos.clamp(1, MAX_NANOS));
    }

    pub(crate) fn add(&mut self, other: &Self) {
        let added = self.histogram.add(&other.histogram);
        added.expect("both have the same bounds");
    }

    pub(crate) fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// Returns the summary statistics, or `None` if nothing was recorded.
    pub(crate) fn summary(&self) -> Option<LatencySummary> {
        let recorded = &self.histogram;
        let percentile = |quantile| Duration::from_nanos(recorded.value_at_quantile(quantile));
        (!recorded.is_empty()).then(|| LatencySummary {
            min: Duration::from_nanos(recorded.min()),
            avg: Duration::from_secs_f64(recorded.mean() / 1e9),
            p50: percentile(0.5),
            p90: percentile(0.9),
            p99: percentile(0.99),
            max: Duration::from_nanos(recorded.max()),
        })
    }
}

/// Minimum, mean, percentiles and maximum of the recorded latencies.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LatencySummary {
    min: Duration,
    avg: Duration,
    p50: Duration,
    p90: Duration,
    p99: Duration,
    max: Duration,
}

impl LatencySummary {
    /// Returns the values as JSON, in microseconds.
    pub(crate) fn to_json(self) -> Value {
        let us = |time: Duration| (time.as_secs_f64() * 1e7).round() / 10.0;
        json!({
            "min": us(self.min), "avg": us(self.avg), "p50": us(self.p50),
            "p90": us(self.p90), "p99": us(self.p99), "max": us(self.max),
        })
    }
}

impl fmt::Display for LatencySummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "min {} avg {} p50 {} p90 {} p99 {} max {}",
            ShortDuration(self.min),
            ShortDuration(self.avg),
            ShortDuration(self.p50),
            ShortDuration(self.p90),
            ShortDuration(self.p99),
            ShortDuration(self.max)
        )
    }
}

/// Formats a duration in µs, ms or s, depending on its size.
pub(crate) struct ShortDuration(pub(crate) Duration);

impl fmt::Display for ShortDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let us = self.0.as_secs_f64() * 1e6;
        match us {
            us if us < 1e3 => write!(f, "{us:.1}us"),
            us if us < 1e6 => write!(f, "{:.2}ms", us / 1e3),
            us => write!(f, "{:.2}s", us / 1e6),
        }
    }
}

/// Formats bytes per second with a decimal prefix.
pub(crate) struct ByteRate(pub(crate) f64);

impl fmt::Display for ByteRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            rate if rate < 1e6 => write!(f, "{:.1} kB/s", rate / 1e3),
            rate if rate < 1e9 => write!(f, "{:.1} MB/s", rate / 1e6),
            rate => write!(f, "{:.2} GB/s", rate / 1e9),
        }
    }
}

/// Counts of failed operations by error name.
#[derive(Debug, Default)]
pub(crate) struct ErrorCounts {
    counts: BTreeMap<&'static str, u64>,
    /// The most recent error, which determines the exit code.
    last: Option<CliError>,
}

impl ErrorCounts {
    pub(crate) fn record_error(&mut self, url: &str, error: &Error) {
        *self.counts.entry(error_name(error)).or_default() += 1;
        self.last = Some(CliError::weida(url, error));
    }

    pub(crate) fn record_timeout(&mut self, url: &str, seconds: u64) {
        *self.counts.entry("timed_out").or_default() += 1;
        self.last = Some(CliError::timed_out(url, seconds));
    }

    pub(crate) fn add(&mut self, other: Self) {
        for (name, count) in other.counts {
            *self.counts.entry(name).or_default() += count;
        }
        self.last = other.last.or_else(|| self.last.take());
    }

    pub(crate) fn total(&self) -> u64 {
        self.counts.values().sum()
    }

    pub(crate) fn to_json(&self) -> Value {
        json!(self.counts)
    }

    /// Returns the most recent error.
    pub(crate) fn into_last(self) -> Option<CliError> {
        self.last
    }
}

impl fmt::Display for ErrorCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (name, count) in &self.counts {
            write!(f, "{separator}{count} {name}")?;
            separator = ", ";
        }
        Ok(())
    }
}

/// Returns the stable name of an error, as used in the output.
fn error_name(error: &Error) -> &'static str {
    match error {
        Error::Rejected => "rejected",
        Error::UnknownEndpoint => "unknown_endpoint",
        Error::Unsupported => "unsupported",
        Error::NoReply => "no_reply",
        Error::Canceled => "canceled",
        Error::Indeterminate => "indeterminate",
        Error::ConnectionLost(..) | Error::NotConnected => "connection_lost",
        Error::Full | Error::LimitExceeded(..) => "limit_exceeded",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_histograms_yield_correct_percentiles() {
        let mut all = Latencies::default();
        assert!(all.summary().is_none());
        for ms in 1..=50 {
            all.record(Duration::from_millis(ms));
        }
        let mut more = Latencies::default();
        for ms in 51..=100 {
            more.record(Duration::from_millis(ms));
        }
        all.add(&more);
        assert_eq!(all.count(), 100);
        let json = all.summary().unwrap().to_json();
        for (key, ms) in [("min", 1.0), ("p50", 50.0), ("p90", 90.0), ("p99", 99.0)] {
            let us = json[key].as_f64().unwrap();
            assert!((us / 1e3 - ms).abs() <= ms / 500.0, "{key}: {us}");
        }
        assert!(json["max"].as_f64().unwrap() >= 99_900.0);
        assert!((json["avg"].as_f64().unwrap() - 50_500.0).abs() < 200.0);
    }

    #[test]
    fn formatting_selects_a_suitable_unit() {
        let short = |us| ShortDuration(Duration::from_micros(us)).to_string();
        assert_eq!(short(153), "153.0us");
        assert_eq!(short(1_530), "1.53ms");
        assert_eq!(short(2_500_000), "2.50s");
        assert_eq!(ByteRate(2_500.0).to_string(), "2.5 kB/s");
        assert_eq!(ByteRate(281e6).to_string(), "281.0 MB/s");
        assert_eq!(ByteRate(1.25e9).to_string(), "1.25 GB/s");
    }

    #[test]
    fn errors_are_counted_by_name() {
        let mut errors = ErrorCounts::default();
        errors.record_error("u", &Error::Rejected);
        let mut more = ErrorCounts::default();
        more.record_error("u", &Error::Rejected);
        more.record_error("u", &Error::UnknownEndpoint);
        errors.add(more);
        errors.add(ErrorCounts::default());
        assert_eq!(errors.to_string(), "2 rejected, 1 unknown_endpoint");
        assert_eq!(errors.total(), 3);
        assert_eq!(errors.into_last().map(|last| last.code()), Some(4));
    }
}
