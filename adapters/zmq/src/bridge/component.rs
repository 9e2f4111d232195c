//! Builds, opens and runs one socket.

use std::io;
use std::net::TcpListener;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida_bridge::adapter::{ComponentContext, ComponentError, Task};
use weida_bridge::config::Bind;

use super::job::Job;
use super::metrics::SocketMetrics;
use super::reload::NextJob;
use super::settings::{Side, SocketRoutes, SocketSettings};
use super::station::Station;
use crate::endpoint::{Endpoint, Role};
use crate::engine::listen::open_tcp;
use crate::error::Error;

/// The upper bound of `linger`. The gateway reserves the last second of a drain for closing.
const MAX_LINGER: Duration = Duration::from_secs(1);

/// The handle to a ZeroMQ listener or broker. It does not keep the socket open.
#[derive(Debug)]
pub struct ZmqSocket {
    pub(super) settings: Arc<SocketSettings>,
    pub(super) station: Weak<Station>,
    pub(super) next_job: Weak<NextJob>,
    addresses: Vec<Bind>,
    metrics: Arc<SocketMetrics>,
}

/// Everything that the task of a socket owns.
struct SocketTask {
    station: Arc<Station>,
    job: Job,
    next_job: Arc<NextJob>,
}

impl ZmqSocket {
    /// Creates a socket and reserves a listener's addresses. Peers are served once the task runs.
    ///
    /// On shutdown, the task stops reading from its peers, waits for pending replies until
    /// `drain_timeout`, and sends its queues for at most `linger`.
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
        let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
        for (endpoint, address) in &settings.bind {
            let reserved = reserve(&settings, endpoint, address, cx).and_then(|listener| {
                let bound = listener.as_ref().map(TcpListener::local_addr).transpose()?;
                Ok((listener, bound.map_or_else(|| address.clone(), Bind::Ip)))
            });
            let (listener, address) = reserved.map_err(|error| failed("bind", endpoint, error))?;
            listeners.push(listener);
            addresses.push(address);
        }
        let station = Arc::new(Station::new(Arc::clone(&settings), cx.clone())?);
        let (job, ends) = Job::new(&station, routes, cx)?;
        station.update_routes(|routes| *routes = ends);
        let mut task = SocketTask {
            station,
            job,
            next_job: Arc::default(),
        };
        let socket = Self {
            settings,
            station: Arc::downgrade(&task.station),
            next_job: Arc::downgrade(&task.next_job),
            addresses,
            metrics: Arc::clone(&task.station.metrics),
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

/// Binds a listener's TCP address. Other endpoints are bound once the predecessor has stopped.
fn reserve(
    settings: &SocketSettings,
    endpoint: &str,
    address: &Bind,
    cx: &ComponentContext,
) -> io::Result<Option<TcpListener>> {
    let mut bind = || match Endpoint::parse(endpoint, Role::Bind).map_err(io::Error::other)? {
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

fn failed(action: &str, endpoint: &str, error: impl std::error::Error) -> ComponentError {
    ComponentError::new(format!("cannot {action} {endpoint}: {error}"))
}

impl SocketTask {
    /// Binds and connects the socket. `listeners` has one entry for each endpoint to bind.
    fn open(&mut self, listeners: Vec<Option<TcpListener>>) -> Result<(), ComponentError> {
        self.job.open();
        let (socket, settings) = (&self.station.socket, &self.station.config);
        for ((endpoint, _), listener) in settings.bind.iter().zip(listeners) {
            let bound = match listener {
                Some(listener) => socket.bind_listener(listener),
                None => socket.bind(endpoint),
            };
            let bound = bound.map_err(|error| failed("bind", endpoint, error))?;
            info!(listener = &*settings.name, at = bound.as_str(), "listening");
        }
        for endpoint in &settings.connect {
            let connected = socket.connect(endpoint, None);
            connected.map_err(|error| failed("connect to", endpoint, error))?;
        }
        Ok(())
    }

    async fn run(self, shutdown: CancellationToken) -> Result<(), ComponentError> {
        let station = self.station;
        let stop = shutdown.child_token();
        // The drain starts when the first task notices the shutdown.
        let (deadline, drain) = (Arc::new(OnceLock::new()), station.config.drain_timeout);
        let until = move || *deadline.get_or_init(|| Instant::now() + drain);
        let (mut working, mut watching) = (JoinSet::new(), JoinSet::new());
        let watched = Arc::clone(&station);
        watching.spawn(async move { watched.watch().await });
        working.spawn(
            self.job
                .run_with_reloads(self.next_job, stop.clone(), until.clone()),
        );
        let early_exit = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            exit = working.join_next() => exit,
            exit = watching.join_next() => exit,
        };
        if let Some(exit) = &early_exit {
            let panicked = exit.as_ref().err().map(tracing::field::display);
            error!(
                code = "ZMQ001",
                panicked, "ZeroMQ socket stopped unexpectedly"
            );
            stop.cancel();
        }
        drop(timeout_at(until(), working.join_next()).await);
        working.shutdown().await;
        let linger = station.config.options.linger.min(MAX_LINGER);
        station.context.shutdown(linger).await;
        watching.shutdown().await;
        station.metrics.close(&station.socket.shared);
        match early_exit {
            Some(_) => Err(ComponentError::new("the socket's task exited unexpectedly")),
            None => Ok(()),
        }
    }
}
