//! Bodies of one client that go into their routes while they are still coming. [amqp 4]
//!
//! The loop of the connection writes and never waits. What no route has read counts as held, so that session windows stay closed: that is
//! the bound of all pipes together.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use futures_util::task::AtomicWaker;
use tokio::time::Instant;
use weida_bridge::body::Length;
use weida_bridge::{DropCause, Outcome};

use super::{Inlets, Settled};
use crate::amqp10::codec::Unpacker;
use crate::amqp10::state::{Connection, LinkId, Part, Then};
use crate::bridge::message::{ENCODED, rejected};

/// A piece of this size grows no more. Buffers that grow to a MiB leave the allocator with many times that.
const PIECE_BYTES: usize = 16 << 10;

/// The body that is coming, and what is unread of earlier ones. One comes at a time: links share their windows, so a body that nobody
/// reads yet would stop the one that its reader waits for.
#[derive(Default)]
pub(super) struct Pipes {
    open: Option<(LinkId, Writer)>,
    /// The largest message of its route.
    max_bytes: usize,
    level: Arc<Level>,
}

/// What is in all of them.
#[derive(Default)]
struct Level {
    bytes: AtomicUsize,
    fell: AtomicBool,
    connection: AtomicWaker,
}

struct Pipe {
    state: Mutex<State>,
    level: Arc<Level>,
}

#[derive(Default)]
struct State {
    pieces: VecDeque<Bytes>,
    /// Behind those. Copied: frames of one byte would each keep all that was read with them.
    payload: BytesMut,
    /// Nothing more is written; true when that is because the body is whole.
    end: Option<bool>,
    reader: Option<Waker>,
}

struct Writer(Arc<Pipe>, Unpacker);

struct Reader(Arc<Pipe>);

impl Inlets {
    /// A message has grown large: it goes into its route now, if that has a place for such a one.
    pub(crate) fn grown(&mut self, link: LinkId, connection: &mut Connection, now: Instant) {
        let Some(lane) = self.lanes.get(&(link, 0)) else {
            return;
        };
        let inlet = &lane.inlet;
        let streaming = inlet.streaming().filter(|_| self.pipes.open.is_none());
        let Some(place) = streaming.and_then(|it| it.place()) else {
            return;
        };
        let Some(mut delivery) = connection.take_beginning(link) else {
            return;
        };
        self.sender.metrics.received.inc();
        let mut bytes = std::mem::take(&mut delivery.message);
        let Ok((unpacker, head)) = Unpacker::begin(
            &mut bytes,
            inlet.config.table.body == crate::amqp10::config::Body::Text,
        ) else {
            lane.source
                .discard(bytes.len(), &Outcome::Dropped(DropCause::BadPayload));
            return self.settled.push_back(Settled {
                link,
                delivery,
                state: rejected(DropCause::BadPayload),
                reply: None,
            });
        };
        delivery.message = Bytes::copy_from_slice(&head);
        let pipe = Arc::new(Pipe {
            state: Mutex::default(),
            level: Arc::clone(&self.pipes.level),
        });
        let length = Length::AtMost(inlet.config.route.max_message_bytes);
        let body = place.body(length, Reader(Arc::clone(&pipe)));
        let is_encoded = unpacker.is_encoded();
        self.pipes.open = Some((link, Writer(pipe, unpacker)));
        self.pipes.max_bytes = inlet.config.route.max_message_bytes;
        let then = Then::More;
        self.part(link, Part { bytes, then });
        self.push((link, 0), delivery, now, |envelope| {
            body.into_envelope(envelope);
            if is_encoded {
                envelope.content_type = Some(ENCODED.into());
            }
        });
    }

    /// More of such a message came. Where its end is known already, that is passed over.
    pub(crate) fn part(&mut self, link: LinkId, part: Part) {
        let open = self.pipes.open.as_mut().filter(|(on, _)| *on == link);
        let Some((_, Writer(pipe, unpacker))) = open else {
            return;
        };
        let mut state = pipe.state();
        if state.end.is_none() {
            let before = state.payload.len();
            let unpacked = unpacker.unpack(part.bytes, &mut state.payload);
            let came = state.payload.len() - before;
            pipe.level.bytes.fetch_add(came, SeqCst);
            if state.payload.len() >= PIECE_BYTES {
                let piece = std::mem::take(&mut state.payload).freeze();
                state.pieces.push_back(piece);
            }
            state.end = match (unpacked, part.then) {
                (Ok(()), Then::More) => None,
                (Ok(()), Then::End) => Some(unpacker.is_whole()),
                (Err(_), _) | (_, Then::Abort) => Some(false),
            };
            state.wake();
        }
        let has_ended = state.end.is_some();
        drop(state);
        if has_ended {
            let footers = u64::from(unpacker.has_footer());
            self.sender.metrics.meta_left_out.inc_by(footers);
            self.pipes.close(link);
        }
    }
}

impl Pipes {
    /// Bytes that no route has read yet.
    pub(super) fn bytes(&self) -> usize {
        self.level.bytes.load(SeqCst)
    }

    /// Bytes that may be held beside a body that is coming.
    pub(super) const fn beside_bytes(&self) -> usize {
        if self.open.is_some() {
            self.max_bytes
        } else {
            0
        }
    }

    /// Whether they are fewer than when this was asked before; wakes when they are.
    pub(super) fn fell(&self, cx: &Context<'_>) -> bool {
        self.level.connection.register(cx.waker());
        self.level.fell.swap(false, SeqCst)
    }

    /// Nothing more comes on this link.
    pub(super) fn close(&mut self, link: LinkId) {
        self.open.take_if(|(on, _)| *on == link);
    }
}

impl Pipe {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, state: &mut State) -> Option<Bytes> {
        let taken = match state.pieces.pop_front() {
            Some(piece) => piece,
            None if state.payload.is_empty() => return None,
            None => std::mem::take(&mut state.payload).freeze(),
        };
        self.level.bytes.fetch_sub(taken.len(), SeqCst);
        self.level.fell.store(true, SeqCst);
        self.level.connection.wake();
        Some(taken)
    }

    fn break_off(&self, state: &mut State) {
        state.end = Some(false);
        while self.take(state).is_some() {}
        state.wake();
    }
}

impl State {
    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let mut state = self.0.state();
        if state.end != Some(true) {
            self.0.break_off(&mut state);
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.break_off(&mut self.0.state());
    }
}

impl Stream for Reader {
    type Item = Result<Bytes, DropCause>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.0.state();
        if let Some(piece) = self.0.take(&mut state) {
            return Poll::Ready(Some(Ok(piece)));
        }
        match state.end {
            Some(false) => Poll::Ready(Some(Err(DropCause::BadPayload))),
            Some(true) => Poll::Ready(None),
            None => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}
