//! One live connection: its proved peer, its namespace, and what ends with it.
//!
//! A [`Connection`] is what every other part holds. It opens streams that
//! already carry their frame head and knows who the peer proved to be. Reading
//! what the peer sends is `inbound.rs`, what a head means `dispatch.rs`, how far
//! it got `phase.rs`, and why it ended `closing.rs`.
//!
//! ```text
//! greeting ──HELLO negotiated──▶ ready ──close or loss──▶ closed
//!     └───────────violation, timeout, loss──────────────────▲
//! ```
//!
//! Nothing of it survives the close: no session, no subscription, no counter.
//! `[weida S8-21]`

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use weida_core::{Error, PeerIdentity, Result};
use weida_protocol::Agreed;

use crate::cursor::Orders;
use crate::exec::poll_once;
use crate::flow::Flows;
use crate::listener::table::Table;
use crate::radio::{Newest, Outgoing};
use crate::sequence::{Sequence, numbers_messages};
use crate::shared::Shared;
use crate::stats::RemoteStats;
use crate::tls::PeerChain;
use crate::transfer::TransferMeta;

mod arrival;
mod backlog;
mod chunks;
pub(crate) mod closing;
mod control;
mod delivery;
pub(crate) mod dispatch;
pub(crate) mod halves;
pub(crate) mod head;
pub(crate) mod hello;
mod in_use;
mod inbound;
mod intake;
mod line;
pub(crate) mod link;
mod parking;
mod path_report;
mod phase;
mod proved;
mod receipts;

pub(crate) use arrival::Failure as ArrivalFailure;
pub(crate) use chunks::{shared_transfer, whole_transfer};
pub(crate) use closing::LocalClose;
pub(crate) use delivery::{Delivered, Offer};
pub(crate) use halves::{RecvFail, RecvHalf, SendFail, SendHalf};
pub(crate) use in_use::InUse;
use intake::Intake;
pub(crate) use link::{Gone, Link, OpenFail};
use path_report::PathReports;
pub(crate) use phase::Phase;
pub(crate) use proved::Proved;
pub(crate) use receipts::Receipts;

/// Identifies one connection of this process.
///
/// A serial the process gave the connection, never reused while it lives. It
/// tells connections apart without saying where they are or who is on them;
/// that is [`IncomingMeta::peer`](crate::IncomingMeta::peer).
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

/// A handle on one live connection; clones are the same connection.
#[derive(Clone)]
pub(crate) struct Connection(Arc<Inner>);

struct Inner {
    id: ConnectionId,
    link: Link,
    proved: Proved,
    shared: Arc<Shared>,
    /// The namespace this connection serves: a listener's, or the dialler's own
    /// (empty until a subscriber registers its path on it).
    table: Arc<Table>,
    established: Instant,
    agreed: OnceLock<Agreed>,
    /// Numbers both ways; unset without an ordering guarantee. `[weida GS-7]`
    sequence: OnceLock<Box<Sequence>>,
    /// Arrivals of the first moment, where their order matters.
    line: line::Line,
    /// Datagram flows; unset without the capability.
    flows: OnceLock<Box<Flows>>,
    /// The newest segments the peer sent; unset until it sends one.
    newest: OnceLock<Box<Newest>>,
    /// Segments sent to it; unset until there is one.
    outgoing: OnceLock<Box<Outgoing>>,
    /// Our own HELLO is written.
    greeted: AtomicBool,
    /// Both sides listed the same private capability.
    has_capability: AtomicBool,
    /// The log names a path where the peer subscribed for nothing.
    is_astray: AtomicBool,
    phase: watch::Sender<Phase>,
    /// Whatever waits to be delivered; closed when nothing more can come.
    undelivered: TaskTracker,
    local_close: OnceLock<LocalClose>,
    intake: Intake,
    receipts: Mutex<Receipts>,
    /// Streams in the application's hands.
    in_use: AtomicUsize,
    /// Reports ordered here and not answered yet.
    orders: Orders,
    /// What the peer says about the path; unset unless both sides report it.
    path_reports: OnceLock<Arc<PathReports>>,
}

