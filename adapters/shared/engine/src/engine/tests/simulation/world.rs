//! A route between models of a queue, a destination and a store, with an operator.
//!
//! The world causes faults and records the [history](super::history). It checks no promise.

mod destination;
mod source;
mod store;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::time::Instant;

use super::history::{CopyNo, Deployment, Event, KEYS, MessageNo, OperatorEvent, SENDERS};
use crate::engine::state::{Pause, RouteCore, SourceId, SourceOptions};
use crate::engine::store::StoreRequest;
use crate::engine::tests::SMALL_LIMITS;
use crate::engine::{
    DeadLetterTarget, Ordering, Overflow, Rate, RouteSettings, SpoolContents, SpoolPlan, Spooling,
    Unroutable, WhenSlow,
};
use crate::{Ack, Delivery, Envelope};

/// The number of keys in most seeds.
const FEW_KEYS: usize = 3;
/// An upper bound for the memory that one message of the simulation needs.
const MESSAGE_BYTES: usize = 1 << 10;

/// Returns whether the consumer of a key reconnects last. That is one of few keys, or most of many.
pub(super) const fn is_absent_key(key: usize) -> bool {
    key == 0 || key >= 8
}

/// A bug that is injected between the state machine and the models, to test the checker.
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
    PauseStopsOnlyTheInput,
    NewestIsDropped,
    TimeoutIsIgnored,
    DeadlineIsIgnored,
    SenderIsTheTopic,
    LiveIsSpooled,
}

#[derive(Debug, Default)]
struct Message {
    key: usize,
    sender: usize,
    kind: Kind,
    is_at_most_once: bool,
    broker_state: BrokerState,
    /// Whether the message has an expiry time.
    may_expire: bool,
    /// Whether it has arrived or is a dead letter.
    is_done: bool,
    /// Whether the destination refuses it without a reason or closes at it, and it is not a dead letter yet.
    needs_evidence: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Kind {
    #[default]
    Normal,
    /// The route's condition excludes it.
    Filtered,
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
    /// The destination denies the topic.
    Denied,
}

/// The properties of the route's ends, which a reload does not change.
#[derive(Debug, Clone, Copy)]
struct Ends {
    on_unroutable: Unroutable,
    fixed_destination: bool,
    acks_in_order: bool,
}

pub(super) struct World {
    random: StdRng,
    fault: Option<Fault>,
    trace: bool,
    started_at: Instant,
    now: Instant,
    history: Vec<(Duration, Event)>,
    core: RouteCore,
    ends: Ends,
    /// Whether the route is one from MQTT with the default spool. Only such a route has logins, and
    /// messages that are at-most-once, filtered or denied.
    is_default: bool,
    keys: usize,
    senders: usize,
    /// The explicit `timeout`, which the route's filter writes into each message.
    deadline: Option<Duration>,
    can_spool: bool,
    epoch: u64,
    /// The dropped and the unaccounted messages, as last recorded.
    counted: (u64, i64),

