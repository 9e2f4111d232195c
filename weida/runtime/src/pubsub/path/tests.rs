//! Tests for the sequence numbers of a path.

use weida_core::{GuaranteeSet, OrderingMode};

use super::*;
use crate::connection::SequenceCounters;

fn path(ordering: OrderingMode, max_sequence_scopes: usize) -> Arc<PathSubscriptions> {
    let mut config = RuntimeConfig {
        guarantees: GuaranteeSet {
            ordering,
            ..GuaranteeSet::CORE
        },
        ..RuntimeConfig::default()
    };
    config.limits.max_sequence_scopes = max_sequence_scopes;
    let path = PathSubscriptions::new("/p", &config);
    // Numbering begins with the first subscriber.
    let mut state = path.state.lock();
    state.by_connection.insert(ConnectionId::next(), 0);
    drop(state);
    path
}

#[test]
fn numbers_are_tracked_only_with_an_ordering_guarantee() {
    let core = path(OrderingMode::None, 1024);
    for topic in ["a", "b", "a"] {
        assert_eq!(core.state.lock().allocate_sequence_number(topic), None);
    }
    assert!(core.state.lock().numbers.is_none());
    let ordered = path(OrderingMode::PerProducerDetect, 1024);
    let numbers = ["a", "b", "a"].map(|topic| ordered.state.lock().allocate_sequence_number(topic));
    assert_eq!(numbers, [Some(0), Some(0), Some(1)]);
}

#[test]
fn topics_beyond_the_limit_are_not_numbered() {
    let ordered = path(OrderingMode::PerProducerDetect, 16);
    for n in 0..10_000_u32 {
        let number = ordered
            .state
            .lock()
            .allocate_sequence_number(&n.to_string());
        assert_eq!(number, (n < 16).then_some(0), "{n}");
    }
    let mut state = ordered.state.lock();
    assert_eq!(state.allocate_sequence_number("15"), Some(1));
    assert_eq!(state.numbers.as_ref().map(SequenceCounters::len), Some(16));
}
