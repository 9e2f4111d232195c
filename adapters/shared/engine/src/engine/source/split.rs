//! Feeds a route that splits each message into parts.
//!
//! The parts enter the route through a second [`SourceHandle`] as ordinary messages, so the state
//! machine knows nothing of them. A message is split only when the route has admitted the parts
//! before it, which keeps the memory of a backlog proportional to what the sender has sent.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use slab::Slab;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::SourceHandle;
use crate::engine::Parts;
use crate::engine::ack::{Ack, AckAction, AckTag};
use crate::engine::settings::DeadLetterTarget;
use crate::engine::state::{OutcomeClass, classify};
use crate::message::envelope::Envelope;
use crate::message::outcome::{DropCause, Outcome, Reason};

/// The most parts that are in the second handle's backlog.
const BATCH: usize = 64;
/// How long one poll may work on parts before other tasks run.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// The most parts of a message that become dead letters. The whole message stands for further ones.
const MAX_FAILED_PARTS: usize = 100;
/// The same for the parts that the destination rejects, while it accepts most others.
const MAX_REJECTED_PARTS: usize = 1000;
/// The most bytes that the copies of a message's topic and headers in its parts may have, and the
/// most by which the payloads of the parts may exceed the message's.
const MAX_COPIED_BYTES: usize = 128 << 20;
/// The most steps that the expressions may take for all parts of a message.
const MAX_STEPS: u64 = 20_000_000;

pub(super) struct Splitter {
    /// The handle for the parts. Their tags are indices of `unreported`.
    pub(super) handle: SourceHandle,
    waiting: VecDeque<WaitingMessage>,
    waiting_bytes: usize,
    unreported: Slab<PendingTag>,
    /// The entries of `unreported` for which the source waits.
    outstanding: usize,
    /// The results of messages that were removed from `waiting`.
    removed: Vec<Ack>,
}

/// A message with parts that `handle` has not received.
struct WaitingMessage {
    tag: Option<AckTag>,
    /// Whether the source waits for the outcome.
    is_reported: bool,
    envelope: Envelope,
    /// The remaining parts, once the message has been split.
    parts: Option<Parts>,
    /// The number of parts that `handle` has received.
    fed_parts: u32,
    /// The number of parts that the route's filter has rejected.
    failed_parts: usize,
    /// The steps of expressions for the parts so far.
    steps: u64,
    /// The payload bytes of the parts so far.
    part_bytes: usize,
}

/// A message whose parts have outcomes that the source or the limit on dead letters needs.
struct PendingTag {
    /// The source's tag, and the worst result so far.
    ack: Ack,
    /// Whether the source wants `ack`. If not, the outcomes only limit the dead letters.
    is_reported: bool,
    /// The parts without an outcome, plus one while the message is in `waiting`.
    remaining: usize,
    delivered: usize,
    dead_lettered: usize,
}

impl PendingTag {
    /// Returns whether the remaining parts would probably only add dead letters.
    const fn is_failing(&self) -> bool {
        self.dead_lettered > MAX_REJECTED_PARTS
            || (self.dead_lettered > MAX_FAILED_PARTS && self.dead_lettered > self.delivered)
    }
}

