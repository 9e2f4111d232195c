//! Resynchronization of mirrored state, such as MQTT retained messages or a key-value bucket.
//!
//! A sink that stores state calls [`Completer::request_resync`](crate::Completer::request_resync)
//! whenever its destination may have lost it. A source that holds state receives the request from
//! [`ResyncRequests`], and sends its current values through the route again. Other sources ignore
//! the request.
//!
//! - The source marks each value as [`Resent`], and keeps it in order with the live changes of its
//!   key.
//! - The sink filters out a resent message that it would not store, or whose value the destination
//!   already has. In a two-way bridge it also keeps a value that was written at the destination,
//!   because that value is on its way to the source.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use tokio::sync::watch;
use tokio_util::sync::ReusableBoxFuture;

use super::reserved::RESENT_HEADER;
use crate::message::envelope::Envelope;
use crate::message::headers::HeadersError;

/// The mark of a message that repeats a stored value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resent {
    /// A value that the route also forwards when it changes.
    Value,
    /// Like `Value`, but the source may not have sent it before, so every destination needs it.
    MaybeNew,
    /// A value that another route wrote to the source, and whose changes this route does not see.
    /// It is delivered only to the topic that it came from.
    ToOrigin,
}

impl Resent {
    /// Returns the mark of a message, or `None` for a live message.
    #[must_use]
    pub fn of(envelope: &Envelope) -> Option<Self> {
        envelope
            .headers
            .get(RESENT_HEADER)
            .map(|value| match value {
                "origin" => Self::ToOrigin,
                "new" => Self::MaybeNew,
                _ => Self::Value,
            })
    }

    /// Sets the mark of a message. One whose headers are at their size limit stays unmarked.
    pub fn mark(self, envelope: &mut Envelope) {
        let value = match self {
            Self::Value => "value",
            Self::MaybeNew => "new",
            Self::ToOrigin => "origin",
        };
        envelope.headers.retain(|name, _| name != RESENT_HEADER);
        let _: Result<(), HeadersError> = envelope.headers.push(RESENT_HEADER, value);
    }
}

/// The resynchronization state of one route.
#[derive(Debug, Default)]
pub(crate) struct Resync {
    requests: watch::Sender<u64>,
    has_stateful_source: watch::Sender<bool>,
}

impl Resync {
    pub(crate) fn request(&self) {
        self.requests.send_modify(|count| *count += 1);
    }

    pub(crate) fn subscribe(&self) -> ResyncRequests {
        self.has_stateful_source.send_replace(true);
        let count = self.requests.subscribe();
        ResyncRequests {
            next: ReusableBoxFuture::new(next_after(count.clone(), 0)),
            count,
        }
    }

    pub(crate) async fn stateful_source(&self) {
        let mut has_source = self.has_stateful_source.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _: bool = has_source.wait_for(|has_source| *has_source).await.is_ok();
    }
}

/// A source's receiver for the requests of its route's sink.
///
/// Requests that arrive while the source is busy are merged into one. So are all requests from
/// before the receiver was created.
#[derive(Debug)]
pub struct ResyncRequests {
    count: watch::Receiver<u64>,
    next: ReusableBoxFuture<'static, u64>,
}

impl ResyncRequests {
    /// Returns the number of requests so far. It is 0 unless the destination stores state.
    #[must_use]
    pub fn count(&self) -> u64 {
        *self.count.borrow()
    }

    /// Returns `Ready` if there has been a request since it last did.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let seen = ready!(self.next.poll(cx));
        self.next.set(next_after(self.count.clone(), seen));
        Poll::Ready(())
    }

    /// Waits until [`poll_next`](Self::poll_next) is ready.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) {
        poll_fn(|cx| self.poll_next(cx)).await;
    }
}

async fn next_after(mut count: watch::Receiver<u64>, seen: u64) -> u64 {
    let next = count.wait_for(|count| *count > seen).await;
    match next.map(|count| *count).ok() {
        Some(count) => count,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn requests_are_merged_and_reach_a_later_source() {
        let resync = Resync::default();
        assert!(resync.stateful_source().now_or_never().is_none());
        let mut early = resync.subscribe();
        assert!(resync.stateful_source().now_or_never().is_some());
        assert!(early.next().now_or_never().is_none());
        resync.request();
        resync.request();
        for mut requests in [early, resync.subscribe()] {
            assert!(requests.next().now_or_never().is_some());
            assert!(requests.next().now_or_never().is_none());
            assert_eq!(requests.count(), 2);
        }
    }
}
