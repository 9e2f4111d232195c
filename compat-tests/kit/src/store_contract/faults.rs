//! Fault tests for durable stores: power loss, a flipped bit and a full disk.
//!
//! An implementation provides a [`Medium`], a simulated disk that the tests control. They write
//! numbered batches, cut the power at a random moment, reopen the store and compare its contents
//! with the acknowledged writes. A store that does not sync fails [`power_cuts`].

use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use weida_engine::store::{Batch, KeyRange, Store, StoreError, record};

/// A simulated disk below a store.
pub trait Medium {
    /// The store under test.
    type Store: Store;

    /// Opens a store on the medium's current contents.
    ///
    /// # Errors
    /// Returns the store's error.
    fn open(&mut self) -> Result<Self::Store, StoreError>;

    /// Closes a store cleanly.
    fn close(&mut self, store: Self::Store) {
        drop(store);
    }

    /// Cuts the power after this many more writes and syncs. A medium that cannot count operations
    /// ignores this call, and loses power only in [`cut`](Self::cut).
    fn fail_after(&mut self, operations: u32) {
        let _: u32 = operations;
    }

    /// Cuts the power. Data written after the last completed sync is randomly kept, lost or torn.
    fn cut(&mut self, store: Self::Store, rng: &mut StdRng);

    /// Flips one stored bit. Called while no store is open.
    fn flip(&mut self, rng: &mut StdRng);
}

/// A medium whose free space can be limited.
pub trait BoundedMedium: Medium {
    /// Limits the free space to `bytes`, or removes the limit.
    fn set_free_space(&mut self, bytes: Option<u64>);
}

/// Cuts the power `cuts` times during writes, and checks the store after each cut.
///
/// # Panics
/// Panics if an acknowledged batch is lost, a batch is incomplete, or the store does not open.
pub async fn power_cuts<M: Medium>(medium: &mut M, cuts: u64) {
    let mut writers = [Writer::new(0), Writer::new(1), Writer::new(2)];
    for seed in 0..cuts {
        let mut rng = StdRng::seed_from_u64(seed);
        let store = reopen(medium);
        for writer in &mut writers {
            writer.assert_recovered(&store).await;
        }
        medium.fail_after(rng.random_range(1..60));
        let steps = rng.random_range(1..12);
        let [one, two, three] = &mut writers;
        tokio::join!(
            one.write(&store, steps),
            two.write(&store, steps + 3),
            three.write(&store, steps + 5)
        );
        medium.cut(store, &mut rng);
    }
    let store = reopen(medium);
    for writer in &mut writers {
        writer.assert_recovered(&store).await;
    }
    let acked: u64 = writers.iter().map(|writer| writer.acked).sum();
    assert!(acked >= cuts, "too few batches were acknowledged: {acked}");
}

fn reopen<M: Medium>(medium: &mut M) -> M::Store {
    match medium.open() {
        Ok(store) => store,
        Err(error) => panic!("failed to open the store after a power cut: {error:?}"),
    }
}

/// A writer with its own keys. Its n-th batch sets three marker rows to n, appends row n to a queue
/// and deletes the oldest queue row.
#[derive(Debug)]
struct Writer {
    number: u8,
    /// The last batch whose commit token resolved successfully.
    acked: u64,
    /// The last batch that was started.
    started: u64,
}

/// The number of rows in a writer's queue.
const QUEUE_ROWS: u64 = 5;
const MARKERS: u8 = 3;

impl Writer {
    const fn new(number: u8) -> Self {
        Self {
            number,
            acked: 0,
            started: 0,
        }
    }

    fn marker(&self, marker: u8) -> Bytes {
        Bytes::copy_from_slice(&[b'm', self.number, marker])
    }

    fn row(&self, number: u64) -> Bytes {
        let mut key = vec![b'q', self.number];
        key.extend(number.to_be_bytes());
        key.into()
    }

    fn next_batch(&mut self) -> Batch {
        self.started += 1;
        let number = self.started;
        let mut batch = Batch::new();
        for marker in 0..MARKERS {
            let key = self.marker(marker);
            let value = value(&key, number);
            batch = batch.put(key, value);
        }
        let key = self.row(number);
        let value = value(&key, number);
        batch = batch.put(key, value);
        if let Some(done) = number.checked_sub(QUEUE_ROWS) {
            batch = batch.delete(self.row(done));
        }
        batch
    }

    async fn write(&mut self, store: &dyn Store, steps: u64) {
        for _ in 0..steps {
            let batch = self.next_batch();
            let number = self.started;
            let Ok(token) = store.batch(batch).await else {
                return;
            };
            if token.await.is_err() {
                return;
            }
            self.acked = number;
        }
        // Start one more batch without waiting, so that the power fails while it is in progress.
        let _: Result<_, _> =
            tokio::time::timeout(Duration::ZERO, store.batch(self.next_batch())).await;
    }

