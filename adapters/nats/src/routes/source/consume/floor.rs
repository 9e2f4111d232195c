//! Tracks the first stream sequence that may be unacknowledged, where a lost consumer continues.
//!
//! The server's acknowledgement floor is always safe, but it is read only now and then. So the
//! source also follows the deliveries, for as long as it knows all that are unacknowledged.

use std::collections::BTreeSet;

use crate::state::ConsumerState;

#[derive(Debug, Default)]
pub(super) struct AckFloor {
    /// Every message up to this stream sequence is acknowledged.
    floor: u64,
    /// The consumer sequence of the last delivery.
    consumer_seq: u64,
    /// `None` if there may be unacknowledged deliveries that this source has not received.
    followed: Option<Deliveries>,
}

#[derive(Debug)]
struct Deliveries {
    last_seq: u64,
    unacknowledged: BTreeSet<u64>,
}

impl AckFloor {
    /// Starts at a stored sequence.
    pub(super) fn before(next_seq: u64) -> Self {
        Self {
            floor: next_seq.saturating_sub(1),
            ..Self::default()
        }
    }

    /// Starts at a consumer's state.
    pub(super) fn of(state: &ConsumerState) -> Self {
        let mut floor = Self::default();
        floor.on_state(state);
        floor
    }

    /// Returns the first stream sequence that may be unacknowledged.
    pub(super) fn next_seq(&self) -> u64 {
        let after_floor = self.floor.saturating_add(1);
        let Some(followed) = &self.followed else {
            return after_floor;
        };
        let first = followed.unacknowledged.first().copied();
        let after_last = followed.last_seq.saturating_add(1);
        first.unwrap_or(after_last).max(after_floor)
    }

    /// Records the server's state, which may be older than the last delivery.
    pub(super) fn on_state(&mut self, state: &ConsumerState) {
        self.floor = self.floor.max(state.ack_floor);
        if state.ack_pending == 0 && state.last_consumer_seq >= self.consumer_seq {
            self.consumer_seq = state.last_consumer_seq;
            self.followed = Some(Deliveries {
                last_seq: state.last_stream_seq,
                unacknowledged: BTreeSet::new(),
            });
        } else if let Some(followed) = &mut self.followed {
            // The stream may have discarded a message that the source had returned.
            followed.unacknowledged.retain(|seq| *seq > state.ack_floor);
        }
    }

    pub(super) fn on_delivery(&mut self, stream_seq: u64, consumer_seq: u64) {
        if consumer_seq != self.consumer_seq.saturating_add(1) {
            // A delivery was lost, or another client has received it.
            self.floor = self.next_seq() - 1;
            self.followed = None;
        }
        self.consumer_seq = consumer_seq;
        if let Some(followed) = &mut self.followed {
            followed.last_seq = followed.last_seq.max(stream_seq);
            followed.unacknowledged.insert(stream_seq);
        }
    }

    /// Records that the route has finished a message.
    pub(super) fn on_acknowledged(&mut self, stream_seq: u64) {
        if let Some(followed) = &mut self.followed {
            followed.unacknowledged.remove(&stream_seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(ack_floor: u64, last_seq: u64, ack_pending: u64) -> ConsumerState {
        ConsumerState {
            ack_floor,
            last_stream_seq: last_seq,
            last_consumer_seq: last_seq,
            ack_pending,
            ..ConsumerState::default()
        }
    }

    #[test]
    fn floor_never_passes_a_message_that_may_be_unacknowledged() {
        let mut floor = AckFloor::of(&state(10, 10, 0));
        floor.on_delivery(11, 11);
        floor.on_delivery(12, 12);
        floor.on_acknowledged(12);
        floor.on_state(&state(10, 10, 0));
        assert_eq!(floor.next_seq(), 11);
        floor.on_acknowledged(11);
        assert_eq!(floor.next_seq(), 13);

        // Another client has 13.
        floor.on_delivery(14, 14);
        floor.on_acknowledged(14);
        floor.on_state(&state(12, 14, 1));
        assert_eq!(floor.next_seq(), 13);
        floor.on_state(&state(14, 14, 0));
        assert_eq!(floor.next_seq(), 15);

        let mut restarted = AckFloor::of(&state(5, 9, 2));
        restarted.on_delivery(10, 10);
        restarted.on_acknowledged(10);
        assert_eq!(restarted.next_seq(), 6);
    }
}
