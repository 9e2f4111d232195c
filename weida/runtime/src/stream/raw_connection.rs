//! A single connection, for an application that decides by itself when to reconnect.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use weida_core::{Address, EndpointAddr, Error, LossCause, PeerIdentity, Result, codes};

use crate::access::AcceptedConnection;
use crate::budget::ByteBudget;
use crate::config::DialOptions;
use crate::connection::{Connection, ConnectionId};
use crate::credit::Meter;
use crate::cursor::RequestedReport;
use crate::dial::{DialTarget, TUNNEL_PEER};
use crate::guard::RuntimeGuard;
use crate::network::TunnelSocket;
use crate::peer_memory::Upload;
use crate::pubsub::budget_of;
use crate::quic_config;
use crate::quic_config::Handshake;
use crate::stats::TransportStats;
use crate::tls::ClientTls;
use crate::transfer::{IncomingTransfer, OutgoingTransfer, ReplyStream, TransferMeta};

/// How long a tunnel stays open after its connection, for the packet that closes it.
const TUNNEL_LINGER: Duration = Duration::from_secs(1);

/// One connection, which can carry requests to any path of its peer.
///
/// Unlike the connections of endpoints, it is not reestablished. Unless it is
/// [shared](crate::Runtime::dial_shared), it stays open until it is [closed](Self::close) or lost.
/// Clones refer to the same connection.
#[derive(Clone, Debug)]
pub struct RawConnection {
    connection: Connection,
    is_tunneled: bool,
}

impl RawConnection {
    pub(crate) async fn dial(
        runtime: &RuntimeGuard,
        addr: &EndpointAddr,
        tls: &ClientTls,
        options: &DialOptions,
        tunnel: Option<&quinn::Endpoint>,
    ) -> Result<Self> {
        runtime.shared.check_open()?;
        let limits = weida_core::Limits {
            keep_alive: options.keep_alive,
            idle_timeout: options.idle_timeout,
            ..runtime.shared.config.limits.clone()
        };
        let transport = quic_config::client(&limits, false, options.handshake);
        let connection = runtime
            .pool
            .connector
            .dial_quic(addr, tls, None, transport, tunnel)
            .await?;
        Ok(Self {
            connection: Connection::clone(&connection),
            is_tunneled: tunnel.is_some(),
        })
    }

    pub(crate) async fn dial_shared(
        runtime: &RuntimeGuard,
        addr: &EndpointAddr,
        tls: &ClientTls,
        handshake: Handshake,
    ) -> Result<Self> {
        runtime.shared.check_open()?;
        let config = &runtime.shared.config;
        let transport = quic_config::client(&config.limits, config.prompt_receipts, handshake);
        let target = DialTarget {
            addr: Address::Quic(addr.clone()),
            tls: tls.clone(),
            lane: 0,
        };
        let pool = &runtime.pool;
        let dial = || pool.connector.dial_quic(addr, tls, None, transport, None);
        let lease = pool.lease_with(&target, None, dial).await?;
        Ok(Self {
            connection: Connection::clone(lease.connection()),
            is_tunneled: false,
        })
    }

    pub(crate) async fn dial_tunnel(
        runtime: &RuntimeGuard,
        addr: &EndpointAddr,
        tls: &ClientTls,
        options: &DialOptions,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
    ) -> Result<Self> {
        let socket = TunnelSocket::new(TUNNEL_PEER);
        let mut tunnel = Box::pin(socket.open(TUNNEL_PEER)?.run(stream));
        let exec = runtime.shared.exec.clone();
        let endpoint = quinn::Endpoint::new_with_abstract_socket(
            quic_config::endpoint_config(None),
            None,
            socket,
            exec.quinn(),
        )?;
        let dialed = tokio::select! {
            biased;
            dialed = Self::dial(runtime, addr, tls, options, Some(&endpoint)) => dialed?,
            ended = &mut tunnel => {
                return Err(ended.map_or_else(Error::from, |()| Error::NotConnected));
            }
        };
        let connection = dialed.connection.clone();
        runtime.shared.tasks.spawn(async move {
            tokio::select! {
                _ = connection.closed() => drop(exec.timeout(TUNNEL_LINGER, tunnel).await),
                _ = &mut tunnel => connection.close(codes::SHUTDOWN, "the tunnel has ended"),
            }
        });
        Ok(dialed)
    }

