//! Reads and edits the files that a configuration refers to, such as secrets and certificates.

mod edit;
mod replace;
mod snapshot;

use std::borrow::Borrow;
use std::fs::{self, OpenOptions};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::OFlags;
pub use weida_core::text_file;
use zeroize::Zeroizing;

pub use self::edit::{LockedFile, committed, lock_for_reading};
pub use self::replace::{folder_of, link_target, share_with_gateway, successor};
pub use self::snapshot::{FileSnapshot, is_in_snapshot, is_in_snapshot_scope};
use super::{Diagnostics, Location, MIB};
use crate::report;

/// Opens a regular file for reading. Never blocks on a pipe or device.
///
/// # Errors
///
/// Fails with [`io::ErrorKind::InvalidInput`] if it is not a regular file.
pub fn open_regular(path: &Path) -> io::Result<fs::File> {
    let not_a_file = || io::Error::new(io::ErrorKind::InvalidInput, "not a regular file");
    // Opening a device can have side effects.
    if !fs::metadata(path)?.is_file() {
        return Err(not_a_file());
    }
    // The file may have been replaced by a pipe since, and opening that would block.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let mut options = OpenOptions::new();
    let file = options.read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(not_a_file());
    }
    Ok(file)
}

/// Reads a regular file of at most `max` bytes. Never blocks on a pipe or device.
///
/// # Errors
///
/// Fails like [`open_regular`] and [`lock_for_reading`], and with [`io::ErrorKind::FileTooLarge`]
/// if the file is longer.
pub fn read_small(path: &Path, max: u64) -> io::Result<Vec<u8>> {
    if let Some(saved) = snapshot::get(path) {
        return Ok(saved.bytes.clone());
    }
    let file = open_regular(path)?;
    lock_for_reading(&file)?;
    let mut bytes = Vec::with_capacity(file.metadata()?.len().min(max) as usize);
    file.take(max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    snapshot::insert(path, || snapshot::SavedFile {
        bytes: bytes.clone(),
        is_public: is_public(path),
    });
    Ok(bytes)
}

/// Reads a PEM file of at most 1 MiB for a PEM parser.
///
/// # Errors
///
/// Fails like [`read_small`].
pub fn read_pem(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let bytes = Zeroizing::new(read_small(path, MIB)?);
    let text = text_file::decode_pem(&bytes).into_owned();
    Ok(Zeroizing::new(text.into_bytes()))
}

/// Reads a text file that no configuration refers to. It may be a pipe.
///
/// # Errors
///
/// Fails if the file cannot be read, or is not [text](text_file).
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = Zeroizing::new(fs::read(path)?);
    Ok(text_file::decode(&bytes)?.into_owned())
}

/// Like [`read_text`], for a file that holds a [secret](text_file::decode_secret).
///
/// # Errors
///
/// Fails like [`read_text`].
pub fn read_secret(path: &Path) -> io::Result<Zeroizing<String>> {
    let bytes = Zeroizing::new(fs::read(path)?);
    Ok(Zeroizing::new(text_file::decode_secret(&bytes)?))
}

/// Reads a file of at most 1 MiB, or reports it as [unavailable](Diagnostics::unavailable).
pub fn read_if_available(
    path: &Path,
    location: impl Borrow<Location>,
    out: &mut Diagnostics,
) -> Option<Vec<u8>> {
    let report = |(message, help)| out.unavailable("E013", location, message, help);
    read_or_explain(path).map_err(report).ok()
}

/// Reads a file of at most 1 MiB, or returns the problem and its fix.
pub(super) fn read_or_explain(path: &Path) -> Result<Vec<u8>, (String, &'static str)> {
    read_small(path, MIB).map_err(|error| {
        let help = match error.kind() {
            io::ErrorKind::NotFound => "create the file, or correct the path",
            io::ErrorKind::PermissionDenied => "let the user that runs the gateway read the file",
            _ => "give the path of a regular file of at most 1 MiB",
        };
        (format!("cannot read {}: {error}", path.display()), help)
    })
}

/// Returns whether every user of the machine has access to the file.
pub(super) fn is_public(path: &Path) -> bool {
    if let Some(saved) = snapshot::get(path) {
        return saved.is_public;
    }
    // Container engines mount secrets world-readable, but only inside the container.
    let is_mounted = path.starts_with("/run/secrets") || path.starts_with("/var/run/secrets");
    let forbidden = if is_mounted { 0o002 } else { 0o007 };
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & forbidden != 0)
}

/// Reports E012 if every user of the machine has access to the file. A renewal can cause that while
/// the gateway runs, so it counts as [unavailable](Diagnostics::unavailable). The file stays in use.
pub fn check_private(path: &Path, location: impl Borrow<Location>, out: &mut Diagnostics) {
    if is_public(path) {
        let path = path.display();
        report!(out, unavailable "E012" at location, "every user of this machine can access {path}";
            help: "run `chmod o-rwx {path}`");
    }
}

/// Returns a number that changes when one of the files is written, replaced, removed or gets other
/// permissions. It follows symbolic links, and does not read the files.
pub fn revision(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> u64 {
    let mut hasher = DefaultHasher::new();
    // A value that was built from a snapshot may be older than the files.
    is_in_snapshot_scope().hash(&mut hasher);
    for path in paths {
        let file = fs::metadata(path).ok();
        let stamp = file.map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()));
        stamp.hash(&mut hasher);
    }
    hasher.finish()
}
