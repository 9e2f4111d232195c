//! Tests on the simulated file system.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::sim::SimulatedFs;
use crate::{Damage, DamageKind, Error, Options, Reader, Write, Writer};

mod crash;
mod damage;
mod space;
mod versions;

/// The rows of a store. A damaged row is absent.
type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// An open store and what it has reported.
struct TestStore {
    writer: Writer,
    findings: Arc<Mutex<Vec<Damage>>>,
}

fn options(segment_bytes: u64) -> Options {
    Options {
        segment_bytes,
        ..Options::default()
    }
}

fn queue_key(queue: u16, number: u64) -> Vec<u8> {
    [&b"Q"[..], &queue.to_be_bytes(), &number.to_be_bytes()].concat()
}

fn message(number: u64) -> Vec<u8> {
    format!("message-{number:07}{:.<85}", "").into_bytes()
}

fn find(data: &[u8], wanted: &[u8]) -> Option<usize> {
    data.windows(wanted.len()).position(|part| part == wanted)
}

fn rows(reader: &Reader) -> Rows {
    let rows = reader.scan(b"", None, usize::MAX).unwrap();
    assert_eq!(rows.len() as u64, reader.usage().rows);
    let rows = rows.into_iter();
    rows.filter_map(|row| Some((row.key.to_vec(), row.value?.to_vec())))
        .collect()
}

impl TestStore {
    fn open(fs: &SimulatedFs, mut options: Options) -> Result<Self, Error> {
        let findings = Arc::<Mutex<Vec<Damage>>>::default();
        let sink = Arc::clone(&findings);
        options.on_damage = Arc::new(move |damage| sink.lock().push(damage.clone()));
        let writer = Writer::open(Arc::new(fs.clone()), options)?;
        Ok(Self { writer, findings })
    }

    fn rows(&self) -> Rows {
        rows(self.writer.reader())
    }

    fn verify(&self) {
        let reader = self.writer.reader();
        reader.verify(|_, _| ControlFlow::Continue(())).unwrap();
    }

    fn reported(&self, kind: DamageKind) -> u64 {
        let findings = self.findings.lock();
        let findings = findings.iter().filter(|damage| damage.kind == kind);
        findings.map(|damage| damage.records.max(1)).sum()
    }

    fn reported_loss(&self) -> bool {
        (self.findings.lock().iter()).any(|damage| damage.kind.is_loss())
    }

    /// Commits messages to a queue in one batch.
    fn push(&mut self, queue: u16, numbers: impl Iterator<Item = u64>) -> Result<(), Error> {
        let rows: Vec<_> = numbers.map(|n| (queue_key(queue, n), message(n))).collect();
        let batch = rows.iter().map(|(key, value)| Write::Put(key, value));
        self.writer.append([batch])?;
        self.writer.sync()
    }

    /// Removes messages without a sync.
    fn pop(&mut self, queue: u16, numbers: impl Iterator<Item = u64>) {
        let keys: Vec<_> = numbers.map(|number| queue_key(queue, number)).collect();
        let batch = keys.iter().map(|key| Write::Delete(key));
        self.writer.append([batch]).unwrap();
    }

    /// Does the maintenance of an idle store.
    fn settle(&mut self, is_short_of_space: bool) {
        for _ in 0..6 {
            self.writer.tick().unwrap();
        }
        for _ in 0..10_000 {
            if !self.writer.maintain(is_short_of_space).unwrap() {
                return;
            }
        }
        panic!("maintenance does not end");
    }
}

#[test]
fn page_ends_at_its_size_limit_but_has_at_least_one_row() {
    let mut store = TestStore::open(&SimulatedFs::default(), options(8 << 20)).unwrap();
    let value = vec![7; 100_000];
    let keys = Vec::from_iter((0..10).map(|number| queue_key(0, number)));
    let batch = keys.iter().map(|key| Write::Put(key, &value));
    store.writer.append([batch]).unwrap();
    let reader = store.writer.reader();
    let rows = |bytes| reader.scan_page(b"", None, 8, bytes).unwrap().len();
    assert_eq!([1, 250_000, u64::MAX].map(rows), [1, 3, 8]);
}

/// The keys are chosen so that keys of other lengths sort into the middle of runs.
#[test]
fn behaves_like_an_ordered_map() {
    for seed in 0..100 {
        let mut random = crate::sim::Random(seed);
        let key = |random: &mut crate::sim::Random| {
            let mut key = queue_key(
                0,
                [248, u64::MAX - 15][random.below(2)] + random.below(16) as u64,
            );
            match random.below(12) {
                0 => key.push(random.below(2) as u8),
                1 => key.truncate(random.below(key.len())),
                _ => {}
            }
            key
        };
        let mut store = TestStore::open(&SimulatedFs::default(), options(4096)).unwrap();
        let mut model = Rows::new();
        for step in 0..100 {
            let first = key(&mut random);
            let value = message(step);
            let keys = (0..=random.below(6) as u64).map(|n| crate::index::nth_key(&first, n));
            let keys: Vec<_> = keys.collect();
            let puts = random.below(3) > 0;
            let batch = keys.iter().map(|key| {
                if puts {
                    Write::Put(key, &value)
                } else {
                    Write::Delete(key)
                }
            });
            store.writer.append([batch]).unwrap();
            for key in keys {
                if puts {
                    model.insert(key.into(), value.clone());
                } else {
                    model.remove(&*key);
                };
            }
            store.writer.maintain(false).unwrap();
            let start = key(&mut random);
            let end = key(&mut random);
            let limit = random.below(20);
            let expected: Vec<_> = (model.keys())
                .filter(|key| (&start..&end).contains(key))
                .collect();
            let reader = store.writer.reader();
            let found = reader.scan(&start, Some(&end), limit).unwrap();
            let found = found.iter().map(|row| &*row.key);
            assert!(
                found.eq(expected.iter().copied().take(limit)),
                "seed {seed}"
            );
            let summary = reader.summarize(&start, Some(&end));
            assert_eq!(
                summary.map(|summary| (summary.rows, summary.last.to_vec())),
                expected
                    .last()
                    .map(|last| (expected.len() as u64, last.to_vec()))
            );
            let value = reader.get(&start).unwrap().and_then(|row| row.value);
            assert_eq!(value.as_deref(), model.get(&start).map(Vec::as_slice));
            assert_eq!(store.rows(), model, "seed {seed}");
            let bytes = model.iter().map(|(key, value)| key.len() + value.len());
            assert_eq!(reader.usage().bytes, bytes.sum::<usize>() as u64);
        }
    }
}

#[test]
fn failed_sync_stops_the_writer() {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(4096)).unwrap();
    store.push(0, 0..1).unwrap();
    fs.fail_syncs(true);
    assert!(matches!(store.push(0, 1..2), Err(Error::SyncFailed(_))));
    fs.fail_syncs(false);
    assert!(matches!(store.push(0, 2..3), Err(Error::SyncFailed(_))));
    assert!(matches!(store.writer.sync(), Err(Error::SyncFailed(_))));
}

#[test]
fn writes_resume_after_a_disk_was_read_only() {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(4096)).unwrap();
    store.push(0, 0..1).unwrap();
    fs.fail_after(0);
    for _ in 0..2 {
        assert!(matches!(store.push(0, 1..2), Err(Error::Io(_))));
    }
    fs.stop_failing();
    store.push(0, 2..3).unwrap();
    let store = TestStore::open(&fs, options(4096)).unwrap();
    assert!(store.rows().into_values().eq([message(0), message(2)]));
    assert!(!store.reported_loss());
}
