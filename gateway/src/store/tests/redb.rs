//! Fault tests of redb on a simulated disk.

use std::time::Duration;

use rand::rngs::StdRng;
use weida_bridge::{Store as _, StoreError};
use weida_testkit::store_contract::faults::{self, BoundedMedium, FLIP_ROWS, Medium};

use super::simulated_disk::SimulatedDisk;
use super::{put, writer_config};
use crate::store::SyncMode;
use crate::store::disk::DiskStore;
use crate::store::redb::Redb;

struct RedbMedium {
    disk: SimulatedDisk,
    sync: SyncMode,
}

impl RedbMedium {
    fn new(disk: SimulatedDisk) -> Self {
        Self {
            disk,
            sync: SyncMode::Group,
        }
    }
}

impl Medium for RedbMedium {
    type Store = DiskStore<Redb<SimulatedDisk>>;

    fn open(&mut self) -> Result<Self::Store, StoreError> {
        DiskStore::start(Redb::open(self.disk.clone(), self.sync)?, writer_config())
    }

    fn fail_after(&mut self, operations: u32) {
        self.disk.fail_after(operations);
    }

    fn cut(&mut self, store: Self::Store, rng: &mut StdRng) {
        self.disk.power_off();
        drop(store);
        self.disk.power_on(rng);
    }

    fn flip(&mut self, rng: &mut StdRng) {
        self.disk.flip_random_bit(rng);
    }
}

impl BoundedMedium for RedbMedium {
    fn set_free_space(&mut self, bytes: Option<u64>) {
        self.disk.limit_growth(bytes);
    }
}

/// Every acknowledged write survives each power loss, and no batch is applied partially.
#[tokio::test]
async fn redb_keeps_acknowledged_writes_across_power_loss() {
    faults::power_cuts(&mut RedbMedium::new(SimulatedDisk::default()), 300).await;
}

/// Verifies that the suite detects a missing sync.
#[tokio::test]
#[should_panic(expected = "after a power cut")]
async fn redb_without_sync_fails_the_power_loss_test() {
    let mut medium = RedbMedium::new(SimulatedDisk::default());
    medium.sync = SyncMode::Off;
    faults::power_cuts(&mut medium, 300).await;
}

/// Verifies that the suite checks the disk's contents, and not just the sync calls.
#[tokio::test]
#[should_panic(expected = "after a power cut")]
async fn disk_that_ignores_syncs_fails_the_power_loss_test() {
    faults::power_cuts(&mut RedbMedium::new(SimulatedDisk::ignoring_syncs()), 300).await;
}

/// A flipped bit loses at most the rows of its page.
#[tokio::test]
async fn redb_survives_flipped_bits() {
    let (mut damaged, mut total_losses) = (0, 0);
    for seed in 0..60 {
        let lost = faults::bit_flip(&mut RedbMedium::new(SimulatedDisk::default()), seed).await;
        let lost = lost.expect("a damaged file is repaired");
        damaged += u32::from(lost > 0);
        total_losses += u32::from(lost == FLIP_ROWS);
    }
    assert!(damaged > 0, "no bit flip had an effect");
    // Damage to the header page makes the whole file unreadable.
    assert!(
        total_losses <= 3,
        "{total_losses} of 60 bit flips lost all rows"
    );
}

#[tokio::test]
async fn redb_recovers_when_a_full_disk_has_space_again() {
    faults::full_disk(&mut RedbMedium::new(SimulatedDisk::default())).await;
}

/// After a failed sync the page cache is unreliable, so the store closes. A restart reads the disk
/// again.
#[tokio::test]
async fn failed_sync_closes_the_store() {
    let disk = SimulatedDisk::default();
    let mut medium = RedbMedium::new(disk.clone());
    let store = medium.open().unwrap();
    store
        .put("a".into(), "1".into())
        .await
        .unwrap()
        .await
        .unwrap();
    disk.fail_syncs(true);
    assert!(store.put("a".into(), "2".into()).await.is_err());
    disk.fail_syncs(false);
    for _ in 0..2 {
        let result = store.put("a".into(), "3".into()).await;
        assert!(matches!(result, Err(StoreError::Closed)), "{result:?}");
    }
    drop(store);
    let store = medium.open().unwrap();
    assert_ne!(store.get("a".into()).await.unwrap().unwrap(), "3");
    store
        .put("a".into(), "4".into())
        .await
        .unwrap()
        .await
        .unwrap();
}

#[tokio::test]
async fn redb_keeps_spool_and_dead_letters_across_power_loss() {
    super::routes::power_cuts(&mut RedbMedium::new(SimulatedDisk::default()), 100).await;
}

/// Writes fail while the disk is read-only, and succeed afterwards without a restart or data loss.
#[tokio::test]
async fn store_recovers_from_a_temporarily_read_only_disk() {
    let (disk, config) = (SimulatedDisk::default(), writer_config());
    let metrics = std::sync::Arc::clone(&config.metrics);
    let store =
        DiskStore::start(Redb::open(disk.clone(), SyncMode::Group).unwrap(), config).unwrap();
    put(&store, "before", 8).await.unwrap();
    disk.remount(true);
    for _ in 0..2 {
        let result = put(&store, "meanwhile", 8).await;
        assert!(matches!(result, Err(StoreError::Io(_))), "{result:?}");
        // Wait long enough for an attempt to reopen the file.
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    assert_eq!(metrics.errors("io").unwrap().get(), 2);
    disk.remount(false);
    put(&store, "after", 8).await.unwrap();
    assert!(store.get("before".into()).await.unwrap().is_some());
}
