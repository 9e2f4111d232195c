//! Reads the frame head of a stream that the peer opened, then dispatches the stream.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use weida_core::codes;
use weida_protocol::FrameHead;

use super::delivery::PendingDelivery;
use super::order::DispatchTurn;
use super::sequence::LAST_POSITION;
use super::{ServedConnection, frames};
use crate::connection::{HeadError, HeadReader, ParseResult};
use crate::exec::{TaskScope, poll_once};
use crate::link::{RecvHalf, SendHalf};

/// An inbound stream whose frame head has not been read yet.
pub(super) struct InboundStream {
    pub(super) recv: RecvHalf,
    /// The send half, if the stream is bidirectional.
    pub(super) reply: Option<SendHalf>,
    /// Whether the stream is a Unix socket. These are always bidirectional, so the endpoint type
    /// determines whether the stream is an exchange.
    pub(super) is_unix: bool,
    /// Position among the streams with an incomplete head. Used only with sequence numbers.
    pub(super) position: u64,
}

impl InboundStream {
    pub(super) fn one_way(recv: RecvHalf) -> Self {
        Self {
            recv,
            reply: None,
            is_unix: false,
            position: LAST_POSITION,
        }
    }

    pub(super) fn exchange(reply: SendHalf, recv: RecvHalf) -> Self {
        Self {
            recv,
            reply: Some(reply),
            is_unix: false,
            position: LAST_POSITION,
        }
    }

    /// Wraps a stream on a Unix socket, with its send half if it has one.
    pub(super) fn unix(recv: RecvHalf, reply: Option<SendHalf>) -> Self {
        Self {
            recv,
            reply,
            is_unix: true,
            position: LAST_POSITION,
        }
    }

    /// Returns whether the transport marks this stream as an exchange.
    fn is_exchange(&self) -> bool {
        self.reply.is_some() && !self.is_unix
    }

    /// Dispatches the stream inline if its head has arrived, or else spawns a task for it. Returns
    /// the delivery if the endpoint's queue is full.
    pub(super) fn accept(
        mut self,
        connection: &ServedConnection,
        scope: &mut TaskScope,
    ) -> Option<PendingDelivery> {
        if connection.shared().is_draining() {
            self.refuse_draining();
            return None;
        }
        let mut reader = HeadReader::new(connection.limits().max_header_bytes);
        let ready = connection.is_ready();
        // Exchanges have no sequence number, so their order does not matter.
        let in_order = match ready {
            true => connection.has_capability(),
            false => connection.shared().config.private_capability.is_some(),
        };
        let ordered = !self.is_exchange() && (in_order || connection.is_sequenced());
        let mut turn = ordered
            .then(|| connection.0.dispatch_order.join(!ready))
            .flatten();
        // Read only if a header slot is free, which bounds the memory used for heads.
        let reads_ahead = ready
            && turn.is_none()
            && connection.read_limits().head_slots().available_permits() > 0
            && connection.read_limits().may_read_ahead();
        if reads_ahead {
            let mut cx = Context::from_waker(Waker::noop());
            match self.recv.poll_chunk(&mut cx, usize::MAX) {
                Poll::Ready(chunk) => match reader.feed(chunk, self.is_exchange()) {
                    ParseResult::Done(head, rest) => {
                        let pending = frames::dispatch(connection, self, &head, rest)?;
                        if is_small(&head) {
                            return Some(pending);
                        }
                        let pending = pending.reserve_position()?;
                        let slot = Arc::clone(connection.read_limits().head_slots());
                        let slot = slot.try_acquire_owned().ok();
                        scope.spawn(deliver(Some((pending, slot))));
                        return None;
                    }
                    ParseResult::Incomplete => {}
                    ParseResult::Failed(error) => {
                        self.handle_error(connection, &error);
                        return None;
                    }
                },
                Poll::Pending => {}
            }
        }
        let permit = Arc::clone(connection.read_limits().head_slots())
            .try_acquire_owned()
            .ok();
        let connection = connection.clone();
        let missing = match ordered && ready && turn.is_none() {
            true => MissingHead::new(&connection),
            false => None,
        };
        if let Some(missing) = &missing {
            self.position = missing.position;
        }
        if ordered && in_order && turn.is_none() {
            turn = connection.0.dispatch_order.join(true);
        }
        let task = async move {
            let read = self.read(&connection, reader, permit, turn.as_ref()).await;
            let pending = read.and_then(|(stream, head, rest, slot)| {
                let pending =
                    frames::dispatch(&connection, stream, &head, rest)?.reserve_position()?;
                Some((pending, slot.filter(|_| !is_small(&head))))
            });
            drop(missing);
            // Release the turn now, so that later streams do not wait for this endpoint's queue.
            if let Some(turn) = turn {
                turn.leave().await;
            }
            pending
        };
        // Spawned tasks run in any order, and reordering numbered messages would create false gaps.
        // Polling inline handles data that has already arrived in order. It also avoids delaying
        // HELLO, which all other streams wait for.
        let mut task = Box::pin(task);
        let polled = match reads_ahead && !ordered {
            // The stream was polled above and had no complete head.
            true => Poll::Pending,
            false => poll_once(task.as_mut()),
        };
        match polled {
            Poll::Ready(None) => {}
            Poll::Ready(Some((pending, None))) => return Some(pending),
            Poll::Ready(large) => scope.spawn(deliver(large)),
            Poll::Pending => scope.spawn(async { deliver(task.await).await }),
        }
        None
    }

