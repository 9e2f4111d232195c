//! Tests for the reorder buffer.

use proptest::prelude::*;

use super::*;

/// Released numbers with their gaps.
type Releases = Vec<(u64, Option<(u64, u64)>)>;

fn insert(buffer: &mut ReorderBuffer<u64>, scope: &str, number: u64) -> Releases {
    let mut out = Vec::new();
    buffer.insert(
        scope.as_bytes(),
        number,
        number,
        number,
        |released_scope, released| {
            assert!(
                released_scope == scope.as_bytes()
                    || released.gap.is_some()
                    || out.iter().any(|(_, gap)| Option::is_some(gap))
            );
            out.push(to_tuple(&released));
        },
    );
    out
}

fn to_tuple(released: &Released<u64>) -> (u64, Option<(u64, u64)>) {
    let gap = released.gap.map(|gap| (gap.expected, gap.seen));
    (released.item, gap)
}

fn without_gaps(numbers: &[u64]) -> Releases {
    numbers.iter().map(|number| (*number, None)).collect()
}

#[test]
fn scope_starting_at_zero_waits_for_number_zero() {
    let mut out = Vec::new();
    let mut from_zero = |buffer: &mut ReorderBuffer<u64>, scope: &str, number: u64| {
        let release = |_: &[u8], released: Released<u64>| out.push(released.item);
        buffer.insert(scope.as_bytes(), 0, number, number, release);
        std::mem::take(&mut out)
    };
    let mut buffer = ReorderBuffer::new(1, 8);
    assert_eq!(from_zero(&mut buffer, "/a", 2), [0_u64; 0]);
    assert_eq!(from_zero(&mut buffer, "/a", 1), [0_u64; 0]);
    assert_eq!(from_zero(&mut buffer, "/a", 0), [0, 1, 2]);
    // The table is full, so a new scope may have been evicted earlier.
    assert_eq!(from_zero(&mut buffer, "/b", 7), [7]);
    assert_eq!(from_zero(&mut buffer, "/b", 8), [8]);
}

#[test]
fn skipping_zero_releases_only_scopes_that_wait_for_it() {
    let mut buffer = ReorderBuffer::new(8, 8);
    let mut out = Releases::new();
    for number in [2, 1, 4] {
        buffer.insert(b"/a", 0, number, number, |_, released| {
            out.push(to_tuple(&released));
        });
    }
    assert_eq!(out, without_gaps(&[]));
    assert_eq!(insert(&mut buffer, "/b", 0), without_gaps(&[0]));
    assert_eq!(insert(&mut buffer, "/b", 2), without_gaps(&[]));
    buffer.skip_zero(|_, released| out.push(to_tuple(&released)));
    assert_eq!(out, [(1, Some((0, 1))), (2, None)]);
    assert_eq!(buffer.len(), 2, "/a still buffers 4 and /b buffers 2");
}

#[test]
fn later_numbers_wait_for_earlier_ones() {
    let mut buffer = ReorderBuffer::new(8, 8);
    assert_eq!(insert(&mut buffer, "/a", 0), without_gaps(&[0]));
    assert_eq!(insert(&mut buffer, "/a", 2), without_gaps(&[]));
    assert_eq!(insert(&mut buffer, "/a", 4), without_gaps(&[]));
    assert_eq!(
        insert(&mut buffer, "/b", 0),
        without_gaps(&[0]),
        "another scope"
    );
    assert_eq!(insert(&mut buffer, "/a", 1), without_gaps(&[1, 2]));
    assert_eq!(buffer.len(), 1);
    assert_eq!(insert(&mut buffer, "/a", 3), without_gaps(&[3, 4]));
    assert_eq!(buffer.len(), 0);
}

#[test]
fn first_number_starts_the_scope_and_lower_ones_pass_through() {
    let mut buffer = ReorderBuffer::new(8, 8);
    assert_eq!(insert(&mut buffer, "/a", 7), without_gaps(&[7]));
    assert_eq!(insert(&mut buffer, "/a", 3), without_gaps(&[3]));
    assert_eq!(
        insert(&mut buffer, "/a", 7),
        without_gaps(&[7]),
        "a duplicate"
    );
    assert_eq!(insert(&mut buffer, "/a", 9), without_gaps(&[]));
    assert_eq!(
        insert(&mut buffer, "/a", 9),
        without_gaps(&[9]),
        "a duplicate of a buffered message"
    );
    assert_eq!(insert(&mut buffer, "/a", 8), without_gaps(&[8, 9]));
}

#[test]
fn overflow_releases_the_lowest_message_of_the_largest_scope() {
    let mut buffer = ReorderBuffer::new(8, 3);
    for scope in ["/a", "/b"] {
        insert(&mut buffer, scope, 0);
    }
    insert(&mut buffer, "/b", 9);
    assert_eq!(insert(&mut buffer, "/a", 4), without_gaps(&[]));
    assert_eq!(insert(&mut buffer, "/a", 3), without_gaps(&[]));
    // The fourth message overflows the buffer. "/a" has the most, and 4 directly follows 3.
    let out = insert(&mut buffer, "/a", 7);
    assert_eq!(out, [(3, Some((1, 3))), (4, None)]);
    assert_eq!(buffer.len(), 2);
    // A skipped number that arrives late does not change the expected number.
    assert_eq!(insert(&mut buffer, "/a", 1), without_gaps(&[1]));
    assert_eq!(insert(&mut buffer, "/a", 5), without_gaps(&[5]));
}

