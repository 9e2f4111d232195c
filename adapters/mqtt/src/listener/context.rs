//! State shared by all connections of one listener.

use std::fmt;
use std::net::Ipv4Addr;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use tokio::sync::Semaphore;
use weida_engine::access::auth::{Admission, ClientInfo, Identity, default_share};
use weida_engine::metrics::MetricsScope;
use weida_engine::{ComponentContext, Principal, SessionKey, SessionRef};
use weida_net::ServerTls;

use super::shared_limits::SharedLimits;
use crate::broker::acl::{AccessDenied, Permissions, RecentRules, ResponseTopics};
use crate::broker::auth::{self, ClientAddr, ClientLogin};
use crate::broker::router::Router;
use crate::broker::session::{
    ConnectionHandle, ConnectionInfo, NEVER_EXPIRES, PrincipalLimits, SessionSettings,
    SessionTable, TableKey, WillPublisher,
};
use crate::broker::store::OwnerlessQueues;
use crate::codec::{Connect, QoS, Version};
use crate::config::{
    AuthMethod, DurableSessions, KeepAliveZero, Limits, Listener, ListenerMqtt, ParsedAclRule,
    QueueFull, QueueLimits, SessionExpiry,
};
use crate::metrics::ListenerMetrics;
use crate::routes::listener::IngressRoutes;
use crate::state::{ServerLimits, ZeroKeepAlive};

/// One listener under one configuration. A reload replaces the whole value.
pub(crate) struct ServerContext {
    pub(crate) config: Listener,
    pub(crate) limits: Limits,
    pub(crate) protocol_limits: Arc<ServerLimits>,
    pub(crate) queue: QueueLimits,
    pub(crate) name: Arc<str>,
    pub(crate) group: Arc<str>,
    pub(crate) metrics: Arc<ListenerMetrics>,
    /// Keeps the listener's series in the registry.
    pub(crate) scope: Arc<MetricsScope>,
    pub(crate) router: Arc<Router>,
    pub(crate) sessions: Arc<SessionTable>,
    /// The stored queues whose session rows are lost, until their clients connect.
    pub(crate) ownerless: OwnerlessQueues,
    pub(crate) shared: Arc<SharedLimits>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) acl: Arc<[ParsedAclRule]>,
    pub(crate) recent_rules: RecentRules,
    /// The authentication methods of all listeners of the group.
    pub(crate) group_auth: Vec<AuthMethod>,
    pub(crate) tls: Option<ServerTls>,
    /// Slots for connections that only get a negative CONNACK.
    pub(crate) rejection_slots: Arc<Semaphore>,
    /// Whether a store is configured.
    pub(crate) durable: bool,
    /// Whether a subscriber of this listener can receive anything, from other clients or from a
    /// route.
    pub(crate) can_deliver: bool,
    pub(crate) cx: ComponentContext,
    pub(crate) routes: Arc<IngressRoutes>,
    /// The listener's state, which points to its current context after a reload.
    pub(crate) state: Weak<ListenerState>,
    /// Whether a reload has replaced this context.
    pub(crate) replaced: AtomicBool,
}

impl ServerContext {
    /// Returns the listener's `mqtt` table.
    pub(crate) const fn mqtt(&self) -> &ListenerMqtt {
        &self.config.options.mqtt
    }

    /// Returns the listener's current context if a reload has replaced this one.
    pub(crate) fn successor(&self) -> Option<Arc<Self>> {
        if self.replaced.load(Ordering::Acquire) {
            self.state.upgrade().map(|state| state.current())
        } else {
            None
        }
    }

    /// Returns the permissions of a client under this configuration.
    ///
    /// # Errors
    ///
    /// Fails if no ACL rule admits the client.
    pub(crate) fn permissions_of(&self, login: &ClientLogin) -> Result<Permissions, AccessDenied> {
        let identity = &login.identity;
        let client_id = &login.session_ref.client_id;
        let access = Permissions::resolve(
            &self.acl,
            &self.name,
            identity,
            client_id,
            &self.recent_rules,
        )?;
        let has_response_info = self.mqtt().response_information;
        Ok(access.with_response_topics(
            has_response_info.then(|| ResponseTopics::for_session(&self.session_key(login))),
        ))
    }

    /// Returns whether one of `methods` can still authenticate the principal of `identity`.
    pub(super) fn knows(&self, methods: &[AuthMethod], identity: &Identity) -> bool {
        methods.contains(&match identity.principal().as_str().split_once(':') {
            Some(("user", user)) => {
                return self.cx.security().may_exist(methods, user);
            }
            Some(("uid", _)) => AuthMethod::UnixPeer,
            Some(_) => AuthMethod::ClientCert,
            None => AuthMethod::Anonymous,
        })
    }

