//! What a client's session is to everybody else: a key, subscriptions, a queue.
//!
//! A [`Session`] lives as long as the MQTT session, an [`Attachment`] as long as one of its connections. The router knows
//! sessions only. While a client is there its driver owns the messages in flight; when it leaves they come back here.

mod attachment;
mod budget;
mod copy;
mod deadlines;
mod journal;
mod key;
mod patience;
mod queue;
mod received;
mod strays;
mod subscriptions;
mod table;
mod takeover;
mod view;
mod wakes;
mod will;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use futures_util::task::AtomicWaker;
use tokio::time::Instant;
use weida_bridge::SessionKey;

pub(crate) use attachment::{Attachment, Ending, Link};
pub(crate) use budget::{Budget, Charged, QueueShare, Share};
pub(crate) use copy::{MessageCopy, Row};
pub(crate) use journal::{
    Condition, Content, CopyKey, InMemory, Journal, Keeper, Life, Publisher, RetainedChange, Token,
    Waiter, Whole,
};
pub(crate) use key::TableKey;
pub(crate) use patience::{Patience, Room};
pub(crate) use queue::{Enqueued, Entry, Outbound, Pull, Reader, StoredCopy};
pub(crate) use received::{Exchange, Print, Received, print};
pub(crate) use strays::{Stray, Strays};
pub(crate) use subscriptions::Subscriptions;
pub(crate) use table::Sessions;
pub(crate) use takeover::{Claim, Home, Newcomer, NoClaim};
pub(crate) use wakes::Wakes;
pub(crate) use will::{DueWill, Estate, Executor, NEVER, publication};

use self::deadlines::Deadlines;
use self::queue::Pushed;
use crate::acl::Access;
use crate::codec::TopicName;
use crate::router::{Memberships, Recipient, Replays, Router, Tracker, give_back};

/// An MQTT session.
#[derive(Debug)]
pub(crate) struct Session {
    /// Names the session in the subscription trie; never reused, never shown.
    number: u64,
    key: SessionKey,
    table_key: TableKey,
    /// Where its subscriptions are. It holds the session, so the session does not hold it.
    router: Weak<Router>,
    deadlines: Arc<Deadlines>,
    keeper: Keeper,
    outbound: Mutex<Outbound>,
    subscriptions: Mutex<Subscriptions>,
    shares: Memberships,
    /// Retained messages that new subscriptions are still owed, while no client is there.
    replays: Mutex<Replays>,
    received: Mutex<Received>,
    /// The newest connection, which may be gone.
    attached: Mutex<Attached>,
    /// Where the driver of the connection sleeps.
    waker: AtomicWaker,
    /// The grants changed since it began: what its subscriptions bring may not be granted any more.
    judged: AtomicBool,
    /// Whether the session outlives its connection.
    persistent: AtomicBool,
}

/// What a session knows of its newest connection.
#[derive(Debug, Default)]
struct Attached {
    connection: Weak<Attachment>,
    access: Arc<Access>,
}

impl Session {
    fn new(
        key: SessionKey,
        table_key: TableKey,
        outbound: Outbound,
        router: Weak<Router>,
        deadlines: Arc<Deadlines>,
        keeper: Keeper,
        open: Share,
    ) -> Self {
        // Operators end sessions by number: one from before a restart must not be somebody else's.
        static NUMBERS: std::sync::LazyLock<AtomicU64> =
            std::sync::LazyLock::new(|| AtomicU64::new(rand::random_range(1..1 << 32)));
        Self {
            number: NUMBERS.fetch_add(1, Ordering::Relaxed),
            key,
            table_key,
            router,
            deadlines,
            outbound: Mutex::new(outbound),
            subscriptions: Mutex::default(),
            shares: Memberships::default(),
            replays: Mutex::default(),
            received: Mutex::new(Received::new(keeper.clone(), open)),
            keeper,
            attached: Mutex::default(),
            waker: AtomicWaker::new(),
            judged: AtomicBool::new(false),
            persistent: AtomicBool::new(false),
        }
    }

    /// A session that is in no table.
    #[cfg(test)]
    pub(crate) fn for_test(id: &str, outbound: Outbound) -> Arc<Self> {
        let anonymous = weida_bridge::Principal::anonymous();
        let table_key = TableKey::new("g".into(), None, id.into());
        Arc::new(Self::new(
            SessionKey::new("g", anonymous, id),
            table_key,
            outbound,
            Weak::new(),
            Arc::default(),
            Keeper::default(),
            Budget::new(1 << 30).share(),
        ))
    }

    /// Numbers its copies from here on.
    fn start_at(&mut self, seq: u64) {
        let outbound = self.outbound.get_mut();
        outbound
            .unwrap_or_else(PoisonError::into_inner)
            .start_at(seq);
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn key(&self) -> &SessionKey {
        &self.key
    }

    /// Where its changes are kept.
    pub(crate) fn keeper(&self) -> &Keeper {
        &self.keeper
    }

    pub(crate) fn journal(&self) -> &dyn Journal {
        &**self.keeper.journal()
    }

    /// What the client may do, as its newest connection was told.
    pub(crate) fn access(&self) -> Arc<Access> {
        Arc::clone(&self.attached().access)
    }

    /// Judges every copy from now on.
    fn judge(&self) {
        self.judged.store(true, Ordering::Relaxed);
    }

    /// Whether a copy may go to the client; `filtered`: it comes by a subscription that selects more than is granted.
    pub(crate) fn may_get(&self, filtered: bool, topic: &TopicName) -> bool {
        if self.judged.load(Ordering::Relaxed) {
            return self.access().may_be_sent(topic);
        }
        !filtered || self.access().may_receive(topic)
    }

    /// The queue toward the client. Held for a few lines, never across an await.
    pub(crate) fn outbound(&self) -> MutexGuard<'_, Outbound> {
        lock(&self.outbound)
    }

