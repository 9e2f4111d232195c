//! Tracks routed requests that wait for a listener's client to reply on `$reply/<gateway>/<token>`.
//!
//! Only a session that received the request may reply, once, with the matching Correlation Data.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use weida_engine::GatewayId;

use crate::broker::verdict::{PublishRejection, PublishVerdict};
use crate::codec::{Publish, ReasonCode, TopicName};
use crate::metrics::{Counter, RejectionCause};

/// The pending requests of one listener group. Each route limits the number of its own requests.
#[derive(Debug)]
pub(crate) struct PendingReplies {
    prefix: String,
    pending: Mutex<HashMap<Box<str>, PendingRequest>>,
}

#[derive(Debug)]
struct PendingRequest {
    correlation: Bytes,
    /// Sessions that received the request.
    receivers: Vec<u64>,
    sender: oneshot::Sender<Box<Publish>>,
}

/// A request that waits for its reply. Dropping it closes the request.
#[derive(Debug)]
pub(crate) struct PendingReply {
    table: Arc<PendingReplies>,
    token: Box<str>,
    receiver: oneshot::Receiver<Box<Publish>>,
}

impl PendingReply {
    /// Waits for the first valid reply.
    pub(crate) async fn reply(mut self) -> Box<Publish> {
        match (&mut self.receiver).await {
            Ok(reply) => reply,
            Err(_) => std::future::pending().await,
        }
    }
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        self.table.pending.lock().remove(&self.token);
    }
}

/// The Response Topic and Correlation Data of a request.
#[derive(Debug)]
pub(crate) struct ReplyAddress {
    pub(crate) topic: TopicName,
    pub(crate) correlation: Bytes,
    token: Box<str>,
}

impl PendingReplies {
    /// Creates an empty table.
    pub(crate) fn new(gateway: GatewayId) -> Self {
        Self {
            prefix: format!("$reply/{gateway}/"),
            pending: Mutex::default(),
        }
    }

    /// Returns a random address for a request.
    pub(crate) fn new_address(&self) -> Option<ReplyAddress> {
        let token: Box<str> = format!("{:032x}", rand::random::<u128>()).into();
        Some(ReplyAddress {
            topic: TopicName::parse(&format!("{}{token}", self.prefix)).ok()?,
            correlation: Bytes::copy_from_slice(&rand::random::<[u8; 16]>()),
            token,
        })
    }

    /// Publishes a request and registers it. `publish` returns the sessions that received the
    /// request. Returns `None` if no session did.
    pub(crate) fn open(
        self: &Arc<Self>,
        address: ReplyAddress,
        publish: impl FnOnce() -> Vec<u64>,
    ) -> Option<PendingReply> {
        // Hold the lock during the fan-out, because a reply may arrive before it has finished.
        let mut pending = self.pending.lock();
        let receivers = publish();
        if receivers.is_empty() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let request = PendingRequest {
            correlation: address.correlation,
            receivers,
            sender,
        };
        pending.insert(address.token.clone(), request);
        Some(PendingReply {
            table: Arc::clone(self),
            token: address.token,
            receiver,
        })
    }

    /// Handles a reply from session `number`. `late` counts replies that no request is waiting for.
    pub(crate) fn on_reply(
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
        let reply = Publish {
            payload: Bytes::copy_from_slice(&publish.payload),
            ..publish.clone()
        };
        match request.sender.send(Box::new(reply)) {
            Ok(()) => PublishVerdict::Accepted,
            Err(_) => {
                late.add(1);
                PublishVerdict::NoSubscribers
            }
        }
    }
}
