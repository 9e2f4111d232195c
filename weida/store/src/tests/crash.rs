//! The crash test. Each seed runs a random workload, and recovers from a power cut at every write
//! and sync of it. Some of those recoveries lose power again at every step, and some follow a kill
//! or a kill and damage. `WEIDA_SEEDS` sets the number of seeds, and `WEIDA_SEED` replays one.

use std::ops::Range;
use std::sync::Arc;

use super::{Rows, TestStore, options, queue_key};
use crate::prefix::NUMBER_BYTES;
use crate::record::{HEADER_BYTES, SegmentName, records};
use crate::sim::{Random, SimulatedFs};
use crate::{DamageKind, Error, Import, Options, Write};

const SEGMENT_BYTES: u64 = 768;

fn seeds() -> Range<u64> {
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().unwrap());
    match number("WEIDA_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("WEIDA_SEEDS").unwrap_or(20),
    }
}

fn open(fs: &SimulatedFs) -> Result<TestStore, Error> {
    let options = Options {
        max_index_entries: 8,
        ..options(SEGMENT_BYTES)
    };
    TestStore::open(fs, options)
}

/// A run of a workload.
struct Workload {
    random: Random,
    /// The rows after each batch.
    states: Vec<Rows>,
    /// The index of the last state that was acknowledged.
    acked: usize,
    queues: [Range<u64>; 3],
    /// The file system before each operation, and the states that it may recover to.
    moments: Vec<(SimulatedFs, Range<usize>)>,
}

impl Workload {
    fn run(seed: u64) -> Self {
        let mut this = Self {
            random: Random(seed),
            states: vec![Rows::new()],
            acked: 0,
            queues: [0..0, 250..250, 7..7],
            moments: Vec::new(),
        };
        let fs = SimulatedFs::with_files([].into(), seed);
        drop(fs.take_history());
        let mut store = open(&fs).unwrap();
        for _ in 0..24 {
            let mut is_synced = false;
            match this.random.below(16) {
                0 => store = open(&fs).unwrap(),
                1 => {
                    store.writer.close().unwrap();
                    store = open(&fs).unwrap();
                    is_synced = true;
                }
                2 | 3 => store.settle(this.random.below(2) == 0),
                4 => drop(store.writer.maintain(false).unwrap()),
                5 => {
                    this.append_on_full_disk(&fs, &mut store);
                    is_synced = true;
                }
                _ => {
                    this.append(&mut store).unwrap();
                    is_synced = this.random.below(4) > 0;
                    if is_synced {
                        store.writer.sync().unwrap();
                    }
                }
            }
            let allowed = this.acked..this.states.len();
            let history = fs.take_history().into_iter();
            this.moments.extend(history.map(|fs| (fs, allowed.clone())));
            if is_synced {
                this.acked = this.states.len() - 1;
            }
        }
        this.moments.push((fs, this.acked..this.states.len()));
        this
    }

    /// Appends and compacts with almost no free space, and then syncs with enough of it.
    fn append_on_full_disk(&mut self, fs: &SimulatedFs, store: &mut TestStore) {
        let before = self.states[self.states.len() - 1].clone();
        fs.set_free_space(Some(self.random.below(120).saturating_sub(40)));
        if self.append(store).is_err() {
            self.states.push(before);
        }
        drop(store.writer.maintain(true));
        fs.set_free_space(None);
        store.writer.sync().unwrap();
    }

    fn append(&mut self, store: &mut TestStore) -> Result<(), Error> {
        let batches: Vec<_> = (0..=self.random.below(2)).map(|_| self.batch()).collect();
        let batches = batches.iter().map(|batch| {
            batch.iter().map(|(key, value)| match value {
                Some(value) => Write::Put(key, value),
                None => Write::Delete(key),
            })
        });
        store.writer.append(batches)
    }

