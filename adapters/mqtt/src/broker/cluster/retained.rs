//! Makes the retained messages of all shards converge, in whatever order they get the changes.
//!
//! Each change has a version, and the highest wins. A version is a *tick* of a hybrid logical
//! clock, followed by the number of the shard. Wills have odd ticks, so that one can be placed
//! between two other changes. A deletion is kept as a *tombstone*, which is a message without a
//! payload.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustc_hash::FxBuildHasher;
use tokio::time::Instant;
use weida_bridge::cluster::MAX_SHARDS;

use super::remote::unix_micros;
use super::{Content, Peers};
use crate::broker::router::{Message, RetainedMessages};
use crate::codec::{Publish, QoS, TopicName};

/// The difference between the versions of two consecutive ticks.
const TICK: u64 = MAX_SHARDS as u64;
/// The number of digests, each of which covers the topics with one hash.
const BUCKETS: usize = 1024;
/// The size of the tombstones above which the oldest are forgotten.
const MAX_TOMBSTONE_BYTES: usize = 8 << 20;
/// The most topics that are compared under the lock.
const MAX_SCANNED: usize = 2000;

/// What a shard knows about the retained messages of one listener group, beyond their values.
#[derive(Debug)]
pub(crate) struct RetainedVersions {
    peers: Arc<Peers>,
    /// For each bucket, the combined hashes of the topics and versions, without the tombstones.
    digests: Vec<u64>,
    /// Oldest first, including some that have been replaced.
    tombstones: VecDeque<Arc<Message>>,
    tombstone_bytes: usize,
}

impl Peers {
    /// Returns a version with an even tick that no other shard uses.
    pub(crate) fn next_version(&self) -> u64 {
        let (micros, own) = (unix_micros(), self.own as u64);
        let next = |last: u64| micros.max(last / TICK + 1).next_multiple_of(2) * TICK + own;
        let (clock, order) = (&self.clock, Ordering::Relaxed);
        let (Ok(last) | Err(last)) = clock.fetch_update(order, order, |last| Some(next(last)));
        next(last)
    }
}

impl RetainedVersions {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self {
            peers,
            digests: vec![0; BUCKETS],
            tombstones: VecDeque::new(),
            tombstone_bytes: 0,
        }
    }

    /// Gives a version to a message that has none. Returns whether it replaces the `current` one.
    pub(crate) fn admits(&self, message: &Message, current: Option<&Message>) -> bool {
        if message.version() == 0 {
            message.set_version(self.peers.next_version());
        }
        // An expired message leaves a tombstone with its own version.
        let rank = |message: &Message| (message.version(), message.publish().payload.is_empty());
        current.is_none_or(|current| rank(message) > rank(current))
    }

    /// Records that `new` has replaced `old`. Returns the tombstones that must be forgotten.
    pub(crate) fn record(
        &mut self,
        old: Option<&Arc<Message>>,
        new: Option<&Arc<Message>>,
    ) -> Vec<Arc<Message>> {
        let is_tombstone = |message: &&Arc<Message>| message.publish().payload.is_empty();
        for message in old.into_iter().chain(new).filter(|one| !is_tombstone(one)) {
            if let Some(bucket) = bucket(message.topic()) {
                let identity = (message.version().max(1), message.topic().as_bytes());
                self.digests[bucket] ^= FxBuildHasher.hash_one(identity);
            }
        }
        self.peers.observe(new.map_or(0, |new| new.version()));
        if let Some(tombstone) = new.filter(is_tombstone) {
            self.tombstone_bytes += tombstone.cost();
            self.tombstones.push_back(Arc::clone(tombstone));
        }
        Vec::from_iter(std::iter::from_fn(|| {
            let is_full = self.tombstone_bytes > MAX_TOMBSTONE_BYTES;
            let oldest = is_full.then(|| self.tombstones.pop_front())??;
            self.tombstone_bytes -= oldest.cost();
            Some(oldest)
        }))
    }

    /// Returns the tombstone that takes the place of a deletion, or of a message that is removed.
    pub(crate) fn tombstone(message: &Message) -> Arc<Message> {
        let publish = Publish {
            topic: message.topic().clone(),
            qos: QoS::AtLeastOnce,
            retain: true,
            ..Publish::default()
        };
        let tombstone = Message::new(publish, message.received_at());
        tombstone.set_version(message.version().max(1));
        Arc::new(tombstone)
    }
}

/// Returns the bucket of a topic, or `None` if each shard has its own value.
fn bucket(topic: &TopicName) -> Option<usize> {
    let topic = topic.as_bytes();
    (!topic.starts_with(b"$SYS/"))
        .then(|| (FxBuildHasher.hash_one(topic) % BUCKETS as u64) as usize)
}

/// Returns whether `version` is after `other`, and not that of a will.
const fn is_later_message(version: u64, other: u64) -> bool {
    (version / TICK).is_multiple_of(2) && version / TICK > other / TICK
}

