//! The messages of one connection on one route.
//!
//! Links are independent, so a full route holds back only its own messages. Those of QoS 1 and 2
//! keep their place in the client's window, which is the backpressure. QoS 0 has no window: it
//! waits for `qos0_block`, and after that all but one message are dropped until the route has room.

use std::sync::Arc;
use std::task::Context;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::time::Instant;
use weida_bridge::{
    Ack, AckOn, AckTag, DropCause, Envelope, MetaError, Outcome, RetainPolicy, Route, SourceHandle,
    Topic,
};

use super::super::headers::{Crossing, HeaderCache};
use super::super::{replies, settle};
use super::{IngressRoutes, RouteSource};
use crate::codec::{Publish, QoS, TopicName};
use crate::io::Verdict;
use crate::metrics::{Cause, Op};
use crate::router::{Message, Publication, Router};
use crate::session::Attachment;

/// How many QoS 0 messages may wait for a full route before the connection is no longer read.
const MAX_WAITING_QOS0: usize = 64;

/// The first tag of a request. The tag of any other message is its serial on the connection.
const FIRST_REQUEST_TAG: AckTag = 1 << 63;

/// A client's message for one route.
pub(super) struct ClientMessage<'a> {
    pub(super) publish: &'a Publish,
    pub(super) topic: Topic,
    pub(super) client: &'a Attachment,
    /// `None` at QoS 0 and for a will.
    pub(super) serial: Option<u64>,
    pub(super) now: Instant,
}

/// Where the reply to a request is published.
pub(super) struct Requester {
    topic: TopicName,
    correlation: Option<Bytes>,
    qos: QoS,
}

impl Requester {
    pub(super) fn new(response_topic: &TopicName, request: &Publish) -> Self {
        let correlation = request.properties.message.correlation_data.as_deref();
        Self {
            topic: response_topic.detached(),
            correlation: correlation.map(Bytes::copy_from_slice),
            qos: request.qos,
        }
    }

    /// Publishes the reply, or the reason why there is none.
    fn reply(self, outcome: &Outcome, router: &Router, now: Instant) {
        let topic = self.topic.clone();
        let publish = replies::answer(outcome, self.topic, self.correlation, self.qos);
        let make = move || Arc::new(Message::new(publish, now));
        router.publish(topic.as_bytes(), Publication::default(), make);
    }
}

/// What happens to QoS 0 messages that the route has no room for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Qos0 {
    /// The route is taking messages.
    Flowing,
    /// The route is full, and they wait until then.
    Waiting(Instant),
    /// The route has been full for too long.
    Dropping,
}

/// A connection's handle to one route.
pub(super) struct RouteLink {
    source: Arc<RouteSource>,
    handle: SourceHandle,
    /// The route's index in the current configuration, or `None` if new messages use another link.
    pub(super) index: Option<usize>,
    /// Whether `handle` belongs to an earlier configuration.
    outdated: bool,
    headers: HeaderCache,
    acks: Vec<Ack>,
    /// Open requests, with the serial of each one that is still to be acknowledged.
    requests: FxHashMap<AckTag, (Requester, Option<u64>)>,
    next_request: AckTag,
    /// An upper bound on the QoS 0 messages in the backlog.
    waiting_qos0: usize,
    qos0: Qos0,
}

