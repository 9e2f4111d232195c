//! Dispatches a new stream, at once or in a task that waits for its head.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use tokio::sync::OwnedSemaphorePermit;
use weida_protocol::FrameHead;

use super::delivery::PendingDelivery;
use super::inbound_stream::InboundStream;
use super::{ServedConnection, frames};
use crate::connection::{HeadReader, ParseResult};
use crate::exec::{TaskScope, poll_once};

/// Enough for a path, topic, content type and trace context of typical length.
const SMALL_HEAD_BYTES: usize = 1 << 10;

impl InboundStream {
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
                if is_small_head(&head) {
                    Some((pending, None))
                } else {
                    Some((pending, header_permit))
                }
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
