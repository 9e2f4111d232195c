//! Two heartbeats without a word end a connection. The library looks only when it sends one, up to half a heartbeat later. [amqp 16]

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// When a broker was last heard: noted by its stream, watched by whoever keeps the connection.
#[derive(Debug, Clone)]
pub(super) struct Pulse {
    state: Arc<Mutex<State>>,
    patience: Duration,
}

#[derive(Debug)]
struct State {
    heard: Instant,
    has_stopped: bool,
    reader: Waker,
}

impl Pulse {
    pub(super) fn new(heartbeat: Duration) -> Self {
        let state = State {
            heard: Instant::now(),
            has_stopped: false,
            reader: Waker::noop().clone(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            patience: heartbeat * 2,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What a read gave, or an error once the pulse has [stopped](Self::stopped).
    pub(super) fn read<T>(
        &self,
        read: Poll<io::Result<T>>,
        cx: &Context<'_>,
    ) -> Poll<io::Result<T>> {
        let mut state = self.state();
        match read {
            _ if state.has_stopped => return Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Ready(_) => state.heard = Instant::now(),
            Poll::Pending => state.reader.clone_from(cx.waker()),
        }
        read
    }

    /// Waits until the broker has been silent for too long, and ends the stream then.
    ///
    /// # Cancel safety
    /// Safe.
    pub(super) async fn stopped(&self) {
        loop {
            let heard = self.state().heard;
            sleep_until(heard + self.patience).await;
            let mut state = self.state();
            if state.heard == heard {
                state.has_stopped = true;
                return state.reader.wake_by_ref();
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
    async fn amqp_16_silence_ends_a_stream_after_two_heartbeats() {
        let (pulse, begun) = (Pulse::new(Duration::from_secs(10)), Instant::now());
        let reading = async {
            sleep(Duration::from_secs(19)).await;
            poll_fn(|cx| pulse.read(Poll::Ready(Ok(())), cx))
                .await
                .unwrap();
            poll_fn(|cx| pulse.read::<()>(Poll::Pending, cx)).await
        };
        let (read, ()) = tokio::join!(reading, pulse.stopped());
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(begun.elapsed(), Duration::from_secs(19 + 20));
    }
}