impl WaitingMessage {
    /// Passes up to [`BATCH`] parts to `handle`.
    fn feed(&mut self, handle: &mut SourceHandle, is_failing: bool, until: Instant) {
        let mut parts = self.parts.take().unwrap_or_else(|| self.split(handle));
        let stores_failures = handle.settings().dead_letter == DeadLetterTarget::Store;
        if is_failing && stores_failures && self.failed_parts <= MAX_FAILED_PARTS {
            let reason = format!(
                "the destination rejected too many parts; the last {} were not sent",
                parts.len()
            );
            return self.reject(handle, DropCause::RefusedByDestination, reason.into());
        }
        if let Some(excess) = self.excess() {
            // After too many failed parts, the whole message is a dead letter already.
            if self.failed_parts <= MAX_FAILED_PARTS {
                let reason = format!("{excess}; the last {} were not sent", parts.len());
                self.reject(handle, DropCause::TooLarge, reason.into());
            }
            return;
        }
        for mut part in parts.by_ref().take(BATCH) {
            self.fed_parts += 1;
            if part.is_part {
                // The message may itself be a part, of the route that writes to the path.
                let of_message = part.part_position.rotate_left(u32::BITS / 2);
                part.part_position = of_message ^ self.fed_parts;
            }
            let steps_before = steps_on_thread(handle);
            let part = handle.filter(self.tag, part.into(), true);
            self.steps += steps_on_thread(handle).wrapping_sub(steps_before);
            self.part_bytes += part.envelope.payload.len();
            // The writer of a path may keep a best-effort part for its readers.
            let may_be_stored = (stores_failures && !part.envelope.is_best_effort())
                || handle.settings().spools_only_copies;
            if may_be_stored
                && let Some((outcome, reason)) = part.verdict.as_deref()
                && let OutcomeClass::Rejected(cause) = classify(outcome)
            {
                self.failed_parts += 1;
                if self.failed_parts <= MAX_FAILED_PARTS {
                    handle.enqueue(part);
                } else if self.failed_parts == MAX_FAILED_PARTS + 1 {
                    let reason = format!("more than {MAX_FAILED_PARTS} parts failed: {reason}");
                    self.reject(handle, cause, reason.into());
                }
            } else {
                handle.enqueue(part);
            }
            if self.excess().is_some() || Instant::now() >= until {
                break;
            }
        }
        self.parts = (parts.len() > 0).then_some(parts);
    }

    /// Describes the limit for the message as a whole that its parts have exceeded, if any.
    fn excess(&self) -> Option<String> {
        let max_bytes = self.envelope.payload.len() + MAX_COPIED_BYTES;
        if self.steps > MAX_STEPS {
            Some(format!("the parts need more than {MAX_STEPS} steps"))
        } else if self.part_bytes > max_bytes {
            Some(format!("the parts have more than {max_bytes} bytes"))
        } else {
            None
        }
    }

    fn split(&self, handle: &mut SourceHandle) -> Parts {
        let is_replay = handle.options.replay;
        let envelope = &self.envelope;
        let filter = handle.refresh_filter();
        let split = catch_unwind(AssertUnwindSafe(|| filter?.split(envelope, is_replay)));
        let Some(parts) = split.ok().flatten().filter(|parts| parts.len() > 0) else {
            // The filter decides on a message that it does not split like on any other.
            return Box::new(std::iter::once(envelope.clone()));
        };
        let copied = (self.size() - envelope.payload.len()).saturating_mul(parts.len());
        if copied > MAX_COPIED_BYTES {
            let reason = format!(
                "the topics and headers of the parts would have {copied} bytes; the limit is \
                 {MAX_COPIED_BYTES}"
            );
            self.reject(handle, DropCause::TooLarge, reason.into());
            return Box::new(std::iter::empty());
        }
        parts
    }

    /// Dead-letters the message as it arrived.
    fn reject(&self, handle: &mut SourceHandle, cause: DropCause, reason: Reason) {
        let mut whole = handle.filter(self.tag, self.envelope.clone().into(), false);
        whole.verdict = Some(Box::new((Outcome::Dropped(cause), reason)));
        handle.enqueue(whole);
    }

    fn size(&self) -> usize {
        let envelope = &self.envelope;
        envelope.payload.len() + envelope.topic.as_str().len() + envelope.headers.bytes()
    }
}

