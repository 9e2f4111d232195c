//! The filters of one route at a broker.
//!
//! A broker may send one copy of a message for each matching subscription. The route takes only the
//! copy for its oldest matching filter, because a newer filter has no copies of the messages that
//! were queued before it was added.

use weida_engine::{ConnectionState, Reason};

use crate::codec::{Publish, SubscriptionId, TopicFilter, TopicName};
use crate::routes::client::{SubscriptionFailure, SubscriptionStatus, subscription_id};

/// A route's filters, oldest first.
pub(super) struct SourceFilters(Vec<SourceFilter>);

struct SourceFilter {
    filter: TopicFilter,
    id: SubscriptionId,
    status: SubscriptionStatus,
    generation: Option<u32>,
    /// Identifiers of the removed subscriptions that existed at the same time as this filter. The
    /// broker queued separate copies of their messages for this filter.
    outlived: Vec<u32>,
}

impl SourceFilters {
    pub(super) fn new(filters: &[TopicFilter]) -> Self {
        let entries = filters.iter().map(|filter| SourceFilter {
            filter: filter.clone(),
            id: subscription_id(filter),
            status: SubscriptionStatus::Pending,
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
            entry.generation = generation;
            entry.outlived = outlived.to_vec();
        }
        // The order in the file must not matter, because a reload can change it.
        self.0
            .sort_by_key(|entry| (entry.generation, entry.id.get()));
    }

    pub(super) fn reset(&mut self, status: SubscriptionStatus) {
        for entry in &mut self.0 {
            entry.status = status;
        }
    }

    pub(super) fn set_status(&mut self, filter: &TopicFilter, status: SubscriptionStatus) {
        for entry in self.0.iter_mut().filter(|entry| entry.filter == *filter) {
            entry.status = status;
        }
    }

    /// Returns the state of the route, which is that of its worst subscription.
    pub(super) fn state(&self) -> ConnectionState {
        let mut state = ConnectionState::Connected;
        for entry in &self.0 {
            match entry.status {
                SubscriptionStatus::Granted => {}
                SubscriptionStatus::Pending => {
                    let reason = "waiting for the broker to acknowledge the subscription";
                    state = ConnectionState::Reconnecting(reason.into());
                }
                SubscriptionStatus::Refused(SubscriptionFailure { reason, remedy }) => {
                    let filter = entry.filter.as_str();
                    let reason = Reason::from(format!("{reason} (filter {filter:?})"));
                    return ConnectionState::Failed(reason.or_remedy(remedy));
                }
            }
        }
        state
    }

    pub(super) fn matches(&self, topic: &TopicName) -> bool {
        self.0.iter().any(|entry| entry.filter.matches(topic))
    }

    /// Returns whether the route accepts the copy of `publish` for subscription `id`, or `None` if
    /// that subscription does not match.
    ///
    /// A copy is skipped only if a copy for an older filter is certain to arrive. That is not the
    /// case if the broker has not granted the older filter, or for a retained message that was sent
    /// because a newer filter subscribed.
    pub(super) fn accepts_copy(&self, id: SubscriptionId, publish: &Publish) -> Option<bool> {
        let matches = |entry: &&SourceFilter| entry.filter.matches(&publish.topic);
        let position = self
            .0
            .iter()
            .position(|entry| entry.id == id && matches(&entry))?;
        let older = &self.0[..position];
        let current = &self.0[position];
        let has_copy = |entry: &SourceFilter| {
            entry.status == SubscriptionStatus::Granted
                && (!publish.retain || entry.generation == current.generation)
        };
        Some(!older.iter().filter(matches).any(has_copy))
    }

    /// Returns whether the route has its own copy of a message for the removed subscription `id`.
    pub(super) fn has_outlived(&self, id: SubscriptionId, topic: &TopicName) -> bool {
        let mut filters = self.0.iter();
        filters.any(|entry| entry.outlived.contains(&id.get()) && entry.filter.matches(topic))
    }

    /// Returns how many removed subscriptions the newest filter coexisted with.
    pub(super) fn fewest_outlived(&self) -> usize {
        self.0
            .iter()
            .map(|entry| entry.outlived.len())
            .min()
            .unwrap_or(0)
    }
}
