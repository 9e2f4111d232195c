//! The session table: all online and offline sessions, and their expiry.
//!
//! ```text
//!         acquire                      release, expiry > 0
//! none ------------>  online  ------------------------------> offline
//!                     ^   |                                   | |
//!                     |   +--- release, expiry 0 ---> none <--+ | expiry, clean start, eviction
//!                     +----------------------- acquire ---------+
//! ```

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::time::Instant;
use tracing::debug;
use weida_engine::adapter::ClientSession;
use weida_engine::metrics::LossCause;
use weida_engine::store::{ProvisionalTime, StoreClock};

use super::absent::AbsentSessions;
use super::deadlines::Deadlines;
use super::key::{BuildIdentityHasher, TableKey};
use super::revoked::RevokedSessions;
use super::shares::return_to_groups;
use super::will::{DisconnectPolicy, NEVER_EXPIRES, PendingWill, will_to_publish};
use super::{
    ConnectionHandle, DisconnectRequest, Journal, JournalToken, Persister, PrincipalLimits,
    Session, SessionSlot, SessionSlots, view,
};

const STRIPES: usize = 16;

/// All sessions of the adapter.
#[derive(Debug)]
pub(crate) struct SessionTable {
    pub(super) stripes: [Mutex<Entries>; STRIPES],
    pub(super) deadlines: Arc<Deadlines>,
    /// Shared by all sessions that are not durable.
    pub(super) transient: Persister,
    /// See [`Config::stores_all_wills`](crate::config::Config::stores_all_wills).
    pub(crate) stores_all_wills: bool,
    /// The connections that were lost with the previous gateway, until their events are published.
    pub(crate) interrupted: Mutex<Vec<Arc<ConnectionHandle>>>,
    /// Whether all clients have been reported as disconnected for a shutdown. A connection holds the
    /// read lock while it publishes an event, so that none follows that report.
    pub(crate) has_reported_shutdown: RwLock<bool>,
    pub(super) revoked: Mutex<RevokedSessions>,
    /// Locked after a stripe, and before a session's queue.
    pub(super) absent: Mutex<AbsentSessions>,
    /// The clock of the times in the store.
    pub(crate) clock: StoreClock,
    pub(super) takeovers_per_minute: usize,
    /// How long a takeover waits for the existing connection to release the session.
    pub(super) takeover_timeout: Duration,
}

pub(super) type Entries = HashMap<TableKey, SessionEntry, BuildIdentityHasher>;

#[derive(Debug)]
pub(super) struct SessionEntry {
    pub(super) session: Arc<Session>,
    pub(super) state: SessionState,
    pub(super) takeovers: Box<[Instant]>,
    pub(super) slot: SessionSlot,
}

#[derive(Debug)]
pub(super) enum SessionState {
    Online(Arc<ConnectionHandle>),
    /// Boxed, because the table reserves space for up to twice as many entries as it holds.
    Offline(Box<OfflineDeadlines>),
}

impl SessionState {
    pub(super) fn into_offline(self) -> Option<Box<OfflineDeadlines>> {
        match self {
            Self::Online(_) => None,
            Self::Offline(offline) => Some(offline),
        }
    }
}

/// The deadlines of an offline session.
#[derive(Debug)]
pub(super) struct OfflineDeadlines {
    /// When the client left, as a timestamp of the store's clock.
    pub(super) left_at: u64,
    /// `None` if the session never expires.
    expires_at: Option<Instant>,
    /// Replaces `expires_at` once the downtime before this boot is known.
    provisional_expiry: Option<Box<ProvisionalTime>>,
    will: Option<(Instant, PendingWill)>,
}

impl OfflineDeadlines {
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let will = self.will.as_ref().map(|(at, _)| *at);
        self.expires_at.into_iter().chain(will).min()
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// A session that was removed from the table. Call [`finish`](Self::finish) outside the table's
/// locks.
#[derive(Debug)]
pub(super) struct EndedSession {
    session: Arc<Session>,
    will: Option<PendingWill>,
    /// Commits when the session's rows are deleted.
    deleted: JournalToken,
}

impl EndedSession {
    /// Publishes the pending will and returns the token for the session's deletion. Call it in the
    /// same atomic batch as the removal.
    pub(super) fn finish(self) -> JournalToken {
        if let Some(will) = self.will {
            will.publish();
        }
        self.deleted
    }

