//! fjall on real files. It has no seam below its files, so the suite does to its journal what a power cut does: the end
//! of the journal at the last completed sync is noted, and what was written behind it is kept, lost or torn.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use ::fjall::{Error, SingleWriterTxDatabase};
use rand::Rng;
use rand::rngs::StdRng;
use weida_bridge::StoreError;
use weida_bridge::store::contract::faults::{self, Medium};

use super::rules;
use crate::store::SyncMode;
use crate::store::disk::DiskStore;
use crate::store::fjall::{Disk, Fjall, RealDisk};

const SECTOR: u64 = 512;

/// More than the suite writes between two syncs.
const WINDOW: usize = 1 << 20;

/// Where the written part of the journal ends: the file itself is longer.
#[derive(Debug, Clone, Default, PartialEq)]
struct Journal {
    path: PathBuf,
    end: u64,
}

impl Journal {
    fn of(folder: &Path, before: &Self) -> Self {
        let files = std::fs::read_dir(folder).unwrap();
        let journals = files.map(|file| file.unwrap().path());
        let path = journals
            .filter(|path| path.extension().is_some_and(|it| it == "jnl"))
            .max()
            .expect("the journal exists");
        let from = if path == before.path { before.end } else { 0 };
        let mut bytes = vec![0; WINDOW];
        let got = File::open(&path).unwrap().read_at(&mut bytes, from);
        let bytes = &bytes[..got.unwrap()];
        let written = bytes.iter().rposition(|byte| *byte != 0);
        Self {
            path,
            end: from + written.map_or(0, |last| last as u64 + 1),
        }
    }
}

/// Notes what is safe when, and only when, a sync was completed.
#[derive(Debug)]
struct WatchedDisk {
    real: RealDisk,
    folder: PathBuf,
    synced: Arc<Mutex<Journal>>,
}

impl Disk for WatchedDisk {
    fn sync(&self, database: &SingleWriterTxDatabase) -> Result<(), Error> {
        self.real.sync(database)?;
        if self.real.0 != SyncMode::Off {
            let mut synced = self.synced.lock().unwrap();
            *synced = Journal::of(&self.folder, &synced);
        }
        Ok(())
    }
}

struct Machine {
    folder: tempfile::TempDir,
    sync: SyncMode,
    synced: Arc<Mutex<Journal>>,
}

impl Machine {
    fn new(sync: SyncMode) -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            sync,
            synced: Arc::default(),
        }
    }
}

impl Medium for Machine {
    type Store = DiskStore<Fjall<WatchedDisk>>;

    fn open(&mut self) -> Result<Self::Store, StoreError> {
        let disk = WatchedDisk {
            real: RealDisk(self.sync),
            folder: self.folder.path().to_owned(),
            synced: Arc::clone(&self.synced),
        };
        let engine = Fjall::open_on(self.folder.path(), disk)?;
        // What a start finds, it has cut to its last whole batch and synced.
        *self.synced.lock().unwrap() = Journal::of(self.folder.path(), &Journal::default());
        DiskStore::start(engine, rules())
    }

    fn cut(&mut self, store: Self::Store, dice: &mut StdRng) {
        let safe = self.synced.lock().unwrap().clone();
        // Ending in order writes and syncs the rest; none of that counts.
        drop(store);
        let written = Journal::of(self.folder.path(), &safe);
        assert_eq!(
            written.path, safe.path,
            "the journal must not rotate during the test"
        );
        let kept = match dice.random_range(0..3) {
            0 => safe.end,
            1 => written.end,
            _ => {
                let torn = dice.random_range(safe.end..=written.end);
                (torn / SECTOR * SECTOR).max(safe.end)
            }
        };
        let length = usize::try_from(written.end - kept).unwrap();
        let file = OpenOptions::new().write(true).open(&safe.path).unwrap();
        file.write_all_at(&vec![0; length], kept).unwrap();
    }

    fn flip(&mut self, dice: &mut StdRng) {
        let journal = Journal::of(self.folder.path(), &Journal::default());
        let at = dice.random_range(0..journal.end);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&journal.path)
            .unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        byte[0] ^= 1 << dice.random_range(0..8);
        file.write_all_at(&byte, at).unwrap();
    }
}

#[tokio::test]
async fn gateway_16_fjall_loses_nothing_acknowledged_when_the_power_goes() {
    faults::power_cuts(&mut Machine::new(SyncMode::Group), 40).await;
}

/// The suite is a test: without our sync it is red.
#[tokio::test]
#[should_panic(expected = "after a power cut")]
async fn gateway_16_fjall_without_its_sync_fails_the_suite() {
    faults::power_cuts(&mut Machine::new(SyncMode::Off), 40).await;
}

/// A damaged journal is told, or costs rows; no wrong row is read.
#[tokio::test]
async fn gateway_12_fjall_says_what_a_flipped_bit_did() {
    let (mut told, mut lost) = (0, 0);
    for seed in 0..20 {
        match faults::bit_flip(&mut Machine::new(SyncMode::Group), seed).await {
            Ok(rows) => lost += rows,
            Err(StoreError::Io(_)) => told += 1,
            Err(error) => panic!("{error:?}"),
        }
    }
    assert!(told + lost > 0, "no bit flip had an effect");
}

/// The spool and the dead letters of routes are what their sources were told they are.
#[tokio::test]
async fn gateway_16_fjall_keeps_what_routes_promised_when_the_power_goes() {
    super::routes::power_cuts(&mut Machine::new(SyncMode::Group), 20).await;
}
