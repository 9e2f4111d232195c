//! Streamed publishing: writes a payload chunk by chunk to one stream per subscriber. A *copy* is
//! one subscriber's instance of the message.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use weida_core::{Error, Result, TraceContext};

use super::drops::{DropCause, DropTable};
use super::path::{PathSubscriptions, Recipient};
use crate::budget::{BudgetGuard, ByteBudget};
use crate::connection::Connection;
use crate::exec::{Exec, unlock_and_wake};
use crate::link::SendHalf;

/// Maximum number of queued chunks per copy.
const MAX_QUEUED_CHUNKS: usize = 1024;

/// A streamed message that is being published.
///
/// The subscribers are fixed when the message is opened. If a subscriber cannot accept a chunk, its
/// stream is reset and the drop is counted. It stays subscribed, and other subscribers are
/// unaffected.
///
/// [`Limits::subscriber_buffer_bytes`](weida_core::Limits::subscriber_buffer_bytes) limits the size
/// of a chunk, not of the payload. All copies share each chunk's buffer. Dropping the handle before
/// [`FanOut::finish`] aborts all copies.
#[must_use = "a fan-out that is dropped is aborted"]
pub struct FanOut {
    topic: Arc<str>,
    copies: Vec<Arc<StreamedCopy>>,
    drops: Arc<DropTable>,
    exec: Exec,
    max_chunk_bytes: usize,
    /// Whether the topic exceeds its size limit, in which case every write fails.
    topic_too_long: bool,
    /// Whether a `write_within` was cancelled, so that only some subscribers have its chunk.
    interrupted: bool,
}

impl FanOut {
    pub(crate) fn open(
        path: &PathSubscriptions,
        topic: &str,
        trace: Option<TraceContext>,
        drops: &Arc<DropTable>,
        exec: &Exec,
    ) -> Self {
        let (copies, topic_too_long) = match path.open(topic, trace, drops) {
            Ok((head, targets)) => {
                let start = |target| StreamedCopy::start(target, head.clone());
                (targets.into_iter().map(start).collect(), false)
            }
            Err(_) => (Vec::new(), true),
        };
        Self {
            topic: topic.into(),
            copies,
            drops: Arc::clone(drops),
            exec: exec.clone(),
            max_chunk_bytes: path.max_payload_bytes(),
            topic_too_long,
            interrupted: false,
        }
    }

    /// Returns the topic of this message.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the number of subscribers that are still receiving. It never increases.
    pub fn subscribers(&self) -> usize {
        self.copies.iter().filter(|copy| !copy.has_ended()).count()
    }

    /// Writes `chunk` to all remaining subscribers and returns their number.
    ///
    /// Waits up to `limit` in total for subscribers without capacity. Those that still have none
    /// lose the message.
    ///
    /// # Errors
    ///
    /// - [`Error::LimitExceeded`] if the chunk exceeds the subscriber byte budget or the topic
    ///   exceeds 256 bytes. Nothing is written or aborted.
    /// - [`Error::Canceled`] if an earlier call was cancelled.
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. Cancelling it aborts the message for all subscribers,
    /// because only some of them may have received the chunk.
    pub async fn write_within(
        &mut self,
        chunk: impl Into<Bytes>,
        limit: Duration,
    ) -> Result<usize> {
        let chunk = chunk.into();
        self.check_writable(&chunk)?;
        self.copies.retain(|copy| !copy.has_ended());
        let mut waiting = Vec::new();
        for copy in &self.copies {
            if let Err(cause) = copy.push(&chunk) {
                waiting.push((Arc::clone(copy), cause));
            }
        }
        if !waiting.is_empty() {
            self.interrupted = true;
            let pushed = poll_fn(|cx| {
                waiting.retain_mut(|(copy, cause)| match copy.poll_push(cx, &chunk) {
                    Ok(()) => false,
                    Err(current_cause) => {
                        *cause = current_cause;
                        true
                    }
                });
                if waiting.is_empty() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            let in_time = self.exec.timeout(limit, pushed).await;
            self.interrupted = false;
            if in_time.is_none() {
                for (copy, cause) in waiting {
                    self.drop_copy(&copy, cause);
                }
            }
        }
        self.copies.retain(|copy| !copy.has_ended());
        Ok(self.copies.len())
    }

    /// Writes `chunk` without waiting and returns the number of remaining subscribers. A subscriber
    /// without capacity loses the message. Use this for messages that later ones supersede.
    ///
    /// # Errors
    ///
    /// Same as [`FanOut::write_within`].
    pub fn write_now(&mut self, chunk: impl Into<Bytes>) -> Result<usize> {
        let chunk = chunk.into();
        self.check_writable(&chunk)?;
        for copy in &self.copies {
            if let Err(cause) = copy.push(&chunk) {
                self.drop_copy(copy, cause);
            }
        }
        self.copies.retain(|copy| !copy.has_ended());
        Ok(self.copies.len())
    }

    /// Finishes the message and returns the number of subscribers for which all chunks and the FIN
    /// are queued. There are no receipts.
    pub fn finish(mut self) -> usize {
        if self.interrupted {
            return 0; // dropping self resets every copy
        }
        let copies = std::mem::take(&mut self.copies);
        copies.iter().filter(|copy| copy.finish()).count()
    }

    fn check_writable(&self, chunk: &Bytes) -> Result<()> {
        if self.interrupted {
            return Err(Error::Canceled);
        }
        if self.topic_too_long || chunk.len() > self.max_chunk_bytes {
            return Err(Error::LimitExceeded(None));
        }
        Ok(())
    }

    fn drop_copy(&self, copy: &StreamedCopy, cause: DropCause) {
        // Do not count copies that the subscriber stopped or that were lost with their connection.
        if copy.abort() {
            self.drops.count(&self.topic, cause);
        }
    }
}

impl Drop for FanOut {
    fn drop(&mut self) {
        for copy in &self.copies {
            copy.abort();
        }
    }
}

impl fmt::Debug for FanOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FanOut")
            .field("topic", &self.topic)
            .field("subscribers", &self.subscribers())
            .finish_non_exhaustive()
    }
}

