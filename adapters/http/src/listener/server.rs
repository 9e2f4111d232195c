//! The state of a listener.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use weida_engine::access::account::{Account, Charge};
use weida_engine::access::acl::ParsedAclRule;
use weida_engine::access::auth::{Admission, DEFAULT_MAX_SESSIONS, Security};
use weida_engine::adapter::{Adapter, ComponentError, ComponentSpec, Process};
use weida_engine::config::{Count, Limits, ListenerConfig, Size, Time};
use weida_engine::metrics::{self, Counter, Gauge, MetricsScope, RefusedCause};
use weida_engine::{ComponentContext, Principal, Rejection, RouteTable};
use weida_net::ServerTls;
use weida_net::accept::{Entrance, SessionCounter, SessionPermit};

use crate::config::listener::{ListenerOptions, SourceConfig};
use crate::routes::source::RouteSource;
use crate::routes::source::signature::SignatureVerifier;
use crate::routes::topic::Filter;

/// The largest request head, which is also the size of a connection's read buffer.
pub(crate) const MAX_HEAD_BYTES: usize = 32 << 10;
/// A body of up to this size needs no turn, so that large uploads cannot block small messages.
pub(crate) const FREE_BODY_BYTES: usize = 16 << 10;
/// What a connection takes from the account of its login: its task, its buffers and a small body.
const SESSION_BYTES: usize = 32 << 10;

fn max_body_bytes(config: &ListenerConfig) -> usize {
    config.max_message_bytes.map_or(1 << 20, Size::get)
}

pub(super) fn max_sessions(config: &ListenerConfig) -> usize {
    config.max_sessions.map_or(DEFAULT_MAX_SESSIONS, Count::get)
}

/// Returns the most memory that clients can make a listener hold.
pub(crate) fn max_memory(config: &ListenerConfig, limits: &Limits) -> u64 {
    let sessions = max_sessions(config);
    let largest = max_body_bytes(config);
    let bodies = (sessions * largest).min(limits.max_held_bytes.get() + largest);
    (sessions * (MAX_HEAD_BYTES + FREE_BODY_BYTES) + bodies) as u64
}

/// The part of a listener that a reload replaces.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) config: ListenerConfig,
    pub(crate) options: ListenerOptions,
    pub(crate) acl: Vec<ParsedAclRule<Filter>>,
    pub(crate) routes: Vec<RouteSource>,
    limits: Limits,
    table: Arc<dyn RouteTable>,
}

impl Settings {
    pub(crate) fn new(
        spec: &ComponentSpec<
            impl Adapter<Role = ListenerConfig, Options = ListenerOptions, Source = SourceConfig>,
        >,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let mut routes = Vec::new();
        for source in &spec.sources {
            let filters = source.config.topic.iter().map(|text| text.parse());
            routes.push(RouteSource {
                route: source.spec.route.clone(),
                filters: filters.collect::<Result<_, _>>()?,
                methods: source
                    .config
                    .methods
                    .iter()
                    .map(|&method| method.into())
                    .collect(),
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
        let accounts = cx.security().accounts();
        accounts.set_max_upload_bytes(spec.settings.limits.max_held_bytes.get());
        Ok(Self {
            config: spec.instance().common.clone(),
            options: spec.instance().options.clone(),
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
    /// By the first digit of the status code: up to 3, 4 and 5.
    responses: [Counter; 3],
    pub(super) settings: RwLock<Arc<Settings>>,
    pub(super) admission: Arc<Admission>,
    /// The number of connections that have logged in, in total and for each principal.
    sessions: SessionCounter,
    session_gauge: Gauge,
    pub(super) scope: MetricsScope,
}

/// A guard that counts a connection toward the session limits.
#[derive(Debug)]
pub(crate) struct SessionSlot {
    gauge: Gauge,
    memory: Charge,
    _permit: SessionPermit,
}

impl SessionSlot {
    pub(super) const fn account(&self) -> &Arc<Account> {
        self.memory.account()
    }
}

impl Drop for SessionSlot {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

impl ListenerState {
    pub(crate) fn new(
        spec: &ComponentSpec<
            impl Adapter<Role = ListenerConfig, Options = ListenerOptions, Source = SourceConfig>,
        >,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let name = &spec.instance().name;
        let settings = Settings::new(spec, cx)?;
        let files = settings.config.tls.as_ref();
        let tls = files.map(|files| ServerTls::load_or_refuse(files, &[b"http/1.1"]));
        let scope = cx.metrics.with_label(metrics::label::LISTENER, &**name);
        let responses = |result: &str| {
            let scope = scope.with_label("result", result);
            scope.counter(&crate::metrics::RESPONSES)
        };
        Ok(Self {
            name: Arc::clone(name),
            tls,
            process: Arc::clone(&cx.process),
            responses: ["2xx", "4xx", "5xx"].map(responses),
            admission: cx.security().admission(
                name,
                &settings.limits,
                max_sessions(&settings.config),
            ),
            settings: RwLock::new(Arc::new(settings)),
            sessions: SessionCounter::default(),
            session_gauge: scope.gauge(&metrics::LISTENER_SESSIONS),
            scope,
        })
    }

    pub(crate) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.read())
    }

    pub(crate) fn reconfigure(&self, settings: Settings) {
        self.admission
            .set_limits(&settings.limits, max_sessions(&settings.config));
        *self.settings.write() = Arc::new(settings);
    }

    /// Counts a session, unless the listener or the principal is at its limit.
    pub(crate) fn open_session(&self, principal: &Principal) -> Option<SessionSlot> {
        if self.process.pressure.refuses_sessions() {
            return None;
        }
        let settings = self.settings();
        let account = self.process.security.accounts().get(principal);
        let memory = account.charge_connection(SESSION_BYTES)?;
        let total = max_sessions(&settings.config);
        let methods = &settings.config.auth;
        let permit = self.sessions.open(self, total, methods, principal)?;
        self.session_gauge.inc();
        Some(SessionSlot {
            gauge: self.session_gauge.clone(),
            memory,
            _permit: permit,
        })
    }

    pub(crate) fn count_response(&self, status: http::StatusCode) {
        self.responses[usize::from(status.as_u16() / 100).clamp(3, 5) - 3].inc();
    }

    /// Counts a rejection, and shows it in the admin API.
    pub(crate) fn record_rejection(&self, rejection: &Rejection) {
        let labels = [("op", rejection.op.as_str()), ("cause", rejection.cause)];
        let scope = self.scope.with_labels(&labels);
        scope.counter(&metrics::LISTENER_REFUSED).inc();
        self.settings().table.record_rejection(rejection);
    }
}

impl Entrance for ListenerState {
    fn name(&self) -> &str {
        &self.name
    }

    fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    fn security(&self) -> &Security {
        &self.process.security
    }

    fn record_refusal(&self, _: RefusedCause, rejection: &Rejection) {
        self.record_rejection(rejection);
    }

    fn is_proxy(&self, peer: IpAddr) -> bool {
        self.settings().options.proxy_protocol.contains(peer)
    }

    fn tls(&self) -> Option<&ServerTls> {
        self.tls.as_ref()
    }
}
