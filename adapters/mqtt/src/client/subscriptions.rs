//! Builds the SUBSCRIBE and UNSUBSCRIBE packets of a connection and tracks the status of each
//! filter.
//!
//! Each filter has its own Subscription Identifier, so that a message names the filters that it
//! matched, whether the broker sends one copy for overlapping filters or one for each. Without
//! identifiers, a filter that a wider one covers is not subscribed separately.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use weida_engine::OverlapIndex;

use crate::codec::{
    Packet, PacketId, QoS, ReasonCode, RetainHandling, Suback, Subscribe, SubscribeFilters,
    SubscribeOptions, SubscribeProperties, SubscriptionId, TopicFilter, TopicName, Unsubscribe,
    UnsubscribeFilters, UserProperties,
};
use crate::remedy;
use crate::routes::client::{
    SubscriptionFailure, SubscriptionSpec, SubscriptionStatus, subscription_id,
};
use crate::routes::topic::index_levels;
use crate::state::{NegotiatedParams, request_id};

/// Maximum number of filters in one packet. AWS IoT Core closes the connection over more.
const MAX_FILTERS_PER_PACKET: usize = 8;
/// Maximum number of unacknowledged requests.
const MAX_PENDING_REQUESTS: usize = 64;
/// Delay before retrying a filter that the broker rejected.
const RETRY_DELAY: Duration = Duration::from_secs(60);

const QOS_NOT_GRANTED: SubscriptionFailure = SubscriptionFailure {
    reason: "the broker does not grant the route's QoS",
    remedy: remedy::for_code(ReasonCode::QosNotSupported),
};

/// The filters of one connection, each with the sources that use it.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    entries: Vec<SubscriptionEntry>,
}

#[derive(Debug)]
struct SubscriptionEntry {
    spec: SubscriptionSpec,
    id: SubscriptionId,
    sources: Vec<usize>,
}

impl Subscriptions {
    /// Merges equal filters into one subscription at their highest QoS.
    pub(crate) fn new(specs: impl IntoIterator<Item = SubscriptionSpec>) -> Self {
        let mut entries: Vec<SubscriptionEntry> = Vec::new();
        let mut positions = HashMap::new();
        for (source, spec) in specs.into_iter().enumerate() {
            let position = *positions
                .entry(spec.filter.clone())
                .or_insert(entries.len());
            match entries.get_mut(position) {
                Some(entry) => {
                    entry.spec.qos = entry.spec.qos.max(spec.qos);
                    entry.sources.push(source);
                }
                None => entries.push(SubscriptionEntry {
                    id: subscription_id(&spec.filter),
                    spec,
                    sources: vec![source],
                }),
            }
        }
        Self { entries }
    }

    /// Returns whether both have the same filters at the same QoS, in any order.
    pub(super) fn has_same_specs(&self, other: &Self) -> bool {
        let positions = other.positions();
        let is_in_other = |entry: &SubscriptionEntry| {
            let position = positions.get(&entry.spec.filter);
            position.is_some_and(|at| other.entries[*at].spec == entry.spec)
        };
        self.entries.len() == other.entries.len() && self.entries.iter().all(is_in_other)
    }

    fn positions(&self) -> HashMap<&TopicFilter, usize> {
        self.filters().zip(0..).collect()
    }

    /// Returns for each entry the index of the widest eligible, non-shared filter that contains its
    /// own, or else its own index.
    fn widest_covers(&self, is_eligible: impl Fn(usize) -> bool) -> Vec<usize> {
        let filter = |index: usize| &self.entries[index].spec.filter;
        let all = 0..self.entries.len();
        let mut covers = OverlapIndex::default();
        for index in all.clone() {
            if is_eligible(index) && !filter(index).is_shared() {
                covers.insert(&index_levels(filter(index)), index);
            }
        }
        let widest = |index: usize| {
            let mut best = index;
            if !filter(index).is_shared() {
                for other in covers.find(&index_levels(filter(index))) {
                    if filter(other).contains(filter(best)) {
                        best = other;
                    }
                }
            }
            best
        };
        all.map(widest).collect()
    }

