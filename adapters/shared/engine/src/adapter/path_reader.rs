//! How a message passes from the writer of a path to a route that reads it.

use super::caps::Flow;
use super::spec::RouteSpec;
use crate::{Envelope, Keeps, MaxWait, SourceKind, SourceMode, Terms, WriterKeys};

impl RouteSpec {
    /// Returns whether the route's keys say to lose messages rather than to wait.
    #[must_use]
    pub fn is_lossy(&self) -> bool {
        self.accepts_loss() || self.settings.overflow.drops()
    }

    /// Returns whether the writer of a path keeps its `message` until this reader has released it.
    #[must_use]
    pub fn makes_writer_wait(&self, message: &Envelope) -> bool {
        let terms = &message.terms;
        terms.guarantee.is_kept()
            && (!self.is_lossy() || self.settings.own_keys.min_guarantee(terms).is_some())
    }

    /// Returns the maximum wait of the source of `writer`, if this reader keeps the messages that the
    /// writer does not, [while it has room](Keeps::WhileRoom).
    #[must_use]
    pub const fn keeps_while_room(&self, writer: &Self) -> Option<MaxWait> {
        match self.settings.plan.keeps() {
            Some(Keeps::WhileRoom(_)) => writer.max_wait_at_readers,
            Some(Keeps::Acknowledged | Keeps::All) | None => None,
        }
    }

    /// States the facts with which the `copy` of a writer's `message` enters this reader.
    pub fn state_facts(&self, writer: &Self, message: &Envelope, copy: &mut Envelope) {
        let is_from_queue = writer.source.origin.flow == Flow::Queue;
        copy.source_kind = match message.source_kind {
            SourceKind::AsPlanned | SourceKind::Live if is_from_queue => SourceKind::Queue,
            SourceKind::AsPlanned | SourceKind::Live => SourceKind::AsPlanned,
            kind @ (SourceKind::Queue | SourceKind::Log | SourceKind::Timer) => kind,
        };
        let terms = message.terms;
        let from_writer = Some(WriterKeys {
            on_unroutable: (terms.is_unroutable_configured).then_some(terms.on_unroutable),
            ordering: writer.settings.ordering.max(terms.min_ordering),
        });
        if self.makes_writer_wait(message) {
            // The writer has the message, and offers it again if the reader returns it.
            copy.source_mode = SourceMode::Redelivers;
            copy.terms = Terms {
                from_writer,
                ..terms
            };
            return;
        }
        // Another writer may have given the reader a plan that promises more than this source does.
        let is_weaker = !self.is_lossy() && self.settings.plan.best().is_kept();
        copy.source_mode = if is_weaker || message.is_best_effort() {
            SourceMode::Unacknowledged
        } else {
            SourceMode::Waits
        };
        let max_wait = self.keeps_while_room(writer);
        copy.terms = Terms {
            kept_as: max_wait.map_or(Keeps::Acknowledged, Keeps::WhileRoom),
            from_writer,
            ..Terms::NONE
        };
    }
}
