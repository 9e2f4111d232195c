//! Finds the effects of a reload that the list of changed keys does not show.

use std::collections::HashSet;

use crate::monitor::GatewayState;
use crate::route::OwnedState;

/// The routes' state before a reload.
pub(super) struct StateBeforeReload {
    /// The state of the running routes. A removed route drains in the background, so its messages in
    /// memory could not be counted afterwards.
    running: Vec<OwnedState>,
    /// The IDs whose state was already unused.
    orphans: HashSet<String>,
}

impl StateBeforeReload {
    pub(super) fn new(state: &GatewayState) -> Self {
        let routes = state.routes();
        let ids: HashSet<&str> = routes.iter().map(|route| route.id().as_str()).collect();
        let registry = state.started_registry();
        let mut running = registry.map_or_else(Vec::new, |registry| registry.owned_state(true));
        running.retain(|owned| ids.contains(owned.route.as_str()));
        Self {
            running,
            orphans: state.orphans().into_iter().map(|(id, _)| id).collect(),
        }
    }

    /// Returns the warnings for the reload that has just succeeded.
    pub(super) fn warnings(mut self, state: &GatewayState) -> Vec<String> {
        let mut warnings = state.reloads().overridden_edits();
        let Some(config) = state.config() else {
            return warnings;
        };
        let routes = config.routes.iter().chain(&config.disabled_routes);
        let ids: HashSet<&str> = routes.map(|config| config.route.id.as_str()).collect();
        for owned in self.running {
            if !ids.contains(owned.route.as_str()) {
                let id = &owned.route;
                let left = owned.orphan_alarm();
                warnings.push(format!("`{id}` was removed or renamed, and leaves {left}"));
                self.orphans.insert(owned.route);
            }
        }
        for (id, text) in state.orphans() {
            if !self.orphans.contains(&id) {
                warnings.push(format!("`{id}`: {text}"));
            }
        }
        warnings
    }
}
