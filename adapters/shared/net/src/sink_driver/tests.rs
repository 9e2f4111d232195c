//! Runs the driver and the table of pending replies against a real route, in virtual time.
//! `WEIDA_SEEDS=n` runs the first `n` seeds of the simulation.

use futures_util::{FutureExt as _, StreamExt as _};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;
use weida_engine::engine::{RouteSettings, Unroutable};
use weida_engine::sink::PendingReply;
use weida_engine::{
    Ack, AckAction, ConnectionState, DropCause, Engine, Envelope, MemoryRouteTable, Outcome,
    Refusal, Reply, RouteTable as _, SourceHandle, Topic, WEIDA,
};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 3;
const MESSAGES: usize = 120;
const FAILURES: [Outcome; 8] = [
    Outcome::Unavailable,
    Outcome::Indeterminate,
    Outcome::Dropped(DropCause::NoSubscriber),
    Outcome::Dropped(DropCause::Unroutable),
    Outcome::Refused(Refusal::QueueFull),
    Outcome::Refused(Refusal::RateLimited),
    Outcome::Refused(Refusal::UnknownEndpoint),
    Outcome::Refused(Refusal::Rejected),
];

/// A route and its driver. Message `n` has the tag and payload `n`, and the key `n % KEYS`.
struct Rig {
    _routes: MemoryRouteTable,
    engine: Engine,
    source: SourceHandle,
    handle: SinkHandle,
    driver: SinkDriver<()>,
    gauge: Gauge,
    stop: CancellationToken,
    pushed: usize,
    acks: Vec<Ack>,
}

impl Rig {
    fn new(settings: RouteSettings) -> Self {
        let routes = MemoryRouteTable::new();
        let engine = routes.add_route("r", settings);
        let handle = routes.sink(engine.id()).unwrap();
        handle.set_state(ConnectionState::Connected);
        let gauge = Gauge::default();
        let stop = CancellationToken::new();
        let mut driver = SinkDriver::new(handle.completer(), gauge.clone());
        driver.connected(Progress::default(), &stop, SECOND);
        Self {
            source: routes.source(engine.id()).unwrap(),
            _routes: routes,
            engine,
            handle,
            driver,
            gauge,
            stop,
            pushed: 0,
            acks: Vec::new(),
        }
    }

    /// Creates a route that passes every outcome to its source.
    fn without_retries() -> Self {
        Self::new(RouteSettings {
            pass_through: true,
            max_in_flight: 1024,
            ..RouteSettings::default()
        })
    }

    fn push(&mut self, count: usize) {
        for number in self.pushed..self.pushed + count {
            let topic = Topic::new(&WEIDA, format!("k{}", number % KEYS).as_str());
            let envelope = Envelope::new(topic, number.to_string().into(), Instant::now());
            self.source.push(Some(number as u64), envelope);
        }
        self.pushed += count;
        self.collect_acks();
    }

    fn collect_acks(&mut self) {
        self.source.acks(&mut self.acks).now_or_never();
    }

    async fn wait(&mut self) -> Result<(), Disconnect> {
        self.driver.wait(&mut self.handle, usize::MAX, None).await
    }

    async fn write(&mut self) -> u64 {
        while self.driver.unsent().is_empty() {
            self.wait().await.unwrap();
        }
        let delivery = self.driver.next_unsent().unwrap();
        self.driver.in_flight.push(delivery, ())
    }

    async fn request(&mut self, deadline: Instant) -> PendingReply<()> {
        self.push(1);
        let token = self.write().await;
        let sent = self.driver.in_flight.remove(token).unwrap();
        PendingReply::new(self.handle.completer(), sent.delivery.id, deadline, ())
    }

    fn outcomes(&mut self) -> Vec<Outcome> {
        self.collect_acks();
        self.acks.drain(..).map(|ack| ack.outcome).collect()
    }
}

fn number_of(delivery: &Delivery) -> usize {
    let text = str::from_utf8(&delivery.envelope.payload).unwrap();
    text.parse().unwrap()
}