/// One subscriber's copy: a queue of chunks and the task that writes them.
struct StreamedCopy {
    connection: Connection,
    budget: Arc<ByteBudget>,
    abort: CancellationToken,
    state: Mutex<CopyState>,
}

#[derive(Default)]
struct CopyState {
    chunks: VecDeque<Bytes>,
    /// Wakes the task when a chunk is queued.
    waker: Option<Waker>,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Open,
    /// The FIN follows the queued chunks.
    Finished,
    /// Aborted locally, stopped by the subscriber, or lost with the connection.
    Ended,
}

impl StreamedCopy {
    fn start(target: Recipient, head: Bytes) -> Arc<Self> {
        let Recipient {
            connection,
            budget,
            reserved,
        } = target;
        let copy = Arc::new(Self {
            connection,
            budget,
            abort: CancellationToken::new(),
            state: Mutex::default(),
        });
        let task = Arc::clone(&copy);
        copy.connection.shared().tasks.spawn(async move {
            tokio::select! {
                biased;
                // Dropping the unfinished stream resets it.
                () = task.abort.cancelled() => {}
                () = task.write(head, reserved) => {}
            }
            task.end();
        });
        copy
    }

    /// Queues `chunk`. A copy that has ended discards it.
    fn push(&self, chunk: &Bytes) -> Result<(), DropCause> {
        let mut state = self.state.lock();
        if state.phase != Phase::Open || chunk.is_empty() {
            return Ok(());
        }
        if state.chunks.len() >= MAX_QUEUED_CHUNKS {
            return Err(DropCause::Queue);
        }
        if !self.budget.try_charge(chunk.len()) {
            return Err(DropCause::Budget);
        }
        state.chunks.push_back(chunk.clone());
        unlock_and_wake(state, |state| &mut state.waker);
        Ok(())
    }

    /// Like [`StreamedCopy::push`], and wakes `cx` when capacity may be available.
    fn poll_push(&self, cx: &Context<'_>, chunk: &Bytes) -> Result<(), DropCause> {
        self.budget.register_waker(cx.waker());
        self.push(chunk)
    }

    /// Queues the FIN. Returns `false` if the copy has already ended.
    fn finish(&self) -> bool {
        let mut state = self.state.lock();
        if state.phase != Phase::Open {
            return false;
        }
        state.phase = Phase::Finished;
        self.connection.shared().pending_writes.add();
        unlock_and_wake(state, |state| &mut state.waker);
        true
    }

    /// Aborts the copy. Returns `false` if it was no longer open.
    fn abort(&self) -> bool {
        let mut state = self.state.lock();
        let open = state.phase == Phase::Open;
        if open {
            state.phase = Phase::Ended;
            self.abort.cancel();
        }
        open
    }

    fn has_ended(&self) -> bool {
        self.state.lock().phase == Phase::Ended
    }

    /// Releases the budget of all unwritten chunks.
    fn end(&self) {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.phase, Phase::Ended);
        let unwritten: usize = state.chunks.drain(..).map(|chunk| chunk.len()).sum();
        drop(state);
        self.budget.release(unwritten);
        if before == Phase::Finished {
            self.connection.shared().pending_writes.complete(1);
        }
    }

    async fn write(&self, head: Bytes, reserved: Option<SendHalf>) {
        let mut stream = match reserved {
            Some(stream) => stream,
            None => match self.connection.open_uni().await {
                Ok(stream) => stream,
                Err(_) => return,
            },
        };
        // Write the frame header immediately, so that the subscriber sees the stream before the
        // first chunk.
        let mut written = stream.write_chunks(&mut [head]).await;
        while written.is_ok()
            && let Some(chunk) = self.next().await
        {
            let guard = BudgetGuard(&self.budget, chunk.len());
            written = stream.write_chunks(&mut [chunk]).await;
            drop(guard);
        }
        if written.and_then(|()| stream.finish()).is_ok() {
            self.connection.track_receipt(stream);
        }
    }

    /// Waits for the next chunk. Returns `None` at the FIN.
    async fn next(&self) -> Option<Bytes> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            match state.chunks.pop_front() {
                Some(chunk) => Poll::Ready(Some(chunk)),
                None if state.phase == Phase::Finished => Poll::Ready(None),
                None => {
                    state.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }
}
