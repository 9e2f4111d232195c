//! One route that reads the broker.

use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::{
    Ack, AckAction, AckTag, ConnectionState, DropCause, Envelope, Outcome, REMOVED_FILTER, Reason,
    RetainPolicy, SessionRef, SourceHandle, SourceMode, Untrusted,
};

use super::filters::SourceFilters;
use super::message::{Disposition, IncomingPublish, Novelty, RoutingResult, too_large};
use super::qos0::Qos0Flow;
use super::requesters::Requesters;
use super::resync::{Forwarding, SourceResync};
use crate::codec::{Publish, QoS};
use crate::config::client::BrokerSource;
use crate::routes::client::OtherSource;
use crate::routes::client::requests::BrokerRequests;
use crate::routes::headers::{HeaderCache, MappedProperties};
use crate::routes::requester::{RequestRoutes, Requester};
use crate::routes::topic::{REPLY_MARK, REPLY_PREFIX, TopicCache, VIA};

/// A rejected message of at least this fraction of the route's window pauses reading.
const OVERSIZED_WINDOW_DIVISOR: usize = 4;

/// One message, with what its routes need to know about the connection.
pub(super) struct Arrival<'a> {
    pub(super) incoming: &'a IncomingPublish<'a>,
    /// Whether no route subscribes to the message any more.
    pub(super) is_orphan: bool,
    pub(super) session: &'a Arc<SessionRef>,
    /// How long at-most-once messages may suspend reading.
    pub(super) max_block: Duration,
    /// Replies that wait for capacity in the send window. They count as open requests.
    pub(super) unsent_replies: usize,
}

/// What a route does with a message.
enum Treatment {
    /// The route has already received this retained value.
    Skip,
    /// The message is only counted, with this outcome.
    Discard(Outcome),
    Request,
    Forward,
}

/// One route that reads the broker.
pub(crate) struct BrokerRouteSource {
    pub(super) config: BrokerSource,
    pub(super) handle: SourceHandle,
    /// Whether this connection subscribes for the route. If another connection to the broker does,
    /// this one delivers only the messages that its session queued under an earlier configuration.
    pub(super) subscribes: bool,
    pub(super) filters: SourceFilters,
    /// See [`OtherSource::moved_filters`].
    pub(super) moved_filters: SourceFilters,
    pub(super) resync: SourceResync,
    /// Whether a message is acknowledged to the broker only after the route has finished with it.
    defers_acks: bool,
    /// Whether a message was left unacknowledged, because the backlog was full or a recalled
    /// message failed. All later messages are then left too, so that the broker redelivers them in
    /// order.
    pub(super) overflowed: bool,
    /// A large message that the route has yet to dead-letter. Reading pauses meanwhile, because the
    /// way to the store takes several times its size.
    oversized: Option<AckTag>,
    flow: Qos0Flow,
    requesters: Requesters,
    /// Whether the route's subscriptions work.
    is_connected: bool,
    topics: TopicCache,
    headers: HeaderCache,
}

impl BrokerRouteSource {
    pub(crate) fn new(config: BrokerSource, handle: SourceHandle) -> Self {
        Self {
            moved_filters: SourceFilters::new(&[]),
            filters: SourceFilters::new(&config.filters),
            resync: SourceResync::new(&config, &handle),
            config,
            handle,
            subscribes: true,
            defers_acks: false,
            overflowed: false,
            oversized: None,
            flow: Qos0Flow::Flowing,
            requesters: Requesters::default(),
            is_connected: false,
            topics: TopicCache::default(),
            headers: HeaderCache::default(),
        }
    }

    /// Creates the source of a route that subscribes on another connection.
    pub(crate) fn elsewhere(other: OtherSource, handle: SourceHandle) -> Self {
        Self {
            subscribes: false,
            moved_filters: SourceFilters::new(&other.moved_filters),
            ..Self::new(other.config, handle)
        }
    }

    /// Decides when messages are acknowledged. A route that may lose messages must not stall the
    /// connection's other subscribers, so beside them its messages are acknowledged at once.
    pub(super) fn choose_ack_mode(&mut self, has_several_subscribers: bool) {
        let is_at_least_once = self.config.route.is_at_least_once(true);
        let plan = self.handle.settings().spool;
        let keeps_messages = is_at_least_once || (plan.takes_late() && !plan.spills);
        self.defers_acks = self.config.qos > 0 && (keeps_messages || !has_several_subscribers);
    }

    /// Takes over the backlog and the open requests from the same route before a reload.
    pub(super) fn continue_from(&mut self, previous: Self) {
        self.handle = previous.handle;
        self.requesters = previous.requesters;
        self.oversized = previous.oversized;
        self.flow = previous.flow;
    }

    pub(super) fn choose_spooling(&mut self, has_several_subscribers: bool) {
        // Waiting for this route would stop the acknowledgements of the connection's subscribers.
        let should_spool = self.defers_acks && (has_several_subscribers || !self.subscribes);
        self.handle.set_spool_when_slow(should_spool);
    }

