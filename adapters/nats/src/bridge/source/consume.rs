//! Messages of a durable consumer into a route, acknowledged last. [nats 4]
//!
//! ```text
//! pull ──> hand ──> inlet (the route) ──> verdict ──> acknowledged ──> out of hand
//!            └──── "still at it", every third of ack_wait, up to max_hold ────┘
//! ```
//!
//! What is in hand outlives the connection: an acknowledgement is good on any. What nobody acknowledges comes again, or has been given
//! up by its consumer, and is a dead letter then.

mod farewell;
mod last_chance;
mod unreadable;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::StreamExt;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use weida_bridge::{DeliveryClass, DropCause, Envelope, Fabric, FabricErrorKind, Outcome, RouteId};

pub(super) use self::last_chance::is_advisory;

use self::last_chance::{LookBack, Sought};
use self::unreadable::Suspicion;
use super::fetcher::{Fetcher, of_status};
use super::inlet::{Done, Inlet};
use super::taker::Taker;
use crate::bridge::settle::{self, Wanted};
use crate::client::{
    AckMode, Api, Bound, End, Incoming, Line, Reader, Role, Seat, StreamOrigin, Unreadable, Wire,
    bind,
};
use crate::codec::Subject;
use crate::metrics::{BrokerMetrics, Ended};
use crate::state::{Ack, AckAddress, Again, Hand, Pull, PullTerms, Word};

/// Messages taken in one go before anything else has its turn.
const ROUND: usize = 64;
/// The server has nothing to send, and says that it is there.
const IDLE: u16 = 100;

/// A route that reads a stream.
pub(crate) struct Consume {
    origin: StreamOrigin,
    domain: Option<Box<str>>,
    fabric: Arc<dyn Fabric>,
    taker: Taker,
    /// Its tokens are places in the stream.
    inlet: Inlet<u64>,
    hand: Hand,
    again: Again,
    suspicion: Suspicion,
    /// Whether somebody looked for what was given up before this process was there.
    earlier: LookBack,
    /// Cancelled when we leave: the route lets go of what it has not delivered.
    leaves: CancellationToken,
}

/// What one connection is for, beside the messages.
struct Desk {
    line: Line,
    api: Api,
    bound: Bound,
    /// Where acknowledgements are answered.
    answers: String,
}

