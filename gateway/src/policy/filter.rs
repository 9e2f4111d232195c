//! Between observe and deadline: what is decided from the message alone, before any queue: loops, size, `where`, `set`.
//!
//! The rules are pure. A message that ends here costs no room, no permit and no wake-up. One that has no name or too many headers
//! for the route is a dead letter where its source is a broker that would forget it; that source's window bounds them.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::Either;
use tokio::time::Instant;
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::{
    BoxFuture, Captures, DropCause, Envelope, FabricError, GatewayId, Looped, NameError, Outcome,
    Refusal, Template, WEIDA,
};
use weida_core::Topic;
use weida_core::topic::MAX_TOPIC_BYTES;

use super::dead::DeadEnd;
use super::flow::Flow;
use super::message::Message;
use super::spelling::NatsNames;
use super::stats::{LoopKind, RouteStats};
use crate::config::valid::{Condition, Transform};

type Answer = Result<Outcome, FabricError>;

/// The rules of one route.
#[derive(Debug)]
pub struct Rules {
    /// All must hold.
    pub conditions: Vec<Condition>,
    /// What is changed then.
    pub transform: Transform,
    /// Largest payload.
    pub max_message_bytes: usize,
    /// Longest weida topic.
    pub max_topic_bytes: usize,
    /// Our own mark.
    pub own: GatewayId,
    /// What comes is from another route of ours, which has marked it.
    pub is_marked: bool,
    /// Gateways a message may have passed before this one.
    pub max_hops: usize,
    /// Where loops are counted.
    pub stats: Arc<RouteStats>,
    /// What is made of the name of the source, on a route that orders by a part of it.
    pub names: Option<Names>,
    /// Topics are spelled as nats-server does beyond an MQTT end.
    pub nats_names: Option<NatsNames>,
    /// The pace of a route that never waits: what is faster is dropped.
    pub flow: Option<Flow>,
}

/// What the name of a message says beside itself.
#[derive(Debug)]
pub struct Names {
    /// The filter of the source in weida's spelling, whose wildcards the templates read.
    pub filter: String,
    /// Makes the key of what must stay in order.
    pub key: Template,
    /// Makes the topic, where no adapter did so before.
    pub topic: Option<Template>,
}

fn bounded(topic: String) -> Result<Topic, NameError> {
    let got_bytes = topic.len();
    Topic::new(topic).map_err(|_long| NameError::TooLong {
        got_bytes,
        max_bytes: MAX_TOPIC_BYTES,
    })
}

fn respell(envelope: &mut Envelope, names: NatsNames) -> Result<(), NameError> {
    envelope.topic = bounded(names.respell(envelope.topic.as_str()))?;
    Ok(())
}

impl Names {
    fn apply(&self, envelope: &mut Envelope) -> Result<(), NameError> {
        let captures = Captures::new(&WEIDA, &self.filter, envelope.topic.as_str())
            .meta(&envelope.meta)
            .user(envelope.login());
        let key = self.key.render(&captures)?;
        let topic = self.topic.as_ref().map(|it| it.render(&captures));
        envelope.ordering_key = Some(key.into());
        if let Some(topic) = topic {
            envelope.topic = bounded(topic?)?;
        }
        Ok(())
    }
}

impl Rules {
    /// Judges and changes one message.
    ///
    /// # Errors
    /// The outcome of a message that ends here.
    pub fn apply(&self, envelope: &mut Envelope, now: Instant) -> Result<(), Outcome> {
        if envelope.payload.len() > self.max_message_bytes {
            return Err(Outcome::Refused(Refusal::TooLarge));
        }
        if envelope.is_expired(now) {
            return Err(Outcome::Expired);
        }
        self.mark_passage(envelope)?;
        if !self
            .conditions
            .iter()
            .all(|condition| holds(condition, envelope))
        {
            return Err(Outcome::Filtered);
        }
        self.name(envelope).map_err(|error| {
            Outcome::Dropped(match error {
                NameError::TooLong { .. } => DropCause::NameTooLong,
                _ => DropCause::BadName,
            })
        })?;
        if envelope.topic.as_str().len() > self.max_topic_bytes {
            return Err(Outcome::Dropped(DropCause::NameTooLong));
        }
        self.change(envelope)?;
        let way = self.flow.as_ref().map(|flow| &flow.way);
        match way.is_none_or(|way| way.may_go(now)) {
            true => Ok(()),
            false => Err(Outcome::Dropped(DropCause::RateLimited)),
        }
    }

