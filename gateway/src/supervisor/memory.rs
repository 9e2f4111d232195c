//! Never wait for the system to end the process: what to save when memory runs short (`gateway.md` 9).
//!
//! | Level | From | Until below | What |
//! | --- | --- | --- | --- |
//! | 1 | `memory_high` | `memory_high` | new sessions are refused; routes hold half as much |
//! | 2 | `memory_max` | `memory_high` | routes take nothing, clients are read only as far as nothing has to be kept |

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::Fabric as _;
use weida_bridge::pressure::Level;

use crate::config::valid::MemoryLimits;
use crate::fabric::GatewayFabric;
use crate::state::resident_bytes;

/// How often it is looked at the least, and at the most.
const LOOK: Duration = Duration::from_millis(500);
const SOON: Duration = Duration::from_millis(10);
/// What comes in over ten gigabits a second.
const BYTES_EACH_MILLI: u64 = 1_250_000;

/// When to look again: before a fast network can fill half of what is left.
fn pause(used: u64, limits: MemoryLimits) -> Duration {
    let left = limits.max.saturating_sub(used) / 2;
    Duration::from_millis(left / BYTES_EACH_MILLI).clamp(SOON, LOOK)
}

/// The level that follows, with so many bytes in use.
const fn next(before: Level, used: u64, limits: MemoryLimits) -> Level {
    match before {
        _ if used >= limits.max => Level::Full,
        // What was given back may be needed again at once: it goes on when there is air.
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
    fabric: Arc<GatewayFabric>,
    stop: CancellationToken,
) {
    let (running, stopped) = sync_channel(0);
    let sampler = spawn_blocking(move || sample(&limits, &fabric, &stopped));
    stop.cancelled().await;
    drop(running);
    let _: Result<(), _> = sampler.await;
}

fn sample(limits: &ArcSwap<MemoryLimits>, fabric: &GatewayFabric, stopped: &Receiver<()>) {
    let pressure = fabric.pressure();
    let mut until_next = Duration::ZERO;
    let set_routes = |level| {
        fabric
            .routes()
            .iter()
            .for_each(|route| route.set_pressure(level))
    };
    while stopped.recv_timeout(until_next) == Err(RecvTimeoutError::Timeout) {
        let Some(used) = resident_bytes() else {
            until_next = LOOK;
            continue;
        };
        let limits = **limits.load();
        until_next = pause(used, limits);
        let before = pressure.level();
        let level = next(before, used, limits);
        if level != before {
            pressure.set(level);
            tell(level, used, limits);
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

fn tell(level: Level, used: u64, limits: MemoryLimits) {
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

    /// Up at each bound, and down only when there is air again.
    #[test]
    fn gateway_9_levels_of_memory() {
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
        assert_eq!(pause(GIB, roomy), LOOK, "an idle process has its rest");
        assert_eq!(pause(16 * GIB, roomy), SOON);
        assert_eq!(
            pause(16 * GIB - 250_000_000, roomy),
            Duration::from_millis(100)
        );
    }
}
