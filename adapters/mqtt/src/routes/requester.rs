//! The MQTT clients whose requests are in a route, and the replies to them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use weida_engine::{Outcome, RequestFailure};

use super::headers::{error, from_reply};
use crate::codec::{Publish, QoS, TopicName};

/// The number of routes that have one request and have not filtered it. The first [`Requester`]
/// allocates it.
#[derive(Default)]
pub(super) struct RequestRoutes(Option<Arc<AtomicUsize>>);

/// An MQTT client that waits for the reply to its request.
pub(super) struct Requester {
    topic: TopicName,
    correlation: Option<Bytes>,
    qos: QoS,
    /// See [`RequestRoutes`].
    routes: Arc<AtomicUsize>,
}

impl Requester {
    /// Adds a route to `routes`. Returns `None` if the request has no Response Topic.
    pub(super) fn new(request: &Publish, routes: &mut RequestRoutes) -> Option<Self> {
        let message = &request.properties.message;
        let correlation = message.correlation_data.as_deref();
        let topic = message.response_topic.as_ref()?.detached();
        let routes = Arc::clone(routes.0.get_or_insert_default());
        routes.fetch_add(1, Ordering::Relaxed);
        Some(Self {
            topic,
            correlation: correlation.map(Bytes::copy_from_slice),
            qos: request.qos,
            routes,
        })
    }

    pub(super) const fn response_topic(&self) -> &TopicName {
        &self.topic
    }

    /// Builds the reply, or the error reply, for `outcome`.
    ///
    /// Returns `None` if this route filtered the request and another route may take it. The error
    /// would overtake that route's reply.
    pub(super) fn into_reply(self, outcome: &Outcome) -> Option<Publish> {
        if *outcome == Outcome::Filtered && self.routes.fetch_sub(1, Ordering::Relaxed) > 1 {
            return None;
        }
        let (mut message, payload) = match outcome {
            Outcome::Reply(reply) => (from_reply(reply), reply.payload.clone()),
            other => (error(RequestFailure::of(other).as_str()), Bytes::new()),
        };
        message.correlation_data = self.correlation;
        let mut reply = Publish {
            qos: self.qos,
            topic: self.topic,
            payload,
            ..Publish::default()
        };
        reply.properties.message = message.into();
        Some(reply)
    }
}
