//! Fetches the assigned partitions that one broker leads.
//!
//! A consumer of the library waits for all of its brokers before it returns records, so an idle or
//! dead broker would hold up the others. That is why each broker has a consumer of its own.

use std::time::Duration;

use krafka::ConsumerRecord;
use krafka::consumer::{AutoOffsetReset, Consumer, IsolationLevel};
use tokio::time::{Instant, sleep};

use super::Client;
use crate::state::offsets::{Offsets, Position};

/// The size of a response before decompression. A larger batch is still returned, but alone.
const FETCH_BYTES: i32 = 512 << 10;
/// The size that the records of one poll should have after decompression. The library can only limit
/// their number, which is therefore derived from the size of the previous ones.
const POLL_BYTES: usize = 4 << 20;
/// The memory that a record needs besides its key, value and headers.
const RECORD_OVERHEAD: usize = 512;
/// The most records of a poll while their size is unknown.
const FIRST_POLL_RECORDS: usize = 8;
/// How long a lowered number of records applies, because each change needs a new consumer.
const KEEP_LOW_LIMIT: Duration = Duration::from_secs(10);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after an error. Other partitions of the broker wait for it too.
const ERROR_DELAY: Duration = Duration::from_millis(250);

/// The result of one poll.
#[derive(Debug)]
pub(crate) struct Fetched {
    /// In order within each partition.
    pub(crate) records: Vec<ConsumerRecord>,
    /// The offset of each partition's next record. It is past aborted transactions and markers.
    pub(crate) positions: Vec<(i32, i64)>,
}

pub(crate) struct Fetcher {
    pub(crate) partitions: Vec<i32>,
    /// The number of polls in a row that returned nothing although the broker has more.
    pub(crate) stalls: u32,
    consumer: Option<Consumer>,
    max_records: usize,
    may_grow_at: Instant,
    has_failed: bool,
}

impl Fetcher {
    pub(crate) fn new(partitions: Vec<i32>) -> Self {
        Self {
            partitions,
            stalls: 0,
            consumer: None,
            max_records: FIRST_POLL_RECORDS,
            may_grow_at: Instant::now(),
            has_failed: false,
        }
    }

    /// Discards what was fetched ahead, so that the next poll starts at the tracked positions.
    pub(crate) fn restart(&mut self) {
        self.consumer = None;
    }

    /// Waits up to [`POLL_TIMEOUT`] for records.
    pub(crate) fn poll<'a>(
        mut self,
        client: &'a Client,
        topic: &'a str,
        offsets: &Offsets,
    ) -> impl Future<Output = (Self, krafka::Result<Fetched>)> + use<'a> {
        // Only a new consumer needs start positions.
        let start = if self.consumer.is_none() {
            let position = |index: &i32| Some((*index, offsets.position(*index)?));
            Vec::from_iter(self.partitions.iter().filter_map(position))
        } else {
            Vec::new()
        };
        async move {
            if self.has_failed {
                sleep(ERROR_DELAY).await;
            }
            let result = self.fetch(client, topic, start).await;
            self.has_failed = result.is_err();
            (self, result)
        }
    }

    async fn fetch(
        &mut self,
        client: &Client,
        topic: &str,
        start: Vec<(i32, Position)>,
    ) -> krafka::Result<Fetched> {
        let consumer = match &self.consumer {
            Some(consumer) => consumer,
            None => {
                let consumer = self.open(client, topic, start).await?;
                self.consumer.insert(consumer)
            }
        };
        let records = consumer.poll(POLL_TIMEOUT).await?;
        let states = consumer.lag().await.into_iter();
        let positions = states.filter_map(|(of, state)| Some((of.partition, state.position?)));
        let positions = positions.collect();
        self.adapt(&records);
        Ok(Fetched { records, positions })
    }

    async fn open(
        &self,
        client: &Client,
        topic: &str,
        start: Vec<(i32, Position)>,
    ) -> krafka::Result<Consumer> {
        let builder = (client.kafka.consumer_without_group())
            .enable_auto_commit(false)
            .auto_offset_reset(AutoOffsetReset::None)
            .isolation_level(IsolationLevel::ReadCommitted)
            .fetch_max_bytes(FETCH_BYTES)
            .max_partition_fetch_bytes(FETCH_BYTES)
            .max_poll_records(i32::try_from(self.max_records).unwrap_or(i32::MAX))
            // This decodes at most twice `max_poll_records` ahead.
            .max_buffered_records(0)
            .idle_poll_backoff(Duration::from_millis(100))
            .metrics_push(false);
        let consumer = builder.build().await?;
        consumer.assign(topic, self.partitions.clone()).await?;
        for (index, position) in start {
            match position {
                Position::At(offset) => consumer.seek(topic, index, offset).await?,
                Position::Oldest { .. } => consumer.seek_to_beginning(topic, index).await?,
            }
        }
        Ok(consumer)
    }

    /// Changes the number of records per poll if it is far from [`POLL_BYTES`].
    fn adapt(&mut self, records: &[ConsumerRecord]) {
        let bytes: usize = records.iter().map(size).sum();
        let Some(suitable) = (POLL_BYTES * records.len()).checked_div(bytes) else {
            return;
        };
        let suitable = suitable.max(1);
        let now = Instant::now();
        let is_too_high = suitable * 4 <= self.max_records && bytes >= POLL_BYTES;
        let is_too_low = suitable >= self.max_records * 4 && records.len() == self.max_records;
        if is_too_high {
            self.may_grow_at = now + KEEP_LOW_LIMIT;
        }
        if is_too_high || (is_too_low && self.may_grow_at <= now) {
            self.max_records = suitable;
            self.restart();
        }
    }
}

fn size(record: &ConsumerRecord) -> usize {
    let length = |bytes: &Option<bytes::Bytes>| bytes.as_ref().map_or(0, bytes::Bytes::len);
    let headers = record.headers.iter();
    let headers: usize = headers
        .map(|(name, value)| name.len() + length(value))
        .sum();
    length(&record.key) + length(&record.value) + headers + RECORD_OVERHEAD
}
