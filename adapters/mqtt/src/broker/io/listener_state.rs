//! Holds a listener's current [`ServerContext`] across reloads. The accept loop and delayed wills
//! read it from here, and each connection switches to it on the next pass of its event loop.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;

use super::context::ServerContext;
use crate::metrics::ListenerMetrics;

/// The state of a listener that survives reloads.
pub(crate) struct ListenerState<I> {
    current: ArcSwap<ServerContext<I>>,
    /// Shared by all configurations.
    pub(super) metrics: Arc<ListenerMetrics>,
}

impl<I> ListenerState<I> {
    pub(crate) fn new(mut server: ServerContext<I>) -> Arc<Self> {
        Arc::new_cyclic(|state| {
            server.state.clone_from(state);
            Self {
                metrics: Arc::clone(&server.metrics),
                current: ArcSwap::from_pointee(server),
            }
        })
    }

    /// Returns the current context.
    pub(crate) fn current(&self) -> Arc<ServerContext<I>> {
        self.current.load_full()
    }

    /// Activates a new context. Holders of the old one find it through
    /// [`ServerContext::successor`].
    pub(crate) fn replace(self: &Arc<Self>, mut server: ServerContext<I>) {
        server.state = Arc::downgrade(self);
        let old = self.current.swap(Arc::new(server));
        old.replaced.store(true, Ordering::Release);
    }
}

impl<I> fmt::Debug for ListenerState<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListenerState")
            .field("current", &self.current())
            .finish_non_exhaustive()
    }
}
