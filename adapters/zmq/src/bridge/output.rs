//! Converts the deliveries of a socket's routes into ZeroMQ messages.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::task::task_tracker::{TaskTracker, TaskTrackerToken};
use weida_engine::adapter::ComponentContext;
use weida_engine::{
    Delivery, DropCause, Envelope, Outcome, Refusal, ReservedNames, RouteTableError, SinkHandle,
    Topic,
};

use super::SocketPattern;
use super::config::settings::{SinkRoute, SocketSettings};
use super::framing::frames::FrameLayout;
use super::framing::parsed::Shape;
use crate::zmtp::Frames;

/// The outputs that reloads have created, until the socket's task takes them.
#[derive(Debug, Default)]
pub(crate) struct AddedOutputs {
    outputs: Vec<RouteOutput>,
    waker: Option<Waker>,
    /// Counts the open requests of the socket.
    open_requests: TaskTracker,
}

impl AddedOutputs {
    pub(crate) fn extend(&mut self, outputs: Vec<RouteOutput>) {
        // A socket without peers never takes these outputs, so closed ones are removed here. That
        // must wait while requests are open: dropping a handle also ends those of earlier handles.
        if self.open_requests.is_empty() {
            self.outputs.retain(|output| !output.handle.is_closed());
        }
        self.outputs.extend(outputs);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

/// A guard that counts an open request, so that reloads do not end it.
#[derive(Debug)]
pub(crate) struct RequestGuard {
    _socket: TaskTrackerToken,
    _route: TaskTrackerToken,
}

/// The output of one route: converts its deliveries to frames.
#[derive(Debug)]
pub(crate) struct RouteOutput {
    pub(crate) config: Arc<SinkRoute>,
    pub(crate) handle: SinkHandle,
    /// Counts the open requests of the route. They keep `handle`, whose drop would end them.
    open_requests: TaskTracker,
    socket: Arc<str>,
    pattern: SocketPattern,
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
            open_requests: TaskTracker::new(),
            socket: Arc::clone(&socket.name),
            pattern: socket.pattern,
            max_message_bytes: socket.max_message_bytes.min(config.route.max_message_bytes),
            config: Arc::new(config),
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
        let size = envelope.payload.len();
        let limit = self.max_message_bytes;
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
        let topic = if adds_topic || shape.has_topic() || self.config.frames.has_topic() {
            self.topic(envelope)?
        } else {
            Bytes::new()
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
///
/// Each output stays until its handle closes. Names play no part in this, because a route that is
/// draining may have passed its name on to another route.
#[derive(Debug)]
pub(crate) struct RouteOutputs {
    pub(crate) routes: Vec<RouteOutput>,
    added: Arc<Mutex<AddedOutputs>>,
    has_consumers: Option<bool>,
    has_closed: bool,
    next_index: usize,
}

impl RouteOutputs {
    pub(crate) fn new(routes: Vec<RouteOutput>, added: &Arc<Mutex<AddedOutputs>>) -> Self {
        Self {
            routes,
            added: Arc::clone(added),
            has_consumers: None,
            has_closed: false,
            next_index: 0,
        }
    }

    /// Returns a guard that each open request of the route with this index must hold.
    pub(crate) fn request_guard(&self, route: usize) -> RequestGuard {
        RequestGuard {
            _socket: self.added.lock().open_requests.token(),
            _route: self.routes[route].open_requests.token(),
        }
    }

    /// Reports to all routes whether the socket has any subscription.
    pub(crate) fn set_has_consumers(&mut self, has_consumers: bool) {
        self.has_consumers = Some(has_consumers);
        for sink in &self.routes {
            sink.handle.set_has_consumers(has_consumers);
        }
    }

    /// Appends up to `max` deliveries of one route to `out` and returns the route's index, which
    /// is valid until the next call. Stays pending once all routes are closed. Cancel safe.
    pub(crate) async fn recv_many(&mut self, out: &mut Vec<Delivery>, max: usize) -> usize {
        poll_fn(|cx| {
            self.update(cx.waker());
            for step in 0..self.routes.len() {
                let index = (self.next_index + step) % self.routes.len();
                match self.routes[index].handle.poll_recv_many(cx, out, max) {
                    Poll::Ready(Some(_)) => {
                        self.next_index = index + 1;
                        return Poll::Ready(index);
                    }
                    Poll::Ready(None) => self.has_closed = true,
                    Poll::Pending => {}
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Removes the closed outputs, and takes those that a reload has added.
    fn update(&mut self, waker: &Waker) {
        if std::mem::take(&mut self.has_closed) {
            // Dropping a handle also ends the requests of the route's earlier handles.
            let mut has_requests = false;
            self.routes.retain(|sink| {
                let is_closed = sink.handle.is_closed();
                has_requests |= is_closed && !sink.open_requests.is_empty();
                has_requests || !is_closed
            });
        }
        let mut added = self.added.lock();
        (added.waker.get_or_insert_with(|| waker.clone())).clone_from(waker);
        for sink in added.outputs.drain(..) {
            if let Some(has_consumers) = self.has_consumers {
                sink.handle.set_has_consumers(has_consumers);
            }
            self.routes.push(sink);
        }
    }
}
