//! An idempotent producer, and the meaning of its errors.

mod confirmed;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use krafka::__private::kafka_metadata;
use krafka::__private::metadata::ClusterMetadata;
use krafka::error::ErrorCode;
use krafka::producer::murmur2;
use krafka::{CloseOptions, KrafkaError, Record};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weida_engine::{DropCause, Outcome, Reason, Refusal};
use weida_net::Disconnect;

use self::confirmed::ConfirmedOffsets;
use super::{Broker, Client, REFRESH_INTERVAL, explain};
use crate::config::Compression;

/// The largest record that the library sends, with room for the request around it.
const MAX_RECORD_BYTES: usize = 99 << 20;

/// The largest batch that shares a request with others, by [`Record::estimated_size`]. It leaves room
/// for the request around it, and for compression that makes it larger.
pub(crate) const MAX_USUAL_BATCH_BYTES: usize = 850_000;

/// How long the library retries a batch.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// A batch may be the cause when its leader has closed this many connections in a row. Until then,
/// the library's retries add no duplicates.
const SUSPICIOUS_CLOSES: u32 = 3;
/// A connection that lasts longer may have been ended by a request's timeout, as in an outage.
const SHORT_CONNECTION: Duration = Duration::from_secs(10);
/// How often the connection of an unconfirmed batch is checked. The library reports no close.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The size of a producer's requests.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Requests {
    /// Below 1,000,000 bytes. Azure Event Hubs closes the connection above 1,046,528.
    Usual,
    /// As large as a record needs.
    Large,
}

pub(crate) struct Producer {
    inner: krafka::producer::Producer,
    metadata: Arc<ClusterMetadata>,
    confirmed: Arc<Mutex<ConfirmedOffsets>>,
}

impl Producer {
    pub(crate) async fn open(
        client: &Client,
        broker: &Broker,
        compression: Compression,
        requests: Requests,
    ) -> Result<Self, Disconnect> {
        let compression = match compression {
            Compression::None => krafka::Compression::None,
            Compression::Gzip => krafka::Compression::Gzip,
            Compression::Snappy => krafka::Compression::Snappy,
            Compression::Lz4 => krafka::Compression::Lz4,
        };
        let request_bytes = match requests {
            Requests::Usual => 999_999,
            Requests::Large => MAX_RECORD_BYTES + (1 << 20),
        };
        // The outbox decides where a batch ends and when it is sent, and the route bounds memory.
        let builder = (client.kafka.producer())
            .compression(compression)
            .batch_size(request_bytes)
            .max_request_size(request_bytes)
            .linger(Duration::from_secs(1))
            .buffer_memory(usize::MAX >> 4)
            .max_block(Duration::from_secs(10))
            .delivery_timeout(DELIVERY_TIMEOUT.max(broker.request_timeout() * 2))
            .metrics_push(false);
        let inner = tokio::select! {
            producer = builder.build() => producer.map_err(|error| explain(&error))?,
            disconnect = client.watch() => return Err(disconnect),
        };
        let metadata = Arc::clone(kafka_metadata(&client.kafka));
        Ok(Self {
            inner,
            metadata,
            confirmed: Arc::default(),
        })
    }

    /// Returns whether a broker has mistaken a batch of this producer for an earlier one. Their
    /// sequence numbers then disagree, so it must be replaced.
    pub(crate) fn is_out_of_step(&self) -> bool {
        self.confirmed.lock().has_repeated
    }

    /// Queues the records of one batch. The returned future has the index and the error of each record
    /// that has failed.
    pub(crate) async fn enqueue(
        &self,
        records: Vec<Record>,
    ) -> Result<impl Future<Output = Vec<(usize, KrafkaError)>> + use<>, KrafkaError> {
        let topic = records.first().map(|record| &record.topic);
        let topic = topic.and_then(|name| self.metadata.topic_arc(name));
        let topic_id = topic.map_or([0; 16], |topic| topic.topic_id);
        let confirmed = Arc::clone(&self.confirmed);
        let mut confirmations = Vec::with_capacity(records.len());
        for record in records {
            confirmations.push(self.inner.enqueue(record).await?);
        }
        Ok(async move {
            let mut results = Vec::with_capacity(confirmations.len());
            for confirmation in confirmations {
                results.push(confirmation.await);
            }
            confirmed.lock().check(topic_id, results)
        })
    }

