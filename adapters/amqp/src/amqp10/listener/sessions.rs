//! Limits the connections that hold a permission, in total and per principal. All other connections
//! count against the budgets of the listener's [`Admission`](weida_bridge::access::auth::Admission).

use std::collections::HashMap;

use tokio::sync::watch;
use weida_bridge::Principal;

use crate::amqp10::config::listener::ListenerSettings;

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
    by_principal: HashMap<Principal, usize>,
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
            let own = counts.by_principal.get(principal).copied().unwrap_or(0);
            let has_room = counts.total < self.max_total
                && (own < self.max_per_principal || principal.is_anonymous());
            if has_room {
                counts.total += 1;
                counts.by_principal.insert(principal.clone(), own + 1);
            }
            has_room
        });
        is_counted.then(|| SessionPermit {
            counts: self.counts.clone(),
            principal: principal.clone(),
        })
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        self.counts.send_modify(|counts| {
            counts.total -= 1;
            match counts.by_principal.get_mut(&self.principal) {
                Some(own) if *own > 1 => *own -= 1,
                _ => drop(counts.by_principal.remove(&self.principal)),
            }
        });
    }
}
