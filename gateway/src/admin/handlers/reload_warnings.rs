//! Finds the effects of a reload that the list of changed keys does not show.

use std::collections::{HashMap, HashSet};

use tokio::time::Instant;
use weida_engine::metrics::RouteState;

use crate::monitor::GatewayState;
use crate::route::OwnedState;

/// The routes' state before a reload.
pub(super) struct StateBeforeReload {
    /// The state of the running routes. A removed route drains in the background, so its messages in
    /// memory could not be counted afterwards.
    running: Vec<RunningState>,
    /// The IDs whose state was already unused.
    orphans: HashSet<String>,
}

struct RunningState {
    owned: OwnedState,
    /// Whether it includes messages in memory or open periods, which may not end up in the store.
    is_estimate: bool,
}

impl StateBeforeReload {
    pub(super) fn new(state: &GatewayState) -> Self {
        let routes = state.routes();
        let by_id = routes.iter().map(|route| (route.id().as_str(), route));
        let by_id = HashMap::<_, _>::from_iter(by_id);
        let registry = state.started_registry();
        let owned_state = registry
            .iter()
            .flat_map(|registry| registry.owned_state(true));
        let owned_state = owned_state.map(|owned| (owned.route.clone(), owned));
        let mut owned_state = HashMap::<_, _>::from_iter(owned_state);
        let mut running = Vec::new();
        for route in routes.iter() {
            let id = route.id().as_str();
            let mut owned = owned_state.remove(id).unwrap_or_else(|| OwnedState {
                route: id.to_owned(),
                messages: 0,
                source_state: Vec::new(),
            });
            let stored = route.shared().stored_messages();
            if let (RouteState::Idle | RouteState::Flowing, _) = route.state(Instant::now()) {
                // Such a route delivers the messages in its memory when it is removed.
                owned.messages = stored;
            } else if let Some(origin) = route.config().summaries_of()
                && let Some(origin) = by_id.get(origin.as_str())
            {
                // The removal ends the open periods, and this route spools their summaries. The
                // pending ones include those that it already has in memory.
                let pending = origin.pending_summaries() as u64;
                owned.messages = owned.messages.max(stored + pending);
            }
            if owned.messages > 0 || !owned.source_state.is_empty() {
                let is_estimate = owned.messages > stored;
                running.push(RunningState { owned, is_estimate });
            }
        }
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
        for RunningState { owned, is_estimate } in self.running {
            if !ids.contains(owned.route.as_str()) {
                let id = &owned.route;
                let left = owned.orphan_alarm();
                let leaves = if is_estimate { "may leave" } else { "leaves" };
                warnings.push(format!(
                    "`{id}` was removed or renamed, and {leaves} {left}"
                ));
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
