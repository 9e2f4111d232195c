//! Messages of a subject into a route, and answers to those who asked. [nats 4] [nats 6]
//!
//! The socket is always read: a server ends the connection of a reader that lets it wait. So what has no room in front of
//! the route is dropped here, as the route says, and counted in its ledger.

mod old;
mod overrun;

use std::convert::Infallible;
use std::pin::pin;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_bridge::{Claim, DropCause, Outcome, Pattern, RouteId};

use self::old::Old;
use self::overrun::Overrun;
use super::inlet::{Done, Inlet};
use super::taker::Taker;
use crate::bridge::headers::from_reply;
use crate::bridge::settle::ServiceError;
use crate::client::{
    End, Heard, Incoming, Line, Notice, Outgoing, Overflow, Reader, Role, Seat, SubjectOrigin,
    Unreadable, Unsent, Wire, may_not_read,
};
use crate::codec::Subject;
use crate::metrics::{BrokerMetrics, Ended};

/// Messages taken in one go before anything else has its turn.
const ROUND: usize = 64;

/// A route that reads a subject.
pub(crate) struct Read {
    origin: SubjectOrigin,
    taker: Taker,
    inlet: Inlet<ReplyTo>,
    /// The subscription at a server that will close, read until nothing more comes from there.
    old: Option<Old>,
    /// Answers that came while there was no connection: an inbox is the same on the next one.
    unsaid: Vec<Done<ReplyTo>>,
}

/// Where an answer is awaited, if one is.
type ReplyTo = Option<Subject>;

impl Read {
    pub(super) fn new(origin: SubjectOrigin, taker: Taker, inlet: Inlet<ReplyTo>) -> Self {
        Self {
            origin,
            taker,
            inlet,
            old: None,
            unsaid: Vec::new(),
        }
    }

    pub(in crate::bridge) const fn route(&self) -> &RouteId {
        &self.taker.route.id
    }

    async fn run(
        &mut self,
        wire: &mut Wire,
        seat: &Seat,
        stop: &CancellationToken,
    ) -> Result<Infallible, End> {
        let (line, metrics) = (wire.line.clone(), &*seat.metrics);
        let (subject, queue) = (self.origin.subject.as_str(), self.origin.queue.as_ref());
        let subscribed = line.subscribe(subject, queue).await;
        let mut reader = subscribed.map_err(|_gone| End::LOST)?;
        seat.round_trip(wire).await?;
        self.move_over(&mut reader).await;
        for done in self.unsaid.drain(..) {
            answer(&line, metrics, done).await;
        }
        seat.here();
        let mut overrun = Overrun::default();
        // What came while the subscription was judged may have been too much already.
        overrun.heard(Instant::now());
        let mut stopped = pin!(stop.cancelled());
        loop {
            let look_at = overrun.look_at();
            tokio::select! {
                () = &mut stopped => {
                    return Err(self.drain(reader, wire, seat, overrun).await);
                }
                heard = wire.watch.next() => match seat.judge(&line, heard) {
                    Ok(Some(Heard::Notice(Notice::MayNotSubscribe { subject, .. }))) => {
                        return Err(may_not_read(&subject));
                    }
                    // One for some of the messages that found no room between the socket and us.
                    Ok(Some(Heard::Notice(Notice::SlowReader))) => overrun.heard(Instant::now()),
                    Ok(_) => {}
                    Err(end) if end.ended == Ended::LameDuck => {
                        let before = self.old.replace(Old::new(reader, wire, seat, overrun));
                        // The one before that has had its time.
                        before.into_iter().for_each(|it| self.leave(it));
                        return Err(end);
                    }
                    Err(end) => {
                        // What came before the end is here.
                        while let Some(message) = reader.try_next() {
                            self.take(message, metrics);
                        }
                        let lost = overrun.rest(line.unread(&reader, wire.watch.echoes()));
                        self.lose(lost, metrics);
                        return Err(end);
                    }
                },
                done = self.inlet.next_many() => {
                    for done in done {
                        answer(&line, metrics, done).await;
                    }
                }
                message = reader.next() => {
                    let Some(message) = message else {
                        let lost = overrun.rest(line.unread(&reader, wire.watch.echoes()));
                        self.lose(lost, metrics);
                        return Err(End::LOST);
                    };
                    self.take_round(message, &mut reader, &line, metrics).await;
                }
                message = old::next(&mut self.old) => self.take_old(message).await,
                () = sleep_until(look_at.unwrap_or_else(Instant::now)), if look_at.is_some() => {
                    let unread = line.unread(&reader, wire.watch.echoes());
                    self.lose(overrun.look(unread, Instant::now()), metrics);
                }
            }
        }
    }

