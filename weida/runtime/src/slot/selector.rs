//! Selects a connected peer, waiting for a reconnect if necessary.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use weida_core::{Error, Result};

use super::{AddressSlot, Selection, SlotSet};
use crate::connection::Connection;

/// Selects connections for one operation, within one overall deadline.
pub(crate) struct PeerSelector {
    set: Arc<SlotSet>,
    changes: watch::Receiver<u64>,
    deadline: Option<Instant>,
}

impl PeerSelector {
    pub(super) fn new(set: Arc<SlotSet>, limit: Option<Duration>) -> Self {
        // A deadline that overflows means no deadline.
        let deadline = limit.and_then(|limit| set.shared.exec.now().checked_add(limit));
        Self {
            changes: set.changes.subscribe(),
            set,
            deadline,
        }
    }

    /// Returns the next open connection, round-robin.
    ///
    /// # Errors
    ///
    /// - [`Error::NotConnected`] if there are no addresses.
    /// - The last slot's error if all slots have given up.
    /// - [`Error::ConnectionLost`] or [`Error::Unreachable`] if the deadline passes while all peers
    ///   are disconnected.
    pub(crate) async fn next(&mut self) -> Result<(Connection, Arc<AddressSlot>)> {
        loop {
            self.changes.borrow_and_update();
            match self.set.pick() {
                Selection::Live(connection, slot) => return Ok((connection, slot)),
                Selection::GaveUp(error) => return Err(error),
                Selection::Empty => return Err(Error::NotConnected),
                Selection::Reconnecting => Box::pin(self.wait_for_change()).await?,
            }
        }
    }

    /// Waits until `slot` has noticed that `connection` is closed.
    pub(crate) async fn wait_for_loss(
        &mut self,
        connection: &Connection,
        slot: &AddressSlot,
    ) -> Result<()> {
        loop {
            self.changes.borrow_and_update();
            if !slot.live().is_some_and(|live| live.is_same(connection)) {
                return Ok(());
            }
            Box::pin(self.wait_for_change()).await?;
        }
    }

    /// Waits for a slot change. Callers box this rarely used future to keep its timer out of every
    /// send future.
    async fn wait_for_change(&mut self) -> Result<()> {
        let changed = self.changes.changed();
        let result = match self.deadline {
            None => Some(changed.await),
            Some(deadline) => {
                let exec = &self.set.shared.exec;
                let remaining = deadline.saturating_duration_since(exec.now());
                exec.timeout(remaining, changed).await
            }
        };
        match result {
            Some(Ok(())) => Ok(()),
            // The sender outlives `self`, so this can only be the timeout.
            Some(Err(_)) | None => Err(self.set.timeout_error()),
        }
    }
}
