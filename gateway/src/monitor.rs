//! The observable state of the process, which the admin API, the metrics and the shutdown read.

mod active_config;
pub(crate) mod advice;
mod alarms;
mod bans;
mod commands;
mod components;
mod events;
mod fill;
mod history;
mod impact;
mod losses;
mod membership;
mod metrics;
mod readiness;
mod refusals;
mod rejections;
mod reloads;
mod requests;
mod retirement;
mod route_metrics;
mod samples;
mod session_pages;
mod sessions;
mod site_health;
mod store_full;
mod unmatched;
mod unmatched_topics;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use arc_swap::{ArcSwap, ArcSwapOption};
use serde_json::json;
use tokio::time::Instant;
use weida_core::Fingerprint;
use weida_engine::adapter::clients::ClientRegistry;
use weida_engine::adapter::pressure::PressureLevel;
use weida_engine::adapter::{BindRetries, Peers, Queues};
use weida_engine::metrics::MetricsScope;
use weida_engine::{Pressure, Rejection};

use super::route::RouteHandle;
use crate::route::registry::{RejectionSink, RouteRegistry};
use crate::telemetry::audit::AuditLog;
use crate::telemetry::traces::Tracer;

#[cfg(feature = "cluster")]
pub(crate) use self::alarms::alarm;
pub(crate) use self::alarms::past::{NewFolder, Stop, timestamp};
pub use self::alarms::past::{Past, PreviousRun, RaisedAlarm, StartInfo};
pub(crate) use self::alarms::remedy_of;
pub use self::alarms::{Alarm, AlarmCode, Severity};
#[cfg(feature = "cluster")]
pub(crate) use self::bans::BanRecord;
pub(crate) use self::bans::{BANS_KEY, merge_ban_rows};
pub use self::bans::{BanError, BanInfo, BanList};
pub use self::commands::{Command, CommandError, CommandQueue, DiagnosticSchema, ReloadResult};
pub use self::components::{BoundAddress, BrokerSnapshot, ComponentEntry};
pub use self::events::{Event, EventLog};
pub(crate) use self::fill::{FillLevel, approximate_size};
pub use self::history::{DroppedMessages, HistoryRange, TrafficRate, TrafficSeries};
pub use self::membership::ClusterView;
pub(crate) use self::membership::Membership;
pub(crate) use self::refusals::RecentRefusals;
pub use self::rejections::{RejectionEntry, RejectionLog};
pub use self::reloads::ReloadStatus;
pub use self::requests::RequestMetrics;
pub(crate) use self::retirement::{RemainingWork, RetirementState, RetirementStatus};
pub use self::samples::{LastError, Monitor};
pub(crate) use self::session_pages::SessionOrder;
pub use self::sessions::SessionInfo;
pub(crate) use self::unmatched::Unmatched;
pub(crate) use self::unmatched_topics::UnmatchedTopic;

/// How long the event loop counts as alive after its last tick.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);

type Query<T> = Box<dyn Fn() -> T + Send + Sync>;

/// The state of a gateway process.
pub struct GatewayState {
    metrics: MetricsScope,
    routes: ArcSwap<Vec<Arc<RouteHandle>>>,
    /// `None` until all components are open.
    components: ArcSwapOption<Vec<ComponentEntry>>,
    active_config: ArcSwap<active_config::ActiveConfig>,
    /// Whether `strict_start` is still waiting for a broker's first connection.
    awaits_brokers: AtomicBool,
    peers: ArcSwap<Peers>,
    queues: ArcSwap<Queues>,
    /// The client registry, and the offset that is added to its client numbers to form session
    /// numbers.
    client_registry: OnceLock<(ClientRegistry, u64)>,
    registry: OnceLock<Weak<RouteRegistry>>,
    monitor: Monitor,
    past: Past,
    name: Arc<str>,
    /// Empty while the key is unreadable.
    fingerprint: OnceLock<Fingerprint>,
    bind_retries: BindRetries,
    started: Instant,
    start_time: SystemTime,
    tracer: ArcSwap<Tracer>,
    pressure: OnceLock<Pressure>,
    audit: OnceLock<AuditLog>,
    next_key: OnceLock<Query<Option<(Fingerprint, SystemTime)>>>,
    requests: RequestMetrics,
    reloads: ReloadStatus,
    config_hash: site_health::ConfigHash,
    bans: BanList,
    pub(crate) membership: OnceLock<Box<dyn Membership>>,
    commands: CommandQueue,
    events: EventLog,
    rejection_log: RejectionLog,
    refusals: refusals::Refusals,
    pub(crate) session_pages: session_pages::SessionPages,
    is_started: AtomicBool,
    is_draining: AtomicBool,
    /// The uptime at the event loop's last tick, in milliseconds.
    last_tick: AtomicU64,
}

