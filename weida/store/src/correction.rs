//! Corrects a record in which one bit has flipped.
//!
//! A CRC is linear, so the difference between the stored and the computed checksum depends only on
//! the position of the flipped bit. CRC32C never mistakes two flipped bits for one. Wider damage
//! passes for one bit with a probability of the record's size in bits divided by 2^32.

use crate::Options;
use crate::record::{Change, HEADER_BYTES, Header, Record, SegmentName, records};

/// The offset of the CRC in a record's header.
const CRC_OFFSET: usize = HEADER_BYTES as usize - size_of::<u32>();
/// The polynomial of CRC32C, with the lowest bit first.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Corrects the records in `data`, which starts with a record at `offset` in its segment. Returns
/// the number of corrected records. Those from sequence number `synced` on may be unfinished
/// writes, and stay as they are.
pub(crate) fn correct(
    options: &Options,
    segment: SegmentName,
    offset: u64,
    data: &mut [u8],
    synced: u64,
) -> u64 {
    let is_allowed = |record: Record<'_>| {
        record.sequence < synced
            && match record.change {
                Change::Put(value) => (options.may_correct)(&record.key, value),
                Change::Delete(_) => true,
            }
    };
    let mut corrected = 0;
    let mut at = offset;
    loop {
        let rest = &mut data[(at - offset) as usize..];
        if let Some(record) = Record::decode(segment, at, rest) {
            at = record.end();
            continue;
        }
        // The first fields of the header are the seed of the CRC, so each of their bits is tried.
        let header_bits = 0..CRC_OFFSET.min(rest.len()) * 8;
        for bit in locate(segment, at, rest).into_iter().chain(header_bits) {
            rest[bit / 8] ^= 1 << (bit % 8);
            if Record::decode(segment, at, rest).is_some_and(is_allowed) {
                corrected += 1;
                break;
            }
            rest[bit / 8] ^= 1 << (bit % 8);
        }
        match records(segment, at, rest).next() {
            Some(record) => at = record.end(),
            None => return corrected,
        }
    }
}

/// Returns the bit of a record's CRC, key or value that explains its wrong checksum.
fn locate(segment: SegmentName, offset: u64, data: &[u8]) -> Option<usize> {
    let header = Header::decode(segment, offset, data)?;
    let body = header.body(data)?;
    let difference = header.checksum_difference(body);
    if difference.is_power_of_two() {
        return Some(CRC_OFFSET * 8 + difference.trailing_zeros() as usize);
    }
    let mut effect = 1;
    let bit = (0..body.len() * 8).rev().find(|_| {
        effect = (effect >> 1) ^ (POLYNOMIAL * (effect & 1));
        effect == difference
    })?;
    Some(HEADER_BYTES as usize * 8 + bit)
}
