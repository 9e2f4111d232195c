//! Sheds load when memory runs short, before the kernel kills the process. Also measures the free
//! memory for the accounts of the logins.
//!
//! | Level | Entered at | Left below | Effect |
//! | --- | --- | --- | --- |
//! | 1 | `memory_high` | `memory_high` | new sessions are rejected; route buffers are halved |
//! | 2 | `memory_max` | `memory_high` | routes hold one message at a time; listeners read only what they do not have to buffer |

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::Pressure;
use weida_engine::adapter::pressure::PressureLevel;

use crate::allocator::{release_free_memory, release_on_parked_workers};
use crate::config::{ControlGroup, MemoryLimits, limiting_group};
use crate::monitor::GatewayState;
use crate::telemetry::process_metrics::anonymous_bytes;

/// The longest and the shortest time between two samples.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The throughput of a 10 Gbit/s network.
const BYTES_PER_MILLI: u64 = 1_250_000;
/// This part of the room below `memory_max` counts as free even above `memory_high`.
const RESERVE_DIVISOR: u64 = 16;
/// The memory that always counts as free, so that a login that holds little loses no messages.
const MIN_FREE_BYTES: u64 = 1 << 20;
/// The shortest and the longest time between two releases on the workers.
const MIN_RELEASE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RELEASE_INTERVAL: Duration = Duration::from_secs(64);
/// The time between two releases on the workers while memory is low.
const URGENT_RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// A change of the resident size that suggests the start or the end of a burst.
const BURST_BYTES: u64 = 1 << 20;

/// The times at which the workers release their pages: soon after the resident size has changed, and
/// then ever more rarely, so that an idle or steadily busy gateway is hardly disturbed.
#[derive(Debug)]
struct ReleaseSchedule {
    released_at: Instant,
    /// The resident size at that time.
    resident: u64,
    interval: Duration,
}

impl ReleaseSchedule {
    const fn new(now: Instant) -> Self {
        Self {
            released_at: now,
            resident: 0,
            interval: MIN_RELEASE_INTERVAL,
        }
    }

    /// Returns whether a release is due, and records it if so.
    fn take_due(&mut self, resident: u64, level: PressureLevel, now: Instant) -> bool {
        if level > PressureLevel::None {
            self.interval = URGENT_RELEASE_INTERVAL;
        } else if resident.abs_diff(self.resident) >= BURST_BYTES {
            self.interval = self.interval.min(MIN_RELEASE_INTERVAL);
        }
        if now < self.released_at + self.interval {
            return false;
        }
        self.released_at = now;
        self.resident = resident;
        self.interval = (self.interval * 2).min(MAX_RELEASE_INTERVAL);
        true
    }
}

/// Returns the memory that logins can still take.
fn free_bytes(used: u64, limits: MemoryLimits) -> usize {
    // Full routes must not cost the sessions that exist their messages at once.
    let reserve = limits.max.saturating_sub(used) / RESERVE_DIVISOR;
    let free = limits.high.saturating_sub(used).max(reserve);
    let free = free.max(MIN_FREE_BYTES);
    usize::try_from(free).unwrap_or(usize::MAX)
}

/// Returns the time in which a fast network can fill half of the remaining memory.
fn sample_interval(used: u64, limits: MemoryLimits) -> Duration {
    let headroom = limits.max.saturating_sub(used) / 2;
    Duration::from_millis(headroom / BYTES_PER_MILLI).clamp(MIN_INTERVAL, MAX_INTERVAL)
}

/// Returns the new pressure level, given the previous level and the bytes in use.
const fn next_level(before: PressureLevel, used: u64, limits: MemoryLimits) -> PressureLevel {
    match before {
        _ if used >= limits.max => PressureLevel::Full,
        // Hysteresis keeps the level from flapping at the maximum.
        PressureLevel::Full if used >= limits.high => PressureLevel::Full,
        _ if used >= limits.high => PressureLevel::High,
        _ => PressureLevel::None,
    }
}

/// Samples the process's memory until `stop`.
///
/// It uses its own thread, because a flood that fills the memory also delays the runtime's timers.
pub(super) async fn watch(
    limits: Arc<ArcSwap<MemoryLimits>>,
    state: Arc<GatewayState>,
    pressure: Pressure,
    stop: CancellationToken,
) {
    let (running, stopped) = sync_channel(0);
    let sampler = spawn_blocking(move || sample(&limits, &state, &pressure, &stopped));
    stop.cancelled().await;
    drop(running);
    let _: Result<(), _> = sampler.await;
}

