//! Sends the spool and the dead letters of a stopped route to a route on shard 0.

use weida_bridge::engine::DeadLetterTarget;
use weida_bridge::{DropCause, Outcome};

use crate::route::{Orphan, RouteHandle};

/// The most dead letters that are sent to another shard at once.
const PAGE_DEAD_LETTERS: usize = 64;

impl Orphan {
    /// Sends all messages to `target`, which runs on shard 0. This shard's new messages wait for the
    /// spooled ones. A message that the route drops or rejects stays here.
    pub(super) async fn forward_to(self, target: &RouteHandle) {
        target.engine().set_paused(true);
        self.send_spool(target.ends()).await;
        target.engine().set_paused(false);
        self.send_dead_letters(target).await;
        self.log_move(target.id());
    }

    /// Makes `target` dead-letter the dead letters again, and removes those that it has stored.
    pub(super) async fn send_dead_letters(&self, target: &RouteHandle) {
        if target.config().dead_letter != DeadLetterTarget::Store {
            return;
        }
        let (queue, mut source) = (self.storage().dead_letters(), target.ends().replay_source());
        for numbers in queue.numbers().chunks(PAGE_DEAD_LETTERS) {
            for &number in numbers {
                let Ok(Some(row)) = queue.read(number).await else {
                    continue;
                };
                let mut causes = DropCause::ALL.iter().copied();
                let cause = causes.find(|cause| cause.as_str() == row.cause);
                if let Some((mut envelope, cause)) = self.storage().envelope(row.message).zip(cause)
                {
                    envelope.expires_at = None;
                    source.reject(Some(number), envelope, cause, row.error);
                }
            }
            let mut acks = Vec::new();
            while source.outstanding() > 0 {
                source.acks(&mut acks).await;
            }
            acks.retain(|ack| matches!(ack.outcome, Outcome::DeadLettered(_) | Outcome::Filtered));
            let moved = acks.iter().map(|ack| ack.tag).collect();
            queue.discard_all(moved).await;
        }
    }
}
