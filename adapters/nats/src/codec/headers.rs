//! The header block in front of a payload.
//!
//! ```text
//! NATS/1.0[ STATUS[ DESCRIPTION]]\r\n  (NAME:[ ]VALUE\r\n)*  \r\n
//! ```

use bytes::{Bytes, BytesMut};

use super::error::BadHeaders;
use super::limits::MAX_HEADER_BYTES;

const VERSION: &[u8] = b"NATS/1.0";
/// Room that is made with the first header.
const USUAL_BYTES: usize = 256;

/// Headers in order, repeats kept. What is in here can be written.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Headers {
    /// The lines of the block, as they are written.
    lines: String,
    /// How long each name is, and its value.
    entries: Vec<(usize, usize)>,
}

impl Headers {
    /// No headers.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            entries: Vec::new(),
            lines: String::new(),
        }
    }

    /// Appends a header; an equal name before it stays.
    ///
    /// # Errors
    ///
    /// [`BadHeaders`] for a name or value that would become something else on the wire, and past 256 KiB. The
    /// headers are unchanged then.
    pub fn push(&mut self, name: &str, value: &str) -> Result<(), BadHeaders> {
        check_name(name.as_bytes())?;
        if memchr::memchr2(b'\r', b'\n', value.as_bytes()).is_some() {
            return Err(BadHeaders::Value);
        }
        let line = name.len().saturating_add(value.len()).saturating_add(4);
        let bytes = self.lines.len().saturating_add(line);
        if bytes > MAX_HEADER_BYTES.saturating_sub(FRAME_BYTES) {
            return Err(BadHeaders::TooLong {
                max_bytes: MAX_HEADER_BYTES,
            });
        }
        if self.is_empty() {
            self.lines.reserve(USUAL_BYTES);
        }
        self.lines.extend([name, ": ", value, "\r\n"]);
        self.entries.push((name.len(), value.len()));
        Ok(())
    }

    /// Keeps only the first `count` headers, and the allocations.
    pub fn truncate(&mut self, count: usize) {
        self.entries.truncate(count);
        let line = |(name, value): &(usize, usize)| name.saturating_add(*value).saturating_add(4);
        self.lines.truncate(self.entries.iter().map(line).sum());
    }

    /// The first value of exactly this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        let mut entries = self.iter();
        entries
            .find(|(have, _)| *have == name)
            .map(|(_, value)| value)
    }

    /// Every header in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let mut rest = self.lines.as_str();
        // Two bytes stand behind a name, and two behind a value.
        let mut next = move |bytes| {
            let (word, behind) = rest.split_at(bytes);
            rest = behind.get(2..).unwrap_or_default();
            word
        };
        self.entries
            .iter()
            .map(move |&(name, value)| (next(name), next(value)))
    }

    /// True without headers.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// How long the block is that these headers make; nothing without any.
    #[must_use]
    pub const fn wire_bytes(&self) -> usize {
        match self.entries.is_empty() {
            true => 0,
            false => self.lines.len().saturating_add(FRAME_BYTES),
        }
    }

    /// The block.
    #[must_use]
    pub fn to_block(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.lines.len().saturating_add(FRAME_BYTES));
        self.encode(&mut out);
        out.freeze()
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(b"NATS/1.0\r\n");
        out.extend_from_slice(self.lines.as_bytes());
        out.extend_from_slice(b"\r\n");
    }
}

/// Version line and empty line, with their ends.
const FRAME_BYTES: usize = VERSION.len() + 4;

/// What a header block says.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeaderBlock {
    /// Set by servers in place of a message.
    pub status: Option<Status>,
    /// The headers that can be read.
    pub headers: Headers,
    /// Headers left out because their value is no text.
    pub unreadable: usize,
}

/// What a server says in place of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Three digits: 503 when nobody subscribes.
    pub code: u16,
    /// In words; may be empty.
    pub description: Box<str>,
}

impl HeaderBlock {
    /// Reads a block.
    ///
    /// # Errors
    ///
    /// [`BadHeaders`]: the message that has it cannot be understood.
    pub fn parse(block: &[u8]) -> Result<Self, BadHeaders> {
        if block.len() > MAX_HEADER_BYTES {
            return Err(BadHeaders::TooLong {
                max_bytes: MAX_HEADER_BYTES,
            });
        }
        let (first, mut rest) = line(block)?;
        let mut read = Self {
            status: status(first.strip_prefix(VERSION).ok_or(BadHeaders::Version)?)?,
            ..Self::default()
        };
        loop {
            let (header, after) = line(rest)?;
            rest = after;
            if header.is_empty() {
                return Ok(read);
            }
            let colon = memchr::memchr(b':', header).ok_or(BadHeaders::Line)?;
            let (name, value) = header.split_at(colon);
            check_name(name)?;
            let value = value.strip_prefix(b":").unwrap_or(value).trim_ascii();
            match (std::str::from_utf8(name), std::str::from_utf8(value)) {
                (Ok(name), Ok(value)) => read.headers.push(name, value)?,
                _ => read.unreadable = read.unreadable.saturating_add(1),
            }
        }
    }
}

