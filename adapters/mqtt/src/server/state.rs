//! Builds the state of each listener and route from a configuration. The state that sessions share
//! is built once and outlasts reloads.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::ComponentError;
use weida_engine::metrics::label;
use weida_engine::{ComponentContext, ConnectionState, GatewayId, Principal, RouteTableError};
use weida_net::{PreparedTls, ServerTls};

use super::ListenerTask;
use crate::broker::GroupHandle;
use crate::broker::acl::RecentRules;
use crate::broker::replies::GroupRequests;
use crate::broker::router::{RetainedMessages, Router, ShareSettings};
use crate::broker::session::{Journal, SessionTable};
use crate::broker::store::OwnerlessQueues;
use crate::broker::sys::SysTopics;
use crate::config::{
    Bind, Config, EgressRoute, Listener, ParsedAclRule, QueueLimits, ShareStrategy,
};
use crate::listener::{
    BoundListener, BoundSocket, ListenerState, ServerContext, SharedLimits, server_limits,
};
use crate::metrics::ListenerMetrics;
use crate::routes::listener::{Egress, IngressRoutes, RouteSource};
use crate::routes::route_error;

/// Capacity of the channel that passes reloads to the server task.
const RELOAD_CHANNEL_CAPACITY: usize = 8;

/// The state that all listeners share and that outlasts reloads.
#[derive(Debug)]
pub(super) struct ServerState {
    gateway: GatewayId,
    pub(super) sessions: Arc<SessionTable>,
    ownerless: OwnerlessQueues,
    pub(super) shared: Arc<SharedLimits>,
    /// Whether there is a store.
    durable: bool,
    groups: Mutex<HashMap<String, ListenerGroup>>,
    /// The active listeners, in configuration order.
    listeners: Mutex<Vec<ListenerHandle>>,
    pub(super) changes: mpsc::Sender<ReloadTasks>,
}

/// A handle to an active listener.
#[derive(Debug)]
pub(super) struct ListenerHandle {
    pub(super) state: Arc<ListenerState>,
    pub(super) address: Bind,
    /// Closes the listening socket.
    pub(super) closing: CancellationToken,
}

impl ListenerHandle {
    /// Creates the handle and the task of a listener. The listener accepts connections once the
    /// task runs.
    pub(super) fn new(state: Arc<ListenerState>, socket: BoundSocket) -> (Self, ListenerTask) {
        let closing = CancellationToken::new();
        let address = socket.addr.clone();
        let task = ListenerTask {
            listener: BoundListener::new(Arc::clone(&state), socket, closing.clone()),
            closing: closing.clone(),
        };
        (
            Self {
                state,
                address,
                closing,
            },
            task,
        )
    }
}

/// The listeners and routes that a reload adds to the running server.
#[derive(Debug, Default)]
pub(super) struct ReloadTasks {
    pub(super) listeners: Vec<ListenerTask>,
    pub(super) egress: Vec<Egress>,
}

/// The state shared by the listeners of one group.
#[derive(Debug, Clone)]
struct ListenerGroup {
    name: Arc<str>,
    router: Arc<Router>,
    replies: Arc<GroupRequests>,
    /// The metrics of the group's first listener.
    metrics: Arc<ListenerMetrics>,
    /// The shared subscription strategy of the group's first listener.
    share_strategy: ShareStrategy,
}

impl ServerState {
    pub(super) fn new(
        config: &Config,
        cx: &ComponentContext,
        journal: Arc<dyn Journal>,
    ) -> (Arc<Self>, mpsc::Receiver<ReloadTasks>) {
        let (changes, receiver) = mpsc::channel(RELOAD_CHANNEL_CAPACITY);
        let mut sessions = SessionTable::new(&config.limits, journal);
        sessions.stores_all_wills = config.stores_all_wills;
        sessions.clock = cx.process.clock.clone();
        let server = Self {
            gateway: cx.process.gateway_id,
            sessions: Arc::new(sessions),
            ownerless: Arc::default(),
            shared: SharedLimits::new(config, cx),
            durable: cx.process.store.is_some(),
            groups: Mutex::default(),
            listeners: Mutex::default(),
            changes,
        };
        (Arc::new(server), receiver)
    }

