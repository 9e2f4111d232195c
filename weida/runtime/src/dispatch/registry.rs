//! Starts the connections of a runtime and tracks them until they close.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{DispatchState, ServedConnection};
use crate::connection::{Connection, ConnectionId};
use crate::shared::RuntimeShared;
use crate::totals::TransportTotals;

/// The dialed and accepted connections of one runtime.
pub(crate) struct ConnectionRegistry {
    pub(crate) shared: Arc<RuntimeShared>,
    pub(super) state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) open: HashMap<ConnectionId, Weak<DispatchState>>,
    /// Totals of the closed connections.
    closed: TransportTotals,
}

impl State {
    fn open(&self) -> impl Iterator<Item = ServedConnection> {
        self.open
            .values()
            .filter_map(Weak::upgrade)
            .map(ServedConnection)
    }
}

impl ConnectionRegistry {
    pub(crate) fn new(shared: &Arc<RuntimeShared>) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(shared),
            state: Mutex::default(),
        })
    }

    pub(super) fn remove(&self, connection: &Connection) {
        let mut state = self.state.lock();
        if state.open.remove(&connection.id()).is_some() {
            state.closed.add(connection);
        }
    }

    /// Returns a connection if its accept loop is still running.
    pub(crate) fn get(&self, id: ConnectionId) -> Option<ServedConnection> {
        let state = self.state.lock();
        state.open.get(&id)?.upgrade().map(ServedConnection)
    }

    /// Returns all connections whose accept loop is still running.
    pub(crate) fn all(&self) -> Vec<ServedConnection> {
        self.state.lock().open().collect()
    }

    /// Returns the totals of all open and closed connections.
    pub(crate) fn totals(&self) -> TransportTotals {
        let state = self.state.lock();
        let mut totals = state.closed;
        for connection in state.open() {
            totals.add(&connection).connections += 1;
        }
        totals
    }
}
