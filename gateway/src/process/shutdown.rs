//! Drains the process.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::TICK;
use super::event_loop::ShutdownRequest;
use super::host::{SignalAction, Signals};
use super::reload::Gateway;
use crate::admin::Status;
use crate::monitor::{GatewayState, Stop, timestamp};
use crate::route::saved_values;
use crate::topology::drain::DrainReport;

/// Drains the gateway. SIGQUIT or a second signal aborts the drain.
pub(super) async fn run(
    gateway: &mut Gateway,
    request: ShutdownRequest,
    signals: &mut Signals,
) -> DrainReport {
    let state = Arc::clone(&gateway.state);
    let abort = gateway.abort.clone();
    let requested_timeout = match request {
        ShutdownRequest::Drain(requested_timeout) => requested_timeout,
        ShutdownRequest::Quit => {
            log_state(&state);
            abort.cancel();
            None
        }
    };
    let manager = Arc::clone(&gateway.manager);
    manager.stopping();
    let mut drain = pin!(drain(gateway, requested_timeout, &abort));
    // Keep ticking, so that `/livez` and the watchdog do not report a draining process as dead.
    let mut ticks = interval(TICK);
    loop {
        tokio::select! {
            biased;
            report = &mut drain => return report,
            _ = ticks.tick() => {
                state.tick();
                manager.ping_watchdog();
            }
            signal = signals.next() => {
                match signal {
                    SignalAction::Reload => continue,
                    SignalAction::Quit => log_state(&state),
                    SignalAction::Drain(_) => {}
                }
                warn!(code = "LIF003", ?signal, "second signal received, aborting drain");
                abort.cancel();
            }
        }
    }
}

async fn drain(
    gateway: &mut Gateway,
    requested_timeout: Option<Duration>,
    abort: &CancellationToken,
) -> DrainReport {
    let settings = &gateway.config.gateway;
    let limit = requested_timeout.unwrap_or_else(|| settings.drain_timeout.get());
    let delay = drain_delay(settings.drain_delay.get(), requested_timeout);
    info!(code = "LIF002", timeout = ?limit, "draining");
    let start = Instant::now();
    gateway.state.set_draining();
    if !delay.is_zero() && !gateway.is_standby() {
        abort.run_until_cancelled(sleep(delay)).await;
    }
    // Lift the memory pressure, so that buffered messages can be delivered.
    gateway.memory_watch.token().cancel();
    let mut report = DrainReport::default();
    if let Some(topology) = gateway.topology.take() {
        let remaining = limit.saturating_sub(start.elapsed());
        report = topology.into_shutdown().run(remaining, abort).await;
        let routes = gateway.state.routes().to_vec();
        abort
            .run_until_cancelled(saved_values::save(&gateway.config, &routes))
            .await;
        let stop = Stop {
            at: timestamp(),
            has_failed: gateway.failed.is_cancelled(),
            lost: gateway.state.monitor().take_final_losses(&gateway.state),
        };
        let recorded = gateway.state.past().record_stop(stop);
        abort.run_until_cancelled(recorded).await;
    }
    // The store has no more writers, so a standby can take over.
    drop(gateway.release.take());
    report.took = start.elapsed();
    report
}

/// Returns the configured `drain_delay`, limited to half of the timeout that the operator
/// requested, if any.
fn drain_delay(configured: Duration, requested_timeout: Option<Duration>) -> Duration {
    requested_timeout.map_or(configured, |requested_timeout| {
        configured.min(requested_timeout / 2)
    })
}

/// Logs one line for the process and one for each route, without payloads or topics.
fn log_state(state: &GatewayState) {
    let mut process = serde_json::to_value(Status::new(state)).unwrap_or_default();
    let routes = process
        .as_object_mut()
        .and_then(|fields| fields.remove("routes"));
    warn!(code = "LIF009", %process, totals = ?state.totals(), "state dump");
    let routes = routes.and_then(|routes| routes.as_array().cloned());
    for mut route in routes.unwrap_or_default() {
        if let Some(fields) = route.as_object_mut() {
            fields.remove("copies_dropped");
            fields.remove("definition");
        }
        warn!(code = "LIF009", %route, "state dump");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_drain_shortens_the_delay() {
        let seconds = Duration::from_secs;
        assert_eq!(drain_delay(seconds(5), None), seconds(5));
        assert_eq!(drain_delay(seconds(5), Some(seconds(20))), seconds(5));
        assert_eq!(drain_delay(seconds(5), Some(seconds(4))), seconds(2));
    }
}
