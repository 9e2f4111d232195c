//! The list of the files that the gateway has created in one folder.
//!
//! It is a file of JSON lines in `files` in the data folder. An entry is synced before its file gets
//! content. It identifies that file by its first bytes, because inode numbers are reused, and do not
//! survive a copy to a larger disk.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::tail;
use crate::codec::Format;

/// The most bytes of a file's first record that identify it.
const MAX_RECORD_BYTES: usize = 256;

/// A file that the gateway has created.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The path in the folder.
    pub(super) name: String,
    head_bytes: usize,
    head_crc: u32,
}

impl Entry {
    /// Describes a file that starts with `content`.
    pub(super) fn new(name: &str, format: &Format, content: &[u8]) -> Self {
        // Later records are left out, because a crash may cut them.
        let header_bytes = format.header().len();
        let record = content[header_bytes..].iter().take(MAX_RECORD_BYTES);
        let head_bytes = header_bytes + record.take_while(|byte| **byte != b'\n').count();
        Self {
            name: name.to_owned(),
            head_bytes,
            head_crc: crc32c::crc32c(&content[..head_bytes]),
        }
    }

    /// Returns a number that tells entries apart in memory.
    pub(super) fn key(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(self)
    }

    /// Returns whether `file`, which has this entry's name, is the one that the gateway created.
    pub(super) fn identifies(&self, file: &File) -> io::Result<bool> {
        let head = tail::head(file, self.head_bytes)?;
        Ok(head.len() == self.head_bytes && crc32c::crc32c(&head) == self.head_crc)
    }
}

#[derive(Debug)]
pub(super) struct Ledger {
    path: PathBuf,
}

impl Ledger {
    pub(super) fn new(folder: &Path, data_dir: &Path) -> Self {
        let digest = HEXLOWER.encode(&Sha256::digest(folder.as_os_str().as_encoded_bytes()));
        let path = data_dir.join("files").join(format!("{digest:.16}"));
        Self { path }
    }

    pub(super) fn add(&self, entry: &Entry) -> io::Result<()> {
        if !self.path.exists() {
            self.replace([entry])?;
            return Ok(());
        }
        // The line break in front ends an entry that a crash has cut.
        let line = format!("\n{}", serde_json::to_string(entry)?);
        let mut file = OpenOptions::new().append(true).open(&self.path)?;
        file.write_all(line.as_bytes())?;
        file.sync_data()
    }

    /// Calls `visit` for each entry, oldest first.
    pub(super) fn read(&self, mut visit: impl FnMut(Entry)) -> io::Result<()> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        for line in BufReader::new(file).split(b'\n') {
            if let Ok(entry) = serde_json::from_slice(&line?) {
                visit(entry);
            }
        }
        Ok(())
    }

    /// Returns whether the gateway has created `file` under this name.
    pub(super) fn has(&self, name: &str, file: &File) -> io::Result<bool> {
        let mut named = Vec::new();
        self.read(|entry| {
            if entry.name == name {
                named.push(entry);
            }
        })?;
        for entry in named {
            if entry.identifies(file)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Replaces all entries in one step.
    pub(super) fn replace<'a>(
        &self,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> io::Result<()> {
        let folder = self.path.parent().ok_or(ErrorKind::InvalidInput)?;
        if !folder.exists() {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(folder)?;
            File::open(folder.join(".."))?.sync_all()?;
        }
        let next = self.path.with_extension("new");
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = BufWriter::new(options.open(&next)?);
        for entry in entries {
            write!(file, "\n{}", serde_json::to_string(entry)?)?;
        }
        file.into_inner()?.sync_all()?;
        fs::rename(next, &self.path)?;
        File::open(folder)?.sync_all()
    }
}
