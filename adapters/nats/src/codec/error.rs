//! What can be wrong with bytes of a peer, as facts with numbers.

/// Bytes that end a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// A control line past its bound.
    #[error("control line exceeds {max_bytes} bytes")]
    LineTooLong {
        /// The bound.
        max_bytes: usize,
    },
    /// An operation that nobody knows, or that this side never says.
    #[error("unknown or unexpected protocol operation")]
    UnknownOperation,
    /// Too many or too few words, or a number that is none.
    #[error("invalid arguments for the operation")]
    Arguments,
    /// More payload than is taken.
    #[error("message of {got_bytes} bytes exceeds the limit of {max_bytes} bytes")]
    PayloadTooLarge {
        /// What was announced.
        got_bytes: usize,
        /// The bound.
        max_bytes: usize,
    },
    /// The header block is longer than the whole message.
    #[error("header length exceeds the total message length")]
    HeaderPastEnd,
    /// No line end behind a payload: the two sides have lost each other.
    #[error("missing CRLF after the payload")]
    PayloadEnd,
}

/// A header block that cannot be used. It costs its message and nothing more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadHeaders {
    /// Not `NATS/1.0`, or a status that is none.
    #[error("the version line is malformed")]
    Version,
    /// A line without an end, or the block without its empty line.
    #[error("the header block is not terminated")]
    Unterminated,
    /// A line without a colon, or with a name that no header has.
    #[error("malformed header line")]
    Line,
    /// A name with bytes outside ASCII 33 to 126, or with a colon.
    #[error("invalid byte {byte:#04x} in header name")]
    Name {
        /// The byte.
        byte: u8,
    },
    /// A value with a line end, which would begin a header of its own.
    #[error("header value contains a line break")]
    Value,
    /// A longer block than is taken.
    #[error("header block exceeds {max_bytes} bytes")]
    TooLong {
        /// The bound.
        max_bytes: usize,
    },
}

/// Text that cannot stand in a control line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadWord {
    /// No text at all.
    #[error("the value is empty")]
    Empty,
    /// It would not leave room for the rest of the line.
    #[error("the value is {got_bytes} bytes long, the limit is {max_bytes}")]
    TooLong {
        /// What it has.
        got_bytes: usize,
        /// The bound.
        max_bytes: usize,
    },
    /// A space or control character, which would end the word or the line.
    #[error("byte {byte:#04x} is not allowed in a control line")]
    Byte {
        /// The byte.
        byte: u8,
    },
}
