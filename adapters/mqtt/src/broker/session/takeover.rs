//! Acquiring a session for a new connection: creating it, resuming it or taking it over.
//!
//! The client is fully authenticated and authorized first, so a refused client never disturbs the
//! existing connection. The stripe lock serializes requests for one key, and the last one wins.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;
use weida_engine::SessionKey;
use weida_engine::access::auth::LimitReached;
use weida_engine::metrics::LossCause;

use super::connection_handle::ConnectionInfo;
use super::stored_key::{QueueId, StoredKey};
use super::table::{EndedSession, OfflineDeadlines, SessionEntry, SessionState};
use super::will::DisconnectPolicy;
use super::{
    ConnectionHandle, DisconnectRequest, JournalToken, MemoryBudget, OutboundQueue, Persister,
    PrincipalLimits, Session, SessionRouter, SessionSlot, SessionSlots, SessionTable, TableKey,
};
use crate::config::QueueLimits;
use crate::metrics::ListenerMetrics;

const TAKEOVER_WINDOW: Duration = Duration::from_secs(60);
/// The delay of a takeover above `takeovers_per_minute`. It slows down two clients that
/// share an ID. Refusing them would also hit a device that sleeps without closing its connection.
const FREQUENT_TAKEOVER_DELAY: Duration = Duration::from_secs(1);

/// An authenticated client's request for a session.
#[derive(Debug)]
pub(crate) struct SessionRequest {
    pub(crate) table_key: TableKey,
    pub(crate) key: SessionKey,
    /// Whether to discard an existing session.
    pub(crate) clean_start: bool,
    /// Whether a new session outlives its connection.
    pub(crate) persistent: bool,
    /// Whether a session was evicted for this one, and may not have freed its slot yet.
    pub(crate) has_evicted: bool,
    pub(crate) info: ConnectionInfo,
    pub(crate) settings: SessionSettings,
}

impl SessionRequest {
    fn record_conflict(&self, other: impl std::fmt::Display) {
        let id = &self.key.client_id;
        self.settings.metrics.id_conflicts.record(id, || {
            let id = weida_engine::Untrusted(id);
            let address = &self.info.peer_addr;
            format!("two clients keep connecting with the client ID {id:?}: {address} and {other}")
        });
    }
}

/// The listener settings that a new session uses.
#[derive(Debug)]
pub(crate) struct SessionSettings {
    pub(crate) queue: QueueLimits,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) slots: Arc<SessionSlots>,
    pub(crate) principal_limits: PrincipalLimits,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) router: Weak<dyn SessionRouter>,
    /// Whether persistent sessions are written to the store.
    pub(crate) durable: bool,
}

/// An error acquiring a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AcquireError {
    /// Another principal owns the client ID (0x85).
    OtherPrincipal,
    /// The existing connection did not release the session in time (0x89).
    Busy,
    /// A session limit is reached (0x97).
    Limit(LimitReached),
}

/// A connection's ownership of a session.
///
/// Dropping the guard releases the session and applies `on_disconnect`. Without a prior
/// [`confirm`](Self::confirm), it rolls the acquisition back instead.
#[derive(Debug)]
pub(crate) struct SessionGuard {
    sessions: Arc<SessionTable>,
    key: TableKey,
    pub(crate) client_handle: Arc<ConnectionHandle>,
    /// The expiry and will that apply if the connection closes now.
    pub(crate) on_disconnect: DisconnectPolicy,
    /// Whether another connection was closed for this one.
    pub(crate) took_over: bool,
    /// Whether the session already existed.
    pub(crate) resumed: bool,
    /// Commits when the rows of the replaced session are deleted.
    deleted: JournalToken,
    /// Whether the will is stored even if the session is not.
    stores_will: bool,
    state: GuardState,
}

/// Whether the connection has been accepted with CONNACK.
#[derive(Debug)]
enum GuardState {
    Confirmed,
    /// CONNACK has not been sent yet. Holds the deadlines of a resumed session, for a rollback.
    Unconfirmed(Option<Box<OfflineDeadlines>>),
}

impl SessionGuard {
    /// Persists the session's expiry and will. CONNACK waits for the token. `has_events` is
    /// whether a route must learn of the connection's end.
    pub(crate) fn persist(
        &mut self,
        on_disconnect: DisconnectPolicy,
        has_events: bool,
    ) -> JournalToken {
        let session = self.client_handle.session();
        let _batch = session.journal().atomic_batch();
        session.set_persistent(on_disconnect.expiry_secs > 0);
        session.charge_will(on_disconnect.will.as_deref());
        let will = session.persister().save_will(on_disconnect.will.as_deref());
        let record = self
            .client_handle
            .session_record(on_disconnect.expiry_secs, None);
        let saved = session.persister().save_session(&record);
        if (on_disconnect.will.is_some() || has_events)
            && self.stores_will
            && on_disconnect.expiry_secs == 0
            && !session.persister().is_durable()
        {
            session.store_will(on_disconnect.will.as_deref(), &record);
        }
        self.on_disconnect = on_disconnect;
        self.deleted.max(will).max(saved)
    }

