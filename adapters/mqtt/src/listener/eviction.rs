//! Makes the sessions of absent clients give way when their place, memory or disk is needed.
//!
//! Those of removed and banned logins go first. They stay until then, because a ban may be a mistake.
//! The others follow in the order of `broker/session/absent.rs`.
//!
//! CONNECT and SUBSCRIBE make room themselves. A message cannot, because it holds the lock of a
//! queue, so [`evict_on_shortage`] does it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::warn;
use weida_engine::access::account::{Account, Claim, Priority, Resource};
use weida_engine::access::auth::ClientInfo;
use weida_engine::{Principal, Reason, Untrusted};

use super::context::ServerContext;
use super::reauthorize::find_listener;
use super::store_demand::{self, StoreDemand};
use crate::broker::session::{INDEX_ENTRY_BYTES, Session, Shortage, max_index_bytes};

/// How often the store is checked, which spools can fill too.
const STORE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after some sessions were evicted, in which the store frees their rows.
const EVICTION_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a search without a result.
const SEARCH_PAUSE: Duration = Duration::from_millis(500);
/// Ending a session with fewer bytes in the store does not help the store.
const MIN_STORED_BYTES: usize = 1 << 10;
/// The most sessions that one claim evicts for memory, which may show as free only when it is
/// measured again.
const MAX_MEMORY_EVICTIONS: usize = 16;
/// Each round evicts this fraction of the candidates, so that few more go than is necessary.
const ROUNDS: usize = 16;

const REVOKED_REMEDY: &str = "Delete the rest with `weida-gateway sessions purge PRINCIPAL`. If the \
                              ban was a mistake, remove it.";

impl ServerContext {
    /// Returns whether `session` is of this listener's group, and its login is removed or banned.
    fn is_revoked(&self, session: &Session) -> bool {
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
        let is_useful = match resource {
            Resource::Memory => self.can_relieve(Shortage::Memory),
            // The store has the room only after the next commit.
            Resource::Store => evicted == 0 && self.can_relieve(Shortage::Store),
            _ => true,
        };
        is_useful && self.evict_absent(resource, helps)
    }

    /// Makes a new anonymous session replace those that were never resumed, while their login is
    /// nearly out of memory for queues. Clients with random IDs would otherwise take all of it, since
    /// a connection is refused later than a message. The caller must hold an atomic batch.
    pub(super) fn replace_never_resumed(&self, anonymous: &Account) {
        for _ in 0..MAX_MEMORY_EVICTIONS {
            let room = anonymous.memory_room_without_buffers(Priority::Normal);
            let is_short = room < anonymous.held(Resource::Memory) / 4;
            if !is_short || !self.can_relieve(Shortage::Memory) {
                return;
            }
            let Some(session) = self.sessions.evict_never_resumed() else {
                return;
            };
            self.count_absent(&session, Resource::Memory);
        }
    }

    /// Returns whether the absent sessions hold enough to make a difference.
    fn can_relieve(&self, shortage: Shortage) -> bool {
        let held = |session: &Session| session.held_bytes(shortage);
        self.sessions.absent_hold(self.relief_bytes(shortage), held)
    }

    /// Returns the least that is worth freeing. Sessions that hold less are not the cause of the
    /// shortage, and their end would not relieve it.
    fn relief_bytes(&self, shortage: Shortage) -> usize {
        match shortage {
            Shortage::Store => {
                let space = self.sessions.journal().space();
                let bytes = space.map_or(u64::MAX, store_demand::relief_bytes);
                usize::try_from(bytes).unwrap_or(usize::MAX)
            }
            // All accounts report the same figure.
            Shortage::Memory => {
                self.shared
                    .accounts
                    .get(&Principal::anonymous())
                    .free_memory()
                    / 8
            }
            Shortage::Index => max_index_bytes(self.limits.max_held_bytes.get()) / 16,
        }
    }

    fn count_revoked(&self, session: &Session) {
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
        let limit = match need {
            Resource::Sessions => "max_sessions",
            Resource::Store => "store.max_bytes",
            Resource::Subscriptions => "limits.max_filters_total",
            _ => "limits.memory_high",
        };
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
        *self.metrics.last_eviction.lock() = reason;
        self.metrics.sessions_evicted.add(1);
    }
}

/// Returns whether ending `session` frees some of `resource`.
fn holds(session: &Session, resource: Resource) -> bool {
    match resource {
        Resource::Memory | Resource::Sessions => true,
        Resource::Store => session.stored_bytes() > MIN_STORED_BYTES,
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

/// Evicts sessions while others are short of room for messages. Never returns while there is a
/// listener.
pub(crate) async fn evict_on_shortage(contexts: impl Fn() -> Vec<Arc<ServerContext>>) {
    let Some(first) = contexts().into_iter().next() else {
        return;
    };
    let accounts = Arc::clone(first.cx.security().accounts());
    let mut demand = StoreDemand::default();
    if let Some(space) = first.sessions.journal().space() {
        demand.update(space);
    }
    drop(first);
    loop {
        let shortages = timeout(STORE_INTERVAL, accounts.next_shortages()).await;
        let has_evicted = evict_some(&contexts(), shortages.unwrap_or_default(), &mut demand);
        sleep(if has_evicted {
            EVICTION_PAUSE
        } else {
            SEARCH_PAUSE
        })
        .await;
    }
}

/// Returns the listener at which `session` was last connected, or another of its group.
fn server_of<'a>(
    servers: &'a [Arc<ServerContext>],
    session: &Session,
) -> Option<&'a ServerContext> {
    let login = session.login()?;
    let listener = &login.session_ref.listener;
    let server: &ServerContext = find_listener(servers, &session.key().listener, listener)?;
    Some(server)
}

