//! Divides the memory for messages among the routes.
//!
//! A route holds messages in several *pools*: its buffer, what its source reads ahead, the
//! writes to its spool, and the values or totals of `report`. If the pools of all routes do not fit
//! into the budget, the largest ones are lowered to a common limit. No pool borrows from another, so a
//! stalled route cannot take the memory of the others.

use weida_engine::adapter::ReadAhead;
use weida_engine::config::MIB;
use weida_engine::engine::{ReportSettings, RouteSettings};
use weida_expr::Pipeline;

use super::RouteConfig;
use super::graph::{Edge, Graph};
use super::resolve::{MAX_FLEXIBLE_MESSAGE_BYTES, Resolved};

/// The memory of an idle gateway.
const IDLE_BYTES: u64 = 16 * MIB;
/// The routes get half of the remaining memory. The other half is for encoded copies, sessions, the
/// store and the allocator.
const BUDGET_DIVISOR: u64 = 2;
/// A source that cannot stop reading takes no message above a fifth of the budget. Its dead letter
/// is copied twice on the way to the store, and the next such message can arrive meanwhile.
const UNPACED_READ_DIVISOR: u64 = 5;
/// The same limit if memory is ample. Two such messages take what one may at other sources.
const MAX_UNPACED_READ_BYTES: usize = RouteSettings::MAX_READ_BYTES / 2;
/// Such a message takes at most half of the dead-letter queue, so that it does not evict all others.
const DEAD_LETTER_DIVISOR: u64 = 2;
/// The budget under a limit that leaves almost nothing, so that the routes still work.
const MIN_BUDGET: u64 = 4 * MIB;
/// The smallest pool, which still holds a batch of small messages.
const MIN_POOL_BYTES: usize = 64 << 10;
/// The smallest pool for `report`, which still holds the topics of a small site.
const MIN_REPORT_BYTES: usize = 1 << 20;
/// The memory for an ordering key that waits on disk.
const WAITING_KEY_BYTES: u64 = 1024;
/// The waiting keys of a route may take half as much as the budget, from the other half of the memory.
const WAITING_KEYS_DIVISOR: u64 = 2;
/// The fewest keys that may wait.
const MIN_WAITING_KEYS: usize = 10_000;
const UNLIMITED: usize = 1 << (usize::BITS - 1);

/// The limits of a route's pools.
#[derive(Debug, Clone, Copy)]
struct Pools {
    buffer: usize,
    window: usize,
    largest_read: usize,
    report: usize,
}

impl Pools {
    /// Returns the pools of `route`, each lowered to `limit` bytes.
    fn new(route: &Resolved, limit: usize) -> Self {
        let source = &route.draft.source;
        let buffer = if route.draft.options.buffer.bytes.is_some() {
            route.settings.buffer_bytes
        } else {
            route.settings.buffer_bytes.min(limit)
        };
        let message = route.route.max_message_bytes;
        let oversized = RouteSettings::MAX_READ_BYTES;
        // A low size limit does not make the broker's messages small.
        let messages = |count: usize| count.saturating_mul(message).max(oversized);
        let (window, largest_read) = match source.read_ahead {
            ReadAhead::Bytes => (source.origin.buffer.1, 0),
            ReadAhead::BytesWithinShare => {
                let letter = usize::try_from(
                    route.draft.dead_letter_bounds().max_bytes / DEAD_LETTER_DIVISOR,
                );
                let letter = letter.unwrap_or(usize::MAX);
                (source.origin.buffer.1, oversized.min(letter))
            }
            ReadAhead::BytesOfAnySize => (source.origin.buffer.1, oversized),
            ReadAhead::Messages(count) => (messages(count), oversized),
            ReadAhead::MaxInFlight => (messages(route.settings.max_in_flight), oversized),
        };
        let report = route.draft.options.report.as_ref();
        let report = report.map_or(0, |report| report.max_bytes());
        Self {
            buffer,
            report: report.min(limit.max(MIN_REPORT_BYTES)),
            window: window.min(limit),
            largest_read: largest_read.min(limit).max(message),
        }
    }

    /// Returns the size of each pool of a route besides the window.
    fn route_sizes(self, settings: &RouteSettings) -> Vec<usize> {
        let mut sizes = vec![self.buffer, settings.spool.write_bytes(self.buffer)];
        let report = settings.report;
        if report.is_some_and(|report| !report.interval.is_zero()) {
            sizes.push(self.buffer);
        }
        if self.report > 0 {
            sizes.push(self.report);
        }
        sizes
    }

    /// Returns the size of each pool that a route uses.
    fn sizes(self, settings: &RouteSettings) -> Vec<usize> {
        let mut sizes = self.route_sizes(settings);
        sizes.push(self.window.max(self.largest_read));
        sizes
    }
}

/// The limits with which the pools of all routes fit into the memory.
pub(super) struct Budget {
    pool_bytes: usize,
    unpaced_read_bytes: usize,
    waiting_keys: usize,
}

