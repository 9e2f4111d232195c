//! Builds the state of each listener and route from a configuration. The state that sessions share
//! is built once and outlasts reloads.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::ComponentError;
use weida_bridge::metrics::label;
use weida_bridge::{ComponentContext, ConnectionState, FabricError, GatewayId};

use super::Served;
use crate::auth::{PasswordFile, Passwords};
use crate::bridge::{Destination, Egress, IngressRoutes, Replies, RouteSource, route_error};
use crate::config::{
    AuthMethod, Bind, Config, EgressRoute, Grant, Listener, QueueLimits, Reassign, ShareStrategy,
};
use crate::io::{self, Finisher, Gate, Host, Newcomers, Opened, Site, terms};
use crate::metrics::ListenerMetrics;
use crate::router::{Retained, RetainedQuota, Router, ShareTerms};
use crate::session::{Budget, Journal, Sessions};
use crate::sys::SysTopics;

/// How long a verified password is remembered. Changing the password file forgets it sooner.
const AUTH_CACHE: Duration = Duration::from_secs(600);
/// Reloads that may wait until the running adapter looks.
const CHANGES: usize = 8;

/// What listeners share, whatever their configuration becomes.
#[derive(Debug)]
pub(super) struct Core {
    gateway: GatewayId,
    pub(super) sessions: Arc<Sessions>,
    pub(super) finisher: Arc<Finisher>,
    pub(super) gate: Arc<Gate>,
    pub(super) retained: Arc<RetainedQuota>,
    /// There is a store.
    durable: bool,
    groups: Mutex<HashMap<GroupKey, Group>>,
    /// In the order of the configuration.
    open: Mutex<Vec<Open>>,
    pub(super) changes: mpsc::Sender<Change>,
}

/// A listener that is served.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) site: Arc<Site<IngressRoutes>>,
    pub(super) at: Bind,
    /// Gives the address up.
    pub(super) closing: CancellationToken,
}

impl Open {
    /// Pairs a listener with its socket. It accepts connections once the second value runs.
    pub(super) fn new(site: Arc<Site<IngressRoutes>>, opened: Opened) -> (Self, Served) {
        let (closing, at) = (CancellationToken::new(), opened.at.clone());
        let served = Served {
            listener: io::Listener::new(Arc::clone(&site), opened, closing.clone()),
            closing: closing.clone(),
        };
        (Self { site, at, closing }, served)
    }
}

/// What a running adapter takes up.
#[derive(Debug, Default)]
pub(super) struct Change {
    pub(super) listeners: Vec<Served>,
    pub(super) egress: Vec<Egress>,
}

/// Name and tenant.
type GroupKey = (String, Option<String>);

/// What the listeners of one group and tenant share.
#[derive(Debug, Clone)]
struct Group {
    name: Arc<str>,
    router: Arc<Router>,
    replies: Arc<Replies>,
    /// The counters of its first listener.
    metrics: Arc<ListenerMetrics>,
    /// Said by its first listener.
    terms: (ShareStrategy, Reassign),
}

impl Core {
    pub(super) fn new(
        config: &Config,
        cx: &ComponentContext,
        journal: Arc<dyn Journal>,
    ) -> (Arc<Self>, mpsc::Receiver<Change>) {
        let limits = &config.limits;
        let (changes, wanted) = mpsc::channel(CHANGES);
        let core = Self {
            gateway: cx.process.gateway_id,
            sessions: Arc::new(Sessions::new(limits, journal).under(cx.pressure())),
            finisher: Arc::new(Finisher::new(config.fixed.max_finishing_bytes)),
            gate: Gate::new(limits.clone(), config.fixed.exempt_loopback),
            retained: RetainedQuota::new(
                limits.max_retained.get(),
                limits.max_retained_bytes.get(),
            ),
            durable: cx.process.store.is_some(),
            groups: Mutex::default(),
            open: Mutex::default(),
            changes,
        };
        (Arc::new(core), wanted)
    }

