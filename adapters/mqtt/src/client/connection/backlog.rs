//! Waits until the broker has sent its backlog, where it has a queue for each subscription.
//!
//! Such a broker deletes a queue at UNSUBSCRIBE, so a removed filter stays subscribed until then.
//! Artemis also leaves a queue unserved after it has found our Receive Maximum used up, until the
//! queue's next message or our next connection.
//!
//! MQTT does not report a backlog. But a broker that has one keeps the window full, so there is none
//! if few messages arrive in a period that ends with a ping's round trip.
//!
//! ```text
//! Subscribing --> Counting --> Pinged -- few messages --> Acknowledging --> Idle
//!                  ^  ^-- many --'                             |             |
//!                  |                 reconnect <-- the window has been full  |
//!                  '--------------------- the window fills ------------------'
//! ```

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tracing::{info, warn};
use weida_net::DisconnectKind;

use super::{BrokerDriver, CloseReason};
use crate::codec::{Packet, Publish, TopicFilter};

/// The longest and the shortest period. Steady traffic looks like a backlog in a long one.
const PERIOD: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(125));
/// The period is halved after this many busy ones in which the routes kept up.
const HALVE_AFTER: u32 = 30;
/// After this many, about two minutes, only Artemis is still waited for.
const MAX_BUSY_PERIODS: u32 = 600;
/// The load of a period that indicates a backlog, unless the window is smaller.
const MAX_LOAD: usize = 256;
/// A message has a load of one, plus one for this many bytes, because a slow link limits bytes.
const BYTES_PER_LOAD: usize = 512;
/// The shortest time from a connect to the reconnect for unserved queues.
const RECONNECT_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Subscribing,
    Counting {
        until: Instant,
    },
    Pinged,
    /// The broker must keep the messages that the routes have not finished.
    Acknowledging {
        remaining: usize,
    },
    Idle,
}

/// The search for the end of the broker's backlog, on one connection.
#[derive(Debug)]
pub(super) struct BacklogWatch {
    phase: Phase,
    connected_at: Instant,
    /// The load of the messages that were unacknowledged in this period.
    load: usize,
    /// Whether the broker may have found the window full.
    was_full: bool,
}

impl BacklogWatch {
    pub(super) const fn new(is_watched: bool, now: Instant) -> Self {
        Self {
            phase: if is_watched {
                Phase::Subscribing
            } else {
                Phase::Idle
            },
            connected_at: now,
            load: 0,
            was_full: false,
        }
    }

    /// Searches again, because further filters have become stale.
    pub(super) const fn restart(&mut self, unacknowledged: usize) {
        self.phase = Phase::Subscribing;
        self.load = unacknowledged;
    }

    /// Returns whether the watch has yet to begin. It then ends the stale subscriptions itself.
    pub(super) fn is_subscribing(&self) -> bool {
        self.phase == Phase::Subscribing
    }

