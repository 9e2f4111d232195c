//! The event loop between startup and shutdown: signals, admin commands, reloads and timers.

use std::future::pending;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida_bridge::BoxFuture;

use super::TICK;
use super::files::CHECK_INTERVAL;
use super::host::{SignalAction, Signals};
use super::reload::{Gateway, Preparation, Trigger, status_line};
use super::watch::CounterWatch;
use crate::telemetry::logging;
use crate::topology::state::{Command, ReloadResult};

/// The drain timeout after a panic, when the process may be unable to finish anything.
const DRAIN_AFTER_PANIC: Duration = Duration::from_secs(2);
/// Time within which every broker must connect for the first time if `strict_start` is set.
const STRICT_START_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Runs until a signal, an admin command, `stop` or `failed` ends the process.
pub(super) async fn run(
    gateway: &mut Gateway,
    signals: &mut Signals,
    mut commands: Option<mpsc::Receiver<Command>>,
    stop: &CancellationToken,
    failed: &CancellationToken,
) -> ShutdownRequest {
    let start = Instant::now();
    let mut ticks = interval(TICK);
    let mut file_checks = interval_at(start + CHECK_INTERVAL, CHECK_INTERVAL);
    file_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut counters = CounterWatch::default();
    let mut reload: Option<PendingReload> = None;
    // A request that arrives during a reload triggers another reload, because the files may have
    // changed in the meantime.
    let mut requested: Option<Waiters> = None;
    loop {
        if reload.is_none()
            && let Some(waiters) = requested.take()
        {
            gateway.manager.reloading();
            reload = Some(PendingReload::start(gateway, Trigger::Request, waiters));
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => return ShutdownRequest::Drain(None),
            () = failed.cancelled() => return ShutdownRequest::Drain(None),
            // After a panic the process could appear idle while doing no work, so exit and let the
            // supervisor restart it.
            error = gateway.topology.wait_for_panic() => {
                error!(code = "LIF011", %error, "task panicked");
                failed.cancel();
                let timeout = gateway.config.gateway.drain_timeout.get();
                return ShutdownRequest::Drain(Some(timeout.min(DRAIN_AFTER_PANIC)));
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
                for waiter in reload.waiters {
                    // A caller that has disconnected finds the result in the log.
                    drop(waiter.send(result.clone()));
                }
            }
            _ = file_checks.tick() => {
                let check = || PendingReload::start(gateway, Trigger::Timer, Vec::new());
                reload.get_or_insert_with(check);
            }
            now = ticks.tick() => {
                let state = &gateway.state;
                state.tick();
                gateway.manager.ping_watchdog();
                gateway.manager.tick(state.is_ready(), || status_line(state));
                state.sample(now);
                logging::tick(now);
                counters.check(state, &gateway.config, now);
                let is_overdue = now >= start + STRICT_START_TIMEOUT;
                if let Some(broker) = state.pending_broker().filter(|_| is_overdue) {
                    let err = broker.reason.as_deref();
                    error!(
                        code = "LIF013", broker = &*broker.name, err,
                        "broker unreachable at startup"
                    );
                    failed.cancel();
                }
            }
        }
    }
}

fn log_shutdown_request(signal: &str, stop: ShutdownRequest) -> ShutdownRequest {
    info!(code = "LIF006", signal, "shutdown requested");
    stop
}

pub(super) async fn next_command(
    commands: &mut Option<mpsc::Receiver<Command>>,
) -> Option<Command> {
    commands.as_mut()?.recv().await
}

async fn wait_for_preparation(reload: &mut Option<PendingReload>) -> Preparation {
    match reload {
        Some(reload) => (&mut reload.preparation).await,
        None => pending().await,
    }
}
