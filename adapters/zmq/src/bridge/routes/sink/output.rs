//! Converts the deliveries of a socket's routes into ZeroMQ messages.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use weida_bridge::adapter::ComponentContext;
use weida_bridge::{
    Delivery, DropCause, Envelope, Outcome, Refusal, ReservedNames, RouteId, RouteTableError,
    SinkHandle, Topic,
};

use crate::bridge::SocketPattern;
use crate::bridge::config::settings::{SinkRoute, SocketSettings};
use crate::bridge::routes::frames::{FrameLayout, Shape};
use crate::zmtp::Frames;

/// The sink handles that a reload has created, by route. A route switches to its new handle when
/// the current one closes.
pub(crate) type ReplacementSinks = Arc<Mutex<HashMap<RouteId, SinkHandle>>>;

/// The output of one route: converts its deliveries to frames.
#[derive(Debug)]
pub(crate) struct RouteOutput {
    pub(crate) config: SinkRoute,
    pub(crate) handle: SinkHandle,
    socket: Arc<str>,
    pattern: SocketPattern,
    /// The handle before the last reload. Dropping it would end its pending requests.
    previous: Option<SinkHandle>,
    max_message_bytes: usize,
    /// Cache of the last topic and its topic frame.
    last_topic: Option<(Topic, Bytes)>,
}

impl RouteOutput {
    pub(crate) fn new(
        config: SinkRoute,
        socket: &SocketSettings,
        cx: &ComponentContext,
    ) -> Result<Self, RouteTableError> {
        Ok(Self {
            handle: cx.sink(&config.route.id)?,
            socket: Arc::clone(&socket.name),
            pattern: socket.pattern,
            max_message_bytes: socket.max_message_bytes.min(config.route.max_message_bytes),
            config,
            previous: None,
            last_topic: None,
        })
    }

    /// Returns the frames of a delivery, or completes it as rejected and returns `None`.
    pub(crate) fn prepare(&mut self, delivery: &Delivery) -> Option<Frames> {
        let frames = self.build_frames(&delivery.envelope);
        let reject = |(outcome, reason)| self.handle.fail(delivery.id, outcome, reason);
        frames.map_err(reject).ok()
    }

