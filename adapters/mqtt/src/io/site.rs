//! A listener through all its configurations. The accept loop and wills ask here for the [`Host`] of now; a connection moves on to it
//! by itself. [gateway 7.4]

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;

use super::host::Host;
use crate::metrics::ListenerMetrics;

/// One listener for as long as it is served.
pub(crate) struct Site<I> {
    now: ArcSwap<Host<I>>,
    /// The same under every configuration.
    pub(super) metrics: Arc<ListenerMetrics>,
}

impl<I> Site<I> {
    pub(crate) fn new(mut host: Host<I>) -> Arc<Self> {
        Arc::new_cyclic(|site| {
            host.site.clone_from(site);
            Self {
                metrics: Arc::clone(&host.metrics),
                now: ArcSwap::from_pointee(host),
            }
        })
    }

    /// The listener as it is configured now.
    pub(crate) fn now(&self) -> Arc<Host<I>> {
        self.now.load_full()
    }

    /// Puts another configuration into force. Whoever holds the old one finds out by [`Host::successor`].
    pub(crate) fn renew(self: &Arc<Self>, mut host: Host<I>) {
        host.site = Arc::downgrade(self);
        let old = self.now.swap(Arc::new(host));
        old.replaced.store(true, Ordering::Release);
    }
}

impl<I> fmt::Debug for Site<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListenerState")
            .field("current", &self.now())
            .finish_non_exhaustive()
    }
}
