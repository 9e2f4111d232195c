//! The results that a receiver waits for, and those that it has yet to send.

use std::collections::{HashSet, VecDeque};
use std::task::{Context, Poll};

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, SelectAll};
use tokio::time::Instant;
use weida::codes;
use weida_engine::{Ack, AckAction, Envelope, Level, Outcome};

use super::{Confirm, Target};
use crate::errors::{rejection_code, request_code};
use crate::link::frame::{CHUNK_BYTES, Frame, RefusalCode, Verdict};
use crate::link::message::{self, Answer};
use crate::link::outbox::Outbox;
use crate::link::stream::LinkStream;

/// No message is read while this many outcomes, or this many bytes of replies, are unsent.
const MAX_UNSENT_VERDICTS: usize = 64;
const MAX_UNSENT_REPLY_BYTES: usize = 2 << 20;

/// The results of one stream's messages, by their numbers.
pub(super) struct Results {
    confirm: Confirm,
    /// The number of messages whose result the target has yet to report.
    outstanding: usize,
    /// With [`Confirm::Receipt`], the messages in the target's backlog.
    unadmitted: VecDeque<u64>,
    /// With [`Confirm::Reply`], the outstanding messages that get an outcome instead.
    one_way: HashSet<u64>,
    acks: Vec<Ack>,
    verdicts: Vec<(u64, Verdict)>,
    replies: Outbox<()>,
    later_replies: SelectAll<BoxStream<'static, Answer>>,
}

impl Results {
    pub(super) fn new(confirm: Confirm, now: Instant) -> Self {
        Self {
            confirm,
            outstanding: 0,
            unadmitted: VecDeque::new(),
            one_way: HashSet::new(),
            acks: Vec::new(),
            verdicts: Vec::new(),
            replies: Outbox::new(now),
            later_replies: SelectAll::new(),
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.verdicts.len() < MAX_UNSENT_VERDICTS && self.replies.bytes() < MAX_UNSENT_REPLY_BYTES
    }

    /// Returns whether every outcome and every first reply has been sent.
    pub(super) fn is_done(&self) -> bool {
        self.outstanding == 0 && self.verdicts.is_empty() && self.replies.is_empty()
    }

    /// Records a message that does not reach the target.
    pub(super) fn refuse(&mut self, number: u64, code: RefusalCode) {
        self.verdicts.push((number, Err(code)));
    }

    /// Records a message for the target, and returns the tag under which that reports its result.
    pub(super) fn expect(&mut self, number: u64, envelope: &Envelope) -> Option<u64> {
        match self.confirm {
            Confirm::State => {
                if message::is_state(envelope) {
                    self.verdicts.push((number, Ok(Level::Receipt)));
                }
                None
            }
            Confirm::Receipt => {
                self.unadmitted.push_back(number);
                None
            }
            Confirm::Outcome | Confirm::Reply => {
                if self.confirm == Confirm::Reply && envelope.is_one_way {
                    self.one_way.insert(number);
                }
                self.outstanding += 1;
                Some(number)
            }
        }
    }

    /// Takes the results that the target has, and returns whether anything has changed.
    pub(super) fn collect(
        &mut self,
        cx: &mut Context<'_>,
        target: &mut dyn Target,
        now: Instant,
    ) -> bool {
        let mut acks = std::mem::take(&mut self.acks);
        let has_progressed = target.poll_acks(cx, &mut acks).is_ready();
        self.outstanding -= acks.len();
        for ack in acks.drain(..) {
            if self.confirm == Confirm::Reply && !self.one_way.remove(&ack.tag) {
                self.answer(ack, now);
            } else {
                self.verdicts.push((ack.tag, verdict(&ack)));
            }
        }
        self.acks = acks;
        let admitted = self.unadmitted.len().saturating_sub(target.backlog());
        for number in self.unadmitted.drain(..admitted) {
            self.verdicts.push((number, Ok(Level::Receipt)));
        }
        while self.replies.bytes() < MAX_UNSENT_REPLY_BYTES
            && let Poll::Ready(Some(answer)) = self.later_replies.poll_next_unpin(cx)
        {
            self.replies.push(answer.encode(now), ());
        }
        has_progressed
    }

    /// Takes back the messages that wait for a receipt. Their sender then sends them again.
    pub(super) fn withdraw_unadmitted(&mut self, target: &mut dyn Target) {
        if !self.unadmitted.is_empty() {
            target.withdraw();
            self.unadmitted.clear();
        }
    }

    fn answer(&mut self, ack: Ack, now: Instant) {
        let number = ack.tag;
        let Outcome::Reply(reply) = ack.outcome else {
            let verdict = ack
                .outcome
                .reached()
                .ok_or_else(|| request_code(&ack.outcome));
            return self.verdicts.push((number, verdict));
        };
        let more = reply.more.take();
        let first = Answer {
            number,
            reply: Some(reply),
            is_last: more.is_none(),
        };
        self.replies.push(first.encode(now), ());
        if let Some(more) = more {
            let replies = more.map(Some).chain(futures_util::stream::iter([None]));
            let answers = replies.map(move |reply| Answer {
                number,
                is_last: reply.is_none(),
                reply,
            });
            self.later_replies.push(answers.boxed());
        }
    }

    /// Queues the outcomes, then `window`, and then the next replies.
    pub(super) fn send(&mut self, stream: &mut LinkStream, window: Option<Frame>, now: Instant) {
        let mut block = Vec::new();
        self.verdicts.sort_unstable_by_key(|(number, _)| *number);
        for range in self.verdicts.chunk_by(|a, b| a.0 + 1 == b.0 && a.1 == b.1) {
            let (first, verdict) = range[0];
            let outcome = Frame::Outcome {
                first,
                count: range.len() as u64,
                verdict,
            };
            outcome.encode(&mut block);
            if block.len() >= CHUNK_BYTES {
                stream.send_block(&block, false);
                block.clear();
            }
        }
        self.verdicts.clear();
        if let Some(window) = window {
            window.encode(&mut block);
        }
        stream.send_block(&block, false);
        block.clear();
        self.replies.fill(&mut block, now, |()| {});
        // The route that sends the requests decides on compression for both directions.
        stream.send_block(&block, stream.is_peer_compressing());
    }
}

fn verdict(ack: &Ack) -> Verdict {
    match ack.action {
        // A message that the route filtered or dead-lettered has reached no level.
        AckAction::Acknowledge => Ok(ack.outcome.reached().unwrap_or(Level::Accepted)),
        AckAction::Reject => Err(rejection_code(&ack.outcome)),
        AckAction::Requeue => Err(codes::CANCELED),
    }
}
