//! Messages of a route that somebody answers for: a stream, a bucket, a responder. Each is on its own way.

mod ask;
mod bucket;
mod store;
mod tries;

use std::convert::Infallible;
use std::future::pending;
use std::iter;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_bridge::{Deliveries, Delivery, Envelope, Outcome, RouteId};

use self::tries::Tries;
use super::outgoing::outgoing;
use crate::bridge::names::LastSubject;
use crate::bridge::settle::told;
use crate::client::{Api, Broker, BrokerSink, End, Heard, Notice, Role, Seat, Target, Wire};
use crate::metrics::{BrokerMetrics, Ended};

/// Requests of weida peers that wait for their answer at once.
const MAX_ASKED: usize = 4096;
/// Writes to a bucket that wait for their acknowledgement at once.
const MAX_PUT: usize = 256;
const NO_ANSWERS: &str = "no permission to subscribe to the reply inbox; allow it on the server or change nats.inbox_prefix";

/// A route whose messages are answered for one by one.
pub(crate) struct Errands {
    errand: Arc<Errand>,
    deliveries: Deliveries,
}

/// What is done with each message.
pub(crate) struct Errand {
    config: BrokerSink,
    last: LastSubject,
    domain: Option<Box<str>>,
    /// An acknowledgement of this broker means that it is on a disk.
    sync_always: bool,
    tries: Tries,
}

impl Errand {
    pub(super) fn new(broker: &Broker, config: BrokerSink) -> Self {
        Self {
            last: LastSubject::new(&config.to, &broker.inbox_prefix),
            config,
            domain: broker.jetstream_domain.clone(),
            sync_always: broker.sync_always,
            tries: Tries::default(),
        }
    }

    fn max_at_once(&self) -> usize {
        match &self.config.to {
            Target::Stream(to) => to.in_flight,
            Target::Put { .. } => MAX_PUT,
            Target::Ask(_) | Target::Get { .. } | Target::Subject => MAX_ASKED,
        }
    }

    async fn run(self: Arc<Self>, api: Api, metrics: Arc<BrokerMetrics>, delivery: Delivery) {
        let until = delivery.deadline();
        let (envelope, settle) = delivery.into_parts();
        if settle.is_abandoned() {
            return;
        }
        metrics.in_flight.add(1);
        let counted = Counted(metrics);
        let outcome = self.outcome(&api, &counted.0, &envelope, until).await;
        drop(counted);
        let wants_reply = settle.wants_reply();
        settle.settle(told(wants_reply, outcome));
    }

    async fn outcome(
        &self,
        api: &Api,
        metrics: &BrokerMetrics,
        envelope: &Envelope,
        until: Option<Instant>,
    ) -> Outcome {
        let message = match outgoing(&self.config, &self.last, envelope, Instant::now()) {
            Ok(message) => message,
            Err(outcome) => {
                debug!(route = %self.config.route.id, ?outcome, "message not published");
                return outcome;
            }
        };
        // Questions are boxed: every message for a stream would carry room for them.
        match &self.config.to {
            Target::Ask(answers) => {
                let within = self.config.route.timeout;
                Box::pin(ask::ask(&api.line, message, *answers, within, until)).await
            }
            Target::Get { bucket } => Box::pin(bucket::get(api, bucket, &message.subject)).await,
            Target::Put { bucket } => match bucket::to_key(message, bucket) {
                Ok(message) => self.store(api, metrics, envelope, message, None).await,
                Err(outcome) => outcome,
            },
            Target::Stream(to) => self.store(api, metrics, envelope, message, Some(to)).await,
            // Written elsewhere, in batches.
            Target::Subject => Outcome::Indeterminate,
        }
    }
}

/// A message on its way to the server, for as long as it lives.
struct Counted(Arc<BrokerMetrics>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.in_flight.sub(1);
    }
}

impl Errands {
    pub(super) fn new(errand: Errand, deliveries: Deliveries) -> Self {
        Self {
            errand: Arc::new(errand),
            deliveries,
        }
    }

    pub(in crate::bridge) fn route(&self) -> &RouteId {
        &self.errand.config.route.id
    }

    async fn run(
        &mut self,
        wire: &mut Wire,
        seat: &Seat,
        stop: &CancellationToken,
    ) -> Result<Infallible, End> {
        if !wire.facts.inbox {
            return Err(End::broken(Ended::Unfit, NO_ANSWERS));
        }
        let line = wire.line.clone();
        let api = Api::new(line.clone(), self.errand.domain.as_deref());
        let max = self.errand.max_at_once();
        seat.here();
        // Dropped unsettled, a message is of unknown end: that is what a lost connection leaves.
        let mut on_their_way: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut leaves: Option<(End, Instant)> = None;
        loop {
            if leaves.is_none() && line.is_worn() {
                let within = self.errand.config.route.timeout;
                let within = within.unwrap_or_else(|| line.answer_timeout());
                leaves = Some((End::ASKED, Instant::now() + within));
            }
            if let Some((end, until)) = &leaves
                && (on_their_way.is_empty() || *until <= Instant::now())
            {
                if !on_their_way.is_empty() {
                    info!(
                        remaining = on_their_way.len(),
                        "drain timed out with messages awaiting a reply"
                    );
                }
                return Err(end.clone());
            }
            let until = leaves.as_ref().map(|(_, until)| *until);
            let errand = |delivery| {
                let (errand, metrics) = (Arc::clone(&self.errand), Arc::clone(&seat.metrics));
                Box::pin(errand.run(api.clone(), metrics, delivery)) as BoxFuture<'static, ()>
            };
            tokio::select! {
                () = stop.cancelled(), if leaves.is_none() => {
                    self.deliveries.close();
                    while let Some(delivery) = self.deliveries.try_next() {
                        on_their_way.push(errand(delivery));
                    }
                    leaves = Some((End::SHUTDOWN, Instant::now() + seat.drain));
                }
                heard = wire.watch.next() => match seat.judge(&line, heard) {
                    // Somebody took that away while we were connected.
                    Ok(Some(Heard::Notice(Notice::MayNotSubscribe { subject, .. })))
                        if line.is_inbox(&subject) =>
                    {
                        return Err(End::broken(Ended::Unfit, NO_ANSWERS));
                    }
                    Ok(_) => {}
                    // It has time to answer for the rest.
                    Err(end) if end.ended == Ended::LameDuck && leaves.is_none() => {
                        leaves = Some((end, Instant::now() + line.answer_timeout()));
                    }
                    Err(end) => return Err(end),
                },
                Some(()) = on_their_way.next(), if !on_their_way.is_empty() => {
                    // One read brings many answers.
                    while on_their_way.next().now_or_never().flatten().is_some() {}
                }
                delivery = self.deliveries.next(), if leaves.is_none() && on_their_way.len() < max => {
                    match delivery {
                        Some(first) => {
                            // With those behind it, so that they leave in one write.
                            let behind = iter::from_fn(|| self.deliveries.try_next());
                            let all = iter::once(first).chain(behind).take(max - on_their_way.len());
                            on_their_way.extend(all.map(errand));
                        }
                        None => leaves = Some((End::SHUTDOWN, Instant::now() + seat.drain)),
                    }
                }
                () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {}
            }
        }
    }
}

impl Role for Errands {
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