    messages: Vec<Message>,
    /// The message of each copy.
    copies: Vec<MessageNo>,
    /// Settlements on their way to the broker.
    acks: Vec<Ack>,
    is_asked_to_stop: bool,
    prefetch: usize,
    /// The site that sends each key.
    sites: [Option<&'static str>; FEW_KEYS],
    options: SourceOptions,
    source: SourceId,
    /// When the source recalled its messages, if it is suspended.
    recalled_at: Option<Instant>,

    /// Whether the destination is a broker rather than the consumers of a listener. A broker answers
    /// each message by itself, confirms before it refuses, and does not always give a reason.
    is_broker: bool,
    connected: bool,
    /// Whether the destination is connected but does not respond.
    is_silent: bool,
    /// The share of its turns in which the sink works. A slow one falls behind the source.
    sink_speed: f64,
    consumers: [Consumer; KEYS],
    wire: VecDeque<Delivery>,
    /// Deliveries that a stalled consumer holds.
    set_aside: Vec<Delivery>,

    rows: BTreeMap<u64, Arc<Envelope>>,
    calls: Vec<StoreRequest>,
    store_fails: bool,
    dead_letters_full: bool,
}

fn copy_of(envelope: &Envelope) -> CopyNo {
    usize::from_be_bytes(envelope.payload[..].try_into().unwrap())
}

impl World {
    pub(super) fn new(seed: u64, fault: Option<Fault>, trace: bool) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let now = Instant::now();
        let ends = Ends {
            on_unroutable: if random.random_bool(0.15) {
                Unroutable::DeadLetter
            } else {
                Unroutable::Retry
            },
            fixed_destination: random.random_bool(0.15),
            acks_in_order: random.random_bool(0.3),
        };
        let mut world = Self {
            is_broker: random.random_bool(0.4),
            fault,
            trace,
            now,
            core: RouteCore::new("r".into(), None, SMALL_LIMITS, now),
            started_at: now,
            history: Vec::new(),
            ends,
            is_default: seed.is_multiple_of(3),
            keys: FEW_KEYS,
            senders: 1,
            deadline: None,
            can_spool: false,
            epoch: 0,
            counted: (0, 0),
            copies: Vec::new(),
            acks: Vec::new(),
            is_asked_to_stop: false,
            messages: Vec::new(),
            prefetch: random.random_range(1..50),
            options: SourceOptions {
                when_slow: if random.random_bool(0.2) {
                    WhenSlow::Spool
                } else {
                    WhenSlow::AsPlanned
                },
                ..SourceOptions::default()
            },
            source: 0,
            sites: match seed % 6 {
                4 => [Some("x"), Some("x"), Some("y")],
                5 => [Some("x"), Some("y"), None],
                _ => [None; FEW_KEYS],
            },
            recalled_at: None,
            connected: true,
            is_silent: false,
            sink_speed: [1.0, 1.0, 0.1][random.random_range(0..3)],
            consumers: [Consumer::Present; KEYS],
            wire: VecDeque::new(),
            set_aside: Vec::new(),
            rows: BTreeMap::new(),
            calls: Vec::new(),
            store_fails: false,
            dead_letters_full: false,
            random,
        };
        if world.is_default {
            let random = &mut world.random;
            world.ends.acks_in_order = true;
            world.keys = [FEW_KEYS, KEYS][random.random_range(0..2)];
            world.senders = [1, 3, SENDERS][random.random_range(0..3)];
            let deadline = Duration::from_secs([2, 60][random.random_range(0..2)]);
            world.deadline = random.random_bool(0.25).then_some(deadline);
        }
        world.start();
        world
    }

    /// Draws the route's settings, and records what the operator has configured.
    fn configure(&mut self) -> RouteSettings {
        let random = &mut self.random;
        let overflow = match random.random_range(0..5) {
            _ if self.is_default => Overflow::Block,
            0 | 1 => Overflow::Spill,
            2 | 3 => Overflow::Block,
            _ => Overflow::DropOldest,
        };
        let spills = overflow == Overflow::Spill;
        let buffer_messages: usize =
            random.random_range(4..if self.keys == KEYS { 12 } else { 40 });
        let buffer_bytes = [4 << 10, 1 << 20, 1 << 20][random.random_range(0..3)];
        let timeout = Duration::from_millis([500, 5_000, 60_000][random.random_range(0..3)]);
        let timeout = (random.random_bool(0.2) && !self.is_default).then_some(timeout);
        self.can_spool = spills || self.is_default || random.random_bool(0.8);
        let settings = RouteSettings {
            buffer_messages,
            buffer_bytes,
            max_in_flight: random.random_range(1..12),
            max_message_bytes: [16 << 20, 5 << 20, 8][random.random_range(0..3)],
            overflow: match (overflow, self.fault) {
                (Overflow::DropOldest, Some(Fault::NewestIsDropped)) => Overflow::DropNewest,
                _ => overflow,
            },
            timeout: if self.fault == Some(Fault::TimeoutIsIgnored) {
                None
            } else {
                timeout
            },
            spool: if spills {
                SpoolPlan {
                    when: if random.random_bool(0.3) {
                        Spooling::Always
                    } else {
                        Spooling::WhenLate
                    },
                    while_stopped: self.options.when_slow == WhenSlow::Spool,
                    ..SpoolPlan::SPILL
                }
            } else if self.is_default {
                SpoolPlan {
                    spills: self.fault == Some(Fault::LiveIsSpooled),
                    ..SpoolPlan::DEFAULT
                }
            } else {
                SpoolPlan::TO_UNBLOCK
            },
            can_spool: self.can_spool,
            ordering: [Ordering::None, Ordering::PerKey][random.random_range(0..2)],
            dead_letter: [DeadLetterTarget::Store, DeadLetterTarget::Source]
                [random.random_range(0..2)],
            rate: random.random_bool(0.2).then(|| Rate::new(50.0, 3).unwrap()),
            on_unroutable: self.ends.on_unroutable,
            fixed_destination: self.ends.fixed_destination,
            acks_in_order: self.ends.acks_in_order,
            ..RouteSettings::default()
        };
        let deployment = Deployment {
            source_is_queue: self.is_source_a_queue(),
            destination_is_broker: self.is_broker,
            drops_oldest: overflow == Overflow::DropOldest,
            capacity: buffer_messages.min(buffer_bytes / MESSAGE_BYTES),
            timeout,
        };
        self.log(format_args!("{settings:?}"));
        self.record(Event::Operator(OperatorEvent::Configured(deployment)));
        settings
    }

