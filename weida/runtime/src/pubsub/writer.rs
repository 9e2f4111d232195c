//! Writes complete messages to one subscriber from a bounded queue.
//!
//! Publishing only queues a *copy* (one subscriber's instance of the message) and never waits. A
//! task writes each copy to its own stream without waiting for receipts. There is one writer per
//! connection and path, so a subscriber that stops reading one path does not block its other paths.
//!
//! A *parked connection* is a spare Unix socket on which a server can open a stream to its client.
//! See `docs/internals/wire-protocol.md#local-transports`.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;

use super::drops::DropCause;
use crate::budget::{ByteBudget, Exceeded, QueuedCopy};
use crate::connection::{Connection, EncodedHead, StartError, start_stream};
use crate::exec::{YieldEvery, unlock_and_wake};
use crate::link::{OpenError, SendError, SendHalf};
use crate::peer_memory::MessageSize;
use crate::pending_writes::PendingWrites;

/// Number of copies written before yielding to other tasks.
const BATCH: u32 = 64;
/// The entries that an empty queue keeps allocated.
const IDLE_CAPACITY: usize = 64;

/// One subscriber's copy of a message. Clones share everything.
#[derive(Clone, Debug)]
pub(crate) struct MessageCopy(Arc<SharedMessage>);

#[derive(Debug)]
struct SharedMessage {
    /// Frame head (preamble and header) and payload. The second chunk is empty if the first
    /// contains both.
    chunks: [Bytes; 2],
    size: MessageSize,
    /// If set, replaces the first chunk.
    numbered: Option<Box<UnsequencedHead>>,
}

impl MessageCopy {
    /// Creates a copy from fully encoded chunks.
    pub(crate) fn shared(chunks: [Bytes; 2], payload_bytes: usize) -> Self {
        let head_bytes = chunks[0].len() + chunks[1].len() - payload_bytes;
        Self(Arc::new(SharedMessage {
            chunks,
            size: MessageSize::new(payload_bytes, head_bytes),
            numbered: None,
        }))
    }

    /// Creates a copy whose sequence number is assigned when it is written.
    pub(crate) fn numbered(head: UnsequencedHead, payload: &Bytes) -> Self {
        Self(Arc::new(SharedMessage {
            chunks: [Bytes::new(), payload.clone()],
            size: MessageSize::new(payload.len(), head.head.header_bytes()),
            numbered: Some(Box::new(head)),
        }))
    }
}

/// An entry of a writer's queue.
struct Entry {
    copy: MessageCopy,
    /// The stream for the copy, if the transport requires a reserved one.
    reserved: Option<Box<SendHalf>>,
    charge: QueuedCopy,
}

/// A frame head without a sequence number, and the path from whose counter the number is taken.
#[derive(Debug)]
pub(crate) struct UnsequencedHead {
    head: EncodedHead,
    path: Arc<str>,
}

impl UnsequencedHead {
    pub(crate) fn new(head: EncodedHead, path: &Arc<str>) -> Self {
        let path = Arc::clone(path);
        Self { head, path }
    }
}

/// The send queue of one connection and path.
pub(crate) struct CopyWriter {
    connection: Connection,
    budget: Arc<ByteBudget>,
    /// Optional counter for copies that were queued but then rejected or lost.
    lost: Option<Arc<AtomicU64>>,
    queue: Mutex<WriterState>,
}

#[derive(Default)]
struct WriterState {
    copies: VecDeque<Entry>,
    /// Wakes the task when a copy is queued.
    waker: Option<Waker>,
    phase: Phase,
    /// Whether the task is writing a copy.
    writing: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Open,
    /// The subscriber has unsubscribed. Queued copies are still written.
    Draining,
    /// The task has ended.
    Ended,
}

impl CopyWriter {
    /// Creates a writer for `connection` and spawns its task.
    pub(super) fn start(connection: &Connection, budget: &Arc<ByteBudget>) -> Arc<Self> {
        Self::serve(connection, budget, None)
    }

    /// Like [`CopyWriter::start`], and counts in `lost` the queued copies that are rejected or
    /// lost.
    pub(crate) fn with_loss_counter(
        connection: &Connection,
        budget: &Arc<ByteBudget>,
        lost: Arc<AtomicU64>,
    ) -> Arc<Self> {
        Self::serve(connection, budget, Some(lost))
    }