impl RouteLink {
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
            qos0: Qos0::Flowing,
        }
    }

    pub(super) fn route(&self) -> &Route {
        &self.source.config.route
    }

    /// Moves to a new configuration. To keep their order, new messages go behind this link's
    /// backlog for as long as it has one.
    pub(super) fn succeed(&mut self, routes: &[Arc<RouteSource>]) {
        let same = |source: &Arc<RouteSource>| source.config.route.id == self.route().id;
        let keeps_order = self.index.is_some() && self.handle.backlog() > 0;
        self.index = keeps_order.then(|| routes.iter().position(same)).flatten();
        if let Some(index) = self.index {
            self.source = Arc::clone(&routes[index]);
        }
        (self.outdated, self.headers) = (true, HeaderCache::default());
    }

    /// Counts a message that does not enter the route.
    pub(super) fn discard(&self, payload_bytes: usize, outcome: &Outcome) {
        self.handle.discard(payload_bytes, outcome);
    }

    /// Adds a message to the backlog. Returns its verdict if that does not depend on the route.
    pub(super) fn push(
        &mut self,
        message: ClientMessage<'_>,
        requester: Option<Requester>,
    ) -> Option<Verdict> {
        let serial = message.serial;
        let (envelope, converted) = self.envelope(message);
        let (mut tag, mut verdict) = (serial, None);
        if let Some(requester) = requester {
            verdict = (self.route().ack_on == AckOn::Sent).then_some(Verdict::Done);
            let serial = serial.filter(|_| verdict.is_none());
            self.requests.insert(self.next_request, (requester, serial));
            tag = Some(self.next_request);
            self.next_request += 1;
        }
        match converted {
            Ok(()) => self.handle.push(tag, envelope),
            Err(error) => {
                let cause = DropCause::MetaTooLarge;
                self.handle.reject(tag, envelope, cause, error.to_string());
            }
        }
        verdict
    }

    /// Has the route dead-letter a message that exceeds the listener's limit.
    pub(super) fn reject_too_large(&mut self, message: ClientMessage<'_>) {
        let (serial, bytes) = (message.serial, message.publish.payload.len());
        let (envelope, _) = self.envelope(message);
        let payload = match bytes {
            0 => "the payload, which was not kept,".to_owned(),
            _ => format!("the payload of {bytes} bytes"),
        };
        let listener = &self.source.config.listener;
        let reason = format!("{payload} exceeds max_message_bytes of listener {listener:?}");
        self.handle
            .reject(serial, envelope, DropCause::TooLarge, reason);
    }

    /// Converts a publish. After an error the envelope lacks the headers that did not fit.
    fn envelope(&mut self, message: ClientMessage<'_>) -> (Envelope, Result<(), MetaError>) {
        let ClientMessage {
            publish,
            topic,
            client,
            serial,
            now,
        } = message;
        let config = &self.source.config;
        let mut envelope = Envelope::new(topic, publish.payload.clone(), now);
        envelope.at_most_once = publish.qos == QoS::AtMostOnce || config.qos_cap == 0;
        // A will has no serial, and no client that could send it again.
        envelope.redeliverable = !envelope.at_most_once && serial.is_some();
        envelope.session = Some(Arc::clone(client.shown()));
        self.waiting_qos0 += usize::from(envelope.at_most_once && serial.is_none());
        let key = client.session().key();
        let labels = [
            ("gateway.principal", key.principal.as_str()),
            ("mqtt.client-id", &key.foreign_id),
        ];
        let crossing = Crossing {
            message: &publish.properties.message,
            qos: publish.qos,
            rpc: config.route.is_request,
            retained: publish.retain && config.route.retain == RetainPolicy::AsPublished,
            labels: if config.route.labels { &labels } else { &[] },
        };
        let converted = self.headers.fill(crossing, &mut envelope);
        (envelope, converted)
    }

    pub(super) fn set_parking(&mut self, on: bool) {
        let is_request = self.route().is_request;
        self.handle.set_parking(on && !is_request);
    }

    /// Hands the backlog to the route and reports the verdicts that are ready.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        routes: &IngressRoutes,
        now: Instant,
        settled: &mut impl FnMut(u64, Verdict),
    ) {
        let before = self.handle.backlog();
        self.poll_route(cx);
        let backlog = self.handle.backlog();
        if backlog < before || backlog == 0 {
            self.qos0 = Qos0::Flowing;
        }
        self.waiting_qos0 = self.waiting_qos0.min(backlog);
        self.qos0 = match self.qos0 {
            Qos0::Flowing if self.waiting_qos0 > 0 => Qos0::Waiting(now + routes.qos0_block),
            Qos0::Waiting(deadline) if deadline <= now => Qos0::Dropping,
            state @ (Qos0::Flowing | Qos0::Waiting(_) | Qos0::Dropping) => state,
        };
        if self.qos0 == Qos0::Dropping && self.waiting_qos0 > 1 {
            // The remaining message keeps this connection's turn for when the route has room.
            let dropped = self.handle.shed(1) as u64;
            let metrics = &routes.metrics;
            metrics.refused(Op::Publish, Cause::Limit).add(dropped);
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
                requester.reply(&ack.outcome, &routes.router, now);
                serial = unacknowledged;
            }
            if let Some(serial) = serial {
                settled(serial, settle::verdict(&ack));
            }
        }
    }

    fn poll_route(&mut self, cx: &mut Context<'_>) {
        while self.unfinished() > 0 && self.handle.poll_acks(cx, &mut self.acks).is_ready() {}
    }

    /// Returns the number of messages that wait for room or for their outcome.
    pub(super) fn unfinished(&self) -> usize {
        self.handle.outstanding().max(self.handle.backlog())
    }

    pub(super) fn backlog_bytes(&self) -> usize {
        self.handle.backlog_bytes()
    }

    /// Returns when waiting QoS 0 messages are dropped.
    pub(super) fn qos0_deadline(&self) -> Option<Instant> {
        match self.qos0 {
            Qos0::Waiting(deadline) => Some(deadline),
            Qos0::Flowing | Qos0::Dropping => None,
        }
    }

    /// Returns whether so many QoS 0 messages wait that the connection should not be read.
    pub(super) fn blocks_reading(&self) -> bool {
        self.qos0_deadline().is_some() && self.waiting_qos0 >= MAX_WAITING_QOS0
    }

    pub(super) fn drop_qos0(&mut self) {
        self.handle.shed(0);
    }

    /// Gives up what waits for room. None of it has been acknowledged.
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