    /// Returns the sequence number after the session's last copy.
    pub(super) fn next_seq(&self) -> u64 {
        self.session.outbound().next_seq()
    }
}

impl SessionTable {
    pub(crate) fn new(limits: &crate::config::Limits, journal: Arc<dyn Journal>) -> Self {
        Self {
            stripes: Default::default(),
            deadlines: Arc::default(),
            stores_all_wills: false,
            interrupted: Mutex::default(),
            has_reported_shutdown: RwLock::default(),
            revoked: Mutex::default(),
            absent: Mutex::default(),
            clock: StoreClock::default(),
            transient: Persister::new(journal, None),
            takeovers_per_minute: limits.takeovers_per_minute.get(),
            takeover_timeout: Duration::from_secs(5),
        }
    }

    /// Returns all sessions, online and offline.
    pub(crate) fn all(&self) -> Vec<Arc<Session>> {
        let mut all = Vec::new();
        for stripe in &self.stripes {
            let stripe = stripe.lock();
            all.extend(stripe.values().map(|entry| Arc::clone(&entry.session)));
        }
        all
    }

    /// Returns whether a session with this key exists.
    pub(crate) fn contains(&self, key: &TableKey) -> bool {
        self.stripe(key).contains_key(key)
    }

    /// Returns the size of the will that the session with this key is charged for, if it exists.
    pub(crate) fn charged_will_bytes(&self, key: &TableKey) -> Option<usize> {
        Some(self.stripe(key).get(key)?.session.charged_will_bytes())
    }

    /// Returns the journal that persists sessions.
    pub(crate) fn journal(&self) -> &Arc<dyn Journal> {
        self.transient.journal()
    }

    /// Returns the number of sessions, online and offline.
    pub(crate) fn len(&self) -> usize {
        self.stripes.iter().map(|stripe| stripe.lock().len()).sum()
    }

    /// Expires sessions, publishes delayed wills and spills queues after their commits. Never
    /// returns.
    pub(crate) async fn run_deadlines(&self) {
        let spills = self.deadlines.spills.run(self.journal());
        tokio::join!(self.run_timers(), spills);
    }

    async fn run_timers(&self) {
        loop {
            let (number, key) = self.deadlines.next().await;
            self.on_due(number, &key);
            // Many sessions may expire at once; do not starve other tasks.
            tokio::task::yield_now().await;
        }
    }

    fn on_due(&self, number: u64, key: &TableKey) {
        let now = Instant::now();
        let _batch = self.journal().atomic_batch();
        let mut stripe = self.stripe(key);
        let Some(entry) = stripe.get_mut(key) else {
            return;
        };
        let SessionState::Offline(offline) = &mut entry.state else {
            return;
        };
        if entry.session.number() != number {
            return;
        }
        if offline.is_expired(now) || entry.session.has_ended() {
            let ended = self.remove_session(&mut stripe, key, LossCause::SessionEnded);
            drop(stripe);
            if let Some(ended) = ended {
                debug!(claimed_id = ?key.session().client_id, "session expired");
                ended.finish();
            }
            return;
        }
        let will = offline.will.take_if(|(at, _)| *at <= now);
        if let Some(at) = offline.next_deadline() {
            self.deadlines.set(at, number, key.clone());
        }
        let session = Arc::clone(&entry.session);
        drop(stripe);
        if let Some((_, will)) = will {
            session.persister().save_will(None);
            will.publish();
        }
    }

    /// Moves the expiry of restored sessions forward by the downtime that the clock has found.
    pub(crate) fn correct_deadlines(&self) {
        for stripe in &self.stripes {
            for (key, entry) in &mut *stripe.lock() {
                let SessionState::Offline(offline) = &mut entry.state else {
                    continue;
                };
                let Some(expiry) = offline.provisional_expiry.take() else {
                    continue;
                };
                let number = entry.session.number();
                if let Some(at) = offline.next_deadline() {
                    self.deadlines.clear(at, number);
                }
                offline.expires_at = Some(expiry.instant());
                if let Some(at) = offline.next_deadline() {
                    self.deadlines.set(at, number, key.clone());
                }
            }
        }
    }

