//! What every part of one runtime shares.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use weida_core::codes;

use crate::config::RuntimeConfig;
use crate::connection::{Connection, ConnectionId, WeakConnection};
use crate::dial::ClientSockets;
use crate::exec::{Exec, Reactor, Tasks};
use crate::flow::Flows;
use crate::listener::Bound;
use crate::pool::Pool;
use crate::pubsub::Pending;
use crate::totals::TransportTotals;

/// The inside of a runtime: configuration, tasks, connections, counters.
///
/// Tasks hold this; application handles hold a [`Life`] as well, and the last
/// of those ends the tasks.
pub(crate) struct Shared {
    pub(crate) config: RuntimeConfig,
    pub(crate) exec: Exec,
    pub(crate) tasks: Tasks,
    pub(crate) pool: Pool,
    pub(crate) sockets: ClientSockets,
    /// Published copies, bodies in outboxes, and rests of answered requests, not
    /// written yet.
    pub(crate) copies: Pending,
    /// Room for the words that a consumer is gone, while the acceptor they are for
    /// is full: as many as `max_connections`, over all paths. `[weida INV-14]`
    pub(crate) departures: Arc<Semaphore>,
    /// Arrivals of lost connections that were still unread when the runtime closed.
    pub(crate) given_up: AtomicU64,
    /// Cancelled when the runtime closes; redials and accept loops end.
    pub(crate) stop: CancellationToken,
    /// Cancelled when new work is refused from here on.
    pub(crate) leaving: CancellationToken,
    /// The same, for whoever asks at each arrival.
    draining: AtomicBool,
    expired: AtomicU64,
    suppressed: AtomicU64,
    strays: AtomicU64,
    connections: Mutex<Tracked>,
    bindings: Mutex<Vec<Weak<dyn Bound>>>,
}

/// The connections of a runtime.
#[derive(Default)]
struct Tracked {
    live: HashMap<ConnectionId, WeakConnection>,
    /// Sums of those that are gone.
    ended: TransportTotals,
}

impl Shared {
    pub(crate) fn new(exec: Exec, config: RuntimeConfig) -> Arc<Self> {
        let departures = config.max_connections.min(Semaphore::MAX_PERMITS);
        Arc::new(Self {
            tasks: exec.tasks(),
            exec,
            config,
            pool: Pool::default(),
            sockets: ClientSockets::default(),
            copies: Pending::default(),
            departures: Arc::new(Semaphore::new(departures)),
            given_up: AtomicU64::new(0),
            stop: CancellationToken::new(),
            leaving: CancellationToken::new(),
            draining: AtomicBool::new(false),
            expired: AtomicU64::new(0),
            suppressed: AtomicU64::new(0),
            strays: AtomicU64::new(0),
            connections: Mutex::default(),
            bindings: Mutex::default(),
        })
    }

    /// Whether new work is refused.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    pub(crate) fn stop_admission(&self) {
        self.draining.store(true, Ordering::Relaxed);
        self.leaving.cancel();
    }

    pub(crate) fn count_expired(&self) {
        self.expired.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn expired(&self) -> u64 {
        self.expired.load(Ordering::Relaxed)
    }

    pub(crate) fn count_suppressed(&self) {
        self.suppressed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_strays(&self, datagrams: u64) {
        self.strays.fetch_add(datagrams, Ordering::Relaxed);
    }

    pub(crate) fn strays(&self) -> u64 {
        let live = self.connections();
        let live = live.iter().filter_map(Connection::flows);
        self.strays.load(Ordering::Relaxed) + live.map(Flows::strays).sum::<u64>()
    }

    pub(crate) fn suppressed(&self) -> u64 {
        self.suppressed.load(Ordering::Relaxed)
    }

    pub(crate) fn track(&self, connection: &Connection) {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .live
            .insert(connection.id(), connection.downgrade());
    }

    pub(crate) fn untrack(&self, connection: &Connection) {
        let mut tracked = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if tracked.live.remove(&connection.id()).is_some() {
            tracked.ended.add(connection);
        }
    }

    /// What all connections counted, the ended ones included.
    pub(crate) fn transport_totals(&self) -> TransportTotals {
        let tracked = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut totals = tracked.ended;
        for connection in tracked.live.values().filter_map(WeakConnection::upgrade) {
            totals.add(&connection).connections += 1;
        }
        totals
    }

    /// Every connection that is not gone yet.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .live
            .values()
            .filter_map(WeakConnection::upgrade)
            .collect()
    }

    pub(crate) fn track_binding(&self, binding: Weak<dyn Bound>) {
        let mut bindings = self.bindings.lock().unwrap_or_else(PoisonError::into_inner);
        bindings.retain(|known| known.strong_count() > 0);
        bindings.push(binding);
    }

    pub(crate) fn bindings(&self) -> Vec<Arc<dyn Bound>> {
        self.bindings
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// Closes everything at once: admission, redials, connections, bindings.
    pub(crate) fn close_now(&self) {
        self.stop_admission();
        self.stop.cancel();
        for connection in self.connections() {
            connection.close(codes::SHUTDOWN, "runtime shut down");
        }
        for binding in self.bindings() {
            binding.close_now();
        }
        self.sockets.close_now();
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("exec", &self.exec)
            .field("draining", &self.is_draining())
            .finish_non_exhaustive()
    }
}

/// What application handles hold: the runtime lives as long as one of them.
#[derive(Debug)]
pub(crate) struct Life {
    pub(crate) shared: Arc<Shared>,
    /// The reactor, when this runtime made it.
    _reactor: Option<Reactor>,
}

impl Life {
    pub(crate) fn new(shared: Arc<Shared>, reactor: Option<Reactor>) -> Arc<Self> {
        Arc::new(Self {
            shared,
            _reactor: reactor,
        })
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        self.shared.close_now();
    }
}
