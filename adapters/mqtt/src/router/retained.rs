//! The retained messages of one listener group. A *listener group* is the listeners with the same
//! `mqtt.group` and tenant.
//!
//! Every change goes through [`RetainedMessages::replace`] under one lock, so new subscribers and
//! the journal see the same order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Message;
use crate::codec::{TopicFilter, TopicName};
use crate::metrics::ListenerMetrics;
use crate::session::{Journal, JournalToken, PublisherIdentity, RetainedChange};

/// Maximum number of messages that one [`RetainedMessages::walk`] returns.
const MAX_BATCH: usize = 100;
/// Maximum number of topics that one walk examines, which bounds the time under the lock.
const MAX_SCANNED: usize = 2000;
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
    messages: BTreeMap<TopicName, Arc<Message>>,
    /// Whether the store has messages that exceeded the quota on restore and are missing here.
    has_unloaded: bool,
    /// Messages with an expiry, earliest first.
    expiries: BTreeSet<(Instant, TopicName)>,
    /// Hashes of the topics whose deletion a route has forwarded, oldest first.
    deletions: VecDeque<u64>,
    hasher: RandomState,
}

/// The retained message quota is exceeded (0x97).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RetainedQuotaExceeded;

/// The position of a replay among the retained messages.
#[derive(Debug, Clone)]
pub(crate) struct Cursor {
    /// The literal prefix of the filter.
    prefix: TopicName,
    /// The last topic examined.
    after: Option<TopicName>,
}

