//! Tests of the in-memory store and the store helpers.

use proptest::prelude::*;

use super::*;

#[cfg(feature = "test-util")]
fn large_store() -> MemoryStore {
    MemoryStore::new(10_000, 1 << 20)
}

#[tokio::test]
async fn full_store_rejects_whole_batches_and_accepts_removals() {
    let store = MemoryStore::new(2, 10);
    store
        .batch(Batch::new().put("a", "1").put("b", "2"))
        .await
        .unwrap()
        .await
        .unwrap();
    let error = store
        .batch(Batch::new().delete("x").put("a", "9").put("c", "3"))
        .await
        .unwrap_err();
    assert!(matches!(
        error,
        StoreError::Full {
            needed: 3,
            bound: 2,
            unit: "entries"
        }
    ));
    assert_eq!(
        store.get("a".into()).await.unwrap().unwrap(),
        "1",
        "a rejected batch writes nothing"
    );
    let error = store
        .put("a".into(), "1234567890".into())
        .await
        .unwrap_err();
    assert!(matches!(
        error,
        StoreError::Full {
            needed: 13,
            bound: 10,
            unit: "bytes"
        }
    ));
    assert_eq!(error.kind(), "full");
    // A full store still accepts a batch that replaces one entry with another.
    store
        .batch(Batch::new().put("c", "3").delete("a"))
        .await
        .unwrap()
        .await
        .unwrap();
    assert_eq!(
        store.stats().await.unwrap(),
        StoreStats {
            entries: 2,
            bytes: 4
        }
    );
}

#[tokio::test]
async fn keys_are_bounded() {
    let store = MemoryStore::new(10, 1 << 20);
    let longest = Bytes::from(vec![b'k'; MemoryStore::MAX_KEY_BYTES]);
    assert!(store.put(longest.clone(), Bytes::new()).await.is_ok());
    let over = Bytes::from(vec![b'k'; MemoryStore::MAX_KEY_BYTES + 1]);
    let error = store.put(over, Bytes::new()).await.unwrap_err();
    assert!(matches!(
        error,
        StoreError::TooLarge {
            part: "key",
            got_bytes: 1025,
            max_bytes: 1024
        }
    ));
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn held_commits_resolve_when_released_though_reads_see_the_write() {
    let store = large_store();
    store.hold_commits();
    let mut token = store.put("k".into(), "v".into()).await.unwrap();
    assert_eq!(store.get("k".into()).await.unwrap().unwrap(), "v");
    let early = tokio::time::timeout(std::time::Duration::from_secs(60), &mut token).await;
    assert!(early.is_err());
    assert_eq!(store.held_commits(), 1);
    store.release_commits();
    token.await.unwrap();
    store
        .put("k".into(), "v".into())
        .await
        .unwrap()
        .await
        .unwrap();
}

#[tokio::test]
async fn token_fails_if_its_promise_is_dropped() {
    let (promise, token) = CommitToken::pending();
    drop(promise);
    assert!(matches!(token.await, Err(StoreError::Closed)));
    let (promise, token) = CommitToken::pending();
    promise.resolve(Ok(()));
    assert!(token.await.is_ok());
}

/// The expected value was computed with `sha256sum`.
#[test]
fn key_hash_separates_fields() {
    assert_ne!(key_hash(&[b"ab", b"c"]), key_hash(&[b"a", b"bc"]));
    assert_ne!(key_hash(&[b"ab"]), key_hash(&[b"ab", b""]));
    let hex: String = key_hash(&[b"ab", b"c"])
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    assert_eq!(hex, "f2939f903016e5bb29b1e4a61cdbd376");
}

#[test]
fn prefixes_end_where_the_next_prefix_begins() {
    let end = |prefix: &'static [u8]| KeyRange::prefix(prefix).end;
    assert_eq!(end(b"ab").unwrap(), &b"ac"[..]);
    assert_eq!(end(b"a\xff").unwrap(), &b"b"[..]);
    assert_eq!(end(b"\xff\xff"), None);
    assert_eq!(end(b""), None);
    assert_eq!(
        KeyRange::prefix("b").after(b"a").start,
        "b",
        "resuming a scan stays within the range"
    );
}

/// Applies writes (`Some`) and removals (`None`) to a store of eight entries and to a plain map.
async fn compare_with_a_map(operations: Vec<(u8, Option<u8>)>) {
    let store = MemoryStore::new(8, 1 << 20);
    let mut model = std::collections::BTreeMap::new();
    let one = |byte: u8| Bytes::copy_from_slice(&[byte]);
    for (key, value) in operations {
        let Some(value) = value else {
            assert!(store.delete(one(key)).await.is_ok());
            model.remove(&one(key));
            continue;
        };
        let fits = model.contains_key(&one(key)) || model.len() < 8;
        assert_eq!(store.put(one(key), one(value)).await.is_ok(), fits);
        if fits {
            model.insert(one(key), one(value));
        }
    }
    let stats = store.stats().await.unwrap();
    let entries = model.len() as u64;
    assert_eq!((stats.entries, stats.bytes), (entries, entries * 2));
    let rows = store.scan(KeyRange::all(), usize::MAX).await.unwrap();
    assert_eq!(rows, Vec::from_iter(model));
}

proptest! {
    #[test]
    fn memory_store_behaves_like_a_bounded_map(
        operations in prop::collection::vec((0u8..12, prop::option::of(0u8..3)), 0..120),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(compare_with_a_map(operations));
    }
}
