//! One dial: over QUIC resolve, try addresses, handshake; on every transport
//! HELLO.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quinn::{ConnectionError, Endpoint};
use weida_core::{
    Address, EndpointAddr, Error, Fingerprint, InprocAddr, LossCause, Result, UnixAddr, codes,
};

use crate::connection::{Connection, Gone, Link, Proved, halves};
use crate::listener::table::Table;
use crate::local::inproc::{self, Allowance, End};
use crate::local::unix;
use crate::network::NetworkSocket;
use crate::resolver::{Lookup, dial_in_order};
use crate::shared::Shared;
use crate::tls::{self, ClientTls, DialCrypto, DialTerms};
use crate::transport::{self, Role};

/// Whom to dial, and on which terms.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Target {
    pub(crate) addr: Address,
    pub(crate) tls: ClientTls,
}

impl Target {
    /// Whether both name one peer on the same terms, whatever the path. Never
    /// for a local address: it has no key that could differ. `[weida CN-3, TR-7]`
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

    /// Whether [`Target::served`] says when a dial is worth trying.
    pub(crate) fn tells_when_served(&self) -> bool {
        matches!(self.addr, Address::Inproc(_))
    }

    /// Waits until a dial is worth trying. Only a bus tells; everything else is
    /// worth trying now. `[weida RD-6]`
    pub(crate) async fn served(&self) {
        if let Address::Inproc(addr) = &self.addr {
            inproc::bound(&addr.bus).await;
        }
    }
}

/// Why a dial came to nothing.
#[derive(Debug)]
pub(crate) enum Undialled {
    /// What one of the sides brings to a handshake cannot be read now. Whoever
    /// replaces a file leaves it half written for a moment, so another time it may.
    Unready(Error),
    Failed(Error),
}

