//! The membership in a consumer group.
//!
//! It uses the classic protocol, which every broker has, with eager rebalances: a member commits and
//! gives up all of its partitions before the group assigns them again.

use std::time::Duration;

use krafka::consumer::PartitionAssignmentStrategy::{Range, RoundRobin};
use krafka::consumer::{Consumer, ConsumerRebalanceListener, OffsetAndMetadata, TopicPartition};
use krafka::{CloseOptions, KrafkaError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use weida_net::Disconnect;

use super::{Client, explain};

/// How long the group waits for a gateway that has died.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the group waits for a member during a rebalance.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The rebalance continues when this is dropped.
pub(crate) type Done = oneshot::Sender<()>;

#[derive(Debug)]
pub(crate) enum Rebalance {
    Assigned(Vec<i32>, Done),
    /// The member may still commit.
    Revoked(Done),
    /// Another member may already own the partitions.
    Lost(Done),
}

struct Listener(mpsc::Sender<Rebalance>);

impl Listener {
    async fn notify(&self, rebalance: impl FnOnce(Done) -> Rebalance) {
        let (done, dropped) = oneshot::channel();
        drop(self.0.send(rebalance(done)).await);
        dropped.await.unwrap_or_default();
    }
}

impl ConsumerRebalanceListener for Listener {
    async fn on_partitions_assigned(&self, partitions: &[TopicPartition]) {
        let partitions = partitions.iter().map(TopicPartition::partition).collect();
        (self.notify(|done| Rebalance::Assigned(partitions, done))).await;
    }

    async fn on_partitions_revoked(&self, _: &[TopicPartition]) {
        self.notify(Rebalance::Revoked).await;
    }

    async fn on_partitions_lost(&self, _: &[TopicPartition]) {
        self.notify(Rebalance::Lost).await;
    }
}

pub(crate) struct Member(Consumer);

impl Member {
    /// Creates a member that has not joined yet.
    pub(crate) async fn new(
        client: &Client,
        group: &str,
    ) -> Result<(Self, mpsc::Receiver<Rebalance>), Disconnect> {
        let (listener, rebalances) = mpsc::channel(1);
        let builder = (client.kafka.consumer(group))
            .enable_auto_commit(false)
            .partition_assignment_strategies([Range, RoundRobin])
            .session_timeout(SESSION_TIMEOUT)
            .heartbeat_interval(HEARTBEAT_INTERVAL)
            .max_poll_interval(REBALANCE_TIMEOUT)
            .idle_poll_backoff(POLL_INTERVAL)
            .metrics_push(false)
            .rebalance_listener(Listener(listener));
        let consumer = builder.build().await.map_err(|error| explain(&error))?;
        Ok((Self(consumer), rebalances))
    }

    /// Joins the group, and takes part in its rebalances until an error that retries cannot fix.
    pub(crate) async fn keep_alive(&self, topic: &str) -> KrafkaError {
        if let Err(error) = self.0.subscribe([topic]).await {
            return error;
        }
        loop {
            // A poll returns at once after a failed attempt to join.
            let pause = sleep(POLL_INTERVAL);
            if let Err(error) = self.0.poll(POLL_INTERVAL).await {
                return error;
            }
            pause.await;
        }
    }

    /// Keeps this consumer from fetching.
    pub(crate) async fn pause(&self, topic: &str, partitions: &[i32]) {
        self.0.pause(topic, partitions).await;
    }

    pub(crate) async fn commit(
        &self,
        topic: &str,
        offsets: &[(i32, i64)],
        note: &str,
    ) -> krafka::Result<()> {
        let offsets = Vec::from_iter(offsets.iter().map(|(partition, offset)| {
            let offset = OffsetAndMetadata::with_metadata(*offset, note);
            (TopicPartition::new(topic, *partition), offset)
        }));
        Box::pin(self.0.commit_offsets(offsets)).await
    }

    /// Leaves the group. If that fails, the membership ends with its session.
    pub(crate) async fn leave(self) {
        let options = CloseOptions::new().timeout(LEAVE_TIMEOUT);
        drop(Box::pin(self.0.close_with(options)).await);
    }
}
