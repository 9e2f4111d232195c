//! The sending half of a flow, and the task that reopens it after a reconnect. See
//! `docs/internals/wire-protocol.md#flows-and-datagrams`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use weida_core::{Error, LossCause, Result};

use crate::connection::{Connection, DatagramQueue, closing};
use crate::flow::{self, CloseMode, DatagramError, DatagramSender, FlowMeta, FlowStats};
use crate::link::{SendError, SendHalf};
use crate::slot::{AddressSlot, Dialer, SlotWatcher};
use crate::stats::PathStats;

/// The sending half of a datagram flow.
///
/// A flow belongs to a dialed address rather than to a connection, and is reopened after a
/// reconnect. Datagrams sent while disconnected are dropped and counted, not queued. Dropping the
/// flow closes it. Keep the [`Peer`](crate::Peer) that opened the flow alive, because it owns the
/// address.
pub struct Flow {
    shared: Arc<FlowShared>,
    /// Sends the close mode to the flow's task, which then ends the stream.
    close_sender: Option<oneshot::Sender<CloseMode>>,
}

/// State shared between a [`Flow`] and its task.
struct FlowShared {
    state: Mutex<FlowState>,
    meta: FlowMeta,
    slot: Arc<AddressSlot>,
    sent: AtomicU64,
    too_large: AtomicU64,
    discarded: AtomicU64,
    not_live: AtomicU64,
}

enum FlowState {
    Live(DatagramSender),
    /// The connection was lost and is being reestablished.
    Reconnecting,
    /// The receiver stopped the flow with this code.
    Stopped(u64),
    /// Reconnection was abandoned.
    Lost(LossCause),
    /// The new connection does not support datagrams.
    NoDatagrams,
}

impl FlowShared {
    fn new(meta: FlowMeta, slot: Arc<AddressSlot>, sender: DatagramSender) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(FlowState::Live(sender)),
            meta,
            slot,
            sent: AtomicU64::new(0),
            too_large: AtomicU64::new(0),
            discarded: AtomicU64::new(0),
            not_live: AtomicU64::new(0),
        })
    }

    /// Returns the sender while the flow is open.
    fn sender(&self) -> Option<DatagramSender> {
        match &*self.state.lock() {
            FlowState::Live(sender) => Some(sender.clone()),
            _ => None,
        }
    }

    fn set_state(&self, state: FlowState) {
        *self.state.lock() = state;
    }

    /// Counts the unwritten records of a lost stream as discarded.
    fn count_discarded(&self, records: &DatagramQueue) {
        records.close();
        while records.try_pop().is_some() {
            self.discarded.fetch_add(1, Ordering::Relaxed);
        }
        let (_, dropped) = records.counts();
        self.discarded.fetch_add(dropped, Ordering::Relaxed);
    }

    fn count_dropped_while_disconnected(&self) -> Result<()> {
        self.not_live.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

impl Flow {
    fn new(shared: Arc<FlowShared>, close_sender: oneshot::Sender<CloseMode>) -> Self {
        Self {
            shared,
            close_sender: Some(close_sender),
        }
    }

    /// Sends one datagram without waiting.
    ///
    /// `Ok` means that the datagram was passed to the connection or, while disconnected, was
    /// dropped and counted in [`FlowStats::not_live`]. If the send buffer exceeds
    /// [`Limits::datagram_send_bytes`](crate::Limits::datagram_send_bytes), its oldest datagrams
    /// are dropped.
    ///
    /// # Errors
    ///
    /// - [`Error::TooLarge`] if the payload exceeds [`Flow::max_payload`].
    /// - [`Error::DatagramsUnavailable`] if the connection does not support datagrams.
    /// - The receiver's error if it rejected the flow, or [`Error::Canceled`] if it dropped the
    ///   flow.
    /// - [`Error::ConnectionLost`] if reconnection was abandoned.
    pub fn send(&self, payload: impl Into<Bytes>) -> Result<()> {
        let shared = &*self.shared;
        let sender = match &*shared.state.lock() {
            FlowState::Live(sender) => sender.clone(),
            FlowState::Reconnecting => return shared.count_dropped_while_disconnected(),
            FlowState::Stopped(code) => {
                return Err(closing::send_error(SendError::Stopped(*code), None));
            }
            FlowState::Lost(cause) => {
                return Err(Error::ConnectionLost(cause.clone()));
            }
            FlowState::NoDatagrams => return Err(Error::DatagramsUnavailable),
        };
        match sender.send(payload.into()) {
            Ok(()) => {}
            Err(DatagramError::TooLarge { max }) => {
                shared.too_large.fetch_add(1, Ordering::Relaxed);
                return Err(Error::TooLarge { max });
            }
            Err(DatagramError::Unavailable) => return Err(Error::DatagramsUnavailable),
            Err(DatagramError::Closed) => return shared.count_dropped_while_disconnected(),
        }
        shared.sent.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the largest payload that [`Flow::send`] currently accepts, or `None` if datagrams
    /// cannot be sent. On QUIC the value follows path MTU discovery.
    pub fn max_payload(&self) -> Option<usize> {
        self.shared.sender()?.max_payload()
    }

    /// Returns this flow's counters.
    pub fn stats(&self) -> FlowStats {
        let shared = &*self.shared;
        let records = shared.sender().and_then(|sender| sender.records().cloned());
        let pending_drops = records.map_or(0, |records| records.counts().1);
        FlowStats {
            sent: shared.sent.load(Ordering::Relaxed),
            too_large: shared.too_large.load(Ordering::Relaxed),
            discarded: shared.discarded.load(Ordering::Relaxed) + pending_drops,
            not_live: shared.not_live.load(Ordering::Relaxed),
            ..FlowStats::default()
        }
    }

    /// Returns statistics of the network path, or `None` while disconnected or on a local
    /// transport.
    pub fn path_stats(&self) -> Option<PathStats> {
        Some(self.shared.sender()?.connection().link().stats()?.path)
    }

    /// Closes the flow gracefully. This is equivalent to dropping it.
    pub fn close(mut self) {
        self.close_with(CloseMode::Finish);
    }

    /// Aborts the flow by resetting its stream.
    pub fn abort(mut self) {
        self.close_with(CloseMode::Abort);
    }

    fn close_with(&mut self, mode: CloseMode) {
        if let Some(released) = self.close_sender.take() {
            // The flow may have ended already.
            let _: Result<(), CloseMode> = released.send(mode);
        }
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.close_with(CloseMode::Finish);
    }
}

impl fmt::Debug for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flow")
            .field("stats", &self.stats())
            .finish_non_exhaustive()
    }
}

