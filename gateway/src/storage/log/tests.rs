//! Runs the `Store` contract of `weida-engine` on every engine, and tests the limits and
//! group commit of the store on disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use weida_engine::metrics::MetricsScope;
use weida_engine::store::{Batch, KeyRange};
use weida_engine::{Store, StoreError};
use weida_store::sim::SimulatedFs;
use weida_testkit::store_contract;

use super::disk::DiskStore;
use super::writer::WriterConfig;
use super::{Settings, StoreEngine, SyncMode};
use crate::storage::tests::FaultyStore;

mod faults;
mod missing_files;
mod routes;
mod shares;

fn settings(engine: StoreEngine, folder: &std::path::Path) -> Settings {
    Settings {
        engine,
        path: folder.join("kept/store"),
        sync: SyncMode::Group,
        group_max_delay: Duration::from_millis(4),
        max_bytes: 1 << 30,
        min_free_disk: 0,
        is_copy: false,
    }
}

fn open(settings: &Settings) -> Arc<dyn Store> {
    super::open(settings, &MetricsScope::default()).unwrap()
}

fn writer_config() -> WriterConfig {
    WriterConfig::new(
        &settings(StoreEngine::Log, "".as_ref()),
        &MetricsScope::default(),
    )
}

/// Opens each engine from its settings, on real files.
#[tokio::test]
async fn every_engine_satisfies_the_store_contract() {
    for engine in [StoreEngine::Memory, StoreEngine::Log] {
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

#[tokio::test]
async fn concurrent_writes_of_one_task_keep_their_order() {
    // This exceeds the number of operations after which tokio makes a task yield.
    const WRITES: usize = 200;
    let folder = tempfile::tempdir().unwrap();
    let store = open(&settings(StoreEngine::Log, folder.path()));
    let writes = (1..=WRITES).map(|bytes| put(&*store, "a", bytes));
    try_join_all(writes).await.unwrap();
    assert_eq!(store.get("a".into()).await.unwrap().unwrap().len(), WRITES);
}

/// Rows and statistics survive a restart, and only the owner can access the files.
#[tokio::test]
async fn data_survives_a_restart_and_files_are_private() {
    use std::os::unix::fs::PermissionsExt as _;
    let folder = tempfile::tempdir().unwrap();
    let settings = settings(StoreEngine::Log, folder.path());
    let store = open(&settings);
    put(&*store, "a", 10).await.unwrap();
    put(&*store, "b", 10).await.unwrap();
    put(&*store, "a", 3).await.unwrap();
    let stats = store.stats().await.unwrap();
    assert_eq!((stats.entries, stats.bytes), (2, 15));
    drop(store);
    let store = open(&settings);
    assert_eq!(store.stats().await.unwrap(), stats);
    assert_eq!(store.get("a".into()).await.unwrap().unwrap().len(), 3);
    let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(settings.path.parent().unwrap()), 0o700);
    assert_eq!(mode(&settings.path), 0o700);
    for file in std::fs::read_dir(&settings.path).unwrap() {
        assert_eq!(mode(&file.unwrap().path()), 0o600);
    }
}

#[tokio::test]
async fn damaged_row_is_empty_unless_the_store_is_a_copy_that_can_be_rebuilt() {
    for is_copy in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let settings = Settings {
            is_copy,
            ..settings(StoreEngine::Log, folder.path())
        };
        let store = open(&settings);
        store
            .put("a".into(), "payload".into())
            .await
            .unwrap()
            .await
            .unwrap();
        for entry in std::fs::read_dir(&settings.path).unwrap() {
            let path = entry.unwrap().path();
            let mut file = std::fs::read(&path).unwrap();
            if let Some(at) = file.windows(7).position(|part| part == b"payload") {
                file[at] ^= 1;
                std::fs::write(path, file).unwrap();
            }
        }
        let row = store.get("a".into()).await;
        assert_eq!(row.ok(), (!is_copy).then_some(Some(Bytes::new())));
        assert_eq!(store.stats().await.is_err(), is_copy);
    }
}

/// Gateways with different data folders can have the same `store.path`.
#[tokio::test]
async fn store_has_only_one_writer() {
    let folder = tempfile::tempdir().unwrap();
    let settings = settings(StoreEngine::Log, folder.path());
    let store = open(&settings);
    put(&*store, "a", 1).await.unwrap();
    super::open(&settings, &MetricsScope::default()).unwrap_err();
    super::tools::repair(&settings.path, &mut |_, _| ()).unwrap_err();
    super::tools::start_empty(&settings.path).unwrap_err();
    let snapshot = super::tools::Snapshot::open(&settings.path).unwrap();
    assert_eq!(snapshot.reader.usage().rows, 1);
}

