//! One weida listener: its UDP socket, its ACL and the endpoints at its paths.
//!
//! A path stays bound for as long as a task holds its endpoint. After a reload, the new route for
//! that path reuses the existing endpoint, or replaces it if it needs another kind. Either way, the
//! path is served throughout.

mod access;
pub(crate) mod acl;
mod acl_query;
mod memory;
mod tcp;

use std::any::Any;
use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use socket2::{Domain, Socket, Type};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida::{Acceptor, Admission, Binding, ClientTrust, Publisher, Puller, Replier, ServerTls};
use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{ComponentError, InheritedSocket, Instance, RouteStats};
use weida_engine::config::{Bind, NamedPeer, Size};
use weida_engine::metrics::{MetricsScope, RefusedCause, label};
use weida_engine::{BoxFuture, ComponentContext};

use self::access::ListenerAccess;
use self::acl::ListenerAcl;
use self::acl_query::AclQueryServer;
use self::tcp::TcpFallback;
use crate::config::{SourcePattern, WeidaConfig};
use crate::link;
use crate::metrics::BindingMetrics;
use crate::runtime::RuntimeContext;

/// The socket buffer size. It is the same size that the runtime uses for sockets that it binds
/// itself.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// One configuration of a listener. Its namespace and port are shared with the next configuration
/// if possible.
#[derive(Clone)]
pub(crate) struct Listener {
    namespace: Arc<Namespace>,
    port: Arc<Port>,
    /// Maximum payload size at this listener, regardless of the route's limit.
    pub(crate) max_message_bytes: usize,
}

/// The part of a listener that survives a change of its address.
struct Namespace {
    name: Arc<str>,
    paths: weida::Listener,
    acl: ListenerAcl,
    access: Arc<ListenerAccess>,
    endpoints: Mutex<HashMap<String, Endpoint>>,
    /// The path of a publisher may also have one of `endpoints`.
    publishers: Mutex<HashMap<String, BoundPublisher>>,
    /// The paths at which routes publish.
    publish_paths: Arc<ArcSwap<Vec<String>>>,

    /// The `acl_query_path`. It is taken when its server starts.
    query_path: Mutex<Option<String>>,
    metrics: MetricsScope,
    removed: CancellationToken,
}

struct BoundPublisher {
    publisher: Weak<Publisher>,
    /// The counters in which its rejections are recorded: those of the first route that uses it.
    stats: Arc<RouteStats>,
}

/// An endpoint that receives from peers.
pub(crate) enum Endpoint {
    /// A puller, inside the state that its sources share.
    Puller(Weak<dyn Any + Send + Sync>),
    Replier(Weak<Replier>),
    /// The path of a queue or of a durable subscription.
    Queue(Weak<Acceptor>),
}

/// The UDP socket of a listener.
struct Port {
    configured: SocketAddr,
    /// The local address of the socket if it is already bound, or else the configured address.
    local_address: SocketAddr,
    /// The socket and TLS settings, until the port is opened.
    unopened: Mutex<Option<(Option<UdpSocket>, ServerTls)>>,
    binding: OnceLock<(Arc<Binding>, BindingMetrics)>,
    /// The binding for the sites that connect over TCP.
    tunnels: OnceLock<(Arc<Binding>, BindingMetrics)>,
    closed: CancellationToken,
}

pub(crate) fn max_message_bytes(instance: &Instance<impl WeidaConfig>) -> usize {
    instance
        .common
        .max_message_bytes
        .map_or(usize::MAX, Size::get)
}

fn bind_error(
    name: &str,
    address: SocketAddr,
    error: impl std::error::Error + 'static,
) -> ComponentError {
    let first: &(dyn std::error::Error + 'static) = &error;
    let mut causes = std::iter::successors(Some(first), |cause| cause.source());
    let cause = causes.find_map(|cause| cause.downcast_ref::<io::Error>());
    let kind = cause.map_or(io::ErrorKind::Other, io::Error::kind);
    let message = format!(
        "listener {name:?} cannot bind {address}: {}",
        ComponentError::from(error)
    );
    ComponentError::bind_failed(name, message, kind)
}

/// Binds a socket, which does not respond until the runtime takes it over.
fn bind_udp_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Smaller buffers only cost throughput.
    drop(socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES));
    drop(socket.set_send_buffer_size(SOCKET_BUFFER_BYTES));
    socket.bind(&address.into())?;
    Ok(socket.into())
}

