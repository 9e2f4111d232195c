//! What the process shows of itself: read by the admin pages, the metrics and the drain.

mod alarms;
mod configured;
mod events;
mod history;
mod machine;
mod orders;
mod pulse;
mod refusals;
mod reloads;
mod requests;
mod sessions;
mod value;

use std::borrow::Cow;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use serde_json::json;
use tokio::time::Instant;
use weida::{Binding, Runtime};
use weida_bridge::pressure::Level;
use weida_bridge::{Counters, Pressure, TurnedAway};
use weida_core::Fingerprint;

use crate::audit::Audit;
use crate::config::valid::Bind;
use crate::grants::Refusals;
use crate::route::RouteHandle;
use crate::traces::Tracer;

pub use self::alarms::{Alarm, RaisedAlarm};
pub use self::events::{Event, Events};
pub use self::history::{Lost, Past, Track};
pub(crate) use self::machine::resident_bytes;
pub use self::orders::{Order, OrderError, Orders, Reloaded};
pub use self::pulse::{LastError, Pulse, Rate};
pub use self::refusals::{RefusalLine, RefusalLog};
pub use self::reloads::Reloads;
pub use self::requests::{Handler, Requests};
pub use self::sessions::SessionInfo;
pub use self::value::Value;

/// The main loop counts as alive for so long after its last tick (`gateway.md` 4).
const TICK_PATIENCE: Duration = Duration::from_secs(5);

/// One bound listener.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Bound {
    /// Its name in the configuration.
    pub name: Arc<str>,
    /// The word in `protocol`.
    pub protocol: &'static str,
    /// Where it listens; a port 0 of the configuration is resolved.
    pub address: Bind,
}

/// One value of an adapter's own series.
#[derive(Clone, Debug)]
pub struct AdapterSample {
    /// Which one: a general series, or one that the adapter names itself.
    pub name: Cow<'static, str>,
    /// Label keys and values.
    pub labels: Vec<(&'static str, Cow<'static, str>)>,
    /// The value, and what it means when it is read twice.
    pub value: Value,
}

type Sampler = Box<dyn Fn() -> Vec<AdapterSample> + Send + Sync>;

/// One broker that we dial, now.
#[derive(Clone, Debug)]
pub struct BrokerView {
    /// Its name in the configuration.
    pub name: Arc<str>,
    /// The word in `protocol`.
    pub protocol: &'static str,
    /// Version of the open connection.
    pub version: Option<Cow<'static, str>>,
    /// `connecting`, `running` or `broken`.
    pub state: &'static str,
    /// Why it is not running.
    pub reason: Option<Cow<'static, str>>,
    /// Since when.
    pub since: Instant,
    /// Connections that opened so far.
    pub connects: u64,
    /// Messages that it has not answered for.
    pub in_flight: u64,
    /// Last round trip of the protocol's own ping.
    pub rtt: Option<Duration>,
    /// It is required and was never connected.
    pub missing: bool,
}

type Brokers = Box<dyn Fn() -> Vec<BrokerView> + Send + Sync>;

/// Ends the session of that number, for good or until its client returns; says how many.
type EndSessions = Box<dyn Fn(u64, bool) -> usize + Send + Sync>;

/// Whether what sessions are promised is written.
type Keeping = Box<dyn Fn() -> bool + Send + Sync>;
type Orphans = Box<dyn Fn() -> Vec<(String, u64)> + Send + Sync>;

/// The sessions of one protocol.
type Sessions = Box<dyn Fn() -> Vec<SessionInfo> + Send + Sync>;

/// Drops the connection to a broker of that name; false when there is none.
type Reconnect = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// The shared state of one process.
pub struct State {
    name: Arc<str>,
    fingerprint: Fingerprint,
    started: Instant,
    start_time: SystemTime,
    routes: ArcSwap<Vec<Arc<RouteHandle>>>,
    refusals: ArcSwap<Vec<Arc<Refusals>>>,
    bindings: ArcSwap<Vec<(Arc<str>, Arc<Binding>)>>,
    runtime: OnceLock<Runtime>,
    tracer: ArcSwap<Tracer>,
    pressure: OnceLock<Pressure>,
    certificates: ArcSwap<Vec<(Arc<str>, SystemTime)>>,
    requests: Requests,
    configured: configured::Configured,
    reloads: Reloads,
    orders: Orders,
    events: Events,
    pulse: Pulse,
    refusal_log: RefusalLog,
    audit: OnceLock<Audit>,
    sessions: Mutex<Vec<Sessions>>,
    reconnects: Mutex<Vec<Reconnect>>,
    adapters: Mutex<Vec<Sampler>>,
    end_sessions: Mutex<Vec<EndSessions>>,
    keeping: OnceLock<Keeping>,
    orphans: OnceLock<Orphans>,
    brokers: Mutex<Vec<Brokers>>,
    /// None until all of them are.
    bound: ArcSwap<Option<Vec<Bound>>>,
    ready: AtomicBool,
    draining: AtomicBool,
    /// Milliseconds since `started` of the main loop's last tick.
    tick: AtomicU64,
}

