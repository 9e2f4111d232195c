//! The admin API and the dashboard, served on a TCP address and on a Unix socket.
//!
//! The server has a thread and a runtime of its own. A flood of requests therefore cannot slow
//! messages down, and a busy data path cannot delay a probe.
//!
//! | Area | Modules |
//! | --- | --- |
//! | Endpoints and their description | `handlers`, [`description`], `problem`, `paging` |
//! | Dashboard | `dashboard` |
//! | Authentication and roles | `access`, `summary`, `recipient` |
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
mod metrics_format;
mod openapi;
mod paging;
mod pending_actions;
pub(crate) mod problem;
pub(crate) mod recipient;
mod requests;
mod socket;
mod summary;
mod tls;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{MethodRouter, delete, get, post, put};
use axum::{Extension, Router};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_engine::adapter::{BindRetries, MaybeBound};
use weida_engine::{Reason, remedy};
use weida_net::ServerTls;

pub use self::access::AccessControl;
pub use self::openapi::description;

// The commands read the API through these types. Those that `summary` reduces have defaults.
pub(crate) use self::handlers::{
    bans::Disconnected,
    brokers::BrokerInfo,
    dead_letter::{DeadLetterView, Done, Replayed},
    dry_run::{TestMessage, TestResult},
    listeners::BoundView,
    paths::PathView,
    probes::Readiness,
    process::{ConfigView, ReloadResponse, Status},
    routes::RouteView,
    sessions::EndedSessions,
    tap::TapLine,
};
pub(crate) use self::paging::Page;

use self::handlers::{
    bans, brokers, dead_letter, events, history, listeners, peers, probes, process, publish,
    queues, routes, sessions, spools, tap, topology,
};
use self::listener::{AdminListener, AdminSocket, ClientInfo};
use self::problem::Problem;
use self::socket::SocketFile;
use self::summary::Summary;
use crate::config::{self, Role};
use crate::monitor::GatewayState;
use crate::storage::log::is_full_or_read_only;
use crate::telemetry::logging::error_chain;

/// Maximum number of authorized connections on each socket.
const MAX_CONNECTIONS: usize = 64;
/// Maximum lifetime of a streamed response.
const STREAM_LIFETIME: Duration = Duration::from_hours(1);
/// Time allowed for in-flight responses to finish after shutdown begins.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a connection waits for a discard, which takes as long as there are messages.
pub(crate) const DISCARD_TIMEOUT: Duration = Duration::from_hours(1);
/// Maximum size of a request body, in bytes.
pub(crate) const MAX_BODY: usize = 1 << 20;

/// The names of the two sockets in [`BindRetries`].
pub(crate) const ADMIN_BIND_KEY: &str = "admin.bind";
pub(crate) const ADMIN_SOCKET_KEY: &str = "admin.socket";

