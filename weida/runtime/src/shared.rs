//! State shared by all parts of a runtime.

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
use crate::exec::{Exec, OwnedRuntime, SharedTaskScope};
use crate::flow::FlowTable;
use crate::listener::BindingControl;
use crate::pool::ConnectionPool;
use crate::pubsub::PendingWrites;
use crate::totals::TransportTotals;

/// A runtime's configuration, tasks, connections and counters.
///
/// Background tasks hold only this. Application handles also hold a [`RuntimeGuard`], and dropping
/// the last of those stops the tasks.
pub(crate) struct RuntimeShared {
    pub(crate) config: RuntimeConfig,
    pub(crate) exec: Exec,
    pub(crate) tasks: SharedTaskScope,
    pub(crate) pool: ConnectionPool,
    pub(crate) sockets: ClientSockets,
    /// Messages accepted for sending but not yet written.
    pub(crate) pending_writes: PendingWrites,
    /// Limits the disconnect notifications that wait for a full acceptor queue to
    /// `max_connections`.
    pub(crate) disconnect_permits: Arc<Semaphore>,
    /// Number of messages from lost connections that were still undelivered at shutdown.
    pub(crate) undelivered: AtomicU64,
    /// Cancelled at shutdown, which ends reconnects and accept loops.
    pub(crate) stop: CancellationToken,
    /// Cancelled when the runtime stops accepting new work.
    pub(crate) drain_started: CancellationToken,
    /// Mirrors `drain_started` for cheap checks on the hot path.
    draining: AtomicBool,
    expired: AtomicU64,
    suppressed: AtomicU64,
    strays: AtomicU64,
    connections: Mutex<ConnectionRegistry>,
    bindings: Mutex<Vec<Weak<dyn BindingControl>>>,
}

/// The connections of a runtime.
#[derive(Default)]
struct ConnectionRegistry {
    live: HashMap<ConnectionId, WeakConnection>,
    /// Totals of the closed connections.
    closed: TransportTotals,
}

impl RuntimeShared {
    pub(crate) fn new(exec: Exec, config: RuntimeConfig) -> Arc<Self> {
        let disconnect_permits = config.max_connections.min(Semaphore::MAX_PERMITS);
        Arc::new(Self {
            tasks: exec.tasks(),
            exec,
            config,
            pool: ConnectionPool::default(),
            sockets: ClientSockets::default(),
            pending_writes: PendingWrites::default(),
            disconnect_permits: Arc::new(Semaphore::new(disconnect_permits)),
            undelivered: AtomicU64::new(0),
            stop: CancellationToken::new(),
            drain_started: CancellationToken::new(),
            draining: AtomicBool::new(false),
            expired: AtomicU64::new(0),
            suppressed: AtomicU64::new(0),
            strays: AtomicU64::new(0),
            connections: Mutex::default(),
            bindings: Mutex::default(),
        })
    }

    /// Returns whether the runtime has stopped accepting new work.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    pub(crate) fn stop_admission(&self) {
        self.draining.store(true, Ordering::Relaxed);
        self.drain_started.cancel();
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
        self.strays.load(Ordering::Relaxed) + live.map(FlowTable::strays).sum::<u64>()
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
        let mut registry = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if registry.live.remove(&connection.id()).is_some() {
            registry.closed.add(connection);
        }
    }

    /// Returns the totals of all open and closed connections.
    pub(crate) fn transport_totals(&self) -> TransportTotals {
        let registry = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut totals = registry.closed;
        for connection in registry.live.values().filter_map(WeakConnection::upgrade) {
            totals.add(&connection).connections += 1;
        }
        totals
    }

    /// Returns all connections whose accept loop is still running.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .live
            .values()
            .filter_map(WeakConnection::upgrade)
            .collect()
    }

    pub(crate) fn track_binding(&self, binding: Weak<dyn BindingControl>) {
        let mut bindings = self.bindings.lock().unwrap_or_else(PoisonError::into_inner);
        bindings.retain(|known| known.strong_count() > 0);
        bindings.push(binding);
    }

    pub(crate) fn bindings(&self) -> Vec<Arc<dyn BindingControl>> {
        self.bindings
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// Stops accepting and reconnecting, and closes all connections and bindings without waiting.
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

impl fmt::Debug for RuntimeShared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("exec", &self.exec)
            .field("draining", &self.is_draining())
            .finish_non_exhaustive()
    }
}

/// Keeps a runtime running. Application handles share it, and dropping it closes the runtime.
#[derive(Debug)]
pub(crate) struct RuntimeGuard {
    pub(crate) shared: Arc<RuntimeShared>,
    /// The Tokio runtime, if this library created it.
    _owned_runtime: Option<OwnedRuntime>,
}

impl RuntimeGuard {
    pub(crate) fn new(
        shared: Arc<RuntimeShared>,
        owned_runtime: Option<OwnedRuntime>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared,
            _owned_runtime: owned_runtime,
        })
    }
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        self.shared.close_now();
    }
}
