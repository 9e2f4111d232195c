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
use crate::topology::state::{Order, Reloaded};

/// The drain timeout after a panic, when the process may be unable to finish anything.
const DRAIN_AFTER_PANIC: Duration = Duration::from_secs(2);
/// How long brokers have for their first connection with `strict_start`.
const STRICT_START_TIMEOUT: Duration = Duration::from_secs(10);

/// How the process must shut down.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    /// It drains, within this time or else within `drain_timeout`.
    Drain(Option<Duration>),
    /// It logs its state and does not drain.
    Quit,
}

/// The callers that wait for the result of a reload.
type Waiters = Vec<oneshot::Sender<Reloaded>>;

/// A reload in its first phase.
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
    stop: &CancellationToken,
    failed: &CancellationToken,
) -> Stop {
    let start = Instant::now();
    let mut ticks = interval(TICK);
    let mut file_checks = interval_at(start + CHECK_INTERVAL, CHECK_INTERVAL);
    file_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut counters = CounterWatch::default();
    let mut orders = gateway.state.orders().take();
    let mut reload: Option<PendingReload> = None;
    // A request during a reload gets one of its own, because the files may have changed since.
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
            () = stop.cancelled() => return Stop::Drain(None),
            () = failed.cancelled() => return Stop::Drain(None),
            // The process would look idle and be dead, so it exits and lets its supervisor restart it.
            error = gateway.topology.panicked() => {
                error!(code = "LIF011", %error, "task panicked");
                failed.cancel();
                let timeout = gateway.config.gateway.drain_timeout.get();
                return Stop::Drain(Some(timeout.min(DRAIN_AFTER_PANIC)));
            }
            action = signals.next() => match action {
                SignalAction::Reload => {
                    requested.get_or_insert_default();
                }
                SignalAction::Drain(signal) => return requested_by(signal, Stop::Drain(None)),
                SignalAction::Quit => return requested_by("SIGQUIT", Stop::Quit),
            },
            Some(order) = next_order(&mut orders) => match order {
                Order::Reload(waiter) => requested.get_or_insert_default().push(waiter),
                Order::Drain { within } => return requested_by("drain", Stop::Drain(within)),
            },
            preparation = prepared(&mut reload) => {
                let Some(reload) = reload.take() else { continue };
                let result = gateway.finish_reload(reload.trigger, preparation).await;
                for waiter in reload.waiters {
                    // A caller that has disconnected finds the result in the log.
                    drop(waiter.send(result.clone()));
                }
            }
            _ = file_checks.tick() => {
                reload.get_or_insert_with(|| PendingReload::start(gateway, Trigger::Timer, Vec::new()));
            }
            now = ticks.tick() => {
                let state = &gateway.state;
                state.tick();
                gateway.manager.alive();
                gateway.manager.look(state.is_ready(), || status_line(state));
                state.look(now);
                logging::tick(now);
                counters.check(state, &gateway.config, now);
                if let Some(broker) = state.unreached().filter(|_| now >= start + STRICT_START_TIMEOUT) {
                    let err = broker.reason.as_deref();
                    error!(code = "LIF013", broker = &*broker.name, err, "broker unreachable at startup");
                    failed.cancel();
                }
            }
        }
    }
}

fn requested_by(signal: &str, stop: Stop) -> Stop {
    info!(code = "LIF006", signal, "shutdown requested");
    stop
}

async fn next_order(orders: &mut Option<mpsc::Receiver<Order>>) -> Option<Order> {
    orders.as_mut()?.recv().await
}

async fn prepared(reload: &mut Option<PendingReload>) -> Preparation {
    match reload {
        Some(reload) => (&mut reload.preparation).await,
        None => pending().await,
    }
}
