//! Tracks how far each assigned partition has been read, and how far it may be committed.
//!
//! ```text
//!   no valid offset ──> Oldest ──the first offset is known──> At ──┐ records
//!                         ^                                   │ ^──┘
//!                         └──out of range, or the log is shorter─┘
//! ```

use std::collections::{BTreeMap, BTreeSet};

use slab::Slab;
use weida_engine::AckTag;

/// Where a partition is read next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    /// At its oldest record. `expected` is the offset that turned out to be invalid.
    Oldest {
        expected: Option<i64>,
    },
    At(i64),
}

/// The result of [`Offsets::advance`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Advance {
    Continued,
    /// Kafka has deleted this many offsets before they were read.
    Lost(u64),
    /// The partition must be read again from its new [`Position`].
    Invalid,
}

#[derive(Debug)]
struct Partition {
    position: Position,
    /// The offsets of the records that the route has not released.
    unreleased: BTreeSet<i64>,
    committed: Option<i64>,
}

impl Partition {
    /// Returns the offset at which another consumer would have to continue.
    fn safe_offset(&self) -> Option<i64> {
        match (self.unreleased.first(), self.position) {
            (Some(&offset), _) | (None, Position::At(offset)) => Some(offset),
            (None, Position::Oldest { expected }) => expected,
        }
    }
}

/// The offsets of one assignment. Its size is bounded by the messages that the route holds.
#[derive(Debug)]
pub(crate) struct Offsets {
    partitions: BTreeMap<i32, Partition>,
    /// The partition and offset of each tag. `None` if that part of the log no longer exists.
    tags: Slab<Option<(i32, i64)>>,
    /// Whether the topic has an ID, so that a shorter log cannot be that of a new topic.
    pub(crate) has_topic_id: bool,
}

