//! The services that the gateway provides to a component.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::Mutex;
use weida_core::Filter;

use crate::access::auth::Security;
use crate::adapter::bind_retries::{BindRetries, BindRetry};
use crate::adapter::clients::ClientRegistry;
use crate::adapter::status::BrokerStatus;
use crate::message::outcome::Reason;
use crate::metrics::MetricsScope;
use crate::store::StoreClock;
use crate::{
    GatewayId, Pressure, Refusal, Rejection, RouteId, RouteTable, RouteTableError, SinkHandle,
    SourceHandle, Store,
};

/// A socket that the service manager opened for a listener.
#[derive(Debug)]
pub enum InheritedSocket {
    /// A listening TCP socket.
    Tcp(TcpListener),
    /// A listening Unix socket.
    Unix(UnixListener),
    /// A bound UDP socket.
    Udp(UdpSocket),
}

/// The listening sockets of the process. They stay open while a reload replaces a component.
pub trait SocketPool: Send + Sync + fmt::Debug {
    /// Takes the socket that the service manager passed for `listener`.
    fn inherited(&self, listener: &str) -> Option<InheritedSocket>;

    /// Returns the TCP socket of `listener` for the configured `address`: a duplicate of the socket
    /// from before the reload, an inherited one, or the result of `bind`.
    ///
    /// # Errors
    /// Returns the error of `bind`.
    fn tcp(
        &self,
        listener: &str,
        address: &str,
        bind: &mut dyn FnMut() -> io::Result<TcpListener>,
    ) -> io::Result<TcpListener>;
}

/// A pool that keeps nothing.
impl SocketPool for () {
    fn inherited(&self, _listener: &str) -> Option<InheritedSocket> {
        None
    }

    fn tcp(
        &self,
        _listener: &str,
        _address: &str,
        bind: &mut dyn FnMut() -> io::Result<TcpListener>,
    ) -> io::Result<TcpListener> {
        bind()
    }
}

/// State that all components of a gateway share for the lifetime of the process.
#[derive(Default)]
pub struct Process {
    /// The ID that marks this gateway's messages and names its sessions at brokers.
    pub gateway_id: GatewayId,
    /// The folder that keeps `gateway_id`, if this process has created the ID.
    pub new_id_folder: Option<PathBuf>,
    /// The store, if it is durable.
    pub store: Option<Arc<dyn Store>>,
    /// The clock of all times in the store.
    pub clock: StoreClock,
    /// The memory pressure.
    pub pressure: Pressure,
    /// The logins, bans and revocation of all listeners.
    pub security: Arc<Security>,
    /// The connected clients of listeners without a session table.
    pub client_registry: ClientRegistry,
    /// The listeners that wait for their address.
    pub bind_retries: BindRetries,
    /// The values of [`ComponentContext::shared`].
    pub shared: Mutex<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>,
}

impl Process {
    /// Returns the process's one value of type `T`, and creates it on first use.
    #[must_use]
    pub fn shared<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut values = self.shared.lock();
        let value = values.entry(TypeId::of::<T>());
        let value = Arc::clone(value.or_insert_with(|| Arc::new(T::default())));
        value.downcast().expect("the key is the value's type")
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Process")
            .field(&self.gateway_id)
            .finish_non_exhaustive()
    }
}

/// A component's access to the gateway, under one configuration. Clones are cheap.
///
/// Tests get one from `MemoryRouteTable::context`.
#[derive(Debug, Clone)]
pub struct ComponentContext {
    /// The source and sink handles of this configuration's routes.
    pub routes: Arc<dyn RouteTable>,
    /// State shared by all components.
    pub process: Arc<Process>,
    /// The listening sockets.
    pub sockets: Arc<dyn SocketPool>,
    /// The factory for the component's metrics. It has no labels yet.
    pub metrics: MetricsScope,
    /// The state of the broker connection. It outlives a restart of the component.
    pub status: BrokerStatus,
    /// Whether this is the configuration at startup.
    pub is_startup: bool,
}

impl ComponentContext {
    /// Creates a context with these routes, no store and no users.
    #[must_use]
    pub fn new(routes: Arc<dyn RouteTable>) -> Self {
        Self {
            routes,
            process: Arc::default(),
            sockets: Arc::new(()),
            metrics: MetricsScope::default(),
            status: BrokerStatus::default(),
            is_startup: false,
        }
    }

    /// Lets a component with several listeners start although one cannot bind its address. Returns
    /// `None` if the failure must fail the component, as in a reload or for a new listener.
    #[must_use]
    pub fn retry_bind(&self, listener: &str, cause: &Reason) -> Option<BindRetry> {
        if !self.is_startup {
            return None;
        }
        self.process.bind_retries.begin(listener, cause)
    }

    /// Returns a handle that feeds messages into a route.
    ///
    /// # Errors
    /// Fails if the route does not exist.
    pub fn source(&self, route: &RouteId) -> Result<SourceHandle, RouteTableError> {
        self.routes.source(route)
    }

    /// Returns the handle that receives a route's messages.
    ///
    /// # Errors
    /// Fails if the route does not exist, or if its sink was already taken.
    pub fn sink(&self, route: &RouteId) -> Result<SinkHandle, RouteTableError> {
        self.routes.sink(route)
    }

    /// See [`RouteTable::has_demand`].
    #[must_use]
    pub fn has_demand(&self, route: &RouteId) -> bool {
        self.routes.has_demand(route)
    }

    /// See [`RouteTable::subscribe_on_demand`].
    ///
    /// # Errors
    /// Fails if the source accepts no more subscriptions.
    pub fn subscribe_on_demand(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        self.routes.subscribe_on_demand(route, filters)
    }

    /// Records a rejected client operation so that it appears in the admin API.
    pub fn record_rejection(&self, rejection: &Rejection) {
        self.routes.record_rejection(rejection);
    }

    /// Returns the process's memory pressure.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        self.process.pressure.clone()
    }

    /// Returns the logins, bans and revocation of all listeners.
    #[must_use]
    pub fn security(&self) -> &Arc<Security> {
        &self.process.security
    }

    /// Returns the registry of connected clients, for listeners without a session table.
    #[must_use]
    pub fn client_registry(&self) -> ClientRegistry {
        self.process.client_registry.clone()
    }

    /// Returns state that several components of an adapter share, such as data loaded from the
    /// store. The state outlives reloads.
    #[must_use]
    pub fn shared<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.process.shared()
    }
}
