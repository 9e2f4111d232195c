//! The format of segments. Numbers are little-endian.
//!
//! ```text
//! | flags, key length: 2 | value length: 4 | ordinal: 4 | check: 2 | CRC32C: 4 | key | value |
//! ```
//!
//! A record's sequence number is its segment's plus its ordinal, so a gap shows how many records
//! are missing. `check` and the seed of the CRC are a hash of the first three fields, the record's
//! offset and the segment's random salt. After damage, a reader tries each following offset. A
//! payload that contains a record does not pass, because its sender does not know the salt.

use crate::prefix::{InlineKey, Key, NUMBER_BYTES};
use crate::{Error, MAX_KEY_BYTES};

pub(crate) const HEADER_BYTES: u64 = 16;

const PUT: u16 = 1 << 15;
const DELETE: u16 = 1 << 14;
const ENDS_BATCH: u16 = 1 << 13;
const FOLLOWS_SYNC: u16 = 1 << 12;
const OMITS_PREFIX: u16 = 1 << 11;

/// The identity of a segment, which is also its file name, so that no damage can destroy it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    /// The sequence number of the first record.
    pub(crate) first: u64,
    pub(crate) salt: u64,
    pub(crate) prefix: InlineKey,
}

impl SegmentName {
    pub(crate) fn parse(file: &str) -> Option<Self> {
        let (first, rest) = file.strip_suffix(".log")?.split_once('-')?;
        let (salt, hex) = rest.split_once('-')?;
        let mut prefix = InlineKey::default();
        for at in (0..hex.len()).step_by(2) {
            prefix = prefix.join(&[u8::from_str_radix(hex.get(at..at + 2)?, 16).ok()?])?;
        }
        let name = Self {
            first: u64::from_str_radix(first, 16).ok()?,
            salt: u64::from_str_radix(salt, 16).ok()?,
            prefix,
        };
        (name.first > 0 && name.file() == file).then_some(name)
    }

    pub(crate) fn file(self) -> String {
        let digits = self.prefix.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
        let hex: String = digits
            .filter_map(|digit| char::from_digit(digit.into(), 16))
            .collect();
        format!("{:016x}-{:016x}-{hex}.log", self.first, self.salt)
    }

    /// Returns the check field and the seed of the CRC.
    fn hash(self, offset: u64, flags: u16, value_len: u32, ordinal: u32) -> (u16, u32) {
        let hash = mix(self.salt ^ offset ^ (u64::from(flags) << 48));
        let hash = mix(hash ^ u64::from(value_len) ^ (u64::from(ordinal) << 32));
        (hash as u16, (hash >> 32) as u32)
    }
}

