//! The values of a bucket into a route: those there are, then every change. [nats 7]
//!
//! The topic is the key. A key that was deleted comes with an empty payload and `nats.kv-op`; the last of the values there
//! were at the beginning has `nats.pending` 0.

use std::convert::Infallible;

use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use weida_bridge::{Ack, ConnectionState, SourceHandle};
use weida_net::Disconnect;

use super::convert::Converter;
use super::fetcher::{Fetcher, of_status};
use crate::bridge::ended;
use crate::client::{Api, Incoming, Role, Seat, Unreadable, Wire, reason, watch};
use crate::codec::Subject;
use crate::metrics::BrokerMetrics;
use crate::state::{AckAddress, Pull, PullTerms};

/// Values that may wait for the route; the rest stays in the bucket.
const IN_HAND: u32 = 256;

/// A route that reads a bucket.
pub(crate) struct Watch {
    stream: Box<str>,
    /// What its keys begin with, as subjects.
    prefix: Box<str>,
    keys: Box<str>,
    domain: Option<Box<str>>,
    converter: Converter,
    source: SourceHandle,
    /// Unused: the tags only bound the number of values in the route.
    acks: Vec<Ack>,
    /// The newest revision that came.
    seen: Option<u64>,
}

impl Watch {
    pub(super) fn new(
        bucket: &str,
        keys: &str,
        domain: Option<Box<str>>,
        converter: Converter,
        source: SourceHandle,
    ) -> Self {
        Self {
            stream: format!("KV_{bucket}").into(),
            prefix: format!("$KV.{bucket}.").into(),
            keys: keys.into(),
            domain,
            converter,
            source,
            acks: Vec::new(),
            seen: None,
        }
    }

    async fn run(&mut self, wire: &mut Wire, seat: &Seat) -> Result<Infallible, Disconnect> {
        let line = wire.line.clone();
        let api = Api::new(line.clone(), self.domain.as_deref());
        if !wire.facts.inbox {
            return Err(reason::NO_INBOX);
        }
        let filter = Subject::parse(&format!("{}{}", self.prefix, self.keys));
        let filter = filter
            .map_err(|_| reason::misconfigured("the watch pattern is not a valid subject"))?;
        let after = seat
            .attend(wire, position(&api, &self.stream, self.seen))
            .await?;
        let made = watch(&api, &self.stream, &filter, after);
        let bound = seat.attend(wire, made).await??;
        let mut ask = Fetcher::new(&api, &bound)?;
        let mut reader = ask.subscribe(&line, line.new_inbox()).await?;
        seat.round_trip(wire).await?;
        let mut pull = Pull::new(PullTerms::new(IN_HAND), Instant::now());
        let mut expected = 1;
        self.source.set_state(ConnectionState::Connected);
        loop {
            let waiting = u32::try_from(self.source.outstanding()).unwrap_or(u32::MAX);
            let room = IN_HAND.saturating_sub(waiting);
            while let Some(next) = pull.next_ask(room, Instant::now()) {
                ask.send(&line, next).await.map_err(|_gone| reason::LOST)?;
            }
            let silent_at = pull.watchdog();
            tokio::select! {
                () = seat.stop.cancelled() => return Err(Disconnect::SHUTDOWN),
                heard = wire.watch.next() => ask.hear(seat.judge(&line, heard)?)?,
                () = self.source.acks(&mut self.acks) => self.acks.clear(),
                message = reader.next() => {
                    let message = message.ok_or(reason::LOST)?;
                    if let Ok(message) = &message
                        && let Some((code, text)) = &message.status
                    {
                        of_status(&mut pull, message, *code, text)?;
                        continue;
                    }
                    pull.on_message(Instant::now());
                    self.take(message, &mut expected, &seat.metrics)?;
                }
                () = sleep_until(silent_at.unwrap_or_else(Instant::now)), if silent_at.is_some() => {
                    if pull.is_silent(Instant::now()) {
                        return Err(reason::silent("the bucket watch stopped responding"));
                    }
                }
            }
        }
    }

    fn take(
        &mut self,
        mut message: Result<Incoming, Unreadable>,
        expected: &mut u64,
        metrics: &BrokerMetrics,
    ) -> Result<(), Disconnect> {
        let (subject, reply) = match &mut message {
            Ok(message) => (&mut message.subject, &message.reply),
            Err(message) => (&mut message.subject, &message.reply),
        };
        let address = AckAddress::parse(reply.as_deref().unwrap_or_default());
        let Ok(address) = address else {
            metrics.no_ack_subject.inc();
            return Ok(());
        };
        if address.consumer_seq != *expected {
            debug!(
                expected,
                got = address.consumer_seq,
                "gap in bucket updates"
            );
            return Err(reason::unavailable(
                "missed a bucket update; restarting the watch",
            ));
        }
        *expected += 1;
        if let Some(key) = subject.strip_prefix(&*self.prefix) {
            *subject = key.into();
        }
        let mut converted = self
            .converter
            .delivery(message, &address, Instant::now(), metrics);
        let envelope = &mut converted.envelope;
        if let Some(op) = envelope.meta.get("KV-Operation").map(str::to_owned) {
            envelope.meta.retain(|name, _| name != "KV-Operation");
            let _: Result<(), _> = envelope.meta.push("nats.kv-op", op); // it only informs
        }
        envelope.at_most_once = true;
        converted.offer(&mut self.source, Some(address.stream_seq));
        self.seen = Some(address.stream_seq);
        Ok(())
    }
}

/// Where to go on: behind what came, unless the bucket began anew since.
async fn position(api: &Api, stream: &str, seen: Option<u64>) -> Option<u64> {
    let seen = seen?;
    let info = api.ask(&format!("STREAM.INFO.{stream}"), &json!({})).await;
    let info = info.ok()?;
    let last = info.get("state").and_then(|state| state.get("last_seq"));
    let last = last.and_then(Json::as_u64)?;
    (last >= seen).then_some(seen)
}

impl Role for Watch {
    type Connection = Wire;

    async fn serve(&mut self, mut wire: Wire, seat: &Seat) -> Disconnect {
        ended(self.run(&mut wire, seat).await)
    }

    async fn idle(&mut self) -> Infallible {
        loop {
            self.source.acks(&mut self.acks).await;
            self.acks.clear();
        }
    }

    fn set_state(&self, state: ConnectionState) {
        self.source.set_state(state);
    }
}
