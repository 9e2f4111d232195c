//! The state machine of one route. It has no tasks, I/O or clock.
//!
//! # The life of a message
//!
//! ```text
//!             .--> Spilling --> (spool) --.
//!             |                           v
//! source --> admit --------------------> Queued <--> InFlight --> finished
//!             |                           |             |            ^
//!             '---------------------------'-------------'--> DeadLettering
//! ```
//!
//! 1. [`admission`] decides whether it waits at its source, enters memory or goes to disk, and
//!    [`admit`] gives it a sequence number. [`report`] may filter or delay it.
//! 2. [`spill`] and [`rows`] write it to the spool if necessary, and [`read`] brings it back.
//! 3. [`dispatch`] hands it to the sink, unless it is a [`superseded`] replay, and [`complete`]
//!    handles the outcome.
//! 4. After a failure, [`retry`] makes its key wait, or [`reject`] dead-letters it. [`isolate`]
//!    takes the messages of waiting keys out of memory, and [`timers`] expires them.
//!
//! # The parts
//!
//! The methods of [`RouteCore`] move messages between these parts. No part can see the core.
//!
//! | Part | Owns or decides |
//! | --- | --- |
//! | [`Sources`] | the messages that are not admitted yet, and the acknowledgements |
//! | [`Entries`] | the messages in memory |
//! | [`Turns`], [`Keys`] | the main queue, and those of the keys that [wait](key_state) |
//! | [`BufferShares`] | who may use how much of the buffer |
//! | [`SpoolPolicy`] | when a message goes to disk |
//! | [`Spool`], [`Backlog`], [`StoreCalls`] | the order and totals on disk, and the store's calls |
//! | [`AdoptedRows`] | how much of the spool the messages without an acknowledgement may take |
//! | [`SendWindow`], [`SendLists`] | how many messages are in flight, and their order |
//! | [`Evidence`] | whether a message, its key or the destination is at fault |
//! | [`HeadOfLine`](head_of_line::HeadOfLine) | whether a waiting key holds up the others |
//! | [`Controls`], [`Outage`] | pauses and the shutdown, and when sources stop consuming |
//! | [`Activity`] | recent events, from which a [snapshot](status::Snapshot) derives the status |
//! | [`LossLog`] | which dropped and dead-lettered messages the log names |
//!
//! # Terms
//!
//! - An [*entry*](entry) is a message in memory, and a *row* is its copy in the spool.
//! - A *key* is an ordering key: usually the topic, together with the site if there is one. A
//!   *site* is a gateway that has linked to this one. A *sender* is a site, a client or a broker.
//!   A key's messages are always sent in order, and a sender's unless one of its keys waits.
//!   Those that the route [keeps while it has room](crate::Keeps::WhileRoom) are a sender of their own.
//! - *The backlog* is the messages that are only on disk. *A source's backlog* is its *pending*
//!   messages: those that it has offered, and that the route has not admitted.
//! - A new message *passes* the backlog if it is sent first, because no row has its key or its
//!   sender. For a best-effort message, only the key counts.
//! - A *skipped* row stays on disk while its key waits or is *busy*: it has more messages than it can
//!   send one after another. The spool's reader continues behind it.
//! - A *tick* is a run of the periodic checks in [`timers`]. A *timer's tick* is a message from a
//!   route's timer source; see [`ticks`].
//! - An *epoch* is the number of a configuration, and a *serial number* that of one delivery
//!   attempt.

