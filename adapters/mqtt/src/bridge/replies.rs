//! Tracks routed requests that wait for a listener's client to reply on `$reply/<gateway>/<token>`.
//!
//! Only a session that received the request may reply, once, with the matching Correlation Data.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use weida_bridge::{GatewayId, Outcome, Reply, RequestFailure};

use super::headers::{error, from_reply, to_reply};
use crate::codec::{Publish, QoS, ReasonCode, TopicName};
use crate::io::{PublishRejection, PublishVerdict};
use crate::metrics::{Counter, RejectionCause};

/// The pending requests of one listener group. Each route limits the number of its own requests.
#[derive(Debug)]
pub(crate) struct PendingReplies {
    prefix: String,
    pending: Mutex<HashMap<Box<str>, PendingRequest>>,
}

#[derive(Debug)]
struct PendingRequest {
    correlation: [u8; 16],
    /// Sessions that received the request.
    receivers: Vec<u64>,
    sender: oneshot::Sender<Reply>,
}

/// The Response Topic and Correlation Data of a request.
#[derive(Debug)]
pub(super) struct ReplyAddress {
    pub(super) topic: TopicName,
    pub(super) correlation: Bytes,
    token: Box<str>,
}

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

impl PendingReplies {
    /// Creates an empty table.
    pub(crate) fn new(gateway: GatewayId) -> Self {
        Self {
            prefix: format!("$reply/{gateway}/"),
            pending: Mutex::default(),
        }
    }

    /// Publishes a request and registers it. `publish` gets the reply address and returns the
    /// sessions that received the request. Returns `None` if no session did.
    pub(super) fn open(
        &self,
        publish: impl FnOnce(&ReplyAddress) -> Vec<u64>,
    ) -> Option<(ReplyAddress, oneshot::Receiver<Reply>)> {
        let correlation: [u8; 16] = rand::random();
        let token: Box<str> = format!("{:032x}", rand::random::<u128>()).into();
        let topic = TopicName::parse(&format!("{}{token}", self.prefix)).ok()?;
        let address = ReplyAddress {
            topic,
            correlation: Bytes::copy_from_slice(&correlation),
            token,
        };
        let (sender, receiver) = oneshot::channel();
        // Hold the lock during the fan-out, because a reply may arrive before it has finished.
        let mut pending = self.pending.lock();
        let receivers = publish(&address);
        if receivers.is_empty() {
            return None;
        }
        pending.insert(
            address.token.clone(),
            PendingRequest {
                correlation,
                receivers,
                sender,
            },
        );
        drop(pending);
        Some((address, receiver))
    }

    /// Removes a pending request.
    pub(super) fn close(&self, address: &ReplyAddress) {
        self.pending.lock().remove(&address.token);
    }

    /// Handles a reply from session `number`. `late` counts replies that no request is waiting for.
    pub(super) fn on_reply(
        &self,
        publish: &Publish,
        number: u64,
        late: &Counter,
    ) -> PublishVerdict {
        let denied = PublishVerdict::Refused(PublishRejection {
            keeps_connection: true,
            ..PublishRejection::new(ReasonCode::NotAuthorized, RejectionCause::NotAuthorized)
        });
        let topic = publish.topic.as_str();
        let Some(token) = topic.strip_prefix(&*self.prefix) else {
            return denied;
        };
        let mut pending = self.pending.lock();
        let Some(request) = pending.get(token) else {
            late.add(1);
            return PublishVerdict::NoSubscribers;
        };
        let message = &publish.properties.message;
        let is_correlated = message.correlation_data.as_deref() == Some(&request.correlation[..]);
        if !request.receivers.contains(&number) || !is_correlated {
            return denied;
        }
        let Some(request) = pending.remove(token) else {
            return denied;
        };
        drop(pending);
        let payload = Bytes::copy_from_slice(&publish.payload);
        match request.sender.send(to_reply(message, payload)) {
            Ok(()) => PublishVerdict::Accepted,
            Err(_) => {
                late.add(1);
                PublishVerdict::NoSubscribers
            }
        }
    }
}
