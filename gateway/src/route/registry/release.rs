//! Frees the memory and the tasks of routes that are no longer configured.

use weida_bridge::RouteId;

use super::{EngineKey, RouteRegistry, RouteSet};
use crate::storage::route_name;

impl RouteSet {
    /// Returns whether a route of this configuration, enabled or not, has this spool name.
    fn uses(&self, key: &EngineKey) -> bool {
        let route = RouteId::new(route_name(key.spool_name.as_str()));
        match self.spool_names.get(&route) {
            Some(spool_name) => *spool_name == key.spool_name,
            None => self.get(&route).is_some(),
        }
    }
}

impl RouteRegistry {
    /// Forgets each removed route that has drained and has nothing left in the store. If a reload
    /// adds it again, it starts like a new route.
    ///
    /// A configuration that is being prepared may already use such a route, so do not call this
    /// during a reload.
    pub(crate) fn release_unused(&self) {
        let active = self.active.load();
        let mut known = self.known.lock();
        let unused = known.extract_if(|key, known| !active.uses(key) && known.route.is_unused());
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
