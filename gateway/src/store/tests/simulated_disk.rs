//! A simulated disk. Writes are pending until a sync, and a power loss keeps, drops or tears each
//! pending write.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use ::redb::StorageBackend;
use rand::Rng;
use rand::rngs::StdRng;

use crate::store::redb::Media;

/// The unit that a real disk writes atomically.
const SECTOR: usize = 512;

#[derive(Debug, Clone, Default)]
pub(super) struct SimulatedDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    /// The contents as reads see them, including pending writes.
    visible: Vec<u8>,
    /// The synced contents, which survive a power loss.
    durable: Vec<u8>,
    pending: Vec<PendingWrite>,
    syncs: usize,
    /// Whether syncs succeed without persisting anything.
    ignores_syncs: bool,
    /// Whether syncs fail.
    syncs_fail: bool,
    /// Number of operations until the power fails.
    operations_left: Option<u32>,
    is_off: bool,
    read_only: bool,
    /// Maximum length of the file.
    max_len: Option<u64>,
    /// Number of reboots. Files opened before the last one are invalid.
    boot: u32,
    aside: Option<SimulatedDisk>,
}

#[derive(Debug)]
enum PendingWrite {
    Length(usize),
    Bytes(usize, Vec<u8>),
}

impl SimulatedDisk {
    pub(super) fn ignoring_syncs() -> Self {
        let simulated = Self::default();
        simulated.state().ignores_syncs = true;
        simulated
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap()
    }

    /// Blocks all disk operations while the guard is held.
    pub(super) fn block(&self) -> impl Drop {
        self.state()
    }

    pub(super) fn syncs(&self) -> usize {
        self.state().syncs
    }

    pub(super) fn remount(&self, read_only: bool) {
        self.state().read_only = read_only;
    }

    pub(super) fn fail_syncs(&self, syncs_fail: bool) {
        self.state().syncs_fail = syncs_fail;
    }

    pub(super) fn fail_after(&self, operations: u32) {
        self.state().operations_left = Some(operations);
    }

    pub(super) fn limit_growth(&self, bytes: Option<u64>) {
        let mut disk = self.state();
        let length = disk.visible.len() as u64;
        disk.max_len = bytes.map(|bytes| length + bytes);
    }

    /// Cuts the power: all further writes and syncs fail.
    pub(super) fn power_off(&self) {
        self.state().is_off = true;
    }

    /// Reboots with the contents that survived.
    pub(super) fn power_on(&self, rng: &mut StdRng) {
        let mut disk = self.state();
        for pending in std::mem::take(&mut disk.pending) {
            // A disk may reorder writes between syncs, so each has an independent outcome.
            match (pending, rng.random_range(0..3)) {
                (_, 0) => {}
                (PendingWrite::Length(length), _) => disk.durable.resize(length, 0),
                (PendingWrite::Bytes(offset, bytes), roll) => {
                    let sectors = bytes.len().div_ceil(SECTOR);
                    let surviving = if roll == 1 {
                        sectors
                    } else {
                        rng.random_range(0..=sectors)
                    };
                    let surviving = (surviving * SECTOR).min(bytes.len());
                    put(&mut disk.durable, offset, &bytes[..surviving]);
                }
            }
        }
        disk.visible = disk.durable.clone();
        disk.operations_left = None;
        disk.is_off = false;
        disk.boot += 1;
    }

    pub(super) fn flip_random_bit(&self, rng: &mut StdRng) {
        let mut disk = self.state();
        let byte = rng.random_range(0..disk.visible.len());
        let bit = rng.random_range(0..8);
        disk.visible[byte] ^= 1 << bit;
    }
}

impl DiskState {
    fn count_operation(&mut self, boot: u32) -> io::Result<()> {
        match &mut self.operations_left {
            Some(0) => self.is_off = true,
            Some(operations_left) => *operations_left -= 1,
            None => {}
        }
        if self.is_off || boot != self.boot {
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

impl Media for SimulatedDisk {
    fn open(&self) -> io::Result<Box<dyn StorageBackend>> {
        let boot = self.state().boot;
        Ok(Box::new(SimulatedFile {
            simulated: self.clone(),
            boot,
        }))
    }

    fn set_aside(&self) -> io::Result<(Self, String)> {
        let aside = Self::default();
        let mut disk = self.state();
        *aside.state() = DiskState {
            visible: std::mem::take(&mut disk.visible),
            ..DiskState::default()
        };
        disk.durable.clear();
        disk.pending.clear();
        disk.aside = Some(aside.clone());
        Ok((aside, "aside".to_owned()))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

/// An open handle to the disk's only file.
#[derive(Debug)]
struct SimulatedFile {
    simulated: SimulatedDisk,
    boot: u32,
}

impl StorageBackend for SimulatedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.simulated.state().visible.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).unwrap();
        let disk = self.simulated.state();
        let found = disk.visible.get(offset..offset + out.len());
        out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut disk = self.simulated.state();
        disk.count_operation(self.boot)?;
        if disk.max_len.is_some_and(|max_len| len > max_len) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let len = usize::try_from(len).unwrap();
        disk.visible.resize(len, 0);
        disk.pending.push(PendingWrite::Length(len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut disk = self.simulated.state();
        disk.count_operation(self.boot)?;
        disk.syncs += 1;
        if disk.syncs_fail {
            return Err(io::Error::other("simulated sync failure"));
        }
        if disk.ignores_syncs {
            return Ok(());
        }
        for pending in std::mem::take(&mut disk.pending) {
            match pending {
                PendingWrite::Length(length) => disk.durable.resize(length, 0),
                PendingWrite::Bytes(offset, bytes) => put(&mut disk.durable, offset, &bytes),
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut disk = self.simulated.state();
        disk.count_operation(self.boot)?;
        if disk.read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        let offset = usize::try_from(offset).unwrap();
        put(&mut disk.visible, offset, data);
        disk.pending
            .push(PendingWrite::Bytes(offset, data.to_vec()));
        Ok(())
    }
}