/// What the destination knows about a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Missing,
    Written,
    Accepted,
    Rejected,
}

/// A destination that answers in any order.
struct Simulation {
    rig: Rig,
    rng: StdRng,
    seed: u64,
    fates: [Fate; MESSAGES],
    /// The message of each key that was accepted last.
    last_accepted: [Option<usize>; KEYS],
}

impl Simulation {
    /// Records the messages that the route has given up, because chance made them look like poison.
    fn record_poison(&mut self) {
        self.rig.collect_acks();
        for ack in &self.rig.acks {
            if ack.outcome == Outcome::Dropped(DropCause::AttemptsExhausted) {
                self.fates[ack.tag as usize] = Fate::Rejected;
            }
        }
    }

    fn write(&mut self) {
        let Some(delivery) = self.rig.driver.next_unsent() else {
            return;
        };
        self.record_poison();
        let seed = self.seed;
        let number = number_of(&delivery);
        assert!(!self.rig.engine.is_paused(), "seed {seed}: sent in a pause");
        for earlier in (number % KEYS..number).step_by(KEYS) {
            let fate = self.fates[earlier];
            assert_ne!(
                fate,
                Fate::Missing,
                "seed {seed}: {number} passed {earlier}"
            );
        }
        self.fates[number] = Fate::Written;
        self.rig.driver.in_flight.push(delivery, ());
    }

    /// Answers the oldest message of a random key.
    fn answer(&mut self, may_fail: bool) {
        let driver = &mut self.rig.driver;
        let chosen = driver.in_flight.iter().choose(&mut self.rng);
        let key = chosen.map(|sent| sent.delivery.key);
        let oldest = (driver.in_flight.iter()).find(|sent| Some(sent.delivery.key) == key);
        let Some(token) = oldest.map(|sent| sent.token) else {
            return;
        };
        let delivery = driver.in_flight.remove(token).unwrap().delivery;
        assert!(driver.in_flight.remove(token).is_none());
        let number = number_of(&delivery);
        if may_fail && self.rng.random_bool(0.2) {
            let outcome = FAILURES.choose(&mut self.rng).unwrap().clone();
            self.fates[number] = match outcome {
                Outcome::Refused(Refusal::Rejected) => Fate::Rejected,
                _ => Fate::Missing,
            };
            driver.fail(&delivery, outcome, "refused");
        } else {
            self.fates[number] = Fate::Accepted;
            self.last_accepted[number % KEYS] = Some(number);
            driver.complete(&delivery, Outcome::Accepted);
        }
    }

    fn disconnect(&mut self, end: ConnectionEnd) {
        for sent in self.rig.driver.in_flight.iter() {
            self.fates[number_of(&sent.delivery)] = Fate::Missing;
        }
        self.rig.driver.disconnected(end);
        assert_eq!(self.rig.engine.counters().in_flight, 0);
    }

    /// Also checks that the route and the gauge agree with the driver.
    fn receive(&mut self) {
        let rig = &mut self.rig;
        rig.wait().now_or_never();
        assert_eq!(rig.gauge.get(), rig.driver.in_flight.len() as i64);
        assert_eq!(rig.engine.counters().in_flight, rig.driver.len() as u64);
    }

    async fn run(&mut self) {
        for _ in 0..1500 {
            match self.rng.random_range(0..100) {
                0..10 => self.rig.push(2.min(MESSAGES - self.rig.pushed)),
                10..25 => self.receive(),
                25..55 => self.write(),
                55..80 => self.answer(true),
                80 => self.disconnect(ConnectionEnd::Lost),
                81 => self.disconnect(ConnectionEnd::Interrupted),
                82..84 => drop(self.rig.engine.set_paused(true)),
                84..92 => drop(self.rig.engine.set_paused(false)),
                _ => sleep(SECOND / 5).await,
            }
        }
        self.rig.engine.set_paused(false);
        self.rig.push(MESSAGES - self.rig.pushed);
        for _ in 0..10 * MESSAGES {
            self.receive();
            self.write();
            self.answer(false);
            sleep(SECOND / 20).await;
        }
        self.record_poison();
    }
}

