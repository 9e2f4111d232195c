//! Dispatches a new stream, at once or when its head has arrived.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::ServedConnection;
use super::backlog::QueuedDelivery;
use super::inbound_stream::{ArrivedHead, InboundStream, is_large};
use super::order::DispatchOrder;
use crate::connection::{HeadReader, ParseResult};
use crate::exec::{TaskScope, poll_once};

impl InboundStream {
    /// Dispatches the stream inline if its head has arrived and no earlier stream waits. Otherwise
    /// an exchange gets a task, and any other stream joins `order`. Returns the delivery if the
    /// endpoint's queue is full.
    pub(super) fn accept(
        mut self,
        connection: &ServedConnection,
        order: &mut DispatchOrder,
        scope: &mut TaskScope,
    ) -> Option<QueuedDelivery> {
        if connection.shared().is_draining() {
            self.reject_during_drain();
            return None;
        }
        let mut reader = HeadReader::new(connection.limits().max_header_bytes);
        let read_limits = connection.read_limits();
        let can_read_inline = connection.is_ready()
            && (self.is_exchange() || order.is_empty())
            && read_limits.header_permits().available_permits() > 0
            && read_limits.may_read_ahead();
        let mut cx = Context::from_waker(Waker::noop());
        if can_read_inline && let Poll::Ready(chunk) = self.recv.poll_chunk(&mut cx, usize::MAX) {
            match reader.feed(chunk, self.is_exchange()) {
                ParseResult::Done(head, rest) => {
                    let permit = if is_large(&head) {
                        let permits = Arc::clone(read_limits.header_permits());
                        permits.try_acquire_owned().ok()
                    } else {
                        None
                    };
                    let stream = self;
                    let head = ArrivedHead {
                        stream,
                        head,
                        rest,
                        permit,
                    };
                    return head.dispatch(connection);
                }
                ParseResult::Incomplete => {}
                ParseResult::Failed(error) => {
                    self.handle_error(connection, &error);
                    return None;
                }
            }
        }
        if !self.is_exchange() {
            order.push(connection, self, reader);
            return None;
        }
        let permits = Arc::clone(read_limits.header_permits());
        let connection = connection.clone();
        let mut task = Box::pin(async move {
            let permit = permits.acquire_owned().await.ok()?;
            let head = self.read_head(connection.clone(), reader, permit).await?;
            head.dispatch(&connection)
        });
        // Polling inline takes the permits in the order of the streams.
        if let Poll::Ready(delivery) = poll_once(task.as_mut()) {
            return delivery;
        }
        scope.spawn(async move {
            if let Some(delivery) = task.await {
                delivery.deliver().await;
            }
        });
        None
    }
}
