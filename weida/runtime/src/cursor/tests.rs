use bytes::Bytes;
use proptest::prelude::*;
use weida_core::{Acknowledgement, CursorLevel};
use weida_protocol::caps::MAX_REPORT_LEVELS;
use weida_protocol::{CursorRecord, DecodeError, encode_cursor_record};

use super::CursorSet;
use super::incoming::apply;

const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

fn stage(value: u64) -> CursorLevel {
    CursorLevel::application(value).unwrap()
}

/// Forward moves are news; repeats and steps back are none. `[wire 14]`
#[test]
fn wire_14_a_level_only_moves_forward() {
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
    // Ascending, whatever order they came in.
    assert_eq!(
        set.iter().collect::<Vec<_>>(),
        [(ACCEPTED, 8), (stage(20), 0)]
    );
    assert_eq!(
        format!("{set:?}"),
        "{Known(Accepted): 8, Application(20): 0}"
    );
}

/// The set is a fixed table of 16 levels. `[weida INV-11]`
#[test]
fn inv_11_a_set_holds_what_one_transfer_may_order() {
    let mut set = CursorSet::default();
    for at in 0..MAX_REPORT_LEVELS as u64 {
        assert!(set.advance(stage(40 - at), at));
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

/// What was not ordered is harmless and not kept.
#[test]
fn wire_14_unordered_levels_are_harmless() {
    let bytes = encoded(&[(stage(16), 5), (ACCEPTED, 6), (stage(u64::MAX >> 2), 7)]);
    let (mut set, mut cut, mut news) = (CursorSet::default(), Vec::new(), false);
    apply(&bytes, &mut cut, &[ACCEPTED], &mut set, &mut news).unwrap();
    assert!(news);
    assert_eq!(set.iter().collect::<Vec<_>>(), [(ACCEPTED, 6)]);
}

/// A reserved level is a violation as soon as it is there, whole or cut.
#[test]
fn wire_14_reserved_levels_are_violations() {
    for level in 6..=15 {
        let (mut set, mut cut, mut news) = (CursorSet::default(), Vec::new(), false);
        let found = apply(&[2, 3, level], &mut cut, &[ACCEPTED], &mut set, &mut news);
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
    /// Where reads happen to split is invisible to whoever reads the report.
    #[test]
    fn chunking_is_invisible(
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
        let (mut set, mut cut, mut news) = (CursorSet::default(), Vec::new(), false);
        for at in cuts {
            let piece = bytes.split_to(at.min(bytes.len()));
            apply(&piece, &mut cut, &levels, &mut set, &mut news).unwrap();
            prop_assert!(cut.len() < weida_protocol::MAX_CURSOR_RECORD_LEN);
        }
        apply(&bytes, &mut cut, &levels, &mut set, &mut news).unwrap();
        prop_assert!(cut.is_empty());
        prop_assert_eq!(news, !expected.is_empty());
        prop_assert_eq!(set, expected);
    }
}
