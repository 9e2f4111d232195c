//! What routes keep, on every engine: after each power cut everything is there that somebody was told is safe, in its order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::engine::{DeadLetter, RouteStore, Rows};
use weida_bridge::store::contract::faults::Medium;
use weida_bridge::store::{Batch, CommitToken, KeyRange, StoreStats, Swap};
use weida_bridge::{BoxFuture, DropCause, Envelope, Store, StoreError, Topic};

use super::{Engine, open, settings};
use crate::persistence::{Kept, Letters, RouteStorage};

/// Longest write that is waited for: a store without power says so, or says nothing.
const PATIENCE: Duration = Duration::from_millis(250);

/// A store that its machine wants back.
#[derive(Debug)]
struct Lent<S>(Arc<S>);

impl<S: Store> Store for Lent<S> {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.0.get(key)
    }
    fn compare_and_set(
        &self,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> BoxFuture<'_, Result<Swap, StoreError>> {
        self.0.compare_and_set(key, expected, new)
    }
    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.0.scan(range, limit)
    }
    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        self.0.batch(batch)
    }
    fn commit(&self) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        self.0.commit()
    }
    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        self.0.stats()
    }
}

/// One route's spool and dead letters.
struct Route {
    spool: Arc<RouteStorage>,
    letters: Arc<Letters>,
}

impl Route {
    async fn on(store: Arc<dyn Store>) -> Self {
        let kept = Kept::load(store, CancellationToken::new()).await.unwrap();
        let spool = kept.route(&"r".into(), true);
        let letters = Arc::clone(spool.letters());
        Self { spool, letters }
    }

    /// True when the message is safe.
    async fn spill(&self, number: u64) -> bool {
        let write = self.spool.append(vec![(number, message(number))]);
        matches!(timeout(PATIENCE, write).await, Ok(Ok(())))
    }

    async fn bury(&self, number: u64) -> bool {
        let write = self.spool.dead_letter(DeadLetter {
            envelope: message(number),
            cause: DropCause::RefusedByDestination,
            attempts: 1,
            reason: "no".into(),
            row: None,
        });
        matches!(timeout(PATIENCE, write).await, Ok(Ok(())))
    }

    /// What is there, and takes the first half of the spool out.
    async fn read(&self) -> (Vec<u64>, BTreeSet<u64>) {
        let all = Rows::Range(self.spool.recovered().range, usize::MAX);
        let rows = self.spool.read(all).await.unwrap().into_iter();
        let numbers = rows.map(|row| number(&row.envelope.expect("the row is intact").payload));
        let mut spooled: Vec<_> = numbers.collect();
        let letters = self.letters.list(None, usize::MAX).await.unwrap();
        let letters = letters.iter().map(|it| number(&it.payload)).collect();
        let done = spooled.len() / 2;
        self.spool
            .remove(spooled.drain(..done).collect())
            .await
            .unwrap();
        (spooled, letters)
    }
}

fn message(number: u64) -> Arc<Envelope> {
    let payload = Bytes::copy_from_slice(&number.to_be_bytes());
    Arc::new(Envelope::new(Topic::default(), payload, Instant::now()))
}

fn number(payload: &[u8]) -> u64 {
    u64::from_be_bytes(payload.try_into().unwrap())
}

/// Cuts the power so many times in the middle of writes, and compares what is there with what was told.
pub(super) async fn power_cuts<M: Medium>(medium: &mut M, cuts: u64) {
    let (mut safe, mut dead) = (BTreeSet::new(), BTreeSet::new());
    let (mut next, mut told) = (0, 0);
    for seed in 0..=cuts {
        let mut dice = StdRng::seed_from_u64(seed);
        let store = Arc::new(medium.open().expect("after a power cut the store opens"));
        let route = Route::on(Arc::new(Lent(Arc::clone(&store)))).await;
        let before = route.letters.list(None, usize::MAX).await.unwrap().len();
        let all = route.spool.recovered().messages;
        let (spooled, letters) = route.read().await;
        assert!(spooled.is_sorted(), "cut {seed}: {spooled:?}");
        assert_eq!(before, letters.len());
        assert!(all as usize >= safe.len(), "cut {seed}: {all} of {safe:?}");
        // The first half was taken out; what was safe behind it is there.
        if let Some(first) = spooled.first() {
            let there: BTreeSet<u64> = spooled.iter().copied().collect();
            assert!(
                safe.range(first..).all(|it| there.contains(it)),
                "cut {seed}"
            );
        }
        assert!(dead.is_subset(&letters), "cut {seed}: {dead:?} {letters:?}");
        safe = spooled.into_iter().collect();
        medium.fail_after(dice.random_range(1..60));
        for _ in 0..dice.random_range(1..8) {
            let [one, two, three] = [next, next + 1, next + 2];
            next += 3;
            let (a, b, c) = tokio::join!(route.spill(one), route.spill(two), route.bury(three));
            safe.extend(
                [(one, a), (two, b)]
                    .into_iter()
                    .filter(|it| it.1)
                    .map(|it| it.0),
            );
            dead.extend(c.then_some(three));
            told += u64::from(a) + u64::from(b) + u64::from(c);
            if !(a && b && c) {
                break;
            }
        }
        drop(route);
        let store = Arc::into_inner(store).expect("the store has no other owner");
        medium.cut(store, &mut dice);
    }
    assert!(told > cuts, "only {told} messages were acknowledged");
}

/// A process that ends without a word, on each engine as the configuration opens it.
#[tokio::test]
async fn gateway_12_what_routes_keep_is_there_after_a_restart() {
    for engine in [Engine::Redb, Engine::Fjall] {
        let folder = tempfile::tempdir().unwrap();
        let settings = settings(engine, folder.path());
        for life in 0..3 {
            let route = Route::on(open(&settings).unwrap()).await;
            assert_eq!(route.spool.recovered().messages, life * 5, "{engine:?}");
            assert_eq!(route.letters.held().0 as u64, life, "{engine:?}");
            for number in 0..5 {
                assert!(route.spill(life * 5 + number).await);
            }
            assert!(route.bury(life).await);
        }
        let route = Route::on(open(&settings).unwrap()).await;
        let (spooled, letters) = route.read().await;
        assert_eq!(spooled, (7..15).collect::<Vec<_>>(), "{engine:?}");
        assert_eq!(letters.len(), 3);
    }
}
