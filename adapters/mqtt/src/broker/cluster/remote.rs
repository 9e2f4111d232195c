//! The subscribers on the other shards of a cluster.
//!
//! Each shard has a copy of the filters of all others. A publish is matched against them like
//! against local subscriptions, and queued on the [`Link`] to each shard that needs it. The tasks in
//! `mesh` move the messages and the filters.

mod exchange;
mod filters;
mod interest;
mod link;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use weida_bridge::cluster::MAX_SHARDS;

use self::exchange::DeliveredExchanges;
pub(crate) use self::exchange::Exchange;
use self::filters::RemoteFilters;
use self::interest::Interest;
pub(crate) use self::interest::{FilterChange, ShareLoad};
use self::link::{Completion, Link};
pub(crate) use self::link::{Forward, ForwardMode, ForwardResult, Forwarded};
use crate::broker::router::{FanOut, Message, PublishContext, ShareGroup};
use crate::codec::{QoS, TopicFilter};
use crate::config::ShareStrategy;

/// The most times that a message is passed on because its shared subscription has left the shard.
const MAX_HOPS: u8 = 4;

/// One shard's view of all others.
#[derive(Debug)]
pub(crate) struct Peers {
    /// The number of this shard.
    own: usize,
    /// By shard. The link to this shard is unused.
    links: Box<[Link]>,
    /// One bit for each shard whose filters have not arrived yet. It gets every message.
    unknown: AtomicU64,
    /// By listener group, including groups that this shard does not have yet.
    filters: Mutex<HashMap<Arc<str>, Arc<RwLock<RemoteFilters>>>>,
    /// The highest version of a retained message that this shard has seen.
    clock: AtomicU64,
    /// The token that closes this shard's connections.
    pub(crate) stop: OnceLock<CancellationToken>,
    pub(crate) interest: Interest,
    pub(crate) delivered: DeliveredExchanges,
}

/// The subscriptions of a shard that get a forwarded message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Audience {
    /// All sessions, and these shared subscriptions.
    With(BTreeSet<Bytes>),
    /// All sessions, and all shared subscriptions except these.
    Without(BTreeSet<Bytes>),
    /// Only this shared subscription.
    Share(Bytes),
}

/// The part of [`Peers`] that one listener group uses.
#[derive(Debug)]
pub(crate) struct RemoteGroup {
    name: Arc<str>,
    peers: Arc<Peers>,
    filters: Arc<RwLock<RemoteFilters>>,
    strategy: ShareStrategy,
}

impl Audience {
    pub(crate) const fn includes_sessions(&self) -> bool {
        !matches!(self, Self::Share(_))
    }

    pub(crate) fn includes_share(&self, filter: &Bytes) -> bool {
        match self {
            Self::With(filters) => filters.contains(filter),
            Self::Without(filters) => !filters.contains(filter),
            Self::Share(only) => only == filter,
        }
    }

    /// Returns the shared subscriptions that get the message from no other shard.
    pub(crate) fn assigned_shares(&self) -> impl Iterator<Item = &Bytes> {
        let (several, only) = match self {
            Self::With(filters) => (Some(filters), None),
            Self::Without(_) => (None, None),
            Self::Share(only) => (None, Some(only)),
        };
        several.into_iter().flatten().chain(only)
    }

    pub(crate) fn has_assigned_shares(&self) -> bool {
        self.assigned_shares().next().is_some()
    }

    /// Returns the approximate size of the filters in bytes.
    fn cost(&self) -> usize {
        let cost = |filter: &Bytes| size_of::<Bytes>() + filter.len();
        match self {
            Self::With(filters) | Self::Without(filters) => filters.iter().map(cost).sum(),
            Self::Share(only) => cost(only),
        }
    }
}