    /// Returns the queued messages to the broker, and leaves later ones there until a reconnect.
    pub(super) fn recall(&mut self) {
        self.overflowed = true;
        self.handle.recall();
    }

    pub(super) fn set_state(&mut self, state: ConnectionState) {
        if self.subscribes {
            self.is_connected = state == ConnectionState::Connected;
            self.handle.set_state(state);
        }
    }

    /// Reports `reason` if the route receives nothing because other routes withhold
    /// acknowledgements. `None` clears that state.
    pub(super) fn set_starved(&self, reason: Option<&Reason>) {
        if !self.is_connected {
            return;
        }
        let state = match reason {
            Some(reason) if self.handle.outstanding() == 0 => {
                ConnectionState::Reconnecting(reason.clone())
            }
            Some(_) | None => ConnectionState::Connected,
        };
        self.handle.set_state(state);
    }

    pub(super) const fn defers_acks(&self) -> bool {
        self.defers_acks
    }

    pub(super) fn is_full(&self) -> bool {
        self.defers_acks && (self.oversized.is_some() || self.handle.is_window_full())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.handle.backlog() == 0 && self.handle.outstanding() == 0
    }

    /// Returns whether the route has capacity for the messages that it left at the broker.
    pub(super) fn can_take_redeliveries(&self) -> bool {
        !self.overflowed || self.handle.backlog() == 0
    }

    /// Returns the time until which at-most-once messages suspend reading.
    pub(super) const fn blocked_until(&self) -> Option<Instant> {
        self.flow.blocked_until()
    }

    pub(super) fn update_flow(&mut self, now: Instant) {
        self.flow.update(&self.handle, now);
    }

    /// Adds a message to the route's backlog, unless the route has no use or no room for it.
    pub(super) fn dispatch(
        &mut self,
        arrival: &Arrival<'_>,
        request_routes: &mut RequestRoutes,
    ) -> RoutingResult {
        match self.treatment(arrival) {
            Treatment::Skip => Disposition::Accepted.into(),
            Treatment::Discard(outcome) => {
                self.discard(arrival, &outcome);
                Disposition::Accepted.into()
            }
            Treatment::Request => self.start_request(arrival, request_routes).into(),
            Treatment::Forward => match arrival.incoming.tag {
                Some(tag) if self.defers_acks => self.forward_with_ack(tag, arrival),
                Some(_) | None => self.forward_without_ack(arrival),
            },
        }
    }

    fn treatment(&self, arrival: &Arrival<'_>) -> Treatment {
        let incoming = arrival.incoming;
        let publish = incoming.publish;
        let route = &self.config.route;
        if self.resync.forwarding(incoming) == Forwarding::Skip {
            return Treatment::Skip;
        }
        if publish.retain && route.retain == RetainPolicy::NeverForward {
            return Treatment::Discard(Outcome::Filtered);
        }
        // In a two-way bridge, the retained message may be a stale copy from the opposite
        // direction. Only a destination that stores it can check that.
        let may_be_stale = incoming.is_stored && incoming.novelty == Novelty::Uncertain;
        if may_be_stale && self.config.is_two_way && !self.resync.is_mirror() {
            return Treatment::Discard(Outcome::Filtered);
        }
        if !route.is_request {
            return Treatment::Forward;
        }
        if publish.properties.message.response_topic.is_none() {
            // A value of the retained set would call the service again at every subscription.
            if is_reply(publish) || incoming.novelty != Novelty::Live {
                return Treatment::Discard(Outcome::Filtered);
            }
            return Treatment::Forward;
        }
        if arrival.is_orphan {
            return Treatment::Discard(Outcome::Dropped(DropCause::BadName));
        }
        // The first copy may have run. An error reply could overtake its reply.
        if publish.dup && !route.is_at_least_once(false) {
            return Treatment::Discard(Outcome::Indeterminate);
        }
        Treatment::Request
    }

    /// Forwards a message that is acknowledged when the route has finished with it.
    fn forward_with_ack(&mut self, tag: AckTag, arrival: &Arrival<'_>) -> RoutingResult {
        self.overflowed |= self.handle.is_window_full();
        if self.overflowed {
            return Disposition::Requeue.into();
        }
        self.push(Some(tag), arrival);
        RoutingResult {
            pending: 1,
            ..Disposition::Accepted.into()
        }
    }

    /// Forwards a message that the broker will not send again.
    fn forward_without_ack(&mut self, arrival: &Arrival<'_>) -> RoutingResult {
        if self.flow.must_drop(&self.handle) {
            self.discard(arrival, &Outcome::Dropped(DropCause::QueueFull));
            return RoutingResult {
                dropped: true,
                ..Disposition::Accepted.into()
            };
        }
        self.push(None, arrival);
        let until = arrival.incoming.now + arrival.max_block;
        self.flow.on_pushed(&self.handle, until);
        Disposition::Accepted.into()
    }

