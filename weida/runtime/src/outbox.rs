//! Bodies a sender holds while no peer is live. `[weida 6.3]`
//!
//! Local to the sender and dead with the process: it is not negotiated, issues
//! no confirm and resends nothing. Responsibility ends when a body is written
//! to a connection. `[weida OB-5, OB-7]`
//!
//! An endpoint that is dropped and a runtime that drains wait for no redial any
//! more: what a live peer takes is still written, the rest is given up and
//! counted.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use weida_core::{Error, LossCause, Result};

use crate::connection::Connection;
use crate::cursor::Ordered;
use crate::reconnect::OutboxFull;
use crate::sequence::{self, Unstarted};
use crate::shared::Shared;
use crate::slot::{Chooser, Dialler, Pick, Slot};
use crate::transfer::TransferMeta;

/// The sending half of a dialling endpoint: straight through while a peer is
/// live, queued otherwise.
#[derive(Debug)]
pub(crate) struct Outbox {
    /// Also the draining task's, which dials on until it is done.
    dialler: Arc<Dialler>,
    queue: Arc<Queued>,
}

#[derive(Debug, Default)]
struct Queued {
    state: Mutex<State>,
    room: Notify,
    dropped: AtomicU64,
    /// Cancelled when the endpoint is dropped.
    orphaned: CancellationToken,
}

#[derive(Debug, Default)]
struct State {
    bodies: VecDeque<(TransferMeta, Bytes)>,
    bytes: usize,
    /// A task empties the queue. While it does, nothing may overtake it.
    draining: bool,
}

impl Outbox {
    pub(crate) fn new(dialler: Dialler) -> Self {
        Self {
            dialler: Arc::new(dialler),
            queue: Arc::default(),
        }
    }

    pub(crate) fn dialler(&self) -> &Dialler {
        &self.dialler
    }

    /// Bodies discarded at the bound, or given up with the last address.
    pub(crate) fn dropped(&self) -> u64 {
        self.queue.dropped.load(Ordering::Relaxed)
    }

    /// Bodies that wait for a live peer, and their bytes.
    pub(crate) fn depth(&self) -> (usize, usize) {
        let state = self.queue.lock();
        (state.bodies.len(), state.bytes)
    }

    /// Sends `body` as one transfer and owns it from here.
    ///
    /// # Errors
    ///
    /// As [`Peer::send`](crate::Peer::send).
    ///
    /// # Cancel safety
    ///
    /// While it waits for stream credit or room nothing is sent yet; once the
    /// first byte is written, dropping the future resets the transfer.
    pub(crate) async fn send(&self, meta: TransferMeta, body: &[u8]) -> Result<()> {
        let waiting = self.queue.lock().draining;
        if !waiting {
            match self.dialler.pick() {
                Pick::Live(connection, slot) => {
                    match write(&connection, &slot, &meta, body).await {
                        Ok(()) => return Ok(()),
                        Err(Unstarted::Error(error)) => return Err(error),
                        // Nothing left this process: the body still is ours.
                        Err(Unstarted::Lost) => {}
                    }
                }
                Pick::Down => {}
                Pick::Dead(error) => return Err(ended(error)),
                Pick::Never => return Err(Error::NotConnected),
            }
        }
        if let Some(error) = self.dialler.ended() {
            return Err(ended(error));
        }
        self.enqueue(meta, body).await
    }

