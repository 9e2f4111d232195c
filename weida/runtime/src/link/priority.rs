//! The order in which the streams of a QUIC connection use a slow line.
//!
//! quinn serves streams of equal priority in turns, so a backlog of large messages would finish all
//! at once, and a lost connection would have delivered none of them. A stream therefore takes a
//! place in line once it outgrows its first packet. Medium streams line up ahead of large ones.

use std::sync::atomic::{AtomicU32, Ordering};

/// A stream keeps the default priority up to this size.
const SMALL_BYTES: u64 = 1 << 10;
const MEDIUM_BYTES: u64 = 64 << 10;

/// A stream returns to the end of its line after this many bytes, so that it cannot starve others.
const TURN_BYTES: u64 = 4 << 20;

/// The number of priorities in each line. When they wrap around, a few streams swap places.
const PLACES: u32 = 1 << 29;

/// The priority of a stream for which the application has set none.
#[derive(Debug, Default)]
pub(super) struct DefaultPriority {
    written: u64,
}

impl DefaultPriority {
    /// Counts a write, and returns the stream's new priority if it changes.
    pub(super) fn after_write(&mut self, bytes: usize) -> Option<i32> {
        static NEXT_PLACE: AtomicU32 = AtomicU32::new(0);

        let before = turn(self.written);
        self.written += bytes as u64;
        if turn(self.written) == before {
            return None;
        }
        let line = if self.written <= MEDIUM_BYTES {
            PLACES
        } else {
            2 * PLACES
        };
        let place = NEXT_PLACE.fetch_add(1, Ordering::Relaxed) % PLACES;
        Some(-(line + place).cast_signed())
    }
}

fn turn(written: u64) -> u64 {
    if written <= SMALL_BYTES {
        0
    } else if written <= MEDIUM_BYTES {
        1
    } else {
        2 + written / TURN_BYTES
    }
}
