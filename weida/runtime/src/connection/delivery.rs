//! Handing an accepted arrival to the queue of whatever serves its path: at once,
//! or as a [`Delivered`] that waits for room.

use std::sync::Arc;

use weida_core::codes;

use super::{Connection, RecvHalf};
use crate::exec::{Scope, poll_once};
use crate::queue::{Place, PushError, Queue};
use crate::stream::Incoming;
use crate::transfer::{IncomingRequest, IncomingTransfer};

/// An accepted arrival whose queue is full: it waits, and its stream stays
/// unread, so the sender feels the windows. `[weida FC-4]`
#[derive(Debug)]
pub(crate) enum Delivered {
    Transfer(Arc<Queue<IncomingTransfer>>, IncomingTransfer),
    /// A transfer whose position in its queue is fixed.
    InLine(Place<IncomingTransfer>),
    Request(Arc<Queue<IncomingRequest>>, IncomingRequest),
    Raw(Arc<Queue<Incoming>>, Incoming),
    /// An event, and the stream that told it.
    Event(Arc<Queue<Incoming>>, Incoming, Told),
}

impl Delivered {
    /// Waits for room in a task of its own.
    pub(crate) fn forward(self, scope: &mut Scope) {
        scope.spawn(self.deliver());
    }

    /// Fixes a transfer's position in its queue, so that later arrivals cannot overtake it.
    /// Returns `None` if the endpoint is gone.
    pub(super) fn line_up(self) -> Option<Self> {
        let Self::Transfer(queue, mut transfer) = self else {
            return Some(self);
        };
        transfer.leave_the_packet();
        let place = queue.line_up(transfer);
        let place = place.map_err(|transfer| transfer.refuse(codes::UNKNOWN_ENDPOINT));
        place.ok().map(Self::InLine)
    }

    /// Tries again without waiting.
    pub(crate) fn retry(self) -> Option<Self> {
        match self {
            Self::Transfer(queue, item) => queue.offer(item),
            Self::InLine(place) => place.waits().then_some(Self::InLine(place)),
            Self::Request(queue, item) => queue.offer(item),
            Self::Raw(queue, item) => queue.offer(item),
            Self::Event(queue, event, told) => told.offer(queue, event),
        }
    }

    /// Waits for room; an endpoint that is gone answers as an empty path.
    pub(crate) async fn deliver(mut self) {
        self.leave_the_packet();
        match self {
            Self::Transfer(queue, item) => {
                if let Err(item) = queue.push(item).await {
                    item.refuse(codes::UNKNOWN_ENDPOINT);
                }
            }
            Self::InLine(place) => place.await,
            // A request dropped unanswered says NO_REPLY by itself.
            Self::Request(queue, item) => drop(queue.push(item).await),
            Self::Raw(queue, item) => {
                if let Err(item) = queue.push(item).await {
                    item.refuse();
                }
            }
            Self::Event(queue, event, told) => {
                drop(queue.push(event).await);
                told.read_out();
            }
        }
    }

    /// How many wait is bounded by what may be read ahead, which counts their own
    /// bytes and not those of the packets around them.
    fn leave_the_packet(&mut self) {
        match self {
            Self::Transfer(_, transfer) | Self::Raw(_, Incoming::Stream(transfer)) => {
                transfer.leave_the_packet();
            }
            Self::Request(_, request) | Self::Raw(_, Incoming::Exchange(request)) => {
                request.leave_the_packet();
            }
            Self::InLine(_) | Self::Raw(..) | Self::Event(..) => {}
        }
    }
}

/// Puts an arrival into a queue or says that it must wait.
pub(crate) trait Offer<T> {
    /// `None` when the arrival is settled, queued or refused.
    fn offer(self: &Arc<Self>, item: T) -> Option<Delivered>;
}

impl Offer<IncomingTransfer> for Queue<IncomingTransfer> {
    fn offer(self: &Arc<Self>, item: IncomingTransfer) -> Option<Delivered> {
        match self.try_push(item) {
            Ok(()) => None,
            Err(PushError::Full(item)) => Some(Delivered::Transfer(Arc::clone(self), item)),
            Err(PushError::Closed(item)) => {
                item.refuse(codes::UNKNOWN_ENDPOINT);
                None
            }
        }
    }
}