    /// Returns the distinct filters.
    pub(super) fn filters(&self) -> impl Iterator<Item = &TopicFilter> {
        self.entries.iter().map(|entry| &entry.spec.filter)
    }
}

/// Configured options that apply to every subscription.
#[derive(Debug, Clone, Copy)]
pub(super) struct SubscriberOptions {
    pub(super) no_local: bool,
    /// Whether to request all retained messages on every connect.
    pub(super) retain_sync: bool,
    /// Whether to accept a lower QoS than requested.
    pub(super) lower_qos: bool,
}

/// The subscription state of one connection.
#[derive(Debug)]
pub(super) struct BrokerSubscriber {
    subscriptions: Arc<Subscriptions>,
    options: SubscriberOptions,
    granted: NegotiatedParams,
    /// For each entry, the index of the entry whose subscription covers it. This is its own index
    /// unless a wider filter contains it.
    covered_by: Vec<usize>,
    /// For each entry, the highest QoS of the entries that its subscription covers.
    served_qos: Vec<QoS>,
    statuses: Vec<SubscriptionStatus>,
    /// For each entry, whether the broker is asked for its retained set.
    wants_retained: Vec<bool>,
    backlog: VecDeque<Request>,
    requests: Vec<(PacketId, Request)>,
    request_count: u32,
    /// Whether a filter has ever been refused on this connection.
    has_refused: bool,
    retry_at: Option<Instant>,
    /// The filters that are [ended](Self::end), although routes read them.
    ended: Vec<TopicFilter>,
}

/// The content of one SUBSCRIBE or UNSUBSCRIBE packet.
#[derive(Debug)]
enum Request {
    /// Subscribes to these entries.
    Subscribe(Vec<usize>),
    /// Unsubscribes from these filters.
    Unsubscribe(Vec<TopicFilter>),
    /// Creates the temporary subscription for this entry. See [`Replacement`].
    SubscribeTemporary(usize, TopicFilter),
    /// Subscribes to this entry again, without its retained messages.
    Resubscribe(usize),
}

/// A subscription whose options are changed by unsubscribing and subscribing again.
///
/// Meanwhile a temporary shared subscription with the same identifier receives its messages. The
/// change can duplicate a few messages, but loses none.
#[derive(Debug)]
pub(super) struct Replacement {
    pub(super) filter: TopicFilter,
    pub(super) temporary: TopicFilter,
}

/// A SUBACK that matches no pending SUBSCRIBE, or has the wrong number of reason codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("SUBACK does not match a pending SUBSCRIBE")]
pub(super) struct UnexpectedSuback;

impl BrokerSubscriber {
    pub(super) fn new(
        subscriptions: Arc<Subscriptions>,
        options: SubscriberOptions,
        granted: NegotiatedParams,
    ) -> Self {
        let count = subscriptions.entries.len();
        let covered_by = if granted.subscription_ids {
            Vec::from_iter(0..count)
        } else {
            subscriptions.widest_covers(|_| true)
        };
        // MQTT 3.1.1 cannot subscribe without getting the retained set.
        let wants_all = !granted.session_present || options.retain_sync || !granted.version.is_v5();
        Self {
            wants_retained: vec![wants_all; count],
            served_qos: served_qos(&subscriptions, &covered_by),
            subscriptions,
            options,
            granted,
            covered_by,
            statuses: vec![SubscriptionStatus::Pending; count],
            backlog: VecDeque::new(),
            requests: Vec::new(),
            request_count: 0,
            has_refused: false,
            retry_at: None,
            ended: Vec::new(),
        }
    }

    /// Continues with `next`, which has [the same filters](Subscriptions::has_same_specs) for other
    /// sources. Returns it in the order in which the requests and statuses refer to its entries.
    pub(super) fn reload(&mut self, mut next: Subscriptions) -> Arc<Subscriptions> {
        let positions = self.subscriptions.positions();
        next.entries
            .sort_by_cached_key(|entry| positions.get(&entry.spec.filter).copied());
        self.subscriptions = Arc::new(next);
        Arc::clone(&self.subscriptions)
    }