mod activity;
mod admission;
mod admit;
mod adopted_rows;
mod buffer_shares;
mod complete;
mod controls;
mod dead_letters;
mod dispatch;
mod entry;
mod evidence;
mod failures;
mod head_of_line;
mod history;
mod isolate;
mod key_health;
mod key_state;
mod keys;
mod loss_log;
mod memory;
mod order;
mod outage;
mod read;
mod reject;
mod replies;
mod report;
mod retry;
mod retry_budget;
mod rows;
mod saturation;
mod sender;
mod shutdown;
mod sources;
mod spill;
mod spool;
mod spool_lock;
mod spool_policy;
mod status;
mod superseded;
mod throttle;
mod ticks;
mod timers;
mod turns;
mod window;

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use self::activity::Activity;
pub use self::activity::Progress;
use self::adopted_rows::AdoptedRows;
use self::buffer_shares::{Amount, BufferShares, Usage};
pub(crate) use self::complete::{OutcomeClass, action, classify};
pub(crate) use self::controls::Pause;
use self::controls::{Controls, Phase, Shutdown};
use self::dead_letters::PendingDeadLetters;
use self::entry::{Entry, Ownership, Row, SendOrder, State, Timeout};
use self::evidence::Evidence;
use self::history::{Failures, Reordering, UnconfirmedAttempt};
use self::key_health::KeyHealthTable;
use self::keys::Keys;
use self::loss_log::LossLog;
use self::memory::Entries;
use self::order::SendLists;
use self::outage::Outage;
use self::replies::PendingReplies;
pub use self::report::ReportedValues;
use self::report::Reports;
use self::rows::StoreCalls;
use self::sender::{Sender, key_of};
use self::sources::Sources;
use self::spill::Unspooled;
use self::spool::{Backlog, Spool, SpoolLimits};
use self::spool_policy::SpoolPolicy;
pub use self::status::Status;
use self::throttle::Throttle;
use self::ticks::OverdueTicks;
use self::timers::RouteClock;
use self::turns::Turns;
use self::window::SendWindow;
use super::call_limit::KeyHealth;
use super::counters::Counters;
use super::dedup::DedupCache;
use super::guarantee::KeepingReaders;
use super::settings::{Ordering, RouteSettings, SpoolPlan, Spooling, WhenSlow};
use super::store::{SpoolContents, ValueTracker};
use super::{ConnectionState, Span};
use crate::engine::ack::AckTag;
use crate::message::envelope::Envelope;
use crate::message::outcome::{Outcome, Reason};
use crate::message::route_id::RouteId;
use crate::message::terms::{Guarantee, Terms};
use crate::message::topic::Topic;

/// Identifies a source within a route.
pub(crate) type SourceId = usize;

/// The memory that a message needs besides its payload, topic and headers.
const ENTRY_OVERHEAD: usize = 512;
/// The skipped rows that the spool remembers for each key that may wait.
const SKIPPED_ROWS_PER_KEY: usize = 10;
/// The spool's table of keys and senders takes a sixteenth of the buffer's size, within these
/// slots.
const BYTES_PER_MARK: usize = 128;
const MIN_MARKS: usize = 1 << 10;
const MAX_MARKS: usize = 1 << 17;

/// The limits of a route that no configuration changes. Tests lower them to reach them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CoreLimits {
    /// The most messages that are spooled in search of a deliverable one.
    pub(crate) look_ahead: u64,
    /// A tick visits every key with a state while it holds the route's lock. Each time this many
    /// add a tick to the interval, so that the other keys keep most of the time.
    pub(crate) keys_per_tick: usize,
    /// The most skipped rows that the spool remembers, however many keys may wait.
    pub(crate) skipped_rows: usize,
}

impl CoreLimits {
    pub(crate) const DEFAULT: Self = Self {
        look_ahead: 10_000,
        keys_per_tick: 25_000,
        skipped_rows: usize::MAX,
    };
}

/// The state of one route.
#[derive(Debug)]
pub(crate) struct RouteCore {
    /// The route's name, for logs.
    pub(crate) name: RouteId,
    limits: CoreLimits,
    settings: RouteSettings,
    /// The configured ordering. That of `settings` is stricter while the route catches up with
    /// messages from former writers of its path.
    planned_ordering: Ordering,
    /// The number of the active configuration, which also identifies its sink. 0 before the first
    /// activation.
    pub(super) epoch: u64,
    sink: SinkState,
    pub(super) controls: Controls,

    pub(super) sources: Sources,
    entries: Entries,
    /// The requests that were admitted and have not finished. A request also has an entry during
    /// each attempt, whose size is 0.
    open_requests: Amount,
    pub(super) shares: BufferShares,
    /// Queued messages, except those in the queue of their key.
    ready: Turns,
    keys: Keys,
    window: SendWindow,
    replies: PendingReplies,
    overdue_ticks: OverdueTicks,
    send_lists: SendLists,