/// The running admin server.
#[derive(Debug)]
pub struct AdminServer {
    address: SocketAddr,
    access: Arc<AccessControl>,
    stop: CancellationToken,
    thread: Option<std::thread::JoinHandle<()>>,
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
        source: io::Error,
    },
    /// The Unix socket cannot be bound.
    #[error("admin API cannot listen on {}", path.display())]
    Socket {
        /// The configured path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl AdminServer {
    /// Binds the configured sockets and starts the server thread.
    ///
    /// # Errors
    /// Fails if a socket cannot be bound and may not wait for that, or if the thread cannot be spawned.
    pub fn start(
        config: &config::AdminConfig,
        state: Arc<GatewayState>,
    ) -> Result<Self, AdminError> {
        let address_error = |source| AdminError::Address {
            address: config.bind,
            source,
        };
        let (tcp, address) = match bind_tcp(config.bind) {
            Ok(listener) => {
                let address = listener.local_addr().map_err(address_error)?;
                (MaybeBound::Bound(listener), address)
            }
            Err(source) => {
                let remedy = remedy::for_bind(source.kind());
                let error = address_error(source);
                let cause = Reason::from(error_chain(&error)).or_remedy(remedy);
                let retries = state.bind_retries();
                let retry = retries.begin(ADMIN_BIND_KEY, &cause);
                (MaybeBound::Waiting(retry.ok_or(error)?), config.bind)
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_stack_size(weida_expr::THREAD_STACK_BYTES)
            .on_thread_park(weida_expr::release_document)
            .enable_all()
            .build()
            .map_err(address_error)?;
        let local = match &config.socket {
            Some(socket) => bind_local(socket, state.bind_retries())?,
            None => None,
        };
        let sockets = Sockets {
            address,
            tcp,
            local: config.socket.clone().zip(local),
        };
        let tls = config.tls.as_ref();
        let certificates = tls.map(|tls| ServerTls::load_or_refuse(tls, &[]));
        let access = AccessControl::new(config, certificates);
        let router = router(&access, state, config.dashboard);
        let server_access = Arc::clone(&access);
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = std::thread::Builder::new()
            .name("admin".into())
            .stack_size(weida_expr::THREAD_STACK_BYTES)
            .spawn(move || {
                runtime.block_on(serve(sockets, router, server_access, stopped));
                // A blocking task stuck on a hung file system must not delay process exit.
                runtime.shutdown_background();
            })
            .map_err(address_error)?;
        Ok(Self {
            address,
            access,
            stop,
            thread: Some(thread),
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

/// A Unix socket and its file.
type LocalSocket = (UnixListener, SocketFile);

/// The sockets of the server, with the addresses at which they are tried again.
struct Sockets {
    address: SocketAddr,
    tcp: MaybeBound<TcpListener>,
    local: Option<(config::AdminSocket, MaybeBound<LocalSocket>)>,
}

fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    weida_net::extend_backlog(&listener)?;
    Ok(listener)
}

/// Binds the Unix socket. Returns `None` if the gateway runs without it.
fn bind_local(
    config: &config::AdminSocket,
    retries: &BindRetries,
) -> Result<Option<MaybeBound<LocalSocket>>, AdminError> {
    let source = match SocketFile::bind(config) {
        Ok(socket) => return Ok(Some(MaybeBound::Bound(socket))),
        Err(source) => source,
    };
    let is_disk_at_fault = is_full_or_read_only(&source);
    let path = config.path.clone();
    let error = AdminError::Socket { path, source };
    let cause = Reason::from(error_chain(&error));
    if (config.required || is_disk_at_fault)
        && let Some(retry) = retries.begin(ADMIN_SOCKET_KEY, &cause)
    {
        return Ok(Some(MaybeBound::Waiting(retry)));
    }
    if config.required && !is_disk_at_fault {
        return Err(error);
    }
    warn!(
        code = "ADM004", err = %cause,
        "failed to create the admin socket; `routes` and other commands will need a token"
    );
    Ok(None)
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

/// Returns the endpoints that show states and counters to an anonymous caller, and everything to
/// the role `view`.
fn summary_endpoints() -> Router<Arc<GatewayState>> {
    let reduced = |handler: MethodRouter<Arc<GatewayState>>, summary: &'static Summary| {
        handler.layer(from_fn_with_state(summary, summary::apply))
    };
    Router::new()
        .route("/api/v1/openapi.json", get(openapi::openapi))
        .route(
            "/api/v1/status",
            reduced(get(process::status), &summary::STATUS),
        )
        .route(
            "/api/v1/listeners",
            reduced(get(listeners::list), &summary::LISTENERS),
        )
        .route(
            "/api/v1/listeners/{name}",
            reduced(get(listeners::get), &summary::LISTENER),
        )
        .route(
            "/api/v1/brokers",
            reduced(get(brokers::list), &summary::BROKERS),
        )
        .route(
            "/api/v1/brokers/{name}",
            reduced(get(brokers::get), &summary::BROKER),
        )
        .route(
            "/api/v1/routes",
            reduced(get(routes::list), &summary::ROUTES),
        )
        .route(
            "/api/v1/routes/{name}",
            reduced(get(routes::get), &summary::ROUTE),
        )
        .route(
            "/api/v1/queues",
            reduced(get(queues::list), &summary::QUEUES),
        )
        .route("/api/v1/topology", get(topology::topology))
        .route("/api/v1/history", get(history::history))
        .route("/api/v1/events", get(events::events))
}

/// Returns the endpoints that require the role `view`.
fn view_endpoints() -> Router<Arc<GatewayState>> {
    Router::new()
        .route("/api/v1/config", get(process::config))
        .route("/api/v1/identity", get(process::identity))
        .route("/api/v1/retire", get(process::retirement))
        .route("/api/v1/peers", get(peers::list))
        .route("/api/v1/sites", get(peers::sites))
        .route("/api/v1/sites/unknown", get(peers::unknown_keys))
        .route("/api/v1/deadletters", get(dead_letter::list))
        .route("/api/v1/deadletters:groups", get(dead_letter::groups))
        .route("/api/v1/deadletters/{id}", get(dead_letter::get))
        .route("/api/v1/spools", get(spools::list))
        .route("/api/v1/sessions", get(sessions::list))
        .route("/api/v1/sessions/{id}", get(sessions::get))
        .route(
            "/api/v1/sessions/{id}/subscriptions",
            get(sessions::subscriptions),
        )
        .route("/api/v1/bans", get(bans::list))
        .route("/api/v1/refusals", get(events::refusals))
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
        .route("/api/v1/sessions:purge", post(sessions::purge))
}

fn router(access: &Arc<AccessControl>, state: Arc<GatewayState>, dashboard: bool) -> Router {
    let probes = Router::new()
        .route("/livez", get(probes::livez))
        .route("/readyz", get(probes::readyz))
        .route("/availablez", get(probes::availablez));
    let metrics = Router::new().route("/metrics", get(probes::metrics));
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
    let own_ids = state.config().map(|config| {
        let gateway = &config.gateway;
        let file = &config.loaded.input.file;
        recipient::ids(Some(file), &gateway.name, &gateway.data_dir)
    });
    let own_ids = Arc::from(own_ids.unwrap_or_default());
    access
        .guard_probes(&state, probes)
        .merge(access.guard_metrics(&state, metrics))
        .merge(dashboard_files)
        .merge(access.guard_summaries(&state, summary_endpoints()))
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
        .layer(from_fn_with_state(own_ids, recipient::check))
        .layer(from_fn_with_state(
            Arc::clone(&state),
            requests::count_request,
        ))
        .with_state(state)
}

/// Serves one socket until `stop` is cancelled.
async fn serve_socket(
    socket: io::Result<AdminSocket>,
    certificates: Option<ServerTls>,
    router: Router,
    stop: CancellationToken,
) {
    let served = async {
        let listener = AdminListener::new(socket?, MAX_CONNECTIONS).with_tls(certificates);
        let service = router.into_make_service_with_connect_info::<ClientInfo>();
        let server = axum::serve(listener, service).with_graceful_shutdown(stop.cancelled_owned());
        server.await
    };
    let result: io::Result<()> = served.await;
    if let Err(error) = result {
        warn!(code = "ADM001", err = %error, "admin API server failed");
    }
}

async fn serve(
    sockets: Sockets,
    router: Router,
    access: Arc<AccessControl>,
    stop: CancellationToken,
) {
    let Sockets {
        address,
        tcp,
        local,
    } = sockets;
    let router = router.layer(from_fn(listener::close_old_connection));
    let mut servers = tokio::task::JoinSet::new();
    if let Some((config, local)) = local {
        let router = router.clone();
        let stop = stop.clone();
        servers.spawn(async move {
            let bound = local.socket(|| SocketFile::bind(&config));
            if let Some((listener, _file)) = stop.run_until_cancelled(bound).await {
                let socket = tokio::net::UnixListener::from_std(listener).map(AdminSocket::Unix);
                serve_socket(socket, None, router, stop.clone()).await;
            }
        });
    }
    let certificates = access.certificates().cloned();
    let stop_tcp = stop.clone();
    servers.spawn(async move {
        let bound = tcp.socket(|| bind_tcp(address));
        if let Some(listener) = stop_tcp.run_until_cancelled(bound).await {
            let socket = tokio::net::TcpListener::from_std(listener).map(AdminSocket::Tcp);
            serve_socket(socket, certificates, router, stop_tcp.clone()).await;
        }
    });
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
