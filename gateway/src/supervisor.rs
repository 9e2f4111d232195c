//! The life of the process: start order, signals, drain, exit code (`gateway.md` 7).
//!
//! Open files, the lock on the data folder, the store, the identity, admin (live, not ready), routes and their destinations,
//! listeners, ready: in this order. A destination that is away holds nothing up: it is dialled for ever. A listener that
//! cannot be bound is fatal.

mod files;
mod host;
mod kept;
mod manager;
mod memory;
mod reload;
mod rounds;
mod watch;
mod weida_side;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use weida_bridge::{Fabric as _, Scope};
use weida_core::Fingerprint;
use weida_mqtt::Stored;

pub use self::manager::Manager;
pub use crate::state::Bound;

use self::files::Prints;
use self::host::{Asked, DataDir};
use self::reload::Running;
use self::rounds::{Ends, Scopes, Told};
use crate::admin::{Access, Admin, Status};
use crate::audit::Audit;
use crate::config::Config;
use crate::drain::{DrainReport, Ending};
use crate::fabric::GatewayFabric;
use crate::opened::Opened;
use crate::sockets::Sockets;
use crate::state::State;
use crate::{amqp, identity, mqtt};

/// How often the main loop says that it comes round.
const TICK: Duration = Duration::from_secs(1);

/// How long the collector has for the last spans.
const LAST_SPANS: Duration = Duration::from_millis(500);

/// What a started process tells whoever started it.
#[derive(Clone, Debug)]
pub struct Started {
    /// Who it is on the weida side.
    pub fingerprint: Fingerprint,
    /// Every listener, with its real port.
    pub listeners: Vec<Bound>,
    /// Where the admin pages are.
    pub admin: SocketAddr,
    /// What the process shows of itself.
    pub state: Arc<State>,
    /// Access control of the admin API.
    pub access: Arc<Access>,
}

/// How a run ended.
#[derive(Debug)]
pub struct ExitReport {
    /// The exit code, by name.
    pub exit: Exit,
    /// Why it did not run, in one line.
    pub reason: Option<String>,
    /// How the drain went, if it came to one.
    pub drain: Option<DrainReport>,
}

/// The exit codes of `run` (`gateway.md` 3).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Exit {
    /// Drained.
    Drained,
    /// Fatal at run time.
    Fatal,
    /// The configuration cannot be honoured.
    Invalid,
    /// The drain lost messages or was cut short.
    DrainExpired,
    /// The data folder is locked or unusable.
    Storage,
}

impl Exit {
    /// The code itself.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Self::Drained => 0,
            Self::Fatal => 1,
            Self::Invalid => 3,
            Self::DrainExpired => 4,
            Self::Storage => 5,
        }
    }
}

