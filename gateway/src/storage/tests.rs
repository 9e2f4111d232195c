//! A test store that can simulate a full disk, and tests of recovery at startup.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::DeadLetterOverflow;
use weida_engine::engine::{DeadLetter, RouteStore as _, Rows, SpoolContents};
use weida_engine::message::reserved::QUEUE_HEADER;
use weida_engine::store::{
    Batch, CommitToken, KeyRange, MemoryStore, RangeSummary, StoreClock, StoreSpace, StoreStats,
    Write,
};
use weida_engine::{
    BoxFuture, DropCause, Envelope, Keeps, MaxWait, Store, StoreError, Topic, WEIDA,
};

use super::dead_letter::IndexLimits;
use super::{DeadLetterQueue, Persistence, RouteStorage, StorageSettings, StoredDeadLetter};
use crate::plan::DeadLetterBounds;

/// A shared store whose disk can be made full.
#[derive(Debug)]
pub(crate) struct FaultyStore<S: ?Sized = MemoryStore> {
    inner: Arc<S>,
    is_full: Arc<AtomicBool>,
    /// The number of scans and batches.
    calls: Arc<AtomicUsize>,
    /// The size that the store reports as its limit.
    max_bytes: Option<u64>,
}

impl<S: ?Sized> FaultyStore<S> {
    pub(crate) fn wrap(inner: Arc<S>) -> Self {
        let is_full = Arc::default();
        Self {
            inner,
            is_full,
            calls: Arc::default(),
            max_bytes: None,
        }
    }
}

impl FaultyStore {
    pub(crate) fn new() -> Self {
        Self::wrap(Arc::new(MemoryStore::new(u64::MAX, u64::MAX)))
    }

    /// Sets whether the disk is full. A full disk still accepts deletions.
    pub(crate) fn set_full(&self, full: bool) {
        self.is_full.store(full, Ordering::SeqCst);
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::new(Self {
            inner: Arc::clone(&self.inner),
            is_full: Arc::clone(&self.is_full),
            calls: Arc::clone(&self.calls),
            max_bytes: self.max_bytes,
        })
    }

    /// Returns the number of scans and batches since the last call.
    pub(crate) fn take_calls(&self) -> usize {
        self.calls.swap(0, Ordering::SeqCst)
    }

    /// Returns the number of rows in a table.
    pub(crate) async fn rows(&self, table: u8) -> usize {
        let rows = self.inner.scan(KeyRange::prefix(vec![table]), usize::MAX);
        rows.await.unwrap().len()
    }

    /// Flips a bit in the first row of a table.
    pub(crate) async fn damage_first(&self, table: u8) {
        let range = KeyRange::prefix(vec![table]);
        for (key, value) in self.inner.scan(range, 1).await.unwrap() {
            let mut value = value.to_vec();
            value[1] ^= 1;
            self.inner
                .put(key, value.into())
                .await
                .unwrap()
                .await
                .unwrap();
        }
    }
}

impl<S: Store + ?Sized> Store for FaultyStore<S> {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.inner.get(key)
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        self.inner.scan(range, limit)
    }

    fn summarize(&self, range: KeyRange) -> BoxFuture<'_, Result<RangeSummary, StoreError>> {
        self.inner.summarize(range)
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let puts = batch
            .writes()
            .iter()
            .any(|write| matches!(write, Write::Put(..)));
        if puts && batch.allowed_growth() == 0 && self.is_full.load(Ordering::SeqCst) {
            let full = StoreError::DiskFull {
                free_bytes: 0,
                min_free_bytes: 1,
            };
            return Box::pin(async { Err(full) });
        }
        Box::pin(async move {
            // Yield like a real disk would, so that other tasks interleave.
            tokio::task::yield_now().await;
            self.inner.batch(batch).await
        })
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        self.inner.stats()
    }

    fn space(&self) -> Option<StoreSpace> {
        self.max_bytes.map(|max_bytes| StoreSpace {
            bytes: 0,
            max_bytes,
            available_disk_bytes: u64::MAX,
        })
    }
}

