//! The credentials of a broker.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use tracing::warn;
use weida_engine::config::{BrokerConfig, Secret};

use crate::config::BrokerOptions;

/// A JWT that expires within this many seconds causes a warning.
const EXPIRY_WARNING_SECONDS: u64 = 24 * 3600;

/// How the gateway logs in, apart from a client certificate.
#[derive(Debug)]
pub(super) enum Login {
    None,
    Password {
        user: String,
        password: Secret,
    },
    Token(Secret),
    Nkey(Secret),
    /// A user JWT and its nkey seed.
    Credentials(Secret),
}

impl Login {
    pub(super) fn new(common: &BrokerConfig, options: &BrokerOptions) -> Self {
        if let (Some(user), Some(password)) = (common.username.clone(), common.password.clone()) {
            Self::Password { user, password }
        } else if let Some(token) = &options.token {
            Self::Token(token.clone())
        } else if let Some(seed) = &options.nkey_seed {
            Self::Nkey(seed.clone())
        } else if let Some(path) = &options.creds_file {
            Self::Credentials(Secret::from_file(path))
        } else {
            Self::None
        }
    }
}

/// Returns the JWT and the seed of a credentials file: the lines after its two `BEGIN` markers.
pub(super) fn split_credentials(text: &str) -> Option<(&str, &str)> {
    let mut lines = text.lines().map(str::trim);
    let mut block = || {
        lines.find(|line| line.starts_with("---") && line.contains("BEGIN"))?;
        lines.next()
    };
    Some((block()?, block()?))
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
    fn expiry_is_read_from_the_jwt() {
        let claims = BASE64_URL_SAFE_NO_PAD.encode(r#"{"sub":"U","exp":1900000000}"#);
        let file = format!("-----BEGIN NATS USER JWT-----\neyJh.{claims}.x\n------END\n");
        assert_eq!(expiry(&file), Some(1_900_000_000));
        assert_eq!(expiry("eyJh.!.x"), None);
        assert_eq!(expiry(""), None);
    }
}
