//! The operators' bans, which are one row of the store.
//!
//! Each ban has a version, and a removed ban stays for a while as one that has ended. Lists can
//! therefore be merged in any order. In a cluster, the gateways exchange their records, and the
//! active one stores them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;
use utoipa::ToSchema;
use weida_engine::access::auth::{Ban, ClientSelector, Security};
use weida_engine::store::{Batch, RowEncoding, SingleRow, Table};
use weida_engine::{Store, StoreError};

/// The most bans. Each login is compared with all of them.
const MAX_BANS: usize = 10_000;

/// The most removed bans that are remembered, and the most expired ones. They are counted apart,
/// because an old copy of a removed ban would be active again.
const MAX_ENDED: usize = 1000;

/// The [`BanInfo::until`] of a removed ban.
const REMOVED: Option<u64> = Some(0);

/// How long a change waits until the other gateways of a cluster have it.
const SHARE_TIMEOUT: Duration = Duration::from_secs(2);

/// The key of the row, whose value is a JSON list of [`BanRecord`].
pub(crate) const BANS_KEY: Bytes = Table::Gateway.fixed(b"!bans");

/// A ban.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct BanInfo {
    /// The banned clients, such as `user:ann`, `address:192.0.2.0/24` or `client-id:press-7`.
    pub clients: String,
    /// The end of the ban in seconds since the Unix epoch, or `null` if it lasts until removed.
    pub until: Option<u64>,
    /// The operator's note.
    pub reason: Option<String>,
    /// The name of the `[[peer]]` that has the banned key now. It is not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
}

/// A ban, or the end of one. A later record of the same clients compares as greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BanRecord {
    /// The time of the change in milliseconds since the Unix epoch. It is raised above all known
    /// versions, so that a change also wins against one from a gateway whose clock is ahead.
    pub(crate) version: u64,
    #[serde(flatten)]
    info: BanInfo,
}

impl BanRecord {
    fn is_active(&self) -> bool {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        self.info.until.is_none_or(|until| now < until)
    }

    fn to_ban(&self) -> Option<Ban> {
        let until = self.info.until.map(Duration::from_secs);
        Some(Ban {
            clients: self.info.clients.parse().ok()?,
            until: until.and_then(|until| UNIX_EPOCH.checked_add(until)),
        })
    }
}

/// Keeps the latest record of each set of clients, with the newest first, and forgets the oldest
/// of those that have ended.
fn keep_latest(records: &mut Vec<BanRecord>) {
    records.sort_by(|left, right| right.cmp(left));
    let mut seen = HashSet::new();
    let mut removed = 0;
    let mut expired = 0;
    records.retain(|record| seen.insert(record.info.clients.clone()));
    records.retain(|record| {
        let count = match record.info.until {
            REMOVED => &mut removed,
            _ if record.is_active() => return true,
            _ => &mut expired,
        };
        *count += 1;
        *count <= MAX_ENDED
    });
}

fn parse_row(row: &[u8]) -> Vec<BanRecord> {
    serde_json::from_slice(row).unwrap_or_default()
}

/// Returns a row with the bans of a store and of the backup that replaces it, and the clients that
/// only the backup bans. A damaged row counts as empty.
pub(crate) fn merge_ban_rows(current: &[u8], backup: &[u8]) -> (Vec<u8>, Vec<String>) {
    let parse = |row| {
        let active = parse_row(row).into_iter().filter(BanRecord::is_active);
        BTreeMap::from_iter(active.map(|record| (record.info.clients.clone(), record)))
    };
    let current = parse(current);
    let mut restored = parse(backup);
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
    /// The list is full.
    #[error("there are already {MAX_BANS} bans; remove some, or ban a whole network or prefix")]
    Full,
}

/// The bans of a gateway.
#[derive(Debug, SmartDefault)]
pub struct BanList {
    security: Arc<Security>,
    /// One record for each set of clients, with the newest first.
    pub(crate) records: watch::Sender<Vec<BanRecord>>,
    /// The newest version that all other gateways have. `None` without a cluster.
    pub(crate) shared: watch::Sender<Option<u64>>,
    /// The store in which the records are saved. A standby has none.
    store: Mutex<Option<Arc<dyn Store>>>,
    #[default(bans_row())]
    row: SingleRow,
}

fn bans_row() -> SingleRow {
    // An operator must be able to ban the client that has filled the store.
    let batch = Batch::new().with_reserve();
    SingleRow::new("bans", BANS_KEY, RowEncoding::Json).with_batch(batch)
}

impl BanList {
    /// Returns the security state that enforces the bans.
    #[must_use]
    pub const fn security(&self) -> &Arc<Security> {
        &self.security
    }

