//! What local sockets carry around the frames: an opening, then chunks.
//!
//! ```text
//! opening   01                  control: the peer
//!           02 | token (16)     transfer: one stream, dialler to server
//!           03 | token (16)     reverse: parked for one stream back
//! chunk     00 | length u32 LE | bytes
//!           01                  FIN
//!           02 | code u64 LE    RESET
//! ```
//!
//! Chunk boundaries carry no meaning. What ends without FIN or RESET is a
//! failed stream, never a whole payload. [wire 20.2, 20.3]

use bytes::{Buf, Bytes};

use crate::frame::Decoded;

/// Length of a group token.
pub const TOKEN_LEN: usize = 16;
/// Longest opening: kind and token.
pub const MAX_OPENING_LEN: usize = 1 + TOKEN_LEN;
/// Length of a payload chunk's head.
pub const CHUNK_HEAD_LEN: usize = 5;
/// The FIN chunk.
pub const FIN: [u8; 1] = [KIND_FIN];

const KIND_CONTROL: u8 = 1;
const KIND_TRANSFER: u8 = 2;
const KIND_REVERSE: u8 = 3;

const KIND_PAYLOAD: u8 = 0;
const KIND_FIN: u8 = 1;
const KIND_RESET: u8 = 2;
/// Kind and the eight bytes of a code.
const RESET_LEN: usize = 9;

/// Names a group. It groups connections and proves nothing: the kernel's word
/// about the peer is compared beside it. [weida TR-4, TR-7]
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Token([u8; TOKEN_LEN]);

impl Token {
    /// Wraps random bytes.
    pub const fn from_bytes(bytes: [u8; TOKEN_LEN]) -> Self {
        Self(bytes)
    }

    /// The bytes as they travel.
    pub const fn as_bytes(&self) -> &[u8; TOKEN_LEN] {
        &self.0
    }
}

impl std::fmt::Debug for Token {
    /// Shows nothing: whoever reads a log must not be able to join a group.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(..)")
    }
}

/// The first bytes of a local connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// The control connection, which is the peer.
    Control,
    /// One stream the dialler opens.
    Transfer(Token),
    /// Parked for one stream the server opens.
    Reverse(Token),
}

/// An opening or chunk kind that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown local connection kind {0}")]
pub struct UnknownKind(pub u8);

impl Opening {
    /// Reads an opening off the front of `bytes`.
    ///
    /// # Errors
    ///
    /// [`UnknownKind`] as soon as the first byte says so.
    pub fn decode(bytes: &[u8]) -> Result<Decoded<Self>, UnknownKind> {
        let Some((&kind, rest)) = bytes.split_first() else {
            return Ok(Decoded::NeedMore(1));
        };
        let opening = match kind {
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
                value: opening(Token(*token)),
                consumed: MAX_OPENING_LEN,
            }),
        }
    }

    /// Appends the opening as it travels.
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

/// The head of a payload chunk of `len` bytes.
pub const fn chunk_head(len: u32) -> [u8; CHUNK_HEAD_LEN] {
    let [a, b, c, d] = len.to_le_bytes();
    [KIND_PAYLOAD, a, b, c, d]
}

/// A RESET chunk.
pub const fn reset(code: u64) -> [u8; RESET_LEN] {
    let [a, b, c, d, e, f, g, h] = code.to_le_bytes();
    [KIND_RESET, a, b, c, d, e, f, g, h]
}

/// What a stream of chunks says next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// Payload bytes; never empty.
    Payload(Bytes),
    /// The payload is whole.
    Fin,
    /// The writer abandoned it with this code.
    Reset(u64),
}

/// Takes chunks apart, whatever the reads they arrive in.
///
/// It holds no payload, only the head of a chunk that is not whole yet, so an
/// announced length commits no memory. [wire 20.3]
#[derive(Clone, Debug, Default)]
pub struct ChunkDecoder {
    /// Payload bytes of the current chunk still to come.
    left: u32,
    /// A chunk head that arrived in part.
    head: [u8; RESET_LEN],
    held: usize,
    ended: bool,
}

impl ChunkDecoder {
    /// A decoder at the start of a stream.
    pub fn new() -> Self {
        Self::default()
    }

    /// Takes the next piece off the front of `input`; `None` wants more bytes,
    /// of which every one was taken. Nothing follows the end: what is left of
    /// `input` then is ignored.
    ///
    /// # Errors
    ///
    /// [`UnknownKind`], and again for every later call.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Piece>, UnknownKind> {
        while !self.ended && !input.is_empty() {
            if self.left > 0 {
                let there = u32::try_from(input.len()).unwrap_or(u32::MAX);
                let taken = self.left.min(there);
                self.left = self.left.saturating_sub(taken);
                return Ok(Some(Piece::Payload(input.split_to(taken as usize))));
            }
            if let Some(piece) = self.head(input)? {
                self.ended = true;
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }

    /// Takes bytes of a chunk head; a piece if the head is one of itself.
    fn head(&mut self, input: &mut Bytes) -> Result<Option<Piece>, UnknownKind> {
        if self.held == 0 {
            self.take(input, 1);
        }
        let [kind, ..] = self.head;
        let want = match kind {
            KIND_PAYLOAD => CHUNK_HEAD_LEN,
            KIND_FIN => return Ok(Some(Piece::Fin)),
            KIND_RESET => RESET_LEN,
            unknown => return Err(UnknownKind(unknown)),
        };
        self.take(input, want.saturating_sub(self.held));
        if self.held < want {
            return Ok(None);
        }
        self.held = 0;
        let [_, a, b, c, d, e, f, g, h] = self.head;
        if kind == KIND_RESET {
            let code = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
            return Ok(Some(Piece::Reset(code)));
        }
        self.left = u32::from_le_bytes([a, b, c, d]);
        Ok(None)
    }

    fn take(&mut self, input: &mut Bytes, want: usize) {
        let taken = want.min(input.len());
        let end = self.held.saturating_add(taken);
        if let Some(room) = self.head.get_mut(self.held..end) {
            input.copy_to_slice(room);
            self.held = end;
        }
    }
}
