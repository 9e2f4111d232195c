//! The writing half of a connection: messages, requests, subscriptions, round trips.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_nats::client::{PublishErrorKind, RequestErrorKind};
use async_nats::{Client, Request};
use bytes::Bytes;
use futures_util::StreamExt;
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::debug;

use super::reader::{Incoming, Reader, to_map};
use crate::client::Broker;
use crate::codec::{Headers, QueueGroup, Subject};

/// Refused subjects that are remembered for those who wait for an answer from there.
const DENIALS: usize = 64;
/// Requests without an answer that one connection may remember.
const UNANSWERED: usize = 10_000;

/// The writing half; clones are one connection.
#[derive(Clone)]
pub(crate) struct Line(Arc<Inner>);

struct Inner {
    client: Client,
    echo: async_nats::Subject,
    inboxes: Box<str>,
    denials: Denials,
    answer_timeout: Duration,
    /// Requests without an answer: the library remembers each for as long as the connection lives.
    unanswered: AtomicUsize,
}

/// A message on its way to the server.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) subject: Subject,
    pub(crate) headers: Headers,
    pub(crate) payload: Bytes,
}

impl Outgoing {
    pub(crate) fn new(subject: Subject, payload: impl Into<Bytes>) -> Self {
        Self {
            subject,
            headers: Headers::new(),
            payload: payload.into(),
        }
    }
}

/// Why a message was not written, or an answer did not come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unsent {
    #[error("the message exceeds the server's max_payload")]
    TooLarge,
    #[error("no permission to publish to the subject")]
    Denied,
    #[error("no responders")]
    NoResponders,
    #[error("the request timed out")]
    TimedOut,
    #[error("the connection was closed")]
    Ended,
}

impl Line {
    pub(super) fn new(client: Client, echo: &str, broker: &Broker) -> Self {
        Self(Arc::new(Inner {
            client,
            echo: echo.into(),
            inboxes: format!("{}.", broker.nats.inbox_prefix).into(),
            denials: Denials::default(),
            answer_timeout: broker.nats.answer_timeout.get(),
            unanswered: AtomicUsize::new(0),
        }))
    }

    pub(crate) fn answer_timeout(&self) -> Duration {
        self.0.answer_timeout
    }

    /// Whether so many requests had no answer that another connection is due.
    pub(crate) fn is_worn(&self) -> bool {
        self.0.unanswered.load(Ordering::Relaxed) >= UNANSWERED
    }

    /// Whether answers to us go there.
    pub(crate) fn is_inbox(&self, subject: &str) -> bool {
        subject.starts_with(&*self.0.inboxes)
    }

    /// An address that nobody else has.
    pub(crate) fn new_inbox(&self) -> String {
        self.0.client.new_inbox()
    }

    /// Asks for a round trip; [`Heard::Echo`](super::Heard::Echo) is its end.
    pub(crate) async fn ask_echo(&self) -> Result<(), Unsent> {
        let asked = self.0.client.publish(self.0.echo.clone(), Bytes::new());
        asked.await.map_err(unsent)
    }

    /// A round trip that disturbs nobody: everything the server had written before is with its readers then. False when the server
    /// does not answer in time, or may not.
    pub(crate) async fn round_trip(&self, within: Duration) -> bool {
        let there_and_back = async {
            let (client, inbox) = (&self.0.client, self.new_inbox());
            let Ok(mut reader) = client.subscribe(inbox.clone()).await else {
                return false;
            };
            client.publish(inbox, Bytes::new()).await.is_ok() && reader.next().await.is_some()
        };
        timeout(within, there_and_back).await.unwrap_or(false)
    }

    /// Writes a message. That it arrives is not said by this.
    pub(crate) async fn publish(
        &self,
        message: Outgoing,
        reply: Option<&Subject>,
    ) -> Result<(), Unsent> {
        if message.headers.is_empty() {
            let reply = reply.map(|reply| reply.as_str().to_owned());
            return self.say(&message.subject, message.payload, reply).await;
        }
        let client = &self.0.client;
        let subject = message.subject.as_str().to_owned();
        let (headers, payload) = (to_map(&message.headers), message.payload);
        let published = match reply {
            None => client.publish_with_headers(subject, headers, payload).await,
            Some(reply) => {
                let reply = reply.as_str().to_owned();
                client
                    .publish_with_reply_and_headers(subject, reply, headers, payload)
                    .await
            }
        };
        published.map_err(unsent)
    }

