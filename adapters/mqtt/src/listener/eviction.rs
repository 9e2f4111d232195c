//! Makes the sessions of absent clients give way when their place, memory or disk is needed.
//!
//! Those of removed and banned logins go first. They stay until then, because a ban may be a mistake.
//! For a place, the others follow in the order of `broker/session/absent.rs`. For the memory or disk
//! that their messages take, [`shares::evictions`] decides.
//!
//! CONNECT and SUBSCRIBE make room themselves. A message cannot, because it holds the lock of a
//! queue, so `shortages.rs` does it.

use std::sync::atomic::Ordering::Relaxed;

use tracing::warn;
use weida_engine::access::account::{Account, Claim, Priority, Resource};
use weida_engine::access::auth::ClientInfo;
use weida_engine::store::shares::{self, Absentee, Eviction, Need, Owner};
use weida_engine::{Principal, Reason, Untrusted};

use super::context::ServerContext;
use crate::broker::session::{AbsentSession, Session, Shortage};

/// The most evictions that one claim causes for memory, which may show as free only when it is
/// measured again.
const MAX_MEMORY_EVICTIONS: usize = 16;

const REVOKED_REMEDY: &str = "Delete the rest with `weida-gateway sessions purge PRINCIPAL`. If the \
                              ban was a mistake, remove it.";

impl ServerContext {
    /// Returns whether `session` is of this listener's group, and its login is removed or banned.
    pub(super) fn is_revoked(&self, session: &Session) -> bool {
        let Some(login) = session.login() else {
            return false;
        };
        // The ban of an address or a client ID does not remove a login.
        let anywhere = ClientInfo::default();
        let identity = &login.identity;
        session.key().listener == self.group
            && (self.cx.security().is_banned(Some(identity), anywhere)
                || !self.knows(&self.group_auth, identity))
    }

    /// Ends one session of a removed or banned login for which `helps` is true. Returns whether there
    /// was one. The caller must hold an atomic batch.
    pub(super) fn evict_revoked(&self, helps: impl Fn(&Session) -> bool) -> bool {
        let is_candidate = |session: &Session| helps(session) && self.is_revoked(session);
        let evicted = self.sessions.evict_revoked(is_candidate);
        evicted
            .inspect(|session| self.count_revoked(session))
            .is_some()
    }

    /// Like [`evict_revoked`](Self::evict_revoked), for the next of the other absent sessions that
    /// may give way.
    pub(super) fn evict_absent(&self, need: Resource, helps: impl Fn(&Session) -> bool) -> bool {
        let evicted = self.sessions.evict_absent(helps);
        evicted
            .inspect(|session| self.count_absent(session, need))
            .is_some()
    }

    /// Evicts sessions until `check` succeeds. Otherwise records the refusal for `account`, and
    /// returns false. The caller must hold an atomic batch.
    pub(super) fn make_room(
        &self,
        account: &Account,
        claim: Claim,
        check: impl Fn() -> Result<(), Resource>,
    ) -> bool {
        let mut evicted = 0;
        while let Err(resource) = check() {
            if !self.evict_one(resource, evicted) {
                // Another listener group may have revoked sessions.
                account.report_shortage(resource);
                if resource == Resource::Memory {
                    account.record_memory_refusal(claim);
                } else {
                    account.record_refusal(resource);
                }
                return false;
            }
            evicted += 1;
        }
        true
    }

    /// Evicts sessions while the listener group is at `limits.max_filters_total`. The caller must
    /// hold an atomic batch.
    pub(super) fn make_room_for_filter(&self) {
        let max = self.limits.max_filters_total.get();
        while self.router.len() >= max && self.evict_one(Resource::Subscriptions, 0) {}
    }

    /// Evicts a session that holds `resource`, for a claim that has `evicted` others already.
    fn evict_one(&self, resource: Resource, evicted: usize) -> bool {
        let helps = |session: &Session| holds(session, resource);
        if resource == Resource::Memory && evicted >= MAX_MEMORY_EVICTIONS {
            return false;
        }
        if self.evict_revoked(helps) {
            return true;
        }
        match resource {
            Resource::Memory => self.free_some_memory(|| self.evict_absent(resource, helps)),
            // The store has the room only after the next commit, so the caller reports the shortage.
            Resource::Store => false,
            _ => self.evict_absent(resource, helps),
        }
    }

    /// Frees memory for a new session or subscription, from the queues of absent sessions if those take
    /// more than the sessions themselves, and otherwise with `evict_session`.
    fn free_some_memory(&self, evict_session: impl FnOnce() -> bool) -> bool {
        let anonymous = self.shared.accounts.get(&Principal::anonymous());
        let all = anonymous
            .held(Resource::Memory)
            .saturating_add(anonymous.free_memory());
        // Sessions that hold less are not the cause of the shortage.
        let margin = shares::margin(all as u64);
        let queued = self.metrics.queue_messages.get();
        if Shortage::Memory.size_of(queued as usize, 0) >= margin
            && let Some(need) = Need::new(0, margin, margin)
        {
            let sessions = self.sessions.absent();
            let describe = |absent| self.describe(absent, Shortage::Memory);
            let absentees = Vec::from_iter(sessions.iter().map(describe));
            let need = Need {
                held: sessions
                    .iter()
                    .map(|absent| absent.session.own_memory())
                    .sum(),
                ..need
            };
            let mut has_evicted = false;
            for (index, eviction) in shares::evictions(need, &absentees) {
                has_evicted |= self.evict(&sessions[index].session, eviction, Shortage::Memory);
            }
            if has_evicted {
                return true;
            }
        }
        self.sessions.absent_hold(margin) && evict_session()
    }

