//! Tests for cursor sets and record decoding. See `docs/internals/wire-protocol.md#cursors`.

use bytes::Bytes;
use proptest::prelude::*;
use weida_core::{Acknowledgement, CursorLevel};
use weida_protocol::caps::MAX_REPORT_LEVELS;
use weida_protocol::{CursorRecord, DecodeError, encode_cursor_record};

use super::incoming::apply;
use crate::cursor_set::CursorSet;

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

fn stage(value: u64) -> CursorLevel {
    CursorLevel::application(value).unwrap()
}

#[test]
fn offsets_only_advance() {
    let mut set = CursorSet::default();
    assert!(set.is_empty());
    assert!(
        set.advance(stage(20), 0),
        "a first offset of zero is a change"
    );
    assert!(set.advance(ACCEPTED, 7));
    assert!(!set.advance(ACCEPTED, 7));
    assert!(!set.advance(ACCEPTED, 3));
    assert!(set.advance(ACCEPTED, 8));
    assert_eq!(set.offset(ACCEPTED), Some(8));
    assert_eq!(set.offset(stage(20)), Some(0));
    assert_eq!(set.offset(stage(21)), None);
    // Levels are sorted regardless of insertion order.
    assert_eq!(
        set.iter().collect::<Vec<_>>(),
        [(ACCEPTED, 8), (stage(20), 0)]
    );
    assert_eq!(
        format!("{set:?}"),
        "{Known(Accepted): 8, Application(20): 0}"
    );
}

#[test]
fn set_holds_at_most_16_levels() {
    let mut set = CursorSet::default();
    for index in 0..MAX_REPORT_LEVELS as u64 {
        assert!(set.advance(stage(40 - index), index));
    }
    assert!(!set.advance(stage(99), 1));
    assert!(set.advance(stage(40), 50));
    assert_eq!(set.len(), MAX_REPORT_LEVELS);
}

fn encoded(records: &[(CursorLevel, u64)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for &(level, offset) in records {
        encode_cursor_record(CursorRecord { level, offset }, &mut bytes).unwrap();
    }
    bytes
}

#[test]
fn unrequested_levels_are_ignored() {
    let bytes = encoded(&[(stage(16), 5), (ACCEPTED, 6), (stage(u64::MAX >> 2), 7)]);
    let mut set = CursorSet::default();
    let mut partial = Vec::new();
    let mut changed = false;
    apply(&bytes, &mut partial, &[ACCEPTED], &mut set, &mut changed).unwrap();
    assert!(changed);
    assert_eq!(set.iter().collect::<Vec<_>>(), [(ACCEPTED, 6)]);
}

/// A reserved level is rejected even if its record is incomplete.
#[test]
fn reserved_levels_are_violations() {
    for level in 6..=15 {
        let mut set = CursorSet::default();
        let mut partial = Vec::new();
        let mut changed = false;
        let found = apply(
            &[2, 3, level],
            &mut partial,
            &[ACCEPTED],
            &mut set,
            &mut changed,
        );
        let level = u64::from(level);
        assert_eq!(found, Err(DecodeError::ReservedLevel { level }));
    }
}

fn any_level() -> impl Strategy<Value = CursorLevel> {
    prop_oneof![
        (0_u64..=5).prop_map(|known| CursorLevel::from_wire(known).unwrap()),
        (16_u64..20).prop_map(stage),
        (16_u64..(1 << 62)).prop_map(stage),
    ]
}

proptest! {
    #[test]
    fn decoding_is_independent_of_chunk_boundaries(
        records in proptest::collection::vec((any_level(), 0_u64..(1 << 62)), 0..20),
        cuts in proptest::collection::vec(0_usize..20, 0..60),
    ) {
        let levels: Vec<_> = (0..=5).chain(16..20).filter_map(CursorLevel::from_wire).collect();
        let mut expected = CursorSet::default();
        for (level, offset) in &records {
            if levels.contains(level) {
                expected.advance(*level, *offset);
            }
        }
        let mut bytes = Bytes::from(encoded(&records));
        let mut set = CursorSet::default();
        let mut partial = Vec::new();
        let mut changed = false;
        for len in cuts {
            let chunk = bytes.split_to(len.min(bytes.len()));
            apply(&chunk, &mut partial, &levels, &mut set, &mut changed).unwrap();
            prop_assert!(partial.len() < weida_protocol::MAX_CURSOR_RECORD_LEN);
        }
        apply(&bytes, &mut partial, &levels, &mut set, &mut changed).unwrap();
        prop_assert!(partial.is_empty());
        prop_assert_eq!(changed, !expected.is_empty());
        prop_assert_eq!(set, expected);
    }
}
