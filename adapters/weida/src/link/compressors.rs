//! Limits the streams that keep a compressor, which takes 350 kB.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A stream that has not used its compressor for this long loses it to one that needs it.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// A stream's compressor and its last use, unless another stream has taken its place.
pub(super) type Slot<T> = Mutex<Option<(T, Instant)>>;

/// The compressors of a process.
pub(super) struct Compressors<T> {
    max: usize,
    slots: Mutex<Vec<Weak<Slot<T>>>>,
}

impl<T> Compressors<T> {
    pub(super) const fn new(max: usize) -> Self {
        Self {
            max,
            slots: Mutex::new(Vec::new()),
        }
    }

    /// Puts a new compressor into an empty `slot`, unless all that are allowed are in use.
    pub(super) fn fill(&self, slot: &Arc<Slot<T>>, now: Instant, new: impl FnOnce() -> T) {
        let mut slots = self.slots.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        if slots.len() == self.max {
            let Some(index) = slots.iter().position(|slot| clear_if_idle(slot, now)) else {
                return;
            };
            slots.swap_remove(index);
        }
        *slot.lock() = Some((new(), now));
        slots.push(Arc::downgrade(slot));
    }
}

/// Returns whether the slot is empty now.
fn clear_if_idle<T>(slot: &Weak<Slot<T>>, now: Instant) -> bool {
    let Some(slot) = slot.upgrade() else {
        return true;
    };
    let Some(mut compressor) = slot.try_lock() else {
        return false;
    };
    compressor.take_if(|(_, used_at)| *used_at + IDLE_AFTER <= now);
    compressor.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_idle_or_ended_stream_gives_up_its_compressor() {
        let compressors = Compressors::new(1);
        let start = Instant::now();
        let gets_one = |slot: &Arc<Slot<()>>, now| {
            compressors.fill(slot, now, || ());
            slot.lock().is_some()
        };
        let first = Arc::default();
        let second = Arc::default();
        assert!(gets_one(&first, start));
        assert!(!gets_one(&second, start + IDLE_AFTER / 2));
        assert!(gets_one(&second, start + IDLE_AFTER));
        assert!(!gets_one(&first, start + IDLE_AFTER));
        drop(second);
        assert!(gets_one(&first, start + IDLE_AFTER));
    }
}
