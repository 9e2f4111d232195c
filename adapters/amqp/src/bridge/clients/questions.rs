//! Requests of weida peers to the 1.0 clients of a listener, and the answers that come back. [amqp 7]
//!
//! A request says where its answer goes: to one address of the listener that nobody can guess, under a name that belongs to this
//! request alone. Which link or connection brings the answer does not matter.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use weida_bridge::fabric::Settle;

use crate::amqp10::ListenerMetrics;
use crate::amqp10::codec::Message;
use crate::bridge::message::to_outcome;
use crate::bridge::text::unguessable;

/// Requests that nobody waits for any more are looked for when so many have come.
const SWEEP: usize = 256;

/// Who waits for answers at one listener. As many as its routes let on their way, and at most as many again.
#[derive(Debug)]
pub(crate) struct Questions {
    address: Box<str>,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    requests: HashMap<Box<str>, Asked>,
    /// How many there may be before somebody looks.
    sweep_at: usize,
}

#[derive(Debug)]
struct Asked {
    settle: Settle,
    /// Largest answer.
    max_bytes: usize,
}

impl Questions {
    pub(crate) fn new() -> Self {
        Self {
            address: format!("answer/{}", unguessable()).into(),
            waiting: Mutex::default(),
        }
    }

    /// Where answers go.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// A name for the next request.
    pub(crate) fn name() -> Box<str> {
        unguessable()
    }

    /// A requester waits under this name.
    pub(super) fn open(&self, name: Box<str>, settle: Settle, max_bytes: usize) {
        let mut waiting = self.lock();
        if waiting.requests.len() >= waiting.sweep_at {
            // Their routes have told them that there is no answer.
            waiting.requests.retain(|_, it| !it.settle.is_abandoned());
            waiting.sweep_at = SWEEP.max(2 * waiting.requests.len());
        }
        waiting.requests.insert(name, Asked { settle, max_bytes });
    }

    /// Takes a requester back; `None` when it has its answer.
    pub(super) fn close(&self, name: &str) -> Option<Settle> {
        let asked = self.lock().requests.remove(name)?;
        Some(asked.settle)
    }

    /// Gives an answer to whoever asked. The first one wins.
    pub(crate) fn answered(&self, message: Message, metrics: &ListenerMetrics) {
        let name = message.properties.correlation_id.as_text();
        match name.and_then(|name| self.lock().requests.remove(name)) {
            Some(asked) => asked.settle.settle(to_outcome(message, asked.max_bytes)),
            None => metrics.reply_orphan.add(1),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
