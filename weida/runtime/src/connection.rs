//! State of one established connection.
//!
//! A [`Connection`] is a shared handle that opens streams and exposes the authenticated peer.
//! `hello.rs` negotiates it, `phase.rs` tracks its lifecycle, and `closing.rs` maps close codes to
//! errors. The `dispatch` module handles the streams that the peer opens.
//!
//! ```text
//! Handshake ──HELLO negotiated──▶ Ready ──close or loss──▶ Closed
//!     └────────────violation, timeout, loss──────────────────▲
//! ```
//!
//! Subscriptions, sequence numbers and all other state end with the connection.
//!
//! The fields and submodules use these terms of the wire protocol:
//!
//! - A *receipt* confirms that the peer's transport has a whole stream
//!   (`docs/internals/wire-protocol.md#dispatch`).
//! - A *report* tells a sender, on a CURSOR stream, how far the receiver has processed a message
//!   (`docs/internals/wire-protocol.md#cursors`).
//! - A *flow* is a sequence of datagrams (`docs/internals/wire-protocol.md#flows-and-datagrams`).
//! - A *segment* is live data that the next segment makes obsolete
//!   (`docs/internals/wire-protocol.md#segments`).
//! - A *parked connection* is a spare Unix socket on which a server can open a stream to its client
//!   (`docs/internals/wire-protocol.md#local-transports`).
//! - A *path report* has statistics of the network path (`docs/internals/wire-protocol.md#report`),
//!   which `PathEstimate` also describes. Otherwise a *path* names an endpoint, such as `/echo`.

use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use weida_core::{Error, Limits, PeerIdentity, Result};
use weida_protocol::Agreed;

use crate::access::AcceptedConnection;
use crate::credit::Meter;
use crate::exec::Exec;
use crate::link::{Link, OpenError, RecvHalf, SendError, SendHalf, SendQueue};
use crate::peer_memory::PeerMemory;
use crate::shared::RuntimeShared;
use crate::stats::RemoteStats;
use crate::tls::PeerChain;

mod ack_delay;
mod chunks;
pub(crate) mod closing;
pub(crate) mod control;
mod counters;
mod datagram_queue;
mod flow_table;
mod head;
pub(crate) mod hello;
mod in_use;
mod latest_segments;
mod parking;
pub(crate) mod path_report;
mod peer_auth;
mod phase;
mod read_limits;
mod receipts;
mod report_requests;
mod start;

use ack_delay::AckDelayEstimator;
pub(crate) use ack_delay::PathEstimate;
pub(crate) use chunks::{shared_transfer, whole_transfer};
use closing::LocalClose;
pub(crate) use counters::{SequenceCounters, uses_sequence_numbers};
pub(crate) use datagram_queue::DatagramQueue;
pub(crate) use flow_table::{FlowPermit, FlowTable, RegisterError};
pub(crate) use head::{EncodedHead, HeadError, HeadReader, ParseResult, ReplyHead, read_reply};
pub(crate) use hello::PendingHello;
pub(crate) use in_use::InUseGuard;
use latest_segments::LatestSegments;
use path_report::PathReports;
pub(crate) use peer_auth::PeerAuth;
use phase::ConnectionPhase;
use read_limits::ReadLimits;
use receipts::PendingReceipts;
pub(crate) use report_requests::ReportRequest;
use report_requests::ReportRequests;
pub(crate) use start::{StartError, start_stream};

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
    established: Instant,
    negotiated: OnceLock<Agreed>,
    /// Sequence numbers for outgoing messages, by endpoint path. Set if an ordering guarantee was
    /// negotiated.
    counters: OnceLock<Box<Mutex<SequenceCounters>>>,
    ack_delay: AckDelayEstimator,
    /// Datagram flows. Set if the datagram capability was negotiated.
    flows: OnceLock<Box<FlowTable>>,
    /// Latest segment numbers received. Allocated on first use.
    latest_segments: OnceLock<Box<LatestSegments>>,
    /// Whether the local HELLO has been written.
    hello_sent: AtomicBool,
    /// Whether both sides listed the same application-defined capability code
    /// (`RuntimeConfig::private_capability`) in their HELLO.
    shares_capability: AtomicBool,
    /// Whether the peer listed the capability of a gateway in its HELLO.
    is_peer_gateway: AtomicBool,
    /// Whether a queue consumer has subscribed on this connection.
    has_queue_consumer: AtomicBool,
    phase: watch::Sender<ConnectionPhase>,
    local_close: OnceLock<LocalClose>,
    read_limits: ReadLimits,
    /// Held by a sender while the connection's flow control may block it. See `start.rs`.
    write_turn: tokio::sync::Mutex<()>,
    /// Set on QUIC.
    send_queue: Option<Arc<SendQueue>>,
    receipts: Mutex<PendingReceipts>,
    /// Number of streams that the application holds.
    in_use: AtomicUsize,
    /// Requested reports whose CURSOR stream has not arrived yet.
    report_requests: ReportRequests,
    /// The peer's network path statistics. Set if path reports were negotiated.
    path_reports: OnceLock<Arc<PathReports>>,
}

