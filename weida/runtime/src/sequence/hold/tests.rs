//! What is held, for how long, and what ends it.

use proptest::prelude::*;

use super::*;

/// Numbers that left, with the gap they reported.
type Out = Vec<(u64, Option<(u64, u64)>)>;

fn arrive(hold: &mut Hold<u64>, scope: &str, number: u64) -> Out {
    let mut out = Vec::new();
    hold.arrive(scope.as_bytes(), number, number, number, |of, released| {
        assert!(
            of == scope.as_bytes()
                || released.gap.is_some()
                || out.iter().any(|(_, gap)| Option::is_some(gap))
        );
        out.push(seen(&released));
    });
    out
}

fn seen(released: &Released<u64>) -> (u64, Option<(u64, u64)>) {
    let gap = released.gap.map(|gap| (gap.expected, gap.seen));
    (released.item, gap)
}

fn plain(numbers: &[u64]) -> Out {
    numbers.iter().map(|number| (*number, None)).collect()
}

#[test]
fn a_scope_that_begins_at_zero_waits_for_its_first() {
    let mut out = Vec::new();
    let mut from_zero = |hold: &mut Hold<u64>, scope: &str, number: u64| {
        let release = |_: &[u8], released: Released<u64>| out.push(released.item);
        hold.arrive(scope.as_bytes(), 0, number, number, release);
        std::mem::take(&mut out)
    };
    let mut hold = Hold::new(1, 8);
    assert_eq!(from_zero(&mut hold, "/a", 2), []);
    assert_eq!(from_zero(&mut hold, "/a", 1), []);
    assert_eq!(from_zero(&mut hold, "/a", 0), [0, 1, 2]);
    // The table is full: what is new may be what was forgotten.
    assert_eq!(from_zero(&mut hold, "/b", 7), [7]);
    assert_eq!(from_zero(&mut hold, "/b", 8), [8]);
}

#[test]
fn what_waits_for_a_first_is_let_go_with_its_gap_and_nothing_else() {
    let mut hold = Hold::new(8, 8);
    let mut out = Out::new();
    for number in [2, 1, 4] {
        hold.arrive(b"/a", 0, number, number, |_, released| {
            out.push(seen(&released));
        });
    }
    assert_eq!(out, plain(&[]));
    assert_eq!(arrive(&mut hold, "/b", 0), plain(&[0]));
    assert_eq!(arrive(&mut hold, "/b", 2), plain(&[]));
    hold.skip_firsts(|_, released| out.push(seen(&released)));
    assert_eq!(out, [(1, Some((0, 1))), (2, None)]);
    assert_eq!(hold.held(), 2, "4 waits for 3 now, and /b for its 1");
}

#[test]
fn gs_5_a_later_number_waits_for_the_earlier_and_the_run_follows() {
    let mut hold = Hold::new(8, 8);
    assert_eq!(arrive(&mut hold, "/a", 0), plain(&[0]));
    assert_eq!(arrive(&mut hold, "/a", 2), plain(&[]));
    assert_eq!(arrive(&mut hold, "/a", 4), plain(&[]));
    assert_eq!(arrive(&mut hold, "/b", 0), plain(&[0]), "another scope");
    assert_eq!(arrive(&mut hold, "/a", 1), plain(&[1, 2]));
    assert_eq!(hold.held(), 1);
    assert_eq!(arrive(&mut hold, "/a", 3), plain(&[3, 4]));
    assert_eq!(hold.held(), 0);
}

#[test]
fn the_first_number_sets_the_position_and_lower_ones_go_at_once() {
    let mut hold = Hold::new(8, 8);
    assert_eq!(arrive(&mut hold, "/a", 7), plain(&[7]));
    assert_eq!(arrive(&mut hold, "/a", 3), plain(&[3]));
    assert_eq!(arrive(&mut hold, "/a", 7), plain(&[7]), "a duplicate");
    assert_eq!(arrive(&mut hold, "/a", 9), plain(&[]));
    assert_eq!(
        arrive(&mut hold, "/a", 9),
        plain(&[9]),
        "a duplicate of a buffered message"
    );
    assert_eq!(arrive(&mut hold, "/a", 8), plain(&[8, 9]));
}

#[test]
fn gs_5_inv_6_at_the_bound_the_widest_scope_releases_its_oldest_with_its_gap() {
    let mut hold = Hold::new(8, 3);
    for scope in ["/a", "/b"] {
        arrive(&mut hold, scope, 0);
    }
    arrive(&mut hold, "/b", 9);
    assert_eq!(arrive(&mut hold, "/a", 4), plain(&[]));
    assert_eq!(arrive(&mut hold, "/a", 3), plain(&[]));
    // The fourth: "/a" holds most, and 4 follows 3 without a hole.
    let out = arrive(&mut hold, "/a", 7);
    assert_eq!(out, [(3, Some((1, 3))), (4, None)]);
    assert_eq!(hold.held(), 2);
    // What was given up and comes after all moves nothing.
    assert_eq!(arrive(&mut hold, "/a", 1), plain(&[1]));
    assert_eq!(arrive(&mut hold, "/a", 5), plain(&[5]));
}

