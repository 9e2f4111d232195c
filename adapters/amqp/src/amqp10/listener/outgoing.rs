//! The links on which one client receives: polls their addresses in round-robin order, sends the
//! messages and tracks their settlement.

mod durable;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesOrdered, StreamExt};
use tokio::time::{Instant, timeout};
use weida_engine::access::account::Account;
use weida_engine::adapter::clients::ClientLoad;
use weida_engine::{BoxFuture, Outcome};

use super::attach::AttachRejection;
use super::durable_link::{
    DurableLink, LocalUnsettled, ReadyTransfer, RemoteUnsettled, StoreWrite,
};
use super::pending_attach::AcquiredLink;
use super::shared::ListenerShared;
use crate::amqp10::config::listener::MAX_BUFFERED_BYTES;
use crate::amqp10::routes::listener::{
    ByteBudget, CopyReceiver, DeliveryResult, OutgoingAddress, SubjectFilter, Subscriber,
    SubscriberBudget, TemporaryQueue, UnsettledDelivery,
};
use crate::amqp10::state::{Connection, LinkId};

/// The outcome of a message that is sent pre-settled.
const PRESETTLED_OUTCOME: Outcome = Outcome::Published {
    copies: 1,
    dropped: 0,
};

/// The source of a link's messages.
enum LinkFeed {
    /// A queue-like address, where each message goes to one receiver.
    Queue(Arc<OutgoingAddress>),
    /// A queue-like address with a durable terminus, which stores unsettled messages.
    Durable(Box<DurableLink>),
    /// A fan-out address, where each message goes to all receivers whose filter matches.
    FanOut(Arc<OutgoingAddress>, CopyReceiver),
    /// A queue-like address, from which this link gets every message.
    Topic(Arc<OutgoingAddress>, Arc<Subscriber>),
    /// One of the client's temporary queues.
    Temporary(Arc<TemporaryQueue>),
}

/// Unsettled messages by link and delivery ID.
type InFlight = BTreeMap<(LinkId, u32), (Arc<OutgoingAddress>, UnsettledDelivery)>;

/// The links on which one client receives.
#[derive(Default)]
pub(super) struct OutgoingLinks {
    /// The ID by which addresses identify this connection.
    client: u64,
    links: BTreeMap<LinkId, OutgoingLink>,
    /// Whether a link was attached or detached since [`Self::changed_addresses`] was called.
    have_links_changed: bool,
    /// The client's temporary queues, by the link that created them.
    temporary: BTreeMap<LinkId, Arc<TemporaryQueue>>,
    /// The messages that the client has not settled.
    in_flight: InFlight,
    /// The bytes of messages that are in the store or being written to it. Other messages count
    /// toward their route's buffer.
    stored_bytes: usize,
    /// The link that got the last message, for round-robin scheduling.
    last: Option<LinkId>,
    /// The byte budget for copies and replies that wait for credit.
    budget: Arc<ByteBudget>,
    /// Separate from `budget`, so that a slow subscriber does not displace replies.
    subscribed: Arc<parking_lot::Mutex<SubscriberBudget>>,
    /// The store writes in progress, in route order.
    writes: FuturesOrdered<BoxFuture<'static, StoreWrite>>,
    /// Detached durable links with writes in progress, and whether the client closed them.
    detached: Vec<(Box<DurableLink>, bool)>,
    /// The generation of the most recent durable link.
    last_generation: u64,
}

struct OutgoingLink {
    feed: LinkFeed,
    /// Whether the link can send a message now.
    can_send: bool,
    /// Whether the link may pull another message from its route.
    can_pull: bool,
    credit: u32,
}

impl OutgoingLink {
    fn update_readiness(
        &mut self,
        link: LinkId,
        connection: &Connection,
        in_flight: &InFlight,
        stored_bytes: usize,
    ) {
        // A link without stored messages is not blocked by links that have some.
        let has_capacity = stored_bytes < MAX_BUFFERED_BYTES || !self.holds_stored(link, in_flight);
        let credit = connection.credit(link);
        self.credit = credit;
        // With a closed session window, every link would buffer a whole message.
        let has_credit = credit > 0 && connection.has_window(link);
        (self.can_send, self.can_pull) = match &self.feed {
            LinkFeed::Durable(durable) => (
                has_credit && !durable.ready.is_empty(),
                has_capacity && durable.can_accept(credit),
            ),
            _ => (has_capacity && has_credit, has_capacity && has_credit),
        };
    }

