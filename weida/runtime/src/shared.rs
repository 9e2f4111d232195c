//! State shared by all parts of a runtime.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weida_core::{Error, LossCause, Result};

use crate::config::RuntimeConfig;
use crate::exec::{Exec, SharedTaskScope};
use crate::pending_writes::PendingWrites;

/// A runtime's configuration, tasks and counters.
///
/// Background tasks hold only this. Application handles also hold a `RuntimeGuard`, and dropping
/// the last of those stops the tasks.
pub(crate) struct RuntimeShared {
    pub(crate) config: RuntimeConfig,
    pub(crate) exec: Exec,
    pub(crate) tasks: SharedTaskScope,
    /// The tasks of [`spawn_sender`](Self::spawn_sender).
    pub(crate) senders: TaskTracker,
    /// The requests that a replier has accepted, until their replies are finished.
    pub(crate) requests: TaskTracker,
    /// The calls that wait for a reply, its payload, or the confirmation of a message.
    pub(crate) awaited_answers: TaskTracker,
    /// Set when repliers take no more requests.
    refuses_requests: AtomicBool,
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
    pub(crate) expired_transfers: AtomicU64,
    pub(crate) suppressed_duplicates: AtomicU64,
    pub(crate) stray_datagrams: AtomicU64,
    bindings: Mutex<Vec<Weak<dyn BindingControl>>>,
}

impl RuntimeShared {
    pub(crate) fn new(exec: Exec, config: RuntimeConfig) -> Arc<Self> {
        let disconnect_permits = config.max_connections.min(Semaphore::MAX_PERMITS);
        Arc::new(Self {
            tasks: exec.tasks(),
            exec,
            config,
            senders: TaskTracker::new(),
            requests: TaskTracker::new(),
            awaited_answers: TaskTracker::new(),
            refuses_requests: AtomicBool::new(false),
            pending_writes: PendingWrites::default(),
            disconnect_permits: Arc::new(Semaphore::new(disconnect_permits)),
            undelivered: AtomicU64::new(0),
            stop: CancellationToken::new(),
            drain_started: CancellationToken::new(),
            draining: AtomicBool::new(false),
            expired_transfers: AtomicU64::new(0),
            suppressed_duplicates: AtomicU64::new(0),
            stray_datagrams: AtomicU64::new(0),
            bindings: Mutex::default(),
        })
    }

    /// Spawns a task that sends something for the application. A shutdown waits for it while
    /// connections can still be opened.
    pub(crate) fn spawn_sender(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.senders.track_future(task));
    }

    /// Returns whether the runtime has stopped accepting new work.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    pub(crate) fn refuses_requests(&self) -> bool {
        self.refuses_requests.load(Ordering::Relaxed)
    }

    pub(crate) fn refuse_requests(&self) {
        self.refuses_requests.store(true, Ordering::Relaxed);
    }

    /// Checks that a new binding or connection is allowed.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.config.check_guarantees()?;
        if self.is_draining() {
            return Err(Error::ConnectionLost(LossCause::LocallyClosed));
        }
        Ok(())
    }

    pub(crate) fn stop_admission(&self) {
        self.draining.store(true, Ordering::Relaxed);
        self.drain_started.cancel();
    }

    pub(crate) fn count_expired(&self) {
        self.expired_transfers.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_suppressed_duplicate(&self) {
        self.suppressed_duplicates.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_stray_datagrams(&self, datagrams: u64) {
        self.stray_datagrams.fetch_add(datagrams, Ordering::Relaxed);
    }

    pub(crate) fn track_binding(&self, binding: Weak<dyn BindingControl>) {
        let mut bindings = self.bindings.lock();
        bindings.retain(|known| known.strong_count() > 0);
        bindings.push(binding);
    }

    pub(crate) fn bindings(&self) -> Vec<Arc<dyn BindingControl>> {
        self.bindings
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }
}

/// Shutdown interface of a binding. The defaults suit local transports, which close immediately.
pub(crate) trait BindingControl: Send + Sync + 'static {
    /// Stops accepting connections without waiting.
    fn close_now(&self);

    /// Waits until no handshake is in progress.
    fn handshakes_done(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Waits until the transport has no connections left.
    fn wait_idle(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Releases the address, even if handles to the binding still exist.
    fn release_address(&self) {}
}
