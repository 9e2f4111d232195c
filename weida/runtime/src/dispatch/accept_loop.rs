//! The accept loop of a connection.
//!
//! One task per connection accepts streams. The frame head (preamble and header) usually arrives in
//! a stream's first packet, so the task reads and dispatches it inline. A stream whose head is
//! incomplete, or that must wait for HELLO, waits in the `DispatchOrder` or, if it is an exchange, in
//! its own task. The stream limits bound these, and `max_header_streams` bounds the heads being read.
//!
//! After the connection is lost, the loop continues until it has accepted every stream that had
//! arrived, so complete transfers are still delivered.

use std::future::{Future, poll_fn};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use quinn::{ConnectionError, RecvStream, SendStream};

use super::ServedConnection;
use super::backlog::Backlog;
use super::delivery::PendingDelivery;
use super::inbound_stream::InboundStream;
use super::order::{DispatchOrder, Turn};
use super::registry::ConnectionRegistry;
use super::table::EndpointTable;
use crate::connection::{Connection, PeerAuth, PendingHello, closing, control, hello};
use crate::credit::Meter;
use crate::exec::{TaskScope, YieldEvery, poll_once};
use crate::link::inproc::InprocLink;
use crate::link::unix::{GroupEvent, SocketGroup};
use crate::link::{CloseCause, Link, RecvHalf, SendHalf};
use crate::quic_config;

/// Time allowed for reading a buffered HELLO after the connection is lost.
const HELLO_TIMEOUT_AFTER_LOSS: Duration = Duration::from_millis(100);

/// Number of streams accepted before yielding to other tasks.
const BATCH: u32 = 64;

/// Serves `connection` until it is closed and all received streams are dispatched.
pub(super) async fn serve(
    registry: Arc<ConnectionRegistry>,
    connection: ServedConnection,
    pending_hello: Option<PendingHello>,
) {
    let _cleanup = CleanupGuard(&connection);
    let mut scope = connection.exec().scope();
    match connection.link() {
        Link::Unix(group) => {
            // Not in `scope`, because the socket must stay open while the runtime lingers.
            let control = control::run(Connection::clone(&connection), group.clone());
            connection.shared().tasks.spawn(control);
        }
        Link::Quic(_) | Link::Inproc(_) => {
            let mut exchange = Box::pin(hello::exchange(
                Connection::clone(&connection),
                pending_hello,
            ));
            if poll_once(exchange.as_mut()).is_pending() {
                scope.spawn(exchange);
            }
        }
    }
    let mut dispatcher = Dispatcher {
        connection: &connection,
        order: DispatchOrder::default(),
        backlog: Backlog::default(),
        scope,
    };
    let close_cause = match connection.link() {
        Link::Quic(quic) => CloseCause::Quic(accept(&mut dispatcher, quic).await),
        Link::Inproc(link) => accept_inproc(&mut dispatcher, link).await,
        Link::Unix(group) => accept_unix(&mut dispatcher, group).await,
    };
    let Dispatcher {
        order,
        backlog,
        mut scope,
        ..
    } = dispatcher;
    if !order.is_empty() {
        scope.spawn(order.finish(connection.clone()));
    }
    let cause = closing::loss_cause(&close_cause);
    tracing::debug!(connection = %connection.id(), %cause, "connection closed");
    if connection.in_handshake() {
        // HELLO may be among the buffered streams, and the others cannot be processed without it.
        scope.wait_within(HELLO_TIMEOUT_AFTER_LOSS).await;
    }
    connection.set_closed(cause);
    for notification in connection.table().connection_closed(&connection) {
        notify_disconnect(&connection, notification, &mut scope);
    }
    registry.remove(&connection);
    backlog.spawn_remaining(&mut scope);
    deliver_remaining(&connection, scope).await;
    if let Some(sequence) = connection.sequence() {
        sequence.release_all(&connection);
    }
}

/// The streams of one connection that have not reached their endpoints yet.
struct Dispatcher<'a> {
    connection: &'a ServedConnection,
    order: DispatchOrder,
    backlog: Backlog,
    scope: TaskScope,
}

impl Dispatcher<'_> {
    async fn accept(&mut self, stream: InboundStream) {
        let delivery = stream.accept(self.connection, &mut self.order, &mut self.scope);
        self.backlog.add(delivery, &mut self.scope).await;
    }

    /// Dispatches the waiting streams in their turns until `event` completes. They come first, so
    /// that the next stream can usually be dispatched inline again.
    async fn run_until<T>(&mut self, event: impl Future<Output = T>) -> T {
        let mut event = pin!(event);
        loop {
            let next = poll_fn(|cx| match self.order.poll_turn(cx) {
                Poll::Ready(turn) => Poll::Ready(ControlFlow::<T, Turn>::Continue(turn)),
                Poll::Pending => event.as_mut().poll(cx).map(ControlFlow::Break),
            });
            let delivery = match next.await {
                ControlFlow::Continue(turn) => turn.take(self.connection, &mut self.scope),
                ControlFlow::Break(output) => return output,
            };
            self.backlog.add(delivery, &mut self.scope).await;
        }
    }
}