    evidence: Evidence,
    dead_letters: PendingDeadLetters,
    pub(super) values: Option<Arc<dyn ValueTracker>>,
    spool_policy: SpoolPolicy,
    spool: Spool,
    pub(super) backlog: Backlog,
    pub(super) adopted_rows: AdoptedRows,
    pub(super) calls: StoreCalls,
    has_store: bool,
    unspooled: Unspooled,

    throttle: Throttle,
    dedup: Option<DedupCache>,
    pub(crate) reports: Reports,
    clock: RouteClock,
    outage: Outage,
    next_tick: Option<Instant>,
    /// Whether a queued message may have an expiry time or a timeout.
    may_expire: bool,

    counters: Counters,
    losses: LossLog,
    pub(super) activity: Activity,
}

/// The state that a sink has reported for its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SinkState {
    pub(crate) connection: ConnectionState,
    pub(crate) has_consumers: Option<bool>,
    pub(crate) preserves_order: bool,
    pub(crate) is_one_per_key: bool,
    /// Whether the sink limits what is in flight by itself.
    pub(crate) has_own_window: bool,
    /// For a sink that makes calls, the lowest health for which it has room.
    pub(crate) lowest_health: Option<KeyHealth>,
    pub(crate) keeping_readers: Option<KeepingReaders>,
}

impl SinkState {
    /// Returns whether each key may have only one message in flight.
    fn allows_one_per_key(&self, settings: &RouteSettings) -> bool {
        // A route that stops at an undeliverable message must not have sent the next one already.
        let stops = settings.dead_letter == super::DeadLetterTarget::Stop;
        self.is_one_per_key
            || settings.orders_replies
            || settings.ordering != Ordering::None && (!self.preserves_order || stops)
    }

    /// Returns whether the spool passes a key with more messages than it can send, because the
    /// destination keeps no order between keys.
    fn passes_busy_keys(&self, settings: &RouteSettings) -> bool {
        (self.is_one_per_key || settings.orders_replies)
            && settings.ordering != Ordering::Total
            && settings.spool.when != Spooling::ToUnblock
    }

    /// Returns whether the sink's messages go to one receiver, in order. The consumers of a
    /// listener do not count: like a broker, the gateway never repeats what one of them has
    /// acknowledged.
    const fn has_ordered_destination(&self, settings: &RouteSettings) -> bool {
        self.preserves_order && self.has_consumers.is_none() && !settings.pass_through
    }
}

