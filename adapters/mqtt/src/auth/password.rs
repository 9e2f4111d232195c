//! Password files, and bounded concurrent verification against them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use argon2::password_hash::{PasswordHash, PasswordHasher, SaltString};
use argon2::{Algorithm, Argon2, Params, Version};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use weida_bridge::auth::scram::sign;
use weida_bridge::auth::sha512::Sha512Hash;
use zeroize::Zeroizing;

use super::AuthError;
use super::argon2_pool::Argon2Pool;
use super::fair_semaphore::FairSemaphore;
#[cfg(feature = "scram")]
use super::scram::{Challenge, Verifier};

/// An invalid password file. No entry of it is used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PasswordFileError {
    /// The file cannot be read.
    #[error("cannot be read")]
    Read(#[from] std::io::Error),
    /// The file is world-readable, which allows offline guessing.
    #[error("is readable by others (mode {mode:04o}); run chmod o-rwx on it")]
    WorldReadable {
        /// Permission bits found.
        mode: u32,
    },
    /// A line that lacks a user name or hash.
    #[error("line {line} is not in the form NAME:HASH")]
    Malformed {
        /// Line number, starting at 1.
        line: usize,
    },
    /// A hash that is not argon2id, version 19.
    #[error("line {line} is not an argon2id hash of version 19")]
    Algorithm {
        /// Line number, starting at 1.
        line: usize,
    },
    /// Hash parameters with which a single login could exhaust the machine.
    #[error(
        "the hash on line {line} needs {memory_kib} KiB and {passes} passes; \
         the limits are 1048576 KiB and 64 passes"
    )]
    TooCostly {
        /// Line number, starting at 1.
        line: usize,
        /// `m` of the hash.
        memory_kib: u32,
        /// `t` of the hash.
        passes: u32,
    },
    /// A user name appears twice.
    #[error("line {line} repeats a user name")]
    Duplicate {
        /// Line number, starting at 1.
        line: usize,
    },
}

/// A validated map of user names to password hashes.
#[derive(Default)]
pub(crate) struct PasswordFile {
    users: HashMap<Box<str>, Arc<str>>,
}

impl std::fmt::Debug for PasswordFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PasswordFile")
            .field("users", &self.users.len())
            .finish_non_exhaustive()
    }
}

impl PasswordFile {
    pub(crate) fn load(path: &Path) -> Result<Self, PasswordFileError> {
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            let mode = std::fs::metadata(path)?.permissions().mode() & 0o7777;
            if mode & 0o007 != 0 {
                return Err(PasswordFileError::WorldReadable { mode });
            }
        }
        Self::parse(&std::fs::read_to_string(path)?)
    }

    fn parse(text: &str) -> Result<Self, PasswordFileError> {
        let mut users = HashMap::new();
        for (index, content) in text.lines().enumerate() {
            let (line, content) = (index + 1, content.trim_end());
            if content.is_empty() || content.starts_with('#') {
                continue;
            }
            let (name, hash) = content
                .split_once(':')
                .ok_or(PasswordFileError::Malformed { line })?;
            let unclean = |t: &str| t.is_empty() || t.trim() != t || t.contains('\0');
            if unclean(name) || unclean(hash) {
                return Err(PasswordFileError::Malformed { line });
            }
            check_hash(hash, line)?;
            if users.insert(name.into(), hash.into()).is_some() {
                return Err(PasswordFileError::Duplicate { line });
            }
        }
        Ok(Self { users })
    }

    /// Returns the SCRAM verifier of a user.
    #[cfg(feature = "scram")]
    fn verifier(&self, user: &str) -> Option<Verifier> {
        Verifier::parse(self.users.get(user)?)
    }

    /// Adds the users of another file. Existing names take precedence.
    pub(crate) fn merge(&mut self, other: Self) {
        for (name, hash) in other.users {
            self.users.entry(name).or_insert(hash);
        }
    }
}

fn check_hash(hash: &str, line: usize) -> Result<(), PasswordFileError> {
    if Sha512Hash::parse(hash).is_some() {
        return Ok(());
    }
    #[cfg(feature = "scram")]
    if Verifier::parse(hash).is_some() {
        return Ok(());
    }
    let malformed = PasswordFileError::Malformed { line };
    let Ok(parsed) = PasswordHash::new(hash) else {
        return Err(malformed);
    };
    if parsed.algorithm.as_str() != "argon2id" || parsed.version != Some(19) {
        return Err(PasswordFileError::Algorithm { line });
    }
    let Ok(params) = Params::try_from(&parsed) else {
        return Err(malformed);
    };
    let (memory_kib, passes) = (params.m_cost(), params.t_cost());
    if memory_kib > 1 << 20 || passes > 64 {
        return Err(PasswordFileError::TooCostly {
            line,
            memory_kib,
            passes,
        });
    }
    match (parsed.salt, parsed.hash) {
        (Some(_), Some(_)) => Ok(()),
        _ => Err(malformed),
    }
}

