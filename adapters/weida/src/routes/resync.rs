//! Carries the requests of [`weida_engine::message::resync`] from a receiving gateway back to the sending
//! one. `docs/decisions/0046-between-gateways.md` specifies the formats.
//!
//! - A pusher sends a *query*: an empty transfer with the number of requests that it knows of. The
//!   receiver withholds the delivery report until its route's number differs, and then reports that
//!   number.
//! - A subscriber briefly subscribes to [`REQUEST_FILTER`].
//!
//! A request makes the source send all its state, so the sending gateway limits their rate. It
//! delays and merges the excess, and drops none.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use weida::{
    Acknowledgement, IncomingTransfer, Pusher, REFUSED_LEVEL, ReportMode, Subscriber, codes,
};
use weida_broker::transfer::{DeliveryReport, ReportQueue};
use weida_engine::{Backoff, Completer, ConnectionState, ResyncRequests, SourceHandle};

use crate::client::LinkState;
use crate::listener::resync::REQUEST_FILTER;
use crate::routes::headers;

/// Maximum number of unanswered queries per source. Beyond it, the oldest is refused, and its
/// sender repeats it after a backoff.
const MAX_QUERIES: usize = 4096;
/// Separates the frames of a request from those before them, which they could otherwise overtake.
const FRAME_GAP: Duration = Duration::from_millis(250);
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

/// Passes the `requests` of routes to the gateway that `subscriber` reads from, and repeats them on
/// each connection. Never returns.
pub(crate) async fn send_requests(
    subscriber: &Subscriber,
    link: &LinkState,
    mut requests: Vec<ResyncRequests>,
) {
    let mut states = link.subscribe();
    loop {
        let requested = poll_fn(|cx| {
            let polled = requests.iter_mut().map(|route| route.poll_next(cx));
            match polled.filter(Poll::is_ready).count() {
                0 => Poll::Pending,
                _ => Poll::Ready(()),
            }
        });
        tokio::select! {
            () = requested => {}
            Ok(()) = states.changed() => {}
        }
        states.mark_unchanged();
        if requests.iter().any(|route| route.count() > 0) && subscriber.peers_have_capability() {
            // A reload may have interrupted the last request. The next connection repeats one that
            // fails.
            let _: Result<(), _> = subscriber.unsubscribe(REQUEST_FILTER).await;
            sleep(FRAME_GAP).await;
            let _: Result<(), _> = subscriber.subscribe(REQUEST_FILTER).await;
            sleep(FRAME_GAP).await;
            let _: Result<(), _> = subscriber.unsubscribe(REQUEST_FILTER).await;
        }
    }
}

/// Passes the requests of subscribers to the source of `sink`. Never returns.
pub(crate) async fn forward_requests(requested: &Notify, sink: &Completer) {
    let mut limiter = RequestLimiter::new();
    loop {
        requested.notified().await;
        sink.request_resync();
        limiter.pause().await;
    }
}

/// Passes the requests of the gateway behind `pusher` to the source of `sink`. Never returns.
pub(crate) async fn receive_requests(pusher: &Pusher, link: &LinkState, sink: Completer) {
    sink.stateful_source().await;
    let mut states = link.subscribe();
    let mut known = 0;
    let mut backoff = Backoff::default();
    let mut limiter = RequestLimiter::new();
    loop {
        let is_connected = *states.borrow_and_update() == ConnectionState::Connected;
        let count = if is_connected && pusher.peers_have_capability() {
            query(pusher, link, known).await
        } else {
            None
        };
        match count {
            Some(count) if count > known => {
                known = count;
                backoff.reset();
                sink.request_resync();
                limiter.pause().await;
            }
            // The next receiver may be another process or route, which counts from 0.
            Some(_) | None => {
                known = 0;
                let delay = backoff.next(&mut rand::rng());
                let _: Result<_, _> = timeout(delay, states.changed()).await;
            }
        }
    }
}

/// Waits until the receiver's number of requests differs from `known`, and returns it.
async fn query(pusher: &Pusher, link: &LinkState, known: u64) -> Option<u64> {
    let accepted = Acknowledgement::Accepted.into();
    let meta = headers::encode_resync_query(known)
        .with_report([accepted, REFUSED_LEVEL])
        .with_report_mode(ReportMode::FinalOnly);
    let mut transfer = link.while_connected(pusher.open(meta)).await.ok()?;
    let mut cursors = transfer.cursors()?;
    drop(transfer.finish().ok()?);
    while cursors.offset(accepted).is_none() {
        cursors.changed().await?;
    }
    cursors.offset(accepted)
}

/// The unanswered queries at one pull source.
#[derive(Default)]
pub(crate) struct ResyncQueries {
    /// Created by the first query, which shows that a source behind a pusher holds state.
    requests: Option<ResyncRequests>,
    /// Each query, with the number of requests that its sender knows of.
    waiting: VecDeque<(IncomingTransfer, u64)>,
}

impl ResyncQueries {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Answers a query, or keeps it until the route's sink makes its next request.
    pub(crate) fn add(
        &mut self,
        (query, known): (IncomingTransfer, u64),
        source: &SourceHandle,
        reports: &mut ReportQueue,
    ) {
        let requests = &mut self.requests;
        let count = requests.get_or_insert_with(|| source.resync_requests());
        let count = count.count();
        if count != known {
            return report(
                &query,
                DeliveryReport::Acknowledged(Acknowledgement::Accepted, count),
                reports,
            );
        }
        self.waiting.push_back((query, known));
        self.refuse_oldest(MAX_QUERIES, reports);
    }

    /// Waits for a request of the route's sink, and returns the number of requests.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn next_request(&mut self) -> u64 {
        let Some(requests) = &mut self.requests else {
            return pending().await;
        };
        requests.next().await;
        requests.count()
    }

    /// Answers the queries of senders that know of fewer than `count` requests.
    pub(crate) fn answer(&mut self, count: u64, reports: &mut ReportQueue) {
        self.waiting.retain(|(query, known)| {
            if *known < count {
                report(
                    query,
                    DeliveryReport::Acknowledged(Acknowledgement::Accepted, count),
                    reports,
                );
            }
            *known >= count
        });
    }

    /// Releases the connections that have ended.
    pub(crate) fn remove_lost(&mut self) {
        self.waiting
            .retain(|(query, _)| !query.is_connection_lost());
    }

    /// Refuses all but the newest `keep` queries.
    pub(crate) fn refuse_oldest(&mut self, keep: usize, reports: &mut ReportQueue) {
        let excess = self.waiting.len().saturating_sub(keep);
        for (query, _) in self.waiting.drain(..excess) {
            report(&query, DeliveryReport::Refused(codes::CANCELED), reports);
        }
    }
}

fn report(query: &IncomingTransfer, report: DeliveryReport, reports: &mut ReportQueue) {
    if let Some(reporter) = query.reporter() {
        reports.send(reporter, report);
    }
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
