//! Sends retained messages to a session's new subscriptions.
//!
//! They use the session's queue, but only while it is less than half full. A wide subscription
//! therefore displaces no live messages and uses little memory.

use std::sync::Arc;

use tokio::time::Instant;

use super::retained::RetainedMessages;
use crate::broker::session::message::Message;
use crate::broker::session::replay::RetainedReplays;
use crate::broker::session::{MessageCopy, Session, Subscription};
use crate::codec::SubscriptionIds;

impl RetainedMessages {
    /// Queues up to one batch for `replays`. Returns whether it should be called again immediately.
    pub(crate) fn replay(&self, replays: &mut RetainedReplays, now: Instant) -> bool {
        replays.advance(|filter, subscription, cursor| {
            self.walk(filter, cursor, now, |message, _| subscription.send(message))
        })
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
