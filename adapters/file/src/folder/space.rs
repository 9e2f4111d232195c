//! Keeps the files from taking the disk space that the store may need.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::fstatvfs;
use weida_engine::adapter::StoreFolder;

use crate::error::Outage;

/// The inodes that are left to the store. Senders can cause a file for each topic.
const RESERVED_INODES: u64 = 1024;

/// Checks that the disk of `folder` can take `bytes` more.
pub(super) fn check(folder: &File, bytes: u64, store: Option<&StoreFolder>) -> Result<(), Outage> {
    let disk = fstatvfs(folder).map_err(io::Error::from)?;
    // Some network file systems report no size.
    if disk.f_blocks == 0 {
        return Ok(());
    }
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let Some(left) = free.checked_sub(bytes) else {
        return Err(io::Error::from(rustix::io::Errno::NOSPC).into());
    };
    let device = folder.metadata()?.dev();
    let Some(store) = store.filter(|store| device_of(store) == Some(device)) else {
        return Ok(());
    };
    let needed = store.max_bytes.saturating_add(store.min_free_bytes);
    // A full store still needs its minimum of free space, for compaction.
    let lacks_bytes = left < needed
        && left
            < needed
                .saturating_sub(size_of_files(store))
                .max(store.min_free_bytes);
    let lacks_inodes = disk.f_files > 0 && disk.f_favail < RESERVED_INODES;
    if lacks_bytes || lacks_inodes {
        return Err(Outage::ReservedForStore);
    }
    Ok(())
}

/// Returns the device on which the store is, or will be.
fn device_of(store: &StoreFolder) -> Option<u64> {
    let path = std::path::absolute(&store.path).ok()?;
    let existing = path.ancestors().find_map(|folder| folder.metadata().ok());
    existing.map(|metadata| metadata.dev())
}

fn size_of_files(store: &StoreFolder) -> u64 {
    let files = fs::read_dir(&store.path).into_iter().flatten().flatten();
    let sizes = files.filter_map(|file| Some(file.metadata().ok()?.len()));
    sizes.sum()
}
