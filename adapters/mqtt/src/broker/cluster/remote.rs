//! The subscribers on the other shards of a cluster.
//!
//! Each shard has a copy of the filters of all others. A publish is matched against them like
//! against local subscriptions, and queued on the [`Link`] to each shard that needs it. Nothing
//! here does I/O. The tasks in `mesh` move the messages and the filters.

mod filters;
mod forward;
mod interest;
mod link;
mod result;
mod rounds;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::cluster::MAX_SHARDS;

use self::filters::RemoteFilters;
pub(crate) use self::forward::{
    Audience, Content, ContentFrame, Forward, ForwardMode, Header, PublishFrame,
};
use self::interest::Interest;
pub(crate) use self::interest::{FilterChange, ShareLoad};
pub(super) use self::link::{ConfirmedFilters, TICK};
use self::link::{Link, WHOLE_SHARD};
use self::result::Completion;
pub(crate) use self::result::{ForwardResult, Forwarded};
use self::rounds::Rounds;
#[cfg(test)]
pub(super) use self::tests::unix_micros;
use super::wills::{Births, WillMark};
use crate::broker::router::{FanOut, Message, ShareGroup};
use crate::broker::session::{Journal, JournalToken};
use crate::broker::store::rows::LinkRow;
use crate::codec::{QoS, TopicFilter};
use crate::config::ShareStrategy;

/// The most times that a message is passed on because its shared subscription has left the shard,
/// unless it is stored.
const MAX_HOPS: u8 = 4;

/// One shard's view of all others.
#[derive(Debug)]
pub(crate) struct Peers {
    /// The number of this shard.
    pub(super) own: usize,
    /// By shard. The link to this shard is unused.
    links: Box<[Link]>,
    /// One bit for each shard whose filters are not in the log. It gets every message.
    unknown: AtomicU64,
    created_at: Instant,
    /// Nanoseconds after `created_at`. Until then, no SUBACK is sent for a filter that is missing
    /// here. After that, every shard gets every message.
    complete_until: AtomicU64,
    /// By listener group, including groups that this shard does not have yet.
    filters: Mutex<HashMap<Arc<str>, Arc<RwLock<RemoteFilters>>>>,
    /// The highest version of a retained message that this shard has seen.
    pub(super) clock: AtomicU64,
    /// The token that closes this shard's connections.
    pub(crate) stop: OnceLock<CancellationToken>,
    pub(crate) interest: Interest,
    /// The comparisons of the retained messages with those of each shard.
    pub(super) comparisons: Rounds,
    pub(super) births: Mutex<Births>,
}

/// The part of [`Peers`] that one listener group uses.
#[derive(Debug)]
pub(crate) struct RemoteGroup {
    pub(super) name: Arc<str>,
    peers: Arc<Peers>,
    filters: Arc<RwLock<RemoteFilters>>,
    strategy: ShareStrategy,
}

impl Peers {
    /// Creates the view of shard `own`.
    pub(crate) fn new(own: usize, shards: usize, journal: &Arc<dyn Journal>) -> Self {
        let link = |shard| Link::new(shard, shards, journal);
        let peers = Self {
            own,
            links: (0..shards).map(link).collect(),
            unknown: AtomicU64::new(0),
            created_at: Instant::now(),
            complete_until: AtomicU64::new(0),
            filters: Mutex::default(),
            clock: AtomicU64::new(0),
            stop: OnceLock::new(),
            interest: Interest::new(own, shards),
            comparisons: Rounds::new(shards, own),
            births: Mutex::new(Births::new(journal)),
        };
        peers.others().for_each(|shard| peers.forget(shard));
        peers
    }

    /// Queues the messages that the previous owner has stored, and continues its sequence numbers.
    pub(crate) fn restore(&self, positions: Vec<(Bytes, LinkRow)>, rows: Vec<(Bytes, Bytes)>) {
        let link = |key: Bytes| self.links.get(usize::from(*key.get(1)?));
        for (key, positions) in positions.into_iter().filter(|(key, _)| key.len() == 2) {
            link(key).inspect(|link| link.restore_positions(positions));
        }
        for (key, row) in rows {
            link(key).and_then(|link| link.restore(&row));
        }
    }

