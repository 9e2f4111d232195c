//! Passes the messages of an external broker to the routes that subscribe to them.
//!
//! The routes of a connection share one socket and one ordered sequence of acknowledgements, so a
//! route that cannot keep up must not hold its messages for long:
//!
//! | Message | While its route is full or paused |
//! | --- | --- |
//! | at-least-once, one subscribing route | stays unacknowledged; the broker queues the rest |
//! | at-least-once, several routes | is written to the route's spool and acknowledged |
//! | at-most-once | suspends reading briefly, then waits in a bounded backlog, then is dropped |
//!
//! An *orphan* is a message that the broker queued for a subscription that no route has any more.

mod filters;
mod resync;

use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use weida_engine::{
    Ack, AckAction, AckTag, ConnectionState, DropCause, Envelope, Outcome, REMOVED_FILTER, Reason,
    RetainPolicy, RouteId, SessionRef, SourceHandle, SourceMode, Untrusted, Via,
};
use weida_net::WakeFilter;

use self::filters::SourceFilters;
use self::resync::{Forwarding, SourceResync};
use super::requests::{BrokerRequests, NEEDS_MQTT_5};
use super::{OtherSource, SubscriptionStatus, subscription_id};
use crate::codec::{Publish, QoS, SubscriptionId, TopicFilter, TopicName, Violation};
use crate::config::client::{Broker, BrokerSource};
use crate::remedy::USE_MQTT_5;
use crate::routes::headers::{HeaderCache, MappedProperties};
use crate::routes::requester::{RequestRoutes, Requester};
use crate::routes::topic::{REPLY_MARK, REPLY_PREFIX, TopicCache, VIA};

/// The lowest tag of a request. Any other message has the tag that the connection gave it.
const FIRST_REQUEST_TAG: AckTag = 1 << 63;
/// The backlog at which an at-most-once message suspends reading: in messages, and as a divisor of
/// the route's window.
const BLOCK_THRESHOLD: (usize, usize) = (1024, 4);
/// The backlog at which an at-most-once message is dropped, in the same units.
const DROP_THRESHOLD: (usize, usize) = (16_384, 2);
/// How long at-most-once messages may suspend reading if their route has the connection to itself.
const MAX_BLOCK_EXCLUSIVE: Duration = Duration::from_secs(1);
/// How long at-most-once messages may suspend reading if other routes use the connection.
const MAX_BLOCK_SHARED: Duration = Duration::from_millis(250);

/// The reason why a message from the broker is dead-lettered as it arrives.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PublishDefect {
    /// The payload, of this size, was too large to be read.
    Skipped(usize),
    /// The packet breaks the protocol's rules.
    Malformed(Violation),
}

impl PublishDefect {
    fn describe(self, max_message_bytes: usize) -> (DropCause, String) {
        match self {
            Self::Skipped(bytes) => {
                let reason = too_large(bytes, max_message_bytes) + " and was not kept";
                (DropCause::TooLarge, reason)
            }
            Self::Malformed(violation) => {
                let cause = match violation {
                    Violation::TopicWildcard
                    | Violation::EmptyTopic
                    | Violation::TopicAliasRange { .. }
                    | Violation::TopicAliasUnknown { .. } => DropCause::BadName,
                    _ => DropCause::BadPayload,
                };
                (
                    cause,
                    format!("the broker sent an invalid PUBLISH: {violation}"),
                )
            }
        }
    }
}

fn too_large(bytes: usize, limit: usize) -> String {
    format!("the payload of {bytes} bytes exceeds max_message_bytes ({limit})")
}

/// A message from the broker.
pub(crate) struct IncomingPublish<'a> {
    pub(crate) publish: &'a Publish,
    /// `None` at QoS 0.
    pub(crate) tag: Option<AckTag>,
    pub(crate) defect: Option<PublishDefect>,
    /// The loop markers to restore, if this is the gateway's own message coming back from an MQTT
    /// 3.1.1 broker, which cannot carry them.
    pub(crate) via: Option<Via>,
    pub(crate) novelty: Novelty,
    /// Whether the RETAIN flag proves that the message is not live.
    pub(crate) is_stored: bool,
    pub(crate) now: Instant,
}

