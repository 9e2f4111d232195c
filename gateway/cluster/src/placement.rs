//! Decides which gateway should own each shard, and which should follow it.
//!
//! Every gateway computes this from the same announcements, so no leader is needed. While their
//! views differ, a shard may have an additional follower or wait for its handover.

use std::cmp::Reverse;

/// The gateways that have a shard now. Gateways are numbered from 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Holders {
    /// The owner, unless it is overdue or is giving the shard up.
    pub(crate) owner: Option<usize>,
    pub(crate) followers: Vec<usize>,
}

/// The gateways that should have a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub(crate) target: usize,
    /// The target if that is not the owner yet, and otherwise the standby.
    pub(crate) follower: Option<usize>,
}

/// A shard for [`spread`] to assign.
struct Item<'a> {
    /// The shard stays with one of these gateways if the balance allows it.
    holders: &'a [usize],
    is_movable: bool,
}

/// Assigns the shards to `gateways` gateways. Without any, the result is empty.
///
/// A shard without an owner goes to its follower whatever the balance, because a new follower would
/// have to wait for the whole lease again. Without `rebalance`, only vacancies are filled.
pub(crate) fn place(shards: &[Holders], gateways: usize, rebalance: bool) -> Vec<Assignment> {
    let items = shards.iter().map(|shard| Item {
        holders: match shard.owner {
            Some(_) => shard.owner.as_slice(),
            None => &shard.followers,
        },
        is_movable: rebalance && shard.owner.is_some(),
    });
    let targets = spread(&Vec::from_iter(items), &Vec::from_iter(0..gateways));
    let mut assignments = Vec::from_iter(targets.into_iter().map(|target| Assignment {
        target,
        follower: Some(target),
    }));
    // Each owner's standbys are spread over the others, who thus share its load when it fails.
    for owner in 0..gateways {
        let stays =
            |at: &usize| shards[*at].owner == Some(owner) && assignments[*at].target == owner;
        let staying = Vec::from_iter((0..shards.len()).filter(stays));
        let items = staying.iter().map(|at| Item {
            holders: &shards[*at].followers,
            is_movable: rebalance,
        });
        let others = Vec::from_iter((1..gateways).map(|step| (owner + step) % gateways));
        let mut standbys = spread(&Vec::from_iter(items), &others).into_iter();
        for at in staying {
            assignments[at].follower = standbys.next();
        }
    }
    assignments
}

/// Returns a candidate for each item. It moves as few items as it takes for the loads to differ by
/// at most one. Ties go to the earlier candidate. Without candidates, the result is empty.
fn spread(items: &[Item<'_>], candidates: &[usize]) -> Vec<usize> {
    let slots = 0..candidates.len();
    let (mut loads, mut chosen) = (vec![0_usize; slots.len()], vec![0; items.len()]);
    // Items that leave no choice come first, and those without a holder last.
    let mut order = Vec::from_iter(0..items.len());
    order.sort_by_key(|at| (items[*at].holders.is_empty(), items[*at].holders.len()));
    for at in order {
        let is_new = |slot: usize| !items[at].holders.contains(&candidates[slot]);
        let best = (slots.clone()).min_by_key(|slot| (is_new(*slot), loads[*slot]));
        let Some(best) = best else { return Vec::new() };
        chosen[at] = best;
        loads[best] += 1;
    }
    while let Some(to) = slots.clone().min_by_key(|slot| loads[*slot])
        && let Some(at) = (0..items.len())
            .filter(|at| items[*at].is_movable && loads[chosen[*at]] > loads[to] + 1)
            .max_by_key(|at| (loads[chosen[*at]], Reverse(chosen[*at])))
    {
        loads[chosen[at]] -= 1;
        loads[to] += 1;
        chosen[at] = to;
    }
    chosen.into_iter().map(|slot| candidates[slot]).collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    /// Carries out a placement, and returns the number of shards that changed their owner.
    fn apply(shards: &mut [Holders], gateways: usize) -> usize {
        let assignments = place(shards, gateways, true);
        let mut moves = 0;
        for (shard, Assignment { target, follower }) in shards.iter_mut().zip(assignments) {
            moves += usize::from(shard.owner.replace(target) != Some(target));
            shard.followers = Vec::from_iter(follower.filter(|follower| *follower != target));
        }
        moves
    }

    fn difference(loads: impl Iterator<Item = usize> + Clone) -> usize {
        loads.clone().max().unwrap() - loads.min().unwrap()
    }

    #[test]
    fn any_placement_becomes_balanced_with_the_fewest_moves_and_then_stays() {
        let mut rng = StdRng::seed_from_u64(0);
        for _ in 0..200 {
            let (count, gateways) = (rng.random_range(1..=64), rng.random_range(2..8));
            let used = rng.random_range(1..=gateways);
            let mut shards = vec![Holders::default(); count];
            (shards.iter_mut()).for_each(|shard| shard.owner = Some(rng.random_range(0..used)));
            let load = |shards: &[Holders], gateway| {
                let owners = shards.iter().map(|shard| shard.owner);
                owners.filter(|owner| *owner == Some(gateway)).count()
            };
            let mut loads = Vec::from_iter((0..gateways).map(|gateway| load(&shards, gateway)));
            loads.sort_by_key(|load| Reverse(*load));
            let quota = |rank| count / gateways + usize::from(rank < count % gateways);
            let excess = (0..gateways).map(|rank| loads[rank].saturating_sub(quota(rank)));

            assert_eq!(apply(&mut shards, gateways), excess.sum::<usize>());
            assert_eq!(apply(&mut shards, gateways), 0);
            let settled = shards.clone();
            apply(&mut shards, gateways);
            assert_eq!(shards, settled);
            assert!(difference((0..gateways).map(|gateway| load(&shards, gateway))) <= 1);
            assert!(shards.iter().all(|shard| shard.followers.len() == 1));
            let standbys = (1..gateways).map(|standby| {
                let of_first = shards.iter().filter(|shard| shard.owner == Some(0));
                of_first
                    .filter(|shard| shard.followers == [standby])
                    .count()
            });
            assert!(difference(standbys) <= 1);
        }
    }

    #[test]
    fn shard_without_an_owner_keeps_its_follower_whatever_the_balance() {
        let orphan = Holders {
            owner: None,
            followers: vec![1],
        };
        let expected = Assignment {
            target: 1,
            follower: Some(1),
        };
        assert_eq!(place(&vec![orphan; 4], 3, true), [expected; 4]);
    }
}
