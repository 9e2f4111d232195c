//! Decides the size of one buffer of a socket.
//!
//! | Buffer | May take from the pool |
//! | --- | --- |
//! | any | a sixteenth of what is free, while half of the pool is free |
//! | one that holds back a long line | half of what is free, not counting the last quarter of the pool |
//! | one that has also carried 2 MiB without a pause | three quarters of what is free |
//!
//! A receive buffer is returned only with its connection. The last two rows keep a fleet, near or far,
//! from using up what a fast client needs later.

use std::time::Duration;

use tokio::time::Instant;

/// The size from which the kernel tunes a buffer. Most systems let a process set little more
/// (`net.core.rmem_max`).
pub(super) const TUNED_BYTES: usize = 256 << 10;
/// A buffer that the kernel tunes is charged this many times, because it grows before that is seen.
const TUNING_FACTOR: usize = 4;
/// The most that Linux adds to a segment.
const MAX_SEGMENT_BYTES: usize = 64 << 10;
/// The part of the free pool that any buffer may take.
const SHARE_DIVISOR: usize = 16;
/// The part of the pool that is kept for bulk transfers.
const BULK_DIVISOR: usize = 4;
/// The least bytes of a bulk transfer. A device's picture or report is usually smaller.
const BULK_BYTES: usize = 2 << 20;
/// The least round-trip time of a long line.
const LONG_LINE: Duration = Duration::from_millis(1);
/// A buffer holds back its line if half of it passes within this many round trips.
const BUSY_ROUND_TRIPS: u32 = 4;
/// A buffer is unused if half of it has not passed for this long.
const UNUSED_AFTER: Duration = Duration::from_secs(5);

/// The memory for the growth of all buffers, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pool {
    pub(super) total: usize,
    pub(super) free: usize,
}

impl Pool {
    const fn is_half_free(self) -> bool {
        self.free > self.total / 2
    }
}

/// What the kernel knows about a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Line {
    /// The shortest round trip so far.
    pub(super) round_trip: Duration,
    /// The bytes that wait for the line or the client.
    pub(super) unsent_bytes: usize,
    /// The bytes that are sent and not acknowledged, at most.
    pub(super) in_flight_bytes: usize,
}

impl Line {
    /// A line for which a buffer neither grows nor shrinks.
    pub(super) const UNKNOWN: Self = Self {
        round_trip: Duration::ZERO,
        unsent_bytes: usize::MAX,
        in_flight_bytes: 0,
    };
}

/// The receive or the send buffer of a socket. Sizes include the kernel's overhead.
#[derive(Debug)]
pub(super) struct Buffer {
    initial: usize,
    size: usize,
    /// Whether the kernel may enlarge it.
    is_tuned: bool,
    /// The bytes that have passed since `checked_at`.
    passed: usize,
    /// The bytes that passed before that, since the buffer was last unused.
    transferred: u32,
    checked_at: Instant,
}

impl Buffer {
    pub(super) const fn new(size: usize, now: Instant) -> Self {
        Self {
            initial: size,
            size,
            is_tuned: false,
            passed: 0,
            transferred: 0,
            checked_at: now,
        }
    }

    pub(super) const fn initial(&self) -> usize {
        self.initial
    }

    pub(super) const fn is_tuned(&self) -> bool {
        self.is_tuned
    }

    /// Records the size to which the kernel has tuned the buffer.
    pub(super) const fn set_size(&mut self, size: usize) {
        self.size = size;
    }

    /// Returns the bytes that the buffer takes from the pool.
    pub(super) const fn charge(&self) -> usize {
        self.charge_at(self.size, self.is_tuned)
    }

    const fn charge_at(&self, size: usize, is_tuned: bool) -> usize {
        let factor = if is_tuned { TUNING_FACTOR } else { 1 };
        (size * factor).saturating_sub(self.initial)
    }

    /// Returns the bytes between two checks of the size.
    fn step(&self) -> usize {
        self.size.min(TUNED_BYTES) / 2
    }

    /// Counts bytes that have passed. Returns whether it is time to call [`grow`](Self::grow).
    pub(super) fn record(&mut self, bytes: usize) -> bool {
        self.passed += bytes;
        self.passed >= self.step()
    }

    /// Returns the most bytes for a write of `length`, if that write has to end its segment.
    pub(super) fn segment_bytes(&self, length: usize) -> Option<usize> {
        let step = self.step();
        (step <= MAX_SEGMENT_BYTES && self.passed + length >= step).then_some(step)
    }

    /// Returns whether the buffer has grown, and has had little to do since.
    pub(super) fn is_unused(&self) -> bool {
        self.size > self.initial && self.checked_at.elapsed() >= UNUSED_AFTER
    }

