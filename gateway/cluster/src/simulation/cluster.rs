//! Tests of gateways that run a coordinator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep, timeout};
use weida_engine::MemoryStore;
use weida_engine::adapter::members::GatewayPhase;
use weida_engine::store::Batch;

use super::gateway::Gateway;
use super::{LEASE, Link, MAX_GATEWAYS, MEMBERS, STORE, Site, World, empty_store};
use crate::{Checkpoints, Restore, erase};

const SECOND: Duration = Duration::from_secs(1);

struct Cluster {
    world: Arc<Mutex<World>>,
    gateways: BTreeMap<usize, Gateway>,
}

impl Cluster {
    fn new(seed: u64, gateways: usize) -> Self {
        let mut cluster = Self {
            world: World::new(seed, 0.0),
            gateways: BTreeMap::new(),
        };
        (0..gateways).for_each(|index| cluster.start(index));
        cluster
    }

    async fn settled(gateways: usize) -> Self {
        let cluster = Self::new(0, gateways);
        cluster.settle().await;
        cluster
    }

    fn site(&self, index: usize) -> Site {
        Site::new(&self.world, index)
    }

    fn start(&mut self, index: usize) {
        let gateway = Gateway::start(&self.site(index), "a");
        self.gateways.insert(index, gateway);
    }

    async fn kill(&mut self, index: usize) {
        if let Some(gateway) = self.gateways.remove(&index) {
            gateway.kill().await;
        }
    }

    async fn drain(&mut self, index: usize) {
        let mut gateway = self.gateways.remove(&index).unwrap();
        gateway.leave.cancel();
        timeout(2 * SECOND, gateway.ended()).await.unwrap().unwrap();
    }

    /// Returns the error of an additional gateway.
    async fn refusal(&self, setting: &'static str) -> String {
        let mut gateway = Gateway::start(&self.site(MAX_GATEWAYS - 1), setting);
        let result = timeout(2 * SECOND, gateway.ended()).await.unwrap();
        result.unwrap_err().to_string()
    }

    fn active(&self) -> Option<usize> {
        self.world.lock().history.serving.first().copied()
    }

    /// Returns one of the standbys.
    fn standby(&self) -> usize {
        let mut indexes = self.gateways.keys().copied();
        indexes.find(|index| Some(*index) != self.active()).unwrap()
    }

    /// Returns the number of takeovers and of local copies so far.
    fn work(&self) -> (usize, usize) {
        let history = &self.world.lock().history;
        (history.takeovers, history.copies)
    }

    /// Returns whether a gateway is active, and all gateways report that one.
    fn has_active(&self) -> bool {
        let Some(active) = self.active() else {
            return false;
        };
        self.gateways.iter().all(|(index, gateway)| {
            gateway.status.borrow().active().is_some_and(|reported| {
                reported.name == active.to_string() && reported.is_self == (active == *index)
            })
        })
    }

    async fn expect_active_by(&self, deadline: Instant) {
        while !self.has_active() {
            assert!(Instant::now() < deadline, "active: {:?}", self.active());
            sleep(SECOND / 20).await;
        }
    }

    /// Waits for a lease, and checks that one gateway keeps serving while all others follow it.
    async fn settle(&self) {
        sleep(LEASE).await;
        let work = self.work();
        let acknowledged = self.world.lock().history.acknowledged;
        let end = self.world.lock().logs[STORE].end;
        sleep(LEASE / 2).await;
        assert_eq!(self.work(), work, "roles changed without a fault");
        assert!(self.world.lock().history.acknowledged > acknowledged);
        assert!(self.has_active(), "active: {:?}", self.active());
        for gateway in self.gateways.values() {
            let status = gateway.status.borrow();
            let own = status.own().unwrap();
            assert_eq!(own.state, GatewayPhase::Running);
            assert!(own.position >= end, "{status:?}");
            assert_eq!(status.problem, None);
        }
    }

    /// Returns whether every gateway reports the log as lost, and none serves.
    fn is_lost(&self) -> bool {
        let mut gateways = self.gateways.values();
        self.active().is_none()
            && gateways.all(|gateway| gateway.status.borrow().lost_log.is_some())
    }

