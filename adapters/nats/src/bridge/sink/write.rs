//! Messages of a route to a subject. [nats 4]
//!
//! Nobody acknowledges them. What can be known is that the server has read them: a message to ourselves, written behind a
//! batch, has come back, and no complaint with it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_bridge::fabric::Settle;
use weida_bridge::{AckOn, Deliveries, Delivery, DropCause, Outcome, RouteId};

use super::outgoing::outgoing;
use crate::bridge::names::LastSubject;
use crate::bridge::settle::{of_unsent, told};
use crate::client::{
    Broker, BrokerSink, COMPLAINTS_BEHIND, End, Heard, Line, Notice, Role, Seat, Unsent, Wire,
};
use crate::codec::Subject;
use crate::metrics::Ended;

/// Messages written in one go; a round trip stands behind them.
const BATCH: usize = 256;
/// Messages that wait for theirs.
const UNPROVED: usize = 4096;
const NO_ECHO: &str = "ack_on = \"receipt\" needs permission to publish and subscribe to the reply inbox; allow it on the server or change nats.inbox_prefix";

/// A route that writes to subjects.
pub(crate) struct Write {
    config: BrokerSink,
    last: LastSubject,
    deliveries: Deliveries,
    number: u64,
}

/// Messages that the server has read when `number` comes back.
struct Batch {
    number: u64,
    written_at: Instant,
    /// Came back then.
    proved_at: Option<Instant>,
    messages: Vec<(Subject, Settle)>,
}

impl Write {
    pub(super) fn new(broker: &Broker, config: BrokerSink, deliveries: Deliveries) -> Self {
        Self {
            last: LastSubject::new(&config.to, &broker.inbox_prefix),
            config,
            deliveries,
            number: 0,
        }
    }

    pub(in crate::bridge) const fn route(&self) -> &RouteId {
        &self.config.route.id
    }

