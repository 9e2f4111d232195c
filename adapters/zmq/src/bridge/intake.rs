//! Converts the ZeroMQ messages of a socket into envelopes for one route.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::time::Instant;
use tracing::warn;
use weida_bridge::adapter::ComponentContext;
use weida_bridge::{Ack, DropCause, Envelope, FabricError, Outcome, SourceHandle, Topic};

use super::frames::{FRAMES_TYPE, Read, encode};
use super::names::ZEROMQ;
use super::settings::{SocketSettings, SourceRoute};
use super::station::Known;

/// The room for a topic and a reply envelope beside the payload. The socket truncates a message
/// that exceeds `max_message_bytes` by more than this.
pub(super) const OVERHEAD_BYTES: usize = 64 * 1024;
/// Smaller payloads are copied, because a slice keeps its read buffer of up to 128 KiB alive.
const COPIED_BELOW_BYTES: usize = 32 * 1024;

/// The source end of one route.
#[derive(Debug)]
pub(super) struct Intake {
    pub(super) config: SourceRoute,
    pub(super) source: SourceHandle,
    socket: Arc<str>,
    /// The largest payload. The socket reads slightly more, for the topic and the reply envelope.
    max_message_bytes: usize,
    /// Whether the first frame is a topic in every layout.
    has_topics: bool,
    warned_about_frames: bool,
    /// The last topic frame and its topic.
    last: Option<(Bytes, Topic)>,
    /// Always empty, because ZeroMQ has no acknowledgements.
    acks: Vec<Ack>,
}

/// Why a message cannot be converted.
#[derive(Debug)]
pub(super) struct Unconvertible {
    pub(super) cause: DropCause,
    reason: String,
}

impl Unconvertible {
    fn new(cause: DropCause, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { cause, reason }
    }
}

impl Intake {
    pub(super) fn new(
        config: SourceRoute,
        socket: &SocketSettings,
        cx: &ComponentContext,
    ) -> Result<Self, FabricError> {
        Ok(Self {
            source: cx.source(&config.route.id)?,
            socket: Arc::clone(&socket.name),
            max_message_bytes: socket.max_message_bytes,
            has_topics: socket.pattern.has_topics(),
            warned_about_frames: false,
            last: None,
            acks: Vec::new(),
            config,
        })
    }

    /// Adds a message to the backlog, or reports why it cannot be converted.
    pub(super) fn push(&mut self, peer: &Known, frames: &[Bytes], now: Instant) {
        match self.envelope(peer, frames, now) {
            Ok(envelope) => self.source.push(None, envelope),
            // A dead letter could be replayed, which would bypass the grant.
            Err(error) if error.cause == DropCause::NotAuthorized => {
                self.discard(frames, &Outcome::Dropped(error.cause));
            }
            Err(Unconvertible { cause, reason }) => {
                let remains = self.remains(peer, frames, now);
                self.source.reject(None, remains, cause, reason);
            }
        }
    }

    /// Counts a message that ends in the adapter.
    pub(super) fn discard(&self, frames: &[Bytes], outcome: &Outcome) {
        let payload_bytes = frames.last().map_or(0, Bytes::len);
        self.source.discard(payload_bytes, outcome);
    }

    /// Hands the backlog to the route. Returns `Ready` once all of it is admitted.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.source.backlog() > 0 {
            let progress = self.source.poll_acks(cx, &mut self.acks);
            if progress.is_pending() && self.source.backlog() > 0 {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }

    /// Waits until the route has admitted the whole backlog. Cancel safe.
    pub(super) async fn flush(&mut self) {
        poll_fn(|cx| self.poll_flush(cx)).await;
    }

    /// Fails if the socket has truncated the message.
    pub(super) fn check_complete(&self, frames: &[Bytes]) -> Result<(), Unconvertible> {
        let limit = self.max_message_bytes;
        if frames.iter().map(Bytes::len).sum::<usize>() <= limit + OVERHEAD_BYTES {
            return Ok(());
        }
        let reason = format!(
            "the message exceeds `max_message_bytes` of socket {:?} ({limit}) and was not kept",
            self.socket
        );
        Err(Unconvertible::new(DropCause::TooLarge, reason))
    }

