//! Keeps the guarantee of a route's messages when a reload makes the route the reader of a path.
//!
//! The route's plan then follows the path's writers, which may be timers or at-most-once. The
//! messages that it has taken directly get the guarantee that they would have brought from a writer.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{PendingMessage, RouteCore};
use crate::engine::settings::RouteSettings;
use crate::message::envelope::Envelope;

impl RouteCore {
    /// Protects the messages in memory, which the route has taken with the `former` settings.
    pub(super) fn protect_taken(&mut self, former: &RouteSettings) {
        if !self.has_become_reader(former) {
            return;
        }
        for (_, entry) in self.entries.iter_mut() {
            if !entry.is_request() {
                protect(&mut entry.envelope, former);
            }
        }
        for backlog in self.sources.backlogs_mut() {
            protect_pending(backlog, former);
        }
    }

    /// Protects the messages of a source that was started with other settings, and still runs.
    pub(crate) fn protect_late(
        &self,
        batch: &mut VecDeque<PendingMessage>,
        former: &RouteSettings,
    ) {
        if self.has_become_reader(former) {
            protect_pending(batch, former);
        }
    }

    const fn has_become_reader(&self, former: &RouteSettings) -> bool {
        self.settings.is_reader() && !former.is_reader()
    }
}

fn protect_pending(messages: &mut VecDeque<PendingMessage>, former: &RouteSettings) {
    for message in messages.iter_mut().filter(|message| !message.is_request) {
        protect(&mut message.envelope, former);
    }
}

fn protect(envelope: &mut Arc<Envelope>, former: &RouteSettings) {
    if envelope.prior_guarantee.is_none() {
        let prior = former.guarantee_for_readers(envelope);
        Arc::make_mut(envelope).prior_guarantee = prior;
    }
}
