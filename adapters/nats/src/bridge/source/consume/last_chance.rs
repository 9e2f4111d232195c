//! Messages that a consumer has given up delivering: they are read out of the stream, and kept aside. [nats 4: poison]
//!
//! The server says it once. Debian's 2.9 does when somebody asks for messages, current servers when the time of the last delivery is
//! over, whoever listens; so [`Again`](crate::state::Again) misses them without being told.

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value as Json, json};
use tokio::time::Instant;
use tracing::{debug, warn};
use weida_bridge::DropCause;

use super::{Consume, Desk};
use crate::client::{
    Api, ApiError, Bound, Incoming, Line, Reader, Unreadable, Unsent, message, message_from,
};
use crate::codec::{Headers, QueueGroup, Subject, matches};
use crate::metrics::BrokerMetrics;
use crate::state::AckAddress;

/// Messages of a time before this process that are looked for.
const LOOKED_AT: u64 = 512;
/// Messages that are looked for at once.
const SOUGHT: usize = 16;
const ADVISORIES: &str = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.";

/// What is looked for on one connection.
pub(super) type Sought = FuturesUnordered<BoxFuture<'static, Found>>;

/// What came of a look.
pub(super) enum Found {
    /// Places of messages that were given up before this process was there; none when that cannot be said yet.
    Before(Result<Option<Vec<u64>>, ApiError>),
    /// One message; none when it is gone.
    One(u64, Result<Option<Incoming>, ApiError>),
}

/// Whether somebody looked for what was given up before this process was there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LookBack {
    Due,
    Runs,
    Over,
}

impl LookBack {
    /// On a new connection, where nobody looks yet.
    pub(super) fn begins(&mut self) {
        if *self == Self::Runs {
            *self = Self::Due;
        }
    }

    pub(super) fn runs(self) -> bool {
        self == Self::Runs
    }
}

impl Consume {
    /// Looks for what was given up before this process was there.
    pub(super) fn look_back(&mut self, desk: &Desk, sought: &Sought) {
        if self.earlier != LookBack::Due {
            return;
        }
        if desk.bound.max_deliver.is_none() {
            // This consumer gives nothing up.
            self.earlier = LookBack::Over;
            return;
        }
        self.earlier = LookBack::Runs;
        let (api, bound) = (desk.api.clone(), desk.bound.clone());
        let filters = self.origin.filters.clone();
        sought.push(Box::pin(async move {
            Found::Before(before(&api, &bound, &filters).await)
        }));
    }

    /// Looks for those that nobody looks for yet.
    pub(super) fn seek(&mut self, desk: &Desk, sought: &Sought) {
        // Each of them takes a place while it is kept aside, which lasts as long as nobody can keep it.
        let most = SOUGHT.min(usize::try_from(self.room()).unwrap_or(SOUGHT));
        while sought.len() < most
            && let Some((seq, deliveries)) = self.again.next_lost(Instant::now())
        {
            if self.is_seen_to(seq) {
                continue;
            }
            let (api, bound) = (desk.api.clone(), desk.bound.clone());
            sought.push(Box::pin(async move {
                Found::One(seq, fetch(&api, &bound, seq, deliveries).await)
            }));
        }
    }

    /// Whether a message that was given up is in hand as such: what becomes of that says whether to look for it again.
    fn is_seen_to(&self, seq: u64) -> bool {
        matches!(self.hand.delivered(seq), Some((_, true)))
    }

    pub(super) fn found(&mut self, found: Found, bound: &Bound, metrics: &BrokerMetrics) {
        let now = Instant::now();
        match found {
            Found::Before(Ok(Some(places))) => {
                self.earlier = LookBack::Over;
                let deliveries = bound.max_deliver.unwrap_or(1);
                // What is in hand is in the stream too.
                let lost = places.into_iter().filter(|it| !self.hand.has(*it));
                for seq in lost {
                    self.again.announced(seq, deliveries, now);
                }
            }
            // It is asked again a while later.
            Found::Before(_) => self.earlier = LookBack::Due,
            Found::One(seq, Ok(Some(message))) => self.keep_aside(seq, message, metrics),
            Found::One(seq, Ok(None)) => self.again.found(seq),
            Found::One(seq, Err(error)) => {
                debug!(%error, seq, "failed to fetch message that reached max_deliver");
                self.again.missed(seq, now);
            }
        }
    }

