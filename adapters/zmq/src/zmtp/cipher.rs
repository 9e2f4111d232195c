//! The XSalsa20-Poly1305 cipher for CURVE messages after the handshake.
//!
//! The `libsodium` feature selects libsodium's implementation, which is faster on large messages.

#[cfg(not(feature = "libsodium"))]
mod pure;
#[cfg(feature = "libsodium")]
mod sodium;

#[cfg(not(feature = "libsodium"))]
pub(super) use self::pure::MessageCipher;
#[cfg(feature = "libsodium")]
pub(super) use self::sodium::MessageCipher;

/// Size of the Poly1305 tag, which precedes the ciphertext.
pub(super) const TAG_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use crypto_secretbox::XSalsa20Poly1305;
    use crypto_secretbox::aead::{AeadInPlace, KeyInit};
    use proptest::prelude::*;

    use super::{MessageCipher, TAG_BYTES};

    proptest! {
        /// Checks whichever implementation is compiled in, pure Rust or libsodium, against
        /// `crypto_secretbox`.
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