impl Budget {
    /// Divides what a process with this `memory_high` can hold among `routes`.
    pub(super) fn new(routes: &[Resolved], memory_high: Option<u64>) -> Self {
        let budget = memory_high.map_or(u64::MAX, |high| {
            MIN_BUDGET.max(high.saturating_sub(IDLE_BYTES) / BUDGET_DIVISOR)
        });
        let total = |limit: usize| {
            let sizes = routes
                .iter()
                .flat_map(|route| Pools::new(route, limit).sizes(&route.settings));
            // A pool that cannot be lowered must not starve the others. `check` warns of it.
            sizes
                .map(|size| size.min(limit) as u64)
                .fold(0, u64::saturating_add)
        };
        // With a power of two, most reloads leave the limit, and so the other routes, unchanged.
        let mut limit = UNLIMITED;
        while limit > MIN_POOL_BYTES && total(limit) > budget {
            limit /= 2;
        }
        let unpaced_read = usize::try_from(budget / UNPACED_READ_DIVISOR).unwrap_or(usize::MAX);
        let waiting_keys = usize::try_from(budget / WAITING_KEYS_DIVISOR / WAITING_KEY_BYTES);
        let waiting_keys = waiting_keys.unwrap_or(usize::MAX);
        Self {
            pool_bytes: limit,
            unpaced_read_bytes: unpaced_read.min(MAX_UNPACED_READ_BYTES),
            waiting_keys: waiting_keys.clamp(MIN_WAITING_KEYS, RouteSettings::MAX_WAITING_KEYS),
        }
    }

    /// Returns the memory for the values or totals of the `report` of `route`.
    pub(super) fn report_bytes(&self, route: &Resolved) -> usize {
        Pools::new(route, self.pool_bytes).report
    }

    /// Lets a route without a `max_message_bytes` pass what its source reads anyway. Its windows stay
    /// sized for the general limit.
    pub(super) fn raise_size_limit(&self, route: &mut Resolved) {
        if route.has_flexible_size_limit {
            let readable = self.pool_bytes.min(self.unpaced_read_bytes);
            let limit = &mut route.route.max_message_bytes;
            *limit = readable.min(MAX_FLEXIBLE_MESSAGE_BYTES).max(*limit);
        }
    }

    /// Returns the settings of `route` within its share.
    pub(super) fn settings(&self, route: &Resolved, graph: &Graph<'_, Resolved>) -> RouteSettings {
        let mut pools = Pools::new(route, self.pool_bytes);
        if route.draft.source.read_ahead == ReadAhead::BytesWithinShare {
            let largest = pools.largest_read.min(self.unpaced_read_bytes);
            pools.largest_read = largest.max(route.route.max_message_bytes);
        }
        // Each open call can bring a reply, which waits in the window of the route that carries it.
        let carriers = graph.readers(route, Edge::Replies);
        let carriers = carriers.filter(|carrier| carrier.draft.carries_replies());
        let windows = carriers.map(|carrier| self.settings(carrier, graph).window_messages());
        RouteSettings {
            buffer_bytes: pools.buffer,
            window_bytes: pools.window,
            max_read_bytes: pools.largest_read,
            max_waiting_keys: self.waiting_keys,
            report: route.settings.report.map(|report| ReportSettings {
                max_bytes: pools.report / value_tables(route.pipeline.as_deref()),
                ..report
            }),
            max_in_flight: windows.fold(route.settings.max_in_flight, usize::min),
            ..route.settings.clone()
        }
    }
}

/// Returns the most payload bytes that `routes` hold in memory, except for what their sources
/// [read whole](weida_engine::adapter::SourceTexts::reads_whole).
pub(crate) fn max_bytes(routes: &[RouteConfig]) -> u64 {
    routes.iter().map(own_bytes).fold(0, u64::saturating_add)
}

/// Returns how many tables share the pool of `report`: that of the engine, and that of `last`.
fn value_tables(pipeline: Option<&Pipeline>) -> usize {
    match pipeline.and_then(Pipeline::reads_last) {
        Some(_) => 2,
        None => 1,
    }
}

/// Returns the most payload bytes in the pools of a route.
fn own_bytes(route: &RouteConfig) -> u64 {
    let tables = value_tables(route.pipeline.as_deref());
    let values = (route.settings.report).map(|report| report.max_bytes * tables);
    let totals = route.summary.as_ref().map(|summary| summary.max_bytes);
    let pools = Pools {
        report: values.or(totals).unwrap_or(0),
        buffer: route.settings.buffer_bytes,
        window: route.settings.window_bytes,
        largest_read: route.settings.max_read_bytes,
    };
    // Each pool can exceed its size by one message.
    let message = route.route.max_message_bytes as u64;
    let read_ahead = (pools.window as u64).saturating_add(pools.largest_read as u64);
    pools
        .route_sizes(&route.settings)
        .into_iter()
        .map(|size| (size as u64).saturating_add(message))
        .fold(read_ahead, u64::saturating_add)
}
