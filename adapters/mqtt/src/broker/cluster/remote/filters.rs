//! The topic filters that the other shards have in one listener group.
//!
//! Every shard has all filters of the cluster, so their size limits the number of clients. The
//! usual filter of a device has no `+`, and takes a tenth of the memory in a map that it would in a
//! trie.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::BuildHasher as _;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rustc_hash::FxBuildHasher;
use weida_bridge::cluster::MAX_SHARDS;

use super::{Peers, ShareLoad};
use crate::broker::router::{SHARE_PREFIX, Trie};
use crate::config::ShareStrategy;

/// Topics, each with one bit per slot. The *slot* of a filter is the number of its shard, plus
/// [`MAX_SHARDS`] if that shard stores the matching messages.
type ShardsByTopic = BTreeMap<Box<[u8]>, u128>;

/// The filters of all other shards.
#[derive(Debug, Default)]
pub(super) struct RemoteFilters {
    /// The filters without wildcards.
    exact: ShardsByTopic,
    /// The filters whose only wildcard is a final `/#`, without it.
    subtrees: ShardsByTopic,
    /// The remaining filters that are not shared, keyed by slot.
    patterns: Trie<()>,
    /// Keyed by [`RemoteShare::number`].
    shares: Trie<Arc<RemoteShare>>,
    shares_by_filter: HashMap<Bytes, Arc<RemoteShare>>,
    /// The slot and the filter of each entry in the two tries.
    in_tries: HashSet<(usize, Bytes)>,
    last_number: u64,
}

/// A shared subscription that has members on other shards.
#[derive(Debug, Clone)]
pub(super) struct RemoteShare {
    number: u64,
    /// The whole filter, with its `$share/{name}/` prefix.
    pub(super) filter: Bytes,
    /// Ordered by shard, and not empty.
    pub(super) shards: Vec<(usize, ShareLoad)>,
    turns: Arc<AtomicU64>,
}

impl RemoteFilters {
    /// Adds or updates a filter in `slot`, or removes it if it has no load.
    pub(super) fn set(&mut self, slot: usize, filter: &Bytes, load: Option<ShareLoad>) {
        let is_shared = filter.starts_with(SHARE_PREFIX);
        let (map, topic) = match filter.strip_suffix(b"/#") {
            Some(topic) => (&mut self.subtrees, topic),
            None => (&mut self.exact, &filter[..]),
        };
        if !is_shared && memchr::memchr2(b'+', b'#', topic).is_none() {
            let shards = map.entry(topic.into()).or_default();
            *shards = *shards & !(1 << slot) | u128::from(load.is_some()) << slot;
            if *shards == 0 {
                map.remove(topic);
            }
            return;
        }
        match load {
            Some(_) => self.in_tries.insert((slot, filter.clone())),
            None => self.in_tries.remove(&(slot, filter.clone())),
        };
        match (is_shared, load) {
            (true, _) => self.set_share(slot % MAX_SHARDS, filter, load),
            (false, Some(_)) => _ = self.patterns.insert(filter, slot as u64, ()),
            (false, None) => _ = self.patterns.remove(filter, slot as u64),
        }
    }

