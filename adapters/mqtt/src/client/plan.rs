//! Which filters are asked for, in which packets, and how each stands. [mqtt 13: subscribe, options]
//!
//! Each filter has its own Subscription Identifier, so that a copy names the filters that it came
//! for, whether the broker sends one copy for overlapping filters or one for each. Without
//! identifiers, a filter inside another one is left out and served by it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use weida_bridge::store::key_hash;

use crate::codec::{
    Packet, PacketId, QoS, ReasonCode, RetainHandling, Suback, Subscribe, SubscribeFilters,
    SubscribeOptions, SubscribeProperties, SubscriptionId, TopicFilter, TopicName, Unsubscribe,
    UnsubscribeFilters, UserProperties,
};
use crate::state::{Granted, request_id};

/// Filters of one SUBSCRIBE.
const FILTERS_PER_PACKET: usize = 32;
/// Requests without an answer; the rest waits.
const REQUESTS: usize = 64;
/// Between two attempts at a filter that the broker refuses.
const ASK_AGAIN: Duration = Duration::from_secs(60);

const LOWER_QOS: &str =
    "the broker does not grant the route's QoS; lower from.qos or set mqtt.qos_cap = \"lower\"";

/// What one source reads.
#[derive(Debug, Clone)]
pub(crate) struct Wanted {
    pub(crate) filter: TopicFilter,
    pub(crate) qos: QoS,
}

/// The filters of one connection and the sources behind each.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    wanted: Wanted,
    id: SubscriptionId,
    sources: Vec<usize>,
}

/// How the subscription of a source stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The broker has not answered yet.
    Asked,
    /// Messages will come.
    Granted,
    /// None will, for this reason.
    Refused(&'static str),
}

impl Subscriptions {
    /// Merges equal filters into one subscription at their highest QoS.
    pub(crate) fn new(wanted: impl IntoIterator<Item = Wanted>) -> Self {
        let mut entries: Vec<Entry> = Vec::new();
        for (source, wanted) in wanted.into_iter().enumerate() {
            let mut known = entries.iter_mut();
            match known.find(|entry| entry.wanted.filter == wanted.filter) {
                Some(entry) => {
                    entry.wanted.qos = entry.wanted.qos.max(wanted.qos);
                    entry.sources.push(source);
                }
                None => entries.push(Entry {
                    id: subscription_id(&wanted.filter),
                    wanted,
                    sources: vec![source],
                }),
            }
        }
        Self { entries }
    }

    /// Every filter, once.
    pub(super) fn filters(&self) -> impl Iterator<Item = &TopicFilter> {
        self.entries.iter().map(|entry| &entry.wanted.filter)
    }
}

/// Returns the Subscription Identifier of a filter.
///
/// The broker keeps identifiers with the messages that it queues. An identifier therefore depends
/// only on its filter, and keeps its meaning when other routes change. Bit 27 separates it from
/// the small identifiers that version 0.2 counted up.
pub(crate) fn subscription_id(filter: &TopicFilter) -> SubscriptionId {
    let hash = key_hash(&[b"mqtt-subscription", filter.as_bytes()]);
    let hash = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
    SubscriptionId::new(hash >> 5 | 1 << 27).expect("28 bits with one set are a valid identifier")
}

/// What the configuration says about every subscription.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) no_local: bool,
    pub(super) retain_as_published: bool,
    /// The whole retained set is wanted at every connect.
    pub(super) retain_sync: bool,
    /// A lower QoS than wanted is taken.
    pub(super) lower_qos: bool,
}

/// The subscriptions of one connection, asked for and answered.
#[derive(Debug)]
pub(super) struct Plan {
    subscriptions: Arc<Subscriptions>,
    options: Options,
    granted: Granted,
    /// Per entry: the one that serves it, itself unless it lies inside another.
    served_by: Vec<usize>,
    standings: Vec<Standing>,
    backlog: VecDeque<Ask>,
    requests: Vec<(PacketId, Ask)>,
    nth: u32,
    ask_again_at: Option<Instant>,
}

/// What one packet asks for.
#[derive(Debug)]
enum Ask {
    /// These entries.
    For(Vec<usize>),
    /// No more of these filters.
    Without(Vec<TopicFilter>),
    /// The stand-in of this entry. See [`Replacement`].
    StandIn(usize, TopicFilter),
    /// This entry again, without its retained messages.
    Again(usize),
}

