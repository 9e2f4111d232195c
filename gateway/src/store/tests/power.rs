//! A disk whose power the tests hold: writes are pending until a sync, and a cut keeps, loses or tears each of them.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use ::redb::StorageBackend;
use rand::Rng;
use rand::rngs::StdRng;

use crate::store::redb::Media;

/// What a real disk writes whole or not at all.
const SECTOR: usize = 512;

#[derive(Debug, Clone, Default)]
pub(super) struct Power(Arc<Mutex<Disk>>);

#[derive(Debug, Default)]
struct Disk {
    /// What a reader sees.
    seen: Vec<u8>,
    /// What survives for certain.
    safe: Vec<u8>,
    pending: Vec<Pending>,
    syncs: usize,
    /// Syncs say yes and do nothing.
    lies: bool,
    /// Syncs say no.
    fails: bool,
    /// Operations until the power goes.
    left: Option<u32>,
    dark: bool,
    read_only: bool,
    /// Bytes that the file may still grow.
    room: Option<u64>,
    /// Counts starts of the machine: what was open before is dead.
    life: u32,
    aside: Option<Power>,
}

#[derive(Debug)]
enum Pending {
    Length(usize),
    Bytes(usize, Vec<u8>),
}

impl Power {
    pub(super) fn lying() -> Self {
        let power = Self::default();
        power.disk().lies = true;
        power
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().unwrap()
    }

    /// Nothing gets through while this is held.
    pub(super) fn busy(&self) -> impl Drop {
        self.disk()
    }

    pub(super) fn syncs(&self) -> usize {
        self.disk().syncs
    }

    pub(super) fn remount(&self, read_only: bool) {
        self.disk().read_only = read_only;
    }

    pub(super) fn fail_syncs(&self, fails: bool) {
        self.disk().fails = fails;
    }

    pub(super) fn fail_after(&self, operations: u32) {
        self.disk().left = Some(operations);
    }

    pub(super) fn room(&self, bytes: Option<u64>) {
        let mut disk = self.disk();
        let length = disk.seen.len() as u64;
        disk.room = bytes.map(|bytes| length + bytes);
    }

    /// From now on nothing that is open gets through.
    pub(super) fn off(&self) {
        self.disk().dark = true;
    }

    /// The machine starts again with what the disk kept.
    pub(super) fn on(&self, dice: &mut StdRng) {
        let mut disk = self.disk();
        for pending in std::mem::take(&mut disk.pending) {
            // A disk orders nothing between two syncs: each write has its own luck.
            match (pending, dice.random_range(0..3)) {
                (_, 0) => {}
                (Pending::Length(length), _) => disk.safe.resize(length, 0),
                (Pending::Bytes(offset, bytes), luck) => {
                    let sectors = bytes.len().div_ceil(SECTOR);
                    let kept = if luck == 1 {
                        sectors
                    } else {
                        dice.random_range(0..=sectors)
                    };
                    let kept = (kept * SECTOR).min(bytes.len());
                    put(&mut disk.safe, offset, &bytes[..kept]);
                }
            }
        }
        disk.seen = disk.safe.clone();
        disk.left = None;
        disk.dark = false;
        disk.life += 1;
    }

    pub(super) fn flip(&self, dice: &mut StdRng) {
        let mut disk = self.disk();
        let byte = dice.random_range(0..disk.seen.len());
        let bit = dice.random_range(0..8);
        disk.seen[byte] ^= 1 << bit;
    }
}

impl Disk {
    fn operate(&mut self, life: u32) -> io::Result<()> {
        match &mut self.left {
            Some(0) => self.dark = true,
            Some(left) => *left -= 1,
            None => {}
        }
        if self.dark || life != self.life {
            return Err(io::Error::other("the power is off"));
        }
        Ok(())
    }
}

fn put(image: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if image.len() < end {
        image.resize(end, 0);
    }
    image[offset..end].copy_from_slice(bytes);
}

impl Media for Power {
    fn open(&self) -> io::Result<Box<dyn StorageBackend>> {
        let life = self.disk().life;
        Ok(Box::new(File {
            power: self.clone(),
            life,
        }))
    }

    fn set_aside(&self) -> io::Result<(Self, String)> {
        let aside = Self::default();
        let mut disk = self.disk();
        *aside.disk() = Disk {
            seen: std::mem::take(&mut disk.seen),
            ..Disk::default()
        };
        disk.safe.clear();
        disk.pending.clear();
        disk.aside = Some(aside.clone());
        Ok((aside, "aside".to_owned()))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

/// One opening of the disk's only file.
#[derive(Debug)]
struct File {
    power: Power,
    life: u32,
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.power.disk().seen.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).unwrap();
        let disk = self.power.disk();
        let found = disk.seen.get(offset..offset + out.len());
        out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut disk = self.power.disk();
        disk.operate(self.life)?;
        if disk.room.is_some_and(|room| len > room) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let len = usize::try_from(len).unwrap();
        disk.seen.resize(len, 0);
        disk.pending.push(Pending::Length(len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut disk = self.power.disk();
        disk.operate(self.life)?;
        disk.syncs += 1;
        if disk.fails {
            return Err(io::Error::other("simulated sync failure"));
        }
        if disk.lies {
            return Ok(());
        }
        for pending in std::mem::take(&mut disk.pending) {
            match pending {
                Pending::Length(length) => disk.safe.resize(length, 0),
                Pending::Bytes(offset, bytes) => put(&mut disk.safe, offset, &bytes),
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut disk = self.power.disk();
        disk.operate(self.life)?;
        if disk.read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        let offset = usize::try_from(offset).unwrap();
        put(&mut disk.seen, offset, data);
        disk.pending.push(Pending::Bytes(offset, data.to_vec()));
        Ok(())
    }
}
