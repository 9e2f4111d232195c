//! MQTT sessions: the per-client subscriptions, outbound queue and QoS 2 state.
//!
//! A [`Session`] lives as long as the MQTT session, and a [`ConnectionHandle`] as long as one of
//! its connections. The router only deals with sessions. While a client is connected, its driver
//! task owns the in-flight messages; on disconnect they return to the session.

mod absent;
mod blocked;
mod budget;
mod buffers;
mod connection_handle;
mod copy;
mod cost;
mod deadlines;
mod eviction;
mod held;
mod inbound_qos2;
mod journal;
mod journal_token;
mod key;
pub(crate) mod message;
mod queue;
mod queue_reservation;
pub(crate) mod replay;
mod revoked;
mod shares;
mod slots;
mod spills;
pub(crate) mod stored_key;
mod subscriptions;
mod table;
mod takeover;
mod view;
mod wake_list;
mod will;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use futures_util::task::AtomicWaker;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::Instant;
use weida_engine::SessionKey;
use weida_engine::adapter::clients::SentCounter;
use weida_engine::metrics::LossCause;

pub(crate) use absent::AbsentSession;
pub(crate) use blocked::{BlockedPublish, BlockedPublishSlot};
pub(crate) use budget::{
    FREE_BYTES, MemoryBudget, PayloadCharge, PayloadReservation, Reader, Reservation, SMALL_BYTES,
    SharedBudget,
};
pub(crate) use buffers::{BufferCharge, BufferSizes};
pub(crate) use connection_handle::{
    ConnectionHandle, ConnectionInfo, DisconnectRequest, WillPublisher,
};
pub(crate) use copy::{CopyKey, InFlightCopy, MessageCopy, SharedQueue};
pub(crate) use cost::Cost;
pub(crate) use held::{AwaitedQueue, HeldCopy};
pub(crate) use inbound_qos2::{InboundQos2, Qos2State};
pub(crate) use journal::{
    AtomicBatch, CommitWaiter, ContentRef, Journal, NoopJournal, Persister, RetainedChange,
    SessionRecord, StoreHealth,
};
pub(crate) use key::TableKey;
pub(crate) use queue::{
    EnqueueResult, Line, OutboundQueue, PullLimits, ReceiverLimits, Shortage, StoredCopy,
};
pub(crate) use slots::{PrincipalLimits, SessionSlot, SessionSlots};
pub(crate) use subscriptions::{Subscription, Subscriptions};
pub(crate) use table::SessionTable;
pub(crate) use takeover::{AcquireError, SessionGuard, SessionRequest, SessionSettings};
pub(crate) use wake_list::WakeList;
pub(crate) use will::{DisconnectPolicy, NEVER_EXPIRES, PendingWill, will_to_publish};

use self::cost::Charges;
use self::deadlines::Deadlines;
pub(crate) use self::journal_token::JournalToken;
use self::queue::PushResult;
pub(crate) use self::queue_reservation::QueueReservation;
use self::replay::RetainedReplays;
pub(crate) use self::shares::{Memberships, return_to_groups};
use self::stored_key::StoredKey;
use super::settlement::{FanOutTracker, Recipient};
use crate::broker::acl::Permissions;
use crate::broker::auth::ClientLogin;
use crate::codec::{TopicName, Will};

/// The router that delivers to a session, as the session sees it.
pub(crate) trait SessionRouter: Send + Sync {
    /// Wakes the routes that wait for a session with room.
    fn notify_sinks(&self);

    /// Removes the subscriptions of a session that has ended.
    fn remove_subscriptions(&self, session: &Session, filters: &mut dyn Iterator<Item = &[u8]>);
}

/// An MQTT session.
#[derive(Debug)]
pub(crate) struct Session {
    /// Unique number, used as the key in the subscription trie and in the admin API.
    number: u64,
    /// Its principal is the [owner](crate::broker::auth::session_owner).
    table_key: TableKey,
    /// Weak, because the router's subscriptions own the session.
    router: Option<Weak<dyn SessionRouter>>,
    deadlines: Arc<Deadlines>,
    persister: Persister,
    outbound: Mutex<OutboundQueue>,
    subscriptions: Mutex<Subscriptions>,
    shares: Memberships,
    /// Unfinished replays of retained messages, kept here while the client is offline.
    replays: Mutex<Option<Box<RetainedReplays>>>,
    /// Allocated on first use, because most clients never publish at QoS 2.
    inbound_qos2: Mutex<Option<Box<InboundQos2>>>,
    /// The budget of the login.
    budget: Arc<MemoryBudget>,
    charges: Mutex<Charges>,
    /// The most recent connection, which may have closed.
    last_connection: Mutex<LastConnection>,
    /// What the client has published, over all connections of the session.
    pub(crate) sent: SentCounter,
    /// Wakes the connection's driver.
    waker: AtomicWaker,
    /// Set when the ACL rules change. Every delivery is then authorized again.
    acl_changed: AtomicBool,
    /// Whether the session outlives its connection.
    persistent: AtomicBool,
    /// Whether the will is stored although the session is not durable.
    has_stored_will: AtomicBool,
    /// Whether the store lost the subscriptions, and the client has yet to get Session Present = 0.
    pub(crate) has_lost_subscriptions: AtomicBool,
    /// When the session began, as a timestamp of the store's clock.
    pub(crate) created_at: u64,
    /// Whether the session has had more than one connection.
    pub(crate) was_resumed: AtomicBool,
}

