//! Decodes the fetched records of one partition, a batch at a time.
//!
//! A response can be thousands of times larger after decompression, so it stays compressed until
//! the route has room.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use krafka::__private::protocol::{AbortedTransaction, RecordBatchHeader, TimestampType};
use krafka::ConsumerRecord;

use super::batch::BatchReader;

/// The room for a record's key and headers, besides its value.
const KEY_AND_HEADER_BYTES: usize = 512 << 10;

/// A record of a partition.
#[derive(Debug)]
pub(crate) struct FetchedRecord {
    pub(crate) record: ConsumerRecord,
    /// The size of a record that was too large to decompress. `record` then has no content.
    pub(crate) skipped_bytes: Option<usize>,
}

/// The records of a partition that the route has not received.
#[derive(Debug)]
pub(crate) struct FetchedRecords {
    topic: Arc<str>,
    partition: i32,
    /// The offset of the next record. It is past aborted transactions and markers.
    position: i64,
    /// The leader epoch of the last batch.
    epoch: Option<i32>,
    encoded: Bytes,
    /// The aborted transactions that have not begun yet, last first.
    aborted: Vec<AbortedTransaction>,
    /// The producers whose current transaction is aborted.
    aborted_producers: HashSet<i64>,
    batch: Option<BatchReader>,
}

impl FetchedRecords {
    /// Wraps the batches that a fetch at `position` has returned.
    pub(super) fn new(
        topic: Arc<str>,
        partition: i32,
        position: i64,
        encoded: Bytes,
        mut aborted: Vec<AbortedTransaction>,
    ) -> Self {
        aborted.sort_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
        Self {
            topic,
            partition,
            position,
            epoch: None,
            encoded,
            aborted,
            aborted_producers: HashSet::new(),
            batch: None,
        }
    }

    pub(crate) const fn position(&self) -> i64 {
        self.position
    }

    pub(crate) const fn epoch(&self) -> Option<i32> {
        self.epoch
    }

    pub(crate) const fn encoded_bytes(&self) -> usize {
        self.encoded.len()
    }

    pub(crate) fn decoded_bytes(&self) -> usize {
        self.batch.as_ref().map_or(0, BatchReader::bytes)
    }

    /// Returns the next record of the open batch. Skips the content of a compressed one whose value
    /// exceeds `max_bytes`.
    pub(crate) fn next_record(
        &mut self,
        max_bytes: usize,
    ) -> krafka::Result<Option<FetchedRecord>> {
        let Some(batch) = &mut self.batch else {
            return Ok(None);
        };
        let header = batch.header;
        let max_bytes = max_bytes.saturating_add(KEY_AND_HEADER_BYTES);
        let (offset, record, skipped_bytes) = loop {
            let Some((record, skipped_bytes)) = batch.next(max_bytes)? else {
                self.position = self.position.max(header.last_offset().saturating_add(1));
                self.batch = None;
                return Ok(None);
            };
            let offset = header
                .base_offset
                .saturating_add(record.offset_delta.into());
            // The offsets of a damaged batch can step back.
            if offset >= self.position {
                break (offset, record, skipped_bytes);
            }
        };
        self.position = offset.saturating_add(1);
        let topic = Arc::clone(&self.topic);
        let mut converted =
            ConsumerRecord::new(topic, self.partition, offset, record.key, record.value);
        converted.timestamp_type = header.attributes.timestamp_type;
        converted.timestamp = if converted.timestamp_type == TimestampType::LogAppendTime {
            header.max_timestamp
        } else {
            header.base_timestamp.saturating_add(record.timestamp_delta)
        };
        for header in record.headers {
            let name = String::from_utf8_lossy(&header.key).into_owned();
            converted.headers.push((name, header.value));
        }
        Ok(Some(FetchedRecord {
            record: converted,
            skipped_bytes,
        }))
    }

    /// Opens the next batch that a `read_committed` consumer sees, and returns whether there is
    /// one. Call it when [`next_record`](Self::next_record) has returned `None`.
    pub(crate) fn decode_batch(&mut self) -> krafka::Result<bool> {
        while self.encoded.len() >= RecordBatchHeader::SIZE {
            let header = RecordBatchHeader::peek(&self.encoded)?;
            // The broker cuts the response off at the requested size.
            if header.total_size() > self.encoded.len() {
                break;
            }
            self.epoch = Some(header.partition_leader_epoch);
            if !self.is_visible(&header) {
                self.encoded.advance(header.total_size());
                self.position = self.position.max(header.last_offset().saturating_add(1));
                continue;
            }
            let batch = self.encoded.split_to(header.total_size());
            let mut batch = BatchReader::new(header, &batch)?;
            // A broker returns the whole batch that contains the requested offset.
            batch.seek(self.position.saturating_sub(header.base_offset))?;
            self.batch = Some(batch);
            return Ok(true);
        }
        Ok(false)
    }

    fn is_visible(&mut self, header: &RecordBatchHeader) -> bool {
        while let Some(begun) = self
            .aborted
            .pop_if(|next| next.first_offset <= header.last_offset())
        {
            self.aborted_producers.insert(begun.producer_id);
        }
        if header.attributes.is_control_batch {
            // The marker ends its producer's transaction.
            self.aborted_producers.remove(&header.producer_id);
            return false;
        }
        !(header.attributes.is_transactional
            && self.aborted_producers.contains(&header.producer_id))
    }
}
