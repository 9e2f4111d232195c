//! The topics that a source reads.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use krafka::__private::kafka_metadata;
use krafka::TopicInfo;
use tokio::time::{Instant, sleep};
use weida_net::{Disconnect, DisconnectKind};

use super::{Client, REFRESH_INTERVAL, explain};
use crate::topic::{is_pattern, selects};

/// How often a source with a pattern lists all topics of the cluster, which can be many.
const LIST_INTERVAL: Duration = Duration::from_secs(15);

/// The topics that `from.topic` selects at one time.
///
/// Their partitions are numbered consecutively, so that one number names both a topic and a
/// partition in it. The numbers are valid only for this set.
#[derive(Debug)]
pub(crate) struct Topics {
    /// The topics by name, each with the number of its first partition.
    topics: Vec<(i32, Arc<TopicInfo>)>,
    partition_count: i32,
    /// Why a named topic is not in the set, or why the set is empty.
    pub(crate) problem: Option<Disconnect>,
}

impl Topics {
    /// Returns the topics that `entries` select as of the client's last refresh.
    pub(crate) fn select(client: &Client, entries: &[String]) -> Self {
        let mut found = kafka_metadata(&client.kafka).topics_arc();
        found.retain(|topic| {
            topic.partition_count() > 0 && entries.iter().any(|entry| selects(entry, &topic.name))
        });
        found.sort_by(|one, other| one.name.cmp(&other.name));
        let mut named = entries.iter().filter(|entry| !is_pattern(entry));
        let mut problem = named.find_map(|name| client.topic(name).err());
        if found.is_empty() && problem.is_none() {
            let reason = "no topic that the login may see matches the pattern";
            let remedy = "Create such a topic, or give the login the permission Read on it.";
            problem = Some(
                Disconnect::new(DisconnectKind::Unsupported, reason)
                    .with_remedy(remedy)
                    .route_only(),
            );
        }
        let mut partition_count = 0_i32;
        let mut topics = Vec::new();
        for topic in found {
            let first = partition_count;
            partition_count = first.saturating_add(count(&topic));
            topics.push((first, topic));
        }
        Self {
            topics,
            partition_count,
            problem,
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &TopicInfo> {
        self.topics.iter().map(|(_, topic)| &**topic)
    }

    /// Returns the numbers of all partitions.
    pub(crate) const fn numbers(&self) -> Range<i32> {
        0..self.partition_count
    }

    /// Returns the topic of one of the [`numbers`](Self::numbers), and the partition in it.
    pub(crate) fn locate(&self, number: i32) -> (&TopicInfo, i32) {
        let later = self.topics.partition_point(|(first, _)| *first <= number);
        let (first, topic) = &self.topics[later - 1];
        (topic, number - first)
    }

    /// Returns the number of a partition, if it is in the set.
    pub(crate) fn number(&self, name: &str, partition: i32) -> Option<i32> {
        let position = self
            .topics
            .binary_search_by_key(&name, |(_, topic)| topic.name.as_str());
        let (first, topic) = &self.topics[position.ok()?];
        (0..count(topic))
            .contains(&partition)
            .then(|| first + partition)
    }

    /// Returns the topic's name and the partition for each of `numbers`.
    pub(crate) fn named(&self, numbers: impl IntoIterator<Item = i32>) -> Vec<(&str, i32)> {
        let located = numbers.into_iter().map(|number| self.locate(number));
        Vec::from_iter(located.map(|(topic, partition)| (topic.name.as_str(), partition)))
    }

    /// Returns whether all topics have IDs.
    pub(crate) fn have_ids(&self) -> bool {
        self.iter().all(|topic| topic.topic_id != [0; 16])
    }

    /// Returns whether both sets have the same topics and partitions, and so the same numbers.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        fn layout(topic: &TopicInfo) -> (&str, [u8; 16], usize) {
            (&topic.name, topic.topic_id, topic.partition_count())
        }
        self.iter().map(layout).eq(other.iter().map(layout))
    }
}

fn count(topic: &TopicInfo) -> i32 {
    i32::try_from(topic.partition_count()).unwrap_or(i32::MAX)
}

impl Client {
    /// Fetches the metadata of every topic that `entries` may select. Cancel safe.
    pub(crate) async fn find_topics(&self, entries: &[String]) -> Result<(), Disconnect> {
        if entries.iter().any(|entry| is_pattern(entry)) {
            let listed = self.fetch_metadata(None).await;
            listed.map_err(|error| explain(&error))?;
        }
        self.refresh_selected(entries).await
    }

    /// Refreshes the named topics, and those that the patterns are known to match.
    async fn refresh_selected(&self, entries: &[String]) -> Result<(), Disconnect> {
        let selected = Topics::select(self, entries);
        let named = entries.iter().filter(|entry| !is_pattern(entry));
        let names = named.chain(selected.iter().map(|topic| &topic.name));
        self.refresh(&Vec::from_iter(names.map(String::as_str)))
            .await
    }

    /// Refreshes the topics of `entries` and calls `refreshed`, again and again, until that fails.
    /// Cancel safe.
    pub(crate) async fn watch_topics(
        &self,
        entries: &[String],
        mut refreshed: impl FnMut(),
    ) -> Disconnect {
        let mut next_listing = Instant::now();
        loop {
            let result = if Instant::now() >= next_listing {
                next_listing = Instant::now() + LIST_INTERVAL;
                self.find_topics(entries).await
            } else {
                self.refresh_selected(entries).await
            };
            if let Err(disconnect) = result {
                return disconnect;
            }
            refreshed();
            tokio::select! {
                () = sleep(REFRESH_INTERVAL) => {}
                () = self.refresh_requested.notified() => {}
            }
        }
    }

    /// Returns whether `topic` still exists as of the last refresh, and was not created again.
    pub(crate) fn still_has(&self, topic: &TopicInfo) -> bool {
        let current = kafka_metadata(&self.kafka).topic_arc(&topic.name);
        current.is_some_and(|current| current.topic_id == topic.topic_id)
    }
}
