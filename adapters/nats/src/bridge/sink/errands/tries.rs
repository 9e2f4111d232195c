//! When a message was first sent to a stream: that one can tell its repetition only for a while. [nats 4] [BR-12]

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::{Envelope, MessageId};

/// Messages that are remembered; one more is judged by its age.
const REMEMBERED: usize = 65_536;
/// Ours ends so much earlier than the stream's: a message needs time to arrive.
const MARGIN: Duration = Duration::from_secs(10);

/// Messages that were tried and have not come to their end. A message that is stored at once is never here.
#[derive(Debug, Default)]
pub(super) struct Tries(Mutex<HashMap<MessageId, Tried>>);

/// What became of the attempts at one message.
#[derive(Debug, Clone, Copy)]
enum Tried {
    /// The stream refused them all, the last one at this time.
    Refused(Instant),
    /// The stream may have it since then.
    Sent(Instant),
}

/// One attempt. Dropped without a word its outcome is unknown: the stream may have the message.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    tries: &'a Tries,
    id: MessageId,
    began: Instant,
    safe: Duration,
    is_over: bool,
}

impl Tries {
    /// Begins an attempt; none when the stream would not see any more that this message is a repetition.
    pub(super) fn begin(
        &self,
        envelope: &Envelope,
        window: Duration,
        now: Instant,
    ) -> Option<Attempt<'_>> {
        let safe = window.saturating_sub(MARGIN);
        let is_old = |first: Instant| now.saturating_duration_since(first) > safe;
        let known = self.lock();
        let tried = match known.is_empty() {
            true => None,
            false => known.get(&envelope.id),
        };
        let is_late = match tried {
            Some(Tried::Sent(first)) => is_old(*first),
            Some(Tried::Refused(_)) => false,
            None => envelope.attempt > 0 && is_old(envelope.received_at),
        };
        if is_late {
            return None;
        }
        Some(Attempt {
            tries: self,
            id: envelope.id,
            began: now,
            safe,
            is_over: false,
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<MessageId, Tried>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Attempt<'_> {
    /// The stream refused it: whatever comes next is no repetition of this one.
    pub(super) fn refused(mut self) {
        self.is_over = true;
        self.remember(Tried::Refused(self.began));
    }

    /// The message has come to its end.
    pub(super) fn ended(mut self) {
        self.is_over = true;
        let mut known = self.tries.lock();
        if !known.is_empty() {
            known.remove(&self.id);
        }
    }

    fn remember(&self, tried: Tried) {
        let mut known = self.tries.lock();
        if known.len() >= REMEMBERED {
            // Their routes gave them up.
            known.retain(|_, it| match it {
                Tried::Refused(at) | Tried::Sent(at) => at.elapsed() <= self.safe,
            });
        }
        if known.len() >= REMEMBERED {
            // Nobody says which refusals were final. The stream has none of these, so they are the ones to forget.
            known.retain(|_, it| matches!(it, Tried::Sent(_)));
        }
        let has_room = known.len() < REMEMBERED;
        match known.get_mut(&self.id) {
            Some(Tried::Sent(_)) => {}
            Some(refused) => *refused = tried,
            None if has_room => {
                known.insert(self.id, tried);
            }
            None => {}
        }
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            self.remember(Tried::Sent(self.began));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weida_bridge::RouteId;
    use weida_core::Topic;

    use super::*;

    fn message(received_at: Instant) -> Envelope {
        Envelope::new(
            RouteId::new("r"),
            Topic::default(),
            Bytes::new(),
            received_at,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn br_12_nothing_is_repeated_that_the_stream_would_take_for_new() {
        let (tries, began) = (Tries::default(), Instant::now());
        let mut message = message(began);
        let window = Duration::from_secs(120);
        let after = |seconds| began + Duration::from_secs(seconds);
        let first = tries.begin(&message, window, after(500));
        drop(first.expect("however long it waited, it was never sent"));
        message.attempt = 1;
        assert!(tries.begin(&message, window, after(610)).is_some());
        assert!(tries.begin(&message, window, after(611)).is_none());
        tries.begin(&message, window, after(600)).unwrap().ended();
        let by_age = tries.begin(&message, window, after(500));
        assert!(by_age.is_none(), "by its age, to be sure");
    }

    /// One that a full stream refuses may wait for room as long as it likes.
    #[tokio::test(start_paused = true)]
    async fn br_12_a_refusal_leaves_nothing_to_be_repeated() {
        let (tries, began) = (Tries::default(), Instant::now());
        let mut refused = message(began);
        for (attempt, seconds) in (0..).zip([0, 600, 1200]) {
            refused.attempt = attempt;
            let now = began + Duration::from_secs(seconds);
            let attempt = tries.begin(&refused, Duration::from_secs(120), now);
            attempt.unwrap().refused();
        }
    }

    /// Refusals are final now and then, and nobody says so here.
    #[tokio::test(start_paused = true)]
    async fn br_12_refused_messages_leave_room_for_those_that_the_stream_may_have() {
        let (tries, began) = (Tries::default(), Instant::now());
        let window = Duration::from_secs(120);
        for _ in 0..REMEMBERED {
            let refused = tries.begin(&message(began), window, began);
            refused.unwrap().refused();
        }
        let mut sent = message(began);
        let first = began + Duration::from_secs(500);
        drop(tries.begin(&sent, window, first).unwrap());
        sent.attempt = 1;
        let second = tries.begin(&sent, window, first + Duration::from_secs(60));
        second.expect("a minute after the first one").ended();
        assert!(tries.lock().is_empty());
    }
}
