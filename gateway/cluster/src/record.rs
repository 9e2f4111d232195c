//! The format of the log's records. Integers are big-endian.
//!
//! ```text
//! record = version u8, kind u8, sequence u64, owner u64, base u64, payload
//! change = one or more writes, split over `Part` records and a final `Commit`
//! write  = key length u32, key, value length u32 (all ones for a removal), value
//! ```
//!
//! Every version must keep `sequence` in the same place. Only the owner appends to the log, so a
//! standby of a later release raises the log's version with its claim, and not before.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use weida_engine::cluster::MAX_RECORD_BYTES;
use weida_engine::store::{Batch, Write};

/// The format version of the log's records and of the rows in them. It equals that of the store.
pub const FORMAT_VERSION: u8 = 6;
/// The format version of the first release. Every later release reads it.
pub(crate) const OLDEST_FORMAT_VERSION: u8 = 3;
const HEADER_BYTES: usize = 26;
const REMOVAL: u32 = u32::MAX;

/// The largest payload of a record.
pub(crate) const MAX_PAYLOAD_BYTES: usize = MAX_RECORD_BYTES - HEADER_BYTES;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Makes its writer the owner. The payload is its profile as JSON.
    Claim,
    /// Shows that the owner is alive. The payload is its profile as JSON.
    Heartbeat,
    /// The beginning or the middle of a change.
    Part,
    /// The end of a change.
    Commit,
    /// Lets a standby take over at once.
    Release,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) kind: Kind,
    /// The position for which the record was written. At any other position, it is ignored.
    pub(crate) sequence: u64,
    /// A random number that identifies the writer's process.
    pub(crate) owner: u64,
    /// The position from which the log is enough to rebuild the store.
    pub(crate) base: u64,
    pub(crate) payload: Bytes,
}

impl Record {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + self.payload.len());
        bytes.put_slice(&[FORMAT_VERSION, self.kind as u8]);
        for number in [self.sequence, self.owner, self.base] {
            bytes.put_u64(number);
        }
        bytes.put_slice(&self.payload);
        bytes.freeze()
    }

    /// Returns whether a gateway of any release wrote `bytes` for this position. Readers skip the
    /// rest: late copies of older records, and the messages of other publishers.
    pub(crate) fn is_for(bytes: &[u8], position: u64) -> bool {
        bytes.get(2..10) == Some(&position.to_be_bytes())
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        use Kind::{Claim, Commit, Heartbeat, Part, Release};
        let versions = OLDEST_FORMAT_VERSION..=FORMAT_VERSION;
        if bytes.len() < HEADER_BYTES || !versions.contains(&bytes.get_u8()) {
            return None;
        }
        Some(Self {
            kind: *[Claim, Heartbeat, Part, Commit, Release].get(usize::from(bytes.get_u8()))?,
            sequence: bytes.get_u64(),
            owner: bytes.get_u64(),
            base: bytes.get_u64(),
            payload: bytes,
        })
    }
}

/// Appends writes to a change. Keys and values are far smaller than 4 GiB.
pub(crate) fn encode_writes(writes: &[Write], change: &mut BytesMut) {
    for write in writes {
        let (Write::Put(key, _) | Write::Delete(key)) = write;
        change.put_u32(key.len() as u32);
        change.put_slice(key);
        match write {
            Write::Put(_, value) => {
                change.put_u32(value.len() as u32);
                change.put_slice(value);
            }
            Write::Delete(_) => change.put_u32(REMOVAL),
        }
    }
}

/// Appends the writes of a change to a batch.
pub(crate) fn decode_writes(mut change: Bytes, batch: &mut Batch) -> Option<()> {
    let take = |bytes: &mut Bytes, len: u32| {
        (len as usize <= bytes.len()).then(|| bytes.split_to(len as usize))
    };
    while !change.is_empty() {
        let len = change.try_get_u32().ok()?;
        let key = take(&mut change, len)?;
        batch.push(match change.try_get_u32().ok()? {
            REMOVAL => Write::Delete(key),
            len => Write::Put(key, take(&mut change, len)?),
        });
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_version_0_2_0_are_read() {
        use Kind::{Claim, Commit, Heartbeat, Part, Release};

        let numbers = [1, 2, 3].map(u64::to_be_bytes).concat();
        let change = b"\0\0\0\x01a\0\0\0\x01v\0\0\0\x01b\xff\xff\xff\xff";
        for (code, kind) in (0..).zip([Claim, Heartbeat, Part, Commit, Release]) {
            let bytes = [&[3, code][..], &numbers, change].concat();
            let expected = Record {
                kind,
                sequence: 1,
                owner: 2,
                base: 3,
                payload: Bytes::from_static(change),
            };
            assert_eq!(Record::decode(bytes.into()), Some(expected));
        }
        let mut batch = Batch::new();
        decode_writes(Bytes::from_static(change), &mut batch).unwrap();
        let expected = Batch::new().put("a", "v").delete("b");
        assert_eq!(batch.writes(), expected.writes());
    }
}
