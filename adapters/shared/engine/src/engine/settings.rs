//! The settings of a route's engine. `docs/reference/configuration/route.md` describes their keys.

use std::time::Duration;

use tokio::time::Instant;

use super::guarantee::{DeliveryPlan, OwnKeys, UnroutableBasis};
use super::rate::Rate;
use crate::message::envelope::{Envelope, SourceKind};
pub use crate::message::policy::{DeadLetterTarget, Ordering, Overflow, Unroutable};
use crate::message::terms::{Guarantee, Keeps};

/// The writes of a route whose source can wait for them get an eighth of the size of its buffer.
const OCCASIONAL_SPOOL_DIVISOR: usize = 8;

/// The most bytes in the spool writes of such a route.
const MAX_OCCASIONAL_SPOOL_BYTES: usize = 8 << 20;

/// How long an at-most-once message waits for a destination that expects it soon or never.
const AT_MOST_ONCE_LIFETIME: Duration = Duration::from_secs(60);

/// The settings of a route's engine. The default is a one-way, at-least-once route that blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteSettings {
    /// The settings for requests. `None` for a one-way route. A request route carries one-way
    /// messages too.
    pub requests: Option<RequestSettings>,
    /// The guarantees of one-way messages.
    pub plan: DeliveryPlan,
    /// The keys that may lower the [terms](super::terms) that a message has already.
    pub own_keys: OwnKeys,
    /// Whether messages wait safely at the source while the route takes none.
    pub source_is_queue: bool,
    /// The maximum number of messages in memory, besides those in flight.
    pub buffer_messages: usize,
    /// The maximum number of bytes in memory. One larger message is admitted when the route is
    /// empty.
    pub buffer_bytes: usize,
    /// The most bytes that a source may read ahead of the route, if it can stop at any message.
    pub window_bytes: usize,
    /// The largest payload that the route delivers, in bytes.
    pub max_message_bytes: usize,
    /// The largest message that fits into the source's own share of the memory, in bytes. It is at
    /// least `max_message_bytes`. The dead letter of a larger one has no payload.
    pub max_read_bytes: usize,
    /// The maximum number of messages in flight to the sink.
    pub max_in_flight: usize,
    /// The policy for a message that can be neither queued nor spooled. [`Overflow::Spill`] waits
    /// like [`Overflow::Block`].
    pub overflow: Overflow,
    /// When messages are written to the spool.
    pub spool: SpoolPlan,
    /// Whether the store is durable, so that the engine may use the spool to keep a waiting message
    /// from blocking others.
    pub can_spool: bool,
    /// Whether a late message that only the gateway has is written, even if the spool's plan leaves
    /// further ones at their source.
    pub spools_only_copies: bool,
    /// Whether the file says `delivery = "at-most-once"`, so that a shutdown stores no message.
    pub accepts_losses: bool,
    /// The most ordering keys that wait on disk while others continue.
    pub max_waiting_keys: usize,
    /// Whether the sink never delivers a message after it has refused an earlier one of its key. The
    /// key then returns to full speed as soon as a retry succeeds.
    pub refuses_in_order: bool,
    /// The limit on all time since the arrival of a one-way message.
    pub lifetime: Lifetime,
    /// The longest `timeout` of the writers of the route's path, if all have one and the route has none.
    /// It limits the messages that the route has taken before it read the path.
    pub writers_timeout: Option<Duration>,
    /// Whether the route takes all that its source offers while the destination is unavailable,
    /// because the time that a message spends there would not count toward its `lifetime`.
    pub drains_source: bool,
    /// Whether all messages go to the same topic, queue or path. If one has to wait, the engine
    /// then does not look for deliverable messages behind it.
    pub fixed_destination: bool,
    /// Whether the source acknowledges in order, so that one unfinished message uses up its window.
    pub acks_in_order: bool,
    /// The period of the timer whose ticks the route carries. A tick is never spooled. It expires
    /// after this time, or when its source recalls it.
    pub tick_period: Option<Duration>,
    /// Whether the destination's replies continue as messages. See [`Engine::calls`](super::Engine::calls).
    pub forwards_replies: bool,
    /// How long the route waits for each of those replies, unless the sink bounds that itself. The
    /// number of open calls then follows a [`CallLimit`](super::CallLimit).
    pub reply_timeout: Option<Duration>,
    /// Whether each key has one call open at a time, so that its replies keep their order.
    pub orders_replies: bool,
    /// Which messages keep their order.
    pub ordering: Ordering,
    /// How long a one-way message may wait. Time does not count while the destination is
    /// disconnected or accepts no messages. `lifetime` counts all time.
    pub timeout: Option<Duration>,
    /// How long the sink may be unresponsive before the route's status reports it.
    pub unresponsive_after: Duration,
    /// The first and the longest wait between retries.
    pub backoff: (Duration, Duration),
    /// Whether a tick waits a second instead after the destination's error, and four times as long
    /// each further time. This is for ticks that call a service.
    pub has_poll_backoff: bool,
    /// The policy for a message that has no subscriber.
    pub on_unroutable: Unroutable,
    /// Decides whether a message from another kind of source gets another policy.
    pub unroutable_basis: UnroutableBasis,
    /// Whether the route's own ordering key contains the sending peer, as the default one does.
    pub has_keys_per_peer: bool,
    /// The destination of rejected messages.
    pub dead_letter: DeadLetterTarget,
    /// Whether a message is rejected when the dead-letter store is full. Otherwise the route waits.
    pub refuse_when_dead_letters_full: bool,
    /// The most attempts of a request. A value below the default also limits how often a message may
    /// end the connection.
    pub max_attempts: u32,
    /// The route's rate limit.
    pub rate: Option<Rate>,
    /// Deduplication by an ID that the sender chose.
    pub dedup: Option<DedupSettings>,
    /// Report by exception, for the messages that have a [`sample`](crate::Envelope::sample).
    pub report: Option<ReportSettings>,
    /// Whether the route sends requests, or sends to the clients of a listener. See
    /// [`mark_interactive`](crate::traffic::mark_interactive).
    pub is_interactive: bool,
    /// Whether the route's messages come from other routes, which have [counted](crate::traffic) them.
    pub has_internal_source: bool,
    /// Whether every outcome is reported to the source without a retry, for tests of adapters.
    pub pass_through: bool,
}

