//! The offline sessions, in the order in which they give way when their place is needed.
//!
//! 1. Anonymous sessions that were never resumed, the newest first. A client with a random ID leaves
//!    one at each connection, and so mostly displaces its own.
//! 2. Other anonymous sessions, the longest absent first.
//! 3. The sessions of logins that have been absent for more than [`LONG_ABSENCE`], the longest absent
//!    first.
//!
//! All times are timestamps of the store's clock, so the order outlasts a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::store::StoreClock;
use weida_engine::store::shares::LONG_ABSENCE;

use super::Session;

/// Sessions by a time and their number.
type ByTime = BTreeMap<(u64, u64), Absence>;

/// The index of the offline sessions. It changes only under the lock of the session's stripe.
#[derive(Debug, Default)]
pub(super) struct AbsentSessions {
    /// By the time at which they began.
    never_resumed: ByTime,
    /// By the time at which their clients left, like `logins`.
    anonymous: ByTime,
    logins: ByTime,
}

#[derive(Debug)]
struct Absence {
    session: Arc<Session>,
    left_at: u64,
}

/// A session, and how long its client has been absent.
#[derive(Debug)]
pub(crate) struct AbsentSession {
    pub(crate) session: Arc<Session>,
    pub(crate) duration: Duration,
}

impl AbsentSessions {
    pub(super) fn insert(&mut self, session: &Arc<Session>, left_at: u64) {
        let (sessions, time) = if !session.key().principal.is_anonymous() {
            (&mut self.logins, left_at)
        } else if session.was_resumed.load(Ordering::Relaxed) {
            (&mut self.anonymous, left_at)
        } else {
            (&mut self.never_resumed, session.created_at)
        };
        let absence = Absence {
            session: Arc::clone(session),
            left_at,
        };
        sessions.insert((time, session.number()), absence);
    }

    pub(super) fn remove(&mut self, session: &Session, left_at: u64) {
        let number = session.number();
        self.never_resumed.remove(&(session.created_at, number));
        self.anonymous.remove(&(left_at, number));
        self.logins.remove(&(left_at, number));
    }

    /// Returns the sessions that may give way, in order.
    pub(super) fn in_order<'a>(
        &'a self,
        clock: &'a StoreClock,
    ) -> impl Iterator<Item = &'a Arc<Session>> {
        self.never_resumed
            .values()
            .rev()
            .chain(self.anonymous.values())
            .chain(long_ago(&self.logins, clock))
            .map(|absence| &absence.session)
    }

    pub(super) fn newest_never_resumed(&self) -> Option<&Arc<Session>> {
        let (_, absence) = self.never_resumed.last_key_value()?;
        Some(&absence.session)
    }

    pub(super) fn all(&self, clock: &StoreClock) -> Vec<AbsentSession> {
        let now = Instant::now();
        [&self.never_resumed, &self.anonymous, &self.logins]
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(|absence| AbsentSession {
                session: Arc::clone(&absence.session),
                duration: clock.age(absence.left_at, now),
            })
            .collect()
    }

    /// Returns the sessions that have been absent for long.
    pub(super) fn long_absences(&self, clock: &StoreClock) -> Vec<AbsentSession> {
        let now = Instant::now();
        [&self.never_resumed, &self.anonymous, &self.logins]
            .into_iter()
            .flat_map(|sessions| long_ago(sessions, clock))
            .map(|absence| AbsentSession {
                session: Arc::clone(&absence.session),
                duration: clock.age(absence.left_at, now),
            })
            .filter(|absence| absence.duration > LONG_ABSENCE)
            .collect()
    }
}

/// Returns the entries whose time is more than [`LONG_ABSENCE`] ago.
fn long_ago<'a>(sessions: &'a ByTime, clock: &'a StoreClock) -> impl Iterator<Item = &'a Absence> {
    let now = Instant::now();
    sessions
        .iter()
        .take_while(move |((time, _), _)| clock.age(*time, now) > LONG_ABSENCE)
        .map(|(_, absence)| absence)
}
