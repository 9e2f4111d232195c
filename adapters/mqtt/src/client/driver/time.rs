//! What the clock asks of a connection: pings, stalls, filters to ask for again, the end of a retained set. [mqtt 13]

use std::future::Future;
use std::task::Context;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tracing::{info, warn};
use weida_bridge::{ConnectionState, Reason};

use super::{Driver, End};
use crate::client::memory::Memory;
use crate::codec::{Packet, ReasonCode};
use crate::state::Beat;
use weida_bridge::status::BrokerState;
use weida_net::DisconnectKind;

/// The wait before reconnecting for a message that no route took.
const REDELIVER_AFTER: Duration = Duration::from_secs(1);
/// How long a planned disconnect waits for outstanding acknowledgements.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// How long acknowledgements may stand still before that is reported.
const BACKPRESSURE_AFTER: Duration = Duration::from_secs(5);
/// The number of unacknowledged messages at which a broker may stop sending, whatever our Receive
/// Maximum is. It is Mosquitto's default `max_inflight_messages`.
const SMALLEST_WINDOW: u16 = 20;
const BACKPRESSURE: &str = "a route is applying backpressure, so the gateway has stopped receiving; the broker may discard messages beyond its queue limit";
/// How often a broker that is not read is looked at.
const PAUSED: Duration = Duration::from_secs(1);

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<'_, S> {
    pub(super) fn check_time(&mut self) -> Result<(), End> {
        let now = self.now;
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        // While we do not read it, the broker's silence is ours: its answers may wait in the socket.
        let heard = self.heard_out;
        match self.connection.beat(now.into_std()) {
            Beat::Ask => self.answer(&Packet::Pingreq)?,
            Beat::Dead if heard => {
                return Err(End::new(
                    DisconnectKind::Silent,
                    "the broker did not respond to a keep-alive ping",
                ));
            }
            Beat::Dead | Beat::Until(_) => {}
        }
        if heard && is_due(self.stalls_at()) {
            self.on_stall()?;
        }
        if is_due(self.redeliver_at()) {
            let why =
                "a route did not accept a message; reconnecting so that the broker redelivers it";
            self.close_soon(End::new(DisconnectKind::Requested, why));
        }
        self.check_backpressure();
        self.memory.ends.requests.expire(now);
        if is_due(self.memory.release_held_at) {
            self.memory.release_held();
        }
        if self.plan.ask_again_at().is_some_and(|at| at <= now) {
            self.plan.ask_again();
        }
        if self.try_again_at.is_some_and(|at| at <= now) {
            self.try_again_at = None;
            self.memory.try_again();
        }
        if self.set_complete_at().is_some_and(|at| at <= now) {
            // What was not read, not even asked for, or held back by our window is not gone.
            let inbox = self.memory.inbox.len() + self.unsaid.len();
            if heard && self.plan.is_answered() && inbox == 0 {
                self.memory.retained.ask();
                self.answer(&Packet::Pingreq)?;
            } else {
                self.memory.retained.wait(now);
            }
        }
        Ok(())
    }

    /// Stops taking messages from the routes, and ends the connection once the broker has
    /// acknowledged those in flight. This avoids duplicates.
    pub(in crate::client) fn close_soon(&mut self, end: End) {
        let end = end.saying(ReasonCode::Success);
        self.closing
            .get_or_insert_with(|| (Instant::now() + CLOSE_WITHIN, end));
    }

    /// Returns when a publish or subscription that the broker has not acknowledged is overdue.
    fn stalls_at(&self) -> Option<Instant> {
        let waits = self.memory.outbox.on_wire() > 0 && !self.is_broker_slow;
        let began = [waits.then_some(self.moved_at), self.requested_at];
        let began = began.into_iter().flatten().min()?;
        Some(began + self.memory.broker.options.stall_timeout.get())
    }

    /// Ends the connection if waiting cannot help. A broker that responds to pings and has skipped
    /// no message is only applying backpressure, and resending would give it duplicates.
    fn on_stall(&mut self) -> Result<(), End> {
        let memory = &mut *self.memory;
        let timeout = memory.broker.options.stall_timeout.get();
        memory.skips_publishes |= memory.outbox.has_skipped();
        if memory.skips_publishes
            || self.granted.keep_alive_secs == 0
            || self.requested_at.is_some_and(|at| at + timeout <= self.now)
        {
            let why = "the broker sent no acknowledgement within stall_timeout";
            return Err(End::new(DisconnectKind::Stalled, why).saying(ReasonCode::UnspecifiedError));
        }
        self.is_broker_slow = true;
        let (broker, in_flight) = (&memory.broker.name, memory.outbox.on_wire());
        warn!(
            in_flight,
            "broker is connected but does not acknowledge messages"
        );
        let reason = format!(
            "broker {broker:?} is connected but has not acknowledged a message for {timeout:?}"
        );
        let state = ConnectionState::Reconnecting(reason.into());
        memory.ends.sinks.set_state(&state);
        Ok(())
    }

    /// Returns when to reconnect, which is the only way to get a requeued message again.
    fn redeliver_at(&self) -> Option<Instant> {
        let requeued_at = self.requeued_at?;
        let is_wanted = !self.stopping && self.closing.is_none();
        (is_wanted && self.memory.ends.sources.can_take_redeliveries())
            .then(|| requeued_at + REDELIVER_AFTER)
    }

    /// Returns when the unacknowledged messages will have held up the broker for too long.
    fn backpressure_at(&self) -> Option<Instant> {
        let Memory {
            broker,
            inbox,
            ends,
            ..
        } = &*self.memory;
        let window = broker
            .options
            .mqtt
            .receive_maximum
            .as_u16()
            .min(SMALLEST_WINDOW);
        let is_full = inbox.len() >= window.into() || (inbox.len() > 0 && ends.sources.is_full());
        is_full.then(|| self.acked_at + BACKPRESSURE_AFTER)
    }

    /// Reports that the routes have stopped or resumed the flow of messages from the broker.
    fn check_backpressure(&mut self) {
        let is_blocked = self.backpressure_at().is_some_and(|at| at <= self.now);
        if std::mem::replace(&mut self.is_backpressured, is_blocked) == is_blocked {
            return;
        }
        let memory = &mut *self.memory;
        let reason = is_blocked.then(|| {
            let (broker, routes) = (&memory.broker.name, memory.ends.sources.waiting_routes());
            warn!(routes, "stopped receiving from the broker, which may discard messages beyond its queue limit");
            Reason::from(format!(
                "broker {broker:?} sends nothing more until these routes acknowledge: {routes}"
            ))
        });
        if !is_blocked {
            info!("resumed receiving from the broker");
        }
        memory.ends.sources.set_starved(reason.as_ref());
        let status = is_blocked.then_some(BACKPRESSURE);
        self.status
            .set(BrokerState::Running, status.map(Into::into));
        memory.echo.extend(self.now);
    }

    fn set_complete_at(&self) -> Option<Instant> {
        self.memory.retained.ask_at()
    }

    /// Sets the timer to the next deadline. It only ever has to move earlier: a deadline that moved later is found out when
    /// the old one fires.
    pub(super) fn sleep(&mut self, cx: &mut Context<'_>) {
        let paused = self.is_paused();
        if self.undecoded && !paused {
            cx.waker().wake_by_ref();
            return;
        }
        let beat = match self.connection.beat(self.now.into_std()) {
            Beat::Until(at) => at.map(Instant::from_std),
            // Due already: the next pass does it.
            Beat::Ask | Beat::Dead => Some(self.now + PAUSED),
        };
        let others = [
            beat,
            self.stalls_at(),
            self.plan.ask_again_at(),
            self.set_complete_at(),
            self.try_again_at,
            self.redeliver_at(),
            self.backpressure_at().filter(|_| !self.is_backpressured),
            self.closing.as_ref().map(|(at, _)| *at),
            self.memory.release_held_at,
            self.memory.ends.requests.next_deadline(),
            self.memory.ends.sources.blocked_until(),
            paused.then(|| self.now + PAUSED),
        ];
        // What is due while the broker is not read waits for that to end.
        let deadlines = others.into_iter().flatten().map(|at| match at <= self.now {
            true => self.now + PAUSED,
            false => at,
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