/// A session's most recent connection and its permissions.
#[derive(Debug, Default)]
struct LastConnection {
    connection: Weak<ConnectionHandle>,
    login: Option<ClientLogin>,
    access: Arc<Permissions>,
}

impl Session {
    fn new(
        table_key: TableKey,
        outbound: OutboundQueue,
        router: Option<Weak<dyn SessionRouter>>,
        deadlines: Arc<Deadlines>,
        persister: Persister,
        budget: Arc<MemoryBudget>,
    ) -> Self {
        // Start at a random value so that an operator cannot delete the wrong session with a number
        // from before a restart.
        static NEXT_NUMBER: std::sync::LazyLock<AtomicU64> =
            std::sync::LazyLock::new(|| AtomicU64::new(rand::random_range(1..1 << 32)));
        let session = Self {
            number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
            table_key,
            router,
            deadlines,
            outbound: Mutex::new(outbound),
            subscriptions: Mutex::default(),
            shares: Memberships::default(),
            replays: Mutex::default(),
            inbound_qos2: Mutex::default(),
            budget,
            charges: Mutex::default(),
            persister,
            last_connection: Mutex::default(),
            sent: SentCounter::default(),
            waker: AtomicWaker::new(),
            acl_changed: AtomicBool::new(false),
            persistent: AtomicBool::new(false),
            has_stored_will: AtomicBool::new(false),
            has_lost_subscriptions: AtomicBool::new(false),
            created_at: 0,
            was_resumed: AtomicBool::new(false),
        };
        session.recharge(Cost::default(), Cost::SESSION);
        session
    }

    /// Creates a session that is not in a session table.
    #[cfg(test)]
    pub(crate) fn for_test(id: &str, outbound: OutboundQueue) -> Arc<Self> {
        Arc::new(Self::new(
            TableKey::for_test(id),
            outbound,
            None,
            Arc::default(),
            Persister::default(),
            MemoryBudget::new(1 << 30),
        ))
    }

    /// Sets the sequence number of the next queued message.
    fn start_at(&mut self, seq: u64) {
        let outbound = self.outbound.get_mut();
        outbound.start_at(seq);
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) const fn budget(&self) -> &Arc<MemoryBudget> {
        &self.budget
    }

    pub(crate) fn key(&self) -> &SessionKey {
        self.table_key.session()
    }

    /// Returns the handle that persists this session's changes.
    pub(crate) fn persister(&self) -> &Persister {
        &self.persister
    }

    pub(crate) fn journal(&self) -> &dyn Journal {
        &**self.persister.journal()
    }

    /// Returns the permissions of the most recent connection.
    pub(crate) fn access(&self) -> Arc<Permissions> {
        Arc::clone(&self.last_connection().access)
    }

    /// Returns the login of the most recent connection.
    pub(crate) fn login(&self) -> Option<ClientLogin> {
        self.last_connection().login.clone()
    }

    /// Replaces the permissions of the most recent connection after a reload.
    pub(crate) fn reauthorize(&self, resolve: impl FnOnce(&ClientLogin) -> Permissions) {
        let mut last = self.last_connection();
        if let Some(login) = &last.login {
            last.access = Arc::new(resolve(login));
        }
        self.mark_acl_changed();
    }

    /// Makes the session check every delivery against the ACL from now on.
    fn mark_acl_changed(&self) {
        self.acl_changed.store(true, Ordering::Relaxed);
    }

    /// Returns whether the ACL allows delivering `topic`. `filtered` means that the subscription
    /// matches more topics than the ACL allows.
    pub(crate) fn may_deliver(&self, filtered: bool, topic: &TopicName) -> bool {
        let needs_check = filtered || self.acl_changed.load(Ordering::Relaxed);
        !needs_check || self.access().may_deliver(topic)
    }

