//! A route, as its weida source or sink uses it.

use std::sync::{Arc, OnceLock};

use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_engine::adapter::{DeliveryReports, RouteSpec, RouteStats};
use weida_engine::engine::RouteSettings;
use weida_engine::metrics::RefusedCause;
use weida_engine::{
    AckTag, ComponentContext, DropCause, Envelope, RouteId, RouteTableError, SourceHandle,
    Untrusted, WEIDA,
};

use crate::link::shares::{CountedStream, StreamCount};
use crate::sites::Sites;

const OUTSIDE_FILTERS: &str = "the topic does not match `from.topic`";

/// One configuration of a route with a weida end.
pub(crate) struct WeidaRoute {
    spec: Arc<RouteSpec>,
    stats: Arc<RouteStats>,
    sites: Arc<Sites>,
    streams: StreamCount,
    /// The handle from which the others are forked. It never carries a message.
    source: SourceHandle,
    /// Cancelled when the removed route or endpoint that received at this route's path has passed on its messages.
    predecessor: OnceLock<CancellationToken>,
    /// Cancelled when the route has taken the backlog of the queue that it read before a reload.
    catch_up: OnceLock<CancellationToken>,
}

impl WeidaRoute {
    pub(crate) fn new(
        spec: &Arc<RouteSpec>,
        cx: &ComponentContext,
    ) -> Result<Arc<Self>, RouteTableError> {
        Ok(Arc::new(Self {
            source: cx.source(&spec.route.id)?,
            stats: cx.routes.stats(&spec.route.id),
            spec: Arc::clone(spec),
            sites: cx.shared(),
            streams: StreamCount::default(),
            predecessor: OnceLock::new(),
            catch_up: OnceLock::new(),
        }))
    }

    pub(crate) fn id(&self) -> &RouteId {
        &self.spec.route.id
    }

    pub(crate) fn name(&self) -> &RouteId {
        &self.spec.route.name
    }

    pub(crate) fn spec(&self) -> &RouteSpec {
        &self.spec
    }

    pub(crate) fn settings(&self) -> &RouteSettings {
        self.source.settings()
    }

    /// Returns the counters. Their address identifies the route's engine across reloads.
    pub(crate) const fn stats(&self) -> &Arc<RouteStats> {
        &self.stats
    }

    pub(crate) fn reports(&self) -> &DeliveryReports {
        self.stats.reports()
    }

    /// Lets the route take no pushes until `ended` is cancelled. Later calls have no effect.
    pub(crate) fn set_predecessor(&self, ended: CancellationToken) {
        self.predecessor.get_or_init(|| ended);
    }

    /// Returns the next token to wait for, if a push would now overtake earlier messages.
    pub(crate) fn predecessor(&self) -> Option<&CancellationToken> {
        let predecessor = self.predecessor.get().filter(|ended| !ended.is_cancelled());
        predecessor.or_else(|| self.catch_up())
    }

    /// Lets the route take no new message of its path until `ended` is cancelled.
    pub(crate) fn set_catch_up(&self, ended: CancellationToken) {
        self.catch_up.get_or_init(|| ended);
    }

    /// Returns the token to wait for, while the route takes the backlog of its former queue.
    pub(crate) fn catch_up(&self) -> Option<&CancellationToken> {
        self.catch_up.get().filter(|ended| !ended.is_cancelled())
    }

    /// Counts a message that enters the route, and adds the name of its sender.
    pub(crate) fn admit(&self, envelope: &mut Envelope) {
        if !WEIDA.is_canonical(envelope.topic.as_str()) {
            self.stats.record_respelled();
        }
        self.sites.add_name(envelope);
    }

    /// Passes a message to the route, unless it is a request outside the filters of `from`.
    pub(crate) fn push(&self, source: &mut SourceHandle, tag: Option<AckTag>, envelope: Envelope) {
        if self.spec.route.is_request && !self.subscribes_to(envelope.topic.as_str()) {
            return source.reject(tag, envelope, DropCause::BadName, OUTSIDE_FILTERS);
        }
        source.push(tag, envelope);
    }

    /// Returns whether a peer may send a message on `topic`. A refusal is counted and logged.
    pub(crate) fn accepts(&self, topic: &str) -> bool {
        let is_accepted = self.subscribes_to(topic);
        if !is_accepted {
            self.stats.record_rejection(RefusedCause::NotAuthorized);
            info!(code = "WEI002", route = %self.name(), topic = ?Untrusted(topic),
                reason = OUTSIDE_FILTERS, "rejected message from weida peer");
        }
        is_accepted
    }

    fn subscribes_to(&self, topic: &str) -> bool {
        let mut filters = self.spec.route.filters.iter();
        filters.any(|filter| weida::filter::matches(topic, filter))
    }

    /// Returns whether both are configurations of the same running route, and agree on whether it
    /// takes requests.
    pub(crate) fn has_engine_of(&self, other: &Self) -> bool {
        self.engine_key() == other.engine_key()
    }

    /// Returns a value that is the same for the routes that [have one engine](Self::has_engine_of).
    pub(crate) fn engine_key(&self) -> (usize, bool) {
        (Arc::as_ptr(&self.stats).addr(), self.spec.route.is_request)
    }

    /// Counts a link stream among those that share the route's window.
    pub(crate) fn add_stream(&self) -> CountedStream {
        self.streams.add()
    }

    pub(crate) fn source(&self) -> SourceHandle {
        self.source.fork()
    }

    pub(crate) fn replay_source(&self) -> SourceHandle {
        self.source.fork_for_replay()
    }

    pub(crate) fn overflow_room(&self) -> Option<(usize, u64)> {
        self.source.overflow_room()
    }

    pub(crate) fn max_message_bytes(&self) -> usize {
        self.spec.route.max_message_bytes
    }
}
