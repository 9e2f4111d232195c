//! Receiving side of PUSH/PULL.

use std::sync::Arc;

use weida_core::Result;

use super::Puller;
use crate::dispatch::{EndpointHandler, EndpointReceiver, EndpointTable, PathRegistration};
use crate::guard::RuntimeGuard;
use crate::reader::MessageReader;
use crate::transfer::{IncomingTransfer, Message};

/// Internal state of a [`Puller`].
pub struct PullState {
    receiver: EndpointReceiver<IncomingTransfer>,
    registration: PathRegistration,
    reader: MessageReader,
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
            state: Arc::new(PullState {
                registration,
                receiver,
                reader: MessageReader::new(),
                _runtime: runtime,
            }),
        })
    }

    /// Returns the path that this puller serves.
    pub fn path(&self) -> &str {
        self.state.registration.path()
    }

    /// Receives the next transfer as soon as its header has arrived. The transfers of one
    /// connection are returned in the order in which they were opened.
    ///
    /// ```no_run
    /// # async fn f(puller: weida::Puller) -> weida::Result<()> {
    /// let mut upload = puller.recv().await?;
    /// while let Some(chunk) = upload.read_chunk(64 * 1024).await? {
    ///     println!("received {} bytes", chunk.len());
    /// }
    /// # Ok(()) }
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
    pub async fn recv(&self) -> Result<IncomingTransfer> {
        self.state.receiver.recv().await
    }

    /// Receives the next complete message. [Acknowledge](Message::ack) it when it is processed:
    /// only then does a gateway acknowledge it to its own source.
    ///
    /// The messages of one topic and connection are returned in the order in which they were sent.
    /// A large one holds up only its own topic.
    ///
    /// A payload of more than `max_bytes` is rejected and logged. One that is interrupted, or whose
    /// connection stalls for 30 s, is returned to its sender.
    ///
    /// ```no_run
    /// # async fn f(puller: weida::Puller) -> weida::Result<()> {
    /// loop {
    ///     let message = puller.recv_message(64 * 1024).await?;
    ///     println!("{}", String::from_utf8_lossy(message.payload()));
    ///     message.ack_pipelined();
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Puller::recv`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv_message(&self, max_bytes: usize) -> Result<Message> {
        self.state.reader.next(max_bytes, || self.recv()).await
    }
}
