//! Who gets a message: the subscriptions of one listener group and the fan-out over them.
//!
//! Publishing walks one immutable version of the trie; subscribing replaces it. No publish takes
//! a lock that a subscriber holds, and no message passes a channel: copies go straight into the
//! queues of the sessions. [mqtt 2]

mod demand;
mod message;
mod replay;
mod retained;
mod settlement;
mod shared;
mod table;
mod trie;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;

pub(crate) use demand::{Demand, SinkWaker};
pub(crate) use message::{Message, Stored, seconds_left};
pub(crate) use replay::Replays;
pub(crate) use retained::{NoPlace, Retained, RetainedQuota};
pub(crate) use settlement::{
    Placement, Placements, Recipient, Settlement, Status, Ticket, Tracker,
};
use shared::{Handed, Shares};
pub(crate) use shared::{Memberships, ShareGroup, ShareTerms, give_back};
use table::Table;
pub(crate) use trie::Trie;

use crate::codec::{QoS, SubscribeOptions, SubscriptionId, SubscriptionIds, TopicFilter};
use crate::session::{Enqueued, MessageCopy, Room, Session, Token, Wakes};
use crate::store::keys::StoredKey;

/// How the text of a shared filter begins.
const SHARE: &[u8] = b"$share/";

/// What one session keeps at one filter.
#[derive(Debug, Clone)]
pub(crate) struct Subscription {
    pub(crate) session: Arc<Session>,
    pub(crate) options: SubscribeOptions,
    pub(crate) id: Option<SubscriptionId>,
    /// Copies must be checked against the session's deny filters.
    pub(crate) filtered: bool,
}

/// Subscriptions and retained messages of one listener group.
#[derive(Debug)]
pub(crate) struct Router {
    trie: ArcSwap<Trie<Subscription>>,
    /// Serialises changes; readers never take it.
    changing: Mutex<()>,
    shares: Shares,
    retained: Retained,
    demand: Demand,
}

/// What a publish needs beside its message.
#[derive(Debug, Default)]
pub(crate) struct Publication<'a> {
    /// Number of the session that published, for No Local; `None` for a route or an answer, which everybody gets.
    pub(crate) origin: Option<u64>,
    /// Set if the message comes from a route.
    pub(crate) tracker: Option<&'a Tracker<'a>>,
    /// Told the number of each session that has a copy. Then no copy waits for a member of a shared subscription, because
    /// nobody could be told which one it will be.
    pub(crate) receivers: Option<&'a mut Vec<u64>>,
    /// Set by whoever can wait until a full queue has room for the message.
    pub(crate) room: Option<&'a Room>,
    /// Whoever has more to hand out at once wakes the receivers behind the last message.
    pub(crate) wakes: Option<&'a mut Wakes>,
}

/// The group holds as many filters as it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Full;

/// Who got a message.
#[derive(Debug, Default)]
pub(crate) struct Delivered {
    /// Sessions that a subscription selected, dropped copies included.
    pub(crate) matched: usize,
    /// Copies that a full queue dropped.
    pub(crate) dropped: usize,
    /// Some queue is more than half full.
    pub(crate) tight: bool,
    /// Of the copies that were taken: those that outlive the process once they are kept.
    pub(crate) durable: usize,
    /// When every copy for a session that outlives its connection is kept.
    pub(crate) kept: Token,
}

impl Router {
    pub(crate) fn new(retained: Retained, shares: ShareTerms) -> Self {
        Self {
            trie: ArcSwap::default(),
            changing: Mutex::default(),
            shares: Shares::new(shares),
            retained,
            demand: Demand::default(),
        }
    }

    /// Returns the list of route sinks that wait for a subscriber or for room.
    pub(crate) fn demand(&self) -> &Demand {
        &self.demand
    }

    /// Returns whether any subscription can match a topic that starts with `prefix`, which is
    /// empty or ends with `/`.
    pub(crate) fn has_subscribers_below(&self, prefix: &[u8]) -> bool {
        self.trie.load().matches_below(prefix) || self.shares.trie().matches_below(prefix)
    }

    /// What new subscribers are sent first.
    pub(crate) fn retained(&self) -> &Retained {
        &self.retained
    }

