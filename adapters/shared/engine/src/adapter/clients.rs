//! The registry of connected clients, for listeners whose sessions end with their connections. The
//! admin API uses it to list and disconnect them.
//!
//! The registry has no limit of its own. The listeners' session limits bound it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::message::envelope::SessionRef;

/// The connected clients of the process. Clones share one list.
#[derive(Clone, Debug, Default)]
pub struct ClientRegistry(Arc<Mutex<Clients>>);

#[derive(Debug, Default)]
struct Clients {
    next: u64,
    by_number: BTreeMap<u64, Arc<dyn Client>>,
}

impl ClientRegistry {
    /// Registers a client until the returned guard is dropped.
    pub fn register(&self, client: Arc<dyn Client>) -> ClientRegistration {
        let mut clients = self.0.lock();
        let number = clients.next;
        clients.next += 1;
        clients.by_number.insert(number, client);
        ClientRegistration(self.clone(), number)
    }

    /// Returns the connected clients by number. Numbers count from 0 and are never reused.
    #[must_use]
    pub fn clients(&self) -> BTreeMap<u64, Arc<dyn Client>> {
        self.0.lock().by_number.clone()
    }
}

/// A guard that keeps a client in a [`ClientRegistry`].
#[must_use = "dropping this removes the client from the list"]
pub struct ClientRegistration(ClientRegistry, u64);

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        let _dropped_after_unlock = self.0.0.lock().by_number.remove(&self.1);
    }
}

impl fmt::Debug for ClientRegistration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClientRegistration").field(&self.1).finish()
    }
}

/// A client connection, as its adapter describes it. No method may block.
pub trait Client: Send + Sync + fmt::Debug {
    /// Returns the client's listener, principal, ID and address.
    fn session_ref(&self) -> &SessionRef;

    /// Returns the times at which the client connected and last sent data.
    fn activity(&self) -> &Activity;

    /// Returns the client's current subscription and message counts.
    fn load(&self) -> ClientLoad;

    /// Returns what the client has sent.
    fn sent(&self) -> Sent;

    /// Returns the client's subscriptions, in the protocol's syntax.
    fn subscriptions(&self) -> Vec<String> {
        Vec::new()
    }

    /// Closes the connection with the protocol's reason code for an administrative action.
    fn disconnect(&self);
}

/// The subscription and message counts of one client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientLoad {
    /// The number of subscriptions.
    pub filters: usize,
    /// The number of messages sent to the client and not yet acknowledged.
    pub in_flight: usize,
    /// The number of messages in flight or waiting to be sent.
    pub queued: usize,
    /// The size of those messages in bytes.
    pub queued_bytes: usize,
}

/// The messages that a client has sent, whether or not a route took them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sent {
    /// Their number.
    pub messages: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

/// A counter of the messages that one client sends.
#[derive(Debug, Default)]
pub struct SentCounter {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl SentCounter {
    /// Counts a message of this size.
    pub fn record(&self, bytes: usize) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the totals.
    #[must_use]
    pub fn get(&self) -> Sent {
        Sent {
            messages: self.messages.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }
}

/// The times at which a client connected and last sent data.
#[derive(Debug)]
pub struct Activity {
    since: Instant,
    /// The time of the last activity, in milliseconds after `since`.
    last_active_ms: AtomicU64,
}

impl Activity {
    /// Creates the record of a client that connected at `now`.
    #[must_use]
    pub const fn new(now: Instant) -> Self {
        Self {
            since: now,
            last_active_ms: AtomicU64::new(0),
        }
    }

    /// Records that the client sent data.
    pub fn touch(&self, now: Instant) {
        let after = u64::try_from((now - self.since).as_millis()).unwrap_or(u64::MAX);
        self.last_active_ms.store(after, Ordering::Relaxed);
    }

    /// Returns the time since the client connected, and since it last sent data.
    #[must_use]
    pub fn ages(&self, now: Instant) -> (Duration, Duration) {
        let last_active = Duration::from_millis(self.last_active_ms.load(Ordering::Relaxed));
        let age = now - self.since;
        (age, age.saturating_sub(last_active))
    }
}
