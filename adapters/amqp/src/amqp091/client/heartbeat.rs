//! Ends a connection after two heartbeat intervals of silence. `lapin` checks only when it sends a
//! heartbeat, which can be up to half an interval late.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The time of the last read from the broker. The stream updates it and the connection task watches
/// it.
#[derive(Debug, Clone)]
pub(super) struct HeartbeatMonitor {
    state: Arc<Mutex<State>>,
    timeout: Duration,
}

#[derive(Debug)]
struct State {
    last_read: Instant,
    has_expired: bool,
    read_waker: Waker,
}

impl HeartbeatMonitor {
    pub(super) fn new(heartbeat: Duration) -> Self {
        let state = State {
            last_read: Instant::now(),
            has_expired: false,
            read_waker: Waker::noop().clone(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            timeout: heartbeat * 2,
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
