//! The back channel: what a weida peer says beyond its transport's receipt, and what we say as one [weida 7.5, 7.6].
//!
//! | Direction | Who reports | What |
//! | --- | --- | --- |
//! | push, `ack_on` above `receipt` | the peer's application | the level, at the payload's length; anything less is `Indeterminate` |
//! | pull, when the pusher ordered it (D4a) | this gateway | what the foreign side took; never more than the outcome reached |
//!
//! A report promises nothing and arrives when its reporter says so: the wait for one is bounded by the attempt timeout, and
//! a pusher that does not take ours is given up by the runtime and holds nobody else up.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;
use tracing::debug;
use weida::{Acknowledgement, CursorLevel, Cursors, Delivery, Reporter, TransferFailure};
use weida_bridge::fabric::RouteFuture;
use weida_bridge::metrics::ReportLossCause;
use weida_bridge::{AckOn, Level, Outcome};

/// Reports that one route waits with until their pusher takes them. One that finds no place is not sent: the pusher sees
/// silence, which is what it may always see.
const MAX_TELLING: usize = 256;

// === a peer reports to us ===

/// The level that must be ordered of a push; `None` where the transport's receipt is enough.
pub(crate) const fn wanted(ack_on: AckOn) -> Option<Acknowledgement> {
    match ack_on {
        AckOn::Sent | AckOn::Receipt | AckOn::Reply => None,
        AckOn::Accepted => Some(Acknowledgement::Accepted),
        AckOn::Stored => Some(Acknowledgement::Stored),
        AckOn::Processed => Some(Acknowledgement::Processed),
    }
}

/// Waits for the end of a finished push whose report was ordered.
///
/// # Errors
/// What the peer stopped the transfer with, or what the connection was lost to.
///
/// # Cancel safety
/// Nothing is lost but the answer.
pub(crate) async fn heard(
    delivery: Delivery,
    mut cursors: Cursors,
    level: Acknowledgement,
    payload_bytes: u64,
) -> Result<Outcome, TransferFailure> {
    let mut settled = pin!(delivery.settled());
    let mut told = pin!(reached(&mut cursors, level.into(), payload_bytes));
    let told = tokio::select! {
        biased;
        // Whoever reports has read to the end: no receipt says more.
        told = &mut told => {
            if !told {
                // No report will come, but why may be known.
                settled.await?;
            }
            told
        }
        receipt = &mut settled => {
            receipt?;
            told.await
        }
    };
    Ok(match (told, level) {
        (false, _) => Outcome::Indeterminate,
        (true, Acknowledgement::Accepted) => Outcome::Accepted,
        (true, Acknowledgement::Stored | Acknowledgement::Replicated) => Outcome::Stored,
        (true, Acknowledgement::Processed) => Outcome::Processed,
        (true, Acknowledgement::None | Acknowledgement::TransportReceipt) => Outcome::Receipt,
    })
}

/// Whether `level` is reported for the whole payload before the report ends.
async fn reached(cursors: &mut Cursors, level: CursorLevel, payload_bytes: u64) -> bool {
    while let Some(set) = cursors.changed().await {
        if set.offset(level) == Some(payload_bytes) {
            return true;
        }
    }
    false
}

// === we report to a peer ===

/// The reports that one route owes to pushers.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    tasks: TaskTracker,
    telling: Arc<Telling>,
}

/// Places for reports that wait, and those that were lost.
#[derive(Debug)]
struct Telling {
    places: Semaphore,
    lost: [AtomicU64; ReportLossCause::ALL.len()],
}

impl Default for Telling {
    fn default() -> Self {
        Self {
            places: Semaphore::new(MAX_TELLING),
            lost: Default::default(),
        }
    }
}

impl Telling {
    fn lose(&self, cause: ReportLossCause) {
        self.lost[cause as usize].fetch_add(1, Ordering::Relaxed);
    }
}

impl Reports {
    /// Reports on a message of `payload_bytes` once its `outcome` is there. As many wait as messages may be on their way
    /// in the route.
    pub(crate) fn follow(&self, reporter: Reporter, payload_bytes: u64, outcome: RouteFuture) {
        let telling = Arc::clone(&self.telling);
        self.tasks.spawn(async move {
            let outcome = outcome.await;
            let level = outcome.ok().as_ref().and_then(Outcome::reached);
            tell(reporter, level, payload_bytes, &telling).await;
        });
    }

    /// Reports that did not go out for this cause.
    pub(crate) fn lost(&self, cause: ReportLossCause) -> u64 {
        self.telling.lost[cause as usize].load(Ordering::Relaxed)
    }

    /// Says that nothing will be reported: the message was not taken.
    pub(crate) fn nothing(&self, reporter: Reporter) {
        let telling = Arc::clone(&self.telling);
        self.tasks
            .spawn(async move { tell(reporter, None, 0, &telling).await });
    }