    /// Removes all filters of `shard`.
    pub(super) fn clear(&mut self, shard: usize) {
        for map in [&mut self.exact, &mut self.subtrees] {
            map.retain(|_, shards| {
                *shards &= !((1 << MAX_SHARDS | 1) << shard);
                *shards != 0
            });
        }
        let removed = self
            .in_tries
            .extract_if(|(slot, _)| slot % MAX_SHARDS == shard);
        for (slot, filter) in Vec::from_iter(removed) {
            self.set(slot, &filter, None);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.subtrees.is_empty() && self.in_tries.is_empty()
    }

    /// Returns whether a filter can match a topic that starts with `prefix`, which is empty or ends
    /// with `/`.
    pub(super) fn matches_below(&self, prefix: &[u8]) -> bool {
        let has_topic = |map: &ShardsByTopic| {
            let mut following = map.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
            following
                .next()
                .is_some_and(|(topic, _)| topic.starts_with(prefix))
        };
        has_topic(&self.exact)
            || has_topic(&self.subtrees)
            || self.shards_with_subtree_of(prefix) != 0
            || self.patterns.matches_below(prefix)
            || self.shares.matches_below(prefix)
    }

    /// Returns one bit for each slot with a matching subscription that is not shared.
    pub(super) fn shards_with_sessions(&self, topic: &[u8]) -> u128 {
        let mut mask = self.exact.get(topic).unwrap_or(&0) | self.shards_with_subtree_of(topic);
        self.patterns.visit(topic, |shards| {
            shards.iter().for_each(|(shard, ())| mask |= 1 << shard);
        });
        mask
    }

    fn shards_with_subtree_of(&self, topic: &[u8]) -> u128 {
        // `a/#` also matches `a`.
        let ends = memchr::memchr_iter(b'/', topic).chain([topic.len()]);
        let masks = ends.filter_map(|end| self.subtrees.get(&topic[..end]));
        masks.fold(0, |all, shards| all | shards)
    }

    pub(super) fn visit_shares<'a>(&'a self, topic: &[u8], mut visit: impl FnMut(&'a RemoteShare)) {
        if self.shares.len() > 0 {
            self.shares.visit(topic, |shares| {
                shares.iter().for_each(|(_, share)| visit(share));
            });
        }
    }

    pub(super) fn shares(&self) -> impl Iterator<Item = &Bytes> {
        self.shares_by_filter.keys()
    }

    pub(super) fn share(&self, filter: &[u8]) -> Option<&Arc<RemoteShare>> {
        self.shares_by_filter.get(filter)
    }

    fn set_share(&mut self, shard: usize, filter: &Bytes, load: Option<ShareLoad>) {
        let existing = self
            .shares_by_filter
            .remove(filter)
            .map(Arc::unwrap_or_clone);
        let mut share = existing.unwrap_or_else(|| {
            self.last_number += 1;
            RemoteShare {
                number: self.last_number,
                filter: filter.clone(),
                shards: Vec::new(),
                turns: Arc::default(),
            }
        });
        share.shards.retain(|(other, _)| *other != shard);
        share.shards.extend(load.map(|load| (shard, load)));
        share.shards.sort_unstable_by_key(|(shard, _)| *shard);
        let pattern = filter.splitn(3, |byte| *byte == b'/').nth(2);
        let pattern = pattern.unwrap_or_default();
        if share.shards.is_empty() {
            self.shares.remove(pattern, share.number);
        } else {
            let share = Arc::new(share);
            self.shares_by_filter
                .insert(filter.clone(), Arc::clone(&share));
            self.shares.insert(pattern, share.number, share);
        }
    }
}

impl RemoteShare {
    pub(super) fn next_turn(&self) -> u64 {
        self.turns.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the number that selects the shard for a message, and whether the strategy allows
    /// avoiding shards with a backlog.
    pub(super) fn turn(
        &self,
        strategy: ShareStrategy,
        topic: &[u8],
        origin: Option<u64>,
    ) -> (u64, bool) {
        match strategy {
            ShareStrategy::RoundRobin | ShareStrategy::Random | ShareStrategy::LeastInflight => {
                (self.next_turn(), true)
            }
            ShareStrategy::Sticky => (0, false),
            // All shards must compute the same hash.
            ShareStrategy::HashTopic => (FxBuildHasher.hash_one(topic), false),
            ShareStrategy::HashClient => (FxBuildHasher.hash_one(origin), false),
        }
    }

    /// Selects a shard, in proportion to its connected members, and returns whether it can deliver
    /// the message now. `own` is the load of this shard, if it has members.
    pub(super) fn choose(
        &self,
        peers: &Peers,
        own: Option<ShareLoad>,
        turn: u64,
        follows_load: bool,
    ) -> (usize, bool) {
        let position = self.shards.partition_point(|other| other.0 < peers.own);
        let (before, after) = self.shards.split_at(position);
        let own = own.map(|load| (peers.own, load));
        let all = before.iter().chain(&own).chain(after);
        let mut reachable =
            all.filter(|(shard, _)| *shard == peers.own || peers.link(*shard).is_ready());
        for avoids_backlog in [follows_load, false] {
            let candidates = reachable.clone();
            let mut candidates =
                candidates.filter(|(_, load)| !(avoids_backlog && load.has_backlog));
            let total: u64 = candidates.clone().map(|(_, load)| load.connected).sum();
            let Some(mut rest) = turn.checked_rem(total) else {
                continue;
            };
            let found = candidates.find(|(_, load)| {
                let is_found = rest < load.connected;
                rest = rest.saturating_sub(load.connected);
                is_found
            });
            if let Some((shard, load)) = found {
                return (*shard, !load.has_backlog);
            }
        }
        // No member is connected, so the message waits in a queue until one is.
        let fallback = own.as_ref().or_else(|| reachable.next());
        (fallback.unwrap_or_else(|| &self.shards[0]).0, false)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;
    use crate::codec::{TopicFilter, TopicName};

    #[test]
    fn shards_match_the_filters_that_they_have() {
        let mut rng = StdRng::seed_from_u64(1);
        let name = |rng: &mut StdRng, levels: &[&str]| {
            let count = rng.random_range(1..=3);
            Vec::from_iter((0..count).map(|_| *levels.choose(rng).unwrap())).join("/")
        };
        let (mut table, mut model) = (RemoteFilters::default(), HashSet::new());
        for _ in 0..5000 {
            let shard = *[0, 1, 63].choose(&mut rng).unwrap();
            if rng.random_bool(0.1) {
                table.clear(shard);
                model.retain(|(slot, _)| slot % MAX_SHARDS != shard);
            }
            let shard = shard + MAX_SHARDS * rng.random_range(0..2);
            if let Ok(filter) = TopicFilter::parse(&name(&mut rng, &["a", "$b", "", "+", "#"])) {
                let load = rng.random_bool(0.6).then_some(ShareLoad::NEW);
                table.set(shard, &Bytes::copy_from_slice(filter.as_bytes()), load);
                match load {
                    Some(_) => model.insert((shard, filter)),
                    None => model.remove(&(shard, filter)),
                };
            }
            assert_eq!(table.is_empty(), model.is_empty());
            let Ok(topic) = TopicName::parse(&name(&mut rng, &["a", "$b", "", "ab"])) else {
                continue;
            };
            let matching = model.iter().filter(|(_, filter)| filter.matches(&topic));
            let expected = matching.fold(0, |mask, (shard, _)| mask | 1 << shard);
            assert_eq!(table.shards_with_sessions(topic.as_bytes()), expected);
            let prefix = topic.as_str().rfind('/').map_or(0, |slash| slash + 1);
            assert!(expected == 0 || table.matches_below(&topic.as_bytes()[..prefix]));
        }
    }
}
