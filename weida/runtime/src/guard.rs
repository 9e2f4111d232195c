//! The handle that keeps a runtime running.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::config::RuntimeConfig;
use crate::drain::RuntimeParts;
use crate::exec::{Ending as _, Exec, OwnedRuntime};
use crate::shared::RuntimeShared;

/// Keeps a runtime running. Application handles share it, and dropping it ends the runtime.
pub(crate) struct RuntimeGuard {
    parts: Arc<RuntimeParts>,
    /// The Tokio runtime, if this library created it.
    owned_runtime: Option<OwnedRuntime>,
}

impl RuntimeGuard {
    pub(crate) fn new(mut exec: Exec, config: RuntimeConfig, owned: Option<OwnedRuntime>) -> Self {
        // An owned Tokio runtime outlives the lingering, and a simulated network needs the clock
        // of the one that it was started on.
        if owned.is_none() && config.network.is_system() && !config.linger.is_zero() {
            exec = exec.lingering();
        }
        let parts = Arc::new(RuntimeParts::new(RuntimeShared::new(exec, config)));
        let ending = Arc::downgrade(&parts);
        parts.shared.exec.end_at_exit(ending);
        Self {
            parts,
            owned_runtime: owned,
        }
    }
}

impl Deref for RuntimeGuard {
    type Target = RuntimeParts;

    fn deref(&self) -> &RuntimeParts {
        &self.parts
    }
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        // A panic is a crash. A queue must see it as one, to find the job that causes it.
        let must_linger = !std::thread::panicking() && self.has_undelivered();
        if !must_linger {
            self.close_now();
        }
        let ending = Arc::clone(&self.parts).end();
        match self.owned_runtime.take() {
            Some(runtime) => runtime.shut_down_after(ending),
            None if must_linger => self.shared.tasks.spawn(ending),
            None => {}
        }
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