    /// Queues SUBSCRIBE for all entries, and UNSUBSCRIBE for the `stale` filters of the broker's
    /// session.
    pub(super) fn subscribe_all(&mut self, stale: &[TopicFilter]) {
        let mut to_subscribe = Vec::new();
        for index in 0..self.covered_by.len() {
            if self.covered_by[index] != index {
                continue;
            }
            match self.unsupported_reason(index) {
                Some(reason) => {
                    self.has_refused = true;
                    self.statuses[index] = SubscriptionStatus::Refused(reason);
                }
                None => to_subscribe.push(index),
            }
        }
        self.queue_subscribe(&to_subscribe);
        // Unsubscribing last leaves no gap for the topics that an edited filter still matches.
        self.queue_unsubscribe(stale);
    }

    /// Sends no further SUBSCRIBE for these filters, and so expects no retained set.
    pub(super) fn end(&mut self, filters: Vec<TopicFilter>) {
        let entries = self.subscriptions.filters().zip(&mut self.statuses);
        for (filter, status) in entries {
            // The route still gets the messages that the session has queued.
            if *status == SubscriptionStatus::Pending && filters.contains(filter) {
                *status = SubscriptionStatus::Granted;
            }
        }
        self.wants_retained.fill(false);
        self.ended = filters;
    }

    /// Takes the next request, without the subscriptions that are ended.
    fn next_request(&mut self) -> Option<Request> {
        loop {
            let mut request = self.backlog.pop_front()?;
            let is_wanted = |index: &usize| !self.ended.contains(self.filter(*index));
            let is_needed = match &mut request {
                Request::Subscribe(entries) => {
                    entries.retain(is_wanted);
                    !entries.is_empty()
                }
                Request::SubscribeTemporary(index, _) | Request::Resubscribe(index) => {
                    is_wanted(index)
                }
                Request::Unsubscribe(_) => true,
            };
            if is_needed {
                return Some(request);
            }
        }
    }

    /// Makes the next SUBSCRIBE of each of these filters ask for its retained set.
    pub(super) fn want_retained(&mut self, filters: &[TopicFilter]) {
        for (entry, cover) in self.subscriptions.entries.iter().zip(&self.covered_by) {
            self.wants_retained[*cover] |= filters.contains(&entry.spec.filter);
        }
    }

    /// Subscribes to these filters again, which makes the broker send their retained sets without
    /// interrupting their messages. [MQTT-3.8.4-4]
    pub(super) fn fetch_retained(&mut self, filters: &[TopicFilter]) {
        self.wants_retained.fill(false);
        self.want_retained(filters);
        let entries: Vec<_> = (0..self.statuses.len())
            .filter(|index| self.wants_retained[*index])
            .filter(|index| self.statuses[*index] == SubscriptionStatus::Granted)
            .collect();
        self.queue_subscribe(&entries);
    }

    /// Returns whether the broker is asked for any retained set.
    pub(super) fn wants_any_retained(&self) -> bool {
        self.wants_retained.contains(&true)
    }

    /// Returns whether the broker was asked for the retained set of `filter`.
    pub(super) fn has_fetched(&self, filter: &TopicFilter) -> bool {
        let mut entries = self.subscriptions.filters().zip(&self.covered_by);
        entries.any(|(candidate, cover)| candidate == filter && self.wants_retained[*cover])
    }

    /// Returns the status of a subscription whose retained set may contain `topic`, and which has
    /// the identifier `id`, if that is given.
    pub(super) fn status_of_set(
        &self,
        id: Option<SubscriptionId>,
        topic: &TopicName,
    ) -> Option<SubscriptionStatus> {
        let mut entries = self.subscriptions.entries.iter().zip(&self.covered_by);
        let (_, cover) = entries.find(|(entry, cover)| {
            let filter = &entry.spec.filter;
            self.wants_retained[**cover]
                && id.is_none_or(|id| id == entry.id)
                && !filter.is_shared()
                && filter.matches(topic)
        })?;
        Some(self.statuses[*cover])
    }

