//! A seeded simulation of the state machine in virtual time.
//!
//! A model queue feeds one route to model consumers, through a model store. The seed determines the
//! route's settings and a sequence of faults. The invariants of `docs/guides/delivery.md` are
//! checked after every step, and then again while the faults are repaired.
//!
//! `WEIDA_SEED=n` replays one seed and prints its steps. `WEIDA_SEEDS=n` runs the first `n`.

mod model;

use std::time::Duration;

use self::model::{Fault, Simulation, Violation};

const DEFAULT_SEEDS: u64 = 40;
/// The number of seeds within which each injected fault must be detected.
const DETECTION_SEEDS: u64 = 150;

fn env_number(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect("a number"))
}

fn simulate(seed: u64, fault: Option<Fault>) -> Result<(), Violation> {
    let mut simulation = Simulation::new(seed, fault, env_number("WEIDA_SEED").is_some());
    for _ in 0..400 {
        simulation.random_step()?;
    }
    // One consumer stays disconnected for longer than every timer, and must not block the others.
    simulation.repair(true);
    simulation.run_until(
        Duration::from_secs(600),
        Simulation::have_healthy_keys_finished,
    )?;
    simulation.repair(false);
    simulation.run_until(Duration::from_secs(600), Simulation::has_finished)?;
    simulation.check_end()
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
            failures.push(format!("{violation:?}; replay with WEIDA_SEED={seed}"));
        }
        if failures.len() == 10 {
            break;
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn simulation_detects_injected_faults() {
    type IsExpected = fn(&Violation) -> bool;
    let faults: [(Fault, IsExpected); 8] = [
        (Fault::UncertainCountsAsRejection, |v| {
            matches!(v, Violation::DeadLetter(..))
        }),
        (Fault::OrderIsNotRestored, |v| {
            matches!(v, Violation::NotResent(_))
        }),
        (Fault::NoSubscriberCountsAsDelivered, |v| {
            matches!(v, Violation::Lost(_))
        }),
        (Fault::AppendIsNotSynced, |v| {
            matches!(v, Violation::Lost(_))
        }),
        (Fault::SpoolIsReadBackwards, |v| {
            matches!(v, Violation::OutOfOrder(..))
        }),
        (Fault::SlowDeliveryIsResent, |v| {
            matches!(v, Violation::Duplicate(_))
        }),
        (Fault::FullQueueCountsAsRejection, |v| {
            matches!(v, Violation::DeadLetter(..))
        }),
        (Fault::WaitingKeyIsNeverSpooled, |v| {
            matches!(v, Violation::Stalled(_))
        }),
    ];
    for (fault, is_expected) in faults {
        let mut violations =
            (0..DETECTION_SEEDS).filter_map(|seed| simulate(seed, Some(fault)).err());
        assert!(
            violations.any(|violation| is_expected(&violation)),
            "{fault:?} was not detected"
        );
    }
}