/// A write that exceeds the limit is rejected entirely. Writes that do not grow the store still
/// succeed.
#[tokio::test]
async fn full_store_rejects_only_growth() {
    let folder = tempfile::tempdir().unwrap();
    let mut settings = settings(StoreEngine::Log, folder.path());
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
        "{error:?}"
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
    // Such a store is above every limit, and a standby must still be able to copy it.
    let copy = Batch::new().without_size_limit().put("e", vec![7; 5000]);
    store.batch(copy).await.unwrap().await.unwrap();
}

#[tokio::test]
async fn size_limit_changes_while_the_store_is_open() {
    for engine in [StoreEngine::Log, StoreEngine::Memory] {
        let folder = tempfile::tempdir().unwrap();
        let store = open(&settings(engine, folder.path()));
        put(&*store, "a", 9999).await.unwrap();
        store.set_max_bytes(1000);
        let space = store.space().unwrap();
        assert_eq!((space.bytes, space.max_bytes), (10_000, 1000));
        assert_eq!(put(&*store, "b", 1).await.unwrap_err().kind(), "full");
        if engine == StoreEngine::Log {
            // The reserve is a sixteenth of the size, and does not grow as it is used.
            let reserved = |key| store.batch(Batch::new().with_reserve().put(key, vec![7; 400]));
            reserved("c").await.unwrap().await.unwrap();
            assert_eq!(reserved("d").await.unwrap_err().kind(), "full");
        }
        store.set_max_bytes(20_000);
        put(&*store, "b", 5000).await.unwrap();
    }
}

#[tokio::test]
async fn restart_does_not_renew_the_reserve() {
    let folder = tempfile::tempdir().unwrap();
    let mut settings = settings(StoreEngine::Log, folder.path());
    settings.max_bytes = 10_000;
    let reserved = |key| Batch::new().with_reserve().put(key, vec![7; 400]);
    let store = open(&settings);
    put(&*store, "a", 9999).await.unwrap();
    store.batch(reserved("b")).await.unwrap().await.unwrap();
    drop(store);
    let error = open(&settings).batch(reserved("c")).await.unwrap_err();
    assert_eq!(error.kind(), "full");
}

#[tokio::test]
async fn nearly_full_disk_rejects_only_growth() {
    let folder = tempfile::tempdir().unwrap();
    let mut settings = settings(StoreEngine::Log, folder.path());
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

/// A batch with access to the reserve may use half of `min_free_disk`.
#[tokio::test]
async fn reserve_batch_can_use_reserved_disk_space() {
    let folder = tempfile::tempdir().unwrap();
    let mut settings = settings(StoreEngine::Log, folder.path());
    settings.min_free_disk = super::free_bytes(folder.path()).unwrap() / 2 * 3;
    let store = open(&settings);
    assert_eq!(put(&*store, "a", 1).await.unwrap_err().kind(), "full");
    let reserved = Batch::new().with_reserve().put("a", "b");
    store.batch(reserved).await.unwrap().await.unwrap();
}

/// Concurrent writes share a sync, and a single write is not delayed.
#[tokio::test]
async fn concurrent_writes_share_one_commit() {
    let fs = SimulatedFs::default();
    let mut config = writer_config();
    config.group_max_delay = Duration::from_secs(3600);
    config.group_operations = 64;
    let store = DiskStore::open(Arc::new(fs.clone()), config).unwrap();
    put(&store, "alone", 1).await.unwrap();
    let before = fs.syncs();
    // Block the disk until all writes are queued, so that they form groups.
    let blocked = fs.block();
    let mut writes: Vec<_> = (0u8..129)
        .map(|number| store.put(vec![number].into(), Bytes::new()))
        .collect();
    for write in &mut writes {
        assert!(write.now_or_never().is_none());
    }
    drop(blocked);
    // The last group may be incomplete, and wait until the store is dropped.
    for written in futures_util::future::join_all(writes.drain(..64)).await {
        written.unwrap().await.unwrap();
    }
    let shared = fs.syncs() - before;
    assert!(shared <= 8, "{shared} syncs for 64 writes");
}

#[tokio::test]
async fn summary_matches_a_scan() {
    let folder = tempfile::tempdir().unwrap();
    let mut summaries = Vec::new();
    for engine in [StoreEngine::Memory, StoreEngine::Log] {
        let store = open(&settings(engine, folder.path()));
        let key = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        let rows = (0..1000).fold(Batch::new(), |batch, n| batch.put(key(n), vec![7; 100]));
        store
            .batch(rows.delete(key(500)))
            .await
            .unwrap()
            .await
            .unwrap();
        let range = KeyRange {
            start: key(10),
            end: Some(key(900)),
        };
        summaries.push(store.summarize(range).await.unwrap());
    }
    assert_eq!(summaries[0], summaries[1]);
}
