//! Frees memory and disk for the queues, logins and routes that will soon be refused.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weida_engine::Principal;
use weida_engine::access::account::{ESSENTIAL_BYTES, Resource};
use weida_engine::store::ClaimReceiver;
use weida_engine::store::shares::{self, Absentee, Claim, Eviction, Need, Party};

use super::context::ServerContext;
use super::eviction::holds;
use super::reauthorize::find_listener;
use super::shared_payloads::SharedPayloads;
use crate::broker::session::{AbsentSession, CommitWaiter, Session, Shortage};

/// The pause after an eviction.
const EVICTION_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a search without a result.
const SEARCH_PAUSE: Duration = Duration::from_millis(500);
/// The longest wait for the store to delete the evicted rows.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Each round evicts this fraction of the revoked sessions, so that few more go than is necessary.
const ROUNDS: usize = 16;
/// The most parties that one round tries to serve, because each try takes a look at all sessions.
const MAX_TRIES: usize = 16;

type Servers = [Arc<ServerContext>];
type LoginShortages = BTreeSet<(Principal, Resource)>;

/// What a party is short of.
#[derive(PartialEq)]
struct Request {
    shortage: Shortage,
    need: Need,
}

/// Evicts sessions and their messages while others are short of room. Never returns while there is a
/// listener.
pub(crate) async fn evict_on_shortage(contexts: impl Fn() -> Vec<Arc<ServerContext>>) {
    let Some(first) = contexts().into_iter().next() else {
        return;
    };
    let accounts = Arc::clone(first.cx.security().accounts());
    let journal = Arc::clone(first.sessions.journal());
    drop(first);
    let mut receiver = journal.claims().map(|claims| claims.subscribe());
    loop {
        let mut logins = LoginShortages::new();
        let mut claims = Vec::new();
        tokio::select! {
            shortages = accounts.next_shortages() => logins = shortages,
            claim = next_claim(&mut receiver) => claims.push(claim),
        }
        // The other branch may be ready too.
        let waiting = timeout(Duration::ZERO, accounts.next_shortages()).await;
        logins.extend(waiting.unwrap_or_default());
        claims.extend(receiver.iter_mut().flat_map(ClaimReceiver::take_all));
        claims.retain(is_of_route);
        if !evict_some(&contexts(), logins, claims) {
            sleep(SEARCH_PAUSE).await;
            continue;
        }
        // The next round must see what this one has freed.
        let token = journal.flush();
        let mut waiter = CommitWaiter::new(&journal);
        let _: Result<(), _> = timeout(FLUSH_TIMEOUT, poll_fn(|cx| waiter.poll(token, cx))).await;
        sleep(EVICTION_PAUSE).await;
    }
}

/// The other claims are those that this task has passed on.
const fn is_of_route(claim: &Claim) -> bool {
    matches!(
        claim.party,
        Party::Backlog { .. } | Party::Unacknowledged { .. }
    )
}

/// Waits for the claim of a route. This is cancel safe.
async fn next_claim(receiver: &mut Option<ClaimReceiver>) -> Claim {
    while let Some(receiver) = receiver
        && let Some(claim) = receiver.next().await
    {
        if is_of_route(&claim) {
            return claim;
        }
    }
    pending().await
}

/// Returns the listener at which `session` was last connected, or another of its group.
fn server_of<'a>(servers: &'a Servers, session: &Session) -> Option<&'a ServerContext> {
    let login = session.login()?;
    let listener = &login.session_ref.listener;
    let server: &ServerContext = find_listener(servers, &session.key().listener, listener)?;
    Some(server)
}

fn is_revoked(servers: &Servers, session: &Session) -> bool {
    server_of(servers, session).is_some_and(|server| server.is_revoked(session))
}

/// Frees some of what is short. Returns whether there was anything to free.
fn evict_some(servers: &Servers, logins: LoginShortages, mut claims: Vec<Claim>) -> bool {
    let Some(first) = servers.first() else {
        return false;
    };
    let absent = first.sessions.absent();
    let logins_in_store = logins.iter().filter(|(_, short)| *short == Resource::Store);
    claims.extend(logins_in_store.map(|(login, _)| claim_of_login(first, login, &absent)));
    let mut requests = Vec::new();
    let expired = visit_queues(servers, first, &absent, &mut claims, &mut requests);

    let journal = first.sessions.journal();
    let channel = journal.claims();
    if let Some(space) = journal.space()
        && channel
            .as_ref()
            .is_none_or(|channel| channel.observe(space))
    {
        let needs = claims.iter().filter_map(|claim| space.need(*claim));
        requests.extend(needs.map(|need| Request {
            shortage: Shortage::Store,
            need,
        }));
        // The subscriptions of queues give way too.
        let of_sessions = claims.iter().filter(|claim| !is_of_route(claim));
        let in_need = of_sessions.filter(|claim| space.need(**claim).is_some());
        if let Some((channel, claim)) = channel.zip(in_need.min_by_key(|claim| claim.absent_for)) {
            channel.send(*claim);
        }
    }
    // Expired messages go first, but a trickle of them must not protect the other absent sessions.
    let is_relieved =
        |request: &Request| request.shortage.size_of(expired.0, expired.1) >= request.need.missing;
    let is_any_relieved = requests.iter().any(is_relieved);
    requests.retain(|request| !is_relieved(request));
    // Those that were present last, and hold least, can take most from the others.
    requests.sort_by_key(|request| (request.need.absent_for, request.need.held));
    requests.dedup();
    evict_revoked_for(servers, first, logins)
        || evict_for(servers, first, &absent, &requests)
        || is_any_relieved
}

