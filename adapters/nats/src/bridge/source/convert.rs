//! Turns a NATS message into an envelope.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use weida_bridge::{AckTag, DropCause, Envelope, Meta, Route, SessionRef, SourceHandle, Topic};

use crate::bridge::headers::Crossing;
use crate::bridge::names::NATS;
use crate::client::{Broker, Incoming, Unreadable};
use crate::codec::{BadHeaders, HeaderBlock, Headers, MessageRef, QueueGroup};
use crate::metrics::BrokerMetrics;
use crate::state::AckAddress;

/// A message for the route.
pub(super) struct Converted {
    pub(super) envelope: Envelope,
    /// Why the message has to be dead-lettered instead of delivered.
    error: Option<(DropCause, String)>,
}

impl Converted {
    /// Adds the message to the source's backlog.
    pub(super) fn offer(self, source: &mut SourceHandle, tag: Option<AckTag>) {
        match self.error {
            None => source.push(tag, self.envelope),
            Some((cause, reason)) => source.reject(tag, self.envelope, cause, reason),
        }
    }
}

/// Converts the messages of one source.
pub(super) struct Converter {
    max_message_bytes: usize,
    queue: Option<Box<str>>,
    /// Shared by consecutive messages with the same subject.
    last_topic: Topic,
    /// The metadata of a core message to `last_topic` without headers or a reply subject.
    plain_meta: Option<Meta>,
    session: Arc<SessionRef>,
}

impl Converter {
    pub(super) fn new(broker: &Broker, route: &Route, queue: Option<&QueueGroup>) -> Self {
        Self {
            max_message_bytes: route.max_message_bytes,
            queue: queue.map(|queue| queue.as_str().into()),
            last_topic: Topic::new(&NATS, ""),
            plain_meta: None,
            session: Arc::new(SessionRef {
                adapter: "nats",
                listener: (*broker.name).into(),
                principal: None,
                foreign: (&*broker.name).into(),
                address: broker.urls.first().map(ToString::to_string),
            }),
        }
    }

    /// Converts a message of a core subscription. Returns `None` for a status of the server.
    pub(super) fn message(
        &mut self,
        message: MessageRef<'_>,
        now: Instant,
        metrics: &BrokerMetrics,
    ) -> Option<Converted> {
        let mut error = None;
        let mut block = HeaderBlock::default();
        if !message.headers.is_empty() {
            match HeaderBlock::parse(message.headers) {
                Ok(parsed) => block = parsed,
                Err(why) => error = Some(malformed(why)),
            }
        }
        if block.status.is_some() {
            return None;
        }
        if block.unreadable > 0 {
            error = Some((
                DropCause::BadPayload,
                "a header value is not UTF-8".to_owned(),
            ));
        }
        if self.last_topic.as_str().as_bytes() != message.subject {
            let subject = String::from_utf8_lossy(message.subject);
            if matches!(subject, Cow::Owned(_)) {
                error = Some((
                    DropCause::BadName,
                    format!("subject {subject:?} is not UTF-8"),
                ));
            }
            (self.last_topic, self.plain_meta) = (Topic::new(&NATS, subject), None);
        }
        let mut converted = self.start(Bytes::copy_from_slice(message.payload), error, now);
        let has_reply = message.reply.is_some();
        let is_plain = !has_reply && block.headers.is_empty();
        match &self.plain_meta {
            Some(meta) if is_plain => converted.envelope.meta = meta.clone(),
            _ => {
                self.add_headers(&mut converted, &block.headers, has_reply, None, metrics);
                self.plain_meta = is_plain.then(|| converted.envelope.meta.clone());
            }
        }
        Some(converted)
    }

    /// Converts a message that a consumer delivered.
    pub(super) fn delivery(
        &mut self,
        message: Result<Incoming, Unreadable>,
        address: &AckAddress,
        now: Instant,
        metrics: &BrokerMetrics,
    ) -> Converted {
        let (subject, payload, headers, error) = match message {
            Ok(message) => (message.subject, message.payload, message.headers, None),
            Err(bad) => (
                bad.subject,
                bad.payload,
                Headers::new(),
                Some(malformed(bad.why)),
            ),
        };
        if self.last_topic.as_str() != subject.as_str() {
            self.last_topic = Topic::new(&NATS, subject.as_str());
        }
        let mut converted = self.start(payload, error, now);
        self.add_headers(&mut converted, &headers, true, Some(address), metrics);
        converted
    }

    /// Creates a message to `last_topic` without headers.
    fn start(
        &self,
        payload: Bytes,
        mut error: Option<(DropCause, String)>,
        now: Instant,
    ) -> Converted {
        let (size, limit) = (payload.len(), self.max_message_bytes);
        if size > limit {
            let reason = format!("the payload has {size} bytes; max_message_bytes is {limit}");
            error = Some((DropCause::TooLarge, reason));
        }
        let mut envelope = Envelope::new(self.last_topic.clone(), payload, now);
        envelope.session = Some(Arc::clone(&self.session));
        Converted { envelope, error }
    }

    fn add_headers(
        &self,
        converted: &mut Converted,
        headers: &Headers,
        has_reply: bool,
        delivered: Option<&AckAddress>,
        metrics: &BrokerMetrics,
    ) {
        let crossing = Crossing {
            subject: self.last_topic.as_str(),
            has_reply,
            headers,
            delivered,
            queue: self.queue.as_deref(),
        };
        match crossing.fill(&mut converted.envelope) {
            Ok(0) => {}
            Ok(removed) => {
                metrics.reserved_meta_removed.inc_by(removed);
            }
            Err(error) => converted.error = Some((DropCause::MetaTooLarge, error.to_string())),
        }
    }
}

fn malformed(why: BadHeaders) -> (DropCause, String) {
    let cause = match why {
        BadHeaders::TooLong { .. } => DropCause::MetaTooLarge,
        _ => DropCause::BadPayload,
    };
    (cause, format!("invalid NATS headers: {why}"))
}
