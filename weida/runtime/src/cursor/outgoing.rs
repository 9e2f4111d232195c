//! The receiver's handle for reporting progress on a transfer. See
//! `docs/internals/wire-protocol.md#cursors`.

use std::fmt;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;
use weida_core::{CursorLevel, Error, ReportMode, Result, codes};
use weida_protocol::{CursorRecord, varint};

use super::REFUSED_LEVEL;
use super::report_stream::{ReportReceipt, ReportStream};
use crate::connection::Connection;

/// Reports progress on an incoming transfer to its sender.
///
/// Reporting is best effort. If the peer stops the CURSOR stream, grants no stream within
/// [`Limits::header_timeout_ms`](crate::Limits), or disconnects, further reports are silently
/// discarded. Transport problems never cause an error, and [`Reporter::report`] never waits for the
/// transport.
///
/// The reporter chooses the granularity. By default, a level is written when it has advanced by
/// [`Reporter::DEFAULT_BYTES`] or was last written [`Reporter::DEFAULT_INTERVAL`] ago. Skipped
/// updates lose no information, because offsets are absolute and [`Reporter::finish`] writes the
/// final offset of each level.
///
/// Use one reporter per transfer, because the sender stops a second stream. Dropping the reporter
/// without calling [`Reporter::finish`] discards unwritten records.
pub struct Reporter {
    connection: Connection,
    mode: ReportMode,
    bytes: u64,
    interval: Duration,
    levels: Box<[CursorLevel]>,
    /// Progress of each entry in `levels`.
    progress: Box<[LevelProgress]>,
    stream: ReportStream,
}

/// Progress of one level.
#[derive(Clone, Copy, Debug, Default)]
struct LevelProgress {
    reached: Option<u64>,
    written: Option<(u64, Instant)>,
}

impl Reporter {
    /// Default number of bytes by which a level must advance before it is written again: 1 MiB.
    pub const DEFAULT_BYTES: u64 = 1 << 20;
    /// Default time after which any advance of a level is written.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_millis(100);

    /// Creates the reporter for the report `report_id` that the peer requested.
    pub(crate) fn new(
        connection: &Connection,
        report_id: u64,
        levels: &[CursorLevel],
        mode: ReportMode,
    ) -> Self {
        Self {
            connection: connection.clone(),
            mode,
            bytes: Self::DEFAULT_BYTES,
            interval: Self::DEFAULT_INTERVAL,
            progress: vec![LevelProgress::default(); levels.len()].into(),
            levels: levels.into(),
            stream: ReportStream::new(report_id),
        }
    }

    /// Sets how often progress is written: after `bytes` or after `interval`, whichever comes
    /// first. Has no effect in [`ReportMode::FinalOnly`].
    #[must_use]
    pub fn with_granularity(mut self, bytes: u64, interval: Duration) -> Self {
        self.bytes = bytes;
        self.interval = interval;
        self
    }

    /// Returns the levels that the sender requested, in ascending order.
    pub fn levels(&self) -> &[CursorLevel] {
        &self.levels
    }

    /// Returns the report mode that the sender requested.
    pub fn mode(&self) -> ReportMode {
        self.mode
    }

