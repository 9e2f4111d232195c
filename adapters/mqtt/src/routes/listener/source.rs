//! The source side of routes that start at a listener.
//!
//! A trie finds the routes of a topic. A connection opens a [`RouteInput`] to a route when it first
//! publishes to it, and polls only the inputs that have unfinished messages.

pub(crate) mod events;
mod route_input;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, timeout, timeout_at};
use weida_engine::adapter::RouteStats;
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{DropCause, Outcome, RetainPolicy, Route, SourceHandle, Topic};

use self::events::ClientEvent;
use self::route_input::{ClientMessage, RouteInput};
use super::settle::publish_rejection;
use crate::broker::replies::GroupRequests;
use crate::broker::router::{Router, Trie};
use crate::broker::session::ConnectionHandle;
use crate::broker::verdict::{PublishRejection, PublishVerdict};
use crate::codec::{Publish, ReasonCode};
use crate::config::IngressRoute;
use crate::metrics::{ListenerMetrics, PublishResult};
use crate::routes::headers;
use crate::routes::requester::{RequestRoutes, Requester};
use crate::routes::topic::MQTT;
use crate::routes::window::SenderWindow;

/// How long a QoS 0 message waits for a full route before it is dropped.
const QOS0_WAIT: Duration = Duration::from_secs(1);

/// A route that starts at a listener.
#[derive(Debug)]
pub(crate) struct RouteSource {
    pub(crate) config: IngressRoute,
    /// Forked for each connection that uses the route.
    pub(crate) handle: SourceHandle,
    pub(crate) stats: Arc<RouteStats>,
}

impl RouteSource {
    /// Returns whether both feed the same engine, and agree on whether it takes requests.
    pub(crate) fn has_engine_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.stats, &other.stats)
            && self.config.route.is_request == other.config.route.is_request
    }
}

/// The routes that start at one listener.
#[derive(Debug)]
pub(crate) struct IngressRoutes {
    routes: Vec<Arc<RouteSource>>,
    /// Those of `routes` that may receive client events.
    event_routes: Vec<Arc<RouteSource>>,
    /// Indices into `routes`, by filter.
    filters: Trie<usize>,
    /// Whether a route has several filters, so that a topic can match it more than once.
    has_multi_filter_route: bool,
    replies: Arc<GroupRequests>,
    router: Arc<Router>,
    metrics: Arc<ListenerMetrics>,
}

impl IngressRoutes {
    pub(crate) fn new(
        routes: Vec<RouteSource>,
        replies: Arc<GroupRequests>,
        router: Arc<Router>,
        metrics: Arc<ListenerMetrics>,
    ) -> Self {
        let mut filters = Trie::default();
        for (index, route) in routes.iter().enumerate() {
            for filter in &route.config.filters {
                filters.insert(filter.as_bytes(), index as u64, index);
            }
        }
        let routes = Vec::from_iter(routes.into_iter().map(Arc::new));
        let event_routes = routes.iter().filter(|route| events::may_receive(route));
        Self {
            event_routes: event_routes.cloned().collect(),
            has_multi_filter_route: routes.iter().any(|route| route.config.filters.len() > 1),
            routes,
            filters,
            replies,
            router,
            metrics,
        }
    }

    /// Returns each route, with the router of the listener's group.
    pub(crate) fn sources(&self) -> impl Iterator<Item = (&Arc<RouteSource>, &Arc<Router>)> {
        self.routes.iter().map(|source| (source, &self.router))
    }

    pub(crate) fn open(self: &Arc<Self>, client_handle: &Arc<ConnectionHandle>) -> SessionIngress {
        SessionIngress {
            routes: Arc::clone(self),
            client_handle: Arc::clone(client_handle),
            inputs: None,
        }
    }

    pub(crate) fn has_event_routes(&self) -> bool {
        !self.event_routes.is_empty()
    }

