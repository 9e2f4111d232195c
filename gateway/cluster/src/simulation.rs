//! Runs gateways against model logs with seeded faults, in virtual time.
//!
//! A log loses requests and replies, applies requests late, serves stale reads, goes down during
//! leader changes, and sometimes ignores the expected position. Gateways are killed, drained, cut
//! off from the logs or from each other, and paused beyond their lease.

mod cluster;
mod gateway;
mod replication;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use weida_engine::cluster::{LogError, ReplicatedLog};
use weida_engine::store::KeyRange;
use weida_engine::{BoxFuture, MemoryStore, Store, StoreError};

use crate::{Checkpoints, ClusterError, LocalCopy, Member, PAUSE, PortProbe, Profile};

const LEASE: Duration = Duration::from_secs(20);

/// The number of recent rows that a writer keeps. It deletes older ones.
const WINDOW: u64 = 20;

const MAX_GATEWAYS: usize = 4;

/// The indexes of the two logs.
const STORE: usize = 0;
const MEMBERS: usize = 1;

/// The state of the connection to another gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    Up,
    Down,
    /// The port is reported as closed.
    Closed,
}

#[derive(Debug)]
struct World {
    rng: StdRng,
    /// The probability of each fault of a log.
    fault_rate: f64,
    logs: [LogState; 2],
    history: History,
    cut_until: [Instant; MAX_GATEWAYS],
    paused_until: [Instant; MAX_GATEWAYS],
    /// What a gateway (the first index) sees of another one, and until when.
    links: [[(Link, Instant); MAX_GATEWAYS]; MAX_GATEWAYS],
    /// The gateways whose process runs.
    running: BTreeSet<usize>,
    /// The checkpoints that each gateway has saved.
    disks: [Checkpoints; MAX_GATEWAYS],
}

#[derive(Debug)]
struct LogState {
    records: BTreeMap<u64, Bytes>,
    end: u64,
    /// Appends that have timed out, and will arrive later.
    delayed: Vec<(u64, Bytes)>,
    down_until: Instant,
}

#[derive(Debug, Default)]
struct History {
    /// The highest number that was acknowledged, and the epoch of the owner that wrote it.
    acknowledged: (u64, u64),
    /// The gateways that consider themselves the owner.
    serving: BTreeSet<usize>,
    takeovers: usize,
    /// The number of local copies that were created.
    copies: usize,
    /// The latest local copy of each gateway.
    latest_copies: BTreeMap<usize, Arc<MemoryStore>>,
}

/// One gateway's access to the world.
#[derive(Debug, Clone)]
struct Site {
    world: Arc<Mutex<World>>,
    gateway: usize,
}

#[derive(Debug)]
struct ModelLog(Site, usize);

impl World {
    fn new(seed: u64, fault_rate: f64) -> Arc<Mutex<Self>> {
        let now = Instant::now();
        Arc::new(Mutex::new(Self {
            rng: StdRng::seed_from_u64(seed),
            fault_rate,
            logs: std::array::from_fn(|_| LogState {
                records: BTreeMap::new(),
                end: 1,
                delayed: Vec::new(),
                down_until: now,
            }),
            history: History::default(),
            cut_until: [now; MAX_GATEWAYS],
            paused_until: [now; MAX_GATEWAYS],
            links: [[(Link::Up, now); MAX_GATEWAYS]; MAX_GATEWAYS],
            running: BTreeSet::new(),
            disks: Default::default(),
        }))
    }

    /// Blocks the packets to a gateway, and with `both_ways` also those from it.
    fn block(&mut self, gateway: usize, both_ways: bool, link: Link, until: Instant) {
        for other in 0..MAX_GATEWAYS {
            self.links[other][gateway] = (link, until);
            if both_ways {
                self.links[gateway][other] = (link, until);
            }
        }
    }

    fn fault(&mut self) -> bool {
        self.rng.random_bool(self.fault_rate)
    }

    fn append(&mut self, log: usize, sequence: u64, record: Bytes) -> bool {
        let log = &mut self.logs[log];
        let is_expected = sequence == log.end;
        if is_expected || (sequence < log.end && self.rng.random_bool(self.fault_rate * 5.0)) {
            log.records.insert(log.end, record);
            log.end += 1;
        }
        is_expected
    }
}

impl LogState {
    /// Loses the records from `end` on, and reuses their numbers.
    fn truncate(&mut self, end: u64) {
        self.records.retain(|sequence, _| *sequence < end);
        self.end = end;
    }
}

impl ModelLog {
    async fn call<T>(&self, run: impl FnOnce(&mut World) -> Option<T>) -> Result<T, LogError> {
        let Self(Site { world, gateway }, log) = self;
        let delay = Duration::from_millis(world.lock().rng.random_range(1..20));
        sleep(delay).await;
        let result = {
            let world = &mut *world.lock();
            if world.fault()
                && let Some((sequence, record)) = world.logs[*log].delayed.pop()
            {
                world.append(*log, sequence, record);
            }
            let is_up =
                Instant::now() >= world.logs[*log].down_until.max(world.cut_until[*gateway]);
            let result = (is_up && !world.fault()).then(|| run(world)).flatten();
            result.filter(|_| !world.fault())
        };
        sleep(result.as_ref().map_or(Duration::from_secs(2), |_| delay)).await;
        result.ok_or_else(|| LogError::Unavailable("timed out".into()))
    }
}

