//! Counters of a route that its engine does not keep.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use weida_bridge::metrics::RefusedCause;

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

/// Counters of a route's loop detection and of its weida source or destination.
#[derive(Debug, Default)]
pub struct RouteStats {
    loops: [AtomicU64; LoopKind::ALL.len()],

    respelled: AtomicU64,
    rejections: [AtomicU64; RefusedCause::ALL.len()],
    connects: AtomicU64,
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

    /// Counts a rejected operation of a weida peer at the route's path.
    pub fn record_rejection(&self, cause: RefusedCause) {
        self.rejections[cause as usize].fetch_add(1, Relaxed);
    }

    /// Counts a connection to the route's weida peer.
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
}
