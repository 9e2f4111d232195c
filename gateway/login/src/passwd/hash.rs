//! The hash formats of a password file.

use std::time::Duration;

use argon2::{Algorithm, Argon2, Params, PasswordHash, PasswordHasher as _, Version};
use weida_engine::access::auth::scram;

use super::argon2_pool::Argon2Pool;
use super::sha512::Sha512Hash;
use super::{HashScheme, MAX_PASSWORD_BYTES, PasswdError};

/// The highest cost of a bcrypt hash, at which a check takes about four seconds.
const MAX_BCRYPT_COST: u32 = 16;

/// Checks the format of a hash, and that checking a password against it cannot exhaust memory or
/// processor time.
pub(super) fn validate(hash: &str) -> Result<(), &'static str> {
    const TOO_LARGE: &str = "the parameters of the hash are too large";
    if Sha512Hash::parse(hash).is_some() {
        return Ok(());
    }
    if hash.starts_with("$2") {
        let parts = hash.parse::<bcrypt::HashParts>().ok();
        let parts = parts.filter(|parts| hash.is_ascii() && parts.get_cost() >= 4);
        let cost = parts.ok_or("the bcrypt hash is malformed")?.get_cost();
        return (cost <= MAX_BCRYPT_COST).then_some(()).ok_or(TOO_LARGE);
    }
    if hash.starts_with("$scram") && scram::Verifier::parse(hash).is_some() {
        return Ok(());
    }
    let hash = PasswordHash::new(hash).map_err(|_| "expected a hash after `:`")?;
    if hash.algorithm != argon2::ARGON2ID_IDENT || hash.version != Some(Version::V0x13.into()) {
        return Err("the hash is not argon2id version 19, bcrypt, or one of Mosquitto");
    }
    let params = Params::try_from(&hash).map_err(|_| "the hash has invalid parameters")?;
    if params.m_cost() > 1024 * 1024 || params.t_cost() > 64 || params.p_cost() > 16 {
        return Err(TOO_LARGE);
    }
    if hash.salt.is_none() || hash.hash.is_none() {
        return Err("the hash has no salt or no output");
    }
    Ok(())
}

/// Returns a valid hash without its salt and its output.
pub(super) fn parameters(hash: &str) -> &str {
    // bcrypt has no separator between the two.
    let parts = if hash.starts_with("$2") { 2 } else { 3 };
    hash.rsplitn(parts, '$').last().unwrap_or(hash)
}

/// Estimates the processor time of one check against a valid hash, on a small server. The
/// odd factors give different algorithms different costs.
pub(super) fn cost(hash: &str) -> Duration {
    let nanos = if let Some(hash) = Sha512Hash::parse(hash) {
        1000 * u64::from(hash.iterations())
    } else if let Ok(parts) = hash.parse::<bcrypt::HashParts>() {
        70_000 << parts.get_cost()
    } else if let Some(verifier) = scram::Verifier::parse(hash) {
        601 * u64::from(verifier.iterations.get())
    } else {
        let hash = PasswordHash::new(hash).ok();
        let params = hash.and_then(|hash| Params::try_from(&hash).ok());
        let params = params.unwrap_or_default();
        997 * u64::from(params.m_cost()) * u64::from(params.t_cost())
    };
    Duration::from_nanos(nanos)
}

/// Returns whether a check needs the blocking pool. Those of Mosquitto's SHA-512 hashes do not.
pub(super) fn is_slow(cost: Duration) -> bool {
    cost > Duration::from_millis(1)
}

/// Checks a password against a valid hash. This blocks.
pub(super) fn matches(hash: &str, password: &[u8], pool: &Argon2Pool) -> bool {
    if let Some(hash) = Sha512Hash::parse(hash) {
        hash.matches(password)
    } else if hash.starts_with("$2") {
        bcrypt::verify(password, hash).unwrap_or(false)
    } else if let Some(verifier) = scram::Verifier::parse(hash) {
        verifier.matches(password)
    } else {
        pool.matches(hash, password)
    }
}

pub(super) fn create(password: &str, scheme: HashScheme) -> Result<String, PasswdError> {
    if !(1..=MAX_PASSWORD_BYTES).contains(&password.len()) {
        return Err(PasswdError::Length(password.len()));
    }
    if scheme == HashScheme::Scram {
        return scram::hash(password).ok_or(PasswdError::Characters);
    }
    // The default parameters are OWASP's: 19 MiB, two passes and one lane.
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::DEFAULT);
    let hash = argon2.hash_password(password.as_bytes());
    Ok(hash.map_err(PasswdError::Hash)?.to_string())
}
