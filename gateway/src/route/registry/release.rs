//! Frees the memory and the tasks of routes that are no longer configured.

use super::RouteRegistry;

impl RouteRegistry {
    /// Forgets each removed route that has drained and has nothing left in the store. If a reload
    /// adds it again, it starts like a new route.
    ///
    /// A configuration that is being prepared may already use such a route, so do not call this
    /// during a reload.
    pub(crate) fn release_unused(&self) {
        let active = self.active.load();
        let mut known = self.known.lock();
        let unused = known
            .extract_if(|id, known| !active.configured.contains(id) && known.route.is_unused());
        let unused = Vec::from_iter(unused);
        drop(known);
        for (_, known) in unused {
            known.route.release();
        }
        if let Some(persistence) = &self.persistence {
            persistence.release_unused();
        }
    }
}
