//! The server side of the raw stream layer.

use std::fmt;
use std::sync::Arc;

use weida_core::Result;

use crate::dispatch::{
    Consumer, ConsumerId, EndpointHandler, EndpointReceiver, EndpointTable, Incoming,
    PathRegistration,
};
use crate::guard::RuntimeGuard;

/// Receives streams, flows and subscription events at one path, without imposing a pattern.
///
#[doc = include_str!("../endpoint/examples/raw.md")]
pub struct Acceptor {
    receiver: EndpointReceiver<Incoming>,
    registration: PathRegistration,
    table: Arc<EndpointTable>,
    runtime: Arc<RuntimeGuard>,
}

impl Acceptor {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let receiver = EndpointReceiver::new(&runtime.shared);
        let registration =
            table.register(path, EndpointHandler::Raw(Arc::clone(&receiver.queue)))?;
        Ok(Self {
            registration,
            receiver,
            table: Arc::clone(table),
            runtime,
        })
    }

    /// Returns the path that this acceptor serves.
    pub fn path(&self) -> &str {
        self.registration.path()
    }

    /// Returns the subscription that the consumer `id` has at this path with `filter`, if any.
    ///
    /// A subscription that arrived before this acceptor was created causes no
    /// [`Incoming::Subscribed`] event. Use this to find it when its consumer grants credit.
    pub fn consumer(&self, id: ConsumerId, filter: &str) -> Option<Consumer> {
        let registry = self.table.registry()?;
        let connection = self.runtime.connections.get(id.0)?;
        let tag = registry.options(id.0, self.path(), filter)?.tag;
        Some(Consumer::new(
            (*connection).clone(),
            self.path(),
            filter,
            tag,
        ))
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
    ///
    /// [`Error::ConnectionLost`]: crate::Error::ConnectionLost
    pub async fn accept(&self) -> Result<Incoming> {
        let mut incoming = self.receiver.recv().await?;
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
