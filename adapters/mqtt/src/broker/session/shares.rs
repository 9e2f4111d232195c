//! A session's part in shared subscriptions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::copy::SharedQueue;
use super::{MessageCopy, Session};

/// The shared subscriptions of one session.
#[derive(Debug, Default)]
pub(crate) struct Memberships {
    has_groups: AtomicBool,
    groups: Mutex<Vec<Arc<dyn SharedQueue>>>,
}

impl Memberships {
    /// Moves queued messages from the groups to the session, up to its send window. Returns `true`
    /// if the memory budget stopped it, so that the caller should retry soon.
    pub(crate) fn pull(&self, session: &Session) -> bool {
        if !self.has_groups.load(Ordering::Relaxed) {
            return false;
        }
        let groups = self.groups.lock();
        let mut starved = false;
        for group in &*groups {
            starved |= group.pull(session);
        }
        starved
    }

    /// Stops routes from waiting for those groups that have no responsive member.
    pub(crate) fn release_routes(&self) {
        let groups = self.groups.lock();
        groups.iter().for_each(|group| group.release_routes());
    }

    pub(crate) fn add(&self, group: Arc<dyn SharedQueue>) {
        let mut groups = self.groups.lock();
        groups.push(group);
        self.has_groups.store(true, Ordering::Relaxed);
    }

    pub(crate) fn remove(&self, group: &Arc<dyn SharedQueue>) {
        let mut groups = self.groups.lock();
        groups.retain(|existing| !Arc::ptr_eq(existing, group));
        self.has_groups.store(!groups.is_empty(), Ordering::Relaxed);
    }
}

/// Returns copies to their shared subscriptions, preserving their order.
pub(crate) fn return_to_groups(copies: Vec<MessageCopy>) {
    let mut groups: Vec<(Arc<dyn SharedQueue>, Vec<MessageCopy>)> = Vec::new();
    for copy in copies {
        let Some(group) = copy.share.clone() else {
            continue;
        };
        match groups
            .iter_mut()
            .find(|(existing, _)| Arc::ptr_eq(existing, &group))
        {
            Some((_, copies)) => copies.push(copy),
            None => groups.push((group, vec![copy])),
        }
    }
    for (group, copies) in groups {
        group.requeue(copies);
    }
}
