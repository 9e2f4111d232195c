//! The facts about a source that travel with its messages.

use std::time::Duration;

use super::DeadLetterOverflow;
use crate::MaxWait;

/// The facts about a source that still hold for its messages behind a path of the gateway.
///
/// A route that reads a path has the [merged](Self::merge) origins of the path's writers. So a new
/// field reaches every reader, and the compiler asks how it merges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// What the messages say about their senders.
    pub senders: Senders,
    /// What the source does about acknowledgements.
    pub acks: Acks,
    /// What the source does while the route takes no messages.
    pub flow: Flow,
    /// Whether one of several merged sources cannot wait, although `flow` says so for the others.
    pub has_impatient_part: bool,
    /// Whether the senders wait for a slow route, but cannot keep a backlog through an outage.
    pub keeps_no_backlog: bool,
    /// Whether every message has the time at which the source [stored](crate::Envelope::set_storage_time)
    /// it, so that it can wait there without escaping a `timeout`.
    pub has_storage_times: bool,
    /// Whether messages must be acknowledged in the order of their arrival. The route then spools a
    /// message that later ones have passed, so that the source keeps sending.
    pub acks_in_order: bool,
    /// Whether the source can keep an undeliverable message unacknowledged for as long as that
    /// message blocks the route.
    pub can_retain_undeliverable: bool,
    /// The default policy for a full dead-letter queue.
    pub dead_letter_overflow: DeadLetterOverflow,
    /// The unit in which messages keep their order, unless the route sets `ordering_key`.
    pub ordering_unit: &'static str,
    /// Describes when messages can arrive out of order, such as `across the members of a group`.
    /// `None` if they always arrive in order.
    pub out_of_order_reason: Option<&'static str>,
    /// The default size of the route's buffer, in messages and bytes.
    pub buffer: (usize, usize),
    /// Whether the remote peers may legitimately take arbitrarily long. If so, one-way messages
    /// have no default timeout, and requests have a longer one.
    pub unbounded_peer_latency: bool,
}

/// What messages say about their senders. This also holds behind a queue, and for their replies and
/// dead letters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Senders {
    /// Whether messages carry the sender's user name, which the `{user}` placeholder needs.
    pub has_user_names: bool,
    /// Whether messages come from weida peers, which the `{peer}` placeholder needs.
    pub has_peer_names: bool,
    /// Set if the messages are HTTP requests. Their topics are paths, whose trailing `/` an HTTP
    /// destination keeps.
    pub http: Option<HttpRequests>,
}

/// The handling of [credentials](crate::HeaderNames::is_credential) in HTTP requests, which the
/// source drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRequests {
    /// The headers that the messages have nevertheless.
    pub kept_credentials: Vec<String>,
    /// A header that the source verifies, and then treats as a credential.
    pub signature_header: Option<String>,
}

/// What a source does about acknowledgements. Diagnostics show the reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acks {
    /// It waits for them, and redelivers an unacknowledged message after a reconnect.
    Redelivers,
    /// It waits for them, but does not redeliver.
    Once(&'static str),
    /// It gets none.
    None(&'static str),
}

/// What a source does while its route takes no messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// It is a queue, which keeps each message until a consumer has taken it.
    Queue,
    /// Like `Queue`, but it collects no messages while the gateway is disconnected.
    TemporaryQueue,
    /// Its senders wait.
    Waits,
    /// Its senders wait, but soon stop sending on all their topics. The route spools by default.
    Impatient,
    /// Like `Impatient`, but it soon discards messages. It pauses only briefly for those without an
    /// acknowledgement, and then drops the ones of the route that is full.
    Discards,
    /// It can pause, but its publisher does not wait for subscribers. `ack_on` is always `sent`.
    FanOut,
    /// It cannot pause without losing messages.
    Unpaced,
    /// It is a timer with this period. The next tick replaces one that waits.
    Ticks(Duration),
}

impl Origin {
    /// A source that has acknowledgements, redelivery and backpressure.
    pub const DEFAULT: Self = Self {
        senders: Senders {
            has_user_names: false,
            has_peer_names: false,
            http: None,
        },
        acks: Acks::Redelivers,
        flow: Flow::Waits,
        has_impatient_part: false,
        keeps_no_backlog: false,
        has_storage_times: false,
        acks_in_order: false,
        can_retain_undeliverable: true,
        dead_letter_overflow: DeadLetterOverflow::Refuse,
        ordering_unit: "topic",
        out_of_order_reason: None,
        buffer: (4096, 16 << 20),
        unbounded_peer_latency: false,
    };