    /// Takes a message and those behind it.
    async fn take_round(
        &mut self,
        first: Result<Incoming, Unreadable>,
        reader: &mut Reader,
        line: &Line,
        metrics: &BrokerMetrics,
    ) {
        let mut next = Some(first);
        let mut more = ROUND;
        while let Some(message) = next {
            if let Some(refused) = self.take(message, metrics) {
                refuse(line, metrics, refused).await;
            }
            // Not taken and then forgotten: the last of a round is asked for in the next one.
            next = if more > 0 { reader.try_next() } else { None };
            more = more.saturating_sub(1);
        }
    }

    /// Counts messages that found no room between the socket and us.
    fn lose(&self, messages: u64, metrics: &BrokerMetrics) {
        metrics.slow_consumer.add(messages);
        for _ in 0..messages {
            self.inlet.lose(0, DropCause::QueueFull);
        }
    }

    /// Puts a message in front of the route. What is to be refused to a requester comes back.
    fn take(
        &mut self,
        message: Result<Incoming, Unreadable>,
        metrics: &BrokerMetrics,
    ) -> Option<(Subject, ServiceError)> {
        let message = match message {
            Ok(message) => message,
            Err(unreadable) => {
                let Unreadable { subject, why, .. } = &unreadable;
                debug!(subject = ?Claim(subject), reason = %why, "message has invalid headers");
                self.inlet
                    .lose(unreadable.payload.len(), DropCause::BadPayload);
                return None;
            }
        };
        if message.status.is_some() {
            return None;
        }
        let bytes = message.payload.len();
        let reply_to = match self.taker.route.pattern {
            Pattern::Request => match reply_to(self.route(), &message) {
                None => {
                    metrics.no_reply_subject.add(1);
                    return None;
                }
                reply_to => reply_to,
            },
            _ => None,
        };
        let tell = |reply_to: ReplyTo, error| reply_to.map(|reply_to| (reply_to, error));
        if reply_to.is_some() && self.inlet.unfinished() >= self.origin.max_pending_replies {
            self.inlet.lose(bytes, DropCause::QueueFull);
            return tell(reply_to, ServiceError::BUSY);
        }
        let mut envelope = match self.taker.envelope(&message, None, metrics) {
            Ok(envelope) => envelope,
            Err(cause) => {
                self.inlet.lose(bytes, cause);
                return tell(reply_to, ServiceError::of(&Ok(Outcome::Dropped(cause))));
            }
        };
        // Nobody sends it again; who asks may do so, and the route knows whether it may be asked twice.
        envelope.at_most_once = reply_to.is_none();
        while !self.has_room(bytes) {
            let oldest = match self.origin.overflow {
                Overflow::DropOldest => self.inlet.take_oldest(),
                Overflow::DropNewest => None,
            };
            let Some((oldest, waited)) = oldest else {
                self.inlet.lose(bytes, DropCause::QueueFull);
                return tell(reply_to, ServiceError::BUSY);
            };
            self.inlet.lose(oldest.payload.len(), DropCause::QueueFull);
            if waited.is_some() {
                // It hears nothing, and its own time ends it: there may be many, and one answer at a time is given here.
                metrics.reply_undeliverable.add(1);
            }
        }
        self.inlet.push(envelope, reply_to);
        None
    }

