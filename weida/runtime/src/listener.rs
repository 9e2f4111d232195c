//! Listeners, which hold endpoints by path, and the bindings that make them reachable.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use weida_core::Result;

use crate::access::AccessPolicy;
use crate::dispatch::EndpointTable;
use crate::endpoint::{BusMember, Paired, Publisher, Puller, Radio, Replier, Respondent};
use crate::guard::RuntimeGuard;
use crate::network::{NetworkSocket, TunnelSocket};
use crate::pubsub::SubscriptionRegistry;
use crate::socket::ClosableUdpSocket;
use crate::stream::Acceptor;
use crate::tls::{ClientTls, ServerTls};

mod accept;
mod accept_backoff;
mod binding;
mod binding_inner;
mod flow_control;
mod hand_over;
mod limiter;
mod local;
mod unix;

pub use binding::Binding;
use binding::SocketOrigin;
pub use local::LocalBinding;
pub use unix::UnixBinding;

/// A set of server endpoints, addressed by path.
///
/// A listener has no socket or credentials of its own. Make it reachable with one or more bindings.
/// Each binding has its own identity and client trust, and all of them serve the same endpoints.
#[derive(Clone)]
pub struct Listener {
    runtime: Arc<RuntimeGuard>,
    table: Arc<EndpointTable>,
    policy: Option<Arc<dyn AccessPolicy>>,
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener")
            .field("runtime", &self.runtime)
            .finish_non_exhaustive()
    }
}

impl Listener {
    pub(crate) fn new(runtime: Arc<RuntimeGuard>) -> Self {
        Self {
            runtime,
            table: EndpointTable::for_listener(Arc::new(SubscriptionRegistry::default())),
            policy: None,
        }
    }

    /// Applies `policy` to the QUIC bindings that are created from the returned handle.
    #[must_use]
    pub fn with_access_policy(mut self, policy: Arc<dyn AccessPolicy>) -> Self {
        self.policy = Some(policy);
        self
    }

    /// Binds this listener to a UDP address. With port 0, the system picks a port.
    ///
    /// A plain [`Identity`](crate::Identity) accepts anonymous clients. Use a [`ServerTls`] to
    /// require client authentication.
    ///
    /// ```no_run
    /// # async fn f(listener: weida::Listener, identity: weida::Identity) -> weida::Result<()> {
    /// let key = identity.fingerprint()?;
    /// let puller = listener.puller("/jobs")?;
    /// let binding = listener.bind_quic(([127, 0, 0, 1], 0).into(), identity).await?;
    /// println!("push to weida://{key}@{}/jobs", binding.local_addr());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::PemFile`](crate::Error::PemFile) if a certificate or key cannot be read.
    /// - [`Error::Tls`](crate::Error::Tls) if the identity is invalid or the client trust is
    ///   empty.
    /// - [`Error::Io`](crate::Error::Io) if the address cannot be bound.
    /// - [`Error::Negotiation`](crate::Error::Negotiation) if a configured guarantee is
    ///   unsupported.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. It never waits.
    pub async fn bind_quic(&self, addr: SocketAddr, tls: impl Into<ServerTls>) -> Result<Binding> {
        let shared = &self.runtime.shared;
        let socket = shared.config.network.bind(&shared.exec, addr)?;
        self.bind(socket, &tls.into(), SocketOrigin::Bound).await
    }

    /// Serves this listener on a UDP socket that is already bound, for example by a service manager
    /// or by a predecessor that called [`Binding::hand_over`]. The socket is used even if the
    /// runtime has a simulated network.
    ///
    /// A predecessor may still have clients, so the binding sends no stateless resets until
    /// [`Binding::take_over`] is called or 5 s have passed.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::bind_quic`].
    ///
    /// # Cancel safety
    ///
    /// This method never waits. The binding owns the socket from the first poll.
    pub async fn bind_quic_socket(
        &self,
        socket: UdpSocket,
        tls: impl Into<ServerTls>,
    ) -> Result<Binding> {
        let socket = ClosableUdpSocket::from_std(&self.runtime.shared.exec, socket)?;
        self.bind(
            NetworkSocket::Os(socket),
            &tls.into(),
            SocketOrigin::Inherited,
        )
        .await
    }

    /// Creates a binding without a socket, for peers that use
    /// [`Runtime::dial_tunnel`](crate::Runtime::dial_tunnel). Pass their streams to
    /// [`Binding::serve_tunnel`].
    ///
    /// # Errors
    ///
    /// Same as [`Listener::bind_quic`].
    #[doc(hidden)]
    pub fn bind_tunnels(&self, tls: impl Into<ServerTls>) -> Result<Binding> {
        // Reset tokens derive from the address, and must differ from those of all other bindings.
        let socket = TunnelSocket::new((Ipv6Addr::from_bits(rand::random()), 0).into());
        Binding::serve(
            self,
            NetworkSocket::Tunnel(socket),
            &tls.into(),
            SocketOrigin::Bound,
        )
    }

