//! The two kinds of links, seen from us: those that bring messages and those that take them. [AMQP10 2.6]

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::amqp10::codec::{
    Condition, DeliveryState, Role, SenderSettleMode, Source, Target, Transfer,
};

/// Bytes from which on a message is not copied.
const WORTH_KEEPING: usize = 4 << 10;

/// A message that came whole. Whoever takes it says what became of it, also when its sender does not want to know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// Its number in the session.
    pub id: u32,
    /// Its sender forgot it already.
    pub settled: bool,
    /// 0 for a message as the standard knows it.
    pub format: u32,
    /// Its sections.
    pub message: Bytes,
    /// Its size, where it was [too large to be held](super::Connection::pass_over_above) and `message` is empty.
    pub passed_over_bytes: Option<usize>,
}

/// A part of a message that is never held whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The next bytes of its sections.
    pub bytes: Bytes,
    /// What follows.
    pub then: Then,
}

impl Part {
    /// One that only says what follows.
    #[must_use]
    pub const fn empty(then: Then) -> Self {
        let bytes = Bytes::new();
        Self { bytes, then }
    }
}

/// What follows a part of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Then {
    /// Another one.
    More,
    /// Nothing: it is whole.
    End,
    /// Nothing: its sender gives it up, and what there was is no message.
    Abort,
}

/// The name of a delivery that outlives its link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tag {
    /// At most 32 bytes, and no other delivery of the link has it.
    pub name: Bytes,
    /// The client knows it from an earlier life of the link.
    pub resumed: bool,
}

/// On what terms a link is accepted.
#[derive(Debug, Clone, PartialEq)]
pub struct Accepted {
    /// Where its messages come from, as we see it.
    pub source: Option<Source>,
    /// Where they go, as we see it.
    pub target: Option<Target>,
    /// Largest message, sections included. 0: none is stated, for links that take messages.
    pub max_message_bytes: usize,
    /// Messages that may be unsettled at once, for links that bring them.
    pub credit: u32,
    /// The settlement mode in our `attach`.
    pub snd_settle_mode: SenderSettleMode,
}

/// One link of a session.
#[derive(Debug)]
pub(super) enum Link {
    /// Asked for, and not answered.
    Asked {
        name: Box<str>,
        /// Which end the client is.
        role: Role,
        max_message_bytes: u64,
        /// Where a sender begins to count.
        count: u32,
    },
    /// It brings messages.
    In(Incoming),
    /// It takes them.
    Out(Outgoing),
    /// We detached it, and what the client sent before it knew is passed over.
    Ending,
}

/// A link that brings messages.
#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) name: Box<str>,
    /// Deliveries that began.
    pub(super) count: u32,
    /// Deliveries that may still begin.
    pub(super) credit: u32,
    /// Deliveries that are ours and unsettled.
    held: u32,
    window: u32,
    /// No more messages are wanted; those that were on their way still come.
    stopped: bool,
    /// Like `stopped`, but only until the route takes messages again.
    pub(super) paused: bool,
    max_message_bytes: usize,
    partial: Option<Partial>,
    /// Somebody wants to know of a message that grows beyond this.
    pub(super) watched_above: usize,
    /// Of a larger message only the size is kept.
    pub(super) max_held_bytes: usize,
    /// Whether up to another window of transfers is accepted without credit. RabbitMQ 3 does not
    /// subtract the transfers in transit from new credit.
    pub(super) tolerates_overdraft: bool,
    /// Of those that are held: their sender aborted or settled them after they were handed on.
    forgotten: Vec<u32>,
}

/// A message of which more is to come.
#[derive(Debug)]
struct Partial {
    id: u32,
    settled: bool,
    format: u32,
    bytes: BytesMut,
    /// Bytes that were handed on, where it is not held whole.
    passed: Option<usize>,
    /// Bytes that came, where they are too many to be held.
    passed_over: Option<usize>,
    /// What became of it, where that is known before its last frame.
    outcome: Option<DeliveryState>,
}

/// What a frame of a message led to.
#[derive(Debug)]
pub(super) enum Taken {
    /// More is to come, or it was given up.
    Nothing,
    /// It is whole.
    Whole(Delivery),
    /// More is to come, and it is larger now than is watched for.
    Grown,
    /// It is handed on in parts. With the last one comes its number and outcome, if that waited.
    Part(Part, Option<(u32, DeliveryState)>),
}

