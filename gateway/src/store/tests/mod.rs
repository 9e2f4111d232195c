//! Every engine passes the contract of `weida-bridge`; those that outlive the process also lose their power, bits and disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use weida_bridge::store::{Batch, contract};
use weida_bridge::{Store, StoreError};

use super::disk::DiskStore;
use super::engine::Engine as _;
use super::redb::{FileMedia, Redb};
use super::writer::Rules;
use super::{Engine, Settings, SyncMode, open};

mod fjall;
mod power;
mod redb;
mod routes;

fn settings(engine: Engine, folder: &std::path::Path) -> Settings {
    Settings {
        engine,
        path: folder.join("kept/store"),
        sync: SyncMode::Group,
        group_max_delay: Duration::from_millis(4),
        max_bytes: 1 << 30,
        min_free_disk: 0,
        replay_window: Duration::ZERO,
    }
}

fn rules() -> Rules {
    Rules::new(&settings(Engine::Redb, "".as_ref()))
}

/// Each engine as the configuration opens it, on real files.
#[tokio::test]
async fn gateway_12_every_engine_keeps_the_contract() {
    for engine in [Engine::Memory, Engine::Redb, Engine::Fjall] {
        let folders = tempfile::tempdir().unwrap();
        let mut number = 0;
        contract::check(|| {
            number += 1;
            let folder = folders.path().join(number.to_string());
            let mut settings = settings(engine, &folder);
            // The memory engine's bound is given by the same key.
            settings.max_bytes = 1 << 20;
            Opened(open(&settings).unwrap())
        })
        .await;
    }
}

/// The suite wants to own what it drops.
#[derive(Debug)]
struct Opened(Arc<dyn Store>);

impl Store for Opened {
    fn get(&self, key: Bytes) -> weida_bridge::BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.0.get(key)
    }
    fn compare_and_set(
        &self,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> weida_bridge::BoxFuture<'_, Result<weida_bridge::store::Swap, StoreError>> {
        self.0.compare_and_set(key, expected, new)
    }
    fn scan(
        &self,
        range: weida_bridge::store::KeyRange,
        limit: usize,
    ) -> weida_bridge::BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.0.scan(range, limit)
    }
    fn batch(
        &self,
        batch: Batch,
    ) -> weida_bridge::BoxFuture<'_, Result<weida_bridge::CommitToken, StoreError>> {
        self.0.batch(batch)
    }
    fn commit(&self) -> weida_bridge::BoxFuture<'_, Result<weida_bridge::CommitToken, StoreError>> {
        self.0.commit()
    }
    fn stats(
        &self,
    ) -> weida_bridge::BoxFuture<'_, Result<weida_bridge::store::StoreStats, StoreError>> {
        self.0.stats()
    }
}

async fn put(store: &dyn Store, key: &'static str, bytes: usize) -> Result<(), StoreError> {
    let written = store.put(key.into(), vec![7; bytes].into()).await?;
    written.await
}

/// Rows, their number and their size are there after a new start; nobody else may read them.
#[tokio::test]
async fn gateway_12_files_outlive_the_store_and_are_their_owners() {
    use std::os::unix::fs::PermissionsExt as _;
    for engine in [Engine::Redb, Engine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let settings = settings(engine, folder.path());
        let store = open(&settings).unwrap();
        put(&*store, "a", 10).await.unwrap();
        put(&*store, "b", 10).await.unwrap();
        put(&*store, "a", 3).await.unwrap();
        let stats = store.stats().await.unwrap();
        assert_eq!((stats.entries, stats.bytes), (2, 15), "{engine:?}");
        drop(store);
        let store = open(&settings).unwrap();
        assert_eq!(store.stats().await.unwrap(), stats);
        assert_eq!(store.get("a".into()).await.unwrap().unwrap().len(), 3);
        let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(settings.path.parent().unwrap()), 0o700, "{engine:?}");
        let own = if settings.path.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(mode(&settings.path), own, "{engine:?}");
    }
}

/// One past the bound is refused and nothing of it is there; what makes room, or takes none, goes on.
#[tokio::test]
async fn gateway_12_a_full_store_refuses_what_makes_it_larger() {
    for engine in [Engine::Redb, Engine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let mut settings = settings(engine, folder.path());
        settings.max_bytes = 1000;
        let store = open(&settings).unwrap();
        put(&*store, "a", 499).await.unwrap();
        put(&*store, "b", 499).await.unwrap();
        let refused = put(&*store, "c", 0).await.unwrap_err();
        assert!(
            matches!(
                refused,
                StoreError::Full {
                    needed: 1001,
                    bound: 1000,
                    unit: "bytes"
                }
            ),
            "{engine:?}: {refused:?}"
        );
        put(&*store, "a", 499).await.unwrap();
        let swap = Batch::new().put("c", vec![7; 499]).delete("a");
        store.batch(swap).await.unwrap().await.unwrap();
        assert_eq!(store.get("a".into()).await.unwrap(), None);
        assert_eq!(store.stats().await.unwrap().bytes, 1000);
        // What holds others up takes the place of what is there, though it is a little larger and the reserve is used up.
        let instead = |more: usize| {
            let batch = Batch::new().with_reserve();
            batch.put("d", vec![7; 499 + more]).delete("b")
        };
        assert_eq!(store.batch(instead(2000)).await.unwrap_err().kind(), "full");
        store.batch(instead(200)).await.unwrap().await.unwrap();
        assert_eq!(store.stats().await.unwrap().bytes, 1200);
    }
}

