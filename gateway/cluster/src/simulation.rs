//! Runs three gateways against a model log with seeded faults, in virtual time.
//!
//! The log loses requests and replies, applies requests late, serves stale reads, goes down during
//! leader changes, and sometimes ignores the expected position. Gateways are killed, released, cut
//! off from the log, and paused beyond their lease.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::store::{Batch, KeyRange, LogError, ReplicatedLog};
use weida_bridge::{BoxFuture, MemoryStore, Store};

use crate::{ClusterError, Member, Profile};

const LEASE: Duration = Duration::from_secs(20);

/// The number of recent rows that a writer keeps. It deletes older ones.
const WINDOW: u64 = 20;

#[derive(Debug)]
struct World {
    rng: StdRng,
    /// The probability of each fault of the log.
    fault_rate: f64,
    records: BTreeMap<u64, Bytes>,
    end: u64,
    /// Appends that have timed out, and will arrive later.
    delayed: Vec<(u64, Bytes)>,
    down_until: Instant,
    cut_until: [Instant; 3],
    paused_until: [Instant; 3],
    /// The highest number that was acknowledged, and the term of the owner that wrote it.
    acknowledged: (u64, u64),
    terms: u64,
    /// The gateways that consider themselves the owner.
    serving: BTreeSet<usize>,
}

#[derive(Debug)]
struct ModelLog(Arc<Mutex<World>>, usize);

impl World {
    fn new(seed: u64, fault_rate: f64) -> Arc<Mutex<Self>> {
        let now = Instant::now();
        Arc::new(Mutex::new(Self {
            rng: StdRng::seed_from_u64(seed),
            fault_rate,
            records: BTreeMap::new(),
            end: 1,
            delayed: Vec::new(),
            down_until: now,
            cut_until: [now; 3],
            paused_until: [now; 3],
            acknowledged: (0, 0),
            terms: 0,
            serving: BTreeSet::new(),
        }))
    }

    fn fault(&mut self) -> bool {
        self.rng.random_bool(self.fault_rate)
    }

    fn append(&mut self, sequence: u64, record: Bytes) -> bool {
        let is_expected = sequence == self.end;
        if is_expected || (sequence < self.end && self.rng.random_bool(self.fault_rate * 5.0)) {
            self.records.insert(self.end, record);
            self.end += 1;
        }
        is_expected
    }
}

impl ModelLog {
    async fn call<T>(&self, run: impl FnOnce(&mut World) -> Option<T>) -> Result<T, LogError> {
        let delay = Duration::from_millis(self.0.lock().rng.random_range(1..40));
        sleep(delay).await;
        let result = {
            let world = &mut *self.0.lock();
            if world.fault()
                && let Some((sequence, record)) = world.delayed.pop()
            {
                world.append(sequence, record);
            }
            let is_up = Instant::now() >= world.down_until.max(world.cut_until[self.1]);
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
                world.delayed.push((sequence, record));
                return None;
            }
            Some(world.append(sequence, record))
        }))
    }

    fn read(&self, from: u64) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        Box::pin(self.call(move |world| {
            let lag = if world.fault() { 5 } else { 0 };
            let visible = from..from.max(world.end.saturating_sub(lag));
            let records = world.records.range(visible).take(50);
            Some(records.map(|(at, bytes)| (*at, bytes.clone())).collect())
        }))
    }

    fn bounds(&self) -> BoxFuture<'_, Result<Range<u64>, LogError>> {
        Box::pin(self.call(|world| Some(*world.records.keys().next().unwrap_or(&1)..world.end)))
    }

    fn purge(&self, before: u64) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(self.call(move |world| {
            world.records = world.records.split_off(&before);
            Some(())
        }))
    }
}

