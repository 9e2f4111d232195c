//! The lifecycle of one ZeroMQ listener or broker: builds the socket, binds and connects it, and
//! runs its task until shutdown.

use std::io;
use std::net::TcpListener;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida_engine::adapter::{ComponentContext, ComponentError, DrainPhases, Task};
use weida_engine::config::Bind;
use weida_engine::{Reason, remedy};

use crate::bridge::SocketPattern;
use crate::bridge::config::settings::{Side, SocketRoutes, SocketSettings};
use crate::bridge::metrics::SocketMetrics;
use crate::bridge::routes::forwarder::{Forwarder, NextSource};
use crate::bridge::socket_context::SocketContext;
use crate::endpoint::{Endpoint, EndpointRole};
use crate::engine::listen::open_tcp;
use crate::error::Error;

/// How long a closing socket keeps sending its queues. The gateway reserves the last second of a
/// drain for this.
const LINGER: Duration = Duration::from_secs(1);

/// How long a PUSH socket that a reload has closed keeps sending its queues. The slowest supported
/// line carries a full queue and one more message of the default sizes in this time.
const PUSH_LINGER: Duration = Duration::from_secs(600);

/// The tasks of the closed PUSH sockets that are still sending. They end with the process.
#[derive(Default)]
struct LingeringSockets(Mutex<JoinSet<()>>);

/// The handle to a ZeroMQ listener or broker. It does not keep the socket open.
#[derive(Debug)]
pub struct ZmqSocket {
    pub(crate) settings: Arc<SocketSettings>,
    pub(crate) socket_context: Weak<SocketContext>,
    pub(crate) next_source: Weak<NextSource>,
    addresses: Vec<Bind>,
    metrics: Arc<SocketMetrics>,
}

/// The state owned by a socket's task.
struct SocketTask {
    socket_context: Arc<SocketContext>,
    forwarder: Forwarder,
    next_source: Arc<NextSource>,
}

impl ZmqSocket {
    /// Creates a socket and reserves a listener's addresses. Peers are served once the task runs.
    ///
    /// On shutdown, the task stops reading from its peers, waits for pending replies until
    /// `drain_timeout`, and sends its queues for at most 1 s. Unless the process is shutting down,
    /// a PUSH socket then continues to send them in the background.
    ///
    /// # Errors
    ///
    /// Fails if an address is unavailable, an option is invalid, or `cx` lacks one of the routes.
    pub fn build(
        settings: SocketSettings,
        routes: &SocketRoutes,
        cx: &ComponentContext,
    ) -> Result<(Self, Task), ComponentError> {
        let settings = Arc::new(settings);
        let mut listeners = Vec::new();
        let mut addresses = Vec::new();
        for (endpoint, address) in &settings.bind {
            let reserved =
                reserve_listener(&settings, endpoint, address, cx).and_then(|listener| {
                    let bound = listener.as_ref().map(TcpListener::local_addr).transpose()?;
                    Ok((listener, bound.map_or_else(|| address.clone(), Bind::Ip)))
                });
            let (listener, address) =
                reserved.map_err(|error| endpoint_error("bind", endpoint, error))?;
            listeners.push(listener);
            addresses.push(address);
        }
        let socket_context = Arc::new(SocketContext::new(Arc::clone(&settings), cx.clone())?);
        let forwarder = Forwarder::new(&socket_context, routes, cx)?;
        let mut task = SocketTask {
            socket_context,
            forwarder,
            next_source: Arc::default(),
        };
        let socket = Self {
            settings,
            socket_context: Arc::downgrade(&task.socket_context),
            next_source: Arc::downgrade(&task.next_source),
            addresses,
            metrics: Arc::clone(&task.socket_context.metrics),
        };
        let open = async move {
            task.open(listeners)?;
            Ok(Task::new(|shutdown| task.run(shutdown)))
        };
        Ok((socket, Task::after(open)))
    }

    /// Returns the addresses to bind. For a listener, they have the ports that the system chose.
    #[must_use]
    pub fn addresses(&self) -> &[Bind] {
        &self.addresses
    }

    /// Returns the socket's metrics.
    #[must_use]
    pub const fn metrics(&self) -> &Arc<SocketMetrics> {
        &self.metrics
    }
}