    /// Describes a connection for the bans and the login throttle.
    pub(super) fn client_info<'a>(&'a self, connection: &'a ConnectionHandle) -> ClientInfo<'a> {
        let client_id = &connection.session_ref().client_id;
        auth::client_info(&self.config, connection.peer_addr(), client_id)
    }

    /// Describes a client of this listener. `remote` is `None` for one restored from the store.
    pub(super) fn client_login(
        &self,
        identity: Identity,
        client_id: Arc<str>,
        remote: Option<ClientAddr>,
    ) -> ClientLogin {
        let session_ref = Arc::new(SessionRef {
            adapter: "mqtt",
            listener: Arc::clone(&self.name),
            principal: Some(identity.principal().clone()),
            claims: Some(identity.shared_claims()),
            client_id,
            address: remote.map(ClientAddr::to_text),
        });
        ClientLogin {
            identity,
            session_ref,
        }
    }

    pub(super) fn session_key(&self, login: &ClientLogin) -> SessionKey {
        SessionKey::new(
            Arc::clone(&self.group),
            auth::session_owner(&login.identity),
            Arc::clone(&login.session_ref.client_id),
        )
    }

    /// Returns whether the listener's own session limit is reached, counting offline sessions too.
    pub(super) fn is_full(&self) -> bool {
        let count = self.metrics.sessions.get() + self.metrics.sessions_offline.get();
        usize::try_from(count).unwrap_or(usize::MAX) >= self.config.max_sessions()
    }

    /// Returns the Session Expiry Interval that a CONNECT requests, in seconds. MQTT 3.1.1 has
    /// none, so the listener's setting applies.
    fn requested_expiry(&self, connect: &Connect) -> u32 {
        match connect.version {
            Version::V5 => connect.properties.session_expiry_secs.unwrap_or_default(),
            Version::V311 if connect.clean_start => 0,
            Version::V311 => seconds(self.config.options.session_expiry_max),
        }
    }

    /// Returns the granted expiry in seconds for a client that requested `requested`.
    pub(crate) fn session_expiry(&self, requested: u32, principal: &Principal) -> u32 {
        if principal.is_anonymous() && self.config.options.anonymous_sessions == Some(false) {
            return 0;
        }
        requested.min(seconds(self.config.options.session_expiry_max))
    }

    /// Returns the expiry in seconds that a CONNECT is granted. Logs the first refusal of an
    /// anonymous client's session, of which MQTT 3.1.1 cannot tell the client.
    pub(crate) fn grant_expiry(&self, connect: &Connect, principal: &Principal) -> u32 {
        let requested = self.requested_expiry(connect);
        // With MQTT 3.1.1, `requested` is the listener's own limit, which may be 0.
        let is_persistent = requested > 0 || (!connect.version.is_v5() && !connect.clean_start);
        let granted = self.session_expiry(requested, principal);
        let is_refused = is_persistent && granted == 0 && principal.is_anonymous();
        let has_warned = &self.metrics.has_warned_of_anonymous_session;
        if is_refused && !has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                listener = &*self.name,
                "anonymous client asked for a persistent session and gets none, so it misses \
                 messages while it is offline; check `anonymous_sessions`, `session_expiry_max` \
                 and that the store syncs"
            );
        }
        granted
    }

    /// Returns whether sessions are written to the store.
    pub(super) fn persists_sessions(&self) -> bool {
        self.durable && self.mqtt().durable_sessions != DurableSessions::Process
    }

    /// Returns whether a login may have to leave room for another at the listeners of this group.
    pub(super) fn has_several_logins(&self) -> bool {
        let mut methods = self.group_auth.iter();
        methods.any(|method| *method != AuthMethod::Anonymous)
    }

    fn principal_limits(&self) -> PrincipalLimits {
        let configured = self.limits.max_sessions_per_principal;
        let default = default_share(self.limits.max_sessions.get());
        PrincipalLimits {
            at_listener: self.admission.max_per_principal(),
            in_total: configured.map_or(default, |max| max.get()),
        }
    }

    /// Returns the settings for a new session of a client.
    pub(crate) fn session_settings(&self, identity: &Identity) -> SessionSettings {
        SessionSettings {
            queue: self.queue_for(identity.principal()),
            budget: self.shared.budget(&auth::session_owner(identity)),
            slots: Arc::clone(&self.shared.slots),
            principal_limits: self.principal_limits(),
            metrics: Arc::clone(&self.metrics),
            router: Arc::<Router>::downgrade(&self.router),
            durable: self.persists_sessions(),
        }
    }

    /// Returns the queue limits for `principal`. Only principals in `queue_block_for` may block
    /// publishers.
    fn queue_for(&self, principal: &Principal) -> QueueLimits {
        let mut queue = self.queue;
        queue.counts_while_offline =
            !principal.is_anonymous() || self.config.options.anonymous_sessions == Some(true);
        let mut may_block = self.mqtt().queue_block_for.iter();
        if queue.full == QueueFull::Block
            && !may_block.any(|pattern| pattern.matches(principal.as_str()))
        {
            queue.full = QueueFull::DropNewest;
        }
        queue
    }

    /// Returns the key that identifies a session within this listener's group.
    pub(crate) fn table_key(&self, key: &SessionKey) -> TableKey {
        TableKey::new(key.clone(), self.config.options.client_id_scope)
    }

    /// Describes a connection for its session. `remote` is `None` for a session restored from the
    /// store.
    pub(crate) fn connection_info(
        &self,
        login: ClientLogin,
        access: Permissions,
        remote: Option<ClientAddr>,
    ) -> ConnectionInfo {
        ConnectionInfo {
            identity: login.identity,
            tls: None,
            access: Arc::new(access),
            session_ref: login.session_ref,
            peer_addr: remote.unwrap_or_else(|| ClientAddr::Net((Ipv4Addr::UNSPECIFIED, 0).into())),
            will_publisher: Weak::clone(&self.state) as Weak<dyn WillPublisher>,
        }
    }
}

