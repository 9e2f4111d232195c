//! Divides partitions among the members of a consumer group.

use std::collections::BTreeMap;

/// The partitions of one member, by topic.
pub(crate) type Share = BTreeMap<String, Vec<i32>>;

/// A method that Kafka's own clients have too, so that they can be in the same group.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Assignor {
    /// Each member gets consecutive partitions of each topic.
    Range,
    /// The members take turns, across all topics.
    RoundRobin,
}

impl Assignor {
    /// All assignors, the preferred one first.
    pub(crate) const ALL: [Self; 2] = [Self::Range, Self::RoundRobin];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Range => "range",
            Self::RoundRobin => "roundrobin",
        }
    }

    /// Returns the share of each member, given the topics to which each subscribes.
    pub(crate) fn assign(
        self,
        subscriptions: &[Vec<String>],
        partition_count: impl Fn(&str) -> usize,
    ) -> Vec<Share> {
        let mut readers: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (member, topics) in subscriptions.iter().enumerate() {
            for topic in topics {
                readers.entry(topic).or_default().push(member);
            }
        }
        let mut shares = vec![Share::new(); subscriptions.len()];
        let mut assigned = 0;
        for (topic, members) in readers {
            let count = partition_count(topic);
            for (index, partition) in (0..count).zip(0..) {
                let member = match self {
                    Self::Range => members[index * members.len() / count],
                    Self::RoundRobin => members[(assigned + index) % members.len()],
                };
                shares[member]
                    .entry(topic.to_owned())
                    .or_default()
                    .push(partition);
            }
            assigned += count;
        }
        shares
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_partition_goes_to_one_member_that_reads_its_topic() {
        let topics = |names: &str| Vec::from_iter(names.split(' ').map(str::to_owned));
        let subscriptions = ["a b", "a b c", "missing"].map(topics);
        let count = |topic: &str| if topic == "missing" { 0 } else { 3 };
        let shares = |assignor: Assignor| format!("{:?}", assignor.assign(&subscriptions, count));
        assert_eq!(
            shares(Assignor::Range),
            r#"[{"a": [0, 1], "b": [0, 1]}, {"a": [2], "b": [2], "c": [0, 1, 2]}, {}]"#
        );
        assert_eq!(
            shares(Assignor::RoundRobin),
            r#"[{"a": [0, 2], "b": [1]}, {"a": [1], "b": [0, 2], "c": [0, 1, 2]}, {}]"#
        );
    }
}
