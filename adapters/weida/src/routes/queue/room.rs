//! Divides the memory of the process among its queues, and evicts abandoned subscriptions when
//! that memory or the store runs out.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use weida_broker::{Codec, Queue, QueueLimits, ReadBudget};
use weida_engine::RouteId;
use weida_engine::store::shares::{Absentee, Owner, evictions};
use weida_engine::store::{ClaimReceiver, Claims, StoreSpace};

use super::stalled::ROW_OVERHEAD;

/// The parts of `limits.memory_high` for the indexes of all queues, for the messages that they have
/// read for their consumers, and for their caches.
const INDEX_DIVISOR: u64 = 2;
const DELIVERY_DIVISOR: u64 = 4;
const CACHE_DIVISOR: u64 = 16;
/// The part of the memory for indexes that large queues leave to the others.
const HEADROOM_DIVISOR: u64 = 8;
/// The number of messages that a queue can always hold.
const MIN_MESSAGES: u64 = 64;
/// The memory for the messages that the queues of one route dead-letter at once.
const DEAD_LETTER_BYTES: u64 = 8 << 20;
/// The most reads of the store at once. Each takes a thread, and at a start a page of messages.
const MAX_READS: usize = 8;
/// The most subscriptions that one check evicts.
const MAX_EVICTIONS: usize = 16;

/// The memory that all queues share.
pub(super) struct QueueMemory {
    /// `limits.memory_high`.
    pub(super) high: Option<u64>,
    pub(super) reads: Arc<Semaphore>,
    deliveries: ReadBudget,
    /// A route whose dead-letter queue is full may wait, which must not stop the other routes.
    dead_letters: HashMap<RouteId, ReadBudget>,
    /// The claims on the store since the last division.
    claims: Mutex<Option<ClaimReceiver>>,
}

impl Default for QueueMemory {
    fn default() -> Self {
        Self {
            high: None,
            reads: Arc::new(Semaphore::new(MAX_READS)),
            deliveries: ReadBudget::default(),
            dead_letters: HashMap::new(),
            claims: Mutex::default(),
        }
    }
}

impl QueueMemory {
    /// Applies a new configuration, and forgets the routes that it lacks.
    pub(super) fn configure(&mut self, high: Option<u64>, has_route: impl Fn(&RouteId) -> bool) {
        if self.high != high {
            self.high = high;
            self.deliveries = ReadBudget::new(self.part(DELIVERY_DIVISOR));
        }
        self.dead_letters.retain(|route, _| has_route(route));
    }

    fn part(&self, divisor: u64) -> u64 {
        self.high.unwrap_or(u64::MAX) / divisor
    }

    /// Returns the size of the cache of each of that many queues.
    pub(super) fn cache_bytes(&self, queues: u64) -> u64 {
        self.part(CACHE_DIVISOR) / queues.max(1)
    }

    /// Makes a queue that `route` fills use the shared budgets.
    pub(super) fn share_with(&mut self, queue: &Queue<impl Codec>, route: &RouteId) {
        let dead_letters = self.dead_letters.entry(route.clone());
        let dead_letters = dead_letters.or_insert_with(|| ReadBudget::new(DEAD_LETTER_BYTES));
        queue.set_read_budgets(self.deliveries.clone(), dead_letters.clone());
    }

    /// Limits the indexes of `queues`, and makes room if they are full or another party needs the store.
    pub(super) fn divide(
        &self,
        queues: &[&Queue<impl Codec>],
        space: StoreSpace,
        claims: Option<&Claims>,
    ) {
        // An operator who has raised `max_messages` has decided on that queue's memory.
        let default_messages = QueueLimits::default().max_messages;
        let mut counts = Vec::new();
        for queue in queues {
            if queue.limits().max_messages <= default_messages {
                counts.push((*queue, queue.stats().messages));
            } else {
                queue.limit_index(u64::MAX);
            }
        }
        let total: u64 = counts.iter().map(|(_, messages)| messages).sum();
        let entries = self.part(INDEX_DIVISOR) / ROW_OVERHEAD;
        let mut is_index_full = false;
        for &(queue, messages) in &counts {
            let max_messages = index_limit(entries, total - messages);
            queue.limit_index(max_messages);
            is_index_full |= messages >= max_messages;
        }
        if self.is_store_needed(queues, space, claims) {
            evict_longest_absent(queues);
        } else if is_index_full {
            evict_longest_absent(&Vec::from_iter(counts.iter().map(|(queue, _)| *queue)));
        }
    }

    /// Returns whether abandoned subscriptions must give way to a claim on the store.
    fn is_store_needed(
        &self,
        queues: &[&Queue<impl Codec>],
        space: StoreSpace,
        claims: Option<&Claims>,
    ) -> bool {
        let Some(claims) = claims else {
            return false;
        };
        let absentees = Vec::from_iter(queues.iter().filter_map(|queue| {
            let absent_for = queue.evictable_absence()?;
            let held = queue.evictable_bytes();
            Some(Absentee {
                owner: Owner::Login,
                absent_for,
                held,
                gain: held,
            })
        }));
        let gain: u64 = absentees.iter().map(|absentee| absentee.gain).sum();
        claims.set_has_abandoned_subscriptions(gain > 0 && gain >= space.min_gain());
        let mut receiver = self.claims.lock();
        let arrived = receiver
            .get_or_insert_with(|| claims.subscribe())
            .take_all();
        let mut needs = arrived.into_iter().filter_map(|claim| space.need(claim));
        claims.observe(space) && needs.any(|need| !evictions(need, &absentees).is_empty())
    }
}

