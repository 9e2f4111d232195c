//! Encodes and decodes ZMTP commands (37/ZMTP).

use bytes::{BufMut, Bytes, BytesMut};

use super::Violation;
use super::error::escape;
use super::frame::{self, FrameFlags};
use super::reader::Reader;

/// Maximum size of a PING context.
pub const MAX_PING_CONTEXT_BYTES: usize = 16;

/// A command that is valid after the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Command {
    /// Subscribes to messages whose first frame starts with this prefix.
    Subscribe(Bytes),
    /// Cancels a subscription.
    Cancel(Bytes),
    /// Joins a group (DISH).
    Join(Bytes),
    /// Leaves a group (DISH).
    Leave(Bytes),
    /// A heartbeat request.
    Ping {
        /// How long the receiver should wait for further traffic before disconnecting, in tenths of
        /// a second. 0 means no limit.
        ttl_deciseconds: u16,
        /// Up to 16 bytes that the PONG echoes.
        context: Bytes,
    },
    /// The reply to a PING, with its context.
    Pong(Bytes),
    /// A fatal error and its reason.
    Error(String),
    /// An unknown command, which is counted and ignored.
    Unknown,
}

/// Splits the body of a command frame into name and data.
///
/// # Errors
///
/// Returns [`Violation::MalformedCommand`] if the name is missing, empty or truncated.
pub fn split(body: &[u8]) -> Result<(&[u8], &[u8]), Violation> {
    let mut reader = Reader::new(body);
    match reader.short_string() {
        Some(name) if !name.is_empty() => Ok((name, reader.rest())),
        _ => Err(Violation::MalformedCommand),
    }
}

impl Command {
    /// Decodes a command received after the handshake.
    ///
    /// # Errors
    ///
    /// Fails if the command is malformed. A handshake command is a
    /// [`Violation::UnexpectedCommand`].
    pub fn decode(body: &Bytes) -> Result<Self, Violation> {
        let (name, data) = split(body)?;
        Ok(match name {
            b"SUBSCRIBE" => Self::Subscribe(body.slice_ref(data)),
            b"CANCEL" => Self::Cancel(body.slice_ref(data)),
            b"JOIN" => Self::Join(decode_group(body, data)?),
            b"LEAVE" => Self::Leave(decode_group(body, data)?),
            b"PING" => {
                let mut reader = Reader::new(data);
                let ttl = reader.array::<2>().ok_or(Violation::MalformedHeartbeat)?;
                if reader.rest().len() > MAX_PING_CONTEXT_BYTES {
                    return Err(Violation::MalformedHeartbeat);
                }
                Self::Ping {
                    ttl_deciseconds: u16::from_be_bytes(ttl),
                    context: body.slice_ref(reader.rest()),
                }
            }
            b"PONG" if data.len() > MAX_PING_CONTEXT_BYTES => {
                return Err(Violation::MalformedHeartbeat);
            }
            b"PONG" => Self::Pong(body.slice_ref(data)),
            b"ERROR" => Self::Error(decode_error(data)?),
            b"READY" | b"HELLO" | b"WELCOME" | b"INITIATE" | b"MESSAGE" => {
                return Err(unexpected(name));
            }
            _ => Self::Unknown,
        })
    }

    /// Encodes the body of the command frame. It is empty for `Unknown`.
    #[must_use]
    pub fn encode_body(&self) -> BytesMut {
        let mut body = BytesMut::with_capacity(32);
        let (name, data): (&[u8], &[u8]) = match self {
            Self::Subscribe(prefix) => (b"SUBSCRIBE", prefix),
            Self::Cancel(prefix) => (b"CANCEL", prefix),
            Self::Join(group) => (b"JOIN", group),
            Self::Leave(group) => (b"LEAVE", group),
            Self::Ping {
                ttl_deciseconds,
                context,
            } => {
                put_name(b"PING", &mut body);
                body.put_u16(*ttl_deciseconds);
                body.put_slice(context);
                return body;
            }
            Self::Pong(context) => (b"PONG", context),
            Self::Error(reason) => return encode_error_body(reason),
            Self::Unknown => return body,
        };
        put_name(name, &mut body);
        body.put_slice(data);
        body
    }

    /// Writes the command as a frame.
    pub fn encode(&self, out: &mut BytesMut) {
        frame::encode(FrameFlags::COMMAND, &self.encode_body(), out);
    }
}

/// Returns whether `name` is a valid group name: at most 255 bytes, none of them zero.
#[must_use]
pub fn is_valid_group(name: &[u8]) -> bool {
    name.len() <= 255 && !name.contains(&0)
}

fn decode_group(body: &Bytes, data: &[u8]) -> Result<Bytes, Violation> {
    if is_valid_group(data) {
        Ok(body.slice_ref(data))
    } else {
        Err(Violation::MalformedCommand)
    }
}

/// Decodes the data of an ERROR command and returns the escaped reason.
///
/// # Errors
///
/// Returns [`Violation::MalformedError`] if the reason is truncated.
pub fn decode_error(data: &[u8]) -> Result<String, Violation> {
    let mut reader = Reader::new(data);
    reader
        .short_string()
        .map(escape)
        .ok_or(Violation::MalformedError)
}

