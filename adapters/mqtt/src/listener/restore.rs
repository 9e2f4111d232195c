//! Restores stored sessions and retained messages at startup, before connections are accepted.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use weida_engine::Principal;
use weida_engine::access::account::{Priority, room};
use weida_engine::access::auth::Identity;
use weida_engine::store::StoreClock;

use super::context::ServerContext;
use super::reauthorize::find_listener;
use crate::broker::acl::SubscribeAccess;
use crate::broker::auth::ClientLogin;
use crate::broker::router::StoredQueues;
use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::broker::session::{
    ConnectionHandle, Cost, DisconnectPolicy, NEVER_EXPIRES, PendingWill, Session, SharedQueue,
    Subscription, message, return_to_groups,
};
use crate::broker::store::rows::{FilterRow, PublisherRow, WillRow};
use crate::broker::store::{LoadedState, StoredRetained, StoredSession, group_hash, identity};
use crate::codec::{Publish, SubscriptionId, TopicFilter};

/// Minimum delay of wills after a start, which gives the clients time to reconnect.
const WILL_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Restores the sessions, shared subscriptions and retained messages in `loaded`.
pub(crate) fn restore(servers: &[Arc<ServerContext>], loaded: LoadedState, clock: &StoreClock) {
    let LoadedState {
        sessions,
        brokers: _,
        ownerless,
        shared_queues,
        mut retained,
        undecodable,
    } = loaded;
    if let Some(server) = servers.first() {
        if !ownerless.is_empty() {
            warn!(
                code = "MQT010",
                sessions = ownerless.len(),
                messages = ownerless
                    .values()
                    .map(|queue| queue.copies.len() + queue.paged_out.len())
                    .sum::<usize>(),
                "keeping the messages of unknown sessions until their clients connect"
            );
        }
        *server.ownerless.lock() = ownerless;
    }
    let mut shared_queues = StoredQueues::new(shared_queues, undecodable.last_shared_seq);
    let mut unmatched = 0;
    let mut revoked = RevokedCounts::default();
    let mut memory = FilterMemory::default();
    let mut shared: Vec<Vec<SharedMember>> = servers.iter().map(|_| Vec::new()).collect();
    for session in sessions {
        let can_restore = |server: &ServerContext| {
            *server.group == *session.row.group && server.persists_sessions()
        };
        let listener = session.row.listener.as_deref();
        let candidates = (0..servers.len()).filter(|index| can_restore(&servers[*index]));
        if let Some(index) = candidates.min_by_key(|index| Some(&*servers[*index].name) != listener)
        {
            let row = &session.row;
            match identity(&row.principal, &row.also, row.user.as_deref(), &row.claims) {
                Some(identity) => shared[index].extend(servers[index].restore(
                    session,
                    identity,
                    clock,
                    &mut revoked,
                    &mut memory,
                )),
                None => session.delete(&**servers[index].sessions.journal()),
            }
        } else if let Some(server) = servers.first()
            && is_expired(&session, clock)
        {
            session.delete(&**server.sessions.journal());
        } else {
            unmatched += 1;
        }
    }
    if unmatched > 0 {
        warn!(
            sessions = unmatched,
            "no persistent listener matches some stored sessions, keeping them for one that has their `mqtt.group`"
        );
    }
    for (server, members) in servers.iter().zip(shared) {
        server.router.restore_shared_queues(&mut shared_queues);
        let groups = server.router.stored_shares();
        for (session, shares) in members {
            let unsent = session.outbound().link_shared(|copy| {
                let group = groups.get(shares.get(&copy.seq)?)?;
                Some(Arc::clone(group) as Arc<dyn SharedQueue>)
            });
            return_to_groups(unsent);
        }
        let retained = retained.remove(&group_hash(&server.group));
        server.restore_retained(servers, retained.into_iter().flatten());
    }
    if revoked != RevokedCounts::default() {
        let RevokedCounts {
            subscriptions,
            messages,
        } = revoked;
        info!(
            subscriptions,
            messages, "removed stored subscriptions and messages that the ACL no longer allows"
        );
    }
    if memory.unloaded > 0 {
        warn!(
            subscriptions = memory.unloaded,
            "stored subscriptions do not fit into memory and receive nothing; \
             raise `limits.memory_high` and restart"
        );
    } else if let Some(server) = servers.first()
        && undecodable.sessions.is_empty()
    {
        // The remaining queues have no member.
        shared_queues.delete(&**server.sessions.journal());
    }
}

