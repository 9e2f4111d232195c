//! What all connections of one listener share.

use std::net::Ipv4Addr;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weida_bridge::metrics::MetricsScope;
use weida_bridge::newcomers::Newcomers;
use weida_bridge::{ComponentContext, Principal, SessionKey, SessionRef};

use super::gate::Gate;
use super::intake::{Intake, Intakes};
use super::site::Site;
use crate::acl::{Access, AnswerSpace, NoAccess};
use crate::auth::{Accepted, Caller, Passwords};
use crate::codec::{Connect, QoS, Version};
use crate::config::{
    ClientIdScope, DurableSessions, Grant, KeepAliveZero, Limits, Listener, QueueFull, QueueLimits,
    SessionExpiry, TransientDedup,
};
use crate::metrics::ListenerMetrics;
use crate::router::Router;
use crate::session::{Attachment, Executor, Home, Link, NEVER, Sessions, TableKey};
use crate::state::{Terms, ZeroKeepAlive};

/// The most publishes that wait for their routes after their clients have disconnected.
const MAX_FINISHING: usize = 65_536;

/// One listener under one configuration; everything in it is shared or immutable.
pub(crate) struct Host<I> {
    pub(crate) config: Listener,
    pub(crate) limits: Limits,
    pub(crate) terms: Terms,
    pub(crate) queue: QueueLimits,
    pub(crate) name: Arc<str>,
    pub(crate) group: Arc<str>,
    pub(crate) metrics: Arc<ListenerMetrics>,
    /// Keeps the listener's series in the registry.
    pub(crate) scope: Arc<MetricsScope>,
    pub(crate) router: Arc<Router>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) grants: Arc<[Grant]>,
    pub(crate) passwords: Option<Arc<Passwords>>,
    pub(crate) tls: Option<TlsAcceptor>,
    pub(crate) newcomers: Arc<Newcomers>,
    /// Connections that are only told why they are turned away.
    pub(crate) turned_away: Arc<Semaphore>,
    /// There is a store.
    pub(crate) durable: bool,
    /// Whether anything could ever reach a subscriber here.
    pub(crate) receives: bool,
    pub(crate) finisher: Arc<Finisher>,
    pub(crate) cx: ComponentContext,
    pub(crate) intakes: Arc<I>,
    /// Where its successor stands.
    pub(crate) site: Weak<Site<I>>,
    /// There is one.
    pub(crate) replaced: AtomicBool,
}

impl<I> Host<I> {
    /// The listener as it is configured now, when that is another one.
    pub(crate) fn successor(&self) -> Option<Arc<Self>> {
        match self.replaced.load(Ordering::Acquire) {
            true => self.site.upgrade().map(|site| site.now()),
            false => None,
        }
    }

    /// What a connected client may do here.
    ///
    /// # Errors
    ///
    /// When no grant speaks of it any more.
    pub(crate) fn access_of(&self, attached: &Attachment) -> Result<Access, NoAccess> {
        let key = attached.session().key();
        let tenant = self.config.tenant();
        let login = attached.login();
        let access = Access::decide(&self.grants, &self.name, tenant, login, &key.foreign_id)?;
        let answers = self.config.options.mqtt.response_information;
        Ok(access.with_answers(answers.then(|| AnswerSpace::of(key))))
    }

    /// Whether the listener has as many sessions as it may, clients there or not.
    pub(crate) fn is_full(&self) -> bool {
        let metrics = &self.metrics;
        let here = metrics.sessions.get() + metrics.sessions_away.get();
        let here = usize::try_from(here).unwrap_or(usize::MAX);
        here >= self.config.max_sessions() || self.sessions.len() >= self.limits.max_sessions.get()
    }

    /// Seconds that a CONNECT wants its session to go on without it. 3.1.1 cannot say, so the listener does. [mqtt 4.2]
    pub(crate) fn asked_expiry(&self, connect: &Connect) -> u32 {
        match connect.version {
            Version::V5 => connect.properties.session_expiry_secs.unwrap_or_default(),
            Version::V311 if connect.clean_start => 0,
            Version::V311 => seconds(
                self.config
                    .options
                    .mqtt
                    .v3_session_expiry
                    .or(self.config.options.session_expiry_max),
            ),
        }
    }

    /// The expiry in force for a client that asked for `asked` seconds.
    pub(crate) fn session_expiry(&self, asked: u32, principal: &Principal) -> u32 {
        if principal.is_anonymous() && !self.config.options.anonymous_sessions {
            return 0;
        }
        asked.min(seconds(self.config.options.session_expiry_max))
    }

    /// Returns whether sessions are written to the store.
    pub(super) fn keeps_sessions(&self) -> bool {
        self.durable && self.config.options.mqtt.durable_sessions != DurableSessions::Process
    }

    /// Whether repeats are known whose sessions ended with their connections. It takes a store: this process may be what ended.
    pub(crate) fn remembers_repeats(&self) -> bool {
        self.durable && self.config.options.mqtt.qos2_transient_dedup == TransientDedup::Durable
    }

    /// What a session of `principal` that begins here takes from here.
    pub(crate) fn home(&self, principal: &Principal) -> Home {
        Home {
            queue: self.queue_for(principal),
            metrics: Arc::clone(&self.metrics),
            router: Arc::downgrade(&self.router),
            durable: self.keeps_sessions(),
            remembers_repeats: self.remembers_repeats(),
        }
    }

    /// The queue of a session of `principal`: only listed ones may hold publishers up. [mqtt 8.2]
    fn queue_for(&self, principal: &Principal) -> QueueLimits {
        let mut queue = self.queue;
        let mut may_block = self.config.options.mqtt.queue_block_for.iter();
        if queue.full == QueueFull::Block
            && !may_block.any(|pattern| pattern.matches(principal.as_str()))
        {
            queue.full = QueueFull::DropNewest;
        }
        queue
    }
}

