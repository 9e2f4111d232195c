//! Fetches the assigned partitions that one broker leads.
//!
//! The library's consumer decodes by the number of records, whatever their size, and waits for all
//! of its brokers. So this module sends the library's `Fetch` requests itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krafka::__private::protocol::{
    ApiKey, FetchPartitionRequest, FetchPartitionResponse, FetchRequest, FetchResponse,
    FetchTopicRequest, FetchTopicResponse, RecordBatchHeader, VersionedDecode, VersionedEncode,
};
use krafka::__private::{kafka_metadata, kafka_pool};
use krafka::error::ErrorCode;
use krafka::{KrafkaError, TopicInfo};
use tokio::time::{Instant, timeout};
use weida_net::SlowStart;

use super::Client;
use super::group::{NEWEST, OLDEST};
use super::records::FetchedRecords;
use super::topics::Topics;
use crate::state::offsets::Position;

/// The bounds on the size of a response. A larger batch is still returned, but alone.
const MIN_FETCH_BYTES: usize = 16 << 10;
const MAX_FETCH_BYTES: usize = 1 << 20;
/// The batches per response at which the one that is cut off wastes at most an eighth of the line.
const MIN_BATCHES: usize = 8;
/// How long the broker waits for records.
const MAX_WAIT_MS: i32 = 1500;
/// How long fetches get the longest time after a slow one. Each that exceeds the usual time without
/// it has to start again.
const SLOW_LINE_LASTS: Duration = Duration::from_secs(600);
const READ_COMMITTED: i8 = 1;
/// The first version of `Fetch` with transactions, and the first that names topics by their IDs.
const MIN_VERSION: i16 = 4;
const TOPIC_ID_VERSION: i16 = 13;

/// The clients of a source.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchClients<'a> {
    pub(crate) metadata: &'a Client,
    /// See [`Broker::for_transfers_of`](super::Broker::for_transfers_of).
    pub(crate) records: &'a Client,
    /// The usual and the longest time for a fetch.
    pub(crate) timeouts: (Duration, Duration),
}

/// A partition to fetch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    /// The partition's number among the source's [`Topics`].
    pub(crate) partition: i32,
    pub(crate) position: Position,
    /// The leader epoch of the record before `position`, if it is known.
    pub(crate) epoch: Option<i32>,
}

/// The result of a fetch for one partition.
#[derive(Debug)]
pub(crate) enum Fetched {
    /// The next records, if any, and the offset at which the partition ends.
    Records(Option<Box<FetchedRecords>>, i64),
    /// The partition has no valid position, and starts at this offset.
    StartsAt(i64),
    /// A new leader's log has the records that were read only up to this offset (KIP-320).
    TruncatedAt(i64),
    Failed(KrafkaError),
}

pub(crate) struct Fetcher {
    leader: Option<i32>,
    pub(crate) partitions: Vec<i32>,
    window: SlowStart,
    /// The size of a recent batch.
    batch_bytes: usize,
    /// Until when the usual time may not suffice for a fetch.
    slow_until: Instant,
}

impl Fetcher {
    pub(crate) fn new(leader: Option<i32>, partitions: Vec<i32>) -> Self {
        Self {
            leader,
            partitions,
            window: SlowStart::new(MIN_FETCH_BYTES, MAX_FETCH_BYTES, Instant::now()),
            batch_bytes: 0,
            slow_until: Instant::now(),
        }
    }

    /// Fetches some of the fetcher's partitions. Waits for records only if all are `wanted`,
    /// because the others may need the connection at any time.
    pub(crate) async fn fetch(
        &mut self,
        clients: FetchClients<'_>,
        topics: &Topics,
        wanted: &[Wanted],
    ) -> krafka::Result<Vec<(i32, Fetched)>> {
        let unplaced = wanted.iter().filter(|wanted| wanted.offset().is_none());
        let unplaced = Vec::from_iter(unplaced.map(|wanted| wanted.partition));
        if !unplaced.is_empty() {
            let starts = list_offsets(clients.metadata, topics, &unplaced, OLDEST).await?;
            let starts = starts.into_iter().map(|(index, start)| {
                (index, start.map_or_else(Fetched::Failed, Fetched::StartsAt))
            });
            return Ok(starts.collect());
        }
        let response = self.exchange(clients, topics, wanted).await?;
        if response.error_code != ErrorCode::None {
            return Err(fetch_error(response.error_code, topics, wanted));
        }
        let mut results = Vec::new();
        let responses = response.responses.into_iter();
        for (index, response) in responses.flat_map(|of_topic| numbered(topics, of_topic)) {
            let request = wanted.iter().find(|wanted| wanted.partition == index);
            let Some(offset) = request.and_then(Wanted::offset) else {
                continue;
            };
            if let Some(Ok(header)) = response.records.as_deref().map(RecordBatchHeader::peek) {
                self.batch_bytes = header.total_size();
            }
            let (topic, _) = topics.locate(index);
            let fetched = match response.error_code {
                ErrorCode::None => read(topic, offset, response, wanted.len() > 1),
                ErrorCode::OffsetOutOfRange => locate(clients.metadata, topics, index, offset)
                    .await
                    .unwrap_or_else(Fetched::Failed),
                code => Fetched::Failed(partition_error(code, topics, index)),
            };
            // The broker fills the response in the order of the request, so partitions take turns.
            if matches!(fetched, Fetched::Records(Some(_), _)) {
                self.partitions.retain(|other| *other != index);
                self.partitions.push(index);
            }
            results.push((index, fetched));
        }
        Ok(results)
    }

