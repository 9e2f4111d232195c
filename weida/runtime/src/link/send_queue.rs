//! Holds back the bodies of a backlog on a slow line, so that their heads arrive first.
//!
//! A receiver needs the head of every earlier message before it can let a small one overtake. quinn
//! repeats a lost head only when the rest of its stream is due, which may be at the end of the
//! backlog. A body is therefore passed to quinn only when the line is about to need it.
//!
//! Bodies are released in order. Other writes pass them, and wait unread at the receiver. So that
//! they cannot use up the flow-control window that a held body needs, the queue is *flushed* when
//! they add up: all bodies are released, and the other writers wait for that.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;
use weida_core::codes;

use super::error::SendError;
use crate::exec::{count_written_message, poll_once, unlock_and_wake};
use crate::shared::RuntimeShared;

/// A line with a shorter round trip has no backlog that is worth the cost of holding bodies.
const MIN_RTT: Duration = Duration::from_millis(10);
/// The line is busy with this many bodies in flight, if they fill as many congestion windows.
const BUSY_AT: usize = 2;
/// The held bytes, and those that may pass them, as divisors of the connection's window.
const HELD_DIVISOR: u64 = 4;
const PASSING_DIVISOR: u64 = 64;

/// The held bodies of one QUIC connection. A task releases them while there are any.
pub(crate) struct SendQueue {
    quic: quinn::Connection,
    shared: Arc<RuntimeShared>,
    /// Locked before a [`QueuedStream`].
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    held: VecDeque<Arc<QueuedStream>>,
    held_bytes: u64,
    /// The bytes of other writes since `held` was last empty.
    passed_bytes: u64,
    is_flushing: bool,
    /// The receipts of the finished streams, each with its size. An unfinished stream does not count,
    /// because its application may never finish it.
    in_flight: FuturesUnordered<BoxFuture<'static, u64>>,
    in_flight_bytes: u64,
    task: Option<Waker>,
    /// The writers that wait for the flush.
    writers: Vec<Waker>,
}

/// A stream whose body passes through a [`SendQueue`].
pub(super) struct QueuedStream {
    bytes: u64,
    /// quinn never completes the receipt of a stream that was reset.
    reset: CancellationToken,
    body: Mutex<Body>,
}

struct Body {
    /// `None` only while the stream moves in or out.
    stream: Option<quinn::SendStream>,
    chunks: Vec<Bytes>,
    priority: i32,
    is_finished: bool,
    /// Set once the body has been released or abandoned.
    result: Option<Result<(), SendError>>,
}

impl SendQueue {
    pub(crate) fn new(quic: &quinn::Connection, shared: &Arc<RuntimeShared>) -> Arc<Self> {
        Arc::new(Self {
            quic: quic.clone(),
            shared: Arc::clone(shared),
            state: Mutex::default(),
        })
    }

    /// Returns whether the body of a stream of this size should be [pushed](Self::push).
    pub(super) fn takes(&self, bytes: u64) -> bool {
        let limits = &self.shared.config.limits;
        // A larger body cannot be released until the receiver reads it.
        if bytes > limits.stream_receive_window {
            return false;
        }
        let state = self.state.lock();
        if state.held.is_empty() {
            return self.quic.rtt() >= MIN_RTT;
        }
        let max_bytes = limits.connection_receive_window / HELD_DIVISOR;
        !state.is_flushing && state.held_bytes + bytes <= max_bytes
    }

    /// Releases a body now, or when its turn has come.
    pub(super) fn push(self: &Arc<Self>, stream: Arc<QueuedStream>) {
        let mut state = self.state.lock();
        let has_task = !state.held.is_empty();
        state.held_bytes += stream.bytes;
        state.held.push_back(stream);
        drop(state);
        if !has_task && poll_once(poll_fn(|cx| self.poll_release(cx))).is_pending() {
            let queue = Arc::clone(self);
            let release = poll_fn(move |cx| queue.poll_release(cx));
            self.shared.tasks.spawn(release);
        }
    }

    /// Waits until a write of `bytes` may pass the held bodies, or none is left.
    pub(super) fn poll_pass(&self, cx: &Context<'_>, bytes: u64) -> Poll<()> {
        let mut state = self.state.lock();
        if state.held.is_empty() {
            return Poll::Ready(());
        }
        state.passed_bytes = state.passed_bytes.saturating_add(bytes);
        let max_bytes = self.shared.config.limits.connection_receive_window / PASSING_DIVISOR;
        if state.passed_bytes <= max_bytes {
            return Poll::Ready(());
        }
        state.is_flushing = true;
        let waker = cx.waker();
        if !state.writers.iter().any(|known| known.will_wake(waker)) {
            state.writers.push(waker.clone());
        }
        unlock_and_wake(state, |state| &mut state.task);
        Poll::Pending
    }

