//! The XSalsa20-Poly1305 cipher for CURVE messages after the handshake.
//!
//! The first 16 nonce bytes are constant per direction, so the HSalsa20 subkey is computed once.
//! Each message then needs only Salsa20, with the counter as its nonce, and Poly1305.

use poly1305::Poly1305;
use poly1305::universal_hash::KeyInit;
use salsa20::cipher::consts::U10;
use salsa20::cipher::{KeyIvInit, StreamCipher};
use salsa20::{Salsa20, hsalsa};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// Size of the Poly1305 tag, which precedes the ciphertext.
pub(super) const TAG_BYTES: usize = 16;

/// Encrypts or decrypts the messages of one direction.
pub(super) struct MessageCipher {
    key: Zeroizing<[u8; 32]>,
}

impl MessageCipher {
    /// Creates a cipher from the shared key and the constant nonce prefix.
    pub(super) fn new(shared: &[u8; 32], prefix: &[u8; 16]) -> Self {
        let key = hsalsa::<U10>(shared.into(), prefix.into());
        Self {
            key: Zeroizing::new(key.into()),
        }
    }

    /// Encrypts `sealed[TAG_BYTES..]` in place, and writes the tag to `sealed[..TAG_BYTES]`.
    pub(super) fn seal(&self, counter: u64, sealed: &mut [u8]) {
        if let Some((tag, text)) = sealed.split_first_chunk_mut::<TAG_BYTES>() {
            let (mut cipher, mac) = self.init(counter);
            cipher.apply_keystream(text);
            *tag = mac.compute_unpadded(text).into();
        }
    }

    /// Verifies the tag and decrypts in place. Returns `false` if the tag is invalid.
    pub(super) fn open(&self, counter: u64, sealed: &mut [u8]) -> bool {
        let Some((tag, text)) = sealed.split_first_chunk_mut::<TAG_BYTES>() else {
            return false;
        };
        let (mut cipher, mac) = self.init(counter);
        let expected: [u8; TAG_BYTES] = mac.compute_unpadded(text).into();
        let is_valid = bool::from(expected.ct_eq(tag));
        if is_valid {
            cipher.apply_keystream(text);
        }
        is_valid
    }

    /// Initializes both primitives. The first 32 keystream bytes are the Poly1305 key.
    fn init(&self, counter: u64) -> (Salsa20, Poly1305) {
        let nonce = counter.to_be_bytes();
        let mut cipher = Salsa20::new((&*self.key).into(), (&nonce).into());
        let mut tag_key = Zeroizing::new([0; 32]);
        cipher.apply_keystream(&mut *tag_key);
        (cipher, Poly1305::new((&*tag_key).into()))
    }
}

#[cfg(test)]
mod tests {
    use crypto_secretbox::XSalsa20Poly1305;
    use crypto_secretbox::aead::{AeadInPlace, KeyInit};
    use proptest::prelude::*;

    use super::{MessageCipher, TAG_BYTES};

    proptest! {
        #[test]
        fn cipher_matches_crypto_secretbox(
            shared: [u8; 32],
            prefix: [u8; 16],
            counter: u64,
            plain in proptest::collection::vec(any::<u8>(), 0..1200),
            corrupt_index: usize,
        ) {
            let mut nonce = [0; 24];
            nonce[..16].copy_from_slice(&prefix);
            nonce[16..].copy_from_slice(&counter.to_be_bytes());
            let reference = XSalsa20Poly1305::new(&shared.into());
            let mut text = plain.clone();
            let tag = reference.encrypt_in_place_detached(&nonce.into(), b"", &mut text).unwrap();

            let cipher = MessageCipher::new(&shared, &prefix);
            let mut sealed = [&[0; TAG_BYTES][..], &plain].concat();
            cipher.seal(counter, &mut sealed);
            prop_assert_eq!(&sealed[..TAG_BYTES], &tag[..]);
            prop_assert_eq!(&sealed[TAG_BYTES..], &text[..]);

            let mut corrupt = sealed.clone();
            corrupt[corrupt_index % sealed.len()] ^= 1;
            let before = corrupt.clone();
            prop_assert!(!cipher.open(counter, &mut corrupt));
            prop_assert_eq!(corrupt, before, "a rejected box is left unchanged");
            prop_assert!(!cipher.open(counter.wrapping_add(1), &mut sealed));
            prop_assert!(!cipher.open(counter, &mut [0; TAG_BYTES - 1]));
            prop_assert!(cipher.open(counter, &mut sealed));
            prop_assert_eq!(&sealed[TAG_BYTES..], &plain[..]);
        }
    }
}
