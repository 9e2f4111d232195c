//! Creates, loads and rotates the gateway's weida key. The key file is created once with mode 0600,
//! and is never overwritten.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tracing::{info, warn};
use weida::Fingerprint;
use weida_engine::GatewayId;
use weida_engine::config::{IdentitySettings, MIB, files};
use zeroize::Zeroizing;

use crate::storage::log::{create_private_dir, is_full_or_read_only};
use crate::telemetry::logging::error_chain;

/// An error while creating or loading the identity.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The file already exists.
    #[error("{} already exists and will not be overwritten", path.display())]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The file does not exist.
    #[error(
        "{} does not exist; create it with `identity init`, or start the gateway once",
        path.display()
    )]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// The file cannot be opened.
    #[error(
        "cannot read {}; it must be readable by the user that runs the gateway",
        path.display()
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// All users can read the key.
    #[error(
        "key file {} is world-readable: run `chmod o-rwx` on it, or generate a new key if it may \
         have leaked",
        path.display()
    )]
    Exposed {
        /// The file.
        path: PathBuf,
    },
    /// The file can't be written or read.
    #[error("{}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file contains no usable key and certificate, or generating them failed.
    #[error("{} does not contain a valid key and certificate", path.display())]
    Key {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: weida::Error,
    },
}

/// A key that replaces the active one at the first start after its activation time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextKey {
    /// The fingerprint that peers must trust in addition to the active one.
    pub fingerprint: Fingerprint,
    /// The activation time.
    pub due: SystemTime,
}

/// The prefix of the activation time on the first line of a next key's file.
const DUE_PREFIX: &str = "due ";

/// Creates the next key as `identity.key.next`.
///
/// # Errors
///
/// [`IdentityError::Exists`] if there already is a next key.
pub fn rotate(path: &Path, due: SystemTime) -> Result<NextKey, IdentityError> {
    let header_line = format!("{DUE_PREFIX}{}\n", humantime::format_rfc3339_seconds(due));
    let fingerprint = write(
        &with_suffix(path, "next"),
        &header_line,
        &files::link_target(path),
    )?;
    Ok(NextKey { fingerprint, due })
}

/// Returns the next key, if there is one.
///
/// # Errors
///
/// Fails if its file cannot be read or contains no key.
pub fn next_key(path: &Path) -> Result<Option<NextKey>, IdentityError> {
    let path = with_suffix(path, "next");
    let text = match files::read_text(&path) {
        Ok(text) => Zeroizing::new(text),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(IdentityError::Io { path, source }),
    };
    let due = text
        .lines()
        .next()
        .and_then(|line| line.strip_prefix(DUE_PREFIX));
    let due = due.and_then(|time| humantime::parse_rfc3339(time).ok());
    let fingerprint = weida::Identity::from_pem_file(&path).fingerprint();
    let fingerprint = fingerprint.map_err(|source| IdentityError::Key { path, source })?;
    Ok(Some(NextKey {
        fingerprint,
        // A key without an activation time is due immediately.
        due: due.unwrap_or(SystemTime::UNIX_EPOCH),
    }))
}

/// Activates the next key if it is due, and keeps the previous one as `identity.key.old`.
fn activate_next_key(path: &Path) -> Result<(), IdentityError> {
    if next_key(path)?.is_none_or(|next| next.due > SystemTime::now()) {
        return Ok(());
    }
    let path = &files::link_target(path);
    let io = |source| IdentityError::Io {
        path: path.clone(),
        source,
    };
    let old = with_suffix(path, "old");
    let _: std::io::Result<()> = std::fs::remove_file(&old); // The file may not exist.
    // Link first and then rename, so that the key file exists at every moment, even if the process
    // is killed here.
    std::fs::hard_link(path, &old).map_err(io)?;
    std::fs::rename(with_suffix(path, "next"), path).map_err(io)?;
    let fingerprint = weida::Identity::from_pem_file(path).fingerprint();
    info!(code = "LIF032", key = ?fingerprint.ok(), "switched to the rotated key");
    Ok(())
}

