//! A seeded simulation of timers and replies, in virtual time.
//!
//! A queue or a timer feeds a route with `reply.to`. The responder and the destination of the replies
//! fail, and the gateway is reloaded and crashes. `WEIDA_SEEDS=n` runs the first `n` seeds.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::AnyAdapter;
use weida_engine::metrics::RouteState;
use weida_engine::{
    AckAction, ConnectionState, Delivery, Envelope, GatewayId, Outcome, Reply, RequestFailure,
    SinkHandle, SourceHandle, SourceMode, Topic, WEIDA,
};

use super::{TestBroker, open_persistence};
use crate::config::{ConfigInput, load_text};
use crate::route::RouteHandle;
use crate::route::rules::Neighbors;
use crate::storage::tests::FaultyStore;

const STEP: Duration = Duration::from_millis(100);
const PERIOD: Duration = Duration::from_secs(2);
const TOPICS: u64 = 3;

thread_local! {
    static EPOCH: Cell<Instant> = Cell::new(Instant::now());
}

fn virtual_clock() -> Duration {
    EPOCH.get().elapsed()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Up,
    Down,
    Silent,
    /// Answers with an error page.
    Failing,
    /// Reports that no responder is there.
    Absent,
}

/// The route that calls, and the route of its replies. Dropping this is a crash.
struct Gateway {
    routes: [Arc<RouteHandle>; 2],
    sinks: [SinkHandle; 2],
    tasks: JoinSet<()>,
}

impl Gateway {
    async fn start(disk: &FaultyStore, has_timer: bool) -> Self {
        let from = if has_timer {
            "every = '2s'"
        } else {
            "broker = 'a', topic = '*'"
        };
        let text = format!(
            "gateway.data_dir = 'data'
            broker = [{{ name = 'a', url = 'test://a' }}, {{ name = 'b', url = 'test://b' }},
                      {{ name = 'c', url = 'test://c' }}]
            [[route]]\nname = 'r'\nfrom = {{ {from} }}
            to = {{ broker = 'b', replies = true }}\nreply.to = {{ broker = 'c' }}"
        );
        let input = ConfigInput {
            adapters: vec![AnyAdapter::new::<TestBroker>()],
            ..ConfigInput::default()
        };
        let (config, _) = load_text(&input, text).unwrap();
        let persistence = open_persistence(disk).await;
        let mut tasks = JoinSet::new();
        let routes = [0, 1].map(|index| {
            let config = config.routes[index].clone();
            let route = RouteHandle::detached(config, GatewayId([1; 8]), Some(&persistence));
            let never = CancellationToken::new();
            tasks.spawn(Arc::clone(route.shared()).run(never.clone(), never));
            route
        });
        let gateway = Self {
            sinks: [0, 1].map(|index| routes[index].ends().sink().unwrap()),
            routes,
            tasks,
        };
        gateway.connect_own_ends();
        gateway
    }

    fn connect_own_ends(&self) {
        self.routes[0].connect_own_ends(Some(&self.routes[1]));
        self.routes[0].shared.timer.send_modify(|timer| {
            if let Some(timer) = timer {
                timer.clock = virtual_clock;
            }
        });
    }

    fn rebuild(&mut self, index: usize) {
        let old = &self.routes[index];
        let route = RouteHandle::new(old.config().clone(), Arc::clone(old.shared()));
        let neighbors = Neighbors::new(&[], GatewayId([1; 8]));
        route.update_dependent_state(&neighbors, &Arc::default(), &[], &Arc::default(), None);
        route.ends().activate();
        self.sinks[index] = route.ends().sink().unwrap();
        self.routes[index] = route;
        self.connect_own_ends();
    }
}

struct World {
    random: StdRng,
    has_timer: bool,
    disk: FaultyStore,
    gateway: Gateway,
    started_at: Duration,
    /// The states of the responder and of the destination of the replies.
    states: [State; 2],
    source: SourceHandle,
    /// The number of the next message. For a timer, the responder numbers its replies.
    next: u64,
    ready: BTreeSet<u64>,
    unacknowledged: BTreeSet<u64>,
    open_calls: Vec<Delivery>,
    /// The replies that the running gateway has got, and that have not arrived.
    on_the_way: BTreeSet<u64>,
    /// The numbers that the responder has answered since the last crash.
    answered: BTreeSet<u64>,
    /// The messages that the source has sent again. The spool may have them too.
    redelivered: BTreeSet<u64>,
    arrived: BTreeSet<u64>,
    newest: BTreeMap<String, u64>,
}

fn number_of(envelope: &Envelope) -> u64 {
    let bytes = envelope.payload[..].try_into();
    u64::from_be_bytes(bytes.expect("an error page became a message"))
}