    async fn run(
        &mut self,
        wire: &mut Wire,
        seat: &Seat,
        stop: &CancellationToken,
    ) -> Result<Infallible, End> {
        let line = wire.line.clone();
        if self.config.route.ack_on != AckOn::Sent && !wire.facts.echo {
            return Err(End::broken(Ended::Unfit, NO_ECHO));
        }
        seat.here();
        // Dropped unsettled, a message is of unknown end: that is what a lost connection leaves.
        let mut written: VecDeque<Batch> = VecDeque::new();
        let mut leaves: Option<(End, Instant)> = None;
        loop {
            if let Some((end, until)) = &leaves
                && (written.is_empty() || *until <= Instant::now())
            {
                if !written.is_empty() {
                    info!(
                        batches = written.len(),
                        "drain timed out with unconfirmed messages"
                    );
                }
                return Err(end.clone());
            }
            let unproved: usize = written.iter().map(|batch| batch.messages.len()).sum();
            let proved_at = written.front().and_then(|batch| batch.proved_at);
            let ripe = proved_at.map(|at| at + COMPLAINTS_BEHIND);
            let until = leaves.as_ref().map(|(_, until)| *until);
            let unheard = written.front().filter(|it| it.proved_at.is_none());
            let silent = unheard.map(|it| it.written_at + line.answer_timeout() * 2);
            let silent = silent.filter(|_| leaves.is_none());
            let next = [ripe, until, silent].into_iter().flatten().min();
            tokio::select! {
                () = stop.cancelled(), if leaves.is_none() => {
                    self.deliveries.close();
                    // What the gateway handed over before is still ours.
                    while let Some(delivery) = self.deliveries.try_next() {
                        written.extend(self.write(&line, delivery).await?);
                    }
                    leaves = Some((End::SHUTDOWN, Instant::now() + seat.drain));
                }
                heard = wire.watch.next() => match seat.judge(&line, heard) {
                    Ok(Some(Heard::Echo(number))) => prove(&mut written, number, seat),
                    Ok(Some(Heard::Notice(Notice::MayNotPublish(subject)))) => {
                        deny(&mut written, &subject);
                    }
                    // Somebody took that away while we were connected: nothing would be proved any more.
                    Ok(Some(Heard::NoEcho)) if self.config.route.ack_on != AckOn::Sent => {
                        return Err(End::broken(Ended::Unfit, NO_ECHO));
                    }
                    Ok(_) => {}
                    // It has time to say that it read the rest.
                    Err(end) if end.ended == Ended::LameDuck && leaves.is_none() => {
                        leaves = Some((end, Instant::now() + line.answer_timeout()));
                    }
                    Err(end) => return Err(end),
                },
                delivery = self.deliveries.next(), if leaves.is_none() && unproved < UNPROVED => {
                    match delivery {
                        Some(delivery) => written.extend(self.write(&line, delivery).await?),
                        // The gateway ended the route.
                        None => leaves = Some((End::SHUTDOWN, Instant::now() + seat.drain)),
                    }
                }
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                    if silent.is_some_and(|at| at <= Instant::now()) {
                        return Err(End::new(Ended::Silent, "the server did not respond in time"));
                    }
                    if ripe.is_some_and(|at| at <= Instant::now())
                        && let Some(batch) = written.pop_front()
                    {
                        for (_, settle) in batch.messages {
                            let wants_reply = settle.wants_reply();
                            settle.settle(told(wants_reply, Outcome::Receipt));
                        }
                    }
                }
            }
        }
    }

    /// Writes this delivery and those behind it, and asks for a round trip if anybody waits for one.
    async fn write(&mut self, line: &Line, first: Delivery) -> Result<Option<Batch>, End> {
        let (mut messages, now) = (Vec::new(), Instant::now());
        let mut next = Some(first);
        let mut more = BATCH;
        while let Some(delivery) = next {
            let (envelope, settle) = delivery.into_parts();
            if !settle.is_abandoned() {
                let wants_reply = settle.wants_reply();
                match outgoing(&self.config, &self.last, &envelope, now) {
                    Err(outcome) => settle.settle(outcome),
                    Ok(message) => {
                        let subject = message.subject.clone();
                        match line.publish(message, None).await {
                            Ok(()) if self.config.route.ack_on == AckOn::Sent => {
                                let sent = Outcome::Fanned {
                                    copies: 1,
                                    dropped: 0,
                                };
                                settle.settle(told(wants_reply, sent));
                            }
                            Ok(()) => messages.push((subject, settle)),
                            Err(Unsent::Ended) => return Err(End::LOST),
                            Err(unsent) => settle.settle(of_unsent(unsent)),
                        }
                    }
                }
            }
            // However fast they come: whatever else there is has its turn.
            more -= 1;
            next = match more > 0 {
                true => self.deliveries.try_next(),
                false => None,
            };
        }
        if messages.is_empty() {
            return Ok(None);
        }
        self.number += 1;
        let asked = line.ask_echo(self.number).await;
        asked.map_err(|_gone| End::LOST)?;
        Ok(Some(Batch {
            number: self.number,
            written_at: Instant::now(),
            proved_at: None,
            messages,
        }))
    }
}

/// The server has read everything up to this number.
fn prove(written: &mut VecDeque<Batch>, number: u64, seat: &Seat) {
    let now = Instant::now();
    for batch in written {
        if batch.number <= number && batch.proved_at.is_none() {
            batch.proved_at = Some(now);
            seat.metrics.answered(now - batch.written_at);
        }
    }
}

/// The server did not take what went to this subject.
fn deny(written: &mut VecDeque<Batch>, subject: &str) {
    for batch in written {
        let denied = batch
            .messages
            .extract_if(.., |(to, _)| to.as_str() == subject);
        for (_, settle) in denied {
            debug!("publish denied by the server");
            settle.settle(Outcome::Dropped(DropCause::NotAuthorized));
        }
    }
}

impl Role for Write {
    async fn serve(&mut self, wire: &mut Wire, seat: &Seat, stop: &CancellationToken) -> End {
        match self.run(wire, seat, stop).await {
            Ok(never) => match never {},
            Err(end) => end,
        }
    }

    async fn idle(&mut self) -> Infallible {
        // The gateway knows that the broker is away, and keeps its messages.
        pending().await
    }
}
