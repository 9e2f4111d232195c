//! Divides the memory for messages among the routes.
//!
//! A route holds messages in several *pools*: its buffer, what its source reads ahead, and the reads
//! and writes of its spool. If the pools of all routes do not fit into the budget, the largest ones
//! are lowered to a common limit. No pool borrows from another, so a stalled route cannot take the
//! memory of the others.

use std::sync::Arc;

use weida_engine::adapter::ReadAhead;
use weida_engine::config::MIB;
use weida_engine::engine::{Overflow, RouteSettings};

use super::RouteConfig;

/// The memory of an idle gateway.
const IDLE_BYTES: u64 = 16 * MIB;
const MIN_BUDGET: u64 = 4 * MIB;
const MIN_POOL_BYTES: usize = 64 << 10;
const UNLIMITED: usize = 1 << (usize::BITS - 1);

/// The limits of a route's pools.
#[derive(Debug, Clone, Copy)]
struct Pools {
    buffer_bytes: usize,
    window_bytes: usize,
    max_prefetch: u16,
}

impl Pools {
    /// Returns the pools of `route`, each lowered to `limit` bytes.
    fn new(route: &RouteConfig, limit: usize) -> Self {
        let buffer_bytes = if route.options.buffer.bytes.is_some() {
            route.buffer.1
        } else {
            route.buffer.1.min(limit)
        };
        let wanted = prefetch(route)
            .unwrap_or(0)
            .max(RouteSettings::SPOOL_READ_ROWS);
        let fitting = limit / route.route.max_message_bytes.max(1);
        Self {
            buffer_bytes,
            window_bytes: route.source.buffer.1.min(limit),
            max_prefetch: u16::try_from(fitting.clamp(1, wanted)).unwrap_or(u16::MAX),
        }
    }

    /// Returns the size of each pool that `route` uses.
    fn sizes(self, route: &RouteConfig) -> Vec<usize> {
        let unknown_messages = |count: usize| {
            let count = count.min(self.max_prefetch.into());
            count.saturating_mul(route.route.max_message_bytes)
        };
        let read_ahead = prefetch(route).map_or(self.window_bytes, unknown_messages);
        let mut sizes = vec![self.buffer_bytes, read_ahead];
        if route.overflow == Overflow::Spill {
            sizes.push(self.buffer_bytes);
            sizes.push(unknown_messages(RouteSettings::SPOOL_READ_ROWS));
        }
        let report = route.options.report.as_ref();
        if report.is_some_and(|report| report.min_interval.is_some()) {
            sizes.push(self.buffer_bytes);
        }
        sizes
    }
}

/// Returns how many messages the route's source would request without knowing their sizes.
fn prefetch(route: &RouteConfig) -> Option<usize> {
    match route.source.read_ahead {
        ReadAhead::Bytes => None,
        ReadAhead::Messages(count) => Some(count),
        ReadAhead::MaxInFlight => Some(route.max_in_flight),
    }
}

/// Lowers the pools of `routes` to what a process with this `memory_high` can hold.
pub(super) fn apply(routes: &mut [RouteConfig], memory_high: Option<u64>) {
    // The other half is for encoded copies, sessions, the store and the allocator.
    let budget = memory_high.map_or(u64::MAX, |high| {
        MIN_BUDGET.max(high.saturating_sub(IDLE_BYTES) / 2)
    });
    let total = |limit: usize| {
        let sizes = routes
            .iter()
            .flat_map(|route| Pools::new(route, limit).sizes(route));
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
    for route in routes {
        let pools = Pools::new(route, limit);
        Arc::make_mut(&mut route.spec).buffer.1 = pools.buffer_bytes;
        route.window_bytes = pools.window_bytes;
        route.max_prefetch = pools.max_prefetch;
    }
}

/// Returns the most payload bytes that a route holds in memory.
pub(super) fn max_bytes(route: &RouteConfig) -> u64 {
    let pools = Pools {
        buffer_bytes: route.buffer.1,
        window_bytes: route.window_bytes,
        max_prefetch: route.max_prefetch,
    };
    // An empty pool takes a message of any size.
    let at_least_one = |size: usize| size.max(route.route.max_message_bytes) as u64;
    pools
        .sizes(route)
        .into_iter()
        .map(at_least_one)
        .fold(0, u64::saturating_add)
}