    /// Gives the message its key and its name on the other side.
    fn name(&self, envelope: &mut Envelope) -> Result<(), NameError> {
        if self.nats_names == Some(NatsNames::Read) {
            respell(envelope, NatsNames::Read)?;
        }
        if let Some(names) = &self.names {
            names.apply(envelope)?;
        }
        if self.nats_names == Some(NatsNames::Write) {
            respell(envelope, NatsNames::Write)?;
        }
        Ok(())
    }

    /// Refuses a message that was here before and marks one that was not (`gateway.md` 8.2).
    fn mark_passage(&self, envelope: &mut Envelope) -> Result<(), Outcome> {
        if self.is_marked {
            return Ok(());
        }
        envelope.via.pass(self.own, self.max_hops).map_err(|why| {
            self.stats.loop_suppressed(match why {
                Looped::Here => LoopKind::Via,
                Looped::TooFar => LoopKind::Hops,
            });
            Outcome::Dropped(DropCause::Loop)
        })
    }

    fn change(&self, envelope: &mut Envelope) -> Result<(), Outcome> {
        let set = &self.transform;
        if let Some(content_type) = &set.content_type {
            envelope.content_type = Some(content_type.as_str().into());
        }
        if !set.drop_meta.is_empty() && !envelope.meta.is_empty() {
            envelope
                .meta
                .retain(|name, _| !set.drop_meta.contains(name));
        }
        if !set.meta.is_empty() {
            envelope
                .meta
                .retain(|name, _| !set.meta.iter().any(|(new, _)| &**new == name));
            for (name, value) in &set.meta {
                envelope
                    .meta
                    .push(name, value)
                    .map_err(|_full| Outcome::Dropped(DropCause::MetaTooLarge))?;
            }
        }
        Ok(())
    }
}

fn holds(condition: &Condition, envelope: &Envelope) -> bool {
    match condition {
        Condition::ContentType(wanted) => envelope.content_type.as_deref() == Some(wanted.as_str()),
        Condition::MaxPayloadBytes(max_bytes) => envelope.payload.len() <= *max_bytes,
    }
}

/// Builds [`FilterTransform`] services.
#[derive(Clone, Debug)]
pub struct FilterLayer {
    /// What is asked of a message, and done to it.
    pub rules: Arc<Rules>,
    /// Where one goes that does not fit them, unless its source sees to that.
    pub dead_end: Option<DeadEnd>,
}

impl<S> Layer<S> for FilterLayer {
    type Service = FilterTransform<S>;

    fn layer(&self, inner: S) -> FilterTransform<S> {
        FilterTransform {
            terms: Arc::new(self.clone()),
            inner,
        }
    }
}

/// Applies [`Rules`].
#[derive(Clone, Debug)]
pub struct FilterTransform<S> {
    terms: Arc<FilterLayer>,
    inner: S,
}

impl<S> Service<Message> for FilterTransform<S>
where
    S: Service<Message, Response = Outcome, Error = FabricError>,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Either<Either<Ready<Answer>, BoxFuture<'static, Answer>>, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut message: Message) -> Self::Future {
        use DropCause::{BadName, MetaTooLarge, NameTooLong};
        let now = message.mark.born().unwrap_or_else(Instant::now);
        let Err(outcome) = self.terms.rules.apply(&mut message.envelope, now) else {
            return Either::Right(self.inner.call(message));
        };
        Either::Left(match (&self.terms.dead_end, outcome) {
            (Some(end), Outcome::Dropped(cause @ (BadName | NameTooLong | MetaTooLarge)))
                if message.envelope.source_repeats =>
            {
                Either::Right(Box::pin(end.clone().bury(message.envelope, cause)))
            }
            (_, outcome) => Either::Left(ready(Ok(outcome))),
        })
    }
}
