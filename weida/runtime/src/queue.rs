//! A bounded queue many may fill and many may read, with few wake-ups.
//!
//! Each registered path owns one: the connections serving the namespace put
//! arrivals in, the endpoint takes them out. A full queue is never grown and
//! never drops: [`Queue::try_push`] gives the item back and the connection
//! stops reading that stream, so the transport's flow control carries the
//! backpressure to the sender. `[weida FC-4]`
//!
//! Such an arrival stands in line, first come first served, and whoever takes an
//! item out moves the next one in. The line has no bound of its own: everything in
//! it has a [`Place`], and who holds those has one.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::sync::Notify;

/// A bounded FIFO; closed by its reader.
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    items: Notify,
    /// No place up to this number is in line any more.
    called: AtomicU64,
    capacity: usize,
}

struct State<T> {
    items: VecDeque<T>,
    /// By the number of its place; empty unless `items` is full.
    line: BTreeMap<u64, (T, Option<Waker>)>,
    /// Number of the last place that was given.
    last: u64,
    closed: bool,
}

/// Why an item was given back.
#[derive(Debug)]
pub(crate) enum PushError<T> {
    /// No room now.
    Full(T),
    /// The reader is gone for good.
    Closed(T),
}

impl<T> Queue<T> {
    /// An empty queue of at most `capacity` items (at least one).
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            state: Mutex::new(State {
                items: VecDeque::new(),
                line: BTreeMap::new(),
                last: 0,
                closed: false,
            }),
            items: Notify::new(),
            called: AtomicU64::new(0),
            capacity: capacity.max(1),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends `item` if there is room.
    pub(crate) fn try_push(&self, item: T) -> Result<(), PushError<T>> {
        let mut state = self.lock();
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

    /// Appends `item` as soon as there is room, unless its place is dropped before;
    /// gives it back when the queue is closed.
    pub(crate) fn line_up(self: Arc<Self>, item: T) -> Result<Place<T>, T> {
        let mut state = self.lock();
        if state.closed {
            return Err(item);
        }
        state.last += 1;
        let number = state.last;
        state.line.insert(number, (item, None));
        let has_room = state.items.len() < self.capacity;
        if has_room {
            self.call_next(state);
            self.items.notify_one();
        } else {
            drop(state);
        }
        Ok(Place {
            queue: self,
            number,
        })
    }

    /// Waits until `item` is appended, or handed to who closed the queue; gives it
    /// back when that is closed already.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops an item that still waits, and leaks no place.
    pub(crate) async fn push(self: Arc<Self>, item: T) -> Result<(), T> {
        let place = self.line_up(item)?;
        place.await;
        Ok(())
    }

    /// Fills the room for one item from the line.
    fn call_next(&self, mut state: MutexGuard<'_, State<T>>) {
        if let Some((number, (item, waker))) = state.line.pop_first() {
            state.items.push_back(item);
            self.called.store(number, Ordering::Release);
            drop(state);
            waker.into_iter().for_each(Waker::wake);
        }
    }

    /// Takes the oldest item, if any.
    pub(crate) fn try_pop(&self) -> Option<T> {
        self.take(self.lock())
    }

    fn take(&self, mut state: MutexGuard<'_, State<T>>) -> Option<T> {
        let item = state.items.pop_front()?;
        let more = !state.items.is_empty() || !state.line.is_empty();
        self.call_next(state);
        if more {
            // A second reader must not sleep beside a full queue because one
            // permit covered many items.
            self.items.notify_one();
        }
        Some(item)
    }

    /// Waits for the oldest item; `None` once closed and empty.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost: an item is taken only as the future completes.
    pub(crate) async fn pop(&self) -> Option<T> {
        loop {
            let arrived = self.items.notified();
            {
                let state = self.lock();
                if state.closed || !state.items.is_empty() {
                    return self.take(state);
                }
            }
            arrived.await;
        }
    }

    /// Refuses everything from here on and hands back what was queued or in line.
    pub(crate) fn close(&self) -> VecDeque<T> {
        let mut state = self.lock();
        state.closed = true;
        let mut left = std::mem::take(&mut state.items);
        let line = std::mem::take(&mut state.line);
        self.called.store(state.last, Ordering::Release);
        drop(state);
        self.items.notify_waiters();
        self.items.notify_one();
        for (item, waker) in line.into_values() {
            left.push_back(item);
            waker.into_iter().for_each(Waker::wake);
        }
        left
    }
}

impl<T> fmt::Debug for Queue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue")
            .field("capacity", &self.capacity)
            .finish_non_exhaustive()
    }
}

/// Where an item stands in line; ready when it does no more.
#[derive(Debug)]
#[must_use = "dropping the waiter removes its item"]
pub(crate) struct Place<T> {
    queue: Arc<Queue<T>>,
    number: u64,
}

impl<T> Place<T> {
    /// Whether its item is still in line.
    pub(crate) fn waits(&self) -> bool {
        self.number > self.queue.called.load(Ordering::Acquire)
    }
}

impl<T> Future for Place<T> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.queue.lock();
        let Some((_, waker)) = state.line.get_mut(&self.number) else {
            return Poll::Ready(());
        };
        *waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl<T> Drop for Place<T> {
    fn drop(&mut self) {
        if self.waits() {
            // Not under the lock: an arrival that is dropped tells its peer.
            let given_up = self.queue.lock().line.remove(&self.number);
            drop(given_up);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    /// Room for one, and 1 to 3 in line behind it.
    fn crowded() -> (Arc<Queue<u8>>, [Place<u8>; 4]) {
        let queue = Arc::new(Queue::new(1));
        let places = [0, 1, 2, 3].map(|it| Arc::clone(&queue).line_up(it).unwrap());
        (queue, places)
    }

    #[test]
    fn fc_4_room_goes_to_who_waited_longest() {
        let (queue, places) = crowded();
        assert_eq!(queue.try_pop(), Some(0));
        assert!(matches!(queue.try_push(9), Err(PushError::Full(9))));
        assert_eq!(
            places.each_ref().map(Place::waits),
            [false, false, true, true]
        );
    }

    #[test]
    fn fc_5_who_gives_up_takes_out_only_what_still_waits() {
        let (queue, [inside, _first, second, _third]) = crowded();
        drop((inside, second));
        let read: Vec<_> = iter::from_fn(|| queue.try_pop()).collect();
        assert_eq!(read, [0, 1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_close_hands_back_the_line_and_ends_its_waits() {
        let (queue, places) = crowded();
        let waits = tokio::task::JoinSet::from_iter(places);
        tokio::task::yield_now().await;
        assert_eq!(queue.close(), [0, 1, 2, 3]);
        timeout(Duration::from_secs(1), waits.join_all())
            .await
            .unwrap();
        assert_eq!(queue.push(4).await, Err(4));
    }
}