    /// Activates the bans in `store`, and saves all bans there from now on.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn open(&self, store: Arc<dyn Store>) -> Result<(), StoreError> {
        let saved: Vec<BanRecord> = match self.row.load(&*store).await {
            Err(error @ (StoreError::Corrupt { .. } | StoreError::Undecodable { .. })) => {
                warn!(code = "SEC003", %error, "the saved bans are damaged, and no longer apply");
                Vec::new()
            }
            loaded => loaded?.unwrap_or_default(),
        };
        *self.store.lock() = Some(store);
        self.merge(saved.clone());
        // A standby may have received changes that the last active gateway did not save.
        let is_outdated = *self.records.borrow() != saved;
        if is_outdated {
            // After a failure, the next change saves them.
            drop(self.save().await);
        }
        Ok(())
    }

    /// Activates those of `incoming` that are newer than the known ones, and returns whether the
    /// list has changed.
    pub(crate) fn merge(&self, mut incoming: Vec<BanRecord>) -> bool {
        self.records.send_if_modified(|records| {
            incoming.extend_from_slice(records);
            keep_latest(&mut incoming);
            let is_changed = *records != incoming;
            if is_changed {
                *records = incoming;
                let active = records.iter().filter(|record| record.is_active());
                self.security.set_bans(active.filter_map(BanRecord::to_ban));
            }
            is_changed
        })
    }

    /// Writes the records to the store, if there is one.
    pub(crate) async fn save(&self) -> Result<(), StoreError> {
        let Some(store) = self.store.lock().clone() else {
            return Ok(());
        };
        self.row.save(&*store, || self.records.borrow()).await
    }

    /// Returns the bans that have not ended, ordered by their clients.
    #[must_use]
    pub fn list(&self) -> Vec<BanInfo> {
        let records = self.records.borrow();
        let active = records.iter().filter(|record| record.is_active());
        let mut bans = Vec::from_iter(active.map(|record| record.info.clone()));
        bans.sort_unstable();
        bans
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
        let clients = clients.to_string();
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let others = self.list().into_iter().filter(|ban| ban.clients != clients);
        if others.count() >= MAX_BANS {
            return Err(BanError::Full);
        }
        // Rounds up, so that the ban lasts at least as long as requested.
        let until = duration.map(|time| now.saturating_add(time).as_secs().saturating_add(1));
        let info = BanInfo {
            clients,
            until,
            reason,
            site: None,
        };
        self.change(info.clone()).await.map(|()| info)
    }

    /// Removes and returns the ban of exactly these clients.
    ///
    /// # Errors
    /// Fails if the list cannot be saved.
    pub async fn remove(&self, clients: &ClientSelector) -> Result<Option<BanInfo>, BanError> {
        let clients = clients.to_string();
        let Some(ban) = self.list().into_iter().find(|ban| ban.clients == clients) else {
            return Ok(None);
        };
        let ended = BanInfo {
            clients,
            until: REMOVED,
            reason: None,
            site: None,
        };
        self.change(ended).await.map(|()| Some(ban))
    }

    async fn change(&self, info: BanInfo) -> Result<(), BanError> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let next =
            (self.records.borrow().first()).map_or(0, |newest| newest.version.saturating_add(1));
        let version = next.max(u64::try_from(now).unwrap_or(0));
        self.merge(vec![BanRecord { version, info }]);
        self.save().await?;
        // A gateway that does not respond gets the change later.
        let mut shared = self.shared.subscribe();
        let is_shared = shared.wait_for(|shared| shared.is_none_or(|shared| shared >= version));
        drop(timeout(SHARE_TIMEOUT, is_shared).await);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryStore;
    use weida_engine::access::auth::{ClientInfo, Identity};

    use super::*;

    #[tokio::test]
    async fn older_list_neither_removes_a_ban_nor_brings_one_back() {
        let [older, newer] = [(); 2].map(|()| Arc::new(MemoryStore::new(u64::MAX, u64::MAX)));
        let bans = BanList::default();
        bans.open(older.clone()).await.unwrap();
        let [ann, bob] =
            ["user:ann", "user:bob"].map(|text| text.parse::<ClientSelector>().unwrap());
        bans.add(ann.clone(), None, None).await.unwrap();
        bans.open(newer.clone()).await.unwrap();
        bans.remove(&ann).await.unwrap();
        let expected = [bans.add(bob, None, None).await.unwrap()];
        bans.open(older.clone()).await.unwrap();
        assert_eq!(bans.list(), expected);
        let rows = tokio::try_join!(older.get(BANS_KEY), newer.get(BANS_KEY)).unwrap();
        assert_eq!(rows.0, rows.1);
    }

    #[tokio::test]
    async fn expired_bans_do_not_bring_back_a_removed_one() {
        let bans = BanList::default();
        let ann = "user:ann".parse::<ClientSelector>().unwrap();
        bans.add(ann.clone(), None, None).await.unwrap();
        let stale = bans.records.borrow().clone();
        bans.remove(&ann).await.unwrap();
        let expired = (0..2 * MAX_ENDED).map(|number| BanRecord {
            version: u64::MAX,
            info: BanInfo {
                clients: format!("user:{number}"),
                until: Some(1),
                reason: None,
                site: None,
            },
        });
        bans.merge(expired.collect());
        bans.merge(stale);
        assert_eq!(bans.list(), []);
        assert_eq!(bans.records.borrow().len(), MAX_ENDED + 1);
    }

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
        for row in [r#"[{"version": 1, "clients": "user:ann", "until": 1}]"#, ""] {
            store
                .put(BANS_KEY, row.into())
                .await
                .unwrap()
                .await
                .unwrap();
            assert_eq!(open().await.list(), []);
        }
    }
}
