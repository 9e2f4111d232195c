//! Models of the source, the destination and the store, and the invariants that the simulation
//! checks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

use crate::engine::state::{PendingMessage, RouteCore, SinkState, SourceId, SourceOptions};
use crate::engine::store::{StoreEvent, StoreRequest};
use crate::engine::{
    ConnectionState, DeadLetterTarget, Ordering, Overflow, Rate, RouteSettings, Rows,
    SpoolContents, SpoolRow, StoreUnavailable, Unroutable,
};
use crate::{AckAction, Delivery, DropCause, Envelope, Outcome, Refusal, Topic, WEIDA};

const KEYS: usize = 3;
/// The key whose consumer reconnects last.
const ABSENT_KEY: usize = 0;

/// A broken invariant. The numbers identify messages.
#[derive(Debug)]
#[expect(dead_code, reason = "the fields are for the failure message")]
pub(super) enum Violation {
    /// The message was acknowledged, but is neither at a consumer, in the spool nor dead-lettered.
    Lost(usize),
    /// The first message arrived after the second, which has the same key.
    OutOfOrder(usize, usize),
    /// The message overtook a refused one that was then accepted, and was not sent again.
    NotResent(usize),
    /// The message arrived twice without a lost connection.
    Duplicate(usize),
    /// The message was dead-lettered for a cause that `docs/guides/delivery.md` does not allow.
    DeadLetter(usize, DropCause),
    /// The message was returned to the queue more often than there were faults.
    Requeued(usize),
    Stalled(String),
    Counters(String),
}

/// A bug that is injected between the state machine and the models, to test the invariants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    NoSubscriberCountsAsDelivered,
    AppendIsNotSynced,
    SpoolIsReadBackwards,
    SlowDeliveryIsResent,
    FullQueueCountsAsRejection,
    WaitingKeyIsNeverSpooled,
    UncertainCountsAsRejection,
    OrderIsNotRestored,
}