impl Default for RouteSettings {
    fn default() -> Self {
        Self {
            requests: None,
            plan: DeliveryPlan::AtLeastOnce(Keeps::Acknowledged),
            own_keys: OwnKeys::ALL,
            source_is_queue: false,
            buffer_messages: 4096,
            buffer_bytes: 16 << 20,
            window_bytes: 16 << 20,
            // With this, the window holds `max_in_flight` messages.
            max_message_bytes: 64 << 10,
            max_read_bytes: Self::MAX_READ_BYTES,
            max_in_flight: 256,
            overflow: Overflow::Block,
            spool: SpoolPlan::TO_UNBLOCK,
            can_spool: false,
            spools_only_copies: false,
            accepts_losses: false,
            max_waiting_keys: Self::MAX_WAITING_KEYS,
            refuses_in_order: false,
            lifetime: Lifetime::Unlimited,
            writers_timeout: None,
            drains_source: false,
            fixed_destination: false,
            acks_in_order: false,
            tick_period: None,
            forwards_replies: false,
            reply_timeout: None,
            orders_replies: false,
            ordering: Ordering::None,
            timeout: None,
            unresponsive_after: Duration::from_secs(2),
            backoff: (Duration::from_millis(50), Duration::from_secs(5)),
            has_poll_backoff: false,
            on_unroutable: Unroutable::Retry,
            unroutable_basis: UnroutableBasis::Subscribers,
            has_keys_per_peer: false,
            dead_letter: DeadLetterTarget::Discard,
            refuse_when_dead_letters_full: false,
            max_attempts: Self::MAX_ATTEMPTS,
            rate: None,
            dedup: None,
            report: None,
            is_interactive: false,
            has_internal_source: false,
            pass_through: false,
        }
    }
}

impl RouteSettings {
    /// The value of [`max_read_bytes`](Self::max_read_bytes) if memory is ample.
    pub const MAX_READ_BYTES: usize = 128 << 20;