/// Cuts the first line off; without an end it is none.
fn line(bytes: &[u8]) -> Result<(&[u8], &[u8]), BadHeaders> {
    let end = memchr::memmem::find(bytes, b"\r\n").ok_or(BadHeaders::Unterminated)?;
    let (line, rest) = bytes.split_at(end);
    Ok((line, rest.strip_prefix(b"\r\n").unwrap_or(rest)))
}

fn status(text: &[u8]) -> Result<Option<Status>, BadHeaders> {
    let text = std::str::from_utf8(text).map_err(|_| BadHeaders::Version)?;
    let Some(text) = text.strip_prefix(' ') else {
        return match text.is_empty() {
            true => Ok(None),
            false => Err(BadHeaders::Version),
        };
    };
    let text = text.trim();
    if text.is_empty() {
        return Ok(None);
    }
    let (code, description) = text.split_once(' ').unwrap_or((text, ""));
    let three = code.len() == 3 && code.bytes().all(|byte| byte.is_ascii_digit());
    let code = code.parse().ok().filter(|_| three);
    Ok(Some(Status {
        code: code.ok_or(BadHeaders::Version)?,
        description: description.trim().into(),
    }))
}

fn check_name(name: &[u8]) -> Result<(), BadHeaders> {
    if name.is_empty() {
        return Err(BadHeaders::Line);
    }
    let bad = |byte: &&u8| !matches!(**byte, 33..=126) || **byte == b':';
    match name.iter().find(bad) {
        Some(byte) => Err(BadHeaders::Name { byte: *byte }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nats_5_headers_keep_order_and_repeats() {
        let mut headers = Headers::new();
        for (name, value) in [("site", "1"), ("X-a", "two words"), ("site", "")] {
            headers.push(name, value).unwrap();
        }
        let block = headers.to_block();
        assert_eq!(
            &*block,
            b"NATS/1.0\r\nsite: 1\r\nX-a: two words\r\nsite: \r\n\r\n"
        );
        assert_eq!(block.len(), headers.wire_bytes());
        let read = HeaderBlock::parse(&block).unwrap();
        assert_eq!(
            (read.headers, read.status, read.unreadable),
            (headers, None, 0)
        );
    }

    /// [nats 14]: what would begin a header of its own, or another operation.
    #[test]
    fn nats_14_no_header_is_injected() {
        let mut headers = Headers::new();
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
    fn nats_14_a_malformed_block_is_refused_whole() {
        for (block, why) in [
            (&b"NATS/2.0\r\n\r\n"[..], BadHeaders::Version),
            (b"NATS/1.0x\r\n\r\n", BadHeaders::Version),
            (b"NATS/1.0 50\r\n\r\n", BadHeaders::Version),
            (b"NATS/1.0\r\na: b\r\n", BadHeaders::Unterminated),
            (b"NATS/1.0\r\na: b", BadHeaders::Unterminated),
            (b"NATS/1.0\r\nab\r\n\r\n", BadHeaders::Line),
            (
                b"NATS/1.0\r\na b: c\r\n\r\n",
                BadHeaders::Name { byte: b' ' },
            ),
            (b"", BadHeaders::Unterminated),
        ] {
            assert_eq!(HeaderBlock::parse(block), Err(why), "{block:?}");
        }
        let many = "a: b\r\n".repeat(50_000);
        let block = format!("NATS/1.0\r\n{many}\r\n");
        assert!(matches!(
            HeaderBlock::parse(block.as_bytes()),
            Err(BadHeaders::TooLong { .. })
        ));
    }

    #[test]
    fn nats_5_a_value_that_is_no_text_is_left_out_alone() {
        let read = HeaderBlock::parse(b"NATS/1.0\r\na: \xe4\r\nb:c\r\n\r\n").unwrap();
        assert_eq!(read.unreadable, 1);
        assert_eq!(read.headers.iter().collect::<Vec<_>>(), [("b", "c")]);
    }

    #[test]
    fn a_server_speaks_in_place_of_a_message() {
        let status = |block: &[u8]| HeaderBlock::parse(block).unwrap().status.unwrap();
        assert_eq!(status(b"NATS/1.0 503\r\n\r\n").code, 503);
        let idle = status(b"NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 1\r\n\r\n");
        assert_eq!((idle.code, &*idle.description), (100, "Idle Heartbeat"));
    }
}
