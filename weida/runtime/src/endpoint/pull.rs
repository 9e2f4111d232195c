//! Receiving side of PUSH/PULL.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use weida_core::{Error, Result};

use super::Puller;
use crate::dispatch::{EndpointHandler, EndpointReceiver, EndpointTable, PathRegistration};
use crate::guard::RuntimeGuard;
use crate::transfer::{Acker, IncomingTransfer, Message};

/// Maximum number of payloads that `recv_message` reads at once, and how long each may take.
const MAX_READING: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Internal state of a [`Puller`].
pub struct PullState {
    receiver: EndpointReceiver<IncomingTransfer>,
    registration: PathRegistration,
    reading: tokio::sync::Mutex<FuturesUnordered<BoxFuture<'static, Option<Message>>>>,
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
                reading: tokio::sync::Mutex::default(),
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

    /// Receives the next complete message. [Acknowledge](Message::ack) it when it is processed:
    /// only then does a gateway acknowledge it to its own source.
    ///
    /// A payload of more than `max_bytes` is rejected and logged. One that is interrupted, or takes
    /// more than 60 s to arrive, is returned to its sender. Up to 64 payloads are read at once, so
    /// a short message can overtake a longer one.
    ///
    /// # Errors
    ///
    /// Same as [`Puller::recv`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv_message(&self, max_bytes: usize) -> Result<Message> {
        let mut reading = self.state.reading.lock().await;
        loop {
            tokio::select! {
                biased;
                Some(read) = reading.next() => if let Some(message) = read {
                    return Ok(message);
                },
                transfer = self.recv(), if reading.len() < MAX_READING => {
                    reading.push(Box::pin(read_message(transfer?, max_bytes)));
                }
            }
        }
    }
}

async fn read_message(mut transfer: IncomingTransfer, max_bytes: usize) -> Option<Message> {
    let acker = Acker::new(&transfer, None);
    let connection = transfer.connection_handle().clone();
    let read = transfer.read_capped(max_bytes);
    match connection.exec().timeout(READ_TIMEOUT, read).await {
        Some(Ok(payload)) => {
            return Some(Message {
                transfer,
                payload,
                acker,
            });
        }
        Some(Err(Error::LimitExceeded(None))) => {
            tracing::warn!(max_bytes, "rejected a message that is too large");
            drop(acker.reject());
        }
        Some(Err(_)) | None => acker.release(),
    }
    None
}
