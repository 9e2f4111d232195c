//! Decodes and encodes messages without allocating.

use bytes::BytesMut;

use super::CRLF;
use super::error::Violation;
use super::headers::HeaderList;
use super::limits::{MAX_LINE_BYTES, MAX_PAYLOAD_BYTES};
use super::names::Subject;

/// A `MSG` or `HMSG` operation that borrows from the read buffer.
///
/// The subjects are bytes, because servers forward subjects that are not UTF-8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageRef<'a> {
    /// The subject that the message was published to.
    pub subject: &'a [u8],
    /// The subscription ID. See [`sid`](Self::sid).
    pub sid: &'a [u8],
    /// The reply subject.
    pub reply: Option<&'a [u8]>,
    /// The header block, for [`HeaderBlock::parse`](super::HeaderBlock::parse). Empty for `MSG`.
    pub headers: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
}

impl<'a> MessageRef<'a> {
    /// Returns whether `src` starts with a message.
    #[must_use]
    pub fn is_at_start_of(src: &[u8]) -> bool {
        src.starts_with(b"MSG ") || src.starts_with(b"HMSG ")
    }

    /// Returns the subscription ID, if it is a number.
    #[must_use]
    pub fn sid(&self) -> Option<usize> {
        number(Some(self.sid)).ok()
    }

    /// Parses the message at the start of `src` and returns it with its encoded length. Returns
    /// `None` if it is incomplete.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`] that ends the connection.
    pub fn parse(src: &'a [u8]) -> Result<Option<(Self, usize)>, Violation> {
        let Some((head, body)) = MessageHead::parse(src)? else {
            return Ok(None);
        };
        let body_bytes = head.total_bytes.saturating_add(CRLF.len());
        let Some((body, rest)) = body.split_at_checked(body_bytes) else {
            return Ok(None);
        };
        let body = body.strip_suffix(CRLF).ok_or(Violation::PayloadEnd)?;
        let (headers, payload) = body
            .split_at_checked(head.header_bytes)
            .ok_or(Violation::HeaderPastEnd)?;
        let message = Self {
            subject: head.subject,
            sid: head.sid,
            reply: head.reply,
            headers,
            payload,
        };
        Ok(Some((message, src.len().saturating_sub(rest.len()))))
    }
}

/// The first line of a `MSG` or `HMSG` operation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MessageHead<'a> {
    pub(crate) subject: &'a [u8],
    sid: &'a [u8],
    reply: Option<&'a [u8]>,
    header_bytes: usize,
    /// The size of the headers and the payload.
    pub(crate) total_bytes: usize,
}

impl<'a> MessageHead<'a> {
    /// Parses the line at the start of `src`, and returns it with the bytes that follow. Returns
    /// `None` if it is incomplete.
    #[inline]
    pub(crate) fn parse(src: &'a [u8]) -> Result<Option<(Self, &'a [u8])>, Violation> {
        let max_bytes = MAX_LINE_BYTES;
        let line_end = memchr::memchr(b'\n', src);
        if line_end.unwrap_or(src.len()) > max_bytes.saturating_add(1) {
            return Err(Violation::LineTooLong { max_bytes });
        }
        let Some(line_end) = line_end else {
            return Ok(None);
        };
        let (line, body) = src.split_at(line_end.saturating_add(1));
        let line = line.strip_suffix(CRLF).ok_or(Violation::Arguments)?;
        let words = line.split(|byte| *byte == b' ');
        let mut words = words.filter(|word| !word.is_empty());
        let has_headers = match words.next() {
            Some(b"MSG") => false,
            Some(b"HMSG") => true,
            _ => return Err(Violation::UnknownOperation),
        };
        let total = number(words.next_back())?;
        let header_bytes = if has_headers {
            number(words.next_back())?
        } else {
            0
        };
        let (Some(subject), Some(sid), reply, None) =
            (words.next(), words.next(), words.next(), words.next())
        else {
            return Err(Violation::Arguments);
        };
        if total > MAX_PAYLOAD_BYTES {
            return Err(Violation::PayloadTooLarge {
                got_bytes: total,
                max_bytes: MAX_PAYLOAD_BYTES,
            });
        }
        let head = Self {
            subject,
            sid,
            reply,
            header_bytes,
            total_bytes: total,
        };
        Ok(Some((head, body)))
    }
}

fn number(word: Option<&[u8]>) -> Result<usize, Violation> {
    let value = word.and_then(|digits| {
        digits.iter().try_fold(0_usize, |value, byte| {
            let digit = byte.checked_sub(b'0').filter(|digit| *digit < 10)?;
            value.checked_mul(10)?.checked_add(digit.into())
        })
    });
    value.ok_or(Violation::Arguments)
}