/// Verifies passwords on the blocking pool and caches successful checks.
///
/// # Limits
///
/// Two checks per core run at once. A bounded number wait, and source addresses are served
/// round-robin. The cache holds at most one entry per user.
pub(crate) struct PasswordVerifier {
    file: PasswordFile,
    /// All hashes of the file. An unknown user is checked against one of them, so that timing does
    /// not reveal which users exist.
    decoys: Vec<Arc<str>>,
    /// Key that selects an unknown user's decoy hash and SCRAM salt. Derived from the file, so it
    /// is stable across restarts.
    decoy_key: [u8; 32],
    permits: Arc<FairSemaphore>,
    memory_pool: Arc<Argon2Pool>,
    cache: Mutex<HashMap<Box<str>, CacheEntry>>,
    cache_ttl: Duration,
    key: [u8; 32],
}

struct CacheEntry {
    mac: [u8; 32],
    expires_at: Instant,
}

impl std::fmt::Debug for PasswordVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PasswordVerifier")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

impl PasswordVerifier {
    pub(crate) fn new(file: PasswordFile, max_waiting: usize, cache_ttl: Duration) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mut decoys: Vec<_> = file.users.values().cloned().collect();
        decoys.sort_unstable();
        let mut decoy_key = Sha256::new();
        decoys
            .iter()
            .for_each(|hash| decoy_key.update(hash.as_bytes()));
        if decoys.is_empty() {
            decoys.push(dummy_hash());
        }
        Self {
            file,
            decoys,
            decoy_key: decoy_key.finalize().into(),
            permits: FairSemaphore::new(cores * 2, max_waiting),
            memory_pool: Arc::default(),
            cache: Mutex::default(),
            cache_ttl,
            key: rand::random(),
        }
    }

    /// Returns whether `users` has the same users and hashes as this verifier.
    pub(crate) fn has_same_users(&self, users: &PasswordFile) -> bool {
        self.file.users == users.users
    }

    /// Verifies a user's password.
    ///
    /// # Errors
    ///
    /// Returns [`AuthError::Busy`] if the queue is full, and [`AuthError::NotAuthenticated`] for
    /// wrong credentials.
    ///
    /// # Cancel safety
    ///
    /// A check that has started runs to completion and holds its permit until then.
    pub(crate) async fn verify(
        &self,
        user: &str,
        password: &[u8],
        from: IpAddr,
    ) -> Result<(), AuthError> {
        let known = self.file.users.get_key_value(user);
        let login = Zeroizing::new([user.as_bytes(), b"\0", password].concat());
        let mac = sign(&self.key, &login);
        if known.is_some() && self.is_cached(user, &mac) {
            return Ok(());
        }
        let hash = Arc::clone(known.map_or_else(|| self.decoy_for(user), |(_, hash)| hash));
        let matches = self.hash_in_pool(hash, password, from).await?;
        if known.is_some() && matches {
            self.add_to_cache(user, mac);
            return Ok(());
        }
        Err(AuthError::NotAuthenticated)
    }

    /// Returns the decoy hash for an unknown user.
    fn decoy_for(&self, user: &str) -> &Arc<str> {
        let [.., a, b, c, d] = sign(&self.decoy_key, user.as_bytes());
        let index = u32::from_be_bytes([a, b, c, d]) as usize % self.decoys.len();
        &self.decoys[index]
    }

    /// Starts a SCRAM exchange. Returns `None` if the client-first message is malformed.
    #[cfg(feature = "scram")]
    pub(crate) fn challenge(&self, first: &[u8]) -> Option<(Challenge, String)> {
        let nonce = data_encoding::BASE64.encode(&rand::random::<[u8; 18]>());
        Challenge::start(first, &nonce, |user| {
            let known = self.file.verifier(user);
            known.unwrap_or_else(|| {
                let decoy = Verifier::parse(self.decoy_for(user));
                Verifier::decoy(&self.decoy_key, user, decoy.as_ref())
            })
        })
    }

    async fn hash_in_pool(
        &self,
        hash: Arc<str>,
        password: &[u8],
        from: IpAddr,
    ) -> Result<bool, AuthError> {
        let permit = self.permits.acquire(from).await.ok_or(AuthError::Busy)?;
        let password = Zeroizing::new(password.to_vec());
        let memory_pool = Arc::clone(&self.memory_pool);
        let check = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            #[cfg(feature = "scram")]
            if let Some(verifier) = Verifier::parse(&hash) {
                return verifier.matches(&password);
            }
            match Sha512Hash::parse(&hash) {
                Some(hash) => hash.matches(&password),
                None => memory_pool.matches(&hash, &password),
            }
        });
        check.await.map_err(|_| AuthError::Busy)
    }

    fn is_cached(&self, user: &str, mac: &[u8; 32]) -> bool {
        let cache = self.cache.lock();
        cache.get(user).is_some_and(|entry| {
            entry.expires_at > Instant::now() && constant_time_eq(&entry.mac, mac)
        })
    }

    fn add_to_cache(&self, user: &str, mac: [u8; 32]) {
        if !self.cache_ttl.is_zero() {
            let expires_at = Instant::now() + self.cache_ttl;
            let mut cache = self.cache.lock();
            cache.insert(user.into(), CacheEntry { mac, expires_at });
        }
    }
}

