//! Tracks the latest radio segment received per topic, in order to discard older ones. See
//! `docs/internals/wire-protocol.md#segments`.

use parking_lot::Mutex;

use crate::scopes::ScopeTable;

/// The latest segment per path and topic on one connection. At
/// [`Limits::max_sequence_scopes`](weida_core::Limits::max_sequence_scopes) entries, the least
/// recently used is evicted.
pub(crate) struct LatestSegments {
    state: Mutex<State>,
}

struct State {
    scopes: ScopeTable<LatestSegment>,
    /// Reusable buffer for the lookup key.
    key_buffer: Vec<u8>,
}

/// The latest segment of one topic.
#[derive(Clone, Copy, Debug)]
struct LatestSegment {
    number: u64,
    /// Bit mask of the layers received.
    layers: u16,
}

impl LatestSegments {
    /// Creates a table for at most `max` topics. It allocates on first use.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            state: Mutex::new(State {
                scopes: ScopeTable::new(max),
                key_buffer: Vec::new(),
            }),
        }
    }

    /// Records `layer` of segment `number`. Returns `false` if that layer or a newer segment was
    /// already received.
    pub(crate) fn accept(&self, path: &str, topic: Option<&str>, number: u64, layer: u8) -> bool {
        let mut state = self.state.lock();
        let State { scopes, key_buffer } = &mut *state;
        key_buffer.clear();
        key_buffer.extend_from_slice(&(path.len() as u64).to_be_bytes());
        key_buffer.extend_from_slice(path.as_bytes());
        if let Some(topic) = topic {
            key_buffer.push(1);
            key_buffer.extend_from_slice(topic.as_bytes());
        }
        let bit = 1_u16 << (layer & 15);
        let initial = LatestSegment { number, layers: 0 };
        let Some(id) = scopes.get_or_insert(key_buffer, || initial) else {
            return true; // The limit is zero, so nothing is tracked.
        };
        let entry = scopes.get_mut(id);
        if number > entry.number {
            *entry = initial;
        }
        let is_new = number == entry.number && entry.layers & bit == 0;
        if is_new {
            entry.layers |= bit;
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_layer_is_accepted_once_and_older_segments_never() {
        let latest = LatestSegments::new(8);
        let accept = |number, layer| latest.accept("/cam", Some("v"), number, layer);
        assert!(accept(5, 0) && accept(5, 15) && !accept(5, 0) && !accept(5, 15));
        assert!(!accept(4, 1), "an older segment is stale on any layer");
        assert!(accept(9, 3) && accept(9, 0) && !accept(5, 2));
        assert!(accept(u64::MAX, 0) && !accept(9, 1));
        // Each combination of path and topic is tracked separately.
        for (path, topic) in [
            ("/cam", Some("w")),
            ("/cam", None),
            ("/cam", Some("")),
            ("/ca", Some("mv")),
        ] {
            assert!(latest.accept(path, topic, 0, 0), "{path} {topic:?}");
            assert!(!latest.accept(path, topic, 0, 0), "{path} {topic:?}");
        }
    }

    #[test]
    fn least_recently_used_topic_is_evicted() {
        let latest = LatestSegments::new(2);
        for topic in ["a", "b", "a", "c"] {
            latest.accept("/cam", Some(topic), 7, 0);
        }
        assert!(!latest.accept("/cam", Some("a"), 7, 0), "used after b");
        assert!(latest.accept("/cam", Some("b"), 0, 0), "b was evicted");
        let untracked = LatestSegments::new(0);
        assert!(untracked.accept("/cam", None, 0, 0) && untracked.accept("/cam", None, 0, 0));
    }
}
