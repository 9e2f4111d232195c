//! What an engine owes after a power cut, a flipped bit and a full disk.
//!
//! An engine brings a [`Medium`]: what it writes to, with the power in the suite's hand. The suite writes numbered batches,
//! takes the power away at a moment the engine does not choose, opens again and compares with what it was told. An engine
//! whose sync does nothing fails [`power_cuts`]; its tests prove that with such an engine.

use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::super::{Batch, KeyRange, Store, StoreError, record};

/// Something an engine keeps its bytes on.
pub trait Medium {
    /// The engine.
    type Store: Store;

    /// Opens a store on what is there.
    ///
    /// # Errors
    /// As the engine says.
    fn open(&mut self) -> Result<Self::Store, StoreError>;

    /// Closes a store as a process that ends in order does.
    fn close(&mut self, store: Self::Store) {
        drop(store);
    }

    /// Lets the power go after so many more writes and syncs of the medium. A medium that cannot count them waits for
    /// [`cut`](Self::cut).
    fn fail_after(&mut self, operations: u32) {
        let _: u32 = operations;
    }

    /// Takes the power away, if it is still there. What was written after the last completed sync is kept, lost or torn, as
    /// the dice say.
    fn cut(&mut self, store: Self::Store, dice: &mut StdRng);

    /// Flips one bit of what is stored; no store is open.
    fn flip(&mut self, dice: &mut StdRng);
}

/// A medium whose room the suite may take.
pub trait Bounded: Medium {
    /// From now on so many more bytes fit; `None` is as many as before.
    fn room(&mut self, bytes: Option<u64>);
}

/// Cuts the power so many times, each time in the middle of writes, and compares what is there with what was told.
///
/// # Panics
/// When an acknowledged batch is gone, when half a batch is there, or when the store does not open.
pub async fn power_cuts<M: Medium>(medium: &mut M, cuts: u64) {
    let mut lanes = [Lane::new(0), Lane::new(1), Lane::new(2)];
    for seed in 0..cuts {
        let mut dice = StdRng::seed_from_u64(seed);
        let store = reopen(medium);
        for lane in &mut lanes {
            lane.compare(&store).await;
        }
        medium.fail_after(dice.random_range(1..60));
        let steps = dice.random_range(1..12);
        let [one, two, three] = &mut lanes;
        tokio::join!(
            one.write(&store, steps),
            two.write(&store, steps + 3),
            three.write(&store, steps + 5)
        );
        medium.cut(store, &mut dice);
    }
    let store = reopen(medium);
    for lane in &mut lanes {
        lane.compare(&store).await;
    }
    let told: u64 = lanes.iter().map(|lane| lane.told).sum();
    assert!(told >= cuts, "too few batches were acknowledged: {told}");
}

fn reopen<M: Medium>(medium: &mut M) -> M::Store {
    match medium.open() {
        Ok(store) => store,
        Err(error) => panic!("after a power cut: the store does not open: {error:?}"),
    }
}

/// One writer with keys of its own. After its n-th batch three marks say n, and a queue holds the last few numbers.
#[derive(Debug)]
struct Lane {
    number: u8,
    /// Last batch whose token said that it is safe.
    told: u64,
    /// Last batch that was begun.
    begun: u64,
}

/// Rows in a lane's queue.
const QUEUE: u64 = 5;
const MARKS: u8 = 3;

impl Lane {
    const fn new(number: u8) -> Self {
        Self {
            number,
            told: 0,
            begun: 0,
        }
    }

    fn mark(&self, mark: u8) -> Bytes {
        Bytes::copy_from_slice(&[b'm', self.number, mark])
    }

    fn row(&self, number: u64) -> Bytes {
        let mut key = vec![b'q', self.number];
        key.extend(number.to_be_bytes());
        key.into()
    }

    fn next(&mut self) -> Batch {
        self.begun += 1;
        let number = self.begun;
        let mut batch = Batch::new();
        for mark in 0..MARKS {
            let key = self.mark(mark);
            let value = value(&key, number);
            batch = batch.put(key, value);
        }
        let key = self.row(number);
        let value = value(&key, number);
        batch = batch.put(key, value);
        if let Some(done) = number.checked_sub(QUEUE) {
            batch = batch.delete(self.row(done));
        }
        batch
    }

    async fn write(&mut self, store: &dyn Store, steps: u64) {
        for _ in 0..steps {
            let batch = self.next();
            let number = self.begun;
            let Ok(token) = store.batch(batch).await else {
                return;
            };
            if token.await.is_err() {
                return;
            }
            self.told = number;
        }
        // One more that nobody waits for: the power goes while it is on its way.
        let _: Result<_, _> = tokio::time::timeout(Duration::ZERO, store.batch(self.next())).await;
    }

