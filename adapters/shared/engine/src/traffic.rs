//! What the routes and listeners of this process are carrying. The gateway reads it to decide whether
//! its worker threads may wait for a batch. Nothing in this crate waits because of it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// The number of meters. Further routes share them, so that reading all has a fixed cost.
pub const METERS: usize = 32;

static ALL: [Meter; METERS] = [const { Meter::new() }; METERS];
static NEXT: AtomicUsize = AtomicUsize::new(0);
static HAS_INTERACTIVE: AtomicBool = AtomicBool::new(false);

/// The message counters of a route.
///
/// A route updates them once per batch, under its own lock. The alignment keeps other routes off their
/// cache line.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct Meter {
    received: AtomicU64,
    sent: AtomicU64,
}

/// The counts of one meter since the process has started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    /// Messages that came from outside the gateway.
    pub received: u64,
    /// Messages that were handed to a sink.
    pub sent: u64,
}

impl Meter {
    const fn new() -> Self {
        Self {
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
        }
    }

    /// Returns the meter for a new route.
    pub(crate) fn assign() -> &'static Self {
        &ALL[NEXT.fetch_add(1, Relaxed) % METERS]
    }

    pub(crate) fn count_received(&self, messages: usize) {
        self.received.fetch_add(messages as u64, Relaxed);
    }

    pub(crate) fn count_sent(&self, messages: usize) {
        self.sent.fetch_add(messages as u64, Relaxed);
    }
}

/// Reads all meters.
#[must_use]
pub fn read() -> [Reading; METERS] {
    ALL.each_ref().map(|meter| Reading {
        received: meter.received.load(Relaxed),
        sent: meter.sent.load(Relaxed),
    })
}

/// Records a message whose latency a user would notice: a request, or a message to a client of one of
/// the gateway's listeners.
pub fn mark_interactive() {
    // Reading first lets all cores keep the cache line.
    if !HAS_INTERACTIVE.load(Relaxed) {
        HAS_INTERACTIVE.store(true, Relaxed);
    }
}

/// Returns whether [`mark_interactive`] was called since the last call of this function.
#[must_use]
pub fn take_interactive() -> bool {
    HAS_INTERACTIVE.load(Relaxed) && HAS_INTERACTIVE.swap(false, Relaxed)
}
