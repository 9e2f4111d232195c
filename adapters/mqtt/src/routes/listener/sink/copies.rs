//! Derives the outcome of a routed message from the results of its copies.

use weida_engine::remedy::READ_FASTER;
use weida_engine::{DropCause, Outcome, Reason, Refusal};

use crate::broker::settlement::{QueueOutcomes, SettlementStatus};

/// The placement of a message's copies in subscriber queues.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CopySummary {
    pub(super) placements: QueueOutcomes,
    /// Whether the message is now the retained message of its topic.
    pub(super) retained: bool,
    /// Whether a copy is written to the session store.
    pub(super) durable: bool,
    /// Whether the message must be delivered at least once.
    pub(super) reliable: bool,
}

impl CopySummary {
    /// Returns `Ok` with the outcome if the message was delivered, and otherwise `Err` with the
    /// outcome and a description of the problem.
    ///
    /// A message counts as delivered once one subscriber has it. Waiting for a subscriber that is
    /// disconnected, stalled or full would block the topic for all the others.
    pub(super) fn outcome(&self, status: SettlementStatus) -> Result<Outcome, (Outcome, Reason)> {
        let QueueOutcomes {
            stored,
            confirming,
            sent,
            full,
            dropped,
        } = self.placements;
        let published = Outcome::Published {
            copies: (sent + confirming).max(1),
            dropped: full + dropped,
        };
        if stored > 0 || self.retained {
            return Ok(if self.durable {
                Outcome::Stored
            } else {
                Outcome::Accepted
            });
        }
        if status.any_acked() {
            return Ok(Outcome::Receipt);
        }
        if status.any_lost() && !status.is_open() {
            let outcome = if self.reliable {
                Outcome::Unavailable
            } else {
                Outcome::Indeterminate
            };
            return Err((outcome, "the subscriber left before it acknowledged".into()));
        }
        if sent > 0 || status.any_sent() || (status.is_open() && !self.reliable) {
            return Ok(published);
        }
        if status.is_open() {
            return Err((
                Outcome::Unavailable,
                Reason::advised("the subscriber does not acknowledge", READ_FASTER),
            ));
        }
        if status.any_rejected() && dropped == 0 {
            let problem = "the subscriber rejected the message, or it exceeds the subscriber's \
                           Maximum Packet Size, or the queue's overflow policy evicted it";
            return Err((Outcome::Refused(Refusal::Rejected), problem.into()));
        }
        if full + dropped > 0 {
            let outcome = if self.reliable {
                Outcome::Unavailable
            } else {
                Outcome::Published {
                    copies: 0,
                    dropped: full + dropped,
                }
            };
            return Err((
                outcome,
                Reason::advised("the subscriber's queue is full", READ_FASTER),
            ));
        }
        Err((
            Outcome::Dropped(DropCause::NoSubscriber),
            "no subscriber".into(),
        ))
    }
}
