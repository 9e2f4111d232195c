//! The CURVE message cipher from libsodium, which libzmq also uses.

use libsodium_rs::crypto_secretbox::{Key, Nonce, open, seal};

use super::TAG_BYTES;

/// Encrypts or decrypts the messages of one direction.
pub(in super::super) struct MessageCipher {
    /// Zeroized on drop.
    key: Key,
    prefix: [u8; 16],
}

impl MessageCipher {
    /// Creates a cipher from the shared key and the constant nonce prefix.
    pub(in super::super) fn new(shared: &[u8; 32], prefix: &[u8; 16]) -> Self {
        Self {
            key: Key::from(*shared),
            prefix: *prefix,
        }
    }

    /// Encrypts `sealed[TAG_BYTES..]` in place, and writes the tag to `sealed[..TAG_BYTES]`.
    pub(in super::super) fn seal(&self, counter: u64, sealed: &mut [u8]) {
        if let Some(text) = sealed.get(TAG_BYTES..) {
            let ciphertext = seal(text, &self.nonce(counter), &self.key);
            sealed.copy_from_slice(&ciphertext);
        }
    }

    /// Verifies the tag and decrypts in place. Returns `false` if the tag is invalid.
    pub(in super::super) fn open(&self, counter: u64, sealed: &mut [u8]) -> bool {
        let opened = open(sealed, &self.nonce(counter), &self.key);
        let target = sealed.get_mut(TAG_BYTES..);
        let (Ok(text), Some(target)) = (opened, target) else {
            return false;
        };
        target.copy_from_slice(&text);
        true
    }

    fn nonce(&self, counter: u64) -> Nonce {
        let mut nonce = [0; 24];
        let (prefix, rest) = nonce.split_at_mut(self.prefix.len());
        prefix.copy_from_slice(&self.prefix);
        rest.copy_from_slice(&counter.to_be_bytes());
        Nonce::from_bytes(nonce)
    }
}