/// Waits until the messages of a lost connection are queued, because their sender may already have
/// the receipts. The connection counts against its binding's limits until then, which bounds the
/// memory.
async fn deliver_remaining(connection: &ServedConnection, mut scope: TaskScope) {
    let shared = connection.shared();
    shared.stop.run_until_cancelled(scope.wait()).await;
    let aborted = scope.finish_within(Duration::ZERO).await;
    if aborted > 0 {
        shared
            .undelivered
            .fetch_add(aborted as u64, Ordering::Relaxed);
        tracing::warn!(
            connection = %connection.id(),
            cut = aborted,
            "dropped unread messages of a lost connection"
        );
    }
}

/// Notifies an acceptor that a consumer disconnected. There is no timeout, because the acceptor
/// gets no other notification.
///
/// [`RuntimeShared::disconnect_permits`](crate::shared::RuntimeShared::disconnect_permits) bounds
/// the notifications that wait in their own task. Beyond that, a notification waits in the
/// connection's task scope, so the connection keeps counting against its binding's limit.
fn notify_disconnect(
    connection: &ServedConnection,
    notification: PendingDelivery,
    scope: &mut TaskScope,
) {
    let shared = connection.shared();
    match Arc::clone(&shared.disconnect_permits).try_acquire_owned() {
        Ok(permit) => shared.tasks.spawn(async move {
            notification.deliver().await;
            drop(permit);
        }),
        Err(_) => notification.spawn(scope),
    }
}

/// Drops the reorder buffer and closes the delivery tracker when the accept task ends, even if it
/// is aborted.
struct CleanupGuard<'a>(&'a ServedConnection);

impl Drop for CleanupGuard<'_> {
    fn drop(&mut self) {
        if let Some(sequence) = self.0.sequence() {
            sequence.abandon();
        }
        self.0.0.undelivered.close();
    }
}

/// Accepts QUIC streams until both kinds are exhausted, then returns the connection error.
async fn accept(dispatcher: &mut Dispatcher<'_>, quic: &quinn::Connection) -> ConnectionError {
    let connection = dispatcher.connection;
    let mut uni = pin!(quic.accept_uni());
    let mut bi = pin!(quic.accept_bi());
    let mut uni_error = None;
    let mut bi_error = None;
    let mut batch = YieldEvery::new(BATCH);
    let mut opened: u32 = 0;
    loop {
        let next = poll_fn(|cx| {
            poll_fairly(
                batch.is_last(),
                cx,
                |cx| match uni_error {
                    None => uni.as_mut().poll(cx).map(Accepted::Uni),
                    Some(_) => Poll::Pending,
                },
                |cx| match bi_error {
                    None => bi.as_mut().poll(cx).map(Accepted::Bi),
                    Some(_) => Poll::Pending,
                },
            )
        });
        match dispatcher.run_until(next).await {
            Accepted::Uni(Ok(recv)) => {
                uni.set(quic.accept_uni());
                let stream = InboundStream::one_way(RecvHalf::Quic(recv));
                dispatcher.accept(stream).await;
            }
            Accepted::Bi(Ok((send, recv))) => {
                bi.set(quic.accept_bi());
                let stream = InboundStream::exchange(SendHalf::quic(send), RecvHalf::Quic(recv));
                dispatcher.accept(stream).await;
            }
            Accepted::Uni(Err(error)) => uni_error = Some(error),
            Accepted::Bi(Err(error)) => bi_error = Some(error),
        }
        connection.measure(Meter::count_stream);
        opened = opened.saturating_add(1);
        if opened == quic_config::FULL_LIMIT_THRESHOLD {
            match connection.access() {
                Some(access) => access.grant_all_streams(),
                None => quic_config::grant_all_streams(quic, connection.limits()),
            }
        }
        if let (Some(_), Some(error)) = (&uni_error, &bi_error) {
            return error.clone();
        }
        batch.tick().await;
    }
}

