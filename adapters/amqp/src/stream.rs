//! The position of a source in a RabbitMQ stream or a partition of Azure Event Hubs.
//!
//! A stream cannot requeue a message and does not remember its consumers, so each new consumer
//! names the offset at which it starts. An offset alone is not enough: a stream that was created
//! again counts from 0, and the broker treats an offset beyond the end as the end. The consumer
//! therefore starts at a message that the source has seen, and checks that it is the same one.
//!
//! ```text
//!             the message, or a later one if it was removed
//!  Resuming ------------------------------------------------> Reading
//!   |    ^                                                       ^
//!   |    | a later offset                            the message |
//!   |    |                                                       |
//!   |    '----------------------- ReadingTail -------------------'
//!   '--------- timeout --------->      |
//!                                      | timeout after an earlier offset
//!                                      v
//!                            start at the first message
//! ```
//!
//! Another message at the same offset, or an earlier offset while `Resuming`, also starts at the
//! first message. The source recognizes a stream by the offsets of its messages.
//!
//! An event's sequence number takes the place of the offset. A partition has no last chunk, so
//! `ReadingTail` skips through all of it. That is rare, because Event Hubs refuses an offset beyond
//! the end.

mod store;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use weida_engine::store::key_hash;
use weida_engine::{AckTag, RouteId, SourceHandle};

pub(crate) use self::store::PositionStore;
use crate::arguments::StreamOffset;

/// The name of the header with a message's offset, and of the consumer argument that selects the
/// first offset.
pub(crate) const STREAM_OFFSET: &str = "x-stream-offset";

/// The words with which RabbitMQ refuses to serve a stream at a node. Its error codes are general.
pub(crate) const NO_LOCAL_REPLICA: &str = "does not have a running replica on the local node";
/// The remedy for [`NO_LOCAL_REPLICA`].
pub(crate) const LIST_A_REPLICA: &str =
    "Add a running node that has a replica of the stream to `url`.";

/// How long a consumer waits for a message that the stream should have.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces [`CHECK_TIMEOUT`] at Event Hubs, which delays a consumer that it throttles.
const EVENT_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a published message may take to reach a waiting consumer.
const DELIVERY_MARGIN: Duration = Duration::from_millis(200);
/// The number of leading payload bytes in a fingerprint.
const FINGERPRINT_BYTES: usize = 256;

/// A message in a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamMessage {
    offset: i64,
    fingerprint: [u8; 16],
    /// The place of an event in its partition. `None` at RabbitMQ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    event: Option<EventOffset>,
}

/// The `x-opt-offset` of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EventOffset {
    Number(i64),
    /// The offset is not a number, as in a geo-replicated namespace.
    Opaque,
}

impl StreamMessage {
    pub(crate) fn new(offset: i64, message_id: &[u8], payload: &[u8]) -> Self {
        let head = payload.get(..FINGERPRINT_BYTES).unwrap_or(payload);
        let size = (payload.len() as u64).to_be_bytes();
        Self {
            offset,
            fingerprint: key_hash(&[message_id, &size, head]),
            event: None,
        }
    }

    /// Marks the message as an event, whose `offset` is its sequence number.
    pub(crate) const fn into_event(mut self, offset: EventOffset) -> Self {
        self.event = Some(offset);
        self
    }

    const fn check_timeout(&self) -> Duration {
        match self.event {
            Some(_) => EVENT_CHECK_TIMEOUT,
            None => CHECK_TIMEOUT,
        }
    }
}

/// The place at which a source continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Position {
    First,
    /// No message has arrived since this Unix time, in seconds.
    Since(u64),
    /// The oldest unfinished message.
    At(StreamMessage),
    /// The newest message. It is finished, as are all earlier ones.
    After(StreamMessage),
}

/// The start that a consumer requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// `first`, `last` or `next`.
    Named(&'static str),
    /// An offset in a stream, or the sequence number of an event.
    Offset(i64),
    /// The `x-opt-offset` of an event.
    EventOffset(i64),
    /// Seconds since the Unix epoch.
    Time(u64),
}

