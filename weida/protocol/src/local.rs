//! Framing on local sockets. Each connection starts with a preface, followed by chunks.
//!
//! ```text
//! preface   01                  control: represents the peer
//!           02 | token (16)     transfer: one stream opened by the client
//!           03 | token (16)     reverse: idle until the server opens a stream on it
//! chunk     00 | length u32 LE | bytes
//!           01                  FIN
//!           02 | code u64 LE    RESET
//! ```
//!
//! Chunk boundaries carry no meaning. A stream that ends without FIN or RESET has failed, and its
//! payload is incomplete.

// See `docs/internals/wire-protocol.md#local-transports`.

use bytes::{Buf, Bytes};

use crate::decoded::Decoded;

/// Length of a group token.
pub const TOKEN_LEN: usize = 16;
/// Maximum length of a preface: kind and token.
pub const MAX_PREFACE_LEN: usize = 1 + TOKEN_LEN;
/// Length of a payload chunk's header.
pub const CHUNK_HEAD_LEN: usize = 5;
/// The FIN chunk.
pub const FIN: [u8; 1] = [KIND_FIN];

const KIND_CONTROL: u8 = 1;
const KIND_TRANSFER: u8 = 2;
const KIND_REVERSE: u8 = 3;

const KIND_PAYLOAD: u8 = 0;
const KIND_FIN: u8 = 1;
const KIND_RESET: u8 = 2;
/// Length of a RESET chunk: kind and an 8-byte code.
const RESET_LEN: usize = 9;

/// Identifies the group of socket connections that belong to one peer. The token alone does not
/// authenticate a connection: the server also compares kernel credentials.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct GroupToken([u8; TOKEN_LEN]);

impl GroupToken {
    /// Wraps random bytes.
    pub const fn from_bytes(bytes: [u8; TOKEN_LEN]) -> Self {
        Self(bytes)
    }

    /// Returns the wire bytes.
    pub const fn as_bytes(&self) -> &[u8; TOKEN_LEN] {
        &self.0
    }
}

impl std::fmt::Debug for GroupToken {
    /// Redacts the token, so that it cannot be taken from a log and used to join the group.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(..)")
    }
}

/// The first bytes of a local connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionPreface {
    /// The control connection, whose lifetime is that of the peer.
    Control,
    /// Carries one stream opened by the client.
    Transfer(GroupToken),
    /// A spare connection that stays idle ("parked") until the server uses it to open one stream to
    /// the client.
    Reverse(GroupToken),
}

/// Error for an undefined preface or chunk kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown local connection kind {0}")]
pub struct UnknownKind(pub u8);

impl ConnectionPreface {
    /// Decodes a preface from the start of `bytes`.
    ///
    /// # Errors
    ///
    /// [`UnknownKind`] if the first byte is not a preface kind.
    pub fn decode(bytes: &[u8]) -> Result<Decoded<Self>, UnknownKind> {
        let Some((&kind, rest)) = bytes.split_first() else {
            return Ok(Decoded::NeedMore(1));
        };
        let preface = match kind {
            KIND_CONTROL => {
                return Ok(Decoded::Value {
                    value: Self::Control,
                    consumed: 1,
                });
            }
            KIND_TRANSFER => Self::Transfer,
            KIND_REVERSE => Self::Reverse,
            unknown => return Err(UnknownKind(unknown)),
        };
        match rest.first_chunk::<TOKEN_LEN>() {
            None => Ok(Decoded::NeedMore(TOKEN_LEN.saturating_sub(rest.len()))),
            Some(token) => Ok(Decoded::Value {
                value: preface(GroupToken(*token)),
                consumed: MAX_PREFACE_LEN,
            }),
        }
    }

    /// Appends the encoded preface.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Control => out.push(KIND_CONTROL),
            Self::Transfer(token) => {
                out.push(KIND_TRANSFER);
                out.extend_from_slice(&token.0);
            }
            Self::Reverse(token) => {
                out.push(KIND_REVERSE);
                out.extend_from_slice(&token.0);
            }
        }
    }
}

/// Encodes the header of a payload chunk of `len` bytes.
pub const fn chunk_head(len: u32) -> [u8; CHUNK_HEAD_LEN] {
    let [a, b, c, d] = len.to_le_bytes();
    [KIND_PAYLOAD, a, b, c, d]
}

/// Encodes a RESET chunk.
pub const fn reset(code: u64) -> [u8; RESET_LEN] {
    let [a, b, c, d, e, f, g, h] = code.to_le_bytes();
    [KIND_RESET, a, b, c, d, e, f, g, h]
}

/// An event decoded from a chunked stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChunkEvent {
    /// Payload bytes; never empty.
    Payload(Bytes),
    /// The payload is complete.
    Fin,
    /// The sender reset the stream with this code.
    Reset(u64),
}

/// Incremental decoder for a chunked stream.
///
/// It buffers only a partial chunk header and never payload, so a declared length causes no
/// allocation.
#[derive(Clone, Debug, Default)]
pub struct ChunkDecoder {
    /// Remaining payload bytes of the current chunk.
    remaining: u32,
    /// Buffer for a partially received chunk header.
    head: [u8; RESET_LEN],
    head_len: usize,
    ended: bool,
}

impl ChunkDecoder {
    /// Creates a decoder for a new stream.
    pub fn new() -> Self {
        Self::default()
    }

    /// Decodes the next event from `input`. Returns `None` once all input is consumed. Input after
    /// FIN or RESET is ignored.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownKind`] for an undefined chunk kind, and on every later call.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<ChunkEvent>, UnknownKind> {
        while !self.ended && !input.is_empty() {
            if self.remaining > 0 {
                let available = u32::try_from(input.len()).unwrap_or(u32::MAX);
                let count = self.remaining.min(available);
                self.remaining = self.remaining.saturating_sub(count);
                return Ok(Some(ChunkEvent::Payload(input.split_to(count as usize))));
            }
            if let Some(event) = self.read_head(input)? {
                self.ended = true;
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Consumes chunk header bytes. Returns an event for a complete FIN or RESET.
    fn read_head(&mut self, input: &mut Bytes) -> Result<Option<ChunkEvent>, UnknownKind> {
        if self.head_len == 0 {
            self.fill_head(input, 1);
        }
        let [kind, ..] = self.head;
        let needed = match kind {
            KIND_PAYLOAD => CHUNK_HEAD_LEN,
            KIND_FIN => return Ok(Some(ChunkEvent::Fin)),
            KIND_RESET => RESET_LEN,
            unknown => return Err(UnknownKind(unknown)),
        };
        self.fill_head(input, needed.saturating_sub(self.head_len));
        if self.head_len < needed {
            return Ok(None);
        }
        self.head_len = 0;
        let [_, a, b, c, d, e, f, g, h] = self.head;
        if kind == KIND_RESET {
            let code = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
            return Ok(Some(ChunkEvent::Reset(code)));
        }
        self.remaining = u32::from_le_bytes([a, b, c, d]);
        Ok(None)
    }

    fn fill_head(&mut self, input: &mut Bytes, needed: usize) {
        let count = needed.min(input.len());
        let end = self.head_len.saturating_add(count);
        if let Some(target) = self.head.get_mut(self.head_len..end) {
            input.copy_to_slice(target);
            self.head_len = end;
        }
    }
}