    /// Returns the connection on which a transfer has arrived.
    pub fn of(transfer: &IncomingTransfer) -> Self {
        let connection = transfer.connection_handle().clone();
        Self {
            is_tunneled: connection
                .access()
                .is_some_and(AcceptedConnection::is_tunneled),
            connection,
        }
    }

    /// Returns the ID of the connection.
    pub fn id(&self) -> ConnectionId {
        self.connection.id()
    }

    /// Returns the authenticated peer, or `None` if it is anonymous.
    pub fn peer(&self) -> Option<PeerIdentity> {
        self.connection.peer()
    }

    /// Returns whether the peer announced this runtime's
    /// [`private_capability`](crate::RuntimeConfig::private_capability).
    pub fn has_capability(&self) -> bool {
        self.connection.shares_capability()
    }

    /// Counts a message that the application has read from a stream of its own protocol, for
    /// [`AcceptedConnection::messages_received`].
    pub fn count_message(&self) {
        self.connection.measure(Meter::count_message);
    }

    /// Returns whether the packets travel in a tunnel. For an accepted connection, this is known
    /// only if its listener has an [`AccessPolicy`](crate::AccessPolicy).
    pub fn is_tunneled(&self) -> bool {
        self.is_tunneled
    }

    /// Returns the flow-control window for all streams that the connection receives, in bytes.
    pub fn receive_window(&self) -> u64 {
        let configured = self.connection.limits().connection_receive_window;
        let access = self.connection.access();
        access.map_or(configured, AcceptedConnection::receive_window)
    }

    /// Records that the application divides the window among this many streams. If it grows with the
    /// traffic, it grows until each part is large enough for the line.
    pub fn set_window_shares(&self, streams: u64) {
        self.connection.measure(|meter| meter.set_shares(streams));
    }

    /// Asks for a window of at least `bytes`, which the connection gets when its account has room.
    pub fn request_window(&self, bytes: u64) {
        self.connection.measure(|meter| meter.request_window(bytes));
    }

    /// Returns an empty reservation for incomplete messages, if the connection has an account.
    pub fn upload(&self) -> Option<Box<dyn Upload>> {
        self.connection.memory().map(|memory| memory.upload())
    }

    /// Returns an empty budget for the messages that wait for one subscriber at this connection.
    pub fn subscriber_budget(&self) -> ByteBudget {
        budget_of(&self.connection)
    }

    /// Returns the QUIC statistics, or `None` on a local transport.
    pub fn stats(&self) -> Option<TransportStats> {
        self.connection.link().stats()
    }

    /// Opens an exchange at `path`, without metadata. At the peer's stream limit, this waits.
    ///
    /// # Errors
    ///
    /// Fails if the path is too long, or the connection has ended.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. A stream with a partly written header is reset.
    pub async fn open_bi(&self, path: &str) -> Result<(OutgoingTransfer, ReplyStream)> {
        let connection = &self.connection;
        let head = TransferMeta::default().frame(path, &RequestedReport::None)?;
        let (mut stream, recv) = connection.open_bi().await?;
        let reply = ReplyStream::new(recv, connection.clone());
        let written = stream.write_chunks(&mut [head.into_bytes()]).await;
        written.map_err(|error| connection.send_error(error))?;
        let request =
            OutgoingTransfer::new(stream, connection.clone(), None, RequestedReport::None);
        Ok((request, reply))
    }

    /// Closes the connection with one of the [`codes`] and a reason phrase.
    pub fn close(&self, code: u64, reason: &str) {
        self.connection.close(code, reason);
    }

    /// Returns whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        self.connection.link().is_closed()
    }

    /// Waits until the connection has ended.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn closed(&self) -> LossCause {
        self.connection.closed().await
    }
}
