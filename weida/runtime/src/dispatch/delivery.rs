//! Delivers accepted streams to endpoint queues, immediately or through a [`PendingDelivery`] that
//! waits for capacity.

use std::sync::Arc;

use weida_core::{Error, LossCause, Result, codes};

use super::incoming::Incoming;
use crate::connection::Connection;
use crate::exec::{TaskScope, poll_once};
use crate::link::RecvHalf;
use crate::queue::{EndpointQueue, PushError, QueueWaiter};
use crate::shared::RuntimeShared;
use crate::transfer::{IncomingRequest, IncomingTransfer};

/// An accepted stream whose endpoint queue is full. The stream stays unread, so flow control
/// applies backpressure to the sender.
pub(crate) enum PendingDelivery {
    Transfer(Arc<EndpointQueue<IncomingTransfer>>, IncomingTransfer),
    /// A transfer whose position in its queue is fixed.
    Waiting(QueueWaiter<IncomingTransfer>),
    Request(Arc<EndpointQueue<IncomingRequest>>, IncomingRequest),
    Raw(Arc<EndpointQueue<Incoming>>, Incoming),
    /// A transfer whose position in an acceptor's queue is fixed.
    RawWaiting(QueueWaiter<Incoming>),
    /// An event and the stream that carried it.
    Event(Arc<EndpointQueue<Incoming>>, Incoming, EventStream),
}

impl PendingDelivery {
    /// Spawns a task that waits for queue capacity.
    pub(crate) fn spawn(self, scope: &mut TaskScope) {
        scope.spawn(self.deliver());
    }

    /// Fixes a transfer's position in its queue, so that later transfers cannot overtake it.
    /// Returns `None` if the endpoint is gone.
    pub(super) fn reserve_position(self) -> Option<Self> {
        match self {
            Self::Transfer(queue, mut transfer) => {
                transfer.detach_from_packet();
                let waiter = queue.enqueue(transfer).map_err(Deliverable::reject);
                waiter.ok().map(Self::Waiting)
            }
            Self::Raw(queue, Incoming::Stream(mut transfer)) => {
                transfer.detach_from_packet();
                let waiter = queue.enqueue(Incoming::Stream(transfer));
                waiter
                    .map_err(Deliverable::reject)
                    .ok()
                    .map(Self::RawWaiting)
            }
            other => Some(other),
        }
    }

    /// Retries the delivery without waiting.
    pub(crate) fn retry(self) -> Option<Self> {
        match self {
            Self::Transfer(queue, item) => queue.offer(item),
            Self::Waiting(waiter) => waiter.is_waiting().then_some(Self::Waiting(waiter)),
            Self::RawWaiting(waiter) => waiter.is_waiting().then_some(Self::RawWaiting(waiter)),
            Self::Request(queue, item) => queue.offer(item),
            Self::Raw(queue, item) => queue.offer(item),
            Self::Event(queue, event, stream) => stream.offer(queue, event),
        }
    }

    /// Waits for queue capacity. If the endpoint is dropped meanwhile, rejects the stream as for an
    /// unknown path.
    pub(crate) async fn deliver(mut self) {
        self.detach_from_packet();
        match self {
            Self::Transfer(queue, item) => {
                queue.push(item).await.unwrap_or_else(Deliverable::reject)
            }
            Self::Waiting(waiter) => waiter.await,
            Self::RawWaiting(waiter) => waiter.await,
            Self::Request(queue, item) => {
                queue.push(item).await.unwrap_or_else(Deliverable::reject)
            }
            Self::Raw(queue, item) => queue.push(item).await.unwrap_or_else(Deliverable::reject),
            Self::Event(queue, event, stream) => {
                drop(queue.push(event).await);
                stream.discard_rest();
            }
        }
    }

    /// Copies read-ahead bytes out of their packet buffer. The read-ahead limit counts only payload
    /// bytes, so a waiting transfer must not keep a whole buffer alive.
    fn detach_from_packet(&mut self) {
        match self {
            Self::Transfer(_, transfer) | Self::Raw(_, Incoming::Stream(transfer)) => {
                transfer.detach_from_packet();
            }
            Self::Request(_, request) | Self::Raw(_, Incoming::Exchange(request)) => {
                request.detach_from_packet();
            }
            Self::Waiting(_) | Self::RawWaiting(_) | Self::Raw(..) | Self::Event(..) => {}
        }
    }
}

/// An item of an endpoint queue.
pub(crate) trait Deliverable: Sized {
    /// Rejects the item because its endpoint was dropped.
    fn reject(self);

    /// Wraps the item for waiting on the full `queue`.
    fn into_pending(self, queue: Arc<EndpointQueue<Self>>) -> PendingDelivery;
}

impl Deliverable for IncomingTransfer {
    fn reject(self) {
        self.refuse(codes::UNKNOWN_ENDPOINT);
    }

    fn into_pending(self, queue: Arc<EndpointQueue<Self>>) -> PendingDelivery {
        PendingDelivery::Transfer(queue, self)
    }
}

impl Deliverable for IncomingRequest {
    /// Drops the request, which sends NO_REPLY.
    fn reject(self) {}

    fn into_pending(self, queue: Arc<EndpointQueue<Self>>) -> PendingDelivery {
        PendingDelivery::Request(queue, self)
    }
}

impl Deliverable for Incoming {
    fn reject(self) {
        match self {
            Self::Stream(transfer) => transfer.refuse(codes::UNKNOWN_ENDPOINT),
            Self::Flow(flow) => flow.stop(codes::UNKNOWN_ENDPOINT),
            Self::Exchange(_)
            | Self::Subscribed(_)
            | Self::Credit(_)
            | Self::Unsubscribed { .. } => {}
        }
    }

