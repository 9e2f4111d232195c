//! Per-producer ordering and deduplication, on connections that negotiated them.
//!
//! Messages are numbered per *scope*: a combination of producer, path and topic. Numbers start at 0
//! on each connection, so no state outlives it. See
//! `docs/internals/wire-protocol.md#sequence-numbers`.
//!
//! `inbound.rs` processes incoming messages. It uses `dedup.rs` to discard duplicates,
//! `reorder.rs` to restore the order, and `release.rs` to deliver.
//!
//! Without an ordering guarantee, none of this state is allocated.

mod dedup;
mod inbound;
mod release;
mod reorder;

use inbound::InboundSequence;
pub(super) use inbound::SequenceScope;

use std::time::Duration;

use parking_lot::Mutex;
use weida_core::{Deduplication, GuaranteeSet, Limits};

use crate::connection::uses_sequence_numbers;

/// Orders and deduplicates the numbered messages that one connection receives.
pub(crate) struct Sequencer {
    inbound: Mutex<InboundSequence>,
}

impl Sequencer {
    /// Creates the state for the negotiated `guarantees`, or returns `None` if they do not need
    /// sequence numbers. `streams` is the peer's stream limit.
    pub(crate) fn negotiated(
        guarantees: &GuaranteeSet,
        limits: &Limits,
        streams: usize,
    ) -> Option<Box<Self>> {
        if !uses_sequence_numbers(guarantees) {
            return None;
        }
        let window = match (guarantees.deduplication, guarantees.dedup_window_ms) {
            (Deduplication::Bounded, Some(window_ms)) => Some(Duration::from_millis(window_ms)),
            _ => None,
        };
        Some(Box::new(Self {
            inbound: Mutex::new(InboundSequence::new(
                guarantees.ordering,
                window,
                limits,
                streams,
            )),
        }))
    }
}

#[cfg(test)]
mod tests {
    use weida_core::{OrderingMode, ProducerNaming};

    use super::*;

    /// Even with ordering, the tables allocate nothing before the first message.
    #[test]
    fn state_exists_only_with_an_ordering_guarantee() {
        let core = GuaranteeSet::CORE;
        let limits = Limits::default();
        let with_dedup = |set| GuaranteeSet {
            deduplication: Deduplication::Bounded,
            dedup_window_ms: Some(1000),
            ..set
        };
        let stable = GuaranteeSet {
            producer_naming: ProducerNaming::Stable,
            ..core
        };
        for set in [core, with_dedup(core), stable] {
            assert!(Sequencer::negotiated(&set, &limits, 8).is_none(), "{set:?}");
        }
        for ordering in [
            OrderingMode::PerProducerDetect,
            OrderingMode::PerProducerReassemble,
        ] {
            let set = GuaranteeSet { ordering, ..core };
            for (set, deduplicates) in [(set, false), (with_dedup(set), true)] {
                let sequence = Sequencer::negotiated(&set, &limits, 8).unwrap();
                assert_eq!(sequence.inbound.lock().capacity(), 0);
                assert_eq!(sequence.inbound.lock().deduplicates(), deduplicates);
            }
        }
    }
}
