//! The one encoding of header values that a protocol cannot carry as they are.
//!
//! Such a value is written as `base64url:` and its bytes in unpadded base64url (RFC 4648 §5). A
//! source that receives this form restores the bytes. Inside the gateway, a value that is not text
//! has the type [`HeaderType::BINARY`], and is held in base64url without the prefix.

use std::borrow::Cow;

use data_encoding::BASE64URL_NOPAD;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::headers::HeaderType;

const PREFIX: &str = "base64url:";

/// Returns the encoded form of a value.
#[must_use]
pub fn encode(bytes: &[u8]) -> String {
    let mut text = PREFIX.to_owned();
    BASE64URL_NOPAD.encode_append(bytes, &mut text);
    text
}

/// Returns a value for a protocol whose values are text. It is encoded if it is text that the
/// protocol does not allow, or bytes that are not printable.
pub fn to_text(
    text: &str,
    value_type: HeaderType,
    is_allowed: impl FnOnce(&str) -> bool,
) -> Cow<'_, str> {
    match binary(text, value_type) {
        None if is_allowed(text) => Cow::Borrowed(text),
        None => Cow::Owned(encode(text.as_bytes())),
        Some(bytes) => Cow::Owned(match str::from_utf8(&bytes) {
            Ok(text) if is_printable(text) => text.to_owned(),
            _ => encode(&bytes),
        }),
    }
}

/// Percent-encodes the control characters, spaces, colons and non-ASCII characters of a header name
/// that a protocol does not allow. The empty name becomes `%%`.
#[must_use]
pub fn encode_name(name: &str) -> Cow<'_, str> {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b':');
    if name.is_empty() {
        return "%%".into();
    }
    utf8_percent_encode(name, ESCAPED).into()
}

/// Returns the text and the type under which a message holds a value that arrived as bytes.
#[must_use]
pub fn from_bytes(bytes: &[u8]) -> (Cow<'_, str>, HeaderType) {
    match str::from_utf8(bytes) {
        Ok(text) => (Cow::Borrowed(text), HeaderType::TEXT),
        Err(_) => (BASE64URL_NOPAD.encode(bytes).into(), HeaderType::BINARY),
    }
}

/// Returns the text and the type under which a message holds a value that arrived as text.
///
/// Only a value that every text protocol encodes again is decoded, so that a route between two ends
/// of one protocol changes nothing.
#[must_use]
pub fn from_text(text: &str) -> (&str, HeaderType) {
    if let Some(digits) = text.strip_prefix(PREFIX)
        && let Ok(bytes) = BASE64URL_NOPAD.decode(digits.as_bytes())
        && !str::from_utf8(&bytes).is_ok_and(is_printable)
    {
        return (digits, HeaderType::BINARY);
    }
    (text, HeaderType::TEXT)
}

/// Returns the bytes of a value, unless its type is one whose text stands for itself.
pub(super) fn binary(text: &str, value_type: HeaderType) -> Option<Vec<u8>> {
    match value_type {
        HeaderType::BINARY | HeaderType::OCTETS => BASE64URL_NOPAD.decode(text.as_bytes()).ok(),
        _ => None,
    }
}

/// Returns whether `text` survives as the value of a line `NAME: VALUE`, as in HTTP and NATS.
#[must_use]
pub fn fits_line(text: &str) -> bool {
    let is_allowed = |byte: u8| byte == b'\t' || !byte.is_ascii_control();
    text.bytes().all(is_allowed) && text.trim_ascii().len() == text.len()
}

/// Returns whether every protocol allows `text` as a value.
fn is_printable(text: &str) -> bool {
    let is_noncharacter = |code: u32| (0xfdd0..=0xfdef).contains(&code) || code & 0xfffe == 0xfffe;
    let is_allowed = |symbol: char| !symbol.is_control() && !is_noncharacter(symbol.into());
    text.chars().all(is_allowed) && fits_line(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::message::headers::Headers;

    fn write((text, value_type): (&str, HeaderType)) -> (String, Vec<u8>) {
        let mut headers = Headers::new();
        headers.push_typed("name", text, value_type).unwrap();
        let header = headers.outgoing().next().unwrap();
        (header.to_text(fits_line).into(), header.bytes().into())
    }

    #[test]
    fn only_values_that_do_not_fit_are_encoded() {
        for (bytes, expected) in [
            (&b"21 \xc2\xb0C"[..], "21 °C"),
            (b"a\tb", "a\tb"),
            (b"\0\0\0\x01", "base64url:AAAAAQ"),
            (b"\0\0\0\xc8", "base64url:AAAAyA"),
            (b"a\nb", "base64url:YQpi"),
            (b"a ", "base64url:YSA"),
        ] {
            let (text, value_type) = from_bytes(bytes);
            assert_eq!(write((&text, value_type)).0, expected);
        }
    }

    #[test]
    fn text_that_only_looks_encoded_is_unchanged() {
        for text in ["base64url:YWJj", "base64url:?", "base64url:", "AAAAyA"] {
            assert_eq!(write(from_text(text)), (text.into(), text.into()));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_survive_a_text_protocol(sent in prop::collection::vec(any::<u8>(), 0..8)) {
            let (text, value_type) = from_bytes(&sent);
            let (line, _) = write((&text, value_type));
            prop_assert!(fits_line(&line));
            let copy = write(from_text(&line));
            prop_assert_eq!(copy, (line, sent));
        }
    }
}