/// Why a link cannot go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Broken(pub(super) Condition, pub(super) &'static str);

impl Incoming {
    pub(super) fn new(name: Box<str>, accepted: &Accepted) -> Self {
        Self {
            name,
            count: 0,
            credit: accepted.credit,
            held: 0,
            window: accepted.credit,
            stopped: false,
            paused: false,
            tolerates_overdraft: false,
            max_message_bytes: accepted.max_message_bytes,
            partial: None,
            watched_above: usize::MAX,
            max_held_bytes: usize::MAX,
            forgotten: Vec::new(),
        }
    }

    /// Whether the next frame begins a delivery.
    pub(super) const fn is_between(&self) -> bool {
        self.partial.is_none()
    }

    /// Bytes of a message that has not come whole.
    pub(super) fn partial_bytes(&self) -> usize {
        self.partial.as_ref().map_or(0, |it| it.bytes.len())
    }

    /// Takes one frame of a message.
    pub(super) fn take(&mut self, transfer: &Transfer, mut part: Bytes) -> Result<Taken, Broken> {
        let mut partial = match self.partial.take() {
            Some(partial) => partial,
            None => self.begin(transfer)?,
        };
        if transfer.aborted {
            return Ok(match partial.passed {
                Some(_) => self.pass(partial, Part::empty(Then::Abort)),
                None => Taken::Nothing,
            });
        }
        // What is said last holds. [AMQP10 2.7.5]
        partial.settled |= transfer.settled == Some(true);
        let gone = partial.passed.or(partial.passed_over);
        let before = gone.unwrap_or(partial.bytes.len());
        let size = before.saturating_add(part.len());
        if size > self.max_message_bytes {
            let why = "message exceeds the link's max-message-size";
            return Err(Broken(Condition::MessageSizeExceeded, why));
        }
        if let Some(passed) = &mut partial.passed {
            *passed = size;
            let then = if transfer.more { Then::More } else { Then::End };
            return Ok(self.pass(partial, Part { bytes: part, then }));
        }
        if size > self.max_held_bytes {
            partial.passed_over = Some(size);
            (partial.bytes, part) = (BytesMut::new(), Bytes::new());
        }
        if transfer.more {
            let grew = partial.format == 0 && (before..size).contains(&self.watched_above);
            partial.bytes.extend_from_slice(&part);
            self.partial = Some(partial);
            return Ok(if grew { Taken::Grown } else { Taken::Nothing });
        }
        let message = match partial.bytes.is_empty() {
            // The common case: one frame. A short one would keep everything that was read with it.
            true if part.len() < WORTH_KEEPING => Bytes::copy_from_slice(&part),
            true => part,
            false => {
                partial.bytes.extend_from_slice(&part);
                partial.bytes.freeze()
            }
        };
        self.held += 1;
        Ok(Taken::Whole(Delivery {
            id: partial.id,
            settled: partial.settled,
            format: partial.format,
            message,
            passed_over_bytes: partial.passed_over,
        }))
    }

    fn pass(&mut self, partial: Partial, part: Part) -> Taken {
        if part.then == Then::More {
            self.partial = Some(partial);
            return Taken::Part(part, None);
        }
        if partial.settled || part.then == Then::Abort {
            self.forgotten.push(partial.id);
        }
        Taken::Part(part, partial.outcome.map(|state| (partial.id, state)))
    }

    /// Hands on what there is of a message, and from now on each frame of it.
    pub(super) fn take_beginning(&mut self) -> Option<Delivery> {
        let partial = self.partial.as_mut().filter(|it| it.passed.is_none())?;
        partial.passed = Some(partial.bytes.len());
        self.held += 1;
        Some(Delivery {
            id: partial.id,
            settled: partial.settled,
            format: partial.format,
            message: std::mem::take(&mut partial.bytes).freeze(),
            passed_over_bytes: None,
        })
    }

