//! Errors of the codec.

/// A protocol violation that ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// A control line exceeds its limit.
    #[error("control line exceeds {max_bytes} bytes")]
    LineTooLong {
        /// The limit.
        max_bytes: usize,
    },
    /// An unknown operation, or one that a server never sends.
    #[error("unknown or unexpected protocol operation")]
    UnknownOperation,
    /// The wrong number of arguments, or an invalid number.
    #[error("invalid arguments for the operation")]
    Arguments,
    /// A message exceeds the size limit.
    #[error("message of {got_bytes} bytes exceeds the limit of {max_bytes} bytes")]
    PayloadTooLarge {
        /// The declared size.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The header block is longer than the whole message.
    #[error("header length exceeds the total message length")]
    HeaderPastEnd,
    /// A payload is not followed by CRLF, so the framing is lost.
    #[error("missing CRLF after the payload")]
    PayloadEnd,
}

/// An invalid header block. It affects only its own message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeaderError {
    /// The version is not `NATS/1.0`, or the status is invalid.
    #[error("the version line is malformed")]
    Version,
    /// A line has no CRLF, or the block has no final empty line.
    #[error("the header block is not terminated")]
    Unterminated,
    /// A line has no colon, or an empty name.
    #[error("malformed header line")]
    Line,
    /// A name with bytes outside ASCII 33 to 126, or with a colon.
    #[error("invalid byte {byte:#04x} in header name")]
    Name {
        /// The byte.
        byte: u8,
    },
    /// A value contains a line break, which would inject another header.
    #[error("header value contains a line break")]
    Value,
    /// The block exceeds the size limit.
    #[error("header block exceeds {max_bytes} bytes")]
    TooLong {
        /// The limit.
        max_bytes: usize,
    },
}

/// The reason why a text is not a valid subject or queue group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The text is empty.
    #[error("the value is empty")]
    Empty,
    /// The text would not fit into a control line.
    #[error("the value is {got_bytes} bytes long, the limit is {max_bytes}")]
    TooLong {
        /// The length of the text.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// A space or control character, which would end the argument or the line.
    #[error("byte {byte:#04x} is not allowed in a control line")]
    Byte {
        /// The byte.
        byte: u8,
    },
}
