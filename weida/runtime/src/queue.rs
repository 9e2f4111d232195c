//! A bounded multi-producer, multi-consumer queue for inbound messages.
//!
//! Each registered path has one: connections push and the endpoint pops. A full queue neither grows
//! nor drops. Instead the connection leaves the stream unread, so flow control applies backpressure
//! to the sender.
//!
//! Items that do not fit wait in FIFO order, and each pop admits the next one. The wait list has no
//! limit of its own: every entry has a [`QueueWaiter`], and each waiter belongs to an open stream
//! or connection, whose number is limited.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// A bounded FIFO queue that its consumer closes.
pub(crate) struct EndpointQueue<T> {
    state: Mutex<State<T>>,
    items: Notify,
    /// Highest ticket that has left the wait list. Tickets number the waiting items in arrival
    /// order.
    admitted: AtomicU64,
    capacity: usize,
}

struct State<T> {
    items: VecDeque<T>,
    /// Waiting items by ticket. Empty unless `items` is full.
    waiting: BTreeMap<u64, (T, Option<Waker>)>,
    /// The last ticket issued.
    last_ticket: u64,
    closed: bool,
}

/// Error from [`EndpointQueue::try_push`], which returns the item.
#[derive(Debug)]
pub(crate) enum PushError<T> {
    /// The queue is full.
    Full(T),
    /// The queue is closed.
    Closed(T),
}

impl<T> EndpointQueue<T> {
    /// Creates a queue for `capacity` items, or for one if `capacity` is zero.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            state: Mutex::new(State {
                items: VecDeque::new(),
                waiting: BTreeMap::new(),
                last_ticket: 0,
                closed: false,
            }),
            items: Notify::new(),
            admitted: AtomicU64::new(0),
            capacity: capacity.max(1),
        }
    }

    /// Appends `item` if the queue has capacity.
    pub(crate) fn try_push(&self, item: T) -> Result<(), PushError<T>> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(PushError::Closed(item));
        }
        if state.items.len() >= self.capacity {
            return Err(PushError::Full(item));
        }
        state.items.push_back(item);
        drop(state);
        self.items.notify_one();
        Ok(())
    }

    /// Appends `item` as soon as the queue has capacity, unless the returned handle is dropped
    /// first. Returns the item if the queue is closed.
    pub(crate) fn enqueue(self: Arc<Self>, item: T) -> Result<QueueWaiter<T>, T> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(item);
        }
        state.last_ticket += 1;
        let ticket = state.last_ticket;
        state.waiting.insert(ticket, (item, None));
        let has_capacity = state.items.len() < self.capacity;
        if has_capacity {
            self.admit_next(state);
            self.items.notify_one();
        } else {
            drop(state);
        }
        Ok(QueueWaiter {
            queue: self,
            ticket,
        })
    }

    /// Waits until `item` is appended or the queue is closed. Returns the item if the queue was
    /// already closed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the item if it is still waiting.
    pub(crate) async fn push(self: Arc<Self>, item: T) -> Result<(), T> {
        let waiter = self.enqueue(item)?;
        waiter.await;
        Ok(())
    }

    /// Moves the first waiting item into the queue.
    fn admit_next(&self, mut state: MutexGuard<'_, State<T>>) {
        if let Some((ticket, (item, waker))) = state.waiting.pop_first() {
            state.items.push_back(item);
            self.admitted.store(ticket, Ordering::Release);
            drop(state);
            waker.into_iter().for_each(Waker::wake);
        }
    }

    /// Removes the oldest item, if any.
    pub(crate) fn try_pop(&self) -> Option<T> {
        self.take(self.state.lock())
    }

    fn take(&self, mut state: MutexGuard<'_, State<T>>) -> Option<T> {
        let item = state.items.pop_front()?;
        let more = !state.items.is_empty() || !state.waiting.is_empty();
        self.admit_next(state);
        if more {
            // Notifications coalesce, so pass one on to the next consumer.
            self.items.notify_one();
        }
        Some(item)
    }

    /// Waits for the oldest item. Returns `None` once the queue is closed and empty.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn pop(&self) -> Option<T> {
        loop {
            let notified = self.items.notified();
            {
                let state = self.state.lock();
                if state.closed || !state.items.is_empty() {
                    return self.take(state);
                }
            }
            notified.await;
        }
    }

    /// Closes the queue and returns all queued and waiting items.
    pub(crate) fn close(&self) -> VecDeque<T> {
        let mut state = self.state.lock();
        state.closed = true;
        let mut remaining = std::mem::take(&mut state.items);
        let waiting = std::mem::take(&mut state.waiting);
        self.admitted.store(state.last_ticket, Ordering::Release);
        drop(state);
        self.items.notify_waiters();
        self.items.notify_one();
        for (item, waker) in waiting.into_values() {
            remaining.push_back(item);
            waker.into_iter().for_each(Waker::wake);
        }
        remaining
    }
}

/// A waiting item. As a future, it completes when the item leaves the wait list.
#[must_use = "dropping the waiter removes its item"]
pub(crate) struct QueueWaiter<T> {
    queue: Arc<EndpointQueue<T>>,
    ticket: u64,
}

impl<T> QueueWaiter<T> {
    /// Returns whether the item is still waiting.
    pub(crate) fn is_waiting(&self) -> bool {
        self.ticket > self.queue.admitted.load(Ordering::Acquire)
    }
}

impl<T> Future for QueueWaiter<T> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.queue.state.lock();
        let Some((_, waker)) = state.waiting.get_mut(&self.ticket) else {
            return Poll::Ready(());
        };
        *waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl<T> Drop for QueueWaiter<T> {
    fn drop(&mut self) {
        if self.is_waiting() {
            // Drop the item outside the lock, because its destructor stops a stream.
            let removed = self.queue.state.lock().waiting.remove(&self.ticket);
            drop(removed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    /// Returns a queue of capacity one that holds 0, with 1 to 3 waiting.
    fn full_queue() -> (Arc<EndpointQueue<u8>>, [QueueWaiter<u8>; 4]) {
        let queue = Arc::new(EndpointQueue::new(1));
        let waiters = [0, 1, 2, 3].map(|item| Arc::clone(&queue).enqueue(item).unwrap());
        (queue, waiters)
    }

    #[test]
    fn waiting_items_are_admitted_in_fifo_order() {
        let (queue, waiters) = full_queue();
        assert_eq!(queue.try_pop(), Some(0));
        assert!(matches!(queue.try_push(9), Err(PushError::Full(9))));
        assert_eq!(
            waiters.each_ref().map(QueueWaiter::is_waiting),
            [false, false, true, true]
        );
    }

    #[test]
    fn dropping_a_waiter_removes_only_a_waiting_item() {
        let (queue, [admitted, _first, second, _third]) = full_queue();
        drop((admitted, second));
        let read: Vec<_> = iter::from_fn(|| queue.try_pop()).collect();
        assert_eq!(read, [0, 1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn close_returns_waiting_items_and_wakes_their_waiters() {
        let (queue, waiters) = full_queue();
        let tasks = tokio::task::JoinSet::from_iter(waiters);
        tokio::task::yield_now().await;
        assert_eq!(queue.close(), [0, 1, 2, 3]);
        timeout(Duration::from_secs(1), tasks.join_all())
            .await
            .unwrap();
        assert_eq!(queue.push(4).await, Err(4));
    }
}
