//! Sends delivery reports to weida peers that push. A report tells the pusher the outcome of one
//! message (`docs/internals/wire-protocol.md#cursors`).

use std::fmt;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use weida::{Acknowledgement, REFUSED_LEVEL, Reporter};

/// Maximum number of reports per receiver that wait for their pushers' flow control. The runtime
/// abandons each after 10 s.
const MAX_BLOCKED: usize = 4096;

/// The delivery report for one message.
#[derive(Clone, Copy, Debug)]
pub enum DeliveryReport {
    /// The message is acknowledged. Holds the level that it reached, which counts as at least
    /// `Accepted`, and the transfer's size in bytes.
    Acknowledged(Acknowledgement, u64),
    /// The message is refused with this code.
    Refused(u64),
}

/// The reason why a report was not sent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReportLoss {
    /// The pusher did not read it.
    NotRead,
    /// Too many reports were waiting.
    Full,
}

/// The reports of one receiver that wait for flow control.
pub struct ReportQueue {
    on_loss: Box<dyn Fn(ReportLoss) + Send + Sync>,
    blocked: FuturesUnordered<BoxFuture<'static, Result<(), weida::Error>>>,
}

impl ReportQueue {
    /// Creates a queue that calls `on_loss` for each report that it cannot send.
    pub fn new(on_loss: impl Fn(ReportLoss) + Send + Sync + 'static) -> Self {
        Self {
            on_loss: Box::new(on_loss),
            blocked: FuturesUnordered::new(),
        }
    }

    /// Sends a report at once, or queues it if its pusher's flow control blocks it.
    // Queueing wakes no task, so only the task that polls the queue may send: hence `&mut self`.
    pub fn send(&mut self, reporter: Reporter, report: DeliveryReport) {
        let mut sending = Box::pin(write(reporter, report));
        match sending.as_mut().now_or_never() {
            Some(Ok(())) => {}
            Some(Err(_)) => (self.on_loss)(ReportLoss::NotRead),
            None if self.blocked.len() < MAX_BLOCKED => self.blocked.push(sending),
            None => (self.on_loss)(ReportLoss::Full),
        }
    }

    /// Returns whether no report is queued.
    pub fn is_empty(&self) -> bool {
        self.blocked.is_empty()
    }

    /// Drives the queued reports until one is done. Returns `None` if there are none.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<()> {
        if self.blocked.next().await?.is_err() {
            (self.on_loss)(ReportLoss::NotRead);
        }
        Some(())
    }
}

impl fmt::Debug for ReportQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReportQueue")
            .field("blocked", &self.blocked.len())
            .finish_non_exhaustive()
    }
}

/// Writes a report. The reporter skips the levels that the pusher did not request.
async fn write(mut reporter: Reporter, report: DeliveryReport) -> Result<(), weida::Error> {
    match report {
        DeliveryReport::Acknowledged(reached, bytes) => {
            for level in levels(reached) {
                reporter.report((*level).into(), bytes).await?;
            }
        }
        DeliveryReport::Refused(code) => reporter.report(REFUSED_LEVEL, code).await?,
    }
    reporter.finish().await
}

/// Returns the levels to report for an acknowledged message. `Processed` does not imply `Stored`.
const fn levels(reached: Acknowledgement) -> &'static [Acknowledgement] {
    use Acknowledgement::{Accepted, Processed, Stored, TransportReceipt};

    match reached {
        Stored => &[TransportReceipt, Accepted, Stored],
        Processed => &[TransportReceipt, Accepted, Processed],
        _ => &[TransportReceipt, Accepted],
    }
}