/// Returns the hash of a random password at the recommended cost.
fn dummy_hash() -> Arc<str> {
    let salt = SaltString::encode_b64(&rand::random::<[u8; 16]>());
    let secret: [u8; 32] = rand::random();
    let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::DEFAULT);
    let hashed = salt.and_then(|salt| argon.hash_password(&secret, &salt).map(|h| h.to_string()));
    hashed.unwrap_or_default().into()
}

/// Compares in constant time.
pub(super) fn constant_time_eq(a: &[u8; 32], b: &[u8; 32]) -> bool {
    a.iter()
        .zip(b)
        .fold(0, |difference, (x, y)| difference | (x ^ y))
        == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes with minimal cost parameters.
    fn hash(password: &str) -> String {
        let salt = SaltString::encode_b64(&[7; 16]).unwrap();
        let params = Params::new(8, 1, 1, None).unwrap();
        let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon
            .hash_password(password.as_bytes(), &salt)
            .unwrap()
            .to_string()
    }

    const FROM: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn passwords(text: &str, queue: usize) -> PasswordVerifier {
        let file = PasswordFile::parse(text).unwrap();
        PasswordVerifier::new(file, queue, Duration::from_secs(600))
    }

    #[tokio::test]
    async fn only_the_correct_password_is_accepted() {
        let passwords = passwords(&format!("ann:{}\n", hash("s3cret")), 256);
        assert_eq!(passwords.verify("ann", b"s3cret", FROM).await, Ok(()));
        assert_eq!(
            passwords.verify("ann", b"s3cret", FROM).await,
            Ok(()),
            "from the cache"
        );
        assert_eq!(
            passwords.verify("ann", b"wrong", FROM).await,
            Err(AuthError::NotAuthenticated)
        );
        assert_eq!(
            passwords.verify("bob", b"s3cret", FROM).await,
            Err(AuthError::NotAuthenticated)
        );
        assert_eq!(
            passwords.cache.lock().len(),
            1,
            "only successful checks are cached"
        );
    }

    #[test]
    fn unknown_users_get_a_stable_decoy_hash() {
        let cheap = hash("x");
        let expensive = cheap.replace("m=8,t=1", "m=16,t=3");
        let file = format!("ann:{cheap}\nbob:{expensive}\n");
        let (one, restarted) = (passwords(&file, 1), passwords(&file, 1));
        let names: Vec<_> = (0..400).map(|n| format!("unknown {n}")).collect();
        let decoys_for = |passwords: &PasswordVerifier| -> Vec<Arc<str>> {
            names
                .iter()
                .map(|name| Arc::clone(passwords.decoy_for(name)))
                .collect()
        };
        let found = decoys_for(&one);
        assert_eq!(found, decoys_for(&restarted), "after a restart");
        let expensive = found.iter().filter(|hash| ***hash == *expensive).count();
        assert!(
            (100..300).contains(&expensive),
            "{expensive} of 400 got the expensive hash"
        );
        assert_eq!(
            passwords("", 1).decoys.len(),
            1,
            "an empty file still has a decoy"
        );
    }

    #[cfg(feature = "scram")]
    #[test]
    fn unknown_user_has_a_stable_scram_salt() {
        let file = format!("ann:{}\n", weida_bridge::auth::scram::hash("x").unwrap());
        let salt_and_iterations = || {
            let (_, server_first) = passwords(&file, 1).challenge(b"n,,n=bob,r=abc").unwrap();
            let (_nonce, rest) = server_first.split_once(',').unwrap();
            rest.to_owned()
        };
        assert_eq!(salt_and_iterations(), salt_and_iterations());
        assert!(
            salt_and_iterations().ends_with(",i=15000"),
            "{}",
            salt_and_iterations()
        );
    }

    #[tokio::test]
    async fn full_queue_returns_busy() {
        let passwords = passwords(&format!("ann:{}\n", hash("x")), 0);
        let max_running = std::thread::available_parallelism().unwrap().get() * 2;
        let mut permits = Vec::new();
        for _ in 0..max_running {
            permits.push(passwords.permits.acquire(FROM).await.unwrap());
        }
        let result = passwords.verify("ann", b"x", FROM).await;
        assert_eq!(result, Err(AuthError::Busy));
        drop(permits);
        assert_eq!(passwords.verify("ann", b"x", FROM).await, Ok(()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_logins_bound_the_pooled_hash_memory() {
        let passwords = Arc::new(passwords(&format!("ann:{}\n", hash("x")), 256));
        let mut logins = tokio::task::JoinSet::new();
        for index in 0..64 {
            let passwords = Arc::clone(&passwords);
            let wrong = format!("wrong {index}");
            logins.spawn(async move { passwords.verify("ann", wrong.as_bytes(), FROM).await });
        }
        while let Some(result) = logins.join_next().await {
            assert_eq!(result.unwrap(), Err(AuthError::NotAuthenticated));
        }
        let max_running = std::thread::available_parallelism().unwrap().get() * 2;
        let pooled = passwords.memory_pool.idle_count();
        assert!(
            (1..=max_running).contains(&pooled),
            "{pooled} of {max_running}"
        );
    }

    /// Guards against bugs like CVE-2017-7652.
    #[test]
    fn invalid_line_rejects_the_whole_file() {
        let good = hash("x");
        let file = PasswordFile::parse(&format!("ann:{good}\n\n#eve:{good}\nbob:{good}\n"));
        assert_eq!(file.unwrap().users.len(), 2);
        type ErrorCheck = fn(&PasswordFileError) -> bool;
        let bad: [(String, ErrorCheck); 9] = [
            (format!("ann:{good}\nbob\n"), |e| {
                matches!(e, PasswordFileError::Malformed { line: 2 })
            }),
            ("ann\n".into(), |e| {
                matches!(e, PasswordFileError::Malformed { line: 1 })
            }),
            ("ann:\n".into(), |e| {
                matches!(e, PasswordFileError::Malformed { .. })
            }),
            (format!(":{good}\n"), |e| {
                matches!(e, PasswordFileError::Malformed { .. })
            }),
            ("ann:plain\n".into(), |e| {
                matches!(e, PasswordFileError::Malformed { .. })
            }),
            (format!(" ann:{good}\n"), |e| {
                matches!(e, PasswordFileError::Malformed { .. })
            }),
            (format!("ann:{good}\nann:{good}\n"), |e| {
                matches!(e, PasswordFileError::Duplicate { line: 2 })
            }),
            (
                format!("ann:{}\n", good.replace("argon2id", "argon2i")),
                |e| matches!(e, PasswordFileError::Algorithm { line: 1 }),
            ),
            (
                format!("ann:{}\n", good.replace("m=8,t=1", "m=9999999,t=1")),
                |e| {
                    matches!(
                        e,
                        PasswordFileError::TooCostly {
                            memory_kib: 9_999_999,
                            ..
                        }
                    )
                },
            ),
        ];
        for (text, is_expected) in bad {
            let error = PasswordFile::parse(&text).unwrap_err();
            assert!(is_expected(&error), "{text:?} gave {error:?}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn world_readable_file_is_rejected() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passwd");
        std::fs::write(&path, format!("ann:{}\n", hash("x"))).unwrap();
        let mode = |bits| std::fs::Permissions::from_mode(bits);
        std::fs::set_permissions(&path, mode(0o640)).unwrap();
        assert!(PasswordFile::load(&path).is_ok());
        std::fs::set_permissions(&path, mode(0o644)).unwrap();
        let error = PasswordFile::load(&path).unwrap_err();
        assert!(matches!(
            error,
            PasswordFileError::WorldReadable { mode: 0o644 }
        ));
    }
}
