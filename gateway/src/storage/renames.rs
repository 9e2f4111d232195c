//! A stored record of each route, by which a renamed route finds its messages and an interrupted
//! move is continued.
//!
//! A route stores its messages under its *spool name*. That is the route's name, unless another
//! route had that name just before, as when two names are swapped. The spool name is then `NAME~1`,
//! `NAME~2` and so on, which turns the change into ordinary renames. This module uses spool names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use weida_bridge::store::{Batch, record};
use weida_bridge::{Store, StoreError};

use super::keys::{Table, route_hash};

const VERSION: u8 = 1;

/// Hashes of a route's source and destination, and of all of its keys except the name.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct RouteDigest {
    pub(crate) ends: [u8; 16],
    pub(crate) keys: [u8; 16],
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
struct RouteRecord {
    digest: RouteDigest,
    /// Whether the latest configuration runs the route.
    is_active: bool,
    /// The route to which its messages are being moved.
    successor: Option<String>,
}

impl RouteRecord {
    fn has_ends(&self, other: &RouteDigest) -> bool {
        self.digest.ends == other.ends
    }
}

/// Returns the name of the route that `spool` belongs to.
pub(crate) fn route_name(spool: &str) -> &str {
    split_generation(spool).0
}

fn split_generation(spool: &str) -> (&str, u32) {
    let parts = spool.rsplit_once('~');
    let parts = parts.and_then(|(route, generation)| Some((route, generation.parse().ok()?)));
    parts.unwrap_or((spool, 0))
}

/// The records of all routes that are running or may have stored messages.
#[derive(Debug)]
pub(crate) struct RouteRecords {
    store: Arc<dyn Store>,
    state: Mutex<State>,
    /// The records that the store has. The lock keeps the writes in order.
    saved: tokio::sync::Mutex<BTreeMap<String, RouteRecord>>,
}

#[derive(Debug, Default)]
struct State {
    records: BTreeMap<String, RouteRecord>,
    /// The successor of each route whose messages have all been moved, while that successor runs.
    moved: BTreeMap<String, String>,
    has_started: bool,
}

impl RouteRecords {
    /// Reads the records. A damaged one is ignored.
    pub(super) async fn load(store: Arc<dyn Store>) -> Result<Self, StoreError> {
        let rows = store.scan(Table::Route.all(), usize::MAX).await?;
        let rows = rows.iter();
        let records: BTreeMap<String, RouteRecord> = rows
            .filter_map(|(key, value)| record::decode(key, VERSION, value).ok())
            .collect();
        Ok(Self {
            store,
            saved: records.clone().into(),
            state: Mutex::new(State {
                records,
                ..State::default()
            }),
        })
    }