    pub(super) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Counting { until } => Some(until),
            Phase::Subscribing | Phase::Pinged | Phase::Acknowledging { .. } | Phase::Idle => None,
        }
    }

    /// Records that the oldest message was acknowledged.
    pub(super) const fn acknowledged(&mut self) {
        if let Phase::Acknowledging { remaining } = &mut self.phase {
            *remaining = remaining.saturating_sub(1);
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'_, S> {
    fn window(&self) -> usize {
        self.session.broker.mqtt().receive_maximum.as_u16().into()
    }

    /// Returns the subscriptions to end: those that no route has, those that a later and wider one
    /// has made redundant, and those of a retiring gateway.
    fn stale_filters(&self) -> Vec<TopicFilter> {
        let filters = &self.session.filters;
        let covered = self.subscriber.covered();
        let covered =
            covered.filter(|(own, wider)| filters.generation(own) < filters.generation(wider));
        let covered = covered.map(|(filter, _)| filter.clone());
        let ended = self.retirement.unsubscribing.iter().cloned();
        covered.chain(filters.removed()).chain(ended).collect()
    }

    /// Returns whether a full window can leave a queue unserved, and a reconnect loses nothing.
    fn may_starve(&self) -> bool {
        self.granted.is_artemis
            && self.granted.session_expiry_secs > 0
            && self.session.filters.len() > 1
    }

    /// Counts a message from the broker.
    pub(super) fn count_load(&mut self, publish: &Publish) {
        // A retained set may come with every connection.
        if publish.retain && self.session.retained.is_receiving_set() {
            return;
        }
        let load = 1 + publish.payload.len() / BYTES_PER_LOAD;
        self.backlog.load = self.backlog.load.saturating_add(load);
        // Further messages and acknowledgements are on their way. Most of a large window can be
        // waiting in the socket.
        if self.backlog.phase == Phase::Idle
            && self.session.inbox.len() >= self.window().min(MAX_LOAD) / 2
            && self.may_starve()
        {
            self.count_again();
        }
    }

    fn period_end(&self) -> Instant {
        let halvings = (self.session.busy_periods / HALVE_AFTER).min(8);
        self.now + (PERIOD.0 / (1 << halvings)).max(PERIOD.1)
    }

    fn count_again(&mut self) {
        let until = self.period_end();
        let backlog = &mut self.backlog;
        backlog.phase = Phase::Counting { until };
        backlog.was_full = true;
        backlog.load = self.session.inbox.len();
    }

    /// Ends a period at its PINGRESP.
    pub(super) fn end_period(&mut self) {
        if self.backlog.phase != Phase::Pinged {
            return;
        }
        // The first period of a connection is longer, and should pass if the last one did.
        let mut limit = self.window().min(MAX_LOAD);
        if self.backlog.was_full {
            limit = limit.div_ceil(2);
        }
        let remaining = self.session.inbox.len();
        let is_overdue = self.session.busy_periods >= MAX_BUSY_PERIODS;
        if self.backlog.load >= limit && (self.granted.is_artemis || !is_overdue) {
            let keeps_up = remaining < limit && !self.stale_filters().is_empty();
            if keeps_up {
                self.session.busy_periods = self.session.busy_periods.saturating_add(1);
            }
            if !is_overdue && self.session.busy_periods >= MAX_BUSY_PERIODS {
                warn!("steady traffic keeps a removed filter subscribed, it may have a backlog");
            }
            self.count_again();
        } else if self.needs_reconnect() && self.now < self.backlog.connected_at + RECONNECT_AFTER {
            self.count_again();
        } else {
            self.backlog.phase = Phase::Acknowledging { remaining };
        }
    }

    fn needs_reconnect(&self) -> bool {
        self.backlog.was_full && self.may_starve()
    }

    /// Takes the next step, if it is due.
    pub(super) fn watch_backlog(&mut self) -> Result<(), CloseReason> {
        match self.backlog.phase {
            // A message that was left at the broker is a backlog too.
            _ if self.requeued_at.is_some() && self.handover.is_none() => {
                // No route will read this backlog, and the other members need the later messages.
                if self.backlog.phase != Phase::Idle
                    && self.session.endpoints.sources.is_unused()
                    && !self.granted.is_artemis
                {
                    let mut shared = self.session.filters.removed();
                    shared.retain(TopicFilter::is_shared);
                    self.subscriber.queue_unsubscribe(&shared);
                }
                self.backlog.phase = Phase::Idle;
            }
            Phase::Subscribing if self.subscriber.is_idle() && self.handover.is_none() => {
                let stale = self.stale_filters();
                for filter in stale.iter().map(TopicFilter::as_str) {
                    info!(filter, "unsubscribing once the broker has sent its backlog");
                }
                let until = self.period_end();
                self.backlog.phase = if stale.is_empty() && !self.may_starve() {
                    Phase::Idle
                } else {
                    Phase::Counting { until }
                };
            }
            Phase::Counting { until } if until <= self.now => {
                self.backlog.phase = Phase::Pinged;
                self.send_control(&Packet::Pingreq)?;
            }
            Phase::Acknowledging { remaining: 0 } => {
                self.backlog.phase = Phase::Idle;
                if self.needs_reconnect() {
                    let reason = "Artemis may hold messages back until the next connection";
                    self.close_after_acks(CloseReason::new(DisconnectKind::Requested, reason));
                } else {
                    self.session.busy_periods = 0;
                    self.subscriber.queue_unsubscribe(&self.stale_filters());
                }
            }
            Phase::Subscribing
            | Phase::Counting { .. }
            | Phase::Pinged
            | Phase::Acknowledging { .. }
            | Phase::Idle => {}
        }
        Ok(())
    }
}