/// A subscription to unsubscribe and subscribe again.
///
/// Meanwhile a shared subscription with the same identifier receives its messages, so that the
/// change can duplicate a few of them but loses none.
#[derive(Debug)]
pub(super) struct Replacement {
    pub(super) filter: TopicFilter,
    pub(super) stand_in: TopicFilter,
}

/// A SUBACK that answers no request of ours, or with another number of codes than it had filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("SUBACK does not match a pending SUBSCRIBE")]
pub(super) struct Misfit;

impl Plan {
    pub(super) fn new(
        subscriptions: Arc<Subscriptions>,
        options: Options,
        granted: Granted,
    ) -> Self {
        let count = subscriptions.entries.len();
        let served_by = (0..count)
            .map(|at| match granted.subscription_ids {
                true => at,
                false => widest(&subscriptions.entries, at, |_| true),
            })
            .collect();
        Self {
            subscriptions,
            options,
            granted,
            served_by,
            standings: vec![Standing::Asked; count],
            backlog: VecDeque::new(),
            requests: Vec::new(),
            nth: 0,
            ask_again_at: None,
        }
    }

    /// Asks for everything, and gives up what the broker's session has from `former` times.
    pub(super) fn open(&mut self, former: &[TopicFilter]) {
        let mut ask = Vec::new();
        for at in 0..self.served_by.len() {
            if self.served_by[at] != at {
                continue;
            }
            match self.impossible(at) {
                Some(why) => self.standings[at] = Standing::Refused(why),
                None => ask.push(at),
            }
        }
        self.ask(&ask);
        // Unsubscribing last leaves no gap for the topics that an edited filter still matches.
        let former = former.chunks(FILTERS_PER_PACKET);
        self.backlog
            .extend(former.map(|filters| Ask::Without(filters.to_vec())));
    }

    /// Replaces subscriptions, after the requests of [`open`](Self::open).
    pub(super) fn replace(&mut self, replacements: Vec<Replacement>) {
        for Replacement { filter, stand_in } in replacements {
            let mut filters = self.subscriptions.filters();
            let at = filters.position(|wanted| *wanted == filter);
            if let Some(at) = at.filter(|at| self.impossible(*at).is_none()) {
                self.backlog.push_back(Ask::StandIn(at, stand_in));
            }
        }
    }

