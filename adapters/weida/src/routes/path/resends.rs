//! Remembers which readers have taken the messages that a writer sends again.

use std::collections::HashMap;

use smallvec::SmallVec;
use weida_engine::MessageId;

/// The most ordering keys with records. A message that expires leaves its record behind.
const MAX_KEYS: usize = 1 << 16;

/// The [keys](super::feed::Feed::key) of some readers of a path.
pub(super) type ReaderKeys = SmallVec<[u64; 4]>;

/// The messages that have returned to their writer although some readers have taken them.
#[derive(Default)]
pub(in crate::routes) struct Resends {
    by_key: HashMap<u64, HashMap<MessageId, ReaderKeys>>,
}

impl Resends {
    /// Records the readers that have taken a message with the ordering key `key`.
    pub(super) fn insert(&mut self, key: u64, message: MessageId, taken_by: ReaderKeys) {
        if self.by_key.len() >= MAX_KEYS {
            self.by_key.clear();
        }
        self.by_key
            .entry(key)
            .or_default()
            .insert(message, taken_by);
    }

    /// Removes the record of a message that is about to be offered, and returns its readers.
    pub(super) fn remove(&mut self, key: u64, message: MessageId) -> Option<ReaderKeys> {
        let messages = self.by_key.get_mut(&key)?;
        let taken_by = messages.remove(&message);
        // A message without a record goes to all readers. So must the later ones of its key, or the
        // newest would not arrive last.
        if taken_by.is_none() || messages.is_empty() {
            self.by_key.remove(&key);
        }
        taken_by
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_without_a_record_ends_the_records_of_its_key() {
        let [first, unknown, last, other] = [(); 4].map(|()| MessageId::next());
        let mut resends = Resends::default();
        for (key, message) in [(1, first), (1, last), (2, other)] {
            resends.insert(key, message, ReaderKeys::new());
        }
        assert!(resends.remove(1, first).is_some());
        assert!(resends.remove(1, unknown).is_none());
        assert!(resends.remove(1, last).is_none());
        assert!(resends.remove(2, other).is_some());
        assert!(resends.by_key.is_empty());
    }
}