    /// The default of [`max_attempts`](Self::max_attempts).
    pub const MAX_ATTEMPTS: u32 = 16;

    /// The value of [`max_waiting_keys`](Self::max_waiting_keys) if memory is ample.
    pub const MAX_WAITING_KEYS: usize = 100_000;

    /// Returns whether a source that cannot wait for a destination should wait for the disk: this
    /// route, or a reader of its path, spools what does not fit into memory.
    #[must_use]
    pub const fn spools_bursts(&self) -> bool {
        self.spool.takes_late() || self.spools_only_copies
    }

    pub(crate) fn spool_write_bytes(&self) -> usize {
        self.spool.write_bytes(self.buffer_bytes)
    }

    /// Returns the limit on all time since the arrival of a one-way message.
    pub(crate) const fn lifetime_of(&self, envelope: &Envelope) -> Lifetime {
        match self.writers_timeout {
            // A message from a writer has brought the end of that writer's timeout.
            Some(timeout) if envelope.terms.from_writer.is_none() => Lifetime::Timeout(timeout),
            Some(_) | None => self.lifetime,
        }
    }

    /// Returns the end of the route's [`Lifetime`] for a message.
    pub(crate) fn timeout_at(&self, envelope: &Envelope) -> Option<Instant> {
        let tick_period = if envelope.terms.is_tick {
            self.tick_period
        } else {
            None
        };
        let lifetime = match (self.lifetime_of(envelope), tick_period) {
            (Lifetime::Timeout(timeout), Some(period)) => timeout.min(period),
            (Lifetime::Timeout(limit), None) | (_, Some(limit)) => limit,
            (Lifetime::Unlimited, None) => return None,
            (Lifetime::ShortUnless(exempt), None) => {
                let mut headers = envelope.headers.iter();
                let is_best_effort = envelope.terms.guarantee == Guarantee::BestEffort;
                if !is_best_effort || headers.any(|(name, _)| exempt.contains(&name)) {
                    return None;
                }
                AT_MOST_ONCE_LIFETIME
            }
        };
        // A message must not time out while `report` holds it.
        let held = self.report.map_or(Duration::ZERO, |report| report.interval);
        Some(envelope.received_at + (lifetime + held).saturating_sub(envelope.prior_age))
    }

    /// Returns whether a message had outlived the route's `timeout` in a stream that keeps it.
    pub(crate) fn is_old_history(&self, envelope: &Envelope) -> bool {
        envelope.source_kind == SourceKind::Log
            && matches!(self.lifetime, Lifetime::Timeout(timeout) if envelope.prior_age >= timeout)
    }

    /// Returns how many messages of the largest size fit into the source's window, at least 1.
    #[must_use]
    pub fn window_messages(&self) -> usize {
        (self.window_bytes / self.max_message_bytes.max(1)).max(1)
    }
}

/// How long after its arrival a message may be sent. It is not stored with the message, so that a
/// change applies to the backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    /// There is no limit.
    Unlimited,
    /// An explicit `timeout`, which the sink passes on as [`Envelope::deliver_by`].
    Timeout(Duration),
    /// An at-most-once message expires after a minute, unless it has one of these headers.
    ShortUnless(&'static [&'static str]),
}

/// When a route writes a message to its spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spooling {
    /// Only if it would otherwise hold up other keys or routes, or be lost in a shutdown.
    ToUnblock,
    /// Also while the destination is down or takes nothing. A slow one slows the source.
    InOutage,
    /// Also if it is not delivered promptly.
    WhenLate,
    /// Before its source is acknowledged.
    Always,
}

/// The use of a route's spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpoolPlan {
    /// When a message is written.
    pub when: Spooling,
    /// Whether messages are spooled while the route is paused or halted, because the source cannot
    /// keep them.
    pub while_stopped: bool,
    /// Whether the file says `overflow = "spill"`. Then every late message is spooled and waits for
    /// a subscriber, a whole buffer may wait for a write, and the source has a session of its own.
    pub spills: bool,
}