    /// Returns a batch of queue operations and updates. Every value is unique.
    fn batch(&mut self) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let mut changes = Vec::new();
        for _ in 0..=self.random.below(3) {
            let id = self.random.below(3);
            let queue = &mut self.queues[id];
            let count = 1 + self.random.below(3);
            let key = |number| queue_key(id as u16, number);
            match self.random.below(8) {
                0..3 => {
                    changes.extend((queue.end..).take(count).map(|number| (key(number), true)));
                    queue.end += count as u64;
                }
                3..6 => changes.extend(queue.take(count + 1).map(|number| (key(number), false))),
                6 => changes.push((key(queue.start + count as u64), id > 0)),
                _ => changes.push((vec![b'S', count as u8], id > 0)),
            }
        }
        let mut state = self.states[self.states.len() - 1].clone();
        let mut batch = Vec::new();
        for (key, puts) in changes {
            let tag = self.random.below(1 << 30);
            let filler = ".".repeat(self.random.below(60));
            let value = puts.then(|| format!("<{tag}{filler}>").into_bytes());
            match &value {
                Some(value) => state.insert(key.clone(), value.clone()),
                None => state.remove(&key),
            };
            batch.push((key, value));
        }
        self.states.push(state);
        batch
    }
}

/// Recovers from a power cut. The rows must be exactly one of `allowed`, and the store must work.
fn check_power_cut(fs: &SimulatedFs, allowed: &[Rows], random: &mut Random, again: bool) {
    let fs = fs.after_power_cut(random);
    if again {
        drop(fs.take_history());
    }
    let mut store = open(&fs).unwrap();
    let mut rows = store.rows();
    assert!(allowed.contains(&rows), "an acknowledged or partial batch");
    store.verify();
    assert_eq!(store.reported(DamageKind::Lost), 0);
    assert_eq!(store.reported(DamageKind::IndexRebuilt), 0);
    if again {
        for fs in fs.take_history() {
            check_power_cut(&fs, allowed, random, false);
        }
        store.settle(false);
        let before = rows.clone();
        store.push(9, 0..1).unwrap();
        rows.insert(queue_key(9, 0), super::message(0));
        let allowed = [before, rows];
        for fs in fs.take_history() {
            check_power_cut(&fs, &allowed, random, false);
        }
        check_power_cut(&fs, &allowed[1..], random, false);
    }
}

/// Restarts after a kill, which leaves writes unsynced, and cuts the power at every step.
fn check_kill(fs: &SimulatedFs, allowed: &[Rows], random: &mut Random) {
    drop(fs.take_history());
    open(fs).unwrap().writer.close().unwrap();
    for fs in fs.take_history() {
        check_power_cut(&fs, allowed, random, false);
    }
}

