//! The order in which the streams of a QUIC connection use a slow line.
//!
//! quinn serves streams of equal priority in turns, and puts a stream whose packet was lost behind
//! all others. A backlog would finish all at once, and a lost connection would have delivered none
//! of it. Every stream therefore has a priority of its own: a place at the end of one of three
//! lines.
//!
//! | quinn's priority | Streams |
//! | --- | --- |
//! | above `PLACES` | those with a positive priority from the application |
//! | `PLACES` to 1 | new streams, and small ones until they end |
//! | 0 | those with priority 0 from the application |
//! | from `-PLACES` down | medium streams after their first packet |
//! | from `-2 * PLACES` down | large streams after their first packet |

use std::sync::atomic::{AtomicU32, Ordering};

/// A stream stays in the first line up to this size. Of a smaller one, the first packet is too much
/// to send ahead of earlier streams.
const SMALL_BYTES: u64 = 8 << 10;
const MEDIUM_BYTES: u64 = 64 << 10;

/// A stream returns to the end of its line after this many bytes, so that it cannot starve others.
const TURN_BYTES: u64 = 4 << 20;

/// The number of priorities in each line. When they wrap around, a few streams swap places.
const PLACES: i32 = 1 << 29;

/// Returns the priority of a new stream.
pub(super) fn initial() -> i32 {
    PLACES - next_place()
}

/// Returns quinn's priority for one that the application has set.
pub(super) const fn explicit(priority: i32) -> i32 {
    if priority > 0 {
        priority.saturating_add(PLACES)
    } else {
        priority
    }
}

/// The priority of a stream for which the application has set none.
#[derive(Debug, Default)]
pub(super) struct DefaultPriority {
    written: u64,
}

impl DefaultPriority {
    /// Returns the number of bytes that were written so far.
    pub(super) const fn written(&self) -> u64 {
        self.written
    }

    /// Returns whether a write takes the stream out of the first line.
    pub(super) const fn leaves_first_line(&self, bytes: usize) -> bool {
        self.written <= SMALL_BYTES && self.written + bytes as u64 > SMALL_BYTES
    }

    /// Counts a write, and returns the stream's new priority if it changes.
    pub(super) fn after_write(&mut self, bytes: usize) -> Option<i32> {
        let before = turn(self.written);
        self.written += bytes as u64;
        if turn(self.written) == before {
            return None;
        }
        let line = if self.written <= MEDIUM_BYTES {
            -PLACES
        } else {
            -2 * PLACES
        };
        Some(line - next_place())
    }
}

fn next_place() -> i32 {
    static NEXT_PLACE: AtomicU32 = AtomicU32::new(0);

    let place = NEXT_PLACE.fetch_add(1, Ordering::Relaxed) % PLACES.cast_unsigned();
    place.cast_signed()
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