    /// Writes a message without headers.
    pub(crate) async fn say(
        &self,
        to: &Subject,
        payload: Bytes,
        reply: Option<String>,
    ) -> Result<(), Unsent> {
        let (client, to) = (&self.0.client, to.as_str().to_owned());
        let said = match reply {
            None => client.publish(to, payload).await,
            Some(reply) => client.publish_with_reply(to, reply, payload).await,
        };
        said.map_err(unsent)
    }

    /// Writes a message and waits for its answer.
    pub(crate) async fn request(
        &self,
        message: &Outgoing,
        within: Duration,
    ) -> Result<Incoming, Unsent> {
        let inner = &*self.0;
        let since = inner.denials.now();
        let mut request = Request::new()
            .payload(message.payload.clone())
            .timeout(Some(within));
        if !message.headers.is_empty() {
            request = request.headers(to_map(&message.headers));
        }
        let subject = message.subject.as_str();
        let answered = inner.client.send_request(subject.to_owned(), request);
        tokio::select! {
            biased;
            answer = answered => match answer {
                Ok(message) => Incoming::new(message).map_err(|_unreadable| Unsent::Ended),
                Err(error) => Err(match error.kind() {
                    RequestErrorKind::TimedOut => {
                        inner.unanswered.fetch_add(1, Ordering::Relaxed);
                        Unsent::TimedOut
                    }
                    RequestErrorKind::NoResponders => Unsent::NoResponders,
                    RequestErrorKind::MaxPayloadExceeded => Unsent::TooLarge,
                    RequestErrorKind::InvalidSubject | RequestErrorKind::Other => Unsent::Ended,
                }),
            },
            () = inner.denials.of(subject, since) => Err(Unsent::Denied),
        }
    }

    /// Tells those who wait for an answer that the server refuses their subject.
    pub(crate) fn deny(&self, subject: &str) {
        self.0.denials.add(subject);
    }

    /// Subscribes. Whether the server allows it is heard by the [`Watch`](super::Watch).
    pub(crate) async fn subscribe(
        &self,
        subject: &str,
        queue: Option<&QueueGroup>,
    ) -> Result<Reader, Unsent> {
        let (client, subject) = (&self.0.client, subject.to_owned());
        let subscribed = match queue {
            None => client.subscribe(subject).await,
            Some(queue) => client.queue_subscribe(subject, queue.to_string()).await,
        };
        subscribed.map(Reader::new).map_err(|_gone| Unsent::Ended)
    }

    /// Everything written so far is with the system afterwards.
    pub(crate) async fn flush(&self) {
        let flushed = timeout(self.0.answer_timeout, self.0.client.flush()).await;
        if !matches!(flushed, Ok(Ok(()))) {
            debug!("failed to flush connection");
        }
    }
}

fn unsent(error: async_nats::PublishError) -> Unsent {
    match error.kind() {
        PublishErrorKind::MaxPayloadExceeded => Unsent::TooLarge,
        PublishErrorKind::Send | PublishErrorKind::InvalidSubject => Unsent::Ended,
    }
}

/// A subject that was refused, with its number.
type Denial = (u64, Box<str>);

/// Subjects that the server refused to us lately.
#[derive(Debug, Default)]
struct Denials {
    known: Mutex<(u64, Vec<Denial>)>,
    more: Notify,
}

impl Denials {
    fn now(&self) -> u64 {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).0
    }

    fn add(&self, subject: &str) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let (count, recent) = &mut *known;
        *count += 1;
        if recent.len() >= DENIALS {
            recent.remove(0);
        }
        recent.push((*count, subject.into()));
        drop(known);
        self.more.notify_waiters();
    }

    /// Waits until this subject is refused after the moment `since`.
    async fn of(&self, subject: &str, since: u64) {
        loop {
            let more = self.more.notified();
            tokio::pin!(more);
            more.as_mut().enable();
            let denied = {
                let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
                let mut recent = known.1.iter();
                recent.any(|(at, denied)| *at > since && **denied == *subject)
            };
            if denied {
                return;
            }
            more.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn nats_8_a_denial_reaches_who_waits_for_that_subject() {
        let denials = Denials::default();
        let since = denials.now();
        assert!(denials.of("a", since).now_or_never().is_none());
        denials.add("b");
        assert!(denials.of("a", since).now_or_never().is_none());
        denials.add("a");
        denials.of("a", since).await;
        assert!(denials.of("a", denials.now()).now_or_never().is_none());
    }
}
