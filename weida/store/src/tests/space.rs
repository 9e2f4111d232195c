//! The use of disk space and memory.

use super::{TestStore, message, options, queue_key};
use crate::sim::{Random, SimulatedFs};
use crate::{Options, Write};

const SEGMENT_BYTES: u64 = 16 << 10;

/// Fills the disk with two queues. One message in 50 belongs to the second.
fn fill(fs: &SimulatedFs) -> (TestStore, u64) {
    let mut store = TestStore::open(fs, options(SEGMENT_BYTES)).unwrap();
    fs.set_free_space(Some(20 * SEGMENT_BYTES as usize));
    let mut count = 0;
    loop {
        let pushed = store.push(0, count..count + 10);
        match pushed {
            Ok(()) => count += 10,
            Err(error) if error.is_disk_full() => return (store, count),
            Err(error) => panic!("{error}"),
        }
        if count % 50 == 0 {
            drop(store.push(1, count..count + 1));
        }
        drop(store.writer.maintain(false));
    }
}

/// No segment becomes dead by itself, so this needs compaction without free space.
#[test]
fn full_disk_recovers_as_the_queue_drains() {
    for restarts in [false, true] {
        let fs = SimulatedFs::default();
        let (mut store, count) = fill(&fs);
        fs.set_free_space(Some(0));
        if restarts {
            store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
        }
        let mut kept = store.rows();
        kept.retain(|key, _| *key >= queue_key(1, 0));
        let syncs = fs.syncs();
        (0..count).for_each(|number| store.pop(0, number..number + 1));
        assert!(fs.syncs() - syncs <= 2, "removals need no sync");
        store.writer.sync().unwrap();
        let after_cut = fs.after_power_cut(&mut Random(1));
        let recovered = TestStore::open(&after_cut, options(SEGMENT_BYTES)).unwrap();
        assert_eq!(recovered.rows(), kept);
        store.settle(true);
        assert_eq!(store.rows(), kept);
        assert!(fs.used_bytes() < 2 * SEGMENT_BYTES as usize);
        store.push(0, 0..count * 3 / 4).unwrap();
        assert!(!store.reported_loss());
    }
}

#[test]
fn updates_do_not_grow_the_store() {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    let mut random = Random(0);
    for step in 0..10_000 {
        let key = [random.below(250) as u8];
        let value = message(step);
        store.writer.append([[Write::Put(&key, &value)]]).unwrap();
        store.writer.maintain(false).unwrap();
        assert!(fs.used_bytes() < 10 * SEGMENT_BYTES as usize, "step {step}");
    }
}

#[test]
fn restarts_do_not_accumulate_files() {
    let fs = SimulatedFs::default();
    for number in 0..50 {
        let mut store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
        store.push(0, number..number + 1).unwrap();
        store.settle(false);
        store.writer.close().unwrap();
    }
    assert!(fs.files().len() < 15, "{:?}", fs.files().keys());
}

#[test]
fn index_stays_small_when_queues_interleave() {
    for (queues, max_entries) in [(1, 60), (3, 150), (50, 700)] {
        let options = Options {
            max_index_entries: 200,
            ..options(256 << 10)
        };
        let mut store = TestStore::open(&SimulatedFs::default(), options).unwrap();
        for number in 0..15_000 {
            let step = number / queues;
            store
                .push((number % queues) as u16, step..step + 1)
                .unwrap();
        }
        // The active segment is not sorted, so end it.
        store.writer.seal().unwrap();
        store.settle(false);
        let entries = store.writer.reader().usage().index_entries;
        assert!(entries <= max_entries, "{entries} for {queues} queues");
        assert_eq!(store.rows().len(), 15_000);
    }
}

#[test]
fn startup_after_a_kill_reads_only_the_tail() {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    for first in (0..10_000).step_by(20) {
        store.push(0, first..first + 20).unwrap();
        store.writer.maintain(false).unwrap();
    }
    let before = fs.read_bytes();
    let store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    assert_eq!(store.writer.reader().usage().rows, 10_000);
    assert!(fs.read_bytes() - before < 6 * SEGMENT_BYTES);
}

#[test]
fn records_of_the_busiest_queue_omit_its_prefix() {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    for number in 0..100 {
        store.push(1, number..number + 1).unwrap();
        store.push(0, number * 10..number * 10 + 10).unwrap();
    }
    store.writer.close().unwrap();
    let files = fs.files();
    let segments = files.iter().filter(|(name, _)| name.ends_with(".log"));
    let bytes: usize = segments.map(|(_, data)| data.len()).sum();
    // Only the first segment and the other queue have whole keys.
    assert!(bytes <= 1100 * (16 + 8 + 100) + (140 + 100) * 3, "{bytes}");
}
