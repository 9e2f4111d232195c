//! Logs that a route filters messages which have passed it before.
//!
//! Such a message may be a loop, or one that an application has published again under its name.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::info;
use weida_engine::RouteId;

use crate::config::RouteConfig;

/// The shortest time between two lines of a route. In a ring of routes, every message returns.
const LOG_INTERVAL: Duration = Duration::from_mins(10);

/// The rate-limited log line of one route.
#[derive(Debug)]
pub(super) struct SecondPassLog {
    /// Where the route's source reads the loop marks.
    header: &'static str,
    logged_at: Mutex<Option<Instant>>,
}

impl SecondPassLog {
    pub(super) fn new(config: &RouteConfig) -> Self {
        Self {
            header: config.source.texts.loop_header,
            logged_at: Mutex::default(),
        }
    }

    pub(super) fn record(&self, route: &RouteId, now: Instant) {
        if self.take_turn(now) {
            info!(
                code = "RTE026", %route, header = self.header,
                "filtered a message that has already passed this route; if an application \
                 publishes it again on purpose, it must remove the header"
            );
        }
    }

    fn take_turn(&self, now: Instant) -> bool {
        let mut logged_at = self.logged_at.lock();
        let is_due = logged_at.is_none_or(|at| at + LOG_INTERVAL <= now);
        if is_due {
            *logged_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_repeated_only_after_the_interval() {
        let log = SecondPassLog {
            header: "weida-via",
            logged_at: Mutex::default(),
        };
        let start = Instant::now();
        let turns = [0, 9, 10, 19].map(|minute| log.take_turn(start + Duration::from_mins(minute)));
        assert_eq!(turns, [true, false, true, false]);
    }
}