    /// Confirms the connection, which cancels the session's previous expiry and delayed will.
    pub(crate) fn confirm(&mut self) {
        self.state = GuardState::Confirmed;
        // Without Session Present, the client subscribes again.
        let session = self.client_handle.session();
        if session
            .has_lost_subscriptions
            .swap(false, Ordering::Relaxed)
        {
            self.resumed = false;
            let _batch = session.journal().atomic_batch();
            let unloaded = session.subscriptions().take_unloaded();
            for filter in &unloaded {
                session.persister().delete_subscription(filter);
            }
        }
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let on_disconnect = std::mem::take(&mut self.on_disconnect);
        let sessions = &self.sessions;
        let key = &self.key;
        let client_handle = &self.client_handle;
        match std::mem::replace(&mut self.state, GuardState::Confirmed) {
            GuardState::Confirmed => sessions.release(key, client_handle, on_disconnect),
            GuardState::Unconfirmed(None) => {
                sessions.release(key, client_handle, DisconnectPolicy::default())
            }
            GuardState::Unconfirmed(Some(previous_deadlines)) => {
                sessions.roll_back(key, client_handle, *previous_deadlines)
            }
        }
    }
}

/// The result of one attempt to acquire a session.
enum Attempt {
    Acquired {
        client_handle: Arc<ConnectionHandle>,
        /// The deadlines of a resumed session.
        previous_deadlines: Option<Box<OfflineDeadlines>>,
        /// Commits when the rows of the replaced session are deleted.
        deleted: JournalToken,
    },
    Occupied(Arc<ConnectionHandle>),
}

