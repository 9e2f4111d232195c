//! Converts the ZeroMQ messages of a socket into envelopes for one route.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tracing::warn;
use weida_engine::adapter::ComponentContext;
use weida_engine::{
    Ack, DropCause, Envelope, Headers, Outcome, RouteTableError, SourceHandle, Topic,
};

use crate::bridge::SocketPattern;
use crate::bridge::config::settings::{OVERHEAD_BYTES, SourceRoute};
use crate::bridge::framing::cbor::MAX_FRAMES;
use crate::bridge::framing::frames::FEED_HEADER;
use crate::bridge::framing::parsed::{ParsedMessage, SHAPE_HEADER, Shape};
use crate::bridge::listener::client::PeerSession;
use crate::bridge::socket_context::SocketContext;
use crate::core::has_prefix;

/// Smaller payloads are copied, because a slice keeps its read buffer of up to 128 KiB alive.
const COPY_THRESHOLD_BYTES: usize = 32 * 1024;

/// Minimum interval between two warnings about messages that cannot be converted.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The input of one route: converts messages and queues them for the route.
#[derive(Debug)]
pub(crate) struct RouteInput {
    pub(crate) config: SourceRoute,
    pub(crate) source: SourceHandle,
    socket: Arc<str>,
    socket_context: Arc<SocketContext>,
    /// Maximum payload size. The socket reads slightly more, for the topic and the reply envelope.
    max_message_bytes: usize,
    pattern: SocketPattern,
    /// The headers that record each [`Shape`].
    shape_headers: [Headers; Shape::ALL.len()],
    last_warning: Option<Instant>,
    /// Cache of the last topic frame and its converted topic.
    last_topic: Option<(Bytes, Topic)>,
    /// Always empty, because ZeroMQ has no acknowledgements.
    acks: Vec<Ack>,
}

/// Error returned when a message cannot be converted to an envelope.
#[derive(Debug)]
pub(crate) struct ConversionError {
    pub(crate) cause: DropCause,
    reason: String,
}

impl ConversionError {
    fn new(cause: DropCause, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { cause, reason }
    }
}

impl RouteInput {
    pub(crate) fn new(
        config: SourceRoute,
        socket_context: &Arc<SocketContext>,
        cx: &ComponentContext,
    ) -> Result<Self, RouteTableError> {
        let socket = &socket_context.config;
        Ok(Self {
            socket_context: Arc::clone(socket_context),
            source: cx.source(&config.route.id)?,
            socket: Arc::clone(&socket.name),
            max_message_bytes: socket.max_message_bytes,
            pattern: socket.pattern,
            shape_headers: Shape::ALL.map(|shape| shape_header(shape, &config)),
            last_warning: None,
            last_topic: None,
            acks: Vec::new(),
            config,
        })
    }

    /// Adds a message to the backlog, or reports why it cannot be converted.
    pub(crate) fn push(&mut self, peer: &PeerSession, frames: &[Bytes], now: Instant) {
        match self.build_envelope(peer, frames, frames, now) {
            Ok(envelope) => self.source.push(None, envelope),
            // A dead letter could be replayed, which would bypass the ACL.
            Err(error) if error.cause == DropCause::NotAuthorized => {
                self.discard(frames, &Outcome::Dropped(error.cause));
            }
            Err(ConversionError { cause, reason }) => {
                let dead_letter = self.dead_letter(peer, frames, now);
                self.source.reject(None, dead_letter, cause, reason);
            }
        }
    }

    /// Counts a message that is not passed to the route.
    pub(crate) fn discard(&self, frames: &[Bytes], outcome: &Outcome) {
        let payload_bytes = frames.last().map_or(0, Bytes::len);
        // A single frame is payload, which is never logged.
        let topic = match frames {
            [first, _, ..] if self.config.frames.begins_with_topic() => &first[..],
            _ => &[],
        };
        self.source.discard(topic, payload_bytes, outcome);
    }

    /// Passes the backlog to the route. Returns `Ready` once the route has accepted all of it.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.source.backlog() > 0 {
            let progress = self.source.poll_acks(cx, &mut self.acks);
            if progress.is_pending() && self.source.backlog() > 0 {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }

