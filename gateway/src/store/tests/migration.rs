//! Tests of the conversion of the redb file of earlier versions.

use std::path::Path;
use std::sync::Arc;

use weida_bridge::metrics::{MetricsScope, STORE_ERRORS};
use weida_store::{Directory, Import, Options};

use super::{open, put, settings};
use crate::store::migrate::{COUNTS, ROWS};
use crate::store::{FolderError, Settings, StoreEngine, create_private_dir, tools};

const COUNT: u64 = 3000;

fn key(number: u64) -> Vec<u8> {
    [&b"P"[..], &number.to_be_bytes()].concat()
}

/// Returns the file of an earlier version after a kill, and after a clean stop.
fn old_files(folder: &Path) -> [Vec<u8>; 2] {
    let path = folder.join("template");
    let database = redb::Database::create(&path).unwrap();
    let transaction = database.begin_write().unwrap();
    let mut rows = transaction.open_table(ROWS).unwrap();
    for number in 0..COUNT {
        let value = format!("message-{number:07}{:.<500}", "");
        rows.insert(&*key(number), value.as_bytes()).unwrap();
    }
    drop(rows);
    let mut counts = transaction.open_table(COUNTS).unwrap();
    counts.insert("entries", COUNT).unwrap();
    drop(counts);
    transaction.commit().unwrap();
    let killed = std::fs::read(&path).unwrap();
    drop(database);
    [killed, std::fs::read(&path).unwrap()]
}

fn with_old_file(folder: &Path, name: &str, contents: &[u8]) -> Settings {
    create_private_dir(&folder.join("kept")).unwrap();
    std::fs::write(folder.join("kept").join(name), contents).unwrap();
    settings(StoreEngine::Log, folder)
}

#[tokio::test]
async fn old_file_is_converted_and_deleted() {
    let root = tempfile::tempdir().unwrap();
    let [killed, stopped] = old_files(root.path());
    // A configured `path` may name the file itself.
    for (name, contents) in [("store.redb", &killed), ("store", &stopped)] {
        let settings = with_old_file(&root.path().join(name), name, contents);
        for _ in 0..2 {
            let store = open(&settings);
            assert_eq!(store.stats().await.unwrap().entries, COUNT);
            let value = store.get(key(2999).into()).await.unwrap().unwrap();
            assert!(value.starts_with(b"message-0002999"));
            assert!(!settings.path.with_extension("redb").exists());
        }
    }
}

#[tokio::test]
async fn interrupted_migration_starts_again() {
    let root = tempfile::tempdir().unwrap();
    let [_, stopped] = old_files(root.path());
    for is_finished in [false, true] {
        let folder = root.path().join(is_finished.to_string());
        let settings = with_old_file(&folder, "store.redb", &stopped);
        create_private_dir(&settings.path).unwrap();
        let fs = Arc::new(Directory::new(&settings.path));
        let mut import = Import::begin(fs, Options::default(), || Ok(())).unwrap();
        import.put([(&b"stale"[..], &b"row"[..])]).unwrap();
        if is_finished {
            import.finish(0).unwrap();
        }
        assert_eq!(open(&settings).stats().await.unwrap().entries, COUNT);
    }
}

#[tokio::test]
async fn damaged_page_of_the_old_file_costs_its_rows_and_is_reported() {
    let root = tempfile::tempdir().unwrap();
    let [_, mut file] = old_files(root.path());
    let at = (file.windows(15).position(|part| part == b"message-0001500")).unwrap();
    file[at / 4096 * 4096..][..4096].fill(0);
    let settings = with_old_file(root.path(), "store.redb", &file);
    let metrics = MetricsScope::default();
    let store = crate::store::open(&settings, &metrics).unwrap();
    let lost = COUNT - store.stats().await.unwrap().entries;
    assert!((1..10).contains(&lost), "{lost}");
    let reported = metrics.value(&STORE_ERRORS, &[("kind", "corrupt")]);
    assert_eq!(reported, Some(lost as f64));
    assert!(settings.path.with_extension("redb.damaged").exists());
}

#[tokio::test]
async fn unreadable_old_file_is_kept_until_the_operator_gives_it_up() {
    let root = tempfile::tempdir().unwrap();
    let settings = with_old_file(root.path(), "store.redb", &[7; 8192]);
    for _ in 0..2 {
        let error = crate::store::open(&settings, &MetricsScope::default()).unwrap_err();
        assert!(matches!(error.source, FolderError::Unreadable(_)));
    }
    let previous = tools::start_empty(&settings.path).unwrap().unwrap();
    assert_eq!(
        std::fs::read(previous.join("store.redb")).unwrap(),
        [7; 8192]
    );
    assert_eq!(open(&settings).stats().await.unwrap().entries, 0);
}

/// An earlier version that runs after the migration creates a new file.
#[tokio::test]
async fn old_file_never_overwrites_a_store_in_use() {
    let root = tempfile::tempdir().unwrap();
    put(&*open(&settings(StoreEngine::Log, root.path())), "a", 1)
        .await
        .unwrap();
    let settings = with_old_file(root.path(), "store.redb", &old_files(root.path())[1]);
    let error = crate::store::open(&settings, &MetricsScope::default()).unwrap_err();
    assert!(matches!(error.source, FolderError::TwoStores(_)));
}
