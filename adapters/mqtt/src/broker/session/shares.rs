//! A session's part in shared subscriptions.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::copy::SharedQueue;
use super::{MessageCopy, Session};

type Groups = Mutex<Vec<Arc<dyn SharedQueue>>>;

/// The shared subscriptions of one session.
#[derive(Debug, Default)]
pub(crate) struct Memberships {
    /// Allocated on first use, because most sessions have none.
    groups: OnceLock<Box<Groups>>,
}

impl Memberships {
    /// Moves queued messages from the groups to the session, up to its send window. Returns `true`
    /// if the memory budget stopped it, so that the caller should retry soon.
    pub(crate) fn pull(&self, session: &Session) -> bool {
        let Some(groups) = self.groups.get() else {
            return false;
        };
        let mut starved = false;
        for group in &*groups.lock() {
            starved |= group.pull(session);
        }
        starved
    }

    /// Stops routes from waiting for those groups that have no responsive member.
    pub(crate) fn release_routes(&self) {
        if let Some(groups) = self.groups.get() {
            groups
                .lock()
                .iter()
                .for_each(|group| group.release_routes());
        }
    }

    pub(crate) fn add(&self, group: Arc<dyn SharedQueue>) {
        self.groups.get_or_init(Box::default).lock().push(group);
    }

    pub(crate) fn remove(&self, group: &Arc<dyn SharedQueue>) {
        if let Some(groups) = self.groups.get() {
            groups
                .lock()
                .retain(|existing| !Arc::ptr_eq(existing, group));
        }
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