    /// Waits until the route has accepted the whole backlog. Cancel safe.
    pub(crate) async fn flush(&mut self) {
        poll_fn(|cx| self.poll_flush(cx)).await;
    }

    /// Fails if the socket has truncated the message.
    fn check_complete(&self, frames: &[Bytes]) -> Result<(), ConversionError> {
        if frames.len() > MAX_FRAMES {
            let reason = format!("the message has more than {MAX_FRAMES} frames and was not kept");
            return Err(ConversionError::new(DropCause::TooLarge, reason));
        }
        let limit = self.max_message_bytes;
        if frames.iter().map(Bytes::len).sum::<usize>() <= limit + OVERHEAD_BYTES {
            return Ok(());
        }
        let reason = format!(
            "the message exceeds `max_message_bytes` of socket {:?} ({limit}) and was not kept",
            self.socket
        );
        Err(ConversionError::new(DropCause::TooLarge, reason))
    }

    /// Converts `body`, which is `frames` without the envelope of a request. Logs a failure.
    pub(crate) fn build_envelope(
        &mut self,
        peer: &PeerSession,
        frames: &[Bytes],
        body: &[Bytes],
        now: Instant,
    ) -> Result<Envelope, ConversionError> {
        let converted = self.convert(peer, frames, body, now);
        let Err(ConversionError { cause, reason }) = &converted else {
            return converted;
        };
        if *cause == DropCause::NotAuthorized {
            let topic = body.first().map_or(&[][..], |frame| frame);
            self.socket_context.record_denied_message(peer, topic);
        } else if self
            .last_warning
            .is_none_or(|last| now >= last + WARNING_INTERVAL)
        {
            self.last_warning = Some(now);
            let route = &self.config.route.name;
            warn!(%route, %cause, reason, "cannot forward a ZeroMQ message");
        }
        converted
    }

    fn parse(&self, frames: &[Bytes]) -> Result<ParsedMessage, ConversionError> {
        let topics = self
            .pattern
            .has_topics()
            .then_some(self.config.topic_encoding);
        let parsed = self.config.frames.read(frames, topics);
        parsed.map_err(|error| ConversionError::new(DropCause::BadPayload, error.to_string()))
    }

    fn convert(
        &mut self,
        peer: &PeerSession,
        frames: &[Bytes],
        body: &[Bytes],
        now: Instant,
    ) -> Result<Envelope, ConversionError> {
        let authorize = |topic: &[u8]| {
            let topic = if self.pattern.has_topics() {
                topic
            } else {
                &[]
            };
            // The messages of a DEALER socket's peers are replies, which need no permission.
            let is_allowed = self.pattern == SocketPattern::Dealer
                || peer.login.permissions.read().may_publish(topic);
            if is_allowed {
                Ok(())
            } else {
                Err(ConversionError::new(DropCause::NotAuthorized, ""))
            }
        };
        // The ACL rule applies to the first frame even if the layout treats it as a payload.
        let first = body.first().map_or(&[][..], |frame| frame);
        authorize(first)?;
        self.check_complete(frames)?;
        let ParsedMessage {
            shape,
            topic,
            payload,
            content_type,
            trace,
            headers,
        } = self.parse(body)?;
        if !has_prefix(first, &topic) {
            authorize(&topic)?;
        }
        if payload.len() > self.max_message_bytes {
            let size = payload.len();
            let limit = self.max_message_bytes;
            let reason = format!(
                "the payload has {size} bytes; `max_message_bytes` of socket {:?} is {limit}",
                self.socket
            );
            return Err(ConversionError::new(DropCause::TooLarge, reason));
        }
        let payload = if payload.len() < COPY_THRESHOLD_BYTES && !shape.is_cbor() {
            Bytes::copy_from_slice(&payload)
        } else {
            payload
        };
        let mut envelope = Envelope::new(self.topic(&topic)?, payload, now);
        envelope.content_type = content_type;
        envelope.trace = trace;
        envelope.headers = if self.config.frames.is_transparent() {
            self.shape_headers[shape as usize].clone()
        } else {
            mark_feed(headers, &self.config)
        };
        if self.config.keeps_total_order {
            envelope.ordering_key = Some(Bytes::new());
        }
        if self.config.route.add_client_headers {
            let principal = peer.session.principal.as_ref();
            let routing_id = Some(&*peer.session.client_id).filter(|id| !id.is_empty());
            for (name, value) in [
                ("gateway.principal", principal.map(|name| name.as_str())),
                ("zmq.routing-id", routing_id),
            ] {
                if let Some(value) = value {
                    envelope.headers.push(name, value).map_err(|error| {
                        ConversionError::new(DropCause::HeadersTooLarge, error.to_string())
                    })?;
                }
            }
        }
        envelope.session = Some(Arc::clone(&peer.session));
        let is_allowed = peer
            .login
            .permissions
            .read()
            .may_route(&self.config.route, &envelope);
        if is_allowed {
            Ok(envelope)
        } else {
            Err(ConversionError::new(DropCause::NotAuthorized, ""))
        }
    }

