//! The server side of the raw stream layer.

use std::fmt;
use std::sync::Arc;

use weida_core::{Error, LossCause, Result};

use super::Incoming;
use crate::listener::table::{EndpointHandler, EndpointTable, PathRegistration};
use crate::queue::EndpointQueue;
use crate::shared::RuntimeGuard;

/// Receives streams, flows and subscription events at one path, without imposing a pattern.
pub struct Acceptor {
    registration: PathRegistration,
    queue: Arc<EndpointQueue<Incoming>>,
    runtime: Arc<RuntimeGuard>,
}

impl Acceptor {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let queue = Arc::new(EndpointQueue::new(runtime.shared.config.endpoint_queue));
        let registration = table.register(path, EndpointHandler::Raw(Arc::clone(&queue)))?;
        Ok(Self {
            registration,
            queue,
            runtime,
        })
    }

    /// Returns the path that this acceptor serves.
    pub fn path(&self) -> &str {
        self.registration.path()
    }

    /// Receives the next stream, flow or subscription event.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`] if the runtime has shut down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn accept(&self) -> Result<Incoming> {
        let mut incoming = recv_from(&self.queue, &self.runtime).await?;
        if let Incoming::Flow(flow) = &mut incoming {
            flow.release_permit();
        }
        Ok(incoming)
    }
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acceptor")
            .field("path", &self.path())
            .finish_non_exhaustive()
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        for incoming in self.queue.close() {
            incoming.refuse();
        }
    }
}

/// Waits for the next item of an endpoint's queue. Fails when the runtime shuts down.
pub(crate) async fn recv_from<T>(queue: &EndpointQueue<T>, runtime: &RuntimeGuard) -> Result<T> {
    if let Some(item) = queue.try_pop() {
        return Ok(item);
    }
    tokio::select! {
        biased;
        item = queue.pop() => item.ok_or(Error::NotConnected),
        () = runtime.shared.stop.cancelled() => {
            Err(Error::ConnectionLost(LossCause::LocallyClosed))
        }
    }
}
