//! Sends delivery reports to weida peers that push to a route. A report tells the pusher the
//! outcome of one message (`docs/wire-protocol.md#cursors`).

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use weida::{Acknowledgement, REFUSED_LEVEL, Reporter};
use weida_bridge::adapter::DeliveryReports;
use weida_bridge::metrics::ReportLossCause;
use weida_bridge::{BoxFuture, Level};

/// Maximum number of reports per source that wait for their pushers' flow control. The runtime
/// abandons each after 10 s.
const MAX_BLOCKED: usize = 4096;

/// The delivery report for one message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DeliveryReport {
    /// The route has acknowledged the message. Holds the level that it reached, if it was
    /// delivered, and the transfer's size in bytes.
    Acknowledged(Option<Level>, u64),
    /// The route has rejected the message with this code.
    Refused(u64),
}

/// Sends the reports of one source.
pub(crate) struct ReportQueue<'a> {
    reports: &'a DeliveryReports,
    blocked: FuturesUnordered<BoxFuture<'a, ()>>,
}

impl<'a> ReportQueue<'a> {
    pub(crate) fn new(reports: &'a DeliveryReports) -> Self {
        Self {
            reports,
            blocked: FuturesUnordered::new(),
        }
    }

    /// Sends a report at once, or queues it if its pusher's flow control blocks it.
    #[expect(
        clippy::needless_pass_by_ref_mut,
        reason = "queueing wakes no task, so only the task that polls the queue may send"
    )]
    pub(crate) fn send(&mut self, reporter: Reporter, report: DeliveryReport) {
        let reports = self.reports;
        let mut sending = Box::pin(async move {
            if write(reporter, report).await.is_err() {
                reports.count_lost(ReportLossCause::NotRead);
            }
        });
        if sending.as_mut().now_or_never().is_some() {
            return;
        }
        if self.blocked.len() < MAX_BLOCKED {
            self.blocked.push(sending);
        } else {
            reports.count_lost(ReportLossCause::Full);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocked.is_empty()
    }

    /// Drives the queued reports until one is done. Returns `None` if there are none.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Option<()> {
        self.blocked.next().await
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
const fn levels(reached: Option<Level>) -> &'static [Acknowledgement] {
    use Acknowledgement::{Accepted, Processed, Stored, TransportReceipt};

    match reached {
        None | Some(Level::Sent | Level::Receipt | Level::Accepted) => {
            &[TransportReceipt, Accepted]
        }
        Some(Level::Stored) => &[TransportReceipt, Accepted, Stored],
        Some(Level::Processed) => &[TransportReceipt, Accepted, Processed],
    }
}
