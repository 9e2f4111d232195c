//! Runs the fault tests of the `Store` contract on a simulated file system.

use std::sync::Arc;

use rand::RngExt as _;
use rand::rngs::StdRng;
use weida_engine::store::Batch;
use weida_engine::{Store as _, StoreError};
use weida_store::sim::{Random, SimulatedFs};
use weida_testkit::store_contract::faults::{self, BoundedMedium, Medium};

use super::{put, writer_config};
use crate::storage::log::disk::DiskStore;

#[derive(Default)]
struct SimulatedMedium(SimulatedFs);

impl Medium for SimulatedMedium {
    type Store = DiskStore;

    fn open(&mut self) -> Result<DiskStore, StoreError> {
        let store = DiskStore::open(Arc::new(self.0.clone()), writer_config());
        store.map_err(|error| StoreError::Io(std::io::Error::other(error)))
    }

    fn fail_after(&mut self, operations: u32) {
        self.0.fail_after(operations);
    }

    fn cut(&mut self, store: DiskStore, rng: &mut StdRng) {
        self.0.fail_after(0);
        drop(store);
        self.0 = self.0.after_power_cut(&mut Random(rng.random()));
    }

    fn flip(&mut self, rng: &mut StdRng) {
        let mut files = self.0.files();
        let largest = files.values_mut().max_by_key(|file| file.len()).unwrap();
        let at = rng.random_range(0..largest.len());
        largest[at] ^= 1 << rng.random_range(0..8);
        self.0 = SimulatedFs::with_files(files, rng.random());
    }
}

impl BoundedMedium for SimulatedMedium {
    fn set_free_space(&mut self, bytes: Option<u64>) {
        self.0.set_free_space(bytes.map(|bytes| bytes as usize));
    }
}

/// Returns the number of power cuts, each of which has its own seed.
fn cuts() -> u64 {
    std::env::var("WEIDA_SEEDS").map_or(20, |count| count.parse().unwrap())
}

/// Every acknowledged write survives each power loss, and no batch is applied partially.
#[tokio::test]
async fn acknowledged_writes_survive_power_loss() {
    faults::power_cuts(&mut SimulatedMedium::default(), cuts()).await;
}

#[tokio::test]
async fn spool_and_dead_letters_survive_power_loss() {
    super::routes::power_cuts(&mut SimulatedMedium::default(), cuts()).await;
}

#[tokio::test]
async fn flipped_bit_costs_one_row() {
    for seed in 0..5 {
        let lost = faults::bit_flip(&mut SimulatedMedium::default(), seed).await;
        assert_eq!(lost.unwrap(), 1);
    }
}

/// Damages the record of each kind of state in turn, at random bits.
#[tokio::test]
async fn flipped_bit_in_state_costs_nothing() {
    let row = |table: &u8| (vec![*table; 17], vec![!*table; 40]);
    let rows = Vec::from_iter(b"!MYTOSCFWIVQG".iter().map(row));
    let mut medium = SimulatedMedium::default();
    let store = medium.open().unwrap();
    let batch = (rows.iter().cloned()).fold(Batch::new(), |batch, row| batch.put(row.0, row.1));
    store.batch(batch).await.unwrap().await.unwrap();
    let killed = medium.0.files();
    drop(store);
    let mut random = Random(1);
    for files in [killed, medium.0.files()] {
        for (key, value) in &rows {
            let mut files = files.clone();
            let mut found = files.values_mut().filter_map(|file| {
                let at = file.windows(value.len()).position(|part| part == value)?;
                Some((file, at + value.len()))
            });
            let (file, end) = found.next().unwrap();
            file[end - 1 - random.below(value.len() + 24)] ^= 1 << random.below(8);
            let store = SimulatedMedium(SimulatedFs::with_files(files, 1))
                .open()
                .unwrap();
            let read = store.get(key.clone().into()).await.unwrap();
            assert_eq!(read.as_deref(), Some(&value[..]), "{key:?}");
        }
    }
}

#[tokio::test]
async fn store_recovers_when_a_full_disk_has_space_again() {
    faults::full_disk(&mut SimulatedMedium::default()).await;
}

/// After a failed sync the page cache is unreliable, so the store closes. A restart reads the disk
/// again.
#[tokio::test]
async fn failed_sync_closes_the_store() {
    let mut medium = SimulatedMedium::default();
    let store = medium.open().unwrap();
    put(&store, "a", 1).await.unwrap();
    medium.0.fail_syncs(true);
    assert!(put(&store, "a", 2).await.is_err());
    medium.0.fail_syncs(false);
    let result = put(&store, "a", 3).await;
    assert!(matches!(result, Err(StoreError::Closed)), "{result:?}");
    drop(store);
    let store = medium.open().unwrap();
    assert_ne!(store.get("a".into()).await.unwrap().unwrap().len(), 3);
    put(&store, "a", 4).await.unwrap();
}

#[tokio::test]
async fn deferred_removals_share_a_later_sync() {
    let mut medium = SimulatedMedium::default();
    let store = medium.open().unwrap();
    put(&store, "a", 1).await.unwrap();
    let before = medium.0.syncs();
    for _ in 0..200 {
        let removal = Batch::new().with_deferred_sync().delete("a");
        store.batch(removal).await.unwrap().await.unwrap();
    }
    assert_eq!(store.get("a".into()).await.unwrap(), None);
    assert!(medium.0.syncs() - before < 100);
}