    async fn compare(&mut self, store: &dyn Store) {
        let mut marks = [0; MARKS as usize];
        for (mark, number) in (0..MARKS).zip(&mut marks) {
            let key = self.mark(mark);
            *number = read(store, &key).await.unwrap_or(0);
        }
        let [found, ..] = marks;
        assert_eq!(
            marks, [found; MARKS as usize],
            "after a power cut: half a batch is there"
        );
        assert!(
            found >= self.told,
            "after a power cut: an acknowledged write is gone: batch {} was safe, {found} is there",
            self.told
        );
        assert!(
            found <= self.begun,
            "after a power cut: found a batch that was never written"
        );
        let rows = store
            .scan(KeyRange::prefix(vec![b'q', self.number]), 100)
            .await
            .expect("after a power cut: the store scans");
        let queue: Vec<Bytes> = rows.into_iter().map(|(key, _)| key).collect();
        let expected: Vec<Bytes> = (found.saturating_sub(QUEUE - 1).max(1)..=found)
            .map(|number| self.row(number))
            .collect();
        assert_eq!(queue, expected, "after a power cut: half a batch is there");
        self.told = found;
        self.begun = found;
    }
}

/// The value that a key has after the n-th batch: of many lengths, so that pages split and join.
fn value(key: &[u8], number: u64) -> Bytes {
    let length = usize::try_from(number * 389 % 1500).expect("a small number");
    record::seal(key, 1, &(number, Bytes::from(vec![0xa5; length])))
}

async fn read(store: &dyn Store, key: &Bytes) -> Option<u64> {
    let record = store.get(key.clone()).await.expect("the store reads")?;
    let (number, _): (u64, Bytes) =
        record::open(key, 1, &record).expect("what is read is what was written");
    Some(number)
}

/// How many rows [`bit_flip`] writes.
pub const FLIP_ROWS: u64 = 400;

/// Flips one bit of a store that was closed in order, and reads everything again. Gives how many rows are lost.
///
/// # Errors
/// What the engine says when it refuses to open; that is honest, if not helpful.
///
/// # Panics
/// When a row comes back as something that was never written and passes its checksum, or a store that opened does not
/// work.
pub async fn bit_flip<M: Medium>(medium: &mut M, seed: u64) -> Result<u64, StoreError> {
    let store = medium.open().expect("a new store opens");
    let key = |number: u64| Bytes::from([&b"f"[..], &number.to_be_bytes()].concat());
    for first in (0..FLIP_ROWS).step_by(40) {
        let mut batch = Batch::new();
        for number in first..first + 40 {
            batch = batch.put(key(number), value(&key(number), number));
        }
        let written = store.batch(batch).await.expect("the store writes");
        written.await.expect("the store syncs");
    }
    medium.close(store);
    medium.flip(&mut StdRng::seed_from_u64(seed));
    let store = medium.open()?;
    let mut lost = 0;
    for number in 0..FLIP_ROWS {
        let key = key(number);
        let found = match store.get(key.clone()).await {
            Ok(Some(record)) => record::open::<(u64, Bytes)>(&key, 1, &record),
            Ok(None) => {
                lost += 1;
                continue;
            }
            Err(error) => Err(error),
        };
        match found {
            Ok((found, _)) => assert_eq!(found, number, "the row has another row's contents"),
            Err(StoreError::Corrupt { .. }) => lost += 1,
            Err(error) => panic!("one flipped bit: {error:?}"),
        }
    }
    // A damaged store is a working store.
    let written = store.put(Bytes::from_static(b"new"), Bytes::from_static(b"1"));
    let written = written.await.expect("a store that was damaged writes");
    written.await.expect("a store that was damaged syncs");
    medium.close(store);
    Ok(lost)
}

/// Fills the disk, and gives the room back: what was told stays, and writing goes on without a new start.
///
/// # Panics
/// When an acknowledged row is gone, or the store does not come back.
pub async fn full_disk<M: Bounded>(medium: &mut M) {
    let store = medium.open().expect("a new store opens");
    let key = |number: u64| Bytes::from(number.to_be_bytes().to_vec());
    let write = async |number: u64| -> Result<(), StoreError> {
        let value = record::seal(&key(number), 1, &Bytes::from(vec![7; 20_000]));
        store.put(key(number), value).await?.await
    };
    write(0).await.expect("the disk has free space");
    medium.room(Some(200_000));
    let mut told = 0;
    let refused = loop {
        match write(told + 1).await {
            Ok(()) => told += 1,
            Err(error) => break error,
        }
        assert!(told < 100, "writes keep succeeding on a full disk");
    };
    assert!(
        matches!(refused, StoreError::Io(_) | StoreError::DiskFull { .. }),
        "unexpected error for a full disk: {refused:?}"
    );
    medium.room(None);
    // The engine may wait a moment before it tries the disk again.
    let mut tries = 0;
    while let Err(error) = write(told + 2).await {
        tries += 1;
        assert!(
            tries < 200,
            "the store did not recover after space was freed: {error:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for number in (0..=told).chain([told + 2]) {
        let found = store.get(key(number)).await.expect("the store reads");
        assert!(found.is_some(), "acknowledged row {number} is missing");
    }
    medium.close(store);
}
