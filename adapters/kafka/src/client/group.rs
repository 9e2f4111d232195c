//! Reads the committed offsets of consumer groups.

use std::collections::HashMap;
use std::time::Duration;

use krafka::__private::protocol::FindCoordinatorRequest;
use krafka::admin::ListConsumerGroupOffsetsOptions;
use krafka::consumer::{Consumer, IsolationLevel, TopicPartition};
use krafka::error::ErrorCode;
use krafka::{BrokerInfo, KrafkaError};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weida_engine::SourceHandle;
use weida_net::Disconnect;

use super::request::ask_any;
use super::topics::Topics;
use super::{Client, REFRESH_INTERVAL, explain, needs_new_client};
use crate::state::group::CommitNote;

/// How long the group's coordinator may take, which includes its election.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(30);
/// The timestamps that select the ends of a partition.
pub(crate) const OLDEST: i64 = -2;
pub(crate) const NEWEST: i64 = -1;

/// The committed offsets by the number of their partition, each with the note that came with it.
type Committed = HashMap<i32, (i64, Option<CommitNote>)>;

/// Fails if a response about `group` has an error code.
pub(super) fn check_code(code: ErrorCode, group: &str) -> krafka::Result<()> {
    if code.is_ok() {
        return Ok(());
    }
    Err(KrafkaError::broker(code, format!("group {group}")))
}

/// Returns the address of the group's coordinator. Cancel safe.
pub(super) async fn find_coordinator(client: &Client, group: &str) -> krafka::Result<String> {
    let found = ask_any(client, &FindCoordinatorRequest::for_group(group)).await?;
    check_code(found.error_code, group)?;
    let broker = BrokerInfo::new(found.node_id, found.host, found.port, None);
    Ok(broker.address().to_owned())
}

/// Returns the error with which a broker answers the request for the group's coordinator. The
/// library repeats that request without reporting its result. Cancel safe.
pub(crate) async fn coordinator_problem(client: &Client, group: &str) -> Option<Disconnect> {
    match timeout(REFRESH_INTERVAL, find_coordinator(client, group)).await {
        Ok(Err(error @ KrafkaError::Broker { .. })) => Some(explain(&error)),
        Ok(_) | Err(_) => None,
    }
}

pub(crate) async fn committed(
    client: &Client,
    group: &str,
    topics: &Topics,
    partitions: &[i32],
) -> krafka::Result<Committed> {
    let named = topics.named(partitions.iter().copied()).into_iter();
    let named = named.map(|(topic, partition)| TopicPartition::new(topic, partition));
    let options = ListConsumerGroupOffsetsOptions::default()
        .timeout(COORDINATOR_TIMEOUT)
        .partitions(named.collect());
    let admin = client.kafka.admin();
    let listed = Box::pin(admin.list_consumer_group_offsets(group, options)).await?;
    let mut committed = HashMap::new();
    for (partition, entry) in listed {
        let entry = entry?;
        if let Some(number) = topics.number(&partition.topic, partition.partition)
            && let Some(offset) = entry.offset
        {
            let note = entry.metadata.as_deref().and_then(CommitNote::parse);
            committed.insert(number, (offset, note));
        }
    }
    Ok(committed)
}

/// Returns the offset at which the group continues each of `partitions`, if it has a valid one.
pub(crate) async fn positions(
    client: &Client,
    group: &str,
    topics: &Topics,
    partitions: &[i32],
) -> krafka::Result<Vec<(i32, Option<i64>)>> {
    let mut committed = committed(client, group, topics, partitions).await?;
    committed.retain(|number, (_, note)| {
        let current = topics.locate(*number).0.topic_id;
        // A broker without topic IDs reports zeros.
        let is_other = |id: [u8; 16]| id != current && ![id, current].contains(&[0; 16]);
        !note.as_ref().is_some_and(|note| is_other(note.topic_id))
    });
    let position = |index: &i32| (*index, committed.get(index).map(|(offset, _)| *offset));
    Ok(partitions.iter().map(position).collect())
}

/// Reports the group's lag to the route, whether or not this gateway is a member. Returns if the
/// login is refused. Cancel safe.
pub(crate) async fn watch_lag(
    client: &Client,
    entries: &[String],
    group: &str,
    route: SourceHandle,
    report: watch::Sender<Option<Disconnect>>,
) -> Disconnect {
    let builder = (client.kafka.consumer_without_group())
        .isolation_level(IsolationLevel::ReadCommitted)
        .metrics_push(false);
    let consumer = match builder.build().await {
        Ok(consumer) => consumer,
        Err(error) => return explain(&error),
    };
    let mut has_failed = false;
    loop {
        let mut failure = None;
        let topics = Topics::select(client, entries);
        if !topics.is_empty() {
            let measuring = measure(client, &consumer, group, &topics);
            match Box::pin(measuring).await {
                Ok(lag) => route.set_lag(lag),
                Err(problem) if needs_new_client(&problem) => return problem,
                Err(problem) => failure = Some(problem),
            }
        }
        // A single failure is normal while a partition gets a new leader.
        if !std::mem::replace(&mut has_failed, failure.is_some()) {
            failure = None;
        }
        report.send_replace(failure);
        sleep(REFRESH_INTERVAL).await;
    }
}

/// Returns the number of offsets that the group has not committed.
async fn measure(
    client: &Client,
    consumer: &Consumer,
    group: &str,
    topics: &Topics,
) -> Result<u64, Disconnect> {
    if let Some(problem) = coordinator_problem(client, group).await {
        return Err(problem);
    }
    let partitions = Vec::from_iter(topics.numbers());
    let positions = positions(client, group, topics, &partitions).await;
    let positions = positions.map_err(|error| explain(&error))?;
    let named = topics.named(topics.numbers());
    let mut starts = HashMap::new();
    let mut ends = HashMap::new();
    for (time, offsets) in [(NEWEST, &mut ends), (OLDEST, &mut starts)] {
        for ((topic, index), offset) in consumer.offsets_for_times(&named, time).await {
            match offset {
                Ok(offset) => offsets.extend(topics.number(&topic, index).zip(Some(offset))),
                Err(error) => {
                    let cause = client.diagnose(&topic, index).await;
                    return Err(cause.unwrap_or_else(|| explain(&error)));
                }
            }
        }
    }
    let lag = |(index, position): (i32, Option<i64>)| {
        let start = position.max(starts.get(&index).copied())?;
        u64::try_from(ends.get(&index)?.saturating_sub(start)).ok()
    };
    Ok(positions.into_iter().filter_map(lag).sum())
}
