//! The receiving half of a flow. See `docs/internals/wire-protocol.md#flows-and-datagrams`.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use weida_core::codes;

use super::meta::{FlowInfo, FlowStats};
use crate::connection::{Connection, DatagramQueue, FlowPermit};
use crate::stats::PathStats;

/// The receiving half of a datagram flow.
///
/// Received datagrams are buffered up to
/// [`Limits::flow_queue_bytes`](crate::Limits::flow_queue_bytes), counting 64 bytes of overhead
/// each. When the buffer is full, the oldest datagram is dropped and counted. Dropping the flow
/// makes the sender fail with [`Error::Canceled`](crate::Error::Canceled), except on Unix sockets,
/// which cannot signal this.
pub struct IncomingFlow {
    info: FlowInfo,
    buffer: Arc<DatagramQueue>,
    connection: Connection,
    /// Sends the stop code to the task that reads the FLOW stream.
    stop_sender: Option<oneshot::Sender<u64>>,
    /// Counts the flow against `max_flows` until the application accepts it, even if the flow has
    /// already ended.
    permit: Option<Arc<FlowPermit>>,
}

impl IncomingFlow {
    pub(crate) fn new(
        info: FlowInfo,
        buffer: Arc<DatagramQueue>,
        connection: Connection,
        stop_sender: oneshot::Sender<u64>,
        permit: Arc<FlowPermit>,
    ) -> Self {
        Self {
            info,
            buffer,
            connection,
            stop_sender: Some(stop_sender),
            permit: Some(permit),
        }
    }

    /// Returns the flow's metadata and the authenticated peer.
    pub fn info(&self) -> &FlowInfo {
        &self.info
    }

    /// Receives the oldest buffered datagram. Returns `None` once the flow has ended and the buffer
    /// is empty.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&self) -> Option<Bytes> {
        self.buffer.pop().await
    }

    /// Returns the oldest buffered datagram without waiting.
    pub fn try_recv(&self) -> Option<Bytes> {
        self.buffer.try_pop()
    }

    /// Returns this flow's counters.
    pub fn stats(&self) -> FlowStats {
        let (received, overflow) = self.buffer.counts();
        FlowStats {
            received,
            overflow,
            ..FlowStats::default()
        }
    }

    /// Returns statistics of the network path, or `None` on a local transport.
    pub fn path_stats(&self) -> Option<PathStats> {
        self.connection.link().stats().map(|stats| stats.path)
    }

    /// Rejects the flow with REJECTED.
    pub fn refuse(self) {
        self.stop(codes::REJECTED);
    }

    /// Releases this handle's reference to the `max_flows` permit once the flow leaves the endpoint
    /// queue.
    pub(crate) fn release_permit(&mut self) {
        self.permit = None;
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns whether the flow has ended and its buffer is empty.
    pub(crate) fn is_drained(&self) -> bool {
        self.buffer.is_drained()
    }

    /// Returns whether the flow has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.buffer.is_closed()
    }

    pub(crate) fn stop(mut self, code: u64) {
        self.stop_with(code);
    }

    fn stop_with(&mut self, code: u64) {
        self.buffer.close();
        if let Some(stop_sender) = self.stop_sender.take() {
            // The stream may have ended already.
            let _: Result<(), u64> = stop_sender.send(code);
        }
    }
}

impl Drop for IncomingFlow {
    fn drop(&mut self) {
        self.stop_with(codes::CANCELED);
    }
}

impl fmt::Debug for IncomingFlow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IncomingFlow")
            .field("endpoint", &self.info.endpoint)
            .finish_non_exhaustive()
    }
}
