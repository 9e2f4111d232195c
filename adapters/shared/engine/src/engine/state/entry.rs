//! A message in memory, and its states.
//!
//! [`State`] says where the message is, [`Row`] whether the spool has a copy, and [`Ownership`] whether
//! its source has one. [`history`](super::history) has the results of its earlier attempts.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::history::{Confirmation, Failures, Reordering, UnconfirmedAttempt};
use super::sender::Sender;
use super::{SourceId, set_terms};
use crate::engine::ack::AckTag;
use crate::engine::dedup::DedupId;
use crate::engine::settings::RouteSettings;
use crate::engine::{Span, SpanEvent};
use crate::message::envelope::{Envelope, earliest};
use crate::message::terms::Guarantee;

/// The turn and the sequence number of a message. The lowest is sent first.
pub(super) type Rank = (u64, u64);

/// A message in memory.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) envelope: Arc<Envelope>,
    pub(super) seq: u64,
    pub(super) key: u64,
    /// The key of its value at the destination, once a [replay](super::superseded) has needed it.
    pub(super) value_key: OnceCell<Option<u64>>,
    pub(super) sender: Sender,
    /// See [`turns`](super::turns). 0 until the entry is queued.
    pub(super) turn: u64,
    pub(super) has_passed_backlog: bool,
    pub(super) size: usize,

    pub(super) state: State,
    pub(super) row: Row,
    pub(super) ownership: Ownership,
    pub(super) timeout: Timeout,

    /// Attempts that may have reached the destination.
    pub(super) attempts: u32,
    /// The number of connection losses while this message was in flight.
    pub(super) connection_losses: u32,
    pub(super) failures: Failures,
    pub(super) unconfirmed: UnconfirmedAttempt,
    pub(super) reordering: Reordering,
    pub(super) order: SendOrder,
    /// The destination's confirmation, while earlier messages of the key have no final outcome.
    pub(super) accepted: Option<Box<Confirmation>>,

    pub(super) admitted_at: Instant,
    pub(super) sent_at: Option<Instant>,
    /// The value of the route's `RouteClock` at admission.
    pub(super) clock: Duration,
    pub(super) span: Option<Box<dyn Span>>,
}

impl Entry {
    pub(super) fn guarantee(&self) -> Guarantee {
        self.envelope.terms.guarantee
    }

    /// Applies the settings of a reload.
    pub(super) fn renew_terms(&mut self, settings: &RouteSettings) {
        let mut terms = if self.is_request() {
            settings.request_terms(&self.envelope)
        } else {
            settings.terms(&self.envelope)
        };
        // The reload itself may interrupt a delivery, which must not cost its message.
        if matches!(self.state, State::InFlight { .. }) && self.guarantee().resends() {
            terms.guarantee = Guarantee::AtLeastOnce;
        }
        set_terms(&mut self.envelope, terms);
    }

    /// Returns whether this is one attempt of a request, which is neither retried nor spooled.
    pub(super) fn is_request(&self) -> bool {
        self.guarantee() == Guarantee::Request
    }

    pub(super) fn redelivers(&self) -> bool {
        self.envelope.is_kept_by_source()
    }

    /// See [`Completer::exempt_from_limits`](crate::Completer::exempt_from_limits).
    pub(super) const fn is_exempt_from_limits(&self) -> bool {
        matches!(
            self.state,
            State::InFlight {
                is_exempt: true,
                ..
            }
        )
    }

    /// Returns whether the destination may have the copy that was sent last.
    pub(super) fn may_have_arrived(&self) -> bool {
        self.unconfirmed == UnconfirmedAttempt::Last
            || self.reordering == Reordering::MustRepeat
            || self.accepted.is_some()
    }

    pub(super) fn record(&mut self, event: SpanEvent<'_>) {
        if let Some(span) = &mut self.span {
            span.record(event);
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        earliest(self.timeout.end(), self.envelope.deadline())
    }

    pub(super) const fn rank(&self) -> Rank {
        (self.turn, self.seq)
    }
}

/// The place of a message in the route. An entry can be finished in any of them.
///
/// ```text
/// Spilling --> Held --> Queued <--> InFlight
///     '-----------------^ |            |
///                         '------------'--> DeadLettering
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Waiting to be appended to the spool.
    Spilling,
    /// Waiting for the end of its topic's interval. See [`report`](super::report).
    Held,
    /// In `ready`, or in the queue of its key.
    Queued,
    /// At the sink.
    InFlight {
        serial: u64,
        epoch: u64,
        dedup_id: Option<DedupId>,
        awaits: Awaits,
        /// Whether a stalled consumer holds the message, so that it counts toward no limit.
        is_exempt: bool,
    },
    /// Waiting for the dead-letter store.
    DeadLettering,
}

