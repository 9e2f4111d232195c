//! Receiving side of PUSH/PULL.

use std::sync::Arc;

use weida_core::Result;

use super::Puller;
use crate::dispatch::{EndpointHandler, EndpointReceiver, EndpointTable, PathRegistration};
use crate::guard::RuntimeGuard;
use crate::transfer::IncomingTransfer;

/// Internal state of a [`Puller`].
pub struct PullState {
    receiver: EndpointReceiver<IncomingTransfer>,
    registration: PathRegistration,
    _runtime: Arc<RuntimeGuard>,
}

impl Puller {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let receiver = EndpointReceiver::new(&runtime.shared);
        let registration =
            table.register(path, EndpointHandler::Puller(Arc::clone(&receiver.queue)))?;
        Ok(Self {
            state: PullState {
                registration,
                receiver,
                _runtime: runtime,
            },
        })
    }

    /// Returns the path that this puller serves.
    pub fn path(&self) -> &str {
        self.state.registration.path()
    }

    /// Receives the next transfer.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`](crate::Error::ConnectionLost) if the runtime has shut
    /// down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&self) -> Result<IncomingTransfer> {
        self.state.receiver.recv().await
    }
}