    /// Locks the outbound queue. Never hold the guard across an await.
    pub(crate) fn outbound(&self) -> MutexGuard<'_, OutboundQueue> {
        self.outbound.lock()
    }

    /// Locks the set of topic filters. Never hold the guard across an await.
    pub(crate) fn subscriptions(&self) -> MutexGuard<'_, Subscriptions> {
        self.subscriptions.lock()
    }

    /// Locks the inbound QoS 2 state. Never hold the guard across an await.
    pub(crate) fn inbound_qos2(&self) -> MappedMutexGuard<'_, InboundQos2> {
        let new = || {
            Box::new(InboundQos2::new(
                self.persister.clone(),
                self.budget.reservation(),
            ))
        };
        MutexGuard::map(self.inbound_qos2.lock(), |state| {
            &mut **state.get_or_insert_with(new)
        })
    }

    /// Returns the session's shared subscriptions.
    pub(crate) fn shares(&self) -> &Memberships {
        &self.shares
    }

    /// Keeps the unfinished replays of retained messages while the client is offline.
    pub(crate) fn keep_replays(&self, replays: RetainedReplays) {
        *self.replays.lock() = (!replays.is_empty()).then(|| Box::new(replays));
    }

    /// Removes the replays that the last connection left unfinished.
    pub(crate) fn take_replays(&self) -> RetainedReplays {
        let replays = self.replays.lock().take();
        replays.map(|replays| *replays).unwrap_or_default()
    }

    /// Queues a copy and wakes the driver if needed. The token commits when the copy is persisted.
    ///
    /// With a `blocked_slot`, the publisher can wait for space in a full queue. With `wakes`, the
    /// wake-up is deferred until that list is flushed.
    pub(crate) fn enqueue(
        self: &Arc<Self>,
        copy: MessageCopy,
        blocked_slot: Option<&BlockedPublishSlot>,
        wakes: Option<&mut WakeList>,
    ) -> (EnqueueResult, JournalToken) {
        let pushed = self.outbound().push(copy, blocked_slot);
        self.wake_for(pushed, wakes)
    }

    /// Like [`enqueue`](Self::enqueue), for a publisher that can wait. Returns the copy if the client
    /// reads and its queue is short, but there is no memory for it.
    pub(crate) fn enqueue_or_hold(
        self: &Arc<Self>,
        copy: MessageCopy,
        blocked_slot: Option<&BlockedPublishSlot>,
        wakes: Option<&mut WakeList>,
    ) -> Result<(EnqueueResult, JournalToken), Box<HeldCopy>> {
        let mut outbound = self.outbound();
        let offered = if outbound.must_line_up(&copy) {
            Err(copy)
        } else {
            outbound.offer(copy, blocked_slot)
        };
        match offered {
            Ok(pushed) => {
                drop(outbound);
                Ok(self.wake_for(pushed, wakes))
            }
            Err(copy) => Err(HeldCopy::new(Arc::clone(self), copy, outbound.line())),
        }
    }

    /// Like [`enqueue`](Self::enqueue), for a copy that comes from a route.
    pub(crate) fn enqueue_routed(
        self: &Arc<Self>,
        copy: MessageCopy,
        tracker: &FanOutTracker<'_>,
        wakes: Option<&mut WakeList>,
    ) -> (EnqueueResult, JournalToken) {
        let recipient = Recipient::Session(self.number);
        let persistent = self.is_persistent();
        let pushed = self
            .outbound()
            .push_routed(copy, tracker, recipient, persistent);
        self.wake_for(pushed, wakes)
    }

    /// Returns whether the session outlives its connection.
    pub(crate) fn is_persistent(&self) -> bool {
        self.persistent.load(Ordering::Relaxed)
    }

    fn set_persistent(&self, persistent: bool) {
        self.persistent.store(persistent, Ordering::Relaxed);
    }

    /// Stops routes from waiting for a client that is offline or makes no progress, and moves its
    /// queue to the store.
    pub(crate) fn stall(self: &Arc<Self>) {
        let mut outbound = self.outbound();
        outbound.stall();
        let needs_spill = outbound.request_spill();
        drop(outbound);
        if needs_spill {
            self.deadlines.spills.add(self);
        }
        self.shares.release_routes();
    }

    /// Notifies waiting routes that this session can accept messages again.
    pub(crate) fn notify_routes(&self) {
        if let Some(router) = self.router.as_ref().and_then(Weak::upgrade) {
            router.notify_sinks();
        }
    }

    fn wake_for(
        self: &Arc<Self>,
        pushed: PushResult,
        wakes: Option<&mut WakeList>,
    ) -> (EnqueueResult, JournalToken) {
        if pushed.needs_spill {
            self.deadlines.spills.add(self);
        }
        match wakes {
            _ if pushed.enqueued == EnqueueResult::EndSession => self.overflow(),
            // Another publisher may have deferred the wake-up for longer than the queue can absorb.
            _ if pushed.urgent => self.waker.wake(),
            _ if !pushed.wake => {}
            Some(wakes) => wakes.push(self),
            None => self.waker.wake(),
        }
        (pushed.enqueued, pushed.commit)
    }

    /// Queues a copy if `predicate` allows it and it fits. Otherwise returns the copy.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(crate) fn try_enqueue(
        &self,
        copy: MessageCopy,
        predicate: impl FnOnce(&OutboundQueue, &MessageCopy) -> bool,
    ) -> Result<JournalToken, MessageCopy> {
        let mut outbound = self.outbound();
        if !predicate(&outbound, &copy) {
            return Err(copy);
        }
        let pushed = outbound.try_push(copy)?;
        drop(outbound);
        if pushed.wake {
            self.waker.wake();
        }
        Ok(pushed.commit)
    }

    /// Takes a copy for which the queue of a shared subscription has no room, or returns it.
    /// `sender_waits` is whether the sender of the new message waits for the token.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(crate) fn try_store(
        self: &Arc<Self>,
        copy: MessageCopy,
        sender_waits: bool,
    ) -> Result<(EnqueueResult, JournalToken), MessageCopy> {
        let pushed = self.outbound().try_store(copy, sender_waits)?;
        Ok(self.wake_for(pushed, None))
    }

    /// Ends the session under the `EndSession` overflow policy, so that the client notices the
    /// loss.
    fn overflow(&self) {
        let connection = self.last_connection().connection.upgrade();
        if let Some(connection) = connection {
            connection.close(DisconnectRequest::QueueFull);
        }
        // An offline session is removed by the deadline task.
        self.deadlines
            .set(Instant::now(), self.number, self.table_key.clone());
    }

    /// Removes QoS 1 and 2 copies that were acknowledged, expired or too large. The flag is whether
    /// PUBREC was received.
    pub(crate) fn complete(&self, copies: &[(MessageCopy, bool)]) {
        self.outbound().complete(copies);
    }

    /// Returns whether the session has ended and only awaits removal from the table.
    fn has_ended(&self) -> bool {
        self.outbound().has_ended()
    }

    /// Removes the session's subscriptions, queued messages and stored rows. The messages count as
    /// lost for `cause`.
    ///
    /// The next session with this key uses the same rows, so this must run before the key is freed.
    fn end(&self, cause: LossCause) -> JournalToken {
        let filters: Vec<_> = self.subscriptions().drain().collect();
        if let Some(router) = self.router.as_ref().and_then(Weak::upgrade)
            && !filters.is_empty()
        {
            router.remove_subscriptions(self, &mut filters.iter().map(|filter| &**filter));
        }
        let unloaded = self.subscriptions().take_unloaded();
        for filter in filters.iter().chain(&unloaded) {
            self.persister.delete_subscription(filter);
        }
        self.refund_all();
        // Replays hold a reference to the session.
        drop(self.take_replays());
        if let Some(inbound_qos2) = &mut *self.inbound_qos2.lock() {
            inbound_qos2.end();
        }
        let closed = self.outbound().close(cause);
        return_to_groups(closed.into_reassigned());
        if self.has_stored_will.swap(false, Ordering::Relaxed) {
            let key = StoredKey::of(self.key());
            self.journal().save_will(key, None);
            self.journal().delete_session(key);
        }
        self.persister.save_will(None);
        self.persister.delete_session()
    }

    /// Stores the will of a session that is not durable. After a crash, the session is restored as
    /// expired, which publishes the will and the event. CONNACK does not wait for this write.
    fn store_will(&self, will: Option<&Will>, record: &SessionRecord<'_>) {
        let key = StoredKey::of(self.key());
        self.has_stored_will.store(true, Ordering::Relaxed);
        self.journal().save_will(key, will);
        self.journal().save_session(key, record);
    }

    /// Returns the waker of the connection's driver.
    pub(crate) fn waker(&self) -> &AtomicWaker {
        &self.waker
    }

    fn attach(&self, connection: &Arc<ConnectionHandle>) {
        let access = connection.access_owned();
        let mut last = self.last_connection();
        // The client may resume the session at another listener, where another rule applies.
        if access.restricts(&last.access) {
            self.mark_acl_changed();
        }
        *last = LastConnection {
            connection: Arc::downgrade(connection),
            login: Some(connection.login()),
            access,
        };
    }

    fn last_connection(&self) -> MutexGuard<'_, LastConnection> {
        self.last_connection.lock()
    }
}

#[cfg(test)]
mod tests;
