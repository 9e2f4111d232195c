//! Remembers how far the route has read, because Kafka deletes the offsets of a group that has had
//! no member for `offsets.retention.minutes`, as during a long pause.

use std::collections::{HashMap, HashSet};

/// A topic's ID and a partition.
type Partition = ([u8; 16], i32);

/// The offsets that this process has committed or tried to commit.
#[derive(Debug, Default)]
pub(super) struct LastOffsets(HashMap<Partition, i64>);

impl LastOffsets {
    pub(super) fn record(&mut self, topic_id: [u8; 16], partition: i32, offset: i64) {
        // Without an ID, the topic may have been created again when the offset is needed.
        if topic_id != [0; 16] {
            self.0.insert((topic_id, partition), offset);
        }
    }

    /// Returns where a partition continues. The group's `committed` offset takes precedence.
    pub(super) fn position(
        &self,
        topic_id: [u8; 16],
        partition: i32,
        committed: Option<i64>,
    ) -> Option<i64> {
        committed.or_else(|| self.0.get(&(topic_id, partition)).copied())
    }

    /// Forgets the topics that the route no longer reads.
    pub(super) fn retain(&mut self, topic_ids: impl Iterator<Item = [u8; 16]>) {
        let current = topic_ids.collect::<HashSet<_>>();
        self.0.retain(|(id, _), _| current.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_offset_is_replaced_only_in_the_same_topic() {
        let mut offsets = LastOffsets::default();
        offsets.record([0; 16], 0, 20);
        offsets.record([1; 16], 0, 20);
        assert_eq!(offsets.position([1; 16], 0, None), Some(20));
        assert_eq!(offsets.position([1; 16], 0, Some(5)), Some(5));
        assert_eq!(offsets.position([1; 16], 1, None), None);
        assert_eq!(offsets.position([2; 16], 0, None), None);
        assert_eq!(offsets.position([0; 16], 0, None), None);
    }
}
