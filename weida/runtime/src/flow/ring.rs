//! Datagrams that wait for somebody, the newest of them.

use std::collections::VecDeque;
use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::Notify;

/// What a waiting datagram counts beside its payload, so that empty ones are
/// bounded too. `[weida INV-14]`
pub(super) const OVERHEAD_BYTES: usize = 64;

/// A bounded queue that makes room by dropping its oldest.
pub(super) struct Ring {
    state: Mutex<State>,
    /// May be shared by rings that one reader takes from.
    arrived: Arc<Notify>,
    max_bytes: usize,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Bytes>,
    bytes: usize,
    taken_in: u64,
    dropped: u64,
    ended: bool,
}

impl Ring {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self::waking(max_bytes, Arc::default())
    }

    /// A ring that wakes `reader`, who waits for several.
    pub(super) fn waking(max_bytes: usize, reader: Arc<Notify>) -> Self {
        Self {
            state: Mutex::default(),
            arrived: reader,
            max_bytes,
        }
    }

    /// Takes a datagram in; an older one, or one larger than the ring, goes.
    pub(super) fn push(&self, payload: Bytes) {
        let mut state = self.lock();
        if state.ended {
            return;
        }
        state.taken_in += 1;
        state.bytes += payload.len() + OVERHEAD_BYTES;
        state.queue.push_back(payload);
        while state.bytes > self.max_bytes
            && let Some(oldest) = state.queue.pop_front()
        {
            state.bytes -= oldest.len() + OVERHEAD_BYTES;
            state.dropped += 1;
        }
        drop(state);
        self.arrived.notify_one();
    }

    /// The oldest datagram, if any.
    pub(super) fn try_pop(&self) -> Option<Bytes> {
        let mut state = self.lock();
        let oldest = state.queue.pop_front()?;
        state.bytes -= oldest.len() + OVERHEAD_BYTES;
        let more = !state.queue.is_empty();
        drop(state);
        if more {
            // One wake-up may stand for several arrivals.
            self.arrived.notify_one();
        }
        Some(oldest)
    }

    /// Waits for the oldest datagram; `None` once ended and empty.
    ///
    /// # Cancel safety
    ///
    /// Safe.
    pub(super) async fn pop(&self) -> Option<Bytes> {
        loop {
            let mut arrived = pin!(self.arrived.notified());
            arrived.as_mut().enable();
            if let Some(oldest) = self.try_pop() {
                return Some(oldest);
            }
            if self.lock().ended {
                return None;
            }
            arrived.await;
        }
    }

    /// Whether nothing is left and nothing more comes.
    pub(super) fn is_over(&self) -> bool {
        let state = self.lock();
        state.ended && state.queue.is_empty()
    }

    /// Whether nothing more comes.
    pub(super) fn has_ended(&self) -> bool {
        self.lock().ended
    }

    /// Takes in nothing more.
    pub(super) fn end(&self) {
        self.lock().ended = true;
        self.arrived.notify_waiters();
    }

    /// Datagrams taken in, and those of them that were dropped.
    pub(super) fn counts(&self) -> (u64, u64) {
        let state = self.lock();
        (state.taken_in, state.dropped)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring")
            .field("max_bytes", &self.max_bytes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_15_2_the_oldest_makes_room() {
        let ring = Ring::new(2 * (OVERHEAD_BYTES + 1));
        for body in ["a", "b", "c"] {
            ring.push(body.into());
        }
        assert_eq!(ring.counts(), (3, 1));
        assert_eq!(
            (ring.try_pop().unwrap(), ring.try_pop().unwrap()),
            ("b".into(), "c".into())
        );
        ring.push(vec![0; 200].into());
        assert_eq!(
            (ring.try_pop(), ring.counts()),
            (None, (4, 2)),
            "larger than the whole queue"
        );
    }

    #[test]
    fn inv_14_empty_datagrams_are_bounded_too() {
        let ring = Ring::new(4096);
        for _ in 0..10_000 {
            ring.push(Bytes::new());
        }
        assert_eq!(ring.lock().queue.len(), 4096 / OVERHEAD_BYTES);
        assert_eq!(ring.lock().bytes, 4096);
    }
}
