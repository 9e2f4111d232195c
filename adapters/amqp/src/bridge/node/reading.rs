//! The messages of one link, from the broker to their outcome.

use std::collections::{BTreeMap, HashSet};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use tracing::{debug, warn};
use weida_bridge::fabric::RouteFuture;
use weida_bridge::{Backoff, DropCause, FabricError, NoAnswer, Outcome, Pattern, Reach};

use super::Served;
use super::reader::{Brought, NodeReader};
use super::replies::Replies;
use crate::amqp10::client::{DeadLetter, Fault, Wire};
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody, Message, Section, Value};
use crate::amqp10::state::{Delivery, Event, LinkId};
use crate::bridge::message::{asks, of_error, of_reply};
use crate::bridge::settle::{Verdict, verdict};
use crate::bridge::window::{Held, Nack, Window};

/// Bytes of messages without an outcome, beyond which the broker may use up its window and no more.
const FULL_BYTES: usize = 8 << 20;
/// How long an answer waits for its requester where the route says nothing.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// One attempt on its way.
struct Flight {
    tag: u64,
    /// Whom its answer goes to, and by what it is told apart.
    asked: Option<(Box<str>, Value)>,
    /// The route was asked to keep a dead letter.
    buries: bool,
    called: RouteFuture,
}

/// An attempt that ended.
struct Landed {
    tag: u64,
    asked: Option<(Box<str>, Value)>,
    buries: bool,
    result: Result<Outcome, FabricError>,
}

impl Future for Flight {
    type Output = Landed;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Landed> {
        let result = ready!(self.called.as_mut().poll(cx));
        Poll::Ready(Landed {
            tag: self.tag,
            asked: self.asked.take(),
            buries: self.buries,
            result,
        })
    }
}

/// One link with its messages.
pub(super) struct Reading<'a> {
    reader: &'a mut NodeReader,
    link: LinkId,
    window: Window<Brought>,
    flights: FuturesUnordered<Flight>,
    replies: Replies,
    /// What the broker waits to hear, by our own count.
    unsettled: BTreeMap<u64, Delivery>,
    unsettled_bytes: usize,
    /// Those that go back because an attempt failed.
    failed: HashSet<u64>,
    /// Those that nobody can ever take, and why.
    refused: BTreeMap<u64, DropCause>,
    next: u64,
    /// What the gauge of the broker knows of us.
    counted: u64,
}

impl<'a> Reading<'a> {
    pub(super) fn new(reader: &'a mut NodeReader, link: LinkId) -> Self {
        let config = &reader.config;
        Self {
            window: Window::new(config.max_hold, config.max_attempts),
            replies: Replies::new(&reader.link_name),
            link,
            flights: FuturesUnordered::new(),
            unsettled: BTreeMap::new(),
            unsettled_bytes: 0,
            failed: HashSet::new(),
            refused: BTreeMap::new(),
            next: 1,
            counted: 0,
            reader,
        }
    }

