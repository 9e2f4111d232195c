//! The events of a component that raise alarms, and those that several protocols have in common.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Reason, Untrusted};

/// This many conflicts in a row mean that two clients have one ID. Fewer also happen when a client
/// reconnects before its old connection has ended.
const CONFLICTS_IN_A_ROW: u32 = 4;
/// The longest time between two conflicts of a row. Node-RED reconnects after 15 s.
const MAX_CONFLICT_GAP: Duration = Duration::from_secs(20);
/// The most IDs whose conflicts are tracked.
const MAX_IDS: usize = 1024;
/// The number of bytes by which IDs are told apart.
const MAX_ID_BYTES: usize = 256;

/// The kind of an [`Incident`]. `gateway/src/monitor/alarms/table.rs` has the severity, duration and
/// remedy of its alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IncidentKind {
    /// Clients keep displacing each other.
    ClientIdShared,
    /// A route waits, because a column that it has been filling was renamed or dropped.
    ColumnLost,
    /// A consumer of a queue processes none of its messages.
    ConsumerStuck,
    /// A listener or queue has refused something at a limit.
    LimitReached,
    /// A broker ends the connection over a message that it does not name.
    PublishDenied,
    /// Messages have expired in a queue.
    QueueTimeout,
    /// A unique index skips most rows.
    RowsSkipped,
    /// A session holds messages for a client that has been absent for long.
    SessionAbandoned,
    /// Sessions of absent clients have given way.
    SessionsEvicted,
    /// One route stalls the others on its session.
    SharedSessionStalled,
    /// A message waits for a site whose filters do not match it.
    SiteFilterMismatch,
    /// Two gateways have the key of one site.
    SiteKeyShared,
    /// The full queue of a site has given up messages.
    SiteQueueFull,
    /// A subscriber has missed messages.
    SubscriberQueueFull,
    /// A full durable subscription has given up messages.
    SubscriptionFull,
    /// Durable subscriptions without a consumer were deleted to make room.
    SubscriptionsEvicted,
}

/// Events that raise an alarm. The alarm clears some time after `count` last changed, or
/// when the component no longer reports the incident.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incident {
    /// The kind, which selects the alarm.
    pub kind: IncidentKind,
    /// The name of the listener or broker.
    pub subject: Arc<str>,
    /// A description of the event. Its remedy, if any, replaces that of the alarm.
    pub message: Reason,
    /// The number of occurrences so far.
    pub count: u64,
}

impl Incident {
    /// Describes `count` messages that subscribers have missed. `name` is one of them.
    #[must_use]
    pub fn slow_subscriber(subject: Arc<str>, name: Option<&str>, count: u64) -> Self {
        let subscriber = match name {
            Some(name) => format!("subscriber {:?}", Untrusted(name)),
            None => "a subscriber".to_owned(),
        };
        Self {
            kind: IncidentKind::SubscriberQueueFull,
            subject,
            message: format!("{subscriber} missed messages because its queue was full").into(),
            count,
        }
    }
}

/// The name of the subscriber whose queue was full most recently.
#[derive(Debug, Default)]
pub struct SlowSubscriber(Mutex<Option<Arc<str>>>);

impl SlowSubscriber {
    /// Records a name. This never waits, so it can be called for each dropped message.
    pub fn record(&self, name: &Arc<str>) {
        if let Some(mut latest) = self.0.try_lock() {
            *latest = Some(Arc::clone(name));
        }
    }

    /// Returns the last name that was recorded.
    #[must_use]
    pub fn name(&self) -> Option<Arc<str>> {
        self.0.lock().clone()
    }
}

/// A detector of clients that keep displacing each other because they have the same ID.
#[derive(Debug)]
pub struct IdConflicts {
    max_gap: Duration,
    state: Mutex<Conflicts>,
}

#[derive(Debug, Default)]
struct Conflicts {
    /// The length of each ID's current row of conflicts, and the time of the last one.
    rows: HashMap<String, (u32, Instant)>,
    count: u64,
    message: Reason,
}

impl Default for IdConflicts {
    fn default() -> Self {
        Self::new(MAX_CONFLICT_GAP)
    }
}

impl IdConflicts {
    /// Creates a detector for conflicts that are at most `max_gap` apart.
    #[must_use]
    pub fn new(max_gap: Duration) -> Self {
        Self {
            max_gap,
            state: Mutex::default(),
        }
    }

    /// Records a conflict over `id`. `describe` returns the message of the alarm.
    pub fn record<R: Into<Reason>>(&self, id: &str, describe: impl FnOnce() -> R) {
        let now = Instant::now();
        let mut state = self.state.lock();
        // A whole fleet has reconnected. A real conflict comes back.
        if state.rows.len() >= MAX_IDS {
            state.rows.clear();
        }
        let (length, last) = state.rows.entry(shorten(id).to_owned()).or_insert((0, now));
        if now > *last + self.max_gap {
            *length = 0;
        }
        *length = length.saturating_add(1);
        *last = now;
        if *length >= CONFLICTS_IN_A_ROW {
            state.count += 1;
            state.message = describe().into();
        }
    }

    /// Forgets the conflicts over `id`, because they had another cause.
    pub fn forget(&self, id: &str) {
        self.state.lock().rows.remove(shorten(id));
    }

    /// Returns the incident of the listener or broker `subject`.
    #[must_use]
    pub fn incident(&self, subject: Arc<str>) -> Incident {
        let state = self.state.lock();
        Incident {
            kind: IncidentKind::ClientIdShared,
            subject,
            message: state.message.clone(),
            count: state.count,
        }
    }
}

fn shorten(id: &str) -> &str {
    &id[..id.floor_char_boundary(MAX_ID_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_frequent_conflicts_over_one_id_count() {
        let conflicts = IdConflicts::default();
        for (ids, gap, expected) in [("aaaaa", 30, 0), ("bcdefbb", 1, 0), ("ggggg", 15, 2)] {
            for id in ids.chars().map(String::from) {
                conflicts.record(&id, || id.clone());
                tokio::time::sleep(Duration::from_secs(gap)).await;
            }
            assert_eq!(conflicts.incident("in".into()).count, expected, "{ids}");
        }
        conflicts.forget("g");
        conflicts.record("g", String::new);
        assert_eq!(conflicts.incident("in".into()).message, "g");
    }
}
