//! Establishes an outgoing connection: name resolution, the transport handshake and HELLO.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quinn::{ConnectionError, Endpoint};
use weida_core::{
    Address, EndpointAddr, Error, Fingerprint, InprocAddr, LossCause, Result, UnixAddr, codes,
};

use crate::connection::{CloseCause, Connection, Link, PeerAuth, halves};
use crate::listener::table::EndpointTable;
use crate::local::inproc::{self, InprocLink, LinkLimits};
use crate::local::unix;
use crate::network::NetworkSocket;
use crate::resolver::{Lookup, dial_in_order};
use crate::shared::RuntimeShared;
use crate::tls::{self, ClientTls, DialCrypto, DialTlsParams};
use crate::transport::{self, ConnectionSide};

/// An address to dial and its TLS configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DialTarget {
    pub(crate) addr: Address,
    pub(crate) tls: ClientTls,
}

impl DialTarget {
    /// Returns whether both targets have the same host, port, key and TLS configuration, ignoring
    /// the path. Always `false` for local addresses, which have no key.
    pub(crate) fn is_same_peer(&self, other: &Self) -> bool {
        match (&self.addr, &other.addr) {
            (Address::Quic(this), Address::Quic(that)) => {
                this.host == that.host
                    && this.port == that.port
                    && this.peer == that.peer
                    && self.tls == other.tls
            }
            _ => false,
        }
    }

    /// Returns whether [`DialTarget::wait_for_listener`] can detect that a listener has appeared.
    pub(crate) fn can_wait_for_listener(&self) -> bool {
        matches!(self.addr, Address::Inproc(_))
    }

    /// Waits until a listener is bound to an in-process address. Returns immediately for other
    /// transports.
    pub(crate) async fn wait_for_listener(&self) {
        if let Address::Inproc(addr) = &self.addr {
            inproc::wait_until_bound(&addr.bus).await;
        }
    }
}

/// Error from a connection attempt.
#[derive(Debug)]
pub(crate) enum DialFailure {
    /// One side could not load its TLS credentials. This is retryable, because a file that is being
    /// replaced can be incomplete for a moment.
    CredentialsUnavailable(Error),
    Failed(Error),
}