/// Returns all dead letters of a queue, oldest first.
pub(crate) async fn list(queue: &DeadLetterQueue) -> Vec<StoredDeadLetter> {
    let mut all = Vec::<StoredDeadLetter>::new();
    loop {
        let from = all.last().map_or(0, |last| last.number + 1);
        let page = queue.list(from, 100).await.unwrap();
        if page.is_empty() {
            return all;
        }
        all.extend(page);
    }
}

#[tokio::test]
async fn large_spool_is_summarized_from_a_sample() {
    const ROWS: u64 = 3000;
    let disk = FaultyStore::new();
    let open = async || {
        let persistence = Persistence::load(disk.store(), CancellationToken::new()).await;
        persistence.unwrap().route(&"r".into())
    };
    let payload = Bytes::from(vec![0; 1000]);
    let message = Envelope::new(Topic::new(&WEIDA, "t"), payload, Instant::now());
    let message = Arc::new(message);
    let rows = (5..5 + ROWS).map(|seq| (seq, Arc::clone(&message)));
    open().await.append(rows.collect()).await.unwrap();

    let expected = SpoolContents {
        range: 5..5 + ROWS,
        messages: ROWS,
        bytes: ROWS * 1000,
        adopted_bytes: 0,
    };
    assert_eq!(open().await.recovered(), expected);
}

/// Loads a store with an index so small that a few hundred dead letters have a tail.
pub(crate) async fn load_with_small_index(store: Arc<dyn Store>) -> Persistence {
    let limits = IndexLimits {
        max_indexed: 256,
        page_rows: 64,
        max_overflow: 300,
    };
    let loading =
        Persistence::load_with(store, CancellationToken::new(), StoreClock::start, limits);
    loading.await.unwrap()
}

async fn open(store: Arc<dyn Store>) -> Arc<RouteStorage> {
    load_with_small_index(store).await.route(&"r".into())
}

fn message(topic: &str, bytes: usize) -> Arc<Envelope> {
    let topic = Topic::new(&WEIDA, topic);
    Arc::new(Envelope::new(topic, vec![0; bytes].into(), Instant::now()))
}

#[tokio::test]
async fn read_of_the_spool_ends_at_its_bytes() {
    let storage = open(FaultyStore::new().store()).await;
    let rows = (0..200).map(|seq| (seq, message("t", 1000)));
    storage.append(rows.collect()).await.unwrap();
    let scattered = || Rows::List(vec![3, 13, 14, 150, 500]);
    for (rows, max_bytes, expected) in [
        (Rows::Range(7..200, 100), 1, vec![7]),
        (Rows::Range(7..200, 100), 2500, vec![7, 8, 9]),
        (Rows::Range(7..200, 2), usize::MAX, vec![7, 8]),
        (scattered(), 1500, vec![3, 13]),
        (scattered(), usize::MAX, vec![3, 13, 14, 150]),
    ] {
        let found = storage.read(rows, max_bytes).await.unwrap();
        assert_eq!(Vec::from_iter(found.iter().map(|row| row.seq)), expected);
    }
}

/// Stores a dead letter of 100 bytes, and returns whether the queue has taken it. Topics that begin
/// with `qos0` have no acknowledgement.
async fn reject(storage: &RouteStorage, topic: &str, reason: &'static str) -> bool {
    let mut envelope = message(topic, 100);
    if topic.starts_with("qos0") {
        Arc::make_mut(&mut envelope).terms.kept_as = Keeps::WhileRoom(MaxWait::Brief);
    }
    let letter = DeadLetter {
        envelope,
        cause: DropCause::RefusedByDestination,
        reason: reason.into(),
        attempts: 1,
        row: None,
    };
    storage.dead_letter(letter).await.is_ok()
}

