//! The connection to a Kafka cluster.
//!
//! Only this module and its children call the library. Others see its records and errors as plain
//! data. The library's unstable interface serves to refresh and read the cluster's metadata, to
//! fetch records, to take part in a group, and to close connections.

mod batch;
mod connect;
mod error;
pub(crate) mod fetcher;
pub(crate) mod group;
pub(crate) mod inspect;
pub(crate) mod member;
mod nodes;
pub(crate) mod producer;
pub(crate) mod records;
mod request;
pub(crate) mod start;
pub(crate) mod topics;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use krafka::__private::{kafka_metadata, kafka_pool};
use krafka::error::ErrorCode;
use krafka::{BrokerInfo, Kafka, KrafkaError};
pub(crate) use krafka::{
    ConsumerRecord, KrafkaError as ClientError, Record, Result as ClientResult, TimestampType,
    TopicInfo,
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use weida_net::{Disconnect, DisconnectKind};

pub(crate) use self::connect::Broker;
use self::error::explain_code;
pub(crate) use self::error::{explain, needs_new_client, precedes_rebalance};

/// The name of the library in logs.
pub(crate) const LIBRARY: &str = "krafka";

/// How often a client refreshes the metadata of its topics. That is how it notices new topics,
/// partitions and leaders, and that the cluster cannot be reached.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

/// Connections to the brokers of one cluster, which the library opens as it needs them.
#[derive(Debug)]
pub(crate) struct Client {
    kafka: Kafka,
    /// The brokers that the cluster has listed last.
    nodes: Mutex<Vec<BrokerInfo>>,
    /// Ends the wait for the next periodic refresh.
    refresh_requested: Notify,
    /// Connections from before this time are dead, and this client has none of them.
    connected_at: Mutex<Instant>,
}

impl Drop for Client {
    /// Closes the connections, and ends the library's background tasks. That never has to wait.
    fn drop(&mut self) {
        kafka_pool(&self.kafka).close_all().now_or_never();
    }
}

impl Client {
    pub(crate) fn broker_count(&self) -> usize {
        kafka_metadata(&self.kafka).brokers().len()
    }

    /// Fetches the metadata of the brokers and of `topics`. Cancel safe.
    ///
    /// # Errors
    /// Fails if no broker responds, or if they refuse the login.
    pub(crate) async fn refresh(&self, topics: &[&str]) -> Result<(), Disconnect> {
        let fetched = self.fetch_metadata(Some(topics)).await;
        fetched.map_err(|error| explain(&error))
    }

    /// Like [`refresh`](Self::refresh). `None` stands for all topics of the cluster.
    async fn fetch_metadata(&self, topics: Option<&[&str]>) -> ClientResult<()> {
        let metadata = kafka_metadata(&self.kafka);
        let fetching = async {
            match metadata.force_refresh(topics).await {
                Err(error) if is_timeout(&error) => self.refresh_on_new_connections(topics).await,
                // The library has asked one broker, and now knows that its connection is broken.
                Err(error) if error.is_retriable() => metadata.force_refresh(topics).await,
                result => result,
            }
        };
        tokio::select! {
            result = fetching => result?,
            never = self.watch_nodes() => match never {},
        }
        self.follow_nodes_of(self);
        Ok(())
    }

    /// Makes [`watch_topics`](Self::watch_topics) refresh now, if a leader can have moved.
    pub(crate) fn look_for_leaders(&self) {
        if self.broker_count() > 1 {
            self.refresh_requested.notify_one();
        }
    }

    /// Refreshes the metadata of the brokers again and again, until that fails. Cancel safe.
    pub(crate) async fn watch(&self) -> Disconnect {
        self.watch_topics(&[], || {}).await
    }

    /// Returns a topic as of the last refresh, or the reason why it cannot be used.
    pub(crate) fn topic(&self, name: &str) -> Result<Arc<TopicInfo>, Disconnect> {
        let metadata = kafka_metadata(&self.kafka);
        let info = metadata.topic_arc(name);
        info.filter(|info| info.partition_count() > 0)
            .ok_or_else(|| match metadata.topic_error(name) {
                Some(code) => explain(&KrafkaError::broker(code, format!("topic {name}"))),
                None => explain_code(ErrorCode::UnknownTopicOrPartition)
                    .with_detail(format_args!("topic {name}")),
            })
    }

    /// Returns whether the last refresh found that a topic does not exist.
    pub(crate) fn lacks_topic(&self, name: &str) -> bool {
        let code = kafka_metadata(&self.kafka).topic_error(name);
        self.topic(name).is_err()
            && code.is_none_or(|code| code == ErrorCode::UnknownTopicOrPartition)
    }

    /// Looks for the reason why a partition does not confirm records. The library retries such
    /// failures without reporting them.
    pub(crate) async fn diagnose(&self, topic: &str, partition: i32) -> Option<Disconnect> {
        let info = match self.topic(topic) {
            Ok(info) => info,
            Err(problem) => return Some(problem),
        };
        let Some(leader) = info.leader(partition) else {
            let detail = format!("partition {topic}-{partition}");
            return Some(explain_code(ErrorCode::LeaderNotAvailable).with_detail(detail));
        };
        // A leader that is merely slow is not a reason.
        if let Ok(Err(problem)) = timeout(REFRESH_INTERVAL, self.reach(leader)).await {
            return Some(problem);
        }
        let partition = info.partition(partition)?;
        let in_sync = partition.isr.len();
        let all = partition.replicas.len();
        (in_sync < all).then(|| {
            let detail = format!(
                "{in_sync} of the {all} replicas of {topic}-{} are in sync",
                partition.partition
            );
            // Whether these are too few depends on a setting that the client has not read.
            Disconnect::new(
                DisconnectKind::Unsupported,
                "a partition does not confirm records, and has replicas that are not in sync",
            )
            .with_detail(detail)
            .or_remedy(explain_code(ErrorCode::NotEnoughReplicas).remedy)
            .route_only()
        })
    }

    /// Connects to the address that a broker advertises.
    async fn reach(&self, id: i32) -> Result<(), Disconnect> {
        let metadata = kafka_metadata(&self.kafka);
        let Err(error) = metadata.get_broker_connection(id).await else {
            return Ok(());
        };
        let problem = explain(&error);
        Err(match metadata.broker(id) {
            Some(broker) if !needs_new_client(&problem) => Disconnect::new(
                DisconnectKind::Unreachable,
                "a broker cannot be reached at its advertised address",
            )
            .with_detail(format!("broker {id} at {}: {error}", broker.address()))
            .with_remedy("Start that broker. If it runs, correct its `advertised.listeners`."),
            Some(_) | None => problem,
        })
    }
}

/// Returns whether a request, or one before it on its connection, has had no response in time.
fn is_timeout(error: &KrafkaError) -> bool {
    match error {
        KrafkaError::Timeout { .. } => true,
        KrafkaError::Network(cause) => cause.kind() == io::ErrorKind::TimedOut,
        _ => false,
    }
}
