//! The route source for the links on which one client sends.
//!
//! Each link has its own handle on its route, and an unsettled message uses up one of the link's
//! credits. Messages that the route has not admitted yet form the link's backlog. A link loses its
//! credit before its backlog can fill the connection's buffer, so the client's other links
//! continue.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{Ack, AckAction, AckTag, ComponentContext, RouteTableError};
use weida_engine::{DropCause, Outcome, Rejection, SessionRef, SourceHandle};

use crate::amqp10::codec::DeliveryState;
use crate::amqp10::config::listener::{Body, IngressRoute};
use crate::amqp10::routes::intake::{Intake, Origin, decode};
use crate::amqp10::routes::mapping::{ReplyTo, disposition, rejected};
use crate::amqp10::state::{Connection, Delivery, LinkId};
use crate::amqp10::{ListenerMetrics, Permissions};

/// Backlog of one link above which its credit is withdrawn.
const MAX_BACKLOG_BYTES: usize = 64 << 10;
/// Maximum number of pre-settled messages that wait for their route after their link has closed.
const MAX_ORPHANS: usize = 1024;

/// One address that clients send to.
#[derive(Debug)]
pub(crate) struct IncomingAddress {
    pub(crate) config: IngressRoute,
    source: SourceHandle,
}

impl IncomingAddress {
    pub(crate) fn new(
        config: IngressRoute,
        cx: &ComponentContext,
    ) -> Result<Self, RouteTableError> {
        let source = cx.source(&config.route.id)?;
        Ok(Self { config, source })
    }
}

/// The client that sends the messages.
#[derive(Debug, Clone)]
pub(crate) struct SenderInfo {
    pub(crate) session: Arc<SessionRef>,
    pub(crate) permissions: Permissions,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) cx: ComponentContext,
}

impl SenderInfo {
    /// Records for the admin API that the ACL has denied a message on `topic`.
    fn record_denial(&self, topic: &str) {
        let session = &self.session;
        let cause = RefusedCause::NotAuthorized;
        self.cx.record_rejection(&Rejection {
            principal: session.principal.as_ref().map(ToString::to_string),
            client_id: Some(session.client_id.to_string()),
            address: session.address.clone(),
            name: Some(topic.to_owned()),
            ..Rejection::new(&session.listener, RefusedOp::Publish, cause.as_str())
        });
    }
}

/// A delivery that can be settled.
#[derive(Debug)]
pub(crate) struct Settlement {
    pub(crate) link: LinkId,
    pub(crate) delivery: Delivery,
    pub(crate) state: DeliveryState,
    /// The reply to a request, with the address of the client's reply link.
    pub(crate) reply: Option<(Box<str>, Bytes)>,
}

/// The links on which one client sends, with their unsettled messages.
pub(crate) struct IncomingLinks {
    sender: SenderInfo,
    /// The state of each link and route. A link without a target address may use several routes.
    entries: BTreeMap<(LinkId, usize), LinkSource>,
    /// The handles of closed links whose backlog has pre-settled messages.
    orphans: Vec<SourceHandle>,
    settled: VecDeque<Settlement>,
    acks: Vec<Ack>,
    next_tag: AckTag,
    /// Whether the ACL has denied a message. Later ones are only counted.
    was_denied: bool,
}

/// The messages of one link in one route.
struct LinkSource {
    address: Arc<IncomingAddress>,
    source: SourceHandle,
    /// The deliveries, without their messages, and the reply addresses of requests.
    unsettled: BTreeMap<AckTag, (Delivery, Option<ReplyTo>)>,
    /// Whether this entry caused its link's credit to be withdrawn.
    is_blocked: bool,
}

impl LinkSource {
    fn new(address: &Arc<IncomingAddress>) -> Self {
        Self {
            address: Arc::clone(address),
            source: address.source.fork(),
            unsettled: BTreeMap::new(),
            is_blocked: false,
        }
    }
}

impl IncomingLinks {
    pub(crate) fn new(sender: SenderInfo) -> Self {
        Self {
            sender,
            entries: BTreeMap::new(),
            orphans: Vec::new(),
            settled: VecDeque::new(),
            acks: Vec::new(),
            next_tag: 0,
            was_denied: false,
        }
    }

    /// Registers a link that sends to `address`.
    pub(crate) fn attach(&mut self, link: LinkId, address: &Arc<IncomingAddress>) {
        self.entries.insert((link, 0), LinkSource::new(address));
    }

    /// Unregisters a link. Messages that their route has admitted are still delivered. The client
    /// remains responsible for the rest, unless it pre-settled them.
    pub(crate) fn detach(&mut self, link: LinkId) {
        self.settled.retain(|settled| settled.link != link);
        let keys = self.entries.range((link, 0)..=(link, usize::MAX));
        for key in Vec::from_iter(keys.map(|(key, _)| *key)) {
            let Some(entry) = self.entries.remove(&key) else {
                continue;
            };
            let orphans: usize = self.orphans.iter().map(SourceHandle::backlog).sum();
            let backlog = entry.source.backlog();
            let mut waiting = entry.unsettled.values().rev().take(backlog);
            if orphans < MAX_ORPHANS && waiting.any(|(delivery, _)| delivery.settled) {
                self.orphans.push(entry.source);
            }
        }
    }

    /// Pushes a message to the route of its link.
    pub(crate) fn offer(&mut self, link: LinkId, delivery: Delivery, now: Instant) {
        self.push((link, 0), delivery, now);
    }

    /// Pushes a message from a link without a target address to the listener's `index`th route.
    pub(crate) fn offer_to(
        &mut self,
        link: LinkId,
        (index, address): (usize, &Arc<IncomingAddress>),
        delivery: Delivery,
        now: Instant,
    ) {
        self.entries
            .entry((link, index))
            .or_insert_with(|| LinkSource::new(address));
        self.push((link, index), delivery, now);
    }

