//! Timers of a broker connection: keep-alive, stall detection and subscription retries.

use std::future::Future;
use std::task::Context;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tracing::{info, warn};
use weida_engine::{ConnectionState, Reason, remedy};

use super::{BrokerDriver, CloseReason};
use crate::client::session::ClientSession;
use crate::codec::{Packet, ReasonCode};
use crate::state::HeartbeatAction;
use weida_engine::adapter::status::BrokerState;
use weida_net::DisconnectKind;

/// Delay before reconnecting to get a message redelivered that no route accepted.
const REDELIVER_AFTER: Duration = Duration::from_secs(1);
/// How long a planned disconnect waits for outstanding acknowledgements.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the routes may withhold acknowledgements before backpressure is reported.
const BACKPRESSURE_AFTER: Duration = Duration::from_secs(5);
/// The number of unacknowledged messages at which a broker may stop sending, whatever our Receive
/// Maximum is. It is Mosquitto's default `max_inflight_messages`.
const SMALLEST_WINDOW: u16 = 20;
const BACKPRESSURE_STATUS: &str = "a route is applying backpressure, so the gateway has stopped \
     receiving; the broker may discard messages beyond its queue limit";
/// Polling interval while reading is paused.
const PAUSED_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl<S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'_, S> {
    pub(super) fn check_timers(&mut self) -> Result<(), CloseReason> {
        let now = self.now;
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        // A timeout counts only if the socket is drained. Otherwise the broker's response may be
        // waiting unread.
        let is_input_drained = self.is_input_drained;
        if let Some(at) = self.progress.last() {
            self.connection.on_progress(at.into_std());
        }
        match self.connection.poll_keep_alive(now.into_std()) {
            HeartbeatAction::SendPing => self.send_control(&Packet::Pingreq)?,
            HeartbeatAction::TimedOut if is_input_drained => {
                return Err(CloseReason::new(
                    DisconnectKind::PingTimeout,
                    "the broker did not respond to a keep-alive ping",
                ));
            }
            HeartbeatAction::TimedOut | HeartbeatAction::WaitUntil(_) => {}
        }
        if is_input_drained && is_due(self.stall_deadline()) {
            self.on_stall()?;
        }
        if is_due(self.redeliver_at()) {
            let reason =
                "a route did not accept a message; reconnecting so that the broker redelivers it";
            self.close_after_acks(CloseReason::new(DisconnectKind::Requested, reason));
        }
        self.check_backpressure();
        self.session.endpoints.requests.pending.expire(now);
        if is_due(self.session.release_interrupted_at) {
            self.session.release_interrupted();
        }
        if self.subscriber.retry_at().is_some_and(|at| at <= now) {
            self.subscriber.retry_rejected();
        }
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.session.retry_rejected();
        }
        self.check_echo_test()?;
        self.check_retained_set()
    }

    /// Stops taking messages from the routes, and ends the connection once the broker has
    /// acknowledged those in flight. This avoids duplicates.
    pub(in crate::client) fn close_after_acks(&mut self, close_reason: CloseReason) {
        let close_reason = close_reason.with_send_code(ReasonCode::Success);
        self.closing
            .get_or_insert_with(|| (Instant::now() + CLOSE_TIMEOUT, close_reason));
        self.control.mark_ready();
    }

    /// Returns when a publish or subscription that the broker has not acknowledged is overdue.
    fn stall_deadline(&self) -> Option<Instant> {
        let is_awaiting_ack = self.session.outbox.on_wire() > 0 && !self.is_broker_slow;
        let started_at = [
            is_awaiting_ack.then_some(self.last_progress_at),
            self.requested_at,
        ];
        let started_at = started_at.into_iter().flatten().min()?;
        let timeout = self.session.broker.options.stall_timeout.get();
        Some(self.progress.answer_deadline(started_at, timeout))
    }

    /// Handles an acknowledgement timeout, and ends the connection if waiting cannot help.
    ///
    /// A broker that responds to pings and has never acknowledged out of order is only applying
    /// backpressure. Reconnecting and resending would create duplicates.
    fn on_stall(&mut self) -> Result<(), CloseReason> {
        let session = &mut *self.session;
        let timeout = session.broker.options.stall_timeout.get();
        session.skips_publishes |= session.outbox.has_skipped();
        let is_request_overdue = self.requested_at.is_some_and(|at| at + timeout <= self.now);
        if session.skips_publishes || self.granted.keep_alive_secs == 0 || is_request_overdue {
            let reason = "the broker sent no acknowledgement within stall_timeout";
            return Err(CloseReason {
                has_unanswered_publish: !is_request_overdue,
                send_code: Some(ReasonCode::UnspecifiedError),
                ..CloseReason::new(DisconnectKind::Stalled, reason)
            });
        }
        self.is_broker_slow = true;
        let broker = &session.broker.name;
        let in_flight = session.outbox.on_wire();
        warn!(
            in_flight,
            "broker is connected but does not acknowledge messages"
        );
        let reason = format!(
            "broker {broker:?} is connected but has not acknowledged a message for {timeout:?}"
        );
        let state =
            ConnectionState::Reconnecting(Reason::from(reason).with_remedy(remedy::SPEED_UP));
        session.endpoints.sinks.set_state(&state);
        Ok(())
    }

    /// Returns when to reconnect, which is the only way to get a requeued message again.
    fn redeliver_at(&self) -> Option<Instant> {
        let requeued_at = self.requeued_at?;
        let may_reconnect = !self.stopping && self.closing.is_none();
        (may_reconnect && self.session.endpoints.sources.can_take_redeliveries())
            .then(|| requeued_at + REDELIVER_AFTER)
    }

    /// Returns when to report backpressure, if the unacknowledged messages may have stopped the
    /// broker from sending.
    pub(super) fn backpressure_at(&self) -> Option<Instant> {
        let ClientSession {
            broker,
            inbox,
            endpoints,
            ..
        } = &*self.session;
        let window = broker.mqtt().receive_maximum.as_u16().min(SMALLEST_WINDOW);
        let is_full =
            inbox.len() >= window.into() || (inbox.len() > 0 && endpoints.sources.is_full());
        is_full.then(|| self.acked_at + BACKPRESSURE_AFTER)
    }

    /// Reports that the routes have stopped or resumed the flow of messages from the broker.
    fn check_backpressure(&mut self) {
        let is_blocked = self.backpressure_at().is_some_and(|at| at <= self.now);
        if std::mem::replace(&mut self.is_backpressured, is_blocked) != is_blocked {
            self.report_backpressure();
        }
    }

    pub(super) fn report_backpressure(&mut self) {
        let is_blocked = self.is_backpressured;
        let session = &mut *self.session;
        let reason = is_blocked.then(|| {
            let broker = &session.broker.name;
            let routes = session.endpoints.sources.waiting_routes();
            warn!(
                routes,
                "stopped receiving from the broker, which may discard messages beyond its queue \
                 limit"
            );
            Reason::from(format!(
                "broker {broker:?} sends nothing more until these routes acknowledge: {routes}"
            ))
        });
        if !is_blocked {
            info!("resumed receiving from the broker");
        }
        let stalls_others = is_blocked && session.endpoints.sources.has_several_subscribers();
        self.shared_stall = stalls_others.then(|| session.metrics.start_shared_stall(self.now));
        session.endpoints.sources.set_starved(reason.as_ref());
        let status = is_blocked.then_some(BACKPRESSURE_STATUS);
        self.status
            .set(BrokerState::Running, status.map(Into::into));
        session.echo.extend(self.now);
    }

    /// Arms the timer for the next deadline. The timer only moves earlier: a postponed deadline is
    /// picked up when the old one fires.
    pub(super) fn arm_timer(&mut self, cx: &mut Context<'_>) {
        let paused = self.is_paused();
        if self.has_buffered_input && !paused {
            cx.waker().wake_by_ref();
            return;
        }
        let keep_alive = match self.connection.poll_keep_alive(self.now.into_std()) {
            HeartbeatAction::WaitUntil(at) => at.map(Instant::from_std),
            // Already due; handled in the next iteration.
            HeartbeatAction::SendPing | HeartbeatAction::TimedOut => {
                Some(self.now + PAUSED_POLL_INTERVAL)
            }
        };
        let report_backpressure_at = if self.is_backpressured {
            None
        } else {
            self.backpressure_at()
        };
        let candidates = [
            keep_alive,
            self.stall_deadline(),
            // No later message can be overdue before this, so sending one leaves the timer alone.
            Some(self.now + self.session.broker.options.stall_timeout.get()),
            self.subscriber.retry_at(),
            self.retained_set_deadline(),
            self.echo_test_deadline(),
            self.backlog.deadline(),
            self.retirement.deadline(),
            self.retry_at,
            self.redeliver_at(),
            report_backpressure_at,
            self.closing.as_ref().map(|(at, _)| *at),
            self.session.release_interrupted_at,
            self.session.endpoints.requests.pending.next_deadline(),
            self.session.endpoints.sources.blocked_until(),
            paused.then(|| self.now + PAUSED_POLL_INTERVAL),
        ];
        // Deadlines that expired while reading is paused are polled until it resumes.
        let deadlines = candidates.into_iter().flatten().map(|at| {
            if at <= self.now {
                self.now + PAUSED_POLL_INTERVAL
            } else {
                at
            }
        });
        let Some(next) = deadlines.min() else {
            return;
        };
        if self.timer.is_elapsed() || next < self.timer.deadline() {
            self.timer.as_mut().reset(next);
        }
        if self.timer.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}
