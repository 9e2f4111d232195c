//! Finds the routes for one copy of a message.
//!
//! A broker may send one copy per matching subscription, so a copy goes to the routes that own its
//! Subscription Identifiers. If no route has one of these subscriptions any more, the broker queued
//! the copy before the routes were edited. It then goes to every route that matches the topic,
//! except those that were subscribed at the time and so have their own copy. It also goes to a route
//! that now has the same filter in another session.

use rustc_hash::FxHashMap;

use super::message::{IncomingPublish, Novelty, PublishDefect};
use super::route::BrokerRouteSource;
use crate::codec::{Publish, SubscriptionId, TopicFilter};
use crate::routes::client::subscription_id;

/// The result of looking for a message's routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Match {
    /// At least one route reads the message.
    Routes,
    /// The routes get the message in another copy, or have got it earlier.
    Duplicate,
    None,
}

/// The routes of each subscription of a connection, as indices into its sources.
pub(super) struct SubscriptionIndex(FxHashMap<SubscriptionId, Vec<usize>>);

impl SubscriptionIndex {
    /// `replies` is the subscription for replies to our own requests, which has no route.
    pub(super) fn new(sources: &[BrokerRouteSource], replies: Option<&TopicFilter>) -> Self {
        let mut routes = FxHashMap::<_, Vec<usize>>::default();
        if let Some(filter) = replies {
            routes.insert(subscription_id(filter), Vec::new());
        }
        for (index, source) in sources.iter().enumerate() {
            if source.subscribes {
                for id in source.config.filters.iter().map(subscription_id) {
                    routes.entry(id).or_default().push(index);
                }
            }
        }
        Self(routes)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Replaces the contents of `found` with the routes for `incoming`.
    pub(super) fn find_routes(
        &self,
        sources: &[BrokerRouteSource],
        incoming: &IncomingPublish<'_>,
        found: &mut Vec<usize>,
    ) -> Match {
        found.clear();
        let publish = incoming.publish;
        let ids = publish.properties.subscription_ids.as_slice();
        let mut is_duplicate = false;
        for &id in ids {
            let Some(routes) = self.0.get(&id) else {
                find_for_removed_subscription(sources, id, publish, found);
                continue;
            };
            for &index in routes {
                match sources[index].filters.accepts_copy(id, publish) {
                    Some(true) => found.push(index),
                    // The route receives another copy for another of its filters.
                    Some(false) => is_duplicate = true,
                    None => {}
                }
            }
        }
        if ids.is_empty() {
            find_by_topic(sources, publish, found);
        }
        if found.len() > 1 {
            found.sort_unstable();
            found.dedup();
        }

        // The topic of a malformed message may be unknown, or changed so that it matches no filter.
        let is_malformed = matches!(incoming.defect, Some(PublishDefect::Malformed(_)));
        if found.is_empty() && is_malformed && !is_duplicate {
            match ids.iter().find_map(|id| self.0.get(id)) {
                Some(routes) => found.extend(routes),
                None => found.extend(orphan_route(sources)),
            }
        }
        if !found.is_empty() {
            Match::Routes
        } else if is_duplicate || incoming.novelty == Novelty::Unchanged {
            Match::Duplicate
        } else {
            Match::None
        }
    }
}

fn find_for_removed_subscription(
    sources: &[BrokerRouteSource],
    id: SubscriptionId,
    publish: &Publish,
    found: &mut Vec<usize>,
) {
    let topic = &publish.topic;
    found.extend(indices(sources, |source| {
        let has_no_copy = source.filters.matches(topic) && !source.filters.has_outlived(id, topic);
        has_no_copy || source.moved_filters.accepts_copy(id, publish).is_some()
    }));
}

/// Finds the routes if the broker sends no Subscription Identifiers, as with MQTT 3.1.1.
fn find_by_topic(sources: &[BrokerRouteSource], publish: &Publish, found: &mut Vec<usize>) {
    let topic = &publish.topic;
    found.extend(indices(sources, |source| {
        source.subscribes && source.filters.matches(topic)
    }));
    // No current subscription explains the message, so an earlier configuration had one.
    if found.is_empty() {
        found.extend(indices(sources, |source| {
            source.filters.matches(topic) || source.moved_filters.matches(topic)
        }));
    }
}

fn indices(
    sources: &[BrokerRouteSource],
    predicate: impl Fn(&BrokerRouteSource) -> bool,
) -> impl Iterator<Item = usize> {
    (0..sources.len()).filter(move |index| predicate(&sources[*index]))
}

/// Returns the route that dead-letters orphans. It is the connection's route with the newest
/// filter, which is the most likely to have replaced the removed subscription.
///
/// An orphan is dead-lettered even if another route now reads its topic. That route has another
/// destination, and may have subscribed only after the message was queued.
pub(super) fn orphan_route(sources: &[BrokerRouteSource]) -> Option<usize> {
    let sources = sources.iter().enumerate();
    let candidates = sources.filter(|(_, source)| {
        let route = &source.config.route;
        source.defers_acks() && route.is_at_least_once(true)
    });
    let newest = candidates.min_by_key(|(_, source)| {
        (
            source.config.route.is_request,
            !source.subscribes,
            source.filters.fewest_outlived(),
        )
    });
    newest.map(|(index, _)| index)
}