/// What a message from the broker tells the routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Novelty {
    /// It was just published.
    Live,
    /// It is a value of the retained set that has changed without our noticing.
    Changed,
    /// It is a value of the retained set on a topic that was not known.
    New,
    /// It is a value of the retained set that may be older than what the routes have forwarded.
    Uncertain,
    /// It is a value of the retained set that the routes have already received.
    Unchanged,
}

/// How a message is acknowledged. Of the results of several routes, the greatest applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Disposition {
    /// No route reads the topic.
    Unmatched,
    Accepted,
    Rejected,
    /// A request without a valid Response Topic.
    InvalidRequest,
    /// A request beyond the route's `max_pending_replies`.
    TooManyRequests,
    /// Not acknowledged. The broker redelivers it on the next connection.
    Requeue,
}

/// The immediate result of routing a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RoutingResult {
    /// The number of routes that will report a result for the tag.
    pub(crate) pending: u32,
    /// The combined result of the routes that have already decided.
    pub(crate) disposition: Disposition,
    /// Whether a full route dropped it.
    pub(crate) dropped: bool,
}

impl From<Disposition> for RoutingResult {
    fn from(disposition: Disposition) -> Self {
        Self {
            pending: 0,
            disposition,
            dropped: false,
        }
    }
}

/// How a route keeps up with at-most-once messages.
///
/// ```text
/// Flowing -- BLOCK_THRESHOLD --> Blocking -- timeout --> Lagging
///    ^---------------- backlog is empty -----'--------------'
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Qos0Flow {
    Flowing,
    Blocking { until: Instant },
    Lagging,
}

/// How far a source of an earlier configuration has returned its messages to the broker.
///
/// ```text
/// No -- reconnect --> Queued -- next poll --> InFlight
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recall {
    No,
    /// The next poll returns the queued messages, before the broker redelivers them.
    Queued,
    /// Only messages in flight remain. One that fails needs another reconnect.
    InFlight,
}

/// One route that reads the broker.
pub(crate) struct BrokerRouteSource {
    config: BrokerSource,
    handle: SourceHandle,
    /// Whether this connection subscribes for the route. If another connection to the broker does,
    /// this one delivers only the messages that its session queued under an earlier configuration.
    subscribes: bool,
    /// Whether a message is acknowledged to the broker only after the route has finished with it.
    defers_acks: bool,
    filters: SourceFilters,
    /// See [`OtherSource::moved_filters`].
    moved_filters: SourceFilters,
    resync: SourceResync,
    topics: TopicCache,
    headers: HeaderCache,
    flow: Qos0Flow,
    /// Whether a message was left unacknowledged, because the backlog was full or a recalled
    /// message failed. All later messages are then left too, so that the broker redelivers them in
    /// order.
    overflowed: bool,
    /// A large message that the route has yet to dead-letter. Reading pauses meanwhile, because the
    /// way to the store takes several times its size.
    oversized: Option<AckTag>,
    recall: Recall,
    is_active: bool,
    state: Option<ConnectionState>,
    requesters: FxHashMap<AckTag, Requester>,
    next_request: AckTag,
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
            topics: TopicCache::default(),
            headers: HeaderCache::default(),
            flow: Qos0Flow::Flowing,
            overflowed: false,
            oversized: None,
            recall: Recall::No,
            is_active: false,
            state: None,
            requesters: FxHashMap::default(),
            next_request: FIRST_REQUEST_TAG,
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

    fn set_state(&mut self, state: ConnectionState) {
        if self.subscribes {
            self.state = Some(state.clone());
            self.handle.set_state(state);
        }
    }

