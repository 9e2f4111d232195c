//! Asks the cluster about the topics of a sink.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::join_all;
use krafka::admin::{ConfigResource, DescribeConfigsOptions};
use weida_engine::Reason;
use weida_net::Disconnect;

use super::{Client, REFRESH_INTERVAL, TopicInfo};

const MAX_MESSAGE_BYTES: &str = "max.message.bytes";
const MAX_AGE: &str = "message.timestamp.before.max.ms";
const MAX_LEAD: &str = "message.timestamp.after.max.ms";
/// Stands for both of the above before Kafka 3.6.
const MAX_DIFFERENCE: &str = "message.timestamp.difference.max.ms";

/// What to find out.
#[derive(Debug, Default)]
pub(crate) struct Request {
    /// The topics to look up, each with whether to fetch its limits too.
    pub(crate) topics: Vec<(Arc<str>, bool)>,
    /// A partition whose batch is overdue.
    pub(crate) stalled: Option<(Arc<str>, i32)>,
    /// The partitions whose batches have waited for longer than a failover takes.
    pub(crate) stuck: Vec<(Arc<str>, i32)>,
}

/// What a sink needs to know about a topic.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    pub(crate) id: [u8; 16],
    /// At least 1.
    pub(crate) partitions: usize,
    /// The topic's limits, if they were requested and the login may read them.
    pub(crate) limits: Option<Limits>,
    /// The partitions that are known to take no records now.
    pub(crate) unavailable: HashMap<i32, Reason>,
}

/// The limits that a topic sets for its records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) max_batch_bytes: usize,
    /// How far a record's time may be behind the broker's clock, in milliseconds.
    max_age: i64,
    /// How far it may be ahead.
    max_lead: i64,
}

impl Limits {
    /// Returns whether the topic accepts a record with this `time` at `now`, both in milliseconds.
    pub(crate) const fn accepts_time(self, time: i64, now: i64) -> bool {
        now.saturating_sub(time) <= self.max_age && time.saturating_sub(now) <= self.max_lead
    }
}

#[derive(Debug)]
pub(crate) struct Findings {
    pub(crate) topics: Vec<(Arc<str>, Result<Layout, Disconnect>)>,
    /// Why the overdue batch is not confirmed.
    pub(crate) stall: Option<Disconnect>,
}

/// The findings, or why no broker can be asked.
pub(crate) type Inspection = Result<Findings, Disconnect>;

pub(crate) async fn inspect(client: &Client, request: Request) -> Inspection {
    let names = Vec::from_iter(request.topics.iter().map(|(name, _)| &**name));
    client.refresh(&names).await?;
    let wanted = request.topics.iter();
    let wanted = wanted.filter(|(name, wants_limit)| *wants_limit && client.topic(name).is_ok());
    let wanted = Vec::from_iter(wanted.map(|(name, _)| ConfigResource::topic(&**name)));
    let limits = read_limits(client, wanted).await;
    let stall = match &request.stalled {
        Some((topic, partition)) => client.diagnose(topic, *partition).await,
        None => None,
    };
    let mut topics = Vec::new();
    for (name, _) in request.topics {
        let layout = match client.topic(&name) {
            Ok(info) => Ok(Layout {
                id: info.topic_id,
                partitions: info.partition_count(),
                limits: limits.get(&*name).copied(),
                unavailable: find_unavailable(client, &info, &request.stuck).await,
            }),
            Err(problem) => Err(problem),
        };
        topics.push((name, layout));
    }
    Ok(Findings { topics, stall })
}

/// Returns the partitions that have no leader, or are `stuck` for a known reason.
async fn find_unavailable(
    client: &Client,
    topic: &TopicInfo,
    stuck: &[(Arc<str>, i32)],
) -> HashMap<i32, Reason> {
    let mut diagnoses = Vec::new();
    for &index in topic.partitions.keys() {
        let is_stuck = stuck
            .iter()
            .any(|(name, other)| *other == index && **name == *topic.name);
        if is_stuck || topic.leader(index).is_none() {
            diagnoses.push(async move {
                let problem = client.diagnose(&topic.name, index).await?;
                Some((index, problem.to_reason()))
            });
        }
    }
    join_all(diagnoses).await.into_iter().flatten().collect()
}

/// Returns the limits of those topics whose configuration can be read.
async fn read_limits(client: &Client, topics: Vec<ConfigResource>) -> HashMap<String, Limits> {
    if topics.is_empty() {
        return HashMap::new();
    }
    let names = [MAX_MESSAGE_BYTES, MAX_AGE, MAX_LEAD, MAX_DIFFERENCE];
    let options = DescribeConfigsOptions::default()
        .config_names(names.map(str::to_owned).into())
        .timeout(REFRESH_INTERVAL);
    let admin = client.kafka.admin();
    let described = Box::pin(admin.describe_configs(topics, options)).await;
    let described = described.unwrap_or_default().into_iter();
    let limits = described.filter_map(|(topic, entries)| {
        let entries = entries.ok()?;
        let number = |name: &str| {
            let entry = entries.iter().find(|entry| entry.name == name)?;
            entry.value.as_ref()?.parse::<i64>().ok()
        };
        let max_difference = number(MAX_DIFFERENCE).unwrap_or(i64::MAX);
        let time_limit = |name| number(name).unwrap_or(i64::MAX).min(max_difference);
        let limits = Limits {
            max_batch_bytes: number(MAX_MESSAGE_BYTES)?.try_into().ok()?,
            max_age: time_limit(MAX_AGE),
            max_lead: time_limit(MAX_LEAD),
        };
        Some((topic.name, limits))
    });
    limits.collect()
}
