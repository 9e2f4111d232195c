//! Encoding of flow datagrams.
//!
//! Over QUIC, each datagram is prefixed with its flow ID. Local transports send datagrams as
//! length-prefixed records on the FLOW stream instead. In the radio/dish pattern, the payload
//! starts with a segment number.
//!
//! ```text
//! DATAGRAM frame     varint flow    | payload
//! local FLOW stream  varint length  | payload | varint length | payload ... FIN
//! radio/dish payload varint segment | bytes
//! ```

// See `docs/internals/wire-protocol.md#flows-and-datagrams`.

use bytes::{Buf as _, BufMut, Bytes, BytesMut};

use crate::decoded::Decoded;
use crate::error::EncodeError;
use crate::varint;

/// Maximum size of a datagram on a local transport, in bytes.
pub const LOCAL_MAX_DATAGRAM: usize = 1200;

/// Encodes a flow ID as a datagram prefix. Returns the buffer and the number of bytes used.
///
/// # Errors
///
/// [`EncodeError::VarintRange`] if `flow` exceeds 2^62 - 1.
pub fn flow_prefix(flow: u64) -> Result<([u8; varint::MAX_ENCODED_LEN], usize), EncodeError> {
    let mut prefix = [0; varint::MAX_ENCODED_LEN];
    varint::encode_varint(flow, &mut prefix.as_mut_slice())?;
    Ok((prefix, varint::varint_len(flow)))
}

/// Splits a received datagram into flow ID and payload.
///
/// Returns `None` if the ID is truncated. This is not a protocol violation: the receiver drops and
/// counts the datagram, as for an unknown flow.
pub fn split_flow_datagram(datagram: &[u8]) -> Option<(u64, &[u8])> {
    match varint::decode_varint(datagram) {
        Decoded::Value { value, consumed } => Some((value, datagram.get(consumed..)?)),
        Decoded::NeedMore(_) => None,
    }
}

/// Encodes a radio datagram: the segment number followed by the payload.
///
/// # Errors
///
/// [`EncodeError::VarintRange`] for a number above 2^62 - 1.
pub fn segment_datagram(segment: u64, payload: &[u8]) -> Result<Bytes, EncodeError> {
    let capacity = varint::MAX_ENCODED_LEN.saturating_add(payload.len());
    let mut datagram = BytesMut::with_capacity(capacity);
    varint::encode_varint(segment, &mut datagram)?;
    datagram.put_slice(payload);
    Ok(datagram.freeze())
}

/// Splits a radio datagram into segment number and payload without copying.
///
/// Returns `None` if the segment number is truncated.
pub fn split_segment_datagram(mut datagram: Bytes) -> Option<(u64, Bytes)> {
    match varint::decode_varint(&datagram) {
        Decoded::Value { value, consumed } => {
            datagram.advance(consumed);
            Some((value, datagram))
        }
        Decoded::NeedMore(_) => None,
    }
}

/// Appends `payload` as a record of a local FLOW stream.
///
/// # Errors
///
/// [`EncodeError::TooLong`] above [`LOCAL_MAX_DATAGRAM`]; nothing is written.
pub fn encode_datagram_record(payload: &[u8], out: &mut impl BufMut) -> Result<(), EncodeError> {
    if payload.len() > LOCAL_MAX_DATAGRAM {
        return Err(EncodeError::TooLong {
            field: "datagram",
            got_bytes: payload.len(),
            max_bytes: LOCAL_MAX_DATAGRAM,
        });
    }
    varint::encode_varint(payload.len() as u64, out)?;
    out.put_slice(payload);
    Ok(())
}

/// Error for a record longer than [`LOCAL_MAX_DATAGRAM`], which is a protocol violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("datagram record of {got_bytes} bytes exceeds the limit of {LOCAL_MAX_DATAGRAM}")]
pub struct RecordTooLong {
    /// Declared length of the record.
    pub got_bytes: u64,
}

/// Incremental decoder for the records of a local FLOW stream.
///
/// Once all complete records have been taken, it buffers at most one partial record.
#[derive(Clone, Debug, Default)]
pub struct DatagramRecords {
    buffer: BytesMut,
}

impl DatagramRecords {
    /// Appends received bytes to the buffer.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete record, or `None` if more input is needed. The record is copied so
    /// that it does not keep the buffer alive.
    ///
    /// # Errors
    ///
    /// Returns [`RecordTooLong`] as soon as the length prefix is available, and on every later
    /// call.
    pub fn take(&mut self) -> Result<Option<Bytes>, RecordTooLong> {
        let Decoded::Value { value, consumed } = varint::decode_varint(&self.buffer) else {
            return Ok(None);
        };
        let length = usize::try_from(value)
            .ok()
            .filter(|length| *length <= LOCAL_MAX_DATAGRAM);
        let Some(length) = length else {
            return Err(RecordTooLong { got_bytes: value });
        };
        let end = consumed.saturating_add(length);
        let Some(record) = self.buffer.get(consumed..end) else {
            return Ok(None);
        };
        let record = Bytes::copy_from_slice(record);
        self.buffer.advance(end);
        Ok(Some(record))
    }

    /// Returns `true` if undecoded bytes remain. At the end of the stream, this is a protocol
    /// violation.
    pub fn has_partial_record(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Returns the number of buffered bytes.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }
}
