//! One stream the peer opened, until its frame head is read.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use weida_core::codes;
use weida_protocol::Head;

use super::delivery::Delivered;
use super::dispatch;
use super::halves::RecvFail;
use super::head::{Parsed, Reader};
use super::line::Turn;
use super::{Connection, Phase, RecvHalf, SendHalf};
use crate::exec::{Scope, poll_once};
use crate::sequence::LATEST;

/// A stream whose head is not read yet.
pub(super) struct Arrival {
    pub(super) recv: RecvHalf,
    /// The reply half, when the peer opened an exchange.
    pub(super) reply: Option<SendHalf>,
    /// It came on a local socket, where the path alone decides whether it is an
    /// exchange. `[wire 20.4]`
    pub(super) on_a_socket: bool,
    /// Among the streams whose head is missing, where the order of heads matters.
    pub(super) place: u64,
}

impl Arrival {
    pub(super) fn one_way(recv: RecvHalf) -> Self {
        Self {
            recv,
            reply: None,
            on_a_socket: false,
            place: LATEST,
        }
    }

    pub(super) fn exchange(reply: SendHalf, recv: RecvHalf) -> Self {
        Self {
            recv,
            reply: Some(reply),
            on_a_socket: false,
            place: LATEST,
        }
    }

    /// A stream on a local socket, with the way back if there is one.
    pub(super) fn on_a_socket(recv: RecvHalf, answer: Option<SendHalf>) -> Self {
        Self {
            recv,
            reply: answer,
            on_a_socket: true,
            place: LATEST,
        }
    }

    /// Whether the transport says that this is an exchange.
    fn is_exchange(&self) -> bool {
        self.reply.is_some() && !self.on_a_socket
    }

    /// Takes the stream in: dispatched here if its head is already there.
    /// Gives back a delivery whose queue is full.
    pub(super) fn enter(mut self, connection: &Connection, scope: &mut Scope) -> Option<Delivered> {
        if connection.shared().is_draining() {
            self.refuse_draining();
            return None;
        }
        let mut reader = Reader::new(connection.shared().config.limits.max_header_bytes);
        let ready = matches!(*connection.0.phase.borrow(), Phase::Ready);
        // Exchanges have no number, so their order is nobody's.
        let in_order = match ready {
            true => connection.has_capability(),
            false => connection.shared().config.private_capability.is_some(),
        };
        let orders = !self.is_exchange() && (in_order || connection.orders_arrivals());
        let mut turn = orders.then(|| connection.0.line.stand(!ready)).flatten();
        // Without a free slot nothing is read, so that what heads may hold
        // stays bounded. [weida INV-1]
        let reads_ahead = ready
            && turn.is_none()
            && connection.intake().head_slots().available_permits() > 0
            && connection.intake().may_read_ahead();
        if reads_ahead {
            let mut cx = Context::from_waker(Waker::noop());
            match self.recv.poll_chunk(&mut cx, usize::MAX) {
                Poll::Ready(chunk) => match reader.feed(chunk, self.is_exchange()) {
                    Parsed::Done(head, rest) => {
                        let waiting = dispatch::dispatch(connection, self, &head, rest)?;
                        if is_light(&head) {
                            return Some(waiting);
                        }
                        let waiting = waiting.line_up()?;
                        let place = Arc::clone(connection.intake().head_slots());
                        let place = place.try_acquire_owned().ok();
                        scope.spawn(deliver(Some((waiting, place))));
                        return None;
                    }
                    Parsed::More => {}
                    Parsed::Failed(failure) => {
                        self.fail(connection, &failure);
                        return None;
                    }
                },
                Poll::Pending => {}
            }
        }
        let permit = Arc::clone(connection.intake().head_slots())
            .try_acquire_owned()
            .ok();
        let connection = connection.clone();
        let missing = match orders && ready && turn.is_none() {
            true => MissingHead::of(&connection),
            false => None,
        };
        if let Some(missing) = &missing {
            self.place = missing.place;
        }
        if orders && in_order && turn.is_none() {
            turn = connection.0.line.stand(true);
        }
        let task = async move {
            let read = self.read(&connection, reader, permit, turn.as_ref()).await;
            let waiting = read.and_then(|(arrival, head, rest, place)| {
                let waiting = dispatch::dispatch(&connection, arrival, &head, rest)?.line_up()?;
                Some((waiting, place.filter(|_| !is_light(&head))))
            });
            drop(missing);
            // Nobody in line waits for room in this one's queue.
            if let Some(turn) = turn {
                turn.leave().await;
            }
            waiting
        };
        // Tasks started in a row run in any order, and numbers that this side
        // shuffled would look like gaps. What is here already is read here, and
        // so is HELLO, which everything waits for.
        let mut task = Box::pin(task);
        let polled = match reads_ahead && !orders {
            // It was asked a moment ago.
            true => Poll::Pending,
            false => poll_once(task.as_mut()),
        };
        match polled {
            Poll::Ready(None) => {}
            Poll::Ready(Some((waiting, None))) => return Some(waiting),
            Poll::Ready(heavy) => scope.spawn(deliver(heavy)),
            Poll::Pending => scope.spawn(async { deliver(task.await).await }),
        }
        None
    }