impl SessionTable {
    /// Acquires the requested session, first closing any existing connection of the same principal.
    /// An authenticated client also ends an anonymous session with its client ID.
    ///
    /// # Cancel safety
    ///
    /// If cancelled, it may have closed the existing connection but has no other effect.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        request: &SessionRequest,
    ) -> Result<SessionGuard, AcquireError> {
        let deadline = Instant::now() + self.takeover_timeout;
        let mut takeovers = Vec::new();
        let mut took_over = false;
        loop {
            let attempt = self.attempt(request, &mut takeovers);
            if matches!(attempt, Err(AcquireError::OtherPrincipal)) {
                request.record_conflict("one with another login");
            }
            let existing = match attempt? {
                Attempt::Occupied(existing) => existing,
                Attempt::Acquired {
                    client_handle,
                    previous_deadlines,
                    deleted,
                } => {
                    let guard = SessionGuard {
                        sessions: Arc::clone(self),
                        key: request.table_key.clone(),
                        client_handle,
                        on_disconnect: DisconnectPolicy::default(),
                        took_over,
                        resumed: previous_deadlines.is_some(),
                        deleted,
                        stores_will: self.stores_all_wills && request.settings.durable,
                        state: GuardState::Unconfirmed(previous_deadlines),
                    };
                    return Ok(guard);
                }
            };
            if !took_over && takeovers.len() > self.takeovers_per_minute {
                sleep(FREQUENT_TAKEOVER_DELAY).await;
            }
            existing.close(DisconnectRequest::TakenOver);
            timeout_at(deadline, existing.released())
                .await
                .map_err(|_| AcquireError::Busy)?;
            if existing.ended_itself.load(Ordering::Relaxed) {
                // The client had closed the old connection, so this is an ordinary reconnect.
                takeovers.pop();
                continue;
            }
            info!(
                claimed_id = ?request.key.client_id,
                principal = %request.key.principal,
                old_address = %existing.peer_addr(),
                new_address = %request.info.peer_addr,
                "session taken over"
            );
            request.record_conflict(existing.peer_addr());
            took_over = true;
        }
    }

    fn attempt(
        &self,
        request: &SessionRequest,
        takeovers: &mut Vec<Instant>,
    ) -> Result<Attempt, AcquireError> {
        let key = &request.table_key;
        let now = Instant::now();
        let _batch = self.journal().atomic_batch();
        let mut stripe = self.stripe(key);
        let mut ended = None;
        if let Some(entry) = stripe.get_mut(key) {
            let expired = match &entry.state {
                SessionState::Online(_) => false,
                // Expired, but not yet removed by the deadline task.
                SessionState::Offline(offline) => {
                    offline.is_expired(now) || entry.session.has_ended()
                }
            };
            let owner = &entry.session.key().principal;
            let is_own = *owner == request.key.principal;
            if !expired && !is_own && !owner.is_anonymous() {
                return Err(AcquireError::OtherPrincipal);
            }
            match &entry.state {
                SessionState::Online(existing) => {
                    *takeovers = self.record_takeover(&entry.takeovers, now);
                    return Ok(Attempt::Occupied(Arc::clone(existing)));
                }
                SessionState::Offline(offline) if is_own && !expired && !request.clean_start => {
                    if let Some(at) = offline.next_deadline() {
                        self.deadlines.clear(at, entry.session.number());
                    }
                    self.absent.lock().remove(&entry.session, offline.left_at);
                    entry.session.was_resumed.store(true, Ordering::Relaxed);
                    let client_handle =
                        ConnectionHandle::new(Arc::clone(&entry.session), &request.info);
                    let state = SessionState::Online(Arc::clone(&client_handle));
                    let previous_deadlines =
                        std::mem::replace(&mut entry.state, state).into_offline();
                    if !takeovers.is_empty() {
                        entry.takeovers = std::mem::take(takeovers).into();
                    }
                    return Ok(Attempt::Acquired {
                        client_handle,
                        previous_deadlines,
                        deleted: JournalToken::COMMITTED,
                    });
                }
                SessionState::Offline(_) => {
                    ended = self.remove_session(&mut stripe, key, LossCause::SubscriberLeft)
                }
            }
        }
        let slot = match Self::admit(request) {
            Ok(slot) => slot,
            Err(limit) => {
                drop(stripe);
                if let Some(ended) = ended {
                    ended.finish();
                }
                return Err(AcquireError::Limit(limit));
            }
        };
        let first_seq = ended.as_ref().map_or(0, EndedSession::next_seq);
        let session = self.create(request, first_seq);
        let client_handle = ConnectionHandle::new(session, &request.info);
        let entry = SessionEntry {
            session: Arc::clone(client_handle.session()),
            state: SessionState::Online(Arc::clone(&client_handle)),
            takeovers: std::mem::take(takeovers).into(),
            slot,
        };
        stripe.insert(key.clone(), entry);
        drop(stripe);
        Ok(Attempt::Acquired {
            client_handle,
            previous_deadlines: None,
            deleted: ended.map_or(JournalToken::COMMITTED, EndedSession::finish),
        })
    }

    /// Counts a new session, unless that exceeds a limit.
    fn admit(request: &SessionRequest) -> Result<SessionSlot, LimitReached> {
        let settings = &request.settings;
        if settings.budget.pressure().refuses_sessions() {
            return Err(LimitReached::Key("limits.memory_high"));
        }
        settings.slots.acquire(
            &request.info.session_ref.listener,
            request.info.identity.principal(),
            settings.principal_limits,
            request.has_evicted,
        )
    }

    /// Creates a session whose sequence numbers start at `first_seq`, so that its rows cannot
    /// collide with those of the replaced session.
    fn create(&self, request: &SessionRequest, first_seq: u64) -> Arc<Session> {
        let durable = request.persistent && request.settings.durable;
        let queue_id = durable.then(|| QueueId::Session(StoredKey::of(&request.key)));
        let mut session = self.new_session(&request.table_key, &request.settings, queue_id);
        session.start_at(first_seq);
        session.created_at = self.clock.millis(Instant::now());
        Arc::new(session)
    }

    /// Creates a session without inserting it.
    pub(crate) fn new_session(
        &self,
        table_key: &TableKey,
        settings: &SessionSettings,
        queue_id: Option<QueueId>,
    ) -> Session {
        let persister = match queue_id {
            Some(_) => Persister::new(Arc::clone(self.journal()), queue_id),
            None => self.transient.clone(),
        };
        let metrics = Arc::clone(&settings.metrics);
        let reservation = settings.budget.queue_reservation();
        Session::new(
            table_key.clone(),
            OutboundQueue::new(settings.queue, metrics, reservation, persister.clone())
                .with_owner(table_key.clone()),
            Some(Weak::clone(&settings.router)),
            Arc::clone(&self.deadlines),
            persister,
            Arc::clone(&settings.budget),
        )
    }

    /// Returns the recent takeovers including `now`. At most one more than the limit are kept.
    fn record_takeover(&self, past: &[Instant], now: Instant) -> Vec<Instant> {
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < TAKEOVER_WINDOW;
        let excess = past.len().saturating_sub(self.takeovers_per_minute);
        let kept = past.iter().copied().skip(excess).filter(is_recent);
        kept.chain([now]).collect()
    }
}
