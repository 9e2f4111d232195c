//! The writer's end: reporting on a transfer this side received.

use std::fmt;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;
use weida_core::{CursorLevel, Error, ReportMode, Result, codes};
use weida_protocol::{CursorRecord, varint};

use super::REFUSED_LEVEL;
use super::line::ReportStream;
use crate::connection::Connection;
use crate::transfer::IncomingMeta;

/// The writer's end: what a receiver reports on a transfer it got.
///
/// Everything here is best effort. A peer that stops the cursor stream, grants
/// no stream for it within [`Limits::header_timeout_ms`](crate::Limits), or is
/// gone makes the reporter go quiet and nothing else: reporting never fails for
/// a reason of the transport, and [`Reporter::report`] never waits for one.
///
/// How finely progress is told is this side's own choice and is not negotiated:
/// a level is written when it advanced by [`Reporter::DEFAULT_BYTES`] or was
/// last written [`Reporter::DEFAULT_INTERVAL`] ago, whichever comes first.
/// What is left out is not lost, because offsets are absolute and
/// [`Reporter::finish`] writes the last one of each level.
///
/// Take one reporter per transfer: the sender stops a second stream. Dropping it
/// without [`Reporter::finish`] abandons what was not written.
pub struct Reporter {
    connection: Connection,
    mode: ReportMode,
    bytes: u64,
    interval: Duration,
    levels: Box<[CursorLevel]>,
    /// One for each of `levels`.
    steps: Box<[Step]>,
    line: ReportStream,
}

/// Where one level stands.
#[derive(Clone, Copy, Debug, Default)]
struct Step {
    reached: Option<u64>,
    written: Option<(u64, Instant)>,
}

impl Reporter {
    /// Bytes a level advances before another record of it is worth writing:
    /// 1 MiB.
    pub const DEFAULT_BYTES: u64 = 1 << 20;
    /// Time after which a level is written again however little it advanced.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_millis(100);

    /// The reporter for what `meta` ordered, if it did.
    pub(crate) fn for_transfer(connection: &Connection, meta: &IncomingMeta) -> Option<Self> {
        let report_id = meta.report_id.filter(|_| !meta.report.is_empty())?;
        let levels: Box<[CursorLevel]> = meta.report.clone().into();
        Some(Self {
            connection: connection.clone(),
            mode: meta.report_mode,
            bytes: Self::DEFAULT_BYTES,
            interval: Self::DEFAULT_INTERVAL,
            steps: vec![Step::default(); levels.len()].into(),
            levels,
            line: ReportStream::new(report_id),
        })
    }

    /// Sets how often progress is written: every `bytes` or every `interval`,
    /// whichever comes first. Nothing under [`ReportMode::FinalOnly`].
    #[must_use]
    pub fn with_granularity(mut self, bytes: u64, interval: Duration) -> Self {
        self.bytes = bytes;
        self.interval = interval;
        self
    }

    /// The levels the sender ordered, ascending.
    pub fn levels(&self) -> &[CursorLevel] {
        &self.levels
    }

    /// How the sender asked to be told.
    pub fn mode(&self) -> ReportMode {
        self.mode
    }

    /// Says that `level` reached `offset`, in payload bytes from the start.
    ///
    /// A level that was not ordered is ignored, and so is a step back. Under
    /// [`ReportMode::Progress`] a record is written if one is due and the
    /// transport takes it at once; under [`ReportMode::FinalOnly`] the offset
    /// is kept for [`Reporter::finish`].
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`] for an offset above 2^62 - 1, which no record
    /// can carry. Never for a reason of the transport.
    ///
    /// # Cancel safety
    ///
    /// Safe: it does not wait.
    #[expect(
        clippy::unused_async,
        reason = "the published API declares this method async"
    )]
    pub async fn report(&mut self, level: CursorLevel, offset: u64) -> Result<()> {
        if offset > varint::MAX {
            return Err(Error::LimitExceeded(None));
        }
        let Ok(at) = self.levels.binary_search(&level) else {
            return Ok(());
        };
        let reached = &mut self.steps[at].reached;
        *reached = (*reached).max(Some(offset));
        if self.mode == ReportMode::FinalOnly || self.line.is_quiet() {
            return Ok(());
        }
        let now = self.connection.shared().exec.now();
        if self.steps[at].is_due(now, self.bytes, self.interval) {
            self.write_some(now);
        }
        Ok(())
    }

    /// Writes the last offset of every level and ends the report.
    ///
    /// A level that was never reported has no record: the sender sees it
    /// missing. Waits at most [`Limits::header_timeout_ms`](crate::Limits) for
    /// the peer to take the records, then abandons them.
    ///
    /// # Errors
    ///
    /// None for now: a report that does not arrive is not a failure.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future abandons the report.
    pub async fn finish(mut self) -> Result<()> {
        let now = self.connection.shared().exec.now();
        self.push_records(now, Step::is_news);
        let Self {
            connection,
            line,
            levels,
            ..
        } = &mut self;
        let exec = &connection.shared().exec;
        let limit = connection.shared().config.limits.header_timeout();
        let mut awaited = Awaited(levels.contains(&REFUSED_LEVEL).then_some(&*connection));
        let flushed = exec
            .timeout(limit, poll_fn(|cx| line.poll_flush(cx, connection)))
            .await;
        if flushed.is_some() {
            awaited.0 = None;
        }
        if matches!(flushed, Some(Ok(()))) {
            line.finish(connection);
        } else {
            line.quiet(connection);
        }
        Ok(())
    }

    /// Writes what is due as far as the transport takes it now. What it does
    /// not take stays one record a level, and the next call tries again.
    fn write_some(&mut self, now: Instant) {
        let mut cx = Context::from_waker(Waker::noop());
        let mut taken = Poll::Ready(Ok(()));
        if !self.line.is_empty() {
            taken = self.line.poll_flush(&mut cx, &self.connection);
        }
        if matches!(taken, Poll::Ready(Ok(()))) {
            let (bytes, interval) = (self.bytes, self.interval);
            self.push_records(now, |step| step.is_due(now, bytes, interval));
            taken = self.line.poll_flush(&mut cx, &self.connection);
        }
        let limit = self.connection.shared().config.limits.header_timeout();
        let over = match taken {
            Poll::Ready(flushed) => flushed.is_err(),
            Poll::Pending => now - self.line.stalled_since(now) >= limit,
        };
        if over {
            self.line.quiet(&self.connection);
        }
    }

    /// Puts one record on the line for every step that `which` picks.
    fn push_records(&mut self, now: Instant, which: impl Fn(&Step) -> bool) {
        self.line.begin(&self.connection);
        for (level, step) in self.levels.iter().zip(&mut self.steps) {
            if let Some(offset) = step.reached
                && which(step)
            {
                step.written = Some((offset, now));
                let level = *level;
                self.line.push(CursorRecord { level, offset });
            }
        }
    }
}

/// Closes the connection when a report that its sender waits for is abandoned.
struct Awaited<'a>(Option<&'a Connection>);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.0 {
            connection.close(codes::CANCELED, "a delivery report could not be sent");
        }
    }
}

impl Step {
    /// Whether something was reached that no record said.
    fn is_news(&self) -> bool {
        self.reached > self.written.map(|(offset, _)| offset)
    }

    /// Whether it is also worth a record before the end.
    fn is_due(&self, now: Instant, bytes: u64, interval: Duration) -> bool {
        let (Some(reached), Some((offset, at))) = (self.reached, self.written) else {
            // The first word about a level is never late.
            return self.is_news();
        };
        reached > offset && (reached - offset >= bytes || now - at >= interval)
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
