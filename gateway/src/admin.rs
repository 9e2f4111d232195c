//! The admin API and the dashboard, served on a TCP address and on a Unix socket.
//!
//! The server has a thread and a runtime of its own. A flood of requests therefore cannot slow
//! messages down, and a busy data path cannot delay a probe.
//!
//! | Area | Modules |
//! | --- | --- |
//! | Endpoints and their description | `handlers`, [`description`], `problem`, `paging` |
//! | Dashboard | `dashboard` |
//! | Authentication and roles | `access` |
//! | Connections and TLS | `listener`, `socket`, `tls` |
//! | Actions that outlive their connection | `pending_actions` |
//!
//! # Limits
//!
//! The address and the socket each serve 64 authorized connections at once, and respond to further
//! ones with 503. Other connections, including those of probes, have a budget of their own in which
//! a new one evicts an old one. A request must arrive within 2 s, and its body is limited to 1 MiB.
//! A connection ends after 30 s, or an hour if it streams events. If it is reused after 20 s, that
//! request gets another 30 s and is the last.

pub(crate) mod access;
mod dashboard;
mod handlers;
mod listener;
mod openapi;
mod paging;
mod pending_actions;
pub(crate) mod problem;
mod requests;
mod socket;
mod tls;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{delete, get, post, put};
use axum::{Extension, Router};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_net::ServerTls;

pub use self::access::AccessControl;
pub(crate) use self::handlers::dry_run::TestMessage;
pub(crate) use self::handlers::process::Status;
pub use self::openapi::description;

use self::handlers::{
    bans, brokers, dead_letter, events, history, listeners, peers, probes, process, publish,
    queues, routes, sessions, spools, tap, topology,
};
use self::listener::{AdminListener, AdminSocket, ClientInfo};
use self::problem::Problem;
use self::socket::SocketFile;
use crate::config::{self, Role};
use crate::monitor::GatewayState;
use crate::storage::log::is_full_or_read_only;

/// Maximum number of authorized connections on each socket.
const MAX_CONNECTIONS: usize = 64;
/// Maximum lifetime of a streamed response.
const STREAM_LIFETIME: Duration = Duration::from_hours(1);
/// Time allowed for in-flight responses to finish after shutdown begins.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of a request body, in bytes.
pub(crate) const MAX_BODY: usize = 1 << 20;

/// The running admin server.
#[derive(Debug)]
pub struct AdminServer {
    address: SocketAddr,
    access: Arc<AccessControl>,
    stop: CancellationToken,
    thread: Option<std::thread::JoinHandle<()>>,
    _socket_file: Option<SocketFile>,
}

/// An error while starting the admin server.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The TCP address cannot be bound.
    #[error("admin API cannot listen on {address}")]
    Address {
        /// The configured address.
        address: SocketAddr,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The Unix socket cannot be bound.
    #[error("admin API cannot listen on {}", path.display())]
    Socket {
        /// The configured path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

impl AdminServer {
    /// Binds the configured sockets and starts the server thread.
    ///
    /// # Errors
    /// Fails if a socket cannot be bound, or the thread cannot be spawned.
    pub fn start(
        config: &config::AdminConfig,
        state: Arc<GatewayState>,
    ) -> Result<Self, AdminError> {
        let address_error = |source| AdminError::Address {
            address: config.bind,
            source,
        };
        let listener = std::net::TcpListener::bind(config.bind).map_err(address_error)?;
        listener.set_nonblocking(true).map_err(address_error)?;
        weida_net::extend_backlog(&listener).map_err(address_error)?;
        let address = listener.local_addr().map_err(address_error)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(address_error)?;
        let socket = config.socket.as_ref().map(SocketFile::bind).transpose();
        let socket = match (socket, &config.socket) {
            (Ok(socket), _) => socket.map(|(listener, file)| (listener, Some(file))),
            (Err(error), Some(socket_config))
                if socket_config.required && !is_full_or_read_only(&error) =>
            {
                let path = socket_config.path.clone();
                return Err(AdminError::Socket {
                    path,
                    source: error,
                });
            }
            (Err(error), _) => {
                warn!(
                    code = "ADM004", err = %error,
                    "failed to create the admin socket; `routes` and other commands will \
                     need a token"
                );
                None
            }
        };
        let (local, file) = socket.map_or((None, None), |(listener, file)| (Some(listener), file));
        let tls = config.tls.as_ref();
        let certificates = tls.map(|tls| ServerTls::load_or_refuse(tls, &[]));
        let access = AccessControl::new(config, certificates);
        let router = router(&access, state, config.dashboard);
        let server_access = Arc::clone(&access);
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = std::thread::Builder::new()
            .name("admin".into())
            .spawn(move || {
                runtime.block_on(serve(listener, local, router, server_access, stopped));
                // A blocking task stuck on a hung file system must not delay process exit.
                runtime.shutdown_background();
            })
            .map_err(address_error)?;
        Ok(Self {
            address,
            access,
            stop,
            thread: Some(thread),
            _socket_file: file,
        })
    }

    /// Returns the bound TCP address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the access control, which a reload can update.
    #[must_use]
    pub fn access(&self) -> &Arc<AccessControl> {
        &self.access
    }
}

impl Drop for AdminServer {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            // The join is bounded by `SHUTDOWN_TIMEOUT`.
            let _: Result<(), _> = thread.join();
        }
    }
}

