//! Counts a publisher's dropped messages per topic and cause. A *copy* is one subscriber's instance
//! of a message.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// Numbers of copies that a publisher dropped on one topic, by cause.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicDrops {
    /// The topic of the dropped copies.
    pub topic: Arc<str>,
    /// Dropped because the subscriber's byte budget was exhausted.
    pub subscriber_budget: u64,
    /// Dropped because the subscriber's queue was full of small messages or their metadata.
    pub subscriber_queue: u64,
    /// Dropped because a Unix socket subscriber had no spare ("parked") connection to receive on.
    pub no_parked_connection: u64,
    /// Declined by the application. See
    /// [`Publisher::with_admission`](crate::Publisher::with_admission).
    pub declined: u64,
    /// Dropped because the header or datagram exceeded the subscriber's size limit.
    pub too_large: u64,
    /// RADIO copies reset because a newer segment opened on the topic.
    pub superseded: u64,
    /// RADIO copies reset because they exceeded their maximum age.
    pub expired: u64,
    /// RADIO datagrams dropped because the dish does not accept datagrams.
    pub no_datagrams: u64,
    /// Segment copies that lost higher layers but kept layer 0.
    pub layers_cut: u64,
}

impl TopicDrops {
    /// Returns the sum over all causes.
    pub fn total(&self) -> u64 {
        self.subscriber_budget
            + self.subscriber_queue
            + self.no_parked_connection
            + self.declined
            + self.too_large
            + self.superseded
            + self.expired
            + self.no_datagrams
            + self.layers_cut
    }
}

/// Reason why a copy was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DropCause {
    /// The subscriber's byte budget is exhausted.
    Budget,
    /// The subscriber's queue is full.
    Queue,
    /// The Unix socket subscriber has no spare connection to receive on.
    NoParkedConnection,
    /// The admission callback declined the subscription.
    Declined,
    /// The header or datagram exceeds the subscriber's size limit.
    TooLarge,
    /// A newer segment opened on the topic.
    Superseded,
    /// The copy exceeded its maximum age.
    Expired,
    /// The dish does not support datagrams or rejected the flow.
    NoDatagrams,
    /// Only layers above 0 were dropped.
    LayersCut,
}

/// Counts all drops in total, and per topic for a bounded number of topics.
#[derive(Debug)]
pub(crate) struct DropTable {
    total: AtomicU64,
    topics: Mutex<HashMap<Arc<str>, TopicDrops>>,
    max_topics: usize,
}

impl DropTable {
    pub(crate) fn new(max_topics: usize) -> Self {
        Self {
            total: AtomicU64::new(0),
            topics: Mutex::default(),
            max_topics,
        }
    }

    pub(crate) fn count(&self, topic: &str, cause: DropCause) {
        self.total.fetch_add(1, Ordering::Relaxed);
        let mut topics = self.topics.lock();
        if !topics.contains_key(topic) && topics.len() < self.max_topics {
            let topic: Arc<str> = topic.into();
            topics.insert(
                Arc::clone(&topic),
                TopicDrops {
                    topic,
                    ..TopicDrops::default()
                },
            );
        }
        let Some(drops) = topics.get_mut(topic) else {
            return;
        };
        match cause {
            DropCause::Budget => drops.subscriber_budget += 1,
            DropCause::Queue => drops.subscriber_queue += 1,
            DropCause::NoParkedConnection => drops.no_parked_connection += 1,
            DropCause::Declined => drops.declined += 1,
            DropCause::TooLarge => drops.too_large += 1,
            DropCause::Superseded => drops.superseded += 1,
            DropCause::Expired => drops.expired += 1,
            DropCause::NoDatagrams => drops.no_datagrams += 1,
            DropCause::LayersCut => drops.layers_cut += 1,
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    pub(crate) fn for_topic(&self, topic: &str) -> Option<TopicDrops> {
        let topics = self.topics.lock();
        topics.get(topic).cloned()
    }

    pub(crate) fn all(&self) -> Vec<TopicDrops> {
        let topics = self.topics.lock();
        topics.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_counted_separately_and_in_the_total() {
        let table = DropTable::new(8);
        for (times, cause) in [
            (1, DropCause::Budget),
            (2, DropCause::Queue),
            (3, DropCause::Declined),
            (4, DropCause::TooLarge),
            (5, DropCause::NoParkedConnection),
            (6, DropCause::Superseded),
            (7, DropCause::Expired),
            (8, DropCause::NoDatagrams),
            (9, DropCause::LayersCut),
        ] {
            (0..times).for_each(|_| table.count("a", cause));
        }
        let drops = table.for_topic("a").unwrap();
        assert_eq!(
            [
                drops.subscriber_budget,
                drops.subscriber_queue,
                drops.declined,
                drops.too_large,
                drops.no_parked_connection,
                drops.superseded,
                drops.expired,
                drops.no_datagrams,
                drops.layers_cut
            ],
            [1, 2, 3, 4, 5, 6, 7, 8, 9]
        );
        assert_eq!((drops.total(), table.total()), (45, 45));
        assert_eq!(table.for_topic("b"), None);
        assert_eq!(table.all(), [drops]);
    }

    #[test]
    fn topics_beyond_the_limit_count_only_in_the_total() {
        let table = DropTable::new(2);
        for topic in ["a", "b", "c", "a"] {
            table.count(topic, DropCause::Queue);
        }
        assert_eq!((table.total(), table.all().len()), (4, 2));
        assert_eq!(table.for_topic("a").unwrap().subscriber_queue, 2);
        assert_eq!(table.for_topic("c"), None);
    }
}
