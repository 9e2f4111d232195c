//! The password file, which has one `NAME:HASH` line per user.
//!
//! One invalid line rejects the whole file, because skipping it could lock a user out.

mod argon2_pool;
mod checker;
mod decoys;
mod hash;
mod sha512;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use data_encoding::HEXLOWER;
use weida_engine::config::GIB;
use weida_engine::config::files::{LockedFile, committed, read_small, text_file};
use zeroize::Zeroizing;

use self::argon2_pool::Argon2Pool;
pub(crate) use self::checker::{PasswordChecker, concurrent_checks};
pub(crate) use self::decoys::Decoys;
use self::sha512::Sha512Hash;

/// The random bytes of a generated password.
const GENERATED_BYTES: usize = 16;

/// Maximum length of a user name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// Maximum length of a password, in bytes.
pub const MAX_PASSWORD_BYTES: usize = 512;

/// The users of a password file with their hashes.
///
/// It keeps the file's text, so it needs little more memory than the file has bytes, and an edit
/// leaves comments in place.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PasswordFile {
    text: String,
    /// The position of each user's name in `text`, sorted by name.
    names: Vec<Range<usize>>,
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
    /// The file could not be read.
    #[error("cannot read the file")]
    Read(#[source] io::Error),
    /// The file could not be written.
    #[error("cannot write the file")]
    Io(#[from] io::Error),
}

impl PasswordFile {
    /// Reads a password file of at most 1 GiB.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or has an invalid line.
    pub fn read(path: &Path) -> Result<Self, PasswdError> {
        let bytes = read_small(path, GIB).map_err(PasswdError::Read)?;
        Self::parse(committed(bytes))
    }

    /// Parses a password file. Empty lines and lines that start with `#` are comments.
    ///
    /// # Errors
    ///
    /// Fails if a line is invalid.
    pub fn parse(bytes: impl Into<Vec<u8>>) -> Result<Self, PasswdError> {
        let invalid = |before: &[u8], reason| PasswdError::Line {
            line: before.iter().filter(|byte| **byte == b'\n').count() + 1,
            reason,
        };
        let mut text = text_file::decode_commented(&bytes.into())
            .map_err(|error| PasswdError::Line {
                line: error.line,
                reason: "invalid UTF-8",
            })?
            .into_owned();
        text.shrink_to_fit();
        let mut names = Vec::new();
        let mut end = 0;
        for line in text.split_inclusive('\n') {
            let start = end;
            end += line.len();
            if is_comment(line) {
                continue;
            }
            let invalid = |reason| invalid(&text.as_bytes()[..start], reason);
            let user = line.trim_end().split_once(':');
            let (name, hash) = user.ok_or_else(|| invalid("expected `NAME:HASH`"))?;
            check_name(name).map_err(|_| invalid("invalid user name"))?;
            hash::validate(hash).map_err(invalid)?;
            names.push(start..start + name.len());
        }
        let name = |range: &Range<usize>| &text.as_bytes()[range.clone()];
        names.sort_by_key(name);
        if let Some(pair) = (names.windows(2)).find(|pair| name(&pair[0]) == name(&pair[1])) {
            let before = &text.as_bytes()[..pair[1].start];
            return Err(invalid(before, "the user is listed twice"));
        }
        Ok(Self { text, names })
    }

    /// Returns the user names in file order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let lines = self.text.lines().filter(|line| !is_comment(line));
        lines.filter_map(|line| line.split(':').next())
    }

    pub(crate) const fn user_count(&self) -> usize {
        self.names.len()
    }

    fn find(&self, name: &str) -> Option<usize> {
        let name_at = |range: &Range<usize>| &self.text[range.clone()];
        self.names.binary_search_by_key(&name, name_at).ok()
    }

    pub(crate) fn hash(&self, name: &str) -> Option<&str> {
        self.hash_at(self.find(name)?)
    }

    /// Returns the hash of the user at an index in name order.
    pub(crate) fn hash_at(&self, index: usize) -> Option<&str> {
        let rest = &self.text[self.names.get(index)?.end + 1..];
        rest.lines().next().map(str::trim_end)
    }

    /// Returns one hash for each set of parameters, with the number of users that have them.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = (&str, u32)> {
        let mut kinds = BTreeMap::new();
        for hash in (0..self.names.len()).filter_map(|index| self.hash_at(index)) {
            kinds.entry(hash::parameters(hash)).or_insert((hash, 0)).1 += 1;
        }
        kinds.into_values()
    }

    /// Returns the number of slow hashes, and the estimated processor time to check each once.
    pub(crate) fn slow_hashes(&self) -> (u32, Duration) {
        let mut count = 0;
        let mut total = Duration::ZERO;
        for (hash, users) in self.kinds() {
            let cost = hash::cost(hash);
            if hash::is_slow(cost) {
                count += users;
                total += cost * users;
            }
        }
        (count, total)
    }

    /// Returns the position of a user's line, with its line break.
    fn line(&self, name: &str) -> Option<Range<usize>> {
        let start = self.names[self.find(name)?].start;
        let line = self.text[start..].split_inclusive('\n').next()?;
        Some(start..start + line.len())
    }

    /// Adds a user, or replaces the user's password. This takes time in proportion to the file.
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
        self.set_hashes(BTreeMap::from([(name, hash::create(password, scheme)?)]));
        Ok(())
    }

    /// Gives each user a new password of 128 random bits, and returns those in the same order.
    ///
    /// Their hashes are fast to check. That is safe, because no rate of guessing finds them.
    ///
    /// # Errors
    ///
    /// Fails without a change if a name is invalid or occurs twice.
    pub fn generate(&mut self, names: &[String]) -> Result<Vec<Zeroizing<String>>, PasswdError> {
        let mut hashes = BTreeMap::new();
        let mut passwords = Vec::new();
        for name in names {
            check_name(name)?;
            let mut random = Zeroizing::new([0_u8; GENERATED_BYTES]);
            rand::fill(&mut random[..]);
            let password = Zeroizing::new(HEXLOWER.encode(&*random));
            let hash = Sha512Hash::create(password.as_bytes());
            if hashes.insert(name.as_str(), hash).is_some() {
                return Err(PasswdError::Name {
                    name: name.clone(),
                    reason: "it is listed twice",
                });
            }
            passwords.push(password);
        }
        self.set_hashes(hashes);
        Ok(passwords)
    }

    /// Replaces the lines of existing users, and appends the others.
    fn set_hashes(&mut self, mut hashes: BTreeMap<&str, String>) {
        let mut text = String::with_capacity(self.text.len());
        for line in self.text.split_terminator('\n') {
            let name = line.split(':').next().unwrap_or_default();
            match hashes.remove(name) {
                Some(hash) => text.extend([name, ":", &hash, "\n"]),
                None => text.extend([line, "\n"]),
            }
        }
        for (name, hash) in hashes {
            text.extend([name, ":", &hash, "\n"]);
        }
        self.replace(0..self.text.len(), &text);
    }

    /// Removes a user. Returns whether the user existed.
    pub fn delete(&mut self, name: &str) -> bool {
        self.line(name).map(|line| self.replace(line, "")).is_some()
    }

    fn replace(&mut self, old: Range<usize>, new: &str) {
        self.text.replace_range(old, new);
        *self = Self::parse(std::mem::take(&mut self.text)).expect("every line is valid");
    }

    /// Checks a user's password. This takes tens of milliseconds.
    #[must_use]
    pub fn verify(&self, name: &str, password: &str) -> bool {
        let matches = |hash| hash::matches(hash, password.as_bytes(), &Argon2Pool::default());
        self.hash(name).is_some_and(matches)
    }

    /// Replaces the content of the file in place. A new file gets mode 0600.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), PasswdError> {
        self.save_locked(LockedFile::open(path)?)
    }

    /// Like [`save`](Self::save), for a file that has been locked since it was read.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn save_locked(&self, file: LockedFile) -> Result<(), PasswdError> {
        Ok(file.save(self.text.as_bytes(), 0o600)?)
    }
}

impl fmt::Debug for PasswordFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordFile")
            .field("users", &self.names.len())
            .finish_non_exhaustive()
    }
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
    } else if name.starts_with('\u{feff}') {
        // Reading the file would remove it from the name.
        "it starts with a byte order mark"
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

fn is_comment(line: &str) -> bool {
    line.trim_end().is_empty() || line.starts_with('#')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_a_byte_order_mark_is_refused() {
        let mut file = PasswordFile::parse("").unwrap();
        let names = ["anna".to_owned(), "\u{feff}anna".to_owned()];
        assert!(file.generate(&names).is_err());
    }
}
