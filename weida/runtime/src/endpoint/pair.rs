//! PAIR pattern: two endpoints that send one-way transfers to each other over one connection.
//!
//! The dialing end reconnects and has an outbox. The bound end has a path, and learns its peer from
//! the first transfer it receives. PAIR has no frames of its own: on the wire, each end is a puller
//! that also pushes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use weida_core::{Address, Error, LossCause, Result};

use super::Paired;
use crate::connection::{Connection, EncodedHead, StartError, start_stream};
use crate::cursor::RequestedReport;
use crate::dispatch::{
    EndpointHandler, EndpointReceiver, EndpointTable, PairSlot, PathRegistration, ServedConnection,
};
use crate::guard::RuntimeGuard;
use crate::link::SendHalf;
use crate::outbox::Outbox;
use crate::queue::EndpointQueue;
use crate::reconnect::PeerEvents;
use crate::slot::{ConnectionHook, Dialer, InstallFuture};
use crate::stats::ConnectionStats;
use crate::stream;
use crate::tls::ClientTls;
use crate::transfer::{IncomingTransfer, OutgoingTransfer, TransferMeta};

/// Internal state of a [`Paired`].
pub struct PairState {
    receiver: EndpointReceiver<IncomingTransfer>,
    end: PairSide,
    runtime: Arc<RuntimeGuard>,
}

enum PairSide {
    Dialing {
        outbox: Outbox,
        /// Whether `connect` has succeeded or is in progress.
        dialed: AtomicBool,
        path: OnceLock<Box<str>>,
    },
    Bound {
        registration: PathRegistration,
        slot: Arc<PairSlot>,
        /// Pre-encoded preamble and header for transfers without metadata.
        plain_head: EncodedHead,
    },
}