    /// Restores the log on the gateway with the latest copy, or else on one without a copy.
    async fn restore(&self, has_copy: bool) -> bool {
        let gateways = self.gateways.iter();
        let saved = gateways.map(|(index, gateway)| (*index, gateway.status.borrow().checkpoints));
        let (index, mut checkpoints) = saved.max_by_key(|(_, saved)| saved.copy).unwrap();
        assert_eq!(checkpoints.copy, Some(checkpoints.known));
        // All gateways name one that has that copy.
        for (other, gateway) in &self.gateways {
            let status = gateway.status.borrow().clone();
            let lost = status.lost_log.unwrap();
            let named = &self.gateways[&lost.latest_copy.parse::<usize>().unwrap()];
            assert_eq!(named.status.borrow().checkpoints.copy, checkpoints.copy);
            let is_behind = status.checkpoints.copy < checkpoints.copy;
            assert_eq!(lost.is_later, is_behind, "{other}");
        }
        let mut source: Arc<MemoryStore> = empty_store();
        if has_copy {
            source = Arc::clone(&self.world.lock().history.latest_copies[&index]);
        } else {
            checkpoints.copy = None;
            self.world.lock().history.acknowledged.0 = 0;
        }
        let restore = Restore {
            log: self.site(index).log(STORE),
            source,
            checkpoints,
            lease: LEASE,
        };
        restore.run(Batch::new(), drop).await.unwrap()
    }

    async fn inject_fault(&mut self, rng: &mut StdRng, gateways: usize) {
        let index = match self.active() {
            Some(active) if rng.random_bool(0.5) => active,
            _ => rng.random_range(0..gateways),
        };
        let until = Instant::now() + Duration::from_millis(rng.random_range(500..35_000));
        match rng.random_range(0..10) {
            0 => (self.world.lock().logs.iter_mut()).for_each(|log| log.down_until = until),
            1 => {
                let log = [STORE, MEMBERS][rng.random_range(0..2)];
                self.world.lock().logs[log].down_until = until;
            }
            2 => self.world.lock().cut_until[index] = until,
            3 => {
                let paused_until = &mut self.world.lock().paused_until[index];
                *paused_until = until.max(*paused_until);
            }
            4 => {
                let log = &mut self.world.lock().logs[MEMBERS];
                log.truncate([1, log.end.div_ceil(2)][rng.random_range(0..2)]);
            }
            8 => self
                .world
                .lock()
                .block(index, rng.random(), Link::Down, until),
            9 => {
                let world = &mut *self.world.lock();
                world.block(index, true, Link::Down, until);
                world.cut_until[index] = until;
            }
            fault => {
                if let Some(gateway) = self.gateways.get(&index)
                    && fault == 5
                {
                    gateway.leave.cancel();
                    sleep(Duration::from_millis(rng.random_range(0..2000))).await;
                }
                self.kill(index).await;
                if rng.random_bool(0.7) {
                    self.start(index);
                }
            }
        }
    }
}

async fn simulate(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let gateways = rng.random_range(3..=4);
    let mut cluster = Cluster::new(seed, gateways);
    cluster.world.lock().fault_rate = 0.01;
    for _ in 0..12 {
        let limit = [1000, 30_000][rng.random_range(0..2)];
        sleep(Duration::from_millis(rng.random_range(0..limit))).await;
        cluster.inject_fault(&mut rng, gateways).await;
    }
    cluster.world.lock().fault_rate = 0.0;
    for index in 0..gateways {
        if !cluster.gateways.contains_key(&index) {
            cluster.start(index);
        }
    }
    sleep(50 * SECOND).await;
    cluster.settle().await;

    let first = cluster.active().unwrap();
    let at = Instant::now();
    cluster.drain(first).await;
    cluster.expect_active_by(at + 2 * SECOND).await;
    sleep(Duration::from_millis(rng.random_range(0..3000))).await;
    cluster.kill(cluster.active().unwrap()).await;
    cluster.expect_active_by(Instant::now() + 8 * SECOND).await;
    for index in 0..gateways {
        cluster.kill(index).await;
    }
    for log in &cluster.world.lock().logs {
        assert!(log.records.values().map(Bytes::len).sum::<usize>() < 4 << 20);
    }
}

#[test]
fn faults_lose_no_acknowledged_write_and_never_leave_two_active_gateways() {
    let seeds = std::env::var("WEIDA_SEEDS").map_or(2, |count| count.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(simulate(seed));
    }
}

#[tokio::test(start_paused = true)]
async fn standby_reports_the_position_of_its_own_copy() {
    let mut cluster = Cluster::settled(1).await;
    // The copy cannot get past a missing record.
    let missing = cluster.world.lock().logs[STORE].end - 5;
    cluster.world.lock().logs[STORE].records.remove(&missing);
    cluster.start(1);
    sleep(SECOND).await;
    let own = cluster.gateways[&1].status.borrow().own().unwrap().clone();
    assert_eq!(own.position, missing - 1);
    assert!(own.lag >= 5 && own.problem.is_some(), "{own:?}");
}