    fn build_frames(&mut self, envelope: &Envelope) -> Result<Frames, (Outcome, String)> {
        let (size, limit) = (envelope.payload.len(), self.max_message_bytes);
        if size > limit {
            let socket = &self.socket;
            let reason =
                format!("the payload has {size} bytes; the limit of socket {socket:?} is {limit}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason));
        }
        // Subscribers match the first frame, so a topic from the route's template is always sent.
        let needs_topic = self.pattern.has_topics() && !self.config.route.topic.is_identity();
        let shape = match (&self.config.frames, Shape::of(envelope)) {
            (FrameLayout::Auto, Some(shape)) => shape,
            (FrameLayout::Auto, None) if self.pattern.has_topics() => Shape::TopicPayload,
            (FrameLayout::Auto, None) if self.pattern == SocketPattern::Router => Shape::Cbor,
            (FrameLayout::Cbor, Some(shape)) if !shape.is_cbor() => shape,
            (FrameLayout::Cbor, _) => Shape::Cbor,
            (FrameLayout::TopicPayload, _) => Shape::TopicPayload,
            (FrameLayout::Auto | FrameLayout::Single | FrameLayout::List(_), _) => Shape::Single,
        };
        let adds_topic =
            needs_topic && self.config.frames == FrameLayout::Auto && !shape.has_topic();
        let topic = match adds_topic || shape.has_topic() || self.config.frames.has_topic() {
            true => self.topic(envelope)?,
            false => Bytes::new(),
        };
        let frames = match &self.config.frames {
            FrameLayout::List(list) => list.write(envelope, &topic),
            _ if adds_topic => shape
                .write(&envelope.payload, Bytes::new())
                .map(|mut frames| {
                    frames.push_front(topic);
                    frames
                }),
            _ => shape.write(&envelope.payload, topic),
        };
        frames.map_err(|error| (Outcome::Dropped(DropCause::BadPayload), error.to_string()))
    }

    fn topic(&mut self, envelope: &Envelope) -> Result<Bytes, (Outcome, String)> {
        if let Some((topic, frame)) = &self.last_topic
            && *topic == envelope.topic
        {
            return Ok(frame.clone());
        }
        let route = &self.config.route;
        let name = route.destination_name(envelope, &ReservedNames::NONE);
        let name = name.map_err(|error| (Outcome::Dropped(error.cause), error.reason))?;
        let frame = self.config.topic_encoding.write(name).map_err(|cause| {
            let topic = envelope.topic.as_str();
            let reason = format!("topic {topic:?} cannot be decoded with the `topic_encoding`");
            (Outcome::Dropped(cause), reason)
        })?;
        if route.name_depends_only_on_topic() {
            self.last_topic = Some((envelope.topic.clone(), frame.clone()));
        }
        Ok(frame)
    }
}

/// The routes that write to one socket. They are polled round-robin, so a busy route cannot starve
/// the others.
#[derive(Debug)]
pub(crate) struct RouteOutputs {
    pub(crate) routes: Vec<RouteOutput>,
    next: ReplacementSinks,
    has_consumers: Option<bool>,
    next_index: usize,
}

impl RouteOutputs {
    pub(crate) fn new(routes: Vec<RouteOutput>, next: &ReplacementSinks) -> Self {
        Self {
            routes,
            next: Arc::clone(next),
            has_consumers: None,
            next_index: 0,
        }
    }

    /// Takes over the routes that a reload has removed, because they may still hold messages.
    pub(crate) fn keep_removed(&mut self, previous: Self) {
        let mut cx = Context::from_waker(Waker::noop());
        for mut sink in previous.routes {
            let id = &sink.config.route.id;
            if self.routes.iter().any(|other| other.config.route.id == *id) {
                continue;
            }
            // A socket without peers has not switched to the handle from an earlier reload yet.
            if let Some(next) = self.next.lock().remove(id) {
                sink.handle = next;
            }
            let polled = sink.handle.poll_recv_many(&mut cx, &mut Vec::new(), 0);
            if polled.is_pending() {
                self.routes.push(sink);
            }
        }
    }

    /// Reports to all routes whether the socket has any subscription.
    pub(crate) fn set_has_consumers(&mut self, has_consumers: bool) {
        self.has_consumers = Some(has_consumers);
        for sink in &self.routes {
            sink.handle.set_has_consumers(has_consumers);
        }
    }

    /// Appends up to `max` deliveries of one route to `out` and returns the route's index. Stays
    /// pending once all routes are closed. Cancel safe.
    pub(crate) async fn recv_many(&mut self, out: &mut Vec<Delivery>, max: usize) -> usize {
        poll_fn(|cx| {
            for step in 0..self.routes.len() {
                let index = (self.next_index + step) % self.routes.len();
                match self.routes[index].handle.poll_recv_many(cx, out, max) {
                    Poll::Ready(Some(_)) => {
                        self.next_index = index + 1;
                        return Poll::Ready(index);
                    }
                    Poll::Ready(None) => self.switch_handle(index, cx),
                    Poll::Pending => {}
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Continues with a route's next handle, if a reload has provided one.
    fn switch_handle(&mut self, index: usize, cx: &Context<'_>) {
        let sink = &mut self.routes[index];
        let Some(next) = self.next.lock().remove(&sink.config.route.id) else {
            return;
        };
        if let Some(has_consumers) = self.has_consumers {
            next.set_has_consumers(has_consumers);
        }
        sink.previous = Some(std::mem::replace(&mut sink.handle, next));
        cx.waker().wake_by_ref();
    }
}
