//! The deliveries of one channel, from the consumer to the acknowledgement.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use tracing::{debug, warn};
use weida_bridge::fabric::RouteFuture;
use weida_bridge::{Backoff, BoxFuture, DropCause, FabricError, Outcome, Pattern, RouteId};

use super::{Over, Source};
use crate::amqp091::{
    Answer, Channel, Consumer, DeadLetter, Delivered, Fault, NO_TEXT, Properties, Received, Value,
};
use crate::bridge::settle::{Verdict, verdict};
use crate::bridge::window::{Held, Window};

/// How an attempt ended.
pub(super) enum End {
    Called(Result<Outcome, FabricError>),
    /// A request was answered, or cannot be any more.
    Answered,
    /// A dead letter is written down, or not yet.
    Copied(bool),
    /// The route was asked to keep a dead letter.
    Buried(Result<Outcome, FabricError>),
}

/// One attempt on its way.
struct Flight {
    tag: u64,
    way: Way,
}

enum Way {
    Called(RouteFuture),
    Other(BoxFuture<'static, End>),
}

impl Future for Flight {
    type Output = (u64, End);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let end = match &mut self.way {
            Way::Called(called) => End::Called(ready!(called.as_mut().poll(cx))),
            Way::Other(other) => ready!(other.as_mut().poll(cx)),
        };
        Poll::Ready((self.tag, end))
    }
}

/// One channel with its deliveries.
pub(super) struct Reading<'a> {
    source: &'a mut Source,
    window: Window,
    flights: FuturesUnordered<Flight>,
    consumer: Consumer,
    /// What the gauge of the broker knows of us.
    counted: u64,
}

impl<'a> Reading<'a> {
    pub(super) fn new(source: &'a mut Source, consumer: Consumer) -> Self {
        let config = &source.config;
        Self {
            window: Window::new(config.max_hold, config.max_attempts),
            flights: FuturesUnordered::new(),
            consumer,
            counted: 0,
            source,
        }
    }