    fn poll_next(&mut self, link: LinkId, client: u64, cx: &mut Context<'_>) -> Poll<OutgoingWork> {
        if !(self.can_send || self.can_pull) {
            return Poll::Pending;
        }
        let (source, subscriber) = match &mut self.feed {
            LinkFeed::Queue(source) => (source, None),
            LinkFeed::Topic(source, subscriber) => (source, Some(&**subscriber)),
            LinkFeed::Durable(_) if self.can_send => {
                return Poll::Ready(OutgoingWork::Stored(link));
            }
            LinkFeed::Durable(durable) => (&mut durable.address, None),
            LinkFeed::FanOut(_, copies) => {
                let copy = ready!(copies.poll_next(cx));
                return copy.map_or(Poll::Pending, |copy| {
                    Poll::Ready(OutgoingWork::Copied(link, copy))
                });
            }
            LinkFeed::Temporary(queue) => {
                let message = ready!(queue.poll_next(cx));
                return Poll::Ready(OutgoingWork::Reply(link, message));
            }
        };
        let delivery = ready!(source.poll_next(client, subscriber, self.credit, cx));
        Poll::Ready(OutgoingWork::Routed(link, Arc::clone(source), delivery))
    }

    fn holds_stored(&self, link: LinkId, in_flight: &InFlight) -> bool {
        let mut unsettled = in_flight.range((link, 0)..=(link, u32::MAX));
        matches!(&self.feed, LinkFeed::Durable(durable) if !durable.ready.is_empty())
            || self.is_writing()
            || unsettled.any(|(_, (_, delivery))| delivery.is_stored())
    }

    fn is_writing(&self) -> bool {
        matches!(&self.feed, LinkFeed::Durable(durable) if durable.writing > 0)
    }
}

/// The next unit of outgoing work.
pub(super) enum OutgoingWork {
    Routed(LinkId, Arc<OutgoingAddress>, UnsettledDelivery),
    /// A durable link has a stored message to send.
    Stored(LinkId),
    Copied(LinkId, Arc<UnsettledDelivery>),
    Reply(LinkId, Bytes),
    /// A store write has completed.
    Written(Box<StoreWrite>),
}

impl OutgoingLinks {
    pub(super) fn new() -> Self {
        // 0 is not a valid client ID.
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self {
            client: NEXT.fetch_add(1, Relaxed),
            ..Self::default()
        }
    }

    /// Charges the copies and replies of the links that are attached from now on to `account`.
    pub(super) fn set_account(&mut self, account: Arc<Account>) {
        self.budget = Arc::new(ByteBudget::new(account));
    }

    fn insert(&mut self, link: LinkId, feed: LinkFeed) {
        let state = OutgoingLink {
            feed,
            can_send: false,
            can_pull: false,
            credit: 0,
        };
        self.links.insert(link, state);
        self.have_links_changed = true;
    }

    /// Creates a temporary queue that ends with `link`.
    pub(super) fn create_temporary(
        &mut self,
        link: LinkId,
        address: &str,
        shared: &ListenerShared,
    ) {
        let queue = (shared.temporary).create(address.into(), &self.budget, &shared.metrics);
        self.temporary.insert(link, queue);
    }

    /// Adds a link that receives from one of the client's temporary queues.
    ///
    /// # Errors
    ///
    /// Fails if there is no such queue, or if it has a receiver and `is_topic` is set.
    pub(super) fn attach_temporary(
        &mut self,
        link: LinkId,
        address: &str,
        is_topic: bool,
    ) -> Result<(), AttachRejection> {
        let mut queues = self.temporary.values();
        let queue = queues.find(|queue| *queue.address == *address);
        let queue = queue.ok_or_else(AttachRejection::no_address)?;
        if is_topic && self.receivers_of(queue).next().is_some() {
            let description = "a temporary topic can have only one subscriber";
            return Err(AttachRejection::unsupported(description));
        }
        self.insert(link, LinkFeed::Temporary(Arc::clone(queue)));
        Ok(())
    }

