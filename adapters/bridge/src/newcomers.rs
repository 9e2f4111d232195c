//! Connections that have not said yet who they are.
//!
//! There are only so many places for them, and whoever says nothing must not keep others out: while somebody waits for a place,
//! the oldest loses its own after a second. That is enough for a handshake and a login, so a crowd of clients that all come
//! back at once is let in one after the other, and a crowd that is silent makes room.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until};

/// How long a place is safe.
const SAFE: Duration = Duration::from_secs(1);

/// The places of one listener.
#[derive(Debug)]
pub struct Newcomers {
    places: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    /// In the order they came.
    inside: BTreeMap<u64, Inside>,
}

#[derive(Debug)]
struct Inside {
    since: Instant,
    /// Dropped to tell the connection that its place is gone.
    _told: oneshot::Sender<()>,
}

impl Newcomers {
    /// So many places, at least one.
    #[must_use]
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            places: Arc::new(Semaphore::new(max.clamp(1, Semaphore::MAX_PERMITS))),
            state: Mutex::default(),
        })
    }

    /// Waits for a place, first come first served.
    ///
    /// # Cancel safety
    ///
    /// Dropped, it loses its turn.
    pub async fn enter(self: &Arc<Self>) -> Option<Newcomer> {
        let place = match Arc::clone(&self.places).try_acquire_owned() {
            Ok(place) => place,
            Err(_full) => Box::pin(self.wait()).await?,
        };
        let (told, displaced) = oneshot::channel();
        let inside = Inside {
            since: Instant::now(),
            _told: told,
        };
        let mut state = self.lock();
        let number = state.next;
        state.next += 1;
        state.inside.insert(number, inside);
        drop(state);
        Some(Newcomer {
            all: Arc::clone(self),
            number,
            displaced,
            _place: place,
        })
    }

    async fn wait(&self) -> Option<OwnedSemaphorePermit> {
        let mut place = pin!(Arc::clone(&self.places).acquire_owned());
        // Whoever waits makes one of those inside leave, and gives it time to do that.
        let mut asked = None;
        loop {
            let since = asked.or_else(|| self.lock().oldest());
            tokio::select! {
                biased;
                place = &mut place => return place.ok(),
                () = sleep_until(since.unwrap_or_else(Instant::now) + SAFE) => {
                    let now = Instant::now();
                    asked = self.displace(now).then_some(now);
                }
            }
        }
    }

    /// The oldest has to make room, if it has had its time.
    fn displace(&self, now: Instant) -> bool {
        let mut state = self.lock();
        let had_its_time = state.oldest().is_some_and(|since| since + SAFE <= now);
        had_its_time && state.inside.pop_first().is_some()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn oldest(&self) -> Option<Instant> {
        self.inside
            .first_key_value()
            .map(|(_, oldest)| oldest.since)
    }
}

/// The place of one connection, free again when dropped.
#[derive(Debug)]
pub struct Newcomer {
    all: Arc<Newcomers>,
    number: u64,
    displaced: oneshot::Receiver<()>,
    _place: OwnedSemaphorePermit,
}

impl Newcomer {
    /// Waits until somebody else needs the place. Once.
    ///
    /// # Cancel safety
    ///
    /// Safe.
    pub async fn displaced(&mut self) {
        let _: Result<(), _> = (&mut self.displaced).await; // never sent, only dropped
    }
}

impl Drop for Newcomer {
    fn drop(&mut self) {
        self.all.lock().inside.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_test::{assert_pending, assert_ready, task::spawn};

    /// Nobody loses a place that nobody needs, nor one that is new.
    #[tokio::test(start_paused = true)]
    async fn the_oldest_makes_room_once_it_had_its_time() {
        let newcomers = Newcomers::new(2);
        let mut first = newcomers.enter().await.unwrap();
        tokio::time::advance(SAFE * 10).await;
        let mut second = newcomers.enter().await.unwrap();
        assert_pending!(spawn(first.displaced()).poll());
        let mut third = spawn(newcomers.enter());
        assert_pending!(third.poll());
        assert_ready!(spawn(first.displaced()).poll());
        assert_pending!(third.poll());
        drop(first);
        let mut third = assert_ready!(third.poll()).unwrap();
        let mut fourth = spawn(newcomers.enter());
        assert_pending!(fourth.poll());
        assert_pending!(spawn(second.displaced()).poll());
        tokio::time::advance(SAFE).await;
        assert_pending!(fourth.poll());
        assert_ready!(spawn(second.displaced()).poll());
        assert_pending!(spawn(third.displaced()).poll());
        drop(second);
        assert!(assert_ready!(fourth.poll()).is_some());
    }
}
