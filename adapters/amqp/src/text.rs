//! Text encodings that both protocol versions use in headers.

use data_encoding::BASE64URL_NOPAD;
use weida_engine::sink::RequestId;

/// Returns a random 128-bit ID in hexadecimal.
pub(crate) fn random_id() -> Box<str> {
    correlation_id(rand::random())
}

/// Returns the correlation ID of a request.
pub(crate) fn correlation_id(request: RequestId) -> Box<str> {
    format!("{request:032x}").into()
}

/// Parses the output of [`correlation_id`].
pub(crate) fn request_id(correlation_id: &str) -> Option<RequestId> {
    RequestId::from_str_radix(correlation_id, 16).ok()
}

/// Encodes a binary header value as base64url without padding.
pub(crate) fn base64url(bytes: &[u8]) -> String {
    BASE64URL_NOPAD.encode(bytes)
}

/// Decodes the output of [`base64url`]. Returns `None` for invalid input.
pub(crate) fn from_base64url(text: &str) -> Option<Vec<u8>> {
    BASE64URL_NOPAD.decode(text.as_bytes()).ok()
}