    /// Deletes the temporary queue that `link` created. Returns the links that still receive from it.
    pub(super) fn delete_temporary(&mut self, link: LinkId) -> Vec<LinkId> {
        let queue = self.temporary.remove(&link);
        queue.map_or_else(Vec::new, |queue| self.receivers_of(&queue).collect())
    }

    fn receivers_of(&self, queue: &Arc<TemporaryQueue>) -> impl Iterator<Item = LinkId> {
        self.links.iter().filter_map(move |(link, state)| {
            matches!(&state.feed, LinkFeed::Temporary(own) if Arc::ptr_eq(own, queue))
                .then_some(*link)
        })
    }

    /// Adds a link that gets every message of a queue-like address.
    pub(super) fn subscribe(&mut self, link: LinkId, source: Arc<OutgoingAddress>) {
        let subscriber = source.subscribe(self.client, Arc::clone(&self.subscribed));
        self.insert(link, LinkFeed::Topic(source, subscriber));
    }

    /// Adds a link that receives from a route. Returns the local unsettled state for the response.
    pub(super) fn attach(
        &mut self,
        link: LinkId,
        (source, topics): (Arc<OutgoingAddress>, SubjectFilter),
        acquired: AcquiredLink,
        remote: RemoteUnsettled<'_>,
    ) -> LocalUnsettled {
        let copies = source.attach(self.client, topics, &self.budget);
        let AcquiredLink {
            attachment,
            durable,
        } = acquired;
        let Some((lease, stored)) = durable else {
            let feed = match copies {
                None => LinkFeed::Queue(source),
                Some(copies) => LinkFeed::FanOut(source, copies),
            };
            self.insert(link, feed);
            return LocalUnsettled::default();
        };
        self.last_generation += 1;
        let client = self.client;
        let ownership = (lease, attachment);
        let settled = |delivery, disposition: &DeliveryResult| {
            source.on_settled(delivery, disposition, client)
        };
        let (durable, unsettled) = DurableLink::new(
            Arc::clone(&source),
            ownership,
            stored,
            remote,
            self.last_generation,
            settled,
        );
        self.stored_bytes += durable
            .ready
            .iter()
            .map(ReadyTransfer::bytes)
            .sum::<usize>();
        self.insert(link, LinkFeed::Durable(Box::new(durable)));
        unsettled
    }

    /// Returns whether `link` is an outgoing link.
    pub(super) fn contains(&self, link: LinkId) -> bool {
        self.links.contains_key(&link)
    }

    /// Removes a link, and returns its unsettled messages to their address. A durable link retains
    /// them, unless `is_closed` is set because the client closed it permanently.
    pub(super) fn detach(&mut self, link: LinkId, is_closed: bool, disposition: &DeliveryResult) {
        let Some(state) = self.links.remove(&link) else {
            return;
        };
        self.have_links_changed = true;
        let is_retained = matches!(state.feed, LinkFeed::Durable(_)) && !is_closed;
        let keys = self.in_flight.range((link, 0)..=(link, u32::MAX));
        let keys = Vec::from_iter(keys.map(|(key, _)| *key));
        for key in keys {
            let entry = self.remove_in_flight(key);
            if let Some((source, delivery)) = entry
                && !(is_retained && delivery.is_stored())
            {
                source.on_settled(delivery, disposition, self.client);
            }
        }
        match state.feed {
            LinkFeed::Queue(source) | LinkFeed::FanOut(source, ..) => source.detach(self.client),
            LinkFeed::Durable(mut durable) => {
                for ready in std::mem::take(&mut durable.ready) {
                    self.stored_bytes -= ready.bytes();
                    if let ReadyTransfer::Message(delivery, _) = ready
                        && (is_closed || !delivery.is_stored())
                    {
                        let source = &durable.address;
                        source.on_settled(*delivery, &DeliveryResult::Unsent, self.client);
                    }
                }
                durable.address.detach(self.client);
                match (durable.writing, is_closed) {
                    (0, true) => durable.close(),
                    (0, false) => {}
                    _ => self.detached.push((durable, is_closed)),
                }
            }
            LinkFeed::Topic(source, subscriber) => source.unsubscribe(self.client, &subscriber),
            LinkFeed::Temporary(_) => {}
        }
    }