impl Default for SinkState {
    fn default() -> Self {
        Self {
            connection: ConnectionState::Connected,
            has_consumers: None,
            preserves_order: true,
            is_one_per_key: false,
            has_own_window: false,
            lowest_health: None,
            keeping_readers: None,
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SourceOptions {
    pub(crate) when_slow: WhenSlow,
    /// The source replays messages that the route has seen before. They are admitted even
    /// while the route is paused or its dead-letter store is full.
    pub(crate) replay: bool,
    /// The source is about to end, so slowing it down would lose its messages.
    pub(crate) is_ending: bool,
}

/// A message that the route has not admitted yet.
#[derive(Debug)]
pub(crate) struct PendingMessage {
    pub(crate) tag: Option<AckTag>,
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) size: usize,
    sender: Sender,
    /// The outcome, if the filter or the adapter has already decided it.
    pub(crate) verdict: Option<Box<(Outcome, Reason)>>,
    pub(crate) span: Option<Box<dyn Span>>,
    /// Whether its sender waits for a reply.
    pub(crate) is_request: bool,
}

impl PendingMessage {
    /// Creates the message of a row, whose terms may be from another configuration.
    fn from_row(mut envelope: Envelope, settings: &RouteSettings) -> Self {
        envelope.terms = settings.terms(&envelope);
        Self::new(None, envelope)
    }

    fn guarantee(&self) -> Guarantee {
        self.envelope.terms.guarantee
    }

    /// Applies the current settings to a message that may have entered with others.
    #[inline]
    fn renew_terms(&mut self, settings: &RouteSettings) {
        let terms = if self.is_request {
            settings.request_terms(&self.envelope)
        } else {
            settings.terms(&self.envelope)
        };
        set_terms(&mut self.envelope, terms);
    }

    /// Returns whether the route has to keep a message that its sender has not kept.
    fn is_only_copy(&self) -> bool {
        self.is_fire_and_forget() && self.guarantee().is_kept()
    }

    /// Returns whether the sender has neither kept the message nor waits for its outcome.
    fn is_fire_and_forget(&self) -> bool {
        self.envelope.is_fire_and_forget(self.tag.is_some())
    }

    #[inline]
    pub(crate) fn new(tag: Option<AckTag>, envelope: Envelope) -> Self {
        Self::shared(tag, Arc::new(envelope))
    }

    #[inline]
    pub(crate) fn shared(tag: Option<AckTag>, envelope: Arc<Envelope>) -> Self {
        Self {
            tag,
            size: envelope.payload.len()
                + envelope.topic.as_str().len()
                + envelope.headers.bytes()
                + envelope.content_type.as_deref().map_or(0, str::len)
                + envelope.name_values.bytes()
                + envelope.original.parts().map_or(0, |parts| parts.bytes()),
            sender: Sender::of(&envelope),
            envelope,
            verdict: None,
            span: None,
            is_request: false,
        }
    }
}

/// Sets the terms of a message, and copies a shared one only if they change.
#[inline]
fn set_terms(envelope: &mut Arc<Envelope>, terms: Terms) {
    if envelope.terms != terms {
        Arc::make_mut(envelope).terms = terms;
    }
}

impl RouteCore {
    /// Creates a route that is closed until it is configured. `spool` is `None` without a store.
    pub(crate) fn new(
        name: RouteId,
        spool: Option<SpoolContents>,
        limits: CoreLimits,
        now: Instant,
    ) -> Self {
        let mut counters = Counters::default();
        let has_store = spool.is_some();
        let found = spool.unwrap_or_default();
        let mut activity = Activity::default();
        activity.record_movement(now);
        // The rows of an earlier run are finished in this one, and the counters have to add up.
        counters.received = found.messages;
        counters.received_bytes = found.bytes;
        let settings = RouteSettings::default();
        let mut shares = BufferShares::default();
        shares.configure(&settings);
        let spool_policy = SpoolPolicy::new(settings.spool, settings.can_spool);
        Self {
            name,
            limits,
            settings,
            planned_ordering: Ordering::None,
            epoch: 0,
            sink: SinkState::default(),
            controls: Controls::default(),
            sources: Sources::default(),
            entries: Entries::default(),
            open_requests: Amount::default(),
            shares,
            ready: Turns::default(),
            keys: Keys::default(),
            window: SendWindow::default(),
            replies: PendingReplies::default(),
            overdue_ticks: OverdueTicks::default(),
            send_lists: SendLists::default(),
            evidence: Evidence::default(),
            dead_letters: PendingDeadLetters::default(),
            values: None,
            backlog: Backlog::new(&found, now),
            adopted_rows: AdoptedRows::new(&found),
            spool: Spool::new(found.range),
            calls: StoreCalls::default(),
            has_store,
            unspooled: Unspooled::default(),
            spool_policy,
            throttle: Throttle::default(),
            dedup: None,
            reports: Reports::default(),
            clock: RouteClock::new(now),
            outage: Outage::default(),
            next_tick: None,
            may_expire: false,
            counters,
            losses: LossLog::default(),
            activity,
        }
    }

    /// Activates a configuration and its sink. Messages in the route stay where they are.
    pub(crate) fn reconfigure(
        &mut self,
        epoch: u64,
        mut settings: RouteSettings,
        sink: SinkState,
        now: Instant,
    ) {
        if !self.has_store {
            settings.can_spool = false;
            settings.spool = SpoolPlan::TO_UNBLOCK;
        }
        self.release_reports(None, now);
        self.reports.configure(settings.report);
        self.planned_ordering = settings.ordering;
        // Messages from former writers of the path may still need the stricter ordering. `settle`
        // lowers it once the route is empty.
        if !settings.own_keys.has_ordering && !self.settings.own_keys.has_ordering {
            settings.ordering = settings.ordering.max(self.settings.ordering);
        }
        let old = std::mem::replace(&mut self.settings, settings);
        let new = &self.settings;
        self.shares.configure(new);
        self.spool_policy.configure(new.spool, new.can_spool);
        // The rows now have other keys than those that the spool has recorded.
        if old.ordering != new.ordering || old.has_keys_per_peer != new.has_keys_per_peer {
            self.spool.forget_keys();
        }
        self.spool.set_limits(SpoolLimits {
            keys: new.max_waiting_keys,
            rows: (new.max_waiting_keys * SKIPPED_ROWS_PER_KEY).min(self.limits.skipped_rows),
            marks: (new.buffer_bytes / BYTES_PER_MARK).clamp(MIN_MARKS, MAX_MARKS),
        });
        if old.rate != new.rate {
            self.throttle = Throttle::new(new.rate);
        }
        if old.dedup != new.dedup {
            self.dedup = new.dedup.clone().map(DedupCache::new);
        }
        // The message that halted the route now has somewhere to go.
        if new.dead_letter != super::DeadLetterTarget::Stop {
            self.resume(now);
        }
        if self.settings.requests.is_none() {
            // The new destination would execute a request without replying.
            for index in self
                .entries
                .select(|entry| entry.is_request() && entry.state == State::Queued)
            {
                self.dequeue(index, now);
                self.finish(index, Outcome::Unavailable, now);
            }
        }
        for (_, entry) in self.entries.iter_mut() {
            entry.renew_terms(&self.settings);
        }
        for message in self.sources.backlogs_mut().flatten() {
            message.renew_terms(&self.settings);
        }
        self.correct_times(|_| {});
        self.epoch = epoch;
        let carries_ticks = self.settings.tick_period.is_some();
        self.activity.configure(epoch, carries_ticks);
        self.evidence.forget_destination();
        self.keys.health = KeyHealthTable::default();
        for key in self.keys.table.values_mut() {
            key.evidence = None;
        }
        self.controls.phase = Phase::Running;
        self.controls.is_flushing = false;
        // To keep the order, the new sink waits for the outcomes of the old one.
        self.window.start_handover(now);
        self.set_sink(sink, now);
        // The reload may have fixed the cause of a failure, so every key tries again at once.
        while self.keys.release_suspect(now).is_some() {}
        self.shorten_waits(Duration::ZERO, now);
        self.sources.notify_all();
    }

    /// See [`Engine::pending_range`](super::Engine::pending_range).
    pub(crate) fn pending_range(&self) -> Option<std::ops::Range<u64>> {
        let in_memory = self.entries.iter().map(|(_, entry)| entry.seq);
        let next_seq = self.spool.next_seq();
        let on_disk = (self.backlog.messages() > 0).then(|| self.spool.first_seq());
        let first = in_memory.chain(on_disk).min();
        let is_known = self.controls.phase == Phase::Running
            && !self.controls.is_paused()
            && !self.controls.is_spool_locked();
        is_known.then_some(first.unwrap_or(next_seq)..next_seq)
    }

    /// Lets `correct` change each message in memory, and then computes its timeout again.
    pub(crate) fn correct_times(&mut self, correct: impl Fn(&mut Envelope)) {
        self.may_expire |= !self.entries.is_empty();
        for (_, entry) in self.entries.iter_mut() {
            correct(Arc::make_mut(&mut entry.envelope));
            if !entry.is_request() && entry.timeout != Timeout::Spent {
                entry.timeout = Timeout::new(self.settings.timeout_at(&entry.envelope));
            }
        }
    }

    /// See [`Engine::undelivered`](super::Engine::undelivered).
    pub(crate) fn undelivered(&self) -> u64 {
        // Its source still has such a message, or its guarantee allows a loss once it is sent.
        let may_be_interrupted = |entry: &Entry| {
            matches!(entry.state, State::InFlight { .. })
                && entry.row == Row::None
                && (entry.ownership.source().is_some() || !entry.guarantee().resends())
        };
        let entries = self
            .entries
            .iter()
            .filter(|(_, entry)| !may_be_interrupted(entry));
        let backlogs = self.sources.blocked().map(|source| source.backlog.len());
        let in_memory = entries.count() + backlogs.sum::<usize>();
        in_memory as u64 + self.backlog.messages()
    }

    /// See [`Engine::flush`](super::Engine::flush).
    pub(crate) fn flush(&mut self, now: Instant) {
        self.controls.is_flushing = true;
        self.release_reports(None, now);
    }

    /// Admits the messages that fit and arms the timers. Call this after every other change.
    pub(crate) fn settle(&mut self, now: Instant) {
        let suspension = self.is_suspended().then_some(self.controls.pause);
        self.sources.notify_of_change(suspension);
        // A route that is about to end cannot wait for the intervals of `report`.
        if self.controls.phase == Phase::Draining || self.controls.is_retiring {
            self.release_reports(None, now);
        }
        // Keys change with the ordering, so with messages left, a new one could pass one of its
        // topic.
        if self.is_empty() {
            self.settings.ordering = self.planned_ordering;
            self.adopted_rows.clear();
        }
        if self.sources.has_backlog() {
            self.admit_backlogs(now);
        }
        if self.controls.shutdown == Shutdown::Storing {
            self.store_rest(now);
        }
        if !self.spool.is_drained() {
            self.queue_unwritten(now);
        }
        if self.next_tick.is_some() {
            return;
        }
        let may_suspend = self.controls.phase == Phase::Running
            && !self
                .settings
                .consumes_during_outage(self.calls.is_failing());
        // An idle route has no timer, so that it costs no processor time.
        if !self.entries.is_empty()
            || self.spool.has_skipped()
            || self.outage.needs_ticks(may_suspend)
        {
            let ticks = self.keys.tick_factor(self.limits.keys_per_tick);
            self.next_tick = Some(now + timers::TICK * ticks);
        }
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn set_dead_letter(&mut self, target: super::DeadLetterTarget) {
        self.settings.dead_letter = target;
        for (_, entry) in self.entries.iter_mut() {
            entry.renew_terms(&self.settings);
        }
    }

    /// Returns whether sources that read a queue should stop consuming.
    pub(crate) fn is_suspended(&self) -> bool {
        self.controls.is_paused()
            || self.controls.is_retiring
            || self.outage.is_suspended()
            || self.controls.is_closed()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.sink.connection == ConnectionState::Connected && self.controls.hold.is_none()
    }

    /// Returns the number of messages that closing the route would interrupt or lose.
    pub(crate) fn unfinished(&self) -> usize {
        let shutdown = self.controls.shutdown;
        let is_paused = self.controls.pause == Pause::Everything;
        let can_be_left = |entry: &Entry| match entry.row {
            Row::Written(_) => entry.state == State::Queued,
            // No sender waits for such a write, and a steady input would always have one.
            Row::Pending(_) => {
                shutdown == Shutdown::Delivering
                    && entry.state == State::Spilling
                    && entry.ownership.source().is_none()
            }
            // Waiting would not get such a message delivered.
            Row::None => {
                let is_stuck = entry.state == State::Queued && (is_paused || !self.is_connected());
                let is_stored_later = shutdown.stores_entry(entry, &self.settings);
                let is_given_up =
                    entry.has_passed_backlog || (is_paused && shutdown != Shutdown::No);
                is_stuck && (is_given_up || (is_stored_later && entry.ownership.source().is_none()))
            }
        };
        let entries = self.entries.one_way().filter(|entry| !can_be_left(entry));
        entries.count() + self.open_requests.messages
    }

    pub(crate) fn counters(&self) -> Counters {
        let queued = self.entries.iter().map(|(_, entry)| entry);
        let queued = queued.filter(|entry| !matches!(entry.state, State::InFlight { .. }));
        let bytes: usize = queued.map(|entry| entry.envelope.payload.len()).sum();
        let in_memory = self.entries.one_way().count() + self.open_requests.messages;
        let in_memory = in_memory.saturating_sub(self.window.in_flight());
        Counters {
            in_flight: self.window.in_flight() as u64,
            queued: in_memory as u64 + self.backlog.messages(),
            queued_bytes: bytes as u64 + self.backlog.bytes(),
            spooled: self.backlog.messages(),
            spooled_bytes: self.backlog.bytes(),
            ..self.counters
        }
    }

    /// See [`Engine::busiest_topic`](super::Engine::busiest_topic).
    pub(crate) fn busiest_topic(&self) -> Option<&Topic> {
        let keys = self.keys.table.iter().filter(|(_, key)| key.is_busy());
        let (_, key) = keys.max_by_key(|(id, _)| self.waiting(**id))?;
        let (_, first) = key.queue.front()?;
        Some(&self.entries[first].envelope.topic)
    }

    /// Returns whether the route has no message, in memory or on disk.
    fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.backlog.messages() == 0
    }

    /// Returns the use of the buffer. Messages that wait for their row, that are exempt from the
    /// limits or that `report` holds do not count.
    fn usage(&self) -> Usage {
        let (arriving, arriving_bytes) = self.spool.arriving();
        let exempt = self.window.exempt_amount();
        let held = self.reports.held_amount();
        let bytes = self.entries.bytes() + self.open_requests.bytes;
        Usage {
            messages: self.entries.len() - arriving - exempt.messages - held.messages,
            bytes: bytes - arriving_bytes - exempt.bytes - held.bytes,
            has_several_senders: self.ready.has_several_senders(),
        }
    }

    /// Raises the route's ordering to the one that a message was stored under.
    fn adopt_ordering(&mut self, envelope: &Envelope) {
        let ordering = envelope.terms.min_ordering;
        if ordering > self.settings.ordering {
            self.settings.ordering = ordering;
            self.spool.forget_keys();
        }
    }

    /// Adds an entry that is in no queue yet.
    fn insert(
        &mut self,
        message: PendingMessage,
        source: Option<SourceId>,
        seq: u64,
        now: Instant,
    ) -> usize {
        // The time in which the route had nothing to deliver is not a stall.
        if self.is_empty() {
            self.activity.record_movement(now);
        }
        self.adopt_ordering(&message.envelope);
        let mut ownership = Ownership::Route;
        if let Some((id, tag)) = source.zip(message.tag) {
            self.sources.add_entry(id);
            ownership = Ownership::Source(id, tag);
        }
        let envelope = message.envelope;
        let timeout_at = self.settings.timeout_at(&envelope);
        self.may_expire |= timeout_at.is_some()
            || envelope.deadline().is_some()
            || self.settings.timeout.is_some();
        // `open_requests` has the size of a request.
        let size = if message.is_request {
            0
        } else {
            message.size + ENTRY_OVERHEAD
        };
        self.shares.add(message.sender, size);
        self.entries.insert(Entry {
            key: key_of(&envelope, &self.settings),
            value_key: OnceCell::new(),
            sender: message.sender,
            turn: 0,
            has_passed_backlog: false,
            envelope,
            seq,
            size,
            state: State::Queued,
            row: Row::None,
            ownership,
            timeout: Timeout::new(timeout_at),
            attempts: 0,
            connection_losses: 0,
            failures: Failures::None,
            unconfirmed: UnconfirmedAttempt::None,
            reordering: Reordering::None,
            order: SendOrder::default(),
            accepted: None,
            admitted_at: now,
            sent_at: None,
            clock: self.clock.elapsed,
            span: message.span,
        })
    }

    /// Undoes [`insert`](Self::insert).
    fn remove(&mut self, index: usize) -> Entry {
        let entry = self.entries.remove(index);
        let has_passed = entry.has_passed_backlog;
        self.shares.remove(entry.sender, entry.size, has_passed);
        entry
    }
}