    fn has_room(&self, bytes: usize) -> bool {
        self.inlet.waiting() < self.origin.buffer_messages
            && (self.inlet.waiting() == 0
                || self.inlet.waiting_bytes() + bytes <= self.origin.buffer_bytes)
    }

    /// Leaves, takes what is on its way, and waits for its end.
    async fn drain(
        &mut self,
        mut reader: Reader,
        wire: &Wire,
        seat: &Seat,
        mut overrun: Overrun,
    ) -> End {
        let (line, metrics) = (wire.line.clone(), &*seat.metrics);
        let until = Instant::now() + seat.drain;
        reader.part(&line);
        if let Some(old) = &mut self.old {
            old.part();
        }
        let mut reading = true;
        while reading || self.old.is_some() || self.inlet.unfinished() > 0 {
            tokio::select! {
                () = sleep_until(until) => {
                    while let Some(message) = reader.try_next() {
                        self.take(message, metrics);
                    }
                    info!(remaining = self.inlet.unfinished(), "drain timed out with messages in flight");
                    self.inlet.abandon();
                    break;
                }
                done = self.inlet.next_many() => {
                    for done in done {
                        answer(&line, metrics, done).await;
                    }
                }
                message = reader.next(), if reading => match message {
                    Some(message) => self.take_round(message, &mut reader, &line, metrics).await,
                    None => reading = false,
                },
                message = old::next(&mut self.old) => self.take_old(message).await,
            }
        }
        let lost = overrun.rest(line.unread(&reader, wire.watch.echoes()));
        self.lose(lost, metrics);
        End::SHUTDOWN
    }
}

/// Returns the subject for the reply, unless it is one of the server's own.
///
/// The requester chooses this subject, so it could have the gateway call a system API or write to
/// a bucket. Requests that the server itself sends are answered below `$SYS._INBOX`.
fn reply_to(route: &RouteId, message: &Incoming) -> ReplyTo {
    let reply = message.reply.as_deref()?;
    if reply.starts_with('$') && !reply.starts_with("$SYS._INBOX.") {
        // Every message from a stream has such a subject, and a reply would acknowledge it.
        if !reply.starts_with("$JS.ACK.") {
            warn!(%route, reply, "request ignored: its reply subject is a system subject");
        }
        return None;
    }
    Subject::parse(reply).ok()
}

async fn refuse(line: &Line, metrics: &BrokerMetrics, (reply_to, error): (Subject, ServiceError)) {
    let mut message = Outgoing::new(reply_to, "");
    message.headers = error.to_headers();
    if line.publish(message, None).await.is_err() {
        metrics.reply_undeliverable.add(1);
    }
}

/// Gives a requester its answer, or the reason why there is none. Others await nothing.
async fn answer(line: &Line, metrics: &BrokerMetrics, (reply_to, result): Done<ReplyTo>) {
    let Some(reply_to) = reply_to else { return };
    let Ok(Outcome::Reply(reply)) = &result else {
        return refuse(line, metrics, (reply_to, ServiceError::of(&result))).await;
    };
    let mut message = Outgoing::new(reply_to.clone(), reply.payload.clone());
    message.headers = from_reply(reply);
    match line.publish(message, None).await {
        Ok(()) => {}
        Err(Unsent::TooLarge) => {
            let too_large = Ok(Outcome::Dropped(DropCause::TooLarge));
            refuse(line, metrics, (reply_to, ServiceError::of(&too_large))).await;
        }
        Err(_) => metrics.reply_undeliverable.add(1),
    }
}

impl Role for Read {
    async fn serve(&mut self, wire: &mut Wire, seat: &Seat, stop: &CancellationToken) -> End {
        match self.run(wire, seat, stop).await {
            Ok(never) => match never {},
            Err(end) => end,
        }
    }

    async fn idle(&mut self) -> Infallible {
        loop {
            tokio::select! {
                // No more than there were at the end of the connection, and those of an old one.
                done = self.inlet.next_many() => {
                    self.unsaid.extend(done.into_iter().filter(|it| it.0.is_some()));
                }
                message = old::next(&mut self.old) => self.take_old(message).await,
            }
        }
    }
}
