//! Lifecycle phases of a connection.

use weida_core::{LossCause, Result};

use super::Connection;

/// Lifecycle phase of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPhase {
    /// Waiting for the peer's HELLO.
    Handshake,
    /// HELLO has been negotiated and frames can be processed.
    Ready,
    /// The connection is closed and all received streams have been dispatched.
    Closed(LossCause),
}

impl Connection {
    /// Returns whether HELLO is still being negotiated.
    pub(crate) fn in_handshake(&self) -> bool {
        matches!(*self.0.phase.borrow(), ConnectionPhase::Handshake)
    }

    /// Returns whether HELLO is negotiated and the accept loop is still running.
    pub(crate) fn is_ready(&self) -> bool {
        matches!(*self.0.phase.borrow(), ConnectionPhase::Ready)
    }

    /// Waits until HELLO is negotiated or the connection is closed.
    pub(crate) async fn wait_for_handshake_end(&self) {
        let mut phase = self.0.phase.subscribe();
        // The sender lives as long as `self`.
        drop(
            phase
                .wait_for(|phase| *phase != ConnectionPhase::Handshake)
                .await,
        );
    }

    /// Records the close after all received streams were dispatched, and ends reports and flows.
    pub(crate) fn set_closed(&self, cause: LossCause) {
        self.0.phase.send_replace(ConnectionPhase::Closed(cause));
        self.report_requests().close();
        if let Some(flows) = self.flows() {
            self.shared().count_stray_datagrams(flows.close());
        }
    }

    /// Returns whether the connection is negotiated and still open.
    pub(crate) fn is_live(&self) -> bool {
        self.is_ready() && !self.0.link.is_closed()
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
        self.wait_for_handshake_end().await;
        if self.is_live() {
            Ok(())
        } else {
            Err(self.loss_error())
        }
    }

    /// Waits until the connection is closed and returns the cause.
    pub(crate) async fn closed(&self) -> LossCause {
        let mut phase = self.0.phase.subscribe();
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
}