    /// Reads the head, waiting for its bytes, for a slot and for HELLO. The slot
    /// comes back with it.
    async fn read(
        mut self,
        connection: &Connection,
        mut reader: Reader,
        permit: Option<OwnedSemaphorePermit>,
        turn: Option<&Turn>,
    ) -> Option<(Self, Head, Bytes, Option<OwnedSemaphorePermit>)> {
        let exec = &connection.shared().exec;
        let mut permit = match permit {
            Some(permit) => permit,
            None => slot(connection).await?,
        };
        let read = exec.timeout(
            head_timeout(connection),
            reader.read_preamble(&mut self.recv),
        );
        match read.await {
            Some(Ok(())) => {}
            Some(Err(failure)) => {
                self.fail(connection, &failure);
                return None;
            }
            None => {
                self.abandon(connection);
                return None;
            }
        }
        if let Err(failure) = reader.check_opening(self.is_exchange()) {
            self.fail(connection, &failure);
            return None;
        }
        // Parked: checked as far as it may be before HELLO, and holding no
        // slot, so that streams opened early cannot keep HELLO out. Until our own
        // HELLO is written as well: the peer may have it and answer before the
        // task that wrote it goes on to say so.
        let greeting = matches!(*connection.0.phase.borrow(), Phase::Greeting);
        if !reader.is_hello() && (greeting || turn.is_some()) {
            drop(permit);
            let mut phase = connection.phase();
            let settled = phase
                .wait_for(|phase| !matches!(phase, Phase::Greeting))
                .await
                .is_ok();
            if !settled || connection.agreed().is_none() {
                return None;
            }
            if let Some(turn) = turn {
                turn.comes().await;
            }
            permit = slot(connection).await?;
        }
        let read = exec.timeout(head_timeout(connection), reader.read_header(&mut self.recv));
        match read.await {
            Some(Ok((head, rest))) => Some((self, head, rest, Some(permit))),
            Some(Err(failure)) => {
                self.fail(connection, &failure);
                None
            }
            None => {
                self.abandon(connection);
                None
            }
        }
    }

    /// The head cannot be read.
    fn fail(self, connection: &Connection, failure: &Failure) {
        match failure {
            Failure::Violation(what) => connection.violation(what),
            // The peer gave the stream up; so does this side.
            Failure::Gone(_) | Failure::Cut => self.abandon(connection),
        }
    }

    /// The head will not come, or did not in time: the stream goes, the
    /// connection stays.
    fn abandon(mut self, connection: &Connection) {
        if let Some(sequence) = connection.sequence()
            && !self.is_exchange()
        {
            sequence.missed_a_head(connection);
        }
        self.recv.stop(codes::CANCELED);
        if let Some(mut reply) = self.reply {
            reply.reset(codes::CANCELED);
        }
    }

    /// A late stream while draining. `[weida DR-4]`, `[wire 22]`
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
/// have the receipt. A peer that shares the private capability would wait for that report for
/// ever, so only the connection's idle timeout applies to it.
fn head_timeout(connection: &Connection) -> Duration {
    match connection.has_capability() {
        true => Duration::from_secs(u32::MAX.into()),
        false => connection.shared().config.limits.header_timeout(),
    }
}

/// Waits for room in a queue, with the slot that a heavy head holds meanwhile.
async fn deliver(waiting: Option<(Delivered, Option<OwnedSemaphorePermit>)>) {
    if let Some((waiting, slot)) = waiting {
        waiting.deliver().await;
        drop(slot);
    }
}

/// A stream whose head may be that of the first message of its scope: until it is
/// dispatched, or will not come.
struct MissingHead {
    connection: Connection,
    place: u64,
}

impl MissingHead {
    fn of(connection: &Connection) -> Option<Self> {
        let place = connection.sequence()?.lacks_a_head()?;
        Some(Self {
            connection: connection.clone(),
            place,
        })
    }
}

impl Drop for MissingHead {
    fn drop(&mut self) {
        if let Some(sequence) = self.connection.sequence() {
            sequence.head_is_read(&self.connection, self.place);
        }
    }
}

/// Why a head could not be read.
#[derive(Debug)]
pub(crate) enum Failure {
    /// What was read breaks the protocol.
    Violation(String),
    /// The FIN came inside the header. `[wire 17]`
    Cut,
    /// The stream or its connection ended.
    Gone(RecvFail),
}

/// Whether a head is small enough to wait beside its stream, which is what bounds
/// how many of them there are. A larger one takes the place of one being read for
/// as long as its transfer waits for room in a queue. `[weida INV-1]`
fn is_light(head: &Head) -> bool {
    head.header.len() <= LIGHT_HEAD_BYTES
}

/// Path, topic, content type and trace of ordinary lengths.
const LIGHT_HEAD_BYTES: usize = 1 << 10;

/// A place among the heads being read; `None` once the connection is gone.
async fn slot(connection: &Connection) -> Option<OwnedSemaphorePermit> {
    Arc::clone(connection.intake().head_slots())
        .acquire_owned()
        .await
        .ok()
}