    /// Processes the deadlines that passed while the process was stopped.
    pub(crate) fn process_overdue_deadlines(&self) {
        while let Some((number, key)) = self.deadlines.pop_due(Instant::now()) {
            self.on_due(number, &key);
        }
    }

    /// Inserts an offline session from the store, ignoring the session limits. Ends it instead if
    /// its key is taken. The times are timestamps of the store's clock.
    pub(crate) fn restore(
        &self,
        session: Arc<Session>,
        slots: &Arc<SessionSlots>,
        left_at: u64,
        expires_at: Option<u64>,
        will: Option<(Instant, PendingWill)>,
    ) {
        let clock = &self.clock;
        session.set_persistent(true);
        let key = session.table_key.clone();
        let will = will.map(|(at, will)| (at, will.counted()));
        let provisional = expires_at.and_then(|at| clock.provisional(at));
        let offline = OfflineDeadlines {
            left_at,
            provisional_expiry: provisional.map(Box::new),
            expires_at: expires_at.map(|at| clock.instant(at)),
            will,
        };
        let next = offline.next_deadline();
        let login = session.login();
        let mut slot = login.and_then(|login| {
            let listener = &login.session_ref.listener;
            let principal = login.identity.principal();
            slots
                .acquire(listener, principal, PrincipalLimits::NONE, true)
                .ok()
        });
        let mut stripe = self.stripe(&key);
        if stripe.contains_key(&key) {
            slot = None;
        }
        let Some(slot) = slot else {
            drop(stripe);
            session.end(LossCause::SessionEnded);
            return;
        };
        if let Some(at) = next {
            self.deadlines.set(at, session.number(), key.clone());
        }
        self.absent.lock().insert(&session, left_at);
        let entry = SessionEntry {
            session,
            state: SessionState::Offline(Box::new(offline)),
            takeovers: Box::default(),
            slot,
        };
        stripe.insert(key, entry);
    }

    /// Ends an offline session and then removes it, both under the stripe lock.
    ///
    /// The caller must hold an atomic batch, which is acquired before the stripe lock.
    pub(super) fn remove_session(
        &self,
        stripe: &mut Entries,
        key: &TableKey,
        cause: LossCause,
    ) -> Option<EndedSession> {
        let deleted = stripe.get(key)?.session.end(cause);
        let SessionEntry { session, state, .. } = stripe.remove(key)?;
        let will = match state {
            SessionState::Online(_) => None,
            SessionState::Offline(offline) => {
                if let Some(at) = offline.next_deadline() {
                    self.deadlines.clear(at, session.number());
                }
                self.absent.lock().remove(&session, offline.left_at);
                offline.will.map(|(_, will)| will)
            }
        };
        Some(EndedSession {
            session,
            will,
            deleted,
        })
    }

    /// Detaches a connection from its session, which then ends or goes offline.
    pub(super) fn release(
        &self,
        key: &TableKey,
        client_handle: &Arc<ConnectionHandle>,
        mut on_disconnect: DisconnectPolicy,
    ) {
        let session = client_handle.session();
        let batch = session.journal().atomic_batch();
        let pending_will = |will| PendingWill::new(Arc::clone(client_handle), will);
        if session.has_ended() {
            on_disconnect.expiry_secs = 0;
        }
        // Needed if the driver never ran, or was aborted while idle. Otherwise it has done this.
        let shared = session
            .outbound()
            .on_disconnect(VecDeque::new(), VecDeque::new());
        return_to_groups(shared);
        let due = on_disconnect.take_immediate_will().map(pending_will);
        if on_disconnect.expiry_secs == 0 {
            session.end(LossCause::SubscriberLeft);
            let mut stripe = self.stripe(key);
            if stripe
                .get(key)
                .is_some_and(|entry| entry.session.number() == session.number())
            {
                // A connection that is taking over has already copied the takeover history.
                stripe.remove(key);
            }
        } else {
            let now = Instant::now();
            let delay = on_disconnect.will_delay();
            let mut will = on_disconnect.will.take();
            if on_disconnect.keep_will_stored {
                will = None;
            } else if will.is_none() {
                session.persister().save_will(None);
            }
            let offline = OfflineDeadlines {
                left_at: self.clock.millis(now),
                expires_at: on_disconnect.expiry().map(|expiry| now + expiry),
                provisional_expiry: None,
                will: will
                    .map(|will| (now + delay, pending_will(will_to_publish(*will)).counted())),
            };
            self.set_offline(key, client_handle, offline, on_disconnect.expiry_secs);
        }
        if let Some(will) = due {
            will.publish();
        }
        drop(batch);
        client_handle.mark_released();
    }

