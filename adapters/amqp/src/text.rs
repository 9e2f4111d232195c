//! Text encodings that both protocol versions use in headers.

use data_encoding::BASE64URL_NOPAD;

/// Returns a random 128-bit ID in hexadecimal.
pub(crate) fn random_id() -> Box<str> {
    format!("{:032x}", rand::random::<u128>()).into()
}

/// Encodes a binary header value as base64url without padding.
pub(crate) fn base64url(bytes: &[u8]) -> String {
    BASE64URL_NOPAD.encode(bytes)
}

/// Decodes the output of [`base64url`]. Returns `None` for invalid input.
pub(crate) fn from_base64url(text: &str) -> Option<Vec<u8>> {
    BASE64URL_NOPAD.decode(text.as_bytes()).ok()
}