impl Connection {
    /// Takes over an established link and starts serving it: HELLO
    /// goes out, arrivals are read. Returns before the peer's HELLO is in; see
    /// [`Connection::ready`].
    pub(crate) fn start(
        shared: &Arc<Shared>,
        link: Link,
        proved: Proved,
        table: Arc<Table>,
    ) -> Self {
        Self::start_greeting(shared, link, proved, table, None)
    }

    /// [`Connection::start`] where HELLO is on its way already.
    pub(crate) fn start_greeting(
        shared: &Arc<Shared>,
        link: Link,
        proved: Proved,
        table: Arc<Table>,
        begun: Option<hello::Begun>,
    ) -> Self {
        let limits = &shared.config.limits;
        let connection = Self(Arc::new(Inner {
            id: ConnectionId::next(),
            link,
            proved,
            shared: Arc::clone(shared),
            table,
            established: shared.exec.now(),
            agreed: OnceLock::new(),
            sequence: OnceLock::new(),
            flows: OnceLock::new(),
            newest: OnceLock::new(),
            outgoing: OnceLock::new(),
            line: line::Line::default(),
            greeted: AtomicBool::new(false),
            has_capability: AtomicBool::new(false),
            is_astray: AtomicBool::new(false),
            phase: watch::Sender::new(Phase::Greeting),
            undelivered: TaskTracker::new(),
            local_close: OnceLock::new(),
            intake: Intake::new(limits),
            receipts: Mutex::new(Receipts::new(
                limits.max_concurrent_uni_streams as usize
                    + limits.max_concurrent_bidi_streams as usize,
            )),
            in_use: AtomicUsize::new(0),
            orders: Orders::default(),
            path_reports: OnceLock::new(),
        }));
        shared.track(&connection);
        let on_quic = matches!(connection.0.link, Link::Quic(_));
        let mut serving = Box::pin(inbound::serve(connection.clone(), begun));
        // The peer's HELLO is often here already: then nobody is woken for it.
        if !on_quic || poll_once(serving.as_mut()).is_pending() {
            shared.tasks.spawn(serving);
        }
        connection
    }

    pub(crate) fn id(&self) -> ConnectionId {
        self.0.id
    }

    /// Whom the handshake proved; fixed for the connection's life.
    /// `[weida S8-5]`
    pub(crate) fn peer(&self) -> Option<PeerIdentity> {
        self.0.proved.peer
    }

    /// The certificate chain behind [`Connection::peer`].
    pub(crate) fn chain(&self) -> Option<PeerChain> {
        self.0.proved.chain.clone()
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.0.shared
    }

    /// The namespace served on this connection.
    pub(crate) fn table(&self) -> &Arc<Table> {
        &self.0.table
    }

    pub(crate) fn established(&self) -> Instant {
        self.0.established
    }

    /// What carries this connection.
    pub(crate) fn link(&self) -> &Link {
        &self.0.link
    }

    /// What may be read of arrivals nobody dispatched yet.
    fn intake(&self) -> &Intake {
        &self.0.intake
    }

    /// Counts payload that was read with its head.
    pub(crate) fn read_ahead(&self, bytes: usize) {
        self.0.intake.read_ahead(bytes);
    }

    /// Payload read ahead was consumed or dropped.
    pub(crate) fn consumed_ahead(&self, bytes: usize) {
        self.0.intake.consumed_ahead(bytes);
    }

    /// What HELLO settled; `None` before it did.
    pub(crate) fn agreed(&self) -> Option<&Agreed> {
        self.0.agreed.get()
    }

    /// The numbers of this connection, if an ordering guarantee was negotiated.
    pub(crate) fn sequence(&self) -> Option<&Sequence> {
        self.0.sequence.get().map(|sequence| &**sequence)
    }

