//! What the clock asks of a connection: pings, stalls, filters to ask for again, the end of a retained set. [mqtt 13]

use std::future::Future;
use std::task::Context;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::{Driver, End};
use crate::client::ends::Ends;
use crate::client::metrics::Ended;
use crate::codec::{Packet, ReasonCode};
use crate::io::Intake;
use crate::state::Beat;

/// Bytes in front of full routes above which a message that found no place there is not fetched again yet.
const MANY_BYTES: usize = 8 << 20;
/// How often a broker that is not read is looked at.
const PAUSED: Duration = Duration::from_secs(1);

impl<S, E> Driver<'_, S, E>
where
    S: AsyncRead + AsyncWrite + Unpin,
    E: Ends,
{
    pub(super) fn check_time(&mut self) -> Result<(), End> {
        let now = self.now;
        let inbound = self.memory.ends.inbound();
        if inbound.give_up_at().is_some_and(|at| at <= now) {
            inbound.give_up_waiting(now);
            self.memory.retained.doubt();
        }
        // While we do not read it, the broker's silence is ours: its answers may wait in the socket.
        let heard = self.heard_out;
        match self.connection.beat(now.into_std()) {
            Beat::Ask => self.answer(&Packet::Pingreq)?,
            Beat::Dead if heard => {
                return Err(End::new(
                    Ended::Silent,
                    "the broker did not respond to a keep-alive ping",
                ));
            }
            Beat::Dead | Beat::Until(_) => {}
        }
        if heard && self.stalls_at().is_some_and(|at| at <= now) {
            let stall_timeout = self.memory.broker.stall_timeout;
            let why = match self.withheld_at {
                Some(at) if at + stall_timeout <= now => {
                    "a route did not accept a message; reconnecting so that the broker redelivers it"
                }
                _ => "the broker sent no acknowledgement within stall_timeout",
            };
            return Err(End::new(Ended::Stalled, why).saying(ReasonCode::UnspecifiedError));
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

    /// When work that waits for the broker counts as stuck. A message that is not acknowledged has a clock of its own: only the
    /// next connection brings it again, however well the others go on.
    fn stalls_at(&mut self) -> Option<Instant> {
        let waits = self.memory.outbox.on_wire() > 0;
        // While routes are full the next connection would bring it for nothing.
        let full = self.memory.ends.inbound().parked_bytes() > MANY_BYTES;
        let began = [
            waits.then_some(self.moved_at),
            self.withheld_at.filter(|_| !full),
            self.requested_at,
        ];
        let began = began.into_iter().flatten().min()?;
        Some(began + self.memory.broker.stall_timeout)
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
            self.memory.ends.inbound().give_up_at(),
            paused.then(|| self.now + PAUSED),
        ];
        let Some(next) = others.into_iter().flatten().min() else {
            return;
        };
        // What is due while the broker is not read waits for that to end.
        let next = match next <= self.now {
            true => self.now + PAUSED,
            false => next,
        };
        if self.timer.is_elapsed() || next < self.timer.deadline() {
            self.timer.as_mut().reset(next);
        }
        if self.timer.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}