    /// Waits until every report is out or given up; new ones may follow.
    ///
    /// # Cancel safety
    /// Nothing is lost when dropped.
    pub(crate) async fn finished(&self) {
        self.tasks.close();
        self.tasks.wait().await;
        self.tasks.reopen();
    }
}

async fn tell(
    mut reporter: Reporter,
    reached: Option<Level>,
    payload_bytes: u64,
    telling: &Telling,
) {
    for level in reached.map_or(&[][..], reportable) {
        if let Err(error) = reporter.report((*level).into(), payload_bytes).await {
            debug!(err = %error, "failed to send delivery report");
        }
    }
    let mut finishing = pin!(reporter.finish());
    let finished = tokio::select! {
        biased;
        // Who takes it at once, as nearly everybody does, needs no place and so depends on nobody who does not.
        finished = &mut finishing => finished,
        place = ready(telling.places.try_acquire()) => match place {
            Ok(_place) => finishing.await,
            Err(_full) => {
                telling.lose(ReportLossCause::Full);
                debug!("delivery report dropped: too many unread reports");
                return;
            }
        },
    };
    if let Err(error) = finished {
        telling.lose(ReportLossCause::NotTaken);
        debug!(err = %error, "failed to finish delivery report");
    }
}

/// What may be reported when an outcome reached `level`; of these the ones that were ordered go out.
///
/// A foreign acknowledgement of the message is its `receipt` here, and means that the foreign side took it (D4a). Copies
/// handed to queues that nobody acknowledges are less than that, and nothing is said for them. What was processed need not
/// have been stored anywhere.
const fn reportable(level: Level) -> &'static [Acknowledgement] {
    use Acknowledgement::{Accepted, Processed, Stored, TransportReceipt};

    match level {
        Level::Sent => &[],
        Level::Receipt | Level::Accepted => &[TransportReceipt, Accepted],
        Level::Stored => &[TransportReceipt, Accepted, Stored],
        Level::Processed => &[TransportReceipt, Accepted, Processed],
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Never more than was reached, and nothing for what nobody acknowledged. [weida BR-6]
    #[test]
    fn d4a_never_more_than_was_reached() {
        assert_eq!(reportable(Level::Sent), []);
        for (level, most) in [
            (Level::Receipt, Acknowledgement::Accepted),
            (Level::Accepted, Acknowledgement::Accepted),
            (Level::Stored, Acknowledgement::Stored),
            (Level::Processed, Acknowledgement::Processed),
        ] {
            let said = reportable(level);
            assert_eq!(said.last(), Some(&most));
            assert!(said.contains(&Acknowledgement::Accepted));
        }
        assert!(!reportable(Level::Processed).contains(&Acknowledgement::Stored));
    }

    /// Pushers that take no report cost those that do nothing: with every place taken a report still goes out at once.
    #[tokio::test]
    async fn a_report_that_is_taken_needs_no_place() {
        let runtime = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/in").unwrap();
        let identity = weida::Identity::generate().unwrap();
        let key = identity.fingerprint().unwrap();
        let address = ([127, 0, 0, 1], 0).into();
        let binding = listener.bind_quic(address, identity).await.unwrap();
        let client = weida::Runtime::new(weida::RuntimeConfig::default()).unwrap();
        let pusher = client.pusher(weida::Trust::by_address());
        let url = format!("weida://{key}@{}/in", binding.local_addr());
        pusher.connect(&url).await.unwrap();
        let accepted = CursorLevel::from(Acknowledgement::Accepted);
        let meta = weida::TransferMeta::default().with_report([accepted]);
        let mut transfer = pusher.open(meta).await.unwrap();
        let mut cursors = transfer.cursors().unwrap();
        transfer.write_all(b"21.5").await.unwrap();
        drop(transfer.finish().unwrap());
        let reporter = puller.recv().await.unwrap().reporter().unwrap();
        let full = Telling {
            places: Semaphore::new(0),
            ..Telling::default()
        };
        tell(reporter, Some(Level::Receipt), 4, &full).await;
        let said = tokio::time::timeout(Duration::from_secs(20), cursors.changed());
        assert_eq!(said.await.unwrap().unwrap().offset(accepted), Some(4));
    }

    /// Only a level above the transport's own receipt costs a report.
    #[test]
    fn weida_7_6_what_is_ordered() {
        assert_eq!(wanted(AckOn::Sent), None);
        assert_eq!(wanted(AckOn::Receipt), None);
        assert_eq!(wanted(AckOn::Accepted), Some(Acknowledgement::Accepted));
        assert_eq!(wanted(AckOn::Stored), Some(Acknowledgement::Stored));
        assert_eq!(wanted(AckOn::Processed), Some(Acknowledgement::Processed));
    }
}