/// The reason why a [`RetainedMessages::walk`] stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WalkStatus {
    /// A batch limit was reached.
    More,
    /// The consumer accepted no more messages.
    Full,
    /// No matching messages are left.
    End,
}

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

    /// Deletes a stored message that is not being restored.
    pub(crate) fn delete_stored(&self, topic: &TopicName) {
        self.persist(topic, None, None, true);
    }

    /// Inserts a message from the store. Returns `false` if it exceeds the quota.
    pub(crate) fn restore(&self, message: &Arc<Message>) -> bool {
        let mut index = self.index.lock();
        let restored = self.replace(&mut index, message.topic(), Some(message));
        index.has_unloaded |= restored.is_err();
        restored.is_ok()
    }

    /// Sets the retained message of a topic, or removes it if the payload is empty. The token
    /// commits when the change is persisted. [MQTT-3.3.1-5]
    ///
    /// # Errors
    ///
    /// On [`RetainedQuotaExceeded`], nothing has changed and the message must not be delivered.
    pub(crate) fn set(
        &self,
        message: &Arc<Message>,
        now: Instant,
    ) -> Result<JournalToken, RetainedQuotaExceeded> {
        self.set_with_publisher(message, None, now)
    }

    /// Like [`set`](Self::set), but stores the publisher so that the message can be authorized
    /// again after a restart.
    pub(crate) fn set_with_publisher(
        &self,
        message: &Arc<Message>,
        publisher: Option<PublisherIdentity<'_>>,
        now: Instant,
    ) -> Result<JournalToken, RetainedQuotaExceeded> {
        let mut index = self.index.lock();
        self.expire(&mut index, now);
        let new = (!message.publish().payload.is_empty()).then_some(message);
        let replaces = self.replace(&mut index, message.topic(), new)?;
        Ok(self.persist(
            message.topic(),
            new,
            publisher,
            replaces || index.has_unloaded,
        ))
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
            Some(message) => is_current(message),
            None => index.deletions.contains(&hash),
        }
    }

    /// Writes a change to the journal. `$SYS` topics are skipped, because they describe the
    /// running process and its connections.
    fn persist(
        &self,
        topic: &TopicName,
        new: Option<&Arc<Message>>,
        publisher: Option<PublisherIdentity<'_>>,
        replaces: bool,
    ) -> JournalToken {
        if topic.as_bytes().starts_with(b"$SYS/") {
            return JournalToken::COMMITTED;
        }
        self.journal.save_retained(&RetainedChange {
            group: &self.group,
            topic,
            message: new.map(|message| &**message),
            publisher,
            replaces,
        })
    }

    /// Passes the messages that match `filter` to `consume` in topic order, starting at `cursor`.
    ///
    /// `consume` returns `false` if it has no space. It runs under the lock, so a retained message
    /// is never queued behind a newer one on the same topic.
    pub(crate) fn walk(
        &self,
        filter: &TopicFilter,
        cursor: &mut Cursor,
        now: Instant,
        mut consume: impl FnMut(&Arc<Message>) -> bool,
    ) -> WalkStatus {
        let mut index = self.index.lock();
        self.expire(&mut index, now);
        let from = match &cursor.after {
            Some(topic) => Bound::Excluded(topic),
            None => Bound::Included(&cursor.prefix),
        };
        let prefix = cursor.prefix.as_bytes();
        let (mut consumed, mut last, mut status) = (0, None, WalkStatus::End);
        let topics = index
            .messages
            .range::<TopicName, _>((from, Bound::Unbounded));
        for (scanned, (topic, message)) in topics.enumerate() {
            if !topic.as_bytes().starts_with(prefix) {
                break;
            }
            if scanned == MAX_SCANNED || consumed == MAX_BATCH {
                status = WalkStatus::More;
                break;
            }
            if filter.matches(topic) {
                if !consume(message) {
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
            // A removal cannot fail, and it also removes the `expiries` entry.
            let _: Result<bool, RetainedQuotaExceeded> = self.replace(index, &topic, None);
            self.persist(&topic, None, None, true);
            self.metrics.retained_expired.add(1);
        }
    }

    /// Updates the index, quota and metrics. Returns whether the topic had a message.
    fn replace(
        &self,
        index: &mut Index,
        topic: &TopicName,
        new: Option<&Arc<Message>>,
    ) -> Result<bool, RetainedQuotaExceeded> {
        let old = index.messages.get(topic).map(|message| message.cost());
        self.quota.resize(old, new.map(|message| message.cost()))?;
        let old = match new {
            Some(message) => index.messages.insert(topic.clone(), Arc::clone(message)),
            None => index.messages.remove(topic),
        };
        if let Some(at) = old.as_ref().and_then(|message| message.expires_at()) {
            index.expiries.remove(&(at, topic.clone()));
        }
        if let Some(at) = new.and_then(|message| message.expires_at()) {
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

impl Cursor {
    /// Creates a cursor before the first topic that `filter` matches.
    pub(crate) fn new(filter: &TopicFilter) -> Self {
        let pattern = std::str::from_utf8(filter.pattern()).unwrap_or_default();
        let literal = match pattern.find(['+', '#']) {
            None => pattern,
            // `a/#` also matches `a`.
            Some(at) => {
                let literal = &pattern[..at];
                let is_multi_level = pattern[at..].starts_with('#');
                literal
                    .strip_suffix('/')
                    .filter(|_| is_multi_level)
                    .unwrap_or(literal)
            }
        };
        Self {
            prefix: TopicName::parse(literal).unwrap_or_default(),
            after: None,
        }
    }
}

/// The limits on retained messages, shared by all listener groups.
#[derive(Debug)]
pub(crate) struct RetainedQuota {
    max_messages: AtomicUsize,
    max_bytes: AtomicUsize,
    /// Current number of messages and bytes.
    usage: Mutex<(usize, usize)>,
}

impl RetainedQuota {
    pub(crate) fn new(max_messages: usize, max_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            max_messages: max_messages.into(),
            max_bytes: max_bytes.into(),
            usage: Mutex::default(),
        })
    }

    /// Changes the limits. Existing messages are kept.
    pub(crate) fn set_limits(&self, max_messages: usize, max_bytes: usize) {
        self.max_messages.store(max_messages, Ordering::Relaxed);
        self.max_bytes.store(max_bytes, Ordering::Relaxed);
    }

    /// Replaces a message of `old` bytes with one of `new` bytes. Always succeeds if usage does not
    /// grow.
    fn resize(&self, old: Option<usize>, new: Option<usize>) -> Result<(), RetainedQuotaExceeded> {
        let mut usage = self.usage.lock();
        let (messages, bytes) = *usage;
        let (old_bytes, new_bytes) = (old.unwrap_or(0), new.unwrap_or(0));
        let messages = messages - usize::from(old.is_some()) + usize::from(new.is_some());
        let bytes = bytes - old_bytes + new_bytes;
        let is_new_topic = old.is_none() && new.is_some();
        if (is_new_topic && messages > self.max_messages.load(Ordering::Relaxed))
            || (new_bytes > old_bytes && bytes > self.max_bytes.load(Ordering::Relaxed))
        {
            return Err(RetainedQuotaExceeded);
        }
        *usage = (messages, bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
