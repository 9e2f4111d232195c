//! The progress of sending retained messages to new subscriptions.

use std::collections::BTreeMap;

use super::Subscription;
use crate::codec::{TopicFilter, TopicName};

/// The position of a replay among the retained messages.
#[derive(Debug, Clone)]
pub(crate) struct Cursor {
    /// The literal prefix of the filter.
    pub(crate) prefix: TopicName,
    /// The last topic examined.
    pub(crate) after: Option<TopicName>,
}

impl Cursor {
    /// Creates a cursor before the first topic that `filter` matches.
    pub(crate) fn new(filter: &TopicFilter) -> Self {
        let pattern = std::str::from_utf8(filter.pattern()).unwrap_or_default();
        let literal = match pattern.find(['+', '#']) {
            None => pattern,
            // `a/#` also matches `a`.
            Some(at) if pattern[at..].starts_with('#') => {
                let literal = &pattern[..at];
                literal.strip_suffix('/').unwrap_or(literal)
            }
            Some(at) => &pattern[..at],
        };
        Self {
            prefix: TopicName::parse(literal).unwrap_or_default(),
            after: None,
        }
    }
}

/// The unfinished retained-message replays of a session, at most one per filter.
#[derive(Debug, Default)]
pub(crate) struct RetainedReplays {
    /// By position, in the order in which they were started.
    queue: BTreeMap<u64, Replay>,
    positions: BTreeMap<TopicFilter, u64>,
}

impl RetainedReplays {
    /// Starts a replay for `filter`, restarting any existing one.
    pub(crate) fn start(&mut self, filter: &TopicFilter, subscription: Subscription) {
        self.cancel(filter);
        let position = self.queue.last_key_value().map_or(0, |(last, _)| last + 1);
        let filter = filter.detached();
        self.positions.insert(filter.clone(), position);
        let replay = Replay {
            cursor: Cursor::new(&filter),
            filter,
            subscription,
        };
        self.queue.insert(position, replay);
    }

    /// Cancels the replay for `filter`.
    pub(crate) fn cancel(&mut self, filter: &TopicFilter) {
        if let Some(position) = self.positions.remove(filter) {
            self.queue.remove(&position);
        }
    }

    /// Calls `walk` for the oldest replay, and ends that if it is complete. Returns whether it should
    /// be called again immediately.
    pub(crate) fn advance(
        &mut self,
        walk: impl FnOnce(&TopicFilter, &Subscription, &mut Cursor) -> WalkStatus,
    ) -> bool {
        let Some(mut first) = self.queue.first_entry() else {
            return false;
        };
        let Replay {
            filter,
            subscription,
            cursor,
        } = first.get_mut();
        let status = walk(filter, subscription, cursor);
        if status == WalkStatus::End {
            self.positions.remove(&first.remove().filter);
            if self.is_empty() {
                // Free the memory, because most sessions subscribe only once.
                *self = Self::default();
            }
        }
        status != WalkStatus::Full && !self.is_empty()
    }

    /// Returns whether no replay is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

#[derive(Debug)]
struct Replay {
    filter: TopicFilter,
    subscription: Subscription,
    cursor: Cursor,
}

/// The reason why a walk over the retained messages stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WalkStatus {
    /// A batch limit was reached.
    More,
    /// The consumer accepted no more messages.
    Full,
    /// No matching messages are left.
    End,
}