/// The party that completes a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaits {
    Sink,
    /// The sink has reported a reply, and another route carries that on.
    ReplyRoute,
}

/// The message's copy in the spool.
///
/// ```text
///       request_row            the store has synced it
/// None -------------> Pending -------------------------> Written
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Row {
    None,
    /// A write has been requested, or has failed and may have happened.
    Pending(RowPurpose),
    Written(RowPurpose),
}

/// The reason why a message has a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RowPurpose {
    /// The route keeps the message until it is delivered, so it also waits for a subscriber.
    Delivery,
    /// The row only relieves the source, or outlasts the interval of a [`report`](super::report).
    Incidental,
}

impl Row {
    pub(super) const fn is_pending(self) -> bool {
        matches!(self, Self::Pending(_))
    }

    pub(super) const fn is_written(self) -> bool {
        matches!(self, Self::Written(_))
    }

    pub(super) const fn purpose(self) -> Option<RowPurpose> {
        match self {
            Self::None => None,
            Self::Pending(purpose) | Self::Written(purpose) => Some(purpose),
        }
    }

    pub(super) const fn make_incidental(&mut self) {
        match self {
            Self::None => {}
            Self::Pending(purpose) | Self::Written(purpose) => *purpose = RowPurpose::Incidental,
        }
    }

    pub(super) const fn finish_write(&mut self) {
        match *self {
            Self::Pending(purpose) => *self = Self::Written(purpose),
            Self::None | Self::Written(_) => {}
        }
    }
}

/// The party that is responsible for a message.
///
/// ```text
///             release
/// Source  -------------> Route
///    | recall
///    v        release
/// Recalled ------------> Returned
/// ```
///
/// The route *releases* the source when it reports an outcome, or when that source is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ownership {
    /// The source waits for the outcome.
    Source(SourceId, AckTag),
    /// No source waits for it.
    Route,
    /// The source has asked for the message back while it was in flight. It redelivers the message
    /// unless that attempt succeeds, so the route neither retries nor spools it.
    Recalled(SourceId, AckTag),
    /// Like `Recalled`, but the source no longer waits for the outcome.
    Returned,
}

impl Ownership {
    /// Returns the source that waits for the outcome.
    pub(super) const fn source(self) -> Option<SourceId> {
        match self {
            Self::Source(id, _) | Self::Recalled(id, _) => Some(id),
            Self::Route | Self::Returned => None,
        }
    }

    pub(super) const fn is_recalled(self) -> bool {
        match self {
            Self::Recalled(..) | Self::Returned => true,
            Self::Source(..) | Self::Route => false,
        }
    }

    pub(super) const fn recall(&mut self) {
        match *self {
            Self::Source(id, tag) => *self = Self::Recalled(id, tag),
            Self::Route | Self::Recalled(..) | Self::Returned => {}
        }
    }

    /// Ends the wait of the source, and returns that source and its tag.
    pub(super) const fn release(&mut self) -> Option<(SourceId, AckTag)> {
        match *self {
            Self::Source(id, tag) => {
                *self = Self::Route;
                Some((id, tag))
            }
            Self::Recalled(id, tag) => {
                *self = Self::Returned;
                Some((id, tag))
            }
            Self::Route | Self::Returned => None,
        }
    }
}

/// The timeout of a request, or the route's lifetime for a one-way message.
///
/// ```text
///       a reload        it halts the route
/// None <--------> At ----------------------> Spent
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Timeout {
    None,
    At(Instant),
    /// The message has halted the route by timing out, and must not do so again.
    Spent,
}

impl Timeout {
    pub(super) fn new(end: Option<Instant>) -> Self {
        end.map_or(Self::None, Self::At)
    }

    pub(super) const fn end(self) -> Option<Instant> {
        match self {
            Self::At(end) => Some(end),
            Self::None | Self::Spent => None,
        }
    }
}

/// The neighbours of an entry among the messages of its key that are in flight.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct SendOrder {
    pub(super) previous: Option<usize>,
    pub(super) next: Option<usize>,
    pub(super) is_linked: bool,
}
