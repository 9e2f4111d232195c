//! The calls whose replies the route waits for. See
//! [`RouteSettings::reply_timeout`](crate::engine::RouteSettings::reply_timeout).

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::call_limit::{
    CallLimit, CallResult, CallRoom, KeyHealth, OpenCall, TimeoutCause,
};
use crate::engine::sink::DeliveryId;

/// The deliveries that have no reply yet, with their deadlines.
#[derive(Debug, Default)]
pub(super) struct PendingReplies {
    /// All have the same timeout, so the first has the earliest deadline.
    calls: BTreeMap<DeliveryId, (OpenCall, Instant)>,
    limit: CallLimit,
}

impl PendingReplies {
    /// Returns the room for further calls. `None` if no call is open, so that any may start.
    pub(super) fn room(&self, max_in_flight: usize) -> Option<CallRoom> {
        (!self.calls.is_empty()).then(|| self.limit.room(max_in_flight))
    }

    /// Adds a call, and returns its deadline.
    pub(super) fn start(
        &mut self,
        id: DeliveryId,
        timeout: Duration,
        health: KeyHealth,
        now: Instant,
    ) -> Instant {
        let deadline = now + timeout;
        let call = self.limit.start(timeout, health, now);
        self.calls.insert(id, (call, deadline));
        deadline
    }

    /// Removes a call, if the delivery is one that has not ended.
    pub(super) fn end(&mut self, id: DeliveryId, result: CallResult, now: Instant) {
        if let Some((call, _)) = self.calls.remove(&id) {
            self.limit.end(call, result, now);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let (_, (_, deadline)) = self.calls.first_key_value()?;
        Some(*deadline)
    }

    /// Removes the oldest call, if its deadline has passed.
    pub(super) fn pop_overdue(&mut self, now: Instant) -> Option<(DeliveryId, TimeoutCause)> {
        if now < self.poll_timeout()? {
            return None;
        }
        let (id, (call, _)) = self.calls.pop_first()?;
        Some((id, self.limit.time_out(call)))
    }
}
