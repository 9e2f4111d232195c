//! The end of a stream that receives messages or requests, and reports their results.
//!
//! | Limit | Bounds | When it is reached |
//! | --- | --- | --- |
//! | [`Window`] | The bytes on their way | The sender waits |
//! | [`MAX_BACKLOG`], and the window's size | What the target has not admitted | Reading pauses |
//! | [`Results::has_room`] | The outcomes and replies that are unsent | Reading pauses |
//! | [`Reservation`] and [`Turn`] | The memory and the number of large messages | Reading pauses |

mod large_messages;
mod results;
mod window;

use std::future::poll_fn;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::time::Instant;
use weida_broker::ReadError;
use weida_engine::{Ack, Envelope, SourceMode, Topic};

use self::large_messages::{Reservation, Turn};
use self::results::Results;
use self::window::Window;
use super::frame::{Frame, RefusalCode};
use super::inbox::{Arrived, Inbox};
use super::message;
use super::shares::PeerShare;
use super::stream::{LinkStream, StreamEnd};
use crate::errors::{BAD_NAME, EXPIRED};

/// The most messages that are read ahead of the target.
const MAX_BACKLOG: usize = 64;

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
    window: Window,
    results: Results,
    /// Only a hub reserves memory.
    reservation: Option<Reservation>,
    turn: Turn,
    was_suspended: bool,
    stop_code: Option<RefusalCode>,
}

impl LinkReceiver {
    pub(crate) fn new(stream: LinkStream, confirm: Confirm, share: PeerShare) -> Self {
        let now = Instant::now();
        Self {
            inbox: Inbox::new(now, stream.latency()),
            reservation: stream.connection().upload().map(Reservation::new),
            turn: Turn::new(Arc::clone(&share.large_messages)),
            window: Window::new(share),
            results: Results::new(confirm, now),
            stream,
            confirm,
            was_suspended: false,
            stop_code: None,
        }
    }

    /// Stops reading. The messages that the target has still get their results.
    pub(crate) fn stop(&mut self, code: RefusalCode) {
        self.stop_code.get_or_insert(code);
        self.reservation = None;
        self.turn.release();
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
            let window = self
                .window
                .size(self.stream.connection(), target.window_bytes());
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
            has_progressed |= self.results.collect(cx, target, now);
            // A route that closes discards its backlog, which would look like an admission.
            if !self.is_reading() {
                self.results.withdraw_unadmitted(target);
            }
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
        let is_done = self.results.is_done() && target.backlog() == 0;
        match self.stop_code {
            Some(code) if is_done => Poll::Ready(Ok(ReceiverEvent::Stopped(code))),
            _ => Poll::Pending,
        }
    }

    fn may_read(&mut self, cx: &mut Context<'_>, target: &dyn Target, window: u64) -> bool {
        let has_room = target.backlog() < MAX_BACKLOG
            && (target.backlog_bytes() as u64) < window
            && self.results.has_room()
            && self.poll_reserve(cx, target).is_ready();
        if !has_room {
            self.window.on_stalled(self.stream.connection());
            return false;
        }
        if !self.is_reading() {
            return false;
        }
        if self.inbox.has_incomplete() {
            return self.turn.poll_acquire(cx).is_ready();
        }
        self.turn.release();
        true
    }

    fn poll_reserve(&mut self, cx: &mut Context<'_>, target: &dyn Target) -> Poll<()> {
        let Some(reservation) = &mut self.reservation else {
            return Poll::Ready(());
        };
        reservation.poll_resize(cx, self.inbox.incomplete_bytes(), target.backlog_bytes())
    }

    /// Passes a complete message to the target, or refuses it.
    fn push(&mut self, arrived: Arrived, target: &mut dyn Target, now: Instant) {
        let number = arrived.number;
        let is_request = self.confirm == Confirm::Reply;
        self.stream.connection().count_message();
        let peer = self.stream.connection().peer();
        let Ok(mut envelope) = message::decode(&arrived.bytes.into(), peer, now) else {
            let error = if arrived.is_too_large {
                ReadError::TooLarge
            } else {
                ReadError::Malformed
            };
            return self.reject(number, Topic::default(), error, target, now);
        };
        // A request gets its error from the route. A message stays with its sender: as a dead
        // letter it would be acknowledged, and a replay would deliver it.
        if !is_request && !target.accepts(envelope.topic.as_str()) {
            if self.confirm != Confirm::State || message::is_state(&envelope) {
                self.results.refuse(number, BAD_NAME);
            }
            return;
        }
        if arrived.is_too_large || envelope.payload.len() > target.max_message_bytes() {
            return self.reject(number, envelope.topic, ReadError::TooLarge, target, now);
        }
        let is_expired = arrived.deadline.is_some_and(|deadline| deadline <= now);
        if is_expired && self.confirm != Confirm::State {
            return self.results.refuse(number, EXPIRED);
        }
        let confirm = if is_request && envelope.is_one_way {
            Confirm::Outcome
        } else {
            self.confirm
        };
        envelope.expires_at = arrived.expires_at;
        if confirm != Confirm::Reply {
            envelope.deliver_by = arrived.deadline;
            envelope.accepts_several_replies = false;
        }
        envelope.source_mode = SourceMode::redelivers_if(confirm == Confirm::Outcome);
        // An anonymous peer is an ordinary client, whose times are not trusted.
        if peer.is_some() {
            envelope.arrival = NonZeroU64::new(arrived.arrival);
        }
        let tag = self.results.expect(number, &envelope);
        target.push(tag, envelope);
    }

    /// Refuses a message that is too large or malformed.
    fn reject(
        &mut self,
        number: u64,
        topic: Topic,
        error: ReadError,
        target: &mut dyn Target,
        now: Instant,
    ) {
        // The sender keeps no such message, so the target records its loss.
        if self.confirm == Confirm::State {
            return target.reject(error, Some(Envelope::new(topic, Bytes::new(), now)));
        }
        self.results.refuse(number, error.code());
        target.reject(error, None);
    }

    /// Queues the frames that are due, and returns whether there were any.
    fn report(&mut self, target: &dyn Target, window: u64, now: Instant) -> bool {
        let before = self.stream.written;
        let renewal = self.window.renew(self.stream.read, window);
        if renewal.is_some() && self.inbox.has_incomplete() {
            target.report_progress();
        }
        self.results.send(&mut self.stream, renewal, now);
        self.stream.written > before
    }
}
