//! Tracks which connection is the single peer of a listening PAIR endpoint.
//!
//! ```text
//!            first transfer of a connection
//! free ─────────────────────────────────────▶ claimed
//!   ▲                                            │
//!   └──────────── that connection closes ────────┘
//! ```
//!
//! The slot belongs to a connection, not to a key. A peer that reconnects is rejected until its old
//! connection has closed.

use std::pin::pin;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::connection::{Connection, ConnectionId, WeakConnection};
use crate::queue::EndpointQueue;
use crate::transfer::IncomingTransfer;

/// The single peer slot of a bound pair, and the pair's receive queue.
pub(crate) struct PairSlot {
    pub(crate) queue: Arc<EndpointQueue<IncomingTransfer>>,
    /// Weak, so that a closed connection can be freed.
    holder: Mutex<Option<(ConnectionId, WeakConnection)>>,
    claimed: Notify,
}

impl PairSlot {
    /// Creates a free slot that delivers to `queue`.
    pub(crate) fn new(queue: Arc<EndpointQueue<IncomingTransfer>>) -> Self {
        Self {
            queue,
            holder: Mutex::default(),
            claimed: Notify::new(),
        }
    }

    /// Claims the slot for `connection` if it is free. Returns whether `connection` holds it.
    pub(crate) fn try_claim(&self, connection: &Connection) -> bool {
        let mut holder = self.holder.lock();
        match &*holder {
            Some((id, _)) if *id == connection.id() => return true,
            Some((_, other)) if upgrade_if_live(other).is_some() => return false,
            Some(_) | None => {}
        }
        *holder = Some((connection.id(), connection.downgrade()));
        drop(holder);
        self.claimed.notify_waiters();
        true
    }

    /// Returns the connection that holds the slot, if it is still open.
    pub(crate) fn holder(&self) -> Option<Connection> {
        self.holder
            .lock()
            .as_ref()
            .and_then(|(_, holder)| upgrade_if_live(holder))
    }

    /// Waits until an open connection holds the slot.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn wait_for_holder(&self) -> Connection {
        loop {
            let mut claimed = pin!(self.claimed.notified());
            // Register before checking, to avoid a lost wakeup.
            claimed.as_mut().enable();
            if let Some(holder) = self.holder() {
                return holder;
            }
            claimed.await;
        }
    }
}

fn upgrade_if_live(connection: &WeakConnection) -> Option<Connection> {
    connection.upgrade().filter(Connection::is_live)
}