impl Connection {
    pub(crate) fn new(shared: &Arc<RuntimeShared>, link: Link, auth: PeerAuth) -> Self {
        let limits = &shared.config.limits;
        let send_queue = match &link {
            Link::Quic(quic) => Some(SendQueue::new(quic, shared)),
            Link::Inproc(_) | Link::Unix(_) => None,
        };
        Self(Arc::new(Inner {
            id: ConnectionId::next(),
            link,
            auth,
            shared: Arc::clone(shared),
            established: shared.exec.now(),
            negotiated: OnceLock::new(),
            counters: OnceLock::new(),
            ack_delay: AckDelayEstimator::default(),
            flows: OnceLock::new(),
            latest_segments: OnceLock::new(),
            hello_sent: AtomicBool::new(false),
            shares_capability: AtomicBool::new(false),
            is_peer_gateway: AtomicBool::new(false),
            has_queue_consumer: AtomicBool::new(false),
            phase: watch::Sender::new(ConnectionPhase::Handshake),
            local_close: OnceLock::new(),
            read_limits: ReadLimits::new(limits),
            write_turn: tokio::sync::Mutex::default(),
            send_queue,
            receipts: Mutex::new(PendingReceipts::new(
                limits.max_concurrent_uni_streams as usize
                    + limits.max_concurrent_bidi_streams as usize,
            )),
            in_use: AtomicUsize::new(0),
            report_requests: ReportRequests::default(),
            path_reports: OnceLock::new(),
        }))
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

    /// Returns the access policy's handle, if a policy controls this connection.
    pub(crate) fn access(&self) -> Option<&AcceptedConnection> {
        self.0.auth.access.as_ref()
    }

    /// Returns the account that the access policy has given the connection.
    pub(crate) fn memory(&self) -> Option<&Arc<dyn PeerMemory>> {
        self.access()?.memory()
    }

    /// Reports traffic to the task that adjusts the credit, if the connection has one.
    pub(crate) fn measure(&self, count: impl FnOnce(&Meter)) {
        if let Some(access) = self.access() {
            count(access.meter());
        }
    }

    /// See [`AcceptedConnection::report_starvation`].
    pub(crate) fn report_starvation(&self) {
        if let Some(access) = self.access() {
            access.report_starvation();
        }
    }

    /// Returns whether the current trust still accepts the peer.
    pub(crate) fn is_trusted(&self) -> bool {
        match (&self.0.auth.trust, &self.0.link) {
            (Some(trust), Link::Quic(quic)) => trust.is_trusted(quic),
            _ => true,
        }
    }

    pub(crate) fn shared(&self) -> &Arc<RuntimeShared> {
        &self.0.shared
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.0.shared.config.limits
    }

    pub(crate) fn exec(&self) -> &Exec {
        &self.0.shared.exec
    }

    pub(crate) fn established(&self) -> Instant {
        self.0.established
    }

    /// Returns the underlying transport.
    pub(crate) fn link(&self) -> &Link {
        &self.0.link
    }

    pub(crate) fn read_limits(&self) -> &ReadLimits {
        &self.0.read_limits
    }

    /// Returns the negotiated parameters, or `None` before the peer's HELLO.
    pub(crate) fn negotiated(&self) -> Option<&Agreed> {
        self.0.negotiated.get()
    }

    /// Returns whether outgoing one-way messages get a sequence number.
    pub(crate) fn assigns_sequence_numbers(&self) -> bool {
        self.0.counters.get().is_some()
    }

    /// Returns the estimator for the time that the peer takes to acknowledge a finished segment.
    pub(crate) fn ack_delay(&self) -> &AckDelayEstimator {
        &self.0.ack_delay
    }

    /// Returns whether both sides listed the same application-defined capability code
    /// (`RuntimeConfig::private_capability`) in their HELLO.
    pub(crate) fn shares_capability(&self) -> bool {
        self.0.shares_capability.load(Ordering::Acquire)
    }

    /// Returns whether the peer listed the capability of a gateway in its HELLO.
    pub(crate) fn is_peer_gateway(&self) -> bool {
        self.0.is_peer_gateway.load(Ordering::Acquire)
    }

    /// Returns whether a stream is exempt from the header timeout, because its sender waits for a
    /// report.
    pub(crate) fn waits_for_heads(&self) -> bool {
        self.shares_capability() || self.0.has_queue_consumer.load(Ordering::Acquire)
    }

    /// Records that a queue sends its messages on this connection.
    pub(crate) fn set_queue_consumer(&self) {
        self.0.has_queue_consumer.store(true, Ordering::Release);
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
    /// head (preamble and header) first.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn open_uni(&self) -> Result<SendHalf> {
        let opened = self.0.link.open_uni().await;
        let stream = opened.map_err(|error| self.open_error(error))?;
        Ok(stream.with_queue(self.0.send_queue.clone()))
    }

    /// Opens a bidirectional stream. See [`Connection::open_uni`].
    pub(crate) async fn open_bi(&self) -> Result<(SendHalf, RecvHalf)> {
        let opened = self.0.link.open_bi().await;
        opened.map_err(|error| self.open_error(error))
    }

    fn open_error(&self, error: OpenError) -> Error {
        match error {
            OpenError::Closed(cause) => self.send_error(SendError::Lost(cause)),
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
    pub(crate) async fn send_frame(&self, frame: EncodedHead) -> Result<SendHalf> {
        self.check_header(frame.header_bytes())?;
        let mut stream = self.open_uni().await?;
        let written = stream.write_last(&mut [frame.into_bytes()]).await;
        written.map_err(|error| self.send_error(error))?;
        Ok(stream)
    }

    /// Stores a finished stream so that a drain can wait for its receipt.
    pub(crate) fn track_receipt(&self, stream: SendHalf) {
        self.0.receipts.lock().push(stream);
    }

    /// Waits until the streams that are tracked now have been acknowledged or have failed.
    pub(crate) async fn wait_for_receipts(&self) {
        let receipts = self.0.receipts.lock().watch();
        for receipt in receipts {
            receipt.await;
        }
    }

    /// Removes and returns the unacknowledged streams, and the number evicted earlier.
    pub(crate) fn take_receipts(&self) -> (Vec<SendHalf>, u64) {
        self.0.receipts.lock().take()
    }

    /// Returns the reports requested on this connection.
    pub(crate) fn report_requests(&self) -> &ReportRequests {
        &self.0.report_requests
    }

    /// Runs `future` until a whole `period` passes in which almost nothing arrives on the
    /// connection. On a slow line, a stream may wait behind others for any time.
    pub(crate) async fn unless_stalled<T>(
        &self,
        period: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        /// Keep-alives and acknowledgements stay below this.
        const MIN_PROGRESS_BYTES: u64 = 4 << 10;

        let mut future = pin!(future);
        loop {
            let before = self.link().bytes_received();
            let output = self.exec().timeout(period, future.as_mut()).await;
            if output.is_some() || self.link().bytes_received() - before < MIN_PROGRESS_BYTES {
                return output;
            }
        }
    }

    /// Returns a counter that changes with any traffic other than path reports.
    pub(crate) fn activity_counter(&self) -> u64 {
        let reports = self.path_reports().map_or(0, |reports| reports.traffic());
        self.0.link.activity().wrapping_sub(reports)
    }

    /// Returns the peer's network path statistics, if path reports were negotiated.
    pub(crate) fn remote_stats(&self) -> Option<RemoteStats> {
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
