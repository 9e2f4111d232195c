//! What the bytes of a payload show about its format.

/// Returns the content type for a payload that has none: JSON if it is enclosed in `{}` or `[]`.
///
/// Many protocols have no content type, while most consumers parse JSON only if it is labelled.
///
/// ```
/// use weida_engine::message::payload::guess_content_type;
///
/// assert_eq!(guess_content_type(b" [21.5]\n"), Some("application/json"));
/// assert_eq!(guess_content_type(b"21.5"), None);
/// ```
#[must_use]
pub const fn guess_content_type(payload: &[u8]) -> Option<&'static str> {
    match payload.trim_ascii() {
        [b'{', .., b'}'] | [b'[', .., b']'] => Some("application/json"),
        _ => None,
    }
}

/// Returns the name of the compression with whose signature `payload` starts.
#[must_use]
pub const fn compression(payload: &[u8]) -> Option<&'static str> {
    match payload {
        [0x1f, 0x8b, ..] => Some("gzip"),
        [0x78, 0x01 | 0x9c | 0xda, ..] => Some("deflate"),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Some("zstd"),
        _ => None,
    }
}
