//! Tracks the unacknowledged deliveries of a channel and batches their acknowledgements.
//! [AMQP091 1.8.3.13]
//!
//! Delivery tags count up from 1. A run of completed deliveries that precedes every in-flight
//! delivery becomes one `basic.ack` with `multiple`. Later ones are acknowledged individually, so
//! that a slow message does not use up the prefetch window.

use std::collections::BTreeSet;

/// The unacknowledged deliveries of one channel, bounded by its prefetch count.
#[derive(Debug, Default)]
pub(crate) struct AckBatcher {
    /// Deliveries that the route is still processing.
    in_flight: BTreeSet<u64>,
    /// Deliveries that are ready to be acknowledged.
    completed: BTreeSet<u64>,
}

/// One `basic.ack`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ack {
    pub(crate) tag: u64,
    /// Whether all lower tags are acknowledged too.
    pub(crate) multiple: bool,
}

impl AckBatcher {
    /// Records a new delivery.
    pub(crate) fn delivered(&mut self, tag: u64) {
        self.in_flight.insert(tag);
    }

    /// Marks a delivery as ready to be acknowledged.
    pub(crate) fn complete(&mut self, tag: u64) {
        if self.in_flight.remove(&tag) {
            self.completed.insert(tag);
        }
    }

    /// Removes a delivery for which `basic.nack` was sent.
    pub(crate) fn nacked(&mut self, tag: u64) {
        self.in_flight.remove(&tag);
    }

    /// Returns the number of deliveries that the broker considers unacknowledged.
    pub(crate) fn len(&self) -> usize {
        self.in_flight.len() + self.completed.len()
    }

    /// Returns the next acknowledgement to send.
    pub(crate) fn next(&mut self) -> Option<Ack> {
        let first = self.completed.pop_first()?;
        let first_in_flight = self.in_flight.first().copied().unwrap_or(u64::MAX);
        let run = self
            .completed
            .extract_if(..first_in_flight, |_| true)
            .last();
        Some(Ack {
            tag: run.unwrap_or(first),
            multiple: run.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn drain_acks(acks: &mut AckBatcher) -> Vec<(u64, bool)> {
        std::iter::from_fn(|| acks.next())
            .map(|ack| (ack.tag, ack.multiple))
            .collect()
    }

    #[test]
    fn leading_run_is_batched_and_the_rest_acked_individually() {
        let mut acks = AckBatcher::default();
        (1..=6).for_each(|tag| acks.delivered(tag));
        for tag in [2, 1, 5, 3] {
            acks.complete(tag);
        }
        assert_eq!(drain_acks(&mut acks), [(3, true), (5, false)]);
        acks.complete(4);
        assert_eq!(drain_acks(&mut acks), [(4, false)]);
        acks.nacked(6);
        assert_eq!((acks.next(), acks.len()), (None, 0));
    }

    #[test]
    fn deliveries_behind_a_slow_message_do_not_accumulate() {
        let mut acks = AckBatcher::default();
        acks.delivered(1);
        for tag in 2..1000 {
            acks.delivered(tag);
            acks.complete(tag);
            assert_eq!(drain_acks(&mut acks), [(tag, false)]);
        }
        assert_eq!(acks.len(), 1);
    }

    proptest! {
        /// Every delivery is acknowledged exactly once, and never before it completes.
        #[test]
        fn each_delivery_is_acknowledged_once(
            steps in proptest::collection::vec((0u8..4, any::<prop::sample::Index>()), 1..200),
        ) {
            let mut acks = AckBatcher::default();
            let mut next = 1;
            let mut in_flight = BTreeSet::new();
            let mut done = BTreeSet::new();
            for (step, index) in steps {
                let chosen = (!in_flight.is_empty())
                    .then(|| *in_flight.iter().nth(index.index(in_flight.len())).unwrap());
                match (step, chosen) {
                    (0 | 1, Some(tag)) => {
                        in_flight.remove(&tag);
                        done.insert(tag);
                        acks.complete(tag);
                    }
                    (2, Some(tag)) => {
                        in_flight.remove(&tag);
                        acks.nacked(tag);
                    }
                    _ => {
                        acks.delivered(next);
                        in_flight.insert(next);
                        next += 1;
                    }
                }
                if step == 3 {
                    while let Some(ack) = acks.next() {
                        let acked: Vec<u64> = if ack.multiple {
                            done.range(..=ack.tag).copied().collect()
                        } else {
                            vec![ack.tag]
                        };
                        prop_assert!(!ack.multiple || in_flight.range(..=ack.tag).next().is_none());
                        for tag in acked {
                            prop_assert!(done.remove(&tag), "{tag} was acknowledged early");
                        }
                    }
                    prop_assert!(done.is_empty());
                }
            }
            prop_assert_eq!(acks.len(), in_flight.len() + done.len());
        }
    }
}
