//! From the frames of one message to the envelope of one route.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use tower_service::Service;
use tracing::warn;
use weida_bridge::{Captures, DropCause, Envelope, Fabric, FabricError, Ledger, RouteService};
use weida_core::Topic;

use super::config::{IngressRoute, SocketPattern};
use super::error::ConfigError;
use super::frames::{FRAMES_TYPE, Read};
use super::names::ZEROMQ;
use super::station::Known;

/// Payloads below this are copied: each would otherwise hold the buffer it was read into, of up to 128 KiB, for as long as it
/// waits in a route.
const COPIED_BELOW_BYTES: usize = 32 * 1024;

/// One route that a socket feeds.
#[derive(Debug)]
pub(super) struct Intake {
    pub(super) config: IngressRoute,
    pub(super) service: RouteService,
    ledger: Arc<Ledger>,
    /// Largest payload taken: the socket reads a little more, for topic and way back.
    max_message_bytes: usize,
    /// Whether the first frame is a topic whatever the layout.
    has_topics: bool,
    /// Whether it was said that messages have other frames than the route reads.
    told: bool,
    /// The last topic mapped: sources have few.
    last: Option<(Bytes, Topic)>,
}

impl Intake {
    pub(super) fn new(
        config: IngressRoute,
        pattern: SocketPattern,
        max_message_bytes: usize,
        fabric: &dyn Fabric,
    ) -> Result<Self, ConfigError> {
        let route = config.route.id.clone();
        let failed = |source| ConfigError::Fabric {
            route: route.clone(),
            source,
        };
        Ok(Self {
            service: fabric.ingress(&route).map_err(failed)?,
            ledger: fabric.ledger(&route).map_err(failed)?,
            max_message_bytes,
            has_topics: pattern.has_topics(),
            told: false,
            last: None,
            config,
        })
    }

    /// Waits until the route takes one more message.
    ///
    /// # Cancel safety
    /// Readiness that was given stays.
    pub(super) async fn ready(&mut self) -> Result<(), FabricError> {
        self.service.ready().await.map(drop)
    }

    /// Hands a message to the route, which was asked for a place before. What cannot be handed over is counted there.
    pub(super) fn take(&mut self, known: &Known, frames: &[Bytes]) {
        match self.envelope(known, frames) {
            // Called is taken; what becomes of it is counted by the route, and ZeroMQ hears nothing of it.
            Ok(envelope) => drop(self.service.call(envelope)),
            Err(cause) => self.lose(frames, cause),
        }
    }

    /// Counts a message that ends here.
    pub(super) fn lose(&self, frames: &[Bytes], cause: DropCause) {
        let payload = frames.last().map_or(0, Bytes::len);
        self.ledger.lost(payload, cause);
    }

    /// Counts a request whose peer left before it was looked at.
    pub(super) fn expire(&self, frames: &[Bytes]) {
        self.ledger
            .born(frames.last().map_or(0, Bytes::len))
            .expired();
    }

    /// What a message becomes, or why it cannot cross.
    pub(super) fn envelope(
        &mut self,
        known: &Known,
        frames: &[Bytes],
    ) -> Result<Envelope, DropCause> {
        let read = self.config.frames.read(frames, self.has_topics);
        if read.is_err() {
            self.tell_once(frames.len());
        }
        let Read {
            topic,
            payload,
            is_frames,
        } = read?;
        // What the peer published under, whatever becomes of that frame here.
        let claimed = frames.first().filter(|_| self.has_topics);
        if !known.may_publish(claimed.unwrap_or(&topic)) {
            return Err(DropCause::NotAuthorized);
        }
        if payload.len() > self.max_message_bytes {
            return Err(DropCause::TooLarge);
        }
        let payload = if payload.len() < COPIED_BELOW_BYTES && !is_frames {
            Bytes::copy_from_slice(&payload)
        } else {
            payload
        };
        let route = &self.config.route;
        let mut envelope =
            Envelope::new(route.id.clone(), Topic::default(), payload, Instant::now());
        if is_frames {
            envelope.content_type = Some(FRAMES_TYPE.into());
        }
        if route.labels {
            let principal = known.session.principal.as_ref();
            let claimed = (!known.session.foreign.is_empty()).then_some(&*known.session.foreign);
            for (name, value) in [
                ("gateway.principal", principal.map(|it| it.as_str())),
                ("zmq.routing-id", claimed),
            ] {
                if let Some(value) = value {
                    let pushed = envelope.meta.push(name, value);
                    pushed.map_err(|_| DropCause::MetaTooLarge)?;
                }
            }
        }
        envelope.session = Some(Arc::clone(&known.session));
        envelope.topic = self.topic(&topic, &envelope, known)?;
        Ok(envelope)
    }

    /// A source whose messages are built otherwise loses every one: whoever set it up has to hear why, and once is enough.
    fn tell_once(&mut self, frames: usize) {
        if std::mem::replace(&mut self.told, true) {
            return;
        }
        warn!(
            route = %self.config.route.id,
            frames,
            expected = self.config.frames.expected(),
            "dropping messages whose frame count does not match the route's `frames` setting; \
             \"single\" reads one frame, \"topic-payload\" two, \"cbor\" any number"
        );
    }

    fn topic(
        &mut self,
        frame: &Bytes,
        envelope: &Envelope,
        known: &Known,
    ) -> Result<Topic, DropCause> {
        if let Some((_, topic)) = self.last.as_ref().filter(|(known, _)| known == frame) {
            return Ok(topic.clone());
        }
        let name = self.config.topic_encoding.read(frame)?;
        let principal = known.session.principal.as_ref();
        let captures = Captures::new(&ZEROMQ, "", &name)
            .meta(&envelope.meta)
            .user(principal.and_then(|it| it.user_name()));
        let template = &self.config.route.topic;
        let mapped = template.render(&captures);
        let mapped = mapped.map_err(|error| error.cause())?;
        let topic = Topic::new(mapped).map_err(|_| DropCause::NameTooLong)?;
        // What else a name is made of differs from one sender to the next.
        if !template.uses_user() && !template.as_str().contains("{meta.") {
            self.last = Some((Bytes::copy_from_slice(frame), topic.clone()));
        }
        Ok(topic)
    }
}