/// Returns the claim of a login for anything but the queues of its absent clients.
fn claim_of_login(first: &ServerContext, login: &Principal, absent: &[AbsentSession]) -> Claim {
    let held = first.shared.accounts.get(login).held(Resource::Store) as u64;
    let sessions = absent.iter().map(|absent| &absent.session);
    let own = sessions.filter(|session| session.key().principal == *login);
    let in_queues: u64 = own
        .map(|session| session.outbound().held(Shortage::Store))
        .sum();
    Claim::of_present(Party::Session {
        held: held.saturating_sub(in_queues).max(ESSENTIAL_BYTES as u64),
        login: held,
        is_essential: false,
    })
}

/// Collects the queues' `claims` on the store and `requests` for memory. Drops the expired messages
/// of absent clients, which stay until they are in the way, and returns their number and size.
fn visit_queues(
    servers: &Servers,
    first: &ServerContext,
    absent: &[AbsentSession],
    claims: &mut Vec<Claim>,
    requests: &mut Vec<Request>,
) -> (usize, usize) {
    let absences = absent
        .iter()
        .map(|absent| (absent.session.number(), absent.duration));
    let absences: HashMap<_, _> = absences.collect();
    let now = Instant::now();
    let mut expired_copies = 0;
    let mut expired_bytes = 0;
    for session in first.sessions.all() {
        let mut outbound = session.outbound();
        let (copies, bytes) = outbound.backlog();
        if !outbound.is_responsive() && outbound.drop_expired(now) {
            let (copies_left, bytes_left) = outbound.backlog();
            expired_copies += copies.saturating_sub(copies_left);
            expired_bytes += bytes.saturating_sub(bytes_left);
        }
        let Some((shortage, bytes)) = outbound.take_shortage() else {
            continue;
        };
        let party = outbound.party(bytes);
        let memory_need = outbound.memory_need(bytes);
        drop(outbound);
        // The queues of a revoked login keep growing, and must not take anything from others.
        if is_revoked(servers, &session) {
            continue;
        }
        let number = session.number();
        let absent_for = absences.get(&number).copied().unwrap_or_default();
        match shortage {
            Shortage::Store => claims.push(Claim { party, absent_for }),
            Shortage::Memory => requests.extend(memory_need.map(|need| Request {
                shortage,
                need: Need { absent_for, ..need },
            })),
        }
    }
    (expired_copies, expired_bytes)
}

/// Serves the first of `requests` to which absent sessions give way. Returns whether there was one.
fn evict_for(
    servers: &Servers,
    first: &ServerContext,
    absent: &[AbsentSession],
    requests: &[Request],
) -> bool {
    let server = |session: &Session| server_of(servers, session).unwrap_or(first);
    for shortage in [Shortage::Store, Shortage::Memory] {
        let requests = requests
            .iter()
            .filter(|request| request.shortage == shortage);
        let mut requests = requests.take(MAX_TRIES).peekable();
        if requests.peek().is_none() {
            continue;
        }
        let describe = |absent: &AbsentSession| server(&absent.session).describe(absent, shortage);
        let all = Vec::from_iter(absent.iter().map(describe));
        let mut payloads = None;
        for request in requests {
            let mut evictions = shares::evictions(request.need, &all);
            // The search reads all queues, so it waits until there is something to decide.
            if shortage == Shortage::Store && !evictions.is_empty() {
                let find = || SharedPayloads::find(&first.sessions.all(), absent, &all);
                let payloads = payloads.get_or_insert_with(find);
                evictions = evictions_from_store(first, request.need, all.clone(), payloads);
            }
            let mut has_evicted = false;
            for (index, eviction) in evictions {
                let session = &absent[index].session;
                let _batch = first.sessions.journal().atomic_batch();
                has_evicted |= server(session).evict(session, eviction, shortage);
            }
            if has_evicted {
                return true;
            }
        }
    }
    false
}

/// Like [`shares::evictions`], with the payloads that sessions share and the subscriptions of queues.
fn evictions_from_store(
    first: &ServerContext,
    need: Need,
    mut absentees: Vec<Absentee>,
    payloads: &SharedPayloads,
) -> Vec<(usize, Eviction)> {
    payloads.set_gains(&mut absentees, need);
    let mut evictions = shares::evictions(need, &absentees);
    let claims = first.sessions.journal().claims();
    if claims.is_some_and(|claims| claims.has_abandoned_subscriptions()) {
        evictions.retain(|(_, eviction)| *eviction == Eviction::Delete);
    }
    evictions
}

/// Evicts the largest of the revoked sessions that hold what logins are short of. Returns whether
/// there were any.
fn evict_revoked_for(servers: &Servers, first: &ServerContext, logins: LoginShortages) -> bool {
    if logins.is_empty() {
        return false;
    }
    let mut sessions = first
        .sessions
        .find_offline(|session| is_revoked(servers, session));
    // The shortage of a revoked login itself is no reason to end its sessions.
    let revoked: HashSet<_> = sessions
        .iter()
        .map(|session| session.key().principal.clone())
        .collect();
    let others = logins
        .into_iter()
        .filter(|(login, _)| !revoked.contains(login));
    let short: BTreeSet<_> = others.map(|(_, resource)| resource).collect();
    sessions.retain(|session| short.iter().any(|resource| holds(session, *resource)));
    sessions.sort_by_cached_key(|session| Reverse(session.outbound().backlog().1));
    sessions.truncate(sessions.len().div_ceil(ROUNDS));
    for session in &sessions {
        let _batch = first.sessions.journal().atomic_batch();
        if let Some(server) = server_of(servers, session)
            && server.sessions.evict(session)
        {
            server.count_revoked(session);
        }
    }
    !sessions.is_empty()
}
