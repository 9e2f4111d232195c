//! Streams the bodies of one client's large messages into their routes while they are arriving.
//!
//! The connection's event loop writes without waiting. Bytes that no route has read count as
//! buffered and keep the session windows closed, which bounds all pipes together.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;
use weida_bridge::message::body::Length;
use weida_bridge::{DropCause, Outcome};

use super::{IncomingLinks, Settlement};
use crate::amqp10::codec::BodyDecoder;
use crate::amqp10::routes::mapping::{rejected, set_streamed_kind};
use crate::amqp10::state::{Connection, Continuation, LinkId, MessagePart};

/// The size at which a chunk is completed. Buffers that grow to a MiB fragment the heap.
const CHUNK_BYTES: usize = 16 << 10;

/// The body that is arriving, and the unread bytes of earlier ones.
///
/// Only one body is streamed at a time. Links share their session windows, so a body that is not
/// being read yet would block the one that is.
#[derive(Default)]
pub(super) struct BodyPipes {
    open: Option<(LinkId, PipeWriter)>,
    /// The maximum message size of the streaming route.
    max_bytes: usize,
    unread: Arc<UnreadBytes>,
}

/// The unread bytes in all pipes of a connection.
#[derive(Default)]
struct UnreadBytes {
    bytes: AtomicUsize,
    was_read: AtomicBool,
    connection_waker: AtomicWaker,
}

struct Pipe {
    state: Mutex<PipeState>,
    unread: Arc<UnreadBytes>,
}

#[derive(Default)]
struct PipeState {
    chunks: VecDeque<Bytes>,
    /// The chunk after `chunks`. Frames are copied, or each tiny one would pin a whole read buffer.
    payload: BytesMut,
    /// Set once writing has ended: `true` if the body is complete, `false` if it was aborted.
    end: Option<bool>,
    reader: Option<Waker>,
}

struct PipeWriter(Arc<Pipe>, BodyDecoder);

struct PipeReader(Arc<Pipe>);

impl IncomingLinks {
    /// Starts to stream a large incomplete message, if its route has a free streaming slot.
    pub(crate) fn on_large_message(
        &mut self,
        link: LinkId,
        connection: &mut Connection,
        now: Instant,
    ) {
        let Some(entry) = self.entries.get(&(link, 0)) else {
            return;
        };
        let address = &entry.address;
        let streaming = address.streaming().filter(|_| self.pipes.open.is_none());
        let Some(slot) = streaming.and_then(|streaming| streaming.try_acquire()) else {
            return;
        };
        let Some(mut delivery) = connection.start_receiving_stream(link) else {
            return;
        };
        self.sender.metrics.received.inc();
        let mut bytes = std::mem::take(&mut delivery.message);
        let Ok((decoder, head)) = BodyDecoder::split_leading_sections(
            &mut bytes,
            address.config.from.body == crate::amqp10::config::listener::Body::Text,
        ) else {
            entry
                .source
                .discard(bytes.len(), &Outcome::Dropped(DropCause::BadPayload));
            return self.settled.push_back(Settlement {
                link,
                delivery,
                state: rejected(DropCause::BadPayload),
                reply: None,
            });
        };
        delivery.message = Bytes::copy_from_slice(&head);
        let pipe = Arc::new(Pipe {
            state: Mutex::default(),
            unread: Arc::clone(&self.pipes.unread),
        });
        let length = Length::AtMost(address.config.route.max_message_bytes);
        let body = slot.body(length, PipeReader(Arc::clone(&pipe)));
        let kind = decoder.kind();
        self.pipes.open = Some((link, PipeWriter(pipe, decoder)));
        self.pipes.max_bytes = address.config.route.max_message_bytes;
        let continuation = Continuation::More;
        self.on_part(
            link,
            MessagePart {
                bytes,
                continuation,
            },
        );
        self.push((link, 0), delivery, now, |envelope| {
            envelope.set_body(body);
            set_streamed_kind(envelope, kind);
        });
    }

    /// Appends a part to the link's streamed body. Ignores it if the body has already ended.
    pub(crate) fn on_part(&mut self, link: LinkId, part: MessagePart) {
        let open = self
            .pipes
            .open
            .as_mut()
            .filter(|(open_link, _)| *open_link == link);
        let Some((_, PipeWriter(pipe, decoder))) = open else {
            return;
        };
        let mut state = pipe.state.lock();
        if state.end.is_none() {
            let before = state.payload.len();
            let decoded = decoder.decode(part.bytes, &mut state.payload);
            let added = state.payload.len() - before;
            pipe.unread.bytes.fetch_add(added, SeqCst);
            if state.payload.len() >= CHUNK_BYTES {
                let chunk = std::mem::take(&mut state.payload).freeze();
                state.chunks.push_back(chunk);
            }
            state.end = match (decoded, part.continuation) {
                (Ok(()), Continuation::More) => None,
                (Ok(()), Continuation::End) => Some(decoder.is_complete()),
                (Err(_), _) | (_, Continuation::Abort) => Some(false),
            };
            state.wake();
        }
        let has_ended = state.end.is_some();
        drop(state);
        if has_ended {
            let footers = u64::from(decoder.has_footer());
            self.sender.metrics.headers_dropped.inc_by(footers);
            self.pipes.close(link);
        }
    }
}

impl BodyPipes {
    /// Returns the bytes that no route has read yet.
    pub(super) fn bytes(&self) -> usize {
        self.unread.bytes.load(SeqCst)
    }

    /// Returns the additional bytes that may be buffered while a body is streaming.
    pub(super) const fn allowance_bytes(&self) -> usize {
        if self.open.is_some() {
            self.max_bytes
        } else {
            0
        }
    }

    /// Returns whether bytes were read since the last call, and registers for the next read.
    pub(super) fn poll_drained(&self, cx: &Context<'_>) -> bool {
        self.unread.connection_waker.register(cx.waker());
        self.unread.was_read.swap(false, SeqCst)
    }

    /// Ends the link's streamed body, and aborts it if it is incomplete.
    pub(super) fn close(&mut self, link: LinkId) {
        self.open.take_if(|(open_link, _)| *open_link == link);
    }
}

impl Pipe {
    fn take_chunk(&self, state: &mut PipeState) -> Option<Bytes> {
        let chunk = match state.chunks.pop_front() {
            Some(chunk) => chunk,
            None if state.payload.is_empty() => return None,
            None => std::mem::take(&mut state.payload).freeze(),
        };
        self.unread.bytes.fetch_sub(chunk.len(), SeqCst);
        self.unread.was_read.store(true, SeqCst);
        self.unread.connection_waker.wake();
        Some(chunk)
    }

    fn abort(&self, state: &mut PipeState) {
        state.end = Some(false);
        while self.take_chunk(state).is_some() {}
        state.wake();
    }
}

impl PipeState {
    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Drop for PipeWriter {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        if state.end != Some(true) {
            self.0.abort(&mut state);
        }
    }
}

impl Drop for PipeReader {
    fn drop(&mut self) {
        self.0.abort(&mut self.0.state.lock());
    }
}

impl Stream for PipeReader {
    type Item = Result<Bytes, DropCause>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.0.state.lock();
        if let Some(chunk) = self.0.take_chunk(&mut state) {
            return Poll::Ready(Some(Ok(chunk)));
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
