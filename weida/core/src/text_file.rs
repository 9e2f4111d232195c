//! Turns the bytes of a text file into text. Every reader of a user's file goes through here.
//!
//! A file is UTF-8, or UTF-16 if it starts with that encoding's byte order mark. The mark is not
//! part of the text. Line breaks stay as they are. UTF-8 is not copied unless it has to change, so
//! that a caller can wipe a secret.

use std::borrow::Cow;
use std::io;

/// The error for a line with bytes that are not text. It does not quote the line, which may be a
/// secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8")]
pub struct NotUtf8 {
    /// The line number, starting at 1.
    pub line: usize,
}

impl From<NotUtf8> for io::Error {
    fn from(error: NotUtf8) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes a file, with U+FFFD for invalid bytes. Also returns whether there were any.
pub fn decode_lossy(bytes: &[u8]) -> (Cow<'_, str>, bool) {
    let (text, _, has_invalid_bytes) = encoding_rs::UTF_8.decode(bytes);
    // Joining files with `cat` leaves the mark of each.
    (replace(text, "\n\u{feff}", "\n"), has_invalid_bytes)
}

/// Decodes a file.
///
/// # Errors
///
/// Fails at the first line with invalid bytes.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotUtf8> {
    decode_checking(bytes, |line| line)
}

/// Decodes a file in which a line that starts with `#` is a comment, and may be in any encoding.
///
/// # Errors
///
/// Fails at the first other line with invalid bytes.
pub fn decode_commented(bytes: &[u8]) -> Result<Cow<'_, str>, NotUtf8> {
    decode_checking(bytes, |line| {
        if line.trim_start().starts_with('#') {
            ""
        } else {
            line
        }
    })
}

/// Decodes a file in which only the `significant` part of each line has to be valid.
///
/// # Errors
///
/// Fails at the first line with invalid bytes in that part.
pub fn decode_checking(
    bytes: &[u8],
    significant: fn(&str) -> &str,
) -> Result<Cow<'_, str>, NotUtf8> {
    let (text, has_invalid_bytes) = decode_lossy(bytes);
    let is_invalid = |line: &str| significant(line).contains(char::REPLACEMENT_CHARACTER);
    if has_invalid_bytes && let Some(index) = text.lines().position(is_invalid) {
        return Err(NotUtf8 { line: index + 1 });
    }
    Ok(text)
}

/// Decodes a secret from a file, a variable or a pipe. The line break and any blank lines at its end
/// are not part of it, but spaces in its last line are.
///
/// # Errors
///
/// Fails if it has invalid bytes.
pub fn decode_secret(bytes: &[u8]) -> Result<String, NotUtf8> {
    let mut text = decode(bytes)?.into_owned();
    let last_word_end = text.trim_end().len();
    if let Some(offset) = text[last_word_end..].find(['\r', '\n']) {
        text.truncate(last_word_end + offset);
    }
    Ok(text)
}

/// Decodes a PEM file. The text between its sections may be in any encoding (RFC 7468 §2), and the
/// PEM parser rejects invalid bytes within a section.
pub fn decode_pem(bytes: &[u8]) -> Cow<'_, str> {
    let (text, _) = decode_lossy(bytes);
    // Joining files that lack their final line break puts two boundaries on one line. The parser
    // would skip the second section without an error.
    let text = replace(text, "\u{feff}", "");
    replace(text, "----------BEGIN ", "-----\n-----BEGIN ")
}

/// Like [`str::replace`], without a copy if nothing matches.
fn replace<'a>(text: Cow<'a, str>, from: &str, to: &str) -> Cow<'a, str> {
    if text.contains(from) {
        text.replace(from, to).into()
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bytes_are_an_error_outside_comments() {
        let file = b"# K\xfchlraum\r\nname\r\nK\xfchlraum\r\n";
        assert_eq!(decode(file), Err(NotUtf8 { line: 1 }));
        assert_eq!(decode_commented(file), Err(NotUtf8 { line: 3 }));
        assert_eq!(decode_secret(b"gr\xfcn\n"), Err(NotUtf8 { line: 1 }));
        assert_eq!(decode("\u{fffd}".as_bytes()).unwrap(), "\u{fffd}");
    }

    #[test]
    fn secret_keeps_its_spaces_and_inner_line_breaks() {
        assert_eq!(decode_secret(b" a\nb \r\n \r\n").unwrap(), " a\nb ");
    }

    #[test]
    fn joined_files_read_like_one() {
        let joined = "\u{feff}a\r\n\u{feff}b\r\n";
        assert_eq!(decode(joined.as_bytes()).unwrap(), "a\r\nb\r\n");
        let joined = "-----END X-----\u{feff}-----BEGIN X-----";
        let expected = "-----END X-----\n-----BEGIN X-----";
        assert_eq!(decode_pem(joined.as_bytes()), expected);
    }
}