#[derive(Debug, Default)]
struct Message {
    key: usize,
    kind: Kind,
    broker_state: BrokerState,
    /// How often the broker has delivered it.
    deliveries: u32,
    arrivals: u32,
    /// The number of duplicates that lost connections can explain.
    allowed_duplicates: u32,
    losses: u32,
    /// Whether the message has an expiry time.
    may_expire: bool,
    /// Whether the route has tried to dead-letter it. If that is interrupted, it may arrive late.
    dead_letter_attempted: bool,
    /// Whether a stalled consumer has held it, so that later messages could overtake it.
    was_set_aside: bool,
    /// Whether its last attempt failed, so that the route will send it again.
    is_waiting: bool,
    /// Whether it has arrived while an earlier message of its key was waiting.
    has_overtaken: bool,
    /// Whether a copy of it may have arrived while its original was waiting.
    has_passed_original: bool,
    /// Whether an earlier message has arrived for the first time since this one last did.
    must_follow: bool,
    /// Whether it was in flight when its source recalled it. The route does not resend it then.
    was_recalled: bool,
    uncertain_failures: u32,
    is_dead: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Kind {
    #[default]
    Normal,
    /// The source cannot convert it.
    Unconvertible,
    /// The destination rejects it.
    Malformed,
    /// The destination closes the connection when it receives this message.
    Poison,
    /// The destination refuses it without saying why.
    Unexplained,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum BrokerState {
    #[default]
    Ready,
    Unacked,
    /// The route has returned it. It becomes ready when the consumer closes.
    Returned,
    Settled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Consumer {
    Present,
    Absent,
    Full,
    /// The destination refuses the key's messages without saying why.
    Failing,
}

pub(super) struct Simulation {
    random: StdRng,
    fault: Option<Fault>,
    trace: bool,
    now: Instant,
    core: RouteCore,
    settings: RouteSettings,
    epoch: u64,
    /// Events after which the broker may deliver a message again.
    disruptions: u32,
    paused: bool,

    messages: Vec<Message>,
    prefetch: usize,
    options: SourceOptions,
    source: SourceId,
    /// When the source recalled its messages, if it is suspended.
    recalled_at: Option<Instant>,

    /// Whether the destination is a broker rather than the consumers of a listener. A broker answers
    /// each message by itself, confirms before it refuses, and does not always give a reason.
    is_broker: bool,
    /// When each key first failed without a reason.
    failing_since: [Option<Instant>; KEYS],
    connected: bool,
    /// Whether the destination is connected but does not respond.
    is_silent: bool,
    /// The share of its turns in which the sink works. A slow one falls behind the source.
    sink_speed: f64,
    consumers: [Consumer; KEYS],
    was_absent: [bool; KEYS],
    wire: VecDeque<Delivery>,
    /// Deliveries that a stalled consumer holds.
    exempt_from_limits: Vec<Delivery>,

    rows: BTreeMap<u64, Arc<Envelope>>,
    calls: Vec<StoreRequest>,
    store_fails: bool,
    dead_letters_full: bool,
}

fn number(envelope: &Envelope) -> usize {
    usize::from_be_bytes(envelope.payload[..].try_into().unwrap())
}

fn random_settings(random: &mut StdRng) -> RouteSettings {
    let spills = random.random_bool(0.5);
    RouteSettings {
        buffer_messages: random.random_range(4..40),
        buffer_bytes: [4 << 10, 1 << 20, 1 << 20][random.random_range(0..3)],
        max_in_flight: random.random_range(1..12),
        max_message_bytes: [16 << 20, 5 << 20, 8][random.random_range(0..3)],
        overflow: if spills {
            Overflow::Spill
        } else {
            Overflow::Block
        },
        store_first: spills && random.random_bool(0.3),
        can_spool: spills || random.random_bool(0.8),
        ordering: [Ordering::None, Ordering::PerKey][random.random_range(0..2)],
        dead_letter: [DeadLetterTarget::Store, DeadLetterTarget::Source][random.random_range(0..2)],
        rate: random.random_bool(0.2).then(|| Rate::new(50.0, 3).unwrap()),
        ..RouteSettings::default()
    }
}

impl Simulation {
    pub(super) fn new(seed: u64, fault: Option<Fault>, trace: bool) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let now = Instant::now();
        let mut settings = random_settings(&mut random);
        if random.random_bool(0.15) {
            settings.on_unroutable = Unroutable::DeadLetter;
        }
        settings.fixed_destination = random.random_bool(0.15);
        settings.acks_in_order = random.random_bool(0.3);
        let mut simulation = Self {
            is_broker: random.random_bool(0.4),
            failing_since: [None; KEYS],
            fault,
            trace,
            now,
            core: RouteCore::new("r".into(), None, now),
            settings,
            epoch: 0,
            disruptions: 0,
            paused: false,
            messages: Vec::new(),
            prefetch: random.random_range(1..50),
            options: SourceOptions {
                spool_when_slow: random.random_bool(0.2),
                replay: false,
            },
            source: 0,
            recalled_at: None,
            connected: true,
            is_silent: false,
            sink_speed: [1.0, 1.0, 0.1][random.random_range(0..3)],
            consumers: [Consumer::Present; KEYS],
            was_absent: [false; KEYS],
            wire: VecDeque::new(),
            exempt_from_limits: Vec::new(),
            rows: BTreeMap::new(),
            calls: Vec::new(),
            store_fails: false,
            dead_letters_full: false,
            random,
        };
        simulation.start();
        simulation
    }

    fn log(&self, event: std::fmt::Arguments<'_>) {
        if self.trace {
            eprintln!("{event}");
        }
    }

    pub(super) fn random_step(&mut self) -> Result<(), Violation> {
        match self.random.random_range(0..200) {
            0..24 => self.publish(),
            24..64 => self.run_source()?,
            64..111 if self.random.random_bool(self.sink_speed) => self.run_sink(false)?,
            64..111 => {}
            111..113 => self.exempt_from_limits(),
            113 => self.wake_stalled_consumer(),
            114..154 => self.run_store()?,
            154..174 => {
                let step = Duration::from_millis(self.random.random_range(1..400));
                self.advance(step);
            }
            174..178 => {
                let secs = [3, 15, 70, 1000][self.random.random_range(0..4)];
                self.log(format_args!("{secs} s pass"));
                for _ in 0..4 {
                    self.advance(Duration::from_secs(secs) / 3);
                    self.run_source()?;
                }
            }
            178..186 => {
                let states = [
                    Consumer::Present,
                    Consumer::Present,
                    Consumer::Absent,
                    Consumer::Full,
                    Consumer::Failing,
                    Consumer::Failing,
                ];
                let key = self.random.random_range(0..KEYS);
                let choices = if self.is_broker { 6 } else { 4 };
                self.consumers[key] = states[self.random.random_range(0..choices)];
                if self.settings.fixed_destination {
                    self.consumers = [self.consumers[key]; KEYS];
                }
                self.log(format_args!("consumers: {:?}", self.consumers));
                self.report_sink();
            }
            186..189 => self.set_connected(!self.connected),
            189 => self.set_connected(true),
            190 => self.is_silent = self.random.random_bool(0.4),
            191..193 => self.store_fails = self.random.random_bool(0.4),
            193 => self.dead_letters_full = self.random.random_bool(0.4),
            194..196 => {
                self.paused = self.random.random_bool(0.4);
                self.disruptions += 1;
                self.log(format_args!("paused: {}", self.paused));
                self.core.set_paused(self.paused);
            }
            196 => self.lose_source(),
            197 => self.reload(),
            198 => self.shut_down()?,
            _ => self.crash(),
        }
        self.settle()
    }

    /// Ends all faults. With `keep_one_absent`, one consumer stays disconnected.
    pub(super) fn repair(&mut self, keep_one_absent: bool) {
        self.log(format_args!(
            "repair, keep one consumer absent: {keep_one_absent}"
        ));
        self.store_fails = false;
        self.dead_letters_full = false;
        self.is_silent = false;
        self.consumers = [Consumer::Present; KEYS];
        self.wake_stalled_consumer();
        // Without a spool, a route that has stalled for long retries only its oldest messages.
        let can_pass = self.settings.can_spool || !self.core.is_suspended();
        if self.is_broker {
            // Only a route with a spool can look behind a bad message, and only so far.
            while !self.settings.can_spool {
                self.reload();
            }
            let is_left = |message: &&Message| message.key == ABSENT_KEY && !Self::is_done(message);
            if keep_one_absent && self.messages.iter().filter(is_left).count() < 20 {
                self.consumers[ABSENT_KEY] = Consumer::Failing;
            }
        } else if keep_one_absent && can_pass && !self.settings.fixed_destination {
            self.consumers[ABSENT_KEY] = Consumer::Absent;
        }
        if !self.settings.can_spool {
            // The route evicts a waiting message only if another message is in the source's
            // backlog.
            self.prefetch = usize::MAX;
        }
        self.paused = false;
        self.core.set_paused(false);
        self.set_connected(true);
        self.publish();
    }

    pub(super) fn run_until(
        &mut self,
        limit: Duration,
        is_done: fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let end = self.now + limit;
        let mut next_evidence = self.now;
        while !is_done(self) {
            if next_evidence <= self.now {
                self.publish_behind_waiting();
                next_evidence += Duration::from_secs(45);
            }
            if self.now > end {
                let status = self
                    .core
                    .status(&(ConnectionState::Connected, self.now), self.now);
                self.log(format_args!("{:#?}", self.core));
                return Err(Violation::Stalled(format!("{status:?}")));
            }
            self.set_connected(true);
            self.run_source()?;
            self.run_sink(true)?;
            while !self.calls.is_empty() {
                self.run_store()?;
                self.settle()?;
            }
            self.advance(Duration::from_millis(100));
            self.settle()?;
        }
        Ok(())
    }

    /// Publishes a good message for each key with a waiting one that needs it as evidence.
    fn publish_behind_waiting(&mut self) {
        for key in 0..KEYS {
            let needs_evidence = |message: &Message| {
                message.key == key && message.kind == Kind::Unexplained && message.is_waiting
            };
            if self.consumers[key] == Consumer::Present && self.messages.iter().any(needs_evidence)
            {
                self.messages.push(Message {
                    key,
                    ..Message::default()
                });
            }
        }
    }

    fn is_done(message: &Message) -> bool {
        message.arrivals > 0 || message.is_dead
    }

    pub(super) fn have_healthy_keys_finished(&self) -> bool {
        let mut healthy = self
            .messages
            .iter()
            .filter(|message| message.key != ABSENT_KEY);
        healthy.all(Self::is_done)
    }

    pub(super) fn has_finished(&self) -> bool {
        let is_settled = |message: &Message| message.broker_state == BrokerState::Settled;
        let counters = self.core.counters();
        self.messages.iter().all(is_settled)
            && counters.queued + counters.in_flight == 0
            && self.core.is_store_idle()
    }

    pub(super) fn check_end(&self) -> Result<(), Violation> {
        if let Some(lost) = self
            .messages
            .iter()
            .position(|message| !Self::is_done(message))
        {
            return Err(Violation::Lost(lost));
        }
        let is_stale = |message: &Message| {
            message.must_follow && !(message.was_recalled || message.may_expire || message.is_dead)
        };
        if let Some(stale) = self.messages.iter().position(is_stale) {
            return Err(Violation::NotResent(stale));
        }
        match self.rows.len() {
            0 => Ok(()),
            left => Err(Violation::Counters(format!("{left} rows were not removed"))),
        }
    }

    fn advance(&mut self, by: Duration) {
        self.now += by;
        if self
            .core
            .poll_timeout(self.now)
            .is_some_and(|at| at <= self.now)
        {
            self.core.handle_timeout(self.now);
        }
        if self.fault == Some(Fault::SlowDeliveryIsResent) && by > Duration::from_secs(2) {
            self.core.abandon_deliveries(self.epoch, self.now);
        }
        self.core.settle(self.now);
    }

    fn settle(&mut self) -> Result<(), Violation> {
        self.core.settle(self.now);
        while self.core.poll_notified().is_some() {}
        while self.core.has_store_requests()
            && let Some(call) = self.core.poll_store()
        {
            if let StoreRequest::DeadLetter(_, dead_letter) = &call {
                self.messages[number(&dead_letter.envelope)].dead_letter_attempted = true;
            }
            self.calls.push(call);
        }
        let counters = self.core.counters();
        let dropped = counters.dropped.total();
        if counters.difference() != 0 || (dropped > 0 && self.fault.is_none()) {
            return Err(Violation::Counters(format!("{counters:?}")));
        }
        Ok(())
    }

    fn check_safe(&self, id: usize) -> Result<(), Violation> {
        let is_spooled = || self.rows.values().any(|row| number(row) == id);
        if Self::is_done(&self.messages[id]) || is_spooled() {
            Ok(())
        } else {
            Err(Violation::Lost(id))
        }
    }

    // The process.

    fn start(&mut self) {
        let bounds = self.rows.keys().next().zip(self.rows.keys().next_back());
        let spool = SpoolContents {
            range: bounds.map_or(0..0, |(first, last)| *first..last + 1),
            messages: self.rows.len() as u64,
            bytes: self.rows.len() as u64 * 8,
        };
        self.core = RouteCore::new("r".into(), Some(spool), self.now);
        self.source = self.core.add_source(self.options);
        self.paused = false;
        self.recalled_at = None;
        self.activate();
    }

    fn activate(&mut self) {
        self.epoch += 1;
        self.log(format_args!("{:?} {:?}", self.settings, self.options));
        let settings = self.settings.clone();
        let sink = self.sink_state();
        self.core.reconfigure(self.epoch, settings, sink, self.now);
    }

    fn reload(&mut self) {
        self.disruptions += 1;
        self.settings = RouteSettings {
            on_unroutable: self.settings.on_unroutable,
            fixed_destination: self.settings.fixed_destination,
            acks_in_order: self.settings.acks_in_order,
            ..random_settings(&mut self.random)
        };
        let old = self.epoch;
        self.activate();
        self.drop_connection();
        self.core.abandon_deliveries(old, self.now);
    }

    fn shut_down(&mut self) -> Result<(), Violation> {
        self.log(format_args!("shutdown"));
        self.core.drain();
        self.advance(Duration::from_secs(1));
        self.core.close(false, self.now);
        self.settle()?;
        while !self.calls.is_empty() {
            self.run_store()?;
            self.settle()?;
        }
        self.collect_acks()?;
        self.crash();
        Ok(())
    }

    fn crash(&mut self) {
        self.log(format_args!("restart"));
        for call in std::mem::take(&mut self.calls) {
            if self.random.random_bool(0.5) {
                self.apply(&call);
            }
        }
        for row in self.rows.values() {
            self.messages[number(row)].allowed_duplicates += 1;
        }
        self.drop_connection();
        self.lose_acks();
        self.close_consumer();
        self.disruptions += 1;
        self.start();
    }

    // The queue, and the source that consumes it.

    fn publish(&mut self) {
        for _ in 0..self.random.random_range(1..8) {
            let (kind, may_expire) = match self.random.random_range(0..150) {
                0..2 => (Kind::Unconvertible, false),
                2..5 => (Kind::Malformed, false),
                5 => (Kind::Poison, false),
                6..9 => (Kind::Normal, true),
                9..13 if self.is_broker => (Kind::Unexplained, false),
                _ => (Kind::Normal, false),
            };
            self.messages.push(Message {
                key: self.random.random_range(0..KEYS + 2).saturating_sub(2),
                kind,
                may_expire,
                ..Message::default()
            });
        }
    }

    fn unacked(&self) -> usize {
        let messages = self.messages.iter();
        messages
            .filter(|message| message.broker_state == BrokerState::Unacked)
            .count()
    }

    fn run_source(&mut self) -> Result<(), Violation> {
        self.collect_acks()?;
        // A source with `spool_when_slow` models a session at an MQTT broker, which cannot stop
        // consuming.
        if self.core.is_suspended() && !self.options.spool_when_slow && self.recalled_at.is_none() {
            self.log(format_args!("source suspends"));
            self.recalled_at = Some(self.now);
            self.recall();
            if self.connected && !self.paused {
                // A stalled route keeps the first message of each key as a probe.
                self.disruptions += 1;
                self.allow_duplicate(|message| message.broker_state == BrokerState::Unacked);
            }
            self.collect_acks()?;
        }
        if let Some(at) = self.recalled_at {
            if self.unacked() > 0 && self.now < at + Duration::from_secs(2) {
                return Ok(());
            }
            self.reset_source();
            if self.core.is_suspended() {
                return Ok(());
            }
            self.recalled_at = None;
        }
        let mut credit = self.prefetch.saturating_sub(self.unacked());
        let mut batch = VecDeque::new();
        for (id, message) in self.messages.iter_mut().enumerate() {
            if credit == 0 || message.broker_state != BrokerState::Ready {
                continue;
            }
            credit -= 1;
            message.broker_state = BrokerState::Unacked;
            message.deliveries += 1;
            if message.deliveries > self.disruptions + 1 {
                return Err(Violation::Requeued(id));
            }
            let topic = Topic::new(&WEIDA, ["a", "b", "c"][message.key]);
            let mut envelope = Envelope::new(topic, id.to_be_bytes().to_vec().into(), self.now);
            envelope.redeliverable = true;
            envelope.expires_at = message
                .may_expire
                .then(|| self.now + Duration::from_secs(1));
            let mut pending = PendingMessage::new(Some(id as u64), envelope);
            let verdict = (Outcome::Dropped(DropCause::BadPayload), "".into());
            pending.verdict = (message.kind == Kind::Unconvertible).then(|| Box::new(verdict));
            batch.push_back(pending);
        }
        if !batch.is_empty() {
            let ids = batch.iter().map(|pending| pending.tag.unwrap());
            self.log(format_args!("offer {:?}", ids.collect::<Vec<_>>()));
        }
        self.core
            .append_to_backlog(self.source, &mut batch, self.now);
        Ok(())
    }

    fn collect_acks(&mut self) -> Result<(), Violation> {
        let mut acks = Vec::new();
        self.core
            .poll_source(self.source, &mut acks, &mut Vec::new());
        for ack in acks {
            self.log(format_args!("{ack:?}"));
            let id = usize::try_from(ack.tag).unwrap();
            assert_eq!(
                self.messages[id].broker_state,
                BrokerState::Unacked,
                "{id} was reported twice"
            );
            match (ack.action, ack.outcome) {
                (AckAction::Requeue, _) => {
                    self.messages[id].broker_state = BrokerState::Returned;
                    continue;
                }
                (AckAction::Reject, Outcome::DeadLettered(cause)) => self.dead_letter(id, cause)?,
                (AckAction::Reject, _) => self.dead_letter(id, DropCause::Expired)?,
                (AckAction::Acknowledge, _) => {}
            }
            // A message that expires in the spool has no source to be rejected to.
            let message = &mut self.messages[id];
            message.is_dead |= message.may_expire;
            message.broker_state = BrokerState::Settled;
            self.check_safe(id)?;
        }
        Ok(())
    }

    fn lose_source(&mut self) {
        self.log(format_args!("source connection lost"));
        self.disruptions += 1;
        self.reset_source();
    }

    fn recall(&mut self) {
        for delivery in &self.wire {
            self.messages[number(&delivery.envelope)].was_recalled = true;
        }
        self.core
            .recall(self.source, &mut VecDeque::new(), self.now);
    }

    fn reset_source(&mut self) {
        self.recall();
        self.lose_acks();
        self.core.remove_source(self.source, self.now);
        self.source = self.core.add_source(self.options);
        self.close_consumer();
    }

    fn lose_acks(&mut self) {
        let mut acks = Vec::new();
        self.core
            .poll_source(self.source, &mut acks, &mut Vec::new());
        for ack in acks.iter().filter(|ack| ack.action == AckAction::Reject) {
            self.messages[usize::try_from(ack.tag).unwrap()].dead_letter_attempted = true;
        }
    }

    fn close_consumer(&mut self) {
        self.allow_duplicate(|message| message.broker_state == BrokerState::Unacked);
        for message in &mut self.messages {
            if message.broker_state != BrokerState::Settled {
                message.broker_state = BrokerState::Ready;
            }
        }
    }

    fn allow_duplicate(&mut self, is_affected: impl Fn(&Message) -> bool) {
        for message in &mut self.messages {
            message.allowed_duplicates += u32::from(is_affected(message));
        }
    }

    // The destination, and the sink that writes to it.

    fn sink_state(&self) -> SinkState {
        let any = self.consumers.contains(&Consumer::Present) && !self.settings.fixed_destination;
        SinkState {
            connection: if self.connected {
                ConnectionState::Connected
            } else {
                ConnectionState::Reconnecting("down".into())
            },
            has_consumers: Some(any && self.fault != Some(Fault::WaitingKeyIsNeverSpooled))
                .filter(|_| !self.is_broker),
            preserves_order: self.fault != Some(Fault::OrderIsNotRestored),
            ..SinkState::default()
        }
    }

    fn report_sink(&mut self) {
        self.core.set_sink(self.sink_state(), self.now);
    }

    fn set_connected(&mut self, connected: bool) {
        if self.connected != connected {
            self.log(format_args!("connected: {connected}"));
        }
        if !connected {
            self.disruptions += 1;
            for delivery in self.drop_connection() {
                self.core
                    .complete(delivery.id, Outcome::Indeterminate, None, self.now);
            }
        }
        self.connected = connected;
        self.report_sink();
    }

    /// Ends the connection. The first message on it may have arrived.
    fn drop_connection(&mut self) -> VecDeque<Delivery> {
        self.wake_stalled_consumer();
        let wire = std::mem::take(&mut self.wire);
        for delivery in &wire {
            self.messages[number(&delivery.envelope)].losses += 1;
        }
        if let Some(id) = wire.front().map(|delivery| number(&delivery.envelope))
            && self.messages[id].kind == Kind::Normal
            && self.consumers[self.messages[id].key] == Consumer::Present
            && self.random.random_bool(0.5)
        {
            self.messages[id].allowed_duplicates += 1;
            self.arrive(id)
                .expect("a message that arrives before a connection loss violates no invariant");
        }
        wire
    }

    fn exempt_from_limits(&mut self) {
        if let Some(delivery) = self.wire.pop_front_if(|_| !self.is_broker) {
            let id = number(&delivery.envelope);
            self.log(format_args!("exempt {id}"));
            self.messages[id].was_set_aside = true;
            self.core.exempt_from_limits(delivery.id, self.now);
            self.exempt_from_limits.push(delivery);
        }
    }

    fn wake_stalled_consumer(&mut self) {
        while let Some(delivery) = self.exempt_from_limits.pop() {
            self.wire.push_front(delivery);
        }
    }

    fn run_sink(&mut self, reply_to_all: bool) -> Result<(), Violation> {
        if !self.connected {
            return Ok(());
        }
        let mut taken = Vec::new();
        let max = self.random.random_range(1..20);
        let has_deliveries = self.core.has_deliveries(self.now);
        self.core.take(&mut taken, max, self.now);
        assert!(
            has_deliveries || taken.is_empty(),
            "the sink would not have been woken"
        );
        self.wire.extend(taken);
        let replies = if reply_to_all {
            usize::MAX
        } else {
            self.random.random_range(0..8)
        };
        let mut results = Vec::new();
        let mut is_poisoned = false;
        for _ in 0..if self.is_silent { 0 } else { replies } {
            let Some(id) = self.wire.front().map(|delivery| number(&delivery.envelope)) else {
                break;
            };
            let Message { kind, key, .. } = self.messages[id];
            let outcome = match (kind, self.consumers[key]) {
                (Kind::Poison, _) => {
                    is_poisoned = true;
                    break;
                }
                (Kind::Unexplained, _) | (Kind::Normal, Consumer::Failing) => {
                    self.messages[id].uncertain_failures += 1;
                    self.failing_since[key].get_or_insert(self.now);
                    match self.fault {
                        Some(Fault::UncertainCountsAsRejection) => {
                            Outcome::Refused(Refusal::Rejected)
                        }
                        _ => Outcome::Uncertain,
                    }
                }
                (Kind::Malformed | Kind::Unconvertible, _) => Outcome::Refused(Refusal::Rejected),
                (Kind::Normal, Consumer::Present) => self.arrive(id).map(|()| Outcome::Accepted)?,
                (Kind::Normal, Consumer::Absent) => match self.fault {
                    Some(Fault::NoSubscriberCountsAsDelivered) => Outcome::Accepted,
                    _ => Outcome::Dropped(DropCause::NoSubscriber),
                },
                (Kind::Normal, Consumer::Full) => match self.fault {
                    Some(Fault::FullQueueCountsAsRejection) => Outcome::Refused(Refusal::Rejected),
                    _ => Outcome::Refused(Refusal::QueueFull),
                },
            };
            self.was_absent[key] |= self.consumers[key] == Consumer::Absent;
            self.log(format_args!("{id} of key {key}: {outcome:?}"));
            self.messages[id].is_waiting = outcome != Outcome::Accepted && kind != Kind::Malformed;
            // At a listener, the later messages of the key go to the same consumer, and get the same
            // outcome.
            let first = self.wire.pop_front().unwrap();
            let is_refused =
                !self.is_broker && kind == Kind::Normal && self.consumers[key] != Consumer::Present;
            let wire = std::mem::take(&mut self.wire).into_iter();
            let (later, others): (VecDeque<_>, _) =
                wire.partition(|other| is_refused && other.key == first.key);
            self.wire = others;
            let deliveries = std::iter::once(first).chain(later);
            results.extend(deliveries.map(|delivery| (delivery.id, outcome.clone())));
        }
        if self.is_broker {
            results.sort_by_key(|(_, outcome)| *outcome != Outcome::Accepted);
        }
        for (id, outcome) in results {
            self.core.complete(id, outcome, None, self.now);
        }
        if is_poisoned {
            self.set_connected(false);
        }
        Ok(())
    }

    fn arrive(&mut self, id: usize) -> Result<(), Violation> {
        let (earlier, rest) = self.messages.split_at_mut(id);
        let (message, later) = rest.split_first_mut().unwrap();
        let mut spooled = self
            .rows
            .values()
            .filter_map(|row| earlier.get(number(row)));
        // One copy of a message can still wait after another has arrived or been dead-lettered.
        let has_waiting_copy = |other: &Message| {
            other.has_passed_original
                || (other.is_dead && other.uncertain_failures > 0 && other.deliveries > 1)
        };
        message.has_overtaken |=
            spooled.any(|other| other.key == message.key && has_waiting_copy(other));
        let is_overtaken = |other: &Message| other.key == message.key && other.is_waiting;
        // The route puts a message that the queue has delivered again behind those that it holds.
        let is_copy = message.deliveries > 1 && later.iter().any(is_overtaken);
        message.has_overtaken |= self.is_broker && (is_copy || earlier.iter().any(is_overtaken));
        // Such a copy can also overtake its own original, and is then sent again.
        let may_pass_original = self.is_broker && message.deliveries > 1 && message.is_waiting;
        message.allowed_duplicates += u32::from(may_pass_original);
        message.has_passed_original |= may_pass_original;
        message.is_waiting = false;
        message.must_follow = false;
        message.arrivals += 1;
        if message.arrivals > message.allowed_duplicates + 1 && !message.has_overtaken {
            return Err(Violation::Duplicate(id));
        }
        let may_be_late = message.is_dead
            || message.dead_letter_attempted
            || message.may_expire
            || message.was_set_aside;
        if message.arrivals == 1 && !may_be_late {
            for (newer, other) in (id + 1..).zip(later) {
                if other.key == message.key && other.arrivals > 0 {
                    if !other.has_overtaken {
                        return Err(Violation::OutOfOrder(id, newer));
                    }
                    other.must_follow = true;
                }
            }
        }
        Ok(())
    }

    // The store.

    fn dead_letter(&mut self, id: usize, cause: DropCause) -> Result<(), Violation> {
        let key = self.messages[id].key;
        let mut arrived = self.messages.iter().enumerate();
        // An earlier message that the queue has delivered again is a later one for the route.
        let later_arrived = arrived.clone().any(|(other, message)| {
            (other > id || message.deliveries > 1) && message.key == key && message.arrivals > 0
        });
        let is_key_at_fault = arrived.any(|(_, other)| other.key != key && other.arrivals > 0)
            && self.failing_since[key].is_some_and(|at| at + Duration::from_secs(600) <= self.now);
        let message = &mut self.messages[id];
        message.is_dead = true;
        message.is_waiting = false;
        let is_justified = match cause {
            DropCause::BadPayload => message.kind == Kind::Unconvertible,
            DropCause::RefusedByDestination => {
                message.kind == Kind::Malformed
                    || (message.uncertain_failures >= 2 && later_arrived)
                    || (message.uncertain_failures >= 1 && is_key_at_fault)
            }
            DropCause::AttemptsExhausted => message.losses >= 4,
            DropCause::Expired => message.may_expire,
            // By configuration, or because it was blocking other keys.
            DropCause::Unroutable => self.was_absent[message.key],
            _ => false,
        };
        if is_justified {
            Ok(())
        } else {
            Err(Violation::DeadLetter(id, cause))
        }
    }

    fn apply(&mut self, call: &StoreRequest) {
        match call {
            StoreRequest::Append(_) if self.fault == Some(Fault::AppendIsNotSynced) => {}
            StoreRequest::Append(rows) => self.rows.extend(rows.iter().cloned()),
            StoreRequest::Remove(seqs) => self.rows.retain(|seq, _| !seqs.contains(seq)),
            StoreRequest::Read(_) | StoreRequest::DeadLetter(..) => {}
        }
    }

    /// Completes one of the store's calls, in any order.
    fn run_store(&mut self) -> Result<(), Violation> {
        if self.calls.is_empty() {
            return Ok(());
        }
        let call = self
            .calls
            .swap_remove(self.random.random_range(0..self.calls.len()));
        let fails = match call {
            StoreRequest::Append(_) => self.store_fails,
            StoreRequest::DeadLetter(..) => self.store_fails || self.dead_letters_full,
            _ => self.store_fails && self.random.random_bool(0.3),
        };
        // A write that reports an error may still have happened.
        if !fails || self.random.random_bool(0.3) {
            self.apply(&call);
        }
        let result = if fails { Err(StoreUnavailable) } else { Ok(()) };
        let event = match call {
            StoreRequest::Append(rows) => {
                let ids = rows.iter().map(|(seq, row)| (*seq, number(row)));
                self.log(format_args!(
                    "append {:?}: {result:?}",
                    ids.collect::<Vec<_>>()
                ));
                StoreEvent::Appended(result)
            }
            StoreRequest::Remove(seqs) => {
                self.log(format_args!("remove {seqs:?}: {result:?}"));
                StoreEvent::Removed(result)
            }
            StoreRequest::Read(rows) => {
                self.log(format_args!("read {rows:?}: {result:?}"));
                StoreEvent::Read(result.map(|()| self.read(rows)))
            }
            StoreRequest::DeadLetter(seq, dead_letter) => {
                let id = number(&dead_letter.envelope);
                self.log(format_args!(
                    "dead-letter {id}, {}: {result:?}",
                    dead_letter.cause
                ));
                if !fails {
                    self.dead_letter(id, dead_letter.cause)?;
                }
                StoreEvent::DeadLettered(seq, result)
            }
        };
        self.core.handle_store(event, self.now);
        Ok(())
    }

    fn read(&self, selection: Rows) -> Vec<SpoolRow> {
        let found: Vec<_> = match selection {
            Rows::Range(range, limit) => self.rows.range(range).take(limit).collect(),
            Rows::List(seqs) => seqs
                .iter()
                .filter_map(|seq| self.rows.get_key_value(seq))
                .collect(),
        };
        let mut envelopes: Vec<_> = found.iter().map(|(_, row)| Envelope::clone(row)).collect();
        if self.fault == Some(Fault::SpoolIsReadBackwards) {
            envelopes.reverse();
        }
        let rows = found
            .iter()
            .zip(envelopes)
            .map(|((seq, _), envelope)| SpoolRow {
                seq: **seq,
                envelope: Some(envelope),
            });
        rows.collect()
    }
}
