//! Deadlines that measure the time without progress, so that a slow line is not taken for a dead one.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use weida_engine::Completer;

/// The least time between two reports of an upload.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The times at which a connection last moved bytes. Clones refer to the same connection.
///
/// Sending counts only if a write had to wait for the peer to acknowledge earlier bytes. A ping
/// that merely enters the kernel's buffer is therefore no progress. The default value belongs to no
/// socket and never has any.
///
/// A client also uses this handle to say how the [`Socket`](crate::Socket) ends.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    times: Mutex<Times>,
    sent: Notify,
    flushed: Notify,
    is_finished: AtomicBool,
    is_given_up: AtomicBool,
    is_aborted: AtomicBool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Times {
    received: Option<Instant>,
    received_bytes: u64,
    sent: Option<Instant>,
    flushed: Option<Instant>,
}

impl Progress {
    /// More bytes than the pings and heartbeats of an idle connection have while a request waits.
    pub const MIN_BYTES: u64 = 1024;
    /// The longest wait for an answer while other data moves, because the request may have been
    /// lost. The slowest supported line carries a message of 1 MiB in this time.
    pub const MAX_DELAY: Duration = Duration::from_secs(300);

    /// Returns when the peer last showed that it is alive, by sending or acknowledging bytes.
    #[must_use]
    pub fn last(&self) -> Option<Instant> {
        let times = self.0.times.lock();
        times.received.max(times.sent)
    }

    /// Returns when the peer last acknowledged bytes that a write was waiting for.
    #[must_use]
    pub fn last_sent(&self) -> Option<Instant> {
        self.0.times.lock().sent
    }

    /// Keeps a route from showing as blocked while its messages leave over a slow line.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn report_uploads(self, route: Completer) -> Infallible {
        self.watch_uploads(|| route.report_progress()).await
    }

    async fn watch_uploads(&self, mut report: impl FnMut()) -> Infallible {
        loop {
            self.0.sent.notified().await;
            report();
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Returns the number of bytes that have arrived.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.0.times.lock().received_bytes
    }

    /// Returns when the answer to a request that was queued at `queued_at` is overdue. The `limit`
    /// starts when the request has left, so call this again at the returned time.
    #[must_use]
    pub fn answer_deadline(&self, queued_at: Instant, limit: Duration) -> Instant {
        let sent = self.0.times.lock().sent;
        sent.map_or(queued_at, |sent| sent.max(queued_at)) + limit
    }

    /// Awaits an answer that may wait behind large messages in either direction. Returns `None` if
    /// no data has moved for `limit`, or after [`MAX_DELAY`](Self::MAX_DELAY).
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe if `answer` is.
    pub async fn timeout<T>(&self, limit: Duration, answer: impl Future<Output = T>) -> Option<T> {
        let started_at = Instant::now();
        let mut answer = pin!(answer);
        loop {
            let before = *self.0.times.lock();
            if let Ok(answer) = timeout(limit, &mut answer).await {
                return Some(answer);
            }
            let after = *self.0.times.lock();
            let has_moved = after.sent > before.sent
                || after.received_bytes >= before.received_bytes + Self::MIN_BYTES;
            if !has_moved || started_at.elapsed() >= Self::MAX_DELAY {
                return None;
            }
        }
    }

    /// Lets the kernel deliver what was written after the socket is dropped, as a shutdown does.
    pub fn finish(&self) {
        self.0.is_finished.store(true, Ordering::Release);
    }

    /// Makes the socket end with a reset, even after a shutdown. Call this before the socket is
    /// dropped, if messages that it may still hold will be sent again.
    pub fn give_up(&self) {
        self.0.is_given_up.store(true, Ordering::Release);
    }

    /// Like [`give_up`](Self::give_up), and also fails the socket's writes. This is for an owner
    /// that would finish writing before it drops the socket.
    pub(crate) fn abort(&self) {
        self.give_up();
        self.0.is_aborted.store(true, Ordering::Release);
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.0.is_aborted.load(Ordering::Acquire)
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_finished.load(Ordering::Acquire)
    }

    pub(crate) fn is_given_up(&self) -> bool {
        self.0.is_given_up.load(Ordering::Acquire)
    }

    /// Waits until a large write has left the kernel's buffer after `since`.
    pub(crate) async fn flushed(&self, since: Instant) {
        let flushed = self.0.flushed.notified();
        if self.0.times.lock().flushed < Some(since) {
            flushed.await;
        }
    }

    pub(crate) fn record_received(&self, bytes: usize) {
        let mut times = self.0.times.lock();
        times.received = Some(Instant::now());
        times.received_bytes += bytes as u64;
    }

    pub(crate) fn record_sent(&self) {
        self.0.times.lock().sent = Some(Instant::now());
        self.0.sent.notify_waiters();
    }

    pub(crate) fn record_flushed(&self) {
        self.0.times.lock().flushed = Some(Instant::now());
        self.0.flushed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn upload_is_reported_only_while_bytes_leave() {
        let progress = Progress::default();
        let started_at = Instant::now();
        let mut reports = Vec::new();
        let traffic = async {
            for _ in 0..3 {
                sleep(Duration::from_secs(4)).await;
                progress.record_sent();
                sleep(REPORT_INTERVAL / 2).await;
                progress.record_sent();
                sleep(REPORT_INTERVAL / 2).await;
            }
            sleep(Duration::from_secs(30)).await;
            progress.record_received(4000);
            sleep(Duration::from_secs(30)).await;
        };
        let report = || reports.push(started_at.elapsed().as_secs());
        tokio::select! {
            never = progress.watch_uploads(report) => match never {},
            () = traffic => {}
        }
        assert_eq!(reports, [4, 9, 14]);
    }

    #[tokio::test(start_paused = true)]
    async fn answer_is_awaited_while_data_moves() {
        let limit = Duration::from_secs(5);
        let heartbeat: fn(&Progress) = |progress| progress.record_received(8);
        let download: fn(&Progress) = |progress| progress.record_received(4000);
        for (step, steps, expected) in [
            (heartbeat, 1000, limit),
            (download, 30, limit * 7),
            (Progress::record_sent, 30, limit * 7),
            (download, 1000, Progress::MAX_DELAY),
        ] {
            let progress = Progress::default();
            let traffic = async {
                for _ in 0..steps {
                    sleep(Duration::from_millis(990)).await;
                    step(&progress);
                }
                pending::<()>().await;
            };
            let started_at = Instant::now();
            assert_eq!(progress.timeout(limit, traffic).await, None);
            assert_eq!(started_at.elapsed(), expected);
        }
    }
}
