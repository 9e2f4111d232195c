//! Sheds load when memory runs short, before the kernel kills the process.
//!
//! | Level | From | Until below | Effect |
//! | --- | --- | --- | --- |
//! | 1 | `memory_high` | `memory_high` | new sessions are refused; routes hold half as much |
//! | 2 | `memory_max` | `memory_high` | routes admit nothing; listeners read only what they need not store |

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::Pressure;
use weida_bridge::pressure::Level;

use crate::config::MemoryLimits;
use crate::telemetry::process_metrics::resident_bytes;
use crate::topology::state::State;

/// The longest and the shortest time between two samples.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The throughput of a 10 Gbit/s network.
const BYTES_PER_MILLI: u64 = 1_250_000;

/// Returns the time in which a fast network can fill half of the remaining memory.
fn pause(used: u64, limits: MemoryLimits) -> Duration {
    let left = limits.max.saturating_sub(used) / 2;
    Duration::from_millis(left / BYTES_PER_MILLI).clamp(MIN_INTERVAL, MAX_INTERVAL)
}

/// Returns the level that follows `before` with `used` bytes in use.
const fn next(before: Level, used: u64, limits: MemoryLimits) -> Level {
    match before {
        _ if used >= limits.max => Level::Full,
        // Hysteresis keeps the level from flapping at the maximum.
        Level::Full if used >= limits.high => Level::Full,
        _ if used >= limits.high => Level::High,
        _ => Level::None,
    }
}

/// Samples the process's memory until `stop`.
///
/// It uses its own thread, because a flood that fills the memory also delays the runtime's timers.
pub(super) async fn watch(
    limits: Arc<ArcSwap<MemoryLimits>>,
    state: Arc<State>,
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
    state: &State,
    pressure: &Pressure,
    stopped: &Receiver<()>,
) {
    let mut until_next = Duration::ZERO;
    let set_routes = |level| {
        state
            .routes()
            .iter()
            .for_each(|route| route.set_pressure(level))
    };
    while stopped.recv_timeout(until_next) == Err(RecvTimeoutError::Timeout) {
        let Some(used) = resident_bytes() else {
            until_next = MAX_INTERVAL;
            continue;
        };
        let limits = **limits.load();
        until_next = pause(used, limits);
        let before = pressure.level();
        let level = next(before, used, limits);
        if level != before {
            pressure.set(level);
            log_level(level, used, limits);
        }
        // Set again at every check, because a reload may have added routes.
        if level.max(before) > Level::None {
            set_routes(level);
        }
    }
    // Whatever waits in routes goes out during the drain.
    pressure.set(Level::None);
    set_routes(Level::None);
}

fn log_level(level: Level, used: u64, limits: MemoryLimits) {
    match level {
        Level::None => info!(code = "MEM001", used, "memory pressure cleared"),
        Level::High | Level::Full => warn!(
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
    fn level_rises_at_each_limit_and_falls_below_the_lower_one() {
        let limits = MemoryLimits { high: 75, max: 90 };
        let walk = [
            (10, Level::None),
            (75, Level::High),
            (89, Level::High),
            (90, Level::Full),
            (80, Level::Full),
            (74, Level::None),
            (95, Level::Full),
            (75, Level::Full),
            (0, Level::None),
        ];
        let mut level = Level::None;
        for (used, expected) in walk {
            level = next(level, used, limits);
            assert_eq!(level, expected, "{used}");
        }
        assert!(resident_bytes().is_some_and(|bytes| bytes > 1 << 20));
        const GIB: u64 = 1 << 30;
        let roomy = MemoryLimits {
            high: 12 * GIB,
            max: 16 * GIB,
        };
        assert_eq!(pause(GIB, roomy), MAX_INTERVAL);
        assert_eq!(pause(16 * GIB, roomy), MIN_INTERVAL);
        assert_eq!(
            pause(16 * GIB - 250_000_000, roomy),
            Duration::from_millis(100)
        );
    }
}