    /// A message that its consumer has given up is a dead letter. Its end is told all the same: a work queue keeps it otherwise. One at
    /// which the route had stopped goes through it when an operator says go on.
    fn keep_aside(&mut self, seq: u64, message: Incoming, metrics: &BrokerMetrics) {
        if self.is_seen_to(seq) {
            return;
        }
        let filters = &self.origin.filters;
        let picks = |it: &Subject| matches(it.as_str(), &message.subject);
        let is_picked = filters.is_empty() || filters.iter().any(picks);
        let address = AckAddress::parse(message.reply.as_deref().unwrap_or_default());
        // The route may have it still.
        let is_lost = is_picked && !self.hand.has(seq);
        let Some(address) = address.ok().filter(|_| is_lost) else {
            return self.again.found(seq);
        };
        metrics.max_deliveries.add(1);
        match self.taker.envelope(&message, Some(&address), metrics) {
            Ok(whole) if self.again.goes_on(seq) => self.push(whole, seq),
            whole => {
                let (mut letter, cause) = match whole {
                    Ok(whole) => (whole, DropCause::AttemptsExhausted),
                    Err(cause) => (self.taker.remains(&Ok(message), &address), cause),
                };
                letter.attempt = u32::try_from(address.delivered).unwrap_or(u32::MAX);
                self.inlet.bury(&*self.fabric, letter, cause, seq);
            }
        }
        self.hand.take(address, true, Instant::now());
    }
}

/// Hears of them; of several gateways one does.
pub(super) async fn subscribe(line: &Line, bound: &Bound) -> Result<Reader, Unsent> {
    let subject = format!("{ADVISORIES}{}.{}", bound.stream, bound.name);
    let group = QueueGroup::parse("weida-gateway").ok();
    line.subscribe(&subject, group.as_ref()).await
}

pub(in crate::bridge) fn is_advisory(subject: &str) -> bool {
    subject.starts_with(ADVISORIES)
}

/// Which message an advisory is about, and how often it was delivered.
pub(super) fn announced(
    bound: &Bound,
    advisory: Result<Incoming, Unreadable>,
) -> Option<(u64, u64)> {
    let advisory: Json = serde_json::from_slice(&advisory.ok()?.payload).ok()?;
    let number = |key| advisory.get(key).and_then(Json::as_u64);
    let seq = number("stream_seq")?;
    warn!(stream = %bound.stream, seq, "message reached max_deliver");
    Some((seq, number("deliveries").unwrap_or(1)))
}

/// Places of messages that were given up while nobody listened; none when that cannot be said yet.
///
/// Only a work queue tells: it has what nobody acknowledged. Elsewhere a message that was given up looks like the acknowledged ones
/// behind it, and stays in the stream all the same.
async fn before(
    api: &Api,
    bound: &Bound,
    filters: &[Subject],
) -> Result<Option<Vec<u64>>, ApiError> {
    let (stream, name) = (&bound.stream, &bound.name);
    let kept = api
        .ask(&format!("STREAM.INFO.{stream}"), &json!({}))
        .await?;
    if kept.pointer("/config/retention").and_then(Json::as_str) != Some("workqueue") {
        return Ok(Some(Vec::new()));
    }
    let info = api
        .ask(&format!("CONSUMER.INFO.{stream}.{name}"), &json!({}))
        .await?;
    let number = |path: &str| info.pointer(path).and_then(Json::as_u64).unwrap_or(0);
    // While the consumer waits for any of them, in our hand or another gateway's, nobody can tell the one from the other.
    if number("/num_ack_pending") > 0 {
        return Ok(None);
    }
    let places = left_behind(api, stream, filters, number("/delivered/stream_seq")).await?;
    if !places.is_empty() {
        let messages = places.len();
        warn!(%stream, messages, "found messages that reached max_deliver while the route was disconnected");
    }
    Ok(Some(places))
}

/// What is still in a stream of the messages up to `last`.
async fn left_behind(
    api: &Api,
    stream: &str,
    filters: &[Subject],
    last: u64,
) -> Result<Vec<u64>, ApiError> {
    let mut places = Vec::new();
    let all = Some(">").filter(|_| filters.is_empty());
    for filter in filters.iter().map(Subject::as_str).chain(all) {
        let mut next = 1;
        while next <= last && (places.len() as u64) < LOOKED_AT {
            let found = message_from(api, stream, next, filter).await?;
            let Some(found) = found.filter(|it| it.revision <= last) else {
                break;
            };
            places.push(found.revision);
            next = found.revision + 1;
        }
    }
    Ok(places)
}

/// A message with an address at which its consumer hears of its end; none when it is gone.
async fn fetch(
    api: &Api,
    bound: &Bound,
    seq: u64,
    deliveries: u64,
) -> Result<Option<Incoming>, ApiError> {
    let Some(kept) = message(api, &bound.stream, seq).await? else {
        return Ok(None);
    };
    // Acknowledgements go by the place in the stream; the other numbers only inform.
    let (stream, name) = (&bound.stream, &bound.name);
    let reply = format!("$JS.ACK.{stream}.{name}.{deliveries}.{seq}.{seq}.0.0");
    Ok(Some(Incoming {
        subject: (&*kept.subject).into(),
        reply: Some(reply.into()),
        headers: kept.headers.unwrap_or_else(|_| Headers::new()),
        status: None,
        payload: kept.payload,
    }))
}