    pub(super) fn listeners(&self) -> MutexGuard<'_, Vec<ListenerHandle>> {
        self.listeners.lock()
    }

    pub(super) fn current_contexts(&self) -> Vec<Arc<ServerContext>> {
        self.listeners()
            .iter()
            .map(|handle| handle.state.current())
            .collect()
    }

    fn destination(&self, group: &ListenerGroup) -> GroupHandle {
        GroupHandle {
            router: Arc::clone(&group.router),
            replies: Arc::clone(&group.replies),
            journal: Arc::clone(self.sessions.journal()),
            metrics: Arc::clone(&group.metrics),
        }
    }

    /// Returns a `$SYS` publisher for each listener group that enables one.
    pub(super) fn sys_topics(&self) -> Vec<SysTopics> {
        let contexts = self.current_contexts();
        let describe = |group: &ListenerGroup| {
            let members = contexts.iter();
            let members = members.filter(|member| Arc::ptr_eq(&member.router, &group.router));
            let is_enabled = (members.clone()).any(|member| member.config.options.mqtt.sys_topics);
            is_enabled.then(|| SysTopics {
                router: Arc::clone(&group.router),
                listeners: members.map(|member| Arc::clone(&member.metrics)).collect(),
            })
        };
        self.groups().values().filter_map(describe).collect()
    }

    /// Builds the state of each listener. An existing listener keeps its metrics and limiters, and
    /// adds its next TLS configuration to `certificates`.
    pub(super) fn contexts(
        &self,
        config: &Config,
        cx: &ComponentContext,
        certificates: &mut Vec<PreparedTls>,
    ) -> Result<Vec<ServerContext>, ComponentError> {
        let rules: Arc<[ParsedAclRule]> = config.acl.clone().into();
        let mut contexts = Vec::new();
        for listener in &config.listeners {
            let previous = self.active_listener(&listener.name);
            let previous = previous.as_deref();
            let (scope, metrics) = match previous {
                Some(previous) => (Arc::clone(&previous.scope), Arc::clone(&previous.metrics)),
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
            if let Some(key) =
                previous.and_then(|previous| unreloadable_change(previous, listener, &group))
            {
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
            );
            let same_group = |route: &EgressRoute| {
                config
                    .listener(&route.listener)
                    .is_some_and(|other| group_name(other) == group_name(listener))
            };
            let members = config.listeners.iter();
            let members = members.filter(|other| group_name(other) == group_name(listener));
            contexts.push(ServerContext {
                recent_rules: RecentRules::default(),
                protocol_limits: Arc::new(server_limits(listener, &config.limits)),
                queue,
                name: Arc::clone(&listener.name),
                group: Arc::clone(&group.name),
                metrics,
                scope,
                router: Arc::clone(&group.router),
                sessions: Arc::clone(&self.sessions),
                ownerless: Arc::clone(&self.ownerless),
                shared: Arc::clone(&self.shared),
                admission: previous.map_or_else(
                    || {
                        cx.security().admission(
                            &listener.name,
                            &config.limits,
                            listener.max_sessions(),
                        )
                    },
                    |previous| Arc::clone(&previous.admission),
                ),
                acl: Arc::clone(&rules),
                group_auth: members
                    .flat_map(|member| member.common.auth.clone())
                    .collect(),
                tls: tls(listener, previous, certificates)?,
                rejection_slots: previous.map_or_else(
                    || Arc::new(Semaphore::new(64)),
                    |previous| Arc::clone(&previous.rejection_slots),
                ),
                cx: cx.clone(),
                routes: Arc::new(routes),
                durable: self.durable,
                can_deliver: !listener.options.mqtt.routes_only
                    || config.egress.iter().any(same_group),
                limits: config.limits.clone(),
                config: listener.clone(),
                state: Weak::new(),
                replaced: AtomicBool::new(false),
            });
        }
        Ok(contexts)
    }

    fn active_listener(&self, name: &str) -> Option<Arc<ServerContext>> {
        let listeners = self.listeners();
        let mut contexts = listeners.iter().map(|handle| handle.state.current());
        contexts.find(|context| *context.name == *name)
    }

    /// Returns the listener's group, creating it with `metrics` if it is new.
    fn group(
        &self,
        listener: &Listener,
        queue: QueueLimits,
        metrics: &Arc<ListenerMetrics>,
    ) -> ListenerGroup {
        let mut groups = self.groups();
        let group = groups
            .entry(group_name(listener).to_owned())
            .or_insert_with_key(|group| {
                let name = Arc::<str>::from(&**group);
                let journal = self.sessions.journal();
                let budget = self.shared.budget(&Principal::anonymous());
                let retained = RetainedMessages::new(
                    Arc::clone(&self.shared.retained),
                    Arc::clone(metrics),
                    Arc::clone(&name),
                    Arc::clone(journal),
                );
                let shares = ShareSettings {
                    strategy: listener.options.mqtt.share_strategy,
                    queue,
                    metrics: Arc::clone(metrics),
                    budget,
                    group: Arc::clone(&name),
                    journal: Arc::clone(journal),
                };
                let router = Router::new(retained, shares);
                ListenerGroup {
                    name,
                    router: Arc::new(router),
                    replies: Arc::new(GroupRequests::new(self.gateway)),
                    metrics: Arc::clone(metrics),
                    share_strategy: listener.options.mqtt.share_strategy,
                }
            });
        group.clone()
    }

    fn groups(&self) -> MutexGuard<'_, HashMap<String, ListenerGroup>> {
        self.groups.lock()
    }

    /// Builds the routes that deliver to clients. A route whose sink is already taken keeps running
    /// unchanged.
    pub(super) fn egress(
        &self,
        config: &Config,
        cx: &ComponentContext,
    ) -> Result<Vec<Egress>, ComponentError> {
        let is_reload = !self.listeners().is_empty();
        let mut egress = Vec::new();
        for route in &config.egress {
            let Some(listener) = config.listener(&route.listener) else {
                continue;
            };
            let Some(group) = self.groups().get(group_name(listener)).cloned() else {
                continue;
            };
            let destination = self.destination(&group);
            match cx.sink(&route.route.id) {
                Ok(sink) => egress.push(Egress::new(route, listener, destination, sink)),
                Err(RouteTableError::SinkTaken) if is_reload => {}
                Err(error) => return Err(route_error(&route.route.id, error)),
            }
        }
        Ok(egress)
    }
}

