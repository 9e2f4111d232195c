//! The counters behind `admin_requests_total`. Label values never come from a client.

use weida_engine::metrics::{ADMIN_REQUESTS, Counter, MetricsScope};

/// The values of the label `handler`. The last one is used for all other paths.
const HANDLERS: [&str; 26] = [
    "livez",
    "readyz",
    "availablez",
    "metrics",
    "status",
    "sessions",
    "bans",
    "config",
    "reload",
    "drain",
    "listeners",
    "brokers",
    "routes",
    "deadletters",
    "spools",
    "queues",
    "peers",
    "refusals",
    "topology",
    "history",
    "dashboard",
    "events",
    "audit",
    "loglevel",
    "identity",
    "unknown",
];
/// The values of the label `code`. The last one is used for all other codes.
const CODES: [&str; 11] = [
    "200", "202", "400", "401", "403", "404", "405", "409", "429", "503", "other",
];

type ByCode = [Counter; CODES.len()];

/// The requests to the admin API, by handler and status code.
#[derive(Debug)]
pub struct RequestMetrics {
    handled: [ByCode; HANDLERS.len()],
}

impl RequestMetrics {
    pub(super) fn new(metrics: &MetricsScope) -> Self {
        let counters = |handler: &str| {
            let scope = metrics.with_label("handler", handler);
            CODES.map(|code| scope.with_label("code", code).counter(&ADMIN_REQUESTS))
        };
        Self {
            handled: HANDLERS.map(counters),
        }
    }

    /// Counts a response. `handler` is the first segment of the path after `/api/v1/`.
    pub fn count(&self, handler: &str, status: u16) {
        self.handled[index(&HANDLERS, handler)][index(&CODES, &status.to_string())].inc();
    }
}

/// Returns the index of `value` in `values`, or the last index if it is not found.
fn index(values: &[&str], value: &str) -> usize {
    let position = values.iter().position(|known| *known == value);
    position.unwrap_or(values.len() - 1)
}