impl GatewayState {
    /// Creates the state of a process without routes or components, and registers its metrics.
    #[must_use]
    pub fn new(
        name: Arc<str>,
        fingerprint: impl Into<Option<Fingerprint>>,
        metrics: MetricsScope,
    ) -> Arc<Self> {
        let fingerprint: Option<Fingerprint> = fingerprint.into();
        let state = Arc::new(Self {
            name,
            fingerprint: fingerprint.map(OnceLock::from).unwrap_or_default(),
            bind_retries: BindRetries::default(),
            started: Instant::now(),
            start_time: SystemTime::now(),
            tracer: ArcSwap::default(),
            pressure: OnceLock::new(),
            audit: OnceLock::new(),
            next_key: OnceLock::new(),
            requests: RequestMetrics::new(&metrics),
            reloads: ReloadStatus::new(&metrics),
            config_hash: site_health::ConfigHash::default(),
            bans: BanList::default(),
            membership: OnceLock::new(),
            commands: CommandQueue::default(),
            events: EventLog::default(),
            rejection_log: RejectionLog::default(),
            refusals: refusals::Refusals::default(),
            session_pages: session_pages::SessionPages::default(),
            is_started: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            last_tick: AtomicU64::new(0),
            metrics,
            routes: ArcSwap::default(),
            components: ArcSwapOption::empty(),
            active_config: ArcSwap::default(),
            awaits_brokers: AtomicBool::new(false),
            peers: ArcSwap::default(),
            queues: ArcSwap::default(),
            client_registry: OnceLock::new(),
            registry: OnceLock::new(),
            monitor: Monitor::default(),
            past: Past::default(),
        });
        state.register_metrics();
        state
    }

