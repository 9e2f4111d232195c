//! Deadlines that measure the time without progress, so that a slow line is not taken for a dead one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The times at which a connection last moved bytes. Clones refer to the same connection.
///
/// Sending counts only if a write had to wait for the peer to acknowledge earlier bytes. A ping
/// that merely enters the kernel's buffer is therefore no progress. The default value belongs to no
/// socket and never has any.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    times: Mutex<Times>,
    flushed: Notify,
}

#[derive(Debug, Default)]
struct Times {
    received: Option<Instant>,
    sent: Option<Instant>,
    flushed: Option<Instant>,
}

impl Progress {
    /// Returns when the peer last showed that it is alive, by sending or acknowledging bytes.
    #[must_use]
    pub fn last(&self) -> Option<Instant> {
        let times = self.0.times.lock();
        times.received.max(times.sent)
    }

    /// Returns when the answer to a request that was queued at `queued_at` is overdue. The `limit`
    /// starts when the request has left, so call this again at the returned time.
    #[must_use]
    pub fn answer_deadline(&self, queued_at: Instant, limit: Duration) -> Instant {
        let sent = self.0.times.lock().sent;
        sent.map_or(queued_at, |sent| sent.max(queued_at)) + limit
    }

    /// Waits until a large write has left the kernel's buffer after `since`.
    pub(crate) async fn flushed(&self, since: Instant) {
        let flushed = self.0.flushed.notified();
        if self.0.times.lock().flushed < Some(since) {
            flushed.await;
        }
    }

    pub(crate) fn record_received(&self) {
        self.0.times.lock().received = Some(Instant::now());
    }

    pub(crate) fn record_sent(&self) {
        self.0.times.lock().sent = Some(Instant::now());
    }

    pub(crate) fn record_flushed(&self) {
        self.0.times.lock().flushed = Some(Instant::now());
        self.0.flushed.notify_waiters();
    }
}
