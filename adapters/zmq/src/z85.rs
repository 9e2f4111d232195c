//! The Z85 encoding, which represents 4 bytes as 5 printable characters (32/Z85).

use std::fmt;
use std::str::FromStr;

use zeroize::Zeroizing;

use crate::zmtp::curve::{CurveKey, CurveSecret};

const ALPHABET: &[u8; 85] =
    b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#";

/// Error returned by Z85 encoding and decoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Z85Error {
    /// The input length is not a multiple of 4 bytes (encoding) or 5 characters (decoding).
    #[error("length {length} is not a multiple of {of}")]
    Length {
        /// The length.
        length: usize,
        /// The required multiple.
        of: usize,
    },
    /// A character outside the alphabet.
    #[error("invalid Z85 character at position {position}")]
    Character {
        /// The zero-based position of the character.
        position: usize,
    },
    /// A group of five characters exceeds 32 bits.
    #[error("Z85 group at position {position} exceeds 32 bits")]
    Overflow {
        /// The position of the group's first character.
        position: usize,
    },
    /// The text is valid Z85, but not a key.
    #[error("a CURVE key has 40 characters, not {length}")]
    KeyLength {
        /// The number of characters.
        length: usize,
    },
}

/// Encodes bytes as Z85.
///
/// # Errors
///
/// Returns [`Z85Error::Length`] if the length is not a multiple of 4.
pub fn encode(bytes: &[u8]) -> Result<String, Z85Error> {
    let (groups, []) = bytes.as_chunks::<4>() else {
        return Err(Z85Error::Length {
            length: bytes.len(),
            of: 4,
        });
    };
    let mut text = String::with_capacity(groups.len() * 5);
    for group in groups {
        let value = u32::from_be_bytes(*group);
        for power in [85u32.pow(4), 85u32.pow(3), 85u32.pow(2), 85, 1] {
            let digit = value / power % 85;
            text.push(char::from(ALPHABET[digit as usize]));
        }
    }
    Ok(text)
}

/// Decodes Z85 text.
///
/// # Errors
///
/// Fails if `text` is not valid Z85.
pub fn decode(text: &str) -> Result<Vec<u8>, Z85Error> {
    let (groups, []) = text.as_bytes().as_chunks::<5>() else {
        return Err(Z85Error::Length {
            length: text.len(),
            of: 5,
        });
    };
    let mut bytes = Vec::with_capacity(groups.len() * 4);
    for (index, group) in groups.iter().enumerate() {
        let mut value: u32 = 0;
        for (offset, character) in group.iter().enumerate() {
            let position = index * 5 + offset;
            let digit = ALPHABET
                .iter()
                .position(|candidate| candidate == character)
                .and_then(|digit| u32::try_from(digit).ok())
                .ok_or(Z85Error::Character { position })?;
            value = value
                .checked_mul(85)
                .and_then(|value| value.checked_add(digit))
                .ok_or(Z85Error::Overflow {
                    position: index * 5,
                })?;
        }
        bytes.extend(value.to_be_bytes());
    }
    Ok(bytes)
}

fn decode_key(text: &str) -> Result<[u8; 32], Z85Error> {
    let length = text.len();
    let bytes = Zeroizing::new(decode(text)?);
    bytes[..]
        .try_into()
        .map_err(|_| Z85Error::KeyLength { length })
}

impl FromStr for CurveKey {
    type Err = Z85Error;

    /// Parses the 40 characters of Z85 that `zmq_curve_keypair` returns.
    fn from_str(text: &str) -> Result<Self, Z85Error> {
        decode_key(text).map(Self)
    }
}

impl FromStr for CurveSecret {
    type Err = Z85Error;

    /// Parses the 40 characters of Z85 that `zmq_curve_keypair` returns.
    fn from_str(text: &str) -> Result<Self, Z85Error> {
        decode_key(text).map(Self::from_bytes)
    }
}

impl fmt::Display for CurveKey {
    /// Writes the key in Z85.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&encode(&self.0).map_err(|_| fmt::Error)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_the_rfc_test_vector() {
        let bytes = [0x86, 0x4F, 0xD2, 0x6F, 0xB5, 0x59, 0xF7, 0x5B];
        assert_eq!(encode(&bytes).unwrap(), "HelloWorld");
        assert_eq!(decode("HelloWorld").unwrap(), bytes);
    }

    #[test]
    fn invalid_input_is_rejected() {
        assert_eq!(encode(b"abc"), Err(Z85Error::Length { length: 3, of: 4 }));
        assert_eq!(decode("abcd"), Err(Z85Error::Length { length: 4, of: 5 }));
        assert_eq!(decode("ab cd"), Err(Z85Error::Character { position: 2 }));
        assert_eq!(decode("#####"), Err(Z85Error::Overflow { position: 0 }));
        assert_eq!(decode(""), Ok(Vec::new()));
    }

    proptest::proptest! {
        #[test]
        fn round_trips_and_never_panics(
            bytes in proptest::collection::vec(0u8..=255, 0..12),
            text in ".{0,12}",
        ) {
            if bytes.len() % 4 == 0 {
                let written = encode(&bytes).unwrap();
                proptest::prop_assert_eq!(decode(&written).unwrap(), bytes);
            } else {
                proptest::prop_assert!(encode(&bytes).is_err());
            }
            if let Ok(read) = decode(&text) {
                proptest::prop_assert_eq!(encode(&read).unwrap(), text);
            }
        }
    }
}
