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
    DeadLetterTarget, Lifetime, Overflow, OwnKeys, PlanKind, RouteSettings, RouteStore as _,
    SpoolPlan, Unroutable, UnroutableBasis,
};
use weida_engine::{
    AckAction, ConnectionState, Delivery, DeliveryPlan, DropCause, Envelope, Keeps, MaxWait,
    Outcome, Refusal, Route, SinkHandle, SourceHandle, SourceKind, SourceMode, Template, Topic,
    WEIDA,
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
const TICK_PERIOD: Duration = Duration::from_secs(1);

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
    BacklogFollowsWriters,
}

impl Fault {
    pub(super) fn applies_to(self, seed: u64) -> bool {
        let setup = Setup::of(seed);
        let kind = setup.kind;
        let blocks = kind.spool == SpoolPlan::TO_UNBLOCK && kind.plan.best().is_kept();
        match self {
            Self::BacklogFollowsWriters => setup.has_several_writers,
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
pub(super) struct Setup {
    kind: PlanKind,
    has_path: bool,
    has_several_writers: bool,
    is_calm: bool,
}

impl Setup {
    /// Every acknowledged message has to arrive, whichever writers remain.
    pub(super) const SEVERAL_WRITERS: Self = Self {
        kind: PlanKind {
            plan: DeliveryPlan::AtLeastOnce(Keeps::Acknowledged),
            spool: SpoolPlan::TO_UNBLOCK,
            overflow: Overflow::Block,
            on_unroutable: Unroutable::Retry,
            lifetime: Lifetime::Unlimited,
        },
        has_path: true,
        has_several_writers: true,
        is_calm: false,
    };

    pub(super) fn of(seed: u64) -> Self {
        let kinds = PlanKind::simulated();
        Self {
            kind: kinds[(seed / SEEDS_PER_KIND) as usize % kinds.len()],
            has_path: seed % 2 == 1,
            has_several_writers: false,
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
    Timer,
    /// The peers that push to the path. Some wait for a delivery report.
    Peers,
}

struct Source {
    source_type: SourceType,
    /// `None` while its writer is disabled.
    handle: Option<SourceHandle>,
    /// The messages that the source has yet to send, and those that it waits for.
    ready: BTreeSet<usize>,
    unacknowledged: BTreeSet<usize>,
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
    fault: Option<Fault>,
    buffer: usize,
    writers: Vec<Deployed>,
    readers: Vec<Deployed>,
    gateway: Gateway,
    oracle: Oracle,
    sources: Vec<Source>,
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
        SourceType::Queue | SourceType::Peers => Flow::Queue,
        SourceType::Mqtt => Flow::Discards,
        SourceType::Live => Flow::Unpaced,
        SourceType::Timer => Flow::Ticks(TICK_PERIOD),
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
        tick_period: source.origin.flow.tick_period(),
        can_spool: source_type != SourceType::Timer,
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
    let (plan, spool) = match kind.plan.keeps() {
        // Only the readers keep a message by default.
        Some(Keeps::WhileRoom(MaxWait::None)) => (DeliveryPlan::AtMostOnce, SpoolPlan::TO_UNBLOCK),
        Some(Keeps::WhileRoom(_)) => (DeliveryPlan::AtLeastOnce(Keeps::Acknowledged), kind.spool),
        Some(keeps) => (DeliveryPlan::AtLeastOnce(keeps), kind.spool),
        None => (DeliveryPlan::AtMostOnce, kind.spool),
    };
    PlanKind {
        plan,
        spool,
        on_unroutable: Unroutable::Drop,
        ..kind
    }
}

/// Returns the plan that the gateway gives to a route from this source beside other writers.
const fn default_kind(source_type: SourceType) -> PlanKind {
    let kind = Setup::SEVERAL_WRITERS.kind;
    match source_type {
        SourceType::Queue | SourceType::Peers => kind,
        SourceType::Mqtt => PlanKind {
            spool: SpoolPlan::DEFAULT,
            ..kind
        },
        SourceType::Live | SourceType::Timer => PlanKind {
            plan: DeliveryPlan::AtMostOnce,
            overflow: Overflow::DropNewest,
            on_unroutable: Unroutable::Drop,
            ..kind
        },
    }
}

/// Returns the plan of a reader whose enabled writers have these sources.
fn reader(
    index: usize,
    setup: Setup,
    fault: Option<Fault>,
    sources: &[SourceType],
    buffer: usize,
) -> RouteSpec {
    use SourceType::{Live, Mqtt, Peers, Queue, Timer};

    let strongest = [Mqtt, Queue, Peers, Live, Timer]
        .into_iter()
        .find(|source| sources.contains(source));
    let source_type = strongest.unwrap_or(Queue);
    let own_kind = fault.map_or(setup.kind, |fault| fault.distort(setup.kind));
    let kind = if setup.has_several_writers {
        default_kind(source_type)
    } else {
        own_kind
    };
    let mut spec = route(&format!("reader-{index}"), kind, source_type, buffer);
    let topics = (0..TOPICS).filter(|topic| oracle::matches(index, *topic));
    spec.route.filters = topics.map(|topic| topic.to_string()).collect();
    spec.source.own_path = setup.has_path.then_some(OwnPath::Published);
    spec.spools_for_other_readers = fault != Some(Fault::ReaderNeverSpools);
    spec.settings.own_keys = OwnKeys {
        max_guarantee: own_kind.plan.best(),
        default_unroutable: Some((own_kind.on_unroutable, spec.settings.unroutable_basis)),
        ..OwnKeys::NONE
    };
    if setup.has_several_writers && kind.plan == DeliveryPlan::AtMostOnce {
        spec.settings.dead_letter = DeadLetterTarget::Discard;
    }
    match fault {
        Some(Fault::WriterDoesNotWait) => {
            spec.loss = LossPolicy::Accept;
            spec.settings.own_keys = OwnKeys::ALL;
        }
        Some(Fault::ReaderAlwaysSpools) => spec.settings.spool = SpoolPlan::SPILL,
        Some(Fault::BacklogFollowsWriters) => spec.settings.own_keys = OwnKeys::ALL,
        _ => {}
    }
    spec
}

fn deploy(spec: RouteSpec) -> Deployed {
    Deployed {
        spec: Arc::new(spec),
        store: Arc::default(),
    }
}

impl World {
    pub(super) fn new(seed: u64, setup: Setup, fault: Option<Fault>, trace: bool) -> Self {
        use SourceType::{Live, Mqtt, Peers, Queue, Timer};

        let mut random = StdRng::seed_from_u64(seed);
        let kind = fault.map_or(setup.kind, |fault| fault.distort(setup.kind));
        let source_types = match setup.kind.plan {
            _ if setup.has_several_writers => {
                let others = (0..2).map(|_| [Queue, Mqtt, Live, Timer][random.random_range(0..4)]);
                [[Queue, Mqtt][seed as usize % 2]]
                    .into_iter()
                    .chain(others)
                    .chain((seed % 4 < 2).then_some(Peers))
                    .collect()
            }
            DeliveryPlan::AtMostOnce
            | DeliveryPlan::AtLeastOnce(Keeps::WhileRoom(MaxWait::None)) => vec![Live],
            _ if kind.spool.while_stopped && kind.spool.takes_late() => vec![Mqtt],
            plan if plan.keeps_all() && random.random_bool(0.5) => vec![Live],
            DeliveryPlan::AtLeastOnce(_) | DeliveryPlan::UntilSent(_) => vec![Queue],
        };
        // A full route may drop what has no acknowledgement.
        let may_fill = source_types == [Queue] || !setup.is_calm;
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
        let readers =
            (0..count).map(|index| deploy(reader(index, setup, fault, &source_types, buffer)));
        let readers = Vec::from_iter(readers);
        let mut writers = Vec::new();
        let written = if setup.has_path {
            &source_types[..]
        } else {
            &[]
        };
        for (index, source_type) in written.iter().enumerate() {
            let kind = if setup.has_several_writers {
                default_kind(*source_type)
            } else {
                kind
            };
            let name = format!("writer-{index}");
            let mut spec = route(&name, writer_kind(kind), *source_type, buffer);
            spec.settings.unroutable_basis = UnroutableBasis::Readers;
            if let Some(Keeps::WhileRoom(max_wait)) = kind.plan.keeps() {
                spec.max_wait_at_readers = Some(max_wait);
            }
            writers.push(deploy(spec));
        }
        let gateway = Gateway::start(&writers, &readers);
        let destinations = (0..count).map(|index| Destination {
            sink: gateway.sink(index),
            state: State::Up,
            speed: random.random_range(1..8),
            wire: Vec::new(),
        });
        let sources = source_types
            .iter()
            .enumerate()
            .map(|(index, source_type)| Source {
                source_type: *source_type,
                handle: Some(gateway.source(index)),
                ready: BTreeSet::new(),
                unacknowledged: BTreeSet::new(),
            });
        let world = Self {
            destinations: destinations.collect(),
            sources: sources.collect(),
            oracle: Oracle::new(setup.kind, setup.is_calm),
            started_at: Instant::now(),
            random,
            trace,
            setup,
            fault,
            buffer,
            writers,
            readers,
            gateway,
        };
        world.log(format_args!(
            "{setup:?} {source_types:?}, {count} readers, buffer {buffer}"
        ));
        world
    }

    fn log(&self, event: std::fmt::Arguments<'_>) {
        if self.trace {
            eprintln!("{:.1?} {event}", self.started_at.elapsed());
        }
    }

    pub(super) async fn random_step(&mut self) -> Result<(), Violation> {
        for source in 0..self.sources.len() {
            if self.random.random_bool(0.04) {
                self.publish(source);
            }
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
            11 if self.sources[0].handle.is_some() => {
                self.log(format_args!("reload the writer"));
                self.gateway.reload_writer(0);
                if self.setup.has_path {
                    self.oracle.writer_edited();
                }
            }
            12 => self.reload_reader(reader)?,
            13 => self.crash()?,
            14..16 => {
                let seconds = [2, 7, 12, 70][self.random.random_range(0..4)];
                self.step().await?;
                sleep(Duration::from_secs(seconds)).await;
            }
            16..19 if self.setup.has_several_writers => {
                let writer = self.random.random_range(0..self.writers.len());
                self.toggle_writer(writer)?;
            }
            19..21 if self.setup.has_several_writers => self.crash()?,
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
            self.publish(0);
        }
        self.run_until(|world| {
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
        self.run_until(|world| {
            let mut left = world.rows();
            for source in &world.sources {
                left += source.ready.len() + source.unacknowledged.len();
                left += source.handle.as_ref().map_or(0, SourceHandle::backlog);
            }
            for counters in world.gateway.engines().map(|engine| engine.counters()) {
                left += (counters.queued + counters.in_flight) as usize;
                left += counters.difference().unsigned_abs() as usize;
            }
            if left > 0 {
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

    async fn run_until(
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

    fn reload_reader(&mut self, reader: usize) -> Result<(), Violation> {
        self.log(format_args!("reload reader {reader}"));
        self.drop_connection(reader)?;
        self.gateway
            .reload_reader(reader, &self.readers[reader].spec);
        self.connect(reader);
        Ok(())
    }

    /// Disables or enables a writer. The plans of the readers follow.
    fn toggle_writer(&mut self, writer: usize) -> Result<(), Violation> {
        let source = &mut self.sources[writer];
        if source.handle.take().is_some() {
            source.ready.append(&mut source.unacknowledged);
            self.gateway.disable_writer(writer);
        } else {
            self.gateway.reload_writer(writer);
            source.handle = Some(self.gateway.source(writer));
        }
        self.oracle.writer_edited();
        let enabled = self.sources.iter().filter(|source| source.handle.is_some());
        let enabled = Vec::from_iter(enabled.map(|source| source.source_type));
        self.log(format_args!(
            "toggle writer {writer}, which leaves {enabled:?}"
        ));
        for index in 0..self.readers.len() {
            let spec = reader(index, self.setup, self.fault, &enabled, self.buffer);
            if spec != *self.readers[index].spec {
                self.readers[index].spec = Arc::new(spec);
                self.oracle.reader_replanned();
                self.reload_reader(index)?;
            }
        }
        Ok(())
    }

    fn repair(&mut self) -> Result<(), Violation> {
        self.log(format_args!("repair"));
        for writer in 0..self.writers.len() {
            if self.sources[writer].handle.is_none() {
                self.toggle_writer(writer)?;
            }
        }
        for reader in 0..self.readers.len() {
            self.gateway.reader(reader).set_paused(false);
            self.set_state(reader, State::Up)?;
        }
        Ok(())
    }

    fn read_dead_letters(&mut self) -> Result<(), Violation> {
        let readers = self.readers.iter().enumerate();
        let readers = readers.map(|(index, route)| (Some(index), route));
        for (reader, route) in readers.chain(self.writers.iter().map(|route| (None, route))) {
            for letter in route.store.dead_letters() {
                self.oracle
                    .dead_letter(reader, number_of(&letter.envelope), letter.cause)?;
            }
        }
        Ok(())
    }

    fn rows(&self) -> usize {
        let routes = self.writers.iter().chain(&self.readers);
        routes
            .map(|route| route.store.recovered().messages as usize)
            .sum()
    }

    fn publish(&mut self, source: usize) {
        let max = if self.setup.is_calm { 16 } else { 24 };
        for _ in 0..self.random.random_range(1..max) {
            let is_rare = self.random.random_bool(0.25);
            let sender = match self.sources[source].source_type {
                SourceType::Timer => Sender::AcceptsLoss,
                SourceType::Live if self.setup.has_several_writers => Sender::AcceptsLoss,
                SourceType::Mqtt | SourceType::Live if is_rare => Sender::AcceptsLoss,
                SourceType::Peers if is_rare => Sender::Forgets,
                SourceType::Queue | SourceType::Mqtt | SourceType::Peers => Sender::Redelivers,
                SourceType::Live => Sender::Forgets,
            };
            // A direct route does not subscribe to the topic that no reader matches.
            let topic = self
                .random
                .random_range(0..TOPICS - usize::from(!self.setup.has_path));
            self.sources[source]
                .ready
                .insert(self.oracle.messages.len());
            self.oracle
                .published(source, topic, sender, self.random.random_bool(0.04));
        }
    }

    async fn step(&mut self) -> Result<(), Violation> {
        for source in 0..self.sources.len() {
            self.run_source(source);
        }
        for reader in 0..self.destinations.len() {
            self.run_destination(reader)?;
        }
        sleep(STEP).await;
        let waits =
            self.sources[0].source_type == SourceType::Queue && !self.setup.kind.spool.takes_late();
        if waits && self.setup.is_calm && self.rows() > 0 {
            return Err(Violation {
                promise: Promise::BacklogStaysAtSource,
                evidence: format!("{} rows", self.rows()),
            });
        }
        Ok(())
    }

    fn run_source(&mut self, index: usize) {
        let Some(mut handle) = self.sources[index].handle.take() else {
            return;
        };
        let source_type = self.sources[index].source_type;
        let is_suspended =
            |handle: &SourceHandle| source_type == SourceType::Queue && handle.is_suspended();
        while self.sources[index].unacknowledged.len() < WINDOW
            && !is_suspended(&handle)
            && let Some(number) = self.sources[index].ready.pop_first()
        {
            self.offer(index, &mut handle, number);
        }
        let mut acks = Vec::new();
        handle.acks(&mut acks).now_or_never();
        let mut must_close = is_suspended(&handle);
        for ack in acks {
            self.log(format_args!("{ack:?}"));
            if ack.action == AckAction::Requeue {
                must_close = true;
            } else {
                self.sources[index]
                    .unacknowledged
                    .remove(&(ack.tag as usize));
            }
        }
        if must_close && !self.sources[index].unacknowledged.is_empty() {
            self.log(format_args!("source {index} takes its messages back"));
            handle.reset();
            let source = &mut self.sources[index];
            source.ready.append(&mut source.unacknowledged);
        }
        let source = &mut self.sources[index];
        if source_type == SourceType::Mqtt {
            handle.report_window(source.unacknowledged.len(), Some(WINDOW));
        }
        source.handle = Some(handle);
    }

    fn offer(&mut self, source: usize, handle: &mut SourceHandle, number: usize) {
        self.oracle.offered(number);
        let message = &self.oracle.messages[number];
        self.log(format_args!(
            "source {source} offers {number}: topic {}, {:?}",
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
        if self.sources[source].source_type == SourceType::Timer {
            envelope.source_kind = SourceKind::Timer;
        }
        let is_acknowledged = message.sender == Sender::Redelivers;
        if is_acknowledged {
            self.sources[source].unacknowledged.insert(number);
        }
        handle.push(is_acknowledged.then_some(number as u64), envelope);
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
        self.gateway = Gateway::start(&self.writers, &self.readers);
        for reader in 0..self.readers.len() {
            self.drop_connection(reader)?;
            self.connect(reader);
        }
        for (index, source) in self.sources.iter_mut().enumerate() {
            source.ready.append(&mut source.unacknowledged);
            match &mut source.handle {
                Some(handle) => *handle = self.gateway.source(index),
                None => self.gateway.disable_writer(index),
            }
        }
        self.oracle.crashed();
        Ok(())
    }
}
