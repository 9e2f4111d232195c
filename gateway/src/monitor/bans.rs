//! The operators' bans, which are one row of the store.
//!
//! With several shards, the row is in shard 0, and the other gateways have a copy of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tracing::warn;
use utoipa::ToSchema;
use weida_bridge::access::auth::{Ban, ClientSelector, Security};
use weida_bridge::store::Batch;
use weida_bridge::{Store, StoreError};

/// The most bans. Each login is compared with all of them.
const MAX_BANS: usize = 10_000;

/// The key of the row, whose value is a JSON list of [`BanInfo`].
pub(crate) const BANS_KEY: Bytes = Bytes::from_static(b"!bans");

/// A ban.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BanInfo {
    /// The banned clients, such as `user:ann`, `address:192.0.2.0/24` or `client-id:press-7`.
    pub clients: String,
    /// The end of the ban in seconds since the Unix epoch, or `null` if it lasts until removed.
    pub until: Option<u64>,
    /// The operator's note.
    pub reason: Option<String>,
}

/// Returns a row with the bans of a store and of the backup that replaces it, and the clients that
/// only the backup bans. A damaged row counts as empty.
pub(crate) fn merge_ban_rows(current: &[u8], backup: &[u8]) -> (Vec<u8>, Vec<String>) {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let parse = |row| {
        let bans = serde_json::from_slice::<Vec<BanInfo>>(row).unwrap_or_default();
        let active = (bans.into_iter()).filter(|ban| ban.until.is_none_or(|until| now < until));
        BTreeMap::from_iter(active.map(|ban| (ban.clients.clone(), ban)))
    };
    let (current, mut restored) = (parse(current), parse(backup));
    restored.retain(|clients, _| !current.contains_key(clients));
    let all = Vec::from_iter(current.values().chain(restored.values()));
    let row = serde_json::to_vec(&all).expect("the list has no maps");
    (row, restored.into_keys().collect())
}

/// The reason why the bans cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum BanError {
    /// The change is active, but not saved.
    #[error("the change is active, but only until a restart: {0}")]
    NotSaved(#[from] StoreError),
    /// Another gateway has the store now.
    #[error("shard 0, which stores the bans, has moved to another gateway; try again")]
    Moved,
    /// The list is full.
    #[error("there are already {MAX_BANS} bans; remove some, or ban a whole network or prefix")]
    Full,
}

/// The bans of a gateway.
#[derive(Debug, Default)]
pub struct BanList {
    security: Arc<Security>,
    state: Mutex<State>,
    location: parking_lot::Mutex<Location>,
    /// The row, once it is known.
    row: watch::Sender<Option<Bytes>>,
}

/// The place where the bans are saved.
#[derive(Clone, Debug, Default)]
enum Location {
    #[default]
    Nowhere,
    Store(Arc<dyn Store>),
    /// The store has moved to another gateway.
    #[cfg(feature = "cluster")]
    Moved,
}

#[derive(Debug, Default)]
struct State {
    by_clients: BTreeMap<String, (Ban, BanInfo)>,
}

impl BanList {
    /// Returns the security state that enforces the bans.
    #[must_use]
    pub const fn security(&self) -> &Arc<Security> {
        &self.security
    }

    /// Activates the bans in `store`, and saves future changes there.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn open(&self, store: Arc<dyn Store>) -> Result<(), StoreError> {
        let mut state = self.state.lock().await;
        let row = store.get(BANS_KEY).await?;
        *self.location.lock() = Location::Store(store);
        self.load(&mut state, row.unwrap_or_else(|| "[]".into()));
        Ok(())
    }
}

/// The copies on the gateways that do not own shard 0.
#[cfg(feature = "cluster")]
impl BanList {
    /// Releases the store. The bans stay active.
    pub(crate) fn close(&self) {
        *self.location.lock() = Location::Moved;
    }

    /// Activates the row of the gateway that has the store, unless that is this gateway. A row that
    /// may be outdated (not `is_current`) applies only if there is no other yet.
    pub(crate) async fn set_copy(&self, row: Bytes, is_current: bool) {
        let mut state = self.state.lock().await;
        let has_store = matches!(*self.location.lock(), Location::Store(_));
        let is_newer = (self.row.borrow().as_ref()).is_none_or(|known| is_current && *known != row);
        if !has_store && is_newer {
            self.load(&mut state, row);
        }
    }

    /// Returns a receiver of the row, for [`set_copy`](Self::set_copy) on other gateways.
    pub(crate) fn watch_row(&self) -> watch::Receiver<Option<Bytes>> {
        self.row.subscribe()
    }

    /// Waits until the bans have been read from the store, or copied.
    pub(crate) async fn loaded(&self) {
        // This cannot fail, because `self` has the sender.
        drop(self.watch_row().wait_for(Option::is_some).await);
    }
}

