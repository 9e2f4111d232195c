//! The retained messages of one listener group. A *listener group* is the listeners with the same
//! `mqtt.group`.
//!
//! Every change goes through [`RetainedMessages::replace`] under one lock, so new subscribers and
//! the journal see the same order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use weida_engine::access::account::{Account, Accounts, Claim, Priority, Resource};

use crate::broker::auth::{ClientLogin, session_owner};
use crate::broker::quota::Quota;
use crate::broker::session::message::Message;
use crate::broker::session::replay::{Cursor, WalkStatus};
use crate::broker::session::{Journal, JournalToken, RetainedChange};
use crate::codec::{QoS, TopicFilter, TopicName};
use crate::metrics::ListenerMetrics;

/// Maximum number of messages that one [`RetainedMessages::walk`] returns.
const MAX_BATCH: usize = 100;
/// Maximum number of topics that one walk examines, which bounds the time under the lock.
const MAX_SCANNED: usize = 2000;
/// Number of topics in a row that do not match, after which a walk seeks. A seek costs about as much
/// as examining that many.
const MISSES_PER_SEEK: usize = 8;
/// Number of forwarded deletions that are remembered.
const MAX_DELETIONS: usize = 4096;

/// Retained messages of one listener group, by topic.
#[derive(Debug)]
pub(crate) struct RetainedMessages {
    index: Mutex<Index>,
    quota: Arc<RetainedQuota>,
    metrics: Arc<ListenerMetrics>,
    /// Name of the listener group in the journal.
    group: Arc<str>,
    journal: Arc<dyn Journal>,
}

#[derive(Debug, Default)]
struct Index {
    messages: BTreeMap<TopicName, RetainedEntry>,
    /// The topics in `messages` that subscribers do not receive.
    withheld: BTreeSet<TopicName>,
    /// Whether the store has messages that exceeded the quota on restore and are missing here.
    has_unloaded: bool,
    /// Messages with an expiry, earliest first.
    expiries: BTreeSet<(Instant, TopicName)>,
    /// Hashes of the topics whose deletion a route has forwarded, oldest first.
    deletions: VecDeque<u64>,
    hasher: RandomState,
}

#[derive(Debug, Clone)]
struct RetainedEntry {
    message: Arc<Message>,
    /// `None` unless a client published the message.
    publisher: Option<ClientLogin>,
    /// The account of the publisher.
    account: Option<Arc<Account>>,
}

impl RetainedEntry {
    /// Returns false if a step of the system clock has expired the message ahead of `expiries`.
    fn is_live(&self, now: Instant) -> bool {
        self.message.expires_at().is_none_or(|at| at > now)
    }

    /// Returns the size that counts against the quota. The claims of a token can be large.
    fn cost(&self) -> usize {
        let publishers = self.publisher.iter();
        let claims = publishers.flat_map(|publisher| publisher.identity.claims());
        let claims = claims.map(|(name, value)| name.len() + value.len());
        self.message.cost() + claims.sum::<usize>()
    }

    /// Changes the number of times that the publisher is charged for the message.
    fn recharge(&self, old: usize, new: usize) {
        if let Some(account) = &self.account {
            let cost = self.cost();
            account.resize(Resource::Retained, old, new);
            account.resize(Resource::RetainedBytes, old * cost, new * cost);
            account.resize(Resource::Store, old * cost, new * cost);
        }
    }
}

/// The retained message quota is exceeded (0x97).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RetainedQuotaExceeded;

impl RetainedMessages {
    /// Creates an empty set of retained messages.
    pub(crate) fn new(
        quota: Arc<RetainedQuota>,
        metrics: Arc<ListenerMetrics>,
        group: Arc<str>,
        journal: Arc<dyn Journal>,
    ) -> Self {
        Self {
            index: Mutex::default(),
            quota,
            metrics,
            group,
            journal,
        }
    }

    /// Withholds exactly those messages of clients for which `is_revoked` is true, and returns
    /// their number. `is_revoked` runs without the lock.
    ///
    /// A withheld message stays stored until its space is needed, so that a mistake in the
    /// configuration loses no data.
    pub(crate) fn withhold(
        &self,
        mut is_revoked: impl FnMut(&ClientLogin, &TopicName) -> bool,
    ) -> usize {
        let mut entries = Vec::from_iter(self.index.lock().messages.values().cloned());
        entries.retain(
            |RetainedEntry {
                 message, publisher, ..
             }| {
                let publisher = publisher.as_ref();
                publisher.is_some_and(|publisher| is_revoked(publisher, message.topic()))
            },
        );
        let mut index = self.index.lock();
        let messages = entries.iter().map(|entry| &entry.message);
        let unchanged = messages.filter(|message| {
            let current = index.messages.get(message.topic());
            current.is_some_and(|current| Arc::ptr_eq(&current.message, message))
        });
        index.withheld = unchanged.map(|message| message.topic().clone()).collect();
        index.withheld.len()
    }