    /// Replaces subscriptions, after the requests of [`subscribe_all`](Self::subscribe_all).
    pub(super) fn replace(&mut self, replacements: Vec<Replacement>) {
        for Replacement { filter, temporary } in replacements {
            let mut filters = self.subscriptions.filters();
            let index = filters.position(|candidate| *candidate == filter);
            let is_subscribed = |index: &usize| {
                self.covered_by[*index] == *index && self.unsupported_reason(*index).is_none()
            };
            let Some(index) = index.filter(is_subscribed) else {
                continue;
            };
            if self.granted.version.is_v5() {
                let request = Request::SubscribeTemporary(index, temporary);
                self.backlog.push_back(request);
            } else {
                // MQTT 3.1.1 has no shared subscriptions. The two packets are sent together.
                self.backlog.push_front(Request::Unsubscribe(vec![filter]));
            }
        }
    }

    /// Returns why the broker's CONNACK rules out this subscription, if it does.
    fn unsupported_reason(&self, index: usize) -> Option<SubscriptionFailure> {
        let SubscriptionSpec { filter, .. } = &self.subscriptions.entries[index].spec;
        let granted = &self.granted;
        if self.qos(index) > granted.max_qos && !self.options.lower_qos {
            Some(QOS_NOT_GRANTED)
        } else if filter.is_shared() && !granted.shared {
            Some(rejection(ReasonCode::SharedSubscriptionsNotSupported))
        } else if filter.has_wildcard() && !granted.wildcards {
            Some(rejection(ReasonCode::WildcardSubscriptionsNotSupported))
        } else {
            None
        }
    }

    /// Returns the highest QoS of an entry and of the entries that it covers.
    fn qos(&self, index: usize) -> QoS {
        self.served_qos[index]
    }

    fn queue_subscribe(&mut self, entries: &[usize]) {
        // A SUBSCRIBE has one identifier for all of its filters.
        let packets = entries.chunks(if self.granted.subscription_ids {
            1
        } else {
            MAX_FILTERS_PER_PACKET
        });
        self.backlog
            .extend(packets.map(|entries| Request::Subscribe(entries.to_vec())));
    }

    pub(super) fn queue_unsubscribe(&mut self, filters: &[TopicFilter]) {
        let packets = filters.chunks(MAX_FILTERS_PER_PACKET);
        self.backlog
            .extend(packets.map(|filters| Request::Unsubscribe(filters.to_vec())));
    }

    /// Returns the next packet to send, unless too many requests are unacknowledged.
    pub(super) fn next_packet(&mut self) -> Option<Packet> {
        if self.requests.len() >= MAX_PENDING_REQUESTS {
            return None;
        }
        let request = self.next_request()?;
        let packet_id = self.next_packet_id();
        let packet = match &request {
            Request::Subscribe(entries) => {
                let filters = entries.iter().map(|index| {
                    let filter = self.filter(*index).clone();
                    (filter, self.subscribe_options(*index))
                });
                self.subscribe(packet_id, entries[0], filters.collect())
            }
            Request::SubscribeTemporary(index, temporary) => {
                self.resubscribe(packet_id, *index, temporary)
            }
            Request::Resubscribe(index) => self.resubscribe(packet_id, *index, self.filter(*index)),
            Request::Unsubscribe(filters) => Packet::Unsubscribe(Unsubscribe {
                packet_id,
                user_properties: UserProperties::default(),
                filters: UnsubscribeFilters::from_iter(filters.iter().cloned()),
            }),
        };
        self.requests.push((packet_id, request));
        Some(packet)
    }

    /// Returns the identifier for a new SUBSCRIBE or UNSUBSCRIBE.
    pub(super) fn next_packet_id(&mut self) -> PacketId {
        let packet_id = request_id(self.request_count);
        self.request_count = self.request_count.wrapping_add(1);
        packet_id
    }

    fn filter(&self, index: usize) -> &TopicFilter {
        &self.subscriptions.entries[index].spec.filter
    }

    fn subscribe(&self, packet_id: PacketId, index: usize, filters: SubscribeFilters) -> Packet {
        let id = self.subscriptions.entries[index].id;
        Packet::Subscribe(Subscribe {
            packet_id,
            properties: SubscribeProperties {
                subscription_id: self.granted.subscription_ids.then_some(id),
                ..SubscribeProperties::default()
            },
            filters,
        })
    }