/// Polls for a stream of either kind. Unidirectional streams have priority except in the last
/// iteration of a batch, so that continuous pushes cannot starve requests.
fn poll_fairly<T>(
    last_of_batch: bool,
    cx: &mut Context<'_>,
    mut one_way: impl FnMut(&mut Context<'_>) -> Poll<T>,
    mut exchange: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Poll<T> {
    if last_of_batch {
        return match exchange(cx) {
            Poll::Pending => one_way(cx),
            opened @ Poll::Ready(_) => opened,
        };
    }
    match one_way(cx) {
        Poll::Pending => exchange(cx),
        opened @ Poll::Ready(_) => opened,
    }
}

/// Accepts in-process streams until the link is closed, then returns the cause.
async fn accept_inproc(dispatcher: &mut Dispatcher<'_>, link: &InprocLink) -> CloseCause {
    let Some(mut incoming) = link.take_incoming() else {
        return CloseCause::Local;
    };
    let mut closed = pin!(link.closed());
    let mut batch = YieldEvery::new(BATCH);
    loop {
        let next = async {
            tokio::select! {
                biased;
                stream = incoming.recv() => stream,
                // The bias ensures that queued streams are accepted first.
                () = closed.as_mut() => None,
            }
        };
        let Some(stream) = dispatcher.run_until(next).await else {
            link.mark_peer_dropped();
            return link.close_cause().unwrap_or(CloseCause::Local);
        };
        let recv = RecvHalf::Inproc(stream.recv);
        let inbound_stream = match stream.reply {
            None => InboundStream::one_way(recv),
            Some(reply) => InboundStream::exchange(SendHalf::inproc(reply), recv),
        };
        dispatcher.accept(inbound_stream).await;
        batch.tick().await;
    }
}

/// Accepts the sockets of a group until it is closed, then returns the cause.
///
/// Sockets beyond the stream limit wait unread in accept order, so the kernel buffer applies
/// backpressure to their senders.
async fn accept_unix(dispatcher: &mut Dispatcher<'_>, group: &SocketGroup) -> CloseCause {
    let Some(mut incoming) = group.take_incoming() else {
        return CloseCause::Local;
    };
    let mut closed = pin!(group.closed());
    let mut batch = YieldEvery::new(BATCH);
    loop {
        let next = async {
            let permit = group.acquire_inbound_permit().await?;
            Some((permit, incoming.recv().await?))
        };
        let next = async {
            tokio::select! {
                biased;
                _ = closed.as_mut() => None,
                next = next => next,
            }
        };
        let Some((permit, inbound)) = dispatcher.run_until(next).await else {
            return group.close_cause().unwrap_or(CloseCause::Local);
        };
        match inbound {
            GroupEvent::Stream(socket, early) => {
                let (recv, reply) = group.serve(socket, early, permit);
                let recv = RecvHalf::unix(recv);
                let inbound_stream = InboundStream::unix(recv, reply.map(SendHalf::unix));
                dispatcher.accept(inbound_stream).await;
            }
            GroupEvent::Disconnected => {
                drop(permit);
                // Let admitted transfers finish. The control task enforces the timeout.
                let served = async {
                    tokio::select! {
                        biased;
                        close_cause = closed.as_mut() => Some(close_cause),
                        () = group.wait_until_all_served() => None,
                    }
                };
                if let Some(close_cause) = dispatcher.run_until(served).await {
                    return close_cause;
                }
                group.close(CloseCause::Peer(None));
            }
        }
        batch.tick().await;
    }
}

enum Accepted {
    Uni(Result<RecvStream, ConnectionError>),
    Bi(Result<(SendStream, RecvStream), ConnectionError>),
}

impl ConnectionRegistry {
    /// Starts serving `table` on an established link: sends HELLO and accepts streams. Does not
    /// wait for the peer's HELLO; see [`Connection::ready`].
    pub(crate) fn start(
        self: &Arc<Self>,
        link: Link,
        auth: PeerAuth,
        table: Arc<EndpointTable>,
    ) -> ServedConnection {
        let connection = ServedConnection::new(Connection::new(&self.shared, link, auth), table);
        self.serve(&connection, None);
        connection
    }

    /// Like [`Self::start`], for a connection that the caller has created, and whose `hello` may
    /// have begun. May call the application's callbacks, so the caller must hold no lock.
    pub(crate) fn serve(
        self: &Arc<Self>,
        connection: &ServedConnection,
        hello: Option<PendingHello>,
    ) {
        let on_quic = matches!(connection.link(), Link::Quic(_));
        self.state
            .lock()
            .open
            .insert(connection.id(), Arc::downgrade(&connection.0));
        let mut serving = Box::pin(serve(Arc::clone(self), connection.clone(), hello));
        // The peer's HELLO has often arrived already, so polling once here avoids a task wakeup.
        if !on_quic || poll_once(serving.as_mut()).is_pending() {
            self.shared.tasks.spawn(serving);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn continuous_pushes_do_not_starve_exchanges() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut batch = |pushes: Poll<char>, requests: Poll<char>| {
            let polled = (0..BATCH)
                .map(|index| poll_fairly(index == BATCH - 1, &mut cx, |_| pushes, |_| requests));
            let polled = polled.map(|opened| matches!(opened, Poll::Ready('?')));
            polled.filter(|is_exchange| *is_exchange).count()
        };
        let push = Poll::Ready('!');
        let request = Poll::Ready('?');
        assert_eq!(batch(push, request), 1);
        assert_eq!(batch(push, Poll::Pending), 0);
        assert_eq!(batch(Poll::Pending, request), BATCH as usize);
    }
}
