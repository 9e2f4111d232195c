//! Accepting what the peer opens, for the life of one connection.
//!
//! One task per connection accepts streams and, on the fast path, does the rest
//! itself: the frame head usually arrived with the stream's first packet, so it
//! is read and dispatched without a task of its own. Only a stream whose head is
//! not there yet, or that must wait for HELLO, gets one; those are bounded by
//! the stream budgets, and the heads being read by `max_header_streams`.
//!
//! After a loss the loop goes on until every stream that had arrived was seen:
//! a transfer that is here in full is still delivered. `[weida TX-10]`

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use quinn::{ConnectionError, RecvStream, SendStream};

use super::arrival::Arrival;
use super::backlog::Backlog;
use super::delivery::Delivered;
use super::link::{Gone, Link};
use super::{Connection, Phase, RecvHalf, SendHalf, closing, control, hello};
use crate::exec::{Scope, poll_once};
use crate::local::inproc::End;
use crate::local::unix::{Group, Inbound};
use crate::transport;

/// How long the HELLO of a lost connection may take to be read.
const GREET_AFTER_LOSS: Duration = Duration::from_millis(100);

/// Streams accepted in a row before other tasks get a turn.
const BATCH: u32 = 64;

/// Serves `connection` until it is gone and what had arrived is dispatched.
pub(super) async fn serve(connection: Connection, begun: Option<hello::Begun>) {
    let _held = Held(&connection);
    let mut scope = connection.shared().exec.scope();
    match connection.link() {
        Link::Unix(group) => scope.spawn(control::run(connection.clone(), group.clone())),
        Link::Quic(_) | Link::Inproc(_) => {
            let mut greeting = Box::pin(hello::greet(connection.clone(), begun));
            if poll_once(greeting.as_mut()).is_pending() {
                scope.spawn(greeting);
            }
        }
    }
    let mut backlog = Backlog::default();
    let gone = match connection.link() {
        Link::Quic(quic) => Gone::Quic(accept(&connection, quic, &mut scope, &mut backlog).await),
        Link::Inproc(end) => accept_inproc(&connection, end, &mut scope, &mut backlog).await,
        Link::Unix(group) => accept_unix(&connection, group, &mut scope, &mut backlog).await,
    };
    let cause = closing::loss_cause(&gone);
    tracing::debug!(connection = %connection.id(), %cause, "connection closed");
    if matches!(*connection.0.phase.borrow(), Phase::Greeting) {
        // HELLO itself may be among what arrived; without it nothing may be
        // interpreted.
        scope.wait_within(GREET_AFTER_LOSS).await;
    }
    connection.0.phase.send_replace(Phase::Closed(cause));
    connection.orders().close();
    if let Some(flows) = connection.flows() {
        connection.shared().count_strays(flows.close());
    }
    for departure in connection.table().connection_closed(&connection) {
        depart(&connection, departure, &mut scope);
    }
    connection.shared().untrack(&connection);
    backlog.hand_over(&mut scope);
    deliver_the_rest(&connection, scope).await;
    if let Some(sequence) = connection.sequence() {
        sequence.release_all(&connection);
    }
}

/// Waits until the arrivals of a lost connection are queued: their sender may have the receipts.
/// The connection counts against its binding's limits until then, which bounds the memory.
async fn deliver_the_rest(connection: &Connection, mut scope: Scope) {
    let shared = connection.shared();
    shared.stop.run_until_cancelled(scope.wait()).await;
    let cut = scope.finish_within(Duration::ZERO).await;
    if cut > 0 {
        shared.given_up.fetch_add(cut as u64, Ordering::Relaxed);
        tracing::warn!(connection = %connection.id(), cut, "dropped unread messages of a lost connection");
    }
}

impl Connection {
    /// Delivers in a task of its own, which outlives the accept loop. The connection counts
    /// against its binding's limits until the task ends.
    pub(crate) fn deliver_later(&self, delivery: impl Future<Output = ()> + Send + 'static) {
        let stop = self.shared().stop.clone();
        let undelivered = self.0.undelivered.token();
        self.shared().tasks.spawn(async move {
            stop.run_until_cancelled(delivery).await;
            drop(undelivered);
        });
    }
}

/// Waits until an acceptor can be told that a consumer is gone: as long as it
/// takes, since nothing else tells it. Those that find no room in
/// [`Shared::departures`](crate::shared::Shared::departures) wait as the other
/// arrivals of their connection do, with its place.
fn depart(connection: &Connection, departure: Delivered, scope: &mut Scope) {
    let shared = connection.shared();
    match Arc::clone(&shared.departures).try_acquire_owned() {
        Ok(room) => shared.tasks.spawn(async move {
            departure.deliver().await;
            drop(room);
        }),
        Err(_) => departure.forward(scope),
    }
}

/// Lets go of what is held for its turn, and says that nothing of the
/// connection is left, whatever ends the task.
struct Held<'a>(&'a Connection);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if let Some(sequence) = self.0.sequence() {
            sequence.abandon();
        }
        self.0.0.undelivered.close();
    }
}

