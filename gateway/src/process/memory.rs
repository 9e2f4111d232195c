//! Sheds load when memory runs short, before the kernel kills the process. Also measures the free
//! memory for the accounts of the logins.
//!
//! | Level | Entered at | Left below | Effect |
//! | --- | --- | --- | --- |
//! | 1 | `memory_high` | `memory_high` | new sessions are rejected; route buffers are halved |
//! | 2 | `memory_max` | `memory_high` | routes hold one message at a time; listeners read only what they do not have to buffer |

use std::hint::black_box;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::Pressure;
use weida_engine::adapter::pressure::PressureLevel;

use crate::config::MemoryLimits;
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
/// The kept bytes that stop counting as free for each byte by which the process grows.
const GROWTH_WEIGHT: u64 = 4;
/// A size that no address space has room for.
const IMPOSSIBLE_BYTES: usize = usize::MAX / 4;

/// Makes the allocator return its free pages to the kernel.
///
/// mimalloc keeps them for a second, or indefinitely if the gateway is idle. With large messages,
/// a second of free pages can fill a small container. `mi_collect` needs `unsafe`, but mimalloc
/// does the same before it lets an allocation fail.
fn release_free_memory() {
    let mut block = Vec::<u8>::new();
    let _: Result<(), _> = block.try_reserve_exact(IMPOSSIBLE_BYTES);
    black_box(block);
}

/// An estimate of the memory that clients have freed and the allocator has kept.
///
/// The allocator returns only whole pages, and an idle thread keeps its own. The rest is resident,
/// but the next client can use it.
#[derive(Debug, Default)]
struct KeptMemory {
    /// The lowest resident size since nothing was kept.
    resident: u64,
    /// The bytes of clients that this size has room for.
    capacity: u64,
}

impl KeptMemory {
    /// Returns the kept bytes, given the resident bytes and those that clients hold.
    fn update(&mut self, resident: u64, held: u64) -> u64 {
        let returned = self.resident.saturating_sub(resident);
        self.resident -= returned;
        self.capacity = self.capacity.saturating_sub(returned);
        // Growth shows that the allocator cannot use what it has kept.
        let growth = resident - self.resident;
        let kept = self.capacity.saturating_sub(held + GROWTH_WEIGHT * growth);
        if kept == 0 {
            self.resident = resident;
            self.capacity = held.min(resident);
        }
        kept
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
    let mut kept = KeptMemory::default();
    let accounts = state.bans().security().accounts();
    let set_route_pressure = |level| {
        for route in state.routes().iter() {
            route.set_pressure(level);
        }
    };
    while stopped.recv_timeout(until_next) == Err(RecvTimeoutError::Timeout) {
        release_free_memory();
        let Some(resident) = anonymous_bytes() else {
            until_next = MAX_INTERVAL;
            continue;
        };
        let limits = **limits.load();
        until_next = sample_interval(resident, limits);
        let kept = kept.update(resident, accounts.unshared_memory() as u64);
        // The kernel counts kept memory too.
        let used = if resident < limits.max {
            resident.saturating_sub(kept)
        } else {
            resident
        };
        accounts.set_free_memory(free_bytes(used, limits));
        let before = pressure.level();
        let level = next_level(before, used, limits);
        if level != before {
            pressure.set(level);
            log_level(level, used, limits);
        }
        // Set again at every check, because a reload may have added routes.
        if level.max(before) > PressureLevel::None {
            set_route_pressure(level);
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

    #[global_allocator]
    static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

    #[cfg(target_os = "linux")]
    #[test]
    fn free_memory_is_released_at_once() {
        if !weida_testkit::in_own_process() {
            return;
        }
        let messages = black_box(vec![vec![1_u8; 1 << 20]; 64]);
        let full = anonymous_bytes().unwrap();
        drop(messages);
        release_free_memory();
        let released = full.saturating_sub(anonymous_bytes().unwrap());
        assert!(released > 60 << 20, "{released}");
    }

    #[test]
    fn memory_that_clients_have_freed_is_free_until_it_is_returned_or_used() {
        let mut kept = KeptMemory::default();
        for (resident, held, expected) in [
            (30, 0, 0),
            (130, 100, 0),
            (130, 10, 90),
            (110, 10, 70),
            (111, 10, 66),
            (110, 50, 30),
            (120, 50, 0),
            (60, 0, 0),
            (150, 0, 0),
        ] {
            assert_eq!(kept.update(resident, held), expected, "{resident} {held}");
        }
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
