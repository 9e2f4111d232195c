//! The header block of a message.
//!
//! ```text
//! NATS/1.0[ STATUS[ DESCRIPTION]]\r\n  (NAME:[ ]VALUE\r\n)*  \r\n
//! ```

use bytes::{Bytes, BytesMut};
use weida_engine::message::header_value;

use super::error::HeaderError;
use super::limits::MAX_HEADER_BYTES;

const VERSION: &[u8] = b"NATS/1.0";
/// Capacity reserved with the first header.
const INITIAL_CAPACITY: usize = 256;

/// An ordered list of validated NATS headers. Names may repeat.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeaderList {
    /// The rest of the version line, with its leading space. Empty if there is no status.
    status: String,
    /// The encoded header lines.
    lines: String,
    /// The lengths of each name and value.
    entries: Vec<(usize, usize)>,
}

impl HeaderList {
    /// Creates an empty list.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            status: String::new(),
            entries: Vec::new(),
            lines: String::new(),
        }
    }

    /// Appends a header, keeping earlier ones of the same name.
    ///
    /// # Errors
    ///
    /// Fails if the name or value is invalid, or the block would exceed 256 KiB. The headers are
    /// then unchanged.
    pub fn push(&mut self, name: &str, value: &str) -> Result<(), HeaderError> {
        check_name(name.as_bytes())?;
        if memchr::memchr2(b'\r', b'\n', value.as_bytes()).is_some() {
            return Err(HeaderError::Value);
        }
        let line = name.len().saturating_add(value.len()).saturating_add(4);
        let bytes = self.lines.len().saturating_add(line);
        if bytes > MAX_HEADER_BYTES.saturating_sub(FRAME_BYTES) {
            return Err(HeaderError::TooLong {
                max_bytes: MAX_HEADER_BYTES,
            });
        }
        if self.is_empty() {
            self.lines.reserve(INITIAL_CAPACITY);
        }
        self.lines.extend([name, ": ", value, "\r\n"]);
        self.entries.push((name.len(), value.len()));
        Ok(())
    }

    /// Sets the status, such as `503` or `404 Message Not Found`.
    ///
    /// # Errors
    ///
    /// Fails unless `text` is a three-digit code with an optional description on one line.
    pub fn set_status(&mut self, text: &str) -> Result<(), HeaderError> {
        let line = format!(" {text}");
        if text.contains(['\r', '\n']) || status(line.as_bytes())?.is_none() {
            return Err(HeaderError::Version);
        }
        self.status = line;
        Ok(())
    }

    /// Keeps only the first `count` headers, and the allocations.
    pub fn truncate(&mut self, count: usize) {
        self.entries.truncate(count);
        let line = |(name, value): &(usize, usize)| name.saturating_add(*value).saturating_add(4);
        self.lines.truncate(self.entries.iter().map(line).sum());
    }

    /// Returns the first value with this name, which is case-sensitive.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut entries = self.iter();
        entries
            .find(|(candidate, _)| *candidate == name)
            .map(|(_, value)| value)
    }

    /// Returns the headers in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let mut rest = self.lines.as_str();
        // Each name and each value is followed by two separator bytes.
        let mut next = move |bytes| {
            let (field, tail) = rest.split_at(bytes);
            rest = tail.get(2..).unwrap_or_default();
            field
        };
        self.entries
            .iter()
            .map(move |&(name, value)| (next(name), next(value)))
    }

    /// Returns whether there are no headers and no status.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.status.is_empty()
    }

    /// Returns the size of the encoded block, or 0 if there are no headers.
    #[must_use]
    pub const fn wire_bytes(&self) -> usize {
        let text = self.status.len().saturating_add(self.lines.len());
        if self.is_empty() {
            0
        } else {
            text.saturating_add(FRAME_BYTES)
        }
    }

    /// Returns the encoded block.
    #[must_use]
    pub fn to_block(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.lines.len().saturating_add(FRAME_BYTES));
        self.encode(&mut out);
        out.freeze()
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(VERSION);
        out.extend_from_slice(self.status.as_bytes());
        out.extend_from_slice(b"\r\n");
        out.extend_from_slice(self.lines.as_bytes());
        out.extend_from_slice(b"\r\n");
    }
}

/// The size of the version line and the final empty line.
const FRAME_BYTES: usize = VERSION.len() + 4;

/// A parsed header block.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeaderBlock {
    /// The status, if this is a status message from the server.
    pub status: Option<Status>,
    /// The headers. A value that is not UTF-8 is [encoded](header_value).
    pub headers: HeaderList,
}

/// The status of a control message from the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The three-digit code, such as 503 for "no responders".
    pub code: u16,
    /// The description, which may be empty.
    pub description: Box<str>,
}

impl HeaderBlock {
    /// Parses a header block.
    ///
    /// # Errors
    ///
    /// Fails if the block is malformed or too large.
    pub fn parse(block: &[u8]) -> Result<Self, HeaderError> {
        if block.len() > MAX_HEADER_BYTES {
            return Err(HeaderError::TooLong {
                max_bytes: MAX_HEADER_BYTES,
            });
        }
        let (first, mut rest) = split_line(block)?;
        let mut parsed = Self {
            status: status(first.strip_prefix(VERSION).ok_or(HeaderError::Version)?)?,
            ..Self::default()
        };
        loop {
            let (header, after) = split_line(rest)?;
            rest = after;
            if header.is_empty() {
                return Ok(parsed);
            }
            let colon = memchr::memchr(b':', header).ok_or(HeaderError::Line)?;
            let (name, value) = header.split_at(colon);
            check_name(name)?;
            let value = value.strip_prefix(b":").unwrap_or(value).trim_ascii();
            let name = std::str::from_utf8(name).map_err(|_| HeaderError::Line)?;
            match std::str::from_utf8(value) {
                Ok(value) => parsed.headers.push(name, value)?,
                Err(_) => parsed.headers.push(name, &header_value::encode(value))?,
            }
        }
    }
}

