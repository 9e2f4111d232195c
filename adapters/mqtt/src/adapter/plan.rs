//! From a configuration to what runs: a host for each listener, and the deliveries of egress routes. What sessions share is made
//! once and outlives every configuration.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use weida_bridge::{ConnectionState, Fabric, FabricError, GatewayId};

use super::{BoundAddr, Served};
use crate::auth::{PasswordFile, Passwords};
use crate::bridge::{Destination, Egress, IngressRoutes, Replies, RouteSource};
use crate::config::{
    AuthMethod, Bind, Config, ConfigError, EgressRoute, Grant, ListenerConfig, Reassign, Refused,
    ShareStrategy,
};
use crate::io::{Finisher, Gate, Host, Listener, Newcomers, Opened, Site, server_config, terms};
use crate::metrics::ListenerMetrics;
use crate::router::{Retained, RetainedQuota, Router, ShareTerms};
use crate::session::{Budget, Journal, Sessions};
use crate::sys::SysTopics;

/// Reloads that may wait until the running adapter looks.
const CHANGES: usize = 8;

/// What listeners share, whatever their configuration becomes.
#[derive(Debug)]
pub(super) struct Core {
    gateway: GatewayId,
    /// Hears who is told no.
    fabric: Arc<dyn Fabric>,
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

/// What a running adapter takes up.
#[derive(Debug, Default)]
pub(super) struct Change {
    pub(super) listeners: Vec<Served>,
    pub(super) egress: Vec<Egress>,
}

/// What a configuration becomes at the start.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) sites: Vec<Arc<Site<IngressRoutes>>>,
    pub(super) egress: Vec<Egress>,
}

/// Name and tenant.
type GroupKey = (Box<str>, Option<Box<str>>);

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
        fabric: &Arc<dyn Fabric>,
        journal: Arc<dyn Journal>,
        durable: bool,
    ) -> (Arc<Self>, mpsc::Receiver<Change>) {
        let limits = &config.limits;
        let (changes, wanted) = mpsc::channel(CHANGES);
        let core = Self {
            gateway: GatewayId(config.gateway_id),
            fabric: Arc::clone(fabric),
            sessions: Arc::new(Sessions::new(limits, journal).under(fabric.pressure())),
            finisher: Arc::new(Finisher::new(limits)),
            gate: Gate::new(limits.clone()),
            retained: RetainedQuota::new(limits.max_retained, limits.max_retained_bytes),
            durable,
            groups: Mutex::default(),
            open: Mutex::default(),
            changes,
        };
        (Arc::new(core), wanted)
    }

    /// Everything that a configuration asks for, before anything of it is bound.
    pub(super) fn plan(&self, config: &Config, fabric: &dyn Fabric) -> Result<Plan, ConfigError> {
        let mut refused = Vec::new();
        let hosts = self.hosts(config, fabric, &mut refused);
        let egress = self.egress(config, fabric, &mut refused);
        if !refused.is_empty() {
            return Err(ConfigError { refused });
        }
        Ok(Plan {
            sites: hosts.into_iter().map(Site::new).collect(),
            egress,
        })
    }

    /// Serves a site at an address, from when the result runs.
    pub(super) fn serve(&self, site: Arc<Site<IngressRoutes>>, opened: Opened) -> Served {
        let closing = CancellationToken::new();
        self.open().push(Open {
            site: Arc::clone(&site),
            at: opened.at.clone(),
            closing: closing.clone(),
        });
        Served {
            listener: Listener::new(site, opened, closing.clone()),
            closing,
        }
    }

    pub(super) fn open(&self) -> MutexGuard<'_, Vec<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn local_addrs(&self) -> Vec<BoundAddr> {
        let addr = |open: &Open| BoundAddr {
            listener: (*open.site.now().name).into(),
            at: open.at.clone(),
        };
        self.open().iter().map(addr).collect()
    }

    /// One publisher of figures for each listener group that wants one.
    pub(super) fn sys_topics(&self) -> Vec<SysTopics> {
        let hosts: Vec<_> = self.open().iter().map(|it| it.site.now()).collect();
        let mut groups: Vec<SysTopics> = Vec::new();
        for host in hosts.iter().filter(|host| host.config.sys_topics) {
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
        fabric: &dyn Fabric,
        refused: &mut Vec<Refused>,
    ) -> Vec<Host<IngressRoutes>> {
        let grants: Arc<[Grant]> = config.grants.clone().into();
        let mut hosts = Vec::new();
        for listener in &config.listeners {
            let before = self.served(&listener.name);
            let before = before.as_deref();
            let metrics = before.map_or_else(Arc::default, |it| Arc::clone(&it.metrics));
            let group = self.group(listener, &metrics);
            if let Some(key) = before.and_then(|it| fixed(it, listener, &group)) {
                let listener = listener.name.clone();
                refused.push(Refused::Fixed { listener, key });
            }
            let routes = IngressRoutes::new(
                sources(config, listener, fabric, refused),
                Arc::clone(&group.replies),
                Arc::clone(&group.router),
                Arc::clone(&metrics),
                listener.qos0_block,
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
                name: (*listener.name).into(),
                group: Arc::clone(&group.name),
                metrics,
                router: Arc::clone(&group.router),
                sessions: Arc::clone(&self.sessions),
                gate: Arc::clone(&self.gate),
                grants: Arc::clone(&grants),
                passwords: passwords(config, listener, before, refused),
                tls: tls(listener, refused),
                newcomers: newcomers.map_or_else(
                    || Newcomers::new(max_handshakes),
                    |it| Arc::clone(&it.newcomers),
                ),
                turned_away: before.map_or_else(
                    || Arc::new(Semaphore::new(64)),
                    |it| Arc::clone(&it.turned_away),
                ),
                finisher: Arc::clone(&self.finisher),
                fabric: Arc::clone(&self.fabric),
                intakes: Arc::new(routes),
                durable: self.durable,
                receives: !listener.routes_only || config.egress.iter().any(same_group),
                limits: config.limits.clone(),
                config: listener.clone(),
                site: Weak::new(),
                replaced: AtomicBool::new(false),
            });
        }
        hosts
    }

    fn served(&self, name: &str) -> Option<Arc<Host<IngressRoutes>>> {
        let open = self.open();
        let mut hosts = open.iter().map(|it| it.site.now());
        hosts.find(|host| *host.name == *name)
    }

    /// The group of a listener; `metrics` are the listener's and count for the group when it is new.
    fn group(&self, listener: &ListenerConfig, metrics: &Arc<ListenerMetrics>) -> Group {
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
                    strategy: listener.share_strategy,
                    reassign: listener.reassign,
                    queue: listener.queue,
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
                    terms: (listener.share_strategy, listener.reassign),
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
        fabric: &dyn Fabric,
        refused: &mut Vec<Refused>,
    ) -> Vec<Egress> {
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
            match fabric.sink(&route.route.id) {
                Ok(sink) => egress.push(Egress::new(route, listener, destination, sink)),
                Err(FabricError::SinkTaken) if runs => {}
                Err(source) => {
                    refused.push(Refused::Fabric {
                        route: route.route.id.as_str().into(),
                        source,
                    });
                }
            }
        }
        egress
    }
}

