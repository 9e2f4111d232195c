//! A `RouteInput` passes the publishes of one client connection to one route.
//!
//! Inputs are independent, so a full route delays only its own messages. QoS 1 and 2 messages stay
//! unacknowledged, so the client's Receive Maximum provides the backpressure. QoS 0 has no such
//! limit: messages wait for up to `QOS0_WAIT`, and after that all but one are dropped until the
//! route has capacity. A route that keeps QoS 0 spools them before that.

use std::sync::Arc;
use std::task::{Context, Poll};

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{
    Ack, AckOn, AckTag, DropCause, Envelope, HeadersError, Outcome, RetainPolicy, Route,
    SourceHandle, SourceMode, Topic,
};

use super::super::settle;
use super::{IngressRoutes, PublishRejection, RouteSource, not_authorized};
use crate::broker::router::PublishContext;
use crate::broker::session::ConnectionHandle;
use crate::broker::session::message::Message;
use crate::broker::verdict::PublishVerdict;
use crate::codec::{Publish, QoS};
use crate::routes::headers::{HeaderCache, MappedProperties};
use crate::routes::requester::Requester;

/// How many QoS 0 messages may wait for a full route before the connection is no longer read.
const MAX_WAITING_QOS0: usize = 64;

/// The lowest tag used for requests. Any other message uses its serial number as its tag.
const FIRST_REQUEST_TAG: AckTag = 1 << 63;

/// A client's message for one route.
pub(super) struct ClientMessage<'a> {
    pub(super) publish: &'a Publish,
    pub(super) topic: &'a Topic,
    pub(super) client: &'a ConnectionHandle,
    /// The serial number of the publish on its connection. `None` at QoS 0 and for a will.
    pub(super) serial: Option<u64>,
    pub(super) now: Instant,
}

impl ClientMessage<'_> {
    #[inline]
    fn envelope(&self) -> Envelope {
        Envelope::new(self.topic.clone(), self.publish.payload.clone(), self.now)
    }
}

/// The handling of QoS 0 messages while the route is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Qos0State {
    /// The route is accepting messages.
    Flowing,
    /// The route is full, and messages wait until the given deadline.
    Waiting(Instant),
    /// The route has been full for too long.
    Dropping,
}

/// A connection's handle to one route.
pub(super) struct RouteInput {
    source: Arc<RouteSource>,
    handle: SourceHandle,
    /// The route's index in the current configuration, or `None` if new messages use another input.
    pub(super) index: Option<usize>,
    /// Whether `handle` belongs to an earlier configuration.
    outdated: bool,
    headers: HeaderCache,
    acks: Vec<Ack>,
    /// The open requests by tag. The serial number is set if the PUBLISH is not acknowledged yet.
    requests: FxHashMap<AckTag, (Requester, Option<u64>)>,
    next_request: AckTag,
    /// An upper bound on the QoS 0 messages in the backlog.
    waiting_qos0: usize,
    qos0: Qos0State,
}

impl RouteInput {
    pub(super) fn new(source: &Arc<RouteSource>, index: usize) -> Self {
        Self {
            source: Arc::clone(source),
            handle: source.handle.fork(),
            index: Some(index),
            outdated: false,
            headers: HeaderCache::default(),
            acks: Vec::new(),
            requests: FxHashMap::default(),
            next_request: FIRST_REQUEST_TAG,
            waiting_qos0: 0,
            qos0: Qos0State::Flowing,
        }
    }

    pub(super) fn route(&self) -> &Route {
        &self.source.config.route
    }

    /// Switches to a new configuration. While this input has a backlog, new messages keep using it
    /// so that they stay in order.
    pub(super) fn reload(&mut self, routes: &[Arc<RouteSource>]) {
        let keeps_order = self.index.is_some() && self.handle.backlog() > 0;
        let routes = if keeps_order { routes } else { &[] };
        self.index = routes
            .iter()
            .position(|new| new.has_engine_of(&self.source));
        if let Some(index) = self.index {
            self.source = Arc::clone(&routes[index]);
        }
        self.outdated = true;
        self.headers = HeaderCache::default();
    }

