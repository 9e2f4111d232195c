//! Tests of which changes the writer stores and when their tokens commit.

use std::task::{Context, Waker};

use weida_engine::store::KeyRange;
use weida_engine::{BoxFuture, CommitToken, MemoryStore};

use super::*;
use crate::broker::router::test_message;
use crate::broker::session::message::Message;
use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::broker::session::{CommitWaiter, ContentRef, Journal, MessageCopy, StoreHealth};
use crate::broker::store::keys::Table;
use crate::codec::QoS;

const SESSION_A: QueueId = QueueId::Session(StoredKey([1; 16]));
const SESSION_B: QueueId = QueueId::Session(StoredKey([2; 16]));
const SHARED: QueueId = QueueId::Shared(StoredKey([3; 16]));

pub(super) fn writer_on(store: Arc<dyn Store>) -> Arc<StoreWriter> {
    let clock = StoreClock::start(None);
    Arc::new(StoreWriter::new(store, clock))
}

fn memory_writer() -> (Arc<StoreWriter>, Arc<MemoryStore>) {
    let store = Arc::new(MemoryStore::new(100, 1 << 20));
    (writer_on(Arc::clone(&store) as Arc<dyn Store>), store)
}

fn copy(message: &Arc<Message>, seq: u64) -> MessageCopy {
    MessageCopy {
        seq,
        ..MessageCopy::new(Arc::clone(message), QoS::AtLeastOnce)
    }
}

pub(super) fn is_committed(writer: &Arc<StoreWriter>, token: JournalToken) -> bool {
    let journal = Arc::clone(writer) as Arc<dyn Journal>;
    let mut cx = Context::from_waker(Waker::noop());
    CommitWaiter::new(&journal).poll(token, &mut cx).is_ready()
}

fn finish(writer: &StoreWriter, queue_id: QueueId, seq: u64, message: &Arc<Message>) {
    writer.delete_copy((queue_id, seq), ContentRef::Message(Arc::clone(message)));
}

/// Returns the table letter of each stored row, in order.
async fn tables(store: &MemoryStore) -> String {
    let rows = store.scan(KeyRange::all(), 100).await.unwrap();
    rows.iter().map(|(key, _)| char::from(key[0])).collect()
}

