//! Buffers outgoing messages while no peer is connected.
//!
//! The outbox is in memory and local to the sender. It provides no acknowledgements or
//! retransmission: a message leaves the outbox when it is written to a connection.
//!
//! The outbox stops waiting for a connection when the runtime drains, or `linger` after the endpoint
//! was dropped. It still writes to connected peers, and discards and counts the rest.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use weida_core::{Error, LossCause, Result};

use crate::connection::{Connection, StartError, start_stream};
use crate::cursor::RequestedReport;
use crate::reconnect::OutboxFull;
use crate::shared::RuntimeShared;
use crate::slot::{AddressSlot, Dialer, PeerSelector, Selection};
use crate::transfer::TransferMeta;

/// The send path of a dialing endpoint. Writes directly while a peer is connected and queues
/// otherwise.
pub(crate) struct Outbox {
    /// Shared with the flush task, which keeps reconnecting until it is done.
    dialer: Arc<Dialer>,
    queue: Arc<OutboxQueue>,
}

#[derive(Debug, Default)]
struct OutboxQueue {
    state: Mutex<State>,
    capacity_freed: Notify,
    emptied: Notify,
    dropped: AtomicU64,
    /// Cancelled when the endpoint is dropped.
    endpoint_dropped: CancellationToken,
}

#[derive(Debug, Default)]
struct State {
    messages: VecDeque<(TransferMeta, Bytes)>,
    bytes: usize,
    /// Whether the flush task is running. New messages must queue behind it to preserve order.
    flushing: bool,
}

impl Outbox {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self {
            dialer: Arc::new(dialer),
            queue: Arc::default(),
        }
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Returns the number of messages discarded because the outbox was full or no peer remained.
    pub(crate) fn dropped(&self) -> u64 {
        self.queue.dropped.load(Ordering::Relaxed)
    }

    /// Returns the number of queued messages and their total size in bytes.
    pub(crate) fn depth(&self) -> (usize, usize) {
        let state = self.queue.state.lock();
        (state.messages.len(), state.bytes)
    }

    /// Sends `body` as one transfer, or queues it if no peer is connected.
    ///
    /// # Errors
    ///
    /// Same as [`Peer::send`](crate::Peer::send).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped while waiting for stream credit or capacity, nothing is sent. After
    /// the first byte is written, dropping it resets the transfer.
    pub(crate) async fn send(&self, meta: TransferMeta, body: &[u8]) -> Result<()> {
        let flushing = self.queue.state.lock().flushing;
        if !flushing {
            match self.dialer.pick() {
                Selection::Live(connection, slot) => {
                    match write(&connection, &slot, &meta, body).await {
                        Ok(()) => return Ok(()),
                        Err(StartError::Failed(error)) => return Err(error),
                        // Nothing was sent, so the message can still be queued.
                        Err(StartError::ConnectionLost) => {}
                    }
                }
                Selection::Reconnecting => {}
                Selection::GaveUp(error) => return Err(error),
                Selection::Empty => return Err(Error::NotConnected),
            }
        }
        if let Some(error) = self.dialer.terminal_error() {
            return Err(error);
        }
        self.enqueue(meta, body).await
    }

    /// Waits until no message is queued, so that a direct write cannot overtake one.
    pub(crate) async fn flushed(&self) {
        loop {
            let emptied = self.queue.emptied.notified();
            if !self.queue.state.lock().flushing {
                return;
            }
            emptied.await;
        }
    }

