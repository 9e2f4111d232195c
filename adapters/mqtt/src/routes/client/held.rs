//! The retained values that a broker is known to have, so that a resent value is published only
//! where it is needed. See [`weida_engine::message::resync`].

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tracing::warn;
use weida_engine::store::{Table, key_hash, record};
use weida_engine::{Store, StoreError};

use crate::codec::Publish;

const VERSION: u8 = 1;
/// Maximum number of topics. A resent value of any other topic is published.
const MAX_TOPICS: usize = 100_000;

/// Hashes of topics and their values. A deletion is the empty value.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct HeldValues(HashMap<u64, HeldValue>);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct HeldValue {
    payload: u64,
    /// Whether a client of the broker published it, and a route forwards it from there.
    is_foreign: bool,
    #[serde(skip)]
    evidence: Evidence,
}

/// The reason to believe that the broker has a value.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// The broker had it when the previous process stopped.
    #[default]
    Stored,
    /// This process has sent or received it.
    Seen,
    /// The connection was lost since. A broker that crashes can return with an older snapshot,
    /// which includes our session.
    Outdated,
}

impl HeldValues {
    /// Records a retained message to or from the broker. Returns the key of its topic.
    pub(crate) fn record(&mut self, publish: &Publish, is_foreign: bool) -> u64 {
        let (key, payload) = hashes(publish);
        let known = self.0.get(&key);
        // MQTT 3.1.1 does not show that a message from the broker is our own.
        let is_echo = known.is_some_and(|known| known.payload == payload && !known.is_foreign);
        if known.is_some() || self.0.len() < MAX_TOPICS {
            let value = HeldValue {
                payload,
                is_foreign: is_foreign && !is_echo,
                evidence: Evidence::Seen,
            };
            self.0.insert(key, value);
        }
        key
    }

    /// Forgets a topic whose message did not reach the broker.
    pub(crate) fn forget(&mut self, key: u64) {
        self.0.remove(&key);
    }

    /// Stops relying on any value until it is sent or received again.
    pub(crate) fn connection_lost(&mut self) {
        for value in self.0.values_mut() {
            value.evidence = Evidence::Outdated;
        }
    }

    /// Returns whether a value from the broker replaced another while the gateway was stopped.
    pub(crate) fn has_changed_since_shutdown(&self, received: &Publish) -> bool {
        let (key, payload) = hashes(received);
        let known = self.0.get(&key);
        known.is_some_and(|known| known.evidence == Evidence::Stored && known.payload != payload)
    }

    /// Returns whether the broker has this value, or one that takes precedence over it.
    pub(crate) fn is_up_to_date(&self, resent: &Publish) -> bool {
        let (key, payload) = hashes(resent);
        let known = self.0.get(&key);
        let known = known.filter(|known| known.evidence != Evidence::Outdated);
        known.is_some_and(|known| known.payload == payload || known.is_foreign)
    }
}

/// Hashes the topic and the payload. If another build hashes differently, the stored values are
/// published once more.
fn hashes(publish: &Publish) -> (u64, u64) {
    let hash = |bytes: &[u8]| {
        let mut hasher = DefaultHasher::new();
        hasher.write(bytes);
        hasher.finish()
    };
    (hash(publish.topic.as_bytes()), hash(&publish.payload))
}

/// The row that keeps the [`HeldValues`] of a session across a restart, so that a restart does not
/// publish them again. It is written at shutdown and deleted at startup, because the values of an
/// earlier run would be wrong after a crash.
#[derive(Debug)]
pub(crate) struct HeldValuesRow {
    store: Arc<dyn Store>,
    key: Bytes,
}

impl HeldValuesRow {
    /// Takes the row of a session out of the store. If that fails, it counts as empty. An
    /// undecodable row stays, and no handle is returned for replacing it.
    pub(crate) async fn load(
        store: Arc<dyn Store>,
        broker: &str,
        client_id: &str,
    ) -> (Option<Self>, HeldValues) {
        let hash = key_hash(&[broker.as_bytes(), client_id.as_bytes()]);
        let key = Table::Forwarded.join(&[&hash]);
        let mut values = HeldValues::default();
        if let Ok(Some(row)) = store.get(key.clone()).await {
            let decoded = store.decode("forwarded retained values", &key, VERSION, &row);
            if matches!(decoded, Err(StoreError::Undecodable { .. })) {
                return (None, values);
            }
            // A full store can delay the commit. The broker connection must not wait for it.
            if store.delete(key.clone()).await.is_ok() {
                values = decoded.unwrap_or_default();
            }
        }
        (Some(Self { store, key }), values)
    }

    pub(crate) async fn save(self, mut values: HeldValues) {
        values
            .0
            .retain(|_, value| value.evidence != Evidence::Outdated);
        if values.0.is_empty() {
            return;
        }
        let row = record::encode(&self.key, VERSION, &values);
        let saved = async { self.store.put(self.key, row).await?.await };
        let saved: Result<(), StoreError> = saved.await;
        if let Err(error) = saved {
            warn!(%error, "failed to store which retained messages the broker has");
        }
    }
}
