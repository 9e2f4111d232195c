//! Lowercase hex formatting for digests and IDs.

use std::fmt;

const DIGITS: &[u8; 16] = b"0123456789abcdef";
/// Number of bytes formatted per write.
const CHUNK_LEN: usize = 32;

/// Formats bytes as lowercase hex. Uses a lookup table instead of integer formatting because a
/// gateway formats the peer's fingerprint for every message.
#[derive(Clone, Copy)]
pub(crate) struct Hex<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chunks(CHUNK_LEN).try_for_each(|chunk| {
            let mut text = [0; 2 * CHUNK_LEN];
            for (pair, byte) in text.chunks_exact_mut(2).zip(chunk) {
                pair[0] = DIGITS[usize::from(byte >> 4)];
                pair[1] = DIGITS[usize::from(byte & 15)];
            }
            let digits = std::str::from_utf8(&text[..2 * chunk.len()]).map_err(|_| fmt::Error)?;
            f.write_str(digits)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_has_two_digits() {
        let bytes: Vec<u8> = (0..=255).collect();
        let expected: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(Hex(&bytes).to_string(), expected);
        assert_eq!(Hex(&[]).to_string(), "");
    }
}