#[test]
fn zero_capacity_only_reports_gaps() {
    let mut buffer = ReorderBuffer::new(8, 0);
    insert(&mut buffer, "/a", 0);
    assert_eq!(insert(&mut buffer, "/a", 2), [(2, Some((1, 2)))]);
    assert_eq!(insert(&mut buffer, "/a", 3), without_gaps(&[3]));
}

#[test]
fn scopes_with_buffered_messages_are_never_evicted() {
    let mut buffer = ReorderBuffer::new(2, 8);
    for scope in ["/a", "/b"] {
        insert(&mut buffer, scope, 0);
        insert(&mut buffer, scope, 2);
    }
    for n in 0..1000 {
        let short_lived = format!("/{n}");
        assert_eq!(insert(&mut buffer, &short_lived, 5), without_gaps(&[5]));
        assert_eq!(insert(&mut buffer, &short_lived, 3), without_gaps(&[3]));
    }
    assert_eq!((buffer.scope_count(), buffer.len()), (2, 2));
    assert_eq!(insert(&mut buffer, "/a", 1), without_gaps(&[1, 2]));
    // "/a" has no buffered messages now, so it can be evicted.
    assert_eq!(insert(&mut buffer, "/c", 0), without_gaps(&[0]));
    assert_eq!(insert(&mut buffer, "/b", 1), without_gaps(&[1, 2]));
}

#[test]
fn skipped_number_is_not_waited_for() {
    let mut buffer = ReorderBuffer::new(8, 8);
    for number in [0, 2, 3, 5] {
        insert(&mut buffer, "/a", number);
    }
    let mut out = Vec::new();
    let mut skip = |scope: &[u8], number| {
        buffer.skip_number(scope, number, |_, released| out.push(to_tuple(&released)));
    };
    skip(b"/unknown", 0);
    skip(b"/a", 0);
    skip(b"/a", 4);
    skip(b"/a", 1);
    assert_eq!(out, without_gaps(&[2, 3]));
    assert_eq!((buffer.len(), buffer.scope_count()), (1, 1));
}

#[test]
fn release_all_delivers_in_order_with_gaps() {
    let mut buffer = ReorderBuffer::new(8, 8);
    for number in [0, 5, 3, 2] {
        insert(&mut buffer, "/a", number);
    }
    let mut out = Vec::new();
    buffer.release_all(|_, released| out.push(to_tuple(&released)));
    assert_eq!(out, [(2, Some((1, 2))), (3, None), (5, Some((4, 5)))]);
    assert_eq!(buffer.len(), 0);
}

#[test]
fn maximum_sequence_number_does_not_overflow() {
    let mut buffer = ReorderBuffer::new(8, 8);
    insert(&mut buffer, "/a", u64::MAX - 1);
    assert_eq!(
        insert(&mut buffer, "/a", u64::MAX),
        without_gaps(&[u64::MAX])
    );
    assert_eq!(
        insert(&mut buffer, "/a", u64::MAX),
        without_gaps(&[u64::MAX])
    );
}

proptest! {
    #[test]
    fn every_message_is_released_once_within_the_limits(
        messages in proptest::collection::vec((0_u8..5, 0_u64..12), 0..300),
        max_scopes in 0_usize..4,
        max_held in 0_usize..6,
    ) {
        let mut buffer = ReorderBuffer::new(max_scopes, max_held);
        let mut out = Vec::new();
        for (index, (scope, number)) in messages.iter().enumerate() {
            buffer.insert(&[*scope], *number, *number, (index, *number), |_, released| out.push(released));
            prop_assert!(buffer.len() <= max_held);
            prop_assert!(buffer.scope_count() <= max_scopes);
        }
        buffer.release_all(|_, released| out.push(released));
        prop_assert_eq!(buffer.len(), 0);
        for released in &out {
            if let Some(gap) = released.gap {
                prop_assert_eq!(gap.seen, released.item.1);
                prop_assert!(gap.missed() > 0);
            }
        }
        let mut indices: Vec<_> = out.iter().map(|released| released.item.0).collect();
        indices.sort_unstable();
        prop_assert_eq!(indices, (0..messages.len()).collect::<Vec<_>>());
    }

    #[test]
    fn shuffled_messages_are_released_in_order(
        run in Just((1..40_u64).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let mut buffer = ReorderBuffer::new(4, 64);
        let mut out = insert(&mut buffer, "/a", 0);
        for number in run {
            out.extend(insert(&mut buffer, "/a", number));
        }
        prop_assert_eq!(out, without_gaps(&(0..40).collect::<Vec<_>>()));
    }
}