    /// Reports that `level` has reached `offset`, in bytes from the start of the payload.
    ///
    /// Levels that were not requested and decreasing offsets are ignored. In
    /// [`ReportMode::Progress`], a record is written if one is due and the transport accepts it
    /// immediately. In [`ReportMode::FinalOnly`], the offset is stored until [`Reporter::finish`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if `offset` exceeds 2^62 - 1.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. It never waits.
    #[expect(
        clippy::unused_async,
        reason = "the released weida API declares this method async"
    )]
    pub async fn report(&mut self, level: CursorLevel, offset: u64) -> Result<()> {
        if offset > varint::MAX {
            return Err(Error::LimitExceeded(None));
        }
        let Ok(index) = self.levels.binary_search(&level) else {
            return Ok(());
        };
        let reached = &mut self.progress[index].reached;
        *reached = (*reached).max(Some(offset));
        if self.mode == ReportMode::FinalOnly || self.stream.is_closed() {
            return Ok(());
        }
        let now = self.connection.exec().now();
        if self.progress[index].is_due(now, self.bytes, self.interval) {
            self.write_due(now);
        }
        Ok(())
    }

    /// Writes the final offset of every level and ends the report.
    ///
    /// Levels that were never reported are omitted. Waits at most
    /// [`Limits::header_timeout_ms`](crate::Limits) for the transport to accept the records, then
    /// discards them.
    ///
    /// # Errors
    ///
    /// Currently never fails, because reporting is best effort.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future abandons the report.
    pub async fn finish(mut self) -> Result<()> {
        self.end(false).await;
        Ok(())
    }

    /// Like [`finish`](Self::finish). Returns the report's receipt if it `needs_receipt` and the
    /// report was sent.
    pub(crate) async fn end(&mut self, needs_receipt: bool) -> Option<ReportReceipt> {
        let now = self.connection.exec().now();
        self.push_records(now, LevelProgress::has_advanced);
        let Self {
            connection,
            stream,
            levels,
            ..
        } = self;
        let exec = connection.exec();
        let limit = connection.limits().header_timeout();
        let mut guard = CloseOnAbandon(levels.contains(&REFUSED_LEVEL).then_some(&*connection));
        let flushed = exec
            .timeout(limit, poll_fn(|cx| stream.poll_flush(cx, connection)))
            .await;
        if flushed.is_some() {
            guard.0 = None;
        }
        if !matches!(flushed, Some(Ok(()))) {
            stream.abandon(connection);
            return None;
        }
        let receipt = needs_receipt.then(|| stream.receipt()).flatten();
        stream.finish(connection);
        receipt
    }

    /// Writes due records without waiting. At most one record per level stays buffered for the next
    /// call.
    fn write_due(&mut self, now: Instant) {
        let mut cx = Context::from_waker(Waker::noop());
        let mut flush = Poll::Ready(Ok(()));
        if !self.stream.is_empty() {
            flush = self.stream.poll_flush(&mut cx, &self.connection);
        }
        if matches!(flush, Poll::Ready(Ok(()))) {
            let bytes = self.bytes;
            let interval = self.interval;
            self.push_records(now, |entry| entry.is_due(now, bytes, interval));
            flush = self.stream.poll_flush(&mut cx, &self.connection);
        }
        let limit = self.connection.limits().header_timeout();
        let failed = match flush {
            Poll::Ready(flushed) => flushed.is_err(),
            Poll::Pending => now - self.stream.stalled_since(now) >= limit,
        };
        if failed {
            self.stream.abandon(&self.connection);
        }
    }

    /// Queues a record for every level that matches `predicate`.
    fn push_records(&mut self, now: Instant, predicate: impl Fn(&LevelProgress) -> bool) {
        self.stream.queue_head(&self.connection);
        for (level, entry) in self.levels.iter().zip(&mut self.progress) {
            if let Some(offset) = entry.reached
                && predicate(entry)
            {
                entry.written = Some((offset, now));
                let level = *level;
                self.stream.push(CursorRecord { level, offset });
            }
        }
    }
}

/// Closes the connection if a report is abandoned while the transfer's sender is waiting for it
/// (see `REFUSED_LEVEL`).
struct CloseOnAbandon<'a>(Option<&'a Connection>);

impl Drop for CloseOnAbandon<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.0 {
            connection.close(codes::CANCELED, "a delivery report could not be sent");
        }
    }
}

impl LevelProgress {
    /// Returns whether the level has advanced since its last record.
    fn has_advanced(&self) -> bool {
        self.reached > self.written.map(|(offset, _)| offset)
    }

    /// Returns whether an intermediate record should be written now.
    fn is_due(&self, now: Instant, bytes: u64, interval: Duration) -> bool {
        let (Some(reached), Some((offset, written_at))) = (self.reached, self.written) else {
            // The first offset of a level is always written immediately.
            return self.has_advanced();
        };
        reached > offset && (reached - offset >= bytes || now - written_at >= interval)
    }
}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reporter")
            .field("levels", &self.levels)
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}
