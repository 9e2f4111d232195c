//! Both sides of the NATS client protocol, for scripted servers and raw clients.
//!
//! This codec is independent of the adapter's, so tests can check one against the other. Subjects,
//! queue groups and subscription IDs are strings, and the encoder does not validate them.

mod client;
mod decoder;
mod line;
mod server;

use std::fmt::Debug;

use bytes::BytesMut;

pub use self::client::{ClientOp, Publish};
pub use self::decoder::{Decoded, Decoder, Op};
pub use self::line::Json;
pub use self::server::{Message, ServerOp};

/// The bounds of a [`Decoder`]. The defaults are those of nats-server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The longest control line, without its line break.
    pub max_line_bytes: usize,
    /// The longest `INFO` line.
    pub max_info_bytes: usize,
    /// The largest message, including its headers.
    pub max_payload_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_line_bytes: 4 << 10,
            max_info_bytes: 64 << 10,
            max_payload_bytes: 1 << 20,
        }
    }
}

/// A protocol error, which ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// A control line is too long.
    #[error("control line exceeds {max_bytes} bytes")]
    LineTooLong {
        /// The limit.
        max_bytes: usize,
    },
    /// The operation is unknown, or is a server operation sent by a client or vice versa.
    #[error("unknown or unexpected protocol operation")]
    UnknownOperation,
    /// The number of arguments is wrong, or a length is not a number.
    #[error("invalid arguments for the operation")]
    Arguments,
    /// An argument is not UTF-8, or contains a control character.
    #[error("invalid token in control line")]
    InvalidToken,
    /// A message is too large.
    #[error("message of {got_bytes} bytes exceeds the limit of {max_bytes} bytes")]
    PayloadTooLarge {
        /// The announced size.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The header block is longer than the whole message.
    #[error("header length exceeds the total message length")]
    HeaderPastEnd,
    /// No line break follows a payload.
    #[error("missing CRLF after the payload")]
    PayloadEnd,
}

/// Decodes operations from arbitrary bytes, and asserts that each one decodes to the same value
/// after it is encoded again.
///
/// # Panics
///
/// Panics if an operation does not survive the round trip.
pub fn assert_round_trips<O: Op + PartialEq + Debug>(data: &[u8]) {
    // Use a lower line limit for the input. An invalid UTF-8 byte in `-ERR` text becomes a
    // three-byte replacement character, and the encoded line must still fit the default limit.
    let mut decoder = Decoder::<O>::new(Limits {
        max_line_bytes: 1024,
        ..Limits::default()
    });
    let mut buffer = BytesMut::from(data);
    while let Ok(Decoded::Op(op)) = decoder.decode(&mut buffer) {
        let mut wire = BytesMut::new();
        op.encode(&mut wire);
        assert_eq!(
            O::decode(&mut wire, &Limits::default()),
            Ok(Decoded::Op(op))
        );
        assert!(wire.is_empty());
    }
}