    /// Returns a future that completes when the leader of a partition keeps accepting connections
    /// and closing them. Kafka does so at a request above `socket.request.max.bytes`, which the
    /// library sends again and again. Cancel safe.
    pub(crate) fn leader_keeps_closing(
        &self,
        topic: Arc<str>,
        partition: usize,
    ) -> impl Future<Output = ()> + use<> {
        let metadata = Arc::clone(&self.metadata);
        let partition = i32::try_from(partition).unwrap_or(i32::MAX);
        async move {
            let mut closes = 0;
            while closes < SUSPICIOUS_CLOSES {
                sleep(CHECK_INTERVAL).await;
                let connecting = Box::pin(metadata.get_leader_connection(&topic, partition));
                let Ok(connection) = connecting.await else {
                    closes = 0;
                    sleep(REFRESH_INTERVAL).await;
                    continue;
                };
                let started_at = Instant::now();
                while connection.is_alive() {
                    sleep(CHECK_INTERVAL).await;
                }
                if started_at.elapsed() < SHORT_CONNECTION {
                    closes += 1;
                } else {
                    closes = 0;
                }
            }
        }
    }

    /// Sends the queued batches.
    pub(crate) fn flush(&self) {
        // The first poll closes the batches. The rest would only wait for them.
        drop(self.inner.flush().now_or_never());
    }

    /// Stops at once. A producer that is only dropped keeps sending.
    pub(crate) async fn close(self) {
        let at_once = CloseOptions::new().timeout(Duration::ZERO);
        drop(self.inner.close_with(at_once).await);
    }
}

/// Returns the partition that the Java client chooses for a key.
pub(crate) fn java_partition(key: &[u8], partitions: usize) -> usize {
    (murmur2(key) & 0x7fff_ffff) as usize % partitions
}

/// Rejects a record that the library would not accept.
pub(crate) fn check(record: &Record, size: usize) -> Result<(), (Outcome, String)> {
    if size > MAX_RECORD_BYTES {
        let reason = format!("the record has {size} bytes; the limit is {MAX_RECORD_BYTES}");
        return Err((Outcome::Refused(Refusal::TooLarge), reason));
    }
    let outcome = Outcome::Dropped(DropCause::HeadersTooLarge);
    (record.validate()).map_err(|error| (outcome, error.to_string()))
}

/// Returns the outcome of a record that fails with this error when it is sent alone.
pub(crate) const fn classify(error: &KrafkaError) -> Outcome {
    let KrafkaError::Broker { code, .. } = error else {
        return Outcome::Unavailable;
    };
    match code {
        ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge => {
            Outcome::Refused(Refusal::TooLarge)
        }
        ErrorCode::InvalidRecord => Outcome::Refused(Refusal::Rejected),
        ErrorCode::TopicAuthorizationFailed
        | ErrorCode::ClusterAuthorizationFailed
        | ErrorCode::InvalidTopic
        | ErrorCode::InvalidTimestamp
        | ErrorCode::UnsupportedCompressionType => Outcome::Unavailable,
        _ => Outcome::Uncertain,
    }
}

/// Returns whether Kafka has refused a batch for the time of one of its records.
pub(crate) const fn refuses_time(error: &KrafkaError) -> bool {
    matches!(
        error,
        KrafkaError::Broker {
            code: ErrorCode::InvalidTimestamp,
            ..
        }
    )
}

/// Returns whether the broker has refused a batch for its compression.
pub(crate) const fn refuses_compression(error: &KrafkaError) -> bool {
    // Azure Event Hubs answers with the second code.
    matches!(
        error,
        KrafkaError::Broker {
            code: ErrorCode::UnsupportedCompressionType | ErrorCode::UnsupportedForMessageFormat,
            ..
        }
    )
}

pub(crate) fn describe(error: &KrafkaError, outcome: &Outcome) -> Reason {
    let advised = |text: &str, remedy: &'static str| {
        Reason::from(format!("{text}: {error}")).with_remedy(remedy)
    };
    match (outcome, error) {
        _ if refuses_time(error) => advised(
            "Kafka refuses records with the current time",
            "Correct the clock of the gateway or of the broker, or the topic's \
             `message.timestamp.*.max.ms`.",
        ),
        _ if refuses_compression(error) => advised(
            "the broker refuses the format of a batch",
            "Set `kafka.compression` to a format that the broker supports.",
        ),
        (Outcome::Refused(Refusal::TooLarge), _) => advised(
            "the record exceeds the topic's `max.message.bytes`",
            "Raise that limit, or send smaller messages.",
        ),
        (Outcome::Refused(_), _) => advised(
            "Kafka rejected the record",
            "If the topic is compacted, set `ordering_key`. Otherwise, see the broker's log.",
        ),
        (_, KrafkaError::DeliveryTimeout { message, .. }) => {
            format!("Kafka did not confirm the record: {message}").into()
        }
        _ => explain(error).to_reason(),
    }
}

pub(crate) const fn may_have_arrived(error: &KrafkaError) -> bool {
    match error {
        KrafkaError::DeliveryTimeout {
            possibly_written, ..
        } => *possibly_written,
        KrafkaError::Broker { .. } => false,
        _ => true,
    }
}