    /// Inserts a message from the store. Returns `false` if it exceeds the quota.
    pub(crate) fn restore(&self, message: &Arc<Message>, publisher: Option<ClientLogin>) -> bool {
        let mut index = self.index.lock();
        let entry = RetainedEntry {
            message: Arc::clone(message),
            account: publisher.as_ref().map(|login| self.quota.account(login)),
            publisher,
        };
        let restored = self.replace(&mut index, message.topic(), Some(entry));
        index.has_unloaded |= restored.is_err();
        restored.is_ok()
    }

    /// Sets the retained message of a topic, or removes it if the payload is empty. The token
    /// commits when the change is persisted. [MQTT-3.3.1-5]
    ///
    /// # Errors
    ///
    /// On [`RetainedQuotaExceeded`], the message is not retained and must not be delivered.
    pub(crate) fn set(
        &self,
        message: &Arc<Message>,
        now: Instant,
    ) -> Result<JournalToken, RetainedQuotaExceeded> {
        self.set_with_publisher(message, None, now)
    }

    /// Like [`set`](Self::set), but stores the publisher so that the message can be authorized
    /// again after a reload or restart.
    pub(crate) fn set_with_publisher(
        &self,
        message: &Arc<Message>,
        publisher: Option<&ClientLogin>,
        now: Instant,
    ) -> Result<JournalToken, RetainedQuotaExceeded> {
        let is_acknowledged = message.publish().qos != QoS::AtMostOnce;
        self.store(message, publisher, is_acknowledged, now)
    }

    /// Like [`set`](Self::set), for a message whose sender gets no acknowledgement, whatever its QoS
    /// toward the subscribers. It is written as late as a value at QoS 0.
    pub(crate) fn set_unacknowledged(
        &self,
        message: &Arc<Message>,
        now: Instant,
    ) -> Result<JournalToken, RetainedQuotaExceeded> {
        self.store(message, None, false, now)
    }

    fn store(
        &self,
        message: &Arc<Message>,
        publisher: Option<&ClientLogin>,
        is_acknowledged: bool,
        now: Instant,
    ) -> Result<JournalToken, RetainedQuotaExceeded> {
        let mut index = self.index.lock();
        self.expire(&mut index, now);
        let entry = if message.publish().payload.is_empty() {
            None
        } else {
            Some(RetainedEntry {
                message: Arc::clone(message),
                publisher: publisher.cloned(),
                account: publisher.map(|login| self.quota.account(login)),
            })
        };
        let replaces = loop {
            let full = entry
                .as_ref()
                .and_then(|entry| self.exceeded_share(&index, entry));
            if full.is_none()
                && let Ok(replaces) = self.replace(&mut index, message.topic(), entry.clone())
            {
                break replaces;
            }
            let Some(withheld) = index.withheld.first().cloned() else {
                if let Some((account, resource)) = full {
                    if resource == Resource::Memory {
                        account.record_memory_refusal(Claim::Retained);
                    } else {
                        account.record_refusal(resource);
                    }
                    account.report_shortage(resource);
                }
                return Err(RetainedQuotaExceeded);
            };
            self.remove(&mut index, &withheld);
        };
        let replaces = replaces || index.has_unloaded;
        Ok(self.persist(message.topic(), entry.as_ref(), replaces, is_acknowledged))
    }

