//! Starts a new consumer group at the end of its topics.

use krafka::admin::{AlterConsumerGroupOffsetsOptions, ListConsumerGroupOffsetsOptions};
use krafka::consumer::{IsolationLevel, TopicPartition};
use krafka::error::ErrorCode;
use krafka::{KrafkaError, TopicInfo};
use tracing::info;
use weida_net::Disconnect;

use super::group::{NEWEST, committed};
use super::topics::Topics;
use super::{Client, explain};
use crate::topic::is_pattern;

/// Commits the end of every partition, unless the group has members or an offset in the topics, or
/// has lost its offsets with a topic that `is_recreated`.
///
/// This does not join the group, so it waits neither for a rebalance nor for the route. Returns
/// whether the group had no offset in any topic.
pub(crate) async fn skip_old_records(
    client: &Client,
    group: &str,
    entries: &[String],
    is_recreated: impl Fn(&TopicInfo) -> bool,
) -> Result<bool, Disconnect> {
    client.find_topics(entries).await?;
    for name in entries.iter().filter(|entry| !is_pattern(entry)) {
        // All records of a missing topic will be new. A topic that is denied may have old ones.
        if !client.lacks_topic(name) {
            client.topic(name)?;
        }
    }
    let topics = Topics::select(client, entries);
    if topics.is_empty() || topics.iter().any(is_recreated) {
        return Ok(false);
    }
    match commit_ends(client, group, &topics).await {
        Ok(was_empty) => Ok(was_empty),
        // Kafka refuses the commit if the group has members, so this is not its first start.
        Err(KrafkaError::Broker {
            code: ErrorCode::UnknownMemberId | ErrorCode::RebalanceInProgress,
            ..
        }) => Ok(false),
        Err(error) => Err(explain(&error)),
    }
}

/// Returns whether one of the topics that `entries` select is known to have had a record.
pub(crate) async fn has_records(client: &Client, entries: &[String]) -> bool {
    if client.find_topics(entries).await.is_err() {
        return false;
    }
    let topics = Topics::select(client, entries);
    if topics.is_empty() {
        return false;
    }
    let ends = Box::pin(read_ends(client, &topics)).await;
    ends.is_ok_and(|ends| ends.iter().any(|(_, end)| *end > 0))
}

async fn commit_ends(client: &Client, group: &str, topics: &Topics) -> krafka::Result<bool> {
    let partitions = Vec::from_iter(topics.numbers());
    // The ends are read first. If two gateways start the group at once, the second commit then
    // skips no record that was written after the first.
    let ends = read_ends(client, topics).await;
    let offsets = committed(client, group, topics, &partitions).await?;
    if !offsets.is_empty() {
        return Ok(false);
    }
    let admin = client.kafka.admin();
    let all = ListConsumerGroupOffsetsOptions::default();
    let others = Box::pin(admin.list_consumer_group_offsets(group, all)).await?;
    let options = AlterConsumerGroupOffsetsOptions::default();
    let results = Box::pin(admin.alter_consumer_group_offsets(group, ends?, options)).await?;
    results.into_values().collect::<krafka::Result<()>>()?;
    info!(group, "new consumer group starts at the end of the topic");
    Ok(others.is_empty())
}

async fn read_ends(client: &Client, topics: &Topics) -> krafka::Result<Vec<(TopicPartition, i64)>> {
    let consumer = client
        .kafka
        .consumer_without_group()
        .isolation_level(IsolationLevel::ReadCommitted)
        .metrics_push(false)
        .build()
        .await?;
    let named = topics.named(topics.numbers());
    let mut ends = Vec::new();
    for ((topic, index), offset) in consumer.offsets_for_times(&named, NEWEST).await {
        ends.push((TopicPartition::new(topic, index), offset?));
    }
    Ok(ends)
}