/// Converts a reason to at most 255 printable ASCII characters, replacing others with `?`.
#[must_use]
pub fn printable_reason(reason: &str) -> String {
    reason
        .chars()
        .take(255)
        .map(|c| {
            if c == ' ' || c.is_ascii_graphic() {
                c
            } else {
                '?'
            }
        })
        .collect()
}

fn encode_error_body(reason: &str) -> BytesMut {
    let reason = printable_reason(reason);
    let mut body = BytesMut::with_capacity(reason.len().saturating_add(7));
    put_name(b"ERROR", &mut body);
    put_name(reason.as_bytes(), &mut body);
    body
}

/// Writes a string with a one-byte length prefix, truncated to 255 bytes.
pub(crate) fn put_name(name: &[u8], out: &mut BytesMut) {
    let length = u8::try_from(name.len()).unwrap_or(u8::MAX);
    out.put_u8(length);
    out.put_slice(name.get(..usize::from(length)).unwrap_or(name));
}

/// Returns the violation for a command that is invalid in the current state.
pub(crate) fn unexpected(name: &[u8]) -> Violation {
    Violation::UnexpectedCommand {
        name: escape(name.get(..32).unwrap_or(name)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn assert_wire_format(wire: &[u8], command: &Command) {
        let mut out = BytesMut::new();
        command.encode(&mut out);
        assert_eq!(&out[..], wire);
        assert_eq!(
            &Command::decode(&Bytes::copy_from_slice(&wire[2..])).unwrap(),
            command
        );
    }

    #[test]
    fn commands_match_the_wire_format() {
        assert_wire_format(
            b"\x04\x0b\x09SUBSCRIBEA",
            &Command::Subscribe(Bytes::from_static(b"A")),
        );
        assert_wire_format(
            b"\x04\x08\x06CANCELA",
            &Command::Cancel(Bytes::from_static(b"A")),
        );
        assert_wire_format(
            b"\x04\x07\x04PING\0\0",
            &Command::Ping {
                ttl_deciseconds: 0,
                context: Bytes::new(),
            },
        );
        assert_wire_format(
            b"\x04\x0a\x04PING\x01\x02abc",
            &Command::Ping {
                ttl_deciseconds: 258,
                context: Bytes::from_static(b"abc"),
            },
        );
        assert_wire_format(b"\x04\x05\x04PONG", &Command::Pong(Bytes::new()));
        assert_wire_format(
            b"\x04\x0a\x05ERROR\x03400",
            &Command::Error("400".to_owned()),
        );
    }

    fn decode_error_of(body: &'static [u8]) -> Violation {
        Command::decode(&Bytes::from_static(body)).unwrap_err()
    }

    #[test]
    fn command_without_a_name_is_rejected() {
        assert_eq!(decode_error_of(b""), Violation::MalformedCommand);
        assert_eq!(decode_error_of(b"\0"), Violation::MalformedCommand);
        assert_eq!(decode_error_of(b"\x09PING"), Violation::MalformedCommand);
    }

    #[test]
    fn malformed_ping_is_rejected() {
        assert_eq!(decode_error_of(b"\x04PING"), Violation::MalformedHeartbeat);
        assert_eq!(
            decode_error_of(b"\x04PING\0"),
            Violation::MalformedHeartbeat
        );
        assert_eq!(
            decode_error_of(b"\x04PING\0\x000123456789abcdefg"),
            Violation::MalformedHeartbeat
        );
        assert!(Command::decode(&Bytes::from_static(b"\x04PING\0\x000123456789abcdef")).is_ok());
    }

    #[test]
    fn error_reason_is_bounds_checked_and_escaped() {
        assert_eq!(
            decode_error_of(b"\x05ERROR\x09abc"),
            Violation::MalformedError
        );
        assert_eq!(decode_error_of(b"\x05ERROR"), Violation::MalformedError);
        let command = Command::decode(&Bytes::from_static(b"\x05ERROR\x03a\x1bb")).unwrap();
        assert_eq!(command, Command::Error("a\\x1bb".to_owned()));
    }

    #[test]
    fn handshake_commands_are_rejected_after_the_handshake() {
        for body in [
            &b"\x05READY"[..],
            b"\x05HELLO",
            b"\x07WELCOME",
            b"\x08INITIATE",
        ] {
            let result = Command::decode(&Bytes::from_static(body));
            assert!(matches!(result, Err(Violation::UnexpectedCommand { .. })));
        }
    }

    #[test]
    fn names_are_case_sensitive_and_unknown_ones_ignored() {
        assert_eq!(
            Command::decode(&Bytes::from_static(b"\x04ping\0\0")),
            Ok(Command::Unknown)
        );
        assert_eq!(
            Command::decode(&Bytes::from_static(b"\x05PINGS\0\0")),
            Ok(Command::Unknown)
        );
    }

    #[test]
    fn reasons_are_printable_and_bounded() {
        assert_eq!(printable_reason("a\nb\u{e9}"), "a?b?");
        assert_eq!(printable_reason(&"x".repeat(300)).len(), 255);
    }

    proptest! {
        #[test]
        fn decoded_commands_round_trip(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let body = Bytes::from(bytes);
            if let Ok(command) = Command::decode(&body)
                && !matches!(command, Command::Unknown | Command::Error(_))
            {
                prop_assert_eq!(&command.encode_body()[..], &body[..]);
            }
        }
    }
}