impl State {
    /// A process that has opened nothing yet.
    #[must_use]
    pub fn new(
        name: Arc<str>,
        fingerprint: Fingerprint,
        routes: Vec<Arc<RouteHandle>>,
        refusals: Vec<Arc<Refusals>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            name,
            fingerprint,
            started: Instant::now(),
            start_time: SystemTime::now(),
            routes: ArcSwap::from_pointee(routes),
            refusals: ArcSwap::from_pointee(refusals),
            bindings: ArcSwap::default(),
            runtime: OnceLock::new(),
            tracer: ArcSwap::default(),
            pressure: OnceLock::new(),
            certificates: ArcSwap::default(),
            requests: Requests::default(),
            configured: configured::Configured::default(),
            reloads: Reloads::default(),
            orders: Orders::default(),
            events: Events::default(),
            pulse: Pulse::default(),
            refusal_log: RefusalLog::default(),
            audit: OnceLock::new(),
            sessions: Mutex::default(),
            reconnects: Mutex::default(),
            adapters: Mutex::default(),
            end_sessions: Mutex::default(),
            keeping: OnceLock::new(),
            orphans: OnceLock::new(),
            brokers: Mutex::default(),
            bound: ArcSwap::default(),
            ready: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            tick: AtomicU64::new(0),
        })
    }

    /// `gateway.name`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Who the process is on the weida side.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// When the process began, by the wall clock.
    #[must_use]
    pub fn start_time(&self) -> SystemTime {
        self.start_time
    }

    /// How long it has been running.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Every configured route.
    #[must_use]
    pub fn routes(&self) -> Arc<Vec<Arc<RouteHandle>>> {
        self.routes.load_full()
    }

    /// Shows other routes: the configuration was read again.
    pub fn set_routes(&self, routes: Vec<Arc<RouteHandle>>) {
        self.routes.store(Arc::new(routes));
    }

    /// Refusals of the weida listeners.
    #[must_use]
    pub fn refusals(&self) -> Arc<Vec<Arc<Refusals>>> {
        self.refusals.load_full()
    }

    /// The weida listeners' bindings.
    pub fn set_bindings(&self, bindings: Vec<(Arc<str>, Arc<Binding>)>) {
        self.bindings.store(Arc::new(bindings));
    }

    /// Who was told no at the weida listeners, which are others than before.
    pub fn set_refusals(&self, refusals: Vec<Arc<Refusals>>) {
        self.refusals.store(Arc::new(refusals));
    }

    /// The weida listeners' bindings; none before they are bound.
    #[must_use]
    pub fn bindings(&self) -> Arc<Vec<(Arc<str>, Arc<Binding>)>> {
        self.bindings.load_full()
    }

    /// How often the configuration was read again, and how that went.
    #[must_use]
    pub fn reloads(&self) -> &Reloads {
        &self.reloads
    }

    /// What happened lately.
    #[must_use]
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// Rates and alarms, as the main loop saw them last.
    #[must_use]
    pub fn pulse(&self) -> &Pulse {
        &self.pulse
    }

    /// Who was told no lately.
    #[must_use]
    pub fn refusal_log(&self) -> &RefusalLog {
        &self.refusal_log
    }

    /// Remembers who was told no.
    pub fn turned_away(&self, refused: &TurnedAway) {
        if let Some(line) = self.refusal_log.note(refused, Instant::now()) {
            let who = line.principal.as_deref().unwrap_or("unauthenticated");
            let more = serde_json::to_value(&line).unwrap_or_default();
            self.audit().refusal("refused", who, more);
            self.events.push("refusal", line);
        }
    }

    /// Where audit lines go; set once.
    pub fn set_audit(&self, audit: Audit) {
        let _: Result<(), Audit> = self.audit.set(audit);
    }

    /// The audit log; one that nobody set writes nothing.
    #[must_use]
    pub fn audit(&self) -> &Audit {
        static NOWHERE: LazyLock<Audit> = LazyLock::new(Audit::default);
        self.audit.get().unwrap_or(&NOWHERE)
    }

    /// Writes down that the process has begun or ended.
    pub(crate) fn note_life(&self, event: &str) {
        let more = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "fingerprint": self.fingerprint.to_string(),
            "config_hash": self.reloads.loaded().settings.hash(),
        });
        self.audit().note(event, "gateway", more);
    }

    /// What operators ask of the main loop.
    #[must_use]
    pub fn orders(&self) -> &Orders {
        &self.orders
    }

    /// The weida runtime; set once.
    pub fn set_runtime(&self, runtime: Runtime) {
        let _: Result<(), Runtime> = self.runtime.set(runtime);
    }

    pub(crate) fn set_tracer(&self, tracer: Arc<Tracer>) {
        self.tracer.store(tracer);
    }

    /// What became of recorded spans.
    pub(crate) fn spans(&self) -> [(&'static str, u64); 3] {
        self.tracer.load().counts()
    }

    /// The weida runtime, for its sums.
    #[must_use]
    pub fn runtime(&self) -> Option<&Runtime> {
        self.runtime.get()
    }

    /// How short the process is of memory; set once.
    pub fn set_pressure(&self, pressure: Pressure) {
        let _: Result<(), Pressure> = self.pressure.set(pressure);
    }

    /// How short the process is of memory.
    #[must_use]
    pub fn pressure(&self) -> Level {
        self.pressure.get().map_or(Level::None, Pressure::level)
    }

    /// When the certificates of TLS listeners end.
    pub fn set_certificates(&self, ends: Vec<(Arc<str>, SystemTime)>) {
        self.certificates.store(Arc::new(ends));
    }

    /// When the certificates of TLS listeners end.
    #[must_use]
    pub fn certificates(&self) -> Arc<Vec<(Arc<str>, SystemTime)>> {
        self.certificates.load_full()
    }

    /// Requests to the admin pages.
    #[must_use]
    pub fn requests(&self) -> &Requests {
        &self.requests
    }

    /// Where one adapter's own series come from.
    pub fn add_adapter(&self, samples: impl Fn() -> Vec<AdapterSample> + Send + Sync + 'static) {
        self.samplers().push(Box::new(samples));
    }

    /// The adapters' own series, now.
    #[must_use]
    pub fn adapter_samples(&self) -> Vec<AdapterSample> {
        self.samplers()
            .iter()
            .flat_map(|samples| samples())
            .collect()
    }

    fn samplers(&self) -> MutexGuard<'_, Vec<Sampler>> {
        self.adapters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where the state of one adapter's brokers comes from.
    pub fn add_brokers(&self, brokers: impl Fn() -> Vec<BrokerView> + Send + Sync + 'static) {
        let mut all = self.brokers.lock().unwrap_or_else(PoisonError::into_inner);
        all.push(Box::new(brokers));
    }

    /// Who ends the sessions of one protocol.
    pub fn add_end_sessions(&self, end: impl Fn(u64, bool) -> usize + Send + Sync + 'static) {
        let mut all = self
            .end_sessions
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        all.push(Box::new(end));
    }

    /// Who knows the sessions of one protocol.
    pub fn add_sessions(&self, sessions: impl Fn() -> Vec<SessionInfo> + Send + Sync + 'static) {
        let mut all = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        all.push(Box::new(sessions));
    }

    /// Sessions of foreign clients, now.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionInfo> {
        let all = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let mut all: Vec<_> = all.iter().flat_map(|sessions| sessions()).collect();
        let tenants = self.configured.tenants.load();
        for session in &mut all {
            let tenant = session.listener.as_deref().and_then(|it| tenants.get(it));
            session.tenant = tenant.map(ToString::to_string);
        }
        all
    }

    /// Who can drop the connection to a broker.
    pub fn add_reconnect(&self, reconnect: impl Fn(&str) -> bool + Send + Sync + 'static) {
        let mut all = self
            .reconnects
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        all.push(Box::new(reconnect));
    }

    /// Drops the connection to a broker, which is dialled anew; false when none can be.
    #[must_use]
    pub fn reconnect(&self, broker: &str) -> bool {
        let all = self
            .reconnects
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        all.iter().any(|reconnect| reconnect(broker))
    }

    /// Whether what sessions are promised is written.
    #[must_use]
    pub fn keeps_sessions(&self) -> bool {
        self.keeping.get().is_none_or(|keeping| keeping())
    }

    /// Returns the name and message count of each spool that has no route.
    pub(crate) fn orphaned_spools(&self) -> Vec<(String, u64)> {
        self.orphans.get().map_or_else(Vec::new, |list| list())
    }

    /// Sets the source of [`orphaned_spools`](Self::orphaned_spools), once.
    pub(crate) fn set_orphans(
        &self,
        list: impl Fn() -> Vec<(String, u64)> + Send + Sync + 'static,
    ) {
        self.orphans.get_or_init(|| Box::new(list));
    }

    /// Who says whether sessions are kept; set once.
    pub fn set_keeping(&self, keeping: impl Fn() -> bool + Send + Sync + 'static) {
        let _: Result<(), Keeping> = self.keeping.set(Box::new(keeping));
    }

    /// Ends the connection of a session, and the session with `purge`; says how many there were.
    #[must_use]
    pub fn end_sessions(&self, number: u64, purge: bool) -> usize {
        let all = self
            .end_sessions
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        all.iter().map(|end| end(number, purge)).sum()
    }

    /// The brokers that we dial, by protocol and in file order.
    #[must_use]
    pub fn brokers(&self) -> Vec<BrokerView> {
        let all = self.brokers.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().flat_map(|brokers| brokers()).collect()
    }

    /// Every listener is bound.
    pub fn set_bound(&self, bound: Vec<Bound>) {
        self.bound.store(Arc::new(Some(bound)));
    }

    /// Bound listeners; empty until all of them are.
    #[must_use]
    pub fn bound(&self) -> Vec<Bound> {
        Option::clone(&self.bound.load()).unwrap_or_default()
    }

    /// The main loop has come round.
    pub fn tick(&self) {
        let millis = u64::try_from(self.uptime().as_millis()).unwrap_or(u64::MAX);
        self.tick.store(millis, Ordering::Relaxed);
    }

    /// Looks at how everything is, for who watches.
    pub fn look(&self, now: Instant) {
        self.pulse.look(self, now);
    }

    /// Whether the main loop came round lately.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        let last = Duration::from_millis(self.tick.load(Ordering::Relaxed));
        self.uptime().saturating_sub(last) <= TICK_PATIENCE
    }

    /// Everything of `gateway.md` 7.2 is done.
    pub fn set_ready(&self) {
        self.ready.store(true, Ordering::Release);
    }

    /// Whether the start is over, ready or not.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// The drain has begun.
    pub fn set_draining(&self) {
        self.draining.store(true, Ordering::Release);
        self.events.push("state", json!({ "process": "draining" }));
    }

    /// Whether the drain has begun.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// What `/readyz` checks: name, and `None` where it holds, else the reason.
    #[must_use]
    pub fn checks(&self) -> [(&'static str, Option<&'static str>); 6] {
        let started = self.is_started();
        [
            (
                "listeners",
                self.bound
                    .load()
                    .is_none()
                    .then_some("not all listeners are bound"),
            ),
            ("brokers", self.brokers_lack()),
            (
                "store",
                (!self.keeps_sessions())
                    .then_some("the store cannot write; sessions are not being persisted"),
            ),
            (
                "memory",
                (self.pressure() == Level::Full).then_some("memory is above `memory_max`"),
            ),
            ("started", (!started).then_some("startup is not complete")),
            (
                "draining",
                self.is_draining().then_some("the process is draining"),
            ),
        ]
    }

    /// Whether new work may be sent here.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.checks().iter().all(|(_, problem)| problem.is_none())
    }

    /// The conservation rows of all routes, added up.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for route in self.routes.load().iter() {
            totals.add(&route.engine().counters(), route);
        }
        totals
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State")
            .field("name", &self.name)
            .field("routes", &self.routes.load().len())
            .field("ready", &self.is_ready())
            .finish_non_exhaustive()
    }
}

/// Messages of all routes together.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Totals {
    /// Entered a route.
    pub received: u64,
    /// Reached what their route asks for.
    pub delivered: u64,
    /// Failed their route's condition, outlived themselves, or are kept as dead letters.
    pub set_aside: u64,
    /// Lost with a cause.
    pub dropped: u64,
    /// Neither one nor the other yet.
    pub unsettled: u64,
    /// Returned to their sources, which redeliver them.
    pub requeued: u64,
    /// Wait on the disk alone.
    pub spooled: u64,
}

impl Totals {
    fn add(&mut self, row: &Counters, route: &RouteHandle) {
        self.received += row.received;
        self.delivered += row.delivered;
        self.set_aside += row.filtered + row.expired + row.dead_lettered.total();
        self.dropped += row.dropped.total();
        // A message that rests in the spool is safe, even if it is also in memory.
        let unsettled = route.engine().unfinished() as u64;
        self.unsettled += unsettled;
        self.spooled += (row.in_flight + row.queued).saturating_sub(unsettled);
        self.requeued += row.requeued;
    }
}
