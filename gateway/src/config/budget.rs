//! Divides the memory for messages among the routes.
//!
//! A route holds messages in several *pools*: its buffer, what its source reads ahead, and the
//! writes to its spool. If the pools of all routes do not fit into the budget, the largest ones
//! are lowered to a common limit. No pool borrows from another, so a stalled route cannot take the
//! memory of the others.
//!
//! A message above both its route's size limit and its pool is read only to be dead-lettered. All
//! routes share one [slot](weida_engine::engine::OversizeSlot) for such messages.

use std::sync::Arc;

use weida_engine::adapter::ReadAhead;
use weida_engine::config::MIB;
use weida_engine::engine::RouteSettings;

use super::RouteConfig;

/// The memory of an idle gateway.
const IDLE_BYTES: u64 = 16 * MIB;
const MIN_BUDGET: u64 = 4 * MIB;
const MIN_POOL_BYTES: usize = 64 << 10;
const UNLIMITED: usize = 1 << (usize::BITS - 1);

/// The limits of a route's pools.
#[derive(Debug, Clone, Copy)]
struct Pools {
    buffer: usize,
    window: usize,
    largest_read: usize,
}

impl Pools {
    /// Returns the pools of `route`, each lowered to `limit` bytes.
    fn new(route: &RouteConfig, limit: usize) -> Self {
        let buffer = if route.options.buffer.bytes.is_some() {
            route.buffer.1
        } else {
            route.buffer.1.min(limit)
        };
        let message = route.route.max_message_bytes;
        let oversized = RouteSettings::MAX_READ_BYTES;
        // A low size limit does not make the broker's messages small.
        let messages = |count: usize| count.saturating_mul(message).max(oversized);
        let (window, largest_read) = match route.source.read_ahead {
            ReadAhead::Bytes => (route.source.buffer.1, 0),
            ReadAhead::BytesWithinShare => {
                // One dead letter must not evict all others.
                let letter = usize::try_from(route.dead_letter_bounds.max_bytes / 2);
                let letter = letter.unwrap_or(usize::MAX);
                (route.source.buffer.1, oversized.min(letter))
            }
            ReadAhead::BytesOfAnySize => (route.source.buffer.1, oversized),
            ReadAhead::Messages(count) => (messages(count), oversized),
            ReadAhead::MaxInFlight => (messages(route.max_in_flight), oversized),
        };
        Self {
            buffer,
            window: window.min(limit),
            largest_read: largest_read.min(limit).max(message),
        }
    }

    /// Returns the size of each pool of `route` besides the window.
    fn route_sizes(self, route: &RouteConfig) -> Vec<usize> {
        let mut sizes = vec![self.buffer];
        if !route.route.is_request {
            sizes.push(RouteSettings::spool_write_bytes(
                self.buffer,
                route.overflow,
            ));
        }
        let report = route.options.report.as_ref();
        if report.is_some_and(|report| report.min_interval.is_some()) {
            sizes.push(self.buffer);
        }
        sizes
    }

    /// Returns the size of each pool that `route` uses.
    fn sizes(self, route: &RouteConfig) -> Vec<usize> {
        let mut sizes = self.route_sizes(route);
        sizes.push(self.window.max(self.largest_read));
        sizes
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
    // The slot is rarely in use, so it borrows from the other half. Its message is copied twice on
    // the way to the store. In 128 MiB, it holds 16 MiB, a common limit of brokers.
    let slot = usize::try_from(budget / 5 * 2).unwrap_or(usize::MAX);
    // A source that waits for the slot may already hold `max_message_bytes`, even if its pool is
    // smaller. With many routes, that leaves less for the slot's message and its two copies.
    let excess = routes
        .iter()
        .filter(|route| route.source.read_ahead == ReadAhead::BytesOfAnySize)
        .map(|route| route.route.max_message_bytes.saturating_sub(limit))
        .fold(0, usize::saturating_add);
    let slot = slot.saturating_sub(excess / 3);
    let slot = slot.min(RouteSettings::MAX_READ_BYTES);
    for route in routes {
        let pools = Pools::new(route, limit);
        Arc::make_mut(&mut route.spec).buffer.1 = pools.buffer;
        route.window_bytes = pools.window;
        route.max_read_bytes = pools.largest_read;
        if route.source.read_ahead == ReadAhead::BytesWithinShare {
            // A second such message can arrive while the first is copied to the store.
            let largest = pools.largest_read.min(slot / 2);
            route.max_read_bytes = largest.max(route.route.max_message_bytes);
        }
        route.max_oversize_bytes = match route.source.read_ahead {
            ReadAhead::BytesOfAnySize | ReadAhead::Messages(_) => slot.max(pools.largest_read),
            ReadAhead::Bytes | ReadAhead::BytesWithinShare | ReadAhead::MaxInFlight => {
                route.max_read_bytes
            }
        };
    }
}

/// Returns the most payload bytes that `routes` hold in memory, except for what their sources
/// [read whole](weida_engine::adapter::SourceCaps::reads_whole).
pub(super) fn max_bytes(routes: &[RouteConfig]) -> u64 {
    let slot = routes
        .iter()
        .filter(|route| route.max_oversize_bytes > route.max_read_bytes)
        .map(|route| route.max_oversize_bytes as u64)
        .max()
        .unwrap_or(0);
    routes.iter().map(own_bytes).fold(slot, u64::saturating_add)
}

/// Returns the most payload bytes in the pools of a route.
fn own_bytes(route: &RouteConfig) -> u64 {
    let pools = Pools {
        buffer: route.buffer.1,
        window: route.window_bytes,
        largest_read: route.max_read_bytes,
    };
    // Each pool can exceed its size by one message.
    let message = route.route.max_message_bytes as u64;
    let read_ahead = (pools.window as u64).saturating_add(pools.largest_read as u64);
    pools
        .route_sizes(route)
        .into_iter()
        .map(|size| (size as u64).saturating_add(message))
        .fold(read_ahead, u64::saturating_add)
}