/// Damages one file after a kill, and then cuts the power at every step of the repair.
fn check_damage(fs: &SimulatedFs, allowed: &[Rows], random: &mut Random) {
    let mut files = fs.files();
    let Some(name) = files.keys().nth(random.below(files.len().max(1))).cloned() else {
        return;
    };
    let before = files.remove(&name).unwrap();
    let mut after = before.clone();
    let at = random.below(before.len().max(1));
    let end = before.len().min(at + 1 + random.below(200));
    match random.below(5) {
        _ if before.is_empty() => {}
        0 => after[at] ^= 1 << random.below(8),
        1 => after[at..end].fill(0),
        2 => after[at..end].fill_with(|| random.below(256) as u8),
        3 => after.truncate(at),
        _ => after.clear(),
    }
    if !after.is_empty() || random.below(2) == 0 {
        files.insert(name, after.clone());
    }
    let is_hit = |key: &[u8], value: &[u8]| {
        let starts = (0..before.len()).filter(|at| before[*at..].starts_with(value));
        let mut records = starts.map(|at| {
            let is_whole = before[..at].ends_with(key);
            let key_len = if is_whole { key.len() } else { NUMBER_BYTES };
            at - key_len - HEADER_BYTES as usize..at + value.len()
        });
        records.any(|record| after.get(record.clone()) != before.get(record))
    };
    let is_any_hit = |key: &[u8]| {
        (allowed.iter()).any(|state| state.get(key).is_some_and(|value| is_hit(key, value)))
    };
    let check = |fs: &SimulatedFs| {
        let store = match open(fs) {
            Err(Error::Unreadable) => {
                let files = fs.files();
                for (name, data) in &files {
                    let name = SegmentName::parse(name);
                    assert!(name.is_none_or(|name| records(name, 0, data).next().is_none()));
                }
                return None;
            }
            result => result.unwrap(),
        };
        store.verify();
        let rows = store.rows();
        for key in allowed.iter().flat_map(Rows::keys).chain(rows.keys()) {
            if allowed.iter().all(|state| state.get(key) != rows.get(key)) {
                assert!(store.reported_loss(), "a loss was not reported");
                let may_be_absent = allowed.iter().any(|state| !state.contains_key(key));
                assert!(
                    may_be_absent || is_any_hit(key),
                    "an intact record was lost"
                );
            }
        }
        Some(store)
    };
    let fs = SimulatedFs::with_files(files, random.below(1 << 30) as u64);
    drop(fs.take_history());
    let Some(mut store) = check(&fs) else { return };
    store.settle(false);
    store.writer.discard_damage().unwrap();
    for fs in fs.take_history() {
        check(&fs.after_power_cut(random));
    }
}

/// Names the seed of a failed run.
struct SeedGuard(u64);

impl Drop for SeedGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with seed {}", self.0);
        }
    }
}

#[test]
fn no_fault_loses_an_intact_acknowledged_record() {
    let mut cuts = 0;
    for seed in seeds() {
        let _guard = SeedGuard(seed);
        let Workload {
            mut random,
            states,
            moments,
            ..
        } = Workload::run(seed);
        for (fs, allowed) in &moments {
            let allowed = &states[allowed.clone()];
            let again = random.below(50) == 0;
            check_power_cut(fs, allowed, &mut random, again);
            if random.below(12) == 0 {
                check_damage(fs, allowed, &mut random);
            }
            if random.below(25) == 0 {
                check_kill(fs, allowed, &mut random);
            }
        }
        cuts += moments.len();
    }
    println!("{} seeds, {cuts} power cuts", seeds().count());
}

/// An interrupted import leaves the old store, the new one, or one that refuses to open.
#[test]
fn interrupted_import_is_never_mistaken_for_a_store() {
    for seed in seeds() {
        let _guard = SeedGuard(seed);
        let mut random = Random(seed);
        let fs = SimulatedFs::with_files([].into(), seed);
        let mut old = Rows::new();
        let replaces = seed % 2 == 0;
        if replaces {
            let mut store = open(&fs).unwrap();
            store.push(1, 0..10).unwrap();
            old = store.rows();
        }
        let new: Rows = (0..20)
            .map(|n| (queue_key(0, n), super::message(n)))
            .collect();
        let import = |fs: &SimulatedFs| {
            let options = options(SEGMENT_BYTES);
            let mut import = Import::begin(Arc::new(fs.clone()), options, || Ok(())).unwrap();
            for (key, value) in &new {
                import.put([(&**key, &**value)]).unwrap();
            }
            import.finish().unwrap();
        };
        drop(fs.take_history());
        import(&fs);
        for fs in fs.take_history() {
            let fs = fs.after_power_cut(&mut random);
            match open(&fs) {
                Ok(store) => assert!(store.rows() == old || store.rows() == new),
                Err(Error::Incomplete) if random.below(8) == 0 => {
                    import(&fs);
                    assert_eq!(open(&fs).unwrap().rows(), new);
                }
                Err(error) => assert!(matches!(error, Error::Incomplete), "{error}"),
            }
        }
        let fs = fs.after_power_cut(&mut random);
        assert_eq!(open(&fs).unwrap().rows(), new);
    }
}