/// Converts an expiry to a Session Expiry Interval.
fn seconds(expiry: Option<SessionExpiry>) -> u32 {
    match expiry.unwrap_or(SessionExpiry::ZERO) {
        SessionExpiry::Never => NEVER_EXPIRES,
        SessionExpiry::After(time) => u32::try_from(time.as_secs())
            .unwrap_or(NEVER_EXPIRES)
            .min(NEVER_EXPIRES - 1),
    }
}

impl fmt::Debug for ServerContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerContext")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Returns the limits that a listener announces in CONNACK and enforces.
pub(crate) fn server_limits(config: &Listener, limits: &Limits) -> ServerLimits {
    let mqtt = &config.options.mqtt;
    let packet = u32::try_from(config.max_packet_bytes()).unwrap_or(u32::MAX);
    ServerLimits {
        receive_maximum: NonZeroU16::new(mqtt.receive_maximum.as_u16()).unwrap_or(NonZeroU16::MIN),
        max_packet_bytes: NonZeroU32::new(packet).unwrap_or(NonZeroU32::MIN),
        max_connect_bytes: 64 << 10,
        topic_alias_maximum: mqtt.topic_alias_max.as_u16(),
        max_qos: QoS::from_bits(mqtt.max_qos.as_u8()).unwrap_or_default(),
        retain_available: mqtt.retain,
        keep_alive_max_secs: u16::try_from(config.options.keep_alive_max.get().as_secs())
            .unwrap_or(u16::MAX),
        keep_alive_zero: match mqtt.keep_alive_zero {
            KeepAliveZero::Allow => ZeroKeepAlive::Allow,
            KeepAliveZero::Replace => ZeroKeepAlive::Replace,
        },
        idle_max: mqtt.idle_max.get(),
        max_topic_bytes: mqtt.max_topic_bytes.get(),
        max_topic_levels: mqtt.max_levels.get(),
        max_user_property_bytes: limits.max_meta_bytes.get(),
        max_inflight_out: mqtt.max_inflight_out.map_or(64, |count| count.as_u16()),
        max_inflight_out_v311: mqtt.max_inflight_out.map_or(20, |count| count.as_u16()),
        #[cfg(feature = "scram")]
        auth_method: config
            .common
            .auth
            .contains(&AuthMethod::Scram)
            .then_some(auth::scram::METHOD),
        #[cfg(not(feature = "scram"))]
        auth_method: None,
    }
}

/// The state of a listener that survives reloads.
pub(crate) struct ListenerState {
    current: ArcSwap<ServerContext>,
    /// Shared by all configurations.
    pub(super) metrics: Arc<ListenerMetrics>,
}

impl ListenerState {
    pub(crate) fn new(mut server: ServerContext) -> Arc<Self> {
        Arc::new_cyclic(|state| {
            server.state.clone_from(state);
            Self {
                metrics: Arc::clone(&server.metrics),
                current: ArcSwap::from_pointee(server),
            }
        })
    }

    /// Returns the current context.
    pub(crate) fn current(&self) -> Arc<ServerContext> {
        self.current.load_full()
    }

    /// Activates a new context. Holders of the old one find it through
    /// [`ServerContext::successor`].
    pub(crate) fn replace(self: &Arc<Self>, mut server: ServerContext) {
        server.state = Arc::downgrade(self);
        let old = self.current.swap(Arc::new(server));
        old.replaced.store(true, Ordering::Release);
    }
}

impl fmt::Debug for ListenerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListenerState")
            .field("current", &self.current())
            .finish_non_exhaustive()
    }
}