#[tokio::test]
async fn dead_letters_beyond_the_index_are_listed_and_discarded() {
    for restarts in [false, true] {
        let disk = FaultyStore::new();
        let mut storage = open(disk.store()).await;
        for number in 0..1000 {
            assert!(reject(&storage, "t", ["even", "odd"][number % 2]).await);
        }
        if restarts {
            storage = open(disk.store()).await;
        }
        let queue = storage.dead_letters();
        assert!(queue.numbers().len() < 300, "the index is bounded");
        // After a restart, the bytes beyond the index are estimated from the rows within it.
        let tolerance = if restarts { 10_000 } else { 0 };
        let assert_size = |messages: usize| {
            let (count, bytes) = queue.size();
            assert_eq!(count, messages);
            assert!(bytes.abs_diff(100 * count as u64) <= tolerance, "{bytes}");
        };
        assert_size(1000);
        assert_eq!(list(queue).await.len(), 1000);

        assert_eq!(queue.discard_all(vec![999, 999, 5000]).await, 1);
        let even = queue.usage(998).await.unwrap().group;
        let (numbers, rest) = queue.select(Some(even));
        assert_eq!(queue.discard_selected(numbers, rest).await, 500);
        assert_size(499);
        assert!(list(queue).await.iter().all(|letter| letter.error == "odd"));

        let (numbers, rest) = queue.select(None);
        assert_eq!(queue.discard_selected(numbers, rest).await, 499);
        assert_size(0);
        assert_eq!(disk.rows(b'D').await, 0);
    }
}

#[tokio::test]
async fn eviction_continues_beyond_the_index() {
    let disk = FaultyStore::new();
    let storage = open(disk.store()).await;
    storage.configure(StorageSettings {
        bounds: DeadLetterBounds {
            max_messages: 600,
            has_default_messages: false,
            on_full: DeadLetterOverflow::EvictLargestTopic,
            ..DeadLetterBounds::default()
        },
        ..StorageSettings::default()
    });
    assert!(reject(&storage, "rare", "").await);
    for _ in 0..2000 {
        assert!(reject(&storage, "flood", "").await);
    }
    let letters = list(storage.dead_letters()).await;
    let numbers = Vec::from_iter(letters.iter().map(|letter| letter.number));
    assert_eq!(numbers, Vec::from_iter([0].into_iter().chain(1402..=2000)));
    assert_eq!(storage.dead_letters().size().0, 600);
}

#[tokio::test]
async fn unacknowledged_messages_of_all_routes_share_half_of_the_store() {
    let disk = FaultyStore {
        max_bytes: Some(1_000_000),
        ..FaultyStore::new()
    };
    let persistence = load_with_small_index(disk.store()).await;
    let [first, second] = ["first", "second"].map(|route| persistence.route(&route.into()));
    assert_eq!(first.share_for_adopted(0), 460_000);
    first.share_for_adopted(400_000);
    assert!(second.share_for_adopted(0) < 300_000);
    first.share_for_adopted(0);
    assert_eq!(second.share_for_adopted(0), 460_000);
}

#[tokio::test]
async fn dead_letters_of_all_routes_take_half_of_the_store_by_default() {
    // A dead letter counts with 356 bytes.
    let disk = FaultyStore {
        max_bytes: Some(356 * 1600),
        ..FaultyStore::new()
    };
    let persistence = load_with_small_index(disk.store()).await;
    for (route, expected) in [("first", 800), ("second", 128)] {
        let storage = persistence.route(&route.into());
        storage.configure(StorageSettings {
            bounds: DeadLetterBounds {
                max_messages: 10,
                ..DeadLetterBounds::default()
            },
            ..StorageSettings::default()
        });
        let mut stored = 0;
        while stored < 2000 && reject(&storage, "t", "").await {
            stored += 1;
        }
        assert_eq!(stored, expected, "{route}");
    }
}

#[tokio::test]
async fn dead_letters_beyond_a_full_spool_to_their_destination_keep_the_routes_minimum() {
    let disk = FaultyStore {
        max_bytes: Some(356 * 1600),
        ..FaultyStore::new()
    };
    let storage = open(disk.store()).await;
    for (queued, expected) in [(799, None), (800, Some((10_000, 356 * 128)))] {
        let mut carrier = weida_engine::Counters::default();
        carrier.queued = queued;
        carrier.queued_bytes = queued * 100;
        carrier.spooled = queued;
        let queue = storage.dead_letters();
        let bounds = queue.bounds_if_full(DeadLetterBounds::default(), &carrier);
        let limits = bounds.map(|bounds| (bounds.max_messages, bounds.max_bytes));
        assert_eq!(limits, expected, "{queued}");
    }
}

