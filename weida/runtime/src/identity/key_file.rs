//! Loads an identity from one file, and creates the file on first use.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use weida_core::{Error, Result};
use zeroize::Zeroizing;

use super::Identity;

pub(super) fn load_or_create(path: &Path) -> Result<Identity> {
    // A dangling link counts as a file, because its target may be a volume that is not mounted yet.
    match path.symlink_metadata() {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => create(path)?,
        Err(error) => return Err(file_error("read", path, &error)),
    }
    let metadata = fs::metadata(path).map_err(|error| file_error("read", path, &error))?;
    let mode = metadata.permissions().mode() & 0o777;
    let name = path.display();
    // Kubernetes gives a mounted secret to a pod through its group.
    if mode & 0o037 != 0 {
        return Err(Error::Tls(format!(
            "private key {name} is accessible to other users (mode {mode:04o}); run chmod 600 {name}"
        )));
    }
    let identity = Identity::from_pem_file(path);
    match identity.load() {
        Ok(_) => Ok(identity),
        Err(Error::Tls(reason)) => Err(Error::Tls(format!(
            "{name} is not a valid identity file: {reason}"
        ))),
        Err(error) => Err(error),
    }
}

/// Generates an identity and writes it atomically, since a partial file would break every later
/// start.
fn create(path: &Path) -> Result<()> {
    let identity = Identity::generate_for(["localhost", "127.0.0.1", "::1"])?;
    let pem = Zeroizing::new(identity.to_pem()?);
    let temporary = path.with_added_extension(format!("{:016x}", rand::random::<u64>()));
    // Unlike a rename, a hard link never replaces an existing file.
    let linked = write_new(&temporary, &pem).and_then(|()| fs::hard_link(&temporary, path));
    // The file does not exist if creating it failed.
    let _: io::Result<()> = fs::remove_file(&temporary);
    match linked {
        // Another process may have created the file first.
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(file_error("create", path, &error))
        }
        Ok(()) | Err(_) => {
            // Otherwise a power failure could change the key. Not every directory can be synced.
            let folder = path.with_file_name(".");
            let _: io::Result<()> = File::open(folder).and_then(|folder| folder.sync_all());
            Ok(())
        }
    }
}

fn write_new(path: &Path, pem: &str) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(path)?;
    file.write_all(pem.as_bytes())?;
    file.sync_all()
}

fn file_error(action: &str, path: &Path, error: &io::Error) -> Error {
    let message = format!("cannot {action} {}: {error}", path.display());
    Error::Io(io::Error::new(error.kind(), message))
}
