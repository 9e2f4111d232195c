//! Sends the spool and the dead letters of a stopped route to a route on shard 0.

use weida_bridge::engine::{DeadLetterTarget, RouteEnds};
use weida_bridge::{AckAction, DropCause, Outcome, SourceHandle};

use crate::route::{Orphan, RouteHandle};
use crate::storage::{RouteStorage, SpoolPage};

/// The most dead letters that are sent to another shard at once.
const PAGE_DEAD_LETTERS: usize = 64;

impl Orphan {
    /// Sends all messages to `target`, which runs on shard 0. This shard's new messages wait for the
    /// spooled ones. A message that the route drops or rejects stays here.
    pub(super) async fn forward_to(self, target: &RouteHandle) {
        target.engine().set_paused(true);
        send_spool(&self, target.ends()).await;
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

/// Sends the spooled messages of `orphan` through `ends`.
pub(super) async fn send_spool(orphan: &Orphan, ends: &RouteEnds) {
    let (mut source, mut from) = (ends.replay_source(), 0);
    while let Some(mut page) = orphan.next_page(&mut from).await {
        send_page(&mut page, orphan.storage(), &mut source).await;
        if page.is_empty() {
            break;
        }
        orphan.remove(&page).await;
    }
    orphan.forget_damaged().await;
}

/// Sends a page, and keeps in it only the rows that have moved or expired.
async fn send_page(page: &mut SpoolPage, storage: &RouteStorage, source: &mut SourceHandle) {
    for (number, row) in &*page {
        if let Some(envelope) = storage.envelope(row.clone()) {
            source.push(Some(*number), envelope.into_original());
        }
    }
    let mut acks = Vec::new();
    while source.outstanding() > 0 {
        source.acks(&mut acks).await;
    }
    acks.retain(|ack| match ack.outcome {
        Outcome::Expired | Outcome::Dropped(DropCause::Expired) => true,
        // A route acknowledges these if its policy allows the loss.
        Outcome::Dropped(_) | Outcome::Indeterminate | Outcome::Published { copies: 0, .. } => {
            false
        }
        _ => ack.action == AckAction::Acknowledge,
    });
    acks.sort_unstable_by_key(|ack| ack.tag);
    page.retain(|(number, _)| acks.binary_search_by_key(number, |ack| ack.tag).is_ok());
}
