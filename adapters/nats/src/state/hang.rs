//! Detects a server that hangs sooner than the keep-alive does, so that a route can use another.
//!
//! Publishes are followed by pings. The server hangs if it has sent nothing for several ticks,
//! although even the slowest line would have carried everything before the oldest unanswered ping.

use std::collections::VecDeque;
use std::time::Duration;

use weida_net::longest_transfer;

/// The number of ticks for which a ping may stay unanswered.
const MAX_SILENT_TICKS: u32 = 4;
/// The published bytes after which a ping does not wait for the next tick.
const PING_AFTER_BYTES: usize = 16 << 10;
/// The most unanswered pings that are tracked. The bytes of further ones count toward a later ping.
const MAX_TRACKED_PINGS: usize = 1024;

/// The publishes of one connection that the server has not confirmed with a `PONG`.
#[derive(Debug)]
pub(crate) struct HangDetector {
    tick: Duration,
    /// The number of each unanswered ping, and the bytes between it and the one before.
    pings: VecDeque<(u64, usize)>,
    bytes_since_ping: usize,
    silent_ticks: u32,
}

impl HangDetector {
    pub(crate) const fn new(tick: Duration) -> Self {
        Self {
            tick,
            pings: VecDeque::new(),
            bytes_since_ping: 0,
            silent_ticks: 0,
        }
    }

    pub(crate) const fn on_publish(&mut self, bytes: usize) {
        self.bytes_since_ping = self.bytes_since_ping.saturating_add(bytes);
    }

    pub(crate) fn on_ping(&mut self, number: u64) {
        if self.pings.len() < MAX_TRACKED_PINGS {
            let bytes = std::mem::take(&mut self.bytes_since_ping);
            self.pings.push_back((number, bytes));
        }
    }

    pub(crate) fn on_pong(&mut self, number: u64) {
        if self.pings.front().is_some_and(|(ping, _)| *ping == number) {
            self.pings.pop_front();
        }
    }

    /// Records that the server has sent bytes, or acknowledged some that a write was waiting for.
    pub(crate) const fn on_progress(&mut self) {
        self.silent_ticks = 0;
    }

    /// Returns whether anything is unconfirmed. An idle connection needs no ticks.
    pub(crate) fn needs_ticks(&self) -> bool {
        self.bytes_since_ping > 0 || !self.pings.is_empty()
    }

    /// Counts a tick, and returns whether to send a ping.
    pub(crate) fn on_tick(&mut self) -> bool {
        self.silent_ticks += 1;
        self.pings.is_empty()
    }

    /// Returns whether to send a ping before the next tick.
    pub(crate) fn needs_ping(&self) -> bool {
        self.bytes_since_ping >= PING_AFTER_BYTES && self.pings.len() < MAX_TRACKED_PINGS
    }

    pub(crate) fn is_hung(&self) -> bool {
        if self.silent_ticks <= MAX_SILENT_TICKS {
            return false;
        }
        // The first tick may have come at once, and one more is left for the answer.
        let waited = self.tick * (self.silent_ticks - 2);
        let oldest = self.pings.front();
        oldest.is_some_and(|(_, bytes)| waited >= longest_transfer(*bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(2500);

    /// Returns when a server counts as hung that answers only the ping after the first publish.
    fn time_until_hung(publishes: [usize; 3]) -> Duration {
        let mut detector = HangDetector::new(TICK);
        for (ping, bytes) in (1..).zip(publishes) {
            detector.on_publish(bytes);
            detector.on_ping(ping);
        }
        detector.on_pong(1);
        let ticks = (1..1000).find(|_| {
            detector.on_tick();
            detector.is_hung()
        });
        TICK * ticks.unwrap()
    }

    #[test]
    fn only_the_oldest_unconfirmed_bytes_extend_the_wait() {
        let large = 100_000;
        assert_eq!(time_until_hung([large, 100, large]), TICK * 5);
        assert!(time_until_hung([100, large, 100]) > longest_transfer(large));
    }
}
