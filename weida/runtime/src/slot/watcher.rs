//! Watches one dialed address for new connections.

use std::sync::Arc;

use tokio::sync::watch;
use weida_core::{Error, LossCause, Result};

use super::{AddressSlot, SlotSet, SlotState};
use crate::connection::Connection;

/// Yields the successive connections of one dialed address.
pub(crate) struct SlotWatcher {
    // Keeps the sender of `changes` alive.
    _set: Arc<SlotSet>,
    slot: Arc<AddressSlot>,
    changes: watch::Receiver<u64>,
}

impl SlotWatcher {
    pub(super) fn new(set: &Arc<SlotSet>, slot: &Arc<AddressSlot>) -> Self {
        Self {
            changes: set.changes.subscribe(),
            _set: Arc::clone(set),
            slot: Arc::clone(slot),
        }
    }

    /// Waits for the connection that replaces `connection`.
    ///
    /// # Errors
    ///
    /// Fails if the slot gives up or is removed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn next_after(&mut self, connection: &Connection) -> Result<Connection> {
        loop {
            self.changes.borrow_and_update();
            if let Some(next) = self.replacement(connection)? {
                return Ok(next);
            }
            tokio::select! {
                changed = self.changes.changed() => {
                    if changed.is_err() {
                        return Err(Error::ConnectionLost(LossCause::LocallyClosed));
                    }
                }
                () = self.slot.stop.cancelled() => {
                    return Err(Error::ConnectionLost(LossCause::LocallyClosed));
                }
            }
        }
    }

    fn replacement(&self, connection: &Connection) -> Result<Option<Connection>> {
        match &*self.slot.state.lock() {
            SlotState::Live(lease) if !lease.connection().is_same(connection) => {
                Ok(Some(Connection::clone(lease.connection())))
            }
            SlotState::Live(_) | SlotState::Reconnecting(_) => Ok(None),
            SlotState::GaveUp(failure) => Err(failure.error()),
        }
    }
}