/// Accepts until both kinds of stream are exhausted; returns why.
async fn accept(
    connection: &Connection,
    quic: &quinn::Connection,
    scope: &mut Scope,
    backlog: &mut Backlog,
) -> ConnectionError {
    let mut uni = pin!(quic.accept_uni());
    let mut bi = pin!(quic.accept_bi());
    let mut uni_over = None;
    let mut bi_over = None;
    let mut batch = 0;
    let mut opened: u32 = 0;
    loop {
        let next = poll_fn(|cx| {
            in_turn(
                batch,
                cx,
                |cx| match uni_over {
                    None => uni.as_mut().poll(cx).map(Opened::Uni),
                    Some(_) => Poll::Pending,
                },
                |cx| match bi_over {
                    None => bi.as_mut().poll(cx).map(Opened::Bi),
                    Some(_) => Poll::Pending,
                },
            )
        })
        .await;
        let waiting = match next {
            Opened::Uni(Ok(recv)) => {
                uni.set(quic.accept_uni());
                Arrival::one_way(RecvHalf::Quic(recv)).enter(connection, scope)
            }
            Opened::Bi(Ok((send, recv))) => {
                bi.set(quic.accept_bi());
                Arrival::exchange(SendHalf::quic(send), RecvHalf::Quic(recv))
                    .enter(connection, scope)
            }
            Opened::Uni(Err(error)) => {
                uni_over = Some(error);
                None
            }
            Opened::Bi(Err(error)) => {
                bi_over = Some(error);
                None
            }
        };
        opened = opened.saturating_add(1);
        if opened == transport::STREAMS_OF_A_USED_CONNECTION {
            transport::grant_all_streams(quic, &connection.shared().config.limits);
        }
        backlog.keep(waiting, scope).await;
        if connection.has_capability() {
            wait_for_line(connection, quic).await;
        }
        if let (Some(_), Some(error)) = (&uni_over, &bi_over) {
            return error.clone();
        }
        batch += 1;
        if batch == BATCH {
            batch = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Waits until the accepted streams are dispatched, so that the next one needs no task to wait
/// for them.
async fn wait_for_line(connection: &Connection, quic: &quinn::Connection) {
    let Some(emptied) = connection.0.line.emptied() else {
        return;
    };
    let shared = connection.shared();
    let wait = emptied.run_until_cancelled(quic.closed());
    let limit = shared.config.limits.header_timeout();
    // Later streams may occupy the flow-control window that the missing head needs.
    if Box::pin(shared.exec.timeout(limit, wait)).await.is_none() {
        connection.0.line.skip();
    }
}

/// What is there of the two kinds of stream. One-way ones go first, but for the last
/// of each batch: a peer that pushes without a pause would never be answered.
fn in_turn<T>(
    batch: u32,
    cx: &mut Context<'_>,
    mut one_way: impl FnMut(&mut Context<'_>) -> Poll<T>,
    mut exchange: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Poll<T> {
    if batch == BATCH - 1 {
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

/// Accepts what the other end of an in-process link opens, until it is gone;
/// returns why.
async fn accept_inproc(
    connection: &Connection,
    end: &End,
    scope: &mut Scope,
    backlog: &mut Backlog,
) -> Gone {
    let Some(mut arrivals) = end.arrivals() else {
        return Gone::Local;
    };
    let mut closed = pin!(end.closed());
    let mut batch = 0;
    loop {
        let arrived = tokio::select! {
            biased;
            arrived = arrivals.recv() => arrived,
            // Everything that had arrived was taken first.
            () = closed.as_mut() => None,
        };
        let Some(arrived) = arrived else {
            end.vanished();
            return end.gone().unwrap_or(Gone::Local);
        };
        let recv = RecvHalf::Inproc(arrived.recv);
        let arrival = match arrived.reply {
            None => Arrival::one_way(recv),
            Some(reply) => Arrival::exchange(SendHalf::inproc(reply), recv),
        };
        backlog.keep(arrival.enter(connection, scope), scope).await;
        batch += 1;
        if batch == BATCH {
            batch = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Serves the sockets of a group until it is over; returns why.
///
/// A socket that has no place waits unread, in the order it came; its sender
/// feels the kernel's buffer. `[weida FC-4, INV-9]`
async fn accept_unix(
    connection: &Connection,
    group: &Group,
    scope: &mut Scope,
    backlog: &mut Backlog,
) -> Gone {
    let Some(mut arrivals) = group.arrivals() else {
        return Gone::Local;
    };
    let mut closed = pin!(group.closed());
    let mut batch = 0;
    loop {
        let next = async {
            let place = group.serving_place().await?;
            Some((place, arrivals.recv().await?))
        };
        let next = tokio::select! {
            biased;
            gone = closed.as_mut() => return gone,
            next = next => next,
        };
        let Some((place, inbound)) = next else {
            return group.gone().unwrap_or(Gone::Local);
        };
        match inbound {
            Inbound::Stream(socket, early) => {
                let (recv, answer) = group.serve(socket, early, place);
                let recv = RecvHalf::unix(recv);
                let arrival = Arrival::on_a_socket(recv, answer.map(SendHalf::unix));
                backlog.keep(arrival.enter(connection, scope), scope).await;
            }
            Inbound::Left => {
                drop(place);
                // Admitted transfers finish; the control task sets the limit.
                tokio::select! {
                    biased;
                    gone = closed.as_mut() => return gone,
                    () = group.all_served() => {}
                }
                group.end(Gone::Peer(None));
            }
        }
        batch += 1;
        if batch == BATCH {
            batch = 0;
            tokio::task::yield_now().await;
        }
    }
}

enum Opened {
    Uni(Result<RecvStream, ConnectionError>),
    Bi(Result<(SendStream, RecvStream), ConnectionError>),
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn an_exchange_has_its_turn_however_many_pushes_there_are() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut batch = |pushes: Poll<char>, asked: Poll<char>| {
            let taken = (0..BATCH).map(|at| in_turn(at, &mut cx, |_| pushes, |_| asked));
            let taken = taken.map(|opened| matches!(opened, Poll::Ready('?')));
            taken.filter(|is_exchange| *is_exchange).count()
        };
        let (push, ask) = (Poll::Ready('!'), Poll::Ready('?'));
        assert_eq!(batch(push, ask), 1);
        assert_eq!(batch(push, Poll::Pending), 0);
        assert_eq!(batch(Poll::Pending, ask), BATCH as usize);
    }
}
