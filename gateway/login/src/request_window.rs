//! Sends an authentication server only as many requests as it answers in time.
//!
//! Requests that hang must not block other logins, so a request gives up its place after a while.
//! But a server that is slow because of its queue would then get ever more requests, and answer
//! each too late. The time therefore grows with the signs of such a queue, and the number of places
//! shrinks if that is not enough.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use crate::fair_semaphore::{FairSemaphore, Permit};

/// The bounds of the number of places.
const MIN_PLACES: usize = 8;
const MAX_PLACES: usize = 64;

/// The least time for which an unanswered request keeps its place.
const MIN_HOLD: Duration = Duration::from_millis(250);

/// The most requests that have given up their place.
const MAX_HANGING: usize = 1024;

/// The places for requests to one server.
pub(crate) struct RequestWindow {
    places: Arc<FairSemaphore>,
    hanging: Semaphore,
    timeout: Duration,
    state: Mutex<State>,
}

struct State {
    places: usize,
    /// How long an unanswered request keeps its place.
    hold: Duration,
    /// The latency of the server without a queue.
    fastest: Duration,
    /// The last response, or the last time that the lack of one has raised `hold`.
    last_event: Option<Instant>,
}

impl RequestWindow {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            places: FairSemaphore::new(MAX_PLACES),
            hanging: Semaphore::new(MAX_HANGING),
            timeout,
            state: Mutex::new(State {
                places: MAX_PLACES,
                hold: MIN_HOLD,
                fastest: timeout,
                last_event: None,
            }),
        }
    }

    /// Waits for a place, at most for the timeout. This method is cancel safe.
    pub(crate) async fn acquire(&self, from: IpAddr) -> Option<Permit> {
        timeout(self.timeout, self.places.acquire(from))
            .await
            .ok()?
    }

    /// Runs a request, and returns `None` after the timeout.
    ///
    /// Only the latency of accepted logins counts, because many servers delay a rejection.
    pub(crate) async fn run<T>(
        &self,
        place: Permit,
        request: impl Future<Output = T>,
        is_accepted: impl FnOnce(&T) -> bool,
    ) -> Option<T> {
        let sent_at = Instant::now();
        let mut request = pin!(timeout_at(sent_at + self.timeout, request));
        let (response, place) = loop {
            if let Ok(response) = timeout(MIN_HOLD, &mut request).await {
                break (response.ok(), Some(place));
            }
            let hold = self.state.lock().hold;
            if sent_at.elapsed() >= hold
                && let Ok(_hanging) = self.hanging.try_acquire()
            {
                drop(place);
                break (request.await.ok(), None);
            }
        };
        let mut state = self.state.lock();
        if let Some(response) = &response {
            state.last_event = Some(Instant::now());
            if is_accepted(response) {
                state.record_latency(sent_at.elapsed(), self.timeout);
            }
        } else {
            state.record_timeout(sent_at, place.is_some());
        }
        state.hold = state.hold.min(2 * self.timeout);
        state.places = state.places.clamp(MIN_PLACES, MAX_PLACES);
        self.places.resize(state.places);
        response
    }
}

impl State {
    fn record_latency(&mut self, latency: Duration, timeout: Duration) {
        self.fastest = self.fastest.min(latency);
        let queued_for = latency - self.fastest;
        // It rises at once, well above the latency, and falls over one round of requests.
        let lowered = self.hold - self.hold / self.places as u32;
        self.hold = lowered.max(MIN_HOLD + 4 * queued_for);
        if queued_for > timeout / 2 {
            self.places -= 1;
        } else if queued_for < timeout / 4 {
            self.places += 1;
        }
    }

    fn record_timeout(&mut self, sent_at: Instant, has_place: bool) {
        // If the server has answered other requests meanwhile, only this one hangs.
        if self.last_event <= Some(sent_at) {
            self.last_event = Some(Instant::now());
            self.hold *= 2;
        }
        if has_place {
            self.places -= 1;
        }
    }
}
