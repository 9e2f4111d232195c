//! Looks up the socket groups of a Unix socket binding by token. A group is the set of sockets that
//! forms one client's connection.

use std::collections::HashMap;

use parking_lot::Mutex;
use weida_core::LocalPrincipal;
use weida_protocol::local::GroupToken;

use super::SocketGroup;

/// The groups of one binding, by token.
#[derive(Default)]
pub(crate) struct GroupTable(pub(super) Mutex<HashMap<GroupToken, SocketGroup>>);

impl GroupTable {
    pub(crate) fn insert(&self, group: &SocketGroup) {
        self.0.lock().insert(group.0.token, group.clone());
    }

    /// Returns the group for `token` if the credentials match: the user ID always, and the process
    /// ID if both are known.
    pub(crate) fn find(&self, token: &GroupToken, peer: &LocalPrincipal) -> Option<SocketGroup> {
        let group = self.0.lock().get(token).cloned()?;
        let known = &group.0.peer;
        let same_process = match (known.pid, peer.pid) {
            (Some(known), Some(pid)) => known == pid,
            _ => true,
        };
        (known.uid == peer.uid && same_process).then_some(group)
    }
}