    /// Detaches all links.
    pub(super) fn detach_all(&mut self, disposition: &DeliveryResult) {
        self.temporary.clear();
        let links: Vec<LinkId> = self.links.keys().copied().collect();
        for link in links {
            self.detach(link, false, disposition);
        }
    }

    /// Waits for the pending store writes. Call this after [`detach_all`](Self::detach_all).
    pub(super) async fn finish(&mut self, limit: Duration) {
        let written = async {
            while let Some(written) = self.writes.next().await {
                self.on_stored(written);
            }
        };
        // A message that is not stored in time goes back to its source.
        let _: Result<(), tokio::time::error::Elapsed> = timeout(limit, written).await;
    }

    /// Updates which links can send, from the connection's credit and windows.
    pub(super) fn refresh(&mut self, connection: &Connection) {
        for (link, state) in &mut self.links {
            state.update_readiness(*link, connection, &self.in_flight, self.stored_bytes);
        }
    }

    /// Polls for the next completed store write or, if `may_send` is set, the next message. Returns
    /// `Pending` also if no link can send.
    pub(super) fn poll_next(&mut self, may_send: bool, cx: &mut Context<'_>) -> Poll<OutgoingWork> {
        if let Poll::Ready(Some(written)) = self.writes.poll_next_unpin(cx) {
            return Poll::Ready(OutgoingWork::Written(Box::new(written)));
        }
        if !may_send {
            return Poll::Pending;
        }
        let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let before = self
            .last
            .map(|last| (Bound::Unbounded, Bound::Included(last)));
        for range in std::iter::once((after, Bound::Unbounded)).chain(before) {
            for (link, state) in self.links.range_mut(range) {
                if let Poll::Ready(next) = state.poll_next(*link, self.client, cx) {
                    self.last = Some(*link);
                    return Poll::Ready(next);
                }
            }
        }
        Poll::Pending
    }

    /// Performs one unit of work: sends a message, starts to store it, or fails it.
    pub(super) fn send(
        &mut self,
        next: OutgoingWork,
        connection: &mut Connection,
        shared: &ListenerShared,
    ) {
        let now = Instant::now();
        let link = match next {
            OutgoingWork::Written(written) => {
                let link = written.link;
                if let Some(error) = self.on_stored(*written) {
                    connection.detach(link, Some(error));
                }
                link
            }
            OutgoingWork::Reply(link, message) => {
                if connection.send(link, message, true).is_none() {
                    shared.metrics.reply_undeliverable.inc();
                }
                link
            }
            OutgoingWork::Copied(link, copy) => {
                let message = OutgoingAddress::encode(&copy, now);
                let sent = message.and_then(|message| connection.send(link, message, true));
                if sent.is_some() {
                    shared.metrics.sent.inc();
                } else {
                    shared.metrics.lose_copies(1);
                }
                link
            }
            OutgoingWork::Stored(link) => {
                self.send_stored(link, connection, shared);
                link
            }
            OutgoingWork::Routed(link, source, delivery) => {
                match self.links.get_mut(&link).map(|state| &mut state.feed) {
                    Some(LinkFeed::Durable(durable)) => {
                        self.stored_bytes += delivery.bytes();
                        self.writes.push_back(durable.write(link, delivery));
                    }
                    _ => self.send_routed(link, source, delivery, connection, shared, now),
                }
                link
            }
        };
        if !connection.has_window(link) {
            // The other links of the session must not take messages that cannot be sent.
            self.refresh(connection);
        } else if let Some(state) = self.links.get_mut(&link) {
            state.update_readiness(link, connection, &self.in_flight, self.stored_bytes);
        }
    }