fn key(listener: &ListenerConfig) -> GroupKey {
    (listener.group.clone(), listener.tenant.clone())
}

/// What sessions of the listener are built on, and differs.
fn fixed(
    before: &Host<IngressRoutes>,
    listener: &ListenerConfig,
    group: &Group,
) -> Option<&'static str> {
    if before.config.tenant != listener.tenant {
        return Some("tenant");
    }
    if before.config.group != listener.group {
        return Some("mqtt.group");
    }
    if before.config.label_policy != listener.label_policy {
        return Some("label_policy");
    }
    let (strategy, reassign) = group.terms;
    if strategy != listener.share_strategy {
        return Some("mqtt.share_strategy");
    }
    (reassign != listener.reassign).then_some("mqtt.reassign")
}

fn sources(
    config: &Config,
    listener: &ListenerConfig,
    fabric: &dyn Fabric,
    refused: &mut Vec<Refused>,
) -> Vec<RouteSource> {
    let mut sources = Vec::new();
    let routes = config.ingress.iter();
    for route in routes.filter(|route| route.listener == listener.name) {
        match fabric.source(&route.route.id) {
            Ok(handle) => {
                handle.set_state(ConnectionState::Connected);
                let config = route.clone();
                sources.push(RouteSource { config, handle });
            }
            Err(source) => refused.push(Refused::Fabric {
                route: route.route.id.as_str().into(),
                source,
            }),
        }
    }
    sources
}

fn passwords(
    config: &Config,
    listener: &ListenerConfig,
    before: Option<&Host<IngressRoutes>>,
    refused: &mut Vec<Refused>,
) -> Option<Arc<Passwords>> {
    let by_password = |method| matches!(method, &AuthMethod::Password | &AuthMethod::Scram);
    if !listener.auth.iter().any(by_password) {
        return None;
    }
    let mut users = PasswordFile::default();
    for file in config
        .credentials
        .iter()
        .filter(|file| file.tenant == listener.tenant)
    {
        match PasswordFile::load(&file.path) {
            Ok(more) => users.merge(more),
            Err(source) => refused.push(Refused::Password {
                path: file.path.clone(),
                source,
            }),
        }
    }
    let queue = config.limits.auth_queue;
    let before = before.and_then(|it| {
        let same = it.limits.auth_queue == queue && it.config.auth_cache == listener.auth_cache;
        it.passwords.as_ref().filter(|it| same && it.knows(&users))
    });
    // Who was checked is remembered with it.
    let passwords = before.cloned();
    Some(passwords.unwrap_or_else(|| Arc::new(Passwords::new(users, queue, listener.auth_cache))))
}

fn tls(listener: &ListenerConfig, refused: &mut Vec<Refused>) -> Option<TlsAcceptor> {
    match server_config(listener.tls.as_ref()?, listener.websocket.is_some()) {
        Ok(config) => Some(TlsAcceptor::from(config)),
        Err(source) => {
            refused.push(Refused::Tls {
                listener: listener.name.clone(),
                source,
            });
            None
        }
    }
}
