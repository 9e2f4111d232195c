//! One direction of an in-process stream.
//!
//! Chunks pass from writer to reader without copying. The reader's stream window bounds the unread
//! bytes. The number of unread chunks is bounded too, which limits the overhead of tiny writes.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::ReadBuf;
use tokio::sync::OwnedSemaphorePermit;

use super::close::{LinkClose, Side};
use crate::exec::unlock_and_wake;
use crate::link::error::{RecvError, SendError};

/// Maximum number of unread chunks per stream.
const MAX_CHUNKS: usize = 1024;

/// State shared by a writer and its reader.
pub(super) struct Pipe {
    state: Mutex<State>,
    window: usize,
    /// The side of the link that writes.
    writer: Side,
}

#[derive(Default)]
struct State {
    chunks: VecDeque<Bytes>,
    bytes: usize,
    end: WriteState,
    /// The code with which the reader stopped the stream.
    stopped: Option<u64>,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// Tasks waiting for the receipt.
    receipt_wakers: Vec<Waker>,
}

#[derive(Clone, Debug, Default)]
enum WriteState {
    #[default]
    Open,
    Fin,
    Reset(u64),
    Lost(LinkClose),
}

impl Pipe {
    /// Marks the link as closed. Buffered data and an earlier FIN remain readable.
    pub(super) fn on_link_closed(&self, closed: &LinkClose) {
        let mut state = self.state.lock();
        if matches!(state.end, WriteState::Open) {
            state.end = WriteState::Lost(closed.clone());
        }
        wake_all(state);
    }
}

/// Creates a pipe that buffers at most `window` bytes. Both ends hold `permit` until they are done.
pub(super) fn pipe(
    writer: Side,
    window: usize,
    permit: &Arc<OwnedSemaphorePermit>,
) -> (PipeWriter, PipeReader, Arc<Pipe>) {
    let pipe = Arc::new(Pipe {
        state: Mutex::default(),
        window: window.max(1),
        writer,
    });
    let writer = PipeWriter {
        pipe: Arc::clone(&pipe),
        permit: Some(Arc::clone(permit)),
    };
    let reader = PipeReader {
        pipe: Arc::clone(&pipe),
        _permit: Arc::clone(permit),
    };
    (writer, reader, pipe)
}

