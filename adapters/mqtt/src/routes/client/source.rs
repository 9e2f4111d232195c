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
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `message` | a message from the broker, and the result of routing it |
//! | `matching`, `filters` | which routes get a message, and which one gets orphans |
//! | `route` | what one route does with a message |
//! | `qos0`, `requesters`, `resync` | its at-most-once backlog, open requests and retained values |
//! | `retired` | the routes of the configuration before a reload |

mod filters;
mod matching;
mod message;
mod qos0;
mod requesters;
mod resync;
mod retired;
mod route;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::{Ack, AckTag, ConnectionState, Reason, RouteId, SessionRef};
use weida_net::WakeFilter;

use self::matching::{Match, SubscriptionIndex, orphan_route};
pub(crate) use self::message::{
    Disposition, IncomingPublish, Novelty, PublishDefect, RoutingResult,
};
use self::qos0::{MAX_BLOCK_EXCLUSIVE, MAX_BLOCK_SHARED};
use self::retired::RetiredSources;
use self::route::Arrival;
pub(crate) use self::route::BrokerRouteSource;
use super::SubscriptionStatus;
use super::requests::{BrokerRequests, NEEDS_MQTT_5};
use crate::codec::{TopicFilter, TopicName};
use crate::config::client::Broker;
use crate::remedy::USE_MQTT_5;
use crate::routes::requester::RequestRoutes;

/// The sources that have a backlog or expect results. Only these are polled.
struct ActiveSources {
    /// In the order in which they became active.
    indices: Vec<usize>,
    /// By index.
    is_active: Vec<bool>,
}

impl ActiveSources {
    fn new(sources: usize) -> Self {
        Self {
            indices: Vec::new(),
            is_active: vec![false; sources],
        }
    }

    fn insert(&mut self, index: usize) {
        if !self.is_active[index] {
            self.is_active[index] = true;
            self.indices.push(index);
        }
    }

    fn retain(&mut self, mut stays_active: impl FnMut(usize) -> bool) {
        self.indices.retain(|&index| {
            self.is_active[index] = stays_active(index);
            self.is_active[index]
        });
    }
}

