//! The source end of routes that start at a listener.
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

use self::link::{ClientMessage, Requester, RouteLink};
use super::headers;
use super::names::MQTT;
use super::replies::Replies;
use super::settle::refusal;
use crate::codec::{Publish, ReasonCode};
use crate::config::IngressRoute;
use crate::io::{Intake, Intakes, Offered, RefusedPublish, Verdict};
use crate::metrics::{Cause, ListenerMetrics, Op};
use crate::router::{Router, Trie};
use crate::session::Attachment;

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
    has_lists: bool,
    replies: Arc<Replies>,
    router: Arc<Router>,
    metrics: Arc<ListenerMetrics>,
    qos0_block: Duration,
}

impl IngressRoutes {
    pub(crate) fn new(
        routes: Vec<RouteSource>,
        replies: Arc<Replies>,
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
            has_lists: routes.iter().any(|route| route.config.filters.len() > 1),
            routes: routes.into_iter().map(Arc::new).collect(),
            filters,
            replies,
            router,
            metrics,
            qos0_block,
        }
    }
}

impl Intakes for IngressRoutes {
    type Intake = SessionIntake;

    fn open(self: &Arc<Self>, attached: &Arc<Attachment>) -> SessionIntake {
        SessionIntake {
            routes: Arc::clone(self),
            attached: Arc::clone(attached),
            links: None,
        }
    }

    fn renew(self: &Arc<Self>, intake: &mut SessionIntake) {
        intake.routes = Arc::clone(self);
        let Some(links) = &mut intake.links else {
            return;
        };
        (links.topic, links.first_route) = (None, None);
        links.idle = FxHashMap::default();
        for link in &mut links.busy {
            link.succeed(&self.routes);
        }
    }
}

/// The messages that one connection has on their way through routes.
pub(crate) struct SessionIntake {
    routes: Arc<IngressRoutes>,
    attached: Arc<Attachment>,
    /// `None` until the client publishes to a route.
    links: Option<Box<Links>>,
}

#[derive(Default)]
struct Links {
    /// The last topic that matched a route.
    topic: Option<Topic>,
    /// The indices of the routes that `topic` matches.
    matches: Vec<usize>,
    busy: Vec<RouteLink>,
    /// By route index.
    idle: FxHashMap<usize, RouteLink>,
    /// Verdicts that did not have to wait for a route.
    ready: Vec<(u64, Verdict)>,
    /// The first route that the client has waited for an acknowledgement from.
    first_route: Option<usize>,
    /// Whether it has waited for another one too. Acknowledgements leave in order, so a route that
    /// stalls must then park its messages.
    is_contended: bool,
    /// Totals over `busy`, as of the last poll.
    backlog_bytes: usize,
    qos0_deadline: Option<Instant>,
    qos0_full: bool,
}

impl Links {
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

impl SessionIntake {
    /// Calls `visit` for each route that matches `publish`. `visit` returns a verdict unless the
    /// route reports one later.
    fn for_each_route(
        &mut self,
        publish: &Publish,
        serial: Option<u64>,
        now: Instant,
        mut visit: impl FnMut(&mut RouteLink, ClientMessage<'_>) -> Option<Verdict>,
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
            if let Some(links) = self.links.as_mut().filter(|_| self.routes.has_lists) {
                links.matches.sort_unstable();
                links.matches.dedup();
            }
        }
        let Some(links) = &mut self.links else { return };
        for at in 0..links.matches.len() {
            let index = links.matches[at];
            if serial.is_some() {
                links.is_contended |= *links.first_route.get_or_insert(index) != index;
            }
            let position = links.activate(&self.routes, index);
            let Some(topic) = links.topic.clone() else {
                return;
            };
            let message = ClientMessage {
                publish,
                topic,
                client: &self.attached,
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
fn requester(publish: &Publish, client: &Attachment) -> Result<Requester, RefusedPublish> {
    let Some(topic) = &publish.properties.message.response_topic else {
        let refused = refusal(ReasonCode::TopicNameInvalid, Cause::BadName);
        return Err(refused.because(
            "this topic is a request route: publish with MQTT 5 and a Response Topic, and subscribe to that topic for the reply",
        ));
    };
    if !client.access().may_be_answered(topic) {
        return Err(refusal(ReasonCode::NotAuthorized, Cause::NotAuthorized));
    }
    Ok(Requester::new(topic, publish))
}

impl Intake for SessionIntake {
    fn admit(&mut self, publish: &mut Publish) {
        if let Some(message) = publish.properties.message.present() {
            let removed = headers::remove_untrusted(&mut message.user_properties);
            self.routes.metrics.reserved_meta_removed.add(removed);
        }
    }

    fn admit_reply(&mut self, publish: &Publish) -> Verdict {
        self.routes.replies.answer(
            publish,
            self.attached.session().number(),
            &self.routes.metrics.late_reply,
        )
    }

    fn offer(&mut self, publish: &Publish, serial: Option<u64>, now: Instant) -> Offered {
        let mut offered = Offered::default();
        self.for_each_route(publish, serial, now, |link, message| {
            let (route, bytes) = (link.route(), publish.payload.len());
            if publish.retain && route.retain == RetainPolicy::NeverForward {
                link.discard(bytes, &Outcome::Filtered);
                offered.taken += 1;
                return Some(Verdict::Done);
            }
            let request = route.is_request.then(|| requester(publish, message.client));
            match request.transpose() {
                Ok(requester) => {
                    offered.taken += 1;
                    link.push(message, requester)
                }
                Err(refused) => {
                    let cause = match refused.cause {
                        Cause::NotAuthorized => DropCause::NotAuthorized,
                        _ => DropCause::BadName,
                    };
                    link.discard(bytes, &Outcome::Dropped(cause));
                    offered.refused += 1;
                    offered.why.get_or_insert(refused);
                    Some(Verdict::Refused(refused))
                }
            }
        });
        if let (Some(refused), None) = (offered.why, serial) {
            let metrics = &self.routes.metrics;
            metrics.refused(Op::Publish, refused.cause).add(1);
        }
        offered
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
        mut settled: impl FnMut(u64, Verdict),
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
            link.set_parking(links.is_contended);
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

    fn give_up_at(&self) -> Option<Instant> {
        self.links.as_ref()?.qos0_deadline
    }

    fn is_full(&self) -> bool {
        self.links.as_ref().is_some_and(|links| links.qos0_full)
    }

    fn parked_bytes(&self) -> usize {
        self.links.as_ref().map_or(0, |links| links.backlog_bytes)
    }

    fn flush(&mut self, settled: impl FnMut(u64, Verdict)) {
        let mut cx = Context::from_waker(Waker::noop());
        self.poll_settled(&mut cx, Instant::now(), settled);
    }

    fn abandon(&mut self) {
        self.busy().iter_mut().for_each(RouteLink::abandon);
    }

    fn awaited(&self) -> u32 {
        let links = self.links.iter().flat_map(|links| &links.busy);
        u32::try_from(links.map(RouteLink::unfinished).sum::<usize>()).unwrap_or(u32::MAX)
    }

    async fn finish(mut self, mut settled: impl FnMut(u64, Verdict) + Send) {
        let mut drain = async |intake: &mut Self| {
            poll_fn(|cx| {
                intake.poll_settled(cx, Instant::now(), &mut settled);
                match intake.is_idle() {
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