    fn into_pending(self, queue: Arc<EndpointQueue<Self>>) -> PendingDelivery {
        PendingDelivery::Raw(queue, self)
    }
}

impl<T: Deliverable> EndpointQueue<T> {
    /// Queues or rejects `item`. Returns it as a pending delivery if the queue is full.
    pub(super) fn offer(self: &Arc<Self>, item: T) -> Option<PendingDelivery> {
        match self.try_push(item) {
            Ok(()) => {}
            Err(PushError::Full(item)) => return Some(item.into_pending(Arc::clone(self))),
            Err(PushError::Closed(item)) => item.reject(),
        }
        None
    }
}

/// The endpoint's end of its queue. Dropping it closes the queue and rejects the queued items.
pub(crate) struct EndpointReceiver<T: Deliverable> {
    pub(crate) queue: Arc<EndpointQueue<T>>,
    shared: Arc<RuntimeShared>,
}

impl<T: Deliverable> EndpointReceiver<T> {
    pub(crate) fn new(shared: &Arc<RuntimeShared>) -> Self {
        Self {
            queue: Arc::new(EndpointQueue::new(shared.config.endpoint_queue)),
            shared: Arc::clone(shared),
        }
    }

    /// Waits for the next item. Fails when the runtime shuts down.
    pub(crate) async fn recv(&self) -> Result<T> {
        if let Some(item) = self.queue.try_pop() {
            return Ok(item);
        }
        tokio::select! {
            biased;
            item = self.queue.pop() => item.ok_or(Error::NotConnected),
            () = self.shared.stop.cancelled() => {
                Err(Error::ConnectionLost(LossCause::LocallyClosed))
            }
        }
    }
}

impl<T: Deliverable> Drop for EndpointReceiver<T> {
    fn drop(&mut self) {
        self.queue.close().into_iter().for_each(T::reject);
    }
}

/// The stream that carried an event. It stays unread while the event waits for queue capacity, so
/// the stream limit bounds the number of waiting events.
pub(crate) struct EventStream {
    connection: Connection,
    recv: RecvHalf,
}

impl EventStream {
    pub(super) fn new(connection: &Connection, recv: RecvHalf) -> Self {
        Self {
            connection: connection.clone(),
            recv,
        }
    }

    /// Queues `event`, or returns a pending delivery if `queue` is full.
    pub(crate) fn offer(
        self,
        queue: Arc<EndpointQueue<Incoming>>,
        event: Incoming,
    ) -> Option<PendingDelivery> {
        match queue.try_push(event) {
            Err(PushError::Full(event)) => Some(PendingDelivery::Event(queue, event, self)),
            Ok(()) | Err(PushError::Closed(_)) => {
                self.discard_rest();
                None
            }
        }
    }

    /// Reads the stream to its end after the event was queued or discarded.
    pub(crate) fn discard_rest(self) {
        discard_rest(&self.connection, self.recv);
    }
}

/// Reads a header-only stream to its FIN, ignoring any payload. Dropping the stream unread would
/// send STOP_SENDING, which the sender would interpret as a rejection.
pub(super) fn discard_rest(connection: &Connection, mut recv: RecvHalf) {
    let fin = async move {
        for _ in 0..MAX_IGNORED_CHUNKS {
            if !matches!(recv.chunk(usize::MAX).await, Ok(Some(_))) {
                return;
            }
        }
        recv.stop(codes::CANCELED);
    };
    let mut fin = Box::pin(fin);
    if poll_once(fin.as_mut()).is_ready() || connection.link().is_closed() {
        return;
    }
    let shared = Arc::clone(connection.shared());
    connection.shared().tasks.spawn(async move {
        let limit = shared.config.limits.header_timeout();
        shared.exec.timeout(limit, fin).await;
    });
}

/// Maximum number of chunks ignored after a header-only frame before the stream is stopped.
const MAX_IGNORED_CHUNKS: usize = 16;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weida_protocol::DataHeader;

    use super::*;
    use crate::config::RuntimeConfig;
    use crate::connection::PeerAuth;
    use crate::exec::Exec;
    use crate::link::Link;
    use crate::link::inproc::{InprocLink, LinkLimits};
    use crate::transfer::IncomingMeta;

    /// A small message must not keep a large receive buffer alive.
    #[tokio::test]
    async fn pending_delivery_releases_its_packet_buffer() {
        let shared = RuntimeShared::new(Exec::current().unwrap(), RuntimeConfig::default());
        let limits = LinkLimits::from_limits(&shared.config.limits);
        let (local, _remote) = InprocLink::pair(limits, limits);
        let connection = Connection::new(&shared, Link::Inproc(local), PeerAuth::ANONYMOUS);
        let (sender, receiver) = InprocLink::pair(limits, limits);
        let mut incoming = receiver.take_incoming().unwrap();
        let packet = Bytes::from(vec![7; 64 << 10]);
        let queue = Arc::new(EndpointQueue::new(1));
        let mut offered = Vec::new();
        for _ in 0..2 {
            let _stream = sender.open_uni().await.unwrap();
            let recv = RecvHalf::Inproc(incoming.recv().await.unwrap().recv);
            let meta = IncomingMeta::from_header(&DataHeader::default(), &connection);
            let first = packet.slice(..3);
            let transfer = IncomingTransfer::new(connection.clone(), recv, first, meta);
            offered.push(queue.offer(transfer));
        }
        let waiting = offered.pop().flatten().expect("the queue is full");
        let mut waiting = Box::pin(waiting.deliver());
        assert!(poll_once(waiting.as_mut()).is_pending());
        drop(queue.try_pop());
        assert!(
            packet.is_unique(),
            "the pending delivery still holds the packet"
        );
    }
}
