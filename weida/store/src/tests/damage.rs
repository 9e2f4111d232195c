//! What each kind of damage costs, and how it is reported.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{TestStore, find, message, options, queue_key};
use crate::prefix::Key;
use crate::record::{Change, Record, SegmentName};
use crate::sim::SimulatedFs;
use crate::{DamageKind, Error, Options, Reader, Write};

const SEGMENT_BYTES: u64 = 16 << 10;
const MESSAGES: u64 = 400;
/// The size of one message's record.
const RECORD_BYTES: usize = 16 + 8 + 100;

type Files = BTreeMap<String, Vec<u8>>;

/// Returns the files of a store with messages in commits of 10, after a clean stop or a kill.
fn filled(is_closed: bool) -> Files {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    for first in (0..MESSAGES).step_by(10) {
        store.push(0, first..first + 10).unwrap();
    }
    if is_closed {
        store.writer.close().unwrap();
    }
    fs.files()
}

/// Returns the file that contains a message, and the offset of the message.
fn locate(files: &mut Files, number: u64) -> (&mut Vec<u8>, usize) {
    let mut files = files.values_mut();
    let found = files.find_map(|file| find(file, &message(number)).map(|at| (file, at)));
    found.unwrap()
}

fn reopen(files: Files) -> TestStore {
    let fs = SimulatedFs::with_files(files, 1);
    let store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    store.verify();
    store
}

#[test]
fn damage_costs_and_reports_exactly_the_damaged_records() {
    type Fault = fn(&mut Vec<u8>, usize);
    let faults: [(u64, Fault, u64); 6] = [
        (200, |file, at| file[at] ^= 1, 1),
        (399, |file, at| file[at] ^= 1, 1),
        (200, |file, at| file[at - 24] ^= 0x80, 1),
        (140, |file, at| file[at..][..4096].fill(0), 34),
        (395, |file, at| file.truncate(at), 5),
        (250, |file, at| file.truncate(at - 24), 30),
    ];
    for is_closed in [false, true] {
        for (number, fault, lost) in faults {
            let mut files = filled(is_closed);
            let (file, at) = locate(&mut files, number);
            fault(file, at);
            let store = reopen(files);
            assert_eq!(store.rows().len() as u64, MESSAGES - lost, "{number}");
            assert_eq!(store.reported(DamageKind::Lost), lost, "{number}");
            assert_eq!(store.writer.reader().usage().lost_records, lost);
        }
    }
}

/// The log has new rows, an update and a removal, with whole and with shortened keys.
#[test]
fn any_flipped_bit_is_corrected_and_two_are_not() {
    let options = || Options {
        may_correct: |_, _| true,
        ..options(SEGMENT_BYTES)
    };
    for is_closed in [false, true] {
        let fs = SimulatedFs::default();
        let mut store = TestStore::open(&fs, options()).unwrap();
        store.push(0, 0..2).unwrap();
        store.pop(0, 0..1);
        for value in [b"old", b"new"] {
            store.writer.append([[Write::Put(b"k", value)]]).unwrap();
        }
        store.writer.sync().unwrap();
        let rows = store.rows();
        if is_closed {
            store.writer.close().unwrap();
        }
        let flipped = |bits: &[usize]| {
            let mut files = fs.files();
            let (log, _) = locate(&mut files, 0);
            bits.iter().for_each(|bit| log[bit / 8] ^= 1 << (bit % 8));
            SimulatedFs::with_files(files, 1)
        };
        let end = (find(locate(&mut fs.files(), 0).0, b"new").unwrap() + 3) * 8;
        for bit in 0..end {
            let fs = flipped(&[bit]);
            let mut store = TestStore::open(&fs, options()).unwrap();
            assert_eq!(store.rows(), rows, "bit {bit}");
            store.verify();
            store.settle(false);
            assert_eq!(store.reported(DamageKind::Corrected), 1, "bit {bit}");
            assert!(!store.reported_loss());
            // Compaction has replaced the damaged file.
            let store = TestStore::open(&fs, options()).unwrap();
            store.verify();
            assert!(store.rows() == rows && store.findings.lock().is_empty());
        }
        let store = TestStore::open(&flipped(&[end - 1, end - 9]), options()).unwrap();
        assert_ne!(store.rows(), rows);
        assert_eq!(store.reported(DamageKind::Lost), 1);
    }
}

#[test]
fn missing_segment_is_reported() {
    for is_closed in [false, true] {
        for (number, lost) in [(0, 140), (200, 140), (399, 120)] {
            let mut files = filled(is_closed);
            files.retain(|_, file| find(file, &message(number)).is_none());
            let store = reopen(files);
            assert_eq!(store.rows().len() as u64, MESSAGES - lost);
            assert_eq!(store.reported(DamageKind::Lost), lost);
        }
    }
}