    /// Marks the session as offline and schedules its deadlines.
    fn set_offline(
        &self,
        key: &TableKey,
        client_handle: &ConnectionHandle,
        offline: OfflineDeadlines,
        expiry_secs: u32,
    ) {
        let session = client_handle.session();
        let now = Instant::now();
        session.set_persistent(true);
        session.stall();
        let mut next = offline.next_deadline();
        let mut stripe = self.stripe(key);
        let outbound = session.outbound();
        if outbound.has_ended() {
            // The queue just overflowed and the session's record is deleted. Let the deadline task
            // end it.
            next = Some(now);
        } else {
            let disconnected = Some((now, outbound.first_unsent_seq()));
            session
                .persister()
                .save_session(&client_handle.session_record(expiry_secs, disconnected));
        }
        drop(outbound);
        if let Some(entry) = stripe.get_mut(key) {
            self.absent.lock().insert(session, offline.left_at);
            entry.state = SessionState::Offline(Box::new(offline));
            if let Some(at) = next {
                self.deadlines.set(at, session.number(), key.clone());
            }
        }
    }

    /// Detaches a connection that resumed a session but was then refused, and restores the previous
    /// deadlines.
    pub(super) fn roll_back(
        &self,
        key: &TableKey,
        client_handle: &Arc<ConnectionHandle>,
        previous_deadlines: OfflineDeadlines,
    ) {
        let session = client_handle.session();
        let batch = session.journal().atomic_batch();
        return_to_groups(
            session
                .outbound()
                .on_disconnect(VecDeque::new(), VecDeque::new()),
        );
        let now = Instant::now();
        // A deadline that has passed in the meantime fires immediately, also after a restart.
        let secs_until = |at: Instant| {
            let millis = at.saturating_duration_since(now).as_millis();
            u32::try_from(millis.div_ceil(1000))
                .unwrap_or(NEVER_EXPIRES)
                .max(1)
        };
        let will = previous_deadlines.will.as_ref();
        let will = will.map(|(at, will)| will.to_will(secs_until(*at)));
        session.persister().save_will(will.as_ref());
        let expiry_secs = previous_deadlines
            .expires_at
            .map_or(NEVER_EXPIRES, secs_until);
        self.set_offline(key, client_handle, previous_deadlines, expiry_secs);
        drop(batch);
        client_handle.mark_released();
    }

    /// Closes all connections.
    pub(crate) fn close_connections(&self, reason: DisconnectRequest) {
        self.close_matching(reason, |_| true);
    }

    /// Returns the open connections.
    pub(crate) fn connections(&self) -> Vec<Arc<ConnectionHandle>> {
        let mut connections = Vec::new();
        for stripe in &self.stripes {
            for entry in stripe.lock().values() {
                if let SessionState::Online(client_handle) = &entry.state {
                    connections.push(Arc::clone(client_handle));
                }
            }
        }
        connections
    }

    /// Closes the connections of one listener.
    pub(crate) fn close_listener_connections(&self, listener: &str) {
        self.close_matching(DisconnectRequest::Shutdown, |connection| {
            &*connection.session_ref().listener == listener
        });
    }

    fn close_matching(
        &self,
        reason: DisconnectRequest,
        predicate: impl Fn(&ConnectionHandle) -> bool,
    ) {
        for stripe in &self.stripes {
            for entry in stripe.lock().values() {
                if let SessionState::Online(client_handle) = &entry.state
                    && predicate(client_handle)
                {
                    client_handle.close(reason);
                }
            }
        }
    }

