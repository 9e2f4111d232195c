//! Sends retained messages to a session's new subscriptions.
//!
//! They use the session's queue, but only while it is less than half full. A wide subscription
//! therefore displaces no live messages and uses little memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::retained::{Cursor, RetainedMessages, WalkStatus};
use super::{Message, Subscription};
use crate::broker::session::{MessageCopy, Session};
use crate::codec::{SubscriptionIds, TopicFilter};

/// The unfinished retained-message replays of a session, at most one per filter.
#[derive(Debug, Default)]
pub(crate) struct RetainedReplays {
    /// By position, in the order in which they were started.
    queue: BTreeMap<u64, Replay>,
    positions: BTreeMap<TopicFilter, u64>,
}

#[derive(Debug)]
struct Replay {
    filter: TopicFilter,
    subscription: Subscription,
    cursor: Cursor,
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

    /// Returns whether no replay is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Queues up to one batch of retained messages. Returns whether it should be called again
    /// immediately.
    pub(crate) fn advance(&mut self, retained: &RetainedMessages, now: Instant) -> bool {
        let Some(mut first) = self.queue.first_entry() else {
            return false;
        };
        let Replay {
            filter,
            subscription,
            cursor,
        } = first.get_mut();
        let status = retained.walk(filter, cursor, now, |message, _| subscription.send(message));
        if status == WalkStatus::End {
            self.positions.remove(&first.remove().filter);
            if self.is_empty() {
                // Free the memory, because most sessions subscribe only once.
                *self = Self::default();
            }
        }
        status != WalkStatus::Full && !self.is_empty()
    }
}

impl Subscription {
    /// Queues one retained message. Returns `false` if the queue has no space.
    fn send(&self, message: &Arc<Message>) -> bool {
        let session: &Session = &self.session;
        if !session.may_deliver(self.filtered, message.topic()) {
            return true;
        }
        let qos = message.publish().qos.min(self.options.max_qos);
        let copy = MessageCopy {
            retain: true,
            subscription_ids: self.id.into_iter().collect::<SubscriptionIds>(),
            ..MessageCopy::new(Arc::clone(message), qos)
        };
        let cost = message.cost();
        let accepted = session.try_enqueue(copy, |outbound, _| outbound.has_room(qos, cost));
        accepted.is_ok()
    }
}
