//! The newest segment of each topic a peer sends: what is older is late.
//! `[wire 15.4]`

use std::fmt;
use std::sync::{Mutex, PoisonError};

use crate::scopes::Scopes;

/// What one connection was sent, by path and topic; the least recently used
/// topic goes at [`Limits::max_sequence_scopes`](weida_core::Limits::max_sequence_scopes).
pub(crate) struct Newest {
    state: Mutex<State>,
}

struct State {
    scopes: Scopes<Standing>,
    /// The name of the scope at hand; kept for its allocation.
    name: Vec<u8>,
}

/// Where one topic stands.
#[derive(Clone, Copy, Debug)]
struct Standing {
    number: u64,
    /// One bit for each layer of it that came.
    layers: u16,
}

impl Newest {
    /// An empty table of at most `max` topics; allocates with its first.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            state: Mutex::new(State {
                scopes: Scopes::new(max),
                name: Vec::new(),
            }),
        }
    }

    /// Takes `layer` of segment `number`; `false` when something newer, or the
    /// same, came before.
    pub(crate) fn take(&self, path: &str, topic: Option<&str>, number: u64, layer: u8) -> bool {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let State { scopes, name } = &mut *state;
        name.clear();
        name.extend_from_slice(&(path.len() as u64).to_be_bytes());
        name.extend_from_slice(path.as_bytes());
        if let Some(topic) = topic {
            name.push(1);
            name.extend_from_slice(topic.as_bytes());
        }
        let bit = 1_u16 << (layer & 15);
        let none = Standing { number, layers: 0 };
        let Some(at) = scopes.enter(name, || none) else {
            return true; // Not tracked.
        };
        let standing = scopes.get_mut(at);
        if number > standing.number {
            *standing = none;
        }
        let fresh = number == standing.number && standing.layers & bit == 0;
        if fresh {
            standing.layers |= bit;
        }
        fresh
    }
}

impl fmt::Debug for Newest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Newest").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_15_4_segment_is_fresh_once_for_each_layer_and_never_again_below() {
        let newest = Newest::new(8);
        let take = |number, layer| newest.take("/cam", Some("v"), number, layer);
        assert!(take(5, 0) && take(5, 15) && !take(5, 0) && !take(5, 15));
        assert!(!take(4, 1), "an older segment is stale on any layer");
        assert!(take(9, 3) && take(9, 0) && !take(5, 2));
        assert!(take(u64::MAX, 0) && !take(9, 1));
        // Each path, topic and the lack of one counts for itself.
        for (path, topic) in [
            ("/cam", Some("w")),
            ("/cam", None),
            ("/cam", Some("")),
            ("/ca", Some("mv")),
        ] {
            assert!(newest.take(path, topic, 0, 0), "{path} {topic:?}");
            assert!(!newest.take(path, topic, 0, 0), "{path} {topic:?}");
        }
    }

    #[test]
    fn inv_6_topics_of_segments_are_bounded() {
        let newest = Newest::new(2);
        for topic in ["a", "b", "a", "c"] {
            newest.take("/cam", Some(topic), 7, 0);
        }
        assert!(!newest.take("/cam", Some("a"), 7, 0), "used after b");
        assert!(newest.take("/cam", Some("b"), 0, 0), "b was evicted");
        let none = Newest::new(0);
        assert!(none.take("/cam", None, 0, 0) && none.take("/cam", None, 0, 0));
    }
}
