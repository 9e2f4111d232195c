//! Fault tests of fjall on real files.
//!
//! fjall's I/O cannot be replaced, so a power loss is simulated on its journal: the tests record
//! where the journal ended at the last sync, and then keep, drop or tear what was written after
//! that.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use ::fjall::{Error, SingleWriterTxDatabase};
use rand::Rng;
use rand::rngs::StdRng;
use weida_bridge::StoreError;
use weida_testkit::store_contract::faults::{self, Medium};

use super::writer_config;
use crate::store::SyncMode;
use crate::store::disk::DiskStore;
use crate::store::fjall::{DiskSync, Fjall, JournalSync};

const SECTOR: u64 = 512;

/// More bytes than the tests write between two syncs.
const WINDOW: usize = 1 << 20;

/// The end of the written part of the journal. The file itself is preallocated.
#[derive(Debug, Clone, Default, PartialEq)]
struct Journal {
    path: PathBuf,
    end: u64,
}

impl Journal {
    fn read(folder: &Path, before: &Self) -> Self {
        let files = std::fs::read_dir(folder).unwrap();
        let journals = files.map(|file| file.unwrap().path());
        let path = journals
            .filter(|path| path.extension().is_some_and(|extension| extension == "jnl"))
            .max()
            .expect("the journal exists");
        let from = if path == before.path { before.end } else { 0 };
        let mut bytes = vec![0; WINDOW];
        let read_len = File::open(&path).unwrap().read_at(&mut bytes, from);
        let bytes = &bytes[..read_len.unwrap()];
        let written = bytes.iter().rposition(|byte| *byte != 0);
        Self {
            path,
            end: from + written.map_or(0, |last| last as u64 + 1),
        }
    }
}

/// Records the end of the journal after each completed sync.
#[derive(Debug)]
struct RecordingSync {
    real: DiskSync,
    folder: PathBuf,
    synced: Arc<Mutex<Journal>>,
}

impl JournalSync for RecordingSync {
    fn sync(&self, database: &SingleWriterTxDatabase) -> Result<(), Error> {
        self.real.sync(database)?;
        if self.real.0 != SyncMode::Off {
            let mut synced = self.synced.lock().unwrap();
            *synced = Journal::read(&self.folder, &synced);
        }
        Ok(())
    }
}

struct FjallMedium {
    folder: tempfile::TempDir,
    sync: SyncMode,
    synced: Arc<Mutex<Journal>>,
}

impl FjallMedium {
    fn new(sync: SyncMode) -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            sync,
            synced: Arc::default(),
        }
    }
}

impl Medium for FjallMedium {
    type Store = DiskStore<Fjall<RecordingSync>>;

    fn open(&mut self) -> Result<Self::Store, StoreError> {
        let disk = RecordingSync {
            real: DiskSync(self.sync),
            folder: self.folder.path().to_owned(),
            synced: Arc::clone(&self.synced),
        };
        let engine = Fjall::open_with(self.folder.path(), disk)?;
        // Opening truncates the journal to its last complete batch, and syncs it.
        *self.synced.lock().unwrap() = Journal::read(self.folder.path(), &Journal::default());
        DiskStore::start(engine, writer_config())
    }

    fn cut(&mut self, store: Self::Store, rng: &mut StdRng) {
        let synced = self.synced.lock().unwrap().clone();
        // A clean shutdown writes and syncs the rest, which is undone below.
        drop(store);
        let written = Journal::read(self.folder.path(), &synced);
        assert_eq!(
            written.path, synced.path,
            "the journal must not rotate during the test"
        );
        let surviving = match rng.random_range(0..3) {
            0 => synced.end,
            1 => written.end,
            _ => {
                let torn = rng.random_range(synced.end..=written.end);
                (torn / SECTOR * SECTOR).max(synced.end)
            }
        };
        let length = usize::try_from(written.end - surviving).unwrap();
        let file = OpenOptions::new().write(true).open(&synced.path).unwrap();
        file.write_all_at(&vec![0; length], surviving).unwrap();
    }

    fn flip(&mut self, rng: &mut StdRng) {
        let journal = Journal::read(self.folder.path(), &Journal::default());
        let offset = rng.random_range(0..journal.end);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&journal.path)
            .unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        byte[0] ^= 1 << rng.random_range(0..8);
        file.write_all_at(&byte, offset).unwrap();
    }
}

#[tokio::test]
async fn fjall_keeps_acknowledged_writes_across_power_loss() {
    faults::power_cuts(&mut FjallMedium::new(SyncMode::Group), 40).await;
}

/// Verifies that the suite detects a missing sync.
#[tokio::test]
#[should_panic(expected = "after a power cut")]
async fn fjall_without_sync_fails_the_power_loss_test() {
    faults::power_cuts(&mut FjallMedium::new(SyncMode::Off), 40).await;
}

/// A damaged journal causes an error or loses rows, but never yields a wrong row.
#[tokio::test]
async fn fjall_never_returns_corrupt_rows() {
    let (mut errors, mut lost) = (0, 0);
    for seed in 0..20 {
        match faults::bit_flip(&mut FjallMedium::new(SyncMode::Group), seed).await {
            Ok(rows) => lost += rows,
            Err(StoreError::Io(_)) => errors += 1,
            Err(error) => panic!("{error:?}"),
        }
    }
    assert!(errors + lost > 0, "no bit flip had an effect");
}

#[tokio::test]
async fn fjall_keeps_spool_and_dead_letters_across_power_loss() {
    super::routes::power_cuts(&mut FjallMedium::new(SyncMode::Group), 20).await;
}