    async fn exchange(
        &mut self,
        clients: FetchClients<'_>,
        topics: &Topics,
        wanted: &[Wanted],
    ) -> krafka::Result<FetchResponse> {
        let error = |code| fetch_error(code, topics, wanted);
        let metadata = kafka_metadata(&clients.metadata.kafka);
        let leader = self
            .leader
            .and_then(|id| metadata.broker(id))
            .ok_or_else(|| error(ErrorCode::LeaderNotAvailable))?;
        let connection = kafka_pool(&clients.records.kafka)
            .get_connection(leader.address())
            .await?;
        let max_version = if topics.have_ids() {
            TOPIC_ID_VERSION
        } else {
            TOPIC_ID_VERSION - 1
        };
        let version = connection
            .negotiate_api_version(ApiKey::Fetch, max_version, MIN_VERSION)
            .ok_or_else(|| error(ErrorCode::UnsupportedVersion))?;
        let request = self.request(topics, wanted);
        let (usual, longest) = clients.timeouts;
        let started_at = Instant::now();
        let limit = if started_at < self.slow_until {
            longest
        } else {
            usual
        };
        // The library cannot give a request less than the client's time, which is the longest.
        let sending = connection.send_request(ApiKey::Fetch, version, |out| {
            request.encode_versioned(version, out)
        });
        let response = match timeout(limit, sending).await {
            Ok(response) => response,
            Err(_) => {
                connection.close().await;
                Err(KrafkaError::timeout(format!(
                    "a fetch from {}",
                    leader.address()
                )))
            }
        };
        self.window
            .record(response.as_ref().map_or(0, Bytes::len), Instant::now());
        // A batch cannot be fetched in parts, so asking for less may not help.
        if started_at.elapsed() > usual / 2 {
            self.slow_until = Instant::now() + SLOW_LINE_LASTS;
        }
        FetchResponse::decode_versioned(version, &mut response?)
    }

    fn request(&self, topics: &Topics, wanted: &[Wanted]) -> FetchRequest {
        let max_bytes =
            i32::try_from(max_bytes(self.window.window(), self.batch_bytes)).unwrap_or(i32::MAX);
        let mut request = FetchRequest::default();
        for wanted in wanted {
            let (topic, index) = topics.locate(wanted.partition);
            let mut partition = FetchPartitionRequest::default();
            partition.partition = index;
            partition.fetch_offset = wanted.offset().unwrap_or_default();
            partition.last_fetched_epoch = wanted.epoch.unwrap_or(-1);
            partition.partition_max_bytes = max_bytes;
            // A topic appears once for each run of its partitions, which keeps their turns.
            match request.topics.last_mut() {
                Some(last) if last.topic == topic.name => last.partitions.push(partition),
                Some(_) | None => {
                    let mut of_topic = FetchTopicRequest::default();
                    of_topic.topic.clone_from(&topic.name);
                    of_topic.topic_id = Some(topic.topic_id);
                    of_topic.partitions.push(partition);
                    request.topics.push(of_topic);
                }
            }
        }
        if wanted.len() == self.partitions.len() {
            request.max_wait_ms = MAX_WAIT_MS;
        }
        request.min_bytes = 1;
        request.max_bytes = max_bytes;
        request.isolation_level = READ_COMMITTED;
        request
    }
}

/// Returns the size of the next response, given what the line carries in two seconds.
///
/// The broker cuts off the last batch, which then crosses the line again. It always returns the
/// first one whole, but a request for each batch leaves the line idle for a round trip.
fn max_bytes(window: usize, batch_bytes: usize) -> usize {
    if window * 2 >= MAX_FETCH_BYTES {
        return MAX_FETCH_BYTES;
    }
    // The batches of one producer have about the same size, so little is cut off after a multiple.
    let batch_bytes = batch_bytes.max(1);
    let batches = (window * 2 / batch_bytes).max(MIN_BATCHES);
    let bytes = batches * batch_bytes + batch_bytes / MIN_BATCHES;
    if bytes <= (window * 4).min(MAX_FETCH_BYTES) {
        bytes
    } else {
        1
    }
}

