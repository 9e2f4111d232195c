//! The values of the variable `last` in a route's `report.on_change`.

use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use weida_engine::engine::ReportSettings;

/// The memory of a topic without its value.
const TOPIC_BYTES: usize = 96;

/// The latest result of one expression for each topic.
#[derive(Debug)]
pub(super) struct LastValues {
    expression: Box<str>,
    values: Mutex<ValuesByTopic>,
}

/// Encoded values, by the digest of their topic.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ValuesByTopic {
    /// A value is `None` after a deletion.
    values: HashMap<u128, Option<Box<[u8]>>>,
    /// The keys of `values`.
    topics: Vec<u128>,
    /// The total size of the values.
    bytes: usize,
}

impl LastValues {
    pub(super) fn new(expression: &str) -> Self {
        Self {
            expression: expression.into(),
            values: Mutex::default(),
        }
    }

    pub(super) fn expression(&self) -> &str {
        &self.expression
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ValuesByTopic> {
        self.values.lock()
    }
}

impl ValuesByTopic {
    pub(super) fn get(&self, topic: u128) -> Option<&[u8]> {
        self.values.get(&topic)?.as_deref()
    }

    /// Sets the value of a topic, and forgets topics beyond the `limits`. As in the engine, the digest
    /// `topic` chooses them at random.
    pub(super) fn set(&mut self, topic: u128, value: Option<Vec<u8>>, limits: &ReportSettings) {
        let size = |value: &Option<Box<[u8]>>| value.as_ref().map_or(0, |value| value.len());
        let value = value.map(Vec::into_boxed_slice);
        self.bytes += size(&value);
        match self.values.insert(topic, value) {
            Some(previous) => self.bytes -= size(&previous),
            None => self.topics.push(topic),
        }
        while (self.values.len() > limits.max_topics
            || self.values.len() * TOPIC_BYTES + self.bytes > limits.max_bytes)
            && let Some(position) = topic.checked_rem(self.topics.len() as u128)
        {
            let excess = self.topics.swap_remove(position as usize);
            self.bytes -= size(&self.values.remove(&excess).flatten());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_forgotten_beyond_the_count_and_the_size() {
        let limits = ReportSettings {
            max_topics: 3,
            max_bytes: 1000,
            ..ReportSettings::default()
        };
        let mut values = ValuesByTopic::default();
        let known = |values: &ValuesByTopic| {
            Vec::from_iter((0..4).filter(|topic| values.get(*topic).is_some()))
        };
        for topic in 0..4 {
            values.set(topic, Some(vec![1]), &limits);
        }
        assert_eq!(known(&values).len(), 3);
        values.set(2, Some(vec![1; 850]), &limits);
        assert!(values.values.len() * TOPIC_BYTES + values.bytes <= limits.max_bytes);
        for topic in 0..4 {
            values.set(topic, None, &limits);
        }
        assert_eq!((known(&values), values.bytes), (Vec::new(), 0));
    }
}
