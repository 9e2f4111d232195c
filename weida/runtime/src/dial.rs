//! Establishes an outgoing connection: name resolution, the transport handshake and HELLO.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::{ConnectionError, Endpoint};
use weida_core::{
    Address, EndpointAddr, Error, Fingerprint, InprocAddr, LossCause, Result, UnixAddr, codes,
};

use crate::connection::{Connection, PeerAuth, closing};
use crate::dispatch::{ConnectionRegistry, EndpointTable, ServedConnection};
use crate::link::inproc::{self, InprocLink, LinkLimits};
use crate::link::{CloseCause, Link, unix, varint};
use crate::network::NetworkSocket;
use crate::quic_config::{self, Handshake};
use crate::resolver::{Lookup, race_addresses};
use crate::shared::RuntimeShared;
use crate::tls::{self, ClientTls, DialCrypto, DialTlsParams, TrustCheck};

/// The address that quinn uses for the far end of a dialed tunnel. No packet is sent to it.
pub(crate) const TUNNEL_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// An address to dial and its TLS configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DialTarget {
    pub(crate) addr: Address,
    pub(crate) tls: ClientTls,
    /// Tells apart several connections to one address. See [`Lane`](crate::pool::Lane).
    pub(crate) lane: usize,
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

/// Establishes the outgoing connections of one runtime.
pub(crate) struct Connector {
    connections: Arc<ConnectionRegistry>,
    pub(crate) sockets: ClientSockets,
}

impl Connector {
    pub(crate) fn new(connections: &Arc<ConnectionRegistry>) -> Self {
        Self {
            connections: Arc::clone(connections),
            sockets: ClientSockets::default(),
        }
    }

    pub(crate) fn shared(&self) -> &Arc<RuntimeShared> {
        &self.connections.shared
    }

    /// Connects to `target` and waits until HELLO is negotiated in both directions.
    ///
    /// # Errors
    ///
    /// Returns the error of the last address tried. An untrusted key fails immediately, without
    /// trying further addresses.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the attempt and closes the connection.
    pub(crate) async fn dial(
        &self,
        target: &DialTarget,
        previous_key: Option<Fingerprint>,
    ) -> Result<ServedConnection, DialFailure> {
        self.shared().check_open()?;
        // There is no fallback between transports.
        match &target.addr {
            Address::Quic(addr) => {
                let config = &self.shared().config;
                let dial = || {
                    let transport = quic_config::client(
                        &config.limits,
                        config.prompt_receipts,
                        Handshake::Repeated,
                    );
                    self.dial_quic(addr, &target.tls, previous_key, transport, None)
                };
                match dial().await {
                    // The server was about to hand its socket over to a new process, so retry once.
                    Err(DialFailure::Failed(Error::ConnectionLost(LossCause::PeerRestarting))) => {
                        dial().await
                    }
                    result => result,
                }
            }
            Address::Inproc(addr) => Ok(self.dial_inproc(addr).await?),
            Address::Unix(addr) => Ok(self.dial_unix(addr).await?),
            Address::Pipe(_) => {
                let message = format!("\"{}\" uses an unsupported transport", target.addr);
                Err(Error::InvalidAddress(message).into())
            }
        }
    }

    /// Connects over UDP, or through the endpoint of a `tunnel`, whose peer is at [`TUNNEL_PEER`].
    pub(crate) async fn dial_quic(
        &self,
        addr: &EndpointAddr,
        client_tls: &ClientTls,
        previous_key: Option<Fingerprint>,
        transport: Arc<quinn::TransportConfig>,
        tunnel: Option<&Endpoint>,
    ) -> Result<ServedConnection, DialFailure> {
        let config = &self.shared().config;
        let EndpointAddr {
            host, port, peer, ..
        } = addr;
        let crypto = tls::client_crypto(DialTlsParams {
            tls: client_tls,
            address_key: *peer,
            previous_key,
        });
        let crypto = crypto.map_err(|error| {
            if client_tls.trust.is_empty() {
                // An empty trust store is deliberate, so do not retry.
                DialFailure::Failed(error)
            } else {
                DialFailure::CredentialsUnavailable(error)
            }
        })?;
        let name = tls::server_name(host)?;
        let lookup = Lookup {
            resolver: &config.resolver,
            discovery: config.discovery,
            max_addresses: config.max_resolved_addresses,
        };
        let candidates = match tunnel {
            Some(_) => vec![TUNNEL_PEER],
            None => lookup.candidates(&self.shared().exec, host, *port).await?,
        };
        let mut quic = quinn::ClientConfig::new(crypto.config.clone());
        quic.transport_config(transport);
        let attempt = config.connect_attempt_timeout;
        let connection = race_addresses(&self.shared().exec, &candidates, attempt, |address| {
            self.handshake(&crypto, quic.clone(), address, name, tunnel)
        })
        .await?;
        // A key in the address does not depend on the trust.
        let trust = if peer.is_none() {
            TrustCheck::for_server(&client_tls.trust, name)
        } else {
            None
        };
        self.exchange_hello(connection, &crypto, trust).await
    }

