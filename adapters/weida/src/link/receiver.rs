//! The end of a stream that receives messages or requests, and reports their results.

use std::collections::{HashSet, VecDeque};
use std::future::poll_fn;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, SelectAll};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::PollSemaphore;
use weida::codes;
use weida::relay::{UPLOAD_RETRY, Upload};
use weida_broker::ReadError;
use weida_engine::{Ack, AckAction, Envelope, Level, Outcome, SourceMode};

use super::frame::{CHUNK_BYTES, Frame, RefusalCode, Verdict};
use super::inbox::{Arrived, Inbox};
use super::message::{self, Answer};
use super::outbox::Outbox;
use super::sender::MIN_WINDOW_BYTES;
use super::shares::PeerShare;
use super::stream::{LinkStream, StreamEnd};
use crate::errors::{BAD_NAME, EXPIRED, rejection_code, request_code};

/// The most messages that are read ahead of the target.
const MAX_BACKLOG: usize = 64;

/// The largest window, which is that of a QUIC stream.
const MAX_WINDOW_BYTES: u64 = 1 << 20;

/// The window is renewed after this many bytes.
const WINDOW_STEP_BYTES: u64 = 8 << 10;

/// No request is read while this many bytes of replies are unsent.
const MAX_UNSENT_REPLY_BYTES: usize = 2 << 20;

/// The confirmation that a receiver sends for each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirm {
    /// Nothing, except the receipt of a message that is [state](message::is_state).
    State,
    /// That the target has admitted it.
    Receipt,
    /// Its outcome at the target.
    Outcome,
    /// Its replies.
    Reply,
}

/// A route or queue that takes the messages of a stream. The methods are those of a
/// [`SourceHandle`](weida_engine::SourceHandle).
pub(crate) trait Target: Send {
    fn push(&mut self, tag: Option<u64>, envelope: Envelope);

    /// Returns whether the sender may use `topic`, and records a refusal.
    fn accepts(&self, _topic: &str) -> bool {
        true
    }

    /// Records a message that is too large or malformed. `lost` has its known parts if the sender
    /// does not keep it.
    fn reject(&mut self, error: ReadError, lost: Option<Envelope>);

    fn poll_acks(&mut self, cx: &mut Context<'_>, acks: &mut Vec<Ack>) -> Poll<()>;

    fn backlog(&self) -> usize;

    fn backlog_bytes(&self) -> usize;

    fn max_message_bytes(&self) -> usize;

    /// Returns this stream's share of the memory for reading ahead.
    fn window_bytes(&self) -> usize;

    fn is_suspended(&self) -> bool {
        false
    }

    fn report_progress(&self) {}

    fn withdraw(&mut self) {}
}

/// An event of a [`LinkReceiver`].
pub(crate) enum ReceiverEvent {
    /// See [`Frame::HasState`].
    HasState,
    /// See [`Frame::Retire`].
    Retire,
    /// The target has become suspended.
    Suspended,
    /// The receiver was stopped with this code, and has reported all results.
    Stopped(RefusalCode),
}

/// Passes the messages of a stream to a [`Target`], and reads only while that has room.
pub(crate) struct LinkReceiver {
    pub(crate) stream: LinkStream,
    confirm: Confirm,
    inbox: Inbox,
    share: PeerShare,
    large_messages: PollSemaphore,
    large_permit: Option<OwnedSemaphorePermit>,
    /// The memory for large messages, from their first frame until the target has admitted them. Only
    /// a hub reserves it.
    upload: Option<Box<dyn Upload>>,
    reserved_bytes: usize,
    upload_retry: Option<Pin<Box<Sleep>>>,
    /// The number of messages whose result the target has yet to report.
    outstanding: usize,
    /// With [`Confirm::Receipt`], the numbers of the messages in the target's backlog.
    unadmitted: VecDeque<u64>,
    /// With [`Confirm::Reply`], the outstanding messages that get an outcome instead.
    one_way: HashSet<u64>,
    acks: Vec<Ack>,
    verdicts: Vec<(u64, Verdict)>,
    replies: Outbox<()>,
    later_replies: SelectAll<BoxStream<'static, Answer>>,
    /// The value of `stream.read` at which the window is renewed.
    renew_at: u64,
    was_suspended: bool,
    stop_code: Option<RefusalCode>,
}

impl LinkReceiver {
    pub(crate) fn new(stream: LinkStream, confirm: Confirm, share: PeerShare) -> Self {
        let now = Instant::now();
        Self {
            inbox: Inbox::new(now, stream.latency()),
            upload: stream.connection().upload(),
            reserved_bytes: 0,
            upload_retry: None,
            stream,
            confirm,
            large_messages: PollSemaphore::new(Arc::clone(&share.large_messages)),
            share,
            large_permit: None,
            outstanding: 0,
            unadmitted: VecDeque::new(),
            one_way: HashSet::new(),
            acks: Vec::new(),
            verdicts: Vec::new(),
            replies: Outbox::new(now),
            later_replies: SelectAll::new(),
            renew_at: 0,
            was_suspended: false,
            stop_code: None,
        }
    }

