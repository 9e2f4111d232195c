//! Keeps a stream's deduplication from leaving an old message as the last of its key.
//!
//! nats-server 2.9 to 2.15 can drop one publish without a response and store the next, as when a
//! stream's leader changes. The route then sends both again. The stream stores the first, and
//! discards the second as a duplicate. Its acknowledgement has the sequence of the stored copy,
//! which shows that this copy now precedes an older message. The second is then sent once more
//! under another ID.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::MessageId;

use crate::client::PubAck;

/// How long the acknowledgements of a key are checked, from the first one after a failure.
const CHECK_FOR: Duration = Duration::from_secs(60);
/// Maximum number of keys that are checked.
const MAX_KEYS: usize = 65_536;

/// The ordering keys that have recently had a publish without an acknowledgement.
#[derive(Debug, Default)]
pub(super) struct Resends {
    keys: HashMap<u64, ResentKey>,
    /// The sequence of the last message that was acknowledged before all later publishes.
    settled_seq: u64,
}

#[derive(Debug, Default)]
struct ResentKey {
    /// A duplicate up to this sequence was delivered in order, and has come from the source again.
    settled_seq: u64,
    /// The sequence of the message that was stored last.
    last_seq: u64,
    until: Option<Instant>,
    /// The messages that need another ID, with the salt for it.
    salts: HashMap<MessageId, u64>,
}

impl Resends {
    /// Records that a publish of `key` has got no acknowledgement.
    pub(super) fn on_unanswered(&mut self, key: u64, now: Instant) {
        if self.keys.len() >= MAX_KEYS {
            self.keys.clear();
        }
        self.forget_if_expired(key, now);
        let resent = self.keys.entry(key).or_insert_with(|| ResentKey {
            settled_seq: self.settled_seq,
            ..ResentKey::default()
        });
        resent.until = None;
    }

    /// Returns the salt for the `Nats-Msg-Id` of a message, if it needs another ID.
    pub(super) fn salt(&self, key: u64, message: MessageId) -> Option<u64> {
        self.keys.get(&key)?.salts.get(&message).copied()
    }

    /// Records an acknowledgement, and returns whether its message has to be sent again.
    /// `is_oldest` says whether all earlier publishes have their outcomes.
    pub(super) fn on_ack(
        &mut self,
        key: u64,
        message: MessageId,
        ack: &PubAck<'_>,
        is_oldest: bool,
    ) -> bool {
        if is_oldest && !ack.is_duplicate {
            self.settled_seq = ack.seq;
        }
        if self.keys.is_empty() {
            return false;
        }
        let now = Instant::now();
        self.forget_if_expired(key, now);
        let Some(resent) = self.keys.get_mut(&key) else {
            return false;
        };
        resent.until.get_or_insert(now + CHECK_FOR);
        let salt = resent.salts.remove(&message);
        if !ack.is_duplicate {
            resent.last_seq = ack.seq;
            return false;
        }
        let is_misplaced = resent.settled_seq < ack.seq && ack.seq < resent.last_seq;
        // A salt does not change an ID that the message's sender has set.
        if !is_misplaced || salt == Some(resent.last_seq) {
            return false;
        }
        resent.salts.insert(message, resent.last_seq);
        true
    }

    fn forget_if_expired(&mut self, key: u64, now: Instant) {
        let until = self.keys.get(&key).and_then(|resent| resent.until);
        if until.is_some_and(|until| until <= now) {
            self.keys.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_duplicate_that_precedes_a_resent_message_is_sent_again() {
        let mut resends = Resends::default();
        let ack = |resends: &mut Resends, number, seq, is_duplicate| {
            let ack = PubAck {
                stream: "S".into(),
                seq,
                is_duplicate,
            };
            resends.on_ack(7, MessageId::from_parts(1, number), &ack, true)
        };
        assert!(!ack(&mut resends, 1, 10, false));
        resends.on_unanswered(7, Instant::now());
        assert!(!ack(&mut resends, 2, 11, true), "it was stored in order");
        assert!(!ack(&mut resends, 3, 13, false));
        assert!(!ack(&mut resends, 1, 10, true), "the source redelivered it");
        assert!(ack(&mut resends, 4, 12, true));
        assert_eq!(resends.salt(7, MessageId::from_parts(1, 4)), Some(13));
        assert!(!ack(&mut resends, 4, 12, true), "its sender has set the ID");
        tokio::time::advance(CHECK_FOR).await;
        assert!(!ack(&mut resends, 4, 12, true));
        assert!(resends.keys.is_empty());
    }
}