    pub(super) fn open(&self) -> MutexGuard<'_, Vec<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn current_hosts(&self) -> Vec<Arc<Host<IngressRoutes>>> {
        self.open().iter().map(|open| open.site.now()).collect()
    }

    /// One publisher of figures for each listener group that wants one.
    pub(super) fn sys_topics(&self) -> Vec<SysTopics> {
        let hosts = self.current_hosts();
        let mut groups: Vec<SysTopics> = Vec::new();
        for host in hosts
            .iter()
            .filter(|host| host.config.options.mqtt.sys_topics)
        {
            let known = |group: &SysTopics| Arc::ptr_eq(&group.router, &host.router);
            if groups.iter().any(known) {
                continue;
            }
            let of_group = hosts
                .iter()
                .filter(|other| Arc::ptr_eq(&other.router, &host.router));
            groups.push(SysTopics {
                router: Arc::clone(&host.router),
                listeners: of_group.map(|host| Arc::clone(&host.metrics)).collect(),
            });
        }
        groups
    }

    /// A host for each listener. One that is served already keeps what belongs to the listener and not to its configuration.
    pub(super) fn hosts(
        &self,
        config: &Config,
        cx: &ComponentContext,
    ) -> Result<Vec<Host<IngressRoutes>>, ComponentError> {
        let grants: Arc<[Grant]> = config.grants.clone().into();
        let mut hosts = Vec::new();
        for listener in &config.listeners {
            let before = self.served(&listener.name);
            let before = before.as_deref();
            let (scope, metrics) = match before {
                Some(before) => (Arc::clone(&before.scope), Arc::clone(&before.metrics)),
                None => {
                    let scope = cx
                        .metrics
                        .child()
                        .with_label(label::LISTENER, &*listener.name);
                    let scope = Arc::new(scope);
                    let metrics = Arc::new(ListenerMetrics::new(&scope));
                    (scope, metrics)
                }
            };
            let queue = QueueLimits::new(&listener.options.mqtt, &config.fixed);
            let group = self.group(listener, queue, &metrics);
            if let Some(key) = before.and_then(|before| fixed(before, listener, &group)) {
                let key = format!("listener.{}.{key}", listener.name);
                return Err(ComponentError::needs_restart(
                    key,
                    "existing sessions depend on it",
                ));
            }
            let routes = IngressRoutes::new(
                sources(config, listener, cx)?,
                Arc::clone(&group.replies),
                Arc::clone(&group.router),
                Arc::clone(&metrics),
                listener.options.mqtt.qos0_block.get(),
            );
            let same_group = |route: &EgressRoute| {
                config
                    .listener(&route.listener)
                    .is_some_and(|other| key(other) == key(listener))
            };
            let max_handshakes = config.limits.max_handshakes;
            let newcomers = before.filter(|it| it.limits.max_handshakes == max_handshakes);
            hosts.push(Host {
                terms: terms(listener, &config.limits),
                queue,
                name: Arc::clone(&listener.name),
                group: Arc::clone(&group.name),
                metrics,
                scope,
                router: Arc::clone(&group.router),
                sessions: Arc::clone(&self.sessions),
                gate: Arc::clone(&self.gate),
                grants: Arc::clone(&grants),
                passwords: passwords(config, listener, before)?,
                tls: tls(listener)?,
                newcomers: newcomers.map_or_else(
                    || Newcomers::new(max_handshakes.get()),
                    |it| Arc::clone(&it.newcomers),
                ),
                turned_away: before.map_or_else(
                    || Arc::new(Semaphore::new(64)),
                    |it| Arc::clone(&it.turned_away),
                ),
                finisher: Arc::clone(&self.finisher),
                cx: cx.clone(),
                intakes: Arc::new(routes),
                durable: self.durable,
                receives: !listener.options.mqtt.routes_only
                    || config.egress.iter().any(same_group),
                limits: config.limits.clone(),
                config: listener.clone(),
                site: Weak::new(),
                replaced: AtomicBool::new(false),
            });
        }
        Ok(hosts)
    }

    fn served(&self, name: &str) -> Option<Arc<Host<IngressRoutes>>> {
        let open = self.open();
        let mut hosts = open.iter().map(|it| it.site.now());
        hosts.find(|host| *host.name == *name)
    }

    /// The group of a listener; `metrics` are the listener's and count for the group when it is new.
    fn group(
        &self,
        listener: &Listener,
        queue: QueueLimits,
        metrics: &Arc<ListenerMetrics>,
    ) -> Group {
        let mut groups = self.groups();
        let group = groups
            .entry(key(listener))
            .or_insert_with_key(|(group, tenant)| {
                // Tenants never meet, even when their groups have one name.
                let name: Arc<str> = match tenant {
                    Some(tenant) => format!("{tenant}/{group}").into(),
                    None => (**group).into(),
                };
                let (journal, budget) = (self.sessions.journal(), self.sessions.budget());
                let retained = Retained::new(
                    Arc::clone(&self.retained),
                    Arc::clone(metrics),
                    Arc::clone(&name),
                    Arc::clone(journal),
                );
                let shares = ShareTerms {
                    strategy: listener.options.mqtt.share_strategy,
                    reassign: listener.options.mqtt.reassign,
                    queue,
                    metrics: Arc::clone(metrics),
                    budget: Arc::<Budget>::clone(budget),
                    group: Arc::clone(&name),
                    journal: Arc::clone(journal),
                };
                Group {
                    name,
                    router: Arc::new(Router::new(retained, shares)),
                    replies: Arc::new(Replies::new(self.gateway)),
                    metrics: Arc::clone(metrics),
                    terms: (
                        listener.options.mqtt.share_strategy,
                        listener.options.mqtt.reassign,
                    ),
                }
            });
        group.clone()
    }

    fn groups(&self) -> MutexGuard<'_, HashMap<GroupKey, Group>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The routes toward clients. A route whose sink is already taken is unchanged.
    pub(super) fn egress(
        &self,
        config: &Config,
        cx: &ComponentContext,
    ) -> Result<Vec<Egress>, ComponentError> {
        let runs = !self.open().is_empty();
        let mut egress = Vec::new();
        for route in &config.egress {
            let Some(listener) = config.listener(&route.listener) else {
                continue;
            };
            let Some(group) = self.groups().get(&key(listener)).cloned() else {
                continue;
            };
            let destination = Destination {
                router: group.router,
                replies: group.replies,
                journal: Arc::clone(self.sessions.journal()),
                metrics: group.metrics,
            };
            match cx.sink(&route.route.id) {
                Ok(sink) => egress.push(Egress::new(route, listener, destination, sink)),
                Err(FabricError::SinkTaken) if runs => {}
                Err(error) => return Err(route_error(&route.route.id, error)),
            }
        }
        Ok(egress)
    }
}

