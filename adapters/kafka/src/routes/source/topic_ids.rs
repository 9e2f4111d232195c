//! Notices a topic that was deleted and created again, by its new ID.
//!
//! Kafka deletes a group's offsets together with the topic, so the IDs are kept in the store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weida_engine::adapter::source_state::LastSeenRow;

use crate::client::TopicInfo;
use crate::client::topics::Topics;

#[derive(Debug, Serialize, Deserialize)]
struct Row {
    /// The broker's addresses. A topic of the same name has another ID in another cluster.
    urls: Vec<String>,
    group: String,
    ids: BTreeMap<String, [u8; 16]>,
}

/// The IDs of the topics that a route has read, by name.
#[derive(Debug)]
pub(super) struct TopicIds {
    row: Row,
    last_seen: LastSeenRow,
}

impl TopicIds {
    pub(super) fn new(last_seen: LastSeenRow, urls: &[impl ToString], group: &str) -> Self {
        let row = Row {
            urls: urls.iter().map(ToString::to_string).collect(),
            group: group.to_owned(),
            ids: BTreeMap::new(),
        };
        Self { row, last_seen }
    }

    /// Reads the IDs of an earlier run, unless there are newer ones. Cancel safe.
    pub(super) async fn restore(&mut self) {
        if self.row.ids.is_empty()
            && let Some(stored) = self.last_seen.load::<Row>().await
            && stored.group == self.row.group
            && stored.urls.iter().any(|url| self.row.urls.contains(url))
        {
            self.row.ids = stored.ids;
        }
    }

    /// Returns whether `topic` has another ID than when the route last read it.
    pub(super) fn is_recreated(&self, topic: &TopicInfo) -> bool {
        let before = self.row.ids.get(&topic.name);
        has_id(topic) && before.is_some_and(|before| *before != topic.topic_id)
    }

    /// Records the IDs of `topics`, which `entries` select. Cancel safe.
    pub(super) async fn update(&mut self, topics: &Topics, entries: &[String]) {
        let ids = &mut self.row.ids;
        // A pattern can match ever new names, so only a named topic is kept while it is missing.
        ids.retain(|name, _| entries.contains(name) || topics.number(name, 0).is_some());
        for topic in topics.iter().filter(|topic| has_id(topic)) {
            ids.insert(topic.name.clone(), topic.topic_id);
        }
        self.last_seen.save(&self.row).await;
    }
}

/// Returns whether the broker has topic IDs. Otherwise it reports zeros.
fn has_id(topic: &TopicInfo) -> bool {
    topic.topic_id != [0; 16]
}

#[cfg(test)]
mod tests {
    use weida_engine::store::record;

    use super::*;

    #[test]
    fn row_of_version_0_2_0_is_read() {
        let start = b"\x01\xa3\x64urls\x81\x61u\x65group\x61g\x63ids\xa1\x61t\x90";
        let value = record::seal(b"key", [&start[..], &[7; 16]].concat());
        let row: Row = record::decode(b"key", 1, &value).unwrap();
        assert_eq!(row.urls, ["u"]);
        assert_eq!(row.group, "g");
        assert_eq!(row.ids["t"], [7; 16]);
    }
}