/// What a source does with a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Hand the message to the route.
    Forward,
    /// Settle the message without forwarding it.
    Skip,
    /// Replace the consumer.
    Restart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Reading,
    /// Waiting for the first message ever. The start time was rounded down to a whole second, and
    /// is rounded up if no message arrives within `rest`.
    Starting {
        rest: Duration,
    },
    /// Waiting for the message at the position.
    Resuming {
        timeout: Option<Duration>,
    },
    /// Reading the last chunk, to see whether the stream ends before the position.
    ReadingTail {
        highest: i64,
    },
}

/// Tracks where the next consumer has to start.
#[derive(Debug)]
pub(crate) struct StreamPosition {
    route: RouteId,
    /// The handle that gaps are reported to.
    source: Option<SourceHandle>,
    configured: Option<StreamOffset>,
    /// The position from which each unfinished message is read again. Tags increase with offsets.
    unfinished: BTreeMap<AckTag, Position>,
    /// The position once all messages are finished.
    latest: Option<Position>,
    phase: Phase,
    /// The phase of the next consumer, if the current one is being replaced.
    next_phase: Option<Phase>,
    deadline: Option<Instant>,
    changes: watch::Sender<Option<Position>>,
}

impl StreamPosition {
    pub(crate) fn new(route: RouteId, configured: Option<StreamOffset>) -> Self {
        Self {
            route,
            source: None,
            configured,
            unfinished: BTreeMap::new(),
            latest: None,
            phase: Phase::Reading,
            next_phase: None,
            deadline: None,
            changes: watch::Sender::new(None),
        }
    }

    /// Reports gaps and lost positions to the route of `source`.
    pub(crate) fn reporting_to(mut self, source: &SourceHandle) -> Self {
        self.source = Some(source.fork());
        self
    }

    /// Returns whether the source has a position, which only a stream gives it.
    pub(crate) const fn is_known(&self) -> bool {
        self.latest.is_some()
    }

    /// Forgets the tags of the previous consumer, and returns where the next one starts.
    pub(crate) fn rewind(&mut self, now: SystemTime) -> Option<Start> {
        self.latest = self.position();
        self.unfinished.clear();
        self.phase = Phase::Reading;
        self.deadline = None;
        let next_phase = self.next_phase.take();
        Some(match self.latest {
            Some(Position::First) => Start::Named("first"),
            Some(Position::Since(seconds)) => Start::Time(seconds),
            Some(Position::At(message) | Position::After(message)) => {
                let timeout = Some(message.check_timeout());
                self.phase = next_phase.unwrap_or(Phase::Resuming { timeout });
                let is_tail = matches!(self.phase, Phase::ReadingTail { .. });
                match (is_tail, message.event) {
                    (true, None) => Start::Named("last"),
                    (true, Some(_)) => Start::Named("first"),
                    (false, Some(EventOffset::Number(offset))) => Start::EventOffset(offset),
                    (false, Some(EventOffset::Opaque) | None) => Start::Offset(message.offset),
                }
            }
            None => match self.configured? {
                StreamOffset::First => Start::Named("first"),
                StreamOffset::At(offset) => Start::Offset(offset.try_into().unwrap_or(i64::MAX)),
                StreamOffset::Last => self.start_at_end("last", now),
                StreamOffset::Next => self.start_at_end("next", now),
            },
        })
    }

    /// Records the time, so that a later consumer reads what was published in between.
    fn start_at_end(&mut self, name: &'static str, now: SystemTime) -> Start {
        let elapsed = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let rest = Duration::from_secs(elapsed.as_secs() + 1).saturating_sub(elapsed);
        self.phase = Phase::Starting { rest };
        self.set(Some(Position::Since(elapsed.as_secs())));
        Start::Named(name)
    }

    /// Records that the broker has accepted the consumer.
    pub(crate) fn on_subscribed(&mut self, now: Instant) {
        self.deadline = match self.phase {
            Phase::Starting { rest } => Some(now + rest + DELIVERY_MARGIN),
            Phase::Resuming { timeout } => timeout.map(|timeout| now + timeout),
            Phase::Reading | Phase::ReadingTail { .. } => None,
        };
    }

