//! `weida keygen`: creates a key file and prints its fingerprint.

use std::io::{Error, ErrorKind};
use std::path::Path;

use weida::Identity;

use crate::client;
use crate::exit::CliError;
use crate::output::to_stdout;

/// Runs the command.
pub(crate) fn run(file: &Path) -> Result<(), CliError> {
    if file.symlink_metadata().is_ok() {
        return Err(already_exists(file));
    }
    let fingerprint = client::load_or_create(file)?
        .fingerprint()
        .map_err(|error| CliError::usage(error.to_string()))?;
    to_stdout(format!("{fingerprint}\n").as_bytes())
}

/// Returns the error for an existing file, with its fingerprint if it holds a key.
fn already_exists(file: &Path) -> CliError {
    let mut message = format!("{} already exists and was not changed", file.display());
    // Reading a pipe or a device could block.
    if file.is_file()
        && let Ok(fingerprint) = Identity::from_pem_file(file).fingerprint()
    {
        message += &format!("; its fingerprint is {fingerprint}");
    }
    CliError::local(Error::new(ErrorKind::AlreadyExists, message))
}