impl World {
    async fn new(seed: u64) -> Self {
        EPOCH.set(Instant::now());
        let has_timer = seed.is_multiple_of(2);
        let disk = FaultyStore::new();
        let gateway = Gateway::start(&disk, has_timer).await;
        Self {
            random: StdRng::seed_from_u64(seed),
            source: gateway.routes[0].ends().source(),
            started_at: virtual_clock(),
            states: [State::Up; 2],
            next: 0,
            ready: BTreeSet::new(),
            unacknowledged: BTreeSet::new(),
            open_calls: Vec::new(),
            on_the_way: BTreeSet::new(),
            answered: BTreeSet::new(),
            redelivered: BTreeSet::new(),
            arrived: BTreeSet::new(),
            newest: BTreeMap::new(),
            has_timer,
            disk,
            gateway,
        }
    }

    async fn random_step(&mut self) {
        match self.random.random_range(0..200) {
            0..20 if !self.has_timer => {
                self.ready.insert(self.next);
                self.next += 1;
            }
            20..30 => self.states[0] = State::Up,
            30..32 => self.states[0] = State::Down,
            32..34 => self.states[0] = State::Silent,
            34 => self.states[0] = State::Failing,
            35..37 => self.states[1] = State::Up,
            37 => self.states[1] = State::Down,
            38..42 => self.gateway.connect_own_ends(),
            42 => self.gateway.rebuild(1),
            43 => {
                self.gateway.rebuild(0);
                self.open_calls.clear();
            }
            45 => self.states[0] = State::Absent,
            44 if self.random.random_bool(0.5) => self.crash().await,
            _ => {}
        }
        self.step().await;
    }

    async fn crash(&mut self) {
        // Nothing holds the reply to a tick, unless the route has released that tick.
        if self.has_timer && self.gateway.routes[0].engine().unfinished() > 0 {
            self.on_the_way.remove(&self.next.wrapping_sub(1));
        }
        self.gateway.tasks.shutdown().await;
        self.gateway = Gateway::start(&self.disk, self.has_timer).await;
        self.started_at = virtual_clock();
        self.source = self.gateway.routes[0].ends().source();
        self.redelivered.extend(&self.unacknowledged);
        self.ready.append(&mut self.unacknowledged);
        self.open_calls.clear();
        self.answered.clear();
    }

    async fn step(&mut self) {
        for (sink, state) in self.gateway.sinks.iter().zip(self.states) {
            sink.set_state(match state {
                State::Down => ConnectionState::Reconnecting("down".into()),
                State::Up | State::Silent | State::Failing | State::Absent => {
                    ConnectionState::Connected
                }
            });
        }
        self.run_source();
        self.run_responder();
        sleep(STEP / 2).await;
        self.run_destination();
        sleep(STEP / 2).await;
        if self.has_timer {
            self.check_ticks();
        }
    }

    fn run_source(&mut self) {
        while let Some(number) = self.ready.pop_first() {
            let topic = Topic::new(&WEIDA, (number % TOPICS).to_string());
            let payload = number.to_be_bytes().to_vec().into();
            let mut envelope = Envelope::new(topic, payload, Instant::now());
            envelope.source_mode = SourceMode::Redelivers;
            self.source.push(Some(number), envelope);
            self.unacknowledged.insert(number);
        }
        let mut acks = Vec::new();
        self.source.acks(&mut acks).now_or_never();
        for ack in acks {
            assert_eq!(ack.action, AckAction::Acknowledge, "{ack:?}");
            self.unacknowledged.remove(&ack.tag);
        }
    }

    fn run_responder(&mut self) {
        let sink = &mut self.gateway.sinks[0];
        if self.states[0] == State::Down {
            let calls = self.open_calls.drain(..);
            return sink.complete(calls.map(|call| (call.id, Outcome::Unavailable)));
        }
        sink.recv_many(&mut self.open_calls, 8).now_or_never();
        self.open_calls.retain(|call| sink.is_pending(call.id));
        assert!(
            !self.has_timer || self.open_calls.len() <= 1,
            "ticks overlap"
        );
        // A sink gives up a call at its deadline, so the period must not be that.
        if self.has_timer
            && let Some(call) = self.open_calls.first()
        {
            assert!(call.deadline > Some(call.envelope.received_at + 2 * PERIOD));
        }
        if self.states[0] == State::Silent {
            return;
        }
        for call in self.open_calls.drain(..) {
            let mut reply = Reply::default();
            if self.states[0] == State::Failing {
                reply.payload = "sorry".into();
                reply.failure = Some(RequestFailure::Indeterminate);
            } else if self.states[0] == State::Absent {
                reply.failure = Some(RequestFailure::UnknownEndpoint);
            } else {
                let number = if self.has_timer {
                    self.next += 1;
                    self.next - 1
                } else {
                    number_of(&call.envelope)
                };
                let is_needed = self.answered.insert(number) || self.redelivered.contains(&number);
                assert!(is_needed, "call {number} repeats");
                self.on_the_way.insert(number);
                reply.payload = number.to_be_bytes().to_vec().into();
            }
            sink.complete([(call.id, Outcome::Reply(Box::new(reply)))]);
        }
    }

