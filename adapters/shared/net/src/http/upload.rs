//! Lets earlier uploads finish first. If all connections shared a slow line, each would move too
//! little to show progress, and all would time out together.
//!
//! A large body counts until the socket has sent it. A small one fits into the socket's buffer, so
//! it counts until its response arrives. A server that takes its time needs many of those at once,
//! so the window allows for the time that responses take when little else is on the line.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::socket::MAX_UNSENT;
use crate::{Upload, Uploads};

/// How often the first waiting request checks whether an upload is stuck.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The requests of one client that wait for their turn on the line.
#[derive(Debug)]
pub(super) struct UploadQueue {
    state: Mutex<State>,
    /// Held by the first waiting request. The lock is fair.
    first: tokio::sync::Mutex<()>,
    finished: Notify,
}

#[derive(Debug)]
struct State {
    uploads: Uploads,
    /// The moving average of the time until a small request has its response.
    response_time: Option<Duration>,
    /// The part of `response_time` that does not depend on the other requests.
    answer_time: Duration,
}

/// An upload that counts until it is dropped.
pub(super) struct UploadPermit<'a>(&'a UploadQueue, Upload);

impl UploadQueue {
    pub(super) fn new() -> Self {
        let state = State {
            uploads: Uploads::new(Instant::now()),
            response_time: None,
            answer_time: Duration::ZERO,
        };
        Self {
            state: Mutex::new(state),
            first: tokio::sync::Mutex::default(),
            finished: Notify::new(),
        }
    }

    /// Waits until a body of this size may be sent. Cancel safe.
    pub(super) async fn acquire(&self, bytes: usize) -> Option<UploadPermit<'_>> {
        if bytes == 0 {
            return None;
        }
        let _first = self.first.lock().await;
        loop {
            if let Some(upload) = self.try_start(bytes) {
                return Some(UploadPermit(self, upload));
            }
            timeout(CHECK_INTERVAL, self.finished.notified())
                .await
                .unwrap_or_default();
        }
    }

    fn try_start(&self, bytes: usize) -> Option<Upload> {
        let now = Instant::now();
        let uploads = &mut self.state.lock().uploads;
        (uploads.room(now) > 0).then(|| uploads.start(bytes, now))
    }

    /// Records that a request with a body of `bytes` had its response after `time`.
    pub(super) fn on_response(&self, bytes: usize, time: Duration) {
        if bytes >= MAX_UNSENT {
            return;
        }
        let mut state = self.state.lock();
        let average = state.response_time.map_or(time, |old| (old * 7 + time) / 8);
        state.response_time = Some(average);
        // With a larger window, a longer time may be spent waiting for the line.
        if average < state.answer_time || state.uploads.is_minimal() {
            state.answer_time = average;
            state.uploads.set_answer_time(average);
        }
    }
}

impl Drop for UploadPermit<'_> {
    fn drop(&mut self) {
        self.0.state.lock().uploads.finish(self.1, Instant::now());
        self.0.finished.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::time::{sleep, sleep_until};

    use super::*;

    const BODY_BYTES: usize = 8000;
    const CONNECTIONS: u32 = 32;
    const ROUNDS: u32 = 30;

    /// Keeps all connections busy. Returns the longest time for a response, and the total time.
    async fn send_backlog(line_time: Duration, answer_time: Duration) -> (Duration, Duration) {
        let queue = UploadQueue::new();
        let start = Instant::now();
        let line_free_at = Cell::new(start);
        let longest = Cell::new(Duration::ZERO);
        let connection = async || {
            for _ in 0..ROUNDS {
                let _permit = queue.acquire(BODY_BYTES).await;
                let sent_at = Instant::now();
                line_free_at.set(line_free_at.get().max(sent_at) + line_time);
                sleep_until(line_free_at.get()).await;
                sleep(answer_time).await;
                queue.on_response(BODY_BYTES, sent_at.elapsed());
                longest.set(longest.get().max(sent_at.elapsed()));
            }
        };
        join_all((0..CONNECTIONS).map(|_| connection())).await;
        (longest.get(), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn small_bodies_take_turns_on_a_slow_line_and_keep_it_busy() {
        for line_time in [128, 1000, 2000].map(Duration::from_millis) {
            let (longest, total) = send_backlog(line_time, Duration::from_millis(300)).await;
            assert!(
                longest < Duration::from_secs(3) + line_time * 8,
                "{longest:?}"
            );
            assert!(
                total < line_time * CONNECTIONS * ROUNDS * 11 / 10,
                "{total:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_server_on_a_fast_line_gets_all_connections() {
        for answer_time in [1, 5, 20].map(Duration::from_secs) {
            let (_, total) = send_backlog(Duration::ZERO, answer_time).await;
            assert!(
                total < answer_time * (ROUNDS + 8),
                "{answer_time:?}: {total:?}"
            );
        }
    }
}
