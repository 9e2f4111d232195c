//! A file system in memory that simulates power loss, damage and a full disk.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::record::mix;
use crate::{File, FileSystem};

/// The unit in which writes are lost. It is small, so that most records span several.
const SECTOR_BYTES: usize = 64;

/// A seeded source of random numbers.
#[derive(Debug, Clone, Default)]
pub struct Random(pub u64);

impl Random {
    /// Returns a number in `0..bound`.
    pub const fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }
}

/// A simulated folder. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct SimulatedFs(Arc<Mutex<Disk>>);

#[derive(Debug, Default)]
struct Disk {
    files: BTreeMap<String, FileState>,
    random: Random,
    capacity: Option<usize>,
    /// The number of operations until the power fails.
    remaining: Option<u32>,
    fails_syncs: bool,
    is_pinned: bool,
    syncs: u64,
    read_bytes: u64,
    /// The state before each operation.
    history: Option<Vec<SimulatedFs>>,
}

#[derive(Debug, Clone, Default)]
struct FileState {
    exists: bool,
    exists_on_disk: bool,
    data: Arc<Vec<u8>>,
    on_disk: Arc<Vec<u8>>,
    /// The contents after each change since the last sync.
    unsynced: Vec<Arc<Vec<u8>>>,
}

impl FileState {
    /// Returns what a power cut leaves. Each sector, and the length, are from any moment since the
    /// last sync. A sector that was never written may hold garbage.
    fn after_power_cut(&self, random: &mut Random) -> Vec<u8> {
        let versions: Vec<_> = [&self.on_disk].into_iter().chain(&self.unsynced).collect();
        let version = versions[random.below(versions.len())];
        let mut data = version.to_vec();
        if self.unsynced.is_empty() || random.below(3) == 0 {
            return data;
        }
        let has_garbage = random.below(4) == 0;
        for (number, sector) in data.chunks_mut(SECTOR_BYTES).enumerate() {
            let source = versions[random.below(versions.len())];
            let filler = u8::from(has_garbage) * random.next() as u8;
            for (at, byte) in (number * SECTOR_BYTES..).zip(sector) {
                *byte = source.get(at).copied().unwrap_or(filler);
            }
        }
        data
    }

    fn change(&mut self, change: impl FnOnce(&mut Vec<u8>)) {
        change(Arc::make_mut(&mut self.data));
        self.unsynced.push(Arc::clone(&self.data));
    }
}

impl SimulatedFs {
    /// Creates a folder with these files, all synced.
    #[must_use]
    pub fn with_files(files: BTreeMap<String, Vec<u8>>, seed: u64) -> Self {
        let files = files.into_iter().map(|(name, data)| {
            let data = Arc::new(data);
            let file = FileState {
                exists: true,
                exists_on_disk: true,
                on_disk: Arc::clone(&data),
                data,
                unsynced: Vec::new(),
            };
            (name, file)
        });
        Self(Arc::new(Mutex::new(Disk {
            files: files.collect(),
            random: Random(seed),
            ..Disk::default()
        })))
    }

