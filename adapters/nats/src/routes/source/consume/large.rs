//! Decides when a message is [downloaded](crate::routes::source::download) on a connection of its
//! own.
//!
//! ```text
//! connection lost in a long download ──> download ──complete──> route
//!                                          ^   │
//!                                    delay │   │ cut off
//!                                          │   v
//!                                        postponed
//! ```
//!
//! A postponed message stays in the stream without an acknowledgement. It cannot be dead-lettered,
//! because its payload never arrives. Messages of other subjects pass it. Later ones of its subject
//! wait for it, until they would keep the source from pulling. One delay applies to all postponed
//! messages, so that their retries cannot occupy the line.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::state::{AckSubject, PendingAcks};

/// The delay before a retry doubles between these bounds.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The reason for a download.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Attempt {
    /// The last connection was lost in a long download. The server sends that message first.
    AfterLoss,
    /// This postponed message is tried again.
    Retry(AckSubject),
}

/// The schedule of the downloads of one source.
#[derive(Debug, Default)]
pub(super) struct LargeMessages {
    /// When a connection was last lost in a long download.
    lost_at: Option<Instant>,
    is_loss_unexplained: bool,
    retry_delay: Duration,
    retry_at: Option<Instant>,
    /// The sequence that was retried last. Postponed messages take turns.
    last_retried: u64,
    /// The subjects of the postponed messages, by stream sequence.
    subjects: BTreeMap<u64, String>,
    /// The postponed messages for which their subject no longer waits.
    overtaken: BTreeSet<u64>,
}

impl LargeMessages {
    pub(super) const fn on_lost_in_download(&mut self, now: Instant) {
        self.lost_at = Some(now);
        self.is_loss_unexplained = true;
    }

    /// Returns whether the next download is [`Attempt::AfterLoss`].
    pub(super) const fn is_loss_unexplained(&self) -> bool {
        self.is_loss_unexplained
    }

    /// Returns whether a connection was recently lost in a long download.
    pub(super) fn was_lost_recently(&self, now: Instant) -> bool {
        self.lost_at.is_some_and(|at| now < at + MIN_RETRY_DELAY)
    }

    /// Returns the download that is due.
    pub(super) fn due(
        &self,
        pending: &PendingAcks,
        max_deliver: Option<u64>,
        now: Instant,
    ) -> Option<Attempt> {
        if self.is_loss_unexplained {
            return Some(Attempt::AfterLoss);
        }
        if self.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        let may_retry =
            |message: &&AckSubject| max_deliver.is_none_or(|max| message.delivered < max);
        let next = pending
            .postponed()
            .filter(may_retry)
            .min_by_key(|message| message.stream_seq <= self.last_retried)?;
        Some(Attempt::Retry(next.clone()))
    }

    pub(super) const fn on_started(&mut self, attempt: &Attempt) {
        match attempt {
            Attempt::AfterLoss => self.is_loss_unexplained = false,
            Attempt::Retry(message) => self.last_retried = message.stream_seq,
        }
    }

    /// Records the subject of a message that `pending` has just postponed. A message that has used
    /// up `max_deliver` is never retried, so nothing waits for it.
    pub(super) fn set_subject(
        &mut self,
        message: &AckSubject,
        subject: String,
        max_deliver: Option<u64>,
        pending: &PendingAcks,
    ) {
        let may_retry = max_deliver.is_none_or(|max| message.delivered < max);
        if may_retry && !self.is_overtaken(message.stream_seq) {
            self.subjects.insert(message.stream_seq, subject);
        } else {
            self.subjects.remove(&message.stream_seq);
        }
        self.subjects.retain(|seq, _| pending.is_postponed(*seq));
        self.overtaken.retain(|seq| pending.is_postponed(*seq));
    }

