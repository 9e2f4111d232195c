//! Finds the state of route IDs, and gives access to that of routes that are not running.

use std::collections::BTreeMap;

use tokio::time::Instant;
use weida_engine::adapter::source_state::SourceStates;
use weida_engine::metrics::RouteState;
use weida_engine::{RouteId, StoreError};

use super::{RouteRegistry, RouteSet};
use crate::route::{Orphan, OrphanError, OwnedState, RouteHandle};

impl RouteRegistry {
    /// Returns the state of each ID that has any, sorted by ID. The state that running routes use is
    /// left out, unless `with_running` is set.
    pub(crate) fn owned_state(&self, with_running: bool) -> Vec<OwnedState> {
        let active = self.active.load();
        let mut messages = BTreeMap::new();
        if let Some(persistence) = self.persistence() {
            messages.extend(persistence.unopened_spools());
        }
        for (id, known) in self.known.lock().iter() {
            let running = active.get(id);
            if !with_running && running.is_some() {
                continue;
            }
            let mut count = known.route.stored_messages();
            if let Some(route) = running {
                // `spooled` leaves out the messages that a running route has read into memory.
                let counters = route.engine().counters();
                count += counters.queued - counters.spooled + counters.in_flight;
            }
            if count > 0 {
                messages.insert(id.to_string(), count);
            }
        }
        let states = self.process.shared::<SourceStates>();
        let mut sources = states.describe(|id| with_running || active.get(&id.into()).is_none());
        for id in sources.keys() {
            messages.entry(id.clone()).or_default();
        }
        let describe = |(route, messages)| OwnedState {
            source_state: sources.remove(&route).unwrap_or_default(),
            route,
            messages,
        };
        messages.into_iter().map(describe).collect()
    }

    /// Returns the objects at brokers that running routes no longer read, because their `from` has
    /// changed.
    pub(crate) fn left_behind(&self) -> Vec<OwnedState> {
        let states = self.process.shared::<SourceStates>();
        let describe = |route: &RouteHandle| {
            let source = &route.config().from.as_ref()?.instance;
            let source_state = states.left_behind(route.id().as_str(), source);
            if source_state.is_empty() {
                return None;
            }
            // A source reports its state at a renamed broker only when it has connected.
            let state = route.engine().status(Instant::now()).state;
            let is_connecting = matches!(state, RouteState::Retrying | RouteState::Broken);
            (!is_connecting).then(|| OwnedState {
                route: route.id().to_string(),
                messages: 0,
                source_state,
            })
        };
        let active = self.active();
        active
            .all()
            .iter()
            .filter_map(|route| describe(route))
            .collect()
    }

    /// Forgets what the running route `id` has [left behind](Self::left_behind), and returns whether
    /// there was anything.
    pub(crate) fn forget_left_behind(&self, id: &str) -> bool {
        let active = self.active();
        let from = active
            .get(&id.into())
            .and_then(|route| route.config().from.as_ref());
        let is_listed = self.left_behind().iter().any(|state| state.route == id);
        if let Some(from) = from
            && is_listed
        {
            let states = self.process.shared::<SourceStates>();
            states.forget_left_behind(id, &from.instance);
        }
        is_listed
    }

    /// Returns exclusive access to the messages of an ID that has state and is not running.
    pub(crate) fn orphan(&self, id: &str) -> Result<Orphan, OrphanError> {
        if !self
            .owned_state(false)
            .iter()
            .any(|state| state.route == id)
        {
            return Err(OrphanError::NotFound);
        }
        self.shared(id.into()).orphan()
    }

    /// Deletes the positions of an ID and forgets its objects at brokers, unless a route uses them.
    pub(crate) async fn discard_source_state(&self, id: &str) -> Result<(), StoreError> {
        if self.active().get(&id.into()).is_some() {
            return Ok(());
        }
        let states = self.process.shared::<SourceStates>();
        states.discard(id, self.process.store.as_deref()).await
    }

    /// Returns the ID of the route to which the messages of `id` are being moved.
    pub(crate) fn move_target(&self, id: &str) -> Option<String> {
        self.persistence()?.moves().target(id)
    }

    /// Continues the moves that the last run did not finish. Call this at startup, before `routes`
    /// are activated.
    pub(crate) async fn resume_moves(&self, routes: &RouteSet) {
        let Some(persistence) = self.persistence() else {
            return;
        };
        let moves = persistence.moves();
        for (from, to) in moves.all() {
            let from = RouteId::new(&from);
            if routes.get(&from).is_none()
                && let Some(target) = routes.get(&RouteId::new(&to.route))
                && let Ok(orphan) = self.orphan(from.as_str())
                && orphan.start_move(target, to.queue).await.is_ok()
            {
                continue;
            }
            moves.finish(from.as_str());
        }
        // After a failure, the next start decides again.
        let _: Result<(), StoreError> = moves.save().await;
    }
}