/// Opens a flow to the next connected peer of `dialer`.
pub(super) async fn open(dialer: &Dialer, meta: FlowMeta) -> Result<Flow> {
    let mut selector = dialer.selector();
    let (slot, stream, sender) = loop {
        let (connection, slot) = selector.next().await?;
        match open_on_connection(&connection, &slot, &meta).await? {
            Some((stream, sender)) => break (slot, stream, sender),
            None => selector.wait_for_loss(&connection, &slot).await?,
        }
    };
    let shared = FlowShared::new(meta, Arc::clone(&slot), sender.clone());
    let (close_sender, released) = oneshot::channel();
    let task = run(
        Arc::clone(&shared),
        dialer.watch(&slot),
        (stream, sender),
        released,
    );
    dialer.shared().tasks.spawn(task);
    Ok(Flow::new(shared, close_sender))
}

/// Opens the flow on `connection`. Returns `None` if the connection is closed.
async fn open_on_connection(
    connection: &Connection,
    slot: &AddressSlot,
    meta: &FlowMeta,
) -> Result<Option<(SendHalf, DatagramSender)>> {
    let sender = DatagramSender::new(connection).ok_or(Error::DatagramsUnavailable)?;
    let stream = flow::open_stream(&sender, slot.path(), meta).await?;
    Ok(stream.map(|stream| (stream, sender)))
}

/// Runs the flow across reconnects until it is dropped, rejected, or reconnection is abandoned.
async fn run(
    shared: Arc<FlowShared>,
    mut watcher: SlotWatcher,
    mut current: (SendHalf, DatagramSender),
    mut released: oneshot::Receiver<CloseMode>,
) {
    loop {
        let (stream, sender) = &mut current;
        let mut unsent = [Bytes::new()];
        let result = tokio::select! {
            biased;
            mode = &mut released => Err(mode.unwrap_or(CloseMode::Finish)),
            served = flow::serve(stream, sender, &mut unsent) => Ok(served),
        };
        let connection = sender.connection().clone();
        match result {
            Err(mode) => {
                let (stream, sender) = current;
                return flow::end(mode, stream, &sender, unsent).await;
            }
            Ok(Err(SendError::Stopped(code))) => return shared.set_state(FlowState::Stopped(code)),
            Ok(_) => shared.set_state(FlowState::Reconnecting),
        }
        if let Some(records) = current.1.records() {
            shared.count_discarded(records);
        }
        let reopened = async {
            let mut connection = connection;
            loop {
                connection = watcher.next_after(&connection).await?;
                if let Some(current) =
                    open_on_connection(&connection, &shared.slot, &shared.meta).await?
                {
                    return Ok(current);
                }
            }
        };
        let reopened: Result<_> = tokio::select! {
            biased;
            _ = &mut released => return,
            reopened = reopened => reopened,
        };
        current = match reopened {
            Ok(current) => current,
            Err(Error::ConnectionLost(cause)) => {
                return shared.set_state(FlowState::Lost(cause));
            }
            Err(Error::DatagramsUnavailable) => {
                return shared.set_state(FlowState::NoDatagrams);
            }
            Err(_) => {
                return shared.set_state(FlowState::Lost(LossCause::PeerClosed(None)));
            }
        };
        shared.set_state(FlowState::Live(current.1.clone()));
    }
}