    /// Counts a message that does not enter the route.
    pub(super) fn discard(&self, publish: &Publish, outcome: &Outcome) {
        let topic = publish.topic.as_bytes();
        self.handle.discard(topic, publish.payload.len(), outcome);
    }

    /// Adds a message to the backlog. Returns the result for the publisher if it is known without
    /// waiting for the route. Fails if the route would map the topic to a denied one.
    pub(super) fn push(
        &mut self,
        message: ClientMessage<'_>,
        requester: Option<Requester>,
    ) -> Result<Option<PublishVerdict>, PublishRejection> {
        let serial = message.serial;
        let client = message.client;
        let mut envelope = message.envelope();
        let result = self.fill(&message, &mut envelope);
        if self.route().may_rename() && !client.access().may_route(self.route(), &envelope) {
            return Err(not_authorized());
        }
        let mut tag = serial;
        let mut verdict = None;
        if let Some(requester) = requester {
            if self.route().ack_on == AckOn::Sent {
                verdict = Some(PublishVerdict::Accepted);
                self.requests.insert(self.next_request, (requester, None));
            } else {
                self.requests.insert(self.next_request, (requester, serial));
            }
            tag = Some(self.next_request);
            self.next_request += 1;
        }
        match result {
            Ok(()) => self.handle.push(tag, envelope),
            Err(error) => {
                let cause = DropCause::HeadersTooLarge;
                self.handle.reject(tag, envelope, cause, error.to_string());
            }
        }
        Ok(verdict)
    }

    /// Makes the route dead-letter a message that exceeds the listener's limit.
    pub(super) fn reject_too_large(&mut self, message: ClientMessage<'_>) {
        let serial = message.serial;
        let bytes = message.publish.payload.len();
        let mut envelope = message.envelope();
        let _: Result<(), HeadersError> = self.fill(&message, &mut envelope);
        let payload = match bytes {
            0 => "the payload, which was not kept,".to_owned(),
            _ => format!("the payload of {bytes} bytes"),
        };
        let listener = &self.source.config.listener;
        let reason = format!("{payload} exceeds max_message_bytes of listener {listener:?}");
        self.handle
            .reject(serial, envelope, DropCause::TooLarge, reason);
    }

    /// Adds the metadata of a publish. After an error the envelope lacks the headers that did not
    /// fit.
    fn fill(
        &mut self,
        message: &ClientMessage<'_>,
        envelope: &mut Envelope,
    ) -> Result<(), HeadersError> {
        let publish = message.publish;
        let client = message.client;
        let serial = message.serial;
        let config = &self.source.config;
        let is_qos0 = publish.qos == QoS::AtMostOnce || config.qos_cap == 0;
        envelope.source_mode = if is_qos0 {
            SourceMode::Unacknowledged
        } else {
            // A will has no serial, and no client that could send it again.
            SourceMode::redelivers_if(serial.is_some())
        };
        envelope.session = Some(Arc::clone(client.session_ref()));
        if is_qos0 && serial.is_none() {
            self.waiting_qos0 += 1;
        }
        let key = client.session().key();
        let client_headers = [
            ("gateway.principal", client.identity().principal().as_str()),
            ("mqtt.client-id", &key.client_id),
        ];
        let properties = &publish.properties.message;
        envelope.is_one_way = config.route.is_request && properties.response_topic.is_none();
        let mapped = MappedProperties {
            message: properties,
            qos: publish.qos,
            is_request: config.route.is_request && !envelope.is_one_way,
            retained: publish.retain && config.route.retain == RetainPolicy::AsPublished,
            client_headers: if config.route.add_client_headers {
                &client_headers
            } else {
                &[]
            },
        };
        self.headers.fill(mapped, envelope)
    }

    pub(super) fn set_spool_when_slow(&mut self, enabled: bool) {
        self.handle.set_spool_when_slow(enabled);
    }

