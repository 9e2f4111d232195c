//! The source, the destinations and the operator around a gateway. They report to the oracle.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};
use weida_engine::adapter::{Flow, LossPolicy, OwnPath, RouteSpec, SinkCaps, SourceCaps};
use weida_engine::engine::{
    DeadLetterTarget, Lifetime, PlanKind, RouteSettings, RouteStore as _, SpoolPlan, Unroutable,
    UnroutableBasis,
};
use weida_engine::{
    AckAction, ConnectionState, Delivery, DeliveryPlan, DropCause, Envelope, Keeps, Outcome,
    Refusal, Route, SinkHandle, SourceHandle, SourceMode, Template, Topic, WEIDA,
};

use super::SEEDS_PER_KIND;
use super::gateway::{Deployed, Gateway};
use super::oracle::{self, Answer, MAX_READERS, Oracle, Promise, Sender, Violation};

const STEP: Duration = Duration::from_millis(100);
/// The steps within which a gateway must recover: two minutes.
const RECOVERY_STEPS: u32 = 1200;
/// The most unacknowledged messages of the source.
const WINDOW: usize = 20;
const TOPICS: usize = 4;

/// A wrong plan that the gateway gets, to test the oracle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    DoubtIsNotResent,
    UnsentIsNotKept,
    UntilSentIsResent,
    AtMostOnceIsResent,
    BestEffortIsKept,
    LifetimeIsIgnored,
    WriterDoesNotWait,
    ReaderNeverSpools,
    ReaderAlwaysSpools,
}

impl Fault {
    pub(super) fn applies_to(self, seed: u64) -> bool {
        let setup = Setup::of(seed);
        let kind = setup.kind;
        let blocks = kind.spool == SpoolPlan::TO_UNBLOCK && kind.plan.best().is_kept();
        match self {
            Self::ReaderAlwaysSpools => setup.has_path && setup.is_calm && blocks,
            Self::ReaderNeverSpools | Self::WriterDoesNotWait => {
                setup.has_path && !setup.is_calm && blocks
            }
            Self::DoubtIsNotResent
            | Self::UnsentIsNotKept
            | Self::UntilSentIsResent
            | Self::AtMostOnceIsResent
            | Self::BestEffortIsKept
            | Self::LifetimeIsIgnored => !setup.is_calm && self.distort(kind) != kind,
        }
    }

    fn distort(self, mut kind: PlanKind) -> PlanKind {
        use DeliveryPlan::{AtLeastOnce, AtMostOnce, UntilSent};

        match (self, kind.plan) {
            (Self::DoubtIsNotResent, AtLeastOnce(keeps)) => kind.plan = UntilSent(keeps),
            (Self::UnsentIsNotKept, UntilSent(Keeps::All)) => kind.plan = AtMostOnce,
            (Self::UntilSentIsResent, UntilSent(keeps)) => kind.plan = AtLeastOnce(keeps),
            (Self::AtMostOnceIsResent, AtMostOnce) => kind.plan = AtLeastOnce(Keeps::All),
            (Self::BestEffortIsKept, UntilSent(_)) => kind.plan = UntilSent(Keeps::All),
            (Self::LifetimeIsIgnored, _) => kind.lifetime = Lifetime::Unlimited,
            _ => {}
        }
        kind
    }
}

/// The part of a deployment that follows from its seed's number, so that none is left out.
#[derive(Debug, Clone, Copy)]
struct Setup {
    kind: PlanKind,
    has_path: bool,
    is_calm: bool,
}

