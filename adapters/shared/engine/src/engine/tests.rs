//! Tests of the engine through its handles, in virtual time.

mod backlog;
mod calls;
mod defaults;
mod failures;
mod filtering;
mod limits;
mod queues;
mod report;
mod shutdown;
mod simulation;
mod sites;
mod ticks;
mod unacknowledged;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::adapter::memory::MemoryRouteStore;
use crate::metrics::RouteState;
use crate::{Ack, AckAction, DeliveryPlan, DropCause, Keeps, Refusal, SourceMode, Topic, WEIDA};

const SECOND: Duration = Duration::from_secs(1);
const SMALL_LIMITS: CoreLimits = CoreLimits {
    look_ahead: 50,
    keys_per_tick: 500,
    skipped_rows: 64,
};

/// A route with a store in memory. A message's tag is its one-byte payload.
struct Route {
    engine: Engine,
    ends: RouteEnds,
    store: Arc<MemoryRouteStore>,
    source: SourceHandle,
    sink: SinkHandle,
    acks: Vec<Ack>,
    _driver: JoinSet<()>,
}

fn message(topic: &str, number: u8) -> Envelope {
    let mut envelope = Envelope::new(
        Topic::new(&WEIDA, topic),
        vec![number].into(),
        Instant::now(),
    );
    envelope.source_mode = SourceMode::Redelivers;
    envelope
}

/// Returns a message that an at-least-once route has kept.
fn kept_message(topic: &str, number: u8) -> Envelope {
    let mut envelope = message(topic, number);
    envelope.terms.guarantee = crate::Guarantee::AtLeastOnce;
    envelope.terms.dead_letter = DeadLetterTarget::Store;
    envelope
}

fn numbers(deliveries: &[Delivery]) -> Vec<u8> {
    deliveries
        .iter()
        .map(|delivery| delivery.envelope.payload[0])
        .collect()
}

fn disconnected() -> ConnectionState {
    ConnectionState::Reconnecting("connection refused".into())
}

impl Route {
    fn new(edit: impl FnOnce(&mut RouteSettings)) -> Self {
        Self::with_store(Arc::default(), edit)
    }

    fn with_store(store: Arc<MemoryRouteStore>, edit: impl FnOnce(&mut RouteSettings)) -> Self {
        let mut settings = RouteSettings {
            dead_letter: DeadLetterTarget::Store,
            can_spool: true,
            ..RouteSettings::default()
        };
        edit(&mut settings);
        if settings.overflow == Overflow::Spill && settings.spool == SpoolPlan::TO_UNBLOCK {
            settings.spool = SpoolPlan {
                while_stopped: false,
                ..SpoolPlan::SPILL
            };
        }
        let engine = Engine::with_limits(
            "r".into(),
            Some(Arc::<MemoryRouteStore>::clone(&store)),
            SMALL_LIMITS,
        );
        let ends = engine.prepare(settings);
        ends.activate();
        let mut driver = JoinSet::new();
        driver.spawn(engine.clone().run(CancellationToken::new()));
        Self {
            engine,
            store,
            source: ends.source(),
            sink: ends.sink().unwrap(),
            ends,
            acks: Vec::new(),
            _driver: driver,
        }
    }

    fn push(&mut self, envelope: Envelope) {
        self.source.push(Some(envelope.payload[0].into()), envelope);
        while self.source.acks(&mut self.acks).now_or_never().is_some() {}
    }

    fn send(&mut self, topic: &str, numbers: impl IntoIterator<Item = u8>) {
        numbers
            .into_iter()
            .for_each(|number| self.push(message(topic, number)));
    }

    /// Lets the driver run, and returns the new acknowledgements.
    async fn acks(&mut self) -> Vec<(u64, AckAction, Outcome)> {
        while timeout(SECOND / 1000, self.source.acks(&mut self.acks))
            .await
            .is_ok()
        {}
        let acks = self.acks.drain(..);
        acks.map(|ack| (ack.tag, ack.action, ack.outcome)).collect()
    }

    /// Waits up to `limit` for deliveries.
    async fn take_within(&mut self, limit: Duration) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        let _: Result<_, _> = timeout(limit, self.sink.recv_many(&mut deliveries, 1000)).await;
        deliveries
    }

    async fn take(&mut self) -> Vec<Delivery> {
        self.take_within(SECOND * 30).await
    }

    /// Completes the next batch with `outcome`, and returns its numbers.
    async fn complete_next(&mut self, outcome: Outcome) -> Vec<u8> {
        let deliveries = self.take().await;
        let results = deliveries
            .iter()
            .map(|delivery| (delivery.id, outcome.clone()));
        self.sink.complete(results);
        numbers(&deliveries)
    }

    async fn accept_all(&mut self) -> Vec<u8> {
        let mut all = Vec::new();
        while let batch @ [_, ..] = &*self.complete_next(Outcome::Accepted).await {
            all.extend(batch);
        }
        assert_eq!(self.engine.counters().difference(), 0);
        all
    }

    fn state(&self) -> RouteState {
        self.engine.status(Instant::now()).state
    }

    fn dead_letters(&self) -> Vec<(u8, DropCause)> {
        let dead_letters = self.store.dead_letters().into_iter();
        dead_letters
            .map(|letter| (letter.envelope.payload[0], letter.cause))
            .collect()
    }
}