    fn resubscribe(&self, packet_id: PacketId, index: usize, filter: &TopicFilter) -> Packet {
        let options = SubscribeOptions {
            retain_handling: RetainHandling::DoNotSend,
            ..self.subscribe_options(index)
        };
        let filters = SubscribeFilters::from_iter([(filter.clone(), options)]);
        self.subscribe(packet_id, index, filters)
    }

    fn subscribe_options(&self, index: usize) -> SubscribeOptions {
        let shared = self.subscriptions.entries[index].spec.filter.is_shared();
        SubscribeOptions {
            max_qos: self.qos(index).min(self.granted.max_qos),
            // No Local on a shared subscription is a protocol error. [MQTT-3.8.3-4]
            no_local: self.options.no_local && !shared,
            retain_as_published: true,
            retain_handling: if self.wants_retained[index] {
                RetainHandling::Send
            } else {
                RetainHandling::SendIfNew
            },
        }
    }

    /// Handles a SUBACK and updates the status of each of its filters.
    ///
    /// # Errors
    ///
    /// Returns [`UnexpectedSuback`] if it does not match a pending SUBSCRIBE.
    pub(super) fn on_suback(
        &mut self,
        suback: &Suback,
        now: Instant,
    ) -> Result<(), UnexpectedSuback> {
        let mut requests = self.requests.iter();
        let index = requests.position(|(packet_id, _)| *packet_id == suback.packet_id);
        let entries = match self.requests.swap_remove(index.ok_or(UnexpectedSuback)?).1 {
            Request::Subscribe(entries) => entries,
            Request::Resubscribe(index) => vec![index],
            Request::SubscribeTemporary(index, temporary) => {
                self.on_temporary_suback(index, temporary, suback);
                return Ok(());
            }
            Request::Unsubscribe(_) => return Err(UnexpectedSuback),
        };
        if entries.len() != suback.codes.len() {
            return Err(UnexpectedSuback);
        }
        let mut too_low = Vec::new();
        for (index, code) in entries.iter().zip(&suback.codes) {
            let granted_qos = QoS::from_bits(code.code());
            self.statuses[*index] = match granted_qos {
                Some(granted_qos) if granted_qos < self.qos(*index) && !self.options.lower_qos => {
                    too_low.push(self.subscriptions.entries[*index].spec.filter.clone());
                    SubscriptionStatus::Refused(QOS_NOT_GRANTED)
                }
                Some(_) => SubscriptionStatus::Granted,
                None => SubscriptionStatus::Refused(rejection(*code)),
            };
            if matches!(self.statuses[*index], SubscriptionStatus::Refused(_)) {
                self.has_refused = true;
                self.retry_at.get_or_insert(now + RETRY_DELAY);
            }
        }
        self.queue_unsubscribe(&too_low);
        // The coverage changes only with the refused filters.
        if !self.granted.subscription_ids && self.has_refused {
            self.update_coverage();
        }
        Ok(())
    }

    fn on_temporary_suback(&mut self, index: usize, temporary: TopicFilter, suback: &Suback) {
        let filter = self.filter(index).clone();
        let code = suback.codes.first();
        let granted = code.and_then(|code| QoS::from_bits(code.code()));
        if granted >= Some(self.subscribe_options(index).max_qos) {
            let requests = [
                Request::Unsubscribe(vec![filter]),
                Request::Resubscribe(index),
            ];
            self.backlog.extend(requests);
        } else {
            warn!(
                filter = filter.as_str(),
                "subscription may still have No Local; change mqtt.client_id if its route must \
                 receive what other routes publish"
            );
        }
        self.backlog
            .push_back(Request::Unsubscribe(vec![temporary]));
    }

