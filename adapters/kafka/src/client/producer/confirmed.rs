//! Detects records that a broker has confirmed without writing them.
//!
//! After a refused batch, the library keeps its producer ID and numbers its records from 0 again,
//! under a new epoch. It also does so without reporting an error, when it splits a batch. Redpanda
//! can then take a batch for the copy of one from the old epoch. It confirms it with the offsets of
//! that one, which it has confirmed before.

use std::collections::HashMap;

use krafka::KrafkaError;
use krafka::producer::RecordMetadata;

/// A topic's ID and name, and a partition. An old broker has no IDs.
type Partition = ([u8; 16], String, i32);

/// The highest offset that each partition has confirmed to one producer. The library has an entry
/// for each of these partitions too.
#[derive(Debug, Default)]
pub(super) struct ConfirmedOffsets {
    highest: HashMap<Partition, i64>,
    /// Whether a confirmation has repeated earlier offsets.
    pub(super) has_repeated: bool,
}

impl ConfirmedOffsets {
    /// Takes the results of one partition's batch. Returns the index and the error of each record
    /// that has failed, or whose confirmation cannot be its own.
    pub(super) fn check(
        &mut self,
        topic_id: [u8; 16],
        results: Vec<krafka::Result<RecordMetadata>>,
    ) -> Vec<(usize, KrafkaError)> {
        let mut unused = -1;
        let highest = match results.iter().flatten().next() {
            Some(first) => {
                let partition = (topic_id, first.topic.clone(), first.partition);
                self.highest.entry(partition).or_insert(-1)
            }
            None => &mut unused,
        };
        let mut errors = Vec::new();
        for (index, result) in results.into_iter().enumerate() {
            match result {
                // A broker that reports no offsets answers with 0 or -1 every time.
                Ok(record) if *highest > 0 && (0..=*highest).contains(&record.offset) => {
                    self.has_repeated = true;
                    let reason = "the broker answered with the offset of an earlier record";
                    errors.push((index, KrafkaError::delivery_timeout(true, reason)));
                }
                Ok(record) => *highest = record.offset.max(*highest),
                Err(error) => errors.push((index, error)),
            }
        }
        errors
    }
}
