//! Dispatches the messages of a connection in the order in which the peer opened their streams.
//!
//! A lost packet delays the head (preamble and header) of one stream behind those of later streams.
//! Its path and topic are unknown until it arrives, so the later messages wait for it. Their heads
//! are read meanwhile, each with its own timeout, and their payloads stay under flow control. The
//! stream limit bounds their number.
//!
//! Exchanges, segments and control frames do not wait.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;

use super::ServedConnection;
use super::backlog::QueuedDelivery;
use super::inbound_stream::{ArrivedHead, InboundStream};
use crate::connection::HeadReader;
use crate::exec::TaskScope;

/// The wait for a head after which the connection's window may be what it lacks.
const STARVATION_TIME: Duration = Duration::from_millis(500);

/// The streams that could not be dispatched when they were accepted.
#[derive(Default)]
pub(super) struct DispatchOrder(FuturesOrdered<BoxFuture<'static, Turn>>);

/// The work that remains for a stream once all earlier ones have had their turn.
pub(super) enum Turn {
    /// Dispatch this message.
    Dispatch(Box<ArrivedHead>),
    /// The stream is out of order: it needs none, or its head is overdue.
    Unordered(BoxFuture<'static, ()>),
    /// The stream has ended or has reached its endpoint.
    Done,
}

impl DispatchOrder {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a stream behind the others. `reader` has what was read from it so far.
    pub(super) fn push(
        &mut self,
        connection: &ServedConnection,
        stream: InboundStream,
        reader: HeadReader,
    ) {
        let read = read_head(connection.clone(), stream, reader);
        self.0.push_back(Box::pin(read));
    }

    /// Reads the heads, and returns the turn of the oldest stream once it has one.
    pub(super) fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<Turn> {
        if self.is_empty() {
            return Poll::Pending;
        }
        let turn = self.0.poll_next_unpin(cx);
        turn.map(|turn| turn.unwrap_or(Turn::Done))
    }

    /// Dispatches the remaining streams of a lost connection.
    pub(super) async fn finish(mut self, connection: ServedConnection) {
        let mut scope = connection.exec().scope();
        while let Some(turn) = self.0.next().await {
            if let Some(delivery) = turn.take(&connection, &mut scope) {
                scope.spawn(delivery.deliver());
            }
        }
        scope.wait().await;
    }
}

impl Turn {
    /// Does the work. Returns the delivery if the endpoint's queue is full.
    pub(super) fn take(
        self,
        connection: &ServedConnection,
        scope: &mut TaskScope,
    ) -> Option<QueuedDelivery> {
        match self {
            Self::Dispatch(head) => return head.dispatch(connection),
            Self::Unordered(task) => scope.spawn(task),
            Self::Done => {}
        }
        None
    }
}

async fn read_head(
    connection: ServedConnection,
    stream: InboundStream,
    reader: HeadReader,
) -> Turn {
    let permits = Arc::clone(connection.read_limits().header_permits());
    let Ok(permit) = permits.acquire_owned().await else {
        return Turn::Done;
    };
    let mut read = Box::pin(stream.read_head(connection.clone(), reader, permit));
    // The later streams may be using up the flow-control window that this head needs, so they
    // overtake it once the connection has stalled, and before the head times out.
    let mut patience = connection.limits().header_timeout();
    if !connection.waits_for_heads() {
        patience /= 2;
    }
    let in_time = connection.unless_stalled(patience, report_if_late(&connection, &mut read));
    let Some(read) = in_time.await else {
        return Turn::Unordered(Box::pin(async move {
            if let Some(delivery) = read.await.and_then(|head| head.dispatch(&connection)) {
                delivery.deliver().await;
            }
        }));
    };
    match read {
        Some(head) if head.is_ordered(&connection) => Turn::Dispatch(Box::new(head)),
        Some(head) => match head.dispatch(&connection) {
            Some(delivery) => Turn::Unordered(Box::pin(delivery.deliver())),
            None => Turn::Done,
        },
        None => Turn::Done,
    }
}

/// Waits for a head, and asks for a larger window while it is late.
async fn report_if_late<T>(
    connection: &ServedConnection,
    read: &mut (impl Future<Output = T> + Unpin),
) -> T {
    if connection.memory().is_none() {
        return read.await;
    }
    loop {
        match connection.exec().timeout(STARVATION_TIME, &mut *read).await {
            Some(head) => return head,
            None => connection.report_starvation(),
        }
    }
}
