//! The operations that have no payload.

use bytes::BytesMut;

use super::CRLF;
use super::error::Violation;
use super::limits::MAX_INFO_BYTES;
use super::names::{QueueGroup, Subject};

/// An operation of the client, other than a [publish](super::PublishRef).
#[derive(Clone, Copy)]
pub enum ClientOp<'a> {
    /// `CONNECT`, with a JSON object that has no line breaks.
    Connect(&'a str),
    /// `SUB`.
    Subscribe {
        /// The subject, which may have wildcards.
        subject: &'a Subject,
        /// The queue group.
        queue: Option<&'a QueueGroup>,
        /// The subscription ID.
        sid: usize,
    },
    /// `UNSUB`.
    Unsubscribe {
        /// The subscription ID.
        sid: usize,
    },
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
}

impl ClientOp<'_> {
    /// Appends the operation to `out`.
    pub fn encode(self, out: &mut BytesMut) {
        let mut digits = itoa::Buffer::new();
        let words: &[&str] = match self {
            Self::Connect(json) => &["CONNECT ", json],
            Self::Subscribe {
                subject,
                queue: None,
                sid,
            } => &["SUB ", subject.as_str(), " ", digits.format(sid)],
            Self::Subscribe {
                subject,
                queue: Some(queue),
                sid,
            } => &[
                "SUB ",
                subject.as_str(),
                " ",
                queue.as_str(),
                " ",
                digits.format(sid),
            ],
            Self::Unsubscribe { sid } => &["UNSUB ", digits.format(sid)],
            Self::Ping => &["PING"],
            Self::Pong => &["PONG"],
        };
        for word in words {
            out.extend_from_slice(word.as_bytes());
        }
        out.extend_from_slice(CRLF);
    }
}

impl std::fmt::Debug for ClientOp<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // `CONNECT` contains the login.
        f.debug_struct("ClientOp").finish_non_exhaustive()
    }
}

/// An operation of the server, other than a [message](super::MessageRef).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ControlOp<'a> {
    /// `INFO`, with its JSON object.
    Info(&'a [u8]),
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
    /// `+OK`.
    Ok,
    /// `-ERR`, with its text. Quotes and control characters are removed.
    Error(Box<str>),
}

impl<'a> ControlOp<'a> {
    /// Parses the line at the start of `src` and returns it with its encoded length. Returns `None`
    /// if it is incomplete.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`] that ends the connection.
    pub fn parse(src: &'a [u8]) -> Result<Option<(Self, usize)>, Violation> {
        let end = memchr::memchr(b'\n', src);
        let max_bytes = MAX_INFO_BYTES;
        if end.unwrap_or(src.len()) > max_bytes {
            return Err(Violation::LineTooLong { max_bytes });
        }
        let Some(end) = end else {
            return Ok(None);
        };
        let line = src.split_at(end).0;
        let verb_bytes = line.iter().position(u8::is_ascii_whitespace);
        let (verb, rest) = line.split_at(verb_bytes.unwrap_or(end));
        let is = |name: &str| verb.eq_ignore_ascii_case(name.as_bytes());
        let op = match rest.trim_ascii() {
            [] if is("PING") => Self::Ping,
            [] if is("PONG") => Self::Pong,
            [] if is("+OK") => Self::Ok,
            json @ [b'{', .., b'}'] if is("INFO") => Self::Info(json),
            text if is("-ERR") => {
                let text = String::from_utf8_lossy(text).replace(char::is_control, "");
                Self::Error(text.trim_matches('\'').into())
            }
            _ => return Err(Violation::UnknownOperation),
        };
        Ok(Some((op, end.saturating_add(1))))
    }
}
