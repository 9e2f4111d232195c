//! Fills a folder with rows from elsewhere, for a backup or a restore.

use std::sync::Arc;

use crate::checkpoint::{COPIES, HEAD};
use crate::maintenance::RESERVE;
use crate::record::SegmentName;
use crate::recovery::{INCOMPLETE, Recovered};
use crate::{Error, FileSystem, Options, Write, Writer};

/// Returns whether a file holds data of a store.
#[must_use]
pub fn is_store_file(name: &str) -> bool {
    COPIES.contains(&name) || name == HEAD || SegmentName::parse(name).is_some()
}

/// Returns whether opening a store depends on this file, so that a copy of the folder must have it.
///
/// These are the [store's files](is_store_file), and the marker of an unfinished [`Import`].
#[must_use]
pub fn is_needed_to_open(name: &str) -> bool {
    is_store_file(name) || name == INCOMPLETE
}

/// A replacement of a folder's contents. Until it has finished, opening the store fails with
/// [`Error::Incomplete`].
#[derive(Debug)]
pub struct Import(Writer);

impl Import {
    /// Marks the folder as incomplete, calls `preserve`, and deletes the store's remaining files.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn begin(
        fs: Arc<dyn FileSystem>,
        options: Options,
        preserve: impl FnOnce() -> std::io::Result<()>,
    ) -> Result<Self, Error> {
        fs.open(INCOMPLETE)?;
        fs.sync()?;
        preserve()?;
        for (name, _) in fs.list()? {
            if is_store_file(&name) || name == RESERVE {
                fs.remove(&name)?;
            }
        }
        fs.sync()?;
        Ok(Self(Writer::new(fs, options, Recovered::empty())))
    }

    /// Adds rows.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn put<'a>(
        &mut self,
        rows: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Result<(), Error> {
        let rows = rows.into_iter();
        self.0
            .append([rows.map(|(key, value)| Write::Put(key, value))])
    }

    /// Makes the store durable and complete.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(mut self) -> Result<(), Error> {
        self.0.seal()?;
        self.0.checkpoint()?;
        let fs = &self.0.reader.0.fs;
        fs.remove(INCOMPLETE)?;
        Ok(fs.sync()?)
    }
}