    /// What the broker has said that it will not do.
    fn impossible(&self, at: usize) -> Option<&'static str> {
        let Wanted { filter, .. } = &self.subscriptions.entries[at].wanted;
        let granted = &self.granted;
        if self.qos(at) > granted.max_qos && !self.options.lower_qos {
            Some(LOWER_QOS)
        } else if filter.is_shared() && !granted.shared {
            Some("the broker does not support shared subscriptions")
        } else if filter.has_wildcard() && !granted.wildcards {
            Some("the broker does not support wildcard subscriptions")
        } else {
            None
        }
    }

    /// The highest QoS that an entry and those inside it want.
    fn qos(&self, at: usize) -> QoS {
        let served = self.served_by.iter().zip(&self.subscriptions.entries);
        served
            .filter(|(by, _)| **by == at)
            .map(|(_, entry)| entry.wanted.qos)
            .max()
            .unwrap_or_default()
    }

    fn ask(&mut self, entries: &[usize]) {
        // A SUBSCRIBE has one identifier for all of its filters.
        let packets = entries.chunks(match self.granted.subscription_ids {
            true => 1,
            false => FILTERS_PER_PACKET,
        });
        self.backlog
            .extend(packets.map(|entries| Ask::For(entries.to_vec())));
    }

    /// The next request, while not too many wait for their answer.
    pub(super) fn next_packet(&mut self) -> Option<Packet> {
        if self.requests.len() >= REQUESTS {
            return None;
        }
        let ask = self.backlog.pop_front()?;
        let packet_id = request_id(self.nth);
        self.nth = self.nth.wrapping_add(1);
        let packet = match &ask {
            Ask::For(entries) => {
                let filters = entries.iter().map(|at| {
                    let filter = self.filter(*at).clone();
                    (filter, self.subscribe_options(*at))
                });
                self.subscribe(packet_id, entries[0], filters.collect())
            }
            Ask::StandIn(at, stand_in) => self.resubscribe(packet_id, *at, stand_in),
            Ask::Again(at) => self.resubscribe(packet_id, *at, self.filter(*at)),
            Ask::Without(filters) => Packet::Unsubscribe(Unsubscribe {
                packet_id,
                user_properties: UserProperties::default(),
                filters: UnsubscribeFilters::from_iter(filters.iter().cloned()),
            }),
        };
        self.requests.push((packet_id, ask));
        Some(packet)
    }

    fn filter(&self, at: usize) -> &TopicFilter {
        &self.subscriptions.entries[at].wanted.filter
    }

    fn subscribe(&self, packet_id: PacketId, at: usize, filters: SubscribeFilters) -> Packet {
        let id = self.subscriptions.entries[at].id;
        Packet::Subscribe(Subscribe {
            packet_id,
            properties: SubscribeProperties {
                subscription_id: self.granted.subscription_ids.then_some(id),
                ..SubscribeProperties::default()
            },
            filters,
        })
    }

    fn resubscribe(&self, packet_id: PacketId, at: usize, filter: &TopicFilter) -> Packet {
        let options = SubscribeOptions {
            retain_handling: RetainHandling::DoNotSend,
            ..self.subscribe_options(at)
        };
        let filters = SubscribeFilters::from_iter([(filter.clone(), options)]);
        self.subscribe(packet_id, at, filters)
    }

    fn subscribe_options(&self, at: usize) -> SubscribeOptions {
        let shared = self.subscriptions.entries[at].wanted.filter.is_shared();
        let has_all = self.granted.session_present && !self.options.retain_sync;
        SubscribeOptions {
            max_qos: self.qos(at).min(self.granted.max_qos),
            // Beside a shared subscription it is a protocol error. [MQTT-3.8.3-4]
            no_local: self.options.no_local && !shared,
            retain_as_published: self.options.retain_as_published,
            retain_handling: match has_all {
                true => RetainHandling::SendIfNew,
                false => RetainHandling::Send,
            },
        }
    }

    /// The broker answers a SUBSCRIBE: each filter has its own fate.
    ///
    /// # Errors
    ///
    /// [`Misfit`]: whatever it means, it is not for us.
    pub(super) fn on_suback(&mut self, suback: &Suback, now: Instant) -> Result<(), Misfit> {
        let mut requests = self.requests.iter();
        let at = requests.position(|(packet_id, _)| *packet_id == suback.packet_id);
        let entries = match self.requests.swap_remove(at.ok_or(Misfit)?).1 {
            Ask::For(entries) => entries,
            Ask::Again(at) => vec![at],
            Ask::StandIn(at, stand_in) => {
                self.on_stand_in(at, stand_in, suback);
                return Ok(());
            }
            Ask::Without(_) => return Err(Misfit),
        };
        if entries.len() != suback.codes.len() {
            return Err(Misfit);
        }
        let mut too_low = Vec::new();
        for (at, code) in entries.iter().zip(&suback.codes) {
            let given = QoS::from_bits(code.code());
            self.standings[*at] = match given {
                Some(given) if given < self.qos(*at) && !self.options.lower_qos => {
                    too_low.push(self.subscriptions.entries[*at].wanted.filter.clone());
                    Standing::Refused(LOWER_QOS)
                }
                Some(_) => Standing::Granted,
                None => Standing::Refused(why(*code)),
            };
            if matches!(self.standings[*at], Standing::Refused(_)) {
                self.ask_again_at.get_or_insert(now + ASK_AGAIN);
            }
        }
        if !too_low.is_empty() {
            self.backlog.push_back(Ask::Without(too_low));
        }
        if !self.granted.subscription_ids {
            self.serve_anew();
        }
        Ok(())
    }

    fn on_stand_in(&mut self, at: usize, stand_in: TopicFilter, suback: &Suback) {
        let filter = self.filter(at).clone();
        let code = suback.codes.first();
        let granted = code.and_then(|code| QoS::from_bits(code.code()));
        if granted >= Some(self.subscribe_options(at).max_qos) {
            let requests = [Ask::Without(vec![filter]), Ask::Again(at)];
            self.backlog.extend(requests);
        } else {
            warn!(
                filter = filter.as_str(),
                "subscription may still have No Local; change mqtt.client_id if its route must \
                 receive what other routes publish"
            );
        }
        self.backlog.push_back(Ask::Without(vec![stand_in]));
    }

    /// Without identifiers a filter inside another one is served by it, as long as the broker grants that one; else it stands for
    /// itself.
    fn serve_anew(&mut self) {
        let entries = &self.subscriptions.entries;
        let refused = |at: usize| matches!(self.standings[at], Standing::Refused(_));
        let served_by: Vec<_> = (0..entries.len())
            .map(|at| widest(entries, at, |by| !refused(by)))
            .collect();
        let (mut ask, mut without) = (Vec::new(), Vec::new());
        for (at, by) in served_by.iter().enumerate() {
            if self.served_by[at] == *by {
                continue;
            }
            if *by == at {
                ask.push(at);
            } else if self.served_by[at] == at {
                without.push(entries[at].wanted.filter.clone());
            }
        }
        self.served_by = served_by;
        for at in &ask {
            self.standings[*at] = Standing::Asked;
        }
        ask.retain(|at| self.impossible(*at).is_none());
        self.ask(&ask);
        if !without.is_empty() {
            self.backlog.push_back(Ask::Without(without));
        }
    }

    /// The broker answers an UNSUBSCRIBE: gives the filters that it does not have any more, whatever it says.
    pub(super) fn on_unsuback(&mut self, packet_id: PacketId) -> Vec<TopicFilter> {
        let mut requests = self.requests.iter();
        let without =
            |(id, ask): &(PacketId, Ask)| *id == packet_id && matches!(ask, Ask::Without(_));
        let at = requests.position(without);
        match at.map(|at| self.requests.swap_remove(at)) {
            Some((_, Ask::Without(filters))) => filters,
            _ => Vec::new(),
        }
    }

    /// When refused filters are asked for again.
    pub(super) fn ask_again_at(&self) -> Option<Instant> {
        self.ask_again_at
    }

    /// Asks again for what the broker refused.
    pub(super) fn ask_again(&mut self) {
        self.ask_again_at = None;
        let refused: Vec<_> = (0..self.standings.len())
            .filter(|at| self.served_by[*at] == *at)
            .filter(|at| matches!(self.standings[*at], Standing::Refused(_)))
            .filter(|at| self.impossible(*at).is_none())
            .collect();
        self.ask(&refused);
    }

    /// Whether a request waits for its answer.
    pub(super) fn is_waiting(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Whether the broker sends us what is under this topic, for that subscription where it says so.
    pub(super) fn is_read(&self, id: Option<SubscriptionId>, topic: &TopicName) -> bool {
        let entries = self.subscriptions.entries.iter().zip(&self.served_by);
        entries
            .filter(|(_, by)| self.standings[**by] == Standing::Granted)
            .any(|(entry, _)| {
                id.is_none_or(|id| id == entry.id) && entry.wanted.filter.matches(topic)
            })
    }

    /// Whether the broker has answered every request.
    pub(super) fn is_answered(&self) -> bool {
        self.requests.is_empty() && self.backlog.is_empty()
    }

    /// How each source stands now.
    pub(super) fn standings(&self) -> impl Iterator<Item = (usize, Standing)> + '_ {
        let entries = self.subscriptions.entries.iter().zip(&self.served_by);
        entries.flat_map(move |(entry, by)| {
            let standing = self.standings[*by];
            entry.sources.iter().map(move |source| (*source, standing))
        })
    }

    /// Returns the filters that the broker has refused.
    pub(super) fn refused(&self) -> impl Iterator<Item = &TopicFilter> {
        let entries = self.subscriptions.filters().zip(&self.standings);
        entries.filter_map(|(filter, standing)| {
            matches!(standing, Standing::Refused(_)).then_some(filter)
        })
    }
}

/// The widest plain filter that holds this one and may serve it, itself if there is none.
fn widest(entries: &[Entry], at: usize, may: impl Fn(usize) -> bool) -> usize {
    let own = &entries[at].wanted.filter;
    if own.is_shared() {
        return at;
    }
    let mut best = at;
    for (other, entry) in entries.iter().enumerate() {
        let filter = &entry.wanted.filter;
        if may(other) && !filter.is_shared() && filter.contains(&entries[best].wanted.filter) {
            best = other;
        }
    }
    best
}

fn why(code: ReasonCode) -> &'static str {
    match code {
        ReasonCode::NotAuthorized => "the broker rejected the subscription: not authorized",
        ReasonCode::TopicFilterInvalid => {
            "the broker rejected the subscription: invalid topic filter"
        }
        ReasonCode::QuotaExceeded => "the broker rejected the subscription: quota exceeded",
        ReasonCode::SharedSubscriptionsNotSupported => {
            "the broker does not support shared subscriptions"
        }
        ReasonCode::WildcardSubscriptionsNotSupported => {
            "the broker does not support wildcard subscriptions"
        }
        _ => "the broker rejected the subscription",
    }
}

#[cfg(test)]
mod tests;