    /// Returns the spool name of each of the configured `routes`, by route name. Only a route that
    /// will run here has a digest. `stored` names the spools without a route that have messages.
    ///
    /// A route whose ends change keeps its spool, unless it passes its ends on to another route or
    /// takes over those of another route. A route that gets the name of a removed one takes over
    /// its spool, which is how an operator undoes a rename.
    pub(crate) fn spool_names<'a>(
        &self,
        routes: &BTreeMap<&'a str, Option<RouteDigest>>,
        stored: &BTreeSet<String>,
    ) -> BTreeMap<&'a str, String> {
        let records = &self.state.lock().records;
        let mut by_route = BTreeMap::<_, Vec<_>>::new();
        let mut left_ends = BTreeSet::new();
        for (spool, record) in records {
            let (route, generation) = split_generation(spool);
            let earlier = by_route.entry(route).or_default();
            earlier.push((generation, spool, record));
            let stays = |new: &Option<RouteDigest>| new.is_none_or(|new| record.has_ends(&new));
            if (record.is_active || stored.contains(spool)) && !routes.get(route).is_some_and(stays)
            {
                left_ends.insert(record.digest.ends);
            }
        }
        let earlier = |route| by_route.get(route).into_iter().flatten();
        let current = |route, new: &Option<RouteDigest>| {
            earlier(route).max_by_key(|(generation, _, record)| {
                let is_same = new.is_some_and(|new| record.has_ends(&new));
                (is_same, record.is_active, *generation)
            })
        };
        let new_ends = routes.iter().filter_map(|(&route, digest)| {
            let new = (*digest)?;
            let is_new = current(route, digest).is_none_or(|(.., old)| !old.has_ends(&new));
            is_new.then_some(new.ends)
        });
        let new_ends: BTreeSet<_> = new_ends.collect();
        let names = routes.iter().map(|(&route, digest)| {
            let Some((_, spool, old)) = current(route, digest) else {
                return (route, route.to_owned());
            };
            let is_other_route = digest.is_some_and(|new| {
                let replaces = old.is_active && left_ends.contains(&new.ends);
                !old.has_ends(&new) && (replaces || new_ends.contains(&old.digest.ends))
            });
            let generations = earlier(route).map(|(generation, ..)| generation + 1);
            match generations.max().filter(|_| is_other_route) {
                Some(generation) => (route, format!("{route}~{generation}")),
                None => (route, (*spool).clone()),
            }
        });
        names.collect()
    }

    /// Records the `running` routes of a configuration, and returns the moves that must start, each
    /// as the old and the new name. `configured` also names the routes that do not run here, and
    /// `stored` those that have messages.
    ///
    /// A route replaces a removed one if it did not run before, and if no other added or removed
    /// route has the same digest.
    pub(crate) fn activate(
        &self,
        running: &BTreeMap<String, RouteDigest>,
        configured: &BTreeSet<&str>,
        stored: &BTreeSet<String>,
    ) -> Vec<(String, String)> {
        let state = &mut *self.state.lock();
        let (records, mut moves) = (&mut state.records, Vec::new());
        // The interrupted moves whose new route no longer runs.
        let mut stranded = BTreeMap::new();
        if !std::mem::replace(&mut state.has_started, true) {
            for (name, record) in &mut *records {
                let successor = record.successor.take();
                let is_gone = |new: &String| !running.contains_key(new);
                if !configured.contains(&**name) {
                    stranded.extend(
                        successor
                            .clone()
                            .filter(is_gone)
                            .map(|new| (name.clone(), new)),
                    );
                }
                record.successor = successor.filter(|new| running.contains_key(new));
                let interrupted = record.successor.clone().map(|new| (name.clone(), new));
                moves.extend(interrupted.filter(|_| !running.contains_key(name)));
            }
        }
        records.retain(|name, record| {
            let is_in_use = configured.contains(&**name) || stored.contains(name);
            record.is_active || record.successor.is_some() || is_in_use
        });
        let was_active = |name: &str| records.get(name).is_some_and(|record| record.is_active);
        let mut added = running.clone();
        added.retain(|name, _| !was_active(name));
        let mut removed: BTreeMap<_, _> = (records.iter())
            .filter(|(name, record)| !configured.contains(&***name) && record.successor.is_none())
            .map(|(name, record)| (name.clone(), record.digest))
            .collect();
        stranded.retain(|old, new| removed.contains_key(new) && removed.remove(old).is_some());
        moves.extend(take_pairs(&mut removed, &mut added, |digest| digest.keys));
        moves.extend(take_pairs(&mut removed, &mut added, |digest| digest.ends));
        // They have the oldest messages, so they follow the moves of their new routes.
        for (old, between) in stranded {
            let next = moves.iter().find(|(from, _)| *from == between);
            moves.extend(next.cloned().map(|(_, new)| (old, new)));
        }

        for record in records.values_mut() {
            record.is_active = false;
        }
        for (old, new) in &moves {
            records.entry(old.clone()).or_default().successor = Some(new.clone());
        }
        for (name, &digest) in running {
            let record = RouteRecord {
                digest,
                is_active: true,
                successor: None,
            };
            records.insert(name.clone(), record);
        }
        (state.moved).retain(|old, new| !running.contains_key(old) && running.contains_key(new));
        moves
    }

    /// Records that the messages of `old` are being moved to `new`.
    pub(crate) fn start_move(&self, old: &str, new: &str) {
        let records = &mut self.state.lock().records;
        records.entry(old.to_owned()).or_default().successor = Some(new.to_owned());
    }

    /// Records the end of a move. If it `is_complete`, `old` has no messages left.
    pub(crate) fn finish_move(&self, old: &str, is_complete: bool) {
        let state = &mut *self.state.lock();
        let record = state.records.get_mut(old);
        let successor = record.and_then(|record| record.successor.take());
        if let Some(new) = successor.filter(|_| is_complete) {
            state.records.remove(old);
            state.moved.insert(old.to_owned(), new);
        }
    }

    /// Returns whether messages are being moved from or to `spool`.
    pub(crate) fn is_moving(&self, spool: &str) -> bool {
        let is_involved = |(old, record): (&String, &RouteRecord)| {
            (record.successor.as_ref()).is_some_and(|new| old == spool || new == spool)
        };
        self.state.lock().records.iter().any(is_involved)
    }

    /// Returns the route to which the messages of `old` are being moved, or have all been moved.
    pub(crate) fn successor(&self, old: &str) -> Option<String> {
        let state = self.state.lock();
        let record = state.records.get(old);
        let moving = record.and_then(|record| record.successor.as_ref());
        moving.or_else(|| state.moved.get(old)).cloned()
    }

    /// Writes the records that have changed, in one batch.
    ///
    /// # Errors
    /// Fails if the store rejects the batch. The next call tries again.
    pub(crate) async fn save(&self) -> Result<(), StoreError> {
        let mut saved = self.saved.lock().await;
        let records = self.state.lock().records.clone();
        let key = |name: &str| Table::Route.key(route_hash(name), 0);
        let mut batch = Batch::new().without_size_limit();
        for name in saved.keys().filter(|name| !records.contains_key(*name)) {
            batch = batch.delete(key(name));
        }
        for row in &records {
            if saved.get(row.0) != Some(row.1) {
                batch = batch.put(key(row.0), record::encode(&key(row.0), VERSION, &row));
            }
        }
        if !batch.is_empty() {
            self.store.batch(batch).await?.await?;
            *saved = records;
        }
        Ok(())
    }
}