impl Setup {
    fn of(seed: u64) -> Self {
        let kinds = PlanKind::simulated();
        Self {
            kind: kinds[(seed / SEEDS_PER_KIND) as usize % kinds.len()],
            has_path: seed % 2 == 1,
            is_calm: seed % SEEDS_PER_KIND >= 2,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SourceType {
    Queue,
    /// An MQTT broker, with messages at QoS 0 and 1.
    Mqtt,
    /// A subscription without acknowledgements.
    Live,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Up,
    Down,
    Silent,
    NoSubscriber,
}

struct Destination {
    sink: SinkHandle,
    state: State,
    /// The most messages that it takes in a step.
    speed: usize,
    wire: Vec<Delivery>,
}

pub(super) struct World {
    random: StdRng,
    trace: bool,
    started_at: Instant,
    setup: Setup,
    source_type: SourceType,
    writer: Option<Deployed>,
    readers: Vec<Deployed>,
    gateway: Gateway,
    oracle: Oracle,
    source: SourceHandle,
    /// The messages that the source has yet to send, and those that it waits for.
    ready: BTreeSet<usize>,
    unacknowledged: BTreeSet<usize>,
    destinations: Vec<Destination>,
}

fn number_of(envelope: &Envelope) -> usize {
    usize::from_be_bytes(envelope.payload[..].try_into().unwrap())
}

/// Returns a route with this kind of plan.
fn route(name: &str, kind: PlanKind, source_type: SourceType, buffer_messages: usize) -> RouteSpec {
    let route = Route {
        plan: kind.plan,
        ..Route::new(name.into(), Template::identity(&WEIDA))
    };
    let mut source = SourceCaps::new(&WEIDA);
    source.origin.flow = match source_type {
        SourceType::Queue => Flow::Queue,
        SourceType::Mqtt => Flow::Discards,
        SourceType::Live => Flow::Unpaced,
    };
    let settings = RouteSettings {
        plan: kind.plan,
        spool: kind.spool,
        overflow: kind.overflow,
        on_unroutable: kind.on_unroutable,
        unroutable_basis: UnroutableBasis::Configured,
        lifetime: kind.lifetime,
        source_is_queue: source.origin.flow.is_queue(),
        acks_in_order: source_type == SourceType::Mqtt,
        can_spool: true,
        dead_letter: DeadLetterTarget::Store,
        buffer_messages,
        max_in_flight: 8,
        ..RouteSettings::default()
    };
    RouteSpec {
        settings,
        ..RouteSpec::new(route, source, SinkCaps::new(&WEIDA))
    }
}

/// Returns the plan of the writer that splits a direct route with this `kind`.
const fn writer_kind(kind: PlanKind) -> PlanKind {
    PlanKind {
        plan: match kind.plan {
            DeliveryPlan::AtLeastOnce(keeps) | DeliveryPlan::UntilSent(keeps) => {
                DeliveryPlan::AtLeastOnce(keeps)
            }
            DeliveryPlan::AtMostOnce => DeliveryPlan::AtMostOnce,
        },
        on_unroutable: Unroutable::Drop,
        ..kind
    }
}

fn deploy(spec: RouteSpec) -> Deployed {
    Deployed {
        spec: Arc::new(spec),
        store: Arc::default(),
    }
}

impl World {
    pub(super) fn new(seed: u64, fault: Option<Fault>, trace: bool) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let setup = Setup::of(seed);
        let kind = fault.map_or(setup.kind, |fault| fault.distort(setup.kind));
        let source_type = match setup.kind.plan {
            DeliveryPlan::AtMostOnce => SourceType::Live,
            _ if kind.spool.while_stopped => SourceType::Mqtt,
            plan if plan.keeps_all() && random.random_bool(0.5) => SourceType::Live,
            DeliveryPlan::AtLeastOnce(_) | DeliveryPlan::UntilSent(_) => SourceType::Queue,
        };
        // A full route may drop what has no acknowledgement.
        let may_fill = source_type == SourceType::Queue || !setup.is_calm;
        let buffer = if may_fill {
            random.random_range(4..40)
        } else {
            1000
        };
        let count = if setup.has_path {
            random.random_range(1..=MAX_READERS)
        } else {
            1
        };
        let reader = |index: usize| {
            let mut spec = route(&format!("reader-{index}"), kind, source_type, buffer);
            let topics = (0..TOPICS).filter(|topic| oracle::matches(index, *topic));
            spec.route.filters = topics.map(|topic| topic.to_string()).collect();
            spec.source.own_path = setup.has_path.then_some(OwnPath::Published);
            spec.spools_for_other_readers = fault != Some(Fault::ReaderNeverSpools);
            if fault == Some(Fault::WriterDoesNotWait) {
                spec.loss = LossPolicy::Accept;
            }
            if fault == Some(Fault::ReaderAlwaysSpools) {
                spec.settings.spool = SpoolPlan::SPILL;
            }
            deploy(spec)
        };
        let readers = Vec::from_iter((0..count).map(reader));
        let writer = route("writer", writer_kind(kind), source_type, buffer);
        let writer = setup.has_path.then(|| deploy(writer));
        let gateway = Gateway::start(writer.as_ref(), &readers);
        let destinations = (0..count).map(|index| Destination {
            sink: gateway.sink(index),
            state: State::Up,
            speed: random.random_range(1..8),
            wire: Vec::new(),
        });
        let world = Self {
            destinations: destinations.collect(),
            source: gateway.source(),
            oracle: Oracle::new(setup.kind, setup.is_calm),
            ready: BTreeSet::new(),
            unacknowledged: BTreeSet::new(),
            started_at: Instant::now(),
            random,
            trace,
            setup,
            source_type,
            writer,
            readers,
            gateway,
        };
        world.log(format_args!(
            "{setup:?} {source_type:?}, {count} readers, buffer {buffer}"
        ));
        world
    }

    fn log(&self, event: std::fmt::Arguments<'_>) {
        if self.trace {
            eprintln!("{:.1?} {event}", self.started_at.elapsed());
        }
    }

    pub(super) async fn random_step(&mut self) -> Result<(), Violation> {
        if self.random.random_bool(0.04) {
            self.publish();
        }
        let reader = self.random.random_range(0..self.readers.len());
        match self.random.random_range(0..100) {
            _ if self.setup.is_calm => {}
            0..4 => self.set_state(reader, State::Up)?,
            4..6 => self.set_state(reader, State::Down)?,
            6 => self.set_state(reader, State::Silent)?,
            7 => self.set_state(reader, State::NoSubscriber)?,
            8..11 => {
                let is_paused = self.random.random_bool(0.4);
                self.log(format_args!("reader {reader} paused: {is_paused}"));
                self.gateway.reader(reader).set_paused(is_paused);
            }
            11 => {
                self.log(format_args!("reload the writer"));
                self.gateway.reload_writer();
                if self.setup.has_path {
                    self.oracle.writer_edited();
                }
            }
            12 => {
                self.log(format_args!("reload reader {reader}"));
                self.drop_connection(reader)?;
                self.gateway.reload_reader(reader);
                self.connect(reader);
            }
            13 => self.crash()?,
            14..16 => {
                let seconds = [2, 7, 12, 70][self.random.random_range(0..4)];
                self.step().await?;
                sleep(Duration::from_secs(seconds)).await;
            }
            _ => {}
        }
        self.step().await
    }

    /// Keeps the first reader's destination down. The other readers must get their messages.
    pub(super) async fn outlast_first_reader(&mut self) -> Result<(), Violation> {
        if self.setup.is_calm || self.readers.len() == 1 {
            return Ok(());
        }
        self.repair()?;
        let state = [State::Down, State::Silent][self.random.random_range(0..2)];
        self.set_state(0, state)?;
        for _ in 0..4 {
            self.publish();
        }
        self.eventually(|world| {
            let mut others = 1..world.readers.len();
            others.try_for_each(|reader| {
                world
                    .oracle
                    .is_served(reader, Promise::ReadersAreIndependent)
            })
        })
        .await
    }

    /// Ends all faults. Every message must finish, and nothing may be left.
    pub(super) async fn finish(&mut self) -> Result<(), Violation> {
        self.repair()?;
        self.eventually(|world| {
            let mut left = world.ready.len() + world.unacknowledged.len() + world.rows();
            for counters in world.gateway.engines().map(|engine| engine.counters()) {
                left += (counters.queued + counters.in_flight) as usize;
                left += counters.difference().unsigned_abs() as usize;
            }
            if left + world.source.backlog() > 0 {
                return Err(Violation {
                    promise: Promise::EverythingFinishes,
                    evidence: format!("{left} messages"),
                });
            }
            let mut readers = 0..world.readers.len();
            readers.try_for_each(|reader| world.oracle.is_served(reader, Promise::NothingIsLost))
        })
        .await
    }

    async fn eventually(
        &mut self,
        check: fn(&Self) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        for step in 0..RECOVERY_STEPS {
            self.step().await?;
            if step % 10 == 0 {
                self.read_dead_letters()?;
                if check(self).is_ok() {
                    return Ok(());
                }
            }
        }
        for engine in self.gateway.engines() {
            let status = engine.status(Instant::now());
            self.log(format_args!(
                "{}: {status:?} {:?}",
                engine.id(),
                engine.counters()
            ));
        }
        check(self)
    }

    fn repair(&mut self) -> Result<(), Violation> {
        self.log(format_args!("repair"));
        for reader in 0..self.readers.len() {
            self.gateway.reader(reader).set_paused(false);
            self.set_state(reader, State::Up)?;
        }
        Ok(())
    }

    fn read_dead_letters(&mut self) -> Result<(), Violation> {
        let readers = self.readers.iter().enumerate();
        let readers = readers.map(|(index, route)| (Some(index), route));
        for (reader, route) in readers.chain(self.writer.iter().map(|route| (None, route))) {
            for letter in route.store.dead_letters() {
                self.oracle
                    .dead_letter(reader, number_of(&letter.envelope), letter.cause)?;
            }
        }
        Ok(())
    }

    fn rows(&self) -> usize {
        let routes = self.writer.iter().chain(&self.readers);
        routes
            .map(|route| route.store.recovered().messages as usize)
            .sum()
    }

    fn publish(&mut self) {
        let max = if self.setup.is_calm { 16 } else { 24 };
        for _ in 0..self.random.random_range(1..max) {
            let is_rare = self.random.random_bool(0.25);
            let sender = match self.source_type {
                SourceType::Mqtt | SourceType::Live if is_rare => Sender::AcceptsLoss,
                SourceType::Queue | SourceType::Mqtt => Sender::Redelivers,
                SourceType::Live => Sender::Forgets,
            };
            // A direct route does not subscribe to the topic that no reader matches.
            let topic = self
                .random
                .random_range(0..TOPICS - usize::from(!self.setup.has_path));
            self.ready.insert(self.oracle.messages.len());
            self.oracle
                .published(topic, sender, self.random.random_bool(0.04));
        }
    }

    async fn step(&mut self) -> Result<(), Violation> {
        self.run_source();
        for reader in 0..self.destinations.len() {
            self.run_destination(reader)?;
        }
        sleep(STEP).await;
        let waits = self.source_type == SourceType::Queue && !self.setup.kind.spool.takes_late();
        if waits && self.setup.is_calm && self.rows() > 0 {
            return Err(Violation {
                promise: Promise::BacklogStaysAtSource,
                evidence: format!("{} rows", self.rows()),
            });
        }
        Ok(())
    }

    fn run_source(&mut self) {
        let is_suspended =
            |world: &Self| world.source_type == SourceType::Queue && world.source.is_suspended();
        while self.unacknowledged.len() < WINDOW
            && !is_suspended(self)
            && let Some(number) = self.ready.pop_first()
        {
            self.offer(number);
        }
        let mut acks = Vec::new();
        self.source.acks(&mut acks).now_or_never();
        let mut must_close = is_suspended(self);
        for ack in acks {
            self.log(format_args!("{ack:?}"));
            if ack.action == AckAction::Requeue {
                must_close = true;
            } else {
                self.unacknowledged.remove(&(ack.tag as usize));
            }
        }
        if must_close && !self.unacknowledged.is_empty() {
            self.log(format_args!("the source takes its messages back"));
            self.source.reset();
            self.ready.append(&mut self.unacknowledged);
        }
        if self.source_type == SourceType::Mqtt {
            self.source
                .report_window(self.unacknowledged.len(), Some(WINDOW));
        }
    }

    fn offer(&mut self, number: usize) {
        self.oracle.offered(number);
        let message = &self.oracle.messages[number];
        self.log(format_args!(
            "offer {number}: topic {}, {:?}",
            message.topic, message.sender
        ));
        let topic = Topic::new(&WEIDA, message.topic.to_string());
        let mut envelope =
            Envelope::new(topic, number.to_be_bytes().to_vec().into(), Instant::now());
        envelope.source_mode = match message.sender {
            Sender::Redelivers => SourceMode::Redelivers,
            Sender::Forgets => SourceMode::Waits,
            Sender::AcceptsLoss => SourceMode::Unacknowledged,
        };
        let is_acknowledged = message.sender == Sender::Redelivers;
        if is_acknowledged {
            self.unacknowledged.insert(number);
        }
        self.source
            .push(is_acknowledged.then_some(number as u64), envelope);
    }

    /// Answers the messages of the last step, and takes the next ones.
    fn run_destination(&mut self, reader: usize) -> Result<(), Violation> {
        let state = self.destinations[reader].state;
        if state == State::Down {
            return Ok(());
        }
        if state != State::Silent {
            for delivery in std::mem::take(&mut self.destinations[reader].wire) {
                let answer = if self.oracle.messages[number_of(&delivery.envelope)].is_malformed {
                    Answer::Rejected
                } else if state == State::NoSubscriber {
                    Answer::NoSubscriber
                } else {
                    Answer::Confirmed
                };
                self.answer(reader, &delivery, answer)?;
            }
        }
        let destination = &mut self.destinations[reader];
        let mut taken = Vec::new();
        destination
            .sink
            .recv_many(&mut taken, destination.speed)
            .now_or_never();
        for delivery in &taken {
            let number = number_of(&delivery.envelope);
            self.log(format_args!("reader {reader} sends {number}"));
            self.oracle.sent(reader, number)?;
        }
        self.destinations[reader].wire.extend(taken);
        Ok(())
    }

    fn answer(
        &mut self,
        reader: usize,
        delivery: &Delivery,
        answer: Answer,
    ) -> Result<(), Violation> {
        let number = number_of(&delivery.envelope);
        self.log(format_args!(
            "reader {reader}, message {number}: {answer:?}"
        ));
        let outcome = match answer {
            Answer::Confirmed => Outcome::Accepted,
            Answer::Rejected => Outcome::Refused(Refusal::Rejected),
            Answer::NoSubscriber => Outcome::Dropped(DropCause::NoSubscriber),
            Answer::Lost { .. } => Outcome::Indeterminate,
        };
        self.destinations[reader]
            .sink
            .complete([(delivery.id, outcome)]);
        self.oracle.answered(reader, number, answer)
    }

    /// Ends a destination's connection. The first message on it may have arrived.
    fn drop_connection(&mut self, reader: usize) -> Result<(), Violation> {
        let mut has_arrived = self.random.random_bool(0.5);
        for delivery in std::mem::take(&mut self.destinations[reader].wire) {
            has_arrived &= !self.oracle.messages[number_of(&delivery.envelope)].is_malformed;
            self.answer(reader, &delivery, Answer::Lost { has_arrived })?;
            has_arrived = false;
        }
        Ok(())
    }

    fn set_state(&mut self, reader: usize, state: State) -> Result<(), Violation> {
        self.log(format_args!("destination {reader} is {state:?}"));
        if state == State::Down {
            self.drop_connection(reader)?;
        }
        self.destinations[reader].state = state;
        self.report_state(reader);
        Ok(())
    }

    fn connect(&mut self, reader: usize) {
        self.destinations[reader].sink = self.gateway.sink(reader);
        self.report_state(reader);
    }

    fn report_state(&self, reader: usize) {
        let destination = &self.destinations[reader];
        destination.sink.set_state(match destination.state {
            State::Down => ConnectionState::Reconnecting("down".into()),
            State::Up | State::Silent | State::NoSubscriber => ConnectionState::Connected,
        });
    }

    fn crash(&mut self) -> Result<(), Violation> {
        self.log(format_args!("crash"));
        self.gateway = Gateway::start(self.writer.as_ref(), &self.readers);
        for reader in 0..self.readers.len() {
            self.drop_connection(reader)?;
            self.connect(reader);
        }
        self.source = self.gateway.source();
        self.ready.append(&mut self.unacknowledged);
        self.oracle.crashed();
        Ok(())
    }
}