/// A `PUB` or `HPUB` operation that borrows its parts.
#[derive(Debug, Clone, Copy)]
pub struct PublishRef<'a> {
    /// The subject to publish to.
    pub subject: &'a Subject,
    /// An inbox and a number. The reply subject is `INBOX.NUMBER`.
    pub reply: Option<(&'a Subject, u64)>,
    /// The headers. Without any, the operation is `PUB`.
    pub headers: &'a HeaderList,
    /// The payload.
    pub payload: &'a [u8],
}

impl PublishRef<'_> {
    /// Returns the size that the server compares with its `max_payload`.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.headers.wire_bytes().saturating_add(self.payload.len())
    }

    /// Appends the operation to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        let mut digits = itoa::Buffer::new();
        let has_headers = !self.headers.is_empty();
        out.extend_from_slice(if has_headers { b"HPUB " } else { b"PUB " });
        out.extend_from_slice(self.subject.as_str().as_bytes());
        out.extend_from_slice(b" ");
        if let Some((inbox, number)) = self.reply {
            out.extend_from_slice(inbox.as_str().as_bytes());
            out.extend_from_slice(b".");
            out.extend_from_slice(digits.format(number).as_bytes());
            out.extend_from_slice(b" ");
        }
        if has_headers {
            out.extend_from_slice(digits.format(self.headers.wire_bytes()).as_bytes());
            out.extend_from_slice(b" ");
        }
        out.extend_from_slice(digits.format(self.size()).as_bytes());
        out.extend_from_slice(CRLF);
        if has_headers {
            self.headers.encode(out);
        }
        out.extend_from_slice(self.payload);
        out.extend_from_slice(CRLF);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn message_is_parsed_once_it_is_complete() {
        let wire = b"HMSG a.\xe4 7 in.1 12 14\r\nNATS/1.0\r\n\r\nhi\r\n";
        for end in 0..wire.len() {
            assert_eq!(MessageRef::parse(wire.split_at(end).0), Ok(None), "{end}");
        }
        let message = MessageRef {
            subject: b"a.\xe4",
            sid: b"7",
            reply: Some(b"in.1"),
            headers: b"NATS/1.0\r\n\r\n",
            payload: b"hi",
        };
        let followed = [&wire[..], b"PING\r\n"].concat();
        assert_eq!(
            MessageRef::parse(&followed),
            Ok(Some((message, wire.len())))
        );
        let (plain, _) = MessageRef::parse(b"MSG a 1  0\r\n\r\n").unwrap().unwrap();
        assert_eq!((plain.reply, plain.payload), (None, &b""[..]));
    }

    #[test]
    fn malformed_message_is_a_violation() {
        for (wire, violation) in [
            (&b"MSG a 2\r\nhi\r\n"[..], Violation::Arguments),
            (b"MSG a 1 b c 2\r\nhi\r\n", Violation::Arguments),
            (b"MSG a 1 -2\r\n", Violation::Arguments),
            (b"MSG a 1 99999999999999999999\r\n", Violation::Arguments),
            (b"MSG a 1 1\r\nhi\r\n", Violation::PayloadEnd),
            (b"HMSG a 1 3 2\r\nhi\r\n", Violation::HeaderPastEnd),
        ] {
            assert_eq!(MessageRef::parse(wire), Err(violation), "{wire:?}");
        }
    }

    #[test]
    fn publish_uses_hpub_only_with_headers() {
        let subject = "a.b".parse().unwrap();
        let inbox = "in".parse().unwrap();
        let mut headers = HeaderList::new();
        let mut out = BytesMut::new();
        for reply in [None, Some((&inbox, 7))] {
            let publish = PublishRef {
                subject: &subject,
                reply,
                headers: &headers,
                payload: b"hi",
            };
            publish.encode(&mut out);
            headers.push("k", "v").unwrap();
        }
        let expected = "PUB a.b 2\r\nhi\r\nHPUB a.b in.7 18 20\r\nNATS/1.0\r\nk: v\r\n\r\nhi\r\n";
        assert_eq!(out, expected);
    }

    proptest! {
        #[test]
        fn parser_stays_within_its_input(text in "H?MSG ([a0-9] ?){0,6}\r\n[a\r\n]{0,12}") {
            if let Ok(Some((_, length))) = MessageRef::parse(text.as_bytes()) {
                prop_assert!(text.get(..length).is_some_and(|used| used.ends_with("\r\n")));
            }
        }
    }
}