    /// Puts or replaces the subscription; true when it is new. Active when this returns.
    ///
    /// # Errors
    ///
    /// [`Full`] when the group already holds `max_total`.
    pub(crate) fn subscribe(
        &self,
        filter: &TopicFilter,
        subscription: Subscription,
        max_total: usize,
    ) -> Result<bool, Full> {
        if filter.is_shared() {
            let max_members = max_total.saturating_sub(self.trie.load().len());
            let joined = self.shares.join(filter, subscription, max_members);
            self.demand.notify();
            return joined;
        }
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut trie = Trie::clone(&self.trie.load());
        let full = trie.len() + self.shares.len() >= max_total;
        let number = subscription.session.number();
        let old = trie.insert(filter.as_bytes(), number, subscription);
        if full && old.is_none() {
            return Err(Full);
        }
        self.trie.store(Arc::new(trie));
        self.demand.notify();
        Ok(old.is_none())
    }

    /// Takes filters of one session away; none of them gets a new copy when this returns.
    pub(crate) fn unsubscribe<'a>(
        &self,
        session: &Session,
        filters: impl IntoIterator<Item = &'a [u8]>,
    ) {
        let mut shared = Vec::new();
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut trie = Trie::clone(&self.trie.load());
        for filter in filters {
            if filter.starts_with(SHARE) {
                shared.push(filter);
            } else {
                trie.remove(filter, session.number());
            }
        }
        self.trie.store(Arc::new(trie));
        for filter in shared {
            self.shares.leave(filter, session);
        }
        self.demand.notify();
    }

    /// Gives shared subscriptions what an earlier run of the process kept for them, and takes that out of `lines`.
    pub(crate) fn restore_lines(&self, lines: &mut HashMap<StoredKey, Vec<(u64, Arc<Message>)>>) {
        self.shares.restore(lines);
    }

    /// The shared subscriptions, as the store knows them.
    pub(crate) fn stored_shares(&self) -> HashMap<StoredKey, Arc<ShareGroup>> {
        self.shares.stored()
    }

    /// Whether a message of this topic would be kept for anybody.
    pub(crate) fn keeps(&self, topic: &[u8]) -> bool {
        let mut keeps = false;
        let mut look = |subscription: &Subscription| {
            let qos = subscription.options.max_qos;
            keeps |= qos != QoS::AtMostOnce && subscription.session.keeper().keeps();
        };
        let trie = self.trie.load();
        trie.visit(topic, |table| table.iter().for_each(|(_, it)| look(it)));
        let shares = self.shares.trie();
        let mut shared = false;
        shares.visit(topic, |groups| {
            shared |= groups.iter().any(|(_, group)| group.keeps());
        });
        keeps || shared
    }

    /// Subscriptions held, members of shared ones included.
    pub(crate) fn len(&self) -> usize {
        self.trie.load().len() + self.shares.len()
    }

    /// Returns whether there is more than one subscription. A shared one counts once.
    pub(crate) fn has_several_subscriptions(&self) -> bool {
        self.trie.load().len() + self.shares.trie().len() > 1
    }

    /// Gives every matching session one copy, and one to a member of each matching shared subscription.
    ///
    /// `make` is asked once, and only when somebody matches.
    pub(crate) fn publish(
        &self,
        topic: &[u8],
        publication: Publication<'_>,
        make: impl FnOnce() -> Arc<Message>,
    ) -> Delivered {
        let trie = self.trie.load();
        let mut only: Option<&Table<u64, Subscription>> = None;
        let mut several: Vec<&Table<u64, Subscription>> = Vec::new();
        trie.visit(topic, |table| match only {
            None => only = Some(table),
            Some(_) => several.push(table),
        });
        let mut fan = Fan {
            message: None,
            make: Some(make),
            publication,
            delivered: Delivered::default(),
        };
        let shares = self.shares.trie();
        if shares.len() > 0 {
            shares.visit(topic, |groups| {
                groups.iter().for_each(|(_, group)| fan.share(group));
            });
        }
        let Some(only) = only else {
            return fan.delivered;
        };
        if several.is_empty() {
            for (_, subscription) in only.iter() {
                fan.copy(std::slice::from_ref(&subscription));
            }
            return fan.delivered;
        }
        // Overlapping filters: one copy per session, at the highest QoS, with every identifier.
        let tables = std::iter::once(only).chain(several);
        let mut hits: Vec<(u64, &Subscription)> = tables
            .flat_map(|table| table.iter().map(|(n, s)| (*n, s)))
            .collect();
        hits.sort_unstable_by_key(|(number, _)| *number);
        let mut group = Vec::new();
        for of_one in hits.chunk_by(|(a, _), (b, _)| a == b) {
            group.clear();
            group.extend(of_one.iter().map(|(_, subscription)| *subscription));
            fan.copy(&group);
        }
        fan.delivered
    }
}