fn member(world: &Arc<Mutex<World>>, index: usize) -> Member {
    Member {
        log: Arc::new(ModelLog(Arc::clone(world), index)),
        copy: Arc::new(MemoryStore::new(u64::MAX, 8 << 20)),
        profile: Profile {
            name: index.to_string(),
            settings: [("key".into(), "a".into())].into(),
        },
        lease: LEASE,
        log_slack: 10_000,
        status: Arc::default(),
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

/// Takes over, and writes numbered rows until this gateway is no longer the owner.
async fn live(world: Arc<Mutex<World>>, index: usize, release: CancellationToken) {
    let owner = match member(&world, index).take_over().await {
        Ok(owner) => owner,
        Err(error) => return assert!(error.should_rejoin(), "{error}"),
    };
    let store = owner.store();
    let write = async {
        let last = check_rows(&*store).await;
        let term = {
            let world = &mut *world.lock();
            assert!(last >= world.acknowledged.0, "an acknowledged row is lost");
            let now = Instant::now();
            let mut running = world.serving.iter();
            let is_alone = running.all(|other| world.paused_until[*other] >= now);
            assert!(is_alone, "two gateways serve at once");
            world.serving.insert(index);
            world.terms += 1;
            world.terms
        };
        for number in last + 1.. {
            let oldest = key(number.saturating_sub(WINDOW));
            let batch = Batch::new().put(key(number), value(number)).delete(oldest);
            if store.batch(batch).await.is_err() {
                break;
            }
            {
                let acknowledged = &mut world.lock().acknowledged;
                // A paused owner may learn late of a write that its successor has already seen.
                assert!(
                    number > acknowledged.0 || term < acknowledged.1,
                    "two owners"
                );
                assert!(
                    number <= acknowledged.0 || term >= acknowledged.1,
                    "two owners"
                );
                *acknowledged = (number, term).max(*acknowledged);
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    let stop_serving = async {
        release.cancelled().await;
        world.lock().serving.remove(&index);
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = stop_serving => {}
        result = owner.run(release.clone()) => {
            assert!(result.as_ref().err().is_none_or(ClusterError::should_rejoin), "{result:?}");
        }
        () = write => {}
    }
}

/// Runs a gateway, and does not poll it while it is paused.
async fn process(world: Arc<Mutex<World>>, index: usize, release: CancellationToken) {
    let mut gateway = pin!(async {
        while !release.is_cancelled() {
            live(Arc::clone(&world), index, release.clone()).await;
            world.lock().serving.remove(&index);
        }
    });
    let mut pause = pin!(sleep(Duration::ZERO));
    poll_fn(|cx| {
        let until = world.lock().paused_until[index];
        if Instant::now() < until {
            pause.as_mut().reset(until);
            std::task::ready!(pause.as_mut().poll(cx));
        }
        gateway.as_mut().poll(cx)
    })
    .await;
}

async fn simulate(seed: u64) {
    let world = World::new(seed, 0.01);
    let start = |index| {
        let (mut task, release) = (JoinSet::new(), CancellationToken::new());
        task.spawn(process(Arc::clone(&world), index, release.clone()));
        (task, release)
    };
    let mut gateways = [0, 1, 2].map(start);
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..20 {
        sleep(Duration::from_millis(rng.random_range(1000..40_000))).await;
        let owner = world.lock().serving.first().copied();
        let other = rng.random_range(0..3);
        let index = owner.filter(|_| rng.random_bool(0.7)).unwrap_or(other);
        let until = Instant::now() + Duration::from_millis(rng.random_range(500..50_000));
        match rng.random_range(0..5) {
            0 => world.lock().down_until = until,
            1 => world.lock().cut_until[index] = until,
            2 => {
                let paused_until = &mut world.lock().paused_until[index];
                *paused_until = until.max(*paused_until);
            }
            fault => {
                let (task, release) = &mut gateways[index];
                if fault == 3 {
                    release.cancel();
                    sleep(Duration::from_secs(1)).await;
                }
                task.abort_all();
                assert_no_panic(task).await;
                world.lock().serving.remove(&index);
                gateways[index] = start(index);
            }
        }
    }
    world.lock().fault_rate = 0.0;
    sleep(Duration::from_secs(100)).await;
    let before = world.lock().acknowledged;
    sleep(Duration::from_secs(30)).await;
    for (task, _) in &mut gateways {
        task.abort_all();
        assert_no_panic(task).await;
    }
    let world = world.lock();
    assert!(world.acknowledged.0 > before.0, "no progress");
    assert_eq!(
        world.acknowledged.1, before.1,
        "the owner changed without a fault"
    );
    let size: usize = world.records.values().map(Bytes::len).sum();
    assert!(size < 4 << 20 && world.terms > 1, "{size} bytes");
}

async fn assert_no_panic(task: &mut JoinSet<()>) {
    if let Some(Err(error)) = task.join_next().await {
        assert!(error.is_cancelled(), "{error}");
    }
}

#[test]
fn faults_lose_no_acknowledged_write_and_never_leave_two_owners() {
    let seeds = std::env::var("WEIDA_SEEDS").map_or(10, |count| count.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(simulate(seed));
    }
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_at_once_after_a_release_and_within_the_lease_after_a_kill() {
    let world = World::new(0, 0.0);
    let (first, release) = (
        member(&world, 0).take_over().await,
        CancellationToken::new(),
    );
    let at = Instant::now() + LEASE * 3;
    let (result, second, ()) = tokio::join!(
        first.unwrap().run(release.clone()),
        member(&world, 1).take_over(),
        async {
            sleep_until(at).await;
            release.cancel();
        },
    );
    result.unwrap();
    assert!(Instant::now() > at && at.elapsed() < Duration::from_secs(1));

    drop(second);
    let at = Instant::now();
    member(&world, 2).take_over().await.unwrap();
    assert!(at.elapsed() > LEASE && at.elapsed() < LEASE + Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn different_setting_is_refused_only_while_another_gateway_is_active() {
    let world = World::new(0, 0.0);
    let different = || {
        let mut member = member(&world, 1);
        member.profile.settings.insert("key".into(), "b".into());
        member.take_over()
    };
    let owner = member(&world, 0).take_over().await.unwrap();
    let error = tokio::select! {
        _ = owner.run(CancellationToken::new()) => unreachable!(),
        result = different() => result.unwrap_err(),
    };
    assert!(error.to_string().starts_with("key is b here, but a on"));
    different().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn log_with_deleted_records_is_never_claimed() {
    for (deleted, problem) in [
        (1, "records 1 to 1 were deleted"),
        (2, "record 2 is missing"),
    ] {
        let world = World::new(0, 0.0);
        let owner = member(&world, 0).take_over().await.unwrap();
        drop(timeout(LEASE, owner.run(CancellationToken::new())).await);
        world.lock().records.remove(&deleted);
        let standby = member(&world, 1);
        let status = Arc::clone(&standby.status);
        assert!(timeout(LEASE * 3, standby.take_over()).await.is_err());
        assert!(status.get().problem.unwrap().starts_with(problem));
    }
}

#[tokio::test(start_paused = true)]
async fn batch_that_does_not_fit_fails_alone_and_is_not_replicated() {
    let world = World::new(0, 0.0);
    let owner = member(&world, 0).take_over().await.unwrap();
    let (store, release) = (owner.store(), CancellationToken::new());
    let (result, ()) = tokio::join!(owner.run(release.clone()), async {
        let huge = store.put(key(2), vec![0; 9 << 20].into());
        let (small, huge) = tokio::join!(store.put(key(1), value(1)), huge);
        assert!(small.is_ok() && huge.is_err());
        release.cancel();
    });
    result.unwrap();
    let next = member(&world, 1).take_over().await.unwrap();
    assert_eq!(check_rows(&*next.store()).await, 1);
}

#[tokio::test(start_paused = true)]
async fn standby_keeps_its_copy_when_the_log_is_lost() {
    let world = World::new(0, 0.0);
    let owner = member(&world, 0).take_over().await.unwrap();
    let (store, standby) = (owner.store(), member(&world, 1));
    let copy = Arc::clone(&standby.copy);
    let run = owner.run(CancellationToken::new());
    let (owner, standby, ()) = tokio::join!(run, standby.take_over(), async {
        store.put(key(1), value(1)).await.unwrap().await.unwrap();
        sleep(LEASE).await;
        let world = &mut *world.lock();
        (world.records, world.end) = (BTreeMap::new(), 1);
    });
    assert!(matches!(owner, Err(ClusterError::Replaced)));
    assert!(matches!(standby, Err(ClusterError::Replaced)));
    assert_eq!(check_rows(&*copy).await, 1);
}