impl<I: Intakes> Host<I> {
    /// What makes two sessions of this listener's group the same. [mqtt 4.1]
    pub(crate) fn table_key(&self, principal: &Principal, client_id: &Arc<str>) -> TableKey {
        let principal = match self.config.options.client_id_scope {
            ClientIdScope::Global => None,
            ClientIdScope::Principal => Some(principal.clone()),
        };
        TableKey::new(Arc::clone(&self.group), principal, Arc::clone(client_id))
    }

    /// A connection from `from`, or what an earlier run of the process knew of one.
    pub(crate) fn link(
        self: &Arc<Self>,
        login: Accepted,
        access: Access,
        client_id: &Arc<str>,
        from: Option<Caller>,
    ) -> Link {
        let answers = self.config.options.mqtt.response_information.then(|| {
            let principal = login.principal.clone();
            AnswerSpace::of(&SessionKey::new(
                Arc::clone(&self.group),
                principal,
                Arc::clone(client_id),
            ))
        });
        let shown = SessionRef {
            adapter: "mqtt",
            listener: Arc::clone(&self.name),
            principal: Some(login.principal.clone()),
            foreign: Arc::clone(client_id),
            address: from.map(Caller::to_text),
        };
        Link {
            login: Arc::new(login),
            access: Arc::new(access.with_answers(answers)),
            shown: Arc::new(shown),
            caller: from.unwrap_or_else(|| Caller::Net((Ipv4Addr::UNSPECIFIED, 0).into())),
            executor: Weak::clone(&self.site) as Weak<dyn Executor>,
        }
    }
}

/// As the protocol spells it.
fn seconds(expiry: Option<SessionExpiry>) -> u32 {
    match expiry.unwrap_or(SessionExpiry::ZERO) {
        SessionExpiry::Never => NEVER,
        SessionExpiry::After(time) => u32::try_from(time.as_secs())
            .unwrap_or(NEVER)
            .min(NEVER - 1),
    }
}

impl<I> std::fmt::Debug for Host<I> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerContext")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Where the routes' answers are awaited after their client left.
///
/// # Limits
///
/// [`MAX_FINISHING`] publishes and a total size. Beyond that what no route has taken yet is dropped. For
/// what is in a route the connection's own task stays until the answers came, which holds its place among the listener's
/// connections.
#[derive(Debug)]
pub(crate) struct Finisher {
    pub(crate) tasks: TaskTracker,
    publishes: Arc<Semaphore>,
    kib: Arc<Semaphore>,
    /// Cancelled when a drain gives up.
    pub(crate) abort: CancellationToken,
}

impl Finisher {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            tasks: TaskTracker::new(),
            publishes: places(MAX_FINISHING),
            kib: places(max_bytes >> 10),
            abort: CancellationToken::new(),
        }
    }

    /// A place for what `intake` has on its way.
    pub(crate) fn room(&self, intake: &impl Intake) -> Option<[OwnedSemaphorePermit; 2]> {
        let kib = u32::try_from(intake.parked_bytes().div_ceil(1 << 10)).ok()?;
        let publishes = Arc::clone(&self.publishes).try_acquire_many_owned(intake.awaited());
        let kib = Arc::clone(&self.kib).try_acquire_many_owned(kib);
        Some([publishes.ok()?, kib.ok()?])
    }
}

fn places(count: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS)))
}

/// What a listener announces and enforces, for the connection machine.
pub(crate) fn terms(config: &Listener, limits: &Limits) -> Terms {
    let packet = u32::try_from(config.max_packet_bytes()).unwrap_or(u32::MAX);
    Terms {
        receive_maximum: NonZeroU16::new(config.options.mqtt.receive_maximum.as_u16())
            .unwrap_or(NonZeroU16::MIN),
        max_packet_bytes: NonZeroU32::new(packet).unwrap_or(NonZeroU32::MIN),
        max_connect_bytes: 64 << 10,
        topic_alias_maximum: config.options.mqtt.topic_alias_max.as_u16(),
        max_qos: QoS::from_bits(config.options.mqtt.max_qos.as_u8()).unwrap_or_default(),
        retain_available: config.options.mqtt.retain,
        wildcard_subscriptions: true,
        subscription_ids: true,
        shared_subscriptions: true,
        keep_alive_max_secs: u16::try_from(config.options.keep_alive_max.get().as_secs())
            .unwrap_or(u16::MAX),
        keep_alive_zero: match config.options.mqtt.keep_alive_zero {
            KeepAliveZero::Allow => ZeroKeepAlive::Allow,
            KeepAliveZero::Replace => ZeroKeepAlive::Replace,
        },
        idle_max: config.options.mqtt.idle_max.get(),
        max_topic_bytes: config.options.mqtt.max_topic_bytes.get(),
        max_topic_levels: config.options.mqtt.max_levels.get(),
        max_user_property_bytes: limits.max_meta_bytes.get(),
        max_inflight_out: config
            .options
            .mqtt
            .max_inflight_out
            .map_or(64, |count| count.as_u16()),
        max_inflight_out_v311: config
            .options
            .mqtt
            .max_inflight_out
            .map_or(20, |count| count.as_u16()),
        strict_utf8: config.options.mqtt.strict_utf8,
        #[cfg(feature = "scram")]
        auth_method: config
            .common
            .auth
            .contains(&crate::config::AuthMethod::Scram)
            .then_some(crate::auth::scram::METHOD),
        #[cfg(not(feature = "scram"))]
        auth_method: None,
    }
}