/// A power cut can lose the unsynced `head` file.
#[test]
fn without_the_head_only_the_last_commit_is_in_doubt() {
    let damaged = |number, fault: fn(&mut Vec<u8>, usize)| {
        let mut files = filled(false);
        files.remove("head");
        let (file, at) = locate(&mut files, number);
        fault(file, at);
        reopen(files)
    };
    let store = damaged(385, |file, at| file[at] ^= 1);
    assert_eq!(
        (store.rows().len(), store.reported(DamageKind::Lost)),
        (399, 1)
    );
    for number in [395, 399] {
        let store = damaged(number, |file, at| file[at] ^= 1);
        assert_eq!(store.rows().len(), 390);
        assert!(store.reported(DamageKind::RolledBack) >= 9);
    }
    let store = damaged(395, |file, at| file.truncate(at));
    assert_eq!(store.rows().len(), 390);
    assert!(store.reported(DamageKind::RolledBack) > 0);
}

#[test]
fn loss_is_reported_again_until_the_store_is_closed() {
    let mut files = filled(false);
    let (file, at) = locate(&mut files, MESSAGES - 1);
    file[at] ^= 1;
    let fs = SimulatedFs::with_files(files, 1);
    let open = || TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    assert_eq!(open().reported(DamageKind::Lost), 1);
    let store = open();
    assert_eq!(store.reported(DamageKind::Earlier), 1);
    store.writer.close().unwrap();
    let store = open();
    store.verify();
    assert!(!store.reported_loss());
    assert_eq!(store.writer.reader().usage().lost_records, 1);
}

#[test]
fn damaged_index_costs_no_row() {
    let mut files = filled(true);
    files.get_mut("index-b").unwrap()[20] ^= 1;
    let store = reopen(files.clone());
    assert!(store.rows().len() == 400 && !store.reported_loss());
    files.remove("index-a");
    let store = reopen(files);
    assert_eq!(store.rows().len(), 400);
    assert_eq!(store.reported(DamageKind::IndexRebuilt), 1);
}

#[test]
fn unreadable_store_is_left_untouched() {
    for is_closed in [false, true] {
        let mut zeroed = filled(is_closed);
        let mut without_log = filled(is_closed);
        zeroed.values_mut().for_each(|file| file.fill(0));
        without_log.retain(|name, _| !name.ends_with(".log"));
        let mut only_index_intact = filled(true);
        for (_, file) in only_index_intact
            .iter_mut()
            .filter(|(name, _)| name.ends_with(".log"))
        {
            file.fill(0x55);
        }
        for files in [zeroed, without_log, only_index_intact] {
            let fs = SimulatedFs::with_files(files.clone(), 1);
            let result = TestStore::open(&fs, options(SEGMENT_BYTES));
            assert!(matches!(result, Err(Error::Unreadable)));
            assert_eq!(fs.files(), files);
        }
    }
}

#[test]
fn payload_cannot_forge_a_record() {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    store.push(0, 0..1).unwrap();
    // The sender knows the format, the offset and the sequence number, but not the salt.
    let victim = queue_key(0, 0);
    let mut payload = Vec::new();
    let forged = Record {
        key: Key::Whole(&victim),
        change: Change::Delete(1),
        offset: RECORD_BYTES as u64 + 16 + 1,
        sequence: 2,
        ends_batch: true,
        follows_sync: true,
    };
    let guess = SegmentName {
        first: 1,
        ..SegmentName::default()
    };
    forged.encode(guess, &mut payload).unwrap();
    store.writer.append([[Write::Put(b"k", &payload)]]).unwrap();
    store.writer.sync().unwrap();
    let mut files = fs.files();
    locate(&mut files, 0).0[RECORD_BYTES..][..16].fill(0);
    assert_eq!(reopen(files).rows(), [(victim, message(0))].into());
}

#[test]
fn snapshot_changes_nothing_and_outlives_the_rows() {
    let fs = SimulatedFs::with_files(filled(false), 1);
    let mut store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    fs.set_pinned(true);
    let files = fs.files();
    let snapshot = Reader::open(Arc::new(fs.clone()), options(SEGMENT_BYTES)).unwrap();
    assert_eq!(fs.files(), files);
    store.pop(0, 0..MESSAGES);
    store.settle(false);
    assert_eq!(super::rows(&snapshot).len() as u64, MESSAGES);
    fs.set_pinned(false);
    store.settle(false);
    assert!(fs.used_bytes() < SEGMENT_BYTES as usize);
}

#[test]
fn damaged_update_is_not_replaced_by_the_old_value() {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(SEGMENT_BYTES)).unwrap();
    store.push(0, 0..2).unwrap();
    let key = queue_key(0, 1);
    let update = message(7);
    store.writer.append([[Write::Put(&key, &update)]]).unwrap();
    store.writer.close().unwrap();
    let mut files = fs.files();
    let (file, at) = locate(&mut files, 7);
    file[at] ^= 1;
    let store = reopen(files);
    assert_eq!(store.rows(), [(queue_key(0, 0), message(0))].into());
    assert_eq!(store.reported(DamageKind::Lost), 1);
}
