//! Turns a NATS message into an envelope.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::{AckTag, DropCause, Envelope, Headers, Route, SessionRef, SourceHandle, Topic};

use crate::client::{Broker, IncomingMessage};
use crate::codec::{HeaderBlock, HeaderError, HeaderList, MessageRef, QueueGroup};
use crate::metrics::BrokerMetrics;
use crate::routes::headers::MappedProperties;
use crate::routes::topic::NATS;
use crate::state::AckSubject;

/// A message for the route.
pub(super) struct ConvertedMessage {
    pub(super) envelope: Envelope,
    /// Why the message has to be dead-lettered instead of delivered.
    error: Option<(DropCause, String)>,
}

impl ConvertedMessage {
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
    is_request: bool,
    queue: Option<Box<str>>,
    /// Shared by consecutive messages with the same subject.
    last_topic: Topic,
    /// Cached envelope headers for a core message to `last_topic` that has no headers and no reply
    /// subject.
    plain_headers: Option<Headers>,
    session: Arc<SessionRef>,
}

impl Converter {
    pub(super) fn new(broker: &Broker, route: &Route, queue: Option<&QueueGroup>) -> Self {
        Self {
            max_message_bytes: route.max_message_bytes,
            is_request: route.is_request,
            queue: queue.map(|queue| queue.as_str().into()),
            last_topic: Topic::new(&NATS, ""),
            plain_headers: None,
            session: Arc::new(SessionRef {
                adapter: "nats",
                listener: (*broker.name).into(),
                principal: None,
                claims: None,
                client_id: (&*broker.name).into(),
                address: broker.urls.first().map(ToString::to_string),
            }),
        }
    }

    /// Converts a message of a core subscription. Returns `None` for a status message from the
    /// server.
    pub(super) fn convert_core(
        &mut self,
        message: MessageRef<'_>,
        now: Instant,
        metrics: &BrokerMetrics,
    ) -> Option<ConvertedMessage> {
        let mut error = None;
        let mut block = HeaderBlock::default();
        if !message.headers.is_empty() {
            match HeaderBlock::parse(message.headers) {
                Ok(parsed) => block = parsed,
                Err(cause) => error = Some(malformed(cause)),
            }
        }
        if block.status.is_some() {
            return None;
        }
        if self.last_topic.as_str().as_bytes() != message.subject {
            let subject = String::from_utf8_lossy(message.subject);
            if matches!(subject, Cow::Owned(_)) {
                error = Some((
                    DropCause::BadName,
                    format!("subject {subject:?} is not UTF-8"),
                ));
            }
            self.last_topic = Topic::new(&NATS, subject);
            self.plain_headers = None;
        }
        let mut converted = self.new_message(Bytes::copy_from_slice(message.payload), error, now);
        let reply = message.reply;
        let is_plain = reply.is_none() && block.headers.is_empty();
        match &self.plain_headers {
            Some(headers) if is_plain => converted.envelope.headers = headers.clone(),
            _ => {
                self.add_headers(&mut converted, &block.headers, reply, None, metrics);
                self.plain_headers = is_plain.then(|| converted.envelope.headers.clone());
            }
        }
        Some(converted)
    }

    /// Converts a message that a consumer delivered.
    pub(super) fn convert_delivery(
        &mut self,
        message: IncomingMessage,
        ack_subject: &AckSubject,
        now: Instant,
        metrics: &BrokerMetrics,
    ) -> ConvertedMessage {
        if self.last_topic.as_str() != message.subject.as_str() {
            self.last_topic = Topic::new(&NATS, message.subject.as_str());
        }
        let mut converted =
            self.new_message(message.payload, message.header_error.map(malformed), now);
        self.add_headers(
            &mut converted,
            &message.headers,
            None,
            Some(ack_subject),
            metrics,
        );
        converted
    }

    /// Creates a message without a payload or headers.
    pub(super) fn empty_message(&mut self, topic: &str, now: Instant) -> ConvertedMessage {
        self.last_topic = Topic::new(&NATS, topic);
        self.plain_headers = None;
        self.new_message(Bytes::new(), None, now)
    }

    /// Creates a message to `last_topic` without headers.
    fn new_message(
        &self,
        payload: Bytes,
        mut error: Option<(DropCause, String)>,
        now: Instant,
    ) -> ConvertedMessage {
        let size = payload.len();
        let limit = self.max_message_bytes;
        if size > limit {
            let reason = format!("the payload has {size} bytes; max_message_bytes is {limit}");
            error = Some((DropCause::TooLarge, reason));
        }
        let mut envelope = Envelope::new(self.last_topic.clone(), payload, now);
        envelope.session = Some(Arc::clone(&self.session));
        ConvertedMessage { envelope, error }
    }

    fn add_headers(
        &self,
        converted: &mut ConvertedMessage,
        headers: &HeaderList,
        reply: Option<&[u8]>,
        ack_subject: Option<&AckSubject>,
        metrics: &BrokerMetrics,
    ) {
        let mapped = MappedProperties {
            subject: self.last_topic.as_str(),
            reply,
            is_request: self.is_request,
            headers,
            ack_subject,
            queue: self.queue.as_deref(),
        };
        match mapped.fill(&mut converted.envelope) {
            Ok(0) => {}
            Ok(removed) => {
                metrics.reserved_headers_removed.inc_by(removed);
            }
            Err(error) => converted.error = Some((DropCause::HeadersTooLarge, error.to_string())),
        }
    }
}

fn malformed(error: HeaderError) -> (DropCause, String) {
    let cause = match error {
        HeaderError::TooLong { .. } => DropCause::HeadersTooLarge,
        _ => DropCause::BadPayload,
    };
    (cause, format!("invalid NATS headers: {error}"))
}