    fn backlog_reaches(&self, (messages, divisor): (usize, usize)) -> bool {
        let bytes = self.handle.settings().window_bytes / divisor;
        self.handle.backlog() >= messages || self.handle.backlog_bytes() >= bytes
    }

    fn is_full(&self) -> bool {
        self.defers_acks && (self.oversized.is_some() || self.handle.is_window_full())
    }

    fn is_idle(&self) -> bool {
        self.handle.backlog() == 0 && self.handle.outstanding() == 0
    }

    /// Returns whether this source's messages must not overtake those of the retired source.
    fn follows(&self, retired: &Self) -> bool {
        let route = &self.config.route;
        retired.recall != Recall::No && route.id == retired.config.route.id && self.defers_acks
    }

    fn dispatch(
        &mut self,
        incoming: &IncomingPublish<'_>,
        shared: &SourceShared,
        is_orphan: bool,
        routed: &mut RoutingResult,
        request_routes: &mut RequestRoutes,
    ) {
        let publish = incoming.publish;
        let route = &self.config.route;
        routed.disposition = routed.disposition.max(Disposition::Accepted);
        if self.resync.forwarding(incoming) == Forwarding::Skip {
            return;
        }
        // In a two-way bridge, the retained message may be a stale copy from the opposite
        // direction. Only a destination that stores it can check that.
        let may_be_stale = incoming.is_stored && incoming.novelty == Novelty::Uncertain;
        if (publish.retain && route.retain == RetainPolicy::NeverForward)
            || (may_be_stale && self.config.is_two_way && !self.resync.is_mirror())
        {
            return self.discard(publish, &Outcome::Filtered);
        }
        if route.is_request && publish.properties.message.response_topic.is_some() {
            if is_orphan {
                return self.discard(publish, &Outcome::Dropped(DropCause::BadName));
            }
            // The first copy may have run. An error reply could overtake its reply.
            if publish.dup && !route.is_at_least_once(false) {
                return self.discard(publish, &Outcome::Indeterminate);
            }
            let disposition = self.request(incoming, shared, request_routes);
            routed.disposition = routed.disposition.max(disposition);
            return;
        }
        // A value of the retained set would call the service again at every subscription.
        if route.is_request && (is_reply(publish) || incoming.novelty != Novelty::Live) {
            return self.discard(publish, &Outcome::Filtered);
        }
        let tag = if self.defers_acks { incoming.tag } else { None };
        if tag.is_some() {
            self.overflowed |= self.handle.is_window_full();
            if self.overflowed {
                routed.disposition = Disposition::Requeue;
                return;
            }
            routed.pending += 1;
        } else if self.flow == Qos0Flow::Lagging && self.backlog_reaches(DROP_THRESHOLD) {
            routed.dropped = true;
            return self.discard(publish, &Outcome::Dropped(DropCause::QueueFull));
        }
        self.push(tag, incoming, shared, is_orphan);
        if tag.is_none() && self.flow == Qos0Flow::Flowing && self.backlog_reaches(BLOCK_THRESHOLD)
        {
            let until = incoming.now + shared.max_block;
            self.flow = Qos0Flow::Blocking { until };
        }
    }

    fn discard(&self, publish: &Publish, outcome: &Outcome) {
        self.handle.discard(publish.payload.len(), outcome);
    }

    /// Starts a request. Its PUBLISH is acknowledged at once, because the reply reports the result.
    fn request(
        &mut self,
        incoming: &IncomingPublish<'_>,
        shared: &SourceShared,
        routes: &mut RequestRoutes,
    ) -> Disposition {
        let publish = incoming.publish;
        // The gateway does not publish replies to `$` topics, which belong to the broker.
        let is_allowed = |requester: &Requester| {
            let topic = requester.response_topic();
            let route = &self.config.route;
            let address = topic.as_str();
            !topic.is_reserved() && route.check_reply_address(address, address).is_ok()
        };
        let Some(requester) = Requester::new(publish, routes).filter(is_allowed) else {
            self.discard(publish, &Outcome::Dropped(DropCause::BadName));
            return Disposition::InvalidRequest;
        };
        if self.requesters.len() + shared.unsent_replies >= self.config.max_pending_replies {
            self.discard(publish, &Outcome::Dropped(DropCause::QueueFull));
            return Disposition::TooManyRequests;
        }
        self.next_request += 1;
        self.requesters.insert(self.next_request, requester);
        self.push(Some(self.next_request), incoming, shared, false);
        Disposition::Accepted
    }