    /// Recomputes which subscription covers each filter, for brokers without Subscription
    /// Identifiers. A filter gets its own subscription if the broker rejected the wider one.
    fn update_coverage(&mut self) {
        let entries = &self.subscriptions.entries;
        let refused = |index: usize| matches!(self.statuses[index], SubscriptionStatus::Refused(_));
        let covered_by = self.subscriptions.widest_covers(|cover| !refused(cover));
        let mut to_subscribe = Vec::new();
        let mut to_unsubscribe = Vec::new();
        for (index, cover) in covered_by.iter().enumerate() {
            if self.covered_by[index] == *cover {
                continue;
            }
            if *cover == index {
                to_subscribe.push(index);
            } else if self.covered_by[index] == index {
                to_unsubscribe.push(entries[index].spec.filter.clone());
            }
        }
        self.served_qos = served_qos(&self.subscriptions, &covered_by);
        self.covered_by = covered_by;
        for index in &to_subscribe {
            self.statuses[*index] = SubscriptionStatus::Pending;
        }
        to_subscribe.retain(|index| self.unsupported_reason(*index).is_none());
        self.queue_subscribe(&to_subscribe);
        self.queue_unsubscribe(&to_unsubscribe);
    }

    /// Handles an UNSUBACK and returns its filters, regardless of the reason codes.
    pub(super) fn on_unsuback(&mut self, packet_id: PacketId) -> Vec<TopicFilter> {
        let mut requests = self.requests.iter();
        let is_unsubscribe = |(id, request): &(PacketId, Request)| {
            *id == packet_id && matches!(request, Request::Unsubscribe(_))
        };
        let index = requests.position(is_unsubscribe);
        match index.map(|index| self.requests.swap_remove(index)) {
            Some((_, Request::Unsubscribe(filters))) => filters,
            _ => Vec::new(),
        }
    }

    /// Returns when to retry the rejected filters.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Queues SUBSCRIBE for the rejected filters.
    pub(super) fn retry_rejected(&mut self) {
        self.retry_at = None;
        let refused: Vec<_> = (0..self.statuses.len())
            .filter(|index| self.covered_by[*index] == *index)
            .filter(|index| matches!(self.statuses[*index], SubscriptionStatus::Refused(_)))
            .filter(|index| self.unsupported_reason(*index).is_none())
            .collect();
        self.queue_subscribe(&refused);
    }

    /// Returns whether a request is unacknowledged.
    pub(super) fn is_waiting(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns whether all requests have been sent and acknowledged.
    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.backlog.is_empty()
    }

    /// Returns the status of each source.
    pub(super) fn statuses(&self) -> impl Iterator<Item = (usize, SubscriptionStatus)> + '_ {
        let entries = self.subscriptions.entries.iter().zip(&self.covered_by);
        entries.flat_map(move |(entry, cover)| {
            let status = self.statuses[*cover];
            entry.sources.iter().map(move |source| (*source, status))
        })
    }

    /// Returns each filter that has no subscription of its own, and the wider one that serves it.
    pub(super) fn covered(&self) -> impl Iterator<Item = (&TopicFilter, &TopicFilter)> {
        let covers = self.covered_by.iter().map(|cover| self.filter(*cover));
        let pairs = self.subscriptions.filters().zip(covers);
        pairs.filter(|(filter, cover)| filter != cover)
    }

    /// Returns the filters that the broker has refused.
    pub(super) fn refused(&self) -> impl Iterator<Item = &TopicFilter> {
        let entries = self.subscriptions.filters().zip(&self.statuses);
        entries.filter_map(|(filter, status)| {
            matches!(status, SubscriptionStatus::Refused(_)).then_some(filter)
        })
    }
}

fn served_qos(subscriptions: &Subscriptions, covered_by: &[usize]) -> Vec<QoS> {
    let mut served = vec![QoS::default(); covered_by.len()];
    for (entry, cover) in subscriptions.entries.iter().zip(covered_by) {
        served[*cover] = served[*cover].max(entry.spec.qos);
    }
    served
}

const fn rejection(code: ReasonCode) -> SubscriptionFailure {
    let reason = match code {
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
    };
    let remedy = match code {
        // MQTT 3.1.1 has only this code, and brokers send it for a denied filter.
        ReasonCode::UnspecifiedError => {
            Some("Check that the broker lets the gateway's login subscribe to this filter.")
        }
        code => remedy::for_code(code),
    };
    SubscriptionFailure { reason, remedy }
}

#[cfg(test)]
mod tests;
