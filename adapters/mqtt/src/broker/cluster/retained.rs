//! Orders the changes of retained messages, which the shards may receive in different orders.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use super::Peers;
use crate::broker::router::Message;

/// The least number of topics whose latest version a shard of a cluster remembers.
const MIN_VERSIONS: usize = 16_384;

/// The versions of the retained messages of one listener group.
#[derive(Debug)]
pub(crate) struct RetainedVersions {
    peers: Arc<Peers>,
    /// The versions of recent changes, including deletions, by the hash of their topic. There are
    /// two generations, newest first.
    recent: [HashMap<u64, u64>; 2],
    hasher: RandomState,
}

impl RetainedVersions {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self {
            peers,
            recent: Default::default(),
            hasher: RandomState::new(),
        }
    }

    /// Makes all later versions higher than that of a stored message.
    pub(crate) fn observe(&self, message: &Message) {
        self.peers.observe(message.version());
    }

    /// Gives the next version to a message that was published on this shard.
    pub(crate) fn assign(&self, message: &Message) {
        message.set_version(self.peers.next_version());
    }

    /// Returns whether the topic has a later change than `message`. `stored` is its current message.
    pub(crate) fn is_outdated(&self, message: &Message, stored: Option<&Message>) -> bool {
        let hash = self.hasher.hash_one(message.topic().as_bytes());
        let recent = self.recent.iter().find_map(|versions| versions.get(&hash));
        recent.copied().max(stored.map(Message::version)) > Some(message.version())
    }

    pub(crate) fn record(&mut self, message: &Message) {
        let hash = self.hasher.hash_one(message.topic().as_bytes());
        let [newer, older] = &mut self.recent;
        newer.insert(hash, message.version());
        if newer.len() >= MIN_VERSIONS {
            *older = std::mem::take(newer);
        }
    }
}
