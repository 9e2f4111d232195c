//! A semaphore for login checks that draws a waiting address, and then one of its waiters, by lot.
//!
//! Each address has the same chance, so a flood delays mostly itself. In order of arrival, a long
//! queue would serve only clients that are about to give up. In reverse order, an attacker could
//! keep a client waiting forever.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;

/// The most waiters. It is far above the default `max_handshakes` of all listeners, because a
/// refused client comes back and costs more than a waiting one.
const MAX_WAITING: usize = 16_384;

/// A semaphore with one set of waiters per source address.
#[derive(Debug)]
pub(crate) struct FairSemaphore(Mutex<State>);

#[derive(Debug)]
struct State {
    max_running: usize,
    running: usize,
    waiting: usize,
    /// The waiters of each address that has some.
    queues: HashMap<IpAddr, Vec<oneshot::Sender<Permit>>>,
    /// The keys of `queues`.
    addresses: Vec<IpAddr>,
    rng: StdRng,
}

/// A permit. Dropping it passes it to the next waiter.
#[derive(Debug)]
pub(crate) struct Permit(Arc<FairSemaphore>);

impl FairSemaphore {
    pub(crate) fn new(max_running: usize) -> Arc<Self> {
        let seed = if cfg!(test) { [0; 32] } else { rand::random() };
        Arc::new(Self(Mutex::new(State {
            max_running,
            running: 0,
            waiting: 0,
            queues: HashMap::new(),
            addresses: Vec::new(),
            rng: StdRng::from_seed(seed),
        })))
    }

    /// Changes the number of permits. Those that are held stay valid.
    pub(crate) fn resize(self: &Arc<Self>, max_running: usize) {
        self.0.lock().max_running = max_running;
        self.wake_waiters();
    }

    /// Waits for a permit. Returns `None` if too many wait, and `from` has the most of them. The
    /// caller bounds the time.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn acquire(self: &Arc<Self>, from: IpAddr) -> Option<Permit> {
        let receiver = {
            let mut state = self.0.lock();
            if state.running < state.max_running {
                state.running += 1;
                return Some(Permit(Arc::clone(self)));
            }
            if state.waiting >= MAX_WAITING {
                state.remove_cancelled();
            }
            if state.waiting >= MAX_WAITING && !state.displace_for(from) {
                return None;
            }
            let (sender, receiver) = oneshot::channel();
            state.enqueue(from, sender);
            receiver
        };
        receiver.await.ok()
    }

    fn wake_waiters(self: &Arc<Self>) {
        loop {
            let Some(next) = self.0.lock().draw() else {
                return;
            };
            // If the waiter was cancelled, the permit is dropped again and passed on. The lock is
            // not held here.
            let _: Result<(), Permit> = next.send(Permit(Arc::clone(self)));
        }
    }
}

impl State {
    fn enqueue(&mut self, from: IpAddr, sender: oneshot::Sender<Permit>) {
        let queue = self.queues.entry(from).or_default();
        if queue.is_empty() {
            self.addresses.push(from);
        }
        queue.push(sender);
        self.waiting += 1;
    }

    /// Assigns a free permit to a waiter, skipping cancelled ones.
    fn draw(&mut self) -> Option<oneshot::Sender<Permit>> {
        while self.running < self.max_running && !self.addresses.is_empty() {
            let index = self.rng.random_range(0..self.addresses.len());
            let queue = self.queues.get_mut(&self.addresses[index])?;
            let mut drawn = None;
            while drawn.is_none() && !queue.is_empty() {
                let waiter = queue.swap_remove(self.rng.random_range(0..queue.len()));
                self.waiting -= 1;
                drawn = (!waiter.is_closed()).then_some(waiter);
            }
            if queue.is_empty() {
                self.queues.remove(&self.addresses.swap_remove(index));
            }
            if drawn.is_some() {
                self.running += 1;
                return drawn;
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
        self.addresses.retain(|from| queues.contains_key(from));
        self.waiting = self.queues.values().map(Vec::len).sum();
    }

    /// Rejects the last waiter of the longest queue, if that is longer than the queue of `from`
    /// would become.
    fn displace_for(&mut self, from: IpAddr) -> bool {
        let own_len = self.queues.get(&from).map_or(0, Vec::len);
        let longest = self.queues.values_mut().max_by_key(|queue| queue.len());
        let Some(queue) = longest.filter(|queue| queue.len() > own_len + 1) else {
            return false;
        };
        // The queue has at least two waiters, so it stays non-empty.
        drop(queue.pop());
        self.waiting -= 1;
        true
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.0.lock().running -= 1;
        self.0.wake_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use weida_engine::access::auth::address_group;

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
    async fn flood_gets_the_turns_of_one_address() {
        let semaphore = FairSemaphore::new(0);
        let _flood: Vec<_> = (0..1000).map(|_| enqueue(&semaphore, ip(1))).collect();
        let mut others: Vec<_> = (0..100).map(|_| enqueue(&semaphore, ip(2))).collect();
        semaphore.resize(100);
        let polled: Vec<_> = others.iter_mut().map(poll).collect();
        let served = polled.iter().filter(|result| result.is_ready()).count();
        assert!((35..65).contains(&served), "{served}");
    }

    #[tokio::test]
    async fn full_queue_displaces_from_the_longest_address_unless_waiters_have_left() {
        let semaphore = FairSemaphore::new(1);
        let permit = semaphore.acquire(ip(1)).await.unwrap();
        let mut flood: Vec<_> = (0..MAX_WAITING)
            .map(|_| enqueue(&semaphore, ip(1)))
            .collect();
        assert!(
            semaphore.acquire(ip(1)).await.is_none(),
            "an address cannot displace itself"
        );
        let mut other = enqueue(&semaphore, ip(2));
        assert!(matches!(
            poll(&mut flood[MAX_WAITING - 1]),
            Poll::Ready(None)
        ));
        drop(flood);
        drop(enqueue(&semaphore, ip(1)));
        drop(permit);
        assert!(matches!(poll(&mut other), Poll::Ready(Some(_))));
        let state = semaphore.0.lock();
        assert_eq!((state.running, state.waiting), (0, 0));
        assert!(state.queues.is_empty() && state.addresses.is_empty());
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