fn is_revoked(servers: &[Arc<ServerContext>], session: &Session) -> bool {
    server_of(servers, session).is_some_and(|server| server.is_revoked(session))
}

/// Frees some of what is short. Returns whether there was anything to free.
fn evict_some(
    servers: &[Arc<ServerContext>],
    shortages: BTreeSet<(Principal, Resource)>,
    demand: &mut StoreDemand,
) -> bool {
    let Some(first) = servers.first() else {
        return false;
    };
    let space = first.sessions.journal().space();
    let is_store_full = space.is_some_and(store_demand::is_nearly_full);
    let is_store_needed = space.is_some_and(|space| demand.update(space));
    if shortages.is_empty() && !is_store_full {
        return false;
    }
    let now = Instant::now();
    let mut expired = Expired::default();
    let mut needy = BTreeMap::<Shortage, HashSet<u64>>::new();
    for session in first.sessions.all() {
        let mut outbound = session.outbound();
        // Expired messages stay in the queue of an absent client until they are in the way.
        let (copies, bytes) = outbound.backlog();
        if !outbound.is_responsive() && outbound.drop_expired(now) {
            let (copies_left, bytes_left) = outbound.backlog();
            expired.copies += copies.saturating_sub(copies_left);
            expired.bytes += bytes.saturating_sub(bytes_left);
        }
        let shortage = outbound.take_shortage();
        drop(outbound);
        if let Some(shortage) = shortage
            && !is_revoked(servers, &session)
        {
            needy.entry(shortage).or_default().insert(session.number());
        }
    }
    // A trickle of expiring messages must not protect the sessions that cause the shortage.
    let is_relieved = |shortage| expired.freed(shortage) > first.relief_bytes(shortage);
    if is_relieved(Shortage::Store) || evict_revoked_for(servers, first, shortages, is_store_full) {
        return true;
    }
    if is_store_needed {
        // Spools and queues need the room too, so every absent session may have to give way.
        needy.entry(Shortage::Store).or_default().clear();
    }
    needy.into_iter().any(|(shortage, sessions)| {
        is_relieved(shortage) || evict_absent_for(servers, first, shortage, &sessions)
    })
}

/// The queued copies that expired in one round, and their size.
#[derive(Default)]
struct Expired {
    copies: usize,
    bytes: usize,
}

impl Expired {
    /// Returns the approximate bytes that they have freed for a `shortage`.
    const fn freed(&self, shortage: Shortage) -> usize {
        match shortage {
            Shortage::Store => self.bytes,
            Shortage::Memory | Shortage::Index => self.copies * INDEX_ENTRY_BYTES,
        }
    }
}

/// Evicts the largest of the revoked sessions that hold what is short. Returns whether there were any.
fn evict_revoked_for(
    servers: &[Arc<ServerContext>],
    first: &ServerContext,
    shortages: BTreeSet<(Principal, Resource)>,
    is_store_full: bool,
) -> bool {
    let mut sessions = first
        .sessions
        .find_offline(|session| is_revoked(servers, session));
    // The queues of a revoked login keep growing. Its own shortage is no reason to end them.
    let revoked: HashSet<_> = sessions
        .iter()
        .map(|session| session.key().principal.clone())
        .collect();
    let shortages = shortages
        .into_iter()
        .filter(|(login, _)| !revoked.contains(login));
    let mut short: BTreeSet<_> = shortages.map(|(_, resource)| resource).collect();
    if is_store_full {
        short.insert(Resource::Store);
    }
    sessions.retain(|session| short.iter().any(|resource| holds(session, *resource)));
    sessions.sort_by_cached_key(|session| Reverse(session.outbound().backlog().1));
    sessions.truncate(sessions.len().div_ceil(ROUNDS));
    for session in &sessions {
        if let Some(server) = server_of(servers, session)
            && server.sessions.evict(session)
        {
            server.count_revoked(session);
        }
    }
    !sessions.is_empty()
}

/// Evicts the next absent sessions for those with the numbers `needy`, or for the store's other users
/// if that is empty. Returns whether there were any.
fn evict_absent_for(
    servers: &[Arc<ServerContext>],
    first: &ServerContext,
    shortage: Shortage,
    needy: &HashSet<u64>,
) -> bool {
    let mut sessions = first.sessions.absent_in_order();
    // A session gives way neither to its own queue, nor to one that would have to go before it.
    let is_needy = |session: &Arc<Session>| needy.contains(&session.number());
    if sessions.iter().filter(|session| is_needy(session)).count() == needy.len()
        && let Some(last) = sessions.iter().rposition(is_needy)
    {
        sessions.truncate(last);
    }
    let (need, min_bytes) = match shortage {
        Shortage::Store => (Resource::Store, MIN_STORED_BYTES),
        Shortage::Memory | Shortage::Index => (Resource::Memory, 0),
    };
    sessions.retain(|session| session.held_bytes(shortage) > min_bytes);
    let relief = first.relief_bytes(shortage);
    let mut freed = 0;
    let Some(last) = sessions.iter().position(|session| {
        freed += session.held_bytes(shortage);
        freed >= relief
    }) else {
        return false;
    };
    // Sessions that share their payloads free them only together.
    sessions.truncate(sessions.len().div_ceil(ROUNDS).max(last + 1));
    for session in &sessions {
        if first.sessions.evict(session) {
            let server = server_of(servers, session).unwrap_or(first);
            server.count_absent(session, need);
        }
    }
    true
}