impl From<Error> for DialFailure {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<DialFailure> for Error {
    fn from(failure: DialFailure) -> Self {
        match failure {
            DialFailure::CredentialsUnavailable(error) | DialFailure::Failed(error) => error,
        }
    }
}

/// Connects to `target` and waits until HELLO is negotiated in both directions.
///
/// # Errors
///
/// Returns the error of the last address tried. An untrusted key fails immediately, without trying
/// further addresses.
///
/// # Cancel safety
///
/// Dropping the future aborts the attempt and closes the connection.
pub(crate) async fn dial(
    shared: &Arc<RuntimeShared>,
    target: &DialTarget,
    previous_key: Option<Fingerprint>,
) -> Result<Connection, DialFailure> {
    shared.config.check_guarantees()?;
    if shared.is_draining() {
        return Err(Error::ConnectionLost(LossCause::LocallyClosed).into());
    }
    // There is no fallback between transports.
    match &target.addr {
        Address::Quic(addr) => match dial_quic(shared, addr, &target.tls, previous_key).await {
            // The server was about to hand its socket over to a new process, so retry once.
            Err(DialFailure::Failed(Error::ConnectionLost(LossCause::PeerRestarting))) => {
                dial_quic(shared, addr, &target.tls, previous_key).await
            }
            result => result,
        },
        Address::Inproc(addr) => Ok(dial_inproc(shared, addr).await?),
        Address::Unix(addr) => Ok(dial_unix(shared, addr).await?),
        Address::Pipe(_) => Err(unsupported_transport(&target.addr).into()),
    }
}

/// Returns the error for an address whose transport is not supported.
pub(crate) fn unsupported_transport(addr: &Address) -> Error {
    Error::InvalidAddress(format!("\"{addr}\" uses an unsupported transport"))
}

async fn dial_quic(
    shared: &Arc<RuntimeShared>,
    addr: &EndpointAddr,
    client_tls: &ClientTls,
    previous_key: Option<Fingerprint>,
) -> Result<Connection, DialFailure> {
    let config = &shared.config;
    let EndpointAddr {
        host, port, peer, ..
    } = addr;
    let crypto = tls::client_crypto(DialTlsParams {
        tls: client_tls,
        address_key: *peer,
        previous_key,
    });
    let crypto = crypto.map_err(|error| match client_tls.trust.is_empty() {
        // An empty trust store is deliberate, so do not retry.
        true => DialFailure::Failed(error),
        false => DialFailure::CredentialsUnavailable(error),
    })?;
    let name = tls::server_name(host)?;
    let lookup = Lookup {
        resolver: &config.resolver,
        discovery: config.discovery,
        max_addresses: config.max_resolved_addresses,
    };
    let candidates = lookup.candidates(&shared.exec, host, *port).await?;
    let mut quic = quinn::ClientConfig::new(crypto.config.clone());
    quic.transport_config(transport::config(config, ConnectionSide::Client));
    let attempt = config.connect_attempt_timeout;
    let connection = dial_in_order(&shared.exec, &candidates, attempt, |address| {
        handshake(shared, &crypto, quic.clone(), address, name)
    })
    .await?;
    exchange_hello(shared, connection, &crypto).await
}

/// Connects to a listener on an in-process bus.
async fn dial_inproc(shared: &Arc<RuntimeShared>, addr: &InprocAddr) -> Result<Connection> {
    let Some(bus) = inproc::find(&addr.bus) else {
        let message = "no listener is bound to the in-process bus";
        return Err(io::Error::new(io::ErrorKind::ConnectionRefused, message).into());
    };
    let (client, server) = InprocLink::pair(
        LinkLimits::from_limits(&shared.config.limits),
        bus.link_limits(),
    );
    bus.admit(server)?;
    // In-process peers are anonymous.
    let anonymous = PeerAuth {
        peer: None,
        chain: None,
    };
    let connection = Connection::start(
        shared,
        Link::Inproc(client),
        anonymous,
        EndpointTable::for_dialed(),
    );
    wait_for_hello(&connection).await?;
    Ok(connection)
}

/// Connects to a listener on a Unix socket.
async fn dial_unix(shared: &Arc<RuntimeShared>, addr: &UnixAddr) -> Result<Connection> {
    let group = unix::dial(shared, addr).await?;
    let auth = PeerAuth::from_peer_credentials(group.peer());
    let connection =
        Connection::start(shared, Link::Unix(group), auth, EndpointTable::for_dialed());
    wait_for_hello(&connection).await?;
    Ok(connection)
}

/// Waits for HELLO. Dropping the future closes the connection.
async fn wait_for_hello(connection: &Connection) -> Result<()> {
    let mut guard = CloseOnDrop(Some(connection.clone()));
    let ready = connection.ready().await;
    guard.0 = None;
    ready
}

/// Performs the QUIC handshake with one address.
async fn handshake(
    shared: &Arc<RuntimeShared>,
    crypto: &DialCrypto,
    quic: quinn::ClientConfig,
    address: SocketAddr,
    name: &str,
) -> Result<quinn::Connection> {
    let endpoint = shared.sockets.endpoint(shared, address)?;
    let connecting = endpoint
        .connect_with(quic, address, name)
        .map_err(connect_error)?;
    connecting
        .await
        .map_err(|error| handshake_error(crypto, &error))
}

/// Exchanges HELLO on an established QUIC connection. With TLS 1.3 the server rejects a client
/// certificate only at this point, so a close here fails the dial.
async fn exchange_hello(
    shared: &Arc<RuntimeShared>,
    quic: quinn::Connection,
    crypto: &DialCrypto,
) -> Result<Connection, DialFailure> {
    let (peer, chain) = tls::authenticated_peer(&quic);
    let link = Link::Quic(quic);
    let connection = Connection::start(
        shared,
        link,
        PeerAuth { peer, chain },
        EndpointTable::for_dialed(),
    );
    if let Err(error) = wait_for_hello(&connection).await {
        let Some(CloseCause::Quic(reason)) = connection.link().close_cause() else {
            return Err(error.into());
        };
        let error = crypto.failure(&reason).unwrap_or(error);
        return Err(match tls::is_transient_failure(&reason) {
            true => DialFailure::CredentialsUnavailable(error),
            false => DialFailure::Failed(error),
        });
    }
    Ok(connection)
}

/// Closes the connection if the dial is cancelled.
struct CloseOnDrop(Option<Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(connection) = self.0.take() {
            connection.close(codes::SHUTDOWN, "connection attempt canceled");
        }
    }
}

