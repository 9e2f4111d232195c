//! What reaches the store, what does not, and who is told when.

use std::task::Waker;

use weida_bridge::store::KeyRange;
use weida_bridge::{BoxFuture, CommitToken, MemoryStore};

use super::*;
use crate::router::test_message;
use crate::session::{Journal, Waiter};
use crate::store::keys::{Lane, StoredKey, Table};

const ONE: Lane = Lane::Session(StoredKey([1; 16]));
const TWO: Lane = Lane::Session(StoredKey([2; 16]));
const LINE: Lane = Lane::Shared(StoredKey([3; 16]));

pub(super) fn over(store: Arc<dyn Store>) -> Arc<Writer> {
    let clock = Clock::new(Instant::now(), SystemTime::now(), None);
    Arc::new(Writer::new(store, clock))
}

fn memory() -> (Arc<Writer>, Arc<MemoryStore>) {
    let store = Arc::new(MemoryStore::new(100, 1 << 20));
    (over(Arc::clone(&store) as Arc<dyn Store>), store)
}

fn copy(message: &Arc<Message>, seq: u64) -> MessageCopy {
    MessageCopy {
        seq,
        ..MessageCopy::new(Arc::clone(message), QoS::AtLeastOnce)
    }
}

pub(super) fn is_kept(writer: &Arc<Writer>, token: Token) -> bool {
    let journal = Arc::clone(writer) as Arc<dyn Journal>;
    let mut cx = Context::from_waker(Waker::noop());
    Waiter::new(&journal).poll(token, &mut cx).is_ready()
}

fn finish(writer: &Writer, lane: Lane, seq: u64, message: &Arc<Message>) {
    writer.finished((lane, seq), Content::Of(Arc::clone(message)));
}

/// Tables of the rows that are there, in order; the sign of life is always one.
async fn tables(store: &MemoryStore) -> String {
    let rows = store.scan(KeyRange::all(), 100).await.unwrap();
    let tables = rows.iter().map(|(key, _)| char::from(key[0]));
    tables.filter(|table| *table != 'M').collect()
}

/// Writes what has gathered and stops.
async fn write_all(writer: &Writer, bodies: Bodies) {
    let stop = CancellationToken::new();
    stop.cancel();
    writer.run(bodies, stop).await.unwrap();
}

/// A copy that its client had finished before it was written never is, and its publisher does not wait. [mqtt 12.2]
#[tokio::test(start_paused = true)]
async fn mqtt_12_2_what_is_over_is_not_written() {
    let (writer, store) = memory();
    let message = test_message("a");
    let token = writer.queued(ONE, &copy(&message, 7), None, true);
    assert!(!is_kept(&writer, token));
    finish(&writer, ONE, 7, &message);
    assert!(
        is_kept(&writer, token),
        "the acknowledgement commits the token"
    );
    write_all(&writer, Bodies::default()).await;
    let rows = store.scan(KeyRange::all(), 9).await.unwrap();
    assert!(rows.is_empty(), "not even a heartbeat is written: {rows:?}");
    let slow = writer.queued(ONE, &copy(&message, 8), None, false);
    write_all(&writer, Bodies::default()).await;
    assert!(is_kept(&writer, slow));
    assert_eq!(tables(&store).await, "Q");
}

/// Copies of one message share its content, which goes with the last of them.
#[tokio::test(start_paused = true)]
async fn mqtt_12_1_a_body_lives_as_long_as_its_copies() {
    let (writer, store) = memory();
    let stop = CancellationToken::new();
    let message = test_message("a");
    let work = async {
        for lane in [ONE, TWO] {
            writer.queued(lane, &copy(&message, 1), None, false);
        }
        sleep(PATIENCE).await;
        assert_eq!(tables(&store).await, "BQQ");
        // One client says that it has the message, and later that it is done with its number.
        let token = writer.received_by_client((ONE, 1), &message);
        sleep(PATIENCE).await;
        assert!(is_kept(&writer, token));
        assert_eq!(tables(&store).await, "BQQ");
        writer.finished((ONE, 1), Content::Nothing);
        finish(&writer, TWO, 1, &message);
        sleep(PATIENCE * 2).await;
        assert_eq!(tables(&store).await, "");
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(Bodies::default(), stop.clone()), work);
    written.unwrap();
}