impl Offsets {
    /// Starts each partition at its committed offset, if it has one.
    pub(crate) fn new(committed: impl IntoIterator<Item = (i32, Option<i64>)>) -> Self {
        let partition = |offset: Option<i64>| Partition {
            position: offset.map_or(Position::Oldest { expected: None }, Position::At),
            unreleased: BTreeSet::new(),
            committed: None,
        };
        let partitions = committed.into_iter();
        Self {
            partitions: (partitions.map(|(index, offset)| (index, partition(offset)))).collect(),
            tags: Slab::new(),
            has_topic_id: false,
        }
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = i32> {
        self.partitions.keys().copied()
    }

    pub(crate) fn position(&self, index: i32) -> Option<Position> {
        Some(self.partitions.get(&index)?.position)
    }

    /// Records that a partition's position is out of range.
    pub(crate) fn invalidate(&mut self, index: i32) {
        if let Some(partition) = self.partitions.get_mut(&index)
            && let Position::At(offset) = partition.position
        {
            partition.position = Position::Oldest {
                expected: Some(offset),
            };
        }
    }

    /// Records that a partition has no further records before `offset`.
    pub(crate) fn advance(&mut self, index: i32, offset: i64) -> Advance {
        let Some(partition) = self.partitions.get_mut(&index) else {
            return Advance::Invalid;
        };
        let advance = match partition.position {
            // Continuing at the end of a log that has become shorter would skip the records of a
            // topic that was created again.
            Position::At(next) if offset < next && !self.has_topic_id => {
                self.invalidate(index);
                return Advance::Invalid;
            }
            Position::Oldest {
                expected: Some(expected),
            } if offset > expected => Advance::Lost(offset.abs_diff(expected)),
            Position::At(next) if offset >= next => Advance::Continued,
            Position::At(_) | Position::Oldest { expected: Some(_) } => {
                // These offsets are about to be used again.
                partition.unreleased.split_off(&offset);
                for (_, record) in &mut self.tags {
                    record.take_if(|(of, at)| *of == index && *at >= offset);
                }
                Advance::Continued
            }
            Position::Oldest { expected: None } => Advance::Continued,
        };
        partition.position = Position::At(offset);
        advance
    }

    /// Records that the record at `offset`, to which its partition has advanced, enters the route.
    pub(crate) fn hold(&mut self, index: i32, offset: i64) -> AckTag {
        if let Some(partition) = self.partitions.get_mut(&index) {
            partition.unreleased.insert(offset);
            partition.position = Position::At(offset.saturating_add(1));
        }
        self.tags.insert(Some((index, offset))) as AckTag
    }

    /// Records that the route has released a record.
    pub(crate) fn release(&mut self, tag: AckTag) {
        let key = usize::try_from(tag).unwrap_or(usize::MAX);
        if let Some(Some((index, offset))) = self.tags.try_remove(key)
            && let Some(partition) = self.partitions.get_mut(&index)
        {
            partition.unreleased.remove(&offset);
        }
    }

    /// Forgets all tags, and moves each partition back to its first unreleased record.
    pub(crate) fn rewind(&mut self) {
        self.tags.clear();
        for partition in self.partitions.values_mut() {
            if let Some(&first) = std::mem::take(&mut partition.unreleased).first() {
                partition.position = Position::At(first);
            }
        }
    }

    /// Returns the offsets that may be committed and are not known to be.
    pub(crate) fn uncommitted(&self) -> Vec<(i32, i64)> {
        let uncommitted = |(index, partition): (&i32, &Partition)| {
            let offset = partition.safe_offset()?;
            (partition.committed != Some(offset)).then_some((*index, offset))
        };
        self.partitions.iter().filter_map(uncommitted).collect()
    }

    pub(crate) fn set_committed(&mut self, offsets: &[(i32, i64)]) {
        for (index, offset) in offsets {
            if let Some(partition) = self.partitions.get_mut(index) {
                partition.committed = Some(*offset);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(offsets: &mut Offsets, offset: i64) -> AckTag {
        assert_eq!(offsets.advance(0, offset), Advance::Continued);
        offsets.hold(0, offset)
    }

    #[test]
    fn commit_stops_at_the_first_unreleased_record_and_passes_gaps() {
        let mut offsets = Offsets::new([(0, Some(5)), (1, None)]);
        let [first, second, third] = [5, 6, 9].map(|offset| read(&mut offsets, offset));
        offsets.advance(0, 12);
        offsets.release(third);
        offsets.release(first);
        assert_eq!(offsets.uncommitted(), [(0, 6)]);
        offsets.set_committed(&[(0, 6)]);
        assert_eq!(offsets.uncommitted(), []);
        offsets.release(second);
        assert_eq!(offsets.uncommitted(), [(0, 12)]);
    }

    #[test]
    fn returned_records_are_read_again() {
        let mut offsets = Offsets::new([(0, None)]);
        let [first, _, third] = [0, 1, 2].map(|offset| read(&mut offsets, offset));
        offsets.release(first);
        offsets.release(third);
        offsets.rewind();
        assert_eq!(offsets.position(0), Some(Position::At(1)));
        assert_eq!(offsets.uncommitted(), [(0, 1)]);
    }

    #[test]
    fn deleted_records_count_as_lost_only_after_a_valid_offset() {
        let mut offsets = Offsets::new([(0, Some(5)), (1, None)]);
        offsets.invalidate(0);
        assert_eq!(offsets.uncommitted(), [(0, 5)]);
        assert_eq!(offsets.advance(0, 40), Advance::Lost(35));
        assert_eq!(offsets.advance(1, 40), Advance::Continued);
    }

    #[test]
    fn truncated_log_of_the_same_topic_continues_at_its_end() {
        let mut offsets = Offsets::new([(0, Some(3))]);
        offsets.has_topic_id = true;
        let [_, old] = [3, 4].map(|offset| read(&mut offsets, offset));
        read(&mut offsets, 3);
        offsets.release(old);
        assert_eq!(offsets.position(0), Some(Position::At(4)));
        assert_eq!(offsets.uncommitted(), [(0, 3)]);
    }

    #[test]
    fn shorter_log_is_read_from_its_start_and_old_tags_release_nothing() {
        let mut offsets = Offsets::new([(0, Some(3))]);
        let old = read(&mut offsets, 3);
        assert_eq!(offsets.advance(0, 2), Advance::Invalid);
        let expected = Some(4);
        assert_eq!(offsets.position(0), Some(Position::Oldest { expected }));
        let tags = [0, 1, 2, 3].map(|offset| read(&mut offsets, offset));
        for tag in [tags[0], tags[1], tags[2], old] {
            offsets.release(tag);
        }
        assert_eq!(offsets.uncommitted(), [(0, 3)]);
    }
}