    /// Returns the account of the publisher and the resource, if `entry` would exceed its share.
    fn exceeded_share<'a>(
        &self,
        index: &Index,
        entry: &'a RetainedEntry,
    ) -> Option<(&'a Account, Resource)> {
        let account = entry.account.as_deref()?;
        let old = index.messages.get(entry.message.topic());
        let growth = entry
            .cost()
            .saturating_sub(old.map_or(0, RetainedEntry::cost));
        let exceeds = |quota: &Quota, resource, amount| {
            let room = quota.login_room(account.held(resource), quota.used(), quota.limit());
            room.is_some_and(|room| amount > room)
        };
        let resource = if old.is_none() && exceeds(&self.quota.messages, Resource::Retained, 1) {
            Resource::Retained
        } else if exceeds(&self.quota.bytes, Resource::RetainedBytes, growth) {
            Resource::RetainedBytes
        } else if growth > account.memory_room(Priority::of_bytes(entry.cost())) {
            Resource::Memory
        } else if growth > 0
            && growth > account.store_room(|| self.journal.space(), Priority::Essential)
        {
            Resource::Store
        } else {
            return None;
        };
        Some((account, resource))
    }

    /// Records that a client deleted a message, and that a route forwards the deletion.
    pub(crate) fn record_forwarded_deletion(&self, topic: &TopicName) {
        let mut index = self.index.lock();
        if index.deletions.len() == MAX_DELETIONS {
            index.deletions.pop_front();
        }
        let hash = index.hasher.hash_one(topic.as_bytes());
        index.deletions.push_back(hash);
    }

    /// Returns whether `topic` must not get a resent value: it has a message for which `is_current`
    /// is true, or its deletion may still be on the way to the sender.
    pub(crate) fn is_up_to_date(
        &self,
        topic: &TopicName,
        now: Instant,
        is_current: impl FnOnce(&Message) -> bool,
    ) -> bool {
        let mut index = self.index.lock();
        self.expire(&mut index, now);
        let hash = index.hasher.hash_one(topic.as_bytes());
        match index.messages.get(topic) {
            Some(entry) => {
                !index.withheld.contains(topic) && entry.is_live(now) && is_current(&entry.message)
            }
            None => index.deletions.contains(&hash),
        }
    }

    /// Calls `consume` with the value of `topic`, if it has one. As in [`walk`](Self::walk), that runs
    /// under the lock.
    pub(super) fn with_value<T>(
        &self,
        topic: &TopicName,
        now: Instant,
        consume: impl FnOnce(&Arc<Message>) -> T,
    ) -> Option<T> {
        let index = self.index.lock();
        let entry = index.messages.get(topic)?;
        let is_visible = entry.is_live(now) && !index.withheld.contains(topic);
        is_visible.then(|| consume(&entry.message))
    }

    /// Writes a change to the journal. `$SYS` topics are skipped, because they describe the
    /// running process and its connections.
    fn persist(
        &self,
        topic: &TopicName,
        new: Option<&RetainedEntry>,
        replaces: bool,
        is_acknowledged: bool,
    ) -> JournalToken {
        if topic.as_bytes().starts_with(b"$SYS/") {
            return JournalToken::COMMITTED;
        }
        self.journal.save_retained(&RetainedChange {
            group: &self.group,
            topic,
            message: new.map(|entry| &*entry.message),
            publisher: new.and_then(|entry| entry.publisher.as_ref()),
            replaces,
            is_acknowledged,
        })
    }

    /// Passes the messages that match `filter` and their publishers to `consume`, in topic order
    /// and starting at `cursor`. It skips the branches that cannot match, as a walk of a tree would.
    ///
    /// `consume` returns `false` if it has no space. It runs under the lock, so a retained message
    /// is never queued behind a newer one on the same topic.
    pub(crate) fn walk(
        &self,
        filter: &TopicFilter,
        cursor: &mut Cursor,
        now: Instant,
        mut consume: impl FnMut(&Arc<Message>, Option<&ClientLogin>) -> bool,
    ) -> WalkStatus {
        let mut index = self.index.lock();
        self.expire(&mut index, now);
        let from = match &cursor.after {
            Some(topic) => Bound::Excluded(topic),
            None => Bound::Included(&cursor.prefix),
        };
        let mut consumed = 0;
        let mut misses = 0;
        let mut last = None;
        let mut status = WalkStatus::End;
        let mut topics = index
            .messages
            .range::<TopicName, _>((from, Bound::Unbounded));
        for scanned in 0.. {
            let Some((topic, entry)) = topics.next() else {
                break;
            };
            if !topic.as_bytes().starts_with(cursor.prefix.as_bytes()) {
                break;
            }
            if scanned == MAX_SCANNED || consumed == MAX_BATCH {
                status = WalkStatus::More;
                break;
            }
            if !filter.matches(topic) {
                last = Some(topic);
                misses += 1;
                if misses >= MISSES_PER_SEEK
                    && let Some(next) = next_candidate(filter.pattern(), topic.as_bytes())
                {
                    let from = Bound::Included(&next[..]);
                    topics = index.messages.range::<[u8], _>((from, Bound::Unbounded));
                    misses = 0;
                }
                continue;
            }
            misses = 0;
            if !index.withheld.contains(topic) && entry.is_live(now) {
                if !consume(&entry.message, entry.publisher.as_ref()) {
                    status = WalkStatus::Full;
                    break;
                }
                consumed += 1;
            }
            last = Some(topic);
        }
        let last = last.cloned();
        if last.is_some() {
            cursor.after = last;
        }
        status
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.index.lock().messages.len()
    }

    fn expire(&self, index: &mut Index, now: Instant) {
        while let Some((_, topic)) = index.expiries.first().filter(|(at, _)| *at <= now) {
            let topic = topic.clone();
            self.remove(index, &topic);
            self.metrics.retained_expired.add(1);
        }
    }

    fn remove(&self, index: &mut Index, topic: &TopicName) {
        // A removal cannot fail, and it also removes the `expiries` entry.
        let _: Result<bool, RetainedQuotaExceeded> = self.replace(index, topic, None);
        self.persist(topic, None, true, false);
    }

    /// Updates the index, quota and metrics. Returns whether the topic had a message.
    fn replace(
        &self,
        index: &mut Index,
        topic: &TopicName,
        entry: Option<RetainedEntry>,
    ) -> Result<bool, RetainedQuotaExceeded> {
        let old_cost = index.messages.get(topic).map(RetainedEntry::cost);
        let new_cost = entry.as_ref().map(RetainedEntry::cost);
        self.quota.resize(old_cost, new_cost)?;
        index.withheld.remove(topic);
        let new = entry.as_ref().map(|entry| Arc::clone(&entry.message));
        entry.iter().for_each(|entry| entry.recharge(0, 1));
        let old = match entry {
            Some(entry) => index.messages.insert(topic.clone(), entry),
            None => index.messages.remove(topic),
        };
        old.iter().for_each(|entry| entry.recharge(1, 0));
        let old = old.map(|entry| entry.message);
        if let Some(at) = old.as_ref().and_then(|message| message.latest_expiry()) {
            index.expiries.remove(&(at, topic.clone()));
        }
        if let Some(at) = new.as_ref().and_then(|message| message.latest_expiry()) {
            index.expiries.insert((at, topic.clone()));
        }
        let metrics = &self.metrics;
        let replaces = old.is_some();
        if let Some(message) = old {
            metrics.retained_messages.sub(1);
            metrics.retained_bytes.sub(message.cost() as u64);
        }
        if let Some(message) = new {
            metrics.retained_messages.add(1);
            metrics.retained_bytes.add(message.cost() as u64);
        }
        Ok(replaces)
    }
}

