//! The sending side of an async-nats connection: publishes, requests, subscriptions and round
//! trips.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::client::{PublishErrorKind, RequestErrorKind};
use async_nats::{Client, Request};
use bytes::Bytes;
use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::debug;
use weida_net::Progress;

use super::message::IncomingMessage;
use crate::client::Broker;
use crate::codec::Subject;

/// Number of recently denied subjects to keep for pending requests.
const MAX_DENIALS: usize = 64;

/// A message is a long download once it has taken this time, and this much of it has arrived.
const LONG_DOWNLOAD: (Duration, u64) = (Duration::from_secs(1), 16 << 10);

/// The totals that a connection has received.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Received {
    pub(super) bytes: u64,
    messages: u64,
}

impl Received {
    /// Returns whether a part of a message has arrived since `before`, but no whole one.
    pub(crate) const fn is_within_message(self, before: Self) -> bool {
        self.has_grown(before) && self.messages == before.messages
    }

    const fn has_grown(self, before: Self) -> bool {
        self.bytes >= before.bytes + Progress::MIN_BYTES
    }
}

/// A cloneable handle for sending on one connection.
#[derive(Clone)]
pub(crate) struct ClientHandle(Arc<Inner>);

struct Inner {
    client: Client,
    echo: async_nats::Subject,
    inbox_prefix: Box<str>,
    denials: Denials,
    response_timeout: Duration,
    /// The first reading of the totals after the last complete message.
    last_message: Mutex<(Received, Instant)>,
}

/// A message to publish.
#[derive(Debug, Clone)]
pub(crate) struct OutgoingMessage {
    pub(crate) subject: Subject,
    pub(crate) payload: Bytes,
}

impl OutgoingMessage {
    pub(crate) fn new(subject: Subject, payload: impl Into<Bytes>) -> Self {
        Self {
            subject,
            payload: payload.into(),
        }
    }
}

/// The error of a publish or request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("the message exceeds the server's max_payload")]
    TooLarge,
    #[error("no permission to publish to the subject")]
    Denied,
    #[error("no responders")]
    NoResponders,
    #[error("the request timed out")]
    TimedOut,
    #[error("the connection was closed")]
    Closed,
}

impl ClientHandle {
    pub(super) fn new(client: Client, echo: &str, broker: &Broker) -> Self {
        Self(Arc::new(Inner {
            client,
            echo: echo.into(),
            inbox_prefix: format!("{}.", broker.nats.inbox_prefix).into(),
            denials: Denials::default(),
            last_message: Mutex::new((Received::default(), Instant::now())),
            response_timeout: broker.nats.answer_timeout.get(),
        }))
    }

    pub(crate) fn response_timeout(&self) -> Duration {
        self.0.response_timeout
    }

    /// Returns whether `subject` is below our inbox prefix.
    pub(crate) fn is_inbox(&self, subject: &str) -> bool {
        subject.starts_with(&*self.0.inbox_prefix)
    }

    /// Returns a unique inbox subject.
    pub(crate) fn new_inbox(&self) -> String {
        self.0.client.new_inbox()
    }

    /// Publishes an echo message. [`ConnectionEvent::Echo`](super::ConnectionEvent::Echo) reports
    /// its arrival.
    pub(crate) async fn send_echo(&self) -> Result<(), RequestError> {
        let sent = self.0.client.publish(self.0.echo.clone(), Bytes::new());
        sent.await.map_err(publish_error)
    }

    /// Performs a round trip on a private inbox, after which all earlier messages from the server
    /// have reached their subscriptions. Returns false if it times out or is denied.
    pub(crate) async fn round_trip(&self, limit: Duration) -> bool {
        let echo = async {
            let client = &self.0.client;
            let inbox = self.new_inbox();
            let Ok(mut reader) = client.subscribe(inbox.clone()).await else {
                return false;
            };
            client.publish(inbox, Bytes::new()).await.is_ok() && reader.next().await.is_some()
        };
        timeout(limit, echo).await.unwrap_or(false)
    }

    /// Queues a message without confirming its arrival.
    pub(crate) async fn publish_plain(
        &self,
        subject: &Subject,
        payload: Bytes,
        reply: Option<String>,
    ) -> Result<(), RequestError> {
        let client = &self.0.client;
        let subject = subject.as_str().to_owned();
        let published = match reply {
            None => client.publish(subject, payload).await,
            Some(reply) => client.publish_with_reply(subject, reply, payload).await,
        };
        published.map_err(publish_error)
    }

    pub(crate) fn received(&self) -> Received {
        let statistics = self.0.client.statistics();
        let received = Received {
            bytes: statistics.in_bytes.load(Ordering::Relaxed),
            messages: statistics.in_messages.load(Ordering::Relaxed),
        };
        let mut last_message = self.0.last_message.lock();
        if received.messages > last_message.0.messages {
            *last_message = (received, Instant::now());
        }
        received
    }

