//! Namespaces of endpoint paths, and the bindings that make them reachable.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use weida_core::Result;

use crate::endpoint::{BusMember, Paired, Publisher, Puller, Radio, Replier, Respondent};
use crate::network::NetworkSocket;
use crate::pubsub::Registry;
use crate::shared::Life;
use crate::socket::Socket;
use crate::stream::Acceptor;
use crate::tls::{ClientTls, ServerTls};

pub(crate) mod binding;
mod hand_over;
mod local;
mod mishaps;
mod places;
pub(crate) mod seat;
pub(crate) mod table;
mod unix;

pub use binding::Binding;
use binding::Origin;
pub use local::LocalBinding;
use table::Table;
pub use unix::UnixBinding;

/// A boxed wait of a [`Bound`].
type Idle<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// A binding as the runtime ends it. Its connections are the runtime's own to
/// close.
pub(crate) trait Bound: Send + Sync + 'static {
    /// Ends acceptance, without waiting.
    fn close_now(&self);
    /// Waits until nobody is in the middle of coming in.
    fn came_in(&self) -> Idle<'_>;
    /// Waits until nothing is left on the transport.
    fn wait_idle(&self) -> Idle<'_>;
    /// Gives the address back under handles that survive. `[weida DR-7]`
    fn free(&self);
}

/// One externally reachable namespace of endpoint paths.
///
/// Not a socket and not a transport: it owns the table of paths and no
/// credentials. Several bindings may serve it, each with an identity and a
/// client trust of its own, and all of them reach the same endpoints.
/// `[weida 2.1]`
#[derive(Clone, Debug)]
pub struct Listener {
    life: Arc<Life>,
    table: Arc<Table>,
}

impl Listener {
    pub(crate) fn new(life: Arc<Life>) -> Self {
        Self {
            life,
            table: Table::serving(Arc::new(Registry::default())),
        }
    }

    /// Binds this namespace to a UDP address, port 0 for one the system picks.
    ///
    /// A bare [`Identity`](crate::Identity) accepts anonymous clients; a
    /// [`ServerTls`] may require them to prove a key.
    ///
    /// # Errors
    ///
    /// [`Error::Tls`](crate::Error::Tls) for material that does not load or an empty client trust;
    /// [`Error::Io`](crate::Error::Io) when the address cannot be bound; [`Error::Negotiation`](crate::Error::Negotiation)
    /// for a guarantee this version does not honour.
    ///
    /// # Cancel safety
    ///
    /// Safe: it does not wait.
    pub async fn bind_quic(&self, addr: SocketAddr, tls: impl Into<ServerTls>) -> Result<Binding> {
        let shared = &self.life.shared;
        let socket = shared.config.network.bind(&shared.exec, addr)?;
        self.bind(socket, &tls.into(), Origin::Bound).await
    }

    /// Binds this namespace to a UDP socket that is bound already, as it is: by a
    /// predecessor that called [`Binding::hand_over`], or by whatever starts this
    /// process. It is the system's, also in a runtime on a simulated network.
    ///
    /// A predecessor may have clients, so packets of connections that are not
    /// known here are left unanswered until [`Binding::take_over`], or for 5 s.
    /// `[weida DR-10]`
    ///
    /// # Errors
    ///
    /// As [`Listener::bind_quic`].
    ///
    /// # Cancel safety
    ///
    /// Safe: it does not wait. Once polled, the socket is the binding's.
    pub async fn bind_quic_socket(
        &self,
        socket: UdpSocket,
        tls: impl Into<ServerTls>,
    ) -> Result<Binding> {
        let socket = Socket::from_std(&self.life.shared.exec, socket)?;
        self.bind(NetworkSocket::Os(socket), &tls.into(), Origin::Given)
            .await
    }