/// The last free bytes of a disk are left to others.
#[tokio::test]
async fn gateway_12_a_disk_that_is_nearly_full_takes_removals_only() {
    for engine in [Engine::Redb, Engine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let mut settings = settings(engine, folder.path());
        let store = open(&settings).unwrap();
        put(&*store, "a", 100).await.unwrap();
        drop(store);
        settings.min_free_disk = u64::MAX;
        let store = open(&settings).unwrap();
        let refused = put(&*store, "b", 1).await.unwrap_err();
        assert!(
            matches!(refused, StoreError::DiskFull { .. }),
            "{refused:?}"
        );
        assert_eq!(refused.kind(), "full");
        put(&*store, "a", 99).await.unwrap();
        store.delete("a".into()).await.unwrap().await.unwrap();
    }
}

/// Half of what is left free is there for what may use it.
#[tokio::test]
async fn gateway_12_the_reserve_is_for_what_holds_others_up() {
    let folder = tempfile::tempdir().unwrap();
    let mut settings = settings(Engine::Redb, folder.path());
    settings.min_free_disk = super::engine::free_bytes(folder.path()).unwrap() / 2 * 3;
    let store = open(&settings).unwrap();
    assert_eq!(put(&*store, "a", 1).await.unwrap_err().kind(), "full");
    let rare = Batch::new().with_reserve().put("a", "b");
    store.batch(rare).await.unwrap().await.unwrap();
}

/// A clock that was set back or forward: files from the future and from long ago open like any other.
#[tokio::test]
async fn gateway_12_a_clock_step_changes_nothing() {
    fn date(path: &std::path::Path, time: std::time::SystemTime) {
        if path.is_dir() {
            for file in std::fs::read_dir(path).unwrap() {
                date(&file.unwrap().path(), time);
            }
        } else {
            let file = std::fs::File::options().append(true).open(path).unwrap();
            file.set_modified(time).unwrap();
        }
    }
    let year = Duration::from_secs(365 * 24 * 3600);
    let now = std::time::SystemTime::now();
    for engine in [Engine::Redb, Engine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let settings = settings(engine, folder.path());
        for (rows, time) in [(0, now + year), (1, now - year), (2, now)] {
            let store = open(&settings).unwrap();
            assert_eq!(store.stats().await.unwrap().entries, rows, "{engine:?}");
            store
                .put(vec![u8::try_from(rows).unwrap()].into(), Bytes::new())
                .await
                .unwrap()
                .await
                .unwrap();
            drop(store);
            date(&settings.path, time);
        }
    }
}

/// Many writers share syncs; one alone does not wait for company.
#[tokio::test]
async fn writes_that_wait_share_one_commit() {
    let folder = tempfile::tempdir().unwrap();
    let media = power::Power::default();
    let syncs = || media.syncs();
    let engine = Redb::open(media.clone(), SyncMode::Group).unwrap();
    let mut rules = rules();
    rules.group_max_delay = Duration::from_secs(3600);
    rules.group_operations = 64;
    let store = DiskStore::start(engine, rules).unwrap();
    let before = syncs();
    put(&store, "alone", 1).await.unwrap();
    let alone = syncs() - before;
    assert!(alone >= 1);
    // The disk is busy with the first until all have come: 64 and 64 wait for it together.
    let before = syncs();
    let busy = media.busy();
    let mut writes: Vec<_> = (0u8..129)
        .map(|number| store.put(vec![number].into(), Bytes::new()))
        .collect();
    for write in &mut writes {
        assert!(write.now_or_never().is_none());
    }
    drop(busy);
    for written in futures_util::future::join_all(writes).await {
        written.unwrap().await.unwrap();
    }
    let shared = syncs() - before;
    assert!(shared <= alone * 4, "{shared} syncs for 129 writes");
    drop(folder);
}

/// A store that panics inside is opened again, and whoever waited is told.
#[tokio::test]
async fn gateway_14_an_engine_that_panics_is_opened_again() {
    let folder = tempfile::tempdir().unwrap();
    let media = FileMedia::new(folder.path().join("store"));
    let engine = Redb::open(media, SyncMode::Group).unwrap();
    engine.distrust();
    assert!(matches!(engine.get(b"a"), Err(StoreError::Io(_))));
    let store = DiskStore::start(engine, rules()).unwrap();
    while put(&store, "a", 1).await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(store.get("a".into()).await.unwrap().is_some());
}