    fn push(
        &mut self,
        tag: Option<AckTag>,
        incoming: &IncomingPublish<'_>,
        shared: &SourceShared,
        is_orphan: bool,
    ) {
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
        envelope.session = Some(Arc::clone(&shared.session));
        if let Forwarding::Resent(resent) = self.resync.forwarding(incoming) {
            resent.mark(&mut envelope);
        }
        if let Some(via) = &incoming.via {
            envelope.via = via.clone();
        }
        let bytes = publish.payload.len();
        let limit = route.max_message_bytes;
        if let Some(defect) = incoming.defect {
            let (cause, reason) = defect.describe(limit);
            self.handle.reject(tag, envelope, cause, reason);
        } else if bytes > limit {
            if tag.is_some() && bytes >= self.handle.settings().window_bytes / BLOCK_THRESHOLD.1 {
                self.oversized = tag;
            }
            let reason = too_large(bytes, limit);
            self.handle
                .reject(tag, envelope, DropCause::TooLarge, reason);
        } else if let Err(error) = filled {
            let cause = DropCause::HeadersTooLarge;
            self.handle.reject(tag, envelope, cause, error.to_string());
        } else if is_orphan {
            let reason = format!(
                "topic {:?} {REMOVED_FILTER}",
                Untrusted(publish.topic.as_str())
            );
            self.handle
                .reject(tag, envelope, DropCause::BadName, reason);
        } else {
            self.handle.push(tag, envelope);
        }
    }

