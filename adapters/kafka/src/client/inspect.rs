//! Asks the cluster about the topics of a sink.

use std::collections::HashMap;
use std::sync::Arc;

use krafka::admin::{ConfigResource, DescribeConfigsOptions};
use weida_net::Disconnect;

use super::{Client, REFRESH_INTERVAL};

const MAX_MESSAGE_BYTES: &str = "max.message.bytes";

/// What to find out.
#[derive(Debug, Default)]
pub(crate) struct Request {
    /// The topics to look up, each with whether to fetch its size limit too.
    pub(crate) topics: Vec<(Arc<str>, bool)>,
    /// A partition whose batch is overdue.
    pub(crate) stalled: Option<(Arc<str>, i32)>,
}

/// What a sink needs to know about a topic.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) id: [u8; 16],
    /// At least 1.
    pub(crate) partitions: usize,
    /// The topic's `max.message.bytes`, if it was requested and the login may read it.
    pub(crate) max_batch_bytes: Option<usize>,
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
    let limits = size_limits(client, wanted).await;
    let stall = match &request.stalled {
        Some((topic, partition)) => client.diagnose(topic, *partition).await,
        None => None,
    };
    let look_up = |(name, _): (Arc<str>, bool)| {
        let layout = client.topic(&name).map(|info| Layout {
            id: info.topic_id,
            partitions: info.partition_count(),
            max_batch_bytes: limits.get(&*name).copied(),
        });
        (name, layout)
    };
    let topics = request.topics.into_iter().map(look_up).collect();
    Ok(Findings { topics, stall })
}

/// Returns the size limits of those topics whose configuration can be read.
async fn size_limits(client: &Client, topics: Vec<ConfigResource>) -> HashMap<String, usize> {
    if topics.is_empty() {
        return HashMap::new();
    }
    let options = DescribeConfigsOptions::default()
        .config_names(vec![MAX_MESSAGE_BYTES.to_owned()])
        .timeout(REFRESH_INTERVAL);
    let admin = client.kafka.admin();
    let described = Box::pin(admin.describe_configs(topics, options)).await;
    let described = described.unwrap_or_default().into_iter();
    let limits = described.filter_map(|(topic, entries)| {
        let mut entries = entries.ok()?.into_iter();
        let limit = entries.find(|entry| entry.name == MAX_MESSAGE_BYTES)?;
        Some((topic.name, limit.value?.parse().ok()?))
    });
    limits.collect()
}
