//! The CURSOR header and its records, which report the progress of one transfer.
//!
//! ```text
//! +-----------------+------------------+
//! | level, varint   | offset, varint   |   until FIN
//! +-----------------+------------------+
//! ```

use weida_core::CursorLevel;

use super::{EncodeBuf, FrameHeader, require};
use crate::cbor::{Reader, Writer};
use crate::decoded::Decoded;
use crate::error::{DecodeError, EncodeError};
use crate::varint;

/// Maximum length of a record: two 8-byte varints.
pub const MAX_CURSOR_RECORD_LEN: usize = 2 * varint::MAX_ENCODED_LEN;

/// Header of a CURSOR stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CursorHeader {
    /// Key 0: the report ID from the transfer's DATA header.
    pub report_id: u64,
}

/// A progress record: the payload up to `offset` has reached `level`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CursorRecord {
    /// The level reached.
    pub level: CursorLevel,
    /// Absolute payload offset in bytes. At most 2^62 - 1.
    pub offset: u64,
}

impl CursorHeader {
    /// Decodes a header.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] if the header is malformed.
    pub fn decode(header: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(header);
        let mut keys = reader.header_map()?;
        let mut report_id = None;
        while let Some(key) = reader.key(&mut keys)? {
            match key {
                0 => report_id = Some(reader.uint(key)?),
                _ => reader.skip(key)?,
            }
        }
        reader.end()?;
        Ok(Self {
            report_id: require(report_id, 0)?,
        })
    }
}

impl FrameHeader for CursorHeader {
    fn check(&self) -> Result<(), EncodeError> {
        Ok(())
    }

    fn write<B: EncodeBuf>(&self, out: &mut B) {
        let mut map = Writer::new(out);
        map.map(1);
        map.uint_key(0, self.report_id);
    }
}

/// Appends one record.
///
/// # Errors
///
/// [`EncodeError::VarintRange`] or [`EncodeError::ReservedLevel`]; in both cases nothing is
/// appended.
pub fn encode_cursor_record<B: EncodeBuf>(
    record: CursorRecord,
    out: &mut B,
) -> Result<(), EncodeError> {
    let level = record.level.to_wire();
    if CursorLevel::from_wire(level).is_none() {
        return Err(EncodeError::ReservedLevel { level });
    }
    if let Some(&value) = [level, record.offset]
        .iter()
        .find(|value| **value > varint::MAX)
    {
        return Err(EncodeError::VarintRange { value });
    }
    varint::encode_varint(level, out)?;
    varint::encode_varint(record.offset, out)
}

/// Decodes one record from the start of `input`.
///
/// If the stream ends in a partial record, the caller must report [`DecodeError::EndInsideRecord`].
///
/// # Errors
///
/// Returns [`DecodeError::ReservedLevel`] as soon as a reserved level has been read.
pub fn decode_cursor_record(input: &[u8]) -> Result<Decoded<CursorRecord>, DecodeError> {
    let (level, level_len) = match varint::decode_varint(input) {
        // A record is at least two bytes.
        Decoded::NeedMore(bytes) => return Ok(Decoded::NeedMore(bytes.saturating_add(1))),
        Decoded::Value { value, consumed } => (value, consumed),
    };
    let level = CursorLevel::from_wire(level).ok_or(DecodeError::ReservedLevel { level })?;
    Ok(
        match varint::decode_varint(input.get(level_len..).unwrap_or_default()) {
            Decoded::NeedMore(bytes) => Decoded::NeedMore(bytes),
            Decoded::Value {
                value: offset,
                consumed,
            } => Decoded::Value {
                value: CursorRecord { level, offset },
                consumed: level_len.saturating_add(consumed),
            },
        },
    )
}