    #[expect(
        clippy::unused_async,
        reason = "the released weida API is async; reading key files may later move to the blocking pool"
    )]
    async fn bind(
        &self,
        socket: NetworkSocket,
        tls: &ServerTls,
        origin: SocketOrigin,
    ) -> Result<Binding> {
        Binding::serve(self, socket, tls, origin)
    }

    /// Binds this listener to an in-process bus, so that `weida+inproc://BUS/PATH` reaches its
    /// endpoints from within this process.
    ///
    /// The frames and HELLO are the same as on QUIC, but there is no TLS and all peers are
    /// anonymous.
    ///
    /// ```no_run
    /// # async fn f(listener: weida::Listener, pusher: weida::Pusher) -> weida::Result<()> {
    /// let puller = listener.puller("/jobs")?;
    /// let _binding = listener.bind_inproc("app")?;
    /// pusher.connect("weida+inproc://app/jobs").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidAddress`](crate::Error::InvalidAddress) if the name is empty, exceeds 256
    ///   bytes, or contains `/`, `@` or a control character.
    /// - [`Error::AlreadyRegistered`](crate::Error::AlreadyRegistered) if the name is already bound
    ///   in this process.
    /// - [`Error::Negotiation`](crate::Error::Negotiation) if a configured guarantee is
    ///   unsupported.
    pub fn bind_inproc(&self, bus: &str) -> Result<LocalBinding> {
        LocalBinding::serve(&self.runtime, &self.table, bus)
    }

    /// Binds this listener to a Unix stream socket at `path`, so that
    /// `weida+unix://PERCENT-ENCODED-PATH/ENDPOINT` reaches its endpoints.
    ///
    /// The frames and HELLO are the same as on QUIC, but there is no TLS. Peers are identified by
    /// the user, group and process IDs that the kernel reports.
    ///
    /// The socket is created with mode 0600 in a private directory next to `path` and then renamed.
    /// A stale socket file is replaced. Other users must not be able to replace files in the
    /// directory of `path`.
    ///
    /// ```no_run
    /// # async fn f(listener: weida::Listener, pusher: weida::Pusher) -> weida::Result<()> {
    /// let puller = listener.puller("/jobs")?;
    /// let _binding = listener.bind_unix("/run/app.sock")?;
    /// pusher.connect("weida+unix://%2Frun%2Fapp.sock/jobs").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidAddress`](crate::Error::InvalidAddress) if the path is empty or exceeds
    ///   107 bytes.
    /// - [`Error::Io`](crate::Error::Io) with kind `AddrInUse` if a process listens at `path`,
    ///   `AlreadyExists` if another kind of file exists there, or `PermissionDenied` if other users
    ///   can write to the directory.
    /// - [`Error::Negotiation`](crate::Error::Negotiation) if a configured guarantee is
    ///   unsupported.
    pub fn bind_unix(&self, path: impl AsRef<Path>) -> Result<UnixBinding> {
        UnixBinding::serve(&self.runtime, &self.table, path.as_ref())
    }

    /// Registers a replier at `path`.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidEndpointPath`](crate::Error::InvalidEndpointPath) if the path is invalid.
    /// - [`Error::AlreadyRegistered`](crate::Error::AlreadyRegistered) if an endpoint of any
    ///   pattern uses the path.
    pub fn replier(&self, path: &str) -> Result<Replier> {
        Replier::register(Arc::clone(&self.runtime), &self.table, path)
    }

    /// Registers a puller at `path`.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::replier`].
    pub fn puller(&self, path: &str) -> Result<Puller> {
        Puller::register(Arc::clone(&self.runtime), &self.table, path)
    }

    /// Registers a publisher at `path`. It also serves subscriptions that arrived earlier.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::replier`].
    pub fn publisher(&self, path: &str) -> Result<Publisher> {
        Publisher::register(Arc::clone(&self.runtime), &self.table, path)
    }

    /// Like [`Listener::publisher`], but the path may also have an endpoint that receives, such as a
    /// [puller](Listener::puller), which is registered before or afterwards. That endpoint gets what
    /// peers send there; it is up to the application to publish that.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::replier`], except for an endpoint that receives at the path.
    pub fn shared_publisher(&self, path: &str) -> Result<Publisher> {
        let registration = self.table.register_shared_publisher(path)?;
        Publisher::with_registration(Arc::clone(&self.runtime), &self.table, registration)
    }

    /// Lets the next endpoint that is registered at `path` replace the one that receives there now,
    /// so that the path is served without a gap.
    ///
    /// The replaced endpoint still returns what has arrived for it, and gets nothing more. A
    /// publisher or a radio is never replaced.
    pub fn allow_replacement(&self, path: &str) {
        self.table.allow_replacement(path);
    }

    /// Registers the bound end of a pair at `path`.
    ///
    /// The first connection that sends to the path becomes the peer until it closes. Transfers from
    /// other connections are rejected with LIMIT_EXCEEDED.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::replier`].
    pub fn pair(&self, path: &str) -> Result<Paired> {
        Paired::register(Arc::clone(&self.runtime), &self.table, path)
    }

    /// Registers a survey respondent at `path`.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::replier`].
    pub fn respondent(&self, path: &str) -> Result<Respondent> {
        Respondent::register(Arc::clone(&self.runtime), &self.table, path)
    }

    /// Registers a bus member at `path`. It uses `tls` to connect to the other members.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::replier`].
    pub fn bus(&self, path: &str, tls: impl Into<ClientTls>) -> Result<BusMember> {
        BusMember::register(Arc::clone(&self.runtime), &self.table, path, tls.into())
    }

    /// Registers a radio at `path`. The path accepts joins but no messages.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::replier`].
    pub fn radio(&self, path: &str) -> Result<Radio> {
        Radio::register(Arc::clone(&self.runtime), &self.table, path)
    }

    /// Registers a raw acceptor at `path`, which receives both kinds of stream without imposing a
    /// pattern.
    ///
    /// # Errors
    ///
    /// Same as [`Listener::replier`].
    pub fn acceptor(&self, path: &str) -> Result<Acceptor> {
        Acceptor::register(Arc::clone(&self.runtime), &self.table, path)
    }
}