/// Runs a gateway until `stop` is cancelled or the process gets SIGTERM or SIGINT, and drains it then. SIGQUIT, and any
/// second signal, cuts it at once; SIGQUIT writes its state into the log before. SIGHUP reads the
/// configuration again.
///
/// `ready` is called once, when everything is bound. Must be called inside a tokio runtime with time and I/O.
///
/// # Cancel safety
/// Not safe: a dropped call cuts everything without a drain.
pub async fn start(
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> ExitReport {
    start_given(config, Given::default(), stop, ready).await
}

/// What whoever started the process gave it along.
#[derive(Debug, Default)]
pub struct Given {
    /// Sockets that listen already.
    pub sockets: Sockets,
    /// Who wants to know how it goes.
    pub manager: Manager,
}

/// As [`start`], with what the process was given.
///
/// # Cancel safety
/// As [`start`].
pub async fn start_given(
    config: Config,
    given: Given,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> ExitReport {
    match Box::pin(run(config, given, stop, ready)).await {
        Ok(drain) => {
            let exit = if drain.is_complete() {
                Exit::Drained
            } else {
                Exit::DrainExpired
            };
            info!(
                code = "LIF004",
                delivered = drain.delivered,
                settled = drain.settled,
                spooled = drain.spooled,
                requeued = drain.requeued,
                dropped = drain.dropped,
                unsettled = drain.unsettled,
                took = ?drain.took,
                "drained"
            );
            ExitReport {
                exit,
                reason: None,
                drain: Some(drain),
            }
        }
        Err(failure) => {
            error!(code = "LIF005", err = %failure.reason, "failed to start");
            ExitReport {
                exit: failure.exit,
                reason: Some(failure.reason),
                drain: None,
            }
        }
    }
}

/// Why a run did not start.
#[derive(Debug)]
struct Failure {
    exit: Exit,
    reason: String,
}

impl Failure {
    fn new(exit: Exit, error: &dyn std::error::Error) -> Self {
        let mut reason = error.to_string();
        let mut source = error.source();
        let mut is_taken = false;
        while let Some(cause) = source {
            is_taken |= cause
                .downcast_ref::<std::io::Error>()
                .is_some_and(|it| it.kind() == std::io::ErrorKind::AddrInUse);
            let text = cause.to_string();
            // Some errors show their cause in their own text already.
            if !reason.ends_with(&text) {
                reason.push_str(": ");
                reason.push_str(&text);
            }
            source = cause.source();
        }
        if is_taken {
            reason.push_str(
                "; stop the process that uses this address (possibly another weida-gateway) or change `bind`",
            );
        }
        Self { exit, reason }
    }
}

fn fatal<E: std::error::Error>(error: E) -> Failure {
    Failure::new(Exit::Fatal, &error)
}

async fn run(
    config: Config,
    given: Given,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> Result<DrainReport, Failure> {
    let Given {
        mut sockets,
        manager,
    } = given;
    // First of all: a signal that comes during the start is kept, and ends nothing before its time.
    let signals = host::Signals::new().map_err(fatal)?;
    host::raise_open_files(&config);
    let storage = |error: &dyn std::error::Error| Failure::new(Exit::Storage, error);
    // Before anybody reads these files: one that is replaced meanwhile is another one at the next look.
    let prints = Prints::of(&config);
    let _lock = DataDir::lock(&config.gateway.data_dir).map_err(|error| storage(&error))?;
    let meter = Arc::default();
    let failed = CancellationToken::new();
    let left = kept::open(&config, &meter, failed.clone())
        .await
        .map_err(|error| storage(&error))?;
    let mut kept = left.mqtt;
    let of_brokers = kept.as_mut().map(Stored::take_brokers);
    let former = identity::load(&config.identity).ok();
    let former = former.and_then(|it| it.fingerprint().ok());
    let identity = identity::load_or_create(&config.identity).map_err(fatal)?;
    let fingerprint = identity.fingerprint().map_err(fatal)?;
    let first = former.unwrap_or(fingerprint);
    let own = identity::gateway_id(&config.gateway.data_dir, first, former.is_none());
    let own = own.map_err(|error| storage(&error))?;
    let terms = weida_side::Terms::new(&config.identity, identity);
    let runtime = weida_side::runtime().map_err(fatal)?;
    let cut = CancellationToken::new();
    let fabric = GatewayFabric::build(
        &config,
        &runtime,
        &terms.client(),
        own,
        &cut,
        Some(Arc::clone(&left.routes)),
    )
    .map_err(|error| Failure::new(Exit::Invalid, &error))?;
    left.routes.tell_orphans();
    if let Err(error) = left.routes.forget_histories().await {
        warn!(code = "RTE013", err = %error, "failed to delete the replay history of removed routes");
    }
    let state = State::new(
        Arc::clone(&config.gateway.name),
        fingerprint,
        fabric.routes(),
        fabric
            .sides()
            .iter()
            .map(|side| Arc::clone(side.grants.refusals()))
            .collect(),
    );
    let audit = Audit::open(&config.audit).map_err(|error| storage(&error))?;
    state.set_audit(audit);
    if let Some(former) = former.filter(|it| *it != fingerprint) {
        let keys = serde_json::json!({ "from": former.to_string(), "to": fingerprint.to_string() });
        state.audit().note("identity", "gateway", keys);
    }
    state.configure(&config);
    let damaged = Arc::clone(&meter);
    state.pulse().watch_store(move || damaged.damages());
    let hears = Arc::downgrade(&state);
    fabric.refusals().open(move |refused| {
        if let Some(state) = hears.upgrade() {
            state.turned_away(refused);
        }
    });
    if let Some(termini) = &left.amqp {
        amqp::show_links(&state, termini);
    }
    state.set_tracer(Arc::clone(fabric.tracer()));
    state.set_runtime(runtime.clone());
    state.add_adapter(move || meter.samples());
    state.set_certificates(mqtt::certificates(&config));
    state.reloads().begin(Arc::clone(&config.loaded));
    state.tick();
    let pages = Admin::start(&config.admin, Arc::clone(&state)).map_err(fatal)?;

    let never = CancellationToken::new();
    let mut sources = Scope::new(&never, config.gateway.drain_timeout);
    let mut dials = Scope::new(&never, config.gateway.drain_timeout);
    let mut adapters = Scope::new(&never, config.gateway.drain_timeout);
    let mut exports = Scope::new(&never, LAST_SPANS);
    let (tracer, name) = (
        Arc::clone(fabric.tracer()),
        Arc::clone(&config.gateway.name),
    );
    tracer.configure(config.telemetry.otlp.as_ref());
    exports.spawn(tracer.export(name, exports.token().clone()));
    fabric.start(&mut sources, &mut dials);
    let routes = Arc::downgrade(&fabric);
    state.set_orphans(move || {
        routes
            .upgrade()
            .map_or_else(Vec::new, |routes| routes.orphaned_spools())
    });
    state.show_clients(fabric.roster());
    state.set_pressure(fabric.pressure());
    let memory = config.limits.memory.map(ArcSwap::from_pointee);
    let memory = memory.map(Arc::new);
    if let Some(limits) = &memory {
        let stop = sources.token().clone();
        let limits = Arc::clone(limits);
        sources.spawn(memory::watch(limits, Arc::clone(&fabric), stop));
    }
    let (mut bound, bindings) = weida_side::bind(&config, &fabric, &terms, &mut sockets)
        .await
        .map_err(fatal)?;
    state.set_bindings(bindings);
    let before = mqtt::Before {
        kept,
        sockets: &mut sockets,
    };
    let served = mqtt::serve(
        &config,
        &fabric,
        own,
        &state,
        &mut adapters,
        &failed,
        before,
    )
    .await;
    let (served, renewer) = served.map_err(|reason| Failure {
        exit: Exit::Fatal,
        reason,
    })?;
    bound.extend(served);
    let dialled = mqtt::Dialled::start(
        &config,
        &fabric,
        &state,
        &mut adapters,
        &failed,
        own,
        of_brokers,
    );
    let brokers = dialled.map_err(|reason| Failure {
        exit: Exit::Fatal,
        reason,
    })?;
    let opened = Opened::start(
        &config,
        &fabric,
        &state,
        &mut adapters,
        &failed,
        &mut sockets,
        left.amqp,
    );
    let opened = opened.await.map_err(|reason| Failure {
        exit: Exit::Fatal,
        reason,
    })?;
    bound.extend(opened.bound());
    for name in sockets.left() {
        warn!(
            code = "LIF031",
            name, "inherited socket does not match any listener"
        );
    }
    state.set_bound(bound.clone());
    state.set_ready();
    state.note_life("start");
    info!(
        code = "LIF001",
        version = env!("CARGO_PKG_VERSION"),
        name = state.name(),
        %fingerprint,
        listeners = bound.len(),
        routes = state.routes().len(),
        admin = %pages.address(),
        "ready"
    );
    manager.started(state.is_ready(), &reload::status(&state));
    ready(Started {
        fingerprint,
        listeners: bound,
        admin: pages.address(),
        access: Arc::clone(pages.access()),
        state: Arc::clone(&state),
    });

    let abort = CancellationToken::new();
    let mut signals = signals;
    let mut running = Running {
        state: Arc::clone(&state),
        prints,
        config: Arc::new(config),
        fabric,
        mqtt: renewer,
        brokers,
        opened,
        memory,
        own,
        trust: terms.trust().clone(),
        terms,
        access: Arc::clone(pages.access()),
        manager: Arc::new(manager),
        preparing: Arc::new(Semaphore::new(1)),
    };
    let ends = Ends {
        stop: &stop,
        failed: &failed,
    };
    let scopes = Scopes {
        sources: &mut sources,
        dials: &mut dials,
        adapters: &mut adapters,
    };
    let Told { quit, within } = rounds::serve(&mut running, ends, &mut signals, scopes).await;
    // As the last reload left it.
    let gateway = running.config.gateway.clone();
    let drain_timeout = within.unwrap_or(gateway.drain_timeout);
    let drain_delay = delay(gateway.drain_delay, within);
    if quit {
        dump(&state);
        abort.cancel();
    }
    let shown = Arc::clone(&state);
    running.manager.stopping();
    info!(code = "LIF002", timeout = ?drain_timeout, "draining");
    let ending = Ending {
        state,
        sources,
        dials,
        adapters,
        runtime,
        cut,
        abort: abort.clone(),
    };
    let drain = ending.run(drain_timeout, drain_delay);
    tokio::pin!(drain);
    // Whoever asks `/livez` meanwhile must not take a drain for a dead process.
    let mut ticks = tokio::time::interval(TICK);
    let report = loop {
        tokio::select! {
            biased;
            report = &mut drain => break report,
            _now = ticks.tick() => {
                shown.tick();
                running.manager.alive();
            }
            asked = signals.next() => {
                match asked {
                    // Nothing will be served under it any more.
                    Asked::Reload => continue,
                    Asked::Quit => dump(&shown),
                    Asked::End(_) => {}
                }
                warn!(code = "LIF003", ?asked, "second signal received, aborting drain");
                abort.cancel();
            }
        }
    };
    abort.run_until_cancelled(exports.finish()).await;
    drop(pages);
    shown.note_life("stop");
    shown.audit().close();
    if failed.is_cancelled() {
        return Err(Failure {
            exit: Exit::Fatal,
            reason:
                "a listener stopped, a task panicked or a broker was unreachable; see the log for details"
                    .into(),
        });
    }
    Ok(report)
}

/// The configured delay, which leaves half of a time that an operator gave the drain.
fn delay(configured: Duration, within: Option<Duration>) -> Duration {
    within.map_or(configured, |within| configured.min(within / 2))
}

/// Writes down what the process was doing, one line for it and one for each route: no payload, no topic.
fn dump(state: &State) {
    let mut whole = serde_json::to_value(Status::of(state)).unwrap_or_default();
    let routes = whole.as_object_mut().and_then(|page| page.remove("routes"));
    let totals = state.totals();
    warn!(code = "LIF009", process = %whole, ?totals, "state dump");
    for mut route in routes
        .and_then(|routes| routes.as_array().cloned())
        .unwrap_or_default()
    {
        if let Some(route) = route.as_object_mut() {
            // Topics stand in logs at debug only.
            route.remove("copies_dropped");
        }
        warn!(code = "LIF009", %route, "state dump");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A drain that is told to be short is not over before anything is drained.
    #[test]
    fn gateway_7_3_a_short_drain_has_a_shorter_delay() {
        let seconds = Duration::from_secs;
        assert_eq!(delay(seconds(5), None), seconds(5));
        assert_eq!(delay(seconds(5), Some(seconds(20))), seconds(5));
        assert_eq!(delay(seconds(5), Some(seconds(4))), seconds(2));
    }

    /// Whatever panics among the tasks that everything depends on ends the process; a task that ends by itself does not.
    #[tokio::test]
    async fn gateway_14_a_task_that_panics_ends_the_process() {
        let failed = CancellationToken::new();
        let mut scope = Scope::new(&failed, TICK);
        scope.spawn(async {});
        rounds::lost(&scope.join_next().await.unwrap(), &failed);
        assert!(!failed.is_cancelled());
        scope.spawn(async { panic!("as a test wants it") });
        let within = rounds::lost(&scope.join_next().await.unwrap(), &failed);
        assert_eq!(within, Some(rounds::AFTER_PANIC));
        assert!(failed.is_cancelled());
    }
}
