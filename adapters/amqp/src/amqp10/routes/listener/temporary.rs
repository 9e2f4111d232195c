//! Temporary queues, on which clients receive replies.
//!
//! A client creates one with a dynamic source, or with a dynamic target as JMS does. The queue ends
//! with that link. Only its own connection may receive from it. Any client that has been told its
//! unguessable address may send to it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use super::copies::ByteBudget;
use crate::amqp10::ListenerMetrics;

/// The maximum number of messages in a temporary queue.
const MAX_MESSAGES: usize = 1024;

/// The temporary queues of a listener, by address.
#[derive(Debug, Default)]
pub(crate) struct TemporaryQueues(Mutex<HashMap<Box<str>, Weak<TemporaryQueue>>>);

impl TemporaryQueues {
    /// Creates a queue whose messages count toward `budget`. It is removed when it is dropped.
    pub(crate) fn create(
        self: &Arc<Self>,
        address: Box<str>,
        budget: &Arc<ByteBudget>,
        metrics: &Arc<ListenerMetrics>,
    ) -> Arc<TemporaryQueue> {
        let queue = Arc::new(TemporaryQueue {
            address: address.clone(),
            messages: Mutex::default(),
            waker: AtomicWaker::new(),
            budget: Arc::clone(budget),
            metrics: Arc::clone(metrics),
            registry: Arc::clone(self),
        });
        self.0.lock().insert(address, Arc::downgrade(&queue));
        queue
    }

    pub(crate) fn find(&self, address: &str) -> Option<Arc<TemporaryQueue>> {
        self.0.lock().get(address)?.upgrade()
    }
}

/// Encoded messages that wait for a receiver with credit.
#[derive(Debug)]
pub(crate) struct TemporaryQueue {
    pub(crate) address: Box<str>,
    messages: Mutex<VecDeque<Bytes>>,
    /// One is enough, because all receivers belong to one connection.
    waker: AtomicWaker,
    budget: Arc<ByteBudget>,
    metrics: Arc<ListenerMetrics>,
    registry: Arc<TemporaryQueues>,
}

impl TemporaryQueue {
    /// Queues a message. Returns `false` if the queue or its client's budget is full.
    pub(crate) fn push(&self, message: Bytes) -> bool {
        let mut messages = self.messages.lock();
        let has_room = messages.len() < MAX_MESSAGES && self.budget.try_reserve(message.len());
        if has_room {
            messages.push_back(message);
            self.waker.wake();
        }
        has_room
    }

    pub(crate) fn poll_next(&self, cx: &Context<'_>) -> Poll<Bytes> {
        self.waker.register(cx.waker());
        let Some(message) = self.messages.lock().pop_front() else {
            return Poll::Pending;
        };
        self.budget.release(message.len());
        Poll::Ready(message)
    }
}

impl Drop for TemporaryQueue {
    fn drop(&mut self) {
        self.registry.0.lock().remove(&self.address);
        let messages = self.messages.get_mut();
        self.budget.release(messages.iter().map(Bytes::len).sum());
        self.metrics
            .reply_undeliverable
            .inc_by(messages.len() as u64);
    }
}