impl RetainedMessages {
    /// Applies a change from another shard. Only the publisher's shard applies the quota, or the
    /// shards could keep different messages. Nothing waits for the store: if this shard loses the
    /// change, it gets it again by comparison.
    pub(super) fn apply(&self, content: &Content, now: Instant) {
        // A message from before the cluster had shards has no version.
        let message = &content.message;
        message.set_version(message.version().max(1));
        let _: Result<_, _> = self.change(message, content.publisher.as_ref(), true, now);
    }

    /// Gives a version to the will of `client`. Returns `false` if a later message has replaced it.
    ///
    /// If the connection was lost with a gateway, `silent_at` is the last version that is known to
    /// be earlier. The will then follows that and the client's own messages, and precedes all
    /// others.
    pub(crate) fn place_will(&self, will: &Message, client: &str, silent_at: Option<u64>) -> bool {
        let index = self.index.lock();
        let Some(versions) = &index.versions else {
            return true;
        };
        let silent_at = silent_at.unwrap_or_else(|| versions.peers.next_version());
        let current = index.messages.get(will.topic());
        let version = current.map_or(0, |entry| entry.message.version());
        let tick = (version.max(silent_at) / TICK + 1) | 1;
        will.set_version(tick * TICK + versions.peers.own as u64);
        drop(index);
        !self.supersedes(will.topic(), client, silent_at)
    }

    /// Returns whether the last change of `topic` is after `version`, and not from `client`.
    pub(super) fn supersedes(&self, topic: &TopicName, client: &str, version: u64) -> bool {
        self.index.lock().messages.get(topic).is_some_and(|entry| {
            let publisher = entry.publisher.as_ref();
            is_later_message(entry.message.version(), version)
                && publisher.is_none_or(|login| *login.session_ref.client_id != *client)
        })
    }

    /// Returns whether `message` is a will that a later message has replaced.
    pub(super) fn is_outdated_will(&self, message: &Message) -> bool {
        !(message.version() / TICK).is_multiple_of(2)
            && is_later_message(self.version(message.topic()), message.version())
    }

    /// Returns the version of a topic's last change, or 0.
    pub(crate) fn version(&self, topic: &TopicName) -> u64 {
        let index = self.index.lock();
        (index.messages.get(topic)).map_or(0, |entry| entry.message.version())
    }

    pub(super) fn digests(&self) -> Vec<u64> {
        let index = self.index.lock();
        (index.versions.as_ref()).map_or_else(Vec::new, |versions| versions.digests.clone())
    }

    /// Returns the next changes `after` a topic that a shard with these `digests` may lack, and
    /// advances `after`. Returns `None` at the end.
    pub(super) fn differences(
        &self,
        digests: &[u64],
        after: &mut Option<TopicName>,
    ) -> Option<Vec<Content>> {
        let index = self.index.lock();
        let versions = index.versions.as_ref();
        let ours = &versions.filter(|ours| ours.digests != digests)?.digests;
        let from = after.take().map_or(Bound::Unbounded, Bound::Excluded);
        let (topics, mut found) = (index.messages.range((from, Bound::Unbounded)), Vec::new());
        for (topic, entry) in topics.take(MAX_SCANNED) {
            let differs = bucket(topic).is_some_and(|at| digests.get(at) != Some(&ours[at]));
            if differs && !index.withheld.contains(topic) {
                found.push(Content {
                    message: Arc::clone(&entry.message),
                    is_retained: true,
                    publisher: entry.publisher.clone(),
                });
            }
            *after = Some(topic.clone());
        }
        after.is_some().then_some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::router::test_message;
    use crate::broker::session::{Journal, NoopJournal};

    fn versions(shard: usize) -> RetainedVersions {
        let journal: Arc<dyn Journal> = Arc::new(NoopJournal);
        RetainedVersions::new(Arc::new(Peers::new(shard, MAX_SHARDS, &journal)))
    }

    #[test]
    fn versions_follow_a_clock_that_is_ahead() {
        let (ours, theirs) = (versions(0), versions(63));
        theirs.peers.observe(u64::MAX / 2);
        let first = theirs.peers.next_version();
        ours.peers.observe(first);
        let (second, concurrent) = (ours.peers.next_version(), theirs.peers.next_version());
        assert!(is_later_message(second, first) && is_later_message(concurrent, first));
        assert_ne!(second, concurrent);
        assert!(theirs.peers.others().eq(0..63));
    }

    #[test]
    fn oldest_tombstone_is_forgotten_at_the_limit() {
        let (mut versions, message) = (versions(0), test_message(&"t".repeat(60_000)));
        let tombstones = Vec::from_iter((0..140).map(|_| RetainedVersions::tombstone(&message)));
        let forgotten = tombstones
            .iter()
            .flat_map(|new| versions.record(None, Some(new)));
        let forgotten = Vec::from_iter(forgotten);
        assert!(forgotten.len() == 1 && Arc::ptr_eq(&forgotten[0], &tombstones[0]));
    }
}
