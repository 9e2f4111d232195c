//! The flow that carries a radio's datagrams for one topic to one dish. See
//! `docs/internals/wire-protocol.md#flows-and-datagrams`.
//!
//! ```text
//! Opening ──head written──▶ Live ──stopped by the dish──▶ Refused ─┐
//!    ▲                        └──connection lost──▶ Closed         │
//!    └──────────────── next datagram after the backoff ────────────┘
//! ```
//!
//! The first datagram opens the flow on the dish's connection. While the flow is opening, only the
//! latest datagram is kept. During the backoff after a rejection, datagrams are dropped.
//!
//! A *parked connection* is a spare Unix socket on which a server can open a stream to its client.
//! See `docs/internals/wire-protocol.md#local-transports`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_core::Error;

use super::drops::DropRecorder;
use crate::connection::Connection;
use crate::flow::{self, CloseMode, DatagramError, DatagramSender, FlowMeta};
use crate::link::SendError;
use crate::pubsub::DropCause;

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// A radio's handle to one flow. Dropping it closes the flow.
pub(super) struct DishFlow {
    flow: Arc<DishFlowShared>,
    stop: CancellationToken,
}

/// State shared between the handle and its task.
struct DishFlowShared {
    path: Arc<str>,
    meta: FlowMeta,
    drops: DropRecorder,
    state: Mutex<State>,
}

struct State {
    phase: Phase,
    /// The backoff to apply at the next rejection.
    backoff: Duration,
}

enum Phase {
    Unopened,
    /// The FLOW header is being written. Holds the latest datagram.
    Opening(Option<Bytes>),
    Live(DatagramSender),
    /// The time of the next attempt, and the drop cause to count until then.
    Refused(Instant, DropCause),
    /// The connection is closed.
    Closed,
}

impl DishFlow {
    /// Creates an unopened flow at `path` for the topic of `drops`.
    pub(super) fn new(path: &Arc<str>, drops: DropRecorder) -> Self {
        Self {
            flow: Arc::new(DishFlowShared {
                path: Arc::clone(path),
                meta: FlowMeta::default().with_topic(&*drops.topic),
                drops,
                state: Mutex::new(State {
                    phase: Phase::Unopened,
                    backoff: INITIAL_BACKOFF,
                }),
            }),
            stop: CancellationToken::new(),
        }
    }

    /// Sends `datagram` without waiting, or returns the reason for dropping it. `connection` must
    /// be the same on every call.
    pub(super) fn send(&self, connection: &Connection, datagram: Bytes) -> Result<(), DropCause> {
        let mut state = self.flow.state.lock();
        match &mut state.phase {
            Phase::Opening(pending) => {
                if pending.replace(datagram).is_some() {
                    self.flow.drops.count(DropCause::Superseded);
                }
                return Ok(());
            }
            Phase::Live(sender) => return sender.send(datagram).map_err(drop_cause),
            Phase::Refused(until, cause) if connection.exec().now() < *until => {
                return Err(*cause);
            }
            Phase::Closed => return Err(DropCause::NoDatagrams),
            Phase::Refused(..) | Phase::Unopened => {}
        }
        let sender = DatagramSender::new(connection).ok_or(DropCause::NoDatagrams)?;
        match sender.max_payload() {
            None => return Err(DropCause::NoDatagrams),
            Some(max) if datagram.len() > max => return Err(DropCause::TooLarge),
            Some(_) => {}
        }
        state.phase = Phase::Opening(Some(datagram));
        drop(state);
        let task = Arc::clone(&self.flow).run(sender, self.stop.clone());
        connection.shared().tasks.spawn(task);
        Ok(())
    }
}

impl Drop for DishFlow {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl DishFlowShared {
    /// Opens the flow and drives it until it is closed, rejected or lost.
    async fn run(self: Arc<Self>, sender: DatagramSender, stop: CancellationToken) {
        let exec = sender.connection().exec().clone();
        let result = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            result = flow::open_stream(&sender, &self.path, &self.meta) => result,
        };
        let mut stream = match result {
            Ok(Some(stream)) => stream,
            Ok(None) => return self.deactivate(Phase::Closed, DropCause::NoDatagrams),
            Err(Error::NoParkedConnection) => {
                return self.back_off(exec.now(), DropCause::NoParkedConnection);
            }
            Err(_) => return self.back_off(exec.now(), DropCause::TooLarge),
        };
        let opened = exec.now();
        self.activate(&sender);
        let mut unsent = [Bytes::new()];
        let served = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            served = flow::serve(&mut stream, &sender, &mut unsent) => Some(served),
        };
        match served {
            None => flow::end(CloseMode::Finish, stream, &sender, unsent).await,
            Some(Err(SendError::Stopped(_))) => {
                let now = exec.now();
                if now.saturating_duration_since(opened) > MAX_BACKOFF {
                    // The flow was accepted for a long time, so reset the backoff.
                    self.state.lock().backoff = INITIAL_BACKOFF;
                }
                self.back_off(now, DropCause::NoDatagrams);
            }
            Some(_) => self.deactivate(Phase::Closed, DropCause::NoDatagrams),
        }
    }

    /// Starts the backoff after a rejection.
    fn back_off(&self, now: Instant, cause: DropCause) {
        let mut state = self.state.lock();
        let until = now + state.backoff;
        state.backoff = (state.backoff * 2).min(MAX_BACKOFF);
        drop(state);
        self.deactivate(Phase::Refused(until, cause), cause);
    }

    /// Switches to the inactive phase `next` and counts a pending datagram as dropped.
    fn deactivate(&self, next: Phase, cause: DropCause) {
        let before = std::mem::replace(&mut self.state.lock().phase, next);
        if matches!(before, Phase::Opening(Some(_))) {
            self.drops.count(cause);
        }
    }

    /// Marks the flow as open and sends the pending datagram.
    fn activate(&self, sender: &DatagramSender) {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.phase, Phase::Live(sender.clone()));
        // Send under the lock, so that a newer datagram cannot overtake this one.
        if let Phase::Opening(Some(pending)) = before
            && let Err(error) = sender.send(pending)
        {
            drop(state);
            self.drops.count(drop_cause(error));
        }
    }
}

fn drop_cause(error: DatagramError) -> DropCause {
    match error {
        DatagramError::TooLarge { .. } => DropCause::TooLarge,
        DatagramError::Unavailable | DatagramError::Closed => DropCause::NoDatagrams,
    }
}