#[tokio::test]
async fn overflow_of_queues_is_limited_by_the_store_and_the_memory_of_its_index() {
    // A dead letter counts with 356 bytes, and the index has room for 300.
    for (store_rows, has_default_messages, expected) in [
        (10_000, true, [300, 10]),
        (400, true, [200, 10]),
        (10_000, false, [10, 10]),
    ] {
        let disk = FaultyStore {
            max_bytes: Some(356 * store_rows),
            ..FaultyStore::new()
        };
        let persistence = load_with_small_index(disk.store()).await;
        for (route, expected) in ["first", "second"].into_iter().zip(expected) {
            let storage = persistence.route(&route.into());
            storage.configure(StorageSettings {
                bounds: DeadLetterBounds {
                    max_messages: 10,
                    max_bytes: 1000,
                    has_default_messages,
                    ..DeadLetterBounds::default()
                },
                ..StorageSettings::default()
            });
            for _ in 0..350 {
                let mut envelope = message("t", 100);
                let headers = &mut Arc::make_mut(&mut envelope).headers;
                headers.push(QUEUE_HEADER, "/jobs").unwrap();
                let letter = DeadLetter {
                    envelope,
                    cause: DropCause::StoreFull,
                    reason: "".into(),
                    attempts: 0,
                    row: None,
                };
                storage.dead_letter(letter).await.unwrap();
            }
            let queue = storage.dead_letters();
            assert_eq!(queue.size().0, expected, "{route} {store_rows}");
            assert_eq!(queue.evicted(), 350 - expected as u64);
        }
    }
}

async fn count_topic(storage: &RouteStorage, topic: &str) -> usize {
    let letters = list(storage.dead_letters()).await;
    letters
        .iter()
        .filter(|letter| letter.topic == topic)
        .count()
}

#[tokio::test]
async fn dead_letters_without_an_acknowledgement_are_evicted_first_also_beyond_the_index() {
    for on_full in [
        DeadLetterOverflow::Block,
        DeadLetterOverflow::EvictLargestTopic,
    ] {
        let disk = FaultyStore::new();
        let start = async || {
            let storage = open(disk.store()).await;
            storage.configure(StorageSettings {
                bounds: DeadLetterBounds {
                    max_messages: 600,
                    has_default_messages: false,
                    on_full,
                    ..DeadLetterBounds::default()
                },
                ..StorageSettings::default()
            });
            storage
        };
        let storage = start().await;
        for (topic, count) in [("order", 400), ("qos0/rare", 1), ("qos0/flood", 1000)] {
            for _ in 0..count {
                assert!(reject(&storage, topic, "").await);
            }
        }
        assert_eq!(count_topic(&storage, "order").await, 400);
        assert_eq!(count_topic(&storage, "qos0/rare").await, 1);

        let storage = start().await;
        for _ in 0..200 {
            assert!(reject(&storage, "order", "").await);
        }
        assert!(!reject(&storage, "qos0/flood", "").await);
        assert_eq!(count_topic(&storage, "order").await, 600);
        assert_eq!(disk.rows(b'D').await, 600);
    }
}

#[tokio::test]
async fn dead_letters_without_an_acknowledgement_give_way_to_another_route() {
    let disk = FaultyStore {
        max_bytes: Some(356 * 1600),
        ..FaultyStore::new()
    };
    let persistence = load_with_small_index(disk.store()).await;
    let sensors = persistence.route(&"sensors".into());
    for _ in 0..1000 {
        assert!(reject(&sensors, "qos0", "").await);
    }
    assert_eq!(sensors.dead_letters().size().0, 800);

    let orders = persistence.route(&"orders".into());
    let mut stored = 0;
    while stored < 2000 && reject(&orders, "order", "").await {
        stored += 1;
    }
    assert_eq!(stored, 800);
    assert_eq!(sensors.dead_letters().evicted(), 1000);
}
