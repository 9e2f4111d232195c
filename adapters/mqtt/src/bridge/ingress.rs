//! The source side of routes that start at a listener.
//!
//! A trie finds the routes of a topic. A connection opens a [`RouteLink`] to a route when it first
//! publishes to it, and polls only the links that have unfinished messages.

mod link;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::{Instant, timeout_at};
use weida_bridge::{DropCause, Outcome, RetainPolicy, SourceHandle, Topic};

use self::link::{ClientMessage, RouteLink};
use super::headers;
use super::names::MQTT;
use super::replies::{PendingReplies, Requester};
use super::settle::publish_rejection;
use crate::codec::{Publish, ReasonCode};
use crate::config::IngressRoute;
use crate::io::{
    DispatchResult, PublishHandler, PublishHandlerFactory, PublishRejection, PublishVerdict,
};
use crate::metrics::{ListenerMetrics, Operation, RejectionCause};
use crate::router::{Router, Trie};
use crate::session::ConnectionHandle;

/// A route that starts at a listener.
#[derive(Debug)]
pub(crate) struct RouteSource {
    pub(crate) config: IngressRoute,
    /// Forked for each connection that uses the route.
    pub(crate) handle: SourceHandle,
}

/// The routes that start at one listener.
#[derive(Debug)]
pub(crate) struct IngressRoutes {
    routes: Vec<Arc<RouteSource>>,
    /// Indices into `routes`, by filter.
    filters: Trie<usize>,
    /// Whether a route has several filters, so that a topic can match it more than once.
    has_multi_filter_route: bool,
    replies: Arc<PendingReplies>,
    router: Arc<Router>,
    metrics: Arc<ListenerMetrics>,
    qos0_block: Duration,
}

impl IngressRoutes {
    pub(crate) fn new(
        routes: Vec<RouteSource>,
        replies: Arc<PendingReplies>,
        router: Arc<Router>,
        metrics: Arc<ListenerMetrics>,
        qos0_block: Duration,
    ) -> Self {
        let mut filters = Trie::default();
        for (index, route) in routes.iter().enumerate() {
            for filter in &route.config.filters {
                filters.insert(filter.as_bytes(), index as u64, index);
            }
        }
        Self {
            has_multi_filter_route: routes.iter().any(|route| route.config.filters.len() > 1),
            routes: routes.into_iter().map(Arc::new).collect(),
            filters,
            replies,
            router,
            metrics,
            qos0_block,
        }
    }
}

impl PublishHandlerFactory for IngressRoutes {
    type PublishHandler = SessionIngress;

    fn open(self: &Arc<Self>, client_handle: &Arc<ConnectionHandle>) -> SessionIngress {
        SessionIngress {
            routes: Arc::clone(self),
            client_handle: Arc::clone(client_handle),
            links: None,
        }
    }

    fn reload(self: &Arc<Self>, handler: &mut SessionIngress) {
        handler.routes = Arc::clone(self);
        let Some(links) = &mut handler.links else {
            return;
        };
        (links.topic, links.first_route) = (None, None);
        links.idle = FxHashMap::default();
        for link in &mut links.busy {
            link.reload(&self.routes);
        }
    }
}

/// Passes the publishes of one connection to its routes, and tracks those in flight.
pub(crate) struct SessionIngress {
    routes: Arc<IngressRoutes>,
    client_handle: Arc<ConnectionHandle>,
    /// `None` until the client publishes to a route.
    links: Option<Box<RouteLinks>>,
}

#[derive(Default)]
struct RouteLinks {
    /// The last topic that matched a route.
    topic: Option<Topic>,
    /// The indices of the routes that `topic` matches.
    matches: Vec<usize>,
    busy: Vec<RouteLink>,
    /// By route index.
    idle: FxHashMap<usize, RouteLink>,
    /// Results of publishes that were decided without waiting for a route.
    ready: Vec<(u64, PublishVerdict)>,
    /// The first route to which the client sent a publish that needs an acknowledgement.
    first_route: Option<usize>,
    /// Whether the client has sent such publishes to more than one route. MQTT acknowledgements are
    /// sent in order, so a stalled route would delay those of the others. Each route then spools
    /// and acknowledges the messages that it cannot deliver promptly.
    uses_several_routes: bool,
    /// Totals over `busy`, as of the last poll.
    backlog_bytes: usize,
    qos0_deadline: Option<Instant>,
    qos0_full: bool,
}