    /// Stops reading. The messages that the target has still get their results.
    pub(crate) fn stop(&mut self, code: RefusalCode) {
        self.stop_code.get_or_insert(code);
        self.upload = None;
        self.large_permit = None;
    }

    pub(crate) const fn is_reading(&self) -> bool {
        self.stop_code.is_none()
    }

    /// Receives and reports until the next event.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn next(
        &mut self,
        target: &mut dyn Target,
    ) -> Result<ReceiverEvent, StreamEnd> {
        poll_fn(|cx| self.poll_next(cx, target)).await
    }

    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        target: &mut dyn Target,
    ) -> Poll<Result<ReceiverEvent, StreamEnd>> {
        // The sender sends the unread messages again, unless it expects no confirmation.
        if self.confirm != Confirm::State && self.stream.poll_lost(cx) {
            return Poll::Ready(Err(StreamEnd::Lost));
        }
        loop {
            let budget = ready!(tokio::task::coop::poll_proceed(cx));
            // A peer that reads no results must not make them pile up.
            let is_flushed = self.stream.poll_flush(cx).is_ready();
            let mut has_progressed = false;
            let now = Instant::now();
            let window = self.window(target);
            while is_flushed
                && self.may_read(cx, target, window)
                && let Poll::Ready(frame) = self.stream.poll_frame(cx)
            {
                has_progressed = true;
                match frame? {
                    Frame::HasState => return Poll::Ready(Ok(ReceiverEvent::HasState)),
                    Frame::Retire => return Poll::Ready(Ok(ReceiverEvent::Retire)),
                    frame => {
                        if let Some(arrived) =
                            self.inbox.receive(frame, target.max_message_bytes(), now)?
                        {
                            self.push(arrived, target, now);
                        }
                    }
                }
            }
            has_progressed |= self.collect_results(cx, target, now);
            if is_flushed {
                has_progressed |= self.report(target, window, now);
            }
            let was_suspended = std::mem::replace(&mut self.was_suspended, target.is_suspended());
            if self.was_suspended && !was_suspended {
                return Poll::Ready(Ok(ReceiverEvent::Suspended));
            }
            if !has_progressed {
                break;
            }
            budget.made_progress();
        }
        let is_done = self.outstanding == 0
            && target.backlog() == 0
            && self.verdicts.is_empty()
            && self.replies.is_empty();
        match self.stop_code {
            Some(code) if is_done => Poll::Ready(Ok(ReceiverEvent::Stopped(code))),
            _ => Poll::Pending,
        }
    }

    fn window(&self, target: &dyn Target) -> u64 {
        let connection = self.stream.connection();
        let streams = self.stream_count();
        connection.set_window_shares(streams);
        // The streams share only half, so that stalled routes cannot use the window up.
        let of_connection = connection.receive_window() / 2 / streams;
        of_connection
            .min(target.window_bytes() as u64)
            .clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES)
    }

    fn stream_count(&self) -> u64 {
        self.share.of_peer.shares() as u64
    }

    /// Adjusts the reservation for large messages, and returns whether the stream may be read.
    fn reserve(&mut self, cx: &mut Context<'_>, target: &dyn Target) -> bool {
        let Some(upload) = &mut self.upload else {
            return true;
        };
        let incomplete_bytes = self.inbox.incomplete_bytes();
        let held_bytes = incomplete_bytes + target.backlog_bytes();
        let bytes = held_bytes.min(self.reserved_bytes).max(incomplete_bytes);
        if bytes == self.reserved_bytes || upload.try_resize_in_turn(bytes) {
            self.reserved_bytes = bytes;
            self.upload_retry = None;
            return true;
        }
        let retry = self.upload_retry.insert(Box::pin(sleep(UPLOAD_RETRY)));
        let _: Poll<()> = retry.as_mut().poll(cx);
        false
    }

    fn may_read(&mut self, cx: &mut Context<'_>, target: &dyn Target, window: u64) -> bool {
        let has_room = target.backlog() < MAX_BACKLOG
            && (target.backlog_bytes() as u64) < window
            && self.verdicts.len() < MAX_BACKLOG
            && self.replies.bytes() < MAX_UNSENT_REPLY_BYTES;
        if !has_room || !self.reserve(cx, target) {
            // What the sender has sent stays unread, and must leave room for the other streams.
            let window = 2 * MIN_WINDOW_BYTES * (self.stream_count() + 1);
            self.stream.connection().request_window(window);
            return false;
        }
        if !self.is_reading() {
            return false;
        }
        if !self.inbox.has_incomplete() {
            self.large_permit = None;
            return true;
        }
        if self.large_permit.is_none()
            && let Poll::Ready(permit) = self.large_messages.poll_acquire(cx)
        {
            self.large_permit = permit;
        }
        self.large_permit.is_some()
    }

    fn push(&mut self, arrived: Arrived, target: &mut dyn Target, now: Instant) {
        let number = arrived.number;
        self.stream.connection().count_message();
        let peer = self.stream.connection().peer();
        let mut envelope = match message::decode(&arrived.bytes.into(), peer, now) {
            // A request gets its error from the route. A message stays with its sender: as a dead
            // letter it would be acknowledged, and a replay would deliver it.
            Ok(envelope)
                if self.confirm != Confirm::Reply && !target.accepts(envelope.topic.as_str()) =>
            {
                if self.confirm != Confirm::State || message::is_state(&envelope) {
                    self.verdicts.push((number, Err(BAD_NAME)));
                }
                return;
            }
            Ok(envelope)
                if !arrived.is_too_large
                    && envelope.payload.len() <= target.max_message_bytes() =>
            {
                envelope
            }
            decoded => {
                let error = if arrived.is_too_large || decoded.is_ok() {
                    ReadError::TooLarge
                } else {
                    ReadError::Malformed
                };
                let topic = decoded.map(|envelope| envelope.topic).unwrap_or_default();
                if self.confirm == Confirm::State {
                    return target.reject(error, Some(Envelope::new(topic, Bytes::new(), now)));
                }
                self.verdicts.push((number, Err(error.code())));
                return target.reject(error, None);
            }
        };
        if self.confirm != Confirm::State
            && arrived.deadline.is_some_and(|deadline| deadline <= now)
        {
            return self.verdicts.push((number, Err(EXPIRED)));
        }
        envelope.expires_at = arrived.expires_at;
        let mut confirm = self.confirm;
        if confirm == Confirm::Reply && envelope.is_one_way {
            confirm = Confirm::Outcome;
            self.one_way.insert(number);
        }
        if confirm != Confirm::Reply {
            envelope.deliver_by = arrived.deadline;
        }
        envelope.source_mode = SourceMode::redelivers_if(confirm == Confirm::Outcome);
        envelope.accepts_several_replies &= confirm == Confirm::Reply;
        // An anonymous peer is an ordinary client, whose times are not trusted.
        if peer.is_some() {
            envelope.arrival = NonZeroU64::new(arrived.arrival);
        }
        match self.confirm {
            Confirm::State => {
                if message::is_state(&envelope) {
                    self.verdicts.push((number, Ok(Level::Receipt)));
                }
                target.push(None, envelope);
            }
            Confirm::Receipt => {
                self.unadmitted.push_back(number);
                target.push(None, envelope);
            }
            Confirm::Outcome | Confirm::Reply => {
                self.outstanding += 1;
                target.push(Some(number), envelope);
            }
        }
    }

    /// Takes the results that the target has, and returns whether anything has changed.
    fn collect_results(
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
        // A route that closes discards its backlog, which would look like an admission.
        if !self.is_reading() && !self.unadmitted.is_empty() {
            target.withdraw();
            self.unadmitted.clear();
        }
        while self.replies.bytes() < MAX_UNSENT_REPLY_BYTES
            && let Poll::Ready(Some(answer)) = self.later_replies.poll_next_unpin(cx)
        {
            self.replies.push(answer.encode(now), ());
        }
        has_progressed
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

    /// Queues the frames that are due, and returns whether there were any.
    fn report(&mut self, target: &dyn Target, window: u64, now: Instant) -> bool {
        let before = self.stream.written;
        let mut block = Vec::new();
        self.verdicts.sort_unstable_by_key(|(number, _)| *number);
        for range in self.verdicts.chunk_by(|a, b| a.0 + 1 == b.0 && a.1 == b.1) {
            let (first, verdict) = range[0];
            Frame::Outcome {
                first,
                count: range.len() as u64,
                verdict,
            }
            .encode(&mut block);
            if block.len() >= CHUNK_BYTES {
                self.stream.send_block(&block, false);
                block.clear();
            }
        }
        self.verdicts.clear();
        if self.stream.read >= self.renew_at {
            self.renew_at = self.stream.read + WINDOW_STEP_BYTES;
            Frame::Window {
                read: self.stream.read,
                size: window,
            }
            .encode(&mut block);
            if self.inbox.has_incomplete() {
                target.report_progress();
            }
        }
        self.stream.send_block(&block, false);
        block.clear();
        self.replies.fill(&mut block, now, |()| {});
        // The route that sends the requests decides on compression for both directions.
        self.stream
            .send_block(&block, self.stream.is_peer_compressing());
        self.stream.written > before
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