    /// Passes an event to the routes that ask for it, without waiting for them. Returns a handle for
    /// each route that has no room yet. Dropping it drops the event.
    pub(crate) fn publish_event(
        &self,
        client: &ConnectionHandle,
        event: ClientEvent,
    ) -> Vec<SourceHandle> {
        events::publish(&self.event_routes, client, event)
    }

    /// Moves a connection's handler, with its publishes in flight, to this configuration after a
    /// reload.
    pub(crate) fn reload(self: &Arc<Self>, handler: &mut SessionIngress) {
        handler.routes = Arc::clone(self);
        let Some(inputs) = &mut handler.inputs else {
            return;
        };
        inputs.topic = None;
        inputs.first_route = None;
        inputs.idle = FxHashMap::default();
        for input in &mut inputs.busy {
            input.reload(&self.routes);
        }
    }
}

/// The immediate results of the routes that matched a publish.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DispatchResult {
    /// Number of routes that accepted or buffered it.
    pub(crate) accepted: u32,
    /// Number of routes that rejected it.
    pub(crate) rejected: u32,
    /// The first rejection.
    pub(crate) rejection: Option<PublishRejection>,
}

impl DispatchResult {
    /// Returns the number of matching routes. Each reports one result for a publish that has a
    /// serial number.
    pub(crate) fn matched_routes(self) -> u32 {
        self.accepted + self.rejected
    }

    /// Returns the result to count for a QoS 0 publish or will that no local subscriber received.
    pub(crate) fn result(self) -> PublishResult {
        match self {
            Self { accepted: 1.., .. } => PublishResult::Ok,
            Self { rejected: 1.., .. } => PublishResult::Refused,
            _ => PublishResult::NoSubscriber,
        }
    }
}

/// Passes the publishes of one connection to its routes, and tracks those in flight.
///
/// A QoS 1 or 2 publish is identified by a `serial` number that is unique on its connection.
pub(crate) struct SessionIngress {
    routes: Arc<IngressRoutes>,
    client_handle: Arc<ConnectionHandle>,
    /// `None` until the client publishes to a route.
    inputs: Option<Box<RouteInputs>>,
}

#[derive(Default)]
struct RouteInputs {
    /// The last topic that matched a route.
    topic: Option<Topic>,
    /// The indices of the routes that `topic` matches.
    matches: Vec<usize>,
    busy: Vec<RouteInput>,
    /// By route index.
    idle: FxHashMap<usize, RouteInput>,
    /// Results of publishes that were decided without waiting for a route.
    ready: Vec<(u64, PublishVerdict)>,
    /// The first route to which the client sent a publish that needs an acknowledgement.
    first_route: Option<usize>,
    /// Whether the client has sent such publishes to more than one route. MQTT acknowledgements are
    /// sent in order, so a stalled route would delay those of the others. Each route then spools
    /// and acknowledges the messages that it cannot deliver promptly.
    uses_several_routes: bool,
    window: SenderWindow,
    /// Totals over `busy`, as of the last poll.
    backlog_bytes: usize,
    qos0_deadline: Option<Instant>,
    qos0_full: bool,
}

impl RouteInputs {
    /// Returns the position in `busy` of the input to a route, and opens the input if necessary.
    ///
    /// The routes of one topic become busy in their order, so the search starts at the `expected`
    /// position. Otherwise a message would cost the square of the routes that it matches.
    fn activate(&mut self, routes: &IngressRoutes, index: usize, expected: usize) -> usize {
        let is_input = |position: &usize| self.busy[*position].index == Some(index);
        let position = match (expected..self.busy.len()).find(is_input) {
            None if !self.idle.contains_key(&index) => (0..expected).find(is_input),
            found => found,
        };
        position.unwrap_or_else(|| {
            let idle = self.idle.remove(&index);
            let open = || RouteInput::new(&routes.routes[index], index);
            self.busy.push(idle.unwrap_or_else(open));
            self.busy.len() - 1
        })
    }
}