fn group_name(listener: &Listener) -> &str {
    &listener.options.mqtt.group
}

/// Returns the first changed setting that cannot be reloaded because sessions depend on it.
fn unreloadable_change(
    previous: &ServerContext,
    listener: &Listener,
    group: &ListenerGroup,
) -> Option<&'static str> {
    if previous.config.options.mqtt.group != listener.options.mqtt.group {
        return Some("mqtt.group");
    }
    if previous.config.options.client_id_scope != listener.options.client_id_scope {
        return Some("client_id_scope");
    }
    (group.share_strategy != listener.options.mqtt.share_strategy).then_some("mqtt.share_strategy")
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
            stats: cx.routes.stats(id),
        })
    });
    sources.collect()
}

/// Loads the listener's TLS configuration. An existing one is kept and replaced on commit, so that
/// the certificates of connected clients are verified again.
fn tls(
    listener: &Listener,
    previous: Option<&ServerContext>,
    certificates: &mut Vec<PreparedTls>,
) -> Result<Option<ServerTls>, ComponentError> {
    let Some(files) = &listener.common.tls else {
        return Ok(None);
    };
    let invalid = |error| {
        let name = &listener.name;
        ComponentError::new(format!(
            "listener {name:?}: invalid TLS configuration: {error}"
        ))
        .with_key(format!("listener.{name}.tls"))
    };
    let is_websocket = listener.options.mqtt.websocket.is_some();
    if let Some(previous) = previous
        && let Some(tls) = &previous.tls
    {
        certificates.push(tls.prepare_reload(files).map_err(invalid)?);
        if previous.mqtt().websocket.is_some() == is_websocket {
            return Ok(Some(tls.clone()));
        }
    }
    let alpn: &[u8] = if is_websocket { b"http/1.1" } else { b"mqtt" };
    Ok(Some(ServerTls::load_or_refuse(files, &[alpn])))
}