    /// Connects to a listener at a `weida+inproc://` address.
    async fn dial_inproc(&self, addr: &InprocAddr) -> Result<ServedConnection> {
        let Some(bus) = inproc::find(&addr.bus) else {
            let message = "no listener is bound to the in-process bus";
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, message).into());
        };
        let (client, server) = InprocLink::pair(
            LinkLimits::from_limits(&self.shared().config.limits),
            bus.link_limits(),
        );
        bus.admit(server)?;
        let connection = self.start(Link::Inproc(client), PeerAuth::ANONYMOUS);
        wait_for_hello(&connection).await?;
        Ok(connection)
    }

    /// Connects to a listener on a Unix socket.
    async fn dial_unix(&self, addr: &UnixAddr) -> Result<ServedConnection> {
        let group = unix::dial(self.shared(), addr).await?;
        let auth = PeerAuth::from_peer_credentials(group.peer());
        let connection = self.start(Link::Unix(group), auth);
        wait_for_hello(&connection).await?;
        Ok(connection)
    }

    /// Performs the QUIC handshake with one address.
    async fn handshake(
        &self,
        crypto: &DialCrypto,
        quic: quinn::ClientConfig,
        address: SocketAddr,
        name: &str,
        tunnel: Option<&Endpoint>,
    ) -> Result<quinn::Connection> {
        let endpoint = match tunnel {
            Some(endpoint) => endpoint.clone(),
            None => self.sockets.endpoint(self.shared(), address)?,
        };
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
        &self,
        quic: quinn::Connection,
        crypto: &DialCrypto,
        trust: Option<Box<TrustCheck>>,
    ) -> Result<ServedConnection, DialFailure> {
        let (peer, chain) = tls::authenticated_peer(&quic);
        let auth = PeerAuth {
            peer,
            chain,
            trust,
            access: None,
        };
        let connection = self.start(Link::Quic(quic), auth);
        if let Err(error) = wait_for_hello(&connection).await {
            let Some(CloseCause::Quic(reason)) = connection.link().close_cause() else {
                return Err(error.into());
            };
            let error = crypto.failure(&reason).unwrap_or(error);
            return Err(if tls::is_transient_failure(&reason) {
                DialFailure::CredentialsUnavailable(error)
            } else {
                DialFailure::Failed(error)
            });
        }
        Ok(connection)
    }

    fn start(&self, link: Link, auth: PeerAuth) -> ServedConnection {
        self.connections
            .start(link, auth, EndpointTable::for_dialed())
    }
}

/// Waits for HELLO. Dropping the future closes the connection.
async fn wait_for_hello(connection: &Connection) -> Result<()> {
    let mut guard = CloseOnDrop(Some(connection.clone()));
    let ready = connection.ready().await;
    guard.0 = None;
    ready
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
    if *error == ConnectionError::TimedOut {
        return Error::Unreachable;
    }
    crypto
        .failure(error)
        .unwrap_or_else(|| closing::lost_before_fin(&error.clone().into(), None))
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
    fn endpoint(&self, shared: &RuntimeShared, remote: SocketAddr) -> Result<Endpoint> {
        let mut sockets = self.open.lock();
        if sockets.closed {
            return Err(Error::ConnectionLost(LossCause::LocallyClosed));
        }
        let (slot, any): (_, IpAddr) = if remote.is_ipv4() {
            (&mut sockets.v4, Ipv4Addr::UNSPECIFIED.into())
        } else {
            (&mut sockets.v6, Ipv6Addr::UNSPECIFIED.into())
        };
        if let Some(client) = slot {
            return Ok(client.endpoint.clone());
        }
        let socket = shared.config.network.bind(&shared.exec, (any, 0).into())?;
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

    fn endpoints(&self) -> Vec<ClientEndpoint> {
        let sockets = self.open.lock();
        sockets.v4.iter().chain(&sockets.v6).cloned().collect()
    }

    /// Closes all dialed connections and rejects further dials.
    pub(crate) fn close_now(&self) {
        self.open.lock().closed = true;
        for client in self.endpoints() {
            client
                .endpoint
                .close(varint(codes::SHUTDOWN), b"runtime shut down");
        }
    }

    /// Closes all connections and waits until the endpoints are idle.
    pub(crate) async fn close_and_wait(&self) {
        self.close_now();
        for client in self.endpoints() {
            client.endpoint.wait_idle().await;
        }
    }

    /// Closes the file descriptors, even if handles to the sockets still exist.
    pub(crate) fn free_ports(&self) {
        for client in self.endpoints() {
            client.socket.close();
        }
    }
}