/// Returns a name beside the key file. If `path` is a symbolic link, that is beside its target.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = files::link_target(path).into_os_string();
    name.push(format!(".{suffix}"));
    name.into()
}

/// Creates an identity at `path`. The file and any new folders are private to their owner.
///
/// # Errors
///
/// [`IdentityError::Exists`] if `path` exists.
pub fn create(path: &Path) -> Result<Fingerprint, IdentityError> {
    write(path, "", path)
}

/// Writes a new identity to `path`, preceded by `header_line`, which PEM readers skip. It gets the
/// owner, group and mode of `active`, if that exists.
fn write(path: &Path, header_line: &str, active: &Path) -> Result<Fingerprint, IdentityError> {
    let io = |source| IdentityError::Io {
        path: path.to_owned(),
        source,
    };
    let key = |source| IdentityError::Key {
        path: path.to_owned(),
        source,
    };
    if path.symlink_metadata().is_ok() {
        return Err(IdentityError::Exists {
            path: path.to_owned(),
        });
    }
    let folder = files::folder_of(path);
    create_key_folder(folder).map_err(io)?;
    let names = ["localhost", "127.0.0.1", "::1"];
    let identity = weida::Identity::generate_for(names).map_err(key)?;
    let pem = Zeroizing::new(identity.to_pem().map_err(key)?);
    let text = Zeroizing::new([header_line, &pem].concat());
    let file = files::successor(active, text.as_bytes(), 0o600).map_err(io)?;
    file.persist_noclobber(path)
        .map_err(|error| match error.error.kind() {
            std::io::ErrorKind::AlreadyExists => IdentityError::Exists {
                path: path.to_owned(),
            },
            _ => io(error.error),
        })?;
    std::fs::File::open(folder)
        .and_then(|folder| folder.sync_all())
        .map_err(io)?;
    identity.fingerprint().map_err(key)
}

/// Creates `folder` and its parents so that the gateway can enter them, also if root runs this.
fn create_key_folder(folder: &Path) -> std::io::Result<()> {
    let is_missing = |path: &&Path| *path != Path::new("") && !path.exists();
    let missing = Vec::from_iter(folder.ancestors().take_while(is_missing));
    create_private_dir(folder)?;
    for created in missing.into_iter().rev() {
        files::share_with_gateway(&std::fs::File::open(created)?, files::folder_of(created))?;
    }
    Ok(())
}

/// Loads the identity, after creating it or activating a next key that is due.
///
/// # Errors
///
/// Fails if the file cannot be created, read or parsed.
pub fn load_or_create(config: &IdentitySettings) -> Result<weida::Identity, IdentityError> {
    if files::is_in_snapshot(&config.key_file) {
        return load(config);
    }
    match create(&config.key_file) {
        Ok(_) => {}
        Err(IdentityError::Exists { .. }) => {
            // A key that cannot be read must not be replaced.
            check_readable(&config.key_file)?;
            if let Err(error) = activate_next_key(&config.key_file) {
                warn!(
                    code = "LIF041", err = %error_chain(&error),
                    "failed to switch to the rotated key, keeping the active one"
                );
            }
        }
        Err(error) => return Err(error),
    }
    load(config)
}

/// Loads the identity without changing any file.
///
/// # Errors
///
/// Fails if a file is missing, or contains no key and certificate.
pub fn load(config: &IdentitySettings) -> Result<weida::Identity, IdentityError> {
    if !files::is_in_snapshot(&config.key_file) {
        check_readable(&config.key_file)?;
    }
    load_unchecked(config)
}