impl Splitter {
    pub(super) fn new(handle: SourceHandle) -> Self {
        Self {
            handle,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            unreported: Slab::new(),
            outstanding: 0,
            removed: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, tag: Option<AckTag>, envelope: Envelope) {
        let settings = self.handle.settings();
        let stores_failures = settings.dead_letter == DeadLetterTarget::Store;
        let is_kept = settings.plan.keeps_all() || envelope.is_adopted();
        let is_tracked = tag.is_some() || (is_kept && stores_failures);
        if tag.is_some() {
            self.outstanding += 1;
        }
        let pending = is_tracked.then(|| PendingTag {
            ack: Ack {
                tag: tag.unwrap_or_default(),
                action: AckAction::Acknowledge,
                outcome: Outcome::Filtered,
            },
            is_reported: tag.is_some(),
            remaining: 1,
            delivered: 0,
            dead_lettered: 0,
        });
        let message = WaitingMessage {
            tag: pending.map(|pending| self.unreported.insert(pending) as AckTag),
            is_reported: tag.is_some(),
            envelope,
            parts: None,
            fed_parts: 0,
            failed_parts: 0,
            steps: 0,
            part_bytes: 0,
        };
        self.waiting_bytes += message.size();
        self.waiting.push_back(message);
    }

    /// Returns the number of whole messages that the route has not admitted completely.
    pub(super) fn backlog(&self) -> usize {
        let is_first_split = self
            .waiting
            .front()
            .is_some_and(|first| first.parts.is_some());
        self.waiting.len() + usize::from(self.handle.backlog() > 0 && !is_first_split)
    }

    pub(super) fn backlog_bytes(&self) -> usize {
        self.waiting_bytes + self.handle.backlog_bytes()
    }

    pub(super) const fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Like [`SourceHandle::poll_acks`]. No part enters the route unless `may_feed` is set.
    pub(super) fn poll_acks(
        &mut self,
        cx: &mut Context<'_>,
        out: &mut Vec<Ack>,
        may_feed: bool,
    ) -> Poll<()> {
        let acks_before = out.len();
        let backlog_before = self.backlog();
        let mut acks = Vec::new();
        let until = Instant::now() + TIME_SLICE;
        loop {
            if may_feed && self.can_feed() {
                self.feed(until);
            }
            let _: Poll<()> = self.handle.poll_acks(cx, &mut acks);
            if !may_feed || !self.can_feed() {
                break;
            }
            if Instant::now() >= until {
                // Unlike a direct wake-up, this lets the runtime poll its sockets first.
                let _: Poll<()> = pin!(yield_now()).poll(cx);
                break;
            }
        }
        for ack in acks.into_iter().chain(self.removed.drain(..)) {
            let index = ack.tag as usize;
            let pending = &mut self.unreported[index];
            if matches!(ack.outcome, Outcome::DeadLettered(_)) {
                pending.dead_lettered += 1;
            } else {
                pending.delivered += 1;
            }
            if severity(&ack) > severity(&pending.ack) {
                pending.ack.action = ack.action;
                pending.ack.outcome = ack.outcome;
            }
            pending.remaining -= 1;
            if pending.remaining == 0 {
                let finished = self.unreported.remove(index);
                if finished.is_reported {
                    self.outstanding -= 1;
                    out.push(finished.ack);
                }
            }
        }
        if out.len() > acks_before || self.backlog() < backlog_before {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn can_feed(&self) -> bool {
        self.handle.backlog() == 0 && !self.waiting.is_empty()
    }

    /// Passes the next parts of the first waiting message to `handle`.
    fn feed(&mut self, until: Instant) {
        let Some(message) = self.waiting.front_mut() else {
            return;
        };
        let pending = message.tag.map(|tag| &mut self.unreported[tag as usize]);
        let is_failing = pending.as_deref().is_some_and(PendingTag::is_failing);
        let outstanding = self.handle.outstanding();
        message.feed(&mut self.handle, is_failing, until);
        if let Some(pending) = pending {
            pending.remaining += self.handle.outstanding() - outstanding;
        }
        if message.parts.is_none() {
            // This result is the least severe one, so the results of the parts decide.
            self.removed.extend(message.tag.map(|tag| Ack {
                tag,
                action: AckAction::Acknowledge,
                outcome: Outcome::Filtered,
            }));
            self.waiting_bytes -= message.size();
            self.waiting.pop_front();
        }
    }

    /// Removes the waiting messages for which `remove` returns true, and returns how many.
    fn remove(
        &mut self,
        mut remove: impl FnMut(&WaitingMessage) -> bool,
        outcome: &Outcome,
    ) -> usize {
        let (removed, waiting): (VecDeque<_>, _) =
            self.waiting.drain(..).partition(|message| remove(message));
        self.waiting = waiting;
        for message in &removed {
            self.waiting_bytes -= message.size();
            self.removed.extend(message.tag.map(|tag| Ack {
                tag,
                action: AckAction::Requeue,
                outcome: outcome.clone(),
            }));
            if *outcome != Outcome::Unavailable {
                let count = message.parts.as_ref().map_or(1, |parts| parts.len());
                let topic = message.envelope.topic.as_str().as_bytes();
                let bytes = message.envelope.payload.len();
                self.handle
                    .ends
                    .engine()
                    .discard_many(topic, count, bytes, outcome);
            }
        }
        removed.len()
    }

    /// Like [`SourceHandle::shed`].
    pub(super) fn shed(&mut self, keep: usize) -> usize {
        let shed_parts = if keep == 0 { self.handle.shed(0) } else { 0 };
        let mut seen = self.backlog() - self.waiting.len();
        let is_excess = |message: &WaitingMessage| {
            let may_drop = !message.is_reported && message.envelope.may_be_shed();
            seen += usize::from(may_drop);
            may_drop && seen > keep
        };
        shed_parts + self.remove(is_excess, &Outcome::Dropped(DropCause::QueueFull))
    }

    /// Like [`SourceHandle::recall`].
    pub(super) fn recall(&mut self) {
        self.handle.recall();
        self.remove(
            |message| message.envelope.is_kept_by_source(),
            &Outcome::Unavailable,
        );
    }

    /// Like [`SourceHandle::withdraw`].
    pub(super) fn withdraw(&mut self) {
        self.handle.withdraw();
        self.remove(|_| true, &Outcome::Unavailable);
    }

    /// Admits what fits, and counts the rest as lost unless the source sends it again.
    pub(super) fn release(mut self) {
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            let _: Poll<()> = self.poll_acks(&mut cx, &mut Vec::new(), true);
            let would_be_lost = |message: &WaitingMessage| !message.envelope.is_kept_by_source();
            if !self.can_feed() || !self.waiting.iter().any(would_be_lost) {
                break;
            }
        }
        let lost = self
            .handle
            .ends
            .engine()
            .lock()
            .core
            .controls
            .abandoned_outcome();
        self.remove(|message| !message.envelope.is_kept_by_source(), &lost);
    }
}

fn steps_on_thread(handle: &SourceHandle) -> u64 {
    let filter = handle
        .active
        .as_ref()
        .and_then(|active| active.filter.1.as_ref());
    filter.map_or(0, |filter| filter.steps_on_thread())
}

/// Orders the results of parts. The source gets the greatest one.
fn severity(ack: &Ack) -> impl Ord + use<> {
    let action = match ack.action {
        AckAction::Acknowledge => 0,
        AckAction::Reject => 1,
        AckAction::Requeue => 2,
    };
    let outcome = match classify(&ack.outcome) {
        OutcomeClass::Removed if ack.outcome == Outcome::Filtered => 0,
        OutcomeClass::NoSubscriber => 1,
        OutcomeClass::Delivered => 2,
        OutcomeClass::Removed => 3,
        OutcomeClass::Rejected(_)
        | OutcomeClass::Unavailable
        | OutcomeClass::Indeterminate
        | OutcomeClass::Uncertain => 4,
    };
    (action, outcome, Reverse(ack.outcome.reached()))
}
