//! A semaphore for login checks that serves source addresses round-robin.
//!
//! A login flood from one address only fills that address's queue. When the total limit is reached,
//! a new waiter displaces the last waiter of the longest queue.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use weida_engine::access::auth::address_group;

/// A semaphore with one wait queue per source address.
///
/// At most `max_running` permits are held and at most `max_waiting` callers wait.
#[derive(Debug)]
pub(crate) struct FairSemaphore {
    state: Mutex<State>,
    max_running: usize,
    max_waiting: usize,
}

#[derive(Debug, Default)]
struct State {
    running: usize,
    waiting: usize,
    /// The non-empty queue of each address.
    queues: HashMap<IpAddr, VecDeque<oneshot::Sender<Permit>>>,
    /// The addresses in `queues`, in round-robin order.
    order: VecDeque<IpAddr>,
}

/// A permit. Dropping it passes it to the next waiter.
#[derive(Debug)]
pub(crate) struct Permit(Arc<FairSemaphore>);

impl FairSemaphore {
    pub(crate) fn new(max_running: usize, max_waiting: usize) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            max_running,
            max_waiting,
        })
    }

    /// Waits for a permit. Returns `None` if the queue is full or the waiter is displaced.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, but the caller loses its position in the queue.
    pub(crate) async fn acquire(self: &Arc<Self>, from: IpAddr) -> Option<Permit> {
        let receiver = {
            let mut state = self.state.lock();
            if state.running < self.max_running {
                state.running += 1;
                return Some(Permit(Arc::clone(self)));
            }
            let from = address_group(Some(from));
            if state.waiting >= self.max_waiting {
                state.remove_cancelled();
            }
            if state.waiting >= self.max_waiting && !state.displace_for(from) {
                return None;
            }
            let (sender, receiver) = oneshot::channel();
            state.enqueue(from, sender);
            receiver
        };
        receiver.await.ok()
    }
}

impl State {
    fn enqueue(&mut self, from: IpAddr, sender: oneshot::Sender<Permit>) {
        let queue = self.queues.entry(from).or_default();
        if queue.is_empty() {
            self.order.push_back(from);
        }
        queue.push_back(sender);
        self.waiting += 1;
    }

    /// Removes the next waiter, skipping cancelled ones.
    fn pop_waiter(&mut self) -> Option<oneshot::Sender<Permit>> {
        while let Some(from) = self.order.pop_front() {
            let Some(queue) = self.queues.get_mut(&from) else {
                continue;
            };
            let next = loop {
                let first = queue.pop_front();
                self.waiting -= usize::from(first.is_some());
                if first.as_ref().is_none_or(|waiter| !waiter.is_closed()) {
                    break first;
                }
            };
            if queue.is_empty() {
                self.queues.remove(&from);
            } else {
                self.order.push_back(from);
            }
            if next.is_some() {
                return next;
            }
        }
        None
    }

    /// Removes cancelled waiters.
    fn remove_cancelled(&mut self) {
        self.queues.retain(|_, queue| {
            queue.retain(|waiter| !waiter.is_closed());
            !queue.is_empty()
        });
        let queues = &self.queues;
        self.order.retain(|from| queues.contains_key(from));
        self.waiting = self.queues.values().map(VecDeque::len).sum();
    }

    /// Rejects the last waiter of the longest queue, if that is longer than the queue of `from`
    /// would become.
    fn displace_for(&mut self, from: IpAddr) -> bool {
        let own_len = self.queues.get(&from).map_or(0, VecDeque::len);
        let longest = self.queues.values_mut().max_by_key(|queue| queue.len());
        let Some(queue) = longest.filter(|queue| queue.len() > own_len + 1) else {
            return false;
        };
        // The queue has at least two waiters, so it stays non-empty.
        drop(queue.pop_back());
        self.waiting -= 1;
        true
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let next = {
            let mut state = self.0.state.lock();
            let next = state.pop_waiter();
            if next.is_none() {
                state.running -= 1;
            }
            next
        };
        if let Some(next) = next {
            // If the waiter was cancelled, the permit is dropped again and passed on. The lock is
            // not held here.
            let _: Result<(), Self> = next.send(Self(Arc::clone(&self.0)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    type Waiting<'a> = std::pin::Pin<Box<dyn Future<Output = Option<Permit>> + 'a>>;

    /// Starts an acquisition and polls it once, so that it is queued.
    fn enqueue(semaphore: &Arc<FairSemaphore>, from: IpAddr) -> Waiting<'_> {
        let mut waiting: Waiting<'_> = Box::pin(semaphore.acquire(from));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        waiting
    }

    fn poll(waiting: &mut Waiting<'_>) -> Poll<Option<Permit>> {
        waiting
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
    }

    #[tokio::test]
    async fn addresses_are_served_round_robin() {
        let semaphore = FairSemaphore::new(1, 256);
        let permit = semaphore.acquire(ip(1)).await.unwrap();
        let mut flood: Vec<_> = (0..100).map(|_| enqueue(&semaphore, ip(1))).collect();
        let mut other = enqueue(&semaphore, ip(2));
        drop(permit);
        let Poll::Ready(Some(first)) = poll(&mut flood[0]) else {
            panic!("the first waiter should get the permit");
        };
        assert!(poll(&mut other).is_pending());
        drop(first);
        assert!(matches!(poll(&mut other), Poll::Ready(Some(_))));
    }

    #[tokio::test]
    async fn full_queue_displaces_from_the_longest_address() {
        let semaphore = FairSemaphore::new(1, 8);
        let permit = semaphore.acquire(ip(1)).await.unwrap();
        let mut flood: Vec<_> = (0..8).map(|_| enqueue(&semaphore, ip(1))).collect();
        assert!(
            semaphore.acquire(ip(1)).await.is_none(),
            "an address cannot displace itself"
        );
        let mut other = enqueue(&semaphore, ip(2));
        assert!(matches!(poll(&mut flood[7]), Poll::Ready(None)));
        assert!(poll(&mut flood[6]).is_pending());
        drop(permit);
        drop(flood);
        assert!(matches!(poll(&mut other), Poll::Ready(Some(_))));
        assert_eq!(semaphore.state.lock().running, 0);
        assert!(
            semaphore.state.lock().queues.is_empty() && semaphore.state.lock().order.is_empty()
        );
    }

    #[tokio::test]
    async fn cancelled_waiters_free_their_slots() {
        let semaphore = FairSemaphore::new(1, 4);
        let permit = semaphore.acquire(ip(1)).await.unwrap();
        let cancelled: Vec<_> = (0..4).map(|_| enqueue(&semaphore, ip(1))).collect();
        drop(cancelled);
        let mut remaining = enqueue(&semaphore, ip(1));
        drop(enqueue(&semaphore, ip(3)));
        drop(permit);
        assert!(matches!(poll(&mut remaining), Poll::Ready(Some(_))));
        let mut last = pin!(semaphore.acquire(ip(1)));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(matches!(last.as_mut().poll(&mut cx), Poll::Ready(Some(_))));
    }

    #[test]
    fn ipv6_addresses_are_grouped_by_prefix() {
        let a: IpAddr = "2001:db8:1:2::1".parse().unwrap();
        let b: IpAddr = "2001:db8:1:2:ffff::9".parse().unwrap();
        assert_eq!(address_group(Some(a)), address_group(Some(b)));
        let mapped: IpAddr = "::ffff:192.0.2.1".parse().unwrap();
        assert_eq!(address_group(Some(mapped)), ip(1));
    }
}