    /// Until the broker or the route ends it, or `stop` does; then what is on its way has `drain` to finish.
    pub(super) async fn run(
        &mut self,
        channel: &Channel,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Over, Fault> {
        let most = usize::from(self.source.config.prefetch);
        let in_order = self.source.config.in_order;
        let mut stopping = None;
        loop {
            let expired = self
                .window
                .check_time(&mut self.source.attempts, Instant::now());
            self.source.metrics.hold_expired.add(expired);
            self.write(channel).await?;
            self.count();
            if stopping.is_some() && !self.is_busy() {
                return Ok(Over::Stopped);
            }
            let due = self.window.next_deadline();
            let due = due.unwrap_or_else(|| Instant::now() + Backoff::CAP);
            // Attempts that were given up still end some time; they are not more than as many again.
            let room = self.flights.len() < 2 * most && !(in_order && self.is_busy());
            let may_call = self.window.has_next() && room && stopping.is_none();
            tokio::select! {
                biased;
                () = stop.cancelled(), if stopping.is_none() => {
                    stopping = Some(Instant::now() + drain);
                    channel.cancel(&self.consumer).await?;
                }
                () = sleep_until(stopping.unwrap_or(due)), if stopping.is_some() => {
                    debug!(remaining = self.window.flying(), "drain timed out with unacknowledged messages");
                    return Ok(Over::Stopped);
                }
                Some((tag, end)) = self.flights.next(), if !self.flights.is_empty() => {
                    if self.land(tag, end) {
                        return Ok(Over::Halted);
                    }
                    // Everything that ended by now is settled with as few words as possible.
                    while let Some(Some((tag, end))) = self.flights.next().now_or_never() {
                        if self.land(tag, end) {
                            return Ok(Over::Halted);
                        }
                    }
                }
                ready = self.source.service.ready(), if may_call => {
                    let ready = ready.map(|_service| ());
                    if self.call(ready) {
                        return Ok(Over::Halted);
                    }
                }
                delivered = self.consumer.next(), if stopping.is_none() => match delivered {
                    Some(Ok(Delivered { tag, message })) => {
                        self.window.delivered(tag, message, Instant::now());
                    }
                    Some(Err(fault)) => return Err(fault),
                    None => return Ok(Over::Cancelled),
                },
                () = sleep_until(due) => {}
            }
        }
    }

    /// Whether something is on its way that has to be settled, or that may only be tried once.
    fn is_busy(&self) -> bool {
        self.window.flying() > 0 || (self.source.at_most_once() && !self.flights.is_empty())
    }

    /// Hands the next message to the route, which is ready; true when the route has to stop at it.
    fn call(&mut self, ready: Result<(), FabricError>) -> bool {
        let Some(held) = self.window.next() else {
            return false;
        };
        let source = &mut *self.source;
        if source.attempts.is_given_up(&held.message) {
            return self.bury(held, DropCause::AttemptsExhausted);
        }
        let envelope = match source.envelope(&held) {
            Ok(envelope) => envelope,
            Err(cause) => {
                source.ledger.lost(held.message.payload.len(), cause);
                return self.bury(held, cause);
            }
        };
        if let (Some(_), Some(Value::I64(offset))) = (
            source.config.stream_offset,
            held.message.properties.header("x-stream-offset"),
        ) {
            source.offset = u64::try_from(*offset).ok();
        }
        let called: RouteFuture = match ready {
            Ok(()) => source.service.call(envelope),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        };
        let tag = held.tag;
        let asks = source.config.route.pattern == Pattern::Request;
        let reply_to = held.message.properties.reply_to.clone();
        let way = match reply_to.filter(|_| asks) {
            // Without an address the reply only completes the delivery.
            None => Way::Called(called),
            Some(reply_to) => Way::Other(source.answer(&held.message, reply_to, called)),
        };
        self.flights.push(Flight { tag, way });
        if source.at_most_once() {
            // Let go before the outcome: whatever happens now, it does not come again.
            self.window.done(tag);
        } else {
            self.window.flies(held);
        }
        false
    }

    /// Settles what ended; true when the route has to stop.
    fn land(&mut self, tag: u64, end: End) -> bool {
        let source = &mut *self.source;
        let verdict = match &end {
            // Nobody has it any more, and the broker is to give it to somebody.
            End::Called(Ok(Outcome::Expired)) if self.window.is_late(tag) => {
                source.metrics.hold_expired.add(1);
                Verdict::Later
            }
            End::Called(result) => match verdict(source.wanted(), result) {
                // The route keeps nothing: it says that the message is its source's own.
                Verdict::Kept(cause)
                    if matches!(source.config.dead_letter, DeadLetter::Broker { .. }) =>
                {
                    Verdict::Poison(cause)
                }
                verdict => verdict,
            },
            End::Answered | End::Copied(true) => Verdict::Done,
            End::Copied(false) | End::Buried(Err(_)) => Verdict::Later,
            End::Buried(Ok(Outcome::DeadLettered(_))) => Verdict::Done,
            End::Buried(Ok(_)) => Verdict::Poison(DropCause::Internal),
        };
        if matches!(
            end,
            End::Copied(true) | End::Buried(Ok(Outcome::DeadLettered(_)))
        ) {
            source.metrics.dead_lettered.add(1);
        }
        let now = Instant::now();
        let poison = self.window.landed(tag, verdict, &mut source.attempts, now);
        match poison {
            None => false,
            // Nobody keeps it but the broker, if that does.
            Some((held, _)) if matches!(end, End::Buried(_)) => {
                self.reject(&held);
                false
            }
            Some((held, cause)) => self.bury(held, cause),
        }
    }

    /// What the route does with a message that cannot be delivered; true when it stops. [amqp 13]
    fn bury(&mut self, mut held: Held, cause: DropCause) -> bool {
        held.failed = true;
        let source = &mut *self.source;
        let attempts = match cause {
            DropCause::AttemptsExhausted => source.config.max_attempts,
            _ => source.attempts.before(&held.message) + 1,
        };
        let id = source.id().clone();
        warn!(route = %id, %cause, attempts, "message is undeliverable");
        match &source.config.dead_letter {
            DeadLetter::Route => {
                let buried = source.fabric.bury(source.remains(&held.message), cause);
                self.flights.push(Flight {
                    tag: held.tag,
                    way: Way::Other(Box::pin(async move { End::Buried(buried.await) })),
                });
                self.window.flies(held);
            }
            DeadLetter::Broker { .. } => self.reject(&held),
            DeadLetter::Discard => {
                source.attempts.finished(&held.message);
                self.window.done(held.tag);
            }
            DeadLetter::Stop => return true,
            DeadLetter::Exchange {
                exchange,
                routing_key,
            } => {
                let letter = letter(&held.message, &id, cause, attempts);
                let (exchange, key) = (exchange.clone(), routing_key.clone());
                let payload = held.message.payload.clone();
                let side_publisher = Arc::clone(&source.side_publisher);
                let written = async move {
                    let answer = side_publisher
                        .publish(&exchange, &key, letter, payload)
                        .await;
                    End::Copied(matches!(answer, Ok(Answer::Confirmed)))
                };
                self.flights.push(Flight {
                    tag: held.tag,
                    way: Way::Other(Box::pin(written)),
                });
                self.window.flies(held);
            }
        }
        false
    }

    /// Gives a message to the dead letter exchange of its queue, or to nobody.
    fn reject(&mut self, held: &Held) {
        self.source.attempts.finished(&held.message);
        self.source.metrics.nacked.add(1);
        self.window.give_back(held.tag, false);
    }

    /// Tells the broker what is settled. What goes back is told first: an acknowledgement may speak for all before it.
    async fn write(&mut self, channel: &Channel) -> Result<(), Fault> {
        while let Some(nack) = self.window.next_nack() {
            self.source.metrics.nacked.add(u64::from(nack.requeue));
            channel.nack(nack.tag, nack.requeue).await?;
        }
        while let Some(ack) = self.window.next_ack() {
            channel.ack(ack.tag, ack.multiple).await?;
        }
        Ok(())
    }

    fn count(&mut self) {
        let now = self.window.unsettled() as u64;
        let metrics = &self.source.metrics;
        metrics.prefetch_used.add(now.saturating_sub(self.counted));
        metrics.prefetch_used.sub(self.counted.saturating_sub(now));
        self.counted = now;
    }

    /// What was not settled on this channel never is: the broker delivers it again.
    pub(super) fn end(&mut self) {
        let metrics = &self.source.metrics;
        metrics.prefetch_used.sub(self.counted);
        metrics.settle_stale.add(self.window.flying() as u64);
        self.counted = 0;
    }
}

/// The properties of a dead letter: those of the message, and why it is one.
fn letter(message: &Received, route: &RouteId, cause: DropCause, attempts: u32) -> Properties {
    let mut properties = message.properties.clone();
    // The broker would compare it with our login, and a lifetime would end a letter that nobody has read.
    (properties.user_id, properties.expiration) = (None, None);
    properties.persistent = true;
    properties
        .headers
        .retain(|(name, _)| !name.contains(NO_TEXT) && !matches!(&**name, "CC" | "BCC"));
    for (name, value) in [
        ("x-weida-reason", Value::from(cause.as_str())),
        ("x-weida-attempts", Value::I64(attempts.into())),
        ("x-weida-route", Value::from(route.as_str())),
        ("x-weida-exchange", Value::from(&*message.exchange)),
        ("x-weida-routing-key", Value::from(&*message.routing_key)),
    ] {
        properties.headers.retain(|(known, _)| **known != *name);
        properties.headers.push((name.into(), value));
    }
    properties
}