    /// Builds the dead letter of an unconvertible message. If the frames do not match the layout,
    /// its payload holds all of them as a CBOR array. A truncated message has no payload.
    fn dead_letter(&self, peer: &PeerSession, frames: &[Bytes], now: Instant) -> Envelope {
        let topic = if self.pattern.has_topics() {
            frames.first()
        } else {
            None
        };
        let parsed = match self.check_complete(frames) {
            Ok(()) => self
                .parse(frames)
                .unwrap_or_else(|_| ParsedMessage::cbor(topic, frames)),
            Err(_) => {
                let topic = topic.filter(|topic| frames.len() > 1 && topic.len() <= OVERHEAD_BYTES);
                ParsedMessage {
                    topic: topic.cloned().unwrap_or_default(),
                    ..ParsedMessage::default()
                }
            }
        };
        let name = self.config.topic_encoding.read(&parsed.topic);
        let name = name.unwrap_or_else(|_| String::from_utf8_lossy(&parsed.topic));
        let payload = Bytes::copy_from_slice(&parsed.payload);
        let topic = Topic::new(self.config.topic_separator.syntax(), &*name);
        let mut envelope = Envelope::new(topic, payload, now);
        envelope.content_type = parsed.content_type;
        envelope.headers = if self.config.frames.is_transparent() {
            self.shape_headers[parsed.shape as usize].clone()
        } else {
            parsed.headers
        };
        envelope.session = Some(Arc::clone(&peer.session));
        envelope
    }

    fn topic(&mut self, frame: &Bytes) -> Result<Topic, ConversionError> {
        if let Some((last, topic)) = &self.last_topic
            && last.len() == frame.len()
            && has_prefix(frame, last)
        {
            return Ok(topic.clone());
        }
        let name = self.config.topic_encoding.read(frame).map_err(|cause| {
            ConversionError::new(cause, "the topic is not UTF-8; set `topic_encoding`")
        })?;
        let topic = Topic::new(self.config.topic_separator.syntax(), &*name);
        self.last_topic = Some((Bytes::copy_from_slice(frame), topic.clone()));
        Ok(topic)
    }
}

/// Returns the headers that let a ZeroMQ destination restore a message of this shape.
fn shape_header(shape: Shape, config: &SourceRoute) -> Headers {
    let mut headers = Headers::new();
    // A route that gives a single frame a topic wants that topic to be published.
    let gains_topic = shape == Shape::Single && !config.route.topic.is_identity();
    let is_default = shape == Shape::Single && config.route.is_request;
    if config.keeps_frames && !gains_topic && !is_default {
        // One short header is within the limit.
        let _: Result<(), _> = headers.push(SHAPE_HEADER, shape.as_str());
    }
    mark_feed(headers, config)
}

fn mark_feed(mut headers: Headers, config: &SourceRoute) -> Headers {
    if config.marks_feed {
        // At the size limit, the message's own headers take precedence.
        let _: Result<(), _> = headers.push(FEED_HEADER, "1");
    }
    headers
}