impl Wanted {
    const fn offset(&self) -> Option<i64> {
        match self.position {
            Position::At(offset) => Some(offset),
            Position::Oldest { .. } => None,
        }
    }
}

/// Returns the responses for the partitions of one topic, each with the partition's number.
fn numbered(topics: &Topics, response: FetchTopicResponse) -> Vec<(i32, FetchPartitionResponse)> {
    // Depending on its version, a response has either the name or the ID.
    let is_meant = |topic: &&TopicInfo| match response.topic.as_str() {
        "" => response.topic_id == Some(topic.topic_id),
        name => name == topic.name,
    };
    let Some(topic) = topics.iter().find(is_meant) else {
        return Vec::new();
    };
    let number = |of: FetchPartitionResponse| Some((topics.number(&topic.name, of.partition)?, of));
    response.partitions.into_iter().filter_map(number).collect()
}

fn read(
    topic: &TopicInfo,
    offset: i64,
    response: FetchPartitionResponse,
    is_shared: bool,
) -> Fetched {
    if let Some(diverging) = response.diverging_epoch
        && diverging.end_offset >= 0
    {
        return Fetched::TruncatedAt(diverging.end_offset.min(offset));
    }
    let end = response.last_stable_offset;
    let Some(mut encoded) = response.records.filter(|bytes| !bytes.is_empty()) else {
        return Fetched::Records(None, end);
    };
    if is_shared && encoded.len() < MAX_FETCH_BYTES / 2 {
        // A slow partition would otherwise keep the whole response in memory.
        encoded = Bytes::copy_from_slice(&encoded);
    }
    let name = Arc::from(&*topic.name);
    let records = FetchedRecords::new(
        name,
        response.partition,
        offset,
        encoded,
        response.aborted_transactions,
    );
    Fetched::Records(Some(Box::new(records)), end)
}

/// Finds out on which side of a partition `offset` lies.
async fn locate(
    client: &Client,
    topics: &Topics,
    index: i32,
    offset: i64,
) -> krafka::Result<Fetched> {
    for time in [OLDEST, NEWEST] {
        for (_, bound) in list_offsets(client, topics, &[index], time).await? {
            match (time, bound?) {
                (OLDEST, start) if offset < start => return Ok(Fetched::StartsAt(start)),
                (NEWEST, end) if offset > end => return Ok(Fetched::TruncatedAt(end)),
                _ => {}
            }
        }
    }
    Err(partition_error(ErrorCode::OffsetOutOfRange, topics, index))
}

async fn list_offsets(
    client: &Client,
    topics: &Topics,
    partitions: &[i32],
    time: i64,
) -> krafka::Result<Vec<(i32, krafka::Result<i64>)>> {
    let consumer = client
        .kafka
        .consumer_without_group()
        .metrics_push(false)
        .build()
        .await?;
    let named = topics.named(partitions.iter().copied());
    let offsets = Box::pin(consumer.offsets_for_times(&named, time)).await;
    Ok(offsets
        .into_iter()
        .filter_map(|((topic, index), offset)| Some((topics.number(&topic, index)?, offset)))
        .collect())
}

fn partition_error(code: ErrorCode, topics: &Topics, number: i32) -> KrafkaError {
    let (topic, index) = topics.locate(number);
    KrafkaError::broker(code, format!("partition {}-{index}", topic.name))
}

/// Returns the error of a whole fetch, which names the first topic that it asked for.
fn fetch_error(code: ErrorCode, topics: &Topics, wanted: &[Wanted]) -> KrafkaError {
    let (topic, _) = topics.locate(wanted.first().map_or(0, |wanted| wanted.partition));
    KrafkaError::broker(code, format!("topic {}", topic.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetches_keep_a_slow_line_busy_with_batches_of_any_size() {
        let rate = 62_500;
        let round_trip = 0.2;
        for batch_bytes in (100..2 << 20).step_by(997) {
            let response = max_bytes(rate * 2, batch_bytes).max(batch_bytes);
            let whole_batches = response - response % batch_bytes;
            let seconds = round_trip + response as f64 / rate as f64;
            let share = whole_batches as f64 / seconds / rate as f64;
            assert!(share > 0.8, "{batch_bytes}: {share}");
            assert!(response == batch_bytes || seconds < 10.0, "{batch_bytes}");
        }
    }
}
