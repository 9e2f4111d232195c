//! Clients whose session is their connection, as operators see and end them. [gateway 4]
//!
//! # Limits
//! None of its own: a client is here while its listener has a place for it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::envelope::SessionRef;

/// The connected clients of one process; clones are one list.
#[derive(Clone, Debug, Default)]
pub struct Roster(Arc<Mutex<Clients>>);

#[derive(Debug, Default)]
struct Clients {
    next: u64,
    by_number: BTreeMap<u64, Arc<dyn Client>>,
}

impl Roster {
    /// Lists a client for as long as the result lives.
    pub fn enter(&self, client: Arc<dyn Client>) -> Listed {
        let mut clients = self.lock();
        let number = clients.next;
        clients.next += 1;
        clients.by_number.insert(number, client);
        Listed(self.clone(), number)
    }

    /// Who is there now, by numbers that count from 0 and are given once.
    #[must_use]
    pub fn clients(&self) -> BTreeMap<u64, Arc<dyn Client>> {
        self.lock().by_number.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Clients> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The line of one client in a [`Roster`].
#[must_use = "dropping this removes the client from the list"]
pub struct Listed(Roster, u64);

impl Drop for Listed {
    fn drop(&mut self) {
        let _outside_of_the_lock = self.0.lock().by_number.remove(&self.1);
    }
}

impl fmt::Debug for Listed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClientRegistration").field(&self.1).finish()
    }
}

/// One connection, as its adapter tells of it. No method waits.
pub trait Client: Send + Sync + fmt::Debug {
    /// Who it is, and what it calls itself.
    fn shown(&self) -> &SessionRef;

    /// When it came, and when it was heard last.
    fn activity(&self) -> &Activity;

    /// What it holds now.
    fn load(&self) -> Load;

    /// Closes the connection, with the reason that its protocol has for an operator's wish.
    fn end(&self);
}

/// What one client holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Its subscriptions.
    pub filters: usize,
    /// Messages that it was sent and has not answered for.
    pub in_flight: usize,
    /// Those, and the ones that wait for it.
    pub queued: usize,
    /// Their bytes.
    pub queued_bytes: usize,
}

/// When a client came, and when it was heard last.
#[derive(Debug)]
pub struct Activity {
    since: Instant,
    /// Milliseconds after that.
    heard: AtomicU64,
}

impl Activity {
    /// Of a client that comes now.
    #[must_use]
    pub const fn new(now: Instant) -> Self {
        Self {
            since: now,
            heard: AtomicU64::new(0),
        }
    }

    /// The client said something.
    pub fn heard(&self, now: Instant) {
        let after = u64::try_from((now - self.since).as_millis()).unwrap_or(u64::MAX);
        self.heard.store(after, Ordering::Relaxed);
    }

    /// How long it has been there, and how long silent.
    #[must_use]
    pub fn ages(&self, now: Instant) -> (Duration, Duration) {
        let heard = Duration::from_millis(self.heard.load(Ordering::Relaxed));
        let age = now - self.since;
        (age, age.saturating_sub(heard))
    }
}
