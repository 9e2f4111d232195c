//! A seeded simulation of the state machine in virtual time.
//!
//! The [`world`] runs one route, with settings and faults that the seed determines, and then repairs
//! the faults. It records the [`history`] that can be observed from outside the route. The
//! [`checker`] compares that history with `docs/guides/delivery.md`.
//!
//! `WEIDA_SEED=n` replays one seed and prints its steps. `WEIDA_SEEDS=n` runs the first `n`.

mod checker;
mod history;
mod world;

use self::checker::{Checker, Promise, Violation};
use self::world::{Fault, World, is_absent_key};

const RANDOM_STEPS: u32 = 400;
/// The steps within which a route must recover after a repair: ten minutes.
const RECOVERY_STEPS: u32 = 6000;
const DEFAULT_SEEDS: u64 = 60;
/// The number of seeds within which each injected fault must be detected.
const DETECTION_SEEDS: u64 = 150;

fn env_number(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect("a number"))
}

fn check_history(world: &mut World, checker: &mut Checker) -> Result<(), Violation> {
    let mut history = world.take_history().into_iter();
    history.try_for_each(|(at, event)| checker.observe(at, event))
}

/// Runs the world without new faults until `promise` holds.
fn run_until(
    world: &mut World,
    checker: &mut Checker,
    promise: fn(&World, &Checker) -> Result<(), Violation>,
) -> Result<(), Violation> {
    for step in 0..RECOVERY_STEPS {
        world.healthy_step(step);
        check_history(world, checker)?;
        if promise(world, checker).is_ok() {
            return Ok(());
        }
    }
    world.log_route();
    promise(world, checker)
}

fn simulate(seed: u64, fault: Option<Fault>) -> Result<(), Violation> {
    let mut world = World::new(seed, fault, env_number("WEIDA_SEED").is_some());
    let mut checker = Checker::default();
    for _ in 0..RANDOM_STEPS {
        world.random_step();
        check_history(&mut world, &mut checker)?;
    }
    // Some consumers stay disconnected for longer than every timer, and must not block the others.
    world.repair(true);
    run_until(&mut world, &mut checker, |_, checker| {
        checker.keys_do_not_wait_for(is_absent_key)
    })?;
    world.repair(false);
    run_until(&mut world, &mut checker, |world, checker| {
        checker.everything_finishes(world.backlog())
    })?;
    checker.newest_arrives_last()
}

#[test]
fn route_keeps_the_delivery_contract_under_random_faults() {
    let seeds = match env_number("WEIDA_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("WEIDA_SEEDS").unwrap_or(DEFAULT_SEEDS),
    };
    let mut failures = Vec::new();
    for seed in seeds {
        if seed > 0 && seed % 50_000 == 0 {
            eprintln!("{seed} seeds run; failures: {failures:?}");
        }
        let result = std::panic::catch_unwind(|| simulate(seed, None));
        let result = result.unwrap_or_else(|_| panic!("panic; replay with WEIDA_SEED={seed}"));
        if let Err(violation) = result {
            failures.push(format!("{violation}; replay with WEIDA_SEED={seed}"));
        }
        if failures.len() == 10 {
            break;
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn simulation_detects_injected_faults() {
    // To save time, each search starts at a seed that has shown the fault before.
    let faults = [
        (
            Fault::UncertainCountsAsRejection,
            Promise::WaitingIsNotFailing,
            1,
        ),
        (Fault::OrderIsNotRestored, Promise::NewestArrivesLast, 103),
        (
            Fault::NoSubscriberCountsAsDelivered,
            Promise::ReleasedOnlyWhenSafe,
            0,
        ),
        (Fault::AppendIsNotSynced, Promise::ReleasedOnlyWhenSafe, 0),
        (Fault::SpoolIsReadBackwards, Promise::KeysKeepTheirOrder, 5),
        (Fault::SlowDeliveryIsResent, Promise::NoNeedlessDuplicate, 0),
        (
            Fault::FullQueueCountsAsRejection,
            Promise::WaitingIsNotFailing,
            0,
        ),
        (
            Fault::WaitingKeyIsNeverSpooled,
            Promise::KeysDoNotWaitForEachOther,
            0,
        ),
        (
            Fault::PauseStopsOnlyTheInput,
            Promise::PauseStopsTheRoute,
            1,
        ),
        (
            Fault::NewestIsDropped,
            Promise::DropsOnlyTheOldestWhenFull,
            1,
        ),
        (Fault::TimeoutIsIgnored, Promise::NothingIsSentLate, 30),
        (Fault::DeadlineIsIgnored, Promise::NothingIsSentLate, 0),
        (Fault::SenderIsTheTopic, Promise::SendersKeepTheirOrder, 0),
        (Fault::LiveIsSpooled, Promise::LiveMessagesPassTheSpool, 0),
    ];
    for (fault, promise, first_seed) in faults {
        let seeds = first_seed..first_seed + DETECTION_SEEDS;
        let mut violations = seeds.filter_map(|seed| simulate(seed, Some(fault)).err());
        assert!(
            violations.any(|violation| violation.promise == promise),
            "{fault:?} was not detected"
        );
    }
}
