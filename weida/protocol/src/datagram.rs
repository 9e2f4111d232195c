//! Datagrams: what a DATAGRAM frame carries, a radio's segment inside it, and the records that
//! stand in for both on a local transport. [wire 15.2, 15.3, 20.5]
//!
//! ```text
//! DATAGRAM frame    varint flow    | payload
//! local FLOW stream varint length  | payload | varint length | payload ... FIN
//! payload of a dish varint segment | bytes
//! ```

use bytes::{Buf as _, BufMut, Bytes, BytesMut};

use crate::{error::EncodeError, frame::Decoded, varint};

/// Largest datagram a local transport carries in one record, in bytes. [wire 20.5]
pub const LOCAL_MAX_DATAGRAM: usize = 1200;

/// The prefix of a flow's datagrams in a fixed buffer, and its length.
///
/// # Errors
///
/// [`EncodeError::VarintRange`] above 2^62 - 1, which a counter never reaches.
pub fn flow_prefix(flow: u64) -> Result<([u8; varint::MAX_ENCODED_LEN], usize), EncodeError> {
    let mut prefix = [0; varint::MAX_ENCODED_LEN];
    varint::encode_varint(flow, &mut prefix.as_mut_slice())?;
    Ok((prefix, varint::varint_len(flow)))
}

/// Flow id and payload of a received datagram.
///
/// `None` when it ends inside the id: dropped and counted like an unknown flow, no error.
pub fn split_flow_datagram(datagram: &[u8]) -> Option<(u64, &[u8])> {
    match varint::decode_varint(datagram) {
        Decoded::Value { value, consumed } => Some((value, datagram.get(consumed..)?)),
        Decoded::NeedMore(_) => None,
    }
}

/// A radio's datagram as a flow carries it: its segment number and its bytes. [wire 15.3]
///
/// # Errors
///
/// [`EncodeError::VarintRange`] for a number above 2^62 - 1.
pub fn segment_datagram(segment: u64, payload: &[u8]) -> Result<Bytes, EncodeError> {
    let room = varint::MAX_ENCODED_LEN.saturating_add(payload.len());
    let mut datagram = BytesMut::with_capacity(room);
    varint::encode_varint(segment, &mut datagram)?;
    datagram.put_slice(payload);
    Ok(datagram.freeze())
}

/// Segment number and bytes of what a dish's flow carried; without a copy.
///
/// `None` when it ends inside the number.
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

/// A record longer than [`LOCAL_MAX_DATAGRAM`]: a violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("datagram record of {got_bytes} bytes exceeds the limit of {LOCAL_MAX_DATAGRAM}")]
pub struct RecordTooLong {
    /// Its length as announced.
    pub got_bytes: u64,
}

/// Takes the records of a local FLOW stream apart, whatever the reads they arrive in.
///
/// It holds what was fed and not taken: with every whole record taken out, at most one that is
/// not whole.
#[derive(Clone, Debug, Default)]
pub struct DatagramRecords {
    buffer: BytesMut,
}

impl DatagramRecords {
    /// Adds what was read.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next whole record, a copy that keeps nothing else alive; `None` wants more bytes.
    ///
    /// # Errors
    ///
    /// [`RecordTooLong`], as soon as the length is there, and again for every later call.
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

    /// Whether the stream ended inside a record: a violation.
    pub fn is_cut(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Bytes held.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }
}