impl RouteLinks {
    /// Returns the position in `busy` of the link to a route, and opens the link if necessary.
    fn activate(&mut self, routes: &IngressRoutes, index: usize) -> usize {
        let position = self.busy.iter().position(|link| link.index == Some(index));
        position.unwrap_or_else(|| {
            let idle = self.idle.remove(&index);
            let open = || RouteLink::new(&routes.routes[index], index);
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
        mut visit: impl FnMut(&mut RouteLink, ClientMessage<'_>) -> Option<PublishVerdict>,
    ) {
        if self.routes.routes.is_empty() {
            return;
        }
        let name = publish.topic.as_bytes();
        let last = self.links.as_ref().and_then(|links| links.topic.as_ref());
        if last.is_none_or(|last| last.as_str().as_bytes() != name) {
            let mut matched = false;
            self.routes.filters.visit(name, |table| {
                let links = self.links.get_or_insert_default();
                if !std::mem::replace(&mut matched, true) {
                    links.topic = Some(Topic::new(&MQTT, publish.topic.as_str()));
                    links.matches.clear();
                }
                links.matches.extend(table.iter().map(|(_, index)| *index));
            });
            if !matched {
                return;
            }
            if let Some(links) = self
                .links
                .as_mut()
                .filter(|_| self.routes.has_multi_filter_route)
            {
                links.matches.sort_unstable();
                links.matches.dedup();
            }
        }
        let Some(links) = &mut self.links else { return };
        for match_index in 0..links.matches.len() {
            let index = links.matches[match_index];
            if serial.is_some() {
                links.uses_several_routes |= *links.first_route.get_or_insert(index) != index;
            }
            let position = links.activate(&self.routes, index);
            let Some(topic) = links.topic.clone() else {
                return;
            };
            let message = ClientMessage {
                publish,
                topic,
                client: &self.client_handle,
                serial,
                now,
            };
            let verdict = visit(&mut links.busy[position], message);
            links.qos0_full |= links.busy[position].blocks_reading();
            links.ready.extend(serial.zip(verdict));
        }
    }

    fn busy(&mut self) -> &mut [RouteLink] {
        self.links.as_mut().map_or(&mut [], |links| &mut links.busy)
    }
}

/// Validates the Response Topic of a request. The gateway must not publish a reply where the
/// client itself may not publish.
fn requester(publish: &Publish, client: &ConnectionHandle) -> Result<Requester, PublishRejection> {
    let Some(requester) = Requester::new(publish) else {
        let rejection = publish_rejection(ReasonCode::TopicNameInvalid, RejectionCause::BadName);
        return Err(rejection.with_reason(
            "this topic is a request route: publish with MQTT 5 and a Response Topic, and \
             subscribe to that topic for the reply",
        ));
    };
    if !client.access().may_reply_to(requester.response_topic()) {
        return Err(publish_rejection(
            ReasonCode::NotAuthorized,
            RejectionCause::NotAuthorized,
        ));
    }
    Ok(requester)
}

impl PublishHandler for SessionIngress {
    fn sanitize(&mut self, publish: &mut Publish) {
        if let Some(message) = publish.properties.message.allocated_mut() {
            let removed = headers::remove_untrusted(&mut message.user_properties);
            self.routes.metrics.reserved_meta_removed.add(removed);
        }
    }

    fn handle_reply(&mut self, publish: &Publish) -> PublishVerdict {
        self.routes.replies.on_reply(
            publish,
            self.client_handle.session().number(),
            &self.routes.metrics.late_reply,
        )
    }

    fn dispatch(&mut self, publish: &Publish, serial: Option<u64>, now: Instant) -> DispatchResult {
        let mut result = DispatchResult::default();
        self.for_each_route(publish, serial, now, |link, message| {
            let (route, bytes) = (link.route(), publish.payload.len());
            if publish.retain && route.retain == RetainPolicy::NeverForward {
                link.discard(bytes, &Outcome::Filtered);
                result.accepted += 1;
                return Some(PublishVerdict::Accepted);
            }
            let request = route.is_request.then(|| requester(publish, message.client));
            match request.transpose() {
                Ok(requester) => {
                    result.accepted += 1;
                    link.push(message, requester)
                }
                Err(rejection) => {
                    let cause = match rejection.cause {
                        RejectionCause::NotAuthorized => DropCause::NotAuthorized,
                        _ => DropCause::BadName,
                    };
                    link.discard(bytes, &Outcome::Dropped(cause));
                    result.rejected += 1;
                    result.rejection.get_or_insert(rejection);
                    Some(PublishVerdict::Refused(rejection))
                }
            }
        });
        if let (Some(rejection), None) = (result.rejection, serial) {
            let metrics = &self.routes.metrics;
            metrics.refused(Operation::Publish, rejection.cause).add(1);
        }
        result
    }

    fn reject_too_large(&mut self, publish: &Publish, serial: Option<u64>, now: Instant) -> u32 {
        let mut routes = 0;
        self.for_each_route(publish, serial, now, |link, message| {
            link.reject_too_large(message);
            routes += 1;
            None
        });
        routes
    }

    fn poll_settled(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        mut settled: impl FnMut(u64, PublishVerdict),
    ) {
        let Some(links) = self.links.as_deref_mut() else {
            return;
        };
        for (serial, verdict) in links.ready.drain(..) {
            settled(serial, verdict);
        }
        (links.backlog_bytes, links.qos0_deadline, links.qos0_full) = (0, None, false);
        let routes = &*self.routes;
        let finished = links.busy.extract_if(.., |link| {
            link.set_spool_when_slow(links.uses_several_routes);
            link.poll(cx, routes, now, &mut settled);
            links.backlog_bytes += link.backlog_bytes();
            links.qos0_full |= link.blocks_reading();
            let deadlines = [links.qos0_deadline, link.qos0_deadline()];
            links.qos0_deadline = deadlines.into_iter().flatten().min();
            link.unfinished() == 0
        });
        for link in finished {
            if let Some(index) = link.index {
                links.idle.insert(index, link);
            }
        }
    }

    fn drop_deadline(&self) -> Option<Instant> {
        self.links.as_ref()?.qos0_deadline
    }

    fn is_full(&self) -> bool {
        self.links.as_ref().is_some_and(|links| links.qos0_full)
    }

    fn backlog_bytes(&self) -> usize {
        self.links.as_ref().map_or(0, |links| links.backlog_bytes)
    }

    fn flush(&mut self, settled: impl FnMut(u64, PublishVerdict)) {
        let mut cx = Context::from_waker(Waker::noop());
        self.poll_settled(&mut cx, Instant::now(), settled);
    }

    fn abandon(&mut self) {
        self.busy().iter_mut().for_each(RouteLink::abandon);
    }

    fn in_flight(&self) -> u32 {
        let links = self.links.iter().flat_map(|links| &links.busy);
        u32::try_from(links.map(RouteLink::unfinished).sum::<usize>()).unwrap_or(u32::MAX)
    }

    async fn finish(mut self, mut settled: impl FnMut(u64, PublishVerdict) + Send) {
        let mut drain = async |handler: &mut Self| {
            poll_fn(|cx| {
                handler.poll_settled(cx, Instant::now(), &mut settled);
                match handler.is_idle() {
                    true => Poll::Ready(()),
                    false => Poll::Pending,
                }
            })
            .await;
        };
        let deadline = Instant::now() + self.routes.qos0_block;
        if timeout_at(deadline, drain(&mut self)).await.is_err() {
            self.busy().iter_mut().for_each(RouteLink::drop_qos0);
            drain(&mut self).await;
        }
    }
}
