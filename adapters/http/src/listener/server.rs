//! The state of a listener, and its accept loop.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use weida_engine::access::acl::ParsedAclRule;
use weida_engine::access::auth::Admission;
use weida_engine::adapter::{Adapter, ComponentError, ComponentSpec, Process};
use weida_engine::config::{Count, Limits, ListenerConfig, Size, Time};
use weida_engine::metrics::{self, Counter, Gauge, MetricsScope, RefusedCause, RefusedOp};
use weida_engine::{ComponentContext, Principal, Rejection, RouteTable, TaskScope};
use weida_net::ServerTls;

use super::connection;
use super::memory::BodyMemory;
use crate::config::listener::SourceConfig;
use crate::routes::source::RouteSource;
use crate::routes::source::signature::SignatureVerifier;
use crate::routes::topic::Filter;

pub(crate) const DEFAULT_MAX_SESSIONS: usize = 4096;
/// The largest request head, which is also the size of a connection's read buffer.
pub(crate) const MAX_HEAD_BYTES: usize = 32 << 10;
/// The part of each body that does not count toward the [`BodyMemory`], so that large
/// uploads cannot block small messages.
pub(crate) const FREE_BODY_BYTES: usize = 16 << 10;
/// The least memory for the remainders of all bodies.
const BODY_MEMORY: usize = 64 << 20;
/// The delay after a failed accept, which usually means that no file descriptor is left.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

fn max_body_bytes(config: &ListenerConfig) -> usize {
    config.max_message_bytes.map_or(1 << 20, Size::get)
}

fn body_memory(config: &ListenerConfig) -> usize {
    BODY_MEMORY.max(2 * max_body_bytes(config))
}

fn max_sessions(config: &ListenerConfig) -> usize {
    config.max_sessions.map_or(DEFAULT_MAX_SESSIONS, Count::get)
}

/// Returns the most memory that clients can make a listener hold.
pub(crate) fn max_memory(config: &ListenerConfig) -> u64 {
    (max_sessions(config) * (MAX_HEAD_BYTES + FREE_BODY_BYTES) + body_memory(config)) as u64
}

/// The part of a listener that a reload replaces.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) config: ListenerConfig,
    pub(crate) acl: Vec<ParsedAclRule<Filter>>,
    pub(crate) routes: Vec<RouteSource>,
    limits: Limits,
    table: Arc<dyn RouteTable>,
}

impl Settings {
    pub(crate) fn new(
        spec: &ComponentSpec<impl Adapter<Role = ListenerConfig, Source = SourceConfig>>,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let mut routes = Vec::new();
        for source in &spec.sources {
            let filters = source.config.topic.iter().map(|text| text.parse());
            routes.push(RouteSource {
                route: source.spec.route.clone(),
                filters: filters.collect::<Result<_, _>>()?,
                signature: source.config.signature.as_ref().map(SignatureVerifier::new),
                kept_headers: source
                    .config
                    .keep_headers
                    .iter()
                    .map(String::as_str)
                    .collect(),
                handle: cx.source(&source.spec.route.id)?,
            });
        }
        Ok(Self {
            config: spec.instance().common.clone(),
            acl: spec.acl.iter().map(ParsedAclRule::from).collect(),
            limits: spec.settings.limits.clone(),
            table: Arc::clone(&cx.routes),
            routes,
        })
    }

    pub(crate) fn max_body_bytes(&self) -> usize {
        max_body_bytes(&self.config)
    }

    pub(crate) fn handshake_timeout(&self) -> Duration {
        let configured = self.config.handshake_timeout.map(Time::get);
        configured.unwrap_or(Duration::from_secs(10))
    }
}

/// The state that all connections of a listener share.
#[derive(Debug)]
pub(crate) struct ListenerState {
    pub(crate) name: Arc<str>,
    pub(crate) tls: Option<ServerTls>,
    pub(crate) process: Arc<Process>,
    pub(super) body_memory: BodyMemory,
    /// By the first digit of the status code: up to 3, 4 and 5.
    responses: [Counter; 3],
    settings: RwLock<Arc<Settings>>,
    admission: Arc<Admission>,
    /// The number of connections that have logged in, in total and for each principal.
    sessions: Mutex<(usize, HashMap<Principal, usize>)>,
    session_gauge: Gauge,
    scope: MetricsScope,
}

/// A guard that counts a connection toward the session limits.
#[derive(Debug)]
pub(crate) struct SessionSlot(Arc<ListenerState>, Principal);

impl Drop for SessionSlot {
    fn drop(&mut self) {
        let (total, by_principal) = &mut *self.0.sessions.lock();
        *total -= 1;
        self.0.session_gauge.dec();
        match by_principal.get_mut(&self.1) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(by_principal.remove(&self.1)),
        }
    }
}

