//! Verifies the HMAC signature of a request's body.

use std::time::Duration;

use aws_lc_rs::hmac;
use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::listener::SignatureConfig;

/// How long requests use the secret before its file is read again.
const SECRET_MAX_AGE: Duration = Duration::from_secs(1);

/// The signature check of one route.
#[derive(Debug)]
pub(crate) struct SignatureVerifier {
    pub(crate) config: SignatureConfig,
    /// The key, and when its secret was read.
    key: Mutex<Option<(hmac::Key, Instant)>>,
}

impl SignatureVerifier {
    pub(crate) fn new(config: &SignatureConfig) -> Self {
        Self {
            config: config.clone(),
            key: Mutex::default(),
        }
    }

    /// Returns the signature that a request claims to have.
    pub(crate) fn signature(&self, fields: &HeaderMap) -> Option<Vec<u8>> {
        let text = fields.get(&self.config.header)?.as_bytes();
        let text = text.strip_prefix(b"sha256=").unwrap_or(text);
        let decoded = HEXLOWER_PERMISSIVE.decode(text);
        decoded.or_else(|_| BASE64.decode(text)).ok()
    }

    /// Returns whether the request has a valid signature. The comparison takes constant time.
    pub(crate) fn verify(&self, fields: &HeaderMap, body: &[u8]) -> bool {
        self.signature(fields)
            .is_some_and(|signature| hmac::verify(&self.key(), body, &signature).is_ok())
    }

    fn key(&self) -> hmac::Key {
        let now = Instant::now();
        let mut cached = self.key.lock();
        cached.take_if(|(_, read_at)| now >= *read_at + SECRET_MAX_AGE);
        let (key, _) = cached.get_or_insert_with(|| {
            let secret = self.config.secret.expected(|_| true);
            (
                hmac::Key::new(hmac::HMAC_SHA256, secret.expose().as_bytes()),
                now,
            )
        });
        key.clone()
    }
}