/// The writing end.
pub(crate) struct PipeWriter {
    pipe: Arc<Pipe>,
    /// Released at the FIN or reset, so that a retained receipt does not count against the stream
    /// limit.
    permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl PipeWriter {
    pub(crate) fn poll_write(
        &self,
        cx: &Context<'_>,
        buf: &[u8],
    ) -> Poll<Result<usize, SendError>> {
        let mut state = self.pipe.state.lock();
        match self.poll_capacity(&mut state, cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Ready(Ok(capacity)) => {
                let len = capacity.min(buf.len());
                state.push(Bytes::copy_from_slice(&buf[..len]));
                unlock_and_wake(state, |state| &mut state.reader);
                Poll::Ready(Ok(len))
            }
        }
    }

    /// Writes `chunks` without copying. Unwritten data remains in `chunks`.
    pub(crate) async fn write_chunks(&self, chunks: &mut [Bytes]) -> Result<(), SendError> {
        poll_fn(|cx| {
            let mut state = self.pipe.state.lock();
            for chunk in chunks.iter_mut() {
                while !chunk.is_empty() {
                    match self.poll_capacity(&mut state, cx) {
                        Poll::Pending => {
                            unlock_and_wake(state, |state| &mut state.reader);
                            return Poll::Pending;
                        }
                        Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                        Poll::Ready(Ok(capacity)) => {
                            let part = chunk.split_to(capacity.min(chunk.len()));
                            state.push(part);
                        }
                    }
                }
            }
            let open = state.check_writable(self.pipe.writer);
            unlock_and_wake(state, |state| &mut state.reader);
            Poll::Ready(open)
        })
        .await
    }

    fn poll_capacity(&self, state: &mut State, cx: &Context<'_>) -> Poll<Result<usize, SendError>> {
        if let Err(error) = state.check_writable(self.pipe.writer) {
            return Poll::Ready(Err(error));
        }
        let capacity = self.pipe.window.saturating_sub(state.bytes);
        if capacity == 0 || state.chunks.len() >= MAX_CHUNKS {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(capacity))
    }

    pub(crate) fn finish(&mut self) -> Result<(), SendError> {
        self.permit = None;
        let mut state = self.pipe.state.lock();
        match state.end {
            // If the reader stopped the stream, the receipt reports it.
            WriteState::Open => state.end = WriteState::Fin,
            WriteState::Fin | WriteState::Reset(_) => return Err(SendError::Closed),
            WriteState::Lost(_) => {}
        }
        wake_all(state);
        Ok(())
    }

    /// Resets the stream. Has no effect after the FIN.
    pub(crate) fn reset(&mut self, code: u64) {
        self.permit = None;
        let mut state = self.pipe.state.lock();
        if matches!(state.end, WriteState::Open) {
            state.end = WriteState::Reset(code);
            state.chunks.clear();
            state.bytes = 0;
        }
        wake_all(state);
    }

    /// Returns a future for the receipt. In process, the FIN is the receipt, because the reader
    /// already has the data. The future does not hold the stream permit.
    pub(crate) fn acknowledged(
        &self,
    ) -> impl Future<Output = Result<(), SendError>> + Send + use<> {
        let pipe = Arc::clone(&self.pipe);
        poll_fn(move |cx| {
            let mut state = pipe.state.lock();
            match (&state.end, state.stopped) {
                (WriteState::Open, None) => {
                    if !state
                        .receipt_wakers
                        .iter()
                        .any(|waker| waker.will_wake(cx.waker()))
                    {
                        state.receipt_wakers.push(cx.waker().clone());
                    }
                    Poll::Pending
                }
                (_, Some(code)) => Poll::Ready(Err(SendError::Stopped(code))),
                (WriteState::Fin, None) => Poll::Ready(Ok(())),
                (WriteState::Reset(_), None) => Poll::Ready(Err(SendError::Closed)),
                (WriteState::Lost(closed), None) => {
                    Poll::Ready(Err(SendError::Lost(closed.cause_for(pipe.writer))))
                }
            }
        })
    }
}

/// The reading end.
pub(crate) struct PipeReader {
    pipe: Arc<Pipe>,
    _permit: Arc<OwnedSemaphorePermit>,
}

impl PipeReader {
    pub(crate) fn poll_chunk(
        &self,
        cx: &Context<'_>,
        max: usize,
    ) -> Poll<Result<Option<Bytes>, RecvError>> {
        let mut state = self.pipe.state.lock();
        if let Some(chunk) = state.pop(max) {
            unlock_and_wake(state, |state| &mut state.writer);
            return Poll::Ready(Ok(Some(chunk)));
        }
        match state.end_result(self.pipe.writer.other()) {
            Some(ended) => Poll::Ready(ended.map(|()| None)),
            None => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    pub(crate) fn poll_fill(
        &self,
        cx: &Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<Result<(), RecvError>> {
        let mut state = self.pipe.state.lock();
        let before = buf.filled().len();
        while buf.remaining() > 0
            && let Some(chunk) = state.pop(buf.remaining())
        {
            buf.put_slice(&chunk);
        }
        if buf.filled().len() > before || buf.remaining() == 0 {
            unlock_and_wake(state, |state| &mut state.writer);
            return Poll::Ready(Ok(()));
        }
        match state.end_result(self.pipe.writer.other()) {
            Some(ended) => Poll::Ready(ended),
            None => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Stops the stream. A stream that is already finished keeps its successful receipt.
    pub(crate) fn stop(&self, code: u64) {
        let mut state = self.pipe.state.lock();
        state.chunks.clear();
        state.bytes = 0;
        if matches!(state.end, WriteState::Open) && state.stopped.is_none() {
            state.stopped = Some(code);
        }
        wake_all(state);
    }
}

impl Drop for PipeReader {
    fn drop(&mut self) {
        // Otherwise the writer would wait for capacity forever.
        self.stop(weida_core::codes::CANCELED);
    }
}

impl State {
    fn push(&mut self, chunk: Bytes) {
        if !chunk.is_empty() {
            self.bytes += chunk.len();
            self.chunks.push_back(chunk);
        }
    }

    fn pop(&mut self, max: usize) -> Option<Bytes> {
        let front = self.chunks.front_mut()?;
        let chunk = if front.len() > max {
            front.split_to(max)
        } else {
            self.chunks.pop_front()?
        };
        self.bytes -= chunk.len();
        Some(chunk)
    }

    /// Returns an error if the stream is no longer writable.
    fn check_writable(&self, writer: Side) -> Result<(), SendError> {
        match (&self.end, self.stopped) {
            (WriteState::Open, None) => Ok(()),
            (WriteState::Open | WriteState::Fin, Some(code)) => Err(SendError::Stopped(code)),
            (WriteState::Lost(closed), _) => Err(SendError::Lost(closed.cause_for(writer))),
            (WriteState::Fin, None) | (WriteState::Reset(_), _) => Err(SendError::Closed),
        }
    }

    /// Returns the result of reading past the last chunk, or `None` if the stream is still open.
    fn end_result(&self, reader: Side) -> Option<Result<(), RecvError>> {
        match &self.end {
            WriteState::Open if self.stopped.is_some() => Some(Err(RecvError::Closed)),
            WriteState::Open => None,
            WriteState::Fin => Some(Ok(())),
            WriteState::Reset(code) => Some(Err(RecvError::Reset(*code))),
            WriteState::Lost(closed) => Some(Err(RecvError::Lost(closed.cause_for(reader)))),
        }
    }
}

fn wake_all(mut state: MutexGuard<'_, State>) {
    let wakers = [state.reader.take(), state.writer.take()];
    let receipt_wakers = std::mem::take(&mut state.receipt_wakers);
    drop(state);
    wakers
        .into_iter()
        .flatten()
        .chain(receipt_wakers)
        .for_each(Waker::wake);
}
