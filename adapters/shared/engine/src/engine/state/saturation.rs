//! Detects a source that the destination throttles although it answers in time.
//!
//! A broker sends only a window of unacknowledged messages: 20 per round trip to the destination,
//! for Mosquitto. The rest waits in a queue that may overflow, and that the gateway cannot see. The
//! broker does not state its window either. The evidence is that the number of unacknowledged
//! messages returns to the same maximum after each acknowledgement. That takes half a second. A
//! source that knows its window says when it is full, which is soon enough for a silent destination
//! too.

/// A smaller window is taken for a sender that waits for its acknowledgements by choice.
pub(super) const MIN_WINDOW: usize = 10;
/// By how many the samples with a full window must outnumber the others.
const FULL_SAMPLES: u32 = 5;
/// The same for a window that its source knows. At 3,000 messages a second, Mosquitto's queue of
/// 1,000 overflows before the fourth.
const KNOWN_FULL_SAMPLES: u32 = 2;
/// The number of samples after which a maximum that was not reached again is forgotten.
const FORGET_AFTER: u32 = 300;

/// The recent use of a source's window.
#[derive(Debug, Default)]
pub(super) struct WindowUse {
    /// The most messages that were unacknowledged at once.
    peak: usize,
    samples_below_peak: u32,
    full_samples: u32,
    /// The messages that have arrived while `full_samples` was above 0.
    arrivals: usize,
    /// The size of the window, while the source reports it as full.
    pub(super) known_full: Option<usize>,
    known_full_samples: u32,
}

impl WindowUse {
    /// Records an arrival, after which `unacknowledged` messages are in the route.
    pub(super) fn on_arrival(&mut self, unacknowledged: usize) {
        self.peak = self.peak.max(unacknowledged);
        self.arrivals = self.arrivals.saturating_add(1);
    }

    /// Takes a sample, and returns the size of the window if it stays full.
    pub(super) fn sample(&mut self, unacknowledged: usize) -> Option<usize> {
        let known = self
            .known_full
            .filter(|size| *size >= MIN_WINDOW && unacknowledged > 0);
        self.known_full_samples = match known {
            Some(_) => KNOWN_FULL_SAMPLES.min(self.known_full_samples + 1),
            None => 0,
        };
        let inferred = self.infer(unacknowledged);
        if self.known_full_samples == KNOWN_FULL_SAMPLES {
            return known;
        }
        inferred
    }

    fn infer(&mut self, unacknowledged: usize) -> Option<usize> {
        if self.full_samples == 0 {
            self.arrivals = 0;
        }
        // In a large window, a few messages are always on their way.
        let full = MIN_WINDOW.max(self.peak - self.peak / 32);
        if unacknowledged >= full {
            self.full_samples = FULL_SAMPLES.min(self.full_samples + 1);
            self.samples_below_peak = 0;
        } else {
            self.full_samples = self.full_samples.saturating_sub(1);
            self.samples_below_peak += 1;
        }
        // The peak may be from a burst, or from a connection that had a larger window.
        if self.samples_below_peak == FORGET_AFTER {
            *self = Self {
                known_full: self.known_full,
                ..Self::default()
            };
        }
        // A single burst also stays at its maximum, but is not refilled.
        let is_refilled = self.arrivals >= self.peak;
        (self.full_samples == FULL_SAMPLES && is_refilled).then_some(self.peak)
    }
}
