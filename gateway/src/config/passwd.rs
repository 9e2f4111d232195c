//! The password file, which has one `NAME:HASH` line per user.
//!
//! One invalid line rejects the whole file, because skipping it could lock a user out.

use std::io::{self, Write as _};
use std::path::Path;

use argon2::password_hash::rand_core::OsRng;
use argon2::password_hash::{PasswordHash, PasswordHasher as _, PasswordVerifier as _, SaltString};
use argon2::{Algorithm, Argon2, Params, Version};
use weida_bridge::auth::scram;
use weida_bridge::auth::sha512::Sha512Hash;

/// Maximum length of a user name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;
/// Maximum length of a password, in bytes.
pub const MAX_PASSWORD_BYTES: usize = 512;

/// The users of a password file with their hashes, in file order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PasswordFile {
    users: Vec<(String, String)>,
    /// The comments and empty lines, each with the number of users before it.
    comments: Vec<(usize, String)>,
}

/// The way a password is hashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HashScheme {
    /// Argon2id, for clients that send their password.
    #[default]
    Argon2id,
    /// SCRAM-SHA-256, which also serves SCRAM clients but is cheaper to crack.
    Scram,
}

/// The reason why a password file, name or password is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PasswdError {
    /// A line is not `NAME:HASH`.
    #[error("line {line}: {reason}")]
    Line {
        /// The 1-based line number.
        line: usize,
        /// Why the line is invalid.
        reason: &'static str,
    },
    /// A user name is invalid.
    #[error("{name:?} is not a valid user name: {reason}")]
    Name {
        /// The name.
        name: String,
        /// Why the name is invalid.
        reason: &'static str,
    },
    /// A password is empty or too long.
    #[error("a password must have 1 to {MAX_PASSWORD_BYTES} bytes, but this one has {0}")]
    Length(usize),
    /// SASLprep rejects a password.
    #[error("the password has characters that SCRAM does not allow")]
    Characters,
    /// Hashing failed.
    #[error("cannot hash the password: {0}")]
    Hash(argon2::password_hash::Error),
    /// The file could not be written.
    #[error("cannot write the file")]
    Io(#[from] io::Error),
}

impl PasswordFile {
    /// Parses a password file. Empty lines and lines that start with `#` are comments.
    ///
    /// # Errors
    ///
    /// Fails at the first invalid line.
    pub fn parse(bytes: &[u8]) -> Result<Self, PasswdError> {
        let mut file = Self::default();
        for (text, line) in bytes.split_inclusive(|byte| *byte == b'\n').zip(1..) {
            let invalid = |reason| PasswdError::Line { line, reason };
            let text = str::from_utf8(text).map_err(|_| invalid("invalid UTF-8"))?;
            let text = text.trim_end();
            if text.is_empty() || text.starts_with('#') {
                file.comments.push((file.users.len(), text.to_owned()));
                continue;
            }
            let user = text.split_once(':');
            let (name, hash) = user.ok_or_else(|| invalid("expected `NAME:HASH`"))?;
            check_name(name).map_err(|_| invalid("invalid user name"))?;
            check_hash(hash).map_err(invalid)?;
            if file.contains(name) {
                return Err(invalid("the user is listed twice"));
            }
            file.users.push((name.to_owned(), hash.to_owned()));
        }
        Ok(file)
    }