fn key(listener: &Listener) -> GroupKey {
    (
        listener.options.mqtt.group.clone(),
        listener.common.tenant.clone(),
    )
}

/// What sessions of the listener are built on, and differs.
fn fixed(before: &Host<IngressRoutes>, listener: &Listener, group: &Group) -> Option<&'static str> {
    if before.config.tenant() != listener.tenant() {
        return Some("tenant");
    }
    if before.config.options.mqtt.group != listener.options.mqtt.group {
        return Some("mqtt.group");
    }
    if before.config.options.client_id_scope != listener.options.client_id_scope {
        return Some("client_id_scope");
    }
    let (strategy, reassign) = group.terms;
    if strategy != listener.options.mqtt.share_strategy {
        return Some("mqtt.share_strategy");
    }
    (reassign != listener.options.mqtt.reassign).then_some("mqtt.reassign")
}

fn sources(
    config: &Config,
    listener: &Listener,
    cx: &ComponentContext,
) -> Result<Vec<RouteSource>, ComponentError> {
    let routes = config
        .ingress
        .iter()
        .filter(|route| route.listener == listener.name);
    let sources = routes.map(|config| {
        let id = &config.route.id;
        let handle = cx.source(id).map_err(|error| route_error(id, error))?;
        handle.set_state(ConnectionState::Connected);
        Ok(RouteSource {
            config: config.clone(),
            handle,
        })
    });
    sources.collect()
}

fn passwords(
    config: &Config,
    listener: &Listener,
    before: Option<&Host<IngressRoutes>>,
) -> Result<Option<Arc<Passwords>>, ComponentError> {
    let by_password = |method| matches!(method, &AuthMethod::Password | &AuthMethod::Scram);
    if !listener.common.auth.iter().any(by_password) {
        return Ok(None);
    }
    let mut users = PasswordFile::default();
    for credential in &config.credentials {
        if credential.tenant == listener.common.tenant {
            users.merge(PasswordFile::load(&credential.file).map_err(|error| {
                let (path, error) = (credential.file.display(), ComponentError::from(error));
                ComponentError::new(format!("password file {path}: {error}"))
            })?);
        }
    }
    // The same users keep their cache of verified passwords.
    let unchanged = before.and_then(|before| before.passwords.clone());
    let unchanged = unchanged.filter(|passwords| passwords.knows(&users));
    let create = || Arc::new(Passwords::new(users, config.fixed.login_queue, AUTH_CACHE));
    Ok(Some(unchanged.unwrap_or_else(create)))
}

fn tls(listener: &Listener) -> Result<Option<TlsAcceptor>, ComponentError> {
    let Some(files) = &listener.common.tls else {
        return Ok(None);
    };
    let is_websocket = listener.options.mqtt.websocket.is_some();
    let alpn: &[u8] = if is_websocket { b"http/1.1" } else { b"mqtt" };
    let config = weida_net::tls::server_config(files, &[alpn]).map_err(|error| {
        let name = &listener.name;
        ComponentError::new(format!(
            "listener {name:?}: invalid TLS configuration: {error}"
        ))
        .with_key(format!("listener.{name}.tls"))
    })?;
    Ok(Some(TlsAcceptor::from(Arc::new(config))))
}
