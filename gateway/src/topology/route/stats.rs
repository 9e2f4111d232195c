//! Counters of a route that its engine does not keep.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use weida_bridge::metrics::RefusedCause;

/// Why a message counted as a loop: the `how` label of `loop_suppressed_total`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LoopKind {
    /// It had already passed this route.
    Via,
    /// It had passed more than `max_hops` routes.
    Hops,
    /// The route would have sent it back to where it came from.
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

/// Counters of a route's loop detection and of its weida end.
#[derive(Debug, Default)]
pub struct RouteStats {
    loops: [AtomicU64; LoopKind::ALL.len()],
    reserved_names: AtomicU64,
    respelled: AtomicU64,
    refused: [AtomicU64; RefusedCause::ALL.len()],
    connects: AtomicU64,
}

impl RouteStats {
    /// Counts a message that was stopped as a loop.
    pub fn loop_suppressed(&self, kind: LoopKind) {
        self.loops[kind as usize].fetch_add(1, Relaxed);
    }

    /// Counts headers that were removed because their names are reserved.
    pub fn reserved_name(&self, count: usize) {
        self.reserved_names.fetch_add(count as u64, Relaxed);
    }

    /// Counts a topic that would not translate back to the same spelling.
    pub fn respelled(&self) {
        self.respelled.fetch_add(1, Relaxed);
    }

    /// Counts a refusal of a weida peer at the route's path.
    pub fn refused(&self, cause: RefusedCause) {
        self.refused[cause as usize].fetch_add(1, Relaxed);
    }

    /// Counts a connection to the route's weida peer.
    pub fn reached(&self) {
        self.connects.fetch_add(1, Relaxed);
    }

    /// Returns the count of [`loop_suppressed`](Self::loop_suppressed).
    #[must_use]
    pub fn loops(&self, kind: LoopKind) -> u64 {
        self.loops[kind as usize].load(Relaxed)
    }

    /// Returns the count of [`respelled`](Self::respelled).
    #[must_use]
    pub fn names_respelled(&self) -> u64 {
        self.respelled.load(Relaxed)
    }

    /// Returns the count of [`refused`](Self::refused).
    #[must_use]
    pub fn refusals(&self, cause: RefusedCause) -> u64 {
        self.refused[cause as usize].load(Relaxed)
    }

    /// Returns the number of connections after the first.
    #[must_use]
    pub fn redials(&self) -> u64 {
        self.connects.load(Relaxed).saturating_sub(1)
    }

    /// Returns the count of [`reserved_name`](Self::reserved_name).
    #[must_use]
    pub fn reserved_names(&self) -> u64 {
        self.reserved_names.load(Relaxed)
    }
}