    /// Returns all sessions for the admin API.
    pub(crate) fn list(&self) -> Vec<ClientSession> {
        let mut all = Vec::with_capacity(self.len());
        for stripe in &self.stripes {
            let snapshot: Vec<_> = stripe
                .lock()
                .values()
                .map(|entry| {
                    let client_handle = match &entry.state {
                        SessionState::Online(client_handle) => Some(Arc::clone(client_handle)),
                        SessionState::Offline(_) => None,
                    };
                    (
                        Arc::clone(&entry.session),
                        client_handle,
                        self.absence(entry),
                    )
                })
                .collect();
            // Build the views outside the lock so that logins are not delayed.
            all.extend(snapshot.iter().map(|(session, client, absence)| {
                view::to_client_session(session, client.as_deref(), *absence)
            }));
        }
        all
    }

    /// Returns the time since the client of an offline session left.
    fn absence(&self, entry: &SessionEntry) -> Option<Duration> {
        match &entry.state {
            SessionState::Online(_) => None,
            SessionState::Offline(offline) => Some(self.clock.age(offline.left_at, Instant::now())),
        }
    }

    /// Deletes those of the sessions `numbers` that have been offline for at least `absence`, and
    /// returns how many.
    pub(crate) fn delete_absent(&self, numbers: &HashSet<u64>, absence: Duration) -> usize {
        let mut count = 0;
        for stripe in &self.stripes {
            let _batch = self.journal().atomic_batch();
            let mut stripe = stripe.lock();
            let found = stripe.iter().filter(|(_, entry)| {
                numbers.contains(&entry.session.number()) && self.absence(entry) >= Some(absence)
            });
            let keys: Vec<TableKey> = found.map(|(key, _)| key.clone()).collect();
            let remove = |key| self.remove_session(&mut stripe, key, LossCause::SubscriberLeft);
            let ended: Vec<EndedSession> = keys.iter().filter_map(remove).collect();
            drop(stripe);
            count += ended.len();
            for ended in ended {
                ended.finish();
            }
        }
        count
    }

    /// Returns the topic filters of the session with this number.
    pub(crate) fn subscriptions(&self, number: u64) -> Vec<String> {
        let session = self.stripes.iter().find_map(|stripe| {
            let stripe = stripe.lock();
            let mut sessions = stripe.values().map(|entry| &entry.session);
            sessions.find(|session| session.number() == number).cloned()
        });
        session.map_or_else(Vec::new, |session| session.subscriptions().to_strings())
    }

    /// Disconnects the session with this number, and also deletes it if `purged` is set. Returns
    /// whether that changed anything.
    pub(crate) fn kill(&self, number: u64, purged: bool) -> bool {
        let mut killed = false;
        for stripe in &self.stripes {
            let _batch = self.journal().atomic_batch();
            let mut stripe = stripe.lock();
            let found = stripe
                .iter()
                .filter(|(_, entry)| entry.session.number() == number);
            let keys: Vec<TableKey> = found.map(|(key, _)| key.clone()).collect();
            let mut ended = Vec::new();
            for key in &keys {
                match stripe.get(key).map(|entry| &entry.state) {
                    Some(SessionState::Online(client_handle)) => {
                        client_handle.close(DisconnectRequest::Killed { purged })
                    }
                    Some(SessionState::Offline(_)) if purged => ended.extend(self.remove_session(
                        &mut stripe,
                        key,
                        LossCause::SubscriberLeft,
                    )),
                    Some(SessionState::Offline(_)) | None => continue,
                }
                killed = true;
            }
            drop(stripe);
            for ended in ended {
                ended.finish();
            }
        }
        killed
    }

    /// Ends non-durable sessions at shutdown and publishes their wills. Durable sessions stay in
    /// the store.
    pub(crate) fn end_all(&self) {
        for stripe in &self.stripes {
            let mut ended = Vec::new();
            let _batch = self.journal().atomic_batch();
            let mut stripe = stripe.lock();
            let mut transient = Vec::new();
            for (key, entry) in &*stripe {
                if matches!(entry.state, SessionState::Offline(_))
                    && !entry.session.persister().is_durable()
                {
                    transient.push(key.clone());
                }
            }
            for key in &transient {
                ended.extend(self.remove_session(&mut stripe, key, LossCause::SubscriberLeft));
            }
            drop(stripe);
            for ended in ended {
                ended.finish();
            }
        }
    }

    pub(super) fn stripe(&self, key: &TableKey) -> MutexGuard<'_, Entries> {
        self.stripes[key.stripe(STRIPES)].lock()
    }
}