    /// Whether arrivals are, or will be, numbered: what is agreed on is what is
    /// configured. `[weida GS-4]`
    fn orders_arrivals(&self) -> bool {
        numbers_messages(&self.0.shared.config.guarantees)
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

    /// The flows of this connection, if datagrams were agreed on.
    pub(crate) fn flows(&self) -> Option<&Flows> {
        self.0.flows.get().map(|flows| &**flows)
    }

    /// The newest segments the peer sent here.
    pub(crate) fn newest(&self) -> &Newest {
        let max = self.0.shared.config.limits.max_sequence_scopes;
        self.0.newest.get_or_init(|| Box::new(Newest::new(max)))
    }

    /// The segments sent to the peer here.
    pub(crate) fn outgoing(&self) -> &Outgoing {
        let max = self.0.shared.config.limits.max_sequence_scopes;
        self.0.outgoing.get_or_init(|| Box::new(Outgoing::new(max)))
    }

    /// Refuses a frame the peer would not read. `[wire 5.2]`
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`] when `header_bytes` passes the peer's cap,
    /// before anything is sent.
    pub(crate) fn check_header(&self, header_bytes: usize) -> Result<()> {
        match self.agreed() {
            Some(agreed) if header_bytes as u64 > agreed.send_max_header_bytes => {
                Err(Error::LimitExceeded(None))
            }
            Some(_) => Ok(()),
            None => Err(self.loss_error()),
        }
    }

    /// Opens a one-way stream, waiting for the peer's stream credit.
    ///
    /// Nothing is written: the peer learns of the stream from its first bytes,
    /// so the caller writes a whole frame head first.
    ///
    /// # Cancel safety
    ///
    /// Safe: dropping the wait opens nothing. `[weida FC-2, FC-5]`
    pub(crate) async fn open_uni(&self) -> Result<SendHalf> {
        let opened = self.0.link.open_uni().await;
        opened.map_err(|fail| self.open_error(fail))
    }

    /// Opens an exchange; see [`Connection::open_uni`].
    pub(crate) async fn open_bi(&self) -> Result<(SendHalf, RecvHalf)> {
        let opened = self.0.link.open_bi().await;
        opened.map_err(|fail| self.open_error(fail))
    }

    fn open_error(&self, fail: OpenFail) -> Error {
        match fail {
            OpenFail::Gone(gone) => self.send_error(SendFail::Lost(gone)),
            OpenFail::NoneParked => Error::NoParkedConnection,
        }
    }

    /// Sends one header-only frame on a stream of its own and finishes it.
    /// Returns the stream for whoever wants its receipt.
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`] for a header above the peer's cap; otherwise
    /// what ended the connection.
    pub(crate) async fn send_frame(&self, frame: head::Frame) -> Result<SendHalf> {
        self.check_header(frame.header_bytes())?;
        let mut stream = self.open_uni().await?;
        let written = stream.write_last(&mut [frame.into_bytes()]).await;
        written.map_err(|fail| self.send_error(fail))?;
        Ok(stream)
    }

    /// Keeps a finished stream so that a drain can wait for its receipt.
    /// `[weida DR-6]`
    pub(crate) fn park_receipt(&self, stream: SendHalf) {
        self.0
            .receipts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .park(stream);
    }

    /// Hands over every parked receipt, and how many were evicted unsettled.
    pub(crate) fn take_receipts(&self) -> (Vec<SendHalf>, u64) {
        self.0
            .receipts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }

    /// What this side ordered reports for. `[wire 14]`
    pub(crate) fn orders(&self) -> &Orders {
        &self.0.orders
    }

    /// Moves with every use of the link; unchanged means unused. Path reports
    /// are no use.
    pub(crate) fn activity(&self) -> u64 {
        let reports = self.path_reports().map_or(0, |reports| reports.traffic());
        self.0.link.activity().wrapping_sub(reports)
    }

    /// The peer's view of the path, when both sides report it. `[wire 8.8]`
    pub(crate) fn remote(&self) -> Option<RemoteStats> {
        self.path_reports()?.remote(self.0.shared.exec.now())
    }

    fn path_reports(&self) -> Option<&Arc<PathReports>> {
        self.0.path_reports.get()
    }

    /// Whether two handles are the same connection.
    pub(crate) fn is(&self, other: &Self) -> bool {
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
            .field("peer", &self.0.proved.peer)
            .finish_non_exhaustive()
    }
}

/// A handle that does not keep its connection.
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