impl Peers {
    pub(crate) fn new(own: usize, shards: usize) -> Self {
        let peers = Self {
            own,
            links: (0..shards).map(|_| Link::default()).collect(),
            unknown: AtomicU64::new(0),
            filters: Mutex::default(),
            clock: AtomicU64::new(0),
            stop: OnceLock::new(),
            interest: Interest::new(own, shards),
            delivered: DeliveredExchanges::default(),
        };
        peers.unknown.store(peers.others_mask(), Ordering::Relaxed);
        peers
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.get().is_some_and(CancellationToken::is_cancelled)
    }

    /// Returns the numbers of the other shards.
    pub(crate) fn others(&self) -> impl Iterator<Item = usize> + use<> {
        shards_in(self.others_mask())
    }

    fn others_mask(&self) -> u64 {
        (u64::MAX >> (MAX_SHARDS - self.links.len())) & !(1 << self.own)
    }

    pub(crate) fn link(&self, shard: usize) -> &Link {
        &self.links[shard]
    }

    /// Returns the filters that the other shards have in a listener group.
    fn filters(&self, group: &str) -> Arc<RwLock<RemoteFilters>> {
        let mut filters = self.filters.lock();
        Arc::clone(filters.entry(group.into()).or_default())
    }

    /// Applies changes to the filters of `shard`. With `replaces_all`, they are all of its filters.
    ///
    /// The filters stay valid while the shard is unreachable, because its persistent sessions still
    /// need their messages.
    pub(crate) fn apply(&self, shard: usize, changes: &[FilterChange], replaces_all: bool) {
        let mut groups = HashMap::<Arc<str>, Vec<_>>::new();
        if replaces_all {
            groups.extend(
                self.filters
                    .lock()
                    .keys()
                    .map(|group| (Arc::clone(group), Vec::new())),
            );
        }
        for FilterChange(group, filter, load) in changes {
            groups
                .entry(Arc::clone(group))
                .or_default()
                .push((filter, *load));
        }
        for (group, changes) in groups {
            let table = self.filters(&group);
            let mut table = table.write();
            if replaces_all {
                table.clear(shard);
            }
            for (filter, load) in changes {
                table.set(shard, filter, load);
            }
        }
        self.unknown.fetch_and(!(1 << shard), Ordering::Release);
    }

    /// Returns whether the filters of all other shards have arrived.
    pub(crate) fn knows_all(&self) -> bool {
        self.unknown.load(Ordering::Acquire) == 0
    }

    pub(crate) fn clock(&self) -> u64 {
        self.clock.load(Ordering::Relaxed)
    }

    /// Makes all later versions of retained messages higher than `version`.
    pub(crate) fn observe(&self, version: u64) {
        self.clock.fetch_max(version, Ordering::Relaxed);
    }

    /// Returns a version that no other shard uses, from a hybrid logical clock.
    pub(crate) fn next_version(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        let micros = since_epoch.unwrap_or_default().as_micros() as u64;
        let (clock, step) = (&self.clock, MAX_SHARDS as u64);
        let next = |last: u64| micros.max(last / step + 1) * step + self.own as u64;
        let update = |last| Some(next(last));
        let (Ok(last) | Err(last)) =
            clock.fetch_update(Ordering::Relaxed, Ordering::Relaxed, update);
        next(last)
    }
}

impl RemoteGroup {
    pub(crate) fn new(peers: &Arc<Peers>, name: &Arc<str>, strategy: ShareStrategy) -> Self {
        Self {
            name: Arc::clone(name),
            peers: Arc::clone(peers),
            filters: peers.filters(name),
            strategy,
        }
    }

    pub(crate) const fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// Counts a local subscription, so that the other shards learn of its filter.
    pub(crate) fn add_local(&self, filter: &[u8]) {
        self.peers.interest.add(&self.name, filter);
    }

    pub(crate) fn remove_local(&self, filter: &[u8]) {
        self.peers.interest.remove(&self.name, filter);
    }