#[test]
fn a_hold_of_nothing_reports_gaps_and_holds_nothing() {
    let mut hold = Hold::new(8, 0);
    arrive(&mut hold, "/a", 0);
    assert_eq!(arrive(&mut hold, "/a", 2), [(2, Some((1, 2)))]);
    assert_eq!(arrive(&mut hold, "/a", 3), plain(&[3]));
}

#[test]
fn inv_6_a_scope_that_holds_is_never_dropped_and_others_pass_untracked() {
    let mut hold = Hold::new(2, 8);
    for scope in ["/a", "/b"] {
        arrive(&mut hold, scope, 0);
        arrive(&mut hold, scope, 2);
    }
    for n in 0..1000 {
        let passing = format!("/{n}");
        assert_eq!(arrive(&mut hold, &passing, 5), plain(&[5]));
        assert_eq!(arrive(&mut hold, &passing, 3), plain(&[3]));
    }
    assert_eq!((hold.scopes(), hold.held()), (2, 2));
    assert_eq!(arrive(&mut hold, "/a", 1), plain(&[1, 2]));
    // Nothing is held there any more, so the place may be given away.
    assert_eq!(arrive(&mut hold, "/c", 0), plain(&[0]));
    assert_eq!(arrive(&mut hold, "/b", 1), plain(&[1, 2]));
}

#[test]
fn a_number_that_passes_by_is_not_waited_for() {
    let mut hold = Hold::new(8, 8);
    for number in [0, 2, 3, 5] {
        arrive(&mut hold, "/a", number);
    }
    let mut out = Vec::new();
    let mut pass = |scope: &[u8], number| {
        hold.pass(scope, number, |_, released| out.push(seen(&released)));
    };
    pass(b"/unknown", 0);
    pass(b"/a", 0);
    pass(b"/a", 4);
    pass(b"/a", 1);
    assert_eq!(out, plain(&[2, 3]));
    assert_eq!((hold.held(), hold.scopes()), (1, 1));
}

#[test]
fn the_end_releases_everything_in_order() {
    let mut hold = Hold::new(8, 8);
    for number in [0, 5, 3, 2] {
        arrive(&mut hold, "/a", number);
    }
    let mut out = Vec::new();
    hold.release_all(|_, released| out.push(seen(&released)));
    assert_eq!(out, [(2, Some((1, 2))), (3, None), (5, Some((4, 5)))]);
    assert_eq!(hold.held(), 0);
}

#[test]
fn the_last_number_there_is_does_no_harm() {
    let mut hold = Hold::new(8, 8);
    arrive(&mut hold, "/a", u64::MAX - 1);
    assert_eq!(arrive(&mut hold, "/a", u64::MAX), plain(&[u64::MAX]));
    assert_eq!(arrive(&mut hold, "/a", u64::MAX), plain(&[u64::MAX]));
}

proptest! {
    /// Whatever arrives in whatever order: everything is released exactly once,
    /// the hold keeps its bounds, and only an arrival below the position, or one
    /// that says what is missing, leaves its turn.
    #[test]
    fn inv_6_nothing_is_lost_and_nothing_grows(
        arrivals in proptest::collection::vec((0_u8..5, 0_u64..12), 0..300),
        max_scopes in 0_usize..4,
        max_held in 0_usize..6,
    ) {
        let mut hold = Hold::new(max_scopes, max_held);
        let mut out = Vec::new();
        for (nth, (scope, number)) in arrivals.iter().enumerate() {
            hold.arrive(&[*scope], *number, *number, (nth, *number), |_, released| out.push(released));
            prop_assert!(hold.held() <= max_held);
            prop_assert!(hold.scopes() <= max_scopes);
        }
        hold.release_all(|_, released| out.push(released));
        prop_assert_eq!(hold.held(), 0);
        for released in &out {
            if let Some(gap) = released.gap {
                prop_assert_eq!(gap.seen, released.item.1);
                prop_assert!(gap.missed() > 0);
            }
        }
        let mut nths: Vec<_> = out.iter().map(|released| released.item.0).collect();
        nths.sort_unstable();
        prop_assert_eq!(nths, (0..arrivals.len()).collect::<Vec<_>>());
    }

    /// Within the bound any shuffle of a run comes out in order.
    #[test]
    fn gs_5_a_shuffled_run_comes_out_in_order(
        run in Just((1..40_u64).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let mut hold = Hold::new(4, 64);
        let mut out = arrive(&mut hold, "/a", 0);
        for number in run {
            out.extend(arrive(&mut hold, "/a", number));
        }
        prop_assert_eq!(out, plain(&(0..40).collect::<Vec<_>>()));
    }
}
