//! Tests that acknowledged spool rows and dead letters survive power losses in order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::time::{Instant, timeout};
use weida_engine::engine::{DeadLetter, RouteStore, Rows};
use weida_engine::{DropCause, Envelope, Store, Topic};
use weida_testkit::TIMEOUT;
use weida_testkit::store_contract::faults::Medium;

use super::{StoreEngine, open, settings};
use crate::storage::tests::{FaultyStore, list, load_with_small_index};
use crate::storage::{DeadLetterQueue, RouteStorage};

/// Timeout for one write. Without power, a store may fail or hang.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);

/// One route's spool and dead letters.
struct TestRoute {
    spool: Arc<RouteStorage>,
    dead_letters: Arc<DeadLetterQueue>,
}

impl TestRoute {
    async fn open(store: Arc<dyn Store>) -> Self {
        let persistence = load_with_small_index(store).await;
        let spool = persistence.route(&"r".into());
        let dead_letters = Arc::clone(spool.dead_letters());
        Self {
            spool,
            dead_letters,
        }
    }

    /// Spools a message, and returns whether the write was acknowledged.
    async fn spill(&self, number: u64) -> bool {
        let write = self.spool.append(vec![(number, message(number))]);
        timeout(TIMEOUT, write).await.unwrap().is_ok()
    }

    async fn dead_letter(&self, number: u64) -> bool {
        let write = self.spool.dead_letter(DeadLetter {
            envelope: message(number),
            cause: DropCause::RefusedByDestination,
            attempts: 1,
            reason: "no".into(),
            row: None,
        });
        timeout(TIMEOUT, write).await.unwrap().is_ok()
    }

    /// Removes the first half of the spool, and returns the remaining spooled messages and all dead
    /// letters.
    async fn read(&self) -> (Vec<u64>, BTreeSet<u64>) {
        let all = Rows::Range(self.spool.recovered().range, usize::MAX);
        let rows = self.spool.read(all, usize::MAX).await.unwrap().into_iter();
        let numbers = rows.map(|row| number(&row.envelope.expect("the row is intact").payload));
        let mut spooled: Vec<_> = numbers.collect();
        let dead_letters = list(&self.dead_letters).await;
        let dead_letters = dead_letters
            .iter()
            .map(|dead_letter| number(&dead_letter.payload))
            .collect();
        let removed = spooled.len() / 2;
        self.spool
            .remove(spooled.drain(..removed).collect())
            .await
            .unwrap();
        (spooled, dead_letters)
    }
}

fn message(number: u64) -> Arc<Envelope> {
    let payload = Bytes::copy_from_slice(&number.to_be_bytes());
    Arc::new(Envelope::new(Topic::default(), payload, Instant::now()))
}

fn number(payload: &[u8]) -> u64 {
    u64::from_be_bytes(payload.try_into().unwrap())
}

/// Counts a write that exceeds [`WRITE_TIMEOUT`] as not acknowledged.
async fn in_time(write: impl Future<Output = bool>) -> bool {
    timeout(WRITE_TIMEOUT, write).await.unwrap_or(false)
}

/// Cuts the power `cuts` times during writes, and checks that every acknowledged write survives.
pub(super) async fn power_cuts<M: Medium>(medium: &mut M, cuts: u64) {
    let mut acknowledged = BTreeSet::new();
    let mut dead = BTreeSet::new();
    let mut next = 0;
    let mut total_acknowledged = 0;
    for seed in 0..=cuts {
        let mut rng = StdRng::seed_from_u64(seed);
        let store = Arc::new(medium.open().expect("after a power cut the store opens"));
        let route = TestRoute::open(Arc::new(FaultyStore::wrap(Arc::clone(&store)))).await;
        let before = list(&route.dead_letters).await.len();
        let recovered = route.spool.recovered().messages;
        let (spooled, dead_letters) = route.read().await;
        assert!(spooled.is_sorted(), "cut {seed}: {spooled:?}");
        assert_eq!(before, dead_letters.len());
        assert!(
            recovered as usize >= acknowledged.len(),
            "cut {seed}: {recovered} of {acknowledged:?}"
        );
        // `read` removed the first half. Every acknowledged message after it must be present.
        if let Some(first) = spooled.first() {
            let present: BTreeSet<u64> = spooled.iter().copied().collect();
            assert!(
                acknowledged
                    .range(first..)
                    .all(|number| present.contains(number)),
                "cut {seed}"
            );
        }
        assert!(
            dead.is_subset(&dead_letters),
            "cut {seed}: {dead:?} {dead_letters:?}"
        );
        acknowledged = spooled.into_iter().collect();
        medium.fail_after(rng.random_range(1..60));
        for _ in 0..rng.random_range(1..8) {
            let [one, two, three] = [next, next + 1, next + 2];
            next += 3;
            let (a, b, c) = tokio::join!(
                in_time(route.spill(one)),
                in_time(route.spill(two)),
                in_time(route.dead_letter(three))
            );
            acknowledged.extend(
                [(one, a), (two, b)]
                    .into_iter()
                    .filter(|write| write.1)
                    .map(|write| write.0),
            );
            dead.extend(c.then_some(three));
            total_acknowledged += u64::from(a) + u64::from(b) + u64::from(c);
            if !(a && b && c) {
                break;
            }
        }
        drop(route);
        let store = Arc::into_inner(store).expect("the store has no other owner");
        medium.cut(store, &mut rng);
    }
    assert!(
        total_acknowledged > cuts,
        "only {total_acknowledged} messages were acknowledged"
    );
}

#[tokio::test]
async fn spool_and_dead_letters_survive_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let settings = settings(StoreEngine::Log, folder.path());
    for run in 0..3 {
        let route = TestRoute::open(open(&settings)).await;
        assert_eq!(route.spool.recovered().messages, run * 5);
        assert_eq!(route.dead_letters.size().0 as u64, run);
        for number in 0..5 {
            assert!(route.spill(run * 5 + number).await);
        }
        assert!(route.dead_letter(run).await);
    }
    let route = TestRoute::open(open(&settings)).await;
    let (spooled, dead_letters) = route.read().await;
    assert_eq!(spooled, (7..15).collect::<Vec<_>>());
    assert_eq!(dead_letters.len(), 3);
}
