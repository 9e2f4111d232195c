//! Reads the CURSOR streams that a peer sends for requested reports. See
//! `docs/internals/wire-protocol.md#cursors`.

use std::sync::Arc;

use bytes::Bytes;
use weida_core::codes;
use weida_protocol::{DecodeError, Decoded, MAX_CURSOR_RECORD_LEN, decode_cursor_record};

use crate::connection::{Connection, ReportRequest};
use crate::cursor_set::CursorSet;
use crate::exec::{YieldEvery, poll_once};
use crate::link::RecvHalf;

/// Number of reads attempted on the accept task before spawning a task. A short report usually
/// arrives together with its header.
const INLINE_READS: usize = 2;

/// Maximum number of bytes per read.
const READ_BYTES: usize = 4 << 10;

/// Number of reads before yielding, because the peer may send records continuously.
const BATCH: u32 = 16;

/// Handles a CURSOR stream for `report_id`.
///
/// If the ID is unknown or released, the stream is stopped without reading its records. The
/// connection stays open.
pub(crate) fn handle_stream(
    connection: &Connection,
    mut recv: RecvHalf,
    report_id: u64,
    first: &Bytes,
) {
    let Some(request) = connection.report_requests().remove(report_id) else {
        recv.stop(codes::CANCELED);
        return;
    };
    let mut report = ReportReader {
        recv,
        request,
        partial: Vec::new(),
    };
    if report.apply_records(connection, first).is_err() {
        return;
    }
    for _ in 0..INLINE_READS {
        match poll_once(report.recv.chunk(READ_BYTES)) {
            std::task::Poll::Ready(chunk) => match report.handle_read(connection, chunk) {
                Ok(()) => {}
                Err(ReportEnded) => return,
            },
            std::task::Poll::Pending => break,
        }
    }
    let shared = Arc::clone(connection.shared());
    shared.tasks.spawn(report.read(connection.clone()));
}

/// Reader for one report. Dropping it ends the report for the corresponding
/// [`Cursors`](super::Cursors).
struct ReportReader {
    recv: RecvHalf,
    request: ReportRequest,
    /// An incomplete record carried over between reads.
    partial: Vec<u8>,
}

/// Signals that the report has ended.
struct ReportEnded;

impl ReportReader {
    /// Reads until the report ends, its handle is dropped, or the connection closes.
    async fn read(mut self, connection: Connection) {
        let mut batch = YieldEvery::new(BATCH);
        loop {
            let chunk = tokio::select! {
                biased;
                () = self.request.latest.closed() => {
                    // The `Cursors` handle was dropped.
                    self.recv.stop(codes::CANCELED);
                    return;
                }
                chunk = self.recv.chunk(READ_BYTES) => chunk,
            };
            if self.handle_read(&connection, chunk).is_err() {
                return;
            }
            batch.tick().await;
        }
    }

    /// Handles the result of one read.
    fn handle_read<E>(
        &mut self,
        connection: &Connection,
        chunk: Result<Option<Bytes>, E>,
    ) -> Result<(), ReportEnded> {
        match chunk {
            Ok(Some(records)) => self.apply_records(connection, &records),
            Ok(None) => {
                if !self.partial.is_empty() {
                    connection.close_for_violation(&DecodeError::EndInsideRecord.to_string());
                }
                Err(ReportEnded)
            }
            // A reset or connection loss only ends the report.
            Err(_) => Err(ReportEnded),
        }
    }

    /// Applies the records in `bytes` and sends at most one change notification.
    fn apply_records(&mut self, connection: &Connection, bytes: &[u8]) -> Result<(), ReportEnded> {
        let Self {
            request, partial, ..
        } = self;
        let mut parsed = Ok(());
        request.latest.send_if_modified(|set| {
            let mut changed = false;
            parsed = apply(bytes, partial, &request.levels, set, &mut changed);
            changed
        });
        parsed.map_err(|error| {
            connection.close_for_violation(&error.to_string());
            ReportEnded
        })
    }
}

/// Applies the complete records in `partial` followed by `bytes`, and leaves the remainder in
/// `partial`. Levels that were not requested are ignored.
pub(super) fn apply(
    mut bytes: &[u8],
    partial: &mut Vec<u8>,
    levels: &[weida_core::CursorLevel],
    set: &mut CursorSet,
    changed: &mut bool,
) -> Result<(), DecodeError> {
    let mut advance = |record: weida_protocol::CursorRecord| {
        if levels.binary_search(&record.level).is_ok() {
            *changed |= set.advance(record.level, record.offset);
        }
    };
    while !partial.is_empty() {
        let Some((next, rest)) = bytes.split_first() else {
            return Ok(());
        };
        partial.push(*next);
        bytes = rest;
        if let Decoded::Value { value, .. } = decode_cursor_record(partial)? {
            advance(value);
            partial.clear();
        }
    }
    loop {
        match decode_cursor_record(bytes)? {
            Decoded::Value { value, consumed } => {
                advance(value);
                bytes = &bytes[consumed..];
            }
            Decoded::NeedMore(_) => {
                debug_assert!(bytes.len() < MAX_CURSOR_RECORD_LEN, "a record is bounded");
                partial.extend_from_slice(bytes);
                return Ok(());
            }
        }
    }
}