    /// Returns whether the source can stop consuming, which a session at an MQTT broker cannot.
    const fn is_source_a_queue(&self) -> bool {
        !matches!(self.options.when_slow, WhenSlow::Spool) && !self.is_default
    }

    fn log(&self, event: std::fmt::Arguments<'_>) {
        if self.trace {
            eprintln!("{event}");
        }
    }

    fn record(&mut self, event: Event) {
        let at = self.now - self.started_at;
        self.log(format_args!("{at:.3?} {event:?}"));
        self.history.push((at, event));
    }

    /// Returns the events since the last call, with their times.
    pub(super) fn take_history(&mut self) -> Vec<(Duration, Event)> {
        std::mem::take(&mut self.history)
    }

    pub(super) fn log_route(&self) {
        self.log(format_args!("{:#?}", self.core));
    }

    pub(super) fn random_step(&mut self) {
        match self.random.random_range(0..200) {
            0..24 => self.publish(),
            24..64 => self.run_source(),
            64..111 if self.random.random_bool(self.sink_speed) => self.run_sink(false),
            64..111 => {}
            111..113 => self.stall_consumer(),
            113 => self.wake_stalled_consumer(),
            114..154 => self.run_store(),
            154..174 => {
                let step = Duration::from_millis(self.random.random_range(1..400));
                self.advance(step);
            }
            174..178 => {
                let secs = [3, 15, 70, 1000][self.random.random_range(0..4)];
                for _ in 0..4 {
                    self.advance(Duration::from_secs(secs) / 3);
                    self.run_source();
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
                let key = self.random.random_range(0..FEW_KEYS);
                let choices = if self.is_broker { 6 } else { 4 };
                let mut state = states[self.random.random_range(0..choices)];
                if self.is_default && self.is_broker && self.random.random_bool(0.15) {
                    state = Consumer::Denied;
                }
                for other in 0..self.keys {
                    if other == key || (is_absent_key(key) && is_absent_key(other)) {
                        self.consumers[other] = state;
                    }
                }
                if self.ends.fixed_destination {
                    self.consumers = [self.consumers[key]; KEYS];
                }
                self.log(format_args!(
                    "consumers: {:?}",
                    &self.consumers[..self.keys]
                ));
                self.report_sink();
            }
            186..189 => self.set_connected(!self.connected),
            189 => self.set_connected(true),
            190 => self.is_silent = self.random.random_bool(0.4),
            191..193 => self.store_fails = self.random.random_bool(0.4),
            193 => self.dead_letters_full = self.random.random_bool(0.4),
            194..196 => {
                let paused = self.random.random_bool(0.4);
                self.set_paused(paused);
            }
            196 => self.reset_source(),
            197 => self.reload(),
            198 => self.shut_down(),
            _ => self.crash(),
        }
        self.settle();
    }

    /// Ends all faults. With `keep_absent`, the consumers of the absent keys stay disconnected.
    pub(super) fn repair(&mut self, keep_absent: bool) {
        self.log(format_args!("repair, keep consumers absent: {keep_absent}"));
        self.store_fails = false;
        self.dead_letters_full = false;
        self.is_silent = false;
        self.consumers = [Consumer::Present; KEYS];
        self.wake_stalled_consumer();
        // Without a spool, a route that has stalled for long retries only its oldest messages.
        let can_pass = self.can_spool || !self.is_asked_to_stop;
        if self.is_broker {
            // Only a route with a spool can look behind a bad message, and only so far.
            while !self.can_spool {
                self.reload();
            }
            let is_left = |message: &&Message| is_absent_key(message.key) && !message.is_done;
            let most = if self.is_default { 50 } else { 20 };
            if keep_absent && self.messages.iter().filter(is_left).count() < most {
                self.set_absent_keys(Consumer::Failing);
            }
        } else if keep_absent && can_pass && !self.ends.fixed_destination {
            self.set_absent_keys(Consumer::Absent);
        }
        if !self.can_spool {
            // The route evicts a waiting message only if another message is in the source's
            // backlog.
            self.prefetch = usize::MAX;
        }
        self.set_paused(false);
        self.set_connected(true);
        self.publish();
    }

    fn set_absent_keys(&mut self, state: Consumer) {
        for key in (0..self.keys).filter(|key| is_absent_key(*key)) {
            self.consumers[key] = state;
        }
    }

    /// Runs everything for 100 ms without a new fault. `step` counts from the last repair.
    pub(super) fn healthy_step(&mut self, step: u32) {
        if step.is_multiple_of(450) {
            self.publish_behind_waiting();
        }
        self.set_connected(true);
        self.run_source();
        self.run_sink(true);
        while !self.calls.is_empty() {
            self.run_store();
            self.settle();
        }
        self.advance(Duration::from_millis(100));
    }

    /// Returns the sum of what the queue, the route's metrics and the store show as unfinished.
    pub(super) fn backlog(&self) -> u64 {
        let is_queued = |message: &&Message| message.broker_state != BrokerState::Settled;
        let stored = self.messages.iter().filter(is_queued).count() + self.rows.len();
        let counters = self.core.counters();
        (stored + self.calls.len()) as u64 + counters.queued + counters.in_flight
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
        self.settle();
    }

    /// Lets the route react to a change, and records its output.
    fn settle(&mut self) {
        self.core.settle(self.now);
        while self.core.sources.poll_notified().is_some() {}
        self.poll_store();
        let has_settled = self.poll_acks();
        let counters = self.core.counters();
        let dropped = counters.dropped.total();
        let unaccounted = counters.difference();
        if has_settled || self.counted != (dropped, unaccounted) {
            self.counted = (dropped, unaccounted);
            self.record(Event::Operator(OperatorEvent::Counted {
                dropped,
                unaccounted,
            }));
        }
    }

    fn set_paused(&mut self, paused: bool) {
        self.record(Event::Operator(OperatorEvent::Paused(paused)));
        let pause = match self.fault {
            _ if !paused => Pause::Nothing,
            Some(Fault::PauseStopsOnlyTheInput) => Pause::Input,
            _ => Pause::Everything,
        };
        self.core.controls.set_pause(pause);
    }

    fn start(&mut self) {
        let bounds = self.rows.keys().next().zip(self.rows.keys().next_back());
        let spool = SpoolContents {
            range: bounds.map_or(0..0, |(first, last)| *first..last + 1),
            messages: self.rows.len() as u64,
            bytes: self.rows.len() as u64 * 8,
            adopted_bytes: 0,
        };
        self.core = RouteCore::new("r".into(), Some(spool), SMALL_LIMITS, self.now);
        self.source = self.core.sources.add(self.options);
        self.counted = (0, 0);
        self.is_asked_to_stop = false;
        self.recalled_at = None;
        self.activate();
    }

    fn activate(&mut self) {
        self.epoch += 1;
        let settings = self.configure();
        let sink = self.sink_state();
        self.core.reconfigure(self.epoch, settings, sink, self.now);
    }

    fn reload(&mut self) {
        self.record(Event::Operator(OperatorEvent::Reloaded));
        let old = self.epoch;
        self.activate();
        self.drop_connection();
        self.core.abandon_deliveries(old, self.now);
        self.settle();
    }

    fn shut_down(&mut self) {
        self.record(Event::Operator(OperatorEvent::ShuttingDown));
        self.core.controls.stop();
        self.advance(Duration::from_secs(1));
        self.core.controls.start_storing();
        self.settle();
        for _ in 0..self.random.random_range(0..4) {
            self.run_store();
            self.settle();
        }
        self.core.close(false, self.now);
        self.settle();
        while !self.calls.is_empty() {
            self.run_store();
            self.settle();
        }
        self.receive_acks();
        self.crash();
    }

    fn crash(&mut self) {
        for call in std::mem::take(&mut self.calls) {
            if self.random.random_bool(0.5) {
                self.apply(&call);
            }
        }
        self.drop_connection();
        self.close_consumer();
        self.record(Event::Operator(OperatorEvent::Restarted));
        self.start();
    }
}