    /// Describes the messages of both origins together. Where they differ, the result has the
    /// stronger guarantee, and each message carries the facts of its own source.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let has_one_queue =
            self.flow != other.flow && (self.flow.is_queue() || other.flow.is_queue());
        let has_impatient_part = !self.can_all_wait() || !other.can_all_wait();
        Self {
            senders: Senders {
                has_user_names: self.senders.has_user_names || other.senders.has_user_names,
                has_peer_names: self.senders.has_peer_names || other.senders.has_peer_names,
                http: self.senders.http.or(other.senders.http),
            },
            acks: match (self.acks, other.acks) {
                // A queue waits for the route even without acknowledgements, and `flow` no longer says so.
                (Acks::None(reason), Acks::None(_)) if has_one_queue => Acks::Once(reason),
                (Acks::None(_), Acks::Once(_)) | (_, Acks::Redelivers) => other.acks,
                (_, Acks::Once(_) | Acks::None(_)) => self.acks,
            },
            flow: match (self.flow, other.flow) {
                (one, other) if one == other => one,
                (Flow::Ticks(one), Flow::Ticks(other)) => Flow::Ticks(one.max(other)),
                (Flow::Discards, _) | (_, Flow::Discards) => Flow::Discards,
                (Flow::Impatient, _) | (_, Flow::Impatient) => Flow::Impatient,
                _ => Flow::Waits,
            },
            has_impatient_part,
            // Beside a queue, whose backlog stays where it is, such a writer spools by itself.
            keeps_no_backlog: self.keeps_no_backlog && other.keeps_no_backlog,
            has_storage_times: self.has_storage_times && other.has_storage_times,
            acks_in_order: self.acks_in_order || other.acks_in_order,
            can_retain_undeliverable: self.can_retain_undeliverable
                || other.can_retain_undeliverable,
            dead_letter_overflow: agreed(self.dead_letter_overflow, other.dead_letter_overflow)
                .unwrap_or(DeadLetterOverflow::Block),
            ordering_unit: agreed(self.ordering_unit, other.ordering_unit)
                .unwrap_or(Self::DEFAULT.ordering_unit),
            out_of_order_reason: self.out_of_order_reason.or(other.out_of_order_reason),
            buffer: (
                self.buffer.0.max(other.buffer.0),
                self.buffer.1.max(other.buffer.1),
            ),
            unbounded_peer_latency: self.unbounded_peer_latency || other.unbounded_peer_latency,
        }
    }

    /// Returns whether no source loses messages, or stops sending, while the route is full.
    #[must_use]
    pub const fn can_all_wait(&self) -> bool {
        !self.has_impatient_part && matches!(self.flow.max_wait(), MaxWait::Unlimited)
    }

    /// Returns whether the source can pause while the route is full, without losing messages.
    #[must_use]
    pub const fn has_backpressure(&self) -> bool {
        match self.flow {
            Flow::Unpaced => false,
            Flow::Ticks(_) => self.acks.is_yes(),
            _ => true,
        }
    }
}

fn agreed<T: PartialEq>(one: T, other: T) -> Option<T> {
    if one == other { Some(one) } else { None }
}

impl Acks {
    /// Returns whether the sender waits for an acknowledgement.
    #[must_use]
    pub const fn is_yes(self) -> bool {
        self.reason().is_none()
    }

    /// Returns why the sender gets no acknowledgements, or `None` if it does.
    #[must_use]
    pub const fn reason(self) -> Option<&'static str> {
        match self {
            Self::Redelivers | Self::Once(_) => None,
            Self::None(reason) => Some(reason),
        }
    }
}

impl Flow {
    /// Returns whether the source is a queue, also a temporary one.
    #[must_use]
    pub const fn is_queue(self) -> bool {
        matches!(self, Self::Queue | Self::TemporaryQueue)
    }

    /// Returns whether a backlog can stay at the source for as long as the route needs.
    #[must_use]
    pub const fn can_wait(self) -> bool {
        matches!(self, Self::Queue | Self::TemporaryQueue | Self::Waits)
    }

    /// Returns whether the source soon discards messages or stops, if it gets no acknowledgements.
    #[must_use]
    pub const fn needs_prompt_acks(self) -> bool {
        matches!(self, Self::Impatient | Self::Discards)
    }

    /// Returns how long messages without an acknowledgement can wait at the source.
    #[must_use]
    pub const fn max_wait(self) -> MaxWait {
        match self {
            Self::Unpaced => MaxWait::None,
            Self::Discards | Self::FanOut => MaxWait::Brief,
            Self::Impatient => MaxWait::WhileMoving,
            Self::Queue | Self::TemporaryQueue | Self::Waits | Self::Ticks(_) => MaxWait::Unlimited,
        }
    }

    /// Returns the period of the timer, if all messages are its ticks.
    #[must_use]
    pub const fn tick_period(self) -> Option<Duration> {
        match self {
            Self::Ticks(period) => Some(period),
            _ => None,
        }
    }
}
