//! Runs the `Store` contract of `weida-bridge` on every engine, and tests the persistent engines
//! under power loss, corruption and a full disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use weida_bridge::metrics::MetricsScope;
use weida_bridge::store::Batch;
use weida_bridge::{Store, StoreError};
use weida_testkit::store_contract;

use super::disk::DiskStore;
use super::engine::Engine as _;
use super::redb::{FileMedia, Redb};
use super::writer::WriterConfig;
use super::{Settings, StoreEngine, SyncMode};
use crate::persistence::tests::FaultyStore;

mod fjall;
mod redb;
mod routes;
mod simulated_disk;

fn settings(engine: StoreEngine, folder: &std::path::Path) -> Settings {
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

fn open(settings: &Settings) -> Arc<dyn Store> {
    super::open(settings, &MetricsScope::default()).unwrap()
}

fn writer_config() -> WriterConfig {
    WriterConfig::new(
        &settings(StoreEngine::Redb, "".as_ref()),
        &MetricsScope::default(),
    )
}

/// Opens each engine from its settings, on real files.
#[tokio::test]
async fn every_engine_satisfies_the_store_contract() {
    for engine in [StoreEngine::Memory, StoreEngine::Redb, StoreEngine::Fjall] {
        let folders = tempfile::tempdir().unwrap();
        let mut number = 0;
        store_contract::check(|| {
            number += 1;
            let folder = folders.path().join(number.to_string());
            let mut settings = settings(engine, &folder);
            // `max_bytes` also limits the memory engine.
            settings.max_bytes = 1 << 20;
            FaultyStore::wrap(open(&settings))
        })
        .await;
    }
}

async fn put(store: &dyn Store, key: &'static str, bytes: usize) -> Result<(), StoreError> {
    let written = store.put(key.into(), vec![7; bytes].into()).await?;
    written.await
}

/// Rows and statistics survive a restart, and only the owner can access the files.
#[tokio::test]
async fn data_survives_a_restart_and_files_are_private() {
    use std::os::unix::fs::PermissionsExt as _;
    for engine in [StoreEngine::Redb, StoreEngine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let settings = settings(engine, folder.path());
        let store = open(&settings);
        put(&*store, "a", 10).await.unwrap();
        put(&*store, "b", 10).await.unwrap();
        put(&*store, "a", 3).await.unwrap();
        let stats = store.stats().await.unwrap();
        assert_eq!((stats.entries, stats.bytes), (2, 15), "{engine:?}");
        drop(store);
        let store = open(&settings);
        assert_eq!(store.stats().await.unwrap(), stats);
        assert_eq!(store.get("a".into()).await.unwrap().unwrap().len(), 3);
        let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(settings.path.parent().unwrap()), 0o700, "{engine:?}");
        let expected_mode = if settings.path.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(mode(&settings.path), expected_mode, "{engine:?}");
    }
}

/// A write that exceeds the limit is rejected entirely. Writes that do not grow the store still
/// succeed.
#[tokio::test]
async fn full_store_rejects_only_growth() {
    for engine in [StoreEngine::Redb, StoreEngine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let mut settings = settings(engine, folder.path());
        settings.max_bytes = 1000;
        let store = open(&settings);
        put(&*store, "a", 499).await.unwrap();
        put(&*store, "b", 499).await.unwrap();
        let error = put(&*store, "c", 0).await.unwrap_err();
        assert!(
            matches!(
                error,
                StoreError::Full {
                    needed: 1001,
                    bound: 1000,
                    unit: "bytes"
                }
            ),
            "{engine:?}: {error:?}"
        );
        put(&*store, "a", 499).await.unwrap();
        let swap = Batch::new().put("c", vec![7; 499]).delete("a");
        store.batch(swap).await.unwrap().await.unwrap();
        assert_eq!(store.get("a".into()).await.unwrap(), None);
        assert_eq!(store.stats().await.unwrap().bytes, 1000);
        // A batch with access to the reserve may replace a row with a slightly larger one, even at
        // the limit.
        let replacement = |extra: usize| {
            let batch = Batch::new().with_reserve();
            batch.put("d", vec![7; 499 + extra]).delete("b")
        };
        assert_eq!(
            store.batch(replacement(2000)).await.unwrap_err().kind(),
            "full"
        );
        store.batch(replacement(200)).await.unwrap().await.unwrap();
        assert_eq!(store.stats().await.unwrap().bytes, 1200);
    }
}