#[tokio::test(start_paused = true)]
async fn new_gateway_becomes_a_standby_and_shares_its_notes() {
    let mut cluster = Cluster::settled(2).await;
    let (takeovers, copies) = cluster.work();
    cluster.start(2);
    cluster.settle().await;
    assert_eq!(cluster.work(), (takeovers, copies + 1));
    for gateway in cluster.gateways.values() {
        assert_eq!(gateway.status.borrow().gateways[2].notes, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_within_3_s_of_a_kill() {
    for (gateways, delay) in [(2, 0), (2, 350), (3, 700)] {
        let mut cluster = Cluster::settled(gateways).await;
        sleep(Duration::from_millis(delay)).await;
        cluster.kill(cluster.active().unwrap()).await;
        cluster.expect_active_by(Instant::now() + 3 * SECOND).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_that_is_paused_or_cut_off_stays_active_for_the_lease() {
    let cluster = Cluster::settled(3).await;
    let active = cluster.active().unwrap();
    let work = cluster.work();
    for is_paused in [true, false] {
        let until = Instant::now() + LEASE / 2;
        cluster.world.lock().block(active, true, Link::Down, until);
        if is_paused {
            cluster.world.lock().paused_until[active] = until;
        } else {
            cluster.world.lock().cut_until[active] = until;
        }
        cluster.settle().await;
        assert_eq!(cluster.work(), work);
    }
}

#[tokio::test(start_paused = true)]
async fn partition_between_the_gateways_causes_no_takeover() {
    for link in [Link::Down, Link::Closed] {
        let cluster = Cluster::settled(2).await;
        let takeovers = cluster.work().0;
        let until = Instant::now() + 5 * LEASE;
        cluster.world.lock().block(0, true, link, until);
        sleep(5 * LEASE).await;
        cluster.settle().await;
        assert_eq!(cluster.work().0, takeovers);
    }
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_within_25_s_when_two_machines_fail() {
    let mut cluster = Cluster::settled(2).await;
    cluster.start(2);
    cluster.settle().await;
    for index in [0, 1] {
        let until = Instant::now() + 10 * LEASE;
        cluster.world.lock().block(index, false, Link::Down, until);
    }
    cluster.kill(0).await;
    cluster.kill(1).await;
    cluster.expect_active_by(Instant::now() + 25 * SECOND).await;
    let gateways = cluster.gateways[&2].status.borrow().gateways.clone();
    let silent = GatewayPhase::Silent;
    let active = GatewayPhase::Running;
    assert!((gateways.iter().map(|gateway| gateway.state)).eq([silent, silent, active]));

    cluster.kill(2).await;
    cluster.start(0);
    cluster.expect_active_by(Instant::now() + 25 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn standby_whose_disk_hangs_does_not_delay_another() {
    let mut cluster = Cluster::settled(3).await;
    let hanging = cluster.standby();
    cluster.world.lock().history.latest_copies[&hanging].hold_commits();
    // The standby is stuck only once it has had something to write.
    sleep(2 * SECOND).await;
    cluster.kill(cluster.active().unwrap()).await;
    cluster.expect_active_by(Instant::now() + 3 * SECOND).await;
    let work = cluster.work();
    sleep(5 * LEASE).await;
    assert!(cluster.has_active());
    assert_eq!(cluster.work(), work);
    let problem = cluster.gateways[&hanging].status.borrow().problem.clone();
    assert!(problem.unwrap().contains("check this gateway's disk"));
}

#[tokio::test(start_paused = true)]
async fn takeover_from_a_restarted_gateway_does_not_wait_for_the_lease() {
    for gateways in 1..=3 {
        let mut cluster = Cluster::settled(gateways).await;
        let owner = cluster.active().unwrap();
        cluster.kill(owner).await;
        cluster.start(owner);
        cluster.expect_active_by(Instant::now() + 3 * SECOND).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_is_active_soon_after_an_outage_beyond_the_lease() {
    let cluster = Cluster::settled(3).await;
    let until = Instant::now() + 2 * LEASE;
    (cluster.world.lock().logs.iter_mut()).for_each(|log| log.down_until = until);
    sleep(2 * LEASE).await;
    assert_eq!(cluster.active(), None);
    cluster.expect_active_by(until + 5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_when_another_dies_just_after_its_takeover() {
    let mut cluster = Cluster::settled(3).await;
    cluster.drain(cluster.active().unwrap()).await;
    while cluster.active().is_none() {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.kill(cluster.active().unwrap()).await;
    cluster.expect_active_by(Instant::now() + 5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn damaged_log_has_no_owner_until_it_is_restored() {
    for damage in ["deleted", "shortened", "purged"] {
        let mut cluster = Cluster::settled(3).await;
        {
            let log = &mut cluster.world.lock().logs[STORE];
            match damage {
                "deleted" => log.truncate(1),
                "shortened" => log.truncate(log.end - 10),
                _ => log.records.clear(),
            }
        }
        // An owner keeps serving from its copy while it can append.
        if damage == "purged" {
            let owner = cluster.active().unwrap();
            cluster.drain(owner).await;
            cluster.start(owner);
        }
        sleep(LEASE).await;
        // The new gateway has never seen the log.
        cluster.start(3);
        for index in 0..3 {
            cluster.kill(index).await;
            cluster.start(index);
            sleep(3 * LEASE).await;
            assert!(cluster.is_lost(), "{damage}: {:?}", cluster.active());
        }
        assert!(cluster.restore(true).await);
        cluster.expect_active_by(Instant::now() + 5 * SECOND).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn accepted_loss_is_not_reported_again_by_a_gateway_that_was_stopped() {
    for is_deleted in [true, false] {
        let mut cluster = Cluster::settled(2).await;
        cluster.drain(0).await;
        cluster.settle().await;
        let end = cluster.world.lock().logs[STORE].end - 5;
        cluster.world.lock().logs[STORE].truncate(if is_deleted { 1 } else { end });
        cluster.world.lock().logs[MEMBERS].truncate(1);
        sleep(LEASE).await;
        assert!(cluster.is_lost());
        // What remains of the log is better than nothing.
        assert_eq!(cluster.restore(false).await, is_deleted);
        cluster.start(0);
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_gateway_stops_serving_an_empty_log_when_one_with_a_copy_returns() {
    let mut cluster = Cluster::settled(1).await;
    cluster.drain(0).await;
    (cluster.world.lock().logs.iter_mut()).for_each(|log| log.truncate(1));
    cluster.world.lock().history.acknowledged = (0, 0);
    cluster.start(1);
    // The new log grows beyond the old one, and is compacted.
    sleep(5 * LEASE).await;
    let copies = cluster.work().1;
    cluster.start(0);
    sleep(LEASE).await;
    assert!(cluster.is_lost() && cluster.work().1 == copies);
    // The old copy replaces the new log, also if it lacks the last change.
    let mut checkpoints = cluster.gateways[&0].status.borrow().checkpoints;
    checkpoints.known = checkpoints.copy.unwrap();
    checkpoints.known.sequence += 1;
    let restore = Restore {
        log: cluster.site(0).log(STORE),
        source: empty_store(),
        checkpoints,
        lease: LEASE,
    };
    cluster.world.lock().history.acknowledged = (0, 0);
    assert!(restore.run(Batch::new(), drop).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn outage_or_loss_of_the_members_log_changes_no_role() {
    let cluster = Cluster::settled(3).await;
    let work = cluster.work();
    cluster.world.lock().logs[MEMBERS].down_until = Instant::now() + 2 * LEASE;
    sleep(LEASE).await;
    let problem = cluster.gateways[&0].status.borrow().problem.clone();
    assert!(problem.unwrap() == "timed out" && cluster.has_active());
    sleep(2 * LEASE).await;
    cluster.world.lock().logs[MEMBERS].truncate(1);
    sleep(10 * LEASE).await;
    cluster.settle().await;
    assert_eq!(cluster.work(), work);
    let log = &cluster.world.lock().logs[MEMBERS];
    assert!(log.end > 300 && log.records.len() <= 256);
}

#[tokio::test(start_paused = true)]
async fn different_setting_is_refused_only_while_another_gateway_runs() {
    let mut cluster = Cluster::settled(2).await;
    let work = cluster.work();
    let error = cluster.refusal("b").await;
    assert!(error.starts_with("key is b here, but a on"), "{error}");
    cluster.settle().await;
    assert_eq!(cluster.work(), work);

    cluster.drain(0).await;
    cluster.kill(1).await;
    let gateway = Gateway::start(&cluster.site(0), "b");
    cluster.gateways.insert(0, gateway);
    cluster.expect_active_by(Instant::now() + 2 * LEASE).await;
}

#[tokio::test(start_paused = true)]
async fn erased_log_is_lost_until_it_is_restored() {
    let mut cluster = Cluster::new(0, 0);
    let log = cluster.site(0).log(STORE);
    erase(&*log, LEASE).await.unwrap();
    // An interrupted import must not start an empty cluster.
    cluster.start(0);
    sleep(LEASE).await;
    assert!(cluster.is_lost());
    let restore = Restore {
        log,
        source: empty_store(),
        checkpoints: Checkpoints::default(),
        lease: LEASE,
    };
    restore.run(Batch::new(), drop).await.unwrap();
    cluster.expect_active_by(Instant::now() + 3 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn gateway_that_leaves_just_after_its_claim_releases_the_log() {
    let mut cluster = Cluster::new(0, 1);
    while cluster.world.lock().logs[STORE].records.is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.drain(0).await;
    cluster.start(1);
    cluster.expect_active_by(Instant::now() + SECOND).await;
}
