//! The operations of the `store` command. Those that change the store require the lock on the data
//! folder. The others work next to a running gateway.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use weida_store::{
    Damage, DamageKind, Directory, FileSystem as _, Import, Options, Reader, Writer, is_store_file,
};

use super::{FolderError, create_private_dir, create_store_dir, is_state, sync_parent};

/// Bytes per write while copying.
pub(super) const PAGE_BYTES: u64 = 1 << 20;

/// Receives the amount of work that is done, and the total.
pub(crate) type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// The damage that an operation has found.
#[derive(Debug, Clone, Default)]
pub(crate) struct Findings(Arc<Mutex<Vec<Damage>>>);

impl Findings {
    fn options(&self) -> Options {
        let findings = self.clone();
        Options {
            may_correct: is_state,
            on_damage: Arc::new(move |damage| findings.add(damage)),
            ..Options::default()
        }
    }

    fn add(&self, damage: &Damage) {
        if matches!(damage.kind, DamageKind::TornWrite | DamageKind::Earlier) {
            return;
        }
        let mut all = self.0.lock();
        let mut known = all.iter_mut();
        match known.find(|known| (known.kind, &known.file) == (damage.kind, &damage.file)) {
            Some(known) => known.records += damage.records,
            None => all.push(damage.clone()),
        }
    }

    pub(crate) fn list(&self) -> Vec<Damage> {
        self.0.lock().clone()
    }
}

/// A view of a store at one moment. It changes no file.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) reader: Reader,
    pub(crate) findings: Findings,
    /// The total size of the store's files.
    pub(crate) disk_bytes: u64,
}

impl Snapshot {
    pub(crate) fn open(folder: &Path) -> Result<Self, FolderError> {
        if !folder.try_exists()? {
            return Err(weida_store::Error::Missing.into());
        }
        let fs = Directory::new(folder).skipping_bad_sectors().pinned()?;
        let findings = Findings::default();
        Ok(Self {
            disk_bytes: fs.list()?.iter().map(|(_, len)| len).sum(),
            reader: Reader::open(Arc::new(fs), findings.options())?,
            findings,
        })
    }

    pub(crate) fn verify(&self, progress: Progress<'_>) -> Result<(), FolderError> {
        verify(&self.reader, progress)
    }

    /// Copies the intact rows into a new store at `folder`, and returns their number.
    pub(crate) fn back_up(
        &self,
        folder: &Path,
        progress: Progress<'_>,
    ) -> Result<u64, FolderError> {
        self.copy(begin_backup(folder)?, None, progress)
    }

    /// Replaces the store at `folder` by this one, with the row `kept` in place of its own. Returns
    /// the number of rows, and the folder that now holds the previous store.
    pub(crate) fn restore(
        &self,
        folder: &Path,
        kept: Option<(&[u8], &[u8])>,
        progress: Progress<'_>,
    ) -> Result<(u64, Option<PathBuf>), FolderError> {
        let (import, previous) = replace(folder)?;
        Ok((self.copy(import, kept, progress)?, previous))
    }

    fn copy(
        &self,
        mut import: Import,
        kept: Option<(&[u8], &[u8])>,
        progress: Progress<'_>,
    ) -> Result<u64, FolderError> {
        let copied = self.for_each_page(progress, |page| Ok(import.put(page)?))?;
        if kept.is_some() {
            import.put(kept)?;
        }
        import.finish()?;
        Ok(copied)
    }

    /// Passes the keys and values of the intact rows to `write`, and returns their number.
    pub(super) fn for_each_page(
        &self,
        progress: Progress<'_>,
        mut write: impl FnMut(Vec<(&[u8], &[u8])>) -> Result<(), FolderError>,
    ) -> Result<u64, FolderError> {
        let total = self.reader.usage().rows;
        let mut start = Vec::new();
        let mut done = 0;
        let mut copied = 0;
        loop {
            let rows = self.reader.scan_bytes(&start, PAGE_BYTES)?;
            let Some(last) = rows.last() else { break };
            start = [&last.key[..], &[0]].concat();
            let intact = rows.iter();
            let intact = intact.filter_map(|row| Some((&*row.key, row.value.as_deref()?)));
            let page = Vec::from_iter(intact);
            copied += page.len() as u64;
            write(page)?;
            done += rows.len() as u64;
            progress(done, total);
        }
        Ok(copied)
    }
}

/// Begins to write a store into a new or empty folder.
pub(super) fn begin_backup(folder: &Path) -> Result<Import, FolderError> {
    create_store_dir(folder)?;
    if std::fs::read_dir(folder)?.next().is_some() {
        return Err(FolderError::NotEmpty(folder.to_owned()));
    }
    let fs = Arc::new(Directory::new(folder));
    Ok(Import::begin(fs, Options::default(), || Ok(()))?)
}

/// Opens the backup at `source` for restoring it to `folder`.
pub(crate) fn open_backup(source: &Path, folder: &Path) -> Result<Snapshot, FolderError> {
    if folder.canonicalize().ok() == Some(source.canonicalize()?) {
        return Err(FolderError::NotABackup(source.to_owned()));
    }
    Snapshot::open(source)
}

/// Removes the damaged rows and rewrites the damaged segments. An interrupted repair can be
/// repeated.
pub(crate) fn repair(folder: &Path, progress: Progress<'_>) -> Result<Findings, FolderError> {
    if !folder.try_exists()? {
        return Err(weida_store::Error::Missing.into());
    }
    let findings = Findings::default();
    let fs = Arc::new(Directory::new(folder).skipping_bad_sectors().exclusive()?);
    let mut writer = Writer::open(fs, findings.options())?;
    verify(writer.reader(), progress)?;
    writer.discard_damage()?;
    writer.close()?;
    Ok(findings)
}

/// Replaces the store by an empty one, and returns the folder that now holds the previous store.
pub(crate) fn start_empty(folder: &Path) -> Result<Option<PathBuf>, FolderError> {
    let (import, previous) = replace(folder)?;
    import.finish()?;
    Ok(previous)
}

fn verify(reader: &Reader, progress: Progress<'_>) -> Result<(), FolderError> {
    Ok(reader.verify(|done, total| {
        progress(done, total);
        ControlFlow::Continue(())
    })?)
}

/// Begins to replace a store. Its files move to a subfolder, because the folder itself may be a
/// mount point.
fn replace(folder: &Path) -> Result<(Import, Option<PathBuf>), FolderError> {
    create_store_dir(folder)?;
    let fs = Arc::new(Directory::new(folder).exclusive()?);
    let names = fs.list()?.into_iter().map(|(name, _)| name);
    let files = names.filter(|name| is_store_file(name));
    let files: Vec<_> = files.map(|name| folder.join(name)).collect();
    let previous = if files.is_empty() {
        None
    } else {
        let mut unused = (1..u32::MAX).map(|number| folder.join(format!("replaced-{number}")));
        unused.find(|previous| !previous.exists())
    };
    let preserve = || -> io::Result<()> {
        let Some(previous) = &previous else {
            return Ok(());
        };
        create_private_dir(previous)?;
        for file in &files {
            std::fs::rename(file, previous.join(file.file_name().unwrap_or_default()))?;
        }
        std::fs::File::open(previous)?.sync_all()?;
        sync_parent(folder)
    };
    Ok((Import::begin(fs, Options::default(), preserve)?, previous))
}
