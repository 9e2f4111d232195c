//! The filters of one route at a broker.
//!
//! A broker may send one copy of a message for each matching subscription. The route takes only the
//! copy for its oldest matching filter, because a newer filter has no copies of the messages that
//! were queued before it was added.

use weida_bridge::ConnectionState;

use crate::client::{Standing, subscription_id};
use crate::codec::{SubscriptionId, TopicFilter, TopicName};

/// A route's filters, oldest first.
pub(super) struct SourceFilters(Vec<SourceFilter>);

struct SourceFilter {
    filter: TopicFilter,
    id: SubscriptionId,
    standing: Standing,
    generation: Option<u32>,
    /// Identifiers of removed subscriptions whose messages this filter has its own copies of.
    outlived: Vec<u32>,
}

impl SourceFilters {
    pub(super) fn new(filters: &[TopicFilter]) -> Self {
        let entries = filters.iter().map(|filter| SourceFilter {
            filter: filter.clone(),
            id: subscription_id(filter),
            standing: Standing::Asked,
            generation: None,
            outlived: Vec::new(),
        });
        Self(entries.collect())
    }

    pub(super) fn set_history<'a>(
        &mut self,
        history: impl Fn(&TopicFilter) -> (Option<u32>, &'a [u32]),
    ) {
        for entry in &mut self.0 {
            let (generation, outlived) = history(&entry.filter);
            (entry.generation, entry.outlived) = (generation, outlived.to_vec());
        }
        // The order in the file must not matter, because a reload can change it.
        self.0
            .sort_by_key(|entry| (entry.generation, entry.id.get()));
    }

    pub(super) fn reset(&mut self, standing: Standing) {
        for entry in &mut self.0 {
            entry.standing = standing;
        }
    }

    pub(super) fn set_standing(&mut self, filter: &TopicFilter, standing: Standing) {
        for entry in self.0.iter_mut().filter(|entry| entry.filter == *filter) {
            entry.standing = standing;
        }
    }

    /// Returns the state of the route, which is that of its worst subscription.
    pub(super) fn state(&self) -> ConnectionState {
        let mut state = ConnectionState::Connected;
        for entry in &self.0 {
            match entry.standing {
                Standing::Granted => {}
                Standing::Asked => {
                    let reason = "waiting for the broker to acknowledge the subscription";
                    state = ConnectionState::Reconnecting(reason.into());
                }
                Standing::Refused(why) => {
                    let filter = entry.filter.as_str();
                    return ConnectionState::Failed(format!("{why} (filter {filter:?})").into());
                }
            }
        }
        state
    }

    pub(super) fn matches(&self, topic: &TopicName) -> bool {
        self.0.iter().any(|entry| entry.filter.matches(topic))
    }

    /// Returns the subscription whose copy the route takes for a message on `topic`.
    pub(super) fn subscription_for(&self, topic: &TopicName) -> Option<SubscriptionId> {
        let mut refused = None;
        for entry in self.0.iter().filter(|entry| entry.filter.matches(topic)) {
            match entry.standing {
                Standing::Granted | Standing::Asked => return Some(entry.id),
                Standing::Refused(_) => refused = refused.or(Some(entry.id)),
            }
        }
        refused
    }

    /// Returns whether the route has its own copy of a message for the removed subscription `id`.
    pub(super) fn has_outlived(&self, id: SubscriptionId, topic: &TopicName) -> bool {
        let mut filters = self.0.iter();
        filters.any(|entry| entry.outlived.contains(&id.get()) && entry.filter.matches(topic))
    }

    /// Returns how many removed subscriptions the newest filter existed beside.
    pub(super) fn fewest_outlived(&self) -> usize {
        self.0
            .iter()
            .map(|entry| entry.outlived.len())
            .min()
            .unwrap_or(0)
    }
}