fn handshake_error(crypto: &DialCrypto, error: &ConnectionError) -> Error {
    crypto
        .failure(error)
        .unwrap_or_else(|| crate::connection::closing::lost_before_fin(&error.clone().into(), None))
}

fn connect_error(error: quinn::ConnectError) -> Error {
    match error {
        quinn::ConnectError::EndpointStopping => Error::ConnectionLost(LossCause::LocallyClosed),
        quinn::ConnectError::InvalidServerName(_)
        | quinn::ConnectError::InvalidRemoteAddress(_) => Error::InvalidAddress(error.to_string()),
        quinn::ConnectError::CidsExhausted
        | quinn::ConnectError::NoDefaultClientConfig
        | quinn::ConnectError::UnsupportedVersion => Error::Transport(error.to_string()),
    }
}

/// The client UDP sockets of a runtime: one per address family, created on first use.
#[derive(Default)]
pub(crate) struct ClientSockets {
    open: Mutex<Sockets>,
}

#[derive(Default)]
struct Sockets {
    v4: Option<ClientEndpoint>,
    v6: Option<ClientEndpoint>,
    closed: bool,
}

#[derive(Clone)]
struct ClientEndpoint {
    endpoint: Endpoint,
    socket: NetworkSocket,
}

impl ClientSockets {
    fn lock(&self) -> MutexGuard<'_, Sockets> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn endpoint(&self, shared: &RuntimeShared, remote: SocketAddr) -> Result<Endpoint> {
        let mut sockets = self.lock();
        if sockets.closed {
            return Err(Error::ConnectionLost(LossCause::LocallyClosed));
        }
        let (slot, any) = if remote.is_ipv4() {
            (
                &mut sockets.v4,
                SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            )
        } else {
            (
                &mut sockets.v6,
                SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
            )
        };
        if let Some(client) = slot {
            return Ok(client.endpoint.clone());
        }
        let socket = shared.config.network.bind(&shared.exec, any)?;
        let endpoint = Endpoint::new_with_abstract_socket(
            socket.endpoint_config(None),
            None,
            socket.quinn(),
            shared.exec.quinn(),
        )?;
        *slot = Some(ClientEndpoint {
            endpoint: endpoint.clone(),
            socket,
        });
        Ok(endpoint)
    }

    fn all(&self) -> Vec<ClientEndpoint> {
        let sockets = self.lock();
        sockets.v4.iter().chain(&sockets.v6).cloned().collect()
    }

    /// Closes all dialed connections and rejects further dials.
    pub(crate) fn close_now(&self) {
        self.lock().closed = true;
        for client in self.all() {
            client
                .endpoint
                .close(halves::varint(codes::SHUTDOWN), b"runtime shut down");
        }
    }

    /// Closes all connections and waits until the endpoints are idle.
    pub(crate) async fn close_and_wait(&self) {
        self.close_now();
        for client in self.all() {
            client.endpoint.wait_idle().await;
        }
    }

    /// Closes the file descriptors, even if handles to the sockets still exist.
    pub(crate) fn free_ports(&self) {
        for client in self.all() {
            client.socket.close();
        }
    }
}

impl fmt::Debug for ClientSockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientSockets").finish_non_exhaustive()
    }
}
