//! Tests of a store whose files are deleted or moved while it is open.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use weida_engine::metrics::STORE_ERRORS;
use weida_testkit::{TIMEOUT, eventually};

use super::*;

fn errors(metrics: &MetricsScope, kind: &str) -> f64 {
    metrics.value(&STORE_ERRORS, &[("kind", kind)]).unwrap()
}

fn files(folder: &Path, suffix: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder)
        .unwrap()
        .map(|file| file.unwrap().path());
    let paths = paths.filter(|path| path.to_str().unwrap().ends_with(suffix));
    let mut paths: Vec<_> = paths.collect();
    paths.sort();
    paths
}

/// Removes a folder in which the store may be creating a checkpoint.
fn remove_folder(folder: &Path) {
    while let Err(error) = fs::remove_dir_all(folder) {
        assert_eq!(error.kind(), ErrorKind::DirectoryNotEmpty, "{error}");
    }
}

async fn length(store: &dyn Store, key: &'static str) -> Option<usize> {
    let value = store.get(key.into()).await.unwrap();
    value.map(|value| value.len())
}

#[tokio::test]
async fn deleted_open_files_are_restored_before_the_next_write() {
    let deletions: [fn(&Path); 4] = [
        remove_folder,
        |store| remove_folder(store.parent().unwrap()),
        |store| (files(store, "").iter()).for_each(|file| fs::remove_file(file).unwrap()),
        |store| fs::remove_file(&files(store, ".log")[0]).unwrap(),
    ];
    for delete in deletions {
        let folder = tempfile::tempdir().unwrap();
        let metrics = MetricsScope::default();
        let settings = settings(StoreEngine::Log, folder.path());
        let store = crate::storage::log::open(&settings, &metrics).unwrap();
        put(&*store, "before", 1).await.unwrap();
        delete(&settings.path);
        assert_eq!(length(&*store, "before").await, Some(1));
        put(&*store, "after", 2).await.unwrap();
        assert!(errors(&metrics, "missing") > 0.0);
        assert!(crate::storage::log::open(&settings, &metrics).is_err());
        // This is what a crash would leave.
        let snapshot = crate::storage::log::tools::Snapshot::open(&settings.path).unwrap();
        assert_eq!(snapshot.reader.usage().rows, 2);
        assert_eq!(snapshot.findings.list(), []);
    }
}

#[tokio::test]
async fn deleted_closed_segment_is_reported_while_idle_and_at_the_next_start() {
    for deletes_folder in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let metrics = MetricsScope::default();
        let settings = settings(StoreEngine::Log, folder.path());
        let store = crate::storage::log::open(&settings, &metrics).unwrap();
        put(&*store, "lost", 5 << 20).await.unwrap();
        put(&*store, "kept", 1).await.unwrap();
        if deletes_folder {
            remove_folder(&settings.path);
        } else {
            fs::remove_file(&files(&settings.path, ".log")[0]).unwrap();
        }
        let is_reported = || errors(&metrics, "missing") > 0.0 && errors(&metrics, "corrupt") > 0.0;
        assert!(eventually(is_reported, TIMEOUT).await);
        drop(store);

        let metrics = MetricsScope::default();
        let store = crate::storage::log::open(&settings, &metrics).unwrap();
        assert!(errors(&metrics, "corrupt") > 0.0);
        assert_eq!(length(&*store, "kept").await, Some(1));
    }
}

#[tokio::test]
async fn moved_or_replaced_store_rejects_writes_until_it_is_back() {
    let folder = tempfile::tempdir().unwrap();
    let metrics = MetricsScope::default();
    let settings = settings(StoreEngine::Log, folder.path());
    let away = folder.path().join("away");
    let store = crate::storage::log::open(&settings, &metrics).unwrap();
    put(&*store, "closed", 5 << 20).await.unwrap();
    put(&*store, "open", 1).await.unwrap();
    fs::rename(&settings.path, &away).unwrap();
    assert!(put(&*store, "moved", 1).await.is_err());
    assert!(store.get("closed".into()).await.is_err());
    assert!(errors(&metrics, "missing") > 0.0);

    drop(open(&settings));
    assert!(put(&*store, "replaced", 1).await.is_err());
    assert_eq!(files(&settings.path, ".log"), [""; 0].map(PathBuf::from));

    fs::remove_dir_all(&settings.path).unwrap();
    fs::rename(&away, &settings.path).unwrap();
    put(&*store, "back", 1).await.unwrap();
    assert_eq!(length(&*store, "closed").await, Some(5 << 20));
    assert_eq!(errors(&metrics, "corrupt"), 0.0);
}
