//! Stores that an earlier or a later release has written.

use std::sync::Arc;

use super::{TestStore, find, message, options, rows};
use crate::checkpoint::COPIES;
use crate::sim::{Random, SimulatedFs};
use crate::{Error, FORMAT_VERSION, OLDEST_FORMAT_VERSION, Reader};

/// The offset of a checkpoint's body, whose first byte is the version.
const BODY: usize = 12;

/// Returns the body of an intact checkpoint.
fn body(file: &[u8]) -> Option<&[u8]> {
    let len = usize::try_from(u64::from_le_bytes(*file.first_chunk()?)).ok()?;
    let body = file.get(BODY..)?.get(..len)?;
    (file[8..BODY] == crc32c::crc32c(body).to_le_bytes()).then_some(body)
}

/// Returns the versions of the intact checkpoints.
fn versions(fs: &SimulatedFs) -> Vec<u64> {
    let files = fs.files();
    let version = |copy: &str| Some(u64::from(*body(files.get(copy)?)?.first()?));
    COPIES.into_iter().filter_map(version).collect()
}

/// Returns a closed store with one message. Its checkpoints have these versions, and no padding.
fn store_of(versions: [u64; 2]) -> SimulatedFs {
    let fs = SimulatedFs::default();
    let mut store = TestStore::open(&fs, options(4096)).unwrap();
    store.push(0, 0..1).unwrap();
    store.writer.close().unwrap();
    let mut files = fs.files();
    for (copy, version) in COPIES.into_iter().zip(versions) {
        let file = files.get_mut(copy).unwrap();
        let len = body(file).unwrap().len();
        file.truncate(BODY + len);
        file[BODY] = u8::try_from(version).unwrap();
        let checksum = crc32c::crc32c(&file[BODY..]);
        file[8..BODY].copy_from_slice(&checksum.to_le_bytes());
    }
    SimulatedFs::with_files(files, 0)
}

#[test]
fn reader_opens_every_released_version_and_marks_nothing() {
    for version in OLDEST_FORMAT_VERSION..=FORMAT_VERSION {
        let fs = store_of([version; 2]);
        let before = fs.files();
        let reader = Reader::open(Arc::new(fs.clone()), options(4096)).unwrap();
        assert!(rows(&reader).into_values().eq([message(0)]));
        assert!(fs.files() == before);
    }
}

#[test]
fn unknown_version_in_either_checkpoint_is_refused_untouched() {
    for unknown in [OLDEST_FORMAT_VERSION - 1, FORMAT_VERSION + 1] {
        for versions in [[unknown, FORMAT_VERSION], [FORMAT_VERSION, unknown]] {
            let fs = store_of(versions);
            let before = fs.files();
            let opened = TestStore::open(&fs, options(4096));
            assert!(matches!(opened, Err(Error::Version(version)) if version == unknown));
            assert!(fs.files() == before);
        }
    }
}

#[test]
fn no_power_cut_leaves_a_new_row_in_a_store_of_an_older_version() {
    let mut random = Random(1);
    for starts_on_a_full_disk in [false, true] {
        let fs = store_of([OLDEST_FORMAT_VERSION; 2]);
        drop(fs.take_history());
        fs.set_free_space(starts_on_a_full_disk.then_some(0));
        let mut store = TestStore::open(&fs, options(4096)).unwrap();
        let is_marked = versions(&fs) == [FORMAT_VERSION; 2];
        assert_eq!(is_marked, !starts_on_a_full_disk);
        fs.set_free_space(None);
        store.push(0, 1..2).unwrap();

        for moment in fs.take_history().into_iter().chain([fs.clone()]) {
            for _ in 0..10 {
                let left = moment.after_power_cut(&mut random);
                let files = left.files();
                if files.values().any(|file| find(file, &message(1)).is_some()) {
                    assert_eq!(versions(&left), [FORMAT_VERSION; 2]);
                }
                let reopened = TestStore::open(&left, options(4096)).unwrap();
                assert_eq!(reopened.rows().into_values().next(), Some(message(0)));
            }
        }
    }
}
