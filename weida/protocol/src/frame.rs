//! Frame heads. A head is the preamble and header at the start of each stream direction.
//!
//! ```text
//!  byte 0   1     2 ..= 9          then
//! +------+------+----------------+------------------+--------------------------+
//! | 0x57 | kind | length, varint | one CBOR map     | payload or records, FIN  |
//! +------+------+----------------+------------------+--------------------------+
//! |<-------- preamble ---------->|<---- header ---->|
//! ```
//!
//! The header size limit is enforced while decoding the preamble, before any allocation.

// See `docs/internals/wire-protocol.md#stream-framing`.

mod head;
mod kind;

pub use head::{FrameHead, FrameHeadRef, HeadDecoder, decode_head, encode_frame};
pub use kind::{FrameKind, FramePosition};

use crate::{decoded::Decoded, error::DecodeError, varint};

/// First byte sent in each direction of every stream.
pub const MAGIC: u8 = 0x57;
/// Maximum length of a preamble: magic, kind and an 8-byte varint.
pub const MAX_PREAMBLE_LEN: usize = 2 + varint::MAX_ENCODED_LEN;

/// Frame kind and header length at the start of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Preamble {
    /// The frame kind.
    pub kind: FrameKind,
    /// Length of the header that follows, in bytes.
    pub header_len: u64,
}

/// Decodes a preamble from the start of `input`. The magic byte and kind are validated even if the
/// rest is incomplete.
///
/// # Errors
///
/// [`DecodeError::BadMagic`], [`DecodeError::UnknownKind`], [`DecodeError::HeaderTooLarge`].
pub fn decode_preamble(
    input: &[u8],
    max_header_bytes: u64,
) -> Result<Decoded<Preamble>, DecodeError> {
    let need = |len: usize| Ok(Decoded::NeedMore(len.saturating_sub(input.len())));
    match input.first() {
        None => return need(3),
        Some(&MAGIC) => {}
        Some(&got) => return Err(DecodeError::BadMagic { got }),
    }
    let Some((&kind, after)) = input.get(1..).and_then(<[u8]>::split_first) else {
        return need(3);
    };
    let kind = FrameKind::from_u8(kind).ok_or(DecodeError::UnknownKind { kind })?;
    match varint::decode_varint(after) {
        Decoded::NeedMore(bytes) => Ok(Decoded::NeedMore(bytes)),
        Decoded::Value {
            value: header_bytes,
            ..
        } if header_bytes > max_header_bytes => Err(DecodeError::HeaderTooLarge {
            header_bytes,
            max_bytes: max_header_bytes,
        }),
        Decoded::Value {
            value: header_len,
            consumed,
        } => Ok(Decoded::Value {
            value: Preamble { kind, header_len },
            consumed: consumed.saturating_add(2),
        }),
    }
}
