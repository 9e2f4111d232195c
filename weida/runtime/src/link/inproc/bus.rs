//! The process-wide registry of bus names. A *bus* here is the `NAME` of a
//! `weida+inproc://NAME/PATH` address, and is unrelated to the BUS pattern.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use tokio::sync::Notify;
use weida_core::{Error, Result};

use super::link::{InprocLink, LinkLimits};

/// A listener bound to a bus name.
pub(crate) trait BusListener: Send + Sync + 'static {
    /// Accepts the server end of a new link.
    ///
    /// # Errors
    ///
    /// Returns the error with which the dial fails.
    fn admit(&self, end: InprocLink) -> Result<()>;
    /// Returns the limits for the server end of a link.
    fn link_limits(&self) -> LinkLimits;
}

/// The bound names. The registry is global so that all runtimes in a process share it.
struct BusRegistry {
    bound: Mutex<HashMap<Arc<str>, Arc<dyn BusListener>>>,
    changed: Notify,
}

static REGISTRY: LazyLock<BusRegistry> = LazyLock::new(|| BusRegistry {
    bound: Mutex::default(),
    changed: Notify::new(),
});

/// Guard for a bound name. Dropping it releases the name.
#[derive(Debug)]
pub(crate) struct BusRegistration(Arc<str>);

impl Drop for BusRegistration {
    fn drop(&mut self) {
        let removed = REGISTRY.bound.lock().remove(&self.0);
        drop(removed); // outside the lock
    }
}

/// Binds `name` to `bus`.
///
/// # Errors
///
/// Returns [`Error::AlreadyRegistered`] if the name is already bound.
pub(crate) fn register(name: &str, bus: Arc<dyn BusListener>) -> Result<BusRegistration> {
    let name: Arc<str> = name.into();
    let mut bound = REGISTRY.bound.lock();
    if bound.contains_key(&name) {
        return Err(Error::AlreadyRegistered);
    }
    bound.insert(Arc::clone(&name), bus);
    drop(bound);
    REGISTRY.changed.notify_waiters();
    Ok(BusRegistration(name))
}

/// Returns the listener bound to `name`.
pub(crate) fn find(name: &str) -> Option<Arc<dyn BusListener>> {
    REGISTRY.bound.lock().get(name).cloned()
}

/// Waits until `name` is bound.
///
/// # Cancel safety
///
/// This function is cancel safe.
pub(crate) async fn wait_until_bound(name: &str) {
    loop {
        let mut changed = pin!(REGISTRY.changed.notified());
        // Register before checking, to avoid a lost wakeup.
        changed.as_mut().enable();
        if find(name).is_some() {
            return;
        }
        changed.await;
    }
}