fn sample(
    limits: &ArcSwap<MemoryLimits>,
    state: &GatewayState,
    pressure: &Pressure,
    stopped: &Receiver<()>,
) {
    let mut until_next = Duration::ZERO;
    let runtime = Handle::current();
    let mut releases = ReleaseSchedule::new(Instant::now());
    let security = state.bans().security();
    let accounts = security.accounts();
    let group = limiting_group();
    let set_route_pressure = |level| {
        for route in state.routes().iter() {
            route.set_pressure(level);
        }
    };
    while stopped.recv_timeout(until_next) == Err(RecvTimeoutError::Timeout) {
        release_free_memory();
        let Some(used) = anonymous_bytes() else {
            until_next = MAX_INTERVAL;
            continue;
        };
        let limits = **limits.load();
        until_next = sample_interval(used, limits);
        let sockets = group.as_ref().and_then(ControlGroup::socket_bytes);
        let sockets = sockets.unwrap_or(0);
        let high = usize::try_from(limits.high).unwrap_or(usize::MAX);
        let reserved = sockets.max(security.sockets().excess(high) as u64);
        accounts.set_free_memory(free_bytes(used + reserved, limits));
        let before = pressure.level();
        // Sockets are not emptied at the highest level, so they alone must not prolong it.
        let with_sockets = next_level(PressureLevel::None, used + sockets, limits);
        let level = next_level(before, used, limits).max(with_sockets);
        if level != before {
            pressure.set(level);
            log_level(level, used + sockets, limits);
        }
        // Set again at every check, because a reload may have added routes.
        if level.max(before) > PressureLevel::None {
            set_route_pressure(level);
        }
        if releases.take_due(used, level, Instant::now()) {
            release_on_parked_workers(&runtime);
        }
    }
    // Lift the pressure, so that buffered messages can be delivered during the drain.
    pressure.set(PressureLevel::None);
    set_route_pressure(PressureLevel::None);
}

fn log_level(level: PressureLevel, used: u64, limits: MemoryLimits) {
    match level {
        PressureLevel::None => info!(code = "MEM001", used, "memory pressure cleared"),
        PressureLevel::High | PressureLevel::Full => warn!(
            code = "MEM001",
            used,
            high = limits.high,
            max = limits.max,
            level = level as u8,
            "memory is low"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_follow_a_change_and_then_become_rare() {
        let mut now = Instant::now();
        let mut schedule = ReleaseSchedule::new(now);
        // Returns the seconds at which a release is due.
        let mut run = |seconds: u64, mib: u64, level| {
            let mut due = Vec::new();
            for second in 1..=seconds {
                now += Duration::from_secs(1);
                if schedule.take_due(mib << 20, level, now) {
                    due.push(second);
                }
            }
            due
        };
        let steady = run(200, 10, PressureLevel::None);
        assert_eq!(steady, [1, 3, 7, 15, 31, 63, 127, 191]);
        assert_eq!(run(10, 70, PressureLevel::None), [1, 3, 7]);
        assert_eq!(run(10, 40, PressureLevel::None), [1, 3, 7]);
        assert_eq!(run(3, 40, PressureLevel::High), [1, 2, 3]);
    }

    #[test]
    fn level_rises_at_each_limit_and_falls_below_the_lower_one() {
        let limits = MemoryLimits { high: 75, max: 90 };
        let steps = [
            (10, PressureLevel::None),
            (75, PressureLevel::High),
            (89, PressureLevel::High),
            (90, PressureLevel::Full),
            (80, PressureLevel::Full),
            (74, PressureLevel::None),
            (95, PressureLevel::Full),
            (75, PressureLevel::Full),
            (0, PressureLevel::None),
        ];
        let mut level = PressureLevel::None;
        for (used, expected) in steps {
            level = next_level(level, used, limits);
            assert_eq!(level, expected, "{used}");
        }
        assert!(anonymous_bytes().is_some_and(|bytes| bytes > 1 << 20));
        const GIB: u64 = 1 << 30;
        let large = MemoryLimits {
            high: 12 * GIB,
            max: 16 * GIB,
        };
        assert_eq!(sample_interval(GIB, large), MAX_INTERVAL);
        assert_eq!(sample_interval(16 * GIB, large), MIN_INTERVAL);
        assert_eq!(
            sample_interval(16 * GIB - 250_000_000, large),
            Duration::from_millis(100)
        );
    }
}
