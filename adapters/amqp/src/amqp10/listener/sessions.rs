//! Limits the connections that hold a permission, in total and per principal. All other connections
//! count against the budgets of the listener's [`Admission`](weida_engine::access::auth::Admission).

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::{Semaphore, watch};
use weida_engine::Principal;

use crate::amqp10::config::listener::ListenerSettings;

/// The most connections of one principal that hold incomplete large messages.
const MAX_UPLOADS: usize = 8;

/// The session limits of one listener.
#[derive(Debug)]
pub(crate) struct SessionLimiter {
    max_total: usize,
    max_per_principal: usize,
    counts: watch::Sender<SessionCounts>,
}

#[derive(Debug, Default)]
struct SessionCounts {
    total: usize,
    /// The number of sessions, and their slots for uploads.
    by_principal: HashMap<Principal, (usize, Arc<Semaphore>)>,
}

/// A guard that counts one session.
#[derive(Debug)]
pub(super) struct SessionPermit {
    counts: watch::Sender<SessionCounts>,
    principal: Principal,
}

impl SessionLimiter {
    pub(crate) fn new(config: &ListenerSettings) -> Self {
        Self {
            max_total: config.max_sessions(),
            max_per_principal: config.options.amqp.max_connections_per_principal.get(),
            counts: watch::Sender::default(),
        }
    }

    /// Waits until the listener is below `max_sessions`. Cancel safe.
    pub(super) async fn has_room(&self) {
        let mut counts = self.counts.subscribe();
        // `self` owns a sender, so the channel stays open.
        drop(
            counts
                .wait_for(|counts| counts.total < self.max_total)
                .await,
        );
    }

    /// Counts a session. Returns `None` at a limit.
    pub(super) fn acquire(&self, principal: &Principal) -> Option<SessionPermit> {
        let is_counted = self.counts.send_if_modified(|counts| {
            let own = counts
                .by_principal
                .get(principal)
                .map_or(0, |(own, _)| *own);
            let has_room = counts.total < self.max_total
                && (own < self.max_per_principal || principal.is_anonymous());
            if has_room {
                counts.total += 1;
                let own = counts.by_principal.entry(principal.clone());
                own.or_insert_with(|| (0, Arc::new(Semaphore::new(MAX_UPLOADS))))
                    .0 += 1;
            }
            has_room
        });
        is_counted.then(|| SessionPermit {
            counts: self.counts.clone(),
            principal: principal.clone(),
        })
    }
}

impl SessionPermit {
    /// Returns the principal's slots for uploads. Anonymous clients need none, because one of them
    /// could take them from all.
    pub(super) fn upload_slots(&self) -> Option<Arc<Semaphore>> {
        let counts = self.counts.borrow();
        let (_, slots) = counts.by_principal.get(&self.principal)?;
        (!self.principal.is_anonymous()).then(|| Arc::clone(slots))
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        self.counts.send_modify(|counts| {
            counts.total -= 1;
            match counts.by_principal.get_mut(&self.principal) {
                Some((own, _)) if *own > 1 => *own -= 1,
                _ => drop(counts.by_principal.remove(&self.principal)),
            }
        });
    }
}