    async fn enqueue(&self, meta: TransferMeta, body: &[u8]) -> Result<()> {
        let config = &self.dialer.shared().config;
        if body.len() > config.outbox_bytes {
            return Err(Error::LimitExceeded(None));
        }
        // Validate the metadata now, because the flush task cannot return errors.
        drop(meta.frame("/", &RequestedReport::placeholder(&meta.report))?);
        let shared = self.dialer.shared();
        let mut changes = self.dialer.changes();
        loop {
            let capacity_freed = self.queue.capacity_freed.notified();
            if shared.is_draining() {
                return Err(Error::ConnectionLost(LossCause::LocallyClosed));
            }
            {
                let mut state = self.queue.state.lock();
                if state.messages.len() < config.outbox_messages
                    && state.bytes + body.len() <= config.outbox_bytes
                {
                    state.bytes += body.len();
                    state
                        .messages
                        .push_back((meta, Bytes::copy_from_slice(body)));
                    shared.pending_writes.add();
                    let is_idle = !std::mem::replace(&mut state.flushing, true);
                    drop(state);
                    if is_idle {
                        let queue = Arc::clone(&self.queue);
                        shared.spawn_sender(flush(queue, Arc::clone(&self.dialer)));
                    }
                    return Ok(());
                }
            }
            match config.outbox_full {
                OutboxFull::Drop => {
                    self.queue.dropped.fetch_add(1, Ordering::Relaxed);
                    return Ok(());
                }
                OutboxFull::Reject => return Err(Error::Full),
                OutboxFull::Block => {}
            }
            if let Some(error) = self.dialer.terminal_error() {
                return Err(error);
            }
            tokio::select! {
                () = capacity_freed => {}
                _ = changes.changed() => {}
            }
        }
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.queue.endpoint_dropped.cancel();
    }
}

impl OutboxQueue {
    /// Removes the oldest message. Marks the flush task as stopped if the queue is empty.
    fn next(&self) -> Option<(TransferMeta, Bytes)> {
        let mut state = self.state.lock();
        let Some((meta, body)) = state.messages.pop_front() else {
            state.flushing = false;
            drop(state);
            self.emptied.notify_waiters();
            return None;
        };
        state.bytes -= body.len();
        drop(state);
        self.capacity_freed.notify_one();
        Some((meta, body))
    }

    /// Discards all queued messages, including the one that the flush task holds.
    fn abandon(&self, shared: &RuntimeShared) {
        let mut state = self.state.lock();
        let count = state.messages.len() + 1;
        state.messages.clear();
        state.bytes = 0;
        state.flushing = false;
        drop(state);
        self.count_dropped(count, shared);
        tracing::warn!(bodies = count, "dropped queued messages: no peer connected");
        self.capacity_freed.notify_waiters();
        self.emptied.notify_waiters();
    }

    fn count_dropped(&self, bodies: usize, shared: &RuntimeShared) {
        self.dropped.fetch_add(bodies as u64, Ordering::Relaxed);
        shared.pending_writes.abandon(bodies);
    }

    /// Waits for the next connected peer. Returns `None` once a drain has started, or the endpoint
    /// is dropped and the wait has lasted for `linger`.
    async fn wait_for_peer(
        &self,
        selector: &mut PeerSelector,
        shared: &RuntimeShared,
    ) -> Option<(Connection, Arc<AddressSlot>)> {
        let lingered = async {
            self.endpoint_dropped.cancelled().await;
            shared.exec.delay(shared.config.linger).await;
        };
        tokio::select! {
            biased;
            next = selector.next() => next.ok(),
            () = lingered => None,
            () = shared.drain_started.cancelled() => None,
        }
    }
}

/// Writes queued messages in order until the queue is empty.
async fn flush(queue: Arc<OutboxQueue>, dialer: Arc<Dialer>) {
    let shared = dialer.shared();
    let mut selector = dialer.selector_without_timeout();
    while let Some((meta, body)) = queue.next() {
        loop {
            let Some((connection, slot)) = queue.wait_for_peer(&mut selector, shared).await else {
                return queue.abandon(shared);
            };
            match write(&connection, &slot, &meta, &body).await {
                Ok(()) => {
                    shared.pending_writes.complete(1);
                    break;
                }
                Err(StartError::ConnectionLost) => {
                    if selector.wait_for_loss(&connection, &slot).await.is_err() {
                        return queue.abandon(shared);
                    }
                }
                Err(StartError::Failed(error)) => {
                    // The message was rejected or partly written. Delivery is at most once, so do
                    // not retry.
                    tracing::debug!(%error, "failed to send a queued message");
                    queue.count_dropped(1, shared);
                    break;
                }
            }
        }
    }
}

/// Writes a complete transfer in as few STREAM frames as possible.
async fn write(
    connection: &Connection,
    slot: &AddressSlot,
    meta: &TransferMeta,
    body: &[u8],
) -> Result<(), StartError> {
    let report = RequestedReport::untracked(connection, &meta.report);
    let head = slot.head(meta, &report).map_err(StartError::Failed)?;
    let stream = start_stream(connection, slot.path(), head, Some(body)).await?;
    connection.track_receipt(stream);
    Ok(())
}
