//! Keeps trying the addresses that cannot be bound at startup.
//!
//! At boot, a network interface can be late, or another program can have taken a port. A listener
//! that has run before waits for its address, and the others do not wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::error;

use crate::Reason;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The listeners that may wait for their address, and those that do. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct BindRetries(Arc<Mutex<Listeners>>);

#[derive(Debug, Default)]
struct Listeners {
    allowed: BTreeSet<Arc<str>>,
    /// The first error of each listener that waits.
    waiting: BTreeMap<Arc<str>, Reason>,
}

impl BindRetries {
    /// Lets the listener `name` start without its address.
    pub fn allow(&self, name: &str) {
        self.0.lock().allowed.insert(name.into());
    }

    /// Logs and lists the `cause` of a failed bind. Returns `None` if the listener is not
    /// [allowed](Self::allow) to wait, so that the start must fail.
    #[must_use]
    pub fn begin(&self, name: &str, cause: &Reason) -> Option<BindRetry> {
        let mut listeners = self.0.lock();
        let key = listeners.allowed.take(name)?;
        listeners.waiting.insert(Arc::clone(&key), cause.clone());
        error!(
            code = "LIF042",
            name,
            err = &**cause,
            remedy = cause.remedy(),
            "failed to bind an address, retrying"
        );
        Some(BindRetry {
            retries: self.clone(),
            name: key,
        })
    }

    /// Returns the name and the error of each listener that waits for its address.
    #[must_use]
    pub fn waiting(&self) -> BTreeMap<Arc<str>, Reason> {
        self.0.lock().waiting.clone()
    }
}

/// A listener's entry in [`BindRetries::waiting`], which is removed on drop.
#[derive(Debug)]
pub struct BindRetry {
    retries: BindRetries,
    name: Arc<str>,
}

impl BindRetry {
    /// Calls `bind` every 2 s until it succeeds.
    ///
    /// # Cancel safety
    /// Dropping the future ends the attempts.
    pub async fn run<T, E, F>(self, mut bind: impl FnMut() -> F) -> T
    where
        F: Future<Output = Result<T, E>>,
    {
        loop {
            sleep(RETRY_INTERVAL).await;
            if let Ok(socket) = bind().await {
                return socket;
            }
        }
    }
}

impl Drop for BindRetry {
    fn drop(&mut self) {
        self.retries.0.lock().waiting.remove(&self.name);
    }
}

/// A listening socket, or the wait for its address.
#[derive(Debug)]
pub enum MaybeBound<T> {
    /// The address is bound.
    Bound(T),
    /// The first attempt has failed.
    Waiting(BindRetry),
}

impl<T> MaybeBound<T> {
    /// Returns the socket. If there is none yet, calls `bind` until it succeeds.
    ///
    /// # Cancel safety
    /// Dropping the future ends the attempts.
    pub async fn socket<E>(self, bind: impl Fn() -> Result<T, E>) -> T {
        match self {
            Self::Bound(socket) => socket,
            Self::Waiting(retry) => retry.run(move || std::future::ready(bind())).await,
        }
    }
}