impl Port {
    fn prepare(
        name: &str,
        address: SocketAddr,
        tls: ServerTls,
        cx: &ComponentContext,
    ) -> io::Result<Self> {
        let socket = match cx.sockets.inherited(name) {
            Some(InheritedSocket::Udp(socket)) => Some(socket),
            Some(_) => return Err(io::Error::other("the inherited socket is not a UDP socket")),
            // At startup, let the runtime bind the socket. Only on a socket that it has bound
            // itself can it immediately reset the connections that peers had with a previous,
            // killed process.
            None if cx.is_startup => None,
            None => Some(bind_udp_socket(address)?),
        };
        Ok(Self {
            configured: address,
            local_address: socket.as_ref().map_or(Ok(address), UdpSocket::local_addr)?,
            unopened: Mutex::new(Some((socket, tls))),
            binding: OnceLock::new(),
            tunnels: OnceLock::new(),
            closed: CancellationToken::new(),
        })
    }
}

impl Listener {
    /// Returns the listener for `instance`. It reuses the namespace of `old`, and also its port if
    /// the address has not changed.
    pub(crate) fn prepare(
        instance: &Instance<impl WeidaConfig>,
        old: Option<&Self>,
        context: &RuntimeContext,
        trusts_all: bool,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let name = &instance.name;
        let bind = instance
            .common
            .bind
            .first()
            .map_or("", String::as_str)
            .parse::<Bind>()?;
        let address = bind
            .ip()
            .ok_or_else(|| ComponentError::new("a weida listener needs an IP address"))?;
        let port = match old.filter(|old| old.port.configured == address) {
            Some(old) => Arc::clone(&old.port),
            None => {
                let tls = ServerTls::new(context.identity.clone());
                let tls = match (instance.options.require_client_identity, trusts_all) {
                    (false, _) => tls,
                    (true, true) => tls.require_client(ClientTrust::AnyKey),
                    (true, false) => tls.require_client(context.client_trust.clone()),
                };
                let port = Port::prepare(name, address, tls, cx);
                Arc::new(port.map_err(|error| bind_error(name, address, error))?)
            }
        };
        let new_namespace = || {
            let metrics = cx.metrics.child().with_label(label::LISTENER, &**name);
            let acl = ListenerAcl::new(name, &metrics, Arc::clone(&cx.routes), cx.shared());
            let query_path = instance.options.acl_query_path.clone();
            let access = Arc::new(ListenerAccess::new(acl.clone(), query_path.clone(), cx));
            let policy = Arc::<ListenerAccess>::clone(&access);
            Arc::new(Namespace {
                name: Arc::clone(name),
                paths: context.runtime.listener().with_access_policy(policy),
                acl,
                access,
                endpoints: Mutex::default(),
                publishers: Mutex::default(),
                publish_paths: Arc::default(),

                query_path: Mutex::new(query_path),
                metrics,
                removed: context.stop_sources.child_token(),
            })
        };
        Ok(Self {
            namespace: old.map_or_else(new_namespace, |old| Arc::clone(&old.namespace)),
            port,
            max_message_bytes: max_message_bytes(instance),
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.namespace.name
    }

    pub(crate) fn acl(&self) -> &ListenerAcl {
        &self.namespace.acl
    }

    pub(crate) fn access(&self) -> &ListenerAccess {
        &self.namespace.access
    }

    pub(crate) fn local_address(&self) -> (Arc<str>, Bind) {
        let binding = self.port.binding.get();
        let address = binding.map_or(self.port.local_address, |(binding, _)| binding.local_addr());
        (Arc::clone(&self.namespace.name), Bind::Ip(address))
    }

    pub(crate) fn inspect(&self) -> Option<(weida::Listener, Arc<Binding>)> {
        let (binding, _) = self.port.binding.get()?;
        Some((self.namespace.paths.clone(), Arc::clone(binding)))
    }

    pub(crate) fn refresh_metrics(&self) {
        let bindings = || {
            self.port
                .binding
                .get()
                .into_iter()
                .chain(self.port.tunnels.get())
        };
        let sessions = bindings()
            .map(|(binding, _)| binding.connection_count())
            .sum();
        for (binding, metrics) in bindings() {
            let failed = metrics.refresh(binding, sessions);
            self.namespace.acl.record_handshakes(failed);
        }
    }

    /// Starts accepting connections, unless the listener is already open. Returns the task that
    /// serves TCP.
    pub(crate) async fn open(
        &self,
        context: &RuntimeContext,
    ) -> Result<Option<BoxFuture<'static, ()>>, ComponentError> {
        let namespace = &self.namespace;
        let address = self.port.configured;
        let (socket, tls) = match &mut *self.port.unopened.lock() {
            Some((socket, tls)) => (socket.take(), tls.clone()),
            None => return Ok(None),
        };
        let binding = match socket {
            Some(socket) => namespace.paths.bind_quic_socket(socket, tls.clone()).await,
            None => namespace.paths.bind_quic(address, tls.clone()).await,
        };
        let binding = Arc::new(binding.map_err(|error| bind_error(self.name(), address, error))?);
        *self.port.unopened.lock() = None;
        info!(listener = self.name(), addr = %binding.local_addr(), "listening");
        let metrics = BindingMetrics::new(&namespace.metrics, &binding);
        let address = binding.local_addr();
        self.port.binding.get_or_init(|| (binding, metrics));
        if !context.link.tcp_fallback {
            return Ok(None);
        }
        let binding = Arc::new(namespace.paths.bind_tunnels(tls)?);
        let metrics = BindingMetrics::without_handshakes(&namespace.metrics);
        self.port
            .tunnels
            .get_or_init(|| (Arc::clone(&binding), metrics));
        let tcp = TcpFallback {
            name: Arc::clone(&namespace.name),
            address,
            binding,
            access: Arc::clone(&namespace.access),
            stop: self.port.closed.clone(),
        };
        Ok(Some(Box::pin(tcp.run())))
    }

    /// Returns the token that is cancelled when a reload gives up this listener's address.
    pub(crate) fn closed(&self) -> &CancellationToken {
        &self.port.closed
    }

    /// Stops the parts of this listener that none of the `next` listeners reuses. Returns a task
    /// that closes the socket, if the socket is not reused.
    pub(crate) fn retire(&self, next: &[Self]) -> Option<BoxFuture<'static, ()>> {
        let successor = next.iter().find(|next| next.name() == self.name());
        match successor {
            Some(next) if Arc::ptr_eq(&next.port, &self.port) => return None,
            Some(_) => self.refresh_metrics(),
            None => self.namespace.removed.cancel(),
        }
        self.port.closed.cancel();
        let binding = Arc::clone(&self.port.binding.get()?.0);
        Some(Box::pin(async move { binding.close().await }))
    }