/// Returns the endpoints that require the role `view`.
fn view_endpoints() -> Router<Arc<GatewayState>> {
    Router::new()
        .route("/api/v1/openapi.json", get(openapi::openapi))
        .route("/api/v1/status", get(process::status))
        .route("/api/v1/config", get(process::config))
        .route("/api/v1/identity", get(process::identity))
        .route("/api/v1/retire", get(process::retirement))
        .route("/api/v1/topology", get(topology::topology))
        .route("/api/v1/history", get(history::history))
        .route("/api/v1/listeners", get(listeners::list))
        .route("/api/v1/listeners/{name}", get(listeners::get))
        .route("/api/v1/brokers", get(brokers::list))
        .route("/api/v1/peers", get(peers::list))
        .route("/api/v1/sites", get(peers::sites))
        .route("/api/v1/brokers/{name}", get(brokers::get))
        .route("/api/v1/routes", get(routes::list))
        .route("/api/v1/routes/{name}", get(routes::get))
        .route("/api/v1/deadletters", get(dead_letter::list))
        .route("/api/v1/deadletters:groups", get(dead_letter::groups))
        .route("/api/v1/deadletters/{id}", get(dead_letter::get))
        .route("/api/v1/spools", get(spools::list))
        .route("/api/v1/queues", get(queues::list))
        .route("/api/v1/sessions", get(sessions::list))
        .route("/api/v1/sessions/{id}", get(sessions::get))
        .route(
            "/api/v1/sessions/{id}/subscriptions",
            get(sessions::subscriptions),
        )
        .route("/api/v1/bans", get(bans::list))
        .route("/api/v1/refusals", get(events::refusals))
        .route("/api/v1/events", get(events::events))
}

/// Returns the endpoints that require the role `operate`.
fn operate_endpoints() -> Router<Arc<GatewayState>> {
    Router::new()
        .route("/api/v1/config:check", post(process::check))
        .route("/api/v1/bans", post(bans::add).delete(bans::remove))
        .route("/api/v1/sessions:disconnect", post(bans::disconnect))
        .route("/api/v1/queues:purge", post(queues::purge))
        .route("/api/v1/queues:delete", post(queues::delete))
        .route("/api/v1/loglevel", put(process::log_level))
        .route("/api/v1/brokers/{name}", post(brokers::reconnect))
        .route("/api/v1/routes/{name}", post(routes::apply_action))
        .route("/api/v1/routes/{name}/publish", post(publish::publish))
        .route(
            "/api/v1/routes/{name}/tap",
            get(tap::tap).layer(Extension(tap::TapPermits::default())),
        )
        .route("/api/v1/deadletters:replay", post(dead_letter::replay_all))
        .route(
            "/api/v1/deadletters:discard",
            post(dead_letter::discard_all),
        )
        .route(
            "/api/v1/deadletters/{id}",
            post(dead_letter::apply_action).delete(dead_letter::discard),
        )
        .route(
            "/api/v1/spools/{name}",
            get(spools::export).post(spools::apply_action),
        )
        .route("/api/v1/sessions/{id}", delete(sessions::end))
}

fn router(access: &Arc<AccessControl>, state: Arc<GatewayState>, dashboard: bool) -> Router {
    let probes = Router::new()
        .route("/livez", get(probes::livez))
        .route("/readyz", get(probes::readyz))
        .route("/metrics", get(probes::metrics));
    let view = view_endpoints();
    let operate = operate_endpoints();
    let admin = Router::new()
        .route("/api/v1/reload", post(process::reload))
        .route("/api/v1/drain", post(process::drain))
        .route("/api/v1/retire", post(process::retire))
        .route("/api/v1/audit", get(events::audit));
    let dashboard_files = if dashboard {
        access.unauthenticated(&state, dashboard::files())
    } else {
        Router::new()
    };
    access
        .guard_probes(&state, probes)
        .merge(dashboard_files)
        .merge(access.guard(&state, Role::View, view))
        .merge(access.guard(&state, Role::Operate, operate))
        .merge(access.guard(&state, Role::Admin, admin))
        .fallback(async || Problem::new(StatusCode::NOT_FOUND, "not_found", "no such endpoint"))
        .method_not_allowed_fallback(async || {
            let status = StatusCode::METHOD_NOT_ALLOWED;
            let code = "method_not_allowed";
            Problem::new(status, code, "method not allowed")
        })
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .layer(from_fn_with_state(
            Arc::clone(&state),
            requests::count_request,
        ))
        .with_state(state)
}

async fn serve(
    listener: std::net::TcpListener,
    local: Option<std::os::unix::net::UnixListener>,
    router: Router,
    access: Arc<AccessControl>,
    stop: CancellationToken,
) {
    let tcp = tokio::net::TcpListener::from_std(listener).map(AdminSocket::Tcp);
    let local =
        local.map(|listener| tokio::net::UnixListener::from_std(listener).map(AdminSocket::Unix));
    let router = router.layer(from_fn(listener::close_old_connection));
    let mut servers = tokio::task::JoinSet::new();
    let sockets = [
        Some((tcp, access.certificates().cloned())),
        local.map(|socket| (socket, None)),
    ];
    for (socket, certificates) in sockets.into_iter().flatten() {
        let socket = match socket {
            Ok(socket) => socket,
            Err(error) => {
                warn!(code = "ADM001", err = %error, "admin API server failed");
                continue;
            }
        };
        let listener = AdminListener::new(socket, MAX_CONNECTIONS).with_tls(certificates);
        let service = router
            .clone()
            .into_make_service_with_connect_info::<ClientInfo>();
        let stopped = stop.clone().cancelled_owned();
        let server = axum::serve(listener, service).with_graceful_shutdown(stopped);
        servers.spawn(server.into_future());
    }
    stop.cancelled().await;
    // The servers only exit on shutdown: `AdminListener` retries accept errors.
    let drained = async {
        while servers.join_next().await.is_some() {}
        access.pending_actions().finished().await;
    };
    let _timed_out: Result<(), _> = tokio::time::timeout(SHUTDOWN_TIMEOUT, drained).await;
}

#[cfg(test)]
mod tests;
