//! Prints the periodic status line of `bridge`: message counts, rate and the current problem.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::cli::draft::ConfigDraft;
use crate::cli::terminal;
use crate::monitor::GatewayState;
use crate::route::RouteHandle;

/// The time between two lines on a terminal, and before the first line anywhere.
const TERMINAL_PERIOD: Duration = Duration::from_secs(1);
/// The time between two lines in a pipe or a file.
const LOG_PERIOD: Duration = Duration::from_secs(3);
const CLEAR_LINE: &str = "\r\x1b[K";

/// Prints the counters of the bridge's route at intervals.
pub(super) struct Progress<'a> {
    state: &'a GatewayState,
    draft: &'a ConfigDraft,
    route: Option<Arc<RouteHandle>>,
    is_terminal: bool,
    interval: Interval,
    /// The time and the number of delivered messages at the previous line.
    previous: (Instant, u64),
    /// The problem that the previous line reported, if any.
    problem: Option<String>,
}

impl<'a> Progress<'a> {
    pub(super) fn new(state: &'a GatewayState, draft: &'a ConfigDraft) -> Self {
        let is_terminal = std::io::stdout().is_terminal();
        let now = Instant::now();
        let period = if is_terminal {
            TERMINAL_PERIOD
        } else {
            LOG_PERIOD
        };
        let mut interval = interval_at(now + TERMINAL_PERIOD, period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            state,
            draft,
            route: state.routes().first().cloned(),
            is_terminal,
            interval,
            previous: (now, 0),
            problem: None,
        }
    }

    /// Waits for the next line and prints it. Cancel safe.
    pub(super) async fn tick(&mut self) {
        self.interval.tick().await;
        let counts = self.counts(true);
        let problem = self.problem();
        let suffix = problem.as_ref().map(|problem| format!("; {problem}"));
        let line = counts + &suffix.unwrap_or_default();
        if !self.is_terminal {
            terminal::out(line);
            return;
        }
        // The line may be too long for the terminal, so a new problem also gets a line of its own.
        if problem != self.problem
            && let Some(problem) = &problem
        {
            terminal::out(format!("{CLEAR_LINE}{problem}"));
        }
        self.problem = problem;
        // Line wrapping is off, and the cursor returns so that a log line replaces this one.
        terminal::out_bytes(format!("{CLEAR_LINE}\x1b[?7l{line}\x1b[?7h\r").as_bytes());
    }

    /// Prints the final counts.
    pub(super) fn finish(mut self) {
        let clear = if self.is_terminal { CLEAR_LINE } else { "" };
        terminal::out(format!("{clear}stopped: {}", self.counts(false)));
    }

    fn counts(&mut self, with_rate: bool) -> String {
        let Some(route) = &self.route else {
            return String::new();
        };
        let counters = route.engine().counters();
        let now = Instant::now();
        let (since, before) = std::mem::replace(&mut self.previous, (now, counters.delivered));
        let mut line = format!(
            "received {}, delivered {}",
            counters.received, counters.delivered
        );
        if with_rate {
            let rate =
                counters.delivered.saturating_sub(before) as f64 / (now - since).as_secs_f64();
            line += &format!(" ({rate:.*}/s)", usize::from(rate < 10.0));
        }
        let queued = counters.queued + counters.in_flight;
        let dropped = counters.dropped.total();
        line += &format!(", queued {queued}, dropped {dropped}");
        let optional_counts = [
            ("dead-lettered", counters.dead_lettered.total()),
            ("returned to the source", counters.requeued),
            ("expired", counters.expired),
            ("filtered", counters.filtered),
        ];
        for (name, count) in optional_counts.into_iter().filter(|(_, count)| *count > 0) {
            line += &format!(", {name} {count}");
        }
        line
    }

    /// Returns the reason why messages are not flowing: a broker's connection error, or else the
    /// route's state.
    fn problem(&self) -> Option<String> {
        if self.state.is_draining() {
            return Some("draining; press Ctrl-C again to stop at once".to_owned());
        }
        let brokers = self.state.brokers();
        let mut problems = brokers.iter().filter_map(|broker| {
            let url = &self.draft.broker(&broker.name)?.url;
            Some(format!("{url}: {}", broker.reason.as_ref()?))
        });
        let problem = problems.next().or_else(|| {
            let (_, reason) = self.route.as_ref()?.state(Instant::now());
            Some(reason?.to_string())
        })?;
        // The text may come from a broker.
        Some(problem.replace(char::is_control, " "))
    }
}
