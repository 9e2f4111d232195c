//! Tracks finished streams whose transport receipt (`Delivery`) the application dropped, so that a
//! drain can still wait until the peer has acknowledged them.
//! `docs/internals/wire-protocol.md#dispatch` defines receipts.

use std::collections::VecDeque;
use std::task::Poll;

use futures_util::FutureExt as _;

use crate::exec::poll_once;
use crate::link::SendHalf;

/// Finished streams whose `Delivery` was dropped.
///
/// The capacity equals the connection's stream limits. An unacknowledged stream counts against the
/// peer's limit, so the capacity is exceeded only while acknowledgements are in flight.
pub(crate) struct PendingReceipts {
    streams: VecDeque<SendHalf>,
    /// Queue length at which the next sweep runs.
    sweep_at: usize,
    /// Number of streams to add before the whole queue may be searched again.
    until_full_sweep: usize,
    capacity: usize,
    evicted: u64,
}

impl PendingReceipts {
    pub(crate) fn new(capacity: usize) -> Self {
        let capacity = capacity.max(1);
        Self {
            streams: VecDeque::new(),
            sweep_at: SWEEP_INTERVAL.min(capacity + 1),
            until_full_sweep: 0,
            capacity,
            evicted: 0,
        }
    }

    /// Adds a finished stream, periodically removing acknowledged ones from the front.
    pub(crate) fn push(&mut self, stream: SendHalf) {
        self.streams.push_back(stream);
        if self.streams.len() >= self.sweep_at {
            self.sweep();
        }
        self.until_full_sweep = self.until_full_sweep.saturating_sub(1);
        if self.streams.len() > self.capacity && self.until_full_sweep == 0 {
            // One lost packet keeps the acknowledged streams behind it in the queue.
            let is_pending = |stream: &SendHalf| poll_once(stream.acknowledged()).is_pending();
            self.streams.retain(is_pending);
            self.until_full_sweep = self.capacity / 2;
            self.sweep();
        }
        if self.streams.len() > self.capacity {
            self.streams.pop_front();
            self.evicted += 1;
        }
    }

    /// Removes completed streams from the front. Polling a pending stream registers a waiter in the
    /// transport, so this runs only once per batch.
    fn sweep(&mut self) {
        while let Some(oldest) = self.streams.front()
            && poll_once(oldest.acknowledged()).is_ready()
        {
            self.streams.pop_front();
        }
        // Always sweep before evicting.
        self.sweep_at = (self.streams.len() + SWEEP_INTERVAL).min(self.capacity + 1);
    }

    /// Removes the completed streams, and frees the memory that a burst has taken.
    pub(crate) fn release(&mut self) {
        self.sweep();
        if self.streams.is_empty() {
            self.streams = VecDeque::new();
        }
    }

    /// Returns whether any receipt is still pending.
    pub(crate) fn any_pending(&self) -> bool {
        let mut streams = self.streams.iter();
        streams.any(|stream| poll_once(stream.acknowledged()).is_pending())
    }

    /// Returns a future for each stream, which completes when it is acknowledged or has failed.
    pub(crate) fn watch(&self) -> Vec<impl Future<Output = ()> + Send + use<>> {
        let streams = self.streams.iter();
        Vec::from_iter(streams.map(|stream| stream.acknowledged().map(drop)))
    }

    /// Removes and returns the unacknowledged streams, and the number evicted earlier.
    pub(crate) fn take(&mut self) -> (Vec<SendHalf>, u64) {
        self.sweep_at = SWEEP_INTERVAL.min(self.capacity + 1);
        let unacknowledged = self
            .streams
            .drain(..)
            .filter(|stream| poll_once(stream.delivered()) != Poll::Ready(true))
            .collect();
        (unacknowledged, std::mem::take(&mut self.evicted))
    }
}

/// Number of streams added between sweeps.
const SWEEP_INTERVAL: usize = 32;

#[cfg(test)]
mod tests {
    use weida_core::Limits;

    use super::*;
    use crate::link::inproc::{InprocLink, LinkLimits};

    fn link() -> (InprocLink, InprocLink) {
        let limits = LinkLimits::from_limits(&Limits::default());
        InprocLink::pair(limits, limits)
    }

    /// Opens an unfinished stream, whose receipt stays pending.
    async fn stream(end: &InprocLink) -> SendHalf {
        SendHalf::inproc(end.open_uni().await.unwrap())
    }

    #[tokio::test]
    async fn oldest_receipt_is_evicted_and_counted_at_capacity() {
        let (local, _remote) = link();
        let mut receipts = PendingReceipts::new(4);
        for count in 1..=10 {
            receipts.push(stream(&local).await);
            assert_eq!(receipts.streams.len(), count.min(4));
        }
        let (unacknowledged, evicted) = receipts.take();
        assert_eq!((unacknowledged.len(), evicted), (4, 6));
        let (unacknowledged, evicted) = receipts.take();
        assert_eq!((unacknowledged.len(), evicted), (0, 0));
    }

    #[tokio::test]
    async fn slow_stream_is_not_evicted_by_acknowledged_ones() {
        let (local, _remote) = link();
        let mut receipts = PendingReceipts::new(4);
        receipts.push(stream(&local).await);
        for _ in 0..100 {
            let mut finished = stream(&local).await;
            finished.finish().unwrap();
            receipts.push(finished);
        }
        let (unacknowledged, evicted) = receipts.take();
        assert_eq!((unacknowledged.len(), evicted), (1, 0));
    }

    #[tokio::test]
    async fn acknowledged_streams_do_not_use_capacity() {
        let (local, _remote) = link();
        let mut receipts = PendingReceipts::new(4);
        for _ in 0..100 {
            let mut finished = stream(&local).await;
            finished.finish().unwrap();
            receipts.push(finished);
            assert!(receipts.streams.len() <= 4);
        }
        // Acknowledged streams were swept, not evicted.
        let (unacknowledged, evicted) = receipts.take();
        assert_eq!((unacknowledged.len(), evicted), (0, 0));
        // An acknowledged stream behind a pending one stays queued but is not returned.
        let mut slow = stream(&local).await;
        slow.finish().unwrap();
        receipts.push(stream(&local).await);
        receipts.push(slow);
        assert_eq!(receipts.streams.len(), 2);
        let (unacknowledged, evicted) = receipts.take();
        assert_eq!((unacknowledged.len(), evicted), (1, 0));
    }
}
