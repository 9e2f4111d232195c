//! The requesters that wait for the replies of one route.

use rustc_hash::FxHashMap;
use weida_engine::AckTag;

use crate::routes::requester::Requester;

/// The tags of requests start here. Any other message has the tag that the connection gave it.
const FIRST_TAG: AckTag = 1 << 63;

/// The requesters of one route, by the tags of their requests.
#[derive(Default)]
pub(super) struct Requesters {
    waiting: FxHashMap<AckTag, Requester>,
    /// The number of requests so far.
    started: u64,
}

impl Requesters {
    pub(super) const fn is_request(tag: AckTag) -> bool {
        tag >= FIRST_TAG
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a requester, and returns the tag for its request.
    pub(super) fn insert(&mut self, requester: Requester) -> AckTag {
        self.started += 1;
        let tag = FIRST_TAG + self.started;
        self.waiting.insert(tag, requester);
        tag
    }

    pub(super) fn remove(&mut self, tag: AckTag) -> Option<Requester> {
        self.waiting.remove(&tag)
    }
}