    /// Restores the birth messages that the previous owner has stored.
    pub(crate) fn restore_births(&self, rows: Vec<(Bytes, (u64, u64))>) {
        for (key, birth) in rows {
            self.observe(birth.0);
            self.births.lock().restore(&key, birth);
        }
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
            let known = self.filters.lock();
            groups.extend(known.keys().map(|group| (Arc::clone(group), Vec::new())));
        }
        for ((group, filter, is_durable), load) in changes {
            let slot = shard + usize::from(*is_durable) * MAX_SHARDS;
            let group = groups.entry(Arc::clone(group)).or_default();
            group.push((slot, filter, *load));
        }
        for (group, changes) in groups {
            let table = self.filters(&group);
            let mut table = table.write();
            if replaces_all {
                table.clear(shard);
            }
            for (slot, filter, load) in changes {
                table.set(slot, filter, load);
            }
        }
        self.unknown.fetch_and(!(1 << shard), Ordering::Release);
    }

    /// Sends every message to `shard`, until all of its filters are applied again.
    pub(super) fn forget(&self, shard: usize) {
        let bit = 1 << shard & self.others_mask();
        self.unknown.fetch_or(bit, Ordering::Release);
    }

    pub(super) fn set_complete_until(&self, until: Instant) {
        let nanos = (until - self.created_at).as_nanos() as u64;
        self.complete_until.store(nanos, Ordering::Release);
    }

    /// Returns one bit for each shard that may have filters that are missing here. Call this before
    /// reading the filters, because they are stored before they count as known.
    fn uncertain(&self) -> u64 {
        let until = self.complete_until.load(Ordering::Acquire);
        match self.created_at.elapsed().as_nanos() < until.into() {
            true => self.unknown.load(Ordering::Acquire),
            false => self.others_mask(),
        }
    }

    /// Returns whether the filters of all other shards are known.
    pub(crate) fn knows_all(&self) -> bool {
        self.uncertain() == 0
    }

    pub(crate) fn clock(&self) -> u64 {
        self.clock.load(Ordering::Relaxed)
    }

    /// Makes all later versions of retained messages higher than `version`.
    pub(crate) fn observe(&self, version: u64) {
        self.clock.fetch_max(version, Ordering::Relaxed);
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

    /// See [`Births::admits`].
    pub(crate) fn admits(&self, topic: &[u8], mark: Option<WillMark>) -> bool {
        mark.is_none_or(|mark| {
            self.peers.observe(mark.version);
            let key = mark.key(&self.name, topic);
            self.peers.births.lock().admits(key, mark)
        })
    }

    /// Counts a new local subscription with a `change` of 1, and one that has ended with -1.
    pub(crate) fn count_local(&self, filter: &[u8], is_durable: bool, change: isize) {
        (self.peers.interest).count(&self.name, filter, is_durable, change);
    }

    /// Tells the other shards how many messages a shared subscription can take here.
    pub(crate) fn set_local_load(&self, filter: &[u8], load: ShareLoad) {
        self.peers.interest.set_load(&self.name, filter, load);
    }

    /// Returns a future that completes when all shards forward the messages for the local `filter`,
    /// or `None` if they already do.
    pub(crate) fn registration(&self, filter: &[u8]) -> Option<impl Future<Output = ()> + use<>> {
        let interest = &self.peers.interest;
        let version = interest.version(&self.name, filter)?;
        (!interest.versions.is_finished(version)).then(|| interest.versions.wait(version))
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

    /// Returns whether a QoS 1 or 2 message on `topic` needs a shard that cannot take it.
    /// `is_local` returns whether a shared subscription has a queue here.
    pub(super) fn refuses(&self, topic: &[u8], is_local: impl Fn(&Bytes) -> bool) -> bool {
        let refuses = |shard: usize| self.peers.link(shard).refuses(true);
        if !self.peers.others().any(refuses) {
            return false;
        }
        let uncertain = self.peers.uncertain();
        let table = self.filters.read();
        let slots = table.shards_with_sessions(topic);
        let mut is_refused = shards_in((slots >> MAX_SHARDS) as u64 | uncertain).any(refuses)
            || shards_in(slots as u64).any(|shard| self.peers.link(shard).refuses(false));
        table.visit_shares(topic, |share| {
            is_refused |= share.shards.iter().all(|to| refuses(to.0)) && !is_local(&share.filter);
        });
        is_refused
    }

    /// Passes a message to the members of a shared subscription on `shard`. A client's QoS 1 or 2
    /// message is stored, and the token commits then. For another, the result after too many `hops`
    /// is [`ForwardResult::Unknown`].
    pub(crate) fn pass_on(
        &self,
        shard: usize,
        filter: &Bytes,
        message: &Arc<Message>,
        mode: ForwardMode,
        hops: u8,
    ) -> (Forwarded, JournalToken) {
        let is_once = mode == ForwardMode::Client && message.publish().qos != QoS::AtMostOnce;
        let mut header = Header {
            group: Arc::clone(&self.name),
            mode,
            hops,
            is_once,
            ..Header::default()
        };
        header.audience.assigned.insert(filter.clone());
        let content = Content {
            message: Arc::clone(message),
            is_retained: false,
            publisher: None,
        };
        let (link, mut forwarded) = (self.peers.link(shard), Forwarded::default());
        let completion = forwarded.add_part(link.is_congested());
        let mut forward = Forward::durable(header, content);
        forward.is_repeatable = hops > 0;
        let commit = (is_once || hops <= MAX_HOPS).then(|| link.push(forward, completion));
        (forwarded, commit.unwrap_or_default())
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
        let uncertain = self.peers.uncertain();
        let table = self.filters.read();
        let slots = table.shards_with_sessions(topic);
        let mut durable = uncertain | (slots >> MAX_SHARDS) as u64;
        let mut assigned = BTreeMap::new();
        table.visit_shares(topic, |share| {
            let position = groups.binary_search_by_key(&&share.filter, |own| own.filter());
            let own = position.ok().map(|position| groups[position].load());
            let (turn, follows_load) = share.turn(self.strategy, topic, fan_out.context.origin);
            let (shard, _) = share.choose(&self.peers, own, turn, follows_load);
            if shard != self.peers.own {
                durable |= 1 << shard;
                assigned.insert(&share.filter, shard);
            }
        });
        groups.retain(|own| !assigned.contains_key(own.filter()));
        let subscribed = durable | slots as u64;
        let options = &fan_out.context.forward;
        let targets = match options.is_retained || (options.mark.is_some() && !options.is_will) {
            true => self.peers.others_mask(),
            false => subscribed,
        };
        let Some(message) = (targets != 0).then(|| fan_out.message().cloned()).flatten() else {
            return;
        };
        let (context, qos) = (&fan_out.context, message.publish().qos);
        let (options, tracker) = (&context.forward, context.tracker);
        let mode = match tracker {
            Some(tracker) => ForwardMode::Routed {
                confirm: tracker.confirm,
                backpressure: tracker.backpressure,
            },
            None if context.receivers.is_some() => ForwardMode::Request,
            None => ForwardMode::Client,
        };
        for shard in shards_in(targets) {
            let filters = |is_here: bool| {
                let filters = assigned.iter();
                let filters = filters.filter(move |to| (*to.1 == shard) == is_here);
                filters.map(|(filter, _)| Bytes::clone(filter))
            };
            let has = |mask: u64| mask & (1 << shard) != 0;
            let own = groups.iter().map(|own| own.filter().clone());
            let header = Header {
                group: Arc::clone(&self.name),
                audience: Audience {
                    has_sessions: true,
                    assigned: filters(true).collect(),
                    all_except: has(uncertain).then(|| filters(false).chain(own).collect()),
                },
                mode,
                origin: context.origin,
                is_exclusive: targets.is_power_of_two() && groups.is_empty() && !has_local_sessions,
                skipped: tracker.map_or_else(Vec::new, |tracker| tracker.skipped_on(shard)),
                hops: 0,
                mark: options.mark,
                is_once: mode == ForwardMode::Client && qos == QoS::ExactlyOnce && has(subscribed),
            };
            let forward = Forward {
                header,
                content: Content {
                    message: Arc::clone(&message),
                    is_retained: options.is_retained,
                    publisher: options.publisher.cloned(),
                },
                has_subscribers: has(subscribed),
                is_durable: has(durable) && qos != QoS::AtMostOnce && !options.is_at_most_once,
                is_at_most_once: options.is_at_most_once,
                is_will: options.is_will,
                is_repeatable: options.is_repeatable,
                order_key: options.order_key.filter(|_| !options.is_retained),
            };
            let (link, header) = (self.peers.link(shard), &forward.header);
            if !(link.is_up() || forward.is_reliable()) || header.skipped.contains(&WHOLE_SHARD) {
                continue;
            }
            let is_shared = !header.audience.assigned.is_empty();
            let completion = match tracker {
                Some(tracker) => Completion::Ticket(tracker.forwarding(is_shared)),
                None => {
                    (fan_out.result.forwarded.get_or_insert_default()).add_part(link.is_congested())
                }
            };
            link.push(forward, completion);
        }
    }
}

#[cfg(not(test))]
pub(super) fn unix_micros() -> u64 {
    (std::time::UNIX_EPOCH.elapsed()).map_or(0, |elapsed| elapsed.as_micros() as u64)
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
    use tokio::time::Instant;

    /// Replaces the system clock with the virtual time of a test.
    pub(crate) fn unix_micros() -> u64 {
        thread_local!(static START: Instant = Instant::now());
        (1 << 50) + START.with(Instant::elapsed).as_micros() as u64
    }
}
