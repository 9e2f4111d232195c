//! State of one established connection.
//!
//! A [`Connection`] is a shared handle that opens streams and exposes the authenticated peer.
//! `inbound.rs` accepts the peer's streams, `dispatch.rs` routes them by frame head, `phase.rs`
//! tracks the lifecycle, and `closing.rs` maps close codes to errors.
//!
//! ```text
//! Handshake ──HELLO negotiated──▶ Ready ──close or loss──▶ Closed
//!     └────────────violation, timeout, loss──────────────────▲
//! ```
//!
//! Subscriptions, sequence numbers and all other state end with the connection.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use weida_core::{Error, PeerIdentity, Result};
use weida_protocol::Agreed;

use crate::cursor::ReportRequests;
use crate::exec::poll_once;
use crate::flow::FlowTable;
use crate::listener::table::EndpointTable;
use crate::radio::{LatestSegments, OutgoingSegments};
use crate::sequence::{Sequencer, uses_sequence_numbers};
use crate::shared::RuntimeShared;
use crate::stats::RemoteStats;
use crate::tls::PeerChain;
use crate::transfer::TransferMeta;

mod backlog;
mod chunks;
pub(crate) mod closing;
mod control;
mod delivery;
pub(crate) mod dispatch;
mod dispatch_order;
pub(crate) mod halves;
pub(crate) mod head;
pub(crate) mod hello;
mod in_use;
mod inbound;
mod inbound_stream;
pub(crate) mod link;
mod parking;
mod path_report;
mod peer_auth;
mod phase;
mod read_limits;
mod receipts;

pub(crate) use chunks::{shared_transfer, whole_transfer};
pub(crate) use closing::LocalClose;
pub(crate) use delivery::{Offer, PendingDelivery};
pub(crate) use halves::{RecvError, RecvHalf, SendError, SendHalf};
pub(crate) use in_use::InUseGuard;
pub(crate) use inbound_stream::HeadError as ArrivalFailure;
pub(crate) use link::{CloseCause, Link, OpenError};
use path_report::PathReports;
pub(crate) use peer_auth::PeerAuth;
pub(crate) use phase::ConnectionPhase;
use read_limits::ReadLimits;
pub(crate) use receipts::PendingReceipts;

/// Process-wide unique identifier of a connection.
///
/// Identifiers are never reused within a process and carry no information about the peer. Use
/// [`IncomingMeta::peer`](crate::IncomingMeta::peer) for the peer's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(u64);

impl ConnectionId {
    pub(crate) fn next() -> Self {
        static SERIAL: AtomicU64 = AtomicU64::new(1);
        Self(SERIAL.fetch_add(1, Ordering::Relaxed))
    }
}

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A cloneable handle to a connection.
#[derive(Clone)]
pub(crate) struct Connection(Arc<Inner>);

struct Inner {
    id: ConnectionId,
    link: Link,
    auth: PeerAuth,
    shared: Arc<RuntimeShared>,
    /// Endpoints served on this connection: the listener's, or on a dialed connection its own
    /// table, which is empty until a subscriber registers a path.
    table: Arc<EndpointTable>,
    established: Instant,
    negotiated: OnceLock<Agreed>,
    /// Sequence number state for both directions. Set if an ordering guarantee was negotiated.
    sequence: OnceLock<Box<Sequencer>>,
    /// Keeps inbound streams in accept order while some of them cannot be dispatched yet.
    dispatch_order: dispatch_order::DispatchOrder,
    /// Datagram flows. Set if the datagram capability was negotiated.
    flows: OnceLock<Box<FlowTable>>,
    /// Latest segment numbers received. Allocated on first use.
    latest_segments: OnceLock<Box<LatestSegments>>,
    /// Segments sent to the peer. Allocated on first use.
    outgoing_segments: OnceLock<Box<OutgoingSegments>>,
    /// Whether the local HELLO has been written.
    hello_sent: AtomicBool,
    /// Whether both sides listed the same private capability.
    has_capability: AtomicBool,
    /// Whether a subscription to a path without a publisher has been logged.
    logged_missing_publisher: AtomicBool,
    phase: watch::Sender<ConnectionPhase>,
    /// Tasks that still deliver inbound messages. Closed when the accept loop ends.
    undelivered: TaskTracker,
    local_close: OnceLock<LocalClose>,
    read_limits: ReadLimits,
    receipts: Mutex<PendingReceipts>,
    /// Number of streams that the application holds.
    in_use: AtomicUsize,
    /// Requested reports whose CURSOR stream has not arrived yet.
    report_requests: ReportRequests,
    /// The peer's path statistics. Set if path reports were negotiated.
    path_reports: OnceLock<Arc<PathReports>>,
}

