//! Requests that wait for a reply from an AMQP 1.0 responder.
//!
//! Each request carries the reply address and an unguessable correlation ID. The reply may
//! arrive on any link or connection. Many JMS services put the request's message ID into their
//! reply instead, so that has the same value. An ID that the requester chose must never match: anyone
//! who guesses it could reply.

use parking_lot::Mutex;
use tokio::time::Instant;
use weida_engine::sink::{PendingReplies, PendingReply, RequestId};

use crate::amqp10::codec::{Message, Value};
use crate::amqp10::routes::mapping::{to_outcome, to_text};
use crate::text::{correlation_id, random_id, request_id};

/// Gives a request a reply address and a new correlation ID, which also replaces its message ID.
pub(crate) fn address_request(request: &mut Message, reply_to: &str) -> RequestId {
    let id = rand::random();
    let properties = &mut request.properties;
    properties.reply_to = Some(reply_to.into());
    properties.correlation_id = Value::String(correlation_id(id));
    properties.message_id = properties.correlation_id.clone();
    id
}

/// Completes the request that `reply` belongs to, which `take` removes from its table. A request
/// has the size limit of its reply. Returns `false` if none is open.
pub(crate) fn complete_request(
    reply: Message,
    take: impl FnOnce(RequestId) -> Option<PendingReply<usize>>,
) -> bool {
    let id = request_id(&to_text(&reply.properties.correlation_id).0);
    let Some(request) = id.and_then(take) else {
        return false;
    };
    let outcome = to_outcome(reply, request.data);
    request.complete(outcome);
    true
}

/// The reply address of a listener, and its pending requests.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    address: Box<str>,
    table: Mutex<PendingReplies<usize>>,
}

impl PendingRequests {
    /// Creates a table with a random reply address.
    pub(crate) fn new() -> Self {
        Self {
            address: format!("answer/{}", random_id()).into(),
            table: Mutex::default(),
        }
    }

    /// Returns the reply address.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Addresses and records a request that is about to be sent.
    pub(crate) fn register(
        &self,
        message: &mut Message,
        request: PendingReply<usize>,
        now: Instant,
    ) -> RequestId {
        let id = address_request(message, &self.address);
        let mut table = self.table.lock();
        // The table needs no timer, because the routes end their requests by themselves.
        table.expire(now);
        table.insert(id, request);
        id
    }

    /// Takes out a request.
    pub(crate) fn remove(&self, id: RequestId) -> Option<PendingReply<usize>> {
        self.table.lock().remove(id)
    }
}
