//! Converts the ZeroMQ messages of a socket into envelopes for one route.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::time::Instant;
use tracing::warn;
use weida_bridge::adapter::ComponentContext;
use weida_bridge::{Ack, DropCause, Envelope, Outcome, RouteTableError, SourceHandle, Topic};

use super::frames::{FRAMES_CONTENT_TYPE, ParsedMessage, encode};
use super::settings::{SocketSettings, SourceRoute};
use super::socket_context::PeerSession;
use super::topics::ZEROMQ;

/// Allowance for a topic and a reply envelope in addition to the payload. The socket truncates a
/// message that exceeds `max_message_bytes` by more than this.
pub(super) const OVERHEAD_BYTES: usize = 64 * 1024;
/// Smaller payloads are copied, because a slice keeps its read buffer of up to 128 KiB alive.
const COPY_THRESHOLD_BYTES: usize = 32 * 1024;

/// The input of one route: converts messages and queues them for the route.
#[derive(Debug)]
pub(super) struct RouteInput {
    pub(super) config: SourceRoute,
    pub(super) source: SourceHandle,
    socket: Arc<str>,
    /// Maximum payload size. The socket reads slightly more, for the topic and the reply envelope.
    max_message_bytes: usize,
    /// Whether the socket type treats the first frame as the topic, whatever the frame layout.
    has_topics: bool,
    warned_about_frames: bool,
    /// Cache of the last topic frame and its converted topic.
    last_topic: Option<(Bytes, Topic)>,
    /// Always empty, because ZeroMQ has no acknowledgements.
    acks: Vec<Ack>,
}

/// Error returned when a message cannot be converted to an envelope.
#[derive(Debug)]
pub(super) struct ConversionError {
    pub(super) cause: DropCause,
    reason: String,
}

impl ConversionError {
    fn new(cause: DropCause, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { cause, reason }
    }
}

impl RouteInput {
    pub(super) fn new(
        config: SourceRoute,
        socket: &SocketSettings,
        cx: &ComponentContext,
    ) -> Result<Self, RouteTableError> {
        Ok(Self {
            source: cx.source(&config.route.id)?,
            socket: Arc::clone(&socket.name),
            max_message_bytes: socket.max_message_bytes,
            has_topics: socket.pattern.has_topics(),
            warned_about_frames: false,
            last_topic: None,
            acks: Vec::new(),
            config,
        })
    }