    /// Describes what an absent session can give up for a `shortage`, if it shares no payloads.
    pub(super) fn describe(&self, absent: &AbsentSession, shortage: Shortage) -> Absentee {
        let session = &absent.session;
        let owner = if session.key().principal.is_anonymous() {
            Owner::Anonymous
        } else if self.is_revoked(session) {
            Owner::Revoked
        } else {
            Owner::Login
        };
        let mut absentee = Absentee {
            owner,
            absent_for: absent.duration,
            held: session.outbound().held(shortage),
            gain: 0,
        };
        if shortage == Shortage::Memory && absentee.may_be_deleted() {
            absentee.held += session.own_memory();
        }
        absentee.gain = absentee.held;
        absentee
    }

    /// Applies an eviction if the session is still offline, and returns whether it has lost anything.
    /// The caller must hold an atomic batch.
    pub(super) fn evict(&self, session: &Session, eviction: Eviction, shortage: Shortage) -> bool {
        let need = match shortage {
            Shortage::Store => Resource::Store,
            Shortage::Memory => Resource::Memory,
        };
        match eviction {
            Eviction::Delete if !self.sessions.evict(session) => return false,
            Eviction::Delete if self.is_revoked(session) => self.count_revoked(session),
            Eviction::Delete => self.count_absent(session, need),
            Eviction::DropOldest(bytes) => {
                if session.outbound().give_way(shortage, bytes) == 0 {
                    return false;
                }
                let id = Untrusted(&session.key().client_id);
                let limit = limit_of(need);
                let message = format!(
                    "sessions of absent anonymous clients lost their oldest messages near \
                     `{limit}`, last {id:?}"
                );
                self.report_eviction(message.into());
            }
        }
        true
    }

    /// Makes a new anonymous session replace those that were never resumed, while their login is
    /// nearly out of memory for queues. Clients with random IDs would otherwise take all of it, since
    /// a connection is refused later than a message. The caller must hold an atomic batch.
    pub(super) fn replace_never_resumed(&self, anonymous: &Account) {
        for _ in 0..MAX_MEMORY_EVICTIONS {
            let room = anonymous.memory_room_without_buffers(Priority::Normal);
            let is_short = room < anonymous.held(Resource::Memory) / 4;
            let evict_newest = || {
                let evicted = self.sessions.evict_never_resumed();
                evicted
                    .inspect(|session| self.count_absent(session, Resource::Memory))
                    .is_some()
            };
            if !is_short || !self.free_some_memory(evict_newest) {
                return;
            }
        }
    }

    pub(super) fn count_revoked(&self, session: &Session) {
        let key = session.key();
        let login = Untrusted(key.principal.as_str());
        let message = format!(
            "stored sessions of the removed or banned login {login:?} were deleted at a limit"
        );
        self.count_eviction(Reason::from(message).with_remedy(REVOKED_REMEDY));
        warn!(
            listener = %self.name,
            principal = %key.principal,
            claimed_id = ?Untrusted(&key.client_id),
            "deleted the session of a removed or banned login at a limit"
        );
    }

    fn count_absent(&self, session: &Session, need: Resource) {
        let key = session.key();
        let id = Untrusted(&key.client_id);
        let limit = limit_of(need);
        let message =
            format!("sessions of absent clients were deleted near `{limit}`, last {id:?}");
        self.count_eviction(message.into());
        warn!(
            listener = %self.name,
            principal = %key.principal,
            claimed_id = ?id,
            limit,
            "deleted the session of an absent client to make room"
        );
    }

    fn count_eviction(&self, reason: Reason) {
        self.report_eviction(reason);
        self.metrics.sessions_evicted.add(1);
    }

    fn report_eviction(&self, reason: Reason) {
        *self.metrics.last_eviction.lock() = reason;
        self.metrics.evictions.fetch_add(1, Relaxed);
    }
}

/// Returns the key that limits `resource`.
const fn limit_of(resource: Resource) -> &'static str {
    match resource {
        Resource::Sessions => "max_sessions",
        Resource::Store => "store.max_bytes",
        Resource::Subscriptions => "limits.max_filters_total",
        _ => "limits.memory_high",
    }
}

/// Returns whether ending `session` frees some of `resource`.
pub(super) fn holds(session: &Session, resource: Resource) -> bool {
    match resource {
        Resource::Memory | Resource::Sessions => true,
        Resource::Store => session.outbound().held(Shortage::Store) > 0,
        Resource::Buffers => session.outbound().backlog().0 > 0,
        Resource::Subscriptions => session.subscriptions().len() > 0,
        Resource::Uploads
        | Resource::Output
        | Resource::SendQueues
        | Resource::Credit
        | Resource::Retained
        | Resource::RetainedBytes => false,
    }
}
