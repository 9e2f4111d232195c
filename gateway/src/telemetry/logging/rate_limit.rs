//! Rate limits log lines per call site. `gateway/src/process/watch.rs` logs a summary of the
//! suppressed lines.
//!
//! This keeps a client that is rejected a thousand times a second from filling the disk. The levels
//! `debug` and `trace` are not limited.
//!
//! # Limits
//! Each call site has a token bucket with the rate [`LINES_PER_SECOND`] and a burst of
//! [`BURST_LINES`]. The number of call sites is fixed at compile time.

use std::collections::HashMap;
use std::fmt;
use std::sync::LazyLock;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// The rate at which one call site may log.
const LINES_PER_SECOND: f64 = 10.0;
/// The number of lines that one call site may log at once.
const BURST_LINES: f64 = 100.0;

static SITES: LazyLock<Mutex<CallSites>> = LazyLock::new(Mutex::default);

/// Formats events with `F` while their call site is within its rate.
///
/// This is a formatter because `tracing` filters are not designed to change their decision from one
/// event to the next.
#[derive(Clone, Copy, Debug)]
pub(super) struct RateLimited<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for RateLimited<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if admit(event.metadata()).is_some() {
            self.0.format_event(context, writer, event)
        } else {
            // An empty line is not written.
            Ok(())
        }
    }
}

/// Returns `None` if the line must be suppressed, or else the number of lines suppressed since the
/// call site's last line.
pub(super) fn admit(metadata: &Metadata<'_>) -> Option<u64> {
    if *metadata.level() > Level::INFO {
        return Some(0);
    }
    let name = || match (metadata.module_path(), metadata.line()) {
        (Some(module), Some(line)) => format!("{module}:{line}"),
        _ => metadata.target().to_owned(),
    };
    let mut sites = SITES.lock();
    sites.admit(metadata.callsite(), name, Instant::now())
}

/// Returns the number of lines suppressed since startup.
pub(super) fn total() -> u64 {
    SITES.lock().total_suppressed
}

/// Returns the number of suppressed lines per call site since the last call.
pub(super) fn take_summary() -> Vec<(String, u64)> {
    SITES.lock().take_summary()
}

#[derive(Debug, Default)]
struct CallSites {
    buckets: HashMap<Identifier, CallSite>,
    total_suppressed: u64,
}

#[derive(Debug)]
struct CallSite {
    name: String,
    /// Available tokens as of `at`.
    tokens: f64,
    at: Instant,
    /// Lines suppressed since the last summary.
    unreported: u64,
    /// Lines suppressed since the last written line.
    suppressed: u64,
}

impl CallSites {
    fn admit(
        &mut self,
        site: Identifier,
        name: impl FnOnce() -> String,
        now: Instant,
    ) -> Option<u64> {
        let site = self.buckets.entry(site).or_insert_with(|| CallSite {
            name: name(),
            tokens: BURST_LINES,
            at: now,
            unreported: 0,
            suppressed: 0,
        });
        let refill = now.saturating_duration_since(site.at).as_secs_f64() * LINES_PER_SECOND;
        site.tokens = (site.tokens + refill).min(BURST_LINES);
        site.at = now;
        if site.tokens >= 1.0 {
            site.tokens -= 1.0;
            return Some(std::mem::take(&mut site.suppressed));
        }
        site.unreported += 1;
        site.suppressed += 1;
        self.total_suppressed += 1;
        None
    }

    fn take_summary(&mut self) -> Vec<(String, u64)> {
        let sites = self.buckets.values_mut().filter(|site| site.unreported > 0);
        let mut summary: Vec<_> = sites
            .map(|site| (site.name.clone(), std::mem::take(&mut site.unreported)))
            .collect();
        summary.sort();
        summary
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tracing::callsite::Callsite;
    use tracing::subscriber::Interest;

    use super::*;

    /// A call site is identified by its address, so the type must not be zero-sized.
    struct TestCallsite(#[expect(dead_code, reason = "it only gives the type a size")] u8);

    impl Callsite for TestCallsite {
        fn set_interest(&self, _: Interest) {}

        fn metadata(&self) -> &Metadata<'_> {
            unreachable!("the test never reads the metadata")
        }
    }

    #[test]
    fn call_site_is_limited_to_its_rate() {
        static FIRST: TestCallsite = TestCallsite(1);
        static SECOND: TestCallsite = TestCallsite(2);
        let mut sites = CallSites::default();
        let start = Instant::now();
        let first = || Identifier(&FIRST);
        let second = || Identifier(&SECOND);
        let mut written = |site, at| sites.admit(site, || "here:7".to_owned(), at).is_some();
        let burst = (0..1000).filter(|_| written(first(), start)).count();
        assert_eq!(burst, 100);
        assert!(written(second(), start), "another site");
        let later = start + Duration::from_secs(2);
        let after = (0..1000).filter(|_| written(first(), later)).count();
        assert_eq!(after, 20);
        assert_eq!(sites.take_summary(), [("here:7".to_owned(), 900 + 980)]);
        assert_eq!(
            (sites.take_summary().len(), sites.total_suppressed),
            (0, 1880)
        );
        let last = later + Duration::from_millis(250);
        let next = [(); 3].map(|()| sites.admit(first(), String::new, last));
        assert_eq!(next, [Some(980), Some(0), None]);
    }
}
