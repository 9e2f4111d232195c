//! Finds out whether records can follow the content of a file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use crate::codec::{Format, LastRecord, RecordEnds};

const CHUNK_BYTES: u64 = 64 * 1024;

/// Returns up to `length` bytes from the start of a file.
pub(super) fn head(file: &File, length: usize) -> io::Result<Vec<u8>> {
    let available = file.metadata()?.len().min(length as u64);
    read(file, 0, available)
}

/// Returns whether a file starts like one of `format`, which includes the names of its columns.
pub(super) fn has_format(file: &File, format: &Format) -> io::Result<bool> {
    let signature = format.signature();
    Ok(head(file, signature.len())? == signature)
}

/// Returns the end of the last whole record in a file of `length` bytes, which is not empty.
pub(super) fn whole_length(file: &File, length: u64, mut ends: RecordEnds) -> io::Result<u64> {
    // A row of CSV can contain line breaks, so its end can only be found from the start.
    if matches!(ends, RecordEnds::Lines) && read(file, length - 1, 1)? == b"\n" {
        return Ok(length);
    }
    let mut whole = 0;
    let mut offset = 0;
    while offset < length {
        for byte in read(file, offset, CHUNK_BYTES.min(length - offset))? {
            offset += 1;
            if ends.ends_at(byte) {
                whole = offset;
            }
        }
    }
    Ok(whole)
}

/// Examines the bytes from `start` to the file's `length`, in which no record ends.
pub(super) fn last_record(
    file: &File,
    start: u64,
    length: u64,
    format: &Format,
) -> io::Result<LastRecord> {
    // After an edit that has left a quote open, any number of delivered rows look like one.
    if whole_length(file, length, RecordEnds::Lines)? > start {
        return Ok(LastRecord::Unknown);
    }
    Ok(format.last_record(&read(file, start, length - start)?))
}

fn read(file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}