/// Whoever published a copy waits for the row that it has now, wherever it went, however often. [mqtt 5.5]
#[tokio::test(start_paused = true)]
async fn mqtt_5_5_a_publisher_waits_for_the_copy_that_moved() {
    let (writer, store) = memory();
    let message = test_message("a");
    let published = writer.queued(LINE, &copy(&message, 1), None, false);
    writer.queued(ONE, &copy(&message, 7), Some((LINE, 1)), true);
    assert!(!is_kept(&writer, published), "nothing is written yet");
    writer.queued(LINE, &copy(&message, 0), Some((ONE, 7)), false);
    assert!(!is_kept(&writer, published));
    write_all(&writer, Bodies::default()).await;
    assert!(is_kept(&writer, published));
    assert_eq!(tables(&store).await, "G", "only the final row is written");
    // The same when the client is quicker than the disk.
    let published = writer.queued(LINE, &copy(&message, 2), None, false);
    writer.queued(ONE, &copy(&message, 8), Some((LINE, 2)), true);
    finish(&writer, ONE, 8, &message);
    assert!(is_kept(&writer, published));
}

/// A full store holds publishers up; whatever is finished makes room. [gateway 12]
#[tokio::test(start_paused = true)]
async fn gateway_12_a_full_store_goes_on_when_there_is_room() {
    let store = Arc::new(MemoryStore::new(2, 1 << 20));
    let writer = over(Arc::clone(&store) as Arc<dyn Store>);
    let stop = CancellationToken::new();
    let message = test_message("a");
    let work = async {
        let first = writer.queued(ONE, &copy(&message, 1), None, false);
        sleep(PATIENCE).await;
        assert!(is_kept(&writer, first));
        let second = writer.queued(ONE, &copy(&message, 2), None, false);
        sleep(PAUSE * 3).await;
        assert!(!is_kept(&writer, second));
        assert_eq!(writer.condition(), Condition::Full);
        finish(&writer, ONE, 1, &message);
        sleep(PAUSE * 3).await;
        assert!(is_kept(&writer, second));
        assert_eq!(writer.condition(), Condition::Well);
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(Bodies::default(), stop.clone()), work);
    written.unwrap();
}

/// While the store is full a copy that moves keeps its old row, for it has no other; clients come and go all the same.
/// [mqtt 5.5]
#[tokio::test(start_paused = true)]
async fn mqtt_5_5_a_full_store_loses_no_copy_that_moves() {
    // A sign of life, a copy, and one place more.
    let store = Arc::new(MemoryStore::new(3, 1 << 20));
    let writer = over(Arc::clone(&store) as Arc<dyn Store>);
    let stop = CancellationToken::new();
    let message = test_message("a");
    let work = async {
        writer.queued(LINE, &copy(&message, 1), None, false);
        sleep(PATIENCE).await;
        assert_eq!(tables(&store).await, "G");
        writer.queued(ONE, &copy(&message, 7), Some((LINE, 1)), false);
        for seq in 8..10 {
            writer.queued(TWO, &copy(&message, seq), None, false);
        }
        let session = writer.put(
            Bytes::from_static(b"S"),
            Some(Bytes::new()),
            For::Sessions,
            true,
        );
        sleep(PAUSE * 3).await;
        assert_eq!(tables(&store).await, "GS", "the copy keeps its old row");
        assert!(is_kept(&writer, session), "the session row is written");
        finish(&writer, ONE, 7, &message);
        finish(&writer, TWO, 9, &message);
        sleep(PAUSE * 3).await;
        assert_eq!(tables(&store).await, "QS", "the remaining copy fits");
        stop.cancel();
    };
    let (written, ()) = tokio::join!(writer.run(Bodies::default(), stop.clone()), work);
    written.unwrap();
}

/// Changes that are one are written together, however long they take to tell.
#[tokio::test]
async fn mqtt_4_3_no_group_closes_inside_a_change() {
    let (writer, _) = memory();
    let whole = writer.whole();
    let (closes, closed) = std::sync::mpsc::channel();
    let other = Arc::clone(&writer);
    let thread = std::thread::spawn(move || {
        let (changes, _) = other.close(Which::All);
        closes.send(changes.len()).unwrap();
    });
    let put = |key| writer.put(Bytes::from_static(key), None, For::Nobody, false);
    put(b"a");
    assert!(closed.recv_timeout(Duration::from_millis(50)).is_err());
    put(b"b");
    drop(whole);
    thread.join().unwrap();
    assert_eq!(closed.recv().unwrap(), 2, "both changes are in the batch");
}