/// Like [`load`], without checking who can read the key.
pub(super) fn load_unchecked(config: &IdentitySettings) -> Result<weida::Identity, IdentityError> {
    let read = |path: &Path| {
        files::read_small(path, MIB).map_err(|source| IdentityError::Unreadable {
            path: path.to_owned(),
            source,
        })
    };
    let identity = match &config.cert_file {
        chain if files::is_in_snapshot_scope() => {
            let chain = chain.as_ref().unwrap_or(&config.key_file);
            weida::Identity::from_pem(read(chain)?, read(&config.key_file)?)
        }
        Some(chain) => weida::Identity::from_pem_files(chain, &config.key_file),
        None => weida::Identity::from_pem_file(&config.key_file),
    };
    let key = |source| IdentityError::Key {
        path: config.key_file.clone(),
        source,
    };
    identity.fingerprint().map_err(key)?;
    Ok(identity)
}

/// Checks that the key file exists, can be opened, and is private.
fn check_readable(path: &Path) -> Result<(), IdentityError> {
    let path_buf = || path.to_owned();
    let file = std::fs::File::open(path).map_err(|source| match source.kind() {
        std::io::ErrorKind::NotFound => IdentityError::Missing { path: path_buf() },
        _ => IdentityError::Unreadable {
            path: path_buf(),
            source,
        },
    })?;
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        let meta = file.metadata().map_err(|source| IdentityError::Io {
            path: path_buf(),
            source,
        })?;
        if meta.permissions().mode() & 0o007 != 0 {
            return Err(IdentityError::Exposed { path: path_buf() });
        }
    }
    Ok(())
}

/// The file in `data_dir` that has the gateway's ID.
const ID_FILE: &str = "gateway.id";

/// Returns the gateway's ID, which is part of its default client IDs and consumer names.
///
/// The ID is the first eight bytes of the fingerprint of the gateway's first key. It is saved as
/// `gateway.id` in `data_dir`, so that it survives a key rotation. If the key was just generated, a
/// new ID is derived too. This way a copied data directory whose key was deleted gets a distinct
/// ID.
///
/// # Errors
/// Fails if the file cannot be read or written, or does not contain an ID.
pub(crate) fn gateway_id(
    data_dir: &Path,
    fingerprint: Fingerprint,
    is_new_key: bool,
) -> Result<GatewayId, IdentityError> {
    let path = data_dir.join(ID_FILE);
    let io = |source| IdentityError::Io {
        path: path.clone(),
        source,
    };
    if !is_new_key && path.try_exists().map_err(io)? {
        return read_gateway_id(data_dir);
    }
    let mut id = [0; 8];
    id.copy_from_slice(&fingerprint.as_bytes()[..8]);
    save_gateway_id(data_dir, GatewayId(id))?;
    Ok(GatewayId(id))
}

/// Returns the ID that [`gateway_id`] has saved.
pub(super) fn read_gateway_id(data_dir: &Path) -> Result<GatewayId, IdentityError> {
    let path = data_dir.join(ID_FILE);
    let io = |source| IdentityError::Io {
        path: path.clone(),
        source,
    };
    let text = files::read_text(&path).map_err(io)?;
    let id = u64::from_str_radix(text.trim(), 16).map_err(|_invalid| {
        io(std::io::Error::other(
            "expected 16 hexadecimal digits; restore or delete the file",
        ))
    })?;
    Ok(GatewayId(id.to_be_bytes()))
}

/// Makes `id` the result of later calls of [`gateway_id`].
///
/// # Errors
/// Fails if the file cannot be written, unless the disk is full or read-only.
pub(crate) fn save_gateway_id(data_dir: &Path, id: GatewayId) -> Result<(), IdentityError> {
    let path = data_dir.join(ID_FILE);
    let text = format!("{:016x}\n", u64::from_be_bytes(id.0));
    let saved = tempfile::NamedTempFile::new_in(data_dir).and_then(|mut file| {
        std::io::Write::write_all(&mut file, text.as_bytes())?;
        file.as_file().sync_all()?;
        Ok(file.persist(&path)?)
    });
    // Such a disk must not prevent the start. The next start tries again.
    match saved {
        Err(error) if !is_full_or_read_only(&error) => Err(IdentityError::Io {
            path,
            source: error,
        }),
        Ok(_) | Err(_) => Ok(()),
    }
}
