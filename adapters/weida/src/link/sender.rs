//! The end of a stream that sends messages or requests, and receives their results.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};
use weida_core::Filter;

use super::fields::Malformed;
use super::frame::{CHUNK_BYTES, Frame, Verdict};
use super::inbox::Inbox;
use super::message::{Answer, Encoded};
use super::outbox::Outbox;
use super::stream::{LinkStream, StreamEnd};

/// The window until the receiver announces one, and the least that it announces.
pub(super) const MIN_WINDOW_BYTES: u64 = 32 << 10;

/// Bounds the time between blocks that are not full, which is an eighth of the round trip.
const MIN_BLOCK_INTERVAL: Duration = Duration::from_millis(1);
const MAX_BLOCK_INTERVAL: Duration = Duration::from_millis(25);

/// The settings of a [`LinkSender`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SendOptions {
    pub(crate) compress: bool,
    /// How long a message may wait for its block to fill.
    pub(crate) max_delay: Duration,
    /// The size limit for replies, on a stream of requests.
    pub(crate) max_reply_bytes: Option<usize>,
}

/// An event of a [`LinkSender`].
pub(crate) enum SenderEvent<T> {
    /// A block has left the outbox, and the messages with these numbers have begun.
    Sent(Range<u64>),
    /// The receiver has read a further part of a large message.
    Progress,
    /// The receiver has finished with the messages that have these numbers and tokens.
    Settled(Range<u64>, Vec<T>, Verdict),
    Answered(Answer),
    /// See [`Frame::Resync`].
    Resync(u64),
    Filters(Vec<Filter>),
    /// See [`Frame::Retire`].
    Retire,
}

/// Sends messages, and keeps a token for each one that waits for its result.
pub(crate) struct LinkSender<T> {
    pub(crate) stream: LinkStream,
    pub(crate) options: SendOptions,
    outbox: Outbox<Option<T>>,
    replies: Inbox,
    unsettled: BTreeMap<u64, T>,
    next_number: u64,
    /// The value of `stream.written` at which no further block may begin.
    limit: u64,
    /// Runs while the outbox waits for more messages.
    delay: Option<Pin<Box<Sleep>>>,
    block_interval: Duration,
    next_block_at: Instant,
    next_block: Pin<Box<Sleep>>,
    /// The value of `stream.written` after the last block that left a message incomplete.
    last_chunk_end: u64,
}

impl<T> LinkSender<T> {
    pub(crate) fn new(stream: LinkStream, options: SendOptions) -> Self {
        let now = Instant::now();
        let latency = stream.latency();
        let mut sender = Self {
            replies: Inbox::new(now, latency),
            stream,
            options,
            outbox: Outbox::new(now),
            unsettled: BTreeMap::new(),
            next_number: 0,
            limit: MIN_WINDOW_BYTES,
            delay: None,
            block_interval: (latency / 4).clamp(MIN_BLOCK_INTERVAL, MAX_BLOCK_INTERVAL),
            next_block_at: now,
            next_block: Box::pin(sleep(Duration::ZERO)),
            last_chunk_end: 0,
        };
        sender.send_clock();
        sender
    }

    /// Tells the receiver the time against which it measures the delay of later messages.
    pub(crate) fn send_clock(&mut self) {
        self.stream
            .send(&Frame::Clock(self.outbox.clock(Instant::now())));
    }

    /// Queues a message. It needs a token if the receiver reports its result.
    pub(crate) fn push(&mut self, message: Encoded, token: Option<T>) {
        if self.outbox.is_empty() && !self.options.max_delay.is_zero() {
            self.delay = Some(Box::pin(sleep(self.options.max_delay)));
        }
        // A message must not expire for the sake of a batch.
        let is_urgent = self
            .delay
            .as_ref()
            .zip(message.expires_at.into_iter().chain(message.deadline).min())
            .is_some_and(|(delay, at)| at < delay.deadline() + self.options.max_delay);
        self.outbox.push(message, token);
        if is_urgent || !self.outbox.has_room() {
            self.end_delay();
        }
    }

    /// Sends the queued messages without waiting for more.
    pub(crate) fn end_delay(&mut self) {
        self.delay = None;
    }

    /// Returns whether the caller should push more. Messages are better off waiting at their
    /// source, where they can expire or be dropped.
    pub(crate) const fn has_room(&self) -> bool {
        self.outbox.has_room()
    }

    pub(crate) const fn unsent_bytes(&self) -> usize {
        self.outbox.bytes()
    }

    /// Returns the number of messages that have not begun, or wait for their result.
    pub(crate) fn pending(&self) -> usize {
        self.outbox.len() + self.unsettled.len()
    }

    /// Returns whether all messages have been sent and have their results.
    pub(crate) fn is_idle(&self) -> bool {
        self.outbox.is_empty() && self.unsettled.is_empty()
    }