    /// Returns the user names in file order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.users.iter().map(|(name, _)| name.as_str())
    }

    /// Returns whether the user exists.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.names().any(|known| known == name)
    }

    /// Adds a user, or replaces the user's password.
    ///
    /// # Errors
    ///
    /// Fails if the name or the password is invalid.
    pub fn set(
        &mut self,
        name: &str,
        password: &str,
        scheme: HashScheme,
    ) -> Result<(), PasswdError> {
        check_name(name)?;
        let hash = hash(password, scheme)?;
        match self.users.iter_mut().find(|(known, _)| known == name) {
            Some((_, old)) => *old = hash,
            None => self.users.push((name.to_owned(), hash)),
        }
        Ok(())
    }

    /// Removes a user. Returns whether the user existed.
    pub fn delete(&mut self, name: &str) -> bool {
        let Some(index) = self.names().position(|known| known == name) else {
            return false;
        };
        self.users.remove(index);
        for (position, _) in &mut self.comments {
            *position -= usize::from(*position > index);
        }
        true
    }

    /// Checks a user's password. This takes tens of milliseconds.
    #[must_use]
    pub fn verify(&self, name: &str, password: &str) -> bool {
        let Some((_, hash)) = self.users.iter().find(|(known, _)| known == name) else {
            return false;
        };
        if let Some(hash) = Sha512Hash::parse(hash) {
            return hash.matches(password.as_bytes());
        }
        match scram::Verifier::parse(hash) {
            Some(verifier) => verifier.matches(password.as_bytes()),
            None => PasswordHash::new(hash)
                .and_then(|hash| Argon2::default().verify_password(password.as_bytes(), &hash))
                .is_ok(),
        }
    }

    /// Waits until no other process edits a password file in the folder of `path`.
    ///
    /// Hold the lock from reading until saving. It is on the folder, because saving replaces the
    /// file.
    ///
    /// # Errors
    ///
    /// Fails if the folder cannot be opened.
    pub fn lock(path: &Path) -> io::Result<PasswordFileLock> {
        let folder = std::fs::File::open(folder_of(path))?;
        folder.lock()?;
        Ok(PasswordFileLock { _folder: folder })
    }

    /// Replaces the file atomically. It keeps its mode, and a new file gets mode 0600.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), PasswdError> {
        let folder = folder_of(path);
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        let mut comments = self.comments.iter().peekable();
        for index in 0..=self.users.len() {
            while let Some((_, comment)) = comments.next_if(|(position, _)| *position == index) {
                writeln!(file, "{comment}")?;
            }
            if let Some((name, hash)) = self.users.get(index) {
                writeln!(file, "{name}:{hash}")?;
            }
        }
        if let Ok(metadata) = std::fs::metadata(path) {
            file.as_file().set_permissions(metadata.permissions())?;
        }
        file.as_file().sync_all()?;
        file.persist(path).map_err(|error| error.error)?;
        std::fs::File::open(folder)?.sync_all()?;
        Ok(())
    }
}

/// An exclusive lock on the password files of a folder, released on drop.
#[derive(Debug)]
pub struct PasswordFileLock {
    _folder: std::fs::File,
}

fn folder_of(path: &Path) -> &Path {
    path.parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or_else(|| Path::new("."))
}

fn check_name(name: &str) -> Result<(), PasswdError> {
    let reason = if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
        "it must have 1 to 128 bytes"
    } else if name.contains(':') {
        "it contains `:`"
    } else if name.starts_with('#') {
        "it starts with `#`"
    } else if name.contains(char::is_control) {
        "it contains a control character"
    } else if name.trim() != name {
        "it starts or ends with a space"
    } else {
        return Ok(());
    };
    Err(PasswdError::Name {
        name: name.to_owned(),
        reason,
    })
}

fn check_hash(hash: &str) -> Result<(), &'static str> {
    if scram::Verifier::parse(hash).is_some() || Sha512Hash::parse(hash).is_some() {
        return Ok(());
    }
    let hash = PasswordHash::new(hash).map_err(|_| "expected a hash after `:`")?;
    if hash.algorithm != argon2::ARGON2ID_IDENT || hash.version != Some(Version::V0x13.into()) {
        return Err("the hash is not argon2id version 19");
    }
    let params = Params::try_from(&hash).map_err(|_| "the hash has invalid parameters")?;
    // Limit the cost, so that one line of the file cannot make a login exhaust memory or CPU.
    if params.m_cost() > 1024 * 1024 || params.t_cost() > 64 || params.p_cost() > 16 {
        return Err("the parameters of the hash are too large");
    }
    if hash.salt.is_none() || hash.hash.is_none() {
        return Err("the hash has no salt or no output");
    }
    Ok(())
}

fn hash(password: &str, scheme: HashScheme) -> Result<String, PasswdError> {
    if !(1..=MAX_PASSWORD_BYTES).contains(&password.len()) {
        return Err(PasswdError::Length(password.len()));
    }
    if scheme == HashScheme::Scram {
        return scram::hash(password).ok_or(PasswdError::Characters);
    }
    // The default parameters are OWASP's: 19 MiB, two passes and one lane.
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::DEFAULT);
    let salt = SaltString::generate(&mut OsRng);
    let hash = argon2
        .hash_password(password.as_bytes(), &salt)
        .map_err(PasswdError::Hash)?;
    Ok(hash.to_string())
}