impl BanList {
    fn load(&self, state: &mut State, row: Bytes) {
        state.by_clients.clear();
        let saved = serde_json::from_slice::<Vec<BanInfo>>(&row);
        let saved = saved.inspect_err(|error| {
            warn!(code = "SEC003", %error, "the saved bans are damaged, and no longer apply");
        });
        for info in saved.unwrap_or_default() {
            if let Ok(clients) = info.clients.parse() {
                state.insert(clients, info.until, info.reason);
            }
        }
        self.security.set_bans(state.bans());
        self.row.send_replace(Some(row));
    }

    /// Returns the bans that have not ended, ordered by their clients.
    pub async fn list(&self) -> Vec<BanInfo> {
        self.state.lock().await.list()
    }

    /// Bans and disconnects some clients. This replaces an earlier ban of the same clients.
    ///
    /// # Errors
    /// Fails if the list is full or cannot be saved.
    pub async fn add(
        &self,
        clients: ClientSelector,
        duration: Option<Duration>,
        reason: Option<String>,
    ) -> Result<BanInfo, BanError> {
        let mut state = self.state.lock().await;
        self.store()?;
        if state.list().len() >= MAX_BANS && !state.by_clients.contains_key(&clients.to_string()) {
            return Err(BanError::Full);
        }
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        // Rounds up, so that the ban lasts at least as long as requested.
        let until = duration.map(|time| now.saturating_add(time).as_secs().saturating_add(1));
        let info = state.insert(clients, until, reason);
        self.apply(&mut state).await.map(|()| info)
    }

    /// Removes and returns the ban of exactly these clients.
    ///
    /// # Errors
    /// Fails if the list cannot be saved.
    pub async fn remove(&self, clients: &ClientSelector) -> Result<Option<BanInfo>, BanError> {
        let mut state = self.state.lock().await;
        self.store()?;
        match state.by_clients.remove(&clients.to_string()) {
            Some((_, info)) => self.apply(&mut state).await.map(|()| Some(info)),
            None => Ok(None),
        }
    }

    /// Returns the store of the list, if any. Fails if another gateway has it.
    fn store(&self) -> Result<Option<Arc<dyn Store>>, BanError> {
        match self.location.lock().clone() {
            Location::Nowhere => Ok(None),
            Location::Store(store) => Ok(Some(store)),
            #[cfg(feature = "cluster")]
            Location::Moved => Err(BanError::Moved),
        }
    }

    async fn apply(&self, state: &mut State) -> Result<(), BanError> {
        self.security.set_bans(state.bans());
        let row = serde_json::to_vec(&state.list()).expect("the list has no maps");
        let row = Bytes::from(row);
        self.row.send_replace(Some(row.clone()));
        if let Some(store) = self.store()? {
            // An operator must be able to ban the client that has filled the store.
            let batch = Batch::new().put(BANS_KEY, row).with_reserve();
            store.batch(batch).await?.await?;
        }
        Ok(())
    }
}

impl State {
    fn insert(
        &mut self,
        clients: ClientSelector,
        until: Option<u64>,
        reason: Option<String>,
    ) -> BanInfo {
        let info = BanInfo {
            clients: clients.to_string(),
            until,
            reason,
        };
        let until = until.and_then(|until| UNIX_EPOCH.checked_add(Duration::from_secs(until)));
        let entry = (Ban { clients, until }, info.clone());
        self.by_clients.insert(info.clients.clone(), entry);
        info
    }

    fn bans(&self) -> impl Iterator<Item = Ban> {
        self.by_clients.values().map(|(ban, _)| ban.clone())
    }

    /// Removes the bans that have ended, and returns the others.
    fn list(&mut self) -> Vec<BanInfo> {
        let now = SystemTime::now();
        self.by_clients
            .retain(|_, (ban, _)| ban.until.is_none_or(|until| now < until));
        let entries = self.by_clients.values();
        entries.map(|(_, info)| info.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::MemoryStore;
    use weida_bridge::access::auth::{ClientInfo, Identity};

    use super::*;

    #[tokio::test]
    async fn bans_survive_a_restart_until_they_end() {
        let store = Arc::new(MemoryStore::new(u64::MAX, u64::MAX));
        let open = async || {
            let bans = BanList::default();
            bans.open(store.clone()).await.unwrap();
            bans
        };
        let is_banned = |bans: &BanList, user| {
            let identity = Identity::user(user);
            (bans.security()).is_banned(Some(&identity), ClientInfo::default())
        };
        let bans = open().await;
        for (clients, duration) in [("user:ann", Some(Duration::MAX)), ("user:bob", None)] {
            bans.add(clients.parse().unwrap(), duration, None)
                .await
                .unwrap();
        }
        bans.remove(&"user:bob".parse().unwrap()).await.unwrap();
        for bans in [bans, open().await] {
            assert!(is_banned(&bans, "ann") && !is_banned(&bans, "bob"));
        }
        for row in [r#"[{"clients": "user:ann", "until": 1}]"#, ""] {
            store
                .put(BANS_KEY, row.into())
                .await
                .unwrap()
                .await
                .unwrap();
            assert_eq!(open().await.list().await, []);
        }
    }
}
