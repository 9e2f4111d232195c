//! Feeds a route that splits each message into parts.
//!
//! The parts enter the route through a second [`SourceHandle`] as ordinary messages, so the state
//! machine knows nothing of them. A message is split only when the route has admitted the parts
//! before it, which keeps the memory of a backlog proportional to what the sender has sent.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::{Context, Poll, Waker};

use slab::Slab;

use super::SourceHandle;
use crate::engine::Parts;
use crate::engine::ack::{Ack, AckAction, AckTag};
use crate::engine::state::{OutcomeClass, classify};
use crate::message::envelope::Envelope;
use crate::message::outcome::{DropCause, Outcome};

/// The most parts that are in the second handle's backlog.
const BATCH: usize = 64;

pub(super) struct Splitter {
    /// The handle for the parts. Their tags are indices of `unreported`.
    pub(super) handle: SourceHandle,
    waiting: VecDeque<WaitingMessage>,
    waiting_bytes: usize,
    unreported: Slab<PendingTag>,
    /// The results of messages that were removed from `waiting`.
    removed: Vec<Ack>,
}

/// A message with parts that `handle` has not received.
struct WaitingMessage {
    tag: Option<AckTag>,
    envelope: Envelope,
    /// The remaining parts, once the message has been split.
    parts: Option<Parts>,
}

/// A message whose source waits for the outcomes of all parts.
struct PendingTag {
    /// The source's tag, and the worst result so far.
    ack: Ack,
    /// The parts without an outcome, plus one while the message is in `waiting`.
    remaining: usize,
}

impl WaitingMessage {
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
            removed: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, tag: Option<AckTag>, envelope: Envelope) {
        let pending = tag.map(|tag| PendingTag {
            ack: Ack {
                tag,
                action: AckAction::Acknowledge,
                outcome: Outcome::Filtered,
            },
            remaining: 1,
        });
        let message = WaitingMessage {
            tag: pending.map(|pending| self.unreported.insert(pending) as AckTag),
            envelope,
            parts: None,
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

    pub(super) fn outstanding(&self) -> usize {
        self.unreported.len()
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
        loop {
            if may_feed && self.handle.backlog() == 0 {
                self.feed();
            }
            let _: Poll<()> = self.handle.poll_acks(cx, &mut acks);
            if !may_feed || self.handle.backlog() > 0 || self.waiting.is_empty() {
                break;
            }
        }
        for ack in acks.into_iter().chain(self.removed.drain(..)) {
            let index = ack.tag as usize;
            let pending = &mut self.unreported[index];
            if severity(&ack) > severity(&pending.ack) {
                pending.ack.action = ack.action;
                pending.ack.outcome = ack.outcome;
            }
            pending.remaining -= 1;
            if pending.remaining == 0 {
                out.push(self.unreported.remove(index).ack);
            }
        }
        if out.len() > acks_before || self.backlog() < backlog_before {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Passes the next parts of the first waiting message to `handle`.
    fn feed(&mut self) {
        let Some(message) = self.waiting.front_mut() else {
            return;
        };
        let parts = message.parts.get_or_insert_with(|| {
            let is_replay = self.handle.options.replay;
            let envelope = &message.envelope;
            let filter = self.handle.refresh_filter();
            let split = catch_unwind(AssertUnwindSafe(|| filter?.split(envelope, is_replay)));
            let parts = split.ok().flatten().filter(|parts| parts.len() > 0);
            // The filter decides on a message that it does not split like on any other.
            parts.unwrap_or_else(|| Box::new(std::iter::once(envelope.clone())))
        });
        let mut pushed = 0;
        for part in parts.take(BATCH) {
            let part = self.handle.filter(message.tag, part.into(), true);
            self.handle.enqueue(part);
            pushed += 1;
        }
        let is_done = parts.len() == 0;
        if let Some(tag) = message.tag {
            self.unreported[tag as usize].remaining += pushed - usize::from(is_done);
        }
        if is_done {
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
                let count = message.parts.as_ref().map_or(1, |parts| parts.len()) as u64;
                let bytes = message.envelope.payload.len() as u64;
                self.handle
                    .ends
                    .engine()
                    .discard_many(count, bytes, outcome);
            }
        }
        removed.len()
    }

    /// Like [`SourceHandle::shed`].
    pub(super) fn shed(&mut self, keep: usize) -> usize {
        let shed_parts = if keep == 0 { self.handle.shed(0) } else { 0 };
        let at_most_once = self.handle.settings().at_most_once;
        let mut seen = self.backlog() - self.waiting.len();
        let is_excess = |message: &WaitingMessage| {
            let may_drop = message.tag.is_none() && (at_most_once || message.envelope.at_most_once);
            seen += usize::from(may_drop);
            may_drop && seen > keep
        };
        shed_parts + self.remove(is_excess, &Outcome::Dropped(DropCause::QueueFull))
    }

    /// Like [`SourceHandle::recall`].
    pub(super) fn recall(&mut self) {
        self.handle.recall();
        self.remove(
            |message| message.envelope.redeliverable,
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
        let _: Poll<()> = self.poll_acks(&mut cx, &mut Vec::new(), true);
        let lost = Outcome::Dropped(DropCause::QueueFull);
        self.remove(|message| !message.envelope.redeliverable, &lost);
    }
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