    /// Tells the other shards how many messages a shared subscription can take here.
    pub(crate) fn set_local_load(&self, filter: &[u8], load: ShareLoad) {
        self.peers.interest.set_load(&self.name, filter, load);
    }

    /// Returns a future that completes when all shards forward the messages for the local `filter`,
    /// or `None` if they already do.
    pub(crate) fn registration(&self, filter: &[u8]) -> Option<impl Future<Output = ()> + use<>> {
        self.peers.interest.registration(&self.name, filter)
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        !self.filters.read().is_empty()
    }

    pub(crate) fn has_subscribers_below(&self, prefix: &[u8]) -> bool {
        self.filters.read().matches_below(prefix)
    }

    /// Returns whether a shared subscription may have members on another shard, or at the next
    /// owner of this one.
    pub(crate) fn may_have_members(&self, filter: &[u8]) -> bool {
        self.peers.is_stopping()
            || !self.peers.knows_all()
            || self.filters.read().share(filter).is_some()
    }

    /// Returns the shared subscriptions that have members on other shards.
    pub(crate) fn shares(&self) -> Vec<TopicFilter> {
        let parse = |filter: &Bytes| TopicFilter::parse(str::from_utf8(filter).ok()?).ok();
        self.filters.read().shares().filter_map(parse).collect()
    }

    /// Returns a shard that can take the messages of a shared subscription. With `must_be_ready`,
    /// only one that can deliver them now.
    pub(crate) fn shard_for(&self, filter: &[u8], must_be_ready: bool) -> Option<usize> {
        let table = self.filters.read();
        let share = table.share(filter)?;
        let (shard, is_ready) = share.choose(&self.peers, None, share.next_turn(), true);
        (is_ready || !must_be_ready).then_some(shard)
    }

    /// Returns a shard whose filters have not arrived, and which may therefore have any subscriber.
    pub(crate) fn unknown_shard(&self) -> Option<usize> {
        shards_in(self.peers.unknown.load(Ordering::Acquire)).next()
    }

    /// Passes a message to the members of a shared subscription on `shard`. After too many `hops`,
    /// the result is [`ForwardResult::Unknown`] instead.
    pub(crate) fn pass_on(
        &self,
        shard: usize,
        filter: &Bytes,
        message: &Arc<Message>,
        mode: ForwardMode,
        hops: u8,
    ) -> Arc<Forwarded> {
        let forwarded = Arc::<Forwarded>::default();
        let forward = Forward {
            group: Arc::clone(&self.name),
            message: Arc::clone(message),
            audience: Audience::Share(filter.clone()),
            mode,
            origin: None,
            is_retained: false,
            is_at_most_once: false,
            publisher: None,
            order_key: None,
            is_exclusive: false,
            skipped: Vec::new(),
            hops,
            exchange: None,
        };
        let completion = Completion::Waiter(forwarded.add_part());
        if hops <= MAX_HOPS {
            self.peers.link(shard).push(forward, Some(completion));
        }
        forwarded
    }