/// The finalizer of SplitMix64.
pub(crate) const fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// What a record does to its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change<'a> {
    Put(&'a [u8]),
    /// Removes this many consecutive keys.
    Delete(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub(crate) key: Key<'a>,
    pub(crate) change: Change<'a>,
    pub(crate) offset: u64,
    pub(crate) sequence: u64,
    pub(crate) ends_batch: bool,
    /// Whether all earlier records were synced before this one was written.
    pub(crate) follows_sync: bool,
}

impl<'a> Record<'a> {
    /// Returns the offset after the record.
    pub(crate) fn end(&self) -> u64 {
        let value_len = match self.change {
            Change::Put(value) => value.len(),
            Change::Delete(_) => size_of::<u32>(),
        };
        self.offset + HEADER_BYTES + self.key.stored().len() as u64 + value_len as u64
    }

    pub(crate) fn encode(&self, segment: SegmentName, out: &mut Vec<u8>) -> Result<(), Error> {
        let (kind, value) = match self.change {
            Change::Put(value) => (PUT, value),
            Change::Delete(count) => (DELETE, &count.to_le_bytes()[..]),
        };
        let (Ok(value_len), Ok(ordinal), ..=MAX_KEY_BYTES) = (
            u32::try_from(value.len()),
            u32::try_from(self.sequence - segment.first),
            self.key.len(),
        ) else {
            return Err(Error::TooLarge);
        };
        let flags = kind
            | (u16::from(self.ends_batch) * ENDS_BATCH)
            | (u16::from(self.follows_sync) * FOLLOWS_SYNC)
            | (u16::from(matches!(self.key, Key::Short(_))) * OMITS_PREFIX)
            | self.key.stored().len() as u16;
        let (check, seed) = segment.hash(self.offset, flags, value_len, ordinal);
        out.extend_from_slice(&flags.to_le_bytes());
        out.extend_from_slice(&value_len.to_le_bytes());
        out.extend_from_slice(&ordinal.to_le_bytes());
        out.extend_from_slice(&check.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        let body = out.len();
        out.extend_from_slice(self.key.stored());
        out.extend_from_slice(value);
        let crc = crc32c::crc32c_append(seed, &out[body..]);
        out[body - 4..body].copy_from_slice(&crc.to_le_bytes());
        Ok(())
    }

    /// Decodes the record at the start of `data`, which is at `offset` in its segment.
    pub(crate) fn decode(segment: SegmentName, offset: u64, data: &'a [u8]) -> Option<Self> {
        let header = Header::decode(segment, offset, data)?;
        let body = header.body(data)?;
        if header.checksum_difference(body) != 0 {
            return None;
        }
        let (key, value) = body.split_at(header.key_len());
        Some(Self {
            key: match header.flags & OMITS_PREFIX {
                0 => Key::Whole(key),
                _ => Key::Short(segment.prefix.join(key.get(..NUMBER_BYTES)?)?),
            },
            change: match header.flags & PUT {
                0 => Change::Delete(u32::from_le_bytes(value.try_into().ok()?)),
                _ => Change::Put(value),
            },
            offset,
            sequence: segment.first + u64::from(header.ordinal),
            ends_batch: header.flags & ENDS_BATCH != 0,
            follows_sync: header.flags & FOLLOWS_SYNC != 0,
        })
    }
}

pub(crate) struct Header {
    flags: u16,
    value_len: u32,
    ordinal: u32,
    seed: u32,
    crc: u32,
}

impl Header {
    pub(crate) fn decode(segment: SegmentName, offset: u64, data: &[u8]) -> Option<Self> {
        let bits = u128::from_le_bytes(*data.first_chunk()?);
        let flags = bits as u16;
        let value_len = (bits >> 16) as u32;
        let ordinal = (bits >> 48) as u32;
        if !matches!(flags & (PUT | DELETE), PUT | DELETE) {
            return None;
        }
        let (check, seed) = segment.hash(offset, flags, value_len, ordinal);
        (check == (bits >> 80) as u16).then_some(Self {
            flags,
            value_len,
            ordinal,
            seed,
            crc: (bits >> 96) as u32,
        })
    }

    /// Returns the bits in which the stored CRC differs from that of `body`.
    pub(crate) fn checksum_difference(&self, body: &[u8]) -> u32 {
        crc32c::crc32c_append(self.seed, body) ^ self.crc
    }

    fn key_len(&self) -> usize {
        usize::from(self.flags) & MAX_KEY_BYTES
    }

    pub(crate) fn body<'a>(&self, data: &'a [u8]) -> Option<&'a [u8]> {
        let len = self.key_len().checked_add(self.value_len as usize)?;
        data.get(HEADER_BYTES as usize..)?.get(..len)
    }
}

/// Returns the intact records in `data`, which starts at `offset` in its segment.
pub(crate) fn records(
    segment: SegmentName,
    offset: u64,
    data: &[u8],
) -> impl Iterator<Item = Record<'_>> {
    let mut position = 0;
    std::iter::from_fn(move || {
        let record = (position..data.len())
            .find_map(|at| Record::decode(segment, offset + at as u64, &data[at..]))?;
        position = (record.end() - offset) as usize;
        Some(record)
    })
}

/// Returns whether `data`, which holds no intact record, is the beginning of one.
pub(crate) fn is_cut_short(segment: SegmentName, offset: u64, data: &[u8]) -> bool {
    let written = without_padding(data);
    match Header::decode(segment, offset, written) {
        Some(header) => header.body(written).is_none(),
        None => (written.len() as u64) < HEADER_BYTES,
    }
}

/// Removes the zeros that the writer puts after the last record.
pub(crate) fn without_padding(data: &[u8]) -> &[u8] {
    let last = data.iter().rposition(|byte| *byte != 0);
    &data[..last.map_or(0, |last| last + 1)]
}