/// A session, with the shared subscription of each of its messages by sequence number.
type SharedMember = (Arc<Session>, HashMap<u64, StoredKey>);

/// Counts of stored items that the ACL no longer allows.
#[derive(Debug, Default, PartialEq, Eq)]
struct RevokedCounts {
    subscriptions: usize,
    messages: usize,
}

/// Bounds the restored subscriptions, so that the gateway also starts with far less memory than it had
/// when they were stored.
#[derive(Debug, Default)]
struct FilterMemory {
    by_login: HashMap<Principal, usize>,
    /// The number of subscriptions that stay in the store.
    unloaded: usize,
}

impl FilterMemory {
    /// Returns whether the filters of one session fit. Nothing else counts, so they always do unless
    /// the limit was lowered.
    fn admit(&mut self, server: &ServerContext, session: &Session, filters: &[FilterRow]) -> bool {
        let login = session.account().login().clone();
        let own = self.by_login.entry(login).or_default();
        let mut sorted = Vec::from_iter(filters.iter().map(|row| row.filter.as_bytes()));
        sorted.sort_unstable();
        let mut previous = None;
        let costs = sorted
            .into_iter()
            .map(|filter| Cost::of_filter(filter, previous.replace(filter)).memory);
        let bytes: usize = costs.sum();
        if bytes
            > room(
                *own,
                *own,
                server.limits.session_memory,
                Priority::Essential,
            )
        {
            self.unloaded += filters.len();
            return false;
        }
        *own += bytes;
        true
    }
}

/// Returns whether a stored session has expired.
fn is_expired(session: &StoredSession, clock: &StoreClock) -> bool {
    let expiry = u64::from(session.row.expiry_secs) * 1000;
    session.row.expiry_secs != NEVER_EXPIRES
        && clock.instant(session.left_at.saturating_add(expiry)) <= Instant::now()
}

impl ServerContext {
    /// Restores the queue of a client whose session row was lost, if it has one.
    pub(super) fn claim_ownerless_queue(self: &Arc<Self>, login: &ClientLogin) {
        // The lock makes a second connection of the client wait for the restored session.
        let mut ownerless = self.ownerless.lock();
        if ownerless.is_empty() || !self.persists_sessions() {
            return;
        }
        let key = self.session_key(login);
        if self.sessions.contains(&self.table_key(&key)) {
            return;
        }
        let Some(mut stored) = ownerless.remove(&StoredKey::of(&key)) else {
            return;
        };
        stored.row.client_id = key.client_id.to_string().into();
        let clock = &self.cx.process.clock;
        stored.left_at = clock.millis(Instant::now());
        let revoked = &mut RevokedCounts::default();
        let memory = &mut FilterMemory::default();
        self.restore(stored, login.identity.clone(), clock, revoked, memory);
    }

