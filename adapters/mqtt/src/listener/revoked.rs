//! Makes the stored sessions of removed and banned logins give way at a limit.
//!
//! They stay until then, because a ban may be a mistake. CONNECT and SUBSCRIBE make room themselves.
//! A message cannot, because it holds the lock of a queue, so [`evict_on_shortage`] does it.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::warn;
use weida_engine::access::account::{Account, Claim, Resource};
use weida_engine::access::auth::ClientInfo;
use weida_engine::{Principal, Untrusted};

use super::context::ServerContext;
use super::reauthorize::find_listener;
use crate::broker::session::Session;

/// How often the store is checked, which spools can fill too.
const STORE_INTERVAL: Duration = Duration::from_secs(5);
/// The free part of the store below which spools are about to stop.
const MIN_FREE_PERCENT: u64 = 9;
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
            .inspect(|session| self.count_eviction(session))
            .is_some()
    }

    /// Evicts revoked sessions until `check` succeeds. Otherwise records the refusal for `account`,
    /// and returns false. The caller must hold an atomic batch.
    pub(super) fn make_room(
        &self,
        account: &Account,
        claim: Claim,
        check: impl Fn() -> Result<(), Resource>,
    ) -> bool {
        let mut evicted = 0;
        while let Err(resource) = check() {
            let may_evict = resource != Resource::Memory || evicted < MAX_MEMORY_EVICTIONS;
            evicted += 1;
            if !may_evict || !self.evict_revoked(|session| holds(session, resource)) {
                // Another listener group may have such sessions.
                account.report_shortage(resource);
                if resource == Resource::Memory {
                    account.record_memory_refusal(claim);
                } else {
                    account.record_refusal(resource);
                }
                return false;
            }
        }
        true
    }

    fn count_eviction(&self, session: &Session) {
        let key = session.key();
        self.metrics.sessions_evicted.add(1);
        *self.metrics.last_evicted.lock() = Some(key.principal.clone());
        warn!(
            listener = %self.name,
            principal = %key.principal,
            claimed_id = ?Untrusted(&key.client_id),
            "deleted the session of a removed or banned login at a limit"
        );
    }

    fn is_store_nearly_full(&self) -> bool {
        self.sessions.journal().space().is_some_and(|space| {
            let below_limit = space.max_bytes.saturating_sub(space.bytes);
            let free = below_limit.min(space.available_disk_bytes);
            free < (space.bytes + free) / 100 * MIN_FREE_PERCENT
        })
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

/// Evicts revoked sessions while other logins are short of room for messages. Never returns while
/// there is a listener.
pub(crate) async fn evict_on_shortage(contexts: impl Fn() -> Vec<Arc<ServerContext>>) {
    let Some(first) = contexts().into_iter().next() else {
        return;
    };
    let accounts = Arc::clone(first.cx.security().accounts());
    drop(first);
    loop {
        let shortages = timeout(STORE_INTERVAL, accounts.next_shortages()).await;
        let has_evicted = evict_some(&contexts(), shortages.unwrap_or_default());
        sleep(if has_evicted {
            EVICTION_PAUSE
        } else {
            SEARCH_PAUSE
        })
        .await;
    }
}

/// Evicts the largest of the revoked sessions that hold what is short. Returns whether there were any.
fn evict_some(servers: &[Arc<ServerContext>], shortages: BTreeSet<(Principal, Resource)>) -> bool {
    let Some(first) = servers.first() else {
        return false;
    };
    let is_store_full = first.is_store_nearly_full();
    if shortages.is_empty() && !is_store_full {
        return false;
    }
    let server_of = |session: &Session| {
        let login = session.login()?;
        find_listener(
            servers,
            &session.key().listener,
            &login.session_ref.listener,
        )
    };
    let is_revoked =
        |session: &Session| server_of(session).is_some_and(|server| server.is_revoked(session));
    let mut sessions = first.sessions.find_offline(is_revoked);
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
        if let Some(server) = server_of(session)
            && server.sessions.evict(session)
        {
            server.count_eviction(session);
        }
    }
    !sessions.is_empty()
}