/// Returns how many of all `entries` a queue may have if the `others` have that many. As in the
/// store, it must leave as many free as it holds, up to the headroom.
fn index_limit(entries: u64, others: u64) -> u64 {
    let available = entries.saturating_sub(others);
    let kept_free = (available / 2).min(entries / HEADROOM_DIVISOR);
    (available - kept_free).max(MIN_MESSAGES)
}

/// Evicts subscriptions until that has freed a message, which other subscriptions may hold too.
fn evict_longest_absent(queues: &[&Queue<impl Codec>]) {
    for _ in 0..MAX_EVICTIONS {
        let candidates = queues.iter();
        let absences = candidates.filter_map(|queue| Some((queue.evictable_absence()?, queue)));
        let Some((_, queue)) = absences.max_by_key(|(absence, _)| *absence) else {
            return;
        };
        let before = queue.stats().messages;
        if !queue.evict_subscription() || queue.stats().messages < before {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::task::JoinSet;
    use tokio::time::{advance, sleep};
    use tokio_util::sync::CancellationToken;
    use weida::Fingerprint;
    use weida_broker::{LocalConsumer, MemoryStore, Message, QueueKind};
    use weida_engine::store::shares::{Claim, Party};

    use super::*;

    const fn space(bytes: u64, max_bytes: u64) -> StoreSpace {
        StoreSpace {
            bytes,
            max_bytes,
            available_disk_bytes: u64::MAX,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_store_evicts_the_longest_absent_subscription_of_any_queue() {
        let mut running = JoinSet::new();
        let mut queues = Vec::new();
        let mut consumer = LocalConsumer::default();
        consumer.peer = Some(Fingerprint::of_spki(b"till"));
        consumer.subscription = Some("till".to_owned());
        for path in ["/oldest", "/old", "/recent"] {
            let store = Arc::new(MemoryStore::default());
            let queue = Queue::new(
                path,
                QueueKind::Subscriptions,
                QueueLimits::default(),
                store,
            );
            queues.insert(0, Arc::clone(&queue));
            running.spawn(async move { queue.run(CancellationToken::new()).await });
            queues[0].register(&consumer).await.unwrap();
            queues[0].enqueue(Message::new("a", "1")).await.unwrap();
            sleep(Duration::from_secs(2)).await;
            advance(Duration::from_hours(4 * 24)).await;
            sleep(Duration::from_secs(2)).await;
        }
        let queues = Vec::from_iter(queues.iter().map(|queue| &**queue));
        let memory = QueueMemory::default();
        let claims = Claims::default();
        memory.divide(&queues, space(90, 100), Some(&claims));
        assert!(claims.has_abandoned_subscriptions());
        // The store has space, and then its limit is raised and lowered.
        for (held, used, capacity, expected) in [
            (1, 80, 100, [1, 1, 1]),
            (1, 200, 1 << 30, [1, 1, 1]),
            (1, 97, 100, [1, 1, 1]),
            (1, 98, 100, [1, 1, 0]),
            (1, 98, 100, [1, 0, 0]),
            (1, 98, 100, [1, 0, 0]),
        ] {
            let spool = Party::Backlog { held };
            claims.send(Claim::of_present(spool));
            // A claim counts once.
            for _ in 0..2 {
                memory.divide(&queues, space(used, capacity), Some(&claims));
                let counts = Vec::from_iter(queues.iter().map(|queue| queue.subscription_count()));
                assert_eq!(counts, expected);
            }
        }
    }

    #[test]
    fn each_further_queue_gets_a_part_of_the_remaining_index() {
        let mut total = 0;
        for expected in [7000, 500, 250, 125, MIN_MESSAGES, MIN_MESSAGES] {
            assert_eq!(index_limit(8000, total), expected);
            total += expected;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn full_index_spares_the_subscriptions_of_a_queue_with_raised_limit() {
        let mut running = JoinSet::new();
        let mut raised = QueueLimits::default();
        raised.max_messages += 1;
        let mut consumer = LocalConsumer::default();
        consumer.peer = Some(Fingerprint::of_spki(b"till"));
        consumer.subscription = Some("till".to_owned());
        let mut queues = Vec::new();
        for limits in [raised, QueueLimits::default()] {
            let store = Arc::new(MemoryStore::default());
            let queue = Queue::new("/events", QueueKind::Subscriptions, limits, store);
            let runner = Arc::clone(&queue);
            running.spawn(async move { runner.run(CancellationToken::new()).await });
            queue.register(&consumer).await.unwrap();
            for _ in 0..MIN_MESSAGES {
                queue.enqueue(Message::new("a", "1")).await.unwrap();
            }
            sleep(Duration::from_secs(2)).await;
            advance(Duration::from_hours(8 * 24)).await;
            sleep(Duration::from_secs(2)).await;
            queues.push(queue);
        }
        let queues = Vec::from_iter(queues.iter().map(|queue| &**queue));
        let mut memory = QueueMemory::default();
        memory.configure(Some(1), |_| true);
        memory.divide(&queues, space(0, 100), None);
        let counts = Vec::from_iter(queues.iter().map(|queue| queue.subscription_count()));
        assert_eq!(counts, [1, 0]);
    }
}