    /// Forwards a message to the shards that need it. Removes those of the local `groups`, which
    /// are sorted by filter, whose copy goes to a member on another shard.
    pub(in crate::broker) fn forward<M: FnOnce() -> Arc<Message>>(
        &self,
        topic: &[u8],
        groups: &mut Vec<&Arc<ShareGroup>>,
        has_local_sessions: bool,
        fan_out: &mut FanOut<'_, M>,
    ) {
        // This is read first, because a shard becomes known after its filters are in the table.
        let unknown = self.peers.unknown.load(Ordering::Acquire);
        let table = self.filters.read();
        let mut targets = match fan_out.context.forward.is_retained {
            true => self.peers.others_mask(),
            false => unknown | table.shards_with_sessions(topic),
        };
        let mut assigned = BTreeMap::new();
        table.visit_shares(topic, |share| {
            let position = groups.binary_search_by_key(&&share.filter, |own| own.filter());
            let own = position.ok().map(|position| groups[position].load());
            let (turn, follows_load) = share.turn(self.strategy, topic, fan_out.context.origin);
            let (shard, _) = share.choose(&self.peers, own, turn, follows_load);
            if shard != self.peers.own {
                targets |= 1 << shard;
                assigned.insert(&share.filter, shard);
            }
        });
        groups.retain(|own| !assigned.contains_key(own.filter()));
        if targets == 0 {
            return;
        }
        let Some(message) = fan_out.message().cloned() else {
            return;
        };
        if let Some(exchange) = fan_out.context.forward.exchange {
            exchange.add_shards(&self.peers, targets);
        }
        for shard in shards_in(targets) {
            let filters = |is_here: bool| {
                let filters = assigned
                    .iter()
                    .filter(move |to| (*to.1 == shard) == is_here);
                filters.map(|(filter, _)| Bytes::clone(filter))
            };
            let audience = match unknown & (1 << shard) {
                0 => Audience::With(filters(true).collect()),
                _ => {
                    let own = groups.iter().map(|own| own.filter().clone());
                    Audience::Without(filters(false).chain(own).collect())
                }
            };
            let forward = Forward {
                is_exclusive: targets.is_power_of_two() && groups.is_empty() && !has_local_sessions,
                ..self.describe(shard, &message, audience, &fan_out.context)
            };
            let link = self.peers.link(shard);
            let is_up = link.is_up();
            if !is_up && !forward.is_reliable() {
                continue;
            }
            let completion = match fan_out.context.tracker {
                Some(tracker) => {
                    let is_shared = forward.audience.has_assigned_shares();
                    Some(Completion::Ticket(tracker.forwarding(is_shared)))
                }
                // A QoS 0 publisher waits for a shard without an owner only to avoid a loss.
                None if !is_up
                    && message.publish().qos == QoS::AtMostOnce
                    && !link.is_congested() =>
                {
                    None
                }
                None => {
                    let forwarded = fan_out.result.forwarded.get_or_insert_default();
                    Some(Completion::Waiter(forwarded.add_part()))
                }
            };
            link.push(forward, completion);
        }
    }

    fn describe(
        &self,
        shard: usize,
        message: &Arc<Message>,
        audience: Audience,
        context: &PublishContext<'_>,
    ) -> Forward {
        Forward {
            group: Arc::clone(&self.name),
            message: Arc::clone(message),
            audience,
            mode: match context.tracker {
                Some(tracker) => ForwardMode::Routed {
                    confirm: tracker.confirm,
                    backpressure: tracker.backpressure,
                },
                None if context.receivers.is_some() => ForwardMode::Request,
                None => ForwardMode::Client,
            },
            origin: context.origin,
            is_retained: context.forward.is_retained,
            is_at_most_once: context.forward.is_at_most_once,
            publisher: context.forward.publisher.cloned(),
            order_key: context
                .forward
                .order_key
                .filter(|_| !context.forward.is_retained),
            is_exclusive: false,
            skipped: context
                .tracker
                .map(|tracker| tracker.skipped_on(shard))
                .unwrap_or_default(),
            hops: 0,
            exchange: context.forward.exchange.cloned(),
        }
    }
}

/// Returns the numbers of the bits that are set.
fn shards_in(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let shard = (mask != 0).then(|| mask.trailing_zeros() as usize)?;
        mask &= mask - 1;
        Some(shard)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_follow_a_clock_that_is_ahead() {
        let (ours, theirs) = (Peers::new(0, MAX_SHARDS), Peers::new(63, MAX_SHARDS));
        theirs.observe(u64::MAX / 2);
        let first = theirs.next_version();
        ours.observe(first);
        let (second, concurrent) = (ours.next_version(), theirs.next_version());
        assert!(first < second && first < concurrent && second != concurrent);
        assert!(theirs.others().eq(0..63));
    }
}
