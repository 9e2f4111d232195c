//! Temporary folders whose permissions do not depend on the user's umask.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;

/// Creates a temporary folder that only its owner can use. The runtime refuses to bind a Unix socket
/// in a folder that the group can write, as it can with the common umask 002.
///
/// # Panics
/// If the folder cannot be created.
#[must_use]
pub fn private_dir() -> TempDir {
    tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .expect("a temporary folder can be created")
}
