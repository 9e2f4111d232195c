//! Watches the reads of a connection, and ends it after two heartbeat intervals of silence, or in a
//! [download](super::download) that is too slow. `lapin` checks for silence only when it sends a
//! heartbeat, which can be up to half an interval late.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::download::{Download, Pace, PartialBody};

/// A message that has been arriving for this long counts as a long download.
const LONG_DOWNLOAD: Duration = Duration::from_secs(10);
/// RabbitMQ closes the connection if a write waits for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a connection at [`Pace::Slow`] lasts after the message of a long download.
const SLOW_PACE_LASTS: Duration = Duration::from_secs(10);
/// How long it lasts if another message waits at the destination, and so holds up the queue.
const SLOW_PACE_LASTS_AT_MOST: Duration = Duration::from_secs(60);
/// How often the end of [`Pace::Slow`] is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the reads from the broker. The stream updates it and the connection task watches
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
    download: Option<Download>,
    /// The last read that belonged to a long download.
    last_long_read: Option<Instant>,
    /// Whether a download that is too slow ends the connection. `None` until it has a consumer.
    may_give_up: Option<bool>,
    has_expired: bool,
    read_waker: Waker,
}

impl HeartbeatMonitor {
    pub(super) fn new(heartbeat: Duration) -> Self {
        let state = State {
            last_read: Instant::now(),
            download: None,
            last_long_read: None,
            may_give_up: None,
            has_expired: false,
            read_waker: Waker::noop().clone(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            timeout: heartbeat * 2,
            pace: Pace::Normal,
        }
    }

    /// Records a consumer, and whether its queue outlasts the connection.
    pub(super) fn add_consumer(&self, is_queue_kept: bool) {
        let mut state = self.state.lock();
        let may_give_up = is_queue_kept && self.pace == Pace::Normal;
        state.may_give_up = Some(may_give_up && state.may_give_up != Some(false));
    }

    /// Records and returns the result of a read, or returns an error once the connection has to
    /// end.
    pub(super) fn record_read(
        &self,
        read: Poll<io::Result<usize>>,
        cx: &Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let state = &mut *self.state.lock();
        match &read {
            Poll::Ready(Ok(bytes)) => {
                state.last_read = Instant::now();
                if let Some(download) = &mut state.download {
                    download.on_read(*bytes as u64, state.last_read);
                    state.has_expired |= download.is_too_slow() && state.may_give_up == Some(true);
                    if state.last_read >= download.started_at + LONG_DOWNLOAD {
                        state.last_long_read = Some(state.last_read);
                    }
                }
                (state.download).take_if(|download| download.body.remaining_bytes == 0);
            }
            Poll::Ready(Err(_)) => {}
            Poll::Pending => state.read_waker.clone_from(cx.waker()),
        }
        if state.has_expired {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }

    /// Records that the last read has begun a message body.
    pub(super) fn record_body(&self, body: PartialBody) {
        let mut state = self.state.lock();
        state.download = Some(Download::new(body, state.last_read));
    }

    /// Returns whether a heartbeat is overdue, whether this monitor or `lapin` has noticed it first.
    pub(super) fn is_silent(&self) -> bool {
        self.pace == Pace::Normal && self.state.lock().last_read.elapsed() >= self.timeout * 3 / 4
    }

    /// Returns whether a body is arriving on `channel`, and has moved within `time`.
    pub(super) fn is_downloading(&self, channel: u16, time: Duration) -> bool {
        let state = self.state.lock();
        let is_on_channel = |download: Download| download.body.channel == channel;
        state.download.is_some_and(is_on_channel) && state.last_read.elapsed() < time
    }

    /// Returns whether a body on `channel` is incomplete, and needs [`Pace::Slow`].
    pub(super) fn needs_slow_pace(&self, channel: u16) -> bool {
        let state = self.state.lock();
        // The broker may cut off a message soon after its start, because of the one before it.
        let is_recent = |at: Instant| state.last_read < at + SEND_TIMEOUT;
        let was_long = state.last_long_read.is_some_and(is_recent);
        state.download.is_some_and(|download| {
            download.body.channel == channel && (was_long || download.is_too_slow())
        })
    }

    /// Waits until [`Pace::Slow`] is no longer needed. `held` returns the tag of the delivery that
    /// is arriving or at the destination, which the end of the connection would repeat.
    pub(super) async fn downloads_ended(&self, held: impl Fn() -> Option<u64>) {
        let mut needed_at = Instant::now();
        let mut long_tag = None;
        loop {
            let previous_tag = held();
            sleep(CHECK_INTERVAL).await;
            let tag = held();
            let is_long = |download: Download| download.started_at.elapsed() >= LONG_DOWNLOAD;
            if self.state.lock().download.is_some_and(is_long) {
                long_tag = tag;
                needed_at = Instant::now();
            } else if tag.is_some() && tag == long_tag {
                // The next message may be as large, and is sent only after this one's
                // acknowledgement.
                needed_at = Instant::now();
            }
            // A message that has only just begun is cheap to repeat.
            let is_cheap = tag.is_none() || tag != previous_tag;
            let limit = if is_cheap {
                SLOW_PACE_LASTS
            } else {
                SLOW_PACE_LASTS_AT_MOST
            };
            if needed_at.elapsed() >= limit {
                return;
            }
        }
    }

    /// Waits until the broker has been silent for too long, then fails the stream. At
    /// [`Pace::Slow`], silence counts only within a message.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(super) async fn expired(&self) {
        loop {
            let last_read = self.state.lock().last_read;
            sleep_until(last_read + self.timeout).await;
            if self.expire_if_silent(last_read) {
                return;
            }
            if self.pace == Pace::Slow {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Fails the stream now.
    pub(super) fn expire(&self) {
        let mut state = self.state.lock();
        state.has_expired = true;
        state.read_waker.wake_by_ref();
    }

    fn expire_if_silent(&self, since: Instant) -> bool {
        let mut state = self.state.lock();
        let expects_data = self.pace == Pace::Normal || state.download.is_some();
        let is_silent = expects_data && state.last_read == since;
        if is_silent {
            state.has_expired = true;
            state.read_waker.wake_by_ref();
        }
        is_silent
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::sleep;

    use super::*;

    const BODY: PartialBody = PartialBody {
        channel: 7,
        remaining_bytes: 800_000,
    };

    /// Reads the body at 8 kB/s.
    async fn download(monitor: &HeartbeatMonitor) -> io::Result<()> {
        monitor.record_body(BODY);
        for _ in 0..100 {
            sleep(Duration::from_secs(1)).await;
            poll_fn(|cx| monitor.record_read(Poll::Ready(Ok(8000)), cx)).await?;
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn slow_download_ends_a_connection_unless_a_queue_would_end_with_it() {
        for (queues_kept, is_given_up) in [
            (&[true, true][..], true),
            (&[false, true], false),
            (&[], false),
        ] {
            let monitor = HeartbeatMonitor::new(Duration::from_secs(10));
            for is_kept in queues_kept {
                monitor.add_consumer(*is_kept);
            }
            assert_eq!(download(&monitor).await.is_err(), is_given_up);
            assert_eq!(monitor.needs_slow_pace(BODY.channel), is_given_up);
            assert!(!monitor.needs_slow_pace(BODY.channel + 1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn message_that_is_cut_off_behind_a_long_download_needs_the_slow_pace() {
        for (pause, needs_slow_pace) in [(Duration::ZERO, true), (SEND_TIMEOUT, false)] {
            let monitor = HeartbeatMonitor::new(Duration::from_secs(10));
            download(&monitor).await.unwrap();
            sleep(pause).await;
            let read = poll_fn(|cx| monitor.record_read(Poll::Ready(Ok(100)), cx));
            read.await.unwrap();
            monitor.record_body(BODY);
            assert_eq!(monitor.needs_slow_pace(BODY.channel), needs_slow_pace);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_pace_lasts_until_shortly_after_a_long_download_is_acknowledged() {
        let mut monitor = HeartbeatMonitor::new(Duration::from_secs(1));
        monitor.pace = Pace::Slow;
        monitor.add_consumer(true);
        let started = Instant::now();
        let ended = monitor.downloads_ended(|| (started.elapsed().as_secs() < 200).then_some(1));
        tokio::select! {
            (read, ()) = async { tokio::join!(download(&monitor), ended) } => read.unwrap(),
            () = monitor.expired() => panic!("silence between messages is normal"),
        }
        assert!((209..=210).contains(&started.elapsed().as_secs()));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_pace_ends_between_the_messages_of_a_slow_destination() {
        let monitor = HeartbeatMonitor::new(Duration::from_secs(1));
        for (seconds_per_message, expected) in [(25, 25), (1000, 60)] {
            let started = Instant::now();
            let held = || Some(started.elapsed().as_secs() / seconds_per_message);
            monitor.downloads_ended(held).await;
            assert_eq!(started.elapsed().as_secs(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_ends_a_stream_after_two_heartbeats() {
        let monitor = HeartbeatMonitor::new(Duration::from_secs(10));
        let start = Instant::now();
        let reading = async {
            sleep(Duration::from_secs(19)).await;
            poll_fn(|cx| monitor.record_read(Poll::Ready(Ok(1)), cx))
                .await
                .unwrap();
            poll_fn(|cx| monitor.record_read(Poll::Pending, cx)).await
        };
        let (read, ()) = tokio::join!(reading, monitor.expired());
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed(), Duration::from_secs(19 + 20));
    }
}