impl Offer<IncomingRequest> for Queue<IncomingRequest> {
    fn offer(self: &Arc<Self>, item: IncomingRequest) -> Option<Delivered> {
        match self.try_push(item) {
            Err(PushError::Full(item)) => Some(Delivered::Request(Arc::clone(self), item)),
            // Dropping the request answers NO_REPLY. [wire 10]
            Ok(()) | Err(PushError::Closed(_)) => None,
        }
    }
}

impl Offer<Incoming> for Queue<Incoming> {
    fn offer(self: &Arc<Self>, item: Incoming) -> Option<Delivered> {
        match self.try_push(item) {
            Err(PushError::Full(item)) => Some(Delivered::Raw(Arc::clone(self), item)),
            Err(PushError::Closed(item)) => {
                item.refuse();
                None
            }
            Ok(()) => None,
        }
    }
}

/// The stream an event came on. It stays unread while the event waits for room,
/// as that of any other arrival does, so that the stream budget bounds how many
/// wait. `[weida FC-4, INV-14]`
#[derive(Debug)]
pub(crate) struct Told {
    connection: Connection,
    recv: RecvHalf,
}

impl Told {
    pub(super) fn new(connection: &Connection, recv: RecvHalf) -> Self {
        Self {
            connection: connection.clone(),
            recv,
        }
    }

    /// Puts `event` into `queue`, or says that it must wait.
    pub(crate) fn offer(self, queue: Arc<Queue<Incoming>>, event: Incoming) -> Option<Delivered> {
        match queue.try_push(event) {
            Err(PushError::Full(event)) => Some(Delivered::Event(queue, event, self)),
            Ok(()) | Err(PushError::Closed(_)) => {
                self.read_out();
                None
            }
        }
    }

    /// The event is queued, or nobody wants it: the stream ends.
    pub(crate) fn read_out(self) {
        read_out(&self.connection, self.recv);
    }
}

/// Reads the FIN of a header-only frame, which is nearly always there. Dropping
/// the stream unread would stop it, and its sender would take that for an
/// answer. What follows the header is ignored. `[wire 17]`
pub(super) fn read_out(connection: &Connection, mut recv: RecvHalf) {
    let fin = async move {
        for _ in 0..IGNORED_CHUNKS {
            if !matches!(recv.chunk(usize::MAX).await, Ok(Some(_))) {
                return;
            }
        }
        recv.stop(codes::CANCELED);
    };
    let mut fin = Box::pin(fin);
    if poll_once(fin.as_mut()).is_ready() || connection.link().is_gone() {
        return;
    }
    let shared = Arc::clone(connection.shared());
    connection.shared().tasks.spawn(async move {
        let limit = shared.config.limits.header_timeout();
        shared.exec.timeout(limit, fin).await;
    });
}

/// Reads of ignored bytes after a header-only frame before it is stopped.
const IGNORED_CHUNKS: usize = 16;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weida_protocol::DataHeader;

    use super::*;
    use crate::config::RuntimeConfig;
    use crate::connection::{Link, Proved};
    use crate::exec::Exec;
    use crate::listener::table::Table;
    use crate::local::inproc::{Allowance, End};
    use crate::shared::Shared;
    use crate::transfer::IncomingMeta;

    /// A small message came in a large read of the socket.
    #[tokio::test]
    async fn inv_1_what_waits_for_room_keeps_no_packet() {
        let shared = Shared::new(Exec::ambient().unwrap(), RuntimeConfig::default());
        let allowance = Allowance::of(&shared.config.limits);
        let (near, _far) = End::pair(allowance, allowance);
        let nobody = Proved {
            peer: None,
            chain: None,
        };
        let connection = Connection::start(&shared, Link::Inproc(near), nobody, Table::dialled());
        let (sender, receiver) = End::pair(allowance, allowance);
        let mut arrivals = receiver.arrivals().unwrap();
        let packet = Bytes::from(vec![7; 64 << 10]);
        let queue = Arc::new(Queue::new(1));
        let mut offered = Vec::new();
        for _ in 0..2 {
            let _stream = sender.open_uni().await.unwrap();
            let recv = RecvHalf::Inproc(arrivals.recv().await.unwrap().recv);
            let meta = IncomingMeta::of(&DataHeader::default(), &connection);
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
