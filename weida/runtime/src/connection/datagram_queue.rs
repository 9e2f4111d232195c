//! A bounded datagram queue that drops its oldest entries when full.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Bytes counted per datagram in addition to its payload, so that empty datagrams are bounded too.
pub(crate) const OVERHEAD_BYTES: usize = 64;

/// A queue bounded in bytes that drops its oldest datagrams when full.
pub(crate) struct DatagramQueue {
    state: Mutex<State>,
    /// May be shared between queues that have the same reader.
    notify: Arc<Notify>,
    max_bytes: usize,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Bytes>,
    bytes: usize,
    pushed: u64,
    dropped: u64,
    closed: bool,
}

impl DatagramQueue {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self::with_notify(max_bytes, Arc::default())
    }

    /// Creates a queue that signals `reader`, which may be shared with other queues.
    pub(crate) fn with_notify(max_bytes: usize, reader: Arc<Notify>) -> Self {
        Self {
            state: Mutex::default(),
            notify: reader,
            max_bytes,
        }
    }

    /// Appends a datagram, then drops the oldest ones until the queue fits its limit.
    pub(crate) fn push(&self, payload: Bytes) {
        let mut state = self.state.lock();
        if state.closed {
            return;
        }
        state.pushed += 1;
        state.bytes += payload.len() + OVERHEAD_BYTES;
        state.queue.push_back(payload);
        while state.bytes > self.max_bytes
            && let Some(oldest) = state.queue.pop_front()
        {
            state.bytes -= oldest.len() + OVERHEAD_BYTES;
            state.dropped += 1;
        }
        drop(state);
        self.notify.notify_one();
    }

    /// Removes the oldest datagram, if any.
    pub(crate) fn try_pop(&self) -> Option<Bytes> {
        let mut state = self.state.lock();
        let oldest = state.queue.pop_front()?;
        state.bytes -= oldest.len() + OVERHEAD_BYTES;
        let more = !state.queue.is_empty();
        drop(state);
        if more {
            // Notifications coalesce, so pass one on to the next reader.
            self.notify.notify_one();
        }
        Some(oldest)
    }

    /// Waits for the oldest datagram. Returns `None` once the queue is closed and empty.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn pop(&self) -> Option<Bytes> {
        loop {
            let mut notified = pin!(self.notify.notified());
            notified.as_mut().enable();
            if let Some(oldest) = self.try_pop() {
                return Some(oldest);
            }
            if self.state.lock().closed {
                return None;
            }
            notified.await;
        }
    }

    /// Returns whether the queue is closed and empty.
    pub(crate) fn is_drained(&self) -> bool {
        let state = self.state.lock();
        state.closed && state.queue.is_empty()
    }

    /// Returns whether the queue is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Closes the queue for further pushes.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.notify.notify_waiters();
    }

    /// Returns the numbers of pushed and dropped datagrams.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.pushed, state.dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_the_oldest_datagram() {
        let queue = DatagramQueue::new(2 * (OVERHEAD_BYTES + 1));
        for body in ["a", "b", "c"] {
            queue.push(body.into());
        }
        assert_eq!(queue.counts(), (3, 1));
        assert_eq!(
            (queue.try_pop().unwrap(), queue.try_pop().unwrap()),
            ("b".into(), "c".into())
        );
        queue.push(vec![0; 200].into());
        assert_eq!(
            (queue.try_pop(), queue.counts()),
            (None, (4, 2)),
            "larger than the whole queue"
        );
    }

    #[test]
    fn empty_datagrams_are_bounded_too() {
        let queue = DatagramQueue::new(4096);
        for _ in 0..10_000 {
            queue.push(Bytes::new());
        }
        assert_eq!(queue.state.lock().queue.len(), 4096 / OVERHEAD_BYTES);
        assert_eq!(queue.state.lock().bytes, 4096);
    }
}