impl From<Error> for Undialled {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<Undialled> for Error {
    fn from(undialled: Undialled) -> Self {
        match undialled {
            Undialled::Unready(error) | Undialled::Failed(error) => error,
        }
    }
}

/// Dials until HELLO is negotiated in both directions. `[weida CN-1]`
///
/// # Errors
///
/// The last address's failure; an untrusted key ends the dial at once and is
/// not tried elsewhere. `[wire 4]`
///
/// # Cancel safety
///
/// Dropping the future abandons the dial and closes what it had established.
pub(crate) async fn dial(
    shared: &Arc<Shared>,
    target: &Target,
    proved_before: Option<Fingerprint>,
) -> Result<Connection, Undialled> {
    shared.config.check_guarantees()?;
    if shared.is_draining() {
        return Err(Error::ConnectionLost(LossCause::LocallyClosed).into());
    }
    // Nothing falls back to another transport. [weida AD-8]
    match &target.addr {
        Address::Quic(addr) => match quic(shared, addr, &target.tls, proved_before).await {
            // It was let in by a process that was about to hand its socket over,
            // and nobody is refused for that. [weida DR-10]
            Err(Undialled::Failed(Error::ConnectionLost(LossCause::PeerRestarting))) => {
                quic(shared, addr, &target.tls, proved_before).await
            }
            dialled => dialled,
        },
        Address::Inproc(addr) => Ok(on_bus(shared, addr).await?),
        Address::Unix(addr) => Ok(on_socket(shared, addr).await?),
        Address::Pipe(_) => Err(not_built(&target.addr).into()),
    }
}

/// An address of a transport this build does not have.
pub(crate) fn not_built(addr: &Address) -> Error {
    Error::InvalidAddress(format!("\"{addr}\" uses an unsupported transport"))
}

async fn quic(
    shared: &Arc<Shared>,
    addr: &EndpointAddr,
    terms: &ClientTls,
    proved_before: Option<Fingerprint>,
) -> Result<Connection, Undialled> {
    let config = &shared.config;
    let EndpointAddr {
        host, port, peer, ..
    } = addr;
    let crypto = tls::client_crypto(DialTerms {
        tls: terms,
        named: *peer,
        proved_before,
    });
    let crypto = crypto.map_err(|error| match terms.trust.is_empty() {
        // All trust was withdrawn, and that is a decision.
        true => Undialled::Failed(error),
        false => Undialled::Unready(error),
    })?;
    let name = tls::server_name(host)?;
    let lookup = Lookup {
        resolver: &config.resolver,
        discovery: config.discovery,
        max_addresses: config.max_resolved_addresses,
    };
    let candidates = lookup.candidates(&shared.exec, host, *port).await?;
    let mut quic = quinn::ClientConfig::new(crypto.config.clone());
    quic.transport_config(transport::config(config, Role::Dialler));
    let attempt = config.connect_attempt_timeout;
    let connection = dial_in_order(&shared.exec, &candidates, attempt, |address| {
        handshake(shared, &crypto, quic.clone(), address, name)
    })
    .await?;
    greet(shared, connection, &crypto).await
}

/// A link to whatever answers on a bus of this process.
async fn on_bus(shared: &Arc<Shared>, addr: &InprocAddr) -> Result<Connection> {
    let Some(bus) = inproc::find(&addr.bus) else {
        let nobody = "no listener is bound to the in-process bus";
        return Err(io::Error::new(io::ErrorKind::ConnectionRefused, nobody).into());
    };
    let (near, far) = End::pair(Allowance::of(&shared.config.limits), bus.allowance());
    bus.admit(far)?;
    // Nobody is proved on either side. [weida S8-3]
    let nobody = Proved {
        peer: None,
        chain: None,
    };
    let connection = Connection::start(shared, Link::Inproc(near), nobody, Table::dialled());
    greeted(&connection).await?;
    Ok(connection)
}

/// A group at whatever listens on a socket. `[wire 20]`
async fn on_socket(shared: &Arc<Shared>, addr: &UnixAddr) -> Result<Connection> {
    let group = unix::dial(shared, addr).await?;
    let proved = Proved::by_the_kernel(group.peer());
    let connection = Connection::start(shared, Link::Unix(group), proved, Table::dialled());
    greeted(&connection).await?;
    Ok(connection)
}

/// Waits for HELLO; a dial dropped meanwhile closes the connection.
async fn greeted(connection: &Connection) -> Result<()> {
    let mut abandoned = Abandoned(Some(connection.clone()));
    let ready = connection.ready().await;
    abandoned.0 = None;
    ready
}

/// The QUIC handshake with one address.
async fn handshake(
    shared: &Arc<Shared>,
    crypto: &DialCrypto,
    quic: quinn::ClientConfig,
    address: SocketAddr,
    name: &str,
) -> Result<quinn::Connection> {
    let endpoint = shared.sockets.endpoint(shared, address)?;
    let connecting = endpoint
        .connect_with(quic, address, name)
        .map_err(connect_error)?;
    connecting.await.map_err(|error| failed(crypto, &error))
}

/// HELLO on an established connection. A binding that wants a client
/// certificate refuses only now, so a close here is the dial's failure.
/// `[wire 3.3]`
async fn greet(
    shared: &Arc<Shared>,
    quic: quinn::Connection,
    crypto: &DialCrypto,
) -> Result<Connection, Undialled> {
    let (peer, chain) = tls::proved_peer(&quic);
    let link = Link::Quic(quic);
    let connection = Connection::start(shared, link, Proved { peer, chain }, Table::dialled());
    if let Err(error) = greeted(&connection).await {
        let Some(Gone::Quic(reason)) = connection.link().gone() else {
            return Err(error.into());
        };
        let error = crypto.failure(&reason).unwrap_or(error);
        return Err(match tls::is_undecided(&reason) {
            true => Undialled::Unready(error),
            false => Undialled::Failed(error),
        });
    }
    Ok(connection)
}

/// Closes a connection whose dial was dropped half way.
struct Abandoned(Option<Connection>);

impl Drop for Abandoned {
    fn drop(&mut self) {
        if let Some(connection) = self.0.take() {
            connection.close(codes::SHUTDOWN, "connection attempt canceled");
        }
    }
}

fn failed(crypto: &DialCrypto, error: &ConnectionError) -> Error {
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

/// The sockets a runtime dials from: one per address family, made on first use.
#[derive(Default)]
pub(crate) struct ClientSockets {
    open: Mutex<Sockets>,
}

#[derive(Default)]
struct Sockets {
    v4: Option<Client>,
    v6: Option<Client>,
    closed: bool,
}

#[derive(Clone)]
struct Client {
    endpoint: Endpoint,
    socket: NetworkSocket,
}

impl ClientSockets {
    fn lock(&self) -> MutexGuard<'_, Sockets> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn endpoint(&self, shared: &Shared, toward: SocketAddr) -> Result<Endpoint> {
        let mut sockets = self.lock();
        if sockets.closed {
            return Err(Error::ConnectionLost(LossCause::LocallyClosed));
        }
        let (slot, any) = if toward.is_ipv4() {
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
        *slot = Some(Client {
            endpoint: endpoint.clone(),
            socket,
        });
        Ok(endpoint)
    }

    fn all(&self) -> Vec<Client> {
        let sockets = self.lock();
        sockets.v4.iter().chain(&sockets.v6).cloned().collect()
    }

    /// Refuses further dials and closes what was dialled.
    pub(crate) fn close_now(&self) {
        self.lock().closed = true;
        for client in self.all() {
            client
                .endpoint
                .close(halves::varint(codes::SHUTDOWN), b"runtime shut down");
        }
    }

    /// Closes and waits until no connection is left.
    pub(crate) async fn close_and_wait(&self) {
        self.close_now();
        for client in self.all() {
            client.endpoint.wait_idle().await;
        }
    }

    /// Closes the descriptors under handles that survive.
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
