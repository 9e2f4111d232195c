//! Counters of a route that its engine does not keep.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio_util::task::TaskTracker;

use crate::metrics::{RefusedCause, ReportLossCause};

/// The reason a message counted as a loop: the `how` label of `loop_suppressed_total`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LoopKind {
    /// It had already passed this route.
    Via,
    /// It had passed more than `max_hops` routes.
    Hops,
    /// The route would have sent it back to its origin.
    Echo,
}

impl LoopKind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Via, Self::Hops, Self::Echo];

    /// Returns the metric label.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Via => "via",
            Self::Hops => "hops",
            Self::Echo => "echo",
        }
    }
}

/// Counters of a route's loop detection and of its ends. They are kept across reloads.
#[derive(Debug, Default)]
pub struct RouteStats {
    loops: [AtomicU64; LoopKind::ALL.len()],
    respelled: AtomicU64,
    rejections: [AtomicU64; RefusedCause::ALL.len()],
    connects: AtomicU64,
    reports: DeliveryReports,
}

impl RouteStats {
    /// Counts a message that was stopped as a loop.
    pub fn record_loop(&self, kind: LoopKind) {
        self.loops[kind as usize].fetch_add(1, Relaxed);
    }

    /// Counts a topic that changes when it is converted to the destination's syntax and back.
    pub fn record_respelled(&self) {
        self.respelled.fetch_add(1, Relaxed);
    }

    /// Counts a rejected operation of a peer at the route's path.
    pub fn record_rejection(&self, cause: RefusedCause) {
        self.rejections[cause as usize].fetch_add(1, Relaxed);
    }

    /// Counts a connection to the route's peer.
    pub fn record_connect(&self) {
        self.connects.fetch_add(1, Relaxed);
    }

    /// Returns the number of messages that were stopped as a loop of this kind.
    #[must_use]
    pub fn loops(&self, kind: LoopKind) -> u64 {
        self.loops[kind as usize].load(Relaxed)
    }

    /// Returns the number of topics counted by [`record_respelled`](Self::record_respelled).
    #[must_use]
    pub fn names_respelled(&self) -> u64 {
        self.respelled.load(Relaxed)
    }

    /// Returns the number of rejected operations with this cause.
    #[must_use]
    pub fn rejections(&self, cause: RefusedCause) -> u64 {
        self.rejections[cause as usize].load(Relaxed)
    }

    /// Returns the number of connections after the first.
    #[must_use]
    pub fn reconnects(&self) -> u64 {
        self.connects.load(Relaxed).saturating_sub(1)
    }

    /// Returns the state of the delivery reports that the route's senders have requested.
    #[must_use]
    pub const fn reports(&self) -> &DeliveryReports {
        &self.reports
    }
}

/// Tracks the delivery reports that a route sends to its senders. This state is kept across
/// reloads, which replace the route's sources.
#[derive(Debug, Default)]
pub struct DeliveryReports {
    stopped_sources: TaskTracker,
    lost: [AtomicU64; ReportLossCause::ALL.len()],
}

impl DeliveryReports {
    /// Spawns the remaining work of a stopped source: reading the messages that it has started to
    /// receive, and reporting their outcomes.
    pub fn spawn(&self, source: impl Future<Output = ()> + Send + 'static) {
        self.stopped_sources.spawn(source);
    }

    /// Waits until all stopped sources have finished reading and reporting their messages.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn finished(&self) {
        self.stopped_sources.close();
        self.stopped_sources.wait().await;
    }

    /// Returns the number of reports that were not sent for this cause.
    #[must_use]
    pub fn lost(&self, cause: ReportLossCause) -> u64 {
        self.lost[cause as usize].load(Relaxed)
    }

    /// Counts a report that was not sent.
    pub fn count_lost(&self, cause: ReportLossCause) {
        self.lost[cause as usize].fetch_add(1, Relaxed);
    }
}
