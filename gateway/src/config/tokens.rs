//! Parses the token file of the admin API, which assigns roles to bearer tokens.

use data_encoding::HEXLOWER_PERMISSIVE;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weida_engine::config::Secret;

/// The length of the shortest token.
pub(super) const MIN_TOKEN_BYTES: usize = 16;

/// A set of permissions. Each role includes the ones before it.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// May read the status.
    View,
    /// May pause and test routes, and disconnect clients.
    Operate,
    /// May reload, drain and read the audit log.
    Admin,
}

impl Role {
    /// Returns the role's name in a token file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::View => "view",
            Self::Operate => "operate",
            Self::Admin => "admin",
        }
    }
}

/// The role and SHA-256 digest of a token.
pub type TokenLine = (Role, [u8; 32]);

/// Parses a token file.
///
/// The file has one of three forms:
/// - a single admin token;
/// - `sha256:` followed by the digest of an admin token;
/// - lines of `ROLE:SHA-256`, with optional empty lines and `#` comments.
///
/// # Errors
///
/// Returns the number of the first invalid line.
pub fn parse_tokens(secret: &Secret) -> Result<Vec<TokenLine>, usize> {
    if let Some(digest) = token_digest(secret) {
        return Ok(vec![(Role::Admin, digest)]);
    }
    let text = secret.expose();
    if text.lines().count() < 2 && is_plain_token(text) {
        return Ok(vec![(Role::Admin, Sha256::digest(text).into())]);
    }
    let parse = |line| {
        let (name, digest) = split_line(line)?;
        let mut roles = [Role::View, Role::Operate, Role::Admin].into_iter();
        Some((roles.find(|role| role.as_str() == name)?, digest))
    };
    let lines = text.lines().zip(1..);
    let lines = lines.filter(|(line, _)| !line.trim().is_empty() && !line.starts_with('#'));
    let tokens = lines.map(|(line, number)| parse(line).ok_or(number));
    let tokens: Vec<_> = tokens.collect::<Result<_, usize>>()?;
    if tokens.is_empty() {
        Err(1)
    } else {
        Ok(tokens)
    }
}

/// Reads the token file again. See [`Secret::expected`] for a file that is unusable.
pub(crate) fn current_tokens(secret: &Secret) -> Vec<TokenLine> {
    let is_valid =
        |text: &str| text.len() >= MIN_TOKEN_BYTES && parse_tokens(&Secret::new(text)).is_ok();
    parse_tokens(&secret.expected(is_valid)).unwrap_or_default()
}

/// Returns the digest if the secret is `sha256:` followed by 64 hexadecimal digits.
///
/// Without that prefix, 64 hexadecimal digits are a plain token, because that is what
/// `openssl rand -hex 32` prints.
#[must_use]
pub fn token_digest(secret: &Secret) -> Option<[u8; 32]> {
    parse_digest(secret.expose().strip_prefix("sha256:")?)
}

/// Returns whether the only line of a file is a token. A comment or a faulty line with a digest is
/// not secret, and must not become the admin token.
fn is_plain_token(line: &str) -> bool {
    let line = line.trim_start().to_ascii_lowercase();
    let prefixes = ["#", "view:", "operate:", "admin:", "sha256:"];
    split_line(&line).is_none() && !prefixes.into_iter().any(|prefix| line.starts_with(prefix))
}

/// Splits `WORD:DIGEST`.
fn split_line(line: &str) -> Option<(&str, [u8; 32])> {
    let (word, digest) = line.trim_end().split_once(':')?;
    if !word.bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return None;
    }
    Some((word, parse_digest(digest)?))
}

fn parse_digest(hex: &str) -> Option<[u8; 32]> {
    let digest = HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()?;
    digest.try_into().ok()
}
