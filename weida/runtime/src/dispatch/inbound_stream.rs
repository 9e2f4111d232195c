//! Reads the frame head (preamble and header) of a stream that the peer opened, then dispatches the
//! stream to its endpoint.
//!
//! A head that arrived complete is dispatched inline. Otherwise a task reads it, and holds a
//! *header permit* meanwhile. There are `max_header_streams` permits, which bounds the memory used
//! for heads.
//!
//! Tasks finish in any order, but one-way streams must keep their order in two cases:
//!
//! - The connection uses sequence numbers. Streams that arrive before HELLO wait in the dispatch
//!   queue (`order.rs`). After HELLO, the sequencer is notified of each incomplete head instead
//!   (see `IncompleteHeadGuard`).
//! - Both peers listed the same `RuntimeConfig::private_capability` code, or a queue consumer uses
//!   the connection. Both require dispatch in the order in which the streams were opened. Every
//!   stream that cannot be dispatched inline waits in the dispatch queue.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use weida_core::codes;
use weida_protocol::FrameHead;

use super::delivery::PendingDelivery;
use super::order::DispatchTicket;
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
    /// Arrival position among the streams whose head arrived incomplete, or `LAST_POSITION` if the
    /// head was complete. Used only with sequence numbers.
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
            self.reject_during_drain();
            return None;
        }
        let mut reader = HeadReader::new(connection.limits().max_header_bytes);
        let hello_done = connection.is_ready();
        // A shared capability code requires strict dispatch order. Before HELLO, assume that the
        // peer lists the code too. Exchanges are never ordered.
        let needs_strict_order = if hello_done {
            connection.keeps_stream_order()
        } else {
            connection.shared().config.private_capability.is_some()
        };
        let order_matters =
            !self.is_exchange() && (needs_strict_order || connection.is_sequenced());
        let mut queue_ticket = order_matters
            .then(|| connection.0.dispatch_order.join(!hello_done))
            .flatten();
        // Fast path: read the head inline, unless the stream is queued behind others or no header
        // permit is free.
        let can_read_inline = hello_done
            && queue_ticket.is_none()
            && connection
                .read_limits()
                .header_permits()
                .available_permits()
                > 0
            && connection.read_limits().may_read_ahead();
        if can_read_inline {
            let mut cx = Context::from_waker(Waker::noop());
            match self.recv.poll_chunk(&mut cx, usize::MAX) {
                Poll::Ready(chunk) => match reader.feed(chunk, self.is_exchange()) {
                    ParseResult::Done(head, rest) => {
                        let pending = frames::dispatch(connection, self, &head, rest)?;
                        if is_small_head(&head) {
                            return Some(pending);
                        }
                        let pending = pending.reserve_position()?;
                        let header_permit = Arc::clone(connection.read_limits().header_permits());
                        let header_permit = header_permit.try_acquire_owned().ok();
                        scope.spawn(deliver(Some((pending, header_permit))));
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
        let permit = Arc::clone(connection.read_limits().header_permits())
            .try_acquire_owned()
            .ok();
        let connection = connection.clone();
        let incomplete_head = if order_matters && hello_done && queue_ticket.is_none() {
            IncompleteHeadGuard::new(&connection)
        } else {
            None
        };
        if let Some(incomplete_head) = &incomplete_head {
            self.position = incomplete_head.position;
        }
        if order_matters && needs_strict_order && queue_ticket.is_none() {
            queue_ticket = connection.0.dispatch_order.join(true);
        }
        let task = async move {
            let read = self
                .read_head(&connection, reader, permit, queue_ticket.as_ref())
                .await;
            let pending = read.and_then(|(stream, head, rest, header_permit)| {
                let pending =
                    frames::dispatch(&connection, stream, &head, rest)?.reserve_position()?;
                Some((pending, header_permit.filter(|_| !is_small_head(&head))))
            });
            drop(incomplete_head);
            // Leave the dispatch queue now, so that later streams do not wait for this endpoint's
            // receive queue.
            if let Some(queue_ticket) = queue_ticket {
                queue_ticket.leave().await;
            }
            pending
        };
        // Spawned tasks run in any order, and reordering numbered messages would create false gaps.
        // Polling inline handles data that has already arrived in order. It also avoids delaying
        // HELLO, which all other streams wait for.
        let mut task = Box::pin(task);
        let polled = if can_read_inline && !order_matters {
            // The stream was polled above and had no complete head.
            Poll::Pending
        } else {
            poll_once(task.as_mut())
        };
        match polled {
            Poll::Ready(None) => {}
            Poll::Ready(Some((pending, None))) => return Some(pending),
            Poll::Ready(with_permit) => scope.spawn(deliver(with_permit)),
            Poll::Pending => scope.spawn(async { deliver(task.await).await }),
        }
        None
    }

    /// Waits for a header permit, the head and, if necessary, HELLO and the streams ahead in the
    /// dispatch queue. Returns the head together with the permit.
    async fn read_head(
        mut self,
        connection: &ServedConnection,
        mut reader: HeadReader,
        permit: Option<OwnedSemaphorePermit>,
        queue_ticket: Option<&DispatchTicket>,
    ) -> Option<(Self, FrameHead, Bytes, Option<OwnedSemaphorePermit>)> {
        let exec = connection.exec();
        let mut permit = match permit {
            Some(permit) => permit,
            None => acquire_header_permit(connection).await?,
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
        if let Err(error) = reader.check_frame_kind(self.is_exchange()) {
            self.handle_error(connection, &error);
            return None;
        }
        // Release the permit while waiting for HELLO, so that early streams cannot use up the
        // permits that HELLO needs. The wait includes our own HELLO: the peer may receive it and
        // respond before the writing task has recorded that it was sent.
        let in_handshake = connection.in_handshake();
        if !reader.is_hello() && (in_handshake || queue_ticket.is_some()) {
            drop(permit);
            connection.wait_for_handshake_end().await;
            connection.negotiated()?;
            if let Some(queue_ticket) = queue_ticket {
                queue_ticket.wait().await;
            }
            permit = acquire_header_permit(connection).await?;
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
            HeadError::Violation(reason) => connection.close_for_violation(reason),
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
    fn reject_during_drain(mut self) {
        self.recv.stop(codes::SHUTDOWN);
        if let Some(mut reply) = self.reply {
            reply.reset(codes::SHUTDOWN);
        }
    }
}

/// Returns how long a frame head may take to arrive.
///
/// If a stream is stopped before its head was read, no progress report is sent for it, although its
/// sender may already have the transport receipt. A queue, or a peer that listed the same
/// capability code, would wait for that report forever, so only the idle timeout applies to it.
fn head_timeout(connection: &ServedConnection) -> Duration {
    if connection.keeps_stream_order() {
        Duration::from_secs(u32::MAX.into())
    } else {
        connection.limits().header_timeout()
    }
}

/// Waits for queue capacity. A transfer with a large head holds its header permit meanwhile.
async fn deliver(pending: Option<(PendingDelivery, Option<OwnedSemaphorePermit>)>) {
    if let Some((pending, header_permit)) = pending {
        pending.deliver().await;
        drop(header_permit);
    }
}

/// Registers a stream with the sequencer while its head is incomplete. The stream may carry the
/// first sequence number of a path or topic, so the sequencer holds back later messages until this
/// guard is dropped, which happens when the stream is dispatched or abandoned.
struct IncompleteHeadGuard {
    connection: ServedConnection,
    position: u64,
}

impl IncompleteHeadGuard {
    fn new(connection: &ServedConnection) -> Option<Self> {
        let position = connection.sequence()?.register_incomplete_head()?;
        Some(Self {
            connection: connection.clone(),
            position,
        })
    }
}

impl Drop for IncompleteHeadGuard {
    fn drop(&mut self) {
        if let Some(sequence) = self.connection.sequence() {
            sequence.on_head_resolved(&self.connection, self.position);
        }
    }
}

/// Returns whether a head is small enough that the stream limit alone bounds its memory. A larger
/// head keeps its header permit while the transfer waits for queue capacity.
fn is_small_head(head: &FrameHead) -> bool {
    head.header.len() <= SMALL_HEAD_BYTES
}

/// Enough for a path, topic, content type and trace context of typical length.
const SMALL_HEAD_BYTES: usize = 1 << 10;

/// Acquires a header permit. Returns `None` if the connection is closed.
async fn acquire_header_permit(connection: &ServedConnection) -> Option<OwnedSemaphorePermit> {
    Arc::clone(connection.read_limits().header_permits())
        .acquire_owned()
        .await
        .ok()
}
