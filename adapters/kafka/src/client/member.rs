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

use super::topics::Topics;
use super::{Client, explain};
use crate::state::group::CommitNote;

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
    Assigned(Vec<TopicPartition>, Done),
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
        let partitions = partitions.to_vec();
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
    pub(crate) async fn keep_alive(&self, topics: &Topics) -> KrafkaError {
        let names = Vec::from_iter(topics.iter().map(|topic| topic.name.as_str()));
        if let Err(error) = self.0.subscribe(names).await {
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

    /// Keeps this consumer from fetching the `assigned` partitions, and returns their numbers.
    ///
    /// A partition that is newer than `topics` has none. The next refresh finds it, and the source
    /// then joins again.
    pub(crate) async fn accept(&self, topics: &Topics, assigned: &[TopicPartition]) -> Vec<i32> {
        for of_topic in assigned.chunk_by(|one, next| one.topic == next.topic) {
            let partitions = Vec::from_iter(of_topic.iter().map(TopicPartition::partition));
            self.0.pause(&of_topic[0].topic, &partitions).await;
        }
        let number = |named: &TopicPartition| topics.number(&named.topic, named.partition);
        assigned.iter().filter_map(number).collect()
    }

    /// Commits offsets, each with the number of its partition.
    pub(crate) async fn commit(
        &self,
        topics: &Topics,
        offsets: &[(i32, i64)],
    ) -> krafka::Result<()> {
        let offsets = Vec::from_iter(offsets.iter().map(|(number, offset)| {
            let (topic, partition) = topics.locate(*number);
            let note = CommitNote {
                topic_id: topic.topic_id,
            };
            let offset = OffsetAndMetadata::with_metadata(*offset, note.encode());
            (TopicPartition::new(&topic.name, partition), offset)
        }));
        Box::pin(self.0.commit_offsets(offsets)).await
    }

    /// Leaves the group. If that fails, the membership ends with its session.
    pub(crate) async fn leave(self) {
        let options = CloseOptions::new().timeout(LEAVE_TIMEOUT);
        drop(Box::pin(self.0.close_with(options)).await);
    }
}