    /// The filters of the session. Held for a few lines, never across an await.
    pub(crate) fn subscriptions(&self) -> MutexGuard<'_, Subscriptions> {
        lock(&self.subscriptions)
    }

    /// QoS 2 messages of the client that it has not released. Held for a few lines, never across an await.
    pub(crate) fn received(&self) -> MutexGuard<'_, Received> {
        lock(&self.received)
    }

    /// The shared subscriptions that it is a member of.
    pub(crate) fn shares(&self) -> &Memberships {
        &self.shares
    }

    /// What new subscriptions are still owed, while no driver has it.
    pub(crate) fn replays(&self) -> MutexGuard<'_, Replays> {
        lock(&self.replays)
    }

    /// Puts a copy into the queue and wakes the driver when it may be asleep. The token says when the copy is kept.
    ///
    /// With a `room` its publisher can wait until there is some; with `wakes` the driver is woken when those are.
    pub(crate) fn enqueue(
        self: &Arc<Self>,
        copy: MessageCopy,
        room: Option<&Room>,
        wakes: Option<&mut Wakes>,
    ) -> (Enqueued, Token) {
        let pushed = self.outbound().push(copy, room);
        self.wake_for(pushed, wakes)
    }

    /// Like [`enqueue`](Self::enqueue), for a copy that comes from a route.
    pub(crate) fn enqueue_routed(
        self: &Arc<Self>,
        copy: MessageCopy,
        tracker: &Tracker<'_>,
        wakes: Option<&mut Wakes>,
    ) -> (Enqueued, Token) {
        let (recipient, persistent) = (Recipient::Session(self.number), self.is_persistent());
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

    /// Stops routes from waiting for a client that is offline or makes no progress.
    pub(crate) fn stall(&self) {
        self.outbound().stall();
        self.shares.release_routes();
    }

    /// Tells waiting routes that this session can take messages again.
    pub(crate) fn notify_routes(&self) {
        if let Some(router) = self.router.upgrade() {
            router.demand().notify();
        }
    }

    fn wake_for(self: &Arc<Self>, pushed: Pushed, wakes: Option<&mut Wakes>) -> (Enqueued, Token) {
        match wakes {
            _ if pushed.enqueued == Enqueued::EndSession => self.overflow(),
            // Somebody else may be about to wake the driver, and take longer for it than there is room.
            _ if pushed.urgent => self.waker.wake(),
            _ if !pushed.wake => {}
            Some(wakes) => wakes.push(self),
            None => self.waker.wake(),
        }
        (pushed.enqueued, pushed.kept)
    }

    /// Puts a copy into the queue if `may` allows it and there is a place for it; gives it back otherwise.
    pub(crate) fn accept(
        &self,
        copy: MessageCopy,
        may: impl FnOnce(&Outbound, &MessageCopy) -> bool,
    ) -> Result<Token, MessageCopy> {
        let mut outbound = self.outbound();
        if !may(&outbound, &copy) {
            return Err(copy);
        }
        let pushed = outbound.accept(copy)?;
        drop(outbound);
        if pushed.wake {
            self.waker.wake();
        }
        Ok(pushed.kept)
    }

    /// The queue is full and the policy ends the session, so that its client hears that it missed something.
    fn overflow(&self) {
        let connection = self.attached().connection.upgrade();
        if let Some(connection) = connection {
            connection.end(Ending::QueueFull);
        }
        // Without a connection nobody else would notice.
        self.deadlines
            .set(Instant::now(), self.number, self.table_key.clone());
    }

    /// Copies of QoS 1 or 2 are finished: acknowledged, expired or too large for the client. Beside each: whether the client
    /// had said before that it has it.
    pub(crate) fn finished(&self, copies: &[(MessageCopy, bool)]) {
        self.outbound().settled(copies);
    }

    /// Whether it ended and only its place in the table is left.
    fn is_over(&self) -> bool {
        self.outbound().is_over()
    }

    /// Takes everything of the session out of the places that others share, and forgets what was kept of it. The next session
    /// of its key is kept in the same rows, so this comes before the key is free.
    fn end(&self) -> Token {
        let filters: Vec<_> = self.subscriptions().drain().collect();
        if let Some(router) = self.router.upgrade()
            && !filters.is_empty()
        {
            router.unsubscribe(self, filters.iter().map(|filter| &**filter));
        }
        for filter in &filters {
            self.keeper.unsubscribed(filter);
        }
        // They hold the session.
        let owed = std::mem::take(&mut *self.replays());
        drop(owed);
        self.received().end();
        let closed = self.outbound().close();
        give_back(closed.for_others());
        self.keeper.will(None);
        self.keeper.ended()
    }

    /// Where the driver sleeps.
    pub(crate) fn waker(&self) -> &AtomicWaker {
        &self.waker
    }

    fn attach(&self, connection: &Arc<Attachment>) {
        *self.attached() = Attached {
            connection: Arc::downgrade(connection),
            access: connection.rights(),
        };
    }

    fn attached(&self) -> MutexGuard<'_, Attached> {
        lock(&self.attached)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