#[tokio::test]
async fn nearly_full_disk_rejects_only_growth() {
    for engine in [StoreEngine::Redb, StoreEngine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let mut settings = settings(engine, folder.path());
        let store = open(&settings);
        put(&*store, "a", 100).await.unwrap();
        drop(store);
        settings.min_free_disk = u64::MAX;
        let store = open(&settings);
        let error = put(&*store, "b", 1).await.unwrap_err();
        assert!(matches!(error, StoreError::DiskFull { .. }), "{error:?}");
        assert_eq!(error.kind(), "full");
        put(&*store, "a", 99).await.unwrap();
        store.delete("a".into()).await.unwrap().await.unwrap();
    }
}

/// A batch with access to the reserve may use half of `min_free_disk`.
#[tokio::test]
async fn reserve_batch_can_use_reserved_disk_space() {
    let folder = tempfile::tempdir().unwrap();
    let mut settings = settings(StoreEngine::Redb, folder.path());
    settings.min_free_disk = super::engine::free_bytes(folder.path()).unwrap() / 2 * 3;
    let store = open(&settings);
    assert_eq!(put(&*store, "a", 1).await.unwrap_err().kind(), "full");
    let reserved = Batch::new().with_reserve().put("a", "b");
    store.batch(reserved).await.unwrap().await.unwrap();
}

/// Files with modification times in the future or the distant past open normally.
#[tokio::test]
async fn file_modification_times_are_ignored() {
    fn set_modified(path: &std::path::Path, time: std::time::SystemTime) {
        if path.is_dir() {
            for file in std::fs::read_dir(path).unwrap() {
                set_modified(&file.unwrap().path(), time);
            }
        } else {
            let file = std::fs::File::options().append(true).open(path).unwrap();
            file.set_modified(time).unwrap();
        }
    }
    let year = Duration::from_secs(365 * 24 * 3600);
    let now = std::time::SystemTime::now();
    for engine in [StoreEngine::Redb, StoreEngine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let settings = settings(engine, folder.path());
        for (rows, time) in [(0, now + year), (1, now - year), (2, now)] {
            let store = open(&settings);
            assert_eq!(store.stats().await.unwrap().entries, rows, "{engine:?}");
            store
                .put(vec![u8::try_from(rows).unwrap()].into(), Bytes::new())
                .await
                .unwrap()
                .await
                .unwrap();
            drop(store);
            set_modified(&settings.path, time);
        }
    }
}

/// Concurrent writes share a sync, and a single write is not delayed.
#[tokio::test]
async fn concurrent_writes_share_one_commit() {
    let folder = tempfile::tempdir().unwrap();
    let media = simulated_disk::SimulatedDisk::default();
    let syncs = || media.syncs();
    let engine = Redb::open(media.clone(), SyncMode::Group).unwrap();
    let mut config = writer_config();
    config.group_max_delay = Duration::from_secs(3600);
    config.group_operations = 64;
    let store = DiskStore::start(engine, config).unwrap();
    let before = syncs();
    put(&store, "alone", 1).await.unwrap();
    let single = syncs() - before;
    assert!(single >= 1);
    // Block the disk until all writes are queued, so that they form groups of 64.
    let before = syncs();
    let blocked = media.block();
    let mut writes: Vec<_> = (0u8..129)
        .map(|number| store.put(vec![number].into(), Bytes::new()))
        .collect();
    for write in &mut writes {
        assert!(write.now_or_never().is_none());
    }
    drop(blocked);
    for written in futures_util::future::join_all(writes).await {
        written.unwrap().await.unwrap();
    }
    let shared = syncs() - before;
    assert!(shared <= single * 4, "{shared} syncs for 129 writes");
    drop(folder);
}

#[tokio::test]
async fn invalidated_engine_is_reopened() {
    let folder = tempfile::tempdir().unwrap();
    let media = FileMedia::new(folder.path().join("store"));
    let engine = Redb::open(media, SyncMode::Group).unwrap();
    engine.invalidate();
    assert!(matches!(engine.get(b"a"), Err(StoreError::Io(_))));
    let store = DiskStore::start(engine, writer_config()).unwrap();
    while put(&store, "a", 1).await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(store.get("a".into()).await.unwrap().is_some());
}