impl Paired {
    pub(crate) fn dialing(runtime: Arc<RuntimeGuard>, tls: ClientTls) -> Self {
        let receiver = EndpointReceiver::new(&runtime.shared);
        let inbox = PairInbox {
            queue: Arc::clone(&receiver.queue),
            registration: Mutex::default(),
        };
        let dialer = Dialer::new(&runtime.pool, tls, Some(Arc::new(inbox)));
        Self {
            state: Arc::new(PairState {
                end: PairSide::Dialing {
                    outbox: Outbox::new(dialer),
                    dialed: AtomicBool::new(false),
                    path: OnceLock::new(),
                },
                receiver,
                runtime,
            }),
        }
    }

    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
    ) -> Result<Self> {
        let receiver = EndpointReceiver::new(&runtime.shared);
        let slot = Arc::new(PairSlot::new(Arc::clone(&receiver.queue)));
        let registration = table.register(path, EndpointHandler::Pair(Arc::clone(&slot)))?;
        let plain_head = TransferMeta::default().frame(path, &RequestedReport::None)?;
        Ok(Self {
            state: Arc::new(PairState {
                receiver,
                end: PairSide::Bound {
                    registration,
                    slot,
                    plain_head,
                },
                runtime,
            }),
        })
    }

    fn dialer(&self) -> Option<&Dialer> {
        self.outbox().map(Outbox::dialer)
    }

    fn outbox(&self) -> Option<&Outbox> {
        match &self.state.end {
            PairSide::Dialing { outbox, .. } => Some(outbox),
            PairSide::Bound { .. } => None,
        }
    }

    /// Returns the path of this pair. It is empty on a dialing end that has never connected.
    pub fn path(&self) -> &str {
        match &self.state.end {
            PairSide::Dialing { path, .. } => path.get().map_or("", |path| path),
            PairSide::Bound { registration, .. } => registration.path(),
        }
    }

    /// Connects to the bound end at `url` and reconnects if the connection is lost.
    ///
    /// This sends no message, so the bound end cannot send until it has received a first transfer
    /// from this end. `Ok` also does not mean that the bound end is free. If it already has a peer,
    /// it rejects transfers, which [`Delivery::delivered`](crate::Delivery::delivered) reports as
    /// [`Error::Full`] unless the receipt arrives first.
    ///
    /// # Errors
    ///
    /// - [`Error::LimitExceeded`] if this end is already connected.
    /// - [`Error::Unsupported`] on a bound end.
    /// - [`Error::AlreadyRegistered`] if another endpoint with the same TLS configuration already
    ///   receives on this path and connection.
    /// - Otherwise the same as [`Peer::connect`](crate::Peer::connect). A failed call may be
    ///   retried.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the connection attempt.
    pub async fn connect(&self, url: &str) -> Result<()> {
        let (dialer, attempt) = self.start_attempt()?;
        dialer.connect(url).await?;
        attempt.succeed(url);
        Ok(())
    }

    /// Like [`connect`](Self::connect), but connects in the background. See
    /// [`Peer::connect_lazy`](crate::Peer::connect_lazy).
    ///
    /// # Errors
    ///
    /// Fails if `url` is invalid, or if this end is bound or already connected.
    pub fn connect_lazy(&self, url: &str) -> Result<()> {
        let (dialer, attempt) = self.start_attempt()?;
        dialer.connect_lazy(url)?;
        attempt.succeed(url);
        Ok(())
    }

    fn start_attempt(&self) -> Result<(&Dialer, ConnectGuard<'_>)> {
        let PairSide::Dialing {
            outbox,
            dialed,
            path,
        } = &self.state.end
        else {
            return Err(Error::Unsupported);
        };
        if dialed.swap(true, Ordering::AcqRel) {
            return Err(Error::LimitExceeded(None));
        }
        let attempt = ConnectGuard {
            dialed,
            path,
            failed: true,
        };
        Ok((outbox.dialer(), attempt))
    }

    /// Returns the number of connected peers: 0 or 1.
    pub fn peer_count(&self) -> usize {
        match &self.state.end {
            PairSide::Dialing { outbox, .. } => outbox.dialer().peer_count(),
            PairSide::Bound { slot, .. } => usize::from(slot.holder().is_some()),
        }
    }

    /// Returns statistics for the dialed connection. Always empty on a bound end.
    pub fn connection_stats(&self) -> Vec<ConnectionStats> {
        self.dialer().map_or_else(Vec::new, Dialer::stats)
    }

    /// Subscribes to connection events. Returns `None` on a bound end.
    pub fn events(&self) -> Option<PeerEvents> {
        self.dialer().map(Dialer::events)
    }

    /// Returns the number of messages that the outbox of a dialing end has discarded.
    pub fn dropped(&self) -> u64 {
        self.outbox().map_or(0, Outbox::dropped)
    }

    /// Returns the number of messages in the outbox of a dialing end.
    pub fn outbox_messages(&self) -> usize {
        self.outbox().map_or(0, |outbox| outbox.depth().0)
    }

    /// Returns the number of payload bytes in the outbox of a dialing end.
    pub fn outbox_bytes(&self) -> usize {
        self.outbox().map_or(0, |outbox| outbox.depth().1)
    }

    /// Opens a one-way transfer to the peer. Use this to stream a payload or to obtain a receipt.
    ///
    /// A dialing end waits like [`Peer::open`](crate::Peer::open). A bound end waits without a
    /// timeout until it has received a transfer from a peer. On a Unix socket, it then waits up to
    /// [`Limits::header_timeout_ms`](crate::Limits::header_timeout_ms) for the peer to open a spare
    /// ("parked") connection.
    ///
    /// # Errors
    ///
    /// On a dialing end, the same as [`Peer::open`](crate::Peer::open). On a bound end:
    ///
    /// - [`Error::LimitExceeded`] if the metadata exceeds a size limit.
    /// - [`Error::NoParkedConnection`] if a Unix socket peer opened no spare connection in time.
    /// - [`Error::ConnectionLost`] if the runtime has shut down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn open(&self, meta: TransferMeta) -> Result<OutgoingTransfer> {
        let (registration, slot) = match &self.state.end {
            PairSide::Dialing { outbox, .. } => {
                return stream::open_uni(outbox.dialer(), &meta).await;
            }
            PairSide::Bound {
                registration, slot, ..
            } => (registration, slot),
        };
        loop {
            let peer = self.wait_for_peer(slot).await?;
            let report = RequestedReport::tracked(&peer, &meta.report)?;
            let head = meta.frame(registration.path(), &report)?;
            if let Some(stream) = start_transfer(&peer, registration.path(), head, None).await? {
                return Ok(OutgoingTransfer::new(stream, peer, meta.trace, report));
            }
        }
    }

    /// Sends `body` as one message without waiting for its receipt.
    ///
    /// A dialing end behaves like [`Peer::send`](crate::Peer::send): it writes the message
    /// immediately if connected, and otherwise buffers it in the outbox. A bound end has no outbox
    /// and waits for its peer like [`Paired::open`].
    ///
    /// ```no_run
    /// # async fn f(pair: weida::patterns::Paired) -> weida::Result<()> {
    /// pair.send(b"ping").await?;
    /// let answer = pair.recv().await?.collect(64).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Peer::send`](crate::Peer::send) on a dialing end and [`Paired::open`] on a bound
    /// end. Also fails if the connection is lost during the write.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before the first byte is written, nothing is sent. After that,
    /// dropping it resets the transfer.
    pub async fn send(&self, body: impl AsRef<[u8]>) -> Result<()> {
        self.send_with(TransferMeta::default(), body).await
    }

    /// Like [`Paired::send`], with metadata.
    ///
    /// # Errors
    ///
    /// Same as [`Paired::send`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Paired::send`].
    pub async fn send_with(&self, meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<()> {
        let body = body.as_ref();
        let (registration, slot, plain_head) = match &self.state.end {
            PairSide::Dialing { outbox, .. } => return outbox.send(meta, body).await,
            PairSide::Bound {
                registration,
                slot,
                plain_head,
            } => (registration, slot, plain_head),
        };
        loop {
            let peer = self.wait_for_peer(slot).await?;
            let head = if meta.is_plain() {
                plain_head.clone()
            } else {
                meta.frame(
                    registration.path(),
                    &RequestedReport::untracked(&peer, &meta.report),
                )?
            };
            if let Some(stream) =
                start_transfer(&peer, registration.path(), head, Some(body)).await?
            {
                peer.track_receipt(stream);
                return Ok(());
            }
        }
    }

    /// Receives the next transfer from the peer.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`] if the runtime has shut down, or the cause if the dialing
    /// end has abandoned reconnection.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&self) -> Result<IncomingTransfer> {
        let receiver = &self.state.receiver;
        let Some(dialer) = self.dialer() else {
            return receiver.recv().await;
        };
        let queue = &receiver.queue;
        dialer.recv(|| queue.try_pop(), || queue.pop()).await
    }

    /// Waits until the bound end has a peer.
    async fn wait_for_peer(&self, slot: &PairSlot) -> Result<Connection> {
        if let Some(peer) = slot.holder() {
            return Ok(peer);
        }
        tokio::select! {
            biased;
            () = self.state.runtime.shared.stop.cancelled() => {
                Err(Error::ConnectionLost(LossCause::LocallyClosed))
            }
            peer = slot.wait_for_holder() => Ok(peer),
        }
    }
}