    /// Where the outcome of a delivery waits that is still coming. Many clients can't hear of one that they have not finished.
    pub(super) fn early_outcome(&mut self, id: u32) -> Option<&mut Option<DeliveryState>> {
        let coming = self.partial.as_mut().filter(|it| it.id == id)?;
        Some(&mut coming.outcome)
    }

    /// Whether its sender forgot a delivery since it was handed on. Asked once.
    pub(super) fn take_forgotten(&mut self, id: u32) -> bool {
        let at = self.forgotten.iter().position(|it| *it == id);
        at.map(|at| self.forgotten.swap_remove(at)).is_some()
    }

    fn begin(&mut self, transfer: &Transfer) -> Result<Partial, Broken> {
        let may_overdraw = self.tolerates_overdraft && self.held < self.window.saturating_mul(2);
        if self.credit == 0 && !may_overdraw {
            let why = "received a transfer without link credit";
            return Err(Broken(Condition::TransferLimitExceeded, why));
        }
        if transfer.resume {
            let why = "cannot resume a delivery: the link has no unsettled state";
            return Err(Broken(Condition::NotAllowed, why));
        }
        let (Some(id), Some(_)) = (transfer.delivery_id, &transfer.delivery_tag) else {
            let why = "the first transfer of a message requires delivery-id and delivery-tag";
            return Err(Broken(Condition::InvalidField, why));
        };
        self.credit = self.credit.saturating_sub(1);
        self.count = self.count.wrapping_add(1);
        Ok(Partial {
            id,
            settled: false,
            format: transfer.message_format.unwrap_or(0),
            bytes: BytesMut::new(),
            passed: None,
            passed_over: None,
            outcome: None,
        })
    }

    /// A delivery is settled; true when enough places are free to say so.
    pub(super) fn release(&mut self) -> bool {
        self.held = self.held.saturating_sub(1);
        self.renew()
    }

    /// What the client is told that it may still send.
    pub(super) const fn granted(&self) -> u32 {
        match self.stopped || self.paused {
            true => 0,
            false => self.credit,
        }
    }

    /// Grants nothing any more.
    pub(super) const fn stop(&mut self) {
        self.stopped = true;
    }

    /// Grants the places that are free; true when enough are to say so.
    pub(super) fn renew(&mut self) -> bool {
        if self.stopped || self.paused {
            return false;
        }
        let free = self.window.saturating_sub(self.held);
        let worth = free.saturating_sub(self.credit) >= self.window.div_ceil(2);
        if worth {
            self.credit = free;
        }
        worth
    }
}

/// A link that takes messages.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) name: Box<str>,
    pub(super) count: u32,
    pub(super) credit: u32,
    /// The client wants to know when there is nothing more.
    pub(super) drain: bool,
    pub(super) unsettled: usize,
    pub(super) max_message_bytes: u64,
    pub(super) sending: VecDeque<Sending>,
}

/// A message on its way, as far as the session's window let it go.
#[derive(Debug)]
pub(super) struct Sending {
    pub(super) id: u32,
    pub(super) settled: bool,
    pub(super) begun: bool,
    pub(super) rest: Bytes,
    /// What follows that.
    pub(super) then: Then,
    /// Nothing for one that goes with its link.
    pub(super) tag: Option<Tag>,
}

impl Outgoing {
    pub(super) const fn new(name: Box<str>, max_message_bytes: u64) -> Self {
        Self {
            name,
            count: 0,
            credit: 0,
            drain: false,
            unsettled: 0,
            max_message_bytes,
            sending: VecDeque::new(),
        }
    }

    /// The client says how many it takes, counted from what it knows of.
    pub(super) fn grant(&mut self, count: Option<u32>, credit: u32, drain: bool) {
        // Its count may be behind ours; what went meanwhile used up credit already.
        let behind = self.count.wrapping_sub(count.unwrap_or(0));
        self.credit = match i32::try_from(behind) {
            Ok(_) => credit.saturating_sub(behind),
            // Ahead of ours: it counts what never was.
            Err(_) => credit,
        };
        self.drain = drain;
    }
}

/// Whether this ends a delivery; partly received is no end.
pub(super) const fn is_terminal(state: &DeliveryState) -> bool {
    !matches!(
        state,
        DeliveryState::Received { .. } | DeliveryState::Transactional
    )
}
