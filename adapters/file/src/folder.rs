//! Appends records to the files of one folder. All functions block.
//!
//! A file is open only for one write. So the number of open files is bounded, and a file that was
//! moved or deleted is simply created again.

mod ledger;
mod retention;
mod root;
mod space;
mod tail;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tracing::warn;
use weida_engine::Untrusted;
use weida_engine::adapter::StoreFolder;

use self::ledger::{Entry, Ledger};
use self::root::{Root, RootId};
use crate::codec::{Format, LastRecord};
use crate::error::{Outage, WriteError};

/// The most files for one name, such as `log.csv` and `log~2.csv`.
const MAX_SUCCESSORS: u32 = 1000;
/// The most files of which the folder remembers that they end with a whole record.
const MAX_CHECKED_FILES: usize = 65_536;

/// The records for one file.
#[derive(Debug)]
pub(crate) struct Append {
    /// The path in the folder.
    pub(crate) name: String,
    pub(crate) records: Vec<u8>,
}

/// One folder. The routes that write to it take turns.
#[derive(Debug)]
pub(crate) struct Folder {
    path: PathBuf,
    ledger: Ledger,
    /// By inode, the length that a file had, and whether records could follow it then.
    checked: HashMap<u64, (u64, bool)>,
    /// By the [key](Entry::key) of each file that this process has created or found, the folder in
    /// which it was.
    found_in: HashMap<u64, RootId>,
    /// When the last sweep began. Files that have not changed since are still the gateway's.
    swept_at: Option<SystemTime>,
}

impl Folder {
    /// Creates the handle without touching the disk.
    pub(crate) fn new(path: &Path, data_dir: &Path) -> Self {
        Self {
            path: path.to_owned(),
            ledger: Ledger::new(path, data_dir),
            checked: HashMap::new(),
            found_in: HashMap::new(),
            swept_at: None,
        }
    }

    /// Checks that the folder can take `bytes` more, without changing it.
    pub(crate) fn check(&self, bytes: u64, store: Option<&StoreFolder>) -> Result<(), Outage> {
        self.open(bytes, store).map(drop)
    }

    fn open(&self, bytes: u64, store: Option<&StoreFolder>) -> Result<Root, Outage> {
        let root = Root::open(&self.path)?;
        space::check(root.as_file(), bytes, store)?;
        Ok(root)
    }

    /// Appends and syncs the records of each file, and returns a result for each. A file gets all of
    /// its records or none. The results end at the first outage.
    pub(crate) fn write(
        &mut self,
        format: &Format,
        appends: &[Append],
        store: Option<&StoreFolder>,
    ) -> Vec<Result<(), WriteError>> {
        let root = match self.open(space_for(appends), store) {
            Ok(root) => root,
            Err(outage) => return vec![Err(outage.into())],
        };
        let mut results = Vec::with_capacity(appends.len());
        for append in appends {
            results.push(self.append(&root, format, append));
            if matches!(results.last(), Some(Err(WriteError::Outage(_)))) {
                break;
            }
        }
        results
    }

    fn append(&mut self, root: &Root, format: &Format, append: &Append) -> Result<(), WriteError> {
        for number in 1..=MAX_SUCCESSORS {
            let name = successor(&append.name, number);
            let (parent, mut file) = root.create(&name)?;
            let Some(length) = self.usable_length(&name, &file, format)? else {
                continue;
            };
            let with_header;
            let mut content = &append.records;
            if length == 0 {
                with_header = [format.header(), content].concat();
                content = &with_header;
                let entry = Entry::new(&name, format, content);
                self.ledger.add(&entry).map_err(Outage::Ledger)?;
                self.found_in.insert(entry.key(), root.id()?);
                parent.sync_all()?;
            }
            if let Err(error) = file.write_all(content).and_then(|()| file.sync_data()) {
                // If this fails too, the next write finds the incomplete record.
                let _: io::Result<()> = file.set_len(length);
                // No retry would help at the limit of the file system, such as 4 GiB on FAT32.
                if error.kind() == io::ErrorKind::FileTooLarge && length > 0 {
                    self.set_checked(file.metadata()?.ino(), length, false);
                    continue;
                }
                return Err(error.into());
            }
            self.set_checked(file.metadata()?.ino(), length + content.len() as u64, true);
            return Ok(());
        }
        let error = io::Error::other("too many files of this name have other columns");
        Err(WriteError::Name(error))
    }

    /// Returns the length of a file, after making it end with a whole record. Returns `None` for a
    /// file that must stay as it is: one of another format, or one whose end is unsafe to repair.
    fn usable_length(
        &mut self,
        name: &str,
        mut file: &File,
        format: &Format,
    ) -> Result<Option<u64>, Outage> {
        let metadata = file.metadata()?;
        let length = metadata.len();
        if length == 0 {
            return Ok(Some(0));
        }
        if !tail::has_format(file, format)? {
            return Ok(None);
        }
        if let Some(&(checked_length, is_usable)) = self.checked.get(&metadata.ino())
            && checked_length == length
        {
            return Ok(is_usable.then_some(length));
        }
        let whole = tail::whole_length(file, length, format.record_ends())?;
        if whole == length {
            return Ok(Some(length));
        }
        let last_record = if self.ledger.has(name, file).map_err(Outage::Ledger)? {
            tail::last_record(file, whole, length, format)?
        } else {
            LastRecord::Unknown
        };
        match last_record {
            LastRecord::Whole => {
                file.write_all(b"\n")?;
                Ok(Some(length + 1))
            }
            LastRecord::Cut => {
                file.set_len(whole)?;
                let bytes = length - whole;
                warn!(file = ?Untrusted(name), bytes, "removed an incomplete record");
                Ok(Some(whole))
            }
            LastRecord::Unknown => {
                self.set_checked(metadata.ino(), length, false);
                Ok(None)
            }
        }
    }

    fn set_checked(&mut self, inode: u64, length: u64, is_usable: bool) {
        if self.checked.len() >= MAX_CHECKED_FILES {
            self.checked.clear();
        }
        self.checked.insert(inode, (length, is_usable));
    }
}

/// Returns the most disk space that `appends` can take, in bytes.
pub(crate) fn space_for(appends: &[Append]) -> u64 {
    const BLOCK_BYTES: u64 = 4096;

    let bytes = |append: &Append| append.records.len() as u64 + BLOCK_BYTES;
    appends.iter().map(bytes).sum()
}

/// Returns `name` for the first file, and otherwise adds the number before its extension.
fn successor(name: &str, number: u32) -> String {
    if number == 1 {
        return name.to_owned();
    }
    let dot = name.rfind('.').filter(|dot| !name[*dot..].contains('/'));
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    format!("{stem}~{number}{extension}")
}