/// Writes the pending changes and stops.
async fn write_all(writer: &StoreWriter, bodies: BodyRefCounts) {
    let stop = CancellationToken::new();
    stop.cancel();
    writer.run(bodies, stop).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn copy_acknowledged_before_the_write_is_never_stored() {
    let (writer, store) = memory_writer();
    let message = test_message("a");
    let token = writer.save_copy(SESSION_A, &copy(&message, 7), None, true);
    assert!(!is_committed(&writer, token));
    finish(&writer, SESSION_A, 7, &message);
    assert!(
        is_committed(&writer, token),
        "the acknowledgement commits the token"
    );
    write_all(&writer, BodyRefCounts::default()).await;
    let rows = store.scan(KeyRange::all(), 9).await.unwrap();
    assert!(rows.is_empty(), "{rows:?}");
    let slow = writer.save_copy(SESSION_A, &copy(&message, 8), None, false);
    write_all(&writer, BodyRefCounts::default()).await;
    assert!(is_committed(&writer, slow));
    assert_eq!(tables(&store).await, "Q");
}

#[tokio::test(start_paused = true)]
async fn shared_body_is_deleted_with_its_last_copy() {
    let (writer, store) = memory_writer();
    let stop = CancellationToken::new();
    let message = test_message("a");
    let work = async {
        for queue_id in [SESSION_A, SESSION_B] {
            writer.save_copy(queue_id, &copy(&message, 1), None, false);
        }
        sleep(LAZY_WRITE_DELAY).await;
        assert_eq!(tables(&store).await, "BQQ");
        // One client sends PUBREC and later PUBCOMP.
        let token = writer.save_pubrec((SESSION_A, 1), &message);
        sleep(LAZY_WRITE_DELAY).await;
        assert!(is_committed(&writer, token));
        assert_eq!(tables(&store).await, "BQQ");
        writer.delete_copy((SESSION_A, 1), ContentRef::Released);
        finish(&writer, SESSION_B, 1, &message);
        sleep(LAZY_WRITE_DELAY * 2).await;
        assert_eq!(tables(&store).await, "");
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(BodyRefCounts::default(), stop.clone()), work);
    written.unwrap();
}

#[tokio::test(start_paused = true)]
async fn token_follows_a_copy_that_moves_between_queues() {
    let (writer, store) = memory_writer();
    let message = test_message("a");
    let token = writer.save_copy(SHARED, &copy(&message, 1), None, false);
    writer.save_copy(SESSION_A, &copy(&message, 7), Some((SHARED, 1)), true);
    assert!(!is_committed(&writer, token), "nothing is written yet");
    writer.save_copy(SHARED, &copy(&message, 0), Some((SESSION_A, 7)), false);
    assert!(!is_committed(&writer, token));
    write_all(&writer, BodyRefCounts::default()).await;
    assert!(is_committed(&writer, token));
    assert_eq!(tables(&store).await, "G", "only the final row is written");
    // An acknowledgement before the write also commits the token.
    let token = writer.save_copy(SHARED, &copy(&message, 2), None, false);
    writer.save_copy(SESSION_A, &copy(&message, 8), Some((SHARED, 2)), true);
    finish(&writer, SESSION_A, 8, &message);
    assert!(is_committed(&writer, token));
}

#[tokio::test(start_paused = true)]
async fn full_store_resumes_after_a_deletion() {
    let store = Arc::new(MemoryStore::new(1, 1 << 20));
    let writer = writer_on(Arc::clone(&store) as Arc<dyn Store>);
    let stop = CancellationToken::new();
    let message = test_message("a");
    let work = async {
        let first = writer.save_copy(SESSION_A, &copy(&message, 1), None, false);
        sleep(LAZY_WRITE_DELAY).await;
        assert!(is_committed(&writer, first));
        let second = writer.save_copy(SESSION_A, &copy(&message, 2), None, false);
        sleep(RETRY_DELAY * 3).await;
        assert!(!is_committed(&writer, second));
        assert_eq!(writer.health(), StoreHealth::Full);
        finish(&writer, SESSION_A, 1, &message);
        sleep(RETRY_DELAY * 3).await;
        assert!(is_committed(&writer, second));
        assert_eq!(writer.health(), StoreHealth::Healthy);
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(BodyRefCounts::default(), stop.clone()), work);
    written.unwrap();
}

#[tokio::test(start_paused = true)]
async fn full_store_commits_no_message_and_does_not_delay_the_stop() {
    let store = FaultyStore::new();
    store.fail(Fault::Full);
    let writer = writer_on(store);
    let token = writer.save_copy(SESSION_A, &copy(&test_message("a"), 1), None, false);
    let session = writer.put("S".into(), Some(Bytes::new()), AwaitedBy::Session, true);
    let stopped = timeout(
        RETRY_DELAY * 2,
        write_all(&writer, BodyRefCounts::default()),
    );
    stopped.await.unwrap();
    assert!(is_committed(&writer, session) && !is_committed(&writer, token));
}

/// While the store is full, a moved copy keeps its old row and clients can still connect.
#[tokio::test(start_paused = true)]
async fn full_store_loses_no_moved_copy() {
    // Space for one copy and one more row.
    let store = Arc::new(MemoryStore::new(2, 1 << 20));
    let writer = writer_on(Arc::clone(&store) as Arc<dyn Store>);
    let stop = CancellationToken::new();
    let message = test_message("a");
    let work = async {
        writer.save_copy(SHARED, &copy(&message, 1), None, false);
        sleep(LAZY_WRITE_DELAY).await;
        assert_eq!(tables(&store).await, "G");
        writer.save_copy(SESSION_A, &copy(&message, 7), Some((SHARED, 1)), false);
        for seq in 8..10 {
            writer.save_copy(SESSION_B, &copy(&message, seq), None, false);
        }
        let session = writer.put(
            Bytes::from_static(b"S"),
            Some(Bytes::new()),
            AwaitedBy::Session,
            true,
        );
        sleep(RETRY_DELAY * 3).await;
        assert_eq!(tables(&store).await, "GS", "the copy keeps its old row");
        assert!(is_committed(&writer, session), "the session row is written");
        finish(&writer, SESSION_A, 7, &message);
        finish(&writer, SESSION_B, 9, &message);
        sleep(RETRY_DELAY * 3).await;
        assert_eq!(tables(&store).await, "QS", "the remaining copy fits");
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(BodyRefCounts::default(), stop.clone()), work);
    written.unwrap();
}

#[tokio::test]
async fn atomic_batch_is_never_split() {
    let (writer, _) = memory_writer();
    let batch = writer.atomic_batch();
    let (sender, receiver) = std::sync::mpsc::channel();
    let other = Arc::clone(&writer);
    let thread = std::thread::spawn(move || {
        let changes = other.take_batch(BatchFilter::All);
        sender.send(changes.len()).unwrap();
    });
    let put = |key| writer.put(Bytes::from_static(key), None, AwaitedBy::None, false);
    put(b"a");
    assert!(receiver.recv_timeout(Duration::from_millis(50)).is_err());
    put(b"b");
    drop(batch);
    thread.join().unwrap();
    assert_eq!(receiver.recv().unwrap(), 2, "both changes are in the batch");
}

/// A store that can be made to fail, before or after writing.
#[derive(Debug)]
pub(super) struct FaultyStore {
    pub(super) rows: MemoryStore,
    fault: Mutex<Option<Fault>>,
    /// For each batch, whether it needed a sync at once.
    syncs: Mutex<Vec<bool>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Fault {
    /// Reports that it is full.
    Full,
    BeforeWrite,
    AfterWrite,
    Closed,
}

impl FaultyStore {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            rows: MemoryStore::new(1000, 1 << 20),
            fault: Mutex::default(),
            syncs: Mutex::default(),
        })
    }

    pub(super) fn fail(&self, fault: impl Into<Option<Fault>>) {
        *self.fault.lock() = fault.into();
    }
}

