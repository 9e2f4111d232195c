//! Lines of one code site that come too fast: left out, counted, and summed up by the main loop. `[gateway.md 6.1]`
//!
//! A stranger who is refused a thousand times a second must not fill the disk with it. Whoever asks for `debug` or `trace`
//! gets every line of those levels.
//!
//! # Limits
//! `telemetry.log.rate_limit_per_site` in the long run, and [`BURST_SECONDS`] times as many at once. Sites are places in this program: their number is fixed.

use std::collections::HashMap;
use std::fmt;
use std::sync::{LazyLock, Mutex, PoisonError};

use tokio::time::Instant;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::config::LINES_PER_SECOND;

/// A site may write the lines of so many seconds at once.
const BURST_SECONDS: f64 = 10.0;

static SITES: LazyLock<Mutex<Sites>> = LazyLock::new(Mutex::default);

/// Writes lines as `F` does, as long as their site is within its rate.
///
/// It stands at the very end, where a line is written, and not among the filters: a filter that changes its mind from one
/// event to the next is not what those are made for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limited<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for Limited<F>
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
            // Nothing formatted is nothing written.
            Ok(())
        }
    }
}

/// `None`: the line is left out. Else how many were since the last one of its site.
pub(super) fn admit(meta: &Metadata<'_>) -> Option<u64> {
    if *meta.level() > Level::INFO {
        return Some(0);
    }
    let name = || match (meta.module_path(), meta.line()) {
        (Some(module), Some(line)) => format!("{module}:{line}"),
        _ => meta.target().to_owned(),
    };
    let mut sites = SITES.lock().unwrap_or_else(PoisonError::into_inner);
    sites.admit(meta.callsite(), name, Instant::now())
}

/// Sets the rate of every site.
pub(crate) fn limit(lines_per_second: u32) {
    let mut sites = SITES.lock().unwrap_or_else(PoisonError::into_inner);
    sites.per_second = Some(lines_per_second);
}

/// Lines left out since the start.
pub(super) fn total() -> u64 {
    SITES
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .left_out
}

/// Lines left out since this was last asked, by site.
pub(super) fn news() -> Vec<(String, u64)> {
    SITES.lock().unwrap_or_else(PoisonError::into_inner).news()
}

#[derive(Debug, Default)]
struct Sites {
    known: HashMap<Identifier, Site>,
    per_second: Option<u32>,
    left_out: u64,
}

#[derive(Debug)]
struct Site {
    name: String,
    /// Lines it may write at `at`.
    room: f64,
    at: Instant,
    /// Since the main loop summed up.
    left_out: u64,
    /// Since its last line.
    suppressed: u64,
}

impl Sites {
    fn admit(
        &mut self,
        site: Identifier,
        name: impl FnOnce() -> String,
        now: Instant,
    ) -> Option<u64> {
        let per_second = f64::from(self.per_second.unwrap_or(LINES_PER_SECOND));
        let burst = per_second * BURST_SECONDS;
        let site = self.known.entry(site).or_insert_with(|| Site {
            name: name(),
            room: burst,
            at: now,
            left_out: 0,
            suppressed: 0,
        });
        let grown = now.saturating_duration_since(site.at).as_secs_f64() * per_second;
        site.room = (site.room + grown).min(burst);
        site.at = now;
        if site.room >= 1.0 {
            site.room -= 1.0;
            return Some(std::mem::take(&mut site.suppressed));
        }
        site.left_out += 1;
        site.suppressed += 1;
        self.left_out += 1;
        None
    }

    fn news(&mut self) -> Vec<(String, u64)> {
        let sites = self.known.values_mut().filter(|site| site.left_out > 0);
        let mut news: Vec<_> = sites
            .map(|site| (site.name.clone(), std::mem::take(&mut site.left_out)))
            .collect();
        news.sort();
        news
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tracing::callsite::Callsite;
    use tracing::subscriber::Interest;

    use super::*;

    /// A site is where it stands in memory, so it must take some.
    struct Place(#[expect(dead_code, reason = "it only gives the type a size")] u8);

    impl Callsite for Place {
        fn set_interest(&self, _: Interest) {}

        fn metadata(&self) -> &Metadata<'_> {
            unreachable!("the test never reads the metadata")
        }
    }

    /// One site may flood; it is cut to its rate, counted, and the others are as they were.
    #[test]
    fn gateway_6_1_a_site_that_repeats_is_cut_to_its_rate() {
        static HERE: Place = Place(1);
        static THERE: Place = Place(2);
        let mut sites = Sites::default();
        let begun = Instant::now();
        let (here, there) = (|| Identifier(&HERE), || Identifier(&THERE));
        let mut written = |site, at| sites.admit(site, || "here:7".to_owned(), at).is_some();
        let at_once = (0..1000).filter(|_| written(here(), begun)).count();
        assert_eq!(at_once, 100);
        assert!(written(there(), begun), "another site");
        let later = begun + Duration::from_secs(2);
        let after = (0..1000).filter(|_| written(here(), later)).count();
        assert_eq!(after, 20);
        assert_eq!(sites.news(), [("here:7".to_owned(), 900 + 980)]);
        assert_eq!((sites.news().len(), sites.left_out), (0, 1880));
        sites.per_second = Some(2);
        let next =
            [(); 3].map(|()| sites.admit(here(), String::new, later + Duration::from_secs(1)));
        assert_eq!(next, [Some(980), Some(0), None]);
    }
}