    fn send_routed(
        &mut self,
        link: LinkId,
        source: Arc<OutgoingAddress>,
        mut delivery: UnsettledDelivery,
        connection: &mut Connection,
        shared: &ListenerShared,
        now: Instant,
    ) {
        let requests = (&shared.requests, shared.config.max_message_bytes());
        let encoded = if source.is_request() && !delivery.envelope.is_one_way {
            source.encode_request(&mut delivery, requests, now)
        } else {
            OutgoingAddress::encode(&delivery, now)
        };
        let Some(message) = encoded else {
            return source.expire(delivery);
        };
        if !connection.fits(link, message.len()) {
            return source.reject_too_large(delivery, message.len());
        }
        let Some(id) = connection.send(link, message, source.is_presettled()) else {
            return source.on_settled(delivery, &DeliveryResult::Unsent, self.client);
        };
        shared.metrics.sent.inc();
        if source.is_presettled() {
            return source.finish(delivery, PRESETTLED_OUTCOME);
        }
        self.stored_bytes += delivery.stored_bytes();
        self.in_flight.insert((link, id), (source, delivery));
    }

    /// Handles the client's disposition of a delivery.
    pub(super) fn on_settled(&mut self, link: LinkId, id: u32, disposition: &DeliveryResult) {
        if let Some((source, delivery)) = self.remove_in_flight((link, id)) {
            source.on_settled(delivery, disposition, self.client);
        }
    }

    fn remove_in_flight(
        &mut self,
        key: (LinkId, u32),
    ) -> Option<(Arc<OutgoingAddress>, UnsettledDelivery)> {
        let entry = self.in_flight.remove(&key)?;
        self.stored_bytes -= entry.1.stored_bytes();
        Some(entry)
    }

    /// Returns the number of messages that wait for an outcome or a store write. Stored messages
    /// are not counted, because they survive a shutdown.
    pub(super) fn unsettled(&self) -> usize {
        self.unstored().count() + self.writes.len()
    }

    /// Returns the unsettled messages that their route still holds.
    fn unstored(&self) -> impl Iterator<Item = &UnsettledDelivery> {
        let deliveries = self.in_flight.values().map(|(_, delivery)| delivery);
        deliveries.filter(|delivery| !delivery.is_stored())
    }

    /// Returns the load for the admin API. Messages queue at their address, not per client.
    pub(super) fn load(&self) -> ClientLoad {
        let unsettled = self.unsettled();
        let unstored_bytes: usize = self.unstored().map(UnsettledDelivery::bytes).sum();
        ClientLoad {
            filters: self.links.len(),
            in_flight: unsettled,
            queued: unsettled,
            queued_bytes: self.stored_bytes + unstored_bytes,
        }
    }

    /// Returns the source address of each link, if the links have changed since the last call.
    pub(super) fn changed_addresses(&mut self) -> Option<Vec<String>> {
        let address = |link: &OutgoingLink| match &link.feed {
            LinkFeed::Queue(source) | LinkFeed::FanOut(source, _) | LinkFeed::Topic(source, _) => {
                source.config.address.to_string()
            }
            LinkFeed::Durable(durable) => durable.address.config.address.to_string(),
            LinkFeed::Temporary(queue) => queue.address.to_string(),
        };
        let has_changed = std::mem::take(&mut self.have_links_changed);
        has_changed.then(|| self.links.values().map(address).collect())
    }

    /// Returns whether a link has a drain request to complete. Pending writes are sent first.
    pub(super) fn has_drain_request(&self, connection: &Connection) -> bool {
        let mut links = self.links.iter();
        links.any(|(link, state)| !state.is_writing() && connection.drain_requested(*link))
    }

    /// Completes the drain requests of links without pending writes.
    pub(super) fn drain(&mut self, connection: &mut Connection) {
        for (link, state) in &self.links {
            if !state.is_writing() && connection.drain_requested(*link) {
                connection.complete_drain(*link);
            }
        }
        self.refresh(connection);
    }
}
