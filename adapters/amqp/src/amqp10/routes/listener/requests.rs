//! Requests that wait for a reply from an AMQP 1.0 responder.
//!
//! Each request carries the reply address and an unguessable correlation ID. The reply may
//! arrive on any link or connection.

use std::collections::HashMap;

use parking_lot::Mutex;
use weida_bridge::{Completer, DeliveryId};

use crate::amqp10::codec::{Message, Value};
use crate::amqp10::routes::mapping::to_outcome;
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

    /// Sets the reply address and a new correlation ID, which it returns.
    pub(crate) fn set_reply_properties(&self, request: &mut Message) -> Box<str> {
        let correlation = random_id();
        request.properties.reply_to = Some(self.address.clone());
        request.properties.correlation_id = Value::String(correlation.clone());
        correlation
    }

    /// Records a request that is being sent.
    pub(crate) fn register(
        &self,
        correlation: Box<str>,
        (completer, id): (Completer, DeliveryId),
        max_reply_bytes: usize,
    ) {
        let mut table = self.table.lock();
        if table.requests.len() >= table.sweep_at {
            table
                .requests
                .retain(|_, request| request.completer.is_pending(request.id));
            table.sweep_at = MIN_SWEEP_THRESHOLD.max(2 * table.requests.len());
        }
        let request = OpenRequest {
            completer,
            id,
            max_reply_bytes,
        };
        table.requests.insert(correlation, request);
    }

    /// Forgets a request that will get no reply.
    pub(crate) fn remove(&self, correlation: &str) {
        self.table.lock().requests.remove(correlation);
    }

    /// Completes the request that `reply` belongs to. Returns `false` if none is open.
    pub(crate) fn complete(&self, reply: Message) -> bool {
        let correlation = reply.properties.correlation_id.as_text();
        let Some(request) = correlation.and_then(|id| self.table.lock().requests.remove(id)) else {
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
        for (_, request) in self.table.lock().requests.drain() {
            request
                .completer
                .complete([(request.id, weida_bridge::Outcome::Indeterminate)]);
        }
    }
}
