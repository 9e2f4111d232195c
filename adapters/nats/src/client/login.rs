//! The credentials of a broker. Files are read for every connection, so that a rotated secret
//! needs no reload.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use tracing::warn;
use weida_bridge::adapter::Instance;
use weida_bridge::config::{MIB, Secret, files};
use weida_net::Disconnect;
use zeroize::Zeroizing;

use super::reason;
use crate::NatsAdapter;

/// A JWT that expires within this many seconds causes a warning.
const EXPIRY_WARNING_SECONDS: u64 = 24 * 3600;

/// How the gateway logs in, apart from a client certificate.
#[derive(Debug)]
pub(super) enum Login {
    None,
    Password {
        user: String,
        password: SecretSource,
    },
    Token(SecretSource),
    Nkey(SecretSource),
    /// A user JWT and its nkey seed.
    Credentials(SecretSource),
}

/// Where a secret comes from.
#[derive(Debug)]
pub(super) enum SecretSource {
    Value(Secret),
    File(PathBuf),
}

impl Login {
    pub(super) fn new(instance: &Instance<NatsAdapter>) -> Self {
        let (common, options, section) = (&instance.common, &instance.options, &instance.section);
        let source = |file_key, secret: &Secret| match section.text(file_key) {
            Some(path) => SecretSource::File(section.resolve_path(path)),
            None => SecretSource::Value(secret.clone()),
        };
        if let (Some(user), Some(password)) = (common.username.clone(), &common.password) {
            let password = source("password_file", password);
            Self::Password { user, password }
        } else if let Some(token) = &options.token {
            Self::Token(source("token_file", token))
        } else if let Some(seed) = &options.nkey_seed {
            Self::Nkey(source("nkey_seed_file", seed))
        } else if let Some(path) = &options.creds_file {
            Self::Credentials(SecretSource::File(path.to_path_buf()))
        } else {
            Self::None
        }
    }
}

impl SecretSource {
    /// Returns the secret, without the final line break of its file.
    pub(super) fn read(&self) -> Result<Secret, Disconnect> {
        match self {
            Self::Value(secret) => Ok(secret.clone()),
            Self::File(path) => read_secret_file(path).map_err(|error| {
                reason::BAD_FILE.with_detail(format_args!("{}: {error}", path.display()))
            }),
        }
    }
}

fn read_secret_file(path: &Path) -> io::Result<Secret> {
    if fs::metadata(path)?.permissions().mode() & 0o007 != 0 {
        let problem = "the file is accessible to all users; restrict it with chmod o-rwx";
        return Err(io::Error::other(problem));
    }
    let bytes = Zeroizing::new(files::read_small(path, MIB)?);
    let text = str::from_utf8(&bytes).map_err(io::Error::other)?;
    let text = text.strip_suffix('\n').unwrap_or(text);
    Ok(Secret::new(text.strip_suffix('\r').unwrap_or(text)))
}

/// Logs a warning if the JWT in a credentials file expires soon.
pub(super) fn warn_if_expiring(broker: &str, credentials: &str) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |since| since.as_secs());
    let remaining = expiry(credentials).map(|expiry| expiry.saturating_sub(now));
    if let Some(left_secs) = remaining.filter(|remaining| *remaining < EXPIRY_WARNING_SECONDS) {
        warn!(
            broker,
            left_secs, "user JWT in the credentials file expires soon"
        );
    }
}

/// Returns the JWT's expiry in seconds since the Unix epoch, without verifying its signature.
fn expiry(credentials: &str) -> Option<u64> {
    #[derive(Deserialize)]
    struct Claims {
        exp: Option<u64>,
    }
    let token = credentials.lines().find(|line| line.starts_with("eyJ"))?;
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.trim().split('.').nth(1)?);
    serde_json::from_slice::<Claims>(&claims.ok()?).ok()?.exp
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_file_is_read_each_time_and_must_be_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let source = SecretSource::File(path.clone());
        assert!(source.read().unwrap_err().needs_operator);
        for text in ["first", "second"] {
            fs::write(&path, format!("{text}\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            assert_eq!(source.read().unwrap().expose(), text);
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(source.read().unwrap_err().to_string().contains("chmod"));
    }

    #[test]
    fn expiry_is_read_from_the_jwt() {
        let claims = BASE64_URL_SAFE_NO_PAD.encode(r#"{"sub":"U","exp":1900000000}"#);
        let file = format!("-----BEGIN NATS USER JWT-----\neyJh.{claims}.x\n------END\n");
        assert_eq!(expiry(&file), Some(1_900_000_000));
        assert_eq!(expiry("eyJh.!.x"), None);
        assert_eq!(expiry(""), None);
    }
}