    /// Until the broker or the route ends it, or `stop` does; then what is on its way has `drain` to finish.
    pub(super) async fn run(
        &mut self,
        wire: &mut Wire,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Served, Fault> {
        let most = usize::from(self.reader.config.credit);
        let in_order = self.reader.config.in_order;
        let mut stopping = None;
        loop {
            let now = Instant::now();
            let expired = self.window.check_time(&mut self.reader.attempts, now);
            self.reader.metrics.hold_expired.add(expired);
            self.replies.check_time(now);
            self.replies.advance(wire);
            while let Some((tag, heard)) = self.replies.ended() {
                let undeliverable = &self.reader.metrics.reply_undeliverable;
                undeliverable.add(u64::from(!heard));
                // The requester is gone: its own affair, and no reason to ask again.
                let attempts = &mut self.reader.attempts;
                self.window.landed(tag, Verdict::Done, attempts, now);
            }
            self.settle(wire);
            self.count();
            if stopping.is_some() && !self.is_busy() {
                return Ok(Served::Stopped);
            }
            let due = [self.window.next_deadline(), self.replies.next_deadline()];
            let due = due.into_iter().flatten().min();
            let due = due.unwrap_or_else(|| now + Backoff::CAP);
            // Attempts that were given up still end some time, and answers wait for requesters whose messages are settled already; all
            // together they are not more than as many again.
            let trying = self.flights.len() + self.replies.len();
            let room = trying < 2 * most && !(in_order && self.is_busy());
            let may_call = self.window.has_next() && room && stopping.is_none();
            tokio::select! {
                biased;
                () = stop.cancelled(), if stopping.is_none() => {
                    stopping = Some(Instant::now() + drain);
                    self.stop(wire);
                }
                () = sleep_until(stopping.unwrap_or(due)), if stopping.is_some() => {
                    debug!(remaining = self.window.flying(), "drain timed out with unsettled messages");
                    return Ok(Served::Stopped);
                }
                Some(landed) = self.flights.next(), if !self.flights.is_empty() => {
                    let mut next = Some(landed);
                    // Everything that ended by now is settled with as few words as possible.
                    while let Some(landed) = next {
                        if self.land(landed) {
                            self.settle(wire);
                            return Ok(Served::Halted);
                        }
                        next = self.flights.next().now_or_never().flatten();
                    }
                }
                ready = self.reader.service.ready(), if may_call => {
                    let ready = ready.map(|_service| ());
                    if self.call(ready) {
                        self.settle(wire);
                        return Ok(Served::Halted);
                    }
                }
                event = wire.next() => self.on_event(event?, stopping.is_some(), wire)?,
                () = sleep_until(due) => {}
            }
        }
    }

    /// Whether something is on its way that has to be settled, or that may only be tried once.
    fn is_busy(&self) -> bool {
        let trying = self.reader.at_most_once() && !self.flights.is_empty();
        self.window.flying() > 0 || trying || self.replies.len() > 0
    }

    /// Wants no more messages, and gives back what was not tried.
    fn stop(&mut self, wire: &mut Wire) {
        wire.machine().stop();
        while let Some(held) = self.window.next() {
            self.lose(&held);
            self.window.give_back(held.tag, true);
        }
    }

    /// Counts a message that was not tried, if nobody else has it.
    fn lose(&self, held: &Held<Brought>) {
        let delivery = &held.message.delivery;
        if delivery.settled {
            let bytes = delivery.message.len();
            self.reader.ledger.lost(bytes, DropCause::Shutdown);
        }
    }

    fn on_event(&mut self, event: Event, stops: bool, wire: &mut Wire) -> Result<(), Fault> {
        match event {
            Event::Delivered(link, delivery) if link == self.link => {
                if stops && !delivery.settled {
                    let state = DeliveryState::Released;
                    wire.machine().settle(link, &delivery, state);
                } else {
                    self.take(delivery);
                }
            }
            Event::Detached(link) if link == self.link => return Err(wire.detached()),
            event => self.replies.on_event(&event, wire),
        }
        Ok(())
    }

    fn take(&mut self, delivery: Delivery) {
        let decoded = match delivery.format {
            0 => Message::decode(&delivery.message).ok(),
            _ => None,
        };
        let is_odd = decoded.is_none();
        let message = decoded.unwrap_or_else(|| Message {
            body: vec![Section::Data(delivery.message.clone())],
            ..Message::default()
        });
        let tag = self.next;
        self.next += 1;
        self.unsettled_bytes += delivery.message.len();
        self.unsettled.insert(tag, delivery.clone());
        let brought = Brought {
            delivery,
            message,
            is_odd,
        };
        self.window.delivered(tag, brought, Instant::now());
    }

    /// Hands the next message to the route, which is ready; true when the route has to stop at it.
    fn call(&mut self, ready: Result<(), FabricError>) -> bool {
        let Some(held) = self.window.next() else {
            return false;
        };
        let reader = &mut *self.reader;
        if reader.attempts.is_given_up(&held.message) {
            return self.bury(held, DropCause::AttemptsExhausted);
        }
        let envelope = match reader.envelope(&held) {
            Ok(envelope) => envelope,
            Err(cause) => {
                let delivery = &held.message.delivery;
                let bytes = delivery.passed_over_bytes.unwrap_or(delivery.message.len());
                reader.ledger.lost(bytes, cause);
                return self.bury(held, cause);
            }
        };
        let called: RouteFuture = match ready {
            Ok(()) => reader.service.call(envelope),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        };
        let is_request = reader.config.route.pattern == Pattern::Request;
        // Without an address the reply only completes the delivery.
        let asked = asks(&held.message.message.properties).filter(|_| is_request);
        self.flights.push(Flight {
            tag: held.tag,
            asked,
            buries: false,
            called,
        });
        if reader.at_most_once() {
            // Let go before the outcome: whatever happens now, it does not come again.
            self.window.done(held.tag);
        } else {
            self.window.flies(held);
        }
        false
    }

    /// What becomes of a message whose attempt ended; true when the route has to stop.
    fn land(&mut self, landed: Landed) -> bool {
        let Landed {
            tag,
            asked,
            buries,
            result,
        } = landed;
        let reader = &mut *self.reader;
        let now = Instant::now();
        if let Some((address, correlation)) = asked {
            let message = match &result {
                Ok(Outcome::Reply(reply)) => of_reply(reply, &correlation),
                failed => of_error(NoAnswer::of(failed).as_str(), &correlation),
            };
            let mut encoded = BytesMut::new();
            message.encode(&mut encoded);
            let within = reader.config.route.timeout.unwrap_or(ANSWER_WITHIN);
            let until = now + within;
            self.replies.push(tag, address, encoded.freeze(), until);
            return false;
        }
        let verdict = match &result {
            Ok(Outcome::DeadLettered(_)) if buries => {
                reader.metrics.dead_lettered.add(1);
                Verdict::Done
            }
            Ok(_) if buries => Verdict::Poison(DropCause::Internal),
            Err(_) if buries => Verdict::Later,
            // Nobody has it any more, and the broker is to give it to somebody.
            Ok(Outcome::Expired) if self.window.is_late(tag) => {
                reader.metrics.hold_expired.add(1);
                Verdict::Later
            }
            result => match verdict(reader.wanted(), result) {
                // The route keeps nothing: it says that the message is its source's own.
                Verdict::Kept(cause) if reader.config.dead_letter == DeadLetter::Broker => {
                    Verdict::Poison(cause)
                }
                verdict => verdict,
            },
        };
        if verdict == Verdict::Again {
            self.failed.insert(tag);
        }
        match self.window.landed(tag, verdict, &mut reader.attempts, now) {
            None => false,
            // Nobody keeps it but the broker, if that does.
            Some((held, cause)) if buries => {
                self.reject(&held, cause);
                false
            }
            Some((held, cause)) => self.bury(held, cause),
        }
    }

    /// What the route does with a message that cannot be delivered; true when it stops. [amqp 13]
    fn bury(&mut self, mut held: Held<Brought>, cause: DropCause) -> bool {
        held.failed = true;
        let reader = &*self.reader;
        let attempts = match cause {
            DropCause::AttemptsExhausted => reader.config.max_attempts,
            _ => reader.attempts.before(&held.message) + 1,
        };
        warn!(route = %reader.id(), %cause, attempts, "message is undeliverable");
        let is_held = held.message.delivery.passed_over_bytes.is_none();
        let rule = match reader.config.stops_at_oversize && !is_held {
            true => &DeadLetter::Stop,
            false => &reader.config.dead_letter,
        };
        match rule {
            // Nothing can be kept of one that was never held.
            DeadLetter::Route if is_held => {
                let called = reader.fabric.bury(reader.remains(&held.message), cause);
                self.flights.push(Flight {
                    tag: held.tag,
                    asked: None,
                    buries: true,
                    called,
                });
                self.window.flies(held);
                false
            }
            DeadLetter::Route | DeadLetter::Broker => {
                self.reject(&held, cause);
                false
            }
            DeadLetter::Stop => {
                let why = "stopped at an undeliverable message";
                reader.metrics.set_problem(reader.id(), Some(why));
                reader.reach(Reach::Broken(why));
                true
            }
        }
    }

    /// Says that nobody can ever take it: the broker does with it what it does with such messages.
    fn reject(&mut self, held: &Held<Brought>, cause: DropCause) {
        self.reader.attempts.finished(&held.message);
        self.reader.metrics.nacked.add(1);
        self.refused.insert(held.tag, cause);
        self.window.give_back(held.tag, false);
    }

    /// Tells the broker what became of its messages.
    fn settle(&mut self, wire: &mut Wire) {
        while let Some(Nack { tag, requeue }) = self.window.next_nack() {
            self.reader.metrics.nacked.add(u64::from(requeue));
            let state = match self.refused.remove(&tag) {
                Some(cause) => rejected(cause),
                None if self.failed.contains(&tag) => DeliveryState::Modified {
                    delivery_failed: true,
                    undeliverable_here: false,
                },
                None => DeliveryState::Released,
            };
            self.tell(tag, state, wire);
        }
        while let Some(ack) = self.window.next_ack() {
            // One word for all before it, of which none waits.
            while ack.multiple
                && let Some(tag) = self.unsettled.keys().next().copied()
                && tag < ack.tag
            {
                self.tell(tag, DeliveryState::Accepted, wire);
            }
            self.tell(ack.tag, DeliveryState::Accepted, wire);
        }
        let full = self.unsettled_bytes >= FULL_BYTES;
        wire.machine().set_full(full);
    }

    fn tell(&mut self, tag: u64, state: DeliveryState, wire: &mut Wire) {
        self.failed.remove(&tag);
        if let Some(delivery) = self.unsettled.remove(&tag) {
            self.unsettled_bytes -= delivery.message.len();
            wire.machine().settle(self.link, &delivery, state);
        }
    }

    fn count(&mut self) {
        let now = self.window.unsettled() as u64;
        let metrics = &self.reader.metrics;
        metrics.prefetch_used.add(now.saturating_sub(self.counted));
        metrics.prefetch_used.sub(self.counted.saturating_sub(now));
        self.counted = now;
    }

    /// What was not settled on this link never is: the broker gives it to somebody again.
    pub(super) fn end(&mut self) {
        while let Some(held) = self.window.next() {
            self.lose(&held);
        }
        let metrics = &self.reader.metrics;
        metrics.prefetch_used.sub(self.counted);
        metrics.settle_stale.add(self.window.flying() as u64);
        self.counted = 0;
    }
}

/// What a broker is told of a message that can never be taken.
fn rejected(cause: DropCause) -> DeliveryState {
    let condition = match cause {
        DropCause::TooLarge | DropCause::MetaTooLarge => Condition::ResourceLimitExceeded,
        DropCause::BadPayload => Condition::DecodeError,
        _ => Condition::PreconditionFailed,
    };
    DeliveryState::Rejected(Some(ErrorBody::new(condition, cause.as_str())))
}
