//! The size and the faults of a run.
//!
//! `compat-tests/long` describes the environment variables.

use std::path::PathBuf;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use weida_testkit::{bin, is_long};

use super::faults::Fault;

#[derive(Clone)]
pub(super) struct Plan {
    /// Distinguishes clusters that run at the same time.
    pub(super) subnet: u8,
    pub(super) gateway: PathBuf,
    pub(super) seed: u64,
    pub(super) devices: usize,
    pub(super) lease: Duration,
    /// The interval of the fastest clients, which sets the resolution of the measured pauses.
    pub(super) pace: Duration,
    /// The time from one fault to the next, unless the recovery takes longer.
    pub(super) period: Duration,
    pub(super) faults: Vec<Fault>,
}

pub(super) fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    let parsed = std::env::var(name).ok()?.parse();
    Some(parsed.unwrap_or_else(|_| panic!("{name} is invalid")))
}

/// Returns one long plan, or several short ones that share the faults and run at the same time.
pub(super) fn plans() -> Vec<Plan> {
    use Fault::*;
    let seed = setting("WEIDA_SEED").unwrap_or_else(|| if is_long() { rand::random() } else { 1 });
    let mut rng = StdRng::seed_from_u64(seed);
    let mut base = Plan {
        subnet: 0,
        gateway: setting("WEIDA_CLUSTER_GATEWAY").unwrap_or_else(|| bin("weida-gateway").unwrap()),
        seed,
        devices: 6,
        pace: Duration::from_millis(500),
        lease: Duration::from_secs(5),
        period: Duration::ZERO,
        faults: Vec::new(),
    };
    if is_long() {
        base.devices = 3000;
        base.pace = Duration::from_millis(200);
        base.lease = Duration::from_secs(20);
        base.period = Duration::from_secs(30);
        base.faults.extend(Fault::ALL);
        base.faults.extend(Fault::ALL.sample(&mut rng, 5));
        base.faults.shuffle(&mut rng);
    }
    base.devices = setting("WEIDA_CLUSTER_CLIENTS").unwrap_or(base.devices);
    if let Some(names) = setting::<String>("WEIDA_CLUSTER_FAULTS") {
        let find = |name| {
            Fault::ALL
                .into_iter()
                .find(|fault| format!("{fault:?}") == name)
        };
        let fault =
            |name| find(name).unwrap_or_else(|| panic!("{name} is not in {:?}", Fault::ALL));
        base.faults = names.split(',').map(fault).collect();
    }
    if !base.faults.is_empty() {
        return vec![base];
    }
    let parts: [&[Fault]; 4] = [
        &[KillGateway, DrainGateway, PauseGateway, LoseQuorum],
        &[KillStandby, CutGatewayFromGateways, RestartGateways],
        &[IsolateGateway, CutServerFromServers, WipeReplica],
        &[CutGatewayFromNats, PauseServer, TruncateReplica],
    ];
    let plan = |(subnet, faults): (u8, &[Fault])| Plan {
        subnet,
        faults: faults.to_vec(),
        ..base.clone()
    };
    (0..).zip(parts).map(plan).collect()
}