impl ReplicatedLog for ModelLog {
    fn append(&self, sequence: u64, record: Bytes) -> BoxFuture<'_, Result<bool, LogError>> {
        Box::pin(self.call(move |world| {
            if world.fault() {
                world.logs[self.1].delayed.push((sequence, record));
                return None;
            }
            Some(world.append(self.1, sequence, record))
        }))
    }

    fn read(&self, from: u64) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        Box::pin(self.call(move |world| {
            let lag = if world.fault() { 5 } else { 0 };
            let log = &world.logs[self.1];
            let visible = from..from.max(log.end.saturating_sub(lag));
            let records = log.records.range(visible).take(50);
            Some(records.map(|(at, bytes)| (*at, bytes.clone())).collect())
        }))
    }

    fn bounds(&self) -> BoxFuture<'_, Result<Range<u64>, LogError>> {
        Box::pin(self.call(|world| {
            let log = &world.logs[self.1];
            Some(*log.records.keys().next().unwrap_or(&log.end)..log.end)
        }))
    }

    fn purge(&self, before: u64) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(self.call(move |world| {
            let log = &mut world.logs[self.1];
            log.records = log.records.split_off(&before);
            Some(())
        }))
    }
}

impl Site {
    fn new(world: &Arc<Mutex<World>>, gateway: usize) -> Self {
        let world = Arc::clone(world);
        Self { world, gateway }
    }

    fn log(&self, index: usize) -> Arc<dyn ReplicatedLog> {
        Arc::new(ModelLog(self.clone(), index))
    }

    fn profile(&self, setting: &str) -> Profile {
        Profile {
            name: self.gateway.to_string(),
            address: Some(format!("address {}", self.gateway)),
            lock_id: Some(self.gateway as u64),
            member_id: None,
            generation: 0,
            origin: 0,
            settings: [("key".into(), setting.into())].into(),
        }
    }
}

impl PortProbe for Site {
    fn is_closed(&self, address: &str) -> bool {
        let other: usize = address["address ".len()..].parse().unwrap();
        let world = self.world.lock();
        let (link, until) = world.links[self.gateway][other];
        if Instant::now() < until {
            link == Link::Closed
        } else {
            !world.running.contains(&other)
        }
    }
}

impl LocalCopy for Site {
    fn reset(&self) -> BoxFuture<'_, Result<Arc<dyn Store>, StoreError>> {
        let history = &mut self.world.lock().history;
        let copy = empty_store();
        history.copies += 1;
        history
            .latest_copies
            .insert(self.gateway, Arc::clone(&copy));
        Box::pin(async move { Ok(copy as Arc<dyn Store>) })
    }
}

fn empty_store() -> Arc<MemoryStore> {
    Arc::new(MemoryStore::new(u64::MAX, 8 << 20))
}

/// Returns a member that has no coordinator.
fn member(world: &Arc<Mutex<World>>, gateway: usize) -> Member {
    let site = Site::new(world, gateway);
    Member {
        log: site.log(STORE),
        copy: empty_store(),
        profile: site.profile("a"),
        lease: LEASE,
        log_slack: 10_000,
        status: Arc::default(),
    }
}

/// An owner whose writes are committed only while it [runs](Self::run).
struct Owner {
    store: Arc<dyn Store>,
    commits: BoxFuture<'static, Result<(), ClusterError>>,
    release: CancellationToken,
}

impl Member {
    /// Follows the log without a coordinator, until this member is the owner.
    async fn take_over(self) -> Result<Owner, ClusterError> {
        let follow = self.follow(|| sleep(PAUSE), |_| LEASE, Checkpoints::default);
        let release = CancellationToken::new();
        let (store, commits) = follow.await?.serve(release.clone());
        Ok(Owner {
            store,
            commits,
            release,
        })
    }
}

impl Owner {
    fn store(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store)
    }

    async fn run(mut self, release: CancellationToken) -> Result<(), ClusterError> {
        if let Some(result) = release.run_until_cancelled(&mut self.commits).await {
            return result;
        }
        self.release.cancel();
        self.commits.await
    }
}

fn key(number: u64) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

/// Returns the value of a row. Some need several records.
fn value(number: u64) -> Bytes {
    let len = if number.is_multiple_of(97) {
        600_000
    } else {
        50
    };
    vec![number as u8; len].into()
}

/// Checks that the store holds exactly the last [`WINDOW`] rows, and returns the highest number.
async fn check_rows(store: &dyn Store) -> u64 {
    let rows = store.scan(KeyRange::all(), usize::MAX).await.unwrap();
    let last = rows.last().map(|(key, _)| key[..].try_into().unwrap());
    let last = last.map_or(0, u64::from_be_bytes);
    let expected = (last.saturating_sub(WINDOW) + 1..=last).map(|at| (key(at), value(at)));
    assert!(rows.into_iter().eq(expected), "wrong rows up to {last}");
    last
}