    /// Adds a message to the backlog, or reports why it cannot be converted.
    pub(super) fn push(&mut self, peer: &PeerSession, frames: &[Bytes], now: Instant) {
        match self.build_envelope(peer, frames, now) {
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
    pub(super) fn discard(&self, frames: &[Bytes], outcome: &Outcome) {
        let payload_bytes = frames.last().map_or(0, Bytes::len);
        self.source.discard(payload_bytes, outcome);
    }

    /// Passes the backlog to the route. Returns `Ready` once the route has accepted all of it.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.source.backlog() > 0 {
            let progress = self.source.poll_acks(cx, &mut self.acks);
            if progress.is_pending() && self.source.backlog() > 0 {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }

    /// Waits until the route has accepted the whole backlog. Cancel safe.
    pub(super) async fn flush(&mut self) {
        poll_fn(|cx| self.poll_flush(cx)).await;
    }

    /// Fails if the socket has truncated the message.
    pub(super) fn check_complete(&self, frames: &[Bytes]) -> Result<(), ConversionError> {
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

    /// Converts the frames of one message.
    pub(super) fn build_envelope(
        &mut self,
        peer: &PeerSession,
        frames: &[Bytes],
        now: Instant,
    ) -> Result<Envelope, ConversionError> {
        let parsed = self.config.frames.read(frames, self.has_topics);
        // The ACL rule applies to the topic frame even if the layout treats it as a payload.
        let acl_topic = frames.first().filter(|_| self.has_topics);
        let acl_topic = acl_topic.or_else(|| parsed.as_ref().ok().map(|parsed| &parsed.topic));
        if !peer.may_publish(acl_topic.map_or(&[], |topic| topic)) {
            return Err(ConversionError::new(DropCause::NotAuthorized, ""));
        }
        self.check_complete(frames)?;
        let ParsedMessage {
            topic,
            payload,
            is_cbor,
        } = parsed.map_err(|cause| self.frame_count_error(cause, frames.len()))?;
        if payload.len() > self.max_message_bytes {
            let (size, limit) = (payload.len(), self.max_message_bytes);
            let reason = format!(
                "the payload has {size} bytes; `max_message_bytes` of socket {:?} is {limit}",
                self.socket
            );
            return Err(ConversionError::new(DropCause::TooLarge, reason));
        }
        let payload = if payload.len() < COPY_THRESHOLD_BYTES && !is_cbor {
            Bytes::copy_from_slice(&payload)
        } else {
            payload
        };
        let mut envelope = Envelope::new(self.topic(&topic)?, payload, now);
        if is_cbor {
            envelope.content_type = Some(FRAMES_CONTENT_TYPE.into());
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
        Ok(envelope)
    }

    /// Builds the dead letter of an unconvertible message. If the frames do not match the layout,
    /// its payload holds all of them as a CBOR array. A truncated message has no payload.
    fn dead_letter(&self, peer: &PeerSession, frames: &[Bytes], now: Instant) -> Envelope {
        let parsed = match self.check_complete(frames) {
            Ok(()) => self.config.frames.read(frames, self.has_topics),
            Err(_) => Ok(ParsedMessage {
                topic: match frames {
                    [topic, _, ..] if self.has_topics && topic.len() <= OVERHEAD_BYTES => {
                        topic.clone()
                    }
                    _ => Bytes::new(),
                },
                payload: Bytes::new(),
                is_cbor: false,
            }),
        };
        let parsed = parsed.unwrap_or_else(|_| ParsedMessage {
            topic: match frames {
                [topic, ..] if self.has_topics => topic.clone(),
                _ => Bytes::new(),
            },
            payload: encode(frames),
            is_cbor: true,
        });
        let name = self.config.topic_encoding.read(&parsed.topic);
        let name = name.unwrap_or_else(|_| String::from_utf8_lossy(&parsed.topic));
        let payload = Bytes::copy_from_slice(&parsed.payload);
        let mut envelope = Envelope::new(Topic::new(&ZEROMQ, &*name), payload, now);
        envelope.content_type = parsed.is_cbor.then(|| FRAMES_CONTENT_TYPE.into());
        envelope.session = Some(Arc::clone(&peer.session));
        envelope
    }

    /// Describes a frame count that does not match the layout, and logs the first one.
    fn frame_count_error(&mut self, cause: DropCause, frames: usize) -> ConversionError {
        let expected = self.config.frames.expected();
        if !std::mem::replace(&mut self.warned_about_frames, true) {
            warn!(
                route = %self.config.route.id,
                frames,
                expected,
                "dropping messages whose frame count does not match the route's `frames` setting; \
                 \"single\" reads one frame, \"topic-payload\" two, \"cbor\" any number"
            );
        }
        let reason = format!("the message has {frames} frames, but `frames` expects {expected}");
        ConversionError::new(cause, reason)
    }

    fn topic(&mut self, frame: &Bytes) -> Result<Topic, ConversionError> {
        if let Some((_, topic)) = self.last_topic.as_ref().filter(|(last, _)| last == frame) {
            return Ok(topic.clone());
        }
        let name = self.config.topic_encoding.read(frame).map_err(|cause| {
            ConversionError::new(cause, "the topic is not UTF-8; set `topic_encoding`")
        })?;
        let topic = Topic::new(&ZEROMQ, &*name);
        self.last_topic = Some((Bytes::copy_from_slice(frame), topic.clone()));
        Ok(topic)
    }
}
