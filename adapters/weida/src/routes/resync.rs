//! Passes the requests of [`weida_engine::message::resync`] from other gateways to a route.
//!
//! A request makes the source send all its state, so the sending gateway limits their rate. It
//! delays and merges the excess, and drops none.

use std::future::pending;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use weida_engine::{Completer, ResyncRequests};

/// Number of requests that a route serves without delay.
const REQUEST_BURST: u32 = 4;
/// Interval between the requests that a route serves after a burst.
const REQUEST_INTERVAL: Duration = Duration::from_secs(5);

/// The rate limit for the requests that peers make of one route.
struct RequestLimiter {
    /// The time by which all requests so far would have been served without a burst.
    due: Instant,
}

impl RequestLimiter {
    fn new() -> Self {
        Self {
            due: Instant::now(),
        }
    }

    /// Counts a request, and waits until the next one may be served.
    async fn pause(&mut self) {
        let now = Instant::now();
        self.due = self.due.max(now) + REQUEST_INTERVAL;
        let ahead = self.due - now;
        sleep(ahead.saturating_sub(REQUEST_INTERVAL * (REQUEST_BURST - 1))).await;
    }
}

/// Passes the requests of gateways to the source of `sink`. Never returns.
pub(crate) async fn forward_requests(requested: &Notify, sink: &Completer) {
    let mut limiter = RequestLimiter::new();
    loop {
        requested.notified().await;
        sink.request_resync();
        limiter.pause().await;
    }
}

/// Waits for a request of a route's sink, and returns the number of requests so far.
///
/// # Cancel safety
/// This function is cancel safe.
pub(crate) async fn next_request(requests: &mut Option<ResyncRequests>) -> u64 {
    let Some(requests) = requests else {
        return pending().await;
    };
    requests.next().await;
    requests.count()
}
#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_after_a_burst_are_served_at_the_limited_rate() {
        let mut limiter = RequestLimiter::new();
        for _ in 0..2 {
            let start = Instant::now();
            let mut served_at = Vec::new();
            for _ in 0..6 {
                served_at.push(start.elapsed().as_secs());
                limiter.pause().await;
            }
            assert_eq!(served_at, [0, 0, 0, 0, 5, 10]);
            sleep(REQUEST_INTERVAL * REQUEST_BURST).await;
        }
    }
}