    /// Ends the wait for the first postponed message of `subject`, and returns its sequence.
    pub(super) fn let_overtake(&mut self, subject: &str, pending: &PendingAcks) -> Option<u64> {
        let mut postponed = self.subjects.iter();
        let (&seq, _) = postponed
            .find(|(seq, other)| other.as_str() == subject && pending.is_postponed(**seq))?;
        self.subjects.remove(&seq);
        self.overtaken.insert(seq);
        Some(seq)
    }

    pub(super) fn is_overtaken(&self, seq: u64) -> bool {
        self.overtaken.contains(&seq)
    }

    /// Returns whether a message has to wait for an earlier one that is postponed. Without a
    /// `subject`, it waits for any.
    pub(super) fn holds_back(
        &self,
        seq: u64,
        subject: Option<&str>,
        pending: &PendingAcks,
    ) -> bool {
        self.subjects.range(..seq).any(|(earlier, other)| {
            pending.is_postponed(*earlier)
                && subject.is_none_or(|subject| subject == other.as_str())
        })
    }

    /// Delays the next retry, because a message was cut off.
    pub(super) fn on_cut_off(&mut self, now: Instant) {
        self.retry_delay = (self.retry_delay * 2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        self.retry_at = Some(now + self.retry_delay);
    }

    /// Starts with the shortest delay again, because no message is postponed any more.
    pub(super) const fn reset_delay(&mut self) {
        self.retry_delay = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_waits_for_a_postponed_message_that_has_deliveries_left() {
        let message = AckSubject::parse("$JS.ACK.S.C.2.5.9.1.0").unwrap();
        let mut pending = PendingAcks::default();
        let mut large = LargeMessages::default();
        pending.postpone(message.clone());
        for (max_deliver, is_held) in [(None, true), (Some(3), true), (Some(2), false)] {
            large.set_subject(&message, "a".to_owned(), max_deliver, &pending);
            assert_eq!(large.holds_back(6, Some("a"), &pending), is_held);
            assert_eq!(large.holds_back(6, None, &pending), is_held);
            assert!(!large.holds_back(6, Some("b"), &pending));
            assert!(!large.holds_back(4, Some("a"), &pending));
        }
    }

    #[test]
    fn subject_does_not_wait_again_after_a_failed_retry() {
        let message = AckSubject::parse("$JS.ACK.S.C.2.5.9.1.0").unwrap();
        let mut pending = PendingAcks::default();
        let mut large = LargeMessages::default();
        pending.postpone(message.clone());
        large.set_subject(&message, "a".to_owned(), None, &pending);
        assert_eq!(large.let_overtake("b", &pending), None);
        assert_eq!(large.let_overtake("a", &pending), Some(5));
        large.set_subject(&message, "a".to_owned(), None, &pending);
        assert!(!large.holds_back(6, Some("a"), &pending));
    }

    #[tokio::test(start_paused = true)]
    async fn postponed_messages_take_turns_at_growing_intervals() {
        let message = |seq| AckSubject::parse(&format!("$JS.ACK.S.C.2.{seq}.9.1.0")).unwrap();
        let mut now = Instant::now();
        let mut pending = PendingAcks::default();
        let mut large = LargeMessages::default();
        large.on_lost_in_download(now);
        assert_eq!(large.due(&pending, None, now), Some(Attempt::AfterLoss));
        large.on_started(&Attempt::AfterLoss);
        pending.postpone(message(3));
        pending.postpone(message(5));
        for (delay, seq) in [(30, 3), (60, 5), (120, 3)] {
            large.on_cut_off(now);
            now += Duration::from_secs(delay - 1);
            assert_eq!(large.due(&pending, None, now), None);
            now += Duration::from_secs(1);
            assert_eq!(
                large.due(&pending, Some(2), now),
                None,
                "no delivery is left"
            );
            let attempt = large.due(&pending, None, now).unwrap();
            assert_eq!(attempt, Attempt::Retry(message(seq)));
            large.on_started(&attempt);
        }
    }
}