/// Binds a listener's TCP address. Other endpoints are bound after the socket that this one
/// replaces has stopped.
fn reserve_listener(
    settings: &SocketSettings,
    endpoint: &str,
    address: &Bind,
    cx: &ComponentContext,
) -> io::Result<Option<TcpListener>> {
    let mut bind =
        || match Endpoint::parse(endpoint, EndpointRole::Bind).map_err(io::Error::other)? {
            Endpoint::Tcp(tcp) => match open_tcp(&tcp, endpoint, &settings.options) {
                Ok((listener, _)) => Ok(listener),
                Err(Error::AddrInUse { .. }) => Err(io::ErrorKind::AddrInUse.into()),
                Err(error) => Err(io::Error::other(error)),
            },
            Endpoint::Ipc(_) | Endpoint::Inproc(_) => Err(io::ErrorKind::InvalidInput.into()),
        };
    match (&settings.side, address) {
        (Side::Listener(_), Bind::Ip(_)) => cx
            .sockets
            .tcp(&settings.name, endpoint, &mut bind)
            .map(Some),
        _ => Ok(None),
    }
}

fn endpoint_error(action: &str, endpoint: &str, error: impl Into<io::Error>) -> ComponentError {
    let error = error.into();
    let mut reason = Reason::from(format!("cannot {action} {endpoint}: {error}"));
    if action == "bind" {
        reason = reason.or_remedy(remedy::for_bind(error.kind()));
    }
    ComponentError::from_reason(&reason)
}

impl SocketTask {
    /// Binds and connects the socket. `listeners` has one entry for each endpoint to bind.
    fn open(&mut self, listeners: Vec<Option<TcpListener>>) -> Result<(), ComponentError> {
        self.forwarder.open();
        let socket = &self.socket_context.socket;
        let settings = &self.socket_context.config;
        for ((endpoint, _), listener) in settings.bind.iter().zip(listeners) {
            let bound = match listener {
                Some(listener) => socket.bind_listener(listener),
                None => socket.bind(endpoint),
            };
            let bound = bound.map_err(|error| endpoint_error("bind", endpoint, error))?;
            info!(listener = &*settings.name, at = bound.as_str(), "listening");
        }
        for endpoint in &settings.connect {
            let connected = socket.connect(endpoint, None);
            connected.map_err(|error| endpoint_error("connect to", endpoint, error))?;
        }
        Ok(())
    }

    async fn run(self, shutdown: CancellationToken) -> Result<(), ComponentError> {
        let socket_context = self.socket_context;
        let stop = shutdown.child_token();
        // The drain timeout starts when the first task observes the shutdown.
        let deadline = Arc::new(OnceLock::new());
        let drain_timeout = socket_context.config.drain_timeout;
        let drain_deadline = move || *deadline.get_or_init(|| Instant::now() + drain_timeout);
        let mut forwarding = JoinSet::new();
        let mut monitoring = JoinSet::new();
        let monitored = Arc::clone(&socket_context);
        monitoring.spawn(async move { monitored.handle_monitor_events().await });
        forwarding.spawn(self.forwarder.run(
            self.next_source,
            stop.clone(),
            drain_deadline.clone(),
        ));
        let early_exit = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            exit = forwarding.join_next() => exit,
            exit = monitoring.join_next() => exit,
        };
        if let Some(exit) = &early_exit {
            let panicked = exit.as_ref().err().map(tracing::field::display);
            error!(
                code = "ZMQ001",
                panicked, "ZeroMQ socket stopped unexpectedly"
            );
            stop.cancel();
        }
        drop(timeout_at(drain_deadline(), forwarding.join_next()).await);
        forwarding.shutdown().await;
        close(&socket_context).await;
        monitoring.shutdown().await;
        socket_context.metrics.close(&socket_context.socket.shared);
        match early_exit {
            Some(_) => Err(ComponentError::new("the socket's task exited unexpectedly")),
            None => Ok(()),
        }
    }
}

/// Closes a socket, and waits at most [`LINGER`] while it sends its queues.
///
/// The routes have released the queued messages, so a PUSH socket then continues in the background,
/// where a stalled peer does not delay its successor. Other sockets cannot, because their routing ID
/// or their place at a PAIR peer passes to the successor.
async fn close(socket_context: &SocketContext) {
    let cx = socket_context.component_context.lock().clone();
    let is_shutdown = cx.shared::<DrainPhases>().sources_token().is_cancelled();
    let zmq_context = socket_context.zmq_context.clone();
    if is_shutdown || socket_context.config.pattern != SocketPattern::Push {
        zmq_context.shutdown(LINGER).await;
        return;
    }
    let metrics = Arc::clone(&socket_context.metrics);
    let socket = Arc::clone(&socket_context.socket.shared);
    let mut linger = Box::pin(async move {
        zmq_context.shutdown(PUSH_LINGER).await;
        metrics.refresh(&socket);
    });
    if timeout(LINGER, &mut linger).await.is_err() {
        let lingering = cx.shared::<LingeringSockets>();
        let mut tasks = lingering.0.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(linger);
    }
}