    /// Returns `gateway.name`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the fingerprint of the gateway's weida key, or `None` while the key is unreadable.
    #[must_use]
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        self.fingerprint.get().copied()
    }

    /// Returns the fingerprint as text, or `unavailable`.
    pub(crate) fn fingerprint_text(&self) -> String {
        let text = self.fingerprint().map(|key| key.to_string());
        text.unwrap_or_else(|| "unavailable".to_owned())
    }

    /// Sets the fingerprint of a key that was unreadable at startup.
    pub(crate) fn set_fingerprint(&self, fingerprint: Fingerprint) {
        self.fingerprint.get_or_init(|| fingerprint);
    }

    /// Returns the listeners and admin sockets that wait for their address.
    pub(crate) const fn bind_retries(&self) -> &BindRetries {
        &self.bind_retries
    }

    /// Returns the bans.
    #[must_use]
    pub fn bans(&self) -> &BanList {
        &self.bans
    }

    /// Returns how long the process has been running.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the enabled routes, in file order.
    #[must_use]
    pub fn routes(&self) -> Arc<Vec<Arc<RouteHandle>>> {
        self.routes.load_full()
    }

    /// Replaces the routes, at startup and after a reload.
    pub fn set_routes(&self, routes: Vec<Arc<RouteHandle>>) {
        self.routes.store(Arc::new(routes));
        self.sample_topics(Instant::now());
    }

    /// Returns the results of reloads, and the active configuration.
    #[must_use]
    pub fn reloads(&self) -> &ReloadStatus {
        &self.reloads
    }

    /// Returns the recent events.
    #[must_use]
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// Returns the rates and alarms as of the last call to [`sample`](Self::sample).
    #[must_use]
    pub const fn monitor(&self) -> &Monitor {
        &self.monitor
    }

    /// Returns the past alarms and starts.
    #[must_use]
    pub const fn past(&self) -> &Past {
        &self.past
    }

    /// Returns the queue of commands for the event loop.
    #[must_use]
    pub fn commands(&self) -> &CommandQueue {
        &self.commands
    }

    /// Returns the request counters of the admin API.
    #[must_use]
    pub fn requests(&self) -> &RequestMetrics {
        &self.requests
    }

    /// Returns the recently rejected client operations.
    #[must_use]
    pub fn rejection_log(&self) -> &RejectionLog {
        &self.rejection_log
    }

    /// Records a rejected client operation.
    pub fn record_rejection(&self, rejection: &Rejection) {
        let now = Instant::now();
        self.refusals.record(rejection, now);
        if let Some(entry) = self.rejection_log.record(rejection, now) {
            let principal = entry.principal.as_deref().unwrap_or("unauthenticated");
            let fields = serde_json::to_value(&entry).unwrap_or_default();
            let source = Some(&rejection.listener);
            self.audit().record_rejection(source, principal, fields);
            self.events.push("refusal", entry);
        }
    }

    /// Sets the audit log. Later calls have no effect.
    pub fn set_audit(&self, audit: AuditLog) {
        self.audit.get_or_init(|| audit);
    }

    /// Returns the audit log. Until one is set, entries are discarded.
    #[must_use]
    pub fn audit(&self) -> &AuditLog {
        static DISCARD: LazyLock<AuditLog> = LazyLock::new(AuditLog::default);
        self.audit.get().unwrap_or(&DISCARD)
    }

    /// Records the start or the end of the process in the audit log.
    pub(crate) fn record_lifecycle(&self, event: &str) {
        let fields = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "fingerprint": self.fingerprint_text(),
            "config_hash": self.reloads.loaded().settings.hash(),
        });
        self.audit().record(event, "gateway", fields);
    }

    /// Sets the value that [`queues`](Self::queues) returns.
    pub fn set_queues(&self, queues: Arc<Queues>) {
        self.queues.store(queues);
    }

    /// Returns the queues that the gateway serves.
    #[must_use]
    pub fn queues(&self) -> Arc<Queues> {
        self.queues.load_full()
    }

    /// Sets the value that [`peers`](Self::peers) returns.
    pub fn set_peers(&self, peers: Arc<Peers>) {
        self.peers.store(peers);
    }

    /// Returns the connections to weida peers.
    #[must_use]
    pub fn peers(&self) -> Arc<Peers> {
        self.peers.load_full()
    }

    pub(crate) fn set_tracer(&self, tracer: Arc<Tracer>) {
        self.tracer.store(tracer);
    }

    /// Sets the handle that [`pressure`](Self::pressure) reads. Later calls have no effect.
    pub fn set_pressure(&self, pressure: Pressure) {
        self.pressure.get_or_init(|| pressure);
    }

    /// Returns the memory pressure.
    #[must_use]
    pub fn pressure(&self) -> PressureLevel {
        self.pressure
            .get()
            .map_or(PressureLevel::None, Pressure::level)
    }

    pub(super) fn set_registry(&self, registry: &Arc<RouteRegistry>) {
        self.registry.get_or_init(|| Arc::downgrade(registry));
    }

    /// Returns the registry once the routes have started. Until then, every spool looks orphaned.
    pub(crate) fn started_registry(&self) -> Option<Arc<RouteRegistry>> {
        self.components.load().as_ref()?;
        self.registry.get()?.upgrade()
    }

    /// Returns each ID whose state needs the operator's attention, with a description.
    pub(crate) fn orphans(&self) -> Vec<(String, String)> {
        let Some(registry) = self.started_registry() else {
            return Vec::new();
        };
        let config = self.config();
        let mut orphans = Vec::new();
        for state in registry.owned_state(false) {
            if registry.move_target(&state.route).is_some() {
                continue;
            }
            let mut disabled = config.iter().flat_map(|config| &config.disabled_routes);
            if !disabled.any(|config| config.route.id.as_str() == state.route) {
                let text = state.orphan_alarm();
                orphans.push((state.route, text));
            } else if state.messages > 0 {
                let text = format!(
                    "the route is disabled and holds {} messages; it delivers them when it is \
                     enabled again, except for dead letters",
                    state.messages
                );
                orphans.push((state.route, text));
            }
        }
        for state in registry.left_behind() {
            let text = state.left_behind_alarm();
            orphans.push((state.route, text));
        }
        orphans
    }

    /// Sets the function that [`next_key`](Self::next_key) calls. Later calls have no effect.
    pub(crate) fn set_next_key(
        &self,
        read: impl Fn() -> Option<(Fingerprint, SystemTime)> + Send + Sync + 'static,
    ) {
        self.next_key.get_or_init(|| Box::new(read));
    }

    /// Returns the key of a pending rotation and when it is due. This reads a file.
    pub(crate) fn next_key(&self) -> Option<(Fingerprint, SystemTime)> {
        self.next_key.get()?()
    }

    /// Records that the event loop is responsive.
    pub fn tick(&self) {
        let millis = u64::try_from(self.uptime().as_millis()).unwrap_or(u64::MAX);
        self.last_tick.store(millis, Ordering::Relaxed);
    }

    /// Keeps the liveness probe passing in a test that runs no event loop.
    #[cfg(test)]
    pub(crate) fn assume_alive(&self) {
        self.last_tick.store(u64::MAX, Ordering::Relaxed);
    }

    /// Updates the rates and alarms. The event loop calls this once a second.
    pub fn sample(&self, now: Instant) {
        self.monitor.sample(self, now);
        self.sample_health();
    }

    /// Returns whether the event loop has ticked recently.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.since_last_tick() <= LIVENESS_TIMEOUT
    }

    fn since_last_tick(&self) -> Duration {
        let last_tick = Duration::from_millis(self.last_tick.load(Ordering::Relaxed));
        self.uptime().saturating_sub(last_tick)
    }

    /// Marks the end of startup.
    pub fn set_started(&self) {
        self.is_started.store(true, Ordering::Release);
    }

    /// Returns whether startup has ended. The gateway may still not be [ready](Self::is_ready).
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.is_started.load(Ordering::Acquire)
    }

    /// Marks the start of the shutdown.
    pub fn set_draining(&self) {
        self.is_draining.store(true, Ordering::Release);
        self.events.push("state", json!({ "process": "draining" }));
    }

    /// Returns whether the shutdown has begun.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Acquire)
    }

    /// Returns the message counts of all routes together.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for route in self.routes.load().iter() {
            totals.add(route);
        }
        totals
    }
}

impl RejectionSink for GatewayState {
    fn record_rejection(&self, rejection: &Rejection) {
        self.record_rejection(rejection);
    }
}

impl fmt::Debug for GatewayState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// The message counts of all routes together.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Totals {
    /// Messages that entered a route.
    pub received: u64,
    /// Messages that were delivered.
    pub delivered: u64,
    /// Messages that were filtered, expired or dead-lettered.
    pub not_forwarded: u64,
    /// Messages that were dropped.
    pub dropped: u64,
    /// Messages returned to a source that will redeliver them.
    pub requeued: u64,
    /// Messages that wait in the spool.
    pub spooled: u64,
}

impl Totals {
    fn add(&mut self, route: &RouteHandle) {
        let counters = route.engine().counters();
        self.received += counters.received;
        self.delivered += counters.delivered;
        self.not_forwarded += counters.filtered + counters.expired + counters.dead_lettered.total();
        self.dropped += counters.dropped.total();
        // A message that has been written to the spool is safe, even if it is also in memory.
        let unsettled = route.engine().unfinished() as u64;
        self.spooled += (counters.in_flight + counters.queued).saturating_sub(unsettled);
        self.requeued += counters.requeued;
    }
}
