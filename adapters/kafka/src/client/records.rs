//! Decodes the fetched records of one partition, a batch at a time.
//!
//! A response can be thousands of times larger after decompression, so it stays compressed until
//! the route has room.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use krafka::__private::protocol::{
    AbortedTransaction, Record, RecordBatch, RecordBatchHeader, TimestampType,
};
use krafka::ConsumerRecord;

/// The memory that a decoded record needs besides its key, value and headers.
const RECORD_OVERHEAD: usize = 128;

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
    batch: Option<DecodedBatch>,
}

#[derive(Debug)]
struct DecodedBatch {
    header: RecordBatchHeader,
    records: std::vec::IntoIter<Record>,
    /// The size of all records, which share one allocation.
    bytes: usize,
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
        self.batch.as_ref().map_or(0, |batch| batch.bytes)
    }

    /// Returns the next record of the decoded batch.
    pub(crate) fn next_record(&mut self) -> Option<ConsumerRecord> {
        let DecodedBatch {
            header, records, ..
        } = self.batch.as_mut()?;
        let offset = |record: &Record| {
            header
                .base_offset
                .saturating_add(record.offset_delta.into())
        };
        // A broker returns the whole batch that contains the requested offset.
        let Some(record) = records.find(|record| offset(record) >= self.position) else {
            self.position = self.position.max(header.last_offset().saturating_add(1));
            self.batch = None;
            return None;
        };
        let offset = offset(&record);
        self.position = offset.saturating_add(1);
        let topic = Arc::clone(&self.topic);
        let mut converted =
            ConsumerRecord::new(topic, self.partition, offset, record.key, record.value);
        converted.timestamp = if header.attributes.timestamp_type == TimestampType::LogAppendTime {
            header.max_timestamp
        } else {
            header.base_timestamp.saturating_add(record.timestamp_delta)
        };
        for header in record.headers {
            let name = String::from_utf8_lossy(&header.key).into_owned();
            converted.headers.push((name, header.value));
        }
        Some(converted)
    }

    /// Decodes the next batch that a `read_committed` consumer sees, and returns whether there is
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
            let records = RecordBatch::decode(&mut self.encoded)?.records;
            self.batch = Some(DecodedBatch {
                header,
                bytes: records.iter().map(size).sum(),
                records: records.into_iter(),
            });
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

fn size(record: &Record) -> usize {
    let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers: usize = record
        .headers
        .iter()
        .map(|header| header.key.len() + length(&header.value))
        .sum();
    length(&record.key) + length(&record.value) + headers + RECORD_OVERHEAD
}