impl Connection {
    /// Starts serving an established link: sends HELLO and accepts streams. Does not wait for the
    /// peer's HELLO; see [`Connection::ready`].
    pub(crate) fn start(
        shared: &Arc<RuntimeShared>,
        link: Link,
        auth: PeerAuth,
        table: Arc<EndpointTable>,
    ) -> Self {
        Self::start_with_hello(shared, link, auth, table, None)
    }

    /// Like [`Connection::start`], but continues a HELLO that was already started.
    pub(crate) fn start_with_hello(
        shared: &Arc<RuntimeShared>,
        link: Link,
        auth: PeerAuth,
        table: Arc<EndpointTable>,
        pending_hello: Option<hello::PendingHello>,
    ) -> Self {
        let limits = &shared.config.limits;
        let connection = Self(Arc::new(Inner {
            id: ConnectionId::next(),
            link,
            auth,
            shared: Arc::clone(shared),
            table,
            established: shared.exec.now(),
            negotiated: OnceLock::new(),
            sequence: OnceLock::new(),
            flows: OnceLock::new(),
            latest_segments: OnceLock::new(),
            outgoing_segments: OnceLock::new(),
            dispatch_order: dispatch_order::DispatchOrder::default(),
            hello_sent: AtomicBool::new(false),
            has_capability: AtomicBool::new(false),
            logged_missing_publisher: AtomicBool::new(false),
            phase: watch::Sender::new(ConnectionPhase::Handshake),
            undelivered: TaskTracker::new(),
            local_close: OnceLock::new(),
            read_limits: ReadLimits::new(limits),
            receipts: Mutex::new(PendingReceipts::new(
                limits.max_concurrent_uni_streams as usize
                    + limits.max_concurrent_bidi_streams as usize,
            )),
            in_use: AtomicUsize::new(0),
            report_requests: ReportRequests::default(),
            path_reports: OnceLock::new(),
        }));
        shared.track(&connection);
        let on_quic = matches!(connection.0.link, Link::Quic(_));
        let mut serving = Box::pin(inbound::serve(connection.clone(), pending_hello));
        // The peer's HELLO has often arrived already, so polling once here avoids a task wakeup.
        if !on_quic || poll_once(serving.as_mut()).is_pending() {
            shared.tasks.spawn(serving);
        }
        connection
    }

    pub(crate) fn id(&self) -> ConnectionId {
        self.0.id
    }

    /// Returns the authenticated peer, which never changes during the connection.
    pub(crate) fn peer(&self) -> Option<PeerIdentity> {
        self.0.auth.peer
    }

    /// Returns the certificate chain of [`Connection::peer`].
    pub(crate) fn chain(&self) -> Option<PeerChain> {
        self.0.auth.chain.clone()
    }

    pub(crate) fn shared(&self) -> &Arc<RuntimeShared> {
        &self.0.shared
    }

    /// Returns the endpoints served on this connection.
    pub(crate) fn table(&self) -> &Arc<EndpointTable> {
        &self.0.table
    }

    pub(crate) fn established(&self) -> Instant {
        self.0.established
    }

    /// Returns the underlying transport.
    pub(crate) fn link(&self) -> &Link {
        &self.0.link
    }

    fn read_limits(&self) -> &ReadLimits {
        &self.0.read_limits
    }

    /// Records payload bytes that were read together with a frame head.
    pub(crate) fn read_ahead(&self, bytes: usize) {
        self.0.read_limits.read_ahead(bytes);
    }

    /// Records that read-ahead bytes were consumed or dropped.
    pub(crate) fn consumed_ahead(&self, bytes: usize) {
        self.0.read_limits.consumed_ahead(bytes);
    }

    /// Returns the negotiated parameters, or `None` before the peer's HELLO.
    pub(crate) fn negotiated(&self) -> Option<&Agreed> {
        self.0.negotiated.get()
    }

    /// Returns the sequence number state, if an ordering guarantee was negotiated.
    pub(crate) fn sequence(&self) -> Option<&Sequencer> {
        self.0.sequence.get().map(|sequence| &**sequence)
    }

    /// Returns whether inbound messages are numbered. This is valid before HELLO too, because
    /// negotiation either yields the configured guarantees or fails.
    fn is_sequenced(&self) -> bool {
        uses_sequence_numbers(&self.0.shared.config.guarantees)
    }

    /// Returns whether both sides listed the same private capability in their HELLO.
    pub(crate) fn has_capability(&self) -> bool {
        self.0.has_capability.load(Ordering::Acquire)
    }

