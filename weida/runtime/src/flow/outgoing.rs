//! The sending half of a flow.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::oneshot;
use weida_core::{Error, LossCause, Result};

use super::buffer::DatagramQueue;
use super::sender::{DatagramError, DatagramSender};
use super::{FlowMeta, FlowStats};
use crate::connection::SendError;
use crate::connection::closing;
use crate::slot::AddressSlot;
use crate::stats::PathStats;

/// The sending half of a datagram flow.
///
/// A flow belongs to a dialed address rather than to a connection, and is reopened after a
/// reconnect. Datagrams sent while disconnected are dropped and counted, not queued. Dropping the
/// flow closes it. Keep the [`Peer`](crate::Peer) that opened the flow alive, because it owns the
/// address.
pub struct Flow {
    shared: Arc<FlowShared>,
    /// Tells the flow's task how to end the stream.
    release: Option<oneshot::Sender<CloseMode>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum CloseMode {
    /// Finish the stream.
    Finish,
    /// Reset the stream.
    Abort,
}

/// State shared between a [`Flow`] and its task.
pub(super) struct FlowShared {
    state: Mutex<FlowState>,
    pub(super) meta: FlowMeta,
    pub(super) slot: Arc<AddressSlot>,
    sent: AtomicU64,
    too_large: AtomicU64,
    discarded: AtomicU64,
    not_live: AtomicU64,
}

pub(super) enum FlowState {
    Live(DatagramSender),
    /// The connection was lost and is being reestablished.
    Reconnecting,
    /// The receiver stopped the flow with this code.
    Stopped(u64),
    /// Reconnection was abandoned, or the new connection does not support datagrams.
    Failed(FlowFailure),
}

#[derive(Clone)]
pub(super) enum FlowFailure {
    Lost(LossCause),
    NoDatagrams,
}

impl FlowShared {
    pub(super) fn new(meta: FlowMeta, slot: Arc<AddressSlot>, sender: DatagramSender) -> Arc<Self> {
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

    fn lock(&self) -> MutexGuard<'_, FlowState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_state(&self, state: FlowState) {
        *self.lock() = state;
    }

    /// Counts the unwritten records of a lost stream as discarded.
    pub(super) fn count_discarded(&self, records: &DatagramQueue) {
        records.close();
        while records.try_pop().is_some() {
            self.discarded.fetch_add(1, Ordering::Relaxed);
        }
        let (_, dropped) = records.counts();
        self.discarded.fetch_add(dropped, Ordering::Relaxed);
    }

    fn not_live(&self) -> Result<()> {
        self.not_live.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

impl Flow {
    pub(super) fn new(shared: Arc<FlowShared>, release: oneshot::Sender<CloseMode>) -> Self {
        Self {
            shared,
            release: Some(release),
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
        let sender = match &*shared.lock() {
            FlowState::Live(sender) => sender.clone(),
            FlowState::Reconnecting => return shared.not_live(),
            FlowState::Stopped(code) => {
                return Err(closing::send_error(SendError::Stopped(*code), None));
            }
            FlowState::Failed(FlowFailure::Lost(cause)) => {
                return Err(Error::ConnectionLost(cause.clone()));
            }
            FlowState::Failed(FlowFailure::NoDatagrams) => return Err(Error::DatagramsUnavailable),
        };
        match sender.send(payload.into()) {
            Ok(()) => {}
            Err(DatagramError::TooLarge { max }) => {
                shared.too_large.fetch_add(1, Ordering::Relaxed);
                return Err(Error::TooLarge { max });
            }
            Err(DatagramError::Unavailable) => return Err(Error::DatagramsUnavailable),
            Err(DatagramError::Closed) => return shared.not_live(),
        }
        shared.sent.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the largest payload that [`Flow::send`] currently accepts, or `None` if datagrams
    /// cannot be sent. On QUIC the value follows path MTU discovery.
    pub fn max_payload(&self) -> Option<usize> {
        match &*self.shared.lock() {
            FlowState::Live(sender) => sender.max_payload(),
            FlowState::Reconnecting | FlowState::Stopped(_) | FlowState::Failed(_) => None,
        }
    }

    /// Returns this flow's counters.
    pub fn stats(&self) -> FlowStats {
        let shared = &*self.shared;
        let pending_drops = match &*shared.lock() {
            FlowState::Live(sender) => sender.records().map_or(0, |buffer| buffer.counts().1),
            FlowState::Reconnecting | FlowState::Stopped(_) | FlowState::Failed(_) => 0,
        };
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
        match &*self.shared.lock() {
            FlowState::Live(sender) => sender.connection().link().stats().map(|stats| stats.path),
            FlowState::Reconnecting | FlowState::Stopped(_) | FlowState::Failed(_) => None,
        }
    }

    /// Closes the flow gracefully. This is equivalent to dropping it.
    pub fn close(mut self) {
        self.release_with(CloseMode::Finish);
    }

    /// Aborts the flow by resetting its stream.
    pub fn abort(mut self) {
        self.release_with(CloseMode::Abort);
    }

    fn release_with(&mut self, release: CloseMode) {
        if let Some(released) = self.release.take() {
            // The flow may have ended already.
            let _: std::result::Result<(), CloseMode> = released.send(release);
        }
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.release_with(CloseMode::Finish);
    }
}

impl fmt::Debug for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flow")
            .field("stats", &self.stats())
            .finish_non_exhaustive()
    }
}
