//! The shared secret of an issuer, which follows its file.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use weida_engine::access::auth::Security;
use weida_engine::config::Secret;

use crate::keys::{KeySet, MIN_SECRET_BYTES};

/// How often the file is read.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// An HMAC key.
pub(super) struct SharedSecret {
    secret: Secret,
    keys: ArcSwap<KeySet>,
}

impl SharedSecret {
    pub(super) fn new(secret: &Secret) -> Self {
        Self {
            keys: ArcSwap::from_pointee(KeySet::from_secret(secret.expose().as_bytes())),
            secret: secret.clone(),
        }
    }

    pub(super) fn keys(&self) -> Arc<KeySet> {
        self.keys.load_full()
    }

    /// Follows the file. `security` closes the connections that relied on an earlier secret.
    pub(super) async fn run(&self, security: &Security) -> Infallible {
        loop {
            let secret = self.secret.expected(|text| text.len() >= MIN_SECRET_BYTES);
            let keys = KeySet::from_secret(secret.expose().as_bytes());
            if !keys.digests().eq(self.keys().digests()) {
                self.keys.store(Arc::new(keys));
                security.recheck();
            }
            tokio::time::sleep(READ_INTERVAL).await;
        }
    }
}
