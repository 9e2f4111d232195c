//! The send window: counts the messages in flight, and decides whether another may be sent.

use std::time::Duration;

use tokio::time::Instant;

use super::buffer_shares::Amount;

/// How long a new sink waits for the outcomes of the sink that it replaces.
const HANDOVER: Duration = Duration::from_secs(10);

/// The totals of the entries in [`State::InFlight`](super::State::InFlight).
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    in_flight: usize,
    /// The messages in flight that are exempt from the limits.
    exempt: Amount,
    next_serial: u64,
    handover: Option<Handover>,
    /// Whether a suspected poison message is in flight. No other message is sent meanwhile.
    is_isolating: bool,
}

/// The wait of a new sink for the messages that are still in flight at previous sinks.
#[derive(Debug)]
struct Handover {
    /// At least 1.
    remaining: usize,
    until: Instant,
}

impl SendWindow {
    pub(super) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.in_flight == 0
    }

    pub(super) const fn exempt_amount(&self) -> Amount {
        self.exempt
    }

    pub(super) const fn next_serial(&self) -> u64 {
        self.next_serial
    }

    pub(super) const fn is_isolating(&self) -> bool {
        self.is_isolating
    }

    /// Returns whether another message may be sent.
    pub(super) fn is_open(&self, max_in_flight: usize) -> bool {
        self.in_flight - self.exempt.messages < max_in_flight.max(1)
            && self.handover.is_none()
            && !self.is_isolating
    }

    /// Adds a message, and returns the serial number of its delivery.
    pub(super) const fn add(&mut self, is_suspect: bool) -> u64 {
        let serial = self.next_serial;
        self.next_serial += 1;
        self.in_flight += 1;
        self.is_isolating = is_suspect;
        serial
    }

    /// Exempts a message in flight from the limits.
    pub(super) const fn exempt(&mut self, size: usize) {
        self.exempt.add(size);
    }

    /// Removes a message. `exempt_size` is its size if it was exempt.
    pub(super) fn remove(&mut self, exempt_size: Option<usize>, is_at_previous_sink: bool) {
        self.in_flight -= 1;
        self.is_isolating = false;
        if let Some(size) = exempt_size {
            self.exempt.remove(size);
        }
        if is_at_previous_sink && let Some(handover) = &mut self.handover {
            handover.remaining -= 1;
            if handover.remaining == 0 {
                self.handover = None;
            }
        }
    }

    /// Closes the window until the messages now in flight have been removed.
    pub(super) fn start_handover(&mut self, now: Instant) {
        self.handover = (self.in_flight > 0).then(|| Handover {
            remaining: self.in_flight,
            until: now + HANDOVER,
        });
    }

    pub(super) fn is_handover_overdue(&self, now: Instant) -> bool {
        self.handover
            .as_ref()
            .is_some_and(|handover| handover.until <= now)
    }

    /// Removes all messages. Serial numbers continue, so that a late outcome cannot complete a
    /// newer delivery that has the same entry index.
    pub(super) fn clear(&mut self) {
        *self = Self {
            next_serial: self.next_serial,
            ..Self::default()
        };
    }
}
