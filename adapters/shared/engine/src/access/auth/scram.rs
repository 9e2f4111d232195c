//! The stored form of a SCRAM-SHA-256 password (RFC 5802, RFC 7677).

use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use argon2::password_hash::phc::{Ident, Output, ParamsString, PasswordHash, Salt};
use aws_lc_rs::{hmac, pbkdf2};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq as _;

/// The algorithm's name in a password file.
const ALGORITHM: &str = "scram-sha-256";
/// The iterations of a new verifier, which cost a client about 10 ms.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(15_000).unwrap();
/// The accepted iteration counts. The lower bound is the minimum of RFC 7677, and clients would
/// time out above the upper bound.
const ACCEPTED_ITERATIONS: RangeInclusive<u32> = 4096..=10_000_000;

/// A SHA-256 digest or HMAC key.
pub type Key = [u8; 32];

/// The data that a server stores for a password. It is not sufficient to log in.
#[derive(Clone)]
pub struct Verifier {
    /// The PBKDF2 iteration count.
    pub iterations: NonZeroU32,
    /// The PBKDF2 salt.
    pub salt: Vec<u8>,
    /// `StoredKey` of RFC 5802.
    pub stored_key: Key,
    /// `ServerKey` of RFC 5802.
    pub server_key: Key,
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Verifier").finish_non_exhaustive()
    }
}

impl Verifier {
    /// Derives a verifier. Returns `None` if SASLprep rejects the password.
    #[must_use]
    pub fn new(password: &str, salt: Vec<u8>, iterations: NonZeroU32) -> Option<Self> {
        let password = stringprep::saslprep(password).ok()?;
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        let mut salted = Key::default();
        pbkdf2::derive(
            algorithm,
            iterations,
            &salt,
            password.as_bytes(),
            &mut salted,
        );
        Some(Self {
            iterations,
            salt,
            stored_key: Sha256::digest(sign(&salted, b"Client Key")).into(),
            server_key: sign(&salted, b"Server Key"),
        })
    }

    /// Parses `$scram-sha-256$i=ITERATIONS$SALT$KEYS`.
    #[must_use]
    pub fn parse(hash: &str) -> Option<Self> {
        let hash = PasswordHash::new(hash).ok()?;
        let iterations = hash.params.get_decimal("i")?;
        if hash.algorithm.as_str() != ALGORITHM || !ACCEPTED_ITERATIONS.contains(&iterations) {
            return None;
        }
        let keys = hash.hash?;
        let (stored_key, server_key) = keys.as_bytes().split_first_chunk()?;
        Some(Self {
            iterations: NonZeroU32::new(iterations)?,
            salt: hash.salt?.to_vec(),
            stored_key: *stored_key,
            server_key: server_key.try_into().ok()?,
        })
    }

    /// Returns a verifier that matches no password, so that an unknown user looks like a known
    /// one. Its salt is the same each time for one `secret` and `user`.
    #[must_use]
    pub fn decoy(secret: &Key, user: &str, like: Option<&Self>) -> Self {
        Self {
            iterations: like.map_or(ITERATIONS, |like| like.iterations),
            salt: sign(secret, user.as_bytes())[..16].to_vec(),
            stored_key: rand::random(),
            server_key: rand::random(),
        }
    }

    /// Checks a plaintext password, comparing in constant time.
    #[must_use]
    pub fn matches(&self, password: &[u8]) -> bool {
        let password = str::from_utf8(password).ok();
        let derived = password.and_then(|text| Self::new(text, self.salt.clone(), self.iterations));
        derived.is_some_and(|derived| derived.server_key.ct_eq(&self.server_key).into())
    }
}

/// Hashes a password for a password file. Returns `None` if SASLprep rejects it.
#[must_use]
pub fn hash(password: &str) -> Option<String> {
    let verifier = Verifier::new(password, rand::random::<[u8; 16]>().to_vec(), ITERATIONS)?;
    let mut params = ParamsString::new();
    params.add_decimal("i", ITERATIONS.get()).ok()?;
    let hash = PasswordHash {
        algorithm: Ident::new(ALGORITHM).ok()?,
        version: None,
        params,
        salt: Some(Salt::new(&verifier.salt).ok()?),
        hash: Some(Output::new(&[verifier.stored_key, verifier.server_key].concat()).ok()?),
    };
    Some(hash.to_string())
}

/// Computes HMAC-SHA-256.
#[must_use]
pub fn sign(key: &Key, message: &[u8]) -> Key {
    let mut signature = Key::default();
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
    signature.copy_from_slice(tag.as_ref());
    signature
}