    /// Starts a request. Its PUBLISH is acknowledged at once, because the reply reports the result.
    fn start_request(&mut self, arrival: &Arrival<'_>, routes: &mut RequestRoutes) -> Disposition {
        let publish = arrival.incoming.publish;
        // The gateway does not publish replies to `$` topics, which belong to the broker.
        let is_allowed = |requester: &Requester| {
            let topic = requester.response_topic();
            let route = &self.config.route;
            let address = topic.as_str();
            !topic.is_reserved() && route.check_reply_address(address, address).is_ok()
        };
        let Some(requester) = Requester::new(publish, routes).filter(is_allowed) else {
            self.discard(arrival, &Outcome::Dropped(DropCause::BadName));
            return Disposition::InvalidRequest;
        };
        if self.requesters.len() + arrival.unsent_replies >= self.config.max_pending_replies {
            self.discard(arrival, &Outcome::Dropped(DropCause::QueueFull));
            return Disposition::TooManyRequests;
        }
        let tag = self.requesters.insert(requester);
        self.push(Some(tag), arrival);
        Disposition::Accepted
    }

    fn discard(&self, arrival: &Arrival<'_>, outcome: &Outcome) {
        let publish = arrival.incoming.publish;
        let topic = publish.topic.as_bytes();
        self.handle.discard(topic, publish.payload.len(), outcome);
    }

    /// Passes a message to the route: for delivery if it is valid, and otherwise as a dead letter.
    fn push(&mut self, tag: Option<AckTag>, arrival: &Arrival<'_>) {
        let incoming = arrival.incoming;
        let publish = incoming.publish;
        let route = &self.config.route;
        let topic = self.topics.get(&publish.topic);
        let mut envelope = Envelope::new(topic, publish.payload.clone(), incoming.now);
        let message = &publish.properties.message;
        envelope.is_one_way = route.is_request && message.response_topic.is_none();
        let mapped = MappedProperties {
            message,
            qos: publish.qos,
            is_request: route.is_request && !envelope.is_one_way,
            retained: publish.retain && route.retain == RetainPolicy::AsPublished,
            client_headers: &[],
        };
        let filled = self.headers.fill(mapped, &mut envelope);
        envelope.source_mode = if publish.qos == QoS::AtMostOnce || self.config.qos == 0 {
            SourceMode::Unacknowledged
        } else {
            SourceMode::redelivers_if(tag.is_some() && !route.expects_reply(&envelope))
        };
        envelope.session = Some(Arc::clone(arrival.session));
        if let Forwarding::Resent(resent) = self.resync.forwarding(incoming) {
            resent.mark(&mut envelope);
        }
        if let Some(via) = &incoming.via {
            envelope.via = via.clone();
        }

        let bytes = publish.payload.len();
        let limit = route.max_message_bytes;
        let (cause, reason) = if let Some(defect) = incoming.defect {
            defect.describe(limit)
        } else if bytes > limit {
            let window_bytes = self.handle.settings().window_bytes;
            if tag.is_some() && bytes >= window_bytes / OVERSIZED_WINDOW_DIVISOR {
                self.oversized = tag;
            }
            (DropCause::TooLarge, too_large(bytes, limit))
        } else if let Err(error) = filled {
            (DropCause::HeadersTooLarge, error.to_string())
        } else if arrival.is_orphan {
            let topic = Untrusted(publish.topic.as_str());
            (
                DropCause::BadName,
                format!("topic {topic:?} {REMOVED_FILTER}"),
            )
        } else {
            self.handle.push(tag, envelope);
            return;
        };
        self.handle.reject(tag, envelope, cause, reason);
    }

    /// Exchanges one batch with the route. Returns whether anything changed.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        acks: &mut Vec<Ack>,
        requests: &mut BrokerRequests,
        settle: &mut impl FnMut(AckTag, Disposition),
    ) -> bool {
        let changed = self.handle.poll_acks(cx, acks).is_ready();
        for ack in acks.drain(..) {
            self.oversized.take_if(|tag| *tag == ack.tag);
            if Requesters::is_request(ack.tag) {
                if let Some(requester) = self.requesters.remove(ack.tag) {
                    requests.reply(requester, &ack.outcome);
                }
                continue;
            }
            let disposition = match ack.action {
                AckAction::Acknowledge => Disposition::Accepted,
                AckAction::Reject => Disposition::Rejected,
                AckAction::Requeue => Disposition::Requeue,
            };
            settle(ack.tag, disposition);
        }
        changed
    }
}

/// Returns whether `publish` is a reply from or to a gateway.
fn is_reply(publish: &Publish) -> bool {
    let mut properties = publish.properties.message.user_properties.iter();
    publish.topic.as_str().starts_with(REPLY_PREFIX)
        || properties.any(|property| property == (VIA, REPLY_MARK))
}
