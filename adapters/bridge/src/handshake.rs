//! Limits the number of connections that have not authenticated yet.
//!
//! Each such connection holds a semaphore permit. An idle connection must not lock others out, so
//! while a new connection waits for a permit, the oldest holder is evicted once it has had its
//! permit for one second. That is enough for a handshake and a login, so a burst of reconnecting
//! clients is admitted one after the other, while idle connections are closed.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until};

/// The time for which a permit cannot be revoked.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The limit on concurrent handshakes at one listener.
#[derive(Debug)]
pub struct HandshakeLimiter {
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    /// The permit holders, oldest first.
    holders: BTreeMap<u64, Holder>,
}

#[derive(Debug)]
struct Holder {
    since: Instant,
    /// Dropped to signal that the connection has been evicted.
    _evict: oneshot::Sender<()>,
}

impl HandshakeLimiter {
    /// Creates a limiter with `max` permits, and at least one.
    #[must_use]
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            permits: Arc::new(Semaphore::new(max.clamp(1, Semaphore::MAX_PERMITS))),
            state: Mutex::default(),
        })
    }

    /// Waits for a permit. Waiters are served in FIFO order.
    ///
    /// # Cancel safety
    ///
    /// Cancelling the future loses its position in the queue.
    pub async fn acquire(self: &Arc<Self>) -> Option<HandshakePermit> {
        let permit = match Arc::clone(&self.permits).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_full) => Box::pin(self.wait()).await?,
        };
        let (evict, evicted) = oneshot::channel();
        let holder = Holder {
            since: Instant::now(),
            _evict: evict,
        };
        let mut state = self.state.lock();
        let number = state.next;
        state.next += 1;
        state.holders.insert(number, holder);
        drop(state);
        Some(HandshakePermit {
            limiter: Arc::clone(self),
            number,
            evicted,
            _permit: permit,
        })
    }

    async fn wait(&self) -> Option<OwnedSemaphorePermit> {
        let mut permit = pin!(Arc::clone(&self.permits).acquire_owned());
        // Each waiter evicts one holder, and gives it time to close before it evicts another.
        let mut evicted_at = None;
        loop {
            let since = evicted_at.or_else(|| self.state.lock().oldest());
            tokio::select! {
                biased;
                permit = &mut permit => return permit.ok(),
                () = sleep_until(since.unwrap_or_else(Instant::now) + GRACE_PERIOD) => {
                    let now = Instant::now();
                    evicted_at = self.evict_oldest(now).then_some(now);
                }
            }
        }
    }

    /// Evicts the oldest holder if its grace period has ended, and returns whether it did.
    fn evict_oldest(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let grace_ended = state
            .oldest()
            .is_some_and(|since| since + GRACE_PERIOD <= now);
        grace_ended && state.holders.pop_first().is_some()
    }
}

impl State {
    fn oldest(&self) -> Option<Instant> {
        self.holders
            .first_key_value()
            .map(|(_, oldest)| oldest.since)
    }
}

/// The permit for one handshake. Dropping it releases the permit.
#[derive(Debug)]
pub struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    number: u64,
    evicted: oneshot::Receiver<()>,
    _permit: OwnedSemaphorePermit,
}

impl HandshakePermit {
    /// Waits until the connection is evicted to admit another. Do not call it again after it has
    /// completed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn evicted(&mut self) {
        let _: Result<(), _> = (&mut self.evicted).await; // never sent, only dropped
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        self.limiter.state.lock().holders.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_test::{assert_pending, assert_ready, task::spawn};

    /// A holder is evicted only if another connection waits and its grace period has ended.
    #[tokio::test(start_paused = true)]
    async fn oldest_holder_is_evicted_after_its_grace_period() {
        let limiter = HandshakeLimiter::new(2);
        let mut first = limiter.acquire().await.unwrap();
        tokio::time::advance(GRACE_PERIOD * 10).await;
        let mut second = limiter.acquire().await.unwrap();
        assert_pending!(spawn(first.evicted()).poll());
        let mut third = spawn(limiter.acquire());
        assert_pending!(third.poll());
        assert_ready!(spawn(first.evicted()).poll());
        assert_pending!(third.poll());
        drop(first);
        let mut third = assert_ready!(third.poll()).unwrap();
        let mut fourth = spawn(limiter.acquire());
        assert_pending!(fourth.poll());
        assert_pending!(spawn(second.evicted()).poll());
        tokio::time::advance(GRACE_PERIOD).await;
        assert_pending!(fourth.poll());
        assert_ready!(spawn(second.evicted()).poll());
        assert_pending!(spawn(third.evicted()).poll());
        drop(second);
        assert!(assert_ready!(fourth.poll()).is_some());
    }
}