    /// Records a delivery. `message` is `None` if it has no offset.
    pub(crate) fn on_delivery(
        &mut self,
        tag: AckTag,
        message: Option<StreamMessage>,
        now: Instant,
    ) -> Verdict {
        let deadline = self.deadline.take();
        let Some(message) = message else {
            // An unreadable message has no offset, and must not be passed until it is finished.
            self.unfinished
                .extend(self.latest.map(|latest| (tag, latest)));
            return Verdict::Forward;
        };
        if self.phase != Phase::Reading
            && let Some(Position::At(known) | Position::After(known)) = self.latest
        {
            let is_later = message.offset > known.offset;
            match self.phase {
                Phase::ReadingTail { highest } if message.offset < known.offset => {
                    let is_progress = message.offset > highest;
                    self.deadline = match deadline {
                        Some(deadline) if !is_progress => Some(deadline),
                        _ => Some(now + known.check_timeout()),
                    };
                    let highest = highest.max(message.offset);
                    self.phase = Phase::ReadingTail { highest };
                    return Verdict::Skip;
                }
                Phase::ReadingTail { .. } if is_later => {
                    self.next_phase = Some(Phase::Resuming { timeout: None });
                    return Verdict::Restart;
                }
                Phase::Reading
                | Phase::Starting { .. }
                | Phase::Resuming { .. }
                | Phase::ReadingTail { .. } => {}
            }
            let is_finished = self.latest == Some(Position::After(known));
            if is_later {
                self.report_gap(
                    known.offset.saturating_add(is_finished.into()),
                    message.offset,
                );
            }
            // A later event may belong to a new hub. If not, it is the first event anyway.
            if message != known && (!is_later || known.event.is_some()) {
                self.start_over();
                return Verdict::Restart;
            } else if message == known && is_finished {
                self.phase = Phase::Reading;
                return Verdict::Skip;
            }
        }
        self.phase = Phase::Reading;
        self.unfinished.insert(tag, Position::At(message));
        self.set(Some(Position::After(message)));
        Verdict::Forward
    }

    /// Records that a message must not be read again.
    pub(crate) fn on_finished(&mut self, tag: AckTag) {
        if self.unfinished.remove(&tag).is_some() {
            self.set(self.latest);
        }
    }

    /// Returns when to call [`check_time`](Self::check_time) next.
    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns whether the consumer has to be replaced, because an expected message did not arrive.
    pub(crate) fn check_time(&mut self, now: Instant) -> bool {
        if self.deadline.take_if(|deadline| *deadline <= now).is_none() {
            return false;
        }
        match self.phase {
            Phase::Reading | Phase::Starting { .. } => {
                if let Some(Position::Since(seconds)) = self.latest {
                    self.set(Some(Position::Since(seconds + 1)));
                }
                return false;
            }
            // The network may only be slow, and starting over would duplicate the whole stream.
            Phase::Resuming { .. } => self.next_phase = Some(Phase::ReadingTail { highest: -1 }),
            Phase::ReadingTail { .. } => self.start_over(),
        }
        true
    }

    /// Records that the queue does not exist. All messages of a stream that appears later are new.
    pub(crate) fn on_missing(&mut self) {
        let starts_at_end = matches!(
            self.configured,
            Some(StreamOffset::Last | StreamOffset::Next)
        );
        if starts_at_end && self.latest.is_none() {
            self.set(Some(Position::First));
        }
    }

    /// Records that the broker refused the consumer's start, because it is no longer in the stream.
    pub(crate) fn on_refused(&mut self) {
        if matches!(self.phase, Phase::Resuming { .. }) {
            self.start_over();
        }
    }

    /// Forgets the position, because the queue is not a stream.
    pub(crate) fn forget(&mut self) {
        self.unfinished.clear();
        self.set(None);
    }

    fn start_over(&mut self) {
        if let Some(source) = &self.source {
            let reason =
                "the stream no longer has the stored position; reading from its first message";
            source.report_gap(None, reason);
        }
        self.set(Some(Position::First));
    }

    fn report_gap(&self, expected: i64, offset: i64) {
        if offset > expected
            && let Some(source) = &self.source
        {
            let reason =
                "the stream no longer has messages that were not read; raise its retention";
            source.report_gap(Some(offset.abs_diff(expected)), reason);
        }
    }

    fn position(&self) -> Option<Position> {
        let oldest = self.unfinished.values().next();
        oldest.copied().or(self.latest)
    }

    fn set(&mut self, latest: Option<Position>) {
        self.latest = latest;
        let position = self.position();
        self.changes
            .send_if_modified(|saved| std::mem::replace(saved, position) != position);
    }
}

#[cfg(test)]
mod tests;
