//! Publishes whose acknowledgement waits for space in a subscriber's queue.

use std::sync::Arc;
use std::task::Context;

use tokio::time::Instant;

use super::ConnectionDriver;
use crate::broker::session::{BlockedPublish, BlockedPublishSlot};
use crate::broker::verdict::PublishVerdict;

/// An acknowledgement that waits for queue space.
#[derive(Debug)]
pub(super) struct BlockedAck {
    serial: u64,
    publish: Arc<BlockedPublish>,
    pub(super) deadline: Instant,
}

impl ConnectionDriver {
    /// Defers the acknowledgement if a full queue applies backpressure.
    pub(super) fn wait_for_space(&mut self, serial: u64, blocked: BlockedPublishSlot) {
        if let Some(publish) = blocked.into_inner() {
            self.acks.queue.expect(serial, 1);
            self.blocked_acks.push_back(BlockedAck {
                serial,
                publish,
                deadline: self.now + BlockedPublish::MAX_WAIT,
            });
        }
    }

    pub(super) fn poll_blocked_acks(&mut self, cx: &Context<'_>) {
        let now = self.now;
        let acks = &mut self.acks.queue;
        self.blocked_acks.retain(|blocked| {
            let is_expired = blocked.deadline <= now;
            if is_expired {
                blocked.publish.abandon();
            }
            let is_blocked = !is_expired && blocked.publish.poll_unblocked(cx).is_pending();
            if !is_blocked {
                acks.wait_for_commit(blocked.serial, blocked.publish.commit());
                acks.settle(blocked.serial, PublishVerdict::Accepted);
            }
            is_blocked
        });
    }
}