impl ListenerState {
    pub(crate) fn new(
        spec: &ComponentSpec<impl Adapter<Role = ListenerConfig, Source = SourceConfig>>,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let name = &spec.instance().name;
        let settings = Settings::new(spec, cx)?;
        let files = settings.config.tls.as_ref();
        let tls = files.map(|files| ServerTls::load(files, &[b"http/1.1"]));
        let scope = cx.metrics.with_label(metrics::label::LISTENER, &**name);
        let responses = |result: &str| {
            let scope = scope.with_label("result", result);
            scope.counter(&crate::metrics::RESPONSES)
        };
        Ok(Self {
            name: Arc::clone(name),
            tls: tls.transpose()?,
            process: Arc::clone(&cx.process),
            body_memory: BodyMemory::new(body_memory(&settings.config), settings.max_body_bytes()),
            responses: ["2xx", "4xx", "5xx"].map(responses),
            admission: Admission::new(&settings.limits),
            settings: RwLock::new(Arc::new(settings)),
            sessions: Mutex::default(),
            session_gauge: scope.gauge(&metrics::LISTENER_SESSIONS),
            scope,
        })
    }

    pub(crate) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.read())
    }

    pub(crate) fn reconfigure(&self, settings: Settings) {
        self.admission.set_limits(&settings.limits);
        *self.settings.write() = Arc::new(settings);
    }

    /// Counts a session, unless the listener or the principal is at its limit.
    pub(crate) fn open_session(self: &Arc<Self>, principal: &Principal) -> Option<SessionSlot> {
        let settings = self.settings();
        let (total, by_principal) = &mut *self.sessions.lock();
        let principal_limit = settings.limits.max_sessions_per_principal.get();
        let is_principal_at_limit = !principal.is_anonymous()
            && by_principal
                .get(principal)
                .is_some_and(|own| *own >= principal_limit);
        if *total >= max_sessions(&settings.config)
            || is_principal_at_limit
            || self.process.pressure.refuses_sessions()
        {
            return None;
        }
        *total += 1;
        *by_principal.entry(principal.clone()).or_default() += 1;
        self.session_gauge.inc();
        Some(SessionSlot(Arc::clone(self), principal.clone()))
    }

    pub(crate) fn count_response(&self, status: http::StatusCode) {
        self.responses[usize::from(status.as_u16() / 100).clamp(3, 5) - 3].inc();
    }

    pub(crate) fn count_rejection(&self, op: RefusedOp, cause: &str) {
        let scope = self
            .scope
            .with_labels(&[("op", op.as_str()), ("cause", cause)]);
        scope.counter(&metrics::LISTENER_REFUSED).inc();
    }

    /// Counts a rejection, and shows it in the admin API.
    pub(crate) fn record_rejection(&self, rejection: &Rejection) {
        self.count_rejection(rejection.op, rejection.cause);
        self.settings().table.record_rejection(rejection);
    }
}

/// Serves connections until `shutdown`, and then lets their current requests finish.
pub(crate) async fn run(
    state: Arc<ListenerState>,
    socket: std::net::TcpListener,
    drain: Duration,
    shutdown: CancellationToken,
) -> Result<(), ComponentError> {
    let socket = TcpListener::from_std(socket)?;
    let accepted = state.scope.counter(&metrics::LISTENER_ACCEPTED);
    let mut tasks = TaskScope::new(&shutdown, drain);
    let mut is_failing = false;
    loop {
        let accept = async {
            let retry = is_failing.then_some(ACCEPT_RETRY);
            if let Some(delay) = retry.or_else(|| state.admission.accept_delay()) {
                sleep(delay).await;
            }
            socket.accept().await
        };
        let result = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(_) = tasks.join_next() => continue,
            result = accept => result,
        };
        let was_failing = std::mem::replace(&mut is_failing, result.is_err());
        match result {
            Ok((stream, address)) => match state.admission.admit(Some(address.ip())) {
                Ok(permit) => {
                    accepted.inc();
                    let state = Arc::clone(&state);
                    let stop = tasks.token().clone();
                    tasks.spawn(connection::serve(state, stream, address, permit, stop));
                }
                Err(error) => {
                    debug!(listener = %state.name, %address, %error, "connection refused");
                    state.count_rejection(RefusedOp::Connect, RefusedCause::Limit.as_str());
                }
            },
            Err(_) if was_failing => {}
            Err(error) => warn!(listener = %state.name, %error, "failed to accept a connection"),
        }
    }
    drop(socket);
    let summary = tasks.finish().await;
    debug!(listener = %state.name, ?summary, "HTTP listener stopped");
    Ok(())
}