    async fn assert_recovered(&mut self, store: &dyn Store) {
        let mut markers = [0; MARKERS as usize];
        for (marker, number) in (0..MARKERS).zip(&mut markers) {
            let key = self.marker(marker);
            *number = read(store, &key).await.unwrap_or(0);
        }
        let [found, ..] = markers;
        assert_eq!(
            markers, [found; MARKERS as usize],
            "after a power cut: a batch was only partly applied"
        );
        assert!(
            found >= self.acked,
            "after a power cut: an acknowledged write was lost: batch {} was acknowledged, but the store has batch {found}",
            self.acked
        );
        assert!(
            found <= self.started,
            "after a power cut: found a batch that was never written"
        );
        let rows = store
            .scan(KeyRange::prefix(vec![b'q', self.number]), 100)
            .await
            .expect("scan failed after a power cut");
        let queue: Vec<Bytes> = rows.into_iter().map(|(key, _)| key).collect();
        let expected: Vec<Bytes> = (found.saturating_sub(QUEUE_ROWS - 1).max(1)..=found)
            .map(|number| self.row(number))
            .collect();
        assert_eq!(
            queue, expected,
            "after a power cut: a batch was only partly applied"
        );
        self.acked = found;
        self.started = found;
    }
}

/// Returns the value of `key` after batch `number`. The lengths vary, so that pages split and
/// merge.
fn value(key: &[u8], number: u64) -> Bytes {
    let length = usize::try_from(number * 389 % 1500).expect("the length is below 1500");
    record::encode(key, 1, &(number, Bytes::from(vec![0xa5; length])))
}

async fn read(store: &dyn Store, key: &Bytes) -> Option<u64> {
    let record = store.get(key.clone()).await.expect("get failed")?;
    let (number, _): (u64, Bytes) =
        record::decode(key, 1, &record).expect("the stored record is corrupt");
    Some(number)
}

/// The number of rows that [`bit_flip`] writes.
pub const FLIP_ROWS: u64 = 400;

/// Flips one bit in a cleanly closed store, reads all rows, and returns the number of lost rows.
///
/// # Errors
/// Returns the store's error if it does not open. The contract allows that.
///
/// # Panics
/// Panics if a row has wrong contents but a valid checksum, or if the reopened store does not work.
pub async fn bit_flip<M: Medium>(medium: &mut M, seed: u64) -> Result<u64, StoreError> {
    let store = medium.open().expect("failed to open a new store");
    let key = |number: u64| Bytes::from([&b"f"[..], &number.to_be_bytes()].concat());
    for first in (0..FLIP_ROWS).step_by(40) {
        let mut batch = Batch::new();
        for number in first..first + 40 {
            batch = batch.put(key(number), value(&key(number), number));
        }
        let written = store.batch(batch).await.expect("write failed");
        written.await.expect("commit failed");
    }
    medium.close(store);
    medium.flip(&mut StdRng::seed_from_u64(seed));
    let store = medium.open()?;
    let mut lost = 0;
    for number in 0..FLIP_ROWS {
        let key = key(number);
        let found = match store.get(key.clone()).await {
            Ok(Some(record)) => record::decode::<(u64, Bytes)>(&key, 1, &record),
            Ok(None) => {
                lost += 1;
                continue;
            }
            Err(error) => Err(error),
        };
        match found {
            Ok((found, _)) => assert_eq!(found, number, "the row has another row's contents"),
            Err(StoreError::Corrupt { .. }) => lost += 1,
            Err(error) => panic!("unexpected error after a bit flip: {error:?}"),
        }
    }
    // A damaged store must still accept writes.
    let written = store.put(Bytes::from_static(b"new"), Bytes::from_static(b"1"));
    let written = written.await.expect("write to the damaged store failed");
    written.await.expect("commit to the damaged store failed");
    medium.close(store);
    Ok(lost)
}

/// Fills the disk and frees it again. Acknowledged rows must survive, and writes must resume
/// without reopening the store.
///
/// # Panics
/// Panics if an acknowledged row is lost, or if the store does not recover.
pub async fn full_disk<M: BoundedMedium>(medium: &mut M) {
    let store = medium.open().expect("failed to open a new store");
    let key = |number: u64| Bytes::from(number.to_be_bytes().to_vec());
    let write = async |number: u64| -> Result<(), StoreError> {
        let value = record::encode(&key(number), 1, &Bytes::from(vec![7; 20_000]));
        store.put(key(number), value).await?.await
    };
    write(0)
        .await
        .expect("write failed although the disk has free space");
    medium.set_free_space(Some(200_000));
    let mut acked = 0;
    let error = loop {
        match write(acked + 1).await {
            Ok(()) => acked += 1,
            Err(error) => break error,
        }
        assert!(acked < 100, "writes keep succeeding on a full disk");
    };
    assert!(
        matches!(
            error,
            StoreError::Io(_) | StoreError::DiskFull { .. } | StoreError::NoSpace(_)
        ),
        "unexpected error for a full disk: {error:?}"
    );
    medium.set_free_space(None);
    // The store may back off before it retries the disk.
    let mut tries = 0;
    while let Err(error) = write(acked + 2).await {
        tries += 1;
        assert!(
            tries < 200,
            "the store did not recover after space was freed: {error:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for number in (0..=acked).chain([acked + 2]) {
        let found = store.get(key(number)).await.expect("get failed");
        assert!(found.is_some(), "acknowledged row {number} is missing");
    }
    medium.close(store);
}
