//! Ends a connection after two heartbeat intervals of silence. `lapin` checks only when it sends a
//! heartbeat, which can be up to half an interval late.
//!
//! RabbitMQ queues a whole message at its socket, and closes the connection if its next write then
//! waits for 30 s. On a slow line, its own heartbeat or the next delivery therefore ends every
//! download of a large message. The connection after such a loss is [`Pace::Slow`].

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

/// The heartbeat interval at [`Pace::Slow`].
pub(super) const SLOW_HEARTBEAT: Duration = Duration::from_secs(3600);
/// A message that has been arriving for this long counts as a long download.
const LONG_DOWNLOAD: Duration = Duration::from_secs(10);
/// How long a connection at [`Pace::Slow`] lasts without a long download. This also ends a dead one.
const SLOW_PACE_LASTS: Duration = Duration::from_secs(40);

/// What a connection lets the broker write while a message is on its way.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Pace {
    #[default]
    Normal,
    /// No heartbeats, and one delivery for each consumer.
    Slow,
}

/// The time of the last read from the broker. The stream updates it and the connection task watches
/// it.
#[derive(Debug, Clone)]
pub(super) struct HeartbeatMonitor {
    state: Arc<Mutex<State>>,
    timeout: Duration,
    pub(super) pace: Pace,
}

#[derive(Debug)]
struct State {
    last_read: Instant,
    /// The time of the last read that was not only a part of a message body.
    last_frame: Instant,
    has_expired: bool,
    read_waker: Waker,
}

impl HeartbeatMonitor {
    pub(super) fn new(heartbeat: Duration) -> Self {
        let state = State {
            last_read: Instant::now(),
            last_frame: Instant::now(),
            has_expired: false,
            read_waker: Waker::noop().clone(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            timeout: heartbeat * 2,
            pace: Pace::Normal,
        }
    }

    /// Records and returns the result of a read, or returns an error once the monitor has
    /// [expired](Self::expired).
    pub(super) fn record_read<T>(
        &self,
        read: Poll<io::Result<T>>,
        cx: &Context<'_>,
    ) -> Poll<io::Result<T>> {
        let mut state = self.state.lock();
        match read {
            _ if state.has_expired => return Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Ready(_) => state.last_read = Instant::now(),
            Poll::Pending => state.read_waker.clone_from(cx.waker()),
        }
        read
    }

    /// Records that the last read had a frame other than a message body.
    pub(super) fn record_frame(&self) {
        let mut state = self.state.lock();
        state.last_frame = state.last_read;
    }

    /// Returns when the last bytes arrived, if they belong to a body that has taken `at_least`.
    pub(super) fn download(&self, at_least: Duration) -> Option<Instant> {
        let state = self.state.lock();
        (state.last_read >= state.last_frame + at_least).then_some(state.last_read)
    }

    /// Returns the pace of the connection that replaces this one after it was lost.
    pub(super) fn next_pace(&self) -> Pace {
        match self.download(LONG_DOWNLOAD) {
            Some(_) => Pace::Slow,
            None => Pace::Normal,
        }
    }

    /// Waits until [`Pace::Slow`] is no longer needed.
    pub(super) async fn downloads_ended(&self) {
        let mut needed_at = Instant::now();
        while needed_at.elapsed() < SLOW_PACE_LASTS {
            sleep(LONG_DOWNLOAD / 4).await;
            needed_at = self.download(LONG_DOWNLOAD).unwrap_or(needed_at);
        }
    }

    /// Waits until the broker has been silent for too long, then fails the stream.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(super) async fn expired(&self) {
        loop {
            let last_read = self.state.lock().last_read;
            sleep_until(last_read + self.timeout).await;
            let mut state = self.state.lock();
            if state.last_read == last_read {
                state.has_expired = true;
                return state.read_waker.wake_by_ref();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pace_is_slow_only_around_long_downloads() {
        let monitor = HeartbeatMonitor::new(SLOW_HEARTBEAT);
        let cx = Context::from_waker(Waker::noop());
        let read = || assert!(monitor.record_read(Poll::Ready(Ok(())), &cx).is_ready());
        sleep(LONG_DOWNLOAD).await;
        read();
        monitor.record_frame();
        assert_eq!(monitor.next_pace(), Pace::Normal);
        let started = Instant::now();
        let download = async {
            for _ in 0..20 {
                sleep(LONG_DOWNLOAD).await;
                read();
            }
        };
        tokio::join!(download, monitor.downloads_ended());
        assert_eq!(monitor.next_pace(), Pace::Slow);
        assert_eq!(started.elapsed(), LONG_DOWNLOAD * 20 + SLOW_PACE_LASTS);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_ends_a_stream_after_two_heartbeats() {
        let monitor = HeartbeatMonitor::new(Duration::from_secs(10));
        let start = Instant::now();
        let reading = async {
            sleep(Duration::from_secs(19)).await;
            poll_fn(|cx| monitor.record_read(Poll::Ready(Ok(())), cx))
                .await
                .unwrap();
            poll_fn(|cx| monitor.record_read::<()>(Poll::Pending, cx)).await
        };
        let (read, ()) = tokio::join!(reading, monitor.expired());
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed(), Duration::from_secs(19 + 20));
    }
}