impl Consume {
    pub(super) fn new(
        fabric: Arc<dyn Fabric>,
        origin: StreamOrigin,
        domain: Option<Box<str>>,
        taker: Taker,
        inlet: Inlet<u64>,
    ) -> Self {
        Self {
            origin,
            domain,
            fabric,
            taker,
            inlet,
            hand: Hand::default(),
            again: Again::default(),
            suspicion: Suspicion::default(),
            earlier: LookBack::Due,
            leaves: CancellationToken::new(),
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
        if !wire.facts.inbox {
            return Err(End::broken(
                Ended::Unfit,
                "no permission to subscribe to the reply inbox; allow it on the server or change nats.inbox_prefix",
            ));
        }
        let line = wire.line.clone();
        let api = Api::new(line.clone(), self.domain.as_deref());
        let facts = wire.facts.clone();
        let bound = seat
            .attend(wire, bind(&api, &facts, &self.origin))
            .await??;
        self.again
            .set_terms(bound.max_deliver, bound.longest_wait, Instant::now());
        let (inbox, answers) = (line.new_inbox(), line.new_inbox());
        let mut reader = listen(&line, &inbox).await?;
        let mut answered = listen(&line, &answers).await?;
        seat.round_trip(wire).await?;
        if self.suspicion.is_raised(Instant::now(), bound.ack_wait) {
            let found = seat.attend(wire, unreadable::find(&api, &bound)).await?;
            for message in found {
                self.receive(message, &seat.metrics);
            }
            self.suspicion.settle();
        }
        let given_up = last_chance::subscribe(&line, &bound).await;
        let mut given_up = given_up.map_err(|_gone| End::LOST)?;
        self.hand.reconnected();
        seat.here();
        let ask = Fetcher::new(&api, &bound, inbox)?;
        let mut pull = Pull::new(PullTerms::new(self.origin.batch), Instant::now());
        let mut progress = interval(bound.ack_wait / 3);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let desk = Desk {
            line,
            api,
            bound,
            answers,
        };
        let mut sought = Sought::new();
        self.again.seek_anew(Instant::now());
        self.earlier.begins();
        self.look_back(&desk, &sought);
        let mut stopped = pin!(stop.cancelled());
        loop {
            self.talk(&desk, &seat.metrics).await?;
            self.seek(&desk, &sought);
            // Before that an acknowledgement could cover the traces of what was given up.
            while !self.earlier.runs()
                && let Some(next) = pull.next_ask(self.room(), Instant::now())
            {
                self.again.asked();
                let asked = ask.send(&desk.line, next).await;
                asked.map_err(|_gone| End::LOST)?;
            }
            let due = [pull.watchdog(), self.hand.next_deadline()];
            let due = due.into_iter().flatten().min();
            tokio::select! {
                () = &mut stopped => {
                    return Err(self.drain(reader, answered, &desk, seat).await);
                }
                heard = wire.watch.next() => ask.hear(seat.judge(&desk.line, heard)?)?,
                answer = answered.next() => {
                    self.answered(&answer.ok_or(End::LOST)?, &seat.metrics);
                    for answer in std::iter::from_fn(|| answered.try_next()).take(ROUND) {
                        self.answered(&answer, &seat.metrics);
                    }
                }
                done = self.inlet.next_many() => done.into_iter().for_each(|it| self.finished(it)),
                message = reader.next() => {
                    self.take(message.ok_or(End::LOST)?, &mut pull, &seat.metrics)?;
                    for message in std::iter::from_fn(|| reader.try_next()).take(ROUND) {
                        self.take(message, &mut pull, &seat.metrics)?;
                    }
                }
                Some(advisory) = given_up.next() => {
                    if let Some((seq, deliveries)) = last_chance::announced(&desk.bound, advisory) {
                        self.again.announced(seq, deliveries, Instant::now());
                    }
                }
                Some(found) = sought.next(), if !sought.is_empty() => {
                    self.found(found, &desk.bound, &seat.metrics);
                }
                _ = progress.tick() => {
                    self.say_that_it_goes_on(&desk.line, &seat.metrics).await?;
                    self.look_back(&desk, &sought);
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.say_again();
                    if pull.is_silent(Instant::now()) {
                        return Err(End::new(Ended::Silent, "the consumer stopped responding"));
                    }
                }
            }
        }
    }

    fn room(&self) -> u32 {
        self.hand.room(self.origin.in_flight)
    }

    fn take(
        &mut self,
        message: Result<Incoming, Unreadable>,
        pull: &mut Pull,
        metrics: &BrokerMetrics,
    ) -> Result<(), End> {
        if let Ok(message) = &message
            && let Some((code, text)) = &message.status
        {
            if *code == IDLE {
                self.again.nothing_else(Instant::now());
            }
            return of_status(pull, message, *code, text);
        }
        pull.on_message(Instant::now());
        self.receive(message, metrics);
        Ok(())
    }

    /// Takes a delivery in hand and puts it in front of the route.
    fn receive(&mut self, message: Result<Incoming, Unreadable>, metrics: &BrokerMetrics) {
        let reply = message.as_ref().map_or_else(|it| &it.reply, |it| &it.reply);
        let address = AckAddress::parse(reply.as_deref().unwrap_or_default());
        let Ok(address) = address else {
            metrics.no_ack_subject.add(1);
            return;
        };
        let (seq, now) = (address.stream_seq, Instant::now());
        if address.delivered > 1 {
            metrics.redelivered.add(1);
            self.again.came(seq);
        } else {
            // What comes again goes before what is new.
            self.again.nothing_else(now);
        }
        let Some(address) = self.hand.renew(address, now) else {
            // The route has it still, or we have said how it ended. It crosses once.
            return;
        };
        let crossed = match &message {
            Ok(message) => self.taker.envelope(message, Some(&address), metrics),
            Err(unreadable) => {
                debug!(reason = %unreadable.why, "message has invalid headers");
                Err(DropCause::BadPayload)
            }
        };
        match crossed {
            Ok(envelope) => self.push(envelope, seq),
            Err(cause) => {
                // Kept aside, where the route keeps what nobody takes.
                let remains = self.taker.remains(&message, &address);
                self.inlet.bury(&*self.fabric, remains, cause, seq);
            }
        }
        self.hand.take(address, false, now);
    }

    fn push(&mut self, mut envelope: Envelope, seq: u64) {
        envelope.source_repeats = true;
        envelope.abandoned = Some(self.leaves.clone());
        self.inlet.push(envelope, seq);
    }

    fn wanted(&self) -> Wanted {
        Wanted {
            ack_on: self.taker.route.ack_on,
            lets_go: self.taker.route.delivery == DeliveryClass::AtMostOnce,
        }
    }

    /// Notes what became of a message.
    fn finished(&mut self, (seq, result): Done<u64>) {
        // One that was given back may have ended before.
        let Some((delivered, is_last)) = self.hand.delivered(seq) else {
            return;
        };
        let verdict = match &result {
            // Not late, but let go of.
            Ok(Outcome::Expired) if self.leaves.is_cancelled() => Some(farewell::BACK),
            _ => settle::verdict(self.wanted(), delivered, &result),
        };
        let now = Instant::now();
        match verdict {
            Some(Ack::Later(_)) | None if is_last => {
                debug!(
                    seq,
                    ?result,
                    "message on its last delivery is not dead-lettered yet"
                );
                self.hand.forget(seq);
                match result {
                    // The route had stopped at it, and goes on.
                    Err(error) if error.kind() == FabricErrorKind::Away => {
                        self.again.resumed(seq, now);
                    }
                    _ => self.again.missed(seq, now),
                }
            }
            Some(ack) => self.hand.tell(seq, ack),
            None => {
                debug!(
                    seq,
                    ?result,
                    "waiting for the consumer to redeliver message"
                );
                self.hand.forget(seq);
                self.again.expect(seq, delivered, Duration::ZERO, now);
            }
        }
    }

    /// Tells the consumer what there is to tell.
    async fn talk(&mut self, desk: &Desk, metrics: &BrokerMetrics) -> Result<(), End> {
        let line = &desk.line;
        while let Some(Word { seq, to, ack }) = self.hand.next_word() {
            let is_answered =
                self.origin.ack_mode == AckMode::Double && matches!(ack, Ack::Done | Ack::Never);
            let reply = is_answered.then(|| format!("{}.{seq}", desk.answers));
            let said = line.say(&to, ack.to_payload(), reply).await;
            said.map_err(|_gone| End::LOST)?;
            match is_answered {
                true => self
                    .hand
                    .awaits(seq, Instant::now() + line.answer_timeout()),
                false => self.settled(seq, metrics),
            }
        }
        Ok(())
    }

    /// The server answers an acknowledgement.
    fn answered(&mut self, answer: &Result<Incoming, Unreadable>, metrics: &BrokerMetrics) {
        // Nobody is there who could know it: it is said again.
        let Ok(answer) = answer.as_ref() else { return };
        if answer.status.is_none()
            && let Some(seq) = answer.subject.rsplit('.').next()
            && let Ok(seq) = seq.parse()
        {
            self.settled(seq, metrics);
        }
    }

    /// The consumer knows how a message ended.
    fn settled(&mut self, seq: u64, metrics: &BrokerMetrics) {
        let Some((ack, address)) = self.hand.end(seq) else {
            return;
        };
        match ack {
            Ack::Done => metrics.acked.add(1),
            Ack::Never => metrics.terminated.add(1),
            Ack::Later(after) => {
                metrics.nacked.add(1);
                let now = Instant::now();
                return self.again.expect(seq, address.delivered, after, now);
            }
            Ack::Progress => {}
        }
        self.again.found(seq);
    }

    fn say_again(&mut self) {
        let now = Instant::now();
        for address in self.hand.overdue(now) {
            let seq = address.stream_seq;
            warn!(
                seq,
                "acknowledgement not confirmed, message may be redelivered"
            );
            self.again
                .expect(seq, address.delivered, Duration::ZERO, now);
        }
    }

    /// Says of everything in the route that it is worked on, and gives back what is held for too long. [nats 18.8]
    async fn say_that_it_goes_on(
        &mut self,
        line: &Line,
        metrics: &BrokerMetrics,
    ) -> Result<(), End> {
        let after = Ack::Later(Duration::from_secs(1));
        let (at_it, too_long) = self.hand.still_at_it(self.origin.max_hold, Instant::now());
        let mut words: Vec<(Subject, Ack)> =
            at_it.into_iter().map(|to| (to, Ack::Progress)).collect();
        for seq in too_long {
            metrics.hold_expired.add(1);
            if self.inlet.take_back(|waits| *waits == seq).is_some() {
                self.hand.tell(seq, after);
            } else if let Some(to) = self.hand.lend(seq) {
                metrics.nacked.add(1);
                words.push((to, after));
            }
        }
        for (to, ack) in words {
            let said = line.say(&to, ack.to_payload(), None).await;
            said.map_err(|_gone| End::LOST)?;
        }
        Ok(())
    }
}

async fn listen(line: &Line, inbox: &str) -> Result<Reader, End> {
    let subscribed = line.subscribe(&format!("{inbox}.*"), None).await;
    subscribed.map_err(|_gone| End::LOST)
}

impl Role for Consume {
    async fn serve(&mut self, wire: &mut Wire, seat: &Seat, stop: &CancellationToken) -> End {
        // The last connection may have been taken away from outside.
        self.again.cut(Instant::now());
        let end = match self.run(wire, seat, stop).await {
            Ok(never) => match never {},
            Err(end) => end,
        };
        if end.ended == Ended::Lost {
            self.suspicion.lost(Instant::now());
        }
        end
    }

    async fn idle(&mut self) -> Infallible {
        self.again.cut(Instant::now());
        loop {
            // Said on the next connection.
            let done = self.inlet.next_many().await;
            done.into_iter().for_each(|it| self.finished(it));
        }
    }
}
