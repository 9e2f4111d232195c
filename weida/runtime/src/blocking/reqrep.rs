//! Blocking request/reply endpoints.

use std::sync::Arc;

use weida_core::Result;

use super::endpoint::{endpoint, impl_client_methods};
use super::wait::BlockingExecutor;
use super::{IncomingRequest, IncomingTransfer, OutgoingTransfer, ReplyStream};
use crate::transfer::TransferMeta;

/// A blocking [`weida::Requester`](crate::Requester). Clones share the same endpoint and can be
/// used concurrently.
#[derive(Clone, Debug)]
pub struct Requester {
    inner: Arc<crate::Requester>,
    wait: BlockingExecutor,
}

impl Requester {
    endpoint!(crate::Requester);

    impl_client_methods! {
        /// Connects to a replier and remembers the address for reconnecting.
        ///
        /// # Errors
        ///
        /// See [`weida::Requester::connect`](crate::Requester::connect) and the
        /// [module documentation](super).
        connect;
        /// Removes an address. Returns `false` if it is unknown.
        disconnect;
    }

    /// Opens a request and returns the streams for its body and its reply.
    ///
    /// When sending a large request, read the reply on another thread. Otherwise both peers can
    /// block on flow control until the timeout.
    ///
    /// # Errors
    ///
    /// See [`weida::Requester::open`](crate::Requester::open) and the
    /// [module documentation](super).
    pub fn open(&self, meta: TransferMeta) -> Result<(OutgoingTransfer, ReplyStream)> {
        let (request, reply) = self.wait.run(self.inner.open(meta))?;
        Ok((
            OutgoingTransfer::new(request, &self.wait),
            ReplyStream::new(reply, &self.wait),
        ))
    }

    /// Sends `body` as a request and waits for the start of the reply.
    ///
    /// # Errors
    ///
    /// See [`weida::Requester::request`](crate::Requester::request) and the
    /// [module documentation](super). A timeout cancels the reply, but the request may have had an
    /// effect.
    pub fn request(&self, body: impl AsRef<[u8]>) -> Result<IncomingTransfer> {
        self.request_with(TransferMeta::default(), body)
    }

    /// Like [`Requester::request`], with metadata.
    ///
    /// # Errors
    ///
    /// See [`Requester::request`].
    pub fn request_with(
        &self,
        meta: TransferMeta,
        body: impl AsRef<[u8]>,
    ) -> Result<IncomingTransfer> {
        let reply = self
            .wait
            .run(self.inner.request_with(meta, body.as_ref()))?;
        Ok(IncomingTransfer::new(reply, &self.wait))
    }

    /// Sends `body` as a request with a topic, and returns the whole reply.
    ///
    /// # Errors
    ///
    /// See [`weida::Requester::ask`](crate::Requester::ask) and the [module documentation](super).
    pub fn ask(&self, topic: impl Into<String>, body: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        self.wait.run(self.inner.ask(topic.into(), body.as_ref()))
    }
}

/// A blocking [`weida::Replier`](crate::Replier). Clones share the same endpoint, so several
/// threads can serve one path.
#[derive(Clone, Debug)]
pub struct Replier {
    inner: Arc<crate::Replier>,
    wait: BlockingExecutor,
}

impl Replier {
    endpoint!(crate::Replier);

    /// Returns the endpoint path.
    pub fn path(&self) -> &str {
        self.inner.path()
    }

    /// Accepts the next request. A timeout loses no request.
    ///
    /// # Errors
    ///
    /// See [`weida::Replier::accept`](crate::Replier::accept) and the
    /// [module documentation](super).
    pub fn accept(&self) -> Result<IncomingRequest> {
        let request = self.wait.run(self.inner.accept())?;
        Ok(IncomingRequest::new(request, &self.wait))
    }
}
