//! Tests of the division of the store. Each store has room for 200 rows.

use weida_engine::store::shares::Party;

use super::*;
use crate::storage::route_store::{MIN_FULL_DURATION, ScopedStore, StoreLimit};

const ROW_BYTES: usize = 1000;
const MAX_BYTES: u64 = 200_000;

fn key(table: u8, owner: u8, number: u64) -> Vec<u8> {
    [&[table][..], &[owner; 16], &number.to_be_bytes()].concat()
}

fn row(table: u8, owner: u8, number: u64) -> Batch {
    let key = key(table, owner, number);
    let value = vec![7; ROW_BYTES - key.len()];
    let batch = Batch::new().with_deferred_sync().put(key, value);
    if table == b'D' {
        batch.with_reserve()
    } else {
        batch
    }
}

/// Writes rows until one is refused, and returns how many the party then has.
async fn fill(store: &dyn Store, table: u8, owner: u8) -> u64 {
    for number in 0..1000 {
        if let Err(error) = store.batch(row(table, owner, number)).await {
            assert_eq!(error.kind(), "full");
            return number;
        }
    }
    panic!("the store has no limit");
}

fn open_with(engine: StoreEngine, folder: &tempfile::TempDir, max_bytes: u64) -> Arc<dyn Store> {
    open(&Settings {
        max_bytes,
        ..settings(engine, folder.path())
    })
}

async fn with_each_engine(test: impl AsyncFn(&dyn Store)) {
    for engine in [StoreEngine::Log, StoreEngine::Memory] {
        let folder = tempfile::tempdir().unwrap();
        test(&*open_with(engine, &folder, MAX_BYTES)).await;
    }
}

#[tokio::test]
async fn each_further_party_gets_half_of_what_a_full_spool_leaves() {
    with_each_engine(async |store| {
        assert_eq!(fill(store, b'P', 1).await, 184);
        for (table, rows) in [(b'P', 8), (b'Q', 4), (b'R', 2), (b'D', 2)] {
            assert_eq!(fill(store, table, 2).await, rows);
        }
    })
    .await;
}

#[tokio::test]
async fn no_other_party_takes_everything_from_the_spools() {
    for table in *b"DQRS" {
        with_each_engine(async |store| {
            assert_eq!(fill(store, table, 1).await, 192);
            assert_eq!(fill(store, b'P', 1).await, 4);
        })
        .await;
    }
}

#[tokio::test]
async fn spool_claims_storage_only_while_it_grows_in_a_crowded_store() {
    with_each_engine(async |store| {
        let mut claims = store.claims().unwrap().subscribe();
        fill(store, b'P', 1).await;
        let first = claims.take_all()[0];
        assert_eq!(first.party, Party::Backlog { held: 170_000 });
        let removal = store.delete(key(b'P', 1, 0).into());
        removal.await.unwrap().await.unwrap();
        assert_eq!(claims.take_all(), []);
    })
    .await;
}

/// A cluster merges the batches of all parties.
#[tokio::test]
async fn full_spool_cannot_take_the_room_that_another_returns() {
    with_each_engine(async |store| {
        let next = fill(store, b'P', 1).await;
        let rows = fill(store, b'P', 2).await;
        let merged = row(b'P', 1, next).delete(key(b'P', 2, 0));
        store.batch(merged).await.unwrap_err();
        let removal = store.delete(key(b'P', 2, rows - 1).into());
        removal.await.unwrap().await.unwrap();
        assert_eq!(fill(store, b'P', 2).await, rows);
        // A standby copies whatever the owner has accepted.
        let copy = row(b'P', 1, next).without_size_limit();
        store.batch(copy).await.unwrap().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn lowered_limit_leaves_room_for_the_other_parties() {
    with_each_engine(async |store| {
        let rows = fill(store, b'P', 1).await;
        store.set_max_bytes(MAX_BYTES / 2);
        assert_eq!(fill(store, b'P', 1).await, rows);
        assert_eq!(fill(store, b'P', 2).await, 2);
        put(store, "position", 10).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn restart_renews_no_share() {
    let folder = tempfile::tempdir().unwrap();
    let open = |max_bytes| open_with(StoreEngine::Log, &folder, max_bytes);
    assert_eq!(fill(&*open(MAX_BYTES), b'P', 1).await, 184);
    for (max_bytes, rows) in [(MAX_BYTES / 2, 2), (MAX_BYTES / 2, 2), (MAX_BYTES, 8)] {
        let store = open(max_bytes);
        assert_eq!(fill(&*store, b'P', 1).await, 184);
        assert_eq!(fill(&*store, b'P', 2).await, rows);
    }
}

#[tokio::test(start_paused = true)]
async fn route_counts_as_full_until_it_has_had_room_for_a_while() {
    let folder = tempfile::tempdir().unwrap();
    let store = open_with(StoreEngine::Memory, &folder, MAX_BYTES);
    let clock = weida_engine::store::StoreClock::start(None);
    let route = ScopedStore::new(Arc::clone(&store), clock, "r".into(), Default::default());
    let next = fill(&*store, b'P', 1).await;
    route.write(row(b'P', 1, next)).await.unwrap_err();
    route.remove([key(b'P', 1, 0).into()]).await;
    route.write(row(b'P', 1, next)).await.unwrap();
    assert_eq!(route.reached_limit(), Some(StoreLimit::Size));
    tokio::time::advance(MIN_FULL_DURATION).await;
    assert_eq!(route.reached_limit(), None);

    // A route need not write again, neither while it is full nor afterwards.
    route.write(row(b'P', 1, next + 1)).await.unwrap_err();
    tokio::time::advance(MIN_FULL_DURATION).await;
    assert_eq!(route.reached_limit(), Some(StoreLimit::Size));
    store.set_max_bytes(2 * MAX_BYTES);
    assert_eq!(route.reached_limit(), None);
}