/// Splits off the first line, which must end with CRLF.
fn split_line(bytes: &[u8]) -> Result<(&[u8], &[u8]), HeaderError> {
    let end = memchr::memmem::find(bytes, b"\r\n").ok_or(HeaderError::Unterminated)?;
    let (line, rest) = bytes.split_at(end);
    Ok((line, rest.strip_prefix(b"\r\n").unwrap_or(rest)))
}

fn status(text: &[u8]) -> Result<Option<Status>, HeaderError> {
    let text = std::str::from_utf8(text).map_err(|_| HeaderError::Version)?;
    let Some(text) = text.strip_prefix(' ') else {
        return if text.is_empty() {
            Ok(None)
        } else {
            Err(HeaderError::Version)
        };
    };
    let text = text.trim();
    if text.is_empty() {
        return Ok(None);
    }
    let (code, description) = text.split_once(' ').unwrap_or((text, ""));
    let is_three_digits = code.len() == 3 && code.bytes().all(|byte| byte.is_ascii_digit());
    if !is_three_digits {
        return Err(HeaderError::Version);
    }
    Ok(Some(Status {
        code: code.parse().map_err(|_| HeaderError::Version)?,
        description: description.trim().into(),
    }))
}

fn check_name(name: &[u8]) -> Result<(), HeaderError> {
    if name.is_empty() {
        return Err(HeaderError::Line);
    }
    let bad = |byte: &&u8| !matches!(**byte, 33..=126) || **byte == b':';
    match name.iter().find(bad) {
        Some(byte) => Err(HeaderError::Name { byte: *byte }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_keep_order_and_repeats() {
        let mut headers = HeaderList::new();
        for (name, value) in [("site", "1"), ("X-a", "two words"), ("site", "")] {
            headers.push(name, value).unwrap();
        }
        let block = headers.to_block();
        assert_eq!(
            &*block,
            b"NATS/1.0\r\nsite: 1\r\nX-a: two words\r\nsite: \r\n\r\n"
        );
        assert_eq!(block.len(), headers.wire_bytes());
        let parsed = HeaderBlock::parse(&block).unwrap();
        assert_eq!((parsed.headers, parsed.status), (headers, None));
    }

    #[test]
    fn header_injection_is_rejected() {
        let mut headers = HeaderList::new();
        for (name, value) in [
            ("a:b", "v"),
            ("a b", "v"),
            ("", "v"),
            ("n\u{e4}me", "v"),
            ("a\r\nb", "v"),
            ("a", "v\r\nb: c"),
            ("a", "v\n"),
        ] {
            assert!(headers.push(name, value).is_err(), "{name:?} {value:?}");
        }
        assert!(headers.is_empty());
        assert_eq!(headers.wire_bytes(), 0);
    }

    #[test]
    fn malformed_block_is_rejected() {
        for (block, error) in [
            (&b"NATS/2.0\r\n\r\n"[..], HeaderError::Version),
            (b"NATS/1.0x\r\n\r\n", HeaderError::Version),
            (b"NATS/1.0 50\r\n\r\n", HeaderError::Version),
            (b"NATS/1.0\r\na: b\r\n", HeaderError::Unterminated),
            (b"NATS/1.0\r\na: b", HeaderError::Unterminated),
            (b"NATS/1.0\r\nab\r\n\r\n", HeaderError::Line),
            (
                b"NATS/1.0\r\na b: c\r\n\r\n",
                HeaderError::Name { byte: b' ' },
            ),
            (b"", HeaderError::Unterminated),
        ] {
            assert_eq!(HeaderBlock::parse(block), Err(error), "{block:?}");
        }
        let many = "a: b\r\n".repeat(50_000);
        let block = format!("NATS/1.0\r\n{many}\r\n");
        assert!(matches!(
            HeaderBlock::parse(block.as_bytes()),
            Err(HeaderError::TooLong { .. })
        ));
    }

    #[test]
    fn non_utf8_value_is_encoded() {
        let parsed = HeaderBlock::parse(b"NATS/1.0\r\na: \xe4\r\nb:c\r\n\r\n").unwrap();
        let expected = [("a", "base64url:5A"), ("b", "c")];
        assert_eq!(parsed.headers.iter().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn only_a_valid_status_is_written() {
        let mut headers = HeaderList::new();
        for text in ["", "5", "404 a\r\nNats-Rollup: all"] {
            assert!(headers.set_status(text).is_err(), "{text:?}");
        }
        headers.set_status("503").unwrap();
        assert_eq!(&*headers.to_block(), b"NATS/1.0 503\r\n\r\n");
        assert_eq!(headers.wire_bytes(), 16);
    }

    #[test]
    fn status_line_is_parsed() {
        let status = |block: &[u8]| HeaderBlock::parse(block).unwrap().status.unwrap();
        assert_eq!(status(b"NATS/1.0 503\r\n\r\n").code, 503);
        let idle = status(b"NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 1\r\n\r\n");
        assert_eq!((idle.code, &*idle.description), (100, "Idle Heartbeat"));
    }
}
