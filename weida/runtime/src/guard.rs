//! The handle that keeps a runtime running.

use std::fmt;
use std::sync::Arc;

use weida_core::codes;

use crate::config::RuntimeConfig;
use crate::dial::Connector;
use crate::dispatch::ConnectionRegistry;
use crate::exec::{Exec, OwnedRuntime};
use crate::pool::ConnectionPool;
use crate::shared::RuntimeShared;

/// Keeps a runtime running. Application handles share it, and dropping it closes the runtime.
pub(crate) struct RuntimeGuard {
    pub(crate) shared: Arc<RuntimeShared>,
    pub(crate) connections: Arc<ConnectionRegistry>,
    pub(crate) pool: Arc<ConnectionPool>,
    /// The Tokio runtime, if this library created it.
    _owned_runtime: Option<OwnedRuntime>,
}

impl RuntimeGuard {
    pub(crate) fn new(exec: Exec, config: RuntimeConfig, owned: Option<OwnedRuntime>) -> Self {
        let shared = RuntimeShared::new(exec, config);
        let connections = ConnectionRegistry::new(&shared);
        let pool = ConnectionPool::new(Connector::new(&connections));
        Self {
            shared,
            connections,
            pool,
            _owned_runtime: owned,
        }
    }
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        self.shared.stop_admission();
        self.shared.stop.cancel();
        for connection in self.connections.all() {
            connection.close(codes::SHUTDOWN, "runtime shut down");
        }
        for binding in self.shared.bindings() {
            binding.close_now();
        }
        self.pool.connector.sockets.close_now();
    }
}

impl fmt::Debug for RuntimeGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RuntimeGuard")
            .field("exec", &self.shared.exec)
            .field("draining", &self.shared.is_draining())
            .finish_non_exhaustive()
    }
}
