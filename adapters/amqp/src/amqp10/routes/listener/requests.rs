//! Requests that wait for a reply from an AMQP 1.0 responder.
//!
//! Each request carries the reply address and an unguessable correlation ID. The reply may
//! arrive on any link or connection. Many JMS services put the request's message ID into their
//! reply instead, so that has the same value. An ID that the requester chose must never match: anyone
//! who guesses it could reply.

use std::collections::HashMap;

use parking_lot::Mutex;
use weida_engine::{Completer, DeliveryId};

use crate::amqp10::codec::{Message, Value};
use crate::amqp10::routes::mapping::{to_outcome, to_text};
use crate::text::random_id;

/// The smallest number of requests at which those that timed out are removed.
const MIN_SWEEP_THRESHOLD: usize = 256;

/// The pending requests of one reply address. The table holds at most twice as many as its routes
/// allow, because timed-out requests are removed in batches.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    address: Box<str>,
    table: Mutex<RequestTable>,
}

#[derive(Debug, Default)]
struct RequestTable {
    /// By correlation ID.
    requests: HashMap<Box<str>, OpenRequest>,
    sweep_at: usize,
}

#[derive(Debug)]
struct OpenRequest {
    completer: Completer,
    id: DeliveryId,
    max_reply_bytes: usize,
}

impl PendingRequests {
    /// Creates the table of a listener, with a random reply address.
    pub(crate) fn new() -> Self {
        Self::with_address(format!("answer/{}", random_id()).into())
    }

    pub(crate) fn with_address(address: Box<str>) -> Self {
        let table = Mutex::default();
        Self { address, table }
    }

    /// Returns the reply address.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Records a request that is about to be sent, and sets its reply address and a new correlation
    /// ID, which it returns. That also replaces the message ID.
    pub(crate) fn register(
        &self,
        request: &mut Message,
        (completer, id): (Completer, DeliveryId),
        max_reply_bytes: usize,
    ) -> Box<str> {
        let RequestTable { requests, sweep_at } = &mut *self.table.lock();
        if requests.len() >= *sweep_at {
            requests.retain(|_, request| request.completer.is_pending(request.id));
            *sweep_at = MIN_SWEEP_THRESHOLD.max(2 * requests.len());
        }
        let correlation = random_id();
        let properties = &mut request.properties;
        properties.reply_to = Some(self.address.clone());
        properties.correlation_id = Value::String(correlation.clone());
        properties.message_id = properties.correlation_id.clone();
        let request = OpenRequest {
            completer,
            id,
            max_reply_bytes,
        };
        requests.insert(correlation.clone(), request);
        correlation
    }

    /// Forgets a request that will get no reply.
    pub(crate) fn remove(&self, correlation: &str) {
        self.table.lock().requests.remove(correlation);
    }

    /// Completes the request that `reply` belongs to. Returns `false` if none is open.
    pub(crate) fn complete(&self, reply: Message) -> bool {
        let correlation = to_text(&reply.properties.correlation_id).0;
        let Some(request) = self.table.lock().requests.remove(&*correlation) else {
            return false;
        };
        let outcome = to_outcome(reply, request.max_reply_bytes);
        request.completer.complete([(request.id, outcome)]);
        true
    }

    /// Returns whether no requester is still waiting.
    pub(crate) fn is_empty(&self) -> bool {
        let table = self.table.lock();
        let mut requests = table.requests.values();
        !requests.any(|request| request.completer.is_pending(request.id))
    }

    /// Completes all requests as indeterminate, because the reply address is gone.
    pub(crate) fn abandon(&self) {
        for (_, request) in std::mem::take(&mut *self.table.lock()).requests {
            let outcome = (request.id, weida_engine::Outcome::Indeterminate);
            request.completer.complete([outcome]);
        }
    }
}