#[tokio::test(start_paused = true)]
async fn every_message_ends_once_and_none_overtakes_its_key() {
    let seeds = std::env::var("WEIDA_SEEDS").map_or(40, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let mut simulation = Simulation {
            // With the default, a later message would pass a suspect as its probe.
            rig: Rig::new(RouteSettings {
                max_attempts: 4,
                ..RouteSettings::default()
            }),
            rng: StdRng::seed_from_u64(seed),
            seed,
            fates: [Fate::Missing; MESSAGES],
            last_accepted: [None; KEYS],
        };
        simulation.run().await;

        let mut acks = simulation.rig.acks;
        acks.sort_by_key(|ack| ack.tag);
        assert!(
            acks.iter().map(|ack| ack.tag).eq(0..MESSAGES as u64),
            "seed {seed}"
        );
        for (number, fate) in simulation.fates.into_iter().enumerate() {
            let expected = match acks[number].action {
                AckAction::Acknowledge => Fate::Accepted,
                AckAction::Reject => Fate::Rejected,
                AckAction::Requeue => panic!("seed {seed}: {number} was requeued"),
            };
            assert_eq!(fate, expected, "seed {seed}: message {number}");
            let last = simulation.last_accepted[number % KEYS];
            assert!(
                fate == Fate::Rejected || Some(number) <= last,
                "seed {seed}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_lost_connections_make_a_message_poison() {
    for (end, is_poison) in [
        (ConnectionEnd::Interrupted, false),
        (ConnectionEnd::Lost, true),
    ] {
        let mut rig = Rig::new(RouteSettings {
            max_attempts: 4,
            ..RouteSettings::default()
        });
        rig.push(1);
        for _ in 0..40 {
            let written = tokio::time::timeout(60 * SECOND, rig.write()).await;
            if written.is_ok() {
                rig.driver.disconnected(end);
            }
        }
        let dead =
            Vec::from_iter(is_poison.then_some(Outcome::Dropped(DropCause::AttemptsExhausted)));
        assert_eq!(rig.outcomes(), dead, "{end:?}");
        assert!(rig.engine.counters().duplicates_possible > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn pause_takes_back_messages_that_wait_for_the_connection() {
    let mut rig = Rig::new(RouteSettings::default());
    rig.push(3);
    rig.write().await;
    assert!(rig.wait().now_or_never().is_none());
    rig.engine.set_paused(true);
    rig.wait().await.unwrap();
    assert_eq!(rig.engine.counters().in_flight, 1);
}

#[tokio::test(start_paused = true)]
async fn unroutable_message_takes_back_later_ones_only_if_it_is_retried() {
    for (on_unroutable, unsent) in [(Unroutable::Retry, 4), (Unroutable::DeadLetter, 5)] {
        let mut rig = Rig::new(RouteSettings {
            on_unroutable,
            ..RouteSettings::default()
        });
        rig.push(2 * KEYS);
        rig.wait().await.unwrap();
        let first = rig.driver.next_unsent().unwrap();
        let outcome = Outcome::Dropped(DropCause::Unroutable);
        rig.driver.fail(&first, outcome, "no stream");
        assert_eq!(rig.driver.unsent().len(), unsent, "{on_unroutable:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn drain_ends_with_the_last_outcome_or_at_its_deadline() {
    for is_answered in [true, false] {
        let mut rig = Rig::new(RouteSettings::default());
        rig.push(1);
        let token = rig.write().await;
        let started_at = Instant::now();
        rig.stop.cancel();
        rig.push(1);
        rig.wait().await.unwrap();
        assert_eq!(rig.driver.len(), 1, "a drain receives nothing");
        assert_eq!(rig.driver.drained(), None);
        if is_answered {
            rig.driver.in_flight.remove(token);
            assert_eq!(rig.driver.drained(), Some(&Disconnect::SHUTDOWN));
        } else {
            assert_eq!(rig.wait().await, Err(Disconnect::SHUTDOWN));
            assert_eq!(started_at.elapsed(), SECOND);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn old_message_in_flight_is_found_after_many_later_ones() {
    let mut rig = Rig::without_retries();
    rig.push(300);
    let oldest = rig.write().await;
    for _ in 1..300 {
        let token = rig.write().await;
        assert_eq!(rig.driver.in_flight.remove(token).unwrap().token, token);
    }
    assert_eq!(rig.driver.in_flight.pop().unwrap().token, oldest);
    assert!(rig.driver.is_empty());
}

#[tokio::test(start_paused = true)]
async fn request_times_out_at_its_deadline_and_holds_up_a_drain_until_then() {
    let mut rig = Rig::without_retries();
    let start = Instant::now();
    for (id, seconds) in [(1, 20), (2, 10)] {
        let request = rig.request(start + seconds * SECOND).await;
        rig.driver.replies.insert(id, request);
    }
    rig.wait().await.unwrap();
    assert_eq!(start.elapsed(), 10 * SECOND);
    assert_eq!(rig.outcomes(), [Outcome::Indeterminate]);
    assert!(rig.driver.replies.remove(2).is_none());

    rig.driver.drain(Disconnect::REQUESTED, 60 * SECOND);
    assert_eq!(rig.driver.drained(), None);
    rig.wait().await.unwrap();
    assert_eq!(start.elapsed(), 20 * SECOND);
    assert_eq!(rig.driver.drained(), Some(&Disconnect::REQUESTED));
}

#[tokio::test(start_paused = true)]
async fn request_times_out_while_the_connection_is_always_ready() {
    let mut rig = Rig::without_retries();
    let request = rig.request(Instant::now() + SECOND).await;
    rig.driver.replies.insert(1, request);
    sleep(SECOND).await;
    tokio::select! {
        biased;
        () = std::future::ready(()) => {}
        _ = rig.driver.wait(&mut rig.handle, 1, None) => {}
    }
    assert_eq!(rig.outcomes(), [Outcome::Indeterminate]);
}

#[tokio::test(start_paused = true)]
async fn answered_request_ends_when_its_requester_stops_reading() {
    let mut rig = Rig::without_retries();
    let mut replies = PendingReplies::default();
    replies.insert(1, rig.request(Instant::now() + SECOND).await);
    assert!(replies.forward(1, Reply::default()));
    let requester = rig.outcomes();
    assert!(replies.remove_abandoned().now_or_never().is_none());
    assert!(replies.has_answered());
    drop(requester);
    replies.remove_abandoned().await;
    assert!(!replies.has_answered());
}

#[tokio::test(start_paused = true)]
async fn later_replies_end_only_at_the_deadline_or_when_memory_runs_out() {
    const CAPACITY: u128 = 32_768;
    let mut rig = Rig::without_retries();
    let mut replies = PendingReplies::default();
    let deadline = Instant::now() + SECOND;
    let mut requesters = Vec::new();
    for id in 0..=CAPACITY {
        replies.insert(id, rig.request(deadline).await);
        assert!(replies.forward(id, Reply::default()));
        requesters.extend(rig.outcomes());
    }
    assert!(replies.is_empty());
    for id in 0..=CAPACITY {
        assert_eq!(replies.forward(id, Reply::default()), id > 0, "{id}");
    }
    replies.expire(deadline);
    assert!(!replies.has_answered());
    let mut received = 0;
    for outcome in requesters {
        let Outcome::Reply(first) = outcome else {
            panic!("{outcome:?}");
        };
        received += first.more.take().unwrap().count().await as u128;
    }
    assert_eq!(received, CAPACITY);
}

#[tokio::test(start_paused = true)]
async fn cancelled_requests_neither_fill_the_table_nor_delay_a_drain() {
    let mut rig = Rig::without_retries();
    let mut replies = PendingReplies::default();
    for id in 0..1000 {
        replies.insert(id, rig.request(Instant::now() + SECOND).await);
        assert!(!replies.is_idle());
        rig.handle.interrupt_all();
    }
    assert!(replies.is_idle());
    assert!(replies.len() <= 256);
}
