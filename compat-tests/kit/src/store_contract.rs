//! Tests that every implementation of [`Store`] must pass.
//!
//! [`check`] applies to all stores, and the tests in [`faults`] to durable ones. They panic on
//! failure.

use bytes::Bytes;
use weida_engine::store::{Batch, CommitToken, KeyRange, Store, StoreError};

pub mod faults;

/// Runs every check, each on a new empty store from `new_store`.
///
/// # Panics
///
/// Panics if the store violates the contract.
pub async fn check<S: Store>(mut new_store: impl FnMut() -> S) {
    reads_its_writes(&new_store()).await;
    delete_is_idempotent(&new_store()).await;
    scans_in_byte_order(&new_store()).await;
    scan_resumes_after_a_key(&new_store()).await;
    batch_is_ordered_and_atomic(&new_store()).await;
    dropped_commit_token_keeps_its_write(&new_store()).await;
    accepts_arbitrary_bytes(&new_store()).await;
    stats_match_contents(&new_store()).await;
}

async fn reads_its_writes(store: &dyn Store) {
    assert_eq!(get(store, "k").await, None, "a fresh store is empty");
    put(store, "k", "1").await;
    assert_eq!(
        get(store, "k").await.as_deref(),
        Some(&b"1"[..]),
        "a written value is read"
    );
    put(store, "k", "2").await;
    assert_eq!(
        get(store, "k").await.as_deref(),
        Some(&b"2"[..]),
        "a second write replaces the first"
    );
}

async fn delete_is_idempotent(store: &dyn Store) {
    put(store, "k", "1").await;
    for _ in 0..2 {
        wait_for_commit(store.delete(bytes("k")).await).await;
        assert_eq!(
            get(store, "k").await,
            None,
            "a deleted key must be absent, and deleting it again must succeed"
        );
    }
}

async fn scans_in_byte_order(store: &dyn Store) {
    for key in ["b", "a", "ab", "c", "b\u{0}", "b\u{7f}"] {
        put(store, key, key).await;
    }
    let keys = |range, limit| keys(store, range, limit);
    assert_eq!(
        keys(KeyRange::all(), 100).await,
        ["a", "ab", "b", "b\0", "b\x7f", "c"]
    );
    assert_eq!(
        keys(KeyRange::prefix("b"), 100).await,
        ["b", "b\0", "b\x7f"]
    );
    assert_eq!(keys(KeyRange::prefix("x"), 100).await, [""; 0]);
    let range = KeyRange {
        start: bytes("ab"),
        end: Some(bytes("c")),
    };
    assert_eq!(
        keys(range, 100).await,
        ["ab", "b", "b\0", "b\x7f"],
        "the range must include its start and exclude its end"
    );
    let backward = KeyRange {
        start: bytes("c"),
        end: Some(bytes("a")),
    };
    assert_eq!(
        keys(backward, 100).await,
        [""; 0],
        "a range that ends before it starts is empty"
    );
    assert_eq!(keys(KeyRange::all(), 0).await, [""; 0]);
}

async fn scan_resumes_after_a_key(store: &dyn Store) {
    let mut batch = Batch::new();
    for number in 0u16..500 {
        batch = batch.put(number.to_be_bytes().to_vec(), number.to_be_bytes().to_vec());
    }
    wait_for_commit(store.batch(batch).await).await;
    let mut range = KeyRange::prefix(vec![0]);
    let mut seen = Vec::new();
    loop {
        let rows = store.scan(range.clone(), 7).await.expect("scan failed");
        assert!(rows.len() <= 7, "a scan must not exceed its limit");
        let Some((last, _)) = rows.last() else { break };
        range = range.after(last);
        seen.extend(rows.iter().map(|(key, _)| key.clone()));
    }
    let expected: Vec<Bytes> = (0u16..256)
        .map(|number| number.to_be_bytes().to_vec().into())
        .collect();
    assert_eq!(seen, expected, "pages of a scan neither skip nor repeat");
}

async fn batch_is_ordered_and_atomic(store: &dyn Store) {
    put(store, "gone", "x").await;
    let batch = Batch::new()
        .put("a", "1")
        .delete("gone")
        .put("b", "2")
        .put("a", "3")
        .delete("b");
    wait_for_commit(store.batch(batch).await).await;
    assert_eq!(
        get(store, "a").await.as_deref(),
        Some(&b"3"[..]),
        "the later write of a batch wins"
    );
    assert_eq!(get(store, "b").await, None);
    assert_eq!(get(store, "gone").await, None);
    wait_for_commit(store.batch(Batch::new()).await).await;
}

async fn dropped_commit_token_keeps_its_write(store: &dyn Store) {
    let unawaited = store.put(bytes("k"), bytes("1")).await.expect("put failed");
    drop(unawaited);
    wait_for_commit(store.batch(Batch::new()).await).await;
    assert_eq!(
        get(store, "k").await.as_deref(),
        Some(&b"1"[..]),
        "dropping a token does not undo the write"
    );
}

async fn accepts_arbitrary_bytes(store: &dyn Store) {
    let all_bytes: Vec<u8> = (0..=255).collect();
    wait_for_commit(
        store
            .put(all_bytes.clone().into(), all_bytes.clone().into())
            .await,
    )
    .await;
    let found = store
        .get(all_bytes.clone().into())
        .await
        .expect("get failed");
    assert_eq!(
        found.as_deref(),
        Some(&*all_bytes),
        "keys and values are bytes, not text"
    );
    wait_for_commit(
        store
            .put(Bytes::from_static(&[0xff, 0xff]), bytes("x"))
            .await,
    )
    .await;
    let high = KeyRange::prefix(vec![0xff]);
    assert_eq!(
        store.scan(high, 9).await.expect("scan failed").len(),
        1,
        "a scan with the prefix 0xff must have no upper bound"
    );
}

async fn stats_match_contents(store: &dyn Store) {
    put(store, "a", "12").await;
    put(store, "b", "345").await;
    put(store, "a", "1").await;
    let stats = store.stats().await.expect("stats failed");
    assert_eq!(stats.entries, 2);
    assert!(stats.bytes >= 6, "`bytes` must include keys and values");
    wait_for_commit(store.batch(Batch::new().delete("a").delete("b")).await).await;
    assert_eq!(store.stats().await.expect("stats failed").entries, 0);
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

async fn get(store: &dyn Store, key: &'static str) -> Option<Bytes> {
    store.get(bytes(key)).await.expect("get failed")
}

async fn put(store: &dyn Store, key: &'static str, value: &'static str) {
    wait_for_commit(store.put(bytes(key), bytes(value)).await).await;
}

async fn wait_for_commit(written: Result<CommitToken, StoreError>) {
    written.expect("write failed").await.expect("commit failed");
}

async fn keys(store: &dyn Store, range: KeyRange, limit: usize) -> Vec<String> {
    let rows = store.scan(range, limit).await.expect("scan failed");
    rows.into_iter()
        .map(|(key, _)| String::from_utf8_lossy(&key).into_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use weida_engine::MemoryStore;

    #[tokio::test]
    async fn memory_store_passes_the_contract() {
        super::check(|| MemoryStore::new(10_000, 1 << 20)).await;
    }
}