    /// Takes out the tokens among `numbers` for which `is_taken` returns true.
    pub(crate) fn take_sent(
        &mut self,
        numbers: Range<u64>,
        is_taken: impl Fn(&T) -> bool,
    ) -> impl Iterator<Item = (u64, T)> {
        self.unsettled
            .extract_if(numbers, move |_, token| is_taken(token))
    }

    /// Removes the messages that have not begun, and returns their tokens.
    pub(crate) fn take_unsent(&mut self) -> Vec<T> {
        self.end_delay();
        self.outbox.take_unsent().into_iter().flatten().collect()
    }

    /// Returns the stream, the tokens of the sent messages without a result, and the other tokens.
    pub(crate) fn into_parts(mut self) -> (LinkStream, Vec<T>, Vec<T>) {
        let unsent = self.take_unsent();
        (self.stream, self.unsettled.into_values().collect(), unsent)
    }

    /// Sends and receives until the next event.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<SenderEvent<T>, StreamEnd> {
        poll_fn(|cx| {
            while let Poll::Ready(frame) = self.stream.poll_frame(cx) {
                if let Some(event) = self.handle(frame?)? {
                    return Poll::Ready(Ok(event));
                }
            }
            let first = self.next_number;
            ready!(self.poll_send(cx));
            Poll::Ready(Ok(SenderEvent::Sent(first..self.next_number)))
        })
        .await
    }

    /// Sends one block.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.stream.poll_flush(cx));
        if let Some(delay) = &mut self.delay {
            ready!(delay.as_mut().poll(cx));
            self.end_delay();
        }
        if self.outbox.is_empty() || self.stream.written >= self.limit {
            return Poll::Pending;
        }
        let now = Instant::now();
        if now < self.next_block_at && self.should_gather() {
            if self.next_block.deadline() != self.next_block_at {
                self.next_block.as_mut().reset(self.next_block_at);
            }
            ready!(self.next_block.as_mut().poll(cx));
        }
        ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
        let mut block = Vec::with_capacity(self.outbox.bytes().min(CHUNK_BYTES) + 64);
        self.outbox.fill(&mut block, now, |token| {
            if let Some(token) = token {
                self.unsettled.insert(self.next_number, token);
            }
            self.next_number += 1;
        });
        self.stream.send_block(&block, self.options.compress);
        self.next_block_at = now + self.block_interval;
        if self.outbox.has_incomplete() {
            self.last_chunk_end = self.stream.written;
        }
        Poll::Ready(())
    }

    /// Returns whether the next block should wait briefly for more messages.
    ///
    /// A block costs a packet, a reply and a flush of the compressor, whatever its size. As in
    /// Nagle's algorithm (RFC 896), a source that waits for each result is never delayed.
    fn should_gather(&self) -> bool {
        let carries_requests = self.options.max_reply_bytes.is_some();
        !carries_requests && !self.unsettled.is_empty() && self.outbox.bytes() < CHUNK_BYTES
    }

    fn handle(&mut self, frame: Frame) -> Result<Option<SenderEvent<T>>, Malformed> {
        Ok(match frame {
            Frame::Outcome {
                first,
                count,
                verdict,
            } => {
                let numbers = first..first.saturating_add(count);
                let settled = self.take_sent(numbers.clone(), |_| true);
                let tokens = settled.map(|(_, token)| token).collect();
                Some(SenderEvent::Settled(numbers, tokens, verdict))
            }
            Frame::Window { read, size } => {
                // More than the line holds would only queue in the transport, where no small
                // message can pass it.
                let congestion_window = self
                    .stream
                    .connection()
                    .stats()
                    .map_or(0, |stats| stats.path.cwnd);
                let useful = congestion_window.saturating_mul(3).max(MIN_WINDOW_BYTES);
                self.limit = read.saturating_add(size.min(useful));
                (1..=self.last_chunk_end)
                    .contains(&read)
                    .then_some(SenderEvent::Progress)
            }
            Frame::Resync(token) => Some(SenderEvent::Resync(token)),
            Frame::Filters(filters) => Some(SenderEvent::Filters(filters)),
            Frame::Retire => Some(SenderEvent::Retire),
            frame => self.receive_reply(frame)?,
        })
    }

    fn receive_reply(&mut self, frame: Frame) -> Result<Option<SenderEvent<T>>, Malformed> {
        let max_bytes = self.options.max_reply_bytes.ok_or(Malformed)?;
        let now = Instant::now();
        let Some(arrived) = self.replies.receive(frame, max_bytes, now)? else {
            return Ok(None);
        };
        let mut answer =
            Answer::decode(&arrived.bytes.into(), self.stream.connection().peer(), now)?;
        answer
            .reply
            .take_if(|reply| arrived.is_too_large || reply.payload.len() > max_bytes);
        Ok(Some(SenderEvent::Answered(answer)))
    }
}
