//! The keys whose values a route has forwarded from a bucket.
//!
//! A key can vanish without a delete marker: its bucket is recreated or purged, or the value or
//! marker expires. The route finds such keys by comparing this set with the bucket. The set is
//! stored, so that this also works after a restart.
//!
//! ```text
//! O H(route ID) H(broker, bucket) H(key)    the key
//! ```

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use tracing::warn;
use weida_engine::adapter::source_state::{SourceState, StateRecorder};
use weida_engine::store::{Batch, KeyRange, key_hash, record};
use weida_engine::{Store, StoreError};

/// Maximum number of keys, which is also the most that a server lists in one response.
pub(super) const MAX_KEYS: usize = 100_000;
const VERSION: u8 = 1;
/// Maximum number of rows that are read or written at once.
const BATCH_ROWS: usize = 1024;

/// The keys that have a value at the destination because of this route.
pub(in crate::routes::source) struct ForwardedKeys {
    keys: HashSet<Box<str>>,
    /// The keys that were added or removed since they were saved.
    unsaved: HashSet<Box<str>>,
    store: Option<Arc<dyn Store>>,
    row_prefix: Vec<u8>,
    /// The report that is due when the first rows are written.
    unreported: Option<(StateRecorder, SourceState)>,
    is_loaded: bool,
    max_keys: usize,
}

impl ForwardedKeys {
    /// Creates the set whose rows have keys that start with `row_prefix`.
    pub(in crate::routes::source) fn new(
        store: Option<Arc<dyn Store>>,
        row_prefix: Vec<u8>,
    ) -> Self {
        Self {
            keys: HashSet::new(),
            unsaved: HashSet::new(),
            store,
            row_prefix,
            unreported: None,
            is_loaded: false,
            max_keys: MAX_KEYS,
        }
    }

    /// Reports the set as `state` once it has rows.
    pub(in crate::routes::source) fn reported_as(
        mut self,
        recorder: StateRecorder,
        state: SourceState,
    ) -> Self {
        self.unreported = Some((recorder, state));
        self
    }

    /// Creates a set that stays empty, so that no key is ever found to have vanished.
    pub(in crate::routes::source) fn disabled() -> Self {
        Self {
            max_keys: 0,
            ..Self::new(None, Vec::new())
        }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &str> {
        self.keys.iter().map(|key| &**key)
    }

    /// Adds or removes a key. A key beyond [`MAX_KEYS`] is not added.
    pub(super) fn set(&mut self, key: &str, has_value: bool) {
        let is_changed = if !has_value {
            self.keys.remove(key)
        } else if self.keys.len() >= self.max_keys || self.keys.contains(key) {
            false
        } else {
            self.keys.insert(key.into())
        };
        if is_changed && self.store.is_some() {
            self.unsaved.insert(key.into());
        }
    }

    /// Reads the stored keys, unless that has been done. Cancel safe.
    pub(super) async fn load(&mut self) {
        if !self.is_loaded
            && let Err(error) = self.read_rows().await
        {
            warn!(%error, "failed to read the forwarded keys of the bucket");
        }
        self.is_loaded = true;
    }

    async fn read_rows(&mut self) -> Result<(), StoreError> {
        let Some(store) = &self.store else {
            return Ok(());
        };
        let mut range = KeyRange::prefix(self.row_prefix.clone());
        loop {
            let rows = store.scan(range.clone(), BATCH_ROWS).await?;
            let Some((last, _)) = rows.last() else {
                return Ok(());
            };
            range = range.after(last);
            let decode = |(row, value): &(Bytes, Bytes)| {
                store
                    .decode::<Box<str>>("forwarded bucket keys", row, VERSION, value)
                    .ok()
            };
            self.keys.extend(rows.iter().filter_map(decode));
        }
    }

    /// Writes the changes to the store, without waiting for a sync. Changes that cannot be written
    /// apply only until a restart. Cancel safe.
    pub(super) async fn save(&mut self) {
        if self.unsaved.is_empty() {
            return;
        }
        let Some(store) = &self.store else {
            return;
        };
        if let Some((recorder, state)) = self.unreported.take() {
            recorder.record(state);
        }
        let unsaved: Vec<&str> = self.unsaved.iter().map(|key| &**key).collect();
        for keys in unsaved.chunks(BATCH_ROWS) {
            let mut batch = Batch::new().with_deferred_sync();
            for &key in keys {
                let row = [&self.row_prefix[..], &key_hash(&[key.as_bytes()])].concat();
                let value = self
                    .keys
                    .contains(key)
                    .then(|| record::encode(&row, VERSION, key));
                batch = match value {
                    Some(value) => batch.put(row, value),
                    None => batch.delete(row),
                };
            }
            if let Err(error) = store.batch(batch).await {
                warn!(%error, "failed to store the forwarded keys of the bucket");
                break;
            }
        }
        self.unsaved.clear();
    }
}