    fn serve(
        connection: &Connection,
        budget: &Arc<ByteBudget>,
        lost: Option<Arc<AtomicU64>>,
    ) -> Arc<Self> {
        let writer = Arc::new(Self {
            connection: connection.clone(),
            budget: Arc::clone(budget),
            lost,
            queue: Mutex::default(),
        });
        let task = Arc::clone(&writer);
        connection
            .shared()
            .tasks
            .spawn(async move { task.run().await });
        writer
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    pub(super) fn budget(&self) -> &Arc<ByteBudget> {
        &self.budget
    }

    /// Queues `copy` without waiting, or returns the reason for dropping it.
    pub(crate) fn push(&self, copy: &MessageCopy) -> Result<(), DropCause> {
        // If a limit is hit below, the reserved Unix socket is closed and the peer opens a new
        // spare one.
        let reserved = reserve(&self.connection)?;
        let mut queue = self.queue.lock();
        if queue.phase != Phase::Open {
            return Err(DropCause::Queue);
        }
        let charge = match self.budget.queue(&copy.0.size) {
            Ok(charge) => charge,
            Err(Exceeded::Metadata) => return Err(DropCause::Queue),
            Err(Exceeded::Payloads | Exceeded::Account) => return Err(DropCause::Budget),
        };
        self.pending().add();
        queue.copies.push_back(Entry {
            copy: copy.clone(),
            reserved: reserved.map(Box::new),
            charge,
        });
        // A busy task has no waker registered and finds the copy by itself.
        unlock_and_wake(queue, |queue| &mut queue.waker);
        Ok(())
    }

    /// Stops accepting copies but still writes the queued ones. Returns `true` if there are none.
    pub(crate) fn close(&self) -> bool {
        let mut queue = self.queue.lock();
        if queue.phase == Phase::Open {
            queue.phase = Phase::Draining;
        }
        let idle = queue.copies.is_empty() && !queue.writing;
        unlock_and_wake(queue, |queue| &mut queue.waker);
        idle
    }

    /// Resumes accepting copies and returns `true`, unless the task has ended. Reusing the writer
    /// keeps a subscriber that resubscribes from accumulating queues.
    pub(super) fn reopen(&self) -> bool {
        let mut queue = self.queue.lock();
        if queue.phase == Phase::Draining {
            queue.phase = Phase::Open;
        }
        queue.phase == Phase::Open
    }

    /// Returns whether the task has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.queue.lock().phase == Phase::Ended
    }

    /// Discards all queued copies after the connection closed.
    pub(crate) fn abandon(&self) {
        let mut queue = self.queue.lock();
        queue.phase = Phase::Ended;
        let discarded = std::mem::take(&mut queue.copies);
        let waker = queue.waker.take();
        drop(queue);
        self.pending().complete(discarded.len());
        self.count_lost(discarded.len());
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    async fn run(&self) {
        let mut batch = YieldEvery::new(BATCH);
        while let Some(entry) = self.next().await {
            let written = self.write(&entry.copy.0, entry.reserved).await;
            drop(entry.charge);
            self.pending().complete(1);
            match written {
                WriteResult::Sent => {}
                WriteResult::Stopped => self.count_lost(1),
                WriteResult::ConnectionLost => {
                    self.count_lost(1);
                    self.abandon();
                    return;
                }
            }
            batch.tick().await;
        }
    }

    /// Waits for the next copy. Returns `None` once the writer is closed and empty.
    async fn next(&self) -> Option<Entry> {
        poll_fn(|cx| {
            let mut queue = self.queue.lock();
            let copy = queue.copies.pop_front();
            queue.writing = copy.is_some();
            match queue.phase {
                Phase::Open | Phase::Draining if copy.is_some() => Poll::Ready(copy),
                Phase::Open => {
                    queue.copies.shrink_to(IDLE_CAPACITY);
                    queue.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
                Phase::Draining | Phase::Ended => {
                    queue.phase = Phase::Ended;
                    Poll::Ready(None)
                }
            }
        })
        .await
    }

    /// Writes one copy to a new stream. If the subscriber stops it, other copies are unaffected.
    async fn write(&self, copy: &SharedMessage, reserved: Option<Box<SendHalf>>) -> WriteResult {
        if let Some(UnsequencedHead { head, path }) = copy.numbered.as_deref() {
            let head = head.clone();
            let payload = Some(&*copy.chunks[1]);
            return match start_stream(&self.connection, path, head, payload).await {
                Ok(stream) => self.sent(stream),
                Err(StartError::ConnectionLost) => WriteResult::ConnectionLost,
                Err(StartError::Failed(_)) if self.connection.link().is_closed() => {
                    WriteResult::ConnectionLost
                }
                Err(StartError::Failed(_)) => WriteResult::Stopped,
            };
        }
        let mut stream = match reserved {
            Some(stream) => *stream,
            None => match self.connection.open_uni().await {
                Ok(stream) => stream,
                Err(_) => return WriteResult::ConnectionLost,
            },
        };
        let used = 1 + usize::from(!copy.chunks[1].is_empty());
        let mut chunks = copy.chunks.clone();
        self.connection
            .measure(|meter| meter.count_write(copy.size.bytes()));
        match stream.write_last(&mut chunks[..used]).await {
            Ok(()) => self.sent(stream),
            Err(SendError::Lost(_)) => WriteResult::ConnectionLost,
            Err(SendError::Stopped(_) | SendError::Closed) => WriteResult::Stopped,
        }
    }

    fn sent(&self, stream: SendHalf) -> WriteResult {
        self.connection.track_receipt(stream);
        WriteResult::Sent
    }

    fn count_lost(&self, copies: usize) {
        if let Some(lost) = &self.lost {
            lost.fetch_add(copies as u64, Ordering::Relaxed);
        }
    }

    fn pending(&self) -> &PendingWrites {
        &self.connection.shared().pending_writes
    }
}

/// Reserves a stream for one copy, on transports that require it.
pub(crate) fn reserve(connection: &Connection) -> Result<Option<SendHalf>, DropCause> {
    match connection.link().reserve() {
        Ok(reserved) => Ok(reserved),
        // A closed link is reported like a missing spare connection until its writers are removed.
        Err(OpenError::NoParkedConnection | OpenError::Closed(_)) => {
            Err(DropCause::NoParkedConnection)
        }
    }
}

/// Result of writing one copy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteResult {
    Sent,
    /// The peer stopped the stream.
    Stopped,
    ConnectionLost,
}