/// Returns a key after `topic`, which does not match `pattern`, such that no topic between the two
/// matches. Returns `None` if the very next topic may match.
fn next_candidate(pattern: &[u8], topic: &[u8]) -> Option<Vec<u8>> {
    // A leading wildcard does not match `$`, and `%` is the next character. [MQTT-4.7.2-1]
    if topic.starts_with(b"$") && matches!(pattern.first(), Some(b'+' | b'#')) {
        return Some(b"%".to_vec());
    }
    let mut wanted_levels = pattern.split(|&byte| byte == b'/');
    let mut offset = 0;
    for level in topic.split(|&byte| byte == b'/') {
        let (parent, rest) = topic.split_at(offset);
        match wanted_levels.next() {
            Some(wanted) if wanted == b"+" || wanted == level => offset += level.len() + 1,
            Some(wanted) if rest < wanted => return Some([parent, wanted].concat()),
            // `a-b` sorts between `a` and `a/b`.
            Some(wanted) if rest.iter().lt(wanted.iter().chain(b"/")) => {
                return Some([parent, wanted, b"/"].concat());
            }
            // Nothing more below `parent` matches. `0` is the character after `/`.
            Some(_) | None => return Some([parent.strip_suffix(b"/")?, b"0"].concat()),
        }
    }
    None
}

impl Drop for RetainedMessages {
    fn drop(&mut self) {
        // The accounts outlive the server.
        let entries = self.index.get_mut().messages.values();
        entries.for_each(|entry| entry.recharge(1, 0));
    }
}

/// The limits on retained messages, shared by all listener groups.
#[derive(Debug)]
pub(crate) struct RetainedQuota {
    pub(crate) messages: Arc<Quota>,
    pub(crate) bytes: Arc<Quota>,
    pub(crate) accounts: Arc<Accounts>,
}

impl RetainedQuota {
    #[cfg(test)]
    pub(crate) fn new(max_messages: usize, max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            messages: Quota::with_limit(max_messages),
            bytes: Quota::with_limit(max_bytes),
            accounts: Arc::default(),
        })
    }

    fn account(&self, publisher: &ClientLogin) -> Arc<Account> {
        let login = session_owner(&publisher.identity);
        self.accounts.get(&login)
    }

    /// Replaces a message of `old` bytes with one of `new` bytes. Always succeeds if usage does not
    /// grow.
    fn resize(&self, old: Option<usize>, new: Option<usize>) -> Result<(), RetainedQuotaExceeded> {
        let added = usize::from(old.is_none() && new.is_some());
        let removed = usize::from(old.is_some() && new.is_none());
        let old_bytes = old.unwrap_or(0);
        let new_bytes = new.unwrap_or(0);
        if !self.messages.try_add(added) {
            return Err(RetainedQuotaExceeded);
        }
        let growth = new_bytes.saturating_sub(old_bytes);
        if !self.bytes.try_add(growth) {
            self.messages.sub(added);
            return Err(RetainedQuotaExceeded);
        }
        self.messages.sub(removed);
        self.bytes.sub(old_bytes.saturating_sub(new_bytes));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