/// One publish being handed out.
struct Fan<'a, M> {
    message: Option<Arc<Message>>,
    make: Option<M>,
    publication: Publication<'a>,
    delivered: Delivered,
}

impl<M: FnOnce() -> Arc<Message>> Fan<'_, M> {
    fn message(&mut self) -> Option<&Arc<Message>> {
        if let Some(make) = self.make.take() {
            self.message = Some(make());
        }
        self.message.as_ref()
    }

    /// This session has a copy, or will have it when its client is back.
    fn reached(&mut self, number: u64) {
        if let Some(receivers) = &mut self.publication.receivers {
            receivers.push(number);
        }
    }

    /// One copy for one member of a shared subscription.
    fn share(&mut self, group: &Arc<ShareGroup>) {
        let Some(message) = self.message().cloned() else {
            return;
        };
        let acknowledged = message.publish().qos != QoS::AtMostOnce;
        let durable = usize::from(acknowledged && group.keeps());
        let (handed, kept) = group.take(&message, &self.publication);
        self.delivered.kept = self.delivered.kept.max(kept);
        match handed {
            Handed::To(number) => {
                self.delivered.matched += 1;
                self.delivered.durable += durable;
                self.reached(number);
            }
            Handed::Waits => {
                self.delivered.matched += 1;
                self.delivered.durable += durable;
                // Members share our workers: they get their turn before more comes in.
                self.delivered.tight = true;
            }
            Handed::Dropped | Handed::TooLarge => {
                self.delivered.matched += 1;
                self.delivered.dropped += 1;
            }
            Handed::Nobody => {}
        }
    }

    /// One copy for one session out of all its matching subscriptions.
    fn copy(&mut self, subscriptions: &[&Subscription]) {
        let origin = self.publication.origin;
        let wanted =
            |s: &&&Subscription| !(s.options.no_local && Some(s.session.number()) == origin);
        let mut matching = subscriptions.iter().filter(wanted);
        let Some(first) = matching.next() else {
            return;
        };
        let session = &first.session;
        let Some(message) = self.message().cloned() else {
            return;
        };
        let mut granted = first.options.max_qos;
        let mut as_published = first.options.retain_as_published;
        let mut filtered = first.filtered;
        let mut subscription_ids = SubscriptionIds::default();
        if let Some(id) = first.id {
            subscription_ids.push(id);
        }
        for other in matching {
            granted = granted.max(other.options.max_qos);
            as_published |= other.options.retain_as_published;
            filtered |= other.filtered;
            if let Some(id) = other.id {
                subscription_ids.push(id);
            }
        }
        if !session.may_get(filtered, message.topic()) {
            return;
        }
        let qos = message.publish().qos.min(granted);
        let retain = message.publish().retain && as_published;
        let copy = MessageCopy {
            retain,
            subscription_ids,
            ..MessageCopy::new(message, qos)
        };
        self.delivered.matched += 1;
        let wakes = self.publication.wakes.as_deref_mut();
        let (enqueued, kept) = match self.publication.tracker {
            Some(tracker) if tracker.skips(session.number()) => return,
            Some(tracker) => session.enqueue_routed(copy, tracker, wakes),
            None => session.enqueue(copy, self.publication.room, wakes),
        };
        self.delivered.kept = self.delivered.kept.max(kept);
        if matches!(enqueued, Enqueued::Dropped | Enqueued::EndSession) {
            self.delivered.dropped += 1;
            // Its reader needs a turn even more.
            self.delivered.tight = true;
            return;
        }
        let durable = qos != QoS::AtMostOnce && session.keeper().keeps();
        self.delivered.durable += usize::from(durable);
        self.delivered.tight |= enqueued == Enqueued::Tight;
        self.reached(session.number());
    }
}

#[cfg(test)]
pub(crate) fn test_message(topic: &str) -> Arc<Message> {
    use crate::codec::{Publish, TopicName};
    let publish = Publish {
        qos: QoS::AtLeastOnce,
        topic: TopicName::parse(topic).unwrap(),
        ..Publish::default()
    };
    Arc::new(Message::new(publish, tokio::time::Instant::now()))
}

#[cfg(test)]
pub(crate) fn test_router() -> Router {
    tests::router()
}

#[cfg(test)]
mod tests;