    /// Returns the files as a process sees them.
    #[must_use]
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let disk = self.0.lock();
        let files = disk.files.iter().filter(|(_, file)| file.exists);
        files
            .map(|(name, file)| (name.clone(), file.data.to_vec()))
            .collect()
    }

    /// Returns the folder after a power cut. Unsynced changes are kept, lost, torn or reordered.
    #[must_use]
    pub fn after_power_cut(&self, random: &mut Random) -> Self {
        let mut files = BTreeMap::new();
        for (name, file) in &self.0.lock().files {
            if [file.exists, file.exists_on_disk][random.below(2)] {
                files.insert(name.clone(), file.after_power_cut(random));
            }
        }
        Self::with_files(files, random.next())
    }

    /// Returns the state before each write and sync since the last call, and records from now on.
    #[must_use]
    pub fn take_history(&self) -> Vec<Self> {
        let history = self.0.lock().history.replace(Vec::new());
        history.unwrap_or_default()
    }

    /// Makes all changes fail after this many more.
    pub fn fail_after(&self, operations: u32) {
        self.0.lock().remaining = Some(operations);
    }

    /// Ends the effect of [`fail_after`](Self::fail_after).
    pub fn stop_failing(&self) {
        self.0.lock().remaining = None;
    }

    /// Sets whether syncs fail.
    pub fn fail_syncs(&self, fails: bool) {
        self.0.lock().fails_syncs = fails;
    }

    /// Sets whether another process is reading the store.
    pub fn set_pinned(&self, is_pinned: bool) {
        self.0.lock().is_pinned = is_pinned;
    }

    /// Limits the free space, or removes the limit.
    pub fn set_free_space(&self, bytes: Option<usize>) {
        let mut disk = self.0.lock();
        disk.capacity = bytes.map(|bytes| disk.used() + bytes);
    }

    /// Returns the total size of the files.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.0.lock().used()
    }

    /// Returns the number of syncs of files so far.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.0.lock().syncs
    }

    /// Returns the number of bytes read so far.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.0.lock().read_bytes
    }

    /// Blocks all operations until the returned value is dropped.
    #[must_use]
    pub fn block(&self) -> impl Sized {
        self.0.lock()
    }

    fn begin_change(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let mut guard = self.0.lock();
        let disk = &mut *guard;
        if let Some(remaining) = &mut disk.remaining {
            *remaining = (remaining.checked_sub(1)).ok_or_else(|| io::Error::other("no power"))?;
        }
        if let Some(history) = &mut disk.history {
            history.push(Self(Arc::new(Mutex::new(Disk {
                files: disk.files.clone(),
                random: Random(disk.random.next()),
                ..Disk::default()
            }))));
        }
        Ok(guard)
    }
}

impl Disk {
    fn used(&self) -> usize {
        let files = self.files.values().filter(|file| file.exists);
        files.map(|file| file.data.len()).sum()
    }
}

impl FileSystem for SimulatedFs {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let disk = self.0.lock();
        let files = disk.files.iter().filter(|(_, file)| file.exists);
        let files = files.map(|(name, file)| (name.clone(), file.data.len() as u64));
        Ok(files.collect())
    }

    fn read(&self, name: &str, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let mut disk = self.0.lock();
        let file = disk.files.get(name).filter(|file| file.exists);
        let rest = file.and_then(|file| file.data.get(offset as usize..));
        let rest = rest.unwrap_or_default();
        let data = rest[..len.min(rest.len() as u64) as usize].to_vec();
        disk.read_bytes += data.len() as u64;
        Ok(data)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        let mut disk = self.begin_change()?;
        let file = disk.files.entry(name.to_owned()).or_default();
        if !std::mem::replace(&mut file.exists, true) && file.exists_on_disk {
            file.change(Vec::clear);
        }
        Ok(Box::new(SimulatedFile(self.clone(), name.to_owned())))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if let Some(file) = self.begin_change()?.files.get_mut(name) {
            file.exists = false;
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.begin_change()?.files.retain(|_, file| {
            file.exists_on_disk = file.exists;
            file.exists
        });
        Ok(())
    }

    fn is_pinned(&self) -> bool {
        self.0.lock().is_pinned
    }

    fn random(&self) -> u64 {
        self.0.lock().random.next()
    }
}

#[derive(Debug)]
struct SimulatedFile(SimulatedFs, String);

impl File for SimulatedFile {
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut disk = self.0.begin_change()?;
        let free = (disk.capacity).map(|capacity| capacity.saturating_sub(disk.used()));
        let file = disk.files.get_mut(&self.1).ok_or(ErrorKind::NotFound)?;
        let offset = offset as usize;
        let limit = free.map_or(usize::MAX, |free| file.data.len() + free);
        let end = limit.clamp(offset, offset + data.len());
        file.change(|file| {
            file.resize(file.len().max(end), 0);
            file[offset..end].copy_from_slice(&data[..end - offset]);
        });
        if end == offset + data.len() {
            Ok(())
        } else {
            Err(ErrorKind::StorageFull.into())
        }
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        let mut disk = self.0.begin_change()?;
        let file = disk.files.get_mut(&self.1).ok_or(ErrorKind::NotFound)?;
        file.change(|file| file.resize(len as usize, 0));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.0.begin_change()?;
        if disk.fails_syncs {
            return Err(io::Error::other("the sync failed"));
        }
        disk.syncs += 1;
        let file = disk.files.get_mut(&self.1).ok_or(ErrorKind::NotFound)?;
        file.on_disk = Arc::clone(&file.data);
        file.unsynced.clear();
        Ok(())
    }
}
