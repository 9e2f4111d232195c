//! QUIC variable-length integers (RFC 9000 §16).
//!
//! ```text
//! 00vvvvvv                      6 bits
//! 01vvvvvv vvvvvvvv            14 bits
//! 10vvvvvv + 3 bytes           30 bits
//! 11vvvvvv + 7 bytes           62 bits
//! ```
//!
//! The encoder writes the shortest form. The decoder accepts every form, as the RFC requires.

use bytes::BufMut;

use crate::decoded::Decoded;
use crate::error::EncodeError;

/// Largest value: 2^62 - 1.
pub const MAX: u64 = (1 << 62) - 1;
/// Maximum encoded length, in bytes.
pub const MAX_ENCODED_LEN: usize = 8;

/// Returns the encoded length of `value`. Returns 8 for values above [`MAX`].
pub const fn varint_len(value: u64) -> usize {
    match value {
        0..=0x3F => 1,
        0x40..=0x3FFF => 2,
        0x4000..=0x3FFF_FFFF => 4,
        _ => 8,
    }
}

/// Appends the shortest form.
///
/// # Errors
///
/// [`EncodeError::VarintRange`] above [`MAX`].
#[expect(clippy::cast_possible_truncation, reason = "each arm bounds the value")]
pub fn encode_varint(value: u64, out: &mut impl BufMut) -> Result<(), EncodeError> {
    match value {
        0..=0x3F => out.put_u8(value as u8),
        0x40..=0x3FFF => out.put_u16(0x4000 | value as u16),
        0x4000..=0x3FFF_FFFF => out.put_u32(0x8000_0000 | value as u32),
        0x4000_0000..=MAX => out.put_u64(0xC000_0000_0000_0000 | value),
        _ => return Err(EncodeError::VarintRange { value }),
    }
    Ok(())
}

/// Decodes a varint from the start of `input`.
pub fn decode_varint(input: &[u8]) -> Decoded<u64> {
    let Some(&first) = input.first() else {
        return Decoded::NeedMore(1);
    };
    let len = 1usize << (first >> 6);
    let Some(bytes) = input.get(..len) else {
        return Decoded::NeedMore(len.saturating_sub(input.len()));
    };
    let value = bytes
        .iter()
        .fold(0u64, |value, &byte| value << 8 | u64::from(byte));
    // Mask off the two length bits.
    let bits = len.saturating_mul(8).saturating_sub(2);
    Decoded::Value {
        value: value & (u64::MAX >> 64usize.saturating_sub(bits)),
        consumed: len,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundary_values_round_trip() {
        let cases: [(u64, &[u8]); 8] = [
            (0, &[0x00]),
            (63, &[0x3F]),
            (64, &[0x40, 0x40]),
            (16_383, &[0x7F, 0xFF]),
            (16_384, &[0x80, 0x00, 0x40, 0x00]),
            (1_073_741_823, &[0xBF, 0xFF, 0xFF, 0xFF]),
            (1_073_741_824, &[0xC0, 0, 0, 0, 0x40, 0, 0, 0]),
            (MAX, &[0xFF; 8]),
        ];
        for (value, bytes) in cases {
            let mut out = Vec::new();
            encode_varint(value, &mut out).unwrap();
            assert_eq!((out.as_slice(), varint_len(value)), (bytes, bytes.len()));
            assert_eq!(
                decode_varint(bytes),
                Decoded::Value {
                    value,
                    consumed: bytes.len()
                }
            );
            for prefix_len in 0..bytes.len() {
                let missing = if prefix_len == 0 {
                    1
                } else {
                    bytes.len() - prefix_len
                };
                assert_eq!(
                    decode_varint(bytes.get(..prefix_len).unwrap()),
                    Decoded::NeedMore(missing)
                );
            }
            out.push(0xAA);
            assert_eq!(
                decode_varint(&out),
                Decoded::Value {
                    value,
                    consumed: bytes.len()
                }
            );
        }
        let mut out = Vec::new();
        let result = encode_varint(MAX + 1, &mut out);
        assert_eq!(
            (result, out.len()),
            (Err(EncodeError::VarintRange { value: MAX + 1 }), 0)
        );
    }

    #[test]
    fn non_minimal_encodings_are_accepted() {
        for bytes in [
            &[0x40, 5][..],
            &[0x80, 0, 0, 5],
            &[0xC0, 0, 0, 0, 0, 0, 0, 5],
        ] {
            assert_eq!(
                decode_varint(bytes),
                Decoded::Value {
                    value: 5,
                    consumed: bytes.len()
                }
            );
        }
    }
}