    pub(super) fn set_ending(&mut self) {
        self.handle.set_ending();
    }

    pub(super) const fn has_waiting_qos0(&self) -> bool {
        self.waiting_qos0 > 0
    }

    pub(super) fn report_window(&mut self, unacknowledged: usize, window: Option<usize>) {
        self.handle.report_window(unacknowledged, window);
    }

    /// Passes the backlog to the route and reports the results that are ready.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        routes: &IngressRoutes,
        now: Instant,
        settled: &mut impl FnMut(u64, PublishVerdict),
    ) {
        let before = self.handle.backlog();
        self.poll_route(cx);
        let backlog = self.handle.backlog();
        if backlog < before || backlog == 0 {
            self.qos0 = Qos0State::Flowing;
        }
        self.waiting_qos0 = self.waiting_qos0.min(backlog);
        self.qos0 = match self.qos0 {
            Qos0State::Flowing if self.waiting_qos0 > 0 => {
                Qos0State::Waiting(now + super::QOS0_WAIT)
            }
            Qos0State::Waiting(deadline) if deadline <= now => Qos0State::Dropping,
            state @ (Qos0State::Flowing | Qos0State::Waiting(_) | Qos0State::Dropping) => state,
        };
        if self.qos0 == Qos0State::Dropping && self.waiting_qos0 > 1 {
            // The remaining message keeps this connection's position in the route's wait queue.
            let dropped = self.handle.shed(1) as u64;
            let metrics = &routes.metrics;
            metrics
                .refused(RefusedOp::Publish, RefusedCause::Limit)
                .add(dropped);
            self.waiting_qos0 = 1;
            self.poll_route(cx);
        }
        if self.outdated && self.handle.backlog() == 0 {
            self.index = None;
        }
        for ack in self.acks.drain(..) {
            let mut serial = Some(ack.tag);
            if ack.tag >= FIRST_REQUEST_TAG
                && let Some((requester, unacknowledged)) = self.requests.remove(&ack.tag)
            {
                if let Some(reply) = requester.into_reply(&ack.outcome) {
                    let topic = reply.topic.clone();
                    let message = move || Arc::new(Message::new(reply, now));
                    routes
                        .router
                        .publish(topic.as_bytes(), PublishContext::default(), message);
                }
                serial = unacknowledged;
            }
            if let Some(serial) = serial {
                settled(serial, settle::verdict(&ack));
            }
        }
    }

    fn poll_route(&mut self, cx: &mut Context<'_>) {
        if self.unfinished() > 0 {
            let _: Poll<()> = self.handle.poll_acks(cx, &mut self.acks);
        }
    }

    /// Returns the number of messages that wait for capacity or for their outcome.
    pub(super) fn unfinished(&self) -> usize {
        self.handle.outstanding().max(self.handle.backlog())
    }

    pub(super) fn backlog_bytes(&self) -> usize {
        self.handle.backlog_bytes()
    }

    /// Returns when waiting QoS 0 messages are dropped.
    pub(super) fn qos0_deadline(&self) -> Option<Instant> {
        match self.qos0 {
            Qos0State::Waiting(deadline) => Some(deadline),
            Qos0State::Flowing | Qos0State::Dropping => None,
        }
    }

    /// Returns whether so many QoS 0 messages wait that the connection should not be read.
    pub(super) fn blocks_reading(&self) -> bool {
        self.qos0_deadline().is_some() && self.waiting_qos0 >= MAX_WAITING_QOS0
    }

    pub(super) fn drop_qos0(&mut self) {
        self.handle.shed(0);
    }

    /// Drops the backlog. None of it has been acknowledged.
    pub(super) fn abandon(&mut self) {
        if self.handle.backlog() > 0 {
            self.drop_qos0();
            self.handle.recall();
        }
        if self.handle.backlog() > 0 {
            // A will cannot be recalled. The route counts it as dropped.
            self.handle.reset();
        }
    }
}
