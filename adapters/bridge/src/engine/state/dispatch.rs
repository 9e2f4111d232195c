//! Dispatches queued messages to the sink.

use std::sync::Arc;

use tokio::time::Instant;

use super::complete::SUSPECT_AFTER;
use super::{Phase, RouteCore, State};
use crate::engine::sink::{Delivery, DeliveryId};
use crate::message::outcome::Outcome;

/// The rate limit permit for the next message, with the time at which it becomes valid. It is
/// reserved first at the route's limiter, and then at the tenant's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permit {
    None,
    Route(Instant),
    Tenant(Instant),
}

impl Permit {
    pub(super) fn wait_until(self, now: Instant) -> Option<Instant> {
        match self {
            Self::Route(at) | Self::Tenant(at) => (at > now).then_some(at),
            Self::None => None,
        }
    }
}

impl RouteCore {
    /// Appends up to `max` messages for the sink, oldest first.
    pub(crate) fn take(&mut self, out: &mut Vec<Delivery>, max: usize, now: Instant) {
        self.advance_clock(now);
        let end = out.len().saturating_add(max);
        while out.len() < end
            && self.may_send()
            && let Some((index, is_keyed)) = self.next_queued()
        {
            let entry = &self.entries[index];
            let key = entry.key;
            if !is_keyed && self.keys.states.contains_key(&key) {
                self.ready.pop_front();
                self.enqueue(index, now);
                continue;
            }
            if self.may_expire && self.expire(index, now) {
                continue;
            }
            let entry = &self.entries[index];
            if let Some(accepted) = &entry.accepted
                && self.keys.states.get(&key).and_then(|state| state.probe) != Some(entry.seq)
            {
                let outcome = accepted.outcome.clone();
                self.dequeue(index, now);
                self.finish(index, outcome, now);
                continue;
            }
            let dedup = if entry.has_overtaken {
                None
            } else {
                self.dedup.as_ref()
            };
            let dedup_id = dedup.and_then(|dedup| dedup.id(&entry.envelope));
            if let Some((dedup, id)) = self.dedup.as_mut().zip(dedup_id) {
                if dedup.is_delivered(id, now) {
                    self.counters.duplicates_suppressed += 1;
                    self.dequeue(index, now);
                    self.finish(index, Outcome::Filtered, now);
                    continue;
                }
                // This copy is needed only if the one in flight fails.
                if dedup.is_in_flight(id) && self.key_state(key).in_flight > 0 {
                    self.key_state(key).awaits_in_flight = true;
                    self.refresh_key(key, now);
                    continue;
                }
            }
            let is_suspect = self.entries[index].connection_losses >= SUSPECT_AFTER;
            if (is_suspect && self.in_flight > 0) || !self.acquire_permit(now) {
                break;
            }
            if let Some((dedup, id)) = self.dedup.as_mut().zip(dedup_id) {
                dedup.record_sent(id);
            }
            self.isolating = is_suspect;

            let serial = self.next_serial;
            self.next_serial += 1;
            self.in_flight += 1;
            let entry = &mut self.entries[index];
            entry.state = State::InFlight {
                serial,
                epoch: self.epoch,
                dedup_id,
            };
            entry.sent_at = Some(now);
            entry.may_have_arrived |= entry.accepted.take().is_some();
            self.counters.duplicates_possible +=
                u64::from(std::mem::take(&mut entry.may_have_arrived));
            out.push(Delivery {
                id: DeliveryId { serial, index },
                envelope: Arc::clone(&entry.envelope),
                key,
                attempt: entry.attempts,
                deadline: entry.deadline,
            });
            let seq = entry.seq;
            self.link(index);
            if !is_keyed {
                self.ready.pop_front();
            }
            if self.is_one_in_flight_per_key()
                || !self.keys.states.is_empty() && self.keys.states.contains_key(&key)
            {
                let state = self.keys.states.entry(key).or_default();
                if is_keyed {
                    state.queue.remove(seq);
                    state.probe = None;
                }
                state.in_flight += 1;
                self.refresh_key(key, now);
            }
            self.clock.sink_active(now);
        }
    }

    /// Returns whether `take` would do anything.
    pub(crate) fn has_deliveries(&self, now: Instant) -> bool {
        let is_due = |(index, _): (usize, bool)| {
            self.entries[index].connection_losses < SUSPECT_AFTER || self.in_flight == 0
        };
        self.may_send()
            && self.next_queued().is_some_and(is_due)
            && self.permit.wait_until(now).is_none()
    }

    fn may_send(&self) -> bool {
        self.in_flight - self.exempt_count < self.settings.max_in_flight.max(1)
            && self.handover.is_none()
            && !self.isolating
            && !self.halted
            && self.hold.is_none()
            && self.phase != Phase::Closed
    }

    /// Returns the oldest message that can be sent next, and whether it is in the queue of its key.
    pub(super) fn next_queued(&self) -> Option<(usize, bool)> {
        let ready = self.ready.front();
        match self.keys.runnable.first() {
            Some((seq, key)) if ready.is_none_or(|(other, _)| *seq < other) => {
                Some((self.keys.states.get(key)?.next_index()?, true))
            }
            Some(_) | None => ready.map(|(_, index)| (index, false)),
        }
    }

    fn acquire_permit(&mut self, now: Instant) -> bool {
        let tenant = self.settings.tenant_rate.as_deref();
        if self.rate.is_none() && tenant.is_none() {
            return true;
        }
        while self.permit.wait_until(now).is_none() {
            self.permit = match self.permit {
                Permit::None => Permit::Route(self.rate.as_ref().map_or(now, |r| r.reserve(now))),
                Permit::Route(_) => Permit::Tenant(tenant.map_or(now, |rate| rate.reserve(now))),
                Permit::Tenant(_) => {
                    self.permit = Permit::None;
                    return true;
                }
            };
        }
        // Waiting for the rate limit is not a stall of the destination.
        self.clock.sink_active(now);
        false
    }
}