impl SessionIngress {
    /// Calls `visit` for each route that matches `publish`. `visit` returns a verdict unless the
    /// route reports one later.
    fn for_each_route(
        &mut self,
        publish: &Publish,
        serial: Option<u64>,
        now: Instant,
        mut visit: impl FnMut(&mut RouteInput, ClientMessage<'_>) -> Option<PublishVerdict>,
    ) {
        let Some(first) = self.routes.routes.first() else {
            return;
        };
        let name = publish.topic.as_bytes();
        let last = self
            .inputs
            .as_ref()
            .and_then(|inputs| inputs.topic.as_ref());
        if last.is_none_or(|last| last.as_str().as_bytes() != name) {
            let mut matched = false;
            self.routes.filters.visit(name, |table| {
                let inputs = self.inputs.get_or_insert_default();
                if !std::mem::replace(&mut matched, true) {
                    inputs.topic = Some(Topic::new(&MQTT, publish.topic.as_str()));
                    inputs.matches.clear();
                }
                inputs.matches.extend(table.iter().map(|(_, index)| *index));
            });
            if !matched {
                return first.stats.unrouted_topics.offer(name);
            }
            if self.routes.has_multi_filter_route
                && let Some(inputs) = &mut self.inputs
            {
                inputs.matches.sort_unstable();
                inputs.matches.dedup();
            }
        }
        let Some(inputs) = &mut self.inputs else {
            return;
        };
        let mut expected = 0;
        for match_index in 0..inputs.matches.len() {
            let index = inputs.matches[match_index];
            if serial.is_some() {
                inputs.uses_several_routes |= *inputs.first_route.get_or_insert(index) != index;
            }
            let position = inputs.activate(&self.routes, index, expected);
            expected = position + 1;
            let Some(topic) = &inputs.topic else {
                return;
            };
            let message = ClientMessage {
                publish,
                topic,
                client: &self.client_handle,
                serial,
                now,
            };
            let verdict = visit(&mut inputs.busy[position], message);
            inputs.qos0_full |= inputs.busy[position].blocks_reading();
            inputs.ready.extend(serial.zip(verdict));
        }
    }

    fn busy(&mut self) -> &mut [RouteInput] {
        self.inputs
            .as_mut()
            .map_or(&mut [], |inputs| &mut inputs.busy)
    }

    /// Removes the user properties that a client may not set.
    pub(crate) fn sanitize(&self, publish: &mut Publish) {
        if let Some(message) = publish.properties.message.allocated_mut() {
            let removed = headers::remove_untrusted(&mut message.user_properties);
            self.routes.metrics.reserved_meta_removed.add(removed);
        }
    }

    /// Handles a publish below `$reply/`, which can only be the reply to a pending request.
    pub(crate) fn handle_reply(&self, publish: &Publish) -> PublishVerdict {
        let number = self.client_handle.session().number();
        let late = &self.routes.metrics.late_reply;
        let request = match self.routes.replies.take(publish, number, late) {
            Ok(request) => request,
            Err(verdict) => return verdict,
        };
        // The payload would keep the connection's read buffer alive.
        let payload = Bytes::copy_from_slice(&publish.payload);
        let reply = headers::to_reply(&publish.properties.message, payload);
        request.complete(Outcome::Reply(Box::new(reply)));
        PublishVerdict::Accepted
    }

    /// Passes a publish to the matching routes. Each of them later reports one result for `serial`.
    /// QoS 0 has no serial number and no results.
    pub(crate) fn dispatch(
        &mut self,
        publish: &Publish,
        serial: Option<u64>,
        now: Instant,
    ) -> DispatchResult {
        let mut result = DispatchResult::default();
        let mut request_routes = RequestRoutes::default();
        self.for_each_route(publish, serial, now, |input, message| {
            let route = input.route();
            if publish.retain && route.retain == RetainPolicy::NeverForward {
                input.discard(publish, &Outcome::Filtered);
                result.accepted += 1;
                return Some(PublishVerdict::Accepted);
            }
            let requester = requester(route, publish, message.client, &mut request_routes);
            match requester.and_then(|requester| input.push(message, requester)) {
                Ok(verdict) => {
                    result.accepted += 1;
                    verdict
                }
                Err(rejection) => {
                    let cause = match rejection.cause {
                        RefusedCause::NotAuthorized => DropCause::NotAuthorized,
                        _ => DropCause::BadName,
                    };
                    input.discard(publish, &Outcome::Dropped(cause));
                    result.rejected += 1;
                    result.rejection.get_or_insert(rejection);
                    Some(PublishVerdict::Refused(rejection))
                }
            }
        });
        if publish.retain && publish.payload.is_empty() && result.accepted > 0 {
            let retained = self.routes.router.retained();
            retained.record_forwarded_deletion(&publish.topic);
        }
        if let (Some(rejection), None) = (result.rejection, serial) {
            let metrics = &self.routes.metrics;
            metrics.refused(RefusedOp::Publish, rejection.cause).add(1);
        }
        result
    }

    /// Makes every matching route dead-letter a publish that exceeds the listener's limit. Returns
    /// the number of those routes; each reports a result for `serial`.
    pub(crate) fn reject_too_large(
        &mut self,
        publish: &Publish,
        serial: Option<u64>,
        now: Instant,
    ) -> u32 {
        let mut routes = 0;
        self.for_each_route(publish, serial, now, |input, message| {
            input.reject_too_large(message);
            routes += 1;
            None
        });
        routes
    }

    /// Tells the routes how many of the client's publishes are unacknowledged. The client may be a
    /// broker's bridge, whose queue overflows while its window is full.
    pub(crate) fn report_window(&mut self, unacknowledged: usize) {
        if let Some(inputs) = self.inputs.as_deref_mut() {
            let window = inputs.window.observe(unacknowledged);
            for input in &mut inputs.busy {
                input.report_window(unacknowledged, window);
            }
        }
    }

    /// Passes waiting publishes to their routes and reports the results that are ready. `cx` is
    /// woken when there is more to do.
    pub(crate) fn poll_settled(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        mut settled: impl FnMut(u64, PublishVerdict),
    ) {
        let Some(inputs) = self.inputs.as_deref_mut() else {
            return;
        };
        for (serial, verdict) in inputs.ready.drain(..) {
            settled(serial, verdict);
        }
        inputs.backlog_bytes = 0;
        inputs.qos0_deadline = None;
        inputs.qos0_full = false;
        let routes = &*self.routes;
        let finished = inputs.busy.extract_if(.., |input| {
            input.set_spool_when_slow(inputs.uses_several_routes);
            input.poll(cx, routes, now, &mut settled);
            inputs.backlog_bytes += input.backlog_bytes();
            inputs.qos0_full |= input.blocks_reading();
            let deadlines = [inputs.qos0_deadline, input.qos0_deadline()];
            inputs.qos0_deadline = deadlines.into_iter().flatten().min();
            input.unfinished() == 0
        });
        for input in finished {
            if let Some(index) = input.index {
                inputs.idle.insert(index, input);
            }
        }
    }

    /// Returns when [`poll_settled`](Self::poll_settled) has to drop QoS 0 messages that wait for
    /// a full route.
    pub(crate) fn drop_deadline(&self) -> Option<Instant> {
        self.inputs.as_ref()?.qos0_deadline
    }

    /// Returns whether reading should pause because the QoS 0 buffer is full. This ends when a
    /// route accepts messages, or at [`drop_deadline`](Self::drop_deadline).
    pub(crate) fn is_full(&self) -> bool {
        self.inputs.as_ref().is_some_and(|inputs| inputs.qos0_full)
    }

    /// Returns the number of bytes that are waiting for full routes.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.inputs
            .as_ref()
            .map_or(0, |inputs| inputs.backlog_bytes)
    }