    #[expect(
        clippy::unused_async,
        reason = "the published API is async; reading key files may later move to the blocking pool"
    )]
    async fn bind(
        &self,
        socket: NetworkSocket,
        tls: &ServerTls,
        origin: Origin,
    ) -> Result<Binding> {
        Binding::serve(&self.life, &self.table, socket, tls, origin)
    }

    /// Answers on an in-process bus: `weida+inproc://BUS/PATH` reaches the same
    /// endpoints from this process, with the same frames and the same HELLO, and
    /// without TLS. A peer on a bus is nobody: its identity is `None`.
    /// `[weida S8-3]`
    ///
    /// # Errors
    ///
    /// [`Error::InvalidAddress`](crate::Error::InvalidAddress) for a name that
    /// no address can hold: empty, above 256 bytes, with `/`, `@` or a control
    /// byte; [`Error::AlreadyRegistered`](crate::Error::AlreadyRegistered) when
    /// something in this process answers on it;
    /// [`Error::Negotiation`](crate::Error::Negotiation) for a guarantee this
    /// version does not honour.
    pub fn bind_inproc(&self, bus: &str) -> Result<LocalBinding> {
        LocalBinding::serve(&self.life, &self.table, bus)
    }

    /// Serves this namespace on an `AF_UNIX` stream socket at `path`:
    /// `weida+unix://PERCENT-ENCODED-PATH/ENDPOINT` reaches the same endpoints,
    /// with the same frames and the same HELLO. There is no TLS: the kernel says
    /// who a peer is, and every arrival carries its user, group and process.
    ///
    /// The socket is made in a private directory beside `path`, with mode 0600,
    /// and renamed into place. One that nobody listens on any more is replaced.
    /// `path` must be in a directory where nobody else can put another file in
    /// its place. `[weida TR-3]`
    ///
    /// # Errors
    ///
    /// [`Error::InvalidAddress`](crate::Error::InvalidAddress) for a path that
    /// is empty or longer than a socket address holds (107 bytes);
    /// [`Error::Io`](crate::Error::Io) with `AddrInUse` when something listens
    /// there, `AlreadyExists` for anything else there, `PermissionDenied` for a
    /// directory others can write; [`Error::Negotiation`](crate::Error::Negotiation)
    /// for a guarantee this version does not honour.
    pub fn bind_unix(&self, path: impl AsRef<Path>) -> Result<UnixBinding> {
        UnixBinding::serve(&self.life, &self.table, path.as_ref())
    }

    /// Registers a replier at `path`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidEndpointPath`](crate::Error::InvalidEndpointPath);
    /// [`Error::AlreadyRegistered`](crate::Error::AlreadyRegistered) whatever
    /// pattern holds the path. `[weida AD-3]`
    pub fn replier(&self, path: &str) -> Result<Replier> {
        Replier::register(Arc::clone(&self.life), &self.table, path)
    }

    /// Registers a puller at `path`; errors as [`Listener::replier`].
    ///
    /// # Errors
    ///
    /// As [`Listener::replier`].
    pub fn puller(&self, path: &str) -> Result<Puller> {
        Puller::register(Arc::clone(&self.life), &self.table, path)
    }

    /// Registers a publisher at `path`. Subscriptions that arrived before are
    /// served from now on. `[weida S17-6]`
    ///
    /// # Errors
    ///
    /// As [`Listener::replier`].
    pub fn publisher(&self, path: &str) -> Result<Publisher> {
        Publisher::register(Arc::clone(&self.life), &self.table, path)
    }

    /// Registers the bound end of a pair at `path`, for exactly one peer: the
    /// first connection that sends to it, until that connection ends. What any
    /// other sends meanwhile is refused with LIMIT_EXCEEDED. `[wire 10]`
    ///
    /// # Errors
    ///
    /// As [`Listener::replier`].
    pub fn pair(&self, path: &str) -> Result<Paired> {
        Paired::register(Arc::clone(&self.life), &self.table, path)
    }

    /// Registers a respondent at `path`, which answers surveys; errors as
    /// [`Listener::replier`].
    ///
    /// # Errors
    ///
    /// As [`Listener::replier`].
    pub fn respondent(&self, path: &str) -> Result<Respondent> {
        Respondent::register(Arc::clone(&self.life), &self.table, path)
    }

    /// Registers a member of a bus at `path`, which dials the other members on
    /// the terms of `tls`: the one endpoint that is bound and dials.
    ///
    /// # Errors
    ///
    /// As [`Listener::replier`].
    pub fn bus(&self, path: &str, tls: impl Into<ClientTls>) -> Result<BusMember> {
        BusMember::register(Arc::clone(&self.life), &self.table, path, tls.into())
    }

    /// Registers a radio at `path`: segments to whoever joined, the newest of each
    /// topic; errors as [`Listener::replier`]. Nothing inbound is accepted there
    /// but joins.
    ///
    /// # Errors
    ///
    /// As [`Listener::replier`].
    pub fn radio(&self, path: &str) -> Result<Radio> {
        Radio::register(Arc::clone(&self.life), &self.table, path)
    }

    /// Registers a raw acceptor at `path`: both stream kinds, no pattern.
    ///
    /// # Errors
    ///
    /// As [`Listener::replier`].
    pub fn acceptor(&self, path: &str) -> Result<Acceptor> {
        Acceptor::register(Arc::clone(&self.life), &self.table, path)
    }
}
