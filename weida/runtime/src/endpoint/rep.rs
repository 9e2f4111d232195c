//! Replying side of REQ/REP.

use std::fmt;
use std::sync::Arc;

use weida_core::Result;

use super::Replier;
use crate::listener::table::{EndpointHandler, EndpointTable, PathRegistration};
use crate::queue::EndpointQueue;
use crate::shared::RuntimeGuard;
use crate::stream;
use crate::transfer::IncomingRequest;

/// Internal state of a [`Replier`].
#[expect(unnameable_types, reason = "sealed: only a type alias names it")]
pub struct RepState {
    registration: PathRegistration,
    queue: Arc<EndpointQueue<IncomingRequest>>,
    runtime: Arc<RuntimeGuard>,
}

impl fmt::Debug for RepState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RepState")
            .field("path", &self.registration.path())
            .finish_non_exhaustive()
    }
}

impl Drop for RepState {
    fn drop(&mut self) {
        // Dropping the queued requests sends NO_REPLY for each.
        drop(self.queue.close());
    }
}

impl Replier {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let queue = Arc::new(EndpointQueue::new(runtime.shared.config.endpoint_queue));
        let registration = table.register(path, EndpointHandler::Replier(Arc::clone(&queue)))?;
        Ok(Self {
            state: RepState {
                registration,
                queue,
                runtime,
            },
        })
    }

    /// Returns the path that this replier serves.
    pub fn path(&self) -> &str {
        self.state.registration.path()
    }

    /// Receives the next request. Multiple tasks may call this concurrently.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`](crate::Error::ConnectionLost) if the runtime has shut
    /// down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn accept(&self) -> Result<IncomingRequest> {
        stream::recv_from(&self.state.queue, &self.state.runtime).await
    }
}
