//! The event loop between startup and shutdown: signals, admin commands, reloads and timers.

use std::future::pending;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinError;
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida_engine::BoxFuture;

use super::TICK;
use super::files::CHECK_INTERVAL;
use super::host::{SignalAction, Signals};
use super::reload::{Gateway, Preparation, Trigger};
use super::takeover::Takeover;
use super::watch::CounterWatch;
use crate::monitor::{Command, GatewayState, ReloadResult};
use crate::telemetry::logging;
use crate::topology::Topology;

/// The drain timeout after a panic, when the process may be unable to finish anything.
const DRAIN_AFTER_PANIC: Duration = Duration::from_secs(2);
/// Time within which every broker must connect for the first time if `strict_start` is set.
const STRICT_START_TIMEOUT: Duration = Duration::from_secs(10);

/// The first delay before a part that failed at startup is tried again. At boot, a disk or a network
/// interface is often just late. The delay doubles up to [`CHECK_INTERVAL`].
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The requested kind of shutdown.
#[derive(Clone, Copy, Debug)]
pub(super) enum ShutdownRequest {
    /// Drain with this timeout, or else with `drain_timeout`.
    Drain(Option<Duration>),
    /// Log the state and exit without draining.
    Quit,
}

/// The callers that wait for the result of a reload.
type Waiters = Vec<oneshot::Sender<ReloadResult>>;

/// A reload that is being prepared and has not been applied yet.
struct PendingReload {
    trigger: Trigger,
    preparation: BoxFuture<'static, Preparation>,
    waiters: Waiters,
}

impl PendingReload {
    fn start(gateway: &Gateway, trigger: Trigger, waiters: Waiters) -> Self {
        Self {
            trigger,
            preparation: Box::pin(gateway.prepare(trigger)),
            waiters,
        }
    }
}

/// Runs until a signal, an admin command, `stop` or a failure ends the process. `on_ready` is
/// called when a standby has taken over.
///
/// A takeover and a reload never overlap, so the topology cannot miss a configuration.
pub(super) async fn run(
    gateway: &mut Gateway,
    mut takeover: Takeover,
    signals: &mut Signals,
    stop: &CancellationToken,
    mut on_ready: impl FnMut(&Gateway),
) -> ShutdownRequest {
    let mut commands = gateway.state.commands().take_receiver();
    let failed = gateway.failed.clone();
    let mut start = Instant::now();
    let mut ticks = interval(TICK);
    let mut check_delay = if gateway.is_degraded() {
        FIRST_RETRY_DELAY
    } else {
        CHECK_INTERVAL
    };
    let mut file_checks = interval_at(start + check_delay, CHECK_INTERVAL);
    file_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut counters = CounterWatch::default();
    let mut reload: Option<PendingReload> = None;
    // A request that arrives during a reload triggers another reload, because the files may have
    // changed in the meantime.
    let mut requested: Option<Waiters> = None;
    loop {
        let may_reload = reload.is_none() && !takeover.is_starting();
        if may_reload && let Some(waiters) = requested.take() {
            gateway.manager.reloading();
            reload = Some(PendingReload::start(gateway, Trigger::Request, waiters));
        }
        let is_reloading = reload.is_some();
        tokio::select! {
            biased;
            () = stop.cancelled() => return ShutdownRequest::Drain(None),
            () = failed.cancelled() => return ShutdownRequest::Drain(None),
            panic = wait_for_panic(&mut gateway.topology) => {
                return stop_after_panic(gateway, &panic);
            }
            step = takeover.advance(&gateway.resources, &gateway.config), if !is_reloading => {
                match step {
                    Ok(None) => {}
                    Ok(Some((topology, release))) => {
                        gateway.topology = Some(topology);
                        gateway.release = Some(release);
                        // `strict_start` counts from the takeover.
                        start = Instant::now();
                        on_ready(gateway);
                    }
                    Err(error) => {
                        gateway.failure = Some(error);
                        failed.cancel();
                    }
                }
            }
            action = signals.next() => match action {
                SignalAction::Reload => {
                    requested.get_or_insert_default();
                }
                SignalAction::Drain(signal) => {
                    return log_shutdown_request(signal, ShutdownRequest::Drain(None));
                }
                SignalAction::Quit => return log_shutdown_request("SIGQUIT", ShutdownRequest::Quit),
            },
            Some(command) = next_command(&mut commands) => match command {
                Command::Reload(waiter) => requested.get_or_insert_default().push(waiter),
                Command::Drain { timeout } => {
                    return log_shutdown_request("drain", ShutdownRequest::Drain(timeout));
                }
            },
            preparation = wait_for_preparation(&mut reload) => {
                let Some(reload) = reload.take() else { continue };
                let result = gateway.finish_reload(reload.trigger, preparation).await;
                gateway.release_unused_routes();
                for waiter in reload.waiters {
                    // A caller that has disconnected finds the result in the log.
                    drop(waiter.send(result.clone()));
                }
            }
            _ = file_checks.tick(), if may_reload => {
                if check_delay < CHECK_INTERVAL {
                    check_delay = CHECK_INTERVAL.min(check_delay * 2);
                    file_checks.reset_after(check_delay);
                }
                let check = || PendingReload::start(gateway, Trigger::Timer, Vec::new());
                reload.get_or_insert_with(check);
            }
            now = ticks.tick() => {
                if !is_reloading {
                    gateway.release_unused_routes();
                }
                let state = &gateway.state;
                state.tick();
                gateway.manager.ping_watchdog();
                gateway.manager.tick(state.is_ready(), || gateway.status_line());
                state.sample(now);
                logging::tick(now);
                counters.summarize_suppressed(now);
                if !gateway.is_standby() {
                    counters.check(state, &gateway.config, now);
                    check_strict_start(state, start, &failed);
                }
            }
        }
    }
}

/// After a panic the process could appear idle while doing no work, so it exits and lets the
/// supervisor restart it.
fn stop_after_panic(gateway: &Gateway, error: &JoinError) -> ShutdownRequest {
    error!(code = "LIF011", %error, "task panicked");
    gateway.failed.cancel();
    let timeout = gateway.config.gateway.drain_timeout.get();
    ShutdownRequest::Drain(Some(timeout.min(DRAIN_AFTER_PANIC)))
}

fn check_strict_start(state: &GatewayState, start: Instant, failed: &CancellationToken) {
    let is_overdue = start.elapsed() >= STRICT_START_TIMEOUT;
    // `pending_broker` also ends the wait once all brokers have connected, so it must be called
    // before the timeout too.
    if let Some(broker) = state.pending_broker()
        && is_overdue
    {
        let err = broker.reason.as_deref();
        error!(
            code = "LIF013",
            broker = &*broker.name,
            err,
            "broker unreachable at startup"
        );
        failed.cancel();
    }
}

async fn wait_for_panic(topology: &mut Option<Topology>) -> JoinError {
    match topology {
        Some(topology) => topology.wait_for_panic().await,
        None => pending().await,
    }
}

fn log_shutdown_request(signal: &str, stop: ShutdownRequest) -> ShutdownRequest {
    info!(code = "LIF006", signal, "shutdown requested");
    stop
}

async fn next_command(commands: &mut Option<mpsc::Receiver<Command>>) -> Option<Command> {
    commands.as_mut()?.recv().await
}

async fn wait_for_preparation(reload: &mut Option<PendingReload>) -> Preparation {
    match reload {
        Some(reload) => (&mut reload.preparation).await,
        None => pending().await,
    }
}
