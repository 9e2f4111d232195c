//! Replying side of REQ/REP.

use std::sync::Arc;

use weida_core::Result;

use super::Replier;
use crate::dispatch::{EndpointHandler, EndpointReceiver, EndpointTable, PathRegistration};
use crate::guard::RuntimeGuard;
use crate::transfer::IncomingRequest;

/// Internal state of a [`Replier`].
pub struct RepState {
    receiver: EndpointReceiver<IncomingRequest>,
    registration: PathRegistration,
    _runtime: Arc<RuntimeGuard>,
}

impl Replier {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let receiver = EndpointReceiver::new(&runtime.shared);
        let registration =
            table.register(path, EndpointHandler::Replier(Arc::clone(&receiver.queue)))?;
        Ok(Self {
            state: Arc::new(RepState {
                registration,
                receiver,
                _runtime: runtime,
            }),
        })
    }

    /// Returns the path that this replier serves.
    pub fn path(&self) -> &str {
        self.state.registration.path()
    }

    /// Receives the next request. Multiple tasks may call this concurrently.
    ///
    /// [`Runtime::shutdown`](crate::Runtime::shutdown) waits until the request is answered or
    /// dropped.
    ///
    /// ```no_run
    /// # async fn f(replier: weida::Replier) -> weida::Result<()> {
    /// loop {
    ///     let mut request = replier.accept().await?;
    ///     // With a task for each request, a slow client does not delay the others.
    ///     tokio::spawn(async move {
    ///         let text = request.body().read_capped(1024).await?;
    ///         request.respond(&text.to_ascii_uppercase()).await
    ///     });
    /// }
    /// # }
    /// ```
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
        let mut request = self.state.receiver.recv().await?;
        request.mark_accepted();
        Ok(request)
    }
}