    /// Waits for a header slot, the head and, if necessary, HELLO. Returns the head together with
    /// the slot.
    async fn read(
        mut self,
        connection: &ServedConnection,
        mut reader: HeadReader,
        permit: Option<OwnedSemaphorePermit>,
        turn: Option<&DispatchTurn>,
    ) -> Option<(Self, FrameHead, Bytes, Option<OwnedSemaphorePermit>)> {
        let exec = connection.exec();
        let mut permit = match permit {
            Some(permit) => permit,
            None => acquire_slot(connection).await?,
        };
        let read = exec.timeout(
            head_timeout(connection),
            reader.read_preamble(&mut self.recv),
        );
        match read.await {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                self.handle_error(connection, &error);
                return None;
            }
            None => {
                self.abandon(connection);
                return None;
            }
        }
        if let Err(error) = reader.check_opening(self.is_exchange()) {
            self.handle_error(connection, &error);
            return None;
        }
        // Release the slot while waiting for HELLO, so that early streams cannot starve it. The
        // wait includes our own HELLO: the peer may receive it and respond before the writing task
        // has recorded that it was sent.
        let in_handshake = connection.in_handshake();
        if !reader.is_hello() && (in_handshake || turn.is_some()) {
            drop(permit);
            connection.handshake_ended().await;
            connection.negotiated()?;
            if let Some(turn) = turn {
                turn.wait().await;
            }
            permit = acquire_slot(connection).await?;
        }
        let read = exec.timeout(head_timeout(connection), reader.read_header(&mut self.recv));
        match read.await {
            Some(Ok((head, rest))) => Some((self, head, rest, Some(permit))),
            Some(Err(error)) => {
                self.handle_error(connection, &error);
                None
            }
            None => {
                self.abandon(connection);
                None
            }
        }
    }

    /// Handles a failure to read the head.
    fn handle_error(self, connection: &ServedConnection, error: &HeadError) {
        match error {
            HeadError::Violation(reason) => connection.violation(reason),
            // The peer abandoned the stream.
            HeadError::Recv(_) | HeadError::Truncated => self.abandon(connection),
        }
    }

    /// Cancels a stream whose head is incomplete or timed out. The connection stays open.
    fn abandon(mut self, connection: &ServedConnection) {
        if let Some(sequence) = connection.sequence()
            && !self.is_exchange()
        {
            sequence.on_head_lost(connection);
        }
        self.recv.stop(codes::CANCELED);
        if let Some(mut reply) = self.reply {
            reply.reset(codes::CANCELED);
        }
    }

    /// Rejects a stream that was opened during a drain.
    fn refuse_draining(mut self) {
        self.recv.stop(codes::SHUTDOWN);
        if let Some(mut reply) = self.reply {
            reply.reset(codes::SHUTDOWN);
        }
    }
}

/// Returns how long a frame head may take to arrive.
///
/// A stream that is stopped before its head was read gets no report, and its sender may already
/// have the receipt. A peer that shares the private capability would wait for that report forever,
/// so only the connection's idle timeout applies to it.
fn head_timeout(connection: &ServedConnection) -> Duration {
    match connection.has_capability() {
        true => Duration::from_secs(u32::MAX.into()),
        false => connection.limits().header_timeout(),
    }
}

/// Waits for queue capacity. A transfer with a large head holds its header slot meanwhile.
async fn deliver(pending: Option<(PendingDelivery, Option<OwnedSemaphorePermit>)>) {
    if let Some((pending, slot)) = pending {
        pending.deliver().await;
        drop(slot);
    }
}

/// Guard for a stream whose incomplete head may belong to the first message of a sequence scope.
/// Dropped when the stream is dispatched or abandoned.
struct MissingHead {
    connection: ServedConnection,
    position: u64,
}

impl MissingHead {
    fn new(connection: &ServedConnection) -> Option<Self> {
        let position = connection.sequence()?.register_incomplete_head()?;
        Some(Self {
            connection: connection.clone(),
            position,
        })
    }
}

impl Drop for MissingHead {
    fn drop(&mut self) {
        if let Some(sequence) = self.connection.sequence() {
            sequence.on_head_resolved(&self.connection, self.position);
        }
    }
}

/// Returns whether a head is small enough that the stream limit alone bounds its memory. A larger
/// head keeps its header slot while the transfer waits for queue capacity.
fn is_small(head: &FrameHead) -> bool {
    head.header.len() <= SMALL_HEAD_BYTES
}

/// Enough for a path, topic, content type and trace context of typical length.
const SMALL_HEAD_BYTES: usize = 1 << 10;

/// Acquires a header slot. Returns `None` if the connection is closed.
async fn acquire_slot(connection: &ServedConnection) -> Option<OwnedSemaphorePermit> {
    Arc::clone(connection.read_limits().head_slots())
        .acquire_owned()
        .await
        .ok()
}
