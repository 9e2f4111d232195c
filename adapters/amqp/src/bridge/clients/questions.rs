//! Requests that wait for a reply from an AMQP 1.0 responder.
//!
//! Each request carries the reply address and an unguessable correlation ID. The reply may
//! arrive on any link or connection.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use weida_bridge::{Completer, DeliveryId};

use crate::amqp10::codec::{Message, Value};
use crate::bridge::message::to_outcome;
use crate::bridge::text::unguessable;

/// The smallest number of requests at which those that timed out are removed.
const SWEEP: usize = 256;

/// The open requests of one reply address: at most twice as many as its routes allow.
#[derive(Debug)]
pub(crate) struct Questions {
    address: Box<str>,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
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

impl Questions {
    /// Creates the table of a listener, with a random reply address.
    pub(crate) fn new() -> Self {
        Self::at(format!("answer/{}", unguessable()).into())
    }

    pub(crate) fn at(address: Box<str>) -> Self {
        let waiting = Mutex::default();
        Self { address, waiting }
    }

    /// Returns the reply address.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Sets the reply address and a new correlation ID, which it returns.
    pub(crate) fn address_request(&self, request: &mut Message) -> Box<str> {
        let correlation = unguessable();
        request.properties.reply_to = Some(self.address.clone());
        request.properties.correlation_id = Value::String(correlation.clone());
        correlation
    }

    /// Records a request that is being sent.
    pub(crate) fn open(
        &self,
        correlation: Box<str>,
        (completer, id): (Completer, DeliveryId),
        max_reply_bytes: usize,
    ) {
        let mut waiting = self.lock();
        if waiting.requests.len() >= waiting.sweep_at {
            waiting
                .requests
                .retain(|_, request| request.completer.is_pending(request.id));
            waiting.sweep_at = SWEEP.max(2 * waiting.requests.len());
        }
        let request = OpenRequest {
            completer,
            id,
            max_reply_bytes,
        };
        waiting.requests.insert(correlation, request);
    }

    /// Forgets a request that will get no reply.
    pub(crate) fn close(&self, correlation: &str) {
        self.lock().requests.remove(correlation);
    }

    /// Completes the request that `reply` belongs to. Returns `false` if none is open.
    pub(crate) fn answered(&self, reply: Message) -> bool {
        let correlation = reply.properties.correlation_id.as_text();
        let Some(request) = correlation.and_then(|id| self.lock().requests.remove(id)) else {
            return false;
        };
        let outcome = to_outcome(reply, request.max_reply_bytes);
        request.completer.complete([(request.id, outcome)]);
        true
    }

    /// Returns whether no requester is still waiting.
    pub(crate) fn is_empty(&self) -> bool {
        let waiting = self.lock();
        let mut requests = waiting.requests.values();
        !requests.any(|request| request.completer.is_pending(request.id))
    }

    /// Completes all requests as indeterminate, because the reply address is gone.
    pub(crate) fn abandon(&self) {
        for (_, request) in self.lock().requests.drain() {
            request
                .completer
                .complete([(request.id, weida_bridge::Outcome::Indeterminate)]);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