    /// Lets the buffer grow if the pool can pay for it. Returns the size to set, if any.
    pub(super) fn grow(
        &mut self,
        pool: Pool,
        line: impl FnOnce() -> Line,
        now: Instant,
    ) -> Option<usize> {
        let elapsed = now - self.checked_at;
        self.restart(now);
        let is_large = self.size >= TUNED_BYTES;
        let size = if is_large { self.size } else { 2 * self.size };
        let is_tuned = size >= TUNED_BYTES;
        let charge = self.charge_at(size, is_tuned);
        let free = pool.free + self.charge();
        let holds_back_long_line = || {
            let line = line();
            // The kernel finds out for itself whether a large buffer is too small.
            let is_busy = is_large
                || (elapsed <= line.round_trip * BUSY_ROUND_TRIPS
                    && line.unsent_bytes <= self.step());
            line.round_trip >= LONG_LINE && is_busy
        };
        let long_line_share = if self.transferred as usize >= BULK_BYTES {
            free / 4 * 3
        } else {
            free.saturating_sub(pool.total / BULK_DIVISOR) / 2
        };
        let may_grow = (pool.is_half_free() && charge <= free / SHARE_DIVISOR)
            || (charge <= long_line_share && holds_back_long_line());
        self.is_tuned = may_grow && is_tuned;
        if !may_grow || is_large {
            return None;
        }
        self.size = size;
        Some(size)
    }

    /// Returns an empty send buffer to a pool that is short. Returns the size to set, if any.
    pub(super) fn shrink(
        &mut self,
        pool: Pool,
        line: impl FnOnce() -> Line,
        now: Instant,
    ) -> Option<usize> {
        self.restart(now);
        if pool.is_half_free() {
            return None;
        }
        let line = line();
        if line.unsent_bytes.saturating_add(line.in_flight_bytes) > self.initial {
            return None;
        }
        self.size = self.initial;
        self.is_tuned = false;
        Some(self.size)
    }

    fn restart(&mut self, now: Instant) {
        if now - self.checked_at >= UNUSED_AFTER {
            self.transferred = 0;
        }
        let passed = u32::try_from(self.passed).unwrap_or(u32::MAX);
        self.transferred = self.transferred.saturating_add(passed);
        self.passed = 0;
        self.checked_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1 << 10;
    const POOL_BYTES: usize = 12 << 20;
    const NEAR: Duration = Duration::from_micros(200);
    const FAR: Duration = Duration::from_millis(100);

    fn line(round_trip: Duration, unsent_bytes: usize) -> Line {
        Line {
            round_trip,
            unsent_bytes,
            in_flight_bytes: 0,
        }
    }

    /// Returns a buffer that has carried a picture.
    fn busy(pool: &mut Pool, line: Line, interval: Duration) -> Buffer {
        transfer(1200 * KIB, pool, line, interval)
    }

    /// Returns a buffer through which `bytes` have passed, half of its size per `interval`.
    fn transfer(mut bytes: usize, pool: &mut Pool, line: Line, interval: Duration) -> Buffer {
        let mut now = Instant::now();
        let mut buffer = Buffer::new(8 * KIB, now);
        while bytes >= buffer.step() {
            now += interval;
            bytes -= buffer.step();
            buffer.record(buffer.step());
            let before = buffer.charge();
            buffer.grow(*pool, || line, now);
            pool.free = pool.free + before - buffer.charge();
        }
        buffer
    }

    /// Returns the pool after a fleet nearby has been busy.
    fn crowded_pool() -> Pool {
        let mut pool = Pool {
            total: POOL_BYTES,
            free: POOL_BYTES,
        };
        for _ in 0..1000 {
            busy(&mut pool, line(NEAR, 0), NEAR);
        }
        pool
    }

    #[test]
    fn fleet_nearby_leaves_half_of_the_pool_to_a_client_far_away() {
        let mut pool = crowded_pool();
        assert!(pool.free > POOL_BYTES / 2 - TUNED_BYTES, "{pool:?}");
        let mut far = busy(&mut pool, line(FAR, 0), FAR);
        assert!(far.is_tuned());
        far.set_size(2 << 20);
        pool.free = 0;
        far.grow(pool, || line(FAR, 0), far.checked_at);
        assert!(!far.is_tuned());
        assert_eq!(far.charge(), (2 << 20) - 8 * KIB);
    }

    #[test]
    fn buffer_does_not_grow_for_a_slow_line_while_the_pool_is_short() {
        let mut pool = crowded_pool();
        assert_eq!(busy(&mut pool, line(FAR, 0), 10 * FAR).charge(), 0);
        assert_eq!(busy(&mut pool, line(FAR, 8 * KIB), FAR).charge(), 0);
    }

    #[test]
    fn fleet_far_away_stays_within_the_pool() {
        let mut pool = crowded_pool();
        let free = pool.free;
        let charges = (0..1000).map(|_| busy(&mut pool, line(FAR, 0), FAR).charge());
        assert!(charges.sum::<usize>() <= free);
    }

    #[test]
    fn fleet_far_away_leaves_room_for_a_bulk_transfer() {
        let mut pool = crowded_pool();
        for _ in 0..1000 {
            busy(&mut pool, line(FAR, 0), FAR);
        }
        assert_eq!(busy(&mut pool, line(FAR, 0), FAR).charge(), 0);
        assert!(transfer(3 << 20, &mut pool, line(FAR, 0), FAR).is_tuned());
    }

    #[test]
    fn only_an_empty_buffer_is_returned() {
        let mut pool = crowded_pool();
        let mut buffer = busy(&mut pool, line(FAR, 0), FAR);
        let now = buffer.checked_at;
        assert_eq!(buffer.shrink(pool, || line(FAR, 100 * KIB), now), None);
        assert_eq!(buffer.shrink(pool, || line(FAR, 0), now), Some(8 * KIB));
        assert_eq!(buffer.charge(), 0);
    }
}