    /// Exchanges one batch with the route. Returns whether anything changed.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        acks: &mut Vec<Ack>,
        requests: &mut BrokerRequests,
        settle: &mut impl FnMut(AckTag, Disposition),
    ) -> bool {
        let changed = self.handle.poll_acks(cx, acks).is_ready();
        for ack in acks.drain(..) {
            self.oversized.take_if(|tag| *tag == ack.tag);
            if ack.tag >= FIRST_REQUEST_TAG {
                if let Some(requester) = self.requesters.remove(&ack.tag) {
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

/// State shared by all sources of a connection.
struct SourceShared {
    session: Arc<SessionRef>,
    max_block: Duration,
    /// Replies that wait for capacity in the send window. They count as open requests.
    unsent_replies: usize,
}

/// Returns whether `publish` is a reply from or to a gateway.
fn is_reply(publish: &Publish) -> bool {
    let mut properties = publish.properties.message.user_properties.iter();
    publish.topic.as_str().starts_with(REPLY_PREFIX)
        || properties.any(|property| property == (VIA, REPLY_MARK))
}

/// The routes that read one connection.
pub(crate) struct BrokerSources {
    /// The routes that subscribe on this connection come first.
    sources: Vec<BrokerRouteSource>,
    by_subscription: FxHashMap<SubscriptionId, Vec<usize>>,
    /// The sources that have a backlog or expect results.
    active: Vec<usize>,
    /// Sources of an earlier configuration, until their messages have finished.
    retired: Vec<BrokerRouteSource>,
    shared: SourceShared,
    /// Whether the connection has more than one subscriber, counting each route and the
    /// subscription for replies.
    has_several_subscribers: bool,
    blocked_until: Option<Instant>,
    is_full: bool,
    resync_wakeup: WakeFilter,
    is_resync_requested: bool,
    acks: Vec<Ack>,
    matches: Vec<usize>,
}

impl BrokerSources {
    /// Creates the sources. `replies` is the subscription for replies to our own requests, if any.
    pub(crate) fn new(
        mut sources: Vec<BrokerRouteSource>,
        broker: &Broker,
        replies: Option<&TopicFilter>,
        has_sinks: bool,
    ) -> Self {
        let mut by_subscription = FxHashMap::<_, Vec<usize>>::default();
        by_subscription.extend(replies.map(|filter| (subscription_id(filter), Vec::new())));
        let mut subscribers = by_subscription.len();
        for (index, source) in sources.iter().enumerate() {
            if source.subscribes {
                for id in source.config.filters.iter().map(subscription_id) {
                    by_subscription.entry(id).or_default().push(index);
                }
                subscribers += 1;
            }
        }
        let has_several_subscribers = subscribers > 1;
        for source in &mut sources {
            let at_least_once = source.config.route.is_at_least_once(true);
            let plan = source.handle.settings().spool;
            let keeps_messages = at_least_once || (plan.takes_late() && !plan.spills);
            source.defers_acks =
                source.config.qos > 0 && (keeps_messages || !has_several_subscribers);
        }
        let session = Arc::new(SessionRef {
            adapter: "mqtt",
            listener: (*broker.name).into(),
            principal: None,
            claims: None,
            client_id: (&*broker.name).into(),
            address: broker.urls.first().map(ToString::to_string),
        });
        let max_block = if has_several_subscribers || has_sinks {
            MAX_BLOCK_SHARED
        } else {
            MAX_BLOCK_EXCLUSIVE
        };
        Self {
            sources,
            by_subscription,
            active: Vec::new(),
            retired: Vec::new(),
            shared: SourceShared {
                session,
                max_block,
                unsent_replies: 0,
            },
            has_several_subscribers,
            blocked_until: None,
            is_full: false,
            resync_wakeup: WakeFilter::default(),
            is_resync_requested: false,
            acks: Vec::new(),
            matches: Vec::new(),
        }
    }

    /// Switches to another configuration. An `unchanged` route keeps its handle and backlog.
    pub(crate) fn reload(&mut self, next: Self, unchanged: &[RouteId]) {
        let previous = std::mem::replace(self, next);
        self.retired = previous.retired;
        for old in previous.sources {
            let id = &old.config.route.id;
            let mut sources = self.sources.iter();
            match sources.position(|new| new.config.route.id == *id) {
                Some(index) if unchanged.contains(id) => {
                    let new = &mut self.sources[index];
                    new.handle = old.handle;
                    new.requesters = old.requesters;
                    new.next_request = old.next_request;
                    new.is_active = true;
                    self.active.push(index);
                }
                _ if old.is_idle() => {}
                _ => self.retired.push(old),
            }
        }
    }

    /// Prepares for a new connection.
    pub(crate) fn on_connected(&mut self, session_present: bool) {
        for source in &mut self.sources {
            source.overflowed = false;
            let should_spool =
                source.defers_acks && (self.has_several_subscribers || !source.subscribes);
            source.handle.set_spool_when_slow(should_spool);
            source.filters.reset(if session_present {
                SubscriptionStatus::Granted
            } else {
                SubscriptionStatus::Pending
            });
            source.set_state(source.filters.state());
        }
        if session_present {
            // The broker redelivers these messages, in order, to the current routes.
            for source in &mut self.retired {
                source.handle.recall();
                source.recall = Recall::Queued;
            }
        }
    }

    /// Sets each filter's generation, and the removed subscriptions that it coexisted with.
    pub(crate) fn set_history<'a>(
        &mut self,
        history: impl Fn(&TopicFilter) -> (Option<u32>, &'a [u32]),
    ) {
        for source in &mut self.sources {
            source.filters.set_history(&history);
        }
    }

    pub(crate) fn set_state(&mut self, state: &ConnectionState) {
        for source in &mut self.sources {
            source.set_state(state.clone());
        }
    }

    /// Reports a gap to the routes for which the broker should have queued messages.
    pub(crate) fn report_lost_session(&self) {
        let reason = "the broker has lost the session and its queued messages; enable the broker's \
                      persistence, or raise the session's expiry";
        for source in &self.sources {
            if source.subscribes && source.config.route.is_at_least_once(true) {
                source.handle.report_gap(None, reason);
            }
        }
    }

    /// Reports that a message for one of the routes is still arriving.
    pub(crate) fn report_progress(&self) {
        for source in self.sources.iter().filter(|source| source.subscribes) {
            source.handle.report_progress();
        }
    }

    /// Reports the result of a subscription. `index` counts the filters of all routes, in order.
    /// Returns false if it belongs to no route.
    pub(crate) fn subscribed(
        &mut self,
        mut index: usize,
        status: SubscriptionStatus,
        is_v5: bool,
    ) -> bool {
        for source in self.sources.iter_mut().filter(|source| source.subscribes) {
            let Some(filter) = source.config.filters.get(index) else {
                index -= source.config.filters.len();
                continue;
            };
            source.filters.set_status(filter, status);
            source.set_state(match source.filters.state() {
                ConnectionState::Connected if source.config.route.is_request && !is_v5 => {
                    ConnectionState::Failed(Reason::advised(NEEDS_MQTT_5, USE_MQTT_5))
                }
                state => state,
            });
            return true;
        }
        false
    }

    /// Returns whether the broker will send a message on `topic` to this connection.
    pub(crate) fn is_subscribed(&self, topic: &TopicName) -> bool {
        let mut sources = self.sources.iter();
        sources.any(|source| source.subscribes && source.filters.matches(topic))
    }

    /// Returns the IDs of the routes that subscribe to `filter` on this connection.
    pub(crate) fn readers(&self, filter: &TopicFilter) -> Vec<String> {
        let sources = self.sources.iter();
        let readers =
            sources.filter(|source| source.subscribes && source.config.filters.contains(filter));
        readers
            .map(|source| source.config.route.id.to_string())
            .collect()
    }

    /// Returns the filters that are new to the broker's other connections.
    pub(crate) fn filters_elsewhere(&self) -> impl Iterator<Item = &TopicFilter> {
        let others = self.sources.iter().filter(|source| !source.subscribes);
        others.flat_map(|source| &source.config.filters)
    }

    /// Returns the largest payload that a route has memory for.
    pub(crate) fn max_read_bytes(&self) -> usize {
        let sources = self.sources.iter();
        let limits = sources.map(|source| source.handle.settings().max_read_bytes);
        limits.max().unwrap_or(0)
    }

    /// Returns whether a route that withholds acknowledgements stops other routes or replies.
    pub(crate) const fn has_several_subscribers(&self) -> bool {
        self.has_several_subscribers
    }

    /// Finds the routes for one copy of a message, and stores them in `self.matches`.
    ///
    /// A broker may send one copy per matching subscription, so a copy goes to the routes that own
    /// its Subscription Identifiers. If no route has one of these subscriptions any more, the
    /// broker queued the copy before the routes were edited. It then goes to every route that
    /// matches the topic, except those that were subscribed at the time and so have their own copy.
    /// It also goes to a route that now has the same filter in another session.
    ///
    /// Returns whether a route skips this copy because it receives another copy for another of its
    /// filters.
    fn find_routes(&mut self, publish: &Publish) -> bool {
        self.matches.clear();
        let ids = publish.properties.subscription_ids.as_slice();
        let topic = &publish.topic;
        let filters = |index: usize| &self.sources[index].filters;
        let matching = (0..self.sources.len()).filter(|index| filters(*index).matches(topic));
        let moved = |id: Option<SubscriptionId>| {
            let sources = self.sources.iter().enumerate();
            sources.filter_map(move |(index, source)| {
                let is_match = match id {
                    Some(id) => source.moved_filters.accepts_copy(id, publish).is_some(),
                    None => source.moved_filters.matches(topic),
                };
                is_match.then_some(index)
            })
        };
        let mut is_duplicate = false;
        for id in ids {
            let Some(routes) = self.by_subscription.get(id) else {
                let has_no_copy = |index: &usize| !filters(*index).has_outlived(*id, topic);
                self.matches
                    .extend(matching.clone().filter(has_no_copy).chain(moved(Some(*id))));
                continue;
            };
            for &index in routes {
                match filters(index).accepts_copy(*id, publish) {
                    Some(true) => self.matches.push(index),
                    Some(false) => is_duplicate = true,
                    None => {}
                }
            }
        }
        if ids.is_empty() {
            let subscribes = |index: &usize| self.sources[*index].subscribes;
            self.matches.extend(matching.clone().filter(subscribes));
            if self.matches.is_empty() {
                self.matches.extend(matching.chain(moved(None)));
            }
        }
        if self.matches.len() > 1 {
            self.matches.sort_unstable();
            self.matches.dedup();
        }
        is_duplicate
    }

    /// Returns the route that dead-letters orphans. It is the connection's route with the newest
    /// filter, which is the most likely to have replaced the removed subscription.
    ///
    /// An orphan is dead-lettered even if another route now reads its topic. That route has another
    /// destination, and may have subscribed only after the message was queued.
    fn orphan_route(&self) -> Option<usize> {
        let sources = self.sources.iter().enumerate();
        let candidates = sources.filter(|(_, source)| {
            let route = &source.config.route;
            source.defers_acks && route.is_at_least_once(true)
        });
        let newest = candidates.min_by_key(|(_, source)| {
            (
                source.config.route.is_request,
                !source.subscribes,
                source.filters.fewest_outlived(),
            )
        });
        newest.map(|(index, _)| index)
    }

    /// Adds a message to the backlog of every route that reads it.
    pub(crate) fn dispatch(
        &mut self,
        incoming: &IncomingPublish<'_>,
        unsent_replies: usize,
    ) -> RoutingResult {
        let is_duplicate = self.find_routes(incoming.publish);
        if is_duplicate && self.matches.is_empty() {
            return Disposition::Accepted.into();
        }
        if self.matches.is_empty() && matches!(incoming.defect, Some(PublishDefect::Malformed(_))) {
            // Its topic may be unknown, or may have been changed so that it matches no filter.
            let mut ids = incoming
                .publish
                .properties
                .subscription_ids
                .as_slice()
                .iter();
            match ids.find_map(|id| self.by_subscription.get(id)) {
                Some(routes) => self.matches.extend(routes),
                None => self.matches.extend(self.orphan_route()),
            }
        }
        self.shared.unsent_replies = unsent_replies;
        let mut routed = RoutingResult::from(Disposition::Unmatched);
        if self.matches.is_empty() && incoming.novelty == Novelty::Unchanged {
            return Disposition::Accepted.into();
        }
        let is_orphan = self.matches.is_empty() && incoming.tag.is_some();
        if is_orphan && self.is_unused() {
            // No route reads this connection, so unacknowledged messages block nothing. Leave them
            // at the broker until a route is added.
            return Disposition::Requeue.into();
        }
        if is_orphan {
            self.matches.extend(self.orphan_route());
        }
        let mut request_routes = RequestRoutes::default();
        for &index in &self.matches {
            let source = &mut self.sources[index];
            source.dispatch(
                incoming,
                &self.shared,
                is_orphan,
                &mut routed,
                &mut request_routes,
            );
            if !std::mem::replace(&mut source.is_active, true) {
                self.active.push(index);
            }
            if let Qos0Flow::Blocking { until } = source.flow {
                self.blocked_until.get_or_insert(until);
            }
            self.is_full |= source.is_full();
        }
        routed
    }

    /// Passes the backlogs to the routes and reports their results to `settle`. Returns whether
    /// anything changed.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        requests: &mut BrokerRequests,
        mut settle: impl FnMut(AckTag, Disposition),
    ) -> bool {
        let mut changed = false;
        self.retired.retain_mut(|source| {
            let mut is_returned = false;
            changed |= source.poll(cx, &mut self.acks, requests, &mut |tag, disposition| {
                is_returned |= disposition == Disposition::Requeue;
                settle(tag, disposition);
            });
            match source.recall {
                Recall::Queued => source.recall = Recall::InFlight,
                Recall::InFlight if is_returned => {
                    for next in self.sources.iter_mut().filter(|next| next.follows(source)) {
                        next.overflowed = true;
                        next.handle.recall();
                    }
                }
                Recall::No | Recall::InFlight => {}
            }
            !source.is_idle()
        });
        self.blocked_until = None;
        self.is_full = false;
        self.active.retain(|&index| {
            let source = &mut self.sources[index];
            let mut unfinished = self
                .retired
                .iter()
                .filter(|old| old.handle.outstanding() > 0);
            if !unfinished.any(|old| source.follows(old)) {
                changed |= source.poll(cx, &mut self.acks, requests, &mut settle);
            }
            match source.flow {
                _ if source.handle.backlog() == 0 => source.flow = Qos0Flow::Flowing,
                Qos0Flow::Blocking { until } if until <= now => source.flow = Qos0Flow::Lagging,
                Qos0Flow::Blocking { until } => self.blocked_until = Some(until),
                Qos0Flow::Flowing | Qos0Flow::Lagging => {}
            }
            self.is_full |= source.is_full();
            source.is_active = !source.is_idle();
            source.is_active
        });
        changed
    }

    /// See [`SourceHandle::report_window`].
    pub(crate) fn report_window(&mut self, unacknowledged: usize, window: Option<usize>) {
        for &index in &self.active {
            let handle = &mut self.sources[index].handle;
            handle.report_window(unacknowledged, window);
        }
    }

    /// Returns the time until which at-most-once messages suspend reading.
    pub(crate) const fn blocked_until(&self) -> Option<Instant> {
        self.blocked_until
    }

    /// Returns whether the only route that reads the connection is full.
    pub(crate) const fn is_full(&self) -> bool {
        self.is_full && !self.has_several_subscribers
    }

    /// Returns whether the routes have capacity for the messages that were left at the broker.
    pub(crate) fn can_take_redeliveries(&self) -> bool {
        let mut sources = self.sources.iter();
        !self.is_unused() && !sources.any(|source| source.overflowed && source.handle.backlog() > 0)
    }

    /// Returns whether no route reads the connection or can dead-letter its backlog, and it awaits no
    /// replies.
    pub(crate) fn is_unused(&self) -> bool {
        self.by_subscription.is_empty()
            && !self.sources.iter().any(|source| source.subscribes)
            && self.orphan_route().is_none()
    }

    /// Returns whether no message or request is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.active.is_empty() && self.retired.is_empty()
    }

    /// Returns the names of the routes that hold unacknowledged messages.
    pub(crate) fn waiting_routes(&self) -> String {
        let sources = self.sources.iter().chain(&self.retired);
        let names: Vec<_> = sources
            .filter(|source| source.handle.outstanding() > 0)
            .map(|source| source.config.route.name.as_str())
            .collect();
        names.join(", ")
    }

    /// Reports `reason` to the routes that receive nothing because other routes withhold
    /// acknowledgements. `None` clears that state.
    pub(crate) fn set_starved(&self, reason: Option<&Reason>) {
        for source in &self.sources {
            if source.state != Some(ConnectionState::Connected) {
                continue;
            }
            let state = if let Some(reason) = reason
                && source.handle.outstanding() == 0
            {
                ConnectionState::Reconnecting(reason.clone())
            } else {
                ConnectionState::Connected
            };
            source.handle.set_state(state);
        }
    }
}
