//! A seeded simulation of the guarantees, in virtual time.
//!
//! Each seed runs one [kind of plan](PlanKind), as a direct route or split at a path with up to three
//! readers, through outages, pauses, reloads and crashes. The [`oracle`] does not know which of the two
//! it watches, so every reader has to give what a direct route gives.
//!
//! A second run gives the path several writers of different kinds, which come and go during a backlog.
//! In half of its seeds, peers are among them.
//!
//! `WEIDA_SEED=n` replays one seed and prints its steps. `WEIDA_SEEDS=n` runs the first `n`.

mod gateway;
mod oracle;
mod world;

use weida_engine::engine::PlanKind;

use self::oracle::{Promise, Violation};
use self::world::{Fault, Setup, World};

/// Each kind runs directly and through a path, with and without faults.
const SEEDS_PER_KIND: u64 = 4;
const SEEDS_WITH_SEVERAL_WRITERS: u64 = 100;
const RANDOM_STEPS: u32 = 200;

fn env_number(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect("a number"))
}

fn simulate(seed: u64, setup: Setup, fault: Option<Fault>) -> Result<(), Violation> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut world = World::new(seed, setup, fault, env_number("WEIDA_SEED").is_some());
        for _ in 0..RANDOM_STEPS {
            world.random_step().await?;
        }
        world.outlast_first_reader().await?;
        world.finish().await
    })
}

fn default_seeds() -> u64 {
    PlanKind::simulated().len() as u64 * SEEDS_PER_KIND
}

fn check_seeds(count: u64, setup: fn(u64) -> Setup) {
    let seeds = match env_number("WEIDA_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("WEIDA_SEEDS").unwrap_or(count),
    };
    let failures = seeds.filter_map(|seed| {
        let violation = simulate(seed, setup(seed), None).err()?;
        Some(format!("{violation}; replay with WEIDA_SEED={seed}"))
    });
    let failures = Vec::from_iter(failures.take(20));
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn every_plan_keeps_its_guarantees_directly_and_through_a_path() {
    check_seeds(default_seeds(), Setup::of);
}

#[test]
fn messages_keep_their_guarantee_and_order_while_writers_come_and_go() {
    check_seeds(SEEDS_WITH_SEVERAL_WRITERS, |_| Setup::SEVERAL_WRITERS);
}

#[test]
fn oracle_detects_a_backlog_that_takes_the_guarantee_of_the_remaining_writers() {
    let fault = Some(Fault::BacklogFollowsWriters);
    let seeds = 0..SEEDS_WITH_SEVERAL_WRITERS;
    let mut violations =
        seeds.filter_map(|seed| simulate(seed, Setup::SEVERAL_WRITERS, fault).err());
    assert!(violations.any(|violation| violation.promise == Promise::NothingIsLost));
}

#[test]
fn oracle_detects_a_fault_in_each_guarantee_and_in_the_path() {
    for (fault, promise) in [
        (Fault::DoubtIsNotResent, Promise::NothingIsLost),
        (Fault::UnsentIsNotKept, Promise::NothingIsLost),
        (Fault::UntilSentIsResent, Promise::NoResend),
        (Fault::AtMostOnceIsResent, Promise::NoResend),
        (Fault::BestEffortIsKept, Promise::DeadLettersHaveCauses),
        (Fault::LifetimeIsIgnored, Promise::NothingIsSentLate),
        (Fault::WriterDoesNotWait, Promise::NothingIsLost),
        (Fault::ReaderNeverSpools, Promise::ReadersAreIndependent),
        (Fault::ReaderAlwaysSpools, Promise::BacklogStaysAtSource),
    ] {
        let seeds = (0..default_seeds() * 4).filter(|seed| fault.applies_to(*seed));
        let mut violations =
            seeds.filter_map(|seed| simulate(seed, Setup::of(seed), Some(fault)).err());
        assert!(
            violations.any(|violation| violation.promise == promise),
            "{fault:?} was not detected"
        );
    }
}
