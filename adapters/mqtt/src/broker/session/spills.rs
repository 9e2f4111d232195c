//! Frees the memory of copies for absent or slow clients once they are in the store.
//!
//! A new copy cannot be spilled before it is committed, and an offline session has no task that would
//! do that later. Nor has a client that does not read.

use std::future::poll_fn;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{CommitWaiter, Journal, JournalToken, Session};

/// The sessions that have copies to spill. Each is listed at most once.
#[derive(Debug, Default)]
pub(super) struct PendingSpills {
    sessions: Mutex<Vec<Weak<Session>>>,
    added: Notify,
}

impl PendingSpills {
    pub(super) fn add(&self, session: &Arc<Session>) {
        self.sessions.lock().push(Arc::downgrade(session));
        self.added.notify_one();
    }

    /// Spills the copies of the listed sessions after each commit. Never returns.
    pub(super) async fn run(&self, journal: &Arc<dyn Journal>) {
        let mut waiter = CommitWaiter::new(journal);
        loop {
            self.added.notified().await;
            let sessions = std::mem::take(&mut *self.sessions.lock());
            let mut commit = JournalToken::COMMITTED;
            for session in sessions.iter().filter_map(Weak::upgrade) {
                commit = commit.max(session.outbound().start_spill());
            }
            poll_fn(|cx| waiter.poll(commit, cx)).await;
            for session in sessions.iter().filter_map(Weak::upgrade) {
                let is_awaited = session.outbound().finish_spill();
                if is_awaited {
                    session.waker.wake();
                }
            }
        }
    }
}
