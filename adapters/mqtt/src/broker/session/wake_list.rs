//! Deferred wake-ups for the subscribers of a batch of messages.

use std::sync::Arc;

use super::Session;

/// Maximum number of deferred wake-ups.
const MAX_DEFERRED: usize = 32;

/// Sessions whose drivers have to be woken. Dropping the list wakes them.
///
/// Waking a driver after the whole batch lets it write all its copies with one system call.
#[derive(Debug, Default)]
pub(crate) struct WakeList(Vec<Arc<Session>>);

impl WakeList {
    pub(super) fn push(&mut self, session: &Arc<Session>) {
        self.0.push(Arc::clone(session));
        // In a large fan-out, do not delay the first subscribers until the last one is served.
        if self.0.len() >= MAX_DEFERRED {
            self.wake();
        }
    }

    /// Wakes all listed sessions.
    pub(crate) fn wake(&mut self) {
        for session in &self.0 {
            session.waker().wake();
        }
        self.0.clear();
    }
}

impl Drop for WakeList {
    fn drop(&mut self) {
        self.wake();
    }
}
