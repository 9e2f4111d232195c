//! Tests of gateways that share several shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::{Instant, sleep, timeout};
use weida_bridge::MemoryStore;
use weida_bridge::adapter::members::GatewayPhase;
use weida_bridge::store::Batch;

use super::gateway::Gateway;
use super::{LEASE, Link, MAX_GATEWAYS, MEMBERS, Site, World, empty_store};
use crate::{Checkpoints, Restore, erase};

const SECOND: Duration = Duration::from_secs(1);

struct Cluster {
    world: Arc<Mutex<World>>,
    shards: usize,
    gateways: BTreeMap<usize, Gateway>,
}

impl Cluster {
    fn new(seed: u64, shards: usize, gateways: usize) -> Self {
        let mut cluster = Self {
            world: World::new(seed, 0.0),
            shards,
            gateways: BTreeMap::new(),
        };
        (0..gateways).for_each(|index| cluster.start(index));
        cluster
    }

    async fn settled(shards: usize, gateways: usize) -> Self {
        let cluster = Self::new(0, shards, gateways);
        cluster.settle().await;
        cluster
    }

    fn site(&self, index: usize) -> Site {
        Site::new(&self.world, index)
    }

    fn start(&mut self, index: usize) {
        let gateway = Gateway::start(&self.site(index), self.shards, "a");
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
    async fn refusal(&self, shards: usize, setting: &'static str) -> String {
        let mut gateway = Gateway::start(&self.site(MAX_GATEWAYS - 1), shards, setting);
        let result = timeout(2 * SECOND, gateway.ended()).await.unwrap();
        result.unwrap_err().to_string()
    }

    fn owners(&self) -> Vec<Option<usize>> {
        let shards = &self.world.lock().shards[..self.shards];
        Vec::from_iter(shards.iter().map(|shard| shard.serving.first().copied()))
    }

    /// Returns the number of takeovers and of local copies so far.
    fn work(&self) -> (usize, usize) {
        let shards = &self.world.lock().shards;
        let takeovers = shards.iter().map(|shard| shard.takeovers).sum();
        (takeovers, shards.iter().map(|shard| shard.copies).sum())
    }

    /// Returns whether all shards have owners, and all gateways report these.
    fn is_owned(&self) -> bool {
        let owners = self.owners();
        self.gateways.iter().all(|(index, gateway)| {
            let shards = &gateway.status.borrow().shards;
            shards.len() == self.shards
                && shards.iter().zip(&owners).all(|(shard, owner)| {
                    owner.is_some_and(|owner| {
                        shard.owner == Some(owner.to_string())
                            && shard.is_local == (owner == *index)
                    })
                })
        })
    }

    async fn expect_owners_by(&self, deadline: Instant) {
        while !self.is_owned() {
            assert!(Instant::now() < deadline, "owners: {:?}", self.owners());
            sleep(SECOND / 20).await;
        }
    }

    /// Waits for the placement, and checks that it is balanced, stable and working.
    async fn settle(&self) {
        sleep(LEASE).await;
        let acknowledged = || (self.world.lock().shards.each_ref()).map(|shard| shard.acknowledged);
        let (work, before) = (self.work(), acknowledged());
        sleep(LEASE / 2).await;
        assert_eq!(self.work(), work, "shards moved without a fault");
        let after = acknowledged();
        assert!((0..self.shards).all(|shard| after[shard] > before[shard]));
        let owners = self.owners();
        assert!(self.is_owned(), "owners: {owners:?}");
        for (index, gateway) in &self.gateways {
            let load = owners.iter().filter(|owner| **owner == Some(*index));
            let count = self.gateways.len();
            let fair = self.shards / count..=self.shards.div_ceil(count);
            assert!(fair.contains(&load.count()), "owners: {owners:?}");
            let status = gateway.status.borrow();
            assert!(status.has_joined && status.problem.is_none(), "{status:?}");
            let mut standbys = status.shards.iter().map(|shard| shard.standby.is_some());
            assert!(standbys.all(|has_one| has_one == (count > 1)), "{status:?}");
        }
    }

    /// Returns whether every gateway reports the shard as lost, and none serves it.
    fn is_lost(&self, shard: usize) -> bool {
        let mut gateways = self.gateways.values();
        self.owners()[shard].is_none()
            && gateways.all(|gateway| gateway.status.borrow().shards[shard].is_lost)
    }

    /// Restores a shard on the gateway with the latest copy, or else on one without a copy.
    async fn restore(&self, shard: usize, has_copy: bool) -> bool {
        let gateways = self.gateways.iter();
        let saved =
            gateways.map(|(index, gateway)| (*index, gateway.status.borrow().checkpoints[shard]));
        let (index, mut checkpoints) = saved.max_by_key(|(_, saved)| saved.copy).unwrap();
        assert_eq!(checkpoints.copy, Some(checkpoints.known));
        // The gateways without that copy name one that has it.
        for (other, gateway) in &self.gateways {
            let status = gateway.status.borrow();
            let copy_of = |name: &String| {
                let gateway = &self.gateways[&name.parse::<usize>().unwrap()];
                gateway.status.borrow().checkpoints[shard].copy
            };
            let named = status.shards[shard].later_copy.as_ref().map(copy_of);
            let is_behind = status.checkpoints[shard].copy < checkpoints.copy;
            assert_eq!(named, is_behind.then_some(checkpoints.copy), "{other}");
        }
        let mut source: Arc<MemoryStore> = empty_store();
        if has_copy {
            source = Arc::clone(&self.world.lock().shards[shard].latest_copies[&index]);
        } else {
            checkpoints.copy = None;
            self.world.lock().shards[shard].acknowledged.0 = 0;
        }
        let restore = Restore {
            log: self.site(index).log(shard),
            source,
            checkpoints,
            shards: self.shards,
            lease: LEASE,
        };
        restore.run(|_| true, Batch::new()).await.unwrap()
    }

    async fn inject_fault(&mut self, rng: &mut StdRng, gateways: usize) {
        let (owner, other) = (self.owners()[0], rng.random_range(0..gateways));
        let index = owner.filter(|_| rng.random_bool(0.5)).unwrap_or(other);
        let until = Instant::now() + Duration::from_millis(rng.random_range(500..35_000));
        match rng.random_range(0..10) {
            0 => (self.world.lock().logs.iter_mut()).for_each(|log| log.down_until = until),
            1 => {
                let log = [0, self.shards - 1, MEMBERS][rng.random_range(0..3)];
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
                if let Some(gateway) = self.gateways.get(&index).filter(|_| fault == 5) {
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
    let (shards, gateways) = ([1, 3, 5][seed as usize % 3], rng.random_range(3..=4));
    let mut cluster = Cluster::new(seed, shards, gateways);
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

    let (first, at) = (cluster.owners()[0].unwrap(), Instant::now());
    cluster.drain(first).await;
    cluster.expect_owners_by(at + 2 * SECOND).await;
    sleep(Duration::from_millis(rng.random_range(0..3000))).await;
    cluster.kill(cluster.owners()[0].unwrap()).await;
    cluster.expect_owners_by(Instant::now() + 8 * SECOND).await;
    for index in 0..gateways {
        cluster.kill(index).await;
    }
    for log in &cluster.world.lock().logs {
        assert!(log.records.values().map(Bytes::len).sum::<usize>() < 4 << 20);
    }
}

#[test]
fn faults_lose_no_acknowledged_write_never_leave_two_owners_and_end_in_balance() {
    let seeds = std::env::var("WEIDA_SEEDS").map_or(6, |count| count.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(simulate(seed));
    }
}

#[tokio::test(start_paused = true)]
async fn standby_reports_the_position_of_its_own_copy() {
    let mut cluster = Cluster::settled(1, 1).await;
    // The copy cannot get past a missing record.
    let missing = cluster.world.lock().logs[0].end - 5;
    cluster.world.lock().logs[0].records.remove(&missing);
    cluster.start(1);
    sleep(SECOND).await;
    let shard = cluster.gateways[&1].status.borrow().shards[0].clone();
    assert_eq!(shard.position, missing - 1);
    assert!(shard.lag >= 5 && shard.problem.is_some(), "{shard:?}");
}

#[tokio::test(start_paused = true)]
async fn new_gateway_takes_only_its_share() {
    for (shards, moves) in [(1, 0), (6, 2)] {
        let mut cluster = Cluster::settled(shards, 2).await;
        let (takeovers, copies) = cluster.work();
        cluster.start(2);
        cluster.settle().await;
        assert_eq!(cluster.work().0, takeovers + moves);
        assert!(
            cluster.work().1 <= copies + 4 * moves,
            "{:?}",
            cluster.work()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn shards_of_a_killed_gateway_are_owned_within_3_s() {
    for (shards, gateways, delay) in [(1, 2, 0), (4, 2, 350), (6, 3, 700)] {
        let mut cluster = Cluster::settled(shards, gateways).await;
        sleep(Duration::from_millis(delay)).await;
        cluster.kill(cluster.owners()[0].unwrap()).await;
        cluster.expect_owners_by(Instant::now() + 3 * SECOND).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_that_is_paused_or_cut_off_keeps_its_shards_for_the_lease() {
    let cluster = Cluster::settled(6, 3).await;
    for is_paused in [true, false] {
        let (takeovers, until) = (cluster.work().0, Instant::now() + LEASE / 2);
        cluster.world.lock().block(0, true, Link::Down, until);
        match is_paused {
            true => cluster.world.lock().paused_until[0] = until,
            false => cluster.world.lock().cut_until[0] = until,
        }
        cluster.settle().await;
        assert_eq!(cluster.work().0, takeovers);
    }
}

#[tokio::test(start_paused = true)]
async fn partitioned_gateways_do_not_take_each_others_shards() {
    for link in [Link::Down, Link::Closed] {
        let cluster = Cluster::settled(4, 2).await;
        let (takeovers, until) = (cluster.work().0, Instant::now() + 5 * LEASE);
        cluster.world.lock().block(0, true, link, until);
        sleep(5 * LEASE).await;
        cluster.settle().await;
        assert_eq!(cluster.work().0, takeovers);
    }
}

#[tokio::test(start_paused = true)]
async fn unreachable_gateway_gets_no_shards_and_says_why() {
    for (gateways, both_ways) in [(1, false), (1, true), (2, false), (2, true)] {
        let mut cluster = Cluster::settled(6, gateways).await;
        let (takeovers, until) = (cluster.work().0, Instant::now() + 5 * LEASE);
        cluster.world.lock().block(3, both_ways, Link::Down, until);
        cluster.start(3);
        sleep(5 * LEASE - SECOND).await;
        assert_eq!(cluster.work().0, takeovers);
        for gateway in cluster.gateways.values() {
            let new = gateway.status.borrow().gateways[gateways].clone();
            assert!(new.problem.unwrap().contains("cannot reach 3 at address 3"));
            assert_eq!(new.notes, 3);
        }
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_that_stays_cut_off_from_the_majority_hands_over_its_shards() {
    let cluster = Cluster::settled(6, 3).await;
    let (owners, until) = (cluster.owners(), Instant::now() + 3 * LEASE);
    cluster.world.lock().block(0, true, Link::Down, until);
    sleep(LEASE - SECOND).await;
    assert_eq!(cluster.owners(), owners);
    sleep(2 * LEASE).await;
    assert!(cluster.is_owned() && !cluster.owners().contains(&Some(0)));
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn shards_are_owned_within_25_s_when_two_machines_fail() {
    let mut cluster = Cluster::settled(6, 3).await;
    for index in [0, 1] {
        let until = Instant::now() + 10 * LEASE;
        cluster.world.lock().block(index, false, Link::Down, until);
    }
    cluster.kill(0).await;
    cluster.kill(1).await;
    cluster.expect_owners_by(Instant::now() + 25 * SECOND).await;
    let gateways = cluster.gateways[&2].status.borrow().gateways.clone();
    let (silent, active) = (GatewayPhase::Silent, GatewayPhase::Running);
    assert!((gateways.iter().map(|gateway| gateway.state)).eq([silent, silent, active]));

    cluster.kill(2).await;
    cluster.start(0);
    cluster.expect_owners_by(Instant::now() + 25 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn another_gateway_takes_over_and_keeps_the_shard_if_the_disk_of_its_standby_hangs() {
    let mut cluster = Cluster::settled(6, 3).await;
    let owners = cluster.owners();
    let (killed, hanging) = (0, 1);
    // The hanging gateway keeps serving its own shards.
    for shard in (0..6).filter(|shard| owners[*shard] != Some(hanging)) {
        let world = cluster.world.lock();
        let copy = world.shards[shard].latest_copies.get(&hanging);
        copy.inspect(|copy| copy.hold_commits());
    }
    // The standby is stuck only once it has had something to write.
    sleep(2 * SECOND).await;
    cluster.kill(killed).await;
    cluster.expect_owners_by(Instant::now() + 4 * LEASE).await;
    for _ in 0..10 {
        sleep(LEASE / 2).await;
        cluster.expect_owners_by(Instant::now() + 2 * SECOND).await;
    }
    let problem = cluster.gateways[&hanging].status.borrow().problem.clone();
    assert!(problem.unwrap().contains("check this gateway's disk"));
}

#[tokio::test(start_paused = true)]
async fn shards_of_a_restarted_gateway_do_not_wait_for_the_lease() {
    for (shards, gateways) in [(1, 1), (1, 2), (6, 3)] {
        let mut cluster = Cluster::settled(shards, gateways).await;
        let owner = cluster.owners()[0].unwrap();
        cluster.kill(owner).await;
        cluster.start(owner);
        cluster.expect_owners_by(Instant::now() + 3 * SECOND).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn shards_are_owned_soon_after_an_outage_beyond_the_lease() {
    let cluster = Cluster::settled(6, 3).await;
    let until = Instant::now() + 2 * LEASE;
    (cluster.world.lock().logs.iter_mut()).for_each(|log| log.down_until = until);
    sleep(2 * LEASE).await;
    assert_eq!(cluster.owners(), [None; 6]);
    cluster.expect_owners_by(until + 5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn shard_is_owned_again_when_its_target_dies_during_the_handover() {
    let mut cluster = Cluster::settled(2, 1).await;
    cluster.start(1);
    while !cluster.owners().contains(&None) {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.kill(1).await;
    cluster.expect_owners_by(Instant::now() + 5 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn shard_with_a_damaged_log_has_no_owner_until_it_is_restored() {
    for damage in ["deleted", "shortened", "purged"] {
        let mut cluster = Cluster::settled(3, 3).await;
        {
            let log = &mut cluster.world.lock().logs[1];
            match damage {
                "deleted" => log.truncate(1),
                "shortened" => log.truncate(log.end - 10),
                _ => log.records.clear(),
            }
        }
        // An owner keeps serving from its copy while it can append.
        if damage == "purged" {
            let owner = cluster.owners()[1].unwrap();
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
            let owners = cluster.owners();
            assert!(cluster.is_lost(1), "{damage}: {owners:?}");
            assert!(owners[0].is_some() && owners[2].is_some());
        }
        assert!(cluster.restore(1, true).await);
        cluster.expect_owners_by(Instant::now() + 5 * SECOND).await;
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn accepted_loss_is_not_reported_again_by_a_gateway_that_was_stopped() {
    for is_deleted in [true, false] {
        let mut cluster = Cluster::settled(1, 2).await;
        cluster.drain(0).await;
        cluster.settle().await;
        let end = cluster.world.lock().logs[0].end - 5;
        cluster.world.lock().logs[0].truncate(if is_deleted { 1 } else { end });
        cluster.world.lock().logs[MEMBERS].truncate(1);
        sleep(LEASE).await;
        assert!(cluster.is_lost(0));
        // What remains of the log is better than nothing.
        assert_eq!(cluster.restore(0, false).await, is_deleted);
        cluster.start(0);
        cluster.settle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_gateway_stops_serving_an_empty_log_when_one_with_a_copy_returns() {
    let mut cluster = Cluster::settled(1, 1).await;
    cluster.drain(0).await;
    (cluster.world.lock().logs.iter_mut()).for_each(|log| log.truncate(1));
    cluster.world.lock().shards[0].acknowledged = (0, 0);
    cluster.start(1);
    // The new log grows beyond the old one, and is compacted.
    sleep(5 * LEASE).await;
    let copies = cluster.work().1;
    cluster.start(0);
    sleep(LEASE).await;
    assert!(cluster.is_lost(0) && cluster.work().1 == copies);
    // The old copy replaces the new log, also if it lacks the last change.
    let mut checkpoints = cluster.gateways[&0].status.borrow().checkpoints[0];
    checkpoints.known = checkpoints.copy.unwrap();
    checkpoints.known.sequence += 1;
    let restore = Restore {
        log: cluster.site(0).log(0),
        source: empty_store(),
        checkpoints,
        shards: 1,
        lease: LEASE,
    };
    cluster.world.lock().shards[0].acknowledged = (0, 0);
    assert!(restore.run(|_| true, Batch::new()).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn outage_or_loss_of_the_members_log_moves_nothing() {
    let cluster = Cluster::settled(6, 3).await;
    let work = cluster.work();
    cluster.world.lock().logs[MEMBERS].down_until = Instant::now() + 2 * LEASE;
    sleep(LEASE).await;
    let problem = cluster.gateways[&0].status.borrow().problem.clone();
    assert!(problem.unwrap() == "timed out" && cluster.is_owned());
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
    let mut cluster = Cluster::settled(2, 2).await;
    let work = cluster.work();
    let error = cluster.refusal(2, "b").await;
    assert!(error.starts_with("key is b here, but a on"), "{error}");
    cluster.settle().await;
    assert_eq!(cluster.work(), work);

    cluster.drain(0).await;
    cluster.kill(1).await;
    let gateway = Gateway::start(&cluster.site(0), 2, "b");
    cluster.gateways.insert(0, gateway);
    cluster.expect_owners_by(Instant::now() + 2 * LEASE).await;
}

#[tokio::test(start_paused = true)]
async fn number_of_shards_changes_only_by_replacement() {
    let mut cluster = Cluster::settled(2, 1).await;
    cluster.drain(0).await;
    let expected = "`cluster.shards` is 1 here, but 2 in the cluster";
    assert!(cluster.refusal(1, "a").await.starts_with(expected));
    cluster.world.lock().logs[MEMBERS].truncate(1);
    assert!(cluster.refusal(1, "a").await.starts_with(expected));

    for log in [MEMBERS, 0, 1, 2] {
        erase(&*cluster.site(0).log(log), LEASE).await.unwrap();
    }
    let restore = |shard| Restore {
        log: cluster.site(0).log(shard),
        source: empty_store(),
        checkpoints: Checkpoints::default(),
        shards: 3,
        lease: LEASE,
    };
    let [first, second, last] = [0, 1, 2].map(restore);
    for restore in [first, second] {
        restore.run(|_| true, Batch::new()).await.unwrap();
    }
    cluster.world.lock().shards = Default::default();
    assert!(
        cluster
            .refusal(2, "a")
            .await
            .contains("but 3 in the cluster")
    );

    // The shard that an interrupted import has not reached must not start empty.
    cluster.shards = 3;
    cluster.start(0);
    sleep(LEASE).await;
    assert!(cluster.is_lost(2));
    last.run(|_| true, Batch::new()).await.unwrap();
    cluster.expect_owners_by(Instant::now() + 3 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn gateway_that_leaves_just_after_its_claim_releases_the_shard() {
    let mut cluster = Cluster::new(0, 1, 1);
    while cluster.world.lock().logs[0].records.is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.drain(0).await;
    cluster.start(1);
    cluster.expect_owners_by(Instant::now() + SECOND).await;
}