    fn run_destination(&mut self) {
        if self.states[1] == State::Down {
            return;
        }
        let sink = &mut self.gateway.sinks[1];
        let mut replies = Vec::new();
        sink.recv_many(&mut replies, 8).now_or_never();
        for reply in replies {
            let number = number_of(&reply.envelope);
            self.on_the_way.remove(&number);
            if self.arrived.insert(number) {
                let topic = reply.envelope.topic.as_str().to_owned();
                let before = self.newest.insert(topic, number);
                assert!(before < Some(number), "{before:?} overtook {number}");
            }
            sink.complete([(reply.id, Outcome::Accepted)]);
        }
    }

    /// Checks that the route has counted each tick once, and keeps none.
    fn check_ticks(&self) {
        let ticks_at = |time: Duration| time.as_secs() / PERIOD.as_secs();
        let now = virtual_clock();
        let due = |time| ticks_at(time).saturating_sub(ticks_at(self.started_at));
        let counters = self.gateway.routes[0].engine().counters();
        let expected = due(now.saturating_sub(STEP))..=due(now);
        assert!(
            expected.contains(&counters.received),
            "{now:?}: {counters:?}"
        );
        assert_eq!(counters.spooled + counters.dead_lettered.total(), 0);
        assert_eq!(counters.dropped.total(), 0, "{counters:?}");
    }

    /// Ends all faults. Every reply has to arrive.
    async fn finish(&mut self) {
        self.states = [State::Up; 2];
        let calls_before = self.next;
        for _ in 0..1200 {
            self.step().await;
            let is_done = if self.has_timer {
                self.next > calls_before
            } else {
                self.arrived.len() as u64 == self.next
            };
            let waiting = self.on_the_way.len() + self.ready.len() + self.unacknowledged.len();
            if is_done && waiting == 0 {
                for route in &self.gateway.routes {
                    assert_eq!(route.engine().counters().difference(), 0);
                }
                return;
            }
        }
        let state =
            |route: &Arc<RouteHandle>| (route.status(Instant::now()), route.engine().counters());
        panic!(
            "replies {:?} and requests {:?} are left: {:?}",
            self.on_the_way,
            self.unacknowledged,
            self.gateway.routes.each_ref().map(state)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_stays_at_a_source_that_can_wait_while_its_replies_are_undelivered() {
    let mut world = World::new(1).await;
    let window = world.gateway.routes[0].config().settings.max_in_flight;
    world.states[1] = State::Down;
    world.next = 10 * window as u64;
    world.ready.extend(0..world.next);
    // The replies in the spool also count after a restart.
    for calls in [window..=window + TOPICS as usize, 0..=0] {
        for _ in 0..300 {
            world.step().await;
        }
        assert!(
            calls.contains(&world.answered.len()),
            "{:?}",
            world.answered
        );
        let (_, reason) = world.gateway.routes[0].state(Instant::now());
        assert!(reason.unwrap().to_string().contains("earlier replies"));
        world.crash().await;
    }
    world.finish().await;
}

#[tokio::test(start_paused = true)]
async fn timer_is_blocked_without_a_break_while_its_calls_fail() {
    for state in [State::Silent, State::Failing, State::Absent] {
        let mut world = World::new(0).await;
        world.states[0] = state;
        for step in 0..1500 {
            world.step().await;
            let (shown, _) = world.gateway.routes[0].state(Instant::now());
            assert!(
                step < 400 || shown == RouteState::Blocked,
                "{state:?}: {shown:?}"
            );
        }
        world.finish().await;
        world.step().await;
        let (shown, _) = world.gateway.routes[0].state(Instant::now());
        assert_eq!(shown, RouteState::Flowing);
    }
}

#[test]
fn replies_arrive_in_order_and_each_tick_is_counted_once() {
    let seeds = std::env::var("WEIDA_SEEDS").map_or(40, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let simulate = || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_time().start_paused(true).build().unwrap();
            runtime.block_on(async {
                let mut world = World::new(seed).await;
                for _ in 0..1000 {
                    world.random_step().await;
                }
                world.finish().await;
            });
        };
        assert!(std::panic::catch_unwind(simulate).is_ok(), "seed {seed}");
    }
}