    fn push(&mut self, key: (LinkId, usize), mut delivery: Delivery, now: Instant) {
        let Some(entry) = self.entries.get_mut(&key) else {
            return;
        };
        let config = &entry.address.config;
        let metrics = &self.sender.metrics;
        let intake = Intake {
            route: &config.route,
            address: &config.from.address,
            default_topic: &config.default_topic,
            text_body: config.from.body == Body::Text,
            removed_headers: &config.removed_headers,
            session: &self.sender.session,
            origin: Origin::Client,
            reserved_headers_removed: &metrics.reserved_headers_removed,
            headers_dropped: &metrics.headers_dropped,
        };
        let converted = intake.read((&delivery, decode(&delivery)), now);
        delivery.message = Bytes::new();
        let permissions = &self.sender.permissions;
        let envelope = &converted.0;
        if !permissions.may_send(&config.from.address, &config.route, envelope) {
            // A dead letter could be replayed, which would bypass the ACL.
            let outcome = Outcome::Dropped(DropCause::NotAuthorized);
            let topic = envelope.topic.as_str().as_bytes();
            entry
                .source
                .discard(topic, envelope.payload.len(), &outcome);
            metrics.count_rejection(RefusedOp::Publish, RefusedCause::NotAuthorized);
            if !std::mem::replace(&mut self.was_denied, true) {
                self.sender.record_denial(envelope.topic.as_str());
            }
            return self.settled.push_back(Settlement {
                link: key.0,
                delivery,
                state: rejected(DropCause::NotAuthorized),
                reply: None,
            });
        }
        let reply_to = intake.push(&mut entry.source, self.next_tag, converted);
        entry.unsettled.insert(self.next_tag, (delivery, reply_to));
        self.next_tag += 1;
    }

    /// Returns the bytes that no route has admitted.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let sources = self.entries.values().map(|entry| &entry.source);
        sources
            .chain(&self.orphans)
            .map(SourceHandle::backlog_bytes)
            .sum()
    }

    /// Returns whether every message has been settled.
    pub(crate) fn is_idle(&self) -> bool {
        self.settled.is_empty()
            && self.orphans.is_empty()
            && self
                .entries
                .values()
                .all(|entry| entry.unsettled.is_empty())
    }

    /// Takes back the unsettled messages that have not reached a sink, so that they can be released
    /// to the client.
    pub(crate) fn recall(&mut self) {
        for entry in self.entries.values_mut() {
            entry.source.recall();
        }
    }

    /// Gives the routes up to `limit` to admit the pre-settled messages of a closed connection.
    pub(crate) async fn finish(&mut self, limit: Duration) {
        for link in Vec::from_iter(self.entries.keys().map(|(link, _)| *link)) {
            self.detach(link);
        }
        let admitted = poll_fn(|cx| {
            self.poll_orphans(cx);
            if self.orphans.is_empty() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        // On timeout, dropping the handles counts their remaining backlog as dropped.
        let _: Result<(), _> = timeout(limit, admitted).await;
    }

    /// Hands new messages to their routes. Ready when there are [settled](Self::next_settled)
    /// messages or a backlog has changed.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut has_changed = self.poll_orphans(cx);
        for ((link, _), entry) in &mut self.entries {
            if entry.unsettled.is_empty() {
                continue;
            }
            has_changed |= entry.source.poll_acks(cx, &mut self.acks).is_ready();
            has_changed |= !entry.is_blocked && entry.source.backlog_bytes() > MAX_BACKLOG_BYTES;
            for ack in self.acks.drain(..) {
                let Some((delivery, reply_to)) = entry.unsettled.remove(&ack.tag) else {
                    continue;
                };
                let reply = match reply_to {
                    Some(to) if ack.action != AckAction::Requeue => {
                        let reply = to.encode(&ack.outcome);
                        Some((to.address, reply))
                    }
                    _ => None,
                };
                // An error reply also completes a request.
                let mut state = match reply {
                    Some(_) => DeliveryState::Accepted,
                    None => disposition(&ack),
                };
                // The dead letter lacks the payload, so the client must keep the message.
                if state == DeliveryState::Accepted && delivery.discarded_bytes.is_some() {
                    state = rejected(DropCause::TooLarge);
                }
                self.settled.push_back(Settlement {
                    link: *link,
                    delivery,
                    state,
                    reply,
                });
            }
        }
        if has_changed || !self.settled.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Returns whether the backlog of a closed link has shrunk.
    fn poll_orphans(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_shrunk = false;
        self.orphans.retain_mut(|source| {
            while source.poll_acks(cx, &mut self.acks).is_ready() {
                has_shrunk = true;
            }
            self.acks.clear();
            source.backlog() > 0
        });
        has_shrunk
    }

    pub(crate) fn next_settled(&mut self) -> Option<Settlement> {
        self.settled.pop_front()
    }

    /// Withdraws the credit of links with a large backlog, and restores it once that is gone.
    /// Call it after [`poll`](Self::poll).
    pub(crate) fn update_credit(&mut self, connection: &mut Connection) {
        let mut unblocked = Vec::new();
        for ((link, _), entry) in &mut self.entries {
            if entry.source.backlog_bytes() > MAX_BACKLOG_BYTES {
                entry.is_blocked = true;
                connection.withdraw_credit(*link);
            } else if entry.source.backlog() == 0 && std::mem::take(&mut entry.is_blocked) {
                unblocked.push(*link);
            }
        }
        for link in unblocked {
            let mut entries = self.entries.range((link, 0)..=(link, usize::MAX));
            if entries.all(|(_, entry)| !entry.is_blocked) {
                connection.restore_credit(link);
            }
        }
    }
}