/// Starts a transfer from the bound end, and completes it if `body` is given. Returns `None` if the
/// connection was lost before the first byte.
async fn start_transfer(
    peer: &Connection,
    path: &str,
    head: EncodedHead,
    body: Option<&[u8]>,
) -> Result<Option<SendHalf>> {
    let exec = peer.exec();
    let mut deadline = None;
    loop {
        match start_stream(peer, path, head.clone(), body).await {
            Ok(stream) => return Ok(Some(stream)),
            Err(StartError::ConnectionLost) => return Ok(None),
            Err(StartError::Failed(Error::NoParkedConnection)) => {
                // The peer opens a new spare connection whenever one is used.
                let now = exec.now();
                let limit = peer.limits().header_timeout();
                let remaining = deadline
                    .get_or_insert(now + limit)
                    .saturating_duration_since(now);
                if exec
                    .timeout(remaining, peer.link().wait_for_parked())
                    .await
                    .is_none()
                {
                    return Err(Error::NoParkedConnection);
                }
            }
            Err(StartError::Failed(error)) => return Err(error),
        }
    }
}

/// Guard that allows another `connect` unless this attempt succeeds.
struct ConnectGuard<'a> {
    dialed: &'a AtomicBool,
    path: &'a OnceLock<Box<str>>,
    failed: bool,
}

impl ConnectGuard<'_> {
    fn succeed(mut self, url: &str) {
        self.failed = false;
        if let Ok(addr) = Address::parse(url) {
            self.path.get_or_init(|| addr.path().into());
        }
    }
}

impl Drop for ConnectGuard<'_> {
    fn drop(&mut self) {
        if self.failed {
            self.dialed.store(false, Ordering::Release);
        }
    }
}

/// Receive queue of a dialing end, registered at its path on the dialed connection.
struct PairInbox {
    queue: Arc<EndpointQueue<IncomingTransfer>>,
    registration: Mutex<Option<PathRegistration>>,
}

impl PairInbox {
    fn set_registration(&self, registration: Option<PathRegistration>) {
        *self.registration.lock() = registration;
    }
}

impl ConnectionHook for PairInbox {
    fn install<'a>(&'a self, connection: &'a ServedConnection, path: &'a str) -> InstallFuture<'a> {
        Box::pin(async move {
            connection.enable_reverse_streams().await?;
            let target = EndpointHandler::Puller(Arc::clone(&self.queue));
            let registration = connection.table().register_when_free(path, &target).await?;
            self.set_registration(Some(registration));
            Ok(())
        })
    }

    fn uninstall(&self, _connection: &Connection, _path: &str, _live: bool) {
        self.set_registration(None);
    }

    fn sends_filters(&self) -> bool {
        false
    }
}