/// The routes that read one connection.
pub(crate) struct BrokerSources {
    /// The routes that subscribe on this connection come first.
    sources: Vec<BrokerRouteSource>,
    /// For each filter that routes subscribe to, the index of its source and its index there.
    filter_positions: Vec<(usize, usize)>,
    subscriptions: SubscriptionIndex,
    active: ActiveSources,
    retired: RetiredSources,
    session: Arc<SessionRef>,
    /// How long at-most-once messages may suspend reading.
    max_block: Duration,
    /// Whether the connection has more than one subscriber, counting each route and the
    /// subscription for replies.
    has_several_subscribers: bool,
    /// The time until which an active source suspends reading.
    blocked_until: Option<Instant>,
    /// Whether an active source is full.
    is_full: bool,
    resync_wakeup: WakeFilter,
    is_resync_requested: bool,
    /// Reused by [`poll`](Self::poll).
    acks: Vec<Ack>,
    /// Reused by [`dispatch`](Self::dispatch).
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
        let routes = sources.iter().filter(|source| source.subscribes).count();
        let has_several_subscribers = routes + replies.iter().count() > 1;
        for source in &mut sources {
            source.choose_ack_mode(has_several_subscribers);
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
        let mut filter_positions = Vec::new();
        for (index, source) in sources.iter().enumerate() {
            if source.subscribes {
                filter_positions.extend((0..source.config.filters.len()).map(|at| (index, at)));
            }
        }
        Self {
            filter_positions,
            subscriptions: SubscriptionIndex::new(&sources, replies),
            active: ActiveSources::new(sources.len()),
            sources,
            retired: RetiredSources::default(),
            session,
            max_block,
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
    pub(crate) fn reload(&mut self, next: Self, unchanged: &HashSet<RouteId>) {
        let previous = std::mem::replace(self, next);
        self.retired = previous.retired;
        let ids = self.sources.iter().map(|new| new.config.route.id.clone());
        let positions: HashMap<RouteId, usize> = ids.zip(0..).collect();
        for old in previous.sources {
            let id = &old.config.route.id;
            let successor = positions.get(id).copied();
            if let Some(index) = successor {
                self.sources[index].overflowed = old.overflowed;
            }
            match successor {
                Some(index) if unchanged.contains(id) => {
                    self.sources[index].continue_from(old);
                    self.active.insert(index);
                }
                Some(_) | None => self.retired.add(old),
            }
        }
    }

    /// Tells each route whether it must spool instead of waiting.
    pub(crate) fn choose_spooling(&mut self) {
        for source in &mut self.sources {
            source.choose_spooling(self.has_several_subscribers);
        }
    }

    /// Prepares for a new connection.
    pub(crate) fn on_connected(&mut self, session_present: bool) {
        let status = if session_present {
            SubscriptionStatus::Granted
        } else {
            SubscriptionStatus::Pending
        };
        self.choose_spooling();
        for source in &mut self.sources {
            // The broker redelivers what was left unacknowledged.
            source.overflowed = false;
            source.filters.reset(status);
            source.set_state(source.filters.state());
        }
        // Without the session, the retired sources have the only copies of their messages.
        if session_present {
            self.retired.recall();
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
        index: usize,
        status: SubscriptionStatus,
        is_v5: bool,
    ) -> bool {
        let Some(&(source, filter)) = self.filter_positions.get(index) else {
            return false;
        };
        let source = &mut self.sources[source];
        source
            .filters
            .set_status(&source.config.filters[filter], status);
        source.set_state(match source.filters.state() {
            ConnectionState::Connected if source.config.route.is_request && !is_v5 => {
                ConnectionState::Failed(Reason::advised(NEEDS_MQTT_5, USE_MQTT_5))
            }
            state => state,
        });
        true
    }

    /// Returns whether the broker will send a message on `topic` to this connection.
    pub(crate) fn is_subscribed(&self, topic: &TopicName) -> bool {
        let mut sources = self.sources.iter();
        sources.any(|source| source.subscribes && source.filters.matches(topic))
    }

    /// Returns the IDs of the routes that subscribe to each filter on this connection.
    pub(crate) fn readers(&self) -> HashMap<&TopicFilter, Vec<String>> {
        let mut readers = HashMap::<_, Vec<_>>::new();
        for source in self.sources.iter().filter(|source| source.subscribes) {
            for filter in &source.config.filters {
                let of_filter = readers.entry(filter).or_default();
                of_filter.push(source.config.route.id.to_string());
            }
        }
        for routes in readers.values_mut() {
            routes.dedup();
        }
        readers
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

    /// Adds a message to the backlog of every route that reads it.
    pub(crate) fn dispatch(
        &mut self,
        incoming: &IncomingPublish<'_>,
        unsent_replies: usize,
    ) -> RoutingResult {
        let found = self
            .subscriptions
            .find_routes(&self.sources, incoming, &mut self.matches);
        match found {
            Match::Routes => {}
            Match::Duplicate => return Disposition::Accepted.into(),
            // At QoS 0, the broker has not queued the message, so it is no orphan.
            Match::None if incoming.tag.is_none() => return Disposition::Unmatched.into(),
            // No route reads this connection, so unacknowledged messages block nothing. Leave them
            // at the broker until a route is added.
            Match::None if self.is_unused() => return Disposition::Requeue.into(),
            Match::None => self.matches.extend(orphan_route(&self.sources)),
        }
        let arrival = Arrival {
            incoming,
            is_orphan: found == Match::None,
            session: &self.session,
            max_block: self.max_block,
            unsent_replies,
        };
        let mut routed = RoutingResult::from(Disposition::Unmatched);
        let mut request_routes = RequestRoutes::default();
        for &index in &self.matches {
            let source = &mut self.sources[index];
            routed.add(source.dispatch(&arrival, &mut request_routes));
            self.active.insert(index);
            self.blocked_until = self.blocked_until.or_else(|| source.blocked_until());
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
        let acks = &mut self.acks;
        let mut changed = self
            .retired
            .poll(cx, acks, requests, &mut settle, &mut self.sources);
        self.blocked_until = None;
        self.is_full = false;
        self.active.retain(|index| {
            let source = &mut self.sources[index];
            if !self.retired.holds_back(source) {
                changed |= source.poll(cx, acks, requests, &mut settle);
            }
            source.update_flow(now);
            self.blocked_until = source.blocked_until().or(self.blocked_until);
            self.is_full |= source.is_full();
            !source.is_idle()
        });
        changed
    }

    /// See [`weida_engine::SourceHandle::report_window`].
    pub(crate) fn report_window(&mut self, unacknowledged: usize, window: Option<usize>) {
        for &index in &self.active.indices {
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
        !self.is_unused() && sources.all(BrokerRouteSource::can_take_redeliveries)
    }

    /// Returns whether no route reads the connection or can dead-letter its backlog, and it awaits no
    /// replies.
    pub(crate) fn is_unused(&self) -> bool {
        self.subscriptions.is_empty()
            && !self.sources.iter().any(|source| source.subscribes)
            && orphan_route(&self.sources).is_none()
    }

    /// Returns whether no message or request is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.active.indices.is_empty() && self.retired.is_empty()
    }

    /// Returns the names of the routes that hold unacknowledged messages.
    pub(crate) fn waiting_routes(&self) -> String {
        let sources = self.sources.iter().chain(self.retired.iter());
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
            source.set_starved(reason);
        }
    }
}