    /// Like [`poll_settled`](Self::poll_settled), for a connection that has ended.
    pub(crate) fn flush(&mut self, settled: impl FnMut(u64, PublishVerdict)) {
        let mut cx = Context::from_waker(Waker::noop());
        self.poll_settled(&mut cx, Instant::now(), settled);
    }

    /// Makes the routes spool the QoS 0 messages that they keep, instead of letting them wait.
    pub(crate) fn set_ending(&mut self) {
        self.busy().iter_mut().for_each(RouteInput::set_ending);
    }

    /// Returns whether QoS 0 messages may be waiting for a full route.
    pub(crate) fn has_waiting_qos0(&self) -> bool {
        let mut busy = self.inputs.iter().flat_map(|inputs| &inputs.busy);
        busy.any(RouteInput::has_waiting_qos0)
    }

    /// Waits up to [`QOS0_WAIT`] for the routes to take the QoS 0 messages of a connection that has
    /// ended, and reports the results that arrive meanwhile.
    pub(crate) async fn wait_for_qos0(
        &mut self,
        mut settled: impl FnMut(u64, PublishVerdict) + Send,
    ) {
        let taken = poll_fn(|cx| {
            self.poll_settled(cx, Instant::now(), &mut settled);
            match self.drop_deadline() {
                Some(_) => Poll::Pending,
                None => Poll::Ready(()),
            }
        });
        let _: Result<(), _> = timeout(QOS0_WAIT, taken).await;
    }

