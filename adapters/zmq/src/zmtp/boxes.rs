//! The boxes of a connection after its handshake. [zmq 3.3]
//!
//! With the feature `libsodium` they are made by that library, whose ciphers work on several blocks at a time.

#[cfg(not(feature = "libsodium"))]
mod pure;
#[cfg(feature = "libsodium")]
mod sodium;

#[cfg(not(feature = "libsodium"))]
pub(super) use self::pure::Boxes;
#[cfg(feature = "libsodium")]
pub(super) use self::sodium::Boxes;

/// Octets that authenticate a box. They stand in front of its text.
pub(super) const TAG_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use crypto_secretbox::XSalsa20Poly1305;
    use crypto_secretbox::aead::{AeadInPlace, KeyInit};
    use proptest::prelude::*;

    use super::{Boxes, TAG_BYTES};

    proptest! {
        /// Checks the implementation that the `libsodium` feature selects against `crypto_secretbox`.
        #[test]
        fn zmq_3_3_boxes_are_those_of_the_library(
            shared: [u8; 32],
            prefix: [u8; 16],
            counter: u64,
            plain in proptest::collection::vec(any::<u8>(), 0..1200),
            wrong: usize,
        ) {
            let mut nonce = [0; 24];
            nonce[..16].copy_from_slice(&prefix);
            nonce[16..].copy_from_slice(&counter.to_be_bytes());
            let library = XSalsa20Poly1305::new(&shared.into());
            let mut text = plain.clone();
            let tag = library.encrypt_in_place_detached(&nonce.into(), b"", &mut text).unwrap();

            let boxes = Boxes::new(&shared, &prefix);
            let mut sealed = [&[0; TAG_BYTES][..], &plain].concat();
            boxes.seal(counter, &mut sealed);
            prop_assert_eq!(&sealed[..TAG_BYTES], &tag[..]);
            prop_assert_eq!(&sealed[TAG_BYTES..], &text[..]);

            let mut corrupt = sealed.clone();
            corrupt[wrong % sealed.len()] ^= 1;
            let before = corrupt.clone();
            prop_assert!(!boxes.open(counter, &mut corrupt));
            prop_assert_eq!(corrupt, before, "a rejected box is left unchanged");
            prop_assert!(!boxes.open(counter.wrapping_add(1), &mut sealed));
            prop_assert!(!boxes.open(counter, &mut [0; TAG_BYTES - 1]));
            prop_assert!(boxes.open(counter, &mut sealed));
            prop_assert_eq!(&sealed[TAG_BYTES..], &plain[..]);
        }
    }
}
