//! A message of the broker becomes one of its route.

use std::sync::Arc;

use tokio::time::Instant;
use weida_bridge::{
    DeliveryClass, DropCause, Envelope, MetaError, MetaNames, Route, SessionRef, WEIDA,
};
use weida_core::Topic;

use crate::bridge::headers::Crossing;
use crate::bridge::names::{LastName, NATS, is_forged};
use crate::client::{Broker, BrokerSource, Incoming, Origin, Unreadable};
use crate::codec::{Subject, matches};
use crate::metrics::BrokerMetrics;
use crate::state::AckAddress;

/// How messages enter one route.
pub(super) struct Taker {
    pub(super) route: Route,
    drop_meta: MetaNames,
    /// What the wildcards of the route's template refer to: the first of these that a subject matches.
    filters: Vec<Subject>,
    queue: Option<Box<str>>,
    last: LastName,
    shown: Arc<SessionRef>,
}

impl Taker {
    pub(super) fn new(broker: &Broker, config: &BrokerSource) -> Self {
        let (filters, queue) = match &config.from {
            Origin::Subject(from) => (vec![from.subject.clone()], from.queue.as_ref()),
            Origin::Stream(from) => (from.filters.clone(), None),
            Origin::Bucket { keys, .. } => (vec![keys.clone()], None),
        };
        Self {
            route: config.route.clone(),
            drop_meta: config.drop_meta.clone(),
            filters,
            queue: queue.map(|queue| queue.as_str().into()),
            last: LastName::default(),
            shown: Arc::new(SessionRef {
                adapter: "nats",
                listener: (*broker.name).into(),
                principal: None,
                foreign: (&*broker.name).into(),
                address: broker.addrs.first().map(ToString::to_string),
            }),
        }
    }

    /// The message as the route gets it.
    ///
    /// # Errors
    ///
    /// Why it cannot cross.
    pub(super) fn envelope(
        &mut self,
        message: &Incoming,
        delivered: Option<&AckAddress>,
        metrics: &BrokerMetrics,
    ) -> Result<Envelope, DropCause> {
        if message.payload.len() > self.route.max_message_bytes {
            return Err(DropCause::TooLarge);
        }
        let (id, payload) = (self.route.id.clone(), message.payload.clone());
        let mut envelope = Envelope::new(id, Topic::default(), payload, Instant::now());
        let crossing = Crossing {
            message,
            delivered,
            queue: self.queue.as_deref(),
            drop_meta: &self.drop_meta,
        };
        let removed = crossing
            .fill(&mut envelope)
            .map_err(|_| DropCause::MetaTooLarge)?;
        metrics.reserved_meta_removed.add(removed);
        let subject = &*message.subject;
        let filter = self.filters.iter().map(Subject::as_str);
        let filter = filter.into_iter().find(|filter| matches(filter, subject));
        let filter = filter.unwrap_or(">");
        envelope.topic = self
            .last
            .map(&self.route, filter, subject, &envelope.meta)?;
        envelope.session = Some(Arc::clone(&self.shown));
        Ok(envelope)
    }

    /// What is kept of a message that cannot go through its route: its payload, and as much of the rest as there is room for.
    pub(super) fn remains(
        &self,
        message: &Result<Incoming, Unreadable>,
        delivered: &AckAddress,
    ) -> Envelope {
        let (subject, payload) = match message {
            Ok(message) => (&message.subject, &message.payload),
            Err(message) => (&message.subject, &message.payload),
        };
        let topic = NATS.name_to(&WEIDA, subject).ok();
        let topic = topic.and_then(|it| Topic::new(it).ok()).unwrap_or_default();
        let (id, payload) = (self.route.id.clone(), payload.clone());
        let mut envelope = Envelope::new(id, topic, payload, Instant::now());
        let mut keep = |name: &str, value: &str| {
            let _: Result<(), MetaError> = envelope.meta.push(name, value); // what has no room stays out
        };
        keep("nats.subject", subject);
        keep("nats.stream", delivered.stream());
        keep("nats.stream-seq", &delivered.stream_seq.to_string());
        let headers = message.iter().flat_map(|it| it.headers.iter());
        for (name, value) in headers.filter(|(name, _)| !is_forged(name)) {
            keep(name, value);
        }
        envelope.session = Some(Arc::clone(&self.shown));
        envelope.attempt = u32::try_from(delivered.delivered).unwrap_or(u32::MAX);
        envelope.at_most_once = self.route.delivery == DeliveryClass::AtMostOnce;
        envelope
    }
}