    /// Spools the waiting QoS 0 messages that their routes keep, and drops the others.
    pub(crate) fn shed_qos0(&mut self) {
        self.busy().iter_mut().for_each(RouteInput::drop_qos0);
    }

    /// Drops the publishes that are waiting for full routes. None of them has been acknowledged.
    pub(crate) fn abandon(&mut self) {
        self.busy().iter_mut().for_each(RouteInput::abandon);
    }

    /// Returns the number of publishes in flight in routes.
    pub(crate) fn in_flight(&self) -> u32 {
        let Some(inputs) = &self.inputs else {
            return 0;
        };
        let count: usize = inputs.busy.iter().map(RouteInput::unfinished).sum();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Returns whether no publish is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight() == 0
    }

    /// Frees the memory that an [idle](Self::is_idle) handler keeps for the next publish.
    pub(crate) fn shrink(&mut self) {
        self.inputs
            .take_if(|inputs| inputs.first_route.is_none() && !inputs.uses_several_routes);
        if let Some(inputs) = &mut self.inputs {
            **inputs = RouteInputs {
                first_route: inputs.first_route,
                uses_several_routes: inputs.uses_several_routes,
                window: inputs.window,
                ..RouteInputs::default()
            };
        }
    }

    /// Waits for all publishes in flight after the connection has ended, and reports their results.
    pub(crate) async fn finish(mut self, mut settled: impl FnMut(u64, PublishVerdict) + Send) {
        let mut drain = async |handler: &mut Self| {
            poll_fn(|cx| {
                handler.poll_settled(cx, Instant::now(), &mut settled);
                if handler.is_idle() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
        };
        let deadline = Instant::now() + QOS0_WAIT;
        if timeout_at(deadline, drain(&mut self)).await.is_err() {
            self.shed_qos0();
            drain(&mut self).await;
        }
    }
}

/// Validates the Response Topic of a request. The gateway must not publish a reply where the
/// client itself may not publish, nor where a route writes.
fn requester(
    route: &Route,
    publish: &Publish,
    client: &ConnectionHandle,
    routes: &mut RequestRoutes,
) -> Result<Option<Requester>, PublishRejection> {
    if !route.is_request {
        return Ok(None);
    }
    let Some(requester) = Requester::new(publish, routes) else {
        return Ok(None);
    };
    if !client
        .access()
        .may_reply_to(route, requester.response_topic())
    {
        return Err(not_authorized());
    }
    Ok(Some(requester))
}

fn not_authorized() -> PublishRejection {
    publish_rejection(ReasonCode::NotAuthorized, RefusedCause::NotAuthorized)
}
