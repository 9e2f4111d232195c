//! The admin API and the dashboard, served on a TCP address and on a Unix socket.
//!
//! The server has a thread and a runtime of its own. A flood of requests therefore cannot slow
//! messages down, and a busy data path cannot delay a probe.
//!
//! | Area | Modules |
//! | --- | --- |
//! | Endpoints and their description | `handlers`, [`description`], `problem`, `paging` |
//! | Dashboard | `dashboard` |
//! | Authentication and roles | `access`, `guesses` |
//! | Connections and TLS | `door`, `socket`, `wire` |
//! | Actions that outlive their connection | `deeds` |
//!
//! # Limits
//!
//! The address and the socket each serve 64 connections at once, and answer another one with 503.
//! A request may take 2 s to arrive and have 1 MiB. A connection lasts at most 30 s, or an hour if
//! it streams events. After ten invalid tokens in a minute, an address gets 429 until the minute
//! is over.

mod access;
mod dashboard;
mod deeds;
mod door;
mod guesses;
mod handlers;
mod openapi;
mod paging;
mod problem;
mod requests;
mod socket;
mod wire;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::routing::{delete, get, post, put};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_net::ServerTls;

pub use self::access::Access;
pub(crate) use self::handlers::process::Status;
pub use self::openapi::description;

use self::door::{Door, Socket, Visitor};
use self::handlers::{
    brokers, history, letters, listeners, peers, probes, process, routes, sessions, topology,
    watching,
};
use self::problem::Problem;
use self::socket::SocketFile;
use crate::config::{self, Role};
use crate::topology::state::State;

/// Connections at once.
const MAX_CONNECTIONS: usize = 64;
/// Longest life of one connection.
const CONNECTION_LIFE: Duration = Duration::from_secs(30);
/// How long the thread may finish answers after its stop.
const STOP_PATIENCE: Duration = Duration::from_millis(500);
/// Largest body.
const MAX_BODY: usize = 1 << 20;

/// The running admin server.
#[derive(Debug)]
pub struct Admin {
    address: SocketAddr,
    access: Arc<Access>,
    stop: CancellationToken,
    thread: Option<std::thread::JoinHandle<()>>,
    _file: Option<SocketFile>,
}