    /// Restores one session, without the subscriptions and messages that the ACL no longer allows.
    fn restore(
        self: &Arc<Self>,
        mut stored: StoredSession,
        identity: Identity,
        clock: &StoreClock,
        revoked: &mut RevokedCounts,
        memory: &mut FilterMemory,
    ) -> Option<SharedMember> {
        let journal = self.sessions.journal();
        let row = &stored.row;
        let expiry_secs = self.session_expiry(row.expiry_secs, identity.principal());
        // A session that ended with its connection is restored only for its will and its event.
        if expiry_secs == 0 && row.expiry_secs > 0 {
            // The configuration no longer allows this session to persist.
            stored.delete(&**journal);
            return None;
        }
        let login = self.client_login(identity, (*row.client_id).into(), None);
        let key = self.session_key(&login);
        let mut session = self.sessions.new_session(
            &self.table_key(&key),
            &self.session_settings(&login.identity),
            Some(QueueId::Session(stored.key)),
        );
        // After a crash, the row has the flag even if the client has subscribed again.
        session.has_lost_subscriptions =
            (row.has_lost_subscriptions && stored.filters.is_empty()).into();
        session.created_at = row.created_at.unwrap_or(stored.left_at);
        session.was_resumed = (row.was_resumed || row.created_at.is_none()).into();
        // If no ACL rule admits the client, the session gets no permissions and receives nothing.
        let access = self.permissions_of(&login).unwrap_or_default();
        let info = self.connection_info(login, access, None);
        // Paged-out messages are checked when they are loaded.
        stored.copies.retain(|(copy, received)| {
            // After PUBREC the client has the message, so only the exchange is completed.
            let is_allowed = *received || info.access.may_deliver(copy.message.topic());
            if !is_allowed {
                copy.delete_from(&**journal, false);
                revoked.messages += 1;
            }
            is_allowed
        });
        let window = self.protocol_limits.max_inflight_out.into();
        session
            .outbound()
            .restore(stored.paged_out, stored.copies, row.sent, window);
        if !stored.received.is_empty() {
            session.inbound_qos2().restore(&stored.received);
        }
        let owner = ConnectionHandle::new(Arc::new(session), &info);
        if row.left_at.is_none() && self.sessions.stores_all_wills {
            self.sessions.interrupted.lock().push(Arc::clone(&owner));
        }
        revoked.subscriptions += self.restore_filters(&owner, stored.filters, memory);
        let policy = DisconnectPolicy {
            expiry_secs,
            ..DisconnectPolicy::default()
        };
        let ends_at = policy
            .expiry()
            .map(|expiry| stored.left_at.saturating_add(millis(expiry)));
        let will = stored.will.and_then(|will| {
            let delay = Duration::from_secs(will.delay_secs.min(expiry_secs).into());
            // A client that was connected at the crash counts as disconnected now.
            let due = match row.left_at {
                Some(left_at) => clock.instant(left_at.saturating_add(millis(delay))),
                None => Instant::now() + delay,
            };
            let will = will_from_row(will)?;
            owner.session().charge_will_bytes(message::cost(&will));
            let will = PendingWill::new(Arc::clone(&owner), will);
            let earliest = Instant::now() + WILL_GRACE_PERIOD;
            Some((due.max(earliest), will))
        });
        let session = Arc::clone(owner.session());
        self.sessions.restore(
            Arc::clone(&session),
            &self.shared.slots,
            stored.left_at,
            ends_at,
            will,
        );
        Some((session, stored.shares))
    }

    /// Restores the retained messages of this listener's group.
    fn restore_retained(
        &self,
        servers: &[Arc<Self>],
        messages: impl Iterator<Item = StoredRetained>,
    ) {
        let login = |row: Box<PublisherRow<'_>>| -> Option<ClientLogin> {
            let identity = identity(&row.principal, &row.also, row.user.as_deref(), &row.claims)?;
            let server = find_listener(servers, &self.group, &row.listener)?;
            Some(server.client_login(identity, (*row.client_id).into(), None))
        };
        let mut not_restored: usize = 0;
        for (message, publisher) in messages {
            let is_restored = match publisher.map(login) {
                // The publisher cannot be authorized.
                Some(None) => continue,
                publisher => self
                    .router
                    .retained()
                    .restore(&message, publisher.flatten()),
            };
            if !is_restored {
                not_restored += 1;
            }
        }
        if not_restored > 0 {
            warn!(
                messages = not_restored,
                "retained message limit reached, some stored messages were not restored"
            );
        }
    }

    fn restore_filters(
        &self,
        owner: &ConnectionHandle,
        filters: Vec<FilterRow>,
        memory: &mut FilterMemory,
    ) -> usize {
        let session: &Arc<Session> = owner.session();
        if !memory.admit(self, session, &filters) {
            let filters = filters
                .iter()
                .map(|row| row.filter.as_bytes().into())
                .collect();
            session
                .subscriptions()
                .set_unloaded(filters, session.account());
            session
                .has_lost_subscriptions
                .store(true, Ordering::Relaxed);
            return 0;
        }
        let mut revoked = 0;
        for row in filters {
            let (Ok(filter), Some(options)) = (TopicFilter::parse(&row.filter), row.options())
            else {
                continue;
            };
            let verdict = owner.access().authorize_subscribe(&filter);
            if verdict == SubscribeAccess::Denied {
                session.persister().delete_subscription(filter.as_bytes());
                revoked += 1;
                continue;
            }
            let subscription = Subscription {
                session: Arc::clone(session),
                options,
                id: row.id.and_then(SubscriptionId::new),
                filtered: verdict == SubscribeAccess::Filtered,
            };
            // Existing subscriptions are kept even if the limit has been lowered.
            if self
                .router
                .subscribe(&filter, subscription, usize::MAX)
                .is_ok()
            {
                session.subscriptions().insert(&filter);
                session.charge_filter(filter.as_bytes());
            }
        }
        revoked
    }
}

fn will_from_row(row: WillRow<'_>) -> Option<Publish> {
    let (mut will, _) = row.message.into_publish()?;
    will.properties.message.message_expiry_secs = row.lifetime_secs;
    Some(will)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
