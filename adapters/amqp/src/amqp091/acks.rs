//! Which deliveries of a channel are settled, and the fewest words that say so. [AMQP091 1.8.3.13]
//!
//! Tags of a channel count up from 1. What is settled from the front on is one acknowledgement; what is settled behind a
//! message that waits is acknowledged alone, so that one slow message holds no other's place.

use std::collections::BTreeSet;

/// The unsettled deliveries of one channel. At most as many as its prefetch.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    /// On their way.
    waiting: BTreeSet<u64>,
    /// To be acknowledged.
    done: BTreeSet<u64>,
}

/// One `basic.ack`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ack {
    pub(crate) tag: u64,
    /// All before it too.
    pub(crate) multiple: bool,
}

impl Acks {
    /// The channel delivered this tag.
    pub(crate) fn delivered(&mut self, tag: u64) {
        self.waiting.insert(tag);
    }

    /// It is to be acknowledged.
    pub(crate) fn done(&mut self, tag: u64) {
        if self.waiting.remove(&tag) {
            self.done.insert(tag);
        }
    }

    /// It went back; the broker has been told.
    pub(crate) fn gave_back(&mut self, tag: u64) {
        self.waiting.remove(&tag);
    }

    /// How many the broker still counts as ours.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.done.len()
    }

    /// The next acknowledgement to write.
    pub(crate) fn next(&mut self) -> Option<Ack> {
        let first = self.done.pop_first()?;
        let waits = self.waiting.first().copied().unwrap_or(u64::MAX);
        let run = self.done.extract_if(..waits, |_| true).last();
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

    fn all(acks: &mut Acks) -> Vec<(u64, bool)> {
        std::iter::from_fn(|| acks.next())
            .map(|ack| (ack.tag, ack.multiple))
            .collect()
    }

    #[test]
    fn a_run_from_the_front_is_one_word_and_the_rest_is_said_alone() {
        let mut acks = Acks::default();
        (1..=6).for_each(|tag| acks.delivered(tag));
        for tag in [2, 1, 5, 3] {
            acks.done(tag);
        }
        assert_eq!(all(&mut acks), [(3, true), (5, false)]);
        acks.done(4);
        assert_eq!(all(&mut acks), [(4, false)]);
        acks.gave_back(6);
        assert_eq!((acks.next(), acks.len()), (None, 0));
    }

    #[test]
    fn amqp_10_nothing_is_kept_of_what_passes_a_slow_message() {
        let mut acks = Acks::default();
        acks.delivered(1);
        for tag in 2..1000 {
            acks.delivered(tag);
            acks.done(tag);
            assert_eq!(all(&mut acks), [(tag, false)]);
        }
        assert_eq!(acks.len(), 1);
    }

    proptest! {
        /// Every delivery is settled exactly once, and never before it was done. [amqp 20 A-7]
        #[test]
        fn amqp_20_11_each_delivery_is_acknowledged_once(
            steps in proptest::collection::vec((0u8..4, any::<prop::sample::Index>()), 1..200),
        ) {
            let mut acks = Acks::default();
            let (mut next, mut waiting, mut done) = (1, BTreeSet::new(), BTreeSet::new());
            for (step, which) in steps {
                let chosen = (!waiting.is_empty())
                    .then(|| *waiting.iter().nth(which.index(waiting.len())).unwrap());
                match (step, chosen) {
                    (0 | 1, Some(tag)) => {
                        waiting.remove(&tag);
                        done.insert(tag);
                        acks.done(tag);
                    }
                    (2, Some(tag)) => {
                        waiting.remove(&tag);
                        acks.gave_back(tag);
                    }
                    _ => {
                        acks.delivered(next);
                        waiting.insert(next);
                        next += 1;
                    }
                }
                if step == 3 {
                    while let Some(ack) = acks.next() {
                        let told: Vec<u64> = match ack.multiple {
                            true => done.range(..=ack.tag).copied().collect(),
                            false => vec![ack.tag],
                        };
                        prop_assert!(!ack.multiple || waiting.range(..=ack.tag).next().is_none());
                        for tag in told {
                            prop_assert!(done.remove(&tag), "{tag} was acknowledged before it completed");
                        }
                    }
                    prop_assert!(done.is_empty());
                }
            }
            prop_assert_eq!(acks.len(), waiting.len() + done.len());
        }
    }
}