    /// Updates the list of publish paths, and applies the ACL rules, including to existing
    /// subscriptions.
    pub(crate) fn configure(
        &self,
        rules: &[AclRule],
        peers: &[NamedPeer],
        publish_paths: &[String],
    ) {
        let namespace = &self.namespace;
        namespace
            .publish_paths
            .store(Arc::new(publish_paths.to_vec()));
        if !namespace.acl.set_rules(rules, peers) {
            return;
        }
        for bound in namespace.publishers.lock().values() {
            if let Some(publisher) = bound.publisher.upgrade() {
                self.enforce_acl(&publisher, &bound.stats);
            }
        }
    }

    /// Applies the ACL to a publisher's current and future subscriptions.
    fn enforce_acl(&self, publisher: &Publisher, stats: &Arc<RouteStats>) {
        let acl = self.acl().clone();
        let stats = Arc::clone(stats);

        publisher.set_admission(move |request| {
            if acl.may_subscribe(request) {
                return Admission::Record;
            }
            stats.record_rejection(RefusedCause::NotAuthorized);
            Admission::DeclineCopies
        });
    }

    /// Binds `acl_query_path`, and returns the task that serves it. Later calls return `None`.
    pub(crate) fn serve_acl_queries(
        &self,
        context: &RuntimeContext,
    ) -> Option<BoxFuture<'static, ()>> {
        let namespace = &self.namespace;
        let path = namespace.query_path.lock().take()?;
        let queries = AclQueryServer {
            replier: self.ok_or_log(&path, namespace.paths.replier(&path))?,
            acl: namespace.acl.clone(),
            publish_paths: Arc::clone(&namespace.publish_paths),
        };
        Some(Box::pin(
            context.phases.track(queries.run(namespace.removed.clone())),
        ))
    }

    /// Binds the path of link streams, unless it is bound already. The token is cancelled when the
    /// listener stops taking messages.
    pub(crate) fn bind_links(&self) -> Option<(Replier, CancellationToken)> {
        let replier = self.namespace.paths.replier(link::PATH).ok()?;
        Some((replier, self.namespace.removed.clone()))
    }

    /// Lets the next endpoint at `path` replace the current one, unless that has the pattern `kept`.
    /// Returns the endpoint that is replaced.
    pub(crate) fn vacate(&self, path: &str, kept: Option<SourcePattern>) -> Option<Endpoint> {
        let mut endpoints = self.endpoints();
        if Some(endpoints.get(path)?.pattern()) == kept {
            return None;
        }
        self.namespace.paths.allow_replacement(path);
        endpoints.remove(path)
    }

    fn bound_publisher(&self, path: &str) -> Option<Arc<Publisher>> {
        let publishers = self.namespace.publishers.lock();
        publishers.get(path)?.publisher.upgrade()
    }

    pub(crate) fn publisher(&self, path: &str, stats: &Arc<RouteStats>) -> Option<Arc<Publisher>> {
        if let Some(publisher) = self.bound_publisher(path) {
            return Some(publisher);
        }
        let publisher = self.namespace.paths.shared_publisher(path);
        let publisher = Arc::new(self.ok_or_log(path, publisher)?);
        self.enforce_acl(&publisher, stats);
        let bound = BoundPublisher {
            publisher: Arc::downgrade(&publisher),
            stats: Arc::clone(stats),
        };
        let mut publishers = self.namespace.publishers.lock();
        publishers.retain(|_, bound| bound.publisher.strong_count() > 0);
        publishers.insert(path.to_owned(), bound);
        Some(publisher)
    }

    /// Returns the endpoint at `path`, or binds a puller and creates one with `new`.
    pub(crate) fn puller<T: Any + Send + Sync>(
        &self,
        path: &str,
        new: fn(Puller) -> T,
    ) -> Option<Arc<T>> {
        let mut endpoints = self.endpoints();
        if let Some(Endpoint::Puller(puller)) = endpoints.get(path)
            && let Some(puller) = puller.upgrade()
        {
            return puller.downcast().ok();
        }
        let puller = self.ok_or_log(path, self.namespace.paths.puller(path))?;
        let puller = Arc::new(new(puller));
        endpoints.insert(
            path.to_owned(),
            Endpoint::Puller(Arc::<T>::downgrade(&puller)),
        );
        Some(puller)
    }

    pub(crate) fn replier(&self, path: &str) -> Option<Arc<Replier>> {
        let mut endpoints = self.endpoints();
        if let Some(Endpoint::Replier(replier)) = endpoints.get(path)
            && let Some(replier) = replier.upgrade()
        {
            return Some(replier);
        }
        let replier = Arc::new(self.ok_or_log(path, self.namespace.paths.replier(path))?);
        endpoints.insert(path.to_owned(), Endpoint::Replier(Arc::downgrade(&replier)));
        Some(replier)
    }

    pub(crate) fn acceptor(&self, path: &str) -> Option<Arc<Acceptor>> {
        let mut endpoints = self.endpoints();
        if let Some(Endpoint::Queue(acceptor)) = endpoints.get(path)
            && let Some(acceptor) = acceptor.upgrade()
        {
            return Some(acceptor);
        }
        let acceptor = Arc::new(self.ok_or_log(path, self.namespace.paths.acceptor(path))?);
        endpoints.insert(path.to_owned(), Endpoint::Queue(Arc::downgrade(&acceptor)));
        Some(acceptor)
    }

    fn endpoints(&self) -> MutexGuard<'_, HashMap<String, Endpoint>> {
        let mut endpoints = self.namespace.endpoints.lock();
        endpoints.retain(|_, endpoint| endpoint.is_bound());
        endpoints
    }

    /// Returns the endpoint, or logs the failure to bind its path. [`vacate`](Self::vacate) should
    /// have ruled that failure out.
    fn ok_or_log<E>(&self, path: &str, endpoint: Result<E, weida::Error>) -> Option<E> {
        let log = |error: &weida::Error| {
            error!(
                code = "WEI008", name = self.name(), path, err = %error,
                "failed to apply a reload"
            );
        };
        endpoint.inspect_err(log).ok()
    }
}

impl Endpoint {
    /// Returns whether a task still reads the endpoint.
    pub(crate) fn is_bound(&self) -> bool {
        match self {
            Self::Puller(puller) => puller.strong_count() > 0,
            Self::Replier(replier) => replier.strong_count() > 0,
            Self::Queue(acceptor) => acceptor.strong_count() > 0,
        }
    }

    const fn pattern(&self) -> SourcePattern {
        match self {
            Self::Puller(_) => SourcePattern::Pull,
            Self::Replier(_) => SourcePattern::Reply,
            Self::Queue(_) => SourcePattern::Queue,
        }
    }
}