    /// Returns whether the last bytes that arrived belong to a long download that is incomplete.
    pub(crate) fn is_in_long_download(&self) -> bool {
        let (time, bytes) = LONG_DOWNLOAD;
        let received = self.received();
        let (before, since) = *self.0.last_message.lock();
        received.bytes >= before.bytes + bytes && since.elapsed() >= time
    }

    /// Sends a request and waits for its reply. `limit` is the time without incoming data, because
    /// the reply may wait behind large messages.
    pub(crate) async fn request(
        &self,
        message: &OutgoingMessage,
        limit: Duration,
    ) -> Result<IncomingMessage, RequestError> {
        let request = Request::new()
            .payload(message.payload.clone())
            .timeout(Some(limit.max(Progress::MAX_DELAY)));
        let mut reply = pin!(self.send_request(message.subject.as_str(), request));
        loop {
            let before = self.received();
            if let Ok(reply) = timeout(limit, &mut reply).await {
                return reply;
            }
            if !self.received().has_grown(before) {
                return Err(RequestError::TimedOut);
            }
        }
    }

    /// Sends a request with its own headers and timeout, and waits for its reply.
    pub(crate) async fn send_request(
        &self,
        subject: &str,
        request: Request,
    ) -> Result<IncomingMessage, RequestError> {
        let inner = &*self.0;
        let since = inner.denials.sequence();
        let response = inner.client.send_request(subject.to_owned(), request);
        let result = tokio::select! {
            biased;
            result = response => result,
            () = inner.denials.wait_for(subject, since) => return Err(RequestError::Denied),
        };
        let reply = result.map_err(|error| match error.kind() {
            RequestErrorKind::TimedOut => RequestError::TimedOut,
            RequestErrorKind::NoResponders => RequestError::NoResponders,
            RequestErrorKind::MaxPayloadExceeded => RequestError::TooLarge,
            RequestErrorKind::InvalidSubject | RequestErrorKind::Other => RequestError::Closed,
        })?;
        let reply = IncomingMessage::new(reply);
        match reply.header_error {
            None => Ok(reply),
            Some(_) => Err(RequestError::Closed),
        }
    }

    /// Fails the pending requests to a subject that the server has denied.
    pub(crate) fn deny(&self, subject: &str) {
        self.0.denials.add(subject);
    }

    pub(super) fn client(&self) -> &Client {
        &self.0.client
    }

    /// Flushes all queued operations to the socket.
    pub(crate) async fn flush(&self) {
        let flushed = timeout(self.0.response_timeout, self.0.client.flush()).await;
        if !matches!(flushed, Ok(Ok(()))) {
            debug!("failed to flush connection");
        }
    }
}

fn publish_error(error: async_nats::PublishError) -> RequestError {
    match error.kind() {
        PublishErrorKind::MaxPayloadExceeded => RequestError::TooLarge,
        PublishErrorKind::Send | PublishErrorKind::InvalidSubject => RequestError::Closed,
    }
}

/// The subjects that the server has denied recently, each with a sequence number.
#[derive(Debug, Default)]
struct Denials(watch::Sender<VecDeque<(u64, Box<str>)>>);

impl Denials {
    /// Returns the sequence number of the latest denial.
    fn sequence(&self) -> u64 {
        self.0.borrow().back().map_or(0, |(sequence, _)| *sequence)
    }

    fn add(&self, subject: &str) {
        self.0.send_modify(|recent| {
            let last = recent.back().map_or(0, |(sequence, _)| *sequence);
            if recent.len() >= MAX_DENIALS {
                recent.pop_front();
            }
            recent.push_back((last + 1, subject.into()));
        });
    }

    /// Waits until `subject` is denied after the sequence number `since`.
    async fn wait_for(&self, subject: &str, since: u64) {
        let is_new =
            |(sequence, denied): &(u64, Box<str>)| *sequence > since && **denied == *subject;
        let mut recent = self.0.subscribe();
        // This cannot fail, because `self` holds the sender.
        drop(recent.wait_for(|recent| recent.iter().any(is_new)).await);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn denial_wakes_only_waiters_for_its_subject() {
        let denials = Denials::default();
        let since = denials.sequence();
        assert!(denials.wait_for("a", since).now_or_never().is_none());
        denials.add("b");
        assert!(denials.wait_for("a", since).now_or_never().is_none());
        denials.add("a");
        denials.wait_for("a", since).await;
        assert!(
            denials
                .wait_for("a", denials.sequence())
                .now_or_never()
                .is_none()
        );
    }
}