/// The admin address cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The TCP address.
    #[error("admin API cannot listen on {address}")]
    Address {
        /// Where it should have listened.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// The Unix socket.
    #[error("admin API cannot listen on {}", path.display())]
    Socket {
        /// Where it should have been.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The certificates that it shows.
    #[error("invalid TLS configuration for the admin API")]
    Tls(#[from] weida_net::TlsError),
}

impl Admin {
    /// Binds the address and serves it.
    ///
    /// # Errors
    /// When the address cannot be bound or no thread can be had.
    pub fn start(config: &config::Admin, state: Arc<State>) -> Result<Self, AdminError> {
        let failed = |source| AdminError::Address {
            address: config.bind,
            source,
        };
        let listener = std::net::TcpListener::bind(config.bind).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(failed)?;
        let socket = config.socket.as_ref().map(SocketFile::bind).transpose();
        let socket = match (socket, &config.socket) {
            (Ok(socket), _) => socket.map(|(listener, file)| (listener, Some(file))),
            (Err(error), Some(wanted)) if wanted.required => {
                let path = wanted.path.clone();
                return Err(AdminError::Socket {
                    path,
                    source: error,
                });
            }
            (Err(error), _) => {
                warn!(code = "ADM004", err = %error, "failed to create the admin socket; `routes` and other commands will need a token");
                None
            }
        };
        let (local, file) = socket.map_or((None, None), |(listener, file)| (Some(listener), file));
        let certificates = config.tls.as_ref().map(|tls| ServerTls::load(tls, &[]));
        let access = Access::serving(config, certificates.transpose()?);
        let router = router(&access, Arc::clone(&state), config.dashboard);
        let deeds = Arc::clone(&access);
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = std::thread::Builder::new()
            .name("admin".into())
            .spawn(move || {
                runtime.block_on(serve(listener, local, router, state, deeds, stopped));
                // A thread that waits for a file system that hangs must not keep the process.
                runtime.shutdown_background();
            })
            .map_err(failed)?;
        Ok(Self {
            address,
            access,
            stop,
            thread: Some(thread),
            _file: file,
        })
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Who is let in; a reload may say others.
    #[must_use]
    pub fn access(&self) -> &Arc<Access> {
        &self.access
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            // Bounded by STOP_PATIENCE.
            let _: Result<(), _> = thread.join();
        }
    }
}

fn router(access: &Arc<Access>, state: Arc<State>, dashboard: bool) -> Router {
    let probes = Router::new()
        .route("/livez", get(probes::livez))
        .route("/readyz", get(probes::readyz))
        .route("/metrics", get(probes::metrics));
    let view = Router::new()
        .route("/api/v1/openapi.json", get(openapi::openapi))
        .route("/api/v1/status", get(process::status))
        .route("/api/v1/config", get(process::config))
        .route("/api/v1/identity", get(process::identity))
        .route("/api/v1/topology", get(topology::topology))
        .route("/api/v1/history", get(history::history))
        .route("/api/v1/listeners", get(listeners::list))
        .route("/api/v1/listeners/{name}", get(listeners::one))
        .route("/api/v1/brokers", get(brokers::list))
        .route("/api/v1/peers", get(peers::list))
        .route("/api/v1/brokers/{name}", get(brokers::one))
        .route("/api/v1/routes", get(routes::list))
        .route("/api/v1/routes/{name}", get(routes::one))
        .route("/api/v1/deadletters", get(letters::list))
        .route("/api/v1/deadletters/{id}", get(letters::one))
        .route("/api/v1/sessions", get(sessions::list))
        .route("/api/v1/sessions/{id}", get(sessions::one))
        .route("/api/v1/refusals", get(watching::refusals))
        .route("/api/v1/events", get(watching::events));
    let operate = Router::new()
        .route("/api/v1/config:check", post(process::check))
        .route("/api/v1/loglevel", put(process::log_level))
        .route("/api/v1/brokers/{name}", post(brokers::act))
        .route("/api/v1/routes/{name}", post(routes::act))
        .route("/api/v1/deadletters:replay", post(letters::replay_all))
        .route("/api/v1/deadletters:discard", post(letters::discard_all))
        .route(
            "/api/v1/deadletters/{id}",
            post(letters::act).delete(letters::discard),
        )
        .route("/api/v1/sessions/{id}", delete(sessions::end));
    let admin = Router::new()
        .route("/api/v1/reload", post(process::reload))
        .route("/api/v1/drain", post(process::drain))
        .route("/api/v1/audit", get(watching::audit));
    let page = match dashboard {
        true => access.open(&state, dashboard::files()),
        false => Router::new(),
    };
    access
        .guard_probes(&state, probes)
        .merge(page)
        .merge(access.guard(&state, Role::View, view))
        .merge(access.guard(&state, Role::Operate, operate))
        .merge(access.guard(&state, Role::Admin, admin))
        .fallback(async || Problem::new(StatusCode::NOT_FOUND, "not_found", "no such endpoint"))
        .method_not_allowed_fallback(async || {
            let (status, code) = (StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed");
            Problem::new(status, code, "method not allowed")
        })
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .layer(from_fn_with_state(Arc::clone(&state), requests::counted))
        .with_state(state)
}

async fn serve(
    listener: std::net::TcpListener,
    local: Option<std::os::unix::net::UnixListener>,
    router: Router,
    state: Arc<State>,
    access: Arc<Access>,
    stop: CancellationToken,
) {
    let opened = tokio::net::TcpListener::from_std(listener).map(Socket::Tcp);
    let local =
        local.map(|listener| tokio::net::UnixListener::from_std(listener).map(Socket::Unix));
    let mut doors = tokio::task::JoinSet::new();
    let both = [
        Some((opened, access.certificates().cloned())),
        local.map(|socket| (socket, None)),
    ];
    for (socket, certificates) in both.into_iter().flatten() {
        let socket = match socket {
            Ok(socket) => socket,
            Err(error) => {
                warn!(code = "ADM001", err = %error, "admin API server failed");
                continue;
            }
        };
        let door = Door::new(socket, Arc::clone(&state), MAX_CONNECTIONS, CONNECTION_LIFE)
            .showing(certificates);
        let service = router
            .clone()
            .into_make_service_with_connect_info::<Visitor>();
        let stopped = stop.clone().cancelled_owned();
        let server = axum::serve(door, service).with_graceful_shutdown(stopped);
        doors.spawn(server.into_future());
    }
    stop.cancelled().await;
    // They never end by themselves; accept errors are waited out in the door.
    let ended = async {
        while doors.join_next().await.is_some() {}
        access.deeds().finished().await;
    };
    let _late: Result<(), _> = tokio::time::timeout(STOP_PATIENCE, ended).await;
}

#[cfg(test)]
mod tests;
