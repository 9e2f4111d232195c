//! Keeps a will that is not retained from following the messages of its client's successor.
//!
//! The will of a connection that was lost with a gateway is published seconds later, when the
//! device may be back under another client ID. A client's first message on the topic of its own
//! will is its *birth message*, and goes to all shards. A shard that has delivered one skips an
//! identical will that should have preceded it. Retained wills use the versions of `retained`
//! instead.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use rustc_hash::FxBuildHasher;
use serde::{Deserialize, Serialize};

/// The number of birth messages that are remembered at least. At most twice as many are.
const MAX_BIRTHS: usize = 1 << 16;

/// Identifies a birth message, or the will of a connection that was lost with a gateway.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct WillMark {
    /// A hash of the will's payload.
    will: u64,
    /// A hash of the client ID.
    client: u64,
    /// The version of a birth message. For a will, the last one that is known to be earlier.
    pub(crate) version: u64,
    is_will: bool,
}

impl WillMark {
    pub(crate) fn new(will: &[u8], client_id: &str, version: u64, is_will: bool) -> Self {
        Self {
            will: FxBuildHasher.hash_one(will),
            client: FxBuildHasher.hash_one(client_id),
            version,
            is_will,
        }
    }
}

/// The version and the client of the last birth message for each will.
#[derive(Debug, Default)]
pub(super) struct Births {
    recent: HashMap<u64, (u64, u64)>,
    older: HashMap<u64, (u64, u64)>,
    hasher: RandomState,
}

impl Births {
    /// Records a birth message. Returns `false` for a will that comes too late.
    pub(super) fn admits(&mut self, topic: &[u8], mark: WillMark) -> bool {
        let key = self.hasher.hash_one((topic, mark.will));
        let last = self.recent.get(&key).or_else(|| self.older.get(&key));
        let (version, client) = last.copied().unwrap_or_default();
        if !mark.is_will && mark.version > version {
            if self.recent.len() == MAX_BIRTHS {
                self.older = std::mem::take(&mut self.recent);
            }
            self.recent.insert(key, (mark.version, mark.client));
        }
        !mark.is_will || mark.client == client || mark.version >= version
    }
}
