//! Receiving side of PUSH/PULL.

use std::fmt;
use std::sync::Arc;

use weida_core::{Result, codes};

use super::Puller;
use crate::listener::table::{EndpointHandler, EndpointTable, PathRegistration};
use crate::queue::EndpointQueue;
use crate::shared::RuntimeGuard;
use crate::stream;
use crate::transfer::IncomingTransfer;

/// Internal state of a [`Puller`].
#[expect(unnameable_types, reason = "sealed: only a type alias names it")]
pub struct PullState {
    registration: PathRegistration,
    queue: Arc<EndpointQueue<IncomingTransfer>>,
    runtime: Arc<RuntimeGuard>,
}

impl fmt::Debug for PullState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PullState")
            .field("path", &self.registration.path())
            .finish_non_exhaustive()
    }
}

impl Drop for PullState {
    fn drop(&mut self) {
        for transfer in self.queue.close() {
            transfer.refuse(codes::UNKNOWN_ENDPOINT);
        }
    }
}

impl Puller {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let queue = Arc::new(EndpointQueue::new(runtime.shared.config.endpoint_queue));
        let registration = table.register(path, EndpointHandler::Puller(Arc::clone(&queue)))?;
        Ok(Self {
            state: PullState {
                registration,
                queue,
                runtime,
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
        stream::recv_from(&self.state.queue, &self.state.runtime).await
    }
}