/// Removes and returns each pair of routes that are the only ones with their `hash`.
fn take_pairs(
    removed: &mut BTreeMap<String, RouteDigest>,
    added: &mut BTreeMap<String, RouteDigest>,
    hash: fn(&RouteDigest) -> [u8; 16],
) -> Vec<(String, String)> {
    let mut groups = BTreeMap::<_, [Vec<String>; 2]>::new();
    for (side, routes) in [&*removed, &*added].into_iter().enumerate() {
        for (name, digest) in routes {
            groups.entry(hash(digest)).or_default()[side].push(name.clone());
        }
    }
    let mut pairs = Vec::new();
    for [old, new] in groups.values() {
        if let ([old], [new]) = (&old[..], &new[..]) {
            removed.remove(old);
            added.remove(new);
            pairs.push((old.clone(), new.clone()));
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::tests::FaultyStore;

    /// Starts with `routes`, and returns the moves. Each route is written as three characters: its
    /// name, its ends and its other keys. One in upper case is disabled.
    async fn start(disk: &FaultyStore, routes: &str) -> String {
        let records = RouteRecords::load(disk.store()).await.unwrap();
        let digest = |route: &str| RouteDigest {
            ends: route_hash(&route[1..2]),
            keys: route_hash(&route[1..]),
        };
        let lower = routes.to_lowercase();
        let routes = routes.split_whitespace().zip(lower.split_whitespace());
        let routes =
            routes.map(|(route, lower)| (&lower[..1], (route == lower).then(|| digest(route))));
        let routes: BTreeMap<_, _> = routes.collect();
        let stored = ["a", "b"].map(str::to_owned).into();
        let spools = records.spool_names(&routes, &stored);
        let running = routes.iter();
        let running =
            running.filter_map(|(route, digest)| Some((spools[route].clone(), (*digest)?)));
        let configured = spools.values().map(String::as_str).collect();
        let moves = records.activate(&running.collect(), &configured, &stored);
        records.save().await.unwrap();
        let moves = moves.iter().map(|(old, new)| format!("{old}>{new}"));
        let mut moves: Vec<_> = moves.collect();
        moves.sort();
        moves.join(" ")
    }

    #[tokio::test]
    async fn only_an_unambiguous_rename_starts_a_move() {
        for (configurations, expected) in [
            (&["a1x", "c1x"][..], "a>c"),
            (&["a1x", "c1y"], "a>c"),
            (&["a1x", "", "c1x"], "a>c"),
            (&["a1x b1y", "d1y c1x"], "a>c b>d"),
            (&["a1x", "c2x"], ""),
            (&["a1x", "A1x c1x"], ""),
            (&["a1x b1y", "b1y"], ""),
            (&["a1x b1y", "c1z"], ""),
            (&["a1x", "c1y d1z"], ""),
            // A move that has not finished continues.
            (&["a1x", "c1x", "c2y"], "a>c"),
            (&["a1x", "b1x", "c1x"], "a>c b>c"),
            // A name passes to another route.
            (&["a1x b2x", "b1x a2x"], "a>b~1 b>a~1"),
            (&["a1x b2x", "b1x c2x"], "a>b~1 b>c"),
            (&["a1x", "c1x a2x"], "a>c"),
            (&["a1x b2x", "b1x"], "a>b~1"),
            (&["a1x b2x", "b1x a2x", "b1x a2x"], "a>b~1 b>a~1"),
            (&["a1x b2x", "b1x a2x", "a1x b2x"], "a~1>b b~1>a"),
            // A route that only gets other ends keeps its spool.
            (&["a1x b2x", "a3x b2x"], ""),
            (&["a1x b2x", "a2y b2x"], ""),
            (&["a1x", "c2x", "a2x"], "c>a"),
        ] {
            let (disk, mut moves) = (FaultyStore::new(), String::new());
            for routes in configurations {
                moves = start(&disk, routes).await;
            }
            assert_eq!(moves, expected, "{configurations:?}");
        }
    }

    #[tokio::test]
    async fn record_of_a_removed_route_without_messages_is_deleted() {
        let disk = FaultyStore::new();
        for routes in ["a1x c2x", "", ""] {
            start(&disk, routes).await;
        }
        assert_eq!(disk.rows(Table::Route as u8).await, 1);
    }
}