impl Store for FaultyStore {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.rows.get(key)
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.rows.scan(range, limit)
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        let fault = *self.fault.lock();
        self.syncs.lock().push(!batch.defers_sync());
        Box::pin(async move {
            // Let other tasks run during the write.
            tokio::task::yield_now().await;
            let broken = || StoreError::Io(std::io::ErrorKind::Other.into());
            match fault {
                None => self.rows.batch(batch).await,
                Some(Fault::Full) => Err(StoreError::Full {
                    needed: 2,
                    bound: 1,
                    unit: "entries",
                }),
                Some(Fault::BeforeWrite) => Err(broken()),
                Some(Fault::AfterWrite) => self.rows.batch(batch).await.and(Err(broken())),
                Some(Fault::Closed) => Err(StoreError::Closed),
            }
        })
    }

    fn stats(&self) -> BoxFuture<'_, Result<weida_engine::store::StoreStats, StoreError>> {
        self.rows.stats()
    }
}

#[tokio::test(start_paused = true)]
async fn failing_store_does_not_accumulate_completed_copies() {
    for fault in [Fault::BeforeWrite, Fault::AfterWrite] {
        let store = FaultyStore::new();
        let writer = writer_on(Arc::clone(&store) as Arc<dyn Store>);
        let stop = CancellationToken::new();
        let message = test_message("a");
        let work = async {
            store.fail(fault);
            for queue_id in [SESSION_A, SESSION_B] {
                writer.save_copy(queue_id, &copy(&message, 0), None, false);
            }
            sleep(RETRY_DELAY).await;
            assert_eq!(writer.health(), StoreHealth::Failing);
            for seq in 1..1000 {
                let token = writer.save_copy(SESSION_A, &copy(&message, seq), None, true);
                // The waiter is dropped immediately.
                assert!(!is_committed(&writer, token));
                finish(&writer, SESSION_A, seq, &message);
                if seq % 100 == 0 {
                    sleep(RETRY_DELAY).await;
                }
            }
            let size = writer.state.lock().pending.size();
            assert!(size < 10, "{size}");
            finish(&writer, SESSION_A, 0, &message);
            store.fail(None);
            sleep(RETRY_DELAY * 2).await;
            assert_eq!(tables(&store.rows).await, "BQ", "{fault:?}");
            finish(&writer, SESSION_B, 0, &message);
            sleep(RETRY_DELAY).await;
            assert_eq!(tables(&store.rows).await, "", "{fault:?}");
            assert_eq!(writer.health(), StoreHealth::Healthy);
            stop.cancel();
        };
        let (written, ()) = tokio::join!(writer.run(BodyRefCounts::default(), stop.clone()), work);
        written.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn closed_store_stops_the_writer() {
    let store = FaultyStore::new();
    let writer = writer_on(Arc::clone(&store) as Arc<dyn Store>);
    store.fail(Fault::Closed);
    writer.save_copy(SESSION_A, &copy(&test_message("a"), 1), None, false);
    let ended = writer
        .run(BodyRefCounts::default(), CancellationToken::new())
        .await;
    assert!(matches!(ended, Err(StoreError::Closed)), "{ended:?}");
}

#[tokio::test(start_paused = true)]
async fn retained_updates_do_not_grow_the_store() {
    let (writer, store) = memory_writer();
    let mut bytes = Vec::new();
    for round in 0..100 {
        let message = test_message("a");
        for _ in 0..10 {
            writer.save_retained(&crate::broker::session::RetainedChange {
                group: "g",
                topic: message.topic(),
                message: Some(&message),
                publisher: None,
                replaces: round > 0,
                is_acknowledged: true,
            });
        }
        write_all(&writer, BodyRefCounts::default()).await;
        bytes.push(store.stats().await.unwrap().bytes);
    }
    let rows = store.scan(Table::Retained.all(), 9).await.unwrap();
    assert_eq!(rows.len(), 1);
    assert_eq!(bytes.first(), bytes.last());
}

#[tokio::test(start_paused = true)]
async fn only_awaited_changes_are_synced_and_retained_qos_0_waits() {
    let store = FaultyStore::new();
    let writer = writer_on(Arc::clone(&store) as Arc<dyn Store>);
    let stop = CancellationToken::new();
    let message = test_message("a");
    let retain = |is_acknowledged| {
        writer.save_retained(&crate::broker::session::RetainedChange {
            group: "g",
            topic: message.topic(),
            message: Some(&message),
            publisher: None,
            replaces: true,
            is_acknowledged,
        });
    };
    let take_syncs = || std::mem::take(&mut *store.syncs.lock());
    let work = async {
        for _ in 0..300 {
            retain(false);
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(take_syncs(), [false]);
        retain(true);
        sleep(LAZY_WRITE_DELAY).await;
        finish(&writer, SESSION_A, 1, &message);
        sleep(Duration::from_hours(1)).await;
        assert_eq!(take_syncs(), [true, false]);
        retain(false);
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(BodyRefCounts::default(), stop.clone()), work);
    written.unwrap();
    assert_eq!(take_syncs(), [false], "a shutdown writes what waits");
}

#[tokio::test(start_paused = true)]
async fn acknowledged_deletion_is_synced_after_a_deletion_at_qos_0() {
    let store = FaultyStore::new();
    let writer = writer_on(Arc::clone(&store) as Arc<dyn Store>);
    let message = test_message("a");
    let delete = |replaces, is_acknowledged| {
        writer.save_retained(&crate::broker::session::RetainedChange {
            group: "g",
            topic: message.topic(),
            message: None,
            publisher: None,
            replaces,
            is_acknowledged,
        })
    };
    delete(true, false);
    write_all(&writer, BodyRefCounts::default()).await;
    // The value is gone from memory, but a power failure would still bring it back.
    let token = delete(false, true);
    assert!(!is_committed(&writer, token));
    write_all(&writer, BodyRefCounts::default()).await;
    assert!(is_committed(&writer, token));
    assert_eq!(*store.syncs.lock(), [false, true]);
}