impl SpoolPlan {
    /// The plan of a route that leaves late messages at its source.
    pub const TO_UNBLOCK: Self = Self {
        when: Spooling::ToUnblock,
        while_stopped: false,
        spills: false,
    };

    /// The default for a source that needs prompt acknowledgements, or that cannot wait.
    pub const DEFAULT: Self = Self {
        when: Spooling::WhenLate,
        while_stopped: true,
        ..Self::TO_UNBLOCK
    };

    /// The default for a source that can be slowed, but keeps no backlog.
    pub const IN_OUTAGE: Self = Self {
        when: Spooling::InOutage,
        ..Self::DEFAULT
    };

    /// The plan for `overflow = "spill"` at such sources.
    pub const SPILL: Self = Self {
        spills: true,
        ..Self::DEFAULT
    };

    /// Returns whether messages that are not delivered promptly are spooled.
    #[must_use]
    pub const fn takes_late(self) -> bool {
        matches!(self.when, Spooling::WhenLate | Spooling::Always)
    }

    /// Returns whether late messages are spooled, but one with this guarantee only to keep its key in
    /// order.
    pub(crate) const fn lets_pass(self, guarantee: Guarantee) -> bool {
        matches!(guarantee, Guarantee::BestEffort) && self.takes_late() && !self.spills
    }

    /// Returns the most bytes that wait to be written to the spool of a route with this buffer.
    #[must_use]
    pub fn write_bytes(self, buffer_bytes: usize) -> usize {
        if self.spills {
            buffer_bytes
        } else {
            (buffer_bytes / OCCASIONAL_SPOOL_DIVISOR).min(MAX_OCCASIONAL_SPOOL_BYTES)
        }
    }
}

/// What a route does with the messages of one source that it cannot deliver promptly.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WhenSlow {
    /// It follows its [`SpoolPlan`].
    #[default]
    AsPlanned,
    /// It spools them and acknowledges them as stored, also while it is stopped. This needs a durable
    /// store.
    Spool,
    /// It leaves them at the source, even if it spools those of other sources. While it has a backlog
    /// on disk, it writes one of them behind that for every two deliveries.
    Wait,
    /// It writes them behind its backlog while that has fewer than this many messages, and otherwise
    /// leaves them at the source. So the source advances as fast as the backlog is delivered.
    SpoolUpTo(u32),
}

impl WhenSlow {
    pub(crate) const fn follows_plan(self) -> bool {
        match self {
            Self::AsPlanned | Self::Spool => true,
            Self::Wait | Self::SpoolUpTo(_) => false,
        }
    }
}

/// The settings of a request/reply route. `max_in_flight` limits its concurrent requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestSettings {
    /// How long a request may take, including waits and retries.
    pub timeout: Duration,
    /// Whether a request that may have been executed can be sent again.
    pub idempotent: bool,
    /// How long one attempt of an idempotent request may take.
    pub attempt_timeout: Option<Duration>,
    /// Whether a rejected request goes to the route's dead-letter target.
    pub keeps_rejected: bool,
}

/// The settings for deduplication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DedupSettings {
    /// How long an ID is remembered.
    pub window: Duration,
    /// The most IDs that are remembered.
    pub entries: usize,
    /// The header that holds the ID.
    pub header: Box<str>,
}

/// The settings for reporting by exception.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ReportSettings {
    /// The least time between two messages of a topic. It may be zero.
    pub interval: Duration,
    /// The time after a topic's last forwarded message from which an unchanged one passes.
    pub max_interval: Option<Duration>,
    /// The largest difference between two numbers that is no change. It is never NaN.
    pub deadband: f64,
    /// The most topics that are remembered.
    pub max_topics: usize,
    /// The most memory for those topics, in bytes.
    pub max_bytes: usize,
    /// Identifies the destination, and the form in which it gets values. A configuration with
    /// another scope starts without any.
    pub scope: u128,
}

impl Eq for ReportSettings {}

impl Default for ReportSettings {
    fn default() -> Self {
        Self {
            interval: Duration::ZERO,
            max_interval: None,
            deadband: 0.0,
            max_topics: 100_000,
            max_bytes: usize::MAX,
            scope: 0,
        }
    }
}