    /// Fails with [`Error::Unsupported`] if `meta` needs a capability that the peer lacks.
    pub(crate) fn check_capability(&self, meta: &TransferMeta) -> Result<()> {
        if meta.needs_capability && !self.has_capability() {
            return Err(Error::Unsupported);
        }
        Ok(())
    }

    /// Returns the flow table, if datagrams were negotiated.
    pub(crate) fn flows(&self) -> Option<&FlowTable> {
        self.0.flows.get().map(|flows| &**flows)
    }

    /// Returns the latest segment numbers received on this connection.
    pub(crate) fn latest_segments(&self) -> &LatestSegments {
        let max = self.0.shared.config.limits.max_sequence_scopes;
        self.0
            .latest_segments
            .get_or_init(|| Box::new(LatestSegments::new(max)))
    }

    /// Returns the segments sent on this connection.
    pub(crate) fn outgoing_segments(&self) -> &OutgoingSegments {
        let max = self.0.shared.config.limits.max_sequence_scopes;
        self.0
            .outgoing_segments
            .get_or_init(|| Box::new(OutgoingSegments::new(max)))
    }

    /// Checks a header size against the peer's limit.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if `header_bytes` exceeds the limit.
    pub(crate) fn check_header(&self, header_bytes: usize) -> Result<()> {
        match self.negotiated() {
            Some(negotiated) if header_bytes as u64 > negotiated.send_max_header_bytes => {
                Err(Error::LimitExceeded(None))
            }
            Some(_) => Ok(()),
            None => Err(self.loss_error()),
        }
    }

    /// Opens a unidirectional stream, waiting for stream credit if necessary.
    ///
    /// The peer sees the stream only once data is written. The caller must write a complete frame
    /// head first.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn open_uni(&self) -> Result<SendHalf> {
        let opened = self.0.link.open_uni().await;
        opened.map_err(|error| self.open_error(error))
    }

    /// Opens a bidirectional stream. See [`Connection::open_uni`].
    pub(crate) async fn open_bi(&self) -> Result<(SendHalf, RecvHalf)> {
        let opened = self.0.link.open_bi().await;
        opened.map_err(|error| self.open_error(error))
    }

    fn open_error(&self, error: OpenError) -> Error {
        match error {
            OpenError::Closed(gone) => self.send_error(SendError::Lost(gone)),
            OpenError::NoParkedConnection => Error::NoParkedConnection,
        }
    }

    /// Sends a header-only frame on a new stream and finishes it. Returns the stream so that the
    /// caller can wait for its receipt.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if the header exceeds the peer's limit, or the connection
    /// error.
    pub(crate) async fn send_frame(&self, frame: head::EncodedHead) -> Result<SendHalf> {
        self.check_header(frame.header_bytes())?;
        let mut stream = self.open_uni().await?;
        let written = stream.write_last(&mut [frame.into_bytes()]).await;
        written.map_err(|error| self.send_error(error))?;
        Ok(stream)
    }

    /// Stores a finished stream so that a drain can wait for its receipt.
    pub(crate) fn track_receipt(&self, stream: SendHalf) {
        self.0
            .receipts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(stream);
    }

    /// Removes and returns the unacknowledged streams, and the number evicted earlier.
    pub(crate) fn take_receipts(&self) -> (Vec<SendHalf>, u64) {
        self.0
            .receipts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }

    /// Returns the reports requested on this connection.
    pub(crate) fn report_requests(&self) -> &ReportRequests {
        &self.0.report_requests
    }

    /// Returns a counter that changes with any traffic other than path reports.
    pub(crate) fn activity(&self) -> u64 {
        let reports = self.path_reports().map_or(0, |reports| reports.traffic());
        self.0.link.activity().wrapping_sub(reports)
    }

    /// Returns the peer's path statistics, if path reports were negotiated.
    pub(crate) fn remote(&self) -> Option<RemoteStats> {
        self.path_reports()?.remote(self.0.shared.exec.now())
    }

    fn path_reports(&self) -> Option<&Arc<PathReports>> {
        self.0.path_reports.get()
    }

    /// Returns whether both handles refer to the same connection.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn downgrade(&self) -> WeakConnection {
        WeakConnection(Arc::downgrade(&self.0))
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("id", &self.0.id)
            .field("peer", &self.0.auth.peer)
            .finish_non_exhaustive()
    }
}

/// A handle that does not keep its connection alive.
#[derive(Clone)]
pub(crate) struct WeakConnection(std::sync::Weak<Inner>);

impl WeakConnection {
    pub(crate) fn upgrade(&self) -> Option<Connection> {
        self.0.upgrade().map(Connection)
    }
}

impl fmt::Debug for WeakConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WeakConnection").finish_non_exhaustive()
    }
}