    /// Converts the frames of one message.
    pub(super) fn envelope(
        &mut self,
        peer: &Known,
        frames: &[Bytes],
        now: Instant,
    ) -> Result<Envelope, Unconvertible> {
        let read = self.config.frames.read(frames, self.has_topics);
        // The grant applies to the topic frame even if the layout treats it as a payload.
        let claimed = frames.first().filter(|_| self.has_topics);
        let claimed = claimed.or_else(|| read.as_ref().ok().map(|read| &read.topic));
        if !peer.may_publish(claimed.map_or(&[], |topic| topic)) {
            return Err(Unconvertible::new(DropCause::NotAuthorized, ""));
        }
        self.check_complete(frames)?;
        let Read {
            topic,
            payload,
            is_frames,
        } = read.map_err(|cause| self.wrong_frames(cause, frames.len()))?;
        if payload.len() > self.max_message_bytes {
            let (size, limit) = (payload.len(), self.max_message_bytes);
            let reason = format!(
                "the payload has {size} bytes; `max_message_bytes` of socket {:?} is {limit}",
                self.socket
            );
            return Err(Unconvertible::new(DropCause::TooLarge, reason));
        }
        let payload = if payload.len() < COPIED_BELOW_BYTES && !is_frames {
            Bytes::copy_from_slice(&payload)
        } else {
            payload
        };
        let mut envelope = Envelope::new(self.topic(&topic)?, payload, now);
        if is_frames {
            envelope.content_type = Some(FRAMES_TYPE.into());
        }
        if self.config.route.labels {
            let principal = peer.session.principal.as_ref();
            let routing_id = Some(&*peer.session.foreign).filter(|id| !id.is_empty());
            for (name, value) in [
                ("gateway.principal", principal.map(|name| name.as_str())),
                ("zmq.routing-id", routing_id),
            ] {
                if let Some(value) = value {
                    envelope.meta.push(name, value).map_err(|error| {
                        Unconvertible::new(DropCause::MetaTooLarge, error.to_string())
                    })?;
                }
            }
        }
        envelope.session = Some(Arc::clone(&peer.session));
        Ok(envelope)
    }

    /// Builds the dead letter of an unconvertible message. If the frames do not match the layout,
    /// its payload holds all of them as a CBOR array. A truncated message has no payload.
    fn remains(&self, peer: &Known, frames: &[Bytes], now: Instant) -> Envelope {
        let read = match self.check_complete(frames) {
            Ok(()) => self.config.frames.read(frames, self.has_topics),
            Err(_) => Ok(Read {
                topic: match frames {
                    [topic, _, ..] if self.has_topics && topic.len() <= OVERHEAD_BYTES => {
                        topic.clone()
                    }
                    _ => Bytes::new(),
                },
                payload: Bytes::new(),
                is_frames: false,
            }),
        };
        let read = read.unwrap_or_else(|_| Read {
            topic: match frames {
                [topic, ..] if self.has_topics => topic.clone(),
                _ => Bytes::new(),
            },
            payload: encode(frames),
            is_frames: true,
        });
        let name = self.config.topic_encoding.read(&read.topic);
        let name = name.unwrap_or_else(|_| String::from_utf8_lossy(&read.topic));
        let payload = Bytes::copy_from_slice(&read.payload);
        let mut envelope = Envelope::new(Topic::new(&ZEROMQ, &*name), payload, now);
        envelope.content_type = read.is_frames.then(|| FRAMES_TYPE.into());
        envelope.session = Some(Arc::clone(&peer.session));
        envelope
    }

    /// Describes a frame count that does not match the layout, and logs the first one.
    fn wrong_frames(&mut self, cause: DropCause, frames: usize) -> Unconvertible {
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
        Unconvertible::new(cause, reason)
    }

    fn topic(&mut self, frame: &Bytes) -> Result<Topic, Unconvertible> {
        if let Some((_, topic)) = self.last.as_ref().filter(|(last, _)| last == frame) {
            return Ok(topic.clone());
        }
        let name = self.config.topic_encoding.read(frame).map_err(|cause| {
            Unconvertible::new(cause, "the topic is not UTF-8; set `topic_encoding`")
        })?;
        let topic = Topic::new(&ZEROMQ, &*name);
        self.last = Some((Bytes::copy_from_slice(frame), topic.clone()));
        Ok(topic)
    }
}