/// A store whose medium can fail, after writing or before.
#[derive(Debug)]
pub(super) struct Frail {
    pub(super) rows: MemoryStore,
    fails: Mutex<Option<Fails>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Fails {
    /// It has no room.
    Refuses,
    Before,
    After,
    ForGood,
}

impl Frail {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            rows: MemoryStore::new(1000, 1 << 20),
            fails: Mutex::default(),
        })
    }

    pub(super) fn fail(&self, how: impl Into<Option<Fails>>) {
        *self.fails.lock().unwrap() = how.into();
    }
}

impl Store for Frail {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.rows.get(key)
    }

    fn compare_and_set(
        &self,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> BoxFuture<'_, Result<weida_bridge::store::Swap, StoreError>> {
        self.rows.compare_and_set(key, expected, new)
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.rows.scan(range, limit)
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        let fails = *self.fails.lock().unwrap();
        Box::pin(async move {
            // Others have their turn before it is over.
            tokio::task::yield_now().await;
            let broken = || StoreError::Io(std::io::ErrorKind::Other.into());
            match fails {
                None => self.rows.batch(batch).await,
                Some(Fails::Refuses) => Err(StoreError::Full {
                    needed: 2,
                    bound: 1,
                    unit: "entries",
                }),
                Some(Fails::Before) => Err(broken()),
                Some(Fails::After) => self.rows.batch(batch).await.and(Err(broken())),
                Some(Fails::ForGood) => Err(StoreError::Closed),
            }
        })
    }

    fn commit(&self) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        self.rows.commit()
    }

    fn stats(&self) -> BoxFuture<'_, Result<weida_bridge::store::StoreStats, StoreError>> {
        self.rows.stats()
    }
}

/// What comes and goes while nothing can be written leaves nothing behind, neither in memory nor, later, on the disk.
/// [mqtt 12.1]
#[tokio::test(start_paused = true)]
async fn mqtt_12_1_a_failing_store_costs_no_memory() {
    for how in [Fails::Before, Fails::After] {
        let store = Frail::new();
        let writer = over(Arc::clone(&store) as Arc<dyn Store>);
        let stop = CancellationToken::new();
        let message = test_message("a");
        let work = async {
            store.fail(how);
            for lane in [ONE, TWO] {
                writer.queued(lane, &copy(&message, 0), None, false);
            }
            sleep(PAUSE).await;
            assert_eq!(writer.condition(), Condition::Failing);
            for seq in 1..1000 {
                let token = writer.queued(ONE, &copy(&message, seq), None, true);
                // Whoever waited for it went away.
                assert!(!is_kept(&writer, token));
                finish(&writer, ONE, seq, &message);
                if seq % 100 == 0 {
                    sleep(PAUSE).await;
                }
            }
            let size = writer.state().pending.size();
            assert!(size < 10, "{size}");
            finish(&writer, ONE, 0, &message);
            store.fail(None);
            sleep(PAUSE * 2).await;
            assert_eq!(tables(&store.rows).await, "BQ", "{how:?}");
            finish(&writer, TWO, 0, &message);
            sleep(PAUSE).await;
            assert_eq!(tables(&store.rows).await, "", "{how:?}");
            assert_eq!(writer.condition(), Condition::Well);
            stop.cancel();
        };
        let (written, ()) = tokio::join!(writer.run(Bodies::default(), stop.clone()), work);
        written.unwrap();
    }
}

/// Nobody goes on promising what a store that is over can never keep.
#[tokio::test(start_paused = true)]
async fn mqtt_12_1_a_store_that_is_over_ends_the_writer() {
    let store = Frail::new();
    let writer = over(Arc::clone(&store) as Arc<dyn Store>);
    store.fail(Fails::ForGood);
    writer.queued(ONE, &copy(&test_message("a"), 1), None, false);
    let ended = writer
        .run(Bodies::default(), CancellationToken::new())
        .await;
    assert!(matches!(ended, Err(StoreError::Closed)), "{ended:?}");
}

/// However often a topic gets a new retained message, the store has one. [mqtt 18 #13]
#[tokio::test(start_paused = true)]
async fn mqtt_18_13_updates_of_one_topic_leave_the_store_flat() {
    let (writer, store) = memory();
    let mut bytes = Vec::new();
    for round in 0..100 {
        let message = test_message("a");
        for _ in 0..10 {
            writer.retained(&crate::session::RetainedChange {
                group: "g",
                topic: message.topic(),
                message: Some(&message),
                publisher: None,
                replaces: round > 0,
            });
        }
        write_all(&writer, Bodies::default()).await;
        bytes.push(store.stats().await.unwrap().bytes);
    }
    let rows = store.scan(Table::Retained.all(), 9).await.unwrap();
    assert_eq!(rows.len(), 1);
    assert_eq!(bytes.first(), bytes.last());
}
