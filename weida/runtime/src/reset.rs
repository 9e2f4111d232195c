//! Stateless resets that work across a restart (RFC 9000 §10.3).
//!
//! A killed process sends no close packets. Its successor can end the orphaned connections with
//! stateless resets, but only if it derives the same reset tokens. The token key is therefore
//! derived from the identity and the address instead of being random. Otherwise clients would wait
//! for their idle timeout. See `docs/internals/design.md#stateless-resets`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quinn::crypto::{CryptoError, HmacKey};
use quinn::{ConnectionId, ConnectionIdGenerator};

use crate::crypto::primitives::hmac;

/// The HMAC-SHA-256 key for the reset tokens of one identity at one address.
///
/// Including the address prevents an attacker from using one binding as an oracle for another's
/// tokens (RFC 9000 §21.11).
pub(crate) struct ResetKey {
    key: hmac::Key,
    suppression: Arc<ResetSuppression>,
}

impl ResetKey {
    /// Derives the key from the identity's DER private key and the bound address.
    pub(crate) fn new(private_key: &[u8], addr: SocketAddr) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, private_key);
        let mut context = hmac::Context::with_key(&root);
        context.update(b"weida stateless reset key\0");
        context.update(addr.to_string().as_bytes());
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, context.sign().as_ref()),
            suppression: Arc::default(),
        }
    }

    /// Returns the switch that temporarily suppresses resets.
    pub(crate) fn suppression(&self) -> Arc<ResetSuppression> {
        Arc::clone(&self.suppression)
    }

    /// Returns the connection ID generator to use with this key.
    pub(crate) fn ids(&self) -> RandomIds {
        RandomIds(Arc::clone(&self.suppression))
    }
}

// quinn implements this trait for the key of `aws-lc-rs` only if no crate enables its feature
// `ring`, and the published crate does.
impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(hmac::sign(&self.key, data).as_ref());
        if self.suppression.applies_to(data) {
            // A random token matches no connection, so the client ignores the packet.
            signature_out.fill_with(rand::random);
        }
    }

    fn signature_len(&self) -> usize {
        self.key.algorithm().digest_algorithm().output_len()
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        hmac::verify(&self.key, data, signature).map_err(|_| CryptoError)
    }
}

/// Suppresses valid stateless resets for unknown connections.
///
/// After a socket handoff, the successor receives packets for its predecessor's connections. It
/// must not reset them before it is ready to serve their reconnects.
#[derive(Debug, Default)]
pub(crate) struct ResetSuppression {
    enabled: AtomicBool,
    /// The most recently generated connection ID, for which quinn immediately requests a valid
    /// token. Recorded only while suppression is on.
    latest_id: Mutex<Option<[u8; ID_BYTES]>>,
}

impl ResetSuppression {
    pub(crate) fn set(&self, enabled: bool) {
        self.enabled.store(enabled, Ordering::Relaxed);
    }

    fn applies_to(&self, id: &[u8]) -> bool {
        self.enabled.load(Ordering::Relaxed)
            && self
                .latest_id
                .lock()
                .as_ref()
                .is_none_or(|latest_id| latest_id != id)
    }
}

/// Generates fully random connection IDs. quinn's default IDs include a per-process hash, so a
/// successor would drop its predecessor's packets without sending a reset.
#[derive(Clone, Debug)]
pub(crate) struct RandomIds(Arc<ResetSuppression>);

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let id = rand::random::<[u8; ID_BYTES]>();
        if self.0.enabled.load(Ordering::Relaxed) {
            *self.0.latest_id.lock() = Some(id);
        }
        ConnectionId::new(&id)
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
}

/// The same length as quinn's default.
const ID_BYTES: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_depend_on_identity_and_address_alone() {
        let token = |key: &[u8], addr: &str| {
            let mut token = [0; 32];
            let key = ResetKey::new(key, addr.parse().unwrap());
            key.sign(b"connection", &mut token);
            assert!(key.verify(b"connection", &token).is_ok());
            assert!(key.verify(b"connectiom", &token).is_err());
            assert!(key.verify(b"connection", &token[1..]).is_err());
            token
        };
        let one = token(b"one", "127.0.0.1:7443");
        assert_eq!(one, token(b"one", "127.0.0.1:7443"));
        assert_ne!(one, token(b"two", "127.0.0.1:7443"));
        assert_ne!(one, token(b"one", "127.0.0.1:7444"));
    }

    #[test]
    fn suppression_invalidates_tokens_except_for_new_ids() {
        let key = ResetKey::new(b"one", "127.0.0.1:7443".parse().unwrap());
        let sign = |id: &[u8]| {
            let mut token = [0; 32];
            key.sign(id, &mut token);
            key.verify(id, &token).is_ok()
        };
        let suppression = key.suppression();
        let mut ids = key.ids();
        let old = ids.generate_cid();
        suppression.set(true);
        assert!(!sign(&old));
        let new = ids.generate_cid();
        assert!(sign(&new) && !sign(&old));
        suppression.set(false);
        assert!(sign(&old) && sign(&new));
    }
}