    /// Flushes the queue if it holds the body of `queued`, and returns the stream for more writes.
    pub(super) fn poll_take(
        &self,
        cx: &Context<'_>,
        queued: &QueuedStream,
    ) -> Poll<Result<quinn::SendStream, SendError>> {
        let is_held = queued.body.lock().result.is_none();
        if is_held {
            ready!(self.poll_pass(cx, u64::MAX));
        }
        let mut body = queued.body.lock();
        if body.is_finished {
            return Poll::Ready(Err(SendError::Closed));
        }
        body.result.clone().unwrap_or(Err(SendError::Closed))?;
        Poll::Ready(body.stream.take().ok_or(SendError::Closed))
    }

    /// Queues the FIN behind the body.
    pub(super) fn finish(&self, queued: &QueuedStream) -> Result<(), SendError> {
        let mut state = self.state.lock();
        let mut body = queued.body.lock();
        body.is_finished = true;
        let result = body.result.clone();
        drop(body);
        match result {
            None => Ok(()),
            Some(Ok(())) => state.finish(queued),
            Some(Err(error)) => Err(error),
        }
    }

    /// Abandons the body. The caller resets the stream.
    pub(super) fn abandon(&self, queued: &QueuedStream) {
        let state = self.state.lock();
        queued.body.lock().result = Some(Err(SendError::Closed));
        queued.reset.cancel();
        unlock_and_wake(state, |state| &mut state.task);
    }

    /// Releases the bodies that the line needs. Completes when none is left.
    fn poll_release(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        state.task = Some(cx.waker().clone());
        while let Some(next) = state.held.front().cloned() {
            while let Poll::Ready(Some(bytes)) = state.in_flight.poll_next_unpin(cx) {
                state.in_flight_bytes -= bytes;
            }
            if !state.is_flushing && self.is_busy(&state) {
                return Poll::Pending;
            }
            let must_finish = ready!(next.body.lock().poll_write(cx));
            if must_finish {
                // The receipt reports a failure.
                drop(state.finish(&next));
            }
            state.held.pop_front();
            state.held_bytes -= next.bytes;
        }
        state.is_flushing = false;
        state.passed_bytes = 0;
        let writers = std::mem::take(&mut state.writers);
        drop(state);
        writers.into_iter().for_each(Waker::wake);
        Poll::Ready(())
    }

    fn is_busy(&self, state: &State) -> bool {
        state.in_flight.len() >= BUSY_AT
            && state.in_flight_bytes >= BUSY_AT as u64 * self.quic.stats().path.cwnd
    }
}

impl State {
    /// Finishes a stream whose body has been released, and counts it as in flight.
    fn finish(&mut self, queued: &QueuedStream) -> Result<(), SendError> {
        let mut stream = queued.stream();
        count_written_message();
        stream.finish().map_err(|_| SendError::Closed)?;
        let receipt = stream.stopped();
        let reset = queued.reset.clone();
        let bytes = queued.bytes;
        self.in_flight_bytes += bytes;
        self.in_flight.push(Box::pin(async move {
            drop(reset.run_until_cancelled(receipt).await);
            bytes
        }));
        Ok(())
    }
}

impl QueuedStream {
    /// Takes the contents of `chunks`, which are sent with `priority`. The caller then
    /// [attaches](Self::attach) the stream.
    pub(super) fn new(chunks: &mut [Bytes], priority: i32) -> Arc<Self> {
        let chunks = Vec::from_iter(chunks.iter_mut().map(std::mem::take));
        Arc::new(Self {
            bytes: chunks.iter().map(|chunk| chunk.len() as u64).sum(),
            reset: CancellationToken::new(),
            body: Mutex::new(Body {
                stream: None,
                chunks,
                priority,
                is_finished: false,
                result: None,
            }),
        })
    }

    pub(super) fn attach(&self, stream: quinn::SendStream) {
        self.body.lock().stream = Some(stream);
    }

    pub(super) fn stream(&self) -> MappedMutexGuard<'_, quinn::SendStream> {
        MutexGuard::map(self.body.lock(), |body| {
            body.stream.as_mut().expect("the stream is attached")
        })
    }

    pub(super) fn set_priority(&self, priority: i32) {
        self.body.lock().priority = priority;
        drop(self.stream().set_priority(priority));
    }
}

impl Body {
    /// Passes the body to quinn. Returns whether the FIN must follow.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let (None, Some(stream)) = (&self.result, &mut self.stream) else {
            return Poll::Ready(false);
        };
        drop(stream.set_priority(self.priority));
        // The chunks record the progress, so the future can be recreated on every poll.
        let written = ready!(pin!(stream.write_all_chunks(&mut self.chunks)).poll(cx));
        let must_finish = written.is_ok() && self.is_finished;
        self.result = Some(written.map_err(SendError::from));
        Poll::Ready(must_finish)
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        // quinn finishes a stream that is dropped, which would pass off a part as the whole.
        if !matches!(self.result, Some(Ok(())))
            && let Some(stream) = &mut self.stream
        {
            drop(stream.reset(quinn::VarInt::from_u32(codes::CANCELED as u32)));
        }
    }
}
