//! Delivers ordered messages to their endpoint queue, preserving the order within each scope
//! (producer, path and topic) if the queue is full.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::reorder::{Released, ReorderBuffer};
use crate::dispatch::ServedConnection;
use crate::dispatch::by_path::deliver_by_path;
use crate::dispatch::delivery::PendingDelivery;
use crate::transfer::IncomingTransfer;

/// Messages that wait for queue capacity, by scope. One task per scope delivers them in order. Each
/// is an open stream, so the stream limit bounds their number.
pub(super) type ScopeQueues = HashMap<Arc<[u8]>, VecDeque<IncomingTransfer>>;

/// Delivers messages that are in order, while the sequence state is locked.
pub(super) struct Releaser<'a> {
    connection: &'a ServedConnection,
    queues: &'a mut ScopeQueues,
    tasks: PendingTasks,
}

/// Delivery tasks that have not been spawned yet.
///
/// They must be spawned after the sequence state is unlocked. A runtime that is shutting down drops
/// a spawned task immediately, and its destructor takes the same lock.
#[derive(Default)]
pub(super) struct PendingTasks(Vec<(DeliveryTask, PendingDelivery)>);

impl<'a> Releaser<'a> {
    pub(super) fn new(connection: &'a ServedConnection, queues: &'a mut ScopeQueues) -> Self {
        Self {
            connection,
            queues,
            tasks: PendingTasks::default(),
        }
    }

    /// Returns the tasks to spawn after unlocking.
    pub(super) fn into_tasks(self) -> PendingTasks {
        self.tasks
    }

    pub(super) fn deliver(&mut self, scope: &[u8], mut transfer: IncomingTransfer) {
        if let Some(queue) = self.queues.get_mut(scope) {
            transfer.detach_from_packet();
            queue.push_back(transfer);
            return;
        }
        if let Some(pending) = deliver_by_path(self.connection, transfer) {
            let scope: Arc<[u8]> = scope.into();
            self.queues.insert(Arc::clone(&scope), VecDeque::new());
            let task = DeliveryTask {
                connection: self.connection.clone(),
                scope,
                owns_queue: true,
            };
            self.tasks.0.push((task, pending));
        }
    }

    pub(super) fn release(&mut self, scope: &[u8], mut released: Released<IncomingTransfer>) {
        if let Some(gap) = released.gap {
            released.item.set_sequence(gap.seen, Some(gap));
        }
        self.deliver(scope, released.item);
    }

    /// Releases the messages that wait for number 0.
    pub(super) fn skip_zero(&mut self, buffer: &mut ReorderBuffer<IncomingTransfer>) {
        buffer.skip_zero(|scope, released| self.release(scope, released));
    }

    /// Adds a message to the reorder buffer and delivers those that are ready. A new scope starts
    /// at `first_number`.
    pub(super) fn reorder(
        &mut self,
        buffer: &mut ReorderBuffer<IncomingTransfer>,
        scope: &[u8],
        first_number: u64,
        number: u64,
        transfer: IncomingTransfer,
    ) {
        buffer.insert(scope, first_number, number, transfer, |scope, released| {
            self.release(scope, released);
        });
        if let Some(buffered) = buffer.get_mut(scope, number) {
            buffered.detach_from_packet();
        }
    }
}

impl PendingTasks {
    pub(super) fn spawn(self, connection: &ServedConnection) {
        for (task, pending) in self.0 {
            connection.deliver_later(task.run(pending));
        }
    }
}

/// The task that delivers the waiting messages of one scope.
struct DeliveryTask {
    connection: ServedConnection,
    scope: Arc<[u8]>,
    /// False once the task has removed its queue. From then on, the scope's entry may belong to a
    /// new task.
    owns_queue: bool,
}

impl DeliveryTask {
    /// Delivers `pending` and all messages queued behind it.
    async fn run(mut self, mut pending: PendingDelivery) {
        loop {
            pending.deliver().await;
            match self.next() {
                Some(next) => pending = next,
                None => return,
            }
        }
    }

    /// Delivers queued messages until one has to wait, and returns it. Removes the scope's queue
    /// when it is empty.
    fn next(&mut self) -> Option<PendingDelivery> {
        let mut inbound = self.connection.sequence()?.inbound.lock();
        loop {
            match inbound.queues.get_mut(&self.scope)?.pop_front() {
                // Deliver under the lock, so that a new message cannot overtake this one.
                Some(transfer) => {
                    if let Some(pending) = deliver_by_path(&self.connection, transfer) {
                        return Some(pending);
                    }
                }
                None => {
                    inbound.queues.remove(&self.scope);
                    self.owns_queue = false;
                    return None;
                }
            }
        }
    }
}

impl Drop for DeliveryTask {
    fn drop(&mut self) {
        // The task still owns its queue only if it was cancelled.
        if !self.owns_queue {
            return;
        }
        let Some(sequence) = self.connection.sequence() else {
            return;
        };
        let remaining = sequence.inbound.lock().queues.remove(&self.scope);
        drop(remaining);
    }
}
