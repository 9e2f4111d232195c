//! Tracks requests of weida peers that await a reply on `$reply/<gateway>/<token>`.
//!
//! Only a session that received the request may reply, once, with the matching Correlation Data.

use std::collections::HashMap;
use std::fmt::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::oneshot;
use tracing::debug;
use weida_bridge::{GatewayId, Outcome, Reply, RequestFailure};

use super::headers::{error, from_reply, to_reply};
use super::settle::rejected_verdict;
use crate::codec::{MessageProperties, Publish, PublishProperties, QoS, ReasonCode, TopicName};
use crate::io::PublishVerdict;
use crate::metrics::{Counter, RejectionCause};

/// The pending requests of one listener group. Each route bounds its own share.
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

/// Builds the reply, or the error reply, to the request of an MQTT client.
pub(super) fn reply_publish(
    outcome: &Outcome,
    topic: TopicName,
    correlation: Option<Bytes>,
    qos: QoS,
) -> Publish {
    let (message, payload) = match outcome {
        Outcome::Reply(reply) => {
            let converted = from_reply(reply);
            if converted.omitted > 0 {
                let left_out = converted.omitted;
                debug!(
                    left_out,
                    "omitted reply properties that are not valid in MQTT"
                );
            }
            (converted.properties, reply.payload.clone())
        }
        other => (error(RequestFailure::of(other).as_str()), Bytes::new()),
    };
    let message = MessageProperties {
        correlation_data: correlation,
        ..message
    };
    let properties = PublishProperties {
        message: message.into(),
        ..PublishProperties::default()
    };
    Publish {
        qos,
        topic,
        properties,
        payload,
        ..Publish::default()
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
        let token: Box<str> = hex(rand::random()).into();
        let topic = TopicName::parse(&format!("{}{token}", self.prefix)).ok()?;
        let address = ReplyAddress {
            topic,
            correlation: Bytes::copy_from_slice(&correlation),
            token,
        };
        let (sender, receiver) = oneshot::channel();
        // Hold the lock during the fan-out, because a reply may arrive before it has finished.
        let mut open = self.lock();
        let receivers = publish(&address);
        if receivers.is_empty() {
            return None;
        }
        open.insert(
            address.token.clone(),
            PendingRequest {
                correlation,
                receivers,
                sender,
            },
        );
        drop(open);
        Some((address, receiver))
    }

    /// Removes a pending request.
    pub(super) fn close(&self, address: &ReplyAddress) {
        self.lock().remove(&address.token);
    }

    /// Handles a reply from session `number`. `late` counts replies that no request is waiting for.
    pub(super) fn on_reply(
        &self,
        publish: &Publish,
        number: u64,
        late: &Counter,
    ) -> PublishVerdict {
        let denied = rejected_verdict(ReasonCode::NotAuthorized, RejectionCause::NotAuthorized);
        let topic = publish.topic.as_str();
        let Some(token) = topic.strip_prefix(&*self.prefix) else {
            return denied;
        };
        let mut open = self.lock();
        let Some(request) = open.get(token) else {
            late.add(1);
            return PublishVerdict::NoSubscribers;
        };
        let message = &publish.properties.message;
        let is_correlated = message.correlation_data.as_deref() == Some(&request.correlation[..]);
        if !request.receivers.contains(&number) || !is_correlated {
            return denied;
        }
        let Some(request) = open.remove(token) else {
            return denied;
        };
        drop(open);
        let payload = Bytes::copy_from_slice(&publish.payload);
        match request.sender.send(to_reply(message, payload)) {
            Ok(()) => PublishVerdict::Accepted,
            Err(_) => {
                late.add(1);
                PublishVerdict::NoSubscribers
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Box<str>, PendingRequest>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn hex(bytes: [u8; 16]) -> String {
    bytes
        .iter()
        .fold(String::with_capacity(32), |mut out, byte| {
            // Writing to a `String` cannot fail.
            let _: std::fmt::Result = write!(out, "{byte:02x}");
            out
        })
}
