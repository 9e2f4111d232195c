//! Lifecycle phases of a connection.

use tokio::sync::watch;
use weida_core::{LossCause, Result};

use super::Connection;

/// Lifecycle phase of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionPhase {
    /// Waiting for the peer's HELLO.
    Handshake,
    /// HELLO has been negotiated and frames can be processed.
    Ready,
    /// The connection is closed and all received streams have been dispatched.
    Closed(LossCause),
}

impl Connection {
    /// Subscribes to phase changes.
    pub(crate) fn phase(&self) -> watch::Receiver<ConnectionPhase> {
        self.0.phase.subscribe()
    }

    /// Returns whether the connection is negotiated and still open.
    pub(crate) fn is_live(&self) -> bool {
        matches!(*self.0.phase.borrow(), ConnectionPhase::Ready) && !self.0.link.is_closed()
    }

    /// Returns whether the connection or its transport is closed.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(*self.0.phase.borrow(), ConnectionPhase::Closed(_)) || self.0.link.is_closed()
    }

    /// Waits until HELLO is negotiated in both directions.
    ///
    /// # Errors
    ///
    /// Fails if the connection closes first.
    pub(crate) async fn ready(&self) -> Result<()> {
        let mut phase = self.phase();
        let reached = phase
            .wait_for(|phase| !matches!(phase, ConnectionPhase::Handshake))
            .await
            .map(|phase| phase.clone());
        match reached {
            Ok(ConnectionPhase::Ready) if !self.0.link.is_closed() => Ok(()),
            Ok(
                ConnectionPhase::Handshake | ConnectionPhase::Ready | ConnectionPhase::Closed(_),
            )
            | Err(_) => Err(self.loss_error()),
        }
    }

    /// Waits until the connection is closed and returns the cause.
    pub(crate) async fn closed(&self) -> LossCause {
        let mut phase = self.phase();
        let reached = phase
            .wait_for(|phase| matches!(phase, ConnectionPhase::Closed(_)))
            .await
            .map(|phase| phase.clone());
        match reached {
            Ok(ConnectionPhase::Closed(cause)) => cause,
            Ok(ConnectionPhase::Handshake | ConnectionPhase::Ready) | Err(_) => {
                LossCause::LocallyClosed
            }
        }
    }

    /// Waits until the connection is closed and all its messages are delivered or discarded. The
    /// connection holds its slot at the binding until then.
    pub(crate) async fn fully_delivered(&self) {
        self.0.undelivered.wait().await;
    }
}