fn route_with_capacity_two(overflow: Overflow) -> Route {
    Route::new(|settings| {
        settings.buffer_messages = 1;
        settings.max_in_flight = 1;
        settings.overflow = overflow;
    })
}

#[tokio::test(start_paused = true)]
async fn full_route_follows_its_overflow_policy() {
    let dropped = |tag| {
        (
            tag,
            AckAction::Acknowledge,
            Outcome::Dropped(DropCause::QueueFull),
        )
    };
    let refused = (3, AckAction::Reject, Outcome::Refused(Refusal::QueueFull));
    for (overflow, acks, delivered) in [
        (Overflow::Block, vec![], vec![1, 2, 3]),
        (Overflow::Reject, vec![refused], vec![1, 2]),
        (Overflow::DropNewest, vec![dropped(3)], vec![1, 2]),
        (Overflow::DropOldest, vec![dropped(1)], vec![2, 3]),
    ] {
        let mut route = route_with_capacity_two(overflow);
        route.send("a", 1..=3);
        assert_eq!(route.acks().await, acks, "{overflow:?}");
        assert_eq!(route.accept_all().await, delivered, "{overflow:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_route_sends_its_spool_before_new_messages() {
    for overflow in [Overflow::Reject, Overflow::DropNewest, Overflow::DropOldest] {
        let store = Arc::<MemoryRouteStore>::default();
        let rows = vec![(0, Arc::new(message("a", 1)))];
        store.append(rows).await.unwrap();
        let mut route = Route::with_store(store, |settings| settings.overflow = overflow);
        route.send("a", [2]);
        assert_eq!(route.accept_all().await, [1, 2], "{overflow:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn upload_keeps_only_a_busy_route_flowing() {
    let mut route = Route::new(|_| {});
    route.sink.report_progress();
    assert_eq!(route.state(), RouteState::Idle);
    route.send("a", [1]);
    assert_eq!(route.complete_next(Outcome::Accepted).await, [1]);
    sleep(16 * SECOND).await;
    for _ in 0..10 {
        route.sink.report_progress();
        sleep(16 * SECOND).await;
        assert_eq!(route.state(), RouteState::Flowing);
    }
    sleep(10 * SECOND).await;
    assert_eq!(route.state(), RouteState::Idle);
}

#[tokio::test(start_paused = true)]
async fn slow_message_is_blocked_only_without_progress() {
    let mut route = Route::new(|_| {});
    route.send("a", [1]);
    assert_eq!(numbers(&route.take_within(SECOND).await), [1]);
    route.send("a", [2]);
    for _ in 0..10 {
        route.sink.report_progress();
        sleep(16 * SECOND).await;
        assert_eq!(route.state(), RouteState::Flowing);
    }
    sleep(10 * SECOND).await;
    assert_eq!(route.state(), RouteState::Blocked);
}

#[tokio::test(start_paused = true)]
async fn room_for_one_key_retries_no_other() {
    let mut route = Route::new(|settings| settings.backoff = (60 * SECOND, 60 * SECOND));
    route.send("a", [1]);
    route.send("b", [2]);
    let refused = route.take_within(SECOND).await;
    let full = Outcome::Refused(Refusal::QueueFull);
    route
        .sink
        .complete(refused.iter().map(|delivery| (delivery.id, full.clone())));
    route.send("a", [3]);
    assert_eq!(route.sink.waiting(refused[0].key), 2);
    route.sink.retry_keys_now([refused[1].key]);
    assert_eq!(numbers(&route.take_within(SECOND).await), [2]);
}

#[tokio::test(start_paused = true)]
async fn blocked_sources_are_admitted_round_robin() {
    let mut route = route_with_capacity_two(Overflow::Block);
    route.send("a", 1..=5);
    let mut other = route.source.fork();
    (11..=12).for_each(|number| other.push(None, message("b", number)));
    assert!(other.acks(&mut Vec::new()).now_or_never().is_none());
    assert_eq!(
        (route.source.backlog(), route.state()),
        (3, RouteState::Blocked)
    );
    assert_eq!(route.accept_all().await, [1, 2, 3, 11, 4, 12, 5]);
}

#[tokio::test(start_paused = true)]
async fn buffer_is_limited_by_bytes_and_by_memory_pressure() {
    let mut route = Route::new(|settings| settings.buffer_bytes = 1);
    route.send("a", 1..=2);
    assert_eq!(route.source.backlog(), 1);

    let mut route = Route::new(|_| {});
    route.engine.set_memory_limit(Some(0));
    route.send("a", [1]);
    assert!(route.take().await.is_empty());
    route.engine.set_memory_limit(None);
    assert_eq!(route.accept_all().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn unavailable_destination_is_retried_for_ever_and_blocks_no_other_key() {
    let mut route = Route::new(|_| {});
    route.send("full", 1..=2);
    assert_eq!(route.complete_next(Outcome::Unavailable).await, [1, 2]);
    for _ in 0..100 {
        let probe = route.take().await;
        assert_eq!((numbers(&probe), probe[0].attempt), (vec![1], 0));
        route
            .sink
            .fail(probe[0].id, Outcome::Unavailable, "queue `q` is full");
    }
    let status = route.engine.status(Instant::now());
    assert_eq!(status.reason.as_deref(), Some("queue `q` is full"));
    assert!(status.since.unwrap().elapsed() > SECOND * 200);
    route.send("other", [3]);
    assert_eq!(route.accept_all().await, [3, 1, 2]);
    assert_eq!(route.dead_letters(), []);
}

#[tokio::test(start_paused = true)]
async fn poison_message_is_isolated_and_dead_lettered() {
    let mut route = Route::new(|_| {});
    route.send("a", 1..=3);
    assert_eq!(route.complete_next(Outcome::Indeterminate).await, [1, 2, 3]);
    assert_eq!(route.complete_next(Outcome::Indeterminate).await, [1, 2, 3]);
    assert_eq!(route.complete_next(Outcome::Accepted).await, [1]);
    assert_eq!(route.complete_next(Outcome::Indeterminate).await, [2]);
    assert_eq!(route.complete_next(Outcome::Indeterminate).await, [2]);
    assert_eq!(route.state(), RouteState::Retrying);
    assert_eq!(route.complete_next(Outcome::Accepted).await, [3]);
    assert_eq!(route.complete_next(Outcome::Indeterminate).await, [2]);
    assert!(route.accept_all().await.is_empty());
    assert_eq!(route.dead_letters(), [(2, DropCause::AttemptsExhausted)]);
    sleep(SECOND * 60).await;
    assert_eq!(route.state(), RouteState::Idle);
}

impl Route {
    /// Ends the connection at every message for `time`, and returns how often it has.
    async fn close_at_every_message(&mut self, time: Duration) -> usize {
        let end = Instant::now() + time;
        let mut connections = 0;
        while let batch @ [_, ..] = &*self.take_within(end - Instant::now()).await {
            let lost = batch.iter().map(|sent| (sent.id, Outcome::Indeterminate));
            self.sink.complete(lost);
            self.sink.set_state(disconnected());
            self.sink.set_state(ConnectionState::Connected);
            connections += 1;
        }
        connections
    }
}

#[tokio::test(start_paused = true)]
async fn destination_that_closes_at_every_message_is_an_outage() {
    for topics in [1, 10] {
        let mut route = Route::new(|_| {});
        for number in 0..100 {
            route.send(&(number % topics).to_string(), [number]);
        }
        let connections = route.close_at_every_message(SECOND * 600).await;
        assert!(connections < 800, "{connections}");
        assert_eq!(route.source.progress(), Progress::Stalled);

        let recovered_at = Instant::now();
        let arrived = route.accept_all().await;
        // The last attempt to take a message has waited for 30 s.
        assert!(recovered_at.elapsed() < SECOND * 36);
        assert_eq!(route.dead_letters(), []);
        assert_eq!(route.engine.counters().delivered, 100);
        for topic in 0..topics {
            let last = arrived.iter().rfind(|number| *number % topics == topic);
            assert_eq!(last, Some(&(100 - topics + topic)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lone_suspect_backs_off_and_is_poison_once_another_message_succeeds() {
    for next_topic in ["a", "b"] {
        let mut route = Route::new(|_| {});
        route.send("a", [1]);
        let connections = route.close_at_every_message(SECOND * 1200).await;
        assert!(connections < 30, "{connections}");
        assert_eq!(route.dead_letters(), []);

        route.send(next_topic, [2]);
        assert_eq!(route.complete_next(Outcome::Accepted).await, [2]);
        assert_eq!(route.close_at_every_message(SECOND).await, 1);
        assert_eq!(route.dead_letters(), [(1, DropCause::AttemptsExhausted)]);
        assert_eq!(route.engine.counters().delivered, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn at_most_once_message_is_not_resent_after_it_may_have_arrived() {
    let mut route = Route::new(|settings| settings.plan = DeliveryPlan::AtMostOnce);
    route.send("a", [1]);
    assert_eq!(route.complete_next(Outcome::Unavailable).await, [1]);
    assert_eq!(route.complete_next(Outcome::Indeterminate).await, [1]);
    assert_eq!(
        route.acks().await,
        [(1, AckAction::Acknowledge, Outcome::Indeterminate)]
    );
    assert!(route.take().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn message_without_a_subscriber_follows_on_unroutable() {
    for (policy, expected) in [
        (Unroutable::Retry, [1, 0, 0, 0]),
        (Unroutable::Filter, [0, 1, 0, 0]),
        (Unroutable::Drop, [0, 1, 0, 0]),
        (Unroutable::DeadLetter, [0, 0, 0, 1]),
    ] {
        let mut route = Route::new(|settings| settings.on_unroutable = policy);
        route.send("a", [1]);
        route
            .complete_next(Outcome::Dropped(DropCause::NoSubscriber))
            .await;
        route.accept_all().await;
        let counters = route.engine.counters();
        let counted = [
            counters.delivered,
            counters.filtered,
            counters.dropped.total(),
            counters.dead_lettered.total(),
        ];
        assert_eq!(counted, expected, "{policy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn messages_without_a_subscriber_are_dead_lettered_only_if_they_block_others() {
    let mut route = route_with_capacity_two(Overflow::Block);
    route.store.set_full(true);
    route.send("absent", 1..=2);
    route.send("present", [3]);
    route.sink.set_has_consumers(false);
    for _ in 0..20 {
        assert_eq!(
            route
                .complete_next(Outcome::Dropped(DropCause::NoSubscriber))
                .await,
            [1]
        );
    }
    // The new consumer may be the one that these messages wait for.
    route.sink.set_has_consumers(true);
    sleep(SECOND).await;
    assert_eq!(route.engine.counters().queued, 2);
    route
        .complete_next(Outcome::Dropped(DropCause::NoSubscriber))
        .await;
    sleep(SECOND).await;
    route.store.set_full(false);
    sleep(SECOND).await;
    assert_eq!(
        route.dead_letters(),
        [1, 2].map(|number| (number, DropCause::Unroutable))
    );
    assert_eq!(route.accept_all().await, [3]);
}

#[tokio::test(start_paused = true)]
async fn full_dead_letter_store_blocks_the_route_or_refuses_the_message() {
    for refuses in [false, true] {
        let mut route = Route::new(|settings| settings.refuse_when_dead_letters_full = refuses);
        route.store.set_full(true);
        route.send("a", [1]);
        route
            .complete_next(Outcome::Refused(Refusal::TooLarge))
            .await;
        let refused = (1, AckAction::Reject, Outcome::Dropped(DropCause::StoreFull));
        assert_eq!(
            route.acks().await,
            Vec::from_iter(refuses.then_some(refused))
        );
        route.send("a", [2]);
        assert_eq!(route.source.backlog(), usize::from(!refuses));
        route.store.set_full(false);
        assert_eq!(route.accept_all().await, [2]);
        assert_eq!(route.dead_letters().len(), usize::from(!refuses));
    }
}

#[tokio::test(start_paused = true)]
async fn stopped_route_retries_its_message_first_when_resumed() {
    let mut route = Route::new(|settings| {
        settings.dead_letter = DeadLetterTarget::Stop;
        settings.ordering = Ordering::Total;
    });
    route.send("a", 1..=2);
    assert_eq!(
        route
            .complete_next(Outcome::Refused(Refusal::Rejected))
            .await,
        [1]
    );
    assert!(route.take().await.is_empty());
    assert_eq!(
        (route.state(), route.acks().await),
        (RouteState::Broken, vec![])
    );
    route.engine.resume();
    assert_eq!(route.accept_all().await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn route_that_halts_on_failure_never_evicts_messages_without_a_subscriber() {
    let mut route = Route::new(|settings| {
        settings.buffer_messages = 1;
        settings.max_in_flight = 1;
        settings.can_spool = false;
        settings.dead_letter = DeadLetterTarget::Stop;
    });
    route.sink.set_has_consumers(true);
    route.send("absent", 1..=3);
    for _ in 0..20 {
        route
            .complete_next(Outcome::Dropped(DropCause::NoSubscriber))
            .await;
    }
    route.engine.resume();
    assert_eq!(route.accept_all().await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn eviction_keeps_a_message_that_may_have_to_be_sent_again() {
    let no_subscriber = || Outcome::Dropped(DropCause::NoSubscriber);
    let mut route = Route::new(|settings| {
        settings.buffer_messages = 1;
        settings.max_in_flight = 3;
        settings.can_spool = false;
    });
    route.send("a", 1..=2);
    route.send("b", [3]);
    let ids = route.take().await.into_iter().map(|delivery| delivery.id);
    let outcomes = [no_subscriber(), Outcome::Accepted, Outcome::Accepted];
    route.sink.complete(ids.zip(outcomes));
    assert_eq!(route.complete_next(no_subscriber()).await, [1]);
    let retry = route.take().await;
    route.send("a", 4..=6);
    sleep(SECOND * 15).await;
    assert_eq!(
        route.dead_letters(),
        [4, 5].map(|number| (number, DropCause::Unroutable))
    );
    route.sink.complete([(retry[0].id, Outcome::Accepted)]);
    assert_eq!(route.accept_all().await, [2, 6]);
}

/// Lets the destination refuse message 1 and accept message 2. Returns the retry of message 1.
async fn retry_after_overtaking(route: &mut Route) -> DeliveryId {
    route.send("a", 1..=2);
    let ids = route.take().await.into_iter().map(|delivery| delivery.id);
    let outcomes = [Outcome::Unavailable, Outcome::Accepted];
    route.sink.complete(ids.zip(outcomes));
    route.take().await[0].id
}

#[tokio::test(start_paused = true)]
async fn drop_oldest_keeps_a_message_that_may_have_to_be_sent_again() {
    let mut route = Route::new(|settings| {
        settings.overflow = Overflow::DropOldest;
        settings.buffer_messages = 1;
        settings.max_in_flight = 2;
    });
    let retry = retry_after_overtaking(&mut route).await;
    route.send("b", 3..=4);
    route.sink.complete([(retry, Outcome::Accepted)]);
    assert_eq!(route.accept_all().await, [2, 4]);
}

#[tokio::test(start_paused = true)]
async fn timeout_keeps_a_message_that_may_have_to_be_sent_again() {
    let mut route = Route::new(|settings| settings.timeout = Some(SECOND * 2));
    let retry = retry_after_overtaking(&mut route).await;
    sleep(SECOND * 4).await;
    route.sink.complete([(retry, Outcome::Accepted)]);
    assert_eq!(route.accept_all().await, [2]);
    assert_eq!(route.dead_letters(), []);
}

#[tokio::test(start_paused = true)]
async fn reload_dead_letters_the_message_that_stopped_the_route() {
    let mut route = Route::new(|settings| settings.dead_letter = DeadLetterTarget::Stop);
    route
        .source
        .reject(Some(1), message("a", 1), DropCause::BadPayload, "");
    assert_eq!(route.acks().await, []);
    let settings = RouteSettings {
        dead_letter: DeadLetterTarget::Store,
        ..RouteSettings::default()
    };
    route.engine.prepare(settings).activate();
    route.acks().await;
    assert_eq!(route.dead_letters(), [(1, DropCause::BadPayload)]);
}

#[tokio::test(start_paused = true)]
async fn rejected_replay_is_stored_even_if_the_dead_letter_target_is_the_source() {
    let mut route = Route::new(|settings| settings.dead_letter = DeadLetterTarget::Source);
    route.source = route.ends.replay_source();
    route.send("a", [1]);
    route
        .complete_next(Outcome::Refused(Refusal::Rejected))
        .await;
    route.acks().await;
    assert_eq!(route.dead_letters(), [(1, DropCause::RefusedByDestination)]);
}

#[tokio::test(start_paused = true)]
async fn outage_pauses_the_timeout_but_not_message_expiry() {
    let mut route = Route::new(|settings| settings.timeout = Some(SECOND * 5));
    route.sink.set_state(disconnected());
    route.send("a", [1]);
    route.push(Envelope {
        expires_at: Some(Instant::now() + SECOND),
        ..message("a", 2)
    });
    sleep(SECOND * 60).await;
    assert_eq!(
        route.acks().await,
        [(2, AckAction::Reject, Outcome::Expired)]
    );
    route.sink.set_state(ConnectionState::Connected);
    let started = Instant::now();
    while !route.complete_next(Outcome::Unavailable).await.is_empty() {
        assert!(started.elapsed() < SECOND * 6);
    }
    assert_eq!(route.dead_letters(), [(1, DropCause::Expired)]);
}

#[tokio::test(start_paused = true)]
async fn flapping_destination_suspends_its_source_once() {
    let mut route = Route::new(|_| {});
    route.send("a", 1..=2);
    let mut suspensions = 0;
    for _ in 0..10 {
        route.sink.set_state(disconnected());
        sleep(SECOND * 30).await;
        route.acks().await;
        suspensions += u32::from(route.source.is_suspended());
        route.sink.set_state(ConnectionState::Connected);
    }
    assert_eq!(suspensions, 1);
}

#[tokio::test(start_paused = true)]
async fn stalled_route_spools_its_messages() {
    let mut route = Route::new(|_| {});
    route.send("a", 1..=3);
    sleep(SECOND * 16 * 60).await;
    let stored = [1, 2, 3].map(|tag| (tag, AckAction::Acknowledge, Outcome::Stored));
    assert_eq!(route.acks().await, stored);
    assert_eq!(route.accept_all().await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn long_stall_does_not_move_the_source_queue_into_the_spool() {
    for (fixed_destination, taken) in [(true, 10..=10), (false, 50..=70)] {
        let mut route = Route::new(|settings| settings.fixed_destination = fixed_destination);
        let end = Instant::now() + SECOND * 3600;
        let mut queue = 1..=200;
        while Instant::now() < end {
            if !route.source.is_suspended() {
                let prefetch = 10 - route.source.outstanding();
                route.send("a", queue.by_ref().take(prefetch));
            }
            route.complete_next(Outcome::Unavailable).await;
            route.acks().await;
        }
        let delivered = queue.start() - 1;
        assert!(taken.contains(&delivered), "{delivered}");
        assert!(route.source.is_suspended());
        assert_eq!(route.accept_all().await, Vec::from_iter(1..=delivered));
        route.acks().await;
        assert!(!route.source.is_suspended());
    }
}

#[tokio::test(start_paused = true)]
async fn route_spools_waiting_messages_only_if_other_consumers_may_exist() {
    for (fixed_destination, outcome, spooled) in [
        (false, Outcome::Dropped(DropCause::NoSubscriber), 3),
        (false, Outcome::Refused(Refusal::QueueFull), 3),
        (false, Outcome::Unavailable, 0),
        (true, Outcome::Dropped(DropCause::NoSubscriber), 0),
    ] {
        let mut route = Route::new(|settings| settings.fixed_destination = fixed_destination);
        let end = Instant::now() + SECOND * 20;
        route.send("absent", 1..=3);
        while Instant::now() < end {
            route.complete_next(outcome.clone()).await;
        }
        assert_eq!(route.acks().await.len(), spooled);
        assert_eq!(route.accept_all().await, [1, 2, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_route_without_a_spool_returns_its_messages_and_keeps_a_probe() {
    let mut route = Route::new(|settings| settings.can_spool = false);
    route.send("a", 1..=3);
    while !route.source.is_suspended() {
        route.complete_next(Outcome::Unavailable).await;
        route.acks().await;
    }
    route.source.recall();
    let returned = [1, 2, 3].map(|tag| (tag, AckAction::Requeue, Outcome::Unavailable));
    assert_eq!(route.acks().await, returned);
    assert_eq!(route.accept_all().await, [1]);
    route.acks().await;
    assert!(!route.source.is_suspended());
}

#[tokio::test(start_paused = true)]
async fn spool_survives_a_restart_in_order() {
    let mut route = route_with_capacity_two(Overflow::Spill);
    route.send("a", 1..=20);
    let stored = (1..=20).map(|tag| (tag, AckAction::Acknowledge, Outcome::Stored));
    assert_eq!(route.acks().await, stored.collect::<Vec<_>>());

    // The new configuration no longer spools, so new messages wait for the spooled ones.
    let mut route = Route::with_store(route.store, |_| {});
    route.send("a", [21]);
    assert_eq!(route.accept_all().await, (1..=21).collect::<Vec<_>>());
    assert_eq!(route.store.recovered().messages, 0);
}

#[tokio::test(start_paused = true)]
async fn spilling_route_with_a_full_store_blocks_and_still_delivers() {
    let mut route = route_with_capacity_two(Overflow::Spill);
    route.store.set_full(true);
    route.send("a", 1..=6);
    assert_eq!(
        (route.acks().await, route.state()),
        (vec![], RouteState::Blocked)
    );
    assert_eq!(route.accept_all().await, [1, 2, 3, 4, 5, 6]);
}

#[tokio::test(start_paused = true)]
async fn spooled_at_most_once_message_is_deleted_from_the_spool_before_it_is_sent() {
    let mut route = Route::new(|settings| {
        settings.overflow = Overflow::Spill;
        settings.plan = DeliveryPlan::AtMostOnce;
    });
    route.sink.set_state(disconnected());
    route.send("a", 1..=2);
    route.acks().await;
    assert_eq!(route.store.recovered().messages, 2);
    route.sink.set_state(ConnectionState::Connected);
    assert_eq!(numbers(&route.take().await), [1, 2]);
    assert_eq!(route.store.recovered().messages, 0);
}

#[tokio::test(start_paused = true)]
async fn shutdown_spools_messages_that_are_not_redeliverable() {
    let mut route = Route::new(|_| {});
    route.sink.set_state(disconnected());
    route.send("a", [1]);
    route.source.push(
        None,
        Envelope {
            source_mode: SourceMode::Waits,
            ..message("b", 2)
        },
    );
    route.acks().await;
    route.engine.drain();
    sleep(SECOND).await;
    route.engine.close();
    assert_eq!(
        route.acks().await,
        [(1, AckAction::Requeue, Outcome::Unavailable)]
    );
    let counters = route.engine.counters();
    assert_eq!(
        (
            counters.requeued,
            counters.spooled,
            counters.dropped.total()
        ),
        (1, 1, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn new_sink_starts_after_the_old_one_has_finished() {
    let mut route = Route::new(|_| {});
    route.send("a", 1..=2);
    let sent = route.take().await;
    route.send("a", [3]);
    drop(route.engine.prepare(RouteSettings::default()).sink());
    assert!(
        route.sink.is_pending(sent[0].id),
        "an unused configuration changes nothing"
    );

    let ends = route.engine.prepare(RouteSettings::default());
    ends.activate();
    let mut old = std::mem::replace(&mut route.sink, ends.sink().unwrap());
    assert_eq!(old.recv_many(&mut Vec::new(), 1).await, None);
    old.set_state(disconnected());
    old.complete([(sent[0].id, Outcome::Accepted)]);
    assert!(route.take_within(SECOND).await.is_empty());
    drop(old);
    assert_eq!(route.accept_all().await, [2, 3]);
    assert_eq!(route.state(), RouteState::Idle);
}

#[tokio::test(start_paused = true)]
async fn explicit_ordering_sends_one_at_a_time_to_a_sink_that_reorders() {
    for (ordering, first) in [
        (Ordering::None, vec![1, 2, 3]),
        (Ordering::PerKey, vec![1, 3]),
    ] {
        let mut route = Route::new(|settings| settings.ordering = ordering);
        route.sink.set_preserves_order(false);
        route.send("a", 1..=2);
        route.send("b", [3]);
        assert_eq!(numbers(&route.take().await), first);
    }
}

#[tokio::test(start_paused = true)]
async fn rate_limit_spaces_the_messages() {
    let started = Instant::now();
    let mut route = Route::new(|settings| settings.rate = Rate::new(10.0, 1));
    route.send("a", 0..20);
    for _ in 0..20 {
        assert_eq!(route.complete_next(Outcome::Accepted).await.len(), 1);
    }
    assert_eq!((started.elapsed().as_millis() + 500) / 1000, 2);
}

#[tokio::test(start_paused = true)]
async fn duplicate_is_suppressed_only_after_the_first_copy_was_delivered() {
    let mut route = Route::new(|settings| {
        settings.dedup = Some(DedupSettings {
            window: SECOND * 60,
            entries: 10,
            header: "id".into(),
        });
    });
    let copy = |topic, number| {
        let mut envelope = message(topic, number);
        envelope.headers.push("id", "same").unwrap();
        envelope
    };
    (1..=3).for_each(|number| route.push(copy("a", number)));
    assert_eq!(
        route
            .complete_next(Outcome::Refused(Refusal::Rejected))
            .await,
        [1]
    );
    route.push(copy("other", 4));
    assert_eq!(route.accept_all().await, [2, 4]);
    assert_eq!(route.engine.counters().duplicates_suppressed, 1);
    sleep(SECOND * 60).await;
    route.push(copy("a", 5));
    assert_eq!(route.accept_all().await, [5]);
}

#[tokio::test(start_paused = true)]
async fn route_returns_its_messages_and_restarts_after_a_panic() {
    let mut route = Route::new(|_| {});
    route.send("a", [1]);
    route.engine.update(|_, _| panic!("a planted bug"));
    assert_eq!(
        route.acks().await,
        [(1, AckAction::Requeue, Outcome::Unavailable)]
    );
    route.send("a", [2]);
    assert_eq!(route.accept_all().await, [2]);
}

fn request_route(idempotent: bool) -> Route {
    Route::new(|settings| {
        settings.max_in_flight = 1;
        if !idempotent {
            settings.plan = DeliveryPlan::AtMostOnce;
        }
        settings.requests = Some(RequestSettings {
            timeout: SECOND * 10,
            idempotent,
            attempt_timeout: Some(SECOND),
            keeps_rejected: idempotent,
        });
    })
}

#[tokio::test(start_paused = true)]
async fn request_times_out_whether_it_was_sent_or_still_waiting() {
    let mut route = request_route(false);
    route.send("a", 1..=2);
    assert_eq!(numbers(&route.take().await), [1]);
    sleep(SECOND * 10).await;
    let outcomes: Vec<_> = route.acks().await.into_iter().map(|ack| ack.2).collect();
    assert_eq!(
        outcomes,
        [Outcome::Indeterminate, Outcome::Dropped(DropCause::Expired)]
    );
    let counters = route.engine.counters();
    assert_eq!(
        (
            counters.received,
            counters.dropped.total(),
            counters.difference()
        ),
        (2, 2, 0)
    );
}

fn mixed_route(settings: &mut RouteSettings) {
    settings.spool = SpoolPlan::DEFAULT;
    settings.requests = Some(RequestSettings {
        timeout: SECOND * 10,
        idempotent: false,
        attempt_timeout: None,
        keeps_rejected: false,
    });
}

fn event(number: u8) -> Envelope {
    Envelope {
        is_one_way: true,
        ..message("a", number)
    }
}

#[tokio::test(start_paused = true)]
async fn request_route_spools_only_its_one_way_messages() {
    for is_paused in [false, true] {
        let mut route = Route::new(mixed_route);
        route.sink.set_state(disconnected());
        route.engine.set_paused(is_paused);
        route.push(event(1));
        route.send("a", [2]);
        route.push(event(3));
        sleep(SECOND * 60).await;
        let mut acks = route.acks().await;
        acks.sort_by_key(|ack| ack.0);
        let stored = acks.iter().map(|ack| ack.2 == Outcome::Stored);
        assert_eq!(Vec::from_iter(stored), [true, false, true]);
        assert_eq!(route.engine.counters().difference(), 0);
        let mut restarted = Route::with_store(Arc::clone(&route.store), mixed_route);
        assert_eq!(restarted.accept_all().await, [1, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn request_passes_a_one_way_message_that_waits() {
    let mut route = Route::new(mixed_route);
    route.push(event(1));
    assert_eq!(route.complete_next(Outcome::Unavailable).await, [1]);
    route.send("a", [2]);
    let rejected = Outcome::Refused(Refusal::Rejected);
    assert_eq!(route.complete_next(rejected.clone()).await, [2]);
    assert_eq!(route.complete_next(rejected).await, [1]);
    route.acks().await;
    assert_eq!(route.dead_letters(), [(1, DropCause::RefusedByDestination)]);
}

#[tokio::test(start_paused = true)]
async fn idempotent_request_is_retried_and_counted_once() {
    let mut route = request_route(true);
    route.send("a", [1]);
    let first_attempt = route.take().await;
    for _ in 0..2 {
        sleep(SECOND).await;
        route.acks().await;
    }
    assert!(!route.sink.is_pending(first_attempt[0].id));
    let reply = Outcome::Reply(Box::default());
    assert_eq!(route.complete_next(reply.clone()).await, [1]);
    assert_eq!(route.acks().await, [(1, AckAction::Acknowledge, reply)]);
    let counters = route.engine.counters();
    assert_eq!(
        (counters.received, counters.delivered, counters.queued),
        (1, 1, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn idempotent_request_that_times_out_is_indeterminate_only_if_it_was_sent() {
    for is_sent in [false, true] {
        let mut route = request_route(true);
        route.send("a", [1]);
        route.acks().await;
        if is_sent {
            route.take().await;
        }
        let mut acks = Vec::new();
        while acks.is_empty() {
            sleep(SECOND / 10).await;
            acks = route.acks().await;
        }
        assert_eq!(acks[0].2 == Outcome::Indeterminate, is_sent, "{acks:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn responder_cannot_supply_a_verified_name() {
    use futures_util::StreamExt as _;

    use crate::{Reply, ReplyQueues};

    let forged = || {
        let mut reply = Reply::default();
        reply.headers.push("JMSXUserID", "root").unwrap();
        reply.headers.push("site", "7").unwrap();
        reply
    };
    let mut first = forged();
    let later = ReplyQueues::default().open(&mut first);
    assert!(later.send(forged()));
    let mut route = request_route(false);
    route.send("a", [1]);
    route.complete_next(Outcome::Reply(Box::new(first))).await;
    let Some((_, _, Outcome::Reply(first))) = route.acks().await.pop() else {
        panic!("the request has no reply");
    };
    let second = first.more.take().unwrap().next().await.unwrap();
    for reply in [first, second] {
        assert!(reply.headers.iter().eq([("site", "7")]));
    }
}