    async fn enqueue(&self, meta: TransferMeta, body: &[u8]) -> Result<()> {
        let config = &self.dialler.shared().config;
        if body.len() > config.outbox_bytes {
            return Err(Error::LimitExceeded(None));
        }
        // Checked here, because the task that writes it later can tell nobody.
        drop(meta.frame("/", &Ordered::trial(&meta))?);
        let shared = self.dialler.shared();
        let mut changes = self.dialler.changes();
        loop {
            let room = self.queue.room.notified();
            if shared.is_draining() {
                return Err(Error::ConnectionLost(LossCause::LocallyClosed));
            }
            {
                let mut state = self.queue.lock();
                if state.bodies.len() < config.outbox_messages
                    && state.bytes + body.len() <= config.outbox_bytes
                {
                    state.bytes += body.len();
                    state.bodies.push_back((meta, Bytes::copy_from_slice(body)));
                    shared.copies.add();
                    let is_idle = !std::mem::replace(&mut state.draining, true);
                    drop(state);
                    if is_idle {
                        let queue = Arc::clone(&self.queue);
                        shared.tasks.spawn(drain(queue, Arc::clone(&self.dialler)));
                    }
                    return Ok(());
                }
            }
            match config.outbox_full {
                OutboxFull::Drop => {
                    self.queue.dropped.fetch_add(1, Ordering::Relaxed);
                    return Ok(());
                }
                OutboxFull::Reject => return Err(Error::LimitExceeded(None)),
                OutboxFull::Block => {}
            }
            if let Some(error) = self.dialler.ended() {
                return Err(ended(error));
            }
            tokio::select! {
                () = room => {}
                _ = changes.changed() => {}
            }
        }
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.queue.orphaned.cancel();
    }
}

impl Queued {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The oldest body; ends the drain when there is none.
    fn next(&self) -> Option<(TransferMeta, Bytes)> {
        let mut state = self.lock();
        let Some((meta, body)) = state.bodies.pop_front() else {
            state.draining = false;
            return None;
        };
        state.bytes -= body.len();
        drop(state);
        self.room.notify_one();
        Some((meta, body))
    }

    /// Gives up what is left: nothing would ever write it. `[weida OB-6]`
    fn abandon(&self, shared: &Shared) {
        let mut state = self.lock();
        let left = state.bodies.len() + 1;
        state.bodies.clear();
        state.bytes = 0;
        state.draining = false;
        drop(state);
        self.give_up(left, shared);
        tracing::warn!(bodies = left, "dropped queued messages: no peer connected");
        self.room.notify_waiters();
    }

    fn give_up(&self, bodies: usize, shared: &Shared) {
        self.dropped.fetch_add(bodies as u64, Ordering::Relaxed);
        shared.copies.give_up(bodies);
    }

    /// The next peer to write to. Once nobody waits for a redial any more, only
    /// one that is live.
    async fn peer(
        &self,
        chooser: &mut Chooser,
        shared: &Shared,
    ) -> Option<(Connection, Arc<Slot>)> {
        tokio::select! {
            biased;
            next = chooser.next() => next.ok(),
            () = self.orphaned.cancelled() => None,
            () = shared.leaving.cancelled() => None,
        }
    }
}

/// Writes queued bodies in order until none is left. `[weida OB-2]`
async fn drain(queue: Arc<Queued>, dialler: Arc<Dialler>) {
    let shared = dialler.shared();
    let mut chooser = dialler.patient_chooser();
    while let Some((meta, body)) = queue.next() {
        loop {
            let Some((connection, slot)) = queue.peer(&mut chooser, shared).await else {
                return queue.abandon(shared);
            };
            match write(&connection, &slot, &meta, &body).await {
                Ok(()) => {
                    shared.copies.settle(1);
                    break;
                }
                Err(Unstarted::Lost) => {
                    if chooser.lost(&connection, &slot).await.is_err() {
                        return queue.abandon(shared);
                    }
                }
                Err(Unstarted::Error(error)) => {
                    // Written in part and lost, or refused: at most once.
                    tracing::debug!(%error, "failed to send a queued message");
                    queue.give_up(1, shared);
                    break;
                }
            }
        }
    }
}

/// Writes one whole transfer: head, body and FIN, in as few frames as possible.
async fn write(
    connection: &Connection,
    slot: &Slot,
    meta: &TransferMeta,
    body: &[u8],
) -> std::result::Result<(), Unstarted> {
    connection
        .check_capability(meta)
        .map_err(Unstarted::Error)?;
    let ordered = Ordered::unread(connection, meta);
    let head = slot.head(meta, &ordered).map_err(Unstarted::Error)?;
    let stream = sequence::start(connection, slot.path(), head, Some(body)).await?;
    connection.park_receipt(stream);
    Ok(())
}

/// What `send` says once every address gave up.
fn ended(error: Error) -> Error {
    match error {
        error @ (Error::ConnectionLost(_) | Error::LimitExceeded(_)) => error,
        _ => Error::ConnectionLost(LossCause::PeerClosed(None)),
    }
}
