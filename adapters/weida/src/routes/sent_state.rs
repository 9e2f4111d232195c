//! Remembers which values the subscribers of a path, or the queues of a route, have.
//!
//! A source sends all its state whenever one subscriber asks, as each does after a reconnection.
//! Only the values that a subscriber lacks cross its line.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};

use parking_lot::Mutex;
use weida_engine::{Envelope, Resent};

use crate::link::message::is_state;

/// At this many values of all subscribers, which take about 25 MB, all are forgotten.
const MAX_VALUES: usize = 900_000;

/// The hashes of a published message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Digest {
    topic: u64,
    /// `None` unless the message is state.
    value: Option<u64>,
    is_resent: bool,
}

/// A value whose receipt the subscriber will confirm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SentValue {
    slot: u64,
    value: u64,
}

#[derive(Debug, Default)]
pub(super) struct SentState {
    hasher: RandomState,
    /// The last value that was sent, and whether it has arrived, by subscriber and topic.
    values: Mutex<HashMap<u64, (u64, bool)>>,
}

impl SentState {
    pub(super) fn digest(&self, envelope: &Envelope, topic: &str) -> Digest {
        Digest {
            topic: self.hasher.hash_one(topic),
            value: is_state(envelope).then(|| {
                self.hasher
                    .hash_one((&envelope.payload, &envelope.content_type))
            }),
            // The same value may have got a longer life.
            is_resent: Resent::of(envelope).is_some() && envelope.expires_at.is_none(),
        }
    }

    /// Returns whether a message only repeats what the subscriber has.
    pub(super) fn is_redundant(&self, subscriber: impl Hash, digest: Digest) -> bool {
        digest.is_resent && self.has_value(subscriber, digest)
    }

    /// Returns whether the subscriber has the value of a message that is state, whatever its expiry.
    pub(super) fn has_value(&self, subscriber: impl Hash, digest: Digest) -> bool {
        let slot = self.hasher.hash_one((subscriber, digest.topic));
        self.values.lock().get(&slot).copied() == digest.value.zip(Some(true))
    }

    /// Records that a message is sent.
    pub(super) fn record(&self, subscriber: impl Hash, digest: Digest) -> Option<SentValue> {
        let slot = self.hasher.hash_one((subscriber, digest.topic));
        let mut values = self.values.lock();
        values.remove(&slot);
        let value = digest.value?;
        if values.len() >= MAX_VALUES {
            *values = HashMap::new();
        }
        values.insert(slot, (value, false));
        Some(SentValue { slot, value })
    }

    pub(super) fn confirm(&self, arrived: Vec<SentValue>) {
        let mut values = self.values.lock();
        for sent in arrived {
            if let Some((value, has_arrived)) = values.get_mut(&sent.slot) {
                *has_arrived = *value == sent.value;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use weida_engine::Topic;

    use super::*;

    #[test]
    fn only_the_last_confirmed_value_of_the_same_subscriber_is_skipped() {
        let state = SentState::default();
        let [on, off] = ["on", "off"].map(|payload| {
            let mut envelope = Envelope::new(Topic::default(), payload.into(), Instant::now());
            Resent::Value.mark(&mut envelope);
            state.digest(&envelope, "lamp")
        });
        let sent = state.record(1, on).unwrap();
        assert!(!state.is_redundant(1, on));
        state.confirm(vec![sent]);
        assert!(state.is_redundant(1, on));
        assert!(!state.is_redundant(1, off));
        assert!(!state.is_redundant(2, on));
        state.record(1, off);
        state.confirm(vec![sent]);
        assert!(!state.is_redundant(1, on));
        assert!(!state.is_redundant(1, off));
    }
}
