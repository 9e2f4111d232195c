//! Finds the consumers that keep messages from being processed.

use std::time::Duration;

use tokio::time::Instant;
use weida_core::Fingerprint;

use super::backoff::MAX_BACKOFF;
use super::{ConsumerKey, QueueState, Verdict};
use crate::codec::Codec;

/// How long a consumer may go without progress.
pub(super) const STUCK_AFTER: Duration = Duration::from_mins(2);

/// A consumer that has processed no message for two minutes, although it had some.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StuckConsumer {
    /// Its key, or `None` if it is anonymous.
    pub peer: Option<Fingerprint>,
    /// The name of its durable subscription, or else of its instance.
    pub name: Option<String>,
    /// The number of messages that it holds.
    pub messages: usize,
    /// Whether it requeues every message. Otherwise it has settled none.
    pub is_requeuing: bool,
    /// How long it has been like that.
    pub duration: Duration,
}

/// The progress of a peer that consumes.
#[derive(Debug, Default)]
pub(super) struct Progress {
    peer: Option<Fingerprint>,
    /// When it was first seen with several messages, since it last settled one.
    holding_since: Option<Instant>,
    /// The first and the latest requeue since it last processed a message.
    requeues: Option<(Instant, Instant)>,
}

impl Progress {
    pub(super) fn on_settled(&mut self, verdict: Verdict, now: Instant) {
        self.holding_since = None;
        match verdict {
            Verdict::Done | Verdict::Rejected => self.requeues = None,
            Verdict::Requeued | Verdict::RequeuedAfter(_) => {
                self.requeues = Some((self.requeuing_since(now).unwrap_or(now), now));
            }
            Verdict::Skipped
            | Verdict::Damaged
            | Verdict::Released
            | Verdict::Interrupted
            | Verdict::Misfit
            | Verdict::Lost => {}
        }
    }

    fn requeuing_since(&self, now: Instant) -> Option<Instant> {
        // A message would have returned by now, so another consumer has processed it.
        let (first, latest) = self.requeues?;
        (now < latest + 2 * MAX_BACKOFF).then_some(first)
    }
}

impl<C: Codec> QueueState<C> {
    /// Starts to watch a consumer for [`find_stuck`](Self::find_stuck).
    pub(crate) fn watch_progress(&mut self, key: ConsumerKey, peer: Option<Fingerprint>) {
        if let Some(consumer) = self.consumers.get_mut(&key) {
            consumer.progress = Some(Progress {
                peer,
                ..Progress::default()
            });
        }
    }

    /// Returns the consumer that has been stuck for the longest time. The time for which a consumer
    /// holds messages counts from the first call that sees them.
    pub(crate) fn find_stuck(&mut self, now: Instant) -> Option<StuckConsumer> {
        let stuck = self.consumers.values_mut().filter_map(|consumer| {
            let messages = consumer.unsettled.len();
            let progress = consumer.progress.as_mut()?;
            // A single message may be a long job, and delays no other.
            if messages > 1 {
                progress.holding_since.get_or_insert(now);
            } else {
                progress.holding_since = None;
            }
            let requeuing_since = progress.requeuing_since(now);
            let duration = now - requeuing_since.or(progress.holding_since)?;
            if duration < STUCK_AFTER {
                return None;
            }
            let owner = self.groups.get(&consumer.attachment.group)?.owner.as_ref();
            let instance = || consumer.identity.as_ref()?.1.clone();
            Some(StuckConsumer {
                peer: progress.peer,
                name: owner.map(|owner| owner.name.clone()).or_else(instance),
                messages,
                is_requeuing: requeuing_since.is_some(),
                duration,
            })
        });
        stuck.max_by_key(|consumer| consumer.duration)
    }
}
