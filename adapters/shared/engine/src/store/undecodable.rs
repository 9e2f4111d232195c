//! Rows that are intact, but that this release cannot decode.
//!
//! Such a row is no damage: another release wrote it, and can still read it. So its owner leaves it
//! in place, reports it, and waits. Everything else keeps running.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tracing::error;

use super::{Store, StoreError, record};

/// The owners that have found an undecodable row since the store was opened.
///
/// An owner is a route, a queue or a kind of state, so the configuration bounds their number.
#[derive(Debug, Default)]
pub struct UndecodableRows {
    first_keys: Mutex<BTreeMap<String, Bytes>>,
}

impl UndecodableRows {
    /// Returns the names of the owners, in order.
    #[must_use]
    pub fn owners(&self) -> Vec<String> {
        self.first_keys.lock().keys().cloned().collect()
    }
}

impl dyn Store {
    /// Records that `owner` cannot decode the row at `key`, and returns the error for that.
    pub fn report_undecodable(&self, owner: &str, key: &[u8]) -> StoreError {
        let key = Bytes::copy_from_slice(key);
        if let Some(rows) = self.undecodable_rows() {
            let mut first_keys = rows.first_keys.lock();
            if !first_keys.contains_key(owner) {
                first_keys.insert(owner.to_owned(), key.clone());
                error!(code = "STO012", owner, row = ?key, "cannot decode an intact record");
            }
        }
        StoreError::Undecodable { key }
    }

    /// Decodes a row like [`record::decode`], and reports it if it is undecodable.
    ///
    /// # Errors
    /// Fails like [`record::decode`].
    pub fn decode<T: DeserializeOwned>(
        &self,
        owner: &str,
        key: &[u8],
        version: u8,
        value: &[u8],
    ) -> Result<T, StoreError> {
        match record::decode(key, version, value) {
            Err(StoreError::Undecodable { .. }) => Err(self.report_undecodable(owner, key)),
            decoded => decoded,
        }
    }
}
