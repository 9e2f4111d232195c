//! The messages of one writer in one reader.

use std::sync::Arc;
use std::task::{Context, Poll};

use weida_engine::{
    Ack, AckTag, DropCause, Envelope, Outcome, Resent, ResyncRequests, SourceKind, SourceMode,
    Topic,
};

use super::Reader;
use super::copy::Copier;
use crate::link::receiver::Target as _;
use crate::routes::linked::target::RouteTarget;

/// The state of a reader's backlog: the messages that were pushed, but not admitted yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backlog {
    HasRoom,
    Full,
    /// Full, and the reader has admitted nothing since the last [`Feed::tick`].
    Waiting,
    /// Full, and the reader has admitted nothing between two ticks.
    Stalled,
}

/// Pushes the messages of one writer into one reader, across the reader's reloads.
pub(super) struct Feed {
    pub(super) reader: Arc<Reader>,
    target: RouteTarget,
    copier: Copier,
    pub(super) backlog: Backlog,
    /// Whether a reload has removed the reader. It gets no more messages, and finishes those that
    /// it has.
    pub(super) is_removed: bool,
    /// The reader's requests for state, if the writer's source has any.
    resync: Option<ResyncRequests>,
}

impl Feed {
    pub(super) fn new(reader: &Arc<Reader>) -> Self {
        Self {
            reader: Arc::clone(reader),
            target: RouteTarget::new(Arc::clone(&reader.route)),
            copier: Copier::new(reader.route.spec()),
            backlog: Backlog::HasRoom,
            is_removed: false,
            resync: None,
        }
    }

    /// Switches to the next configuration of the same reader.
    pub(super) fn update(&mut self, reader: &Arc<Reader>) {
        self.reader = Arc::clone(reader);
        self.target.update(Arc::clone(&reader.route));
        self.copier = Copier::new(reader.route.spec());
        self.is_removed = false;
    }

    /// Has a removed reader spool what it cannot deliver. The writer cannot keep such a message for
    /// it, and other readers may have taken it.
    pub(super) fn spool_remainder(&mut self) {
        self.target.spool_when_slow();
    }

    /// Returns the number that identifies the reader among those of its path.
    pub(super) const fn key(&self) -> u64 {
        self.copier.key
    }

    pub(super) fn is_idle(&self) -> bool {
        self.target.is_idle()
    }

    /// Returns whether the reader keeps at-most-once messages like any other.
    pub(super) fn keeps_received(&self) -> bool {
        self.reader.route.settings().plan.keeps_all()
    }

    /// Returns whether the reader gets a message. A value that only repeats an earlier one is for
    /// the readers that store values.
    pub(super) fn wants(&self, topic: &Topic, resent: Option<Resent>) -> bool {
        let is_new = match resent {
            None | Some(Resent::MaybeNew) => true,
            Some(Resent::Value | Resent::ToOrigin) => false,
        };
        let stores_values = || self.resync.iter().any(|requests| requests.count() > 0);
        let mut filters = self.reader.filters.iter();
        !self.is_removed
            && (is_new || stores_values())
            && filters.any(|filter| filter.matches(topic.as_str()))
    }

    /// Pushes a message that the writer keeps until the reader reports `tag`.
    pub(super) fn push(&mut self, tag: AckTag, message: &Envelope, topic: &Topic, waits: bool) {
        let mut copy = self.copier.copy(message, topic);
        copy.source_mode = SourceMode::Redelivers;
        if waits {
            copy.source_kind = SourceKind::Queue;
        }
        self.target.next_source().push(Some(tag), copy);
    }

    /// Pushes a message that the writer does not keep, or counts it as dropped if there is no room.
    pub(super) fn push_at_most_once(&mut self, message: &Envelope, topic: &Topic) {
        if self.backlog != Backlog::HasRoom {
            let dropped = Outcome::Dropped(DropCause::QueueFull);
            return self.target.source.discard(message.payload.len(), &dropped);
        }
        let mut copy = self.copier.copy(message, topic);
        copy.source_mode = SourceMode::Unacknowledged;
        self.target.next_source().push(None, copy);
    }

    /// Returns whether the last push has filled the backlog. The reader may still have room for it,
    /// so the caller must [`poll_acks`](Self::poll_acks) before it pushes again.
    pub(super) fn has_just_filled(&self) -> bool {
        self.backlog == Backlog::HasRoom && self.is_full()
    }

    fn is_full(&self) -> bool {
        let target = &self.target;
        target.backlog() >= target.route.settings().buffer_messages
            || target.backlog_bytes() > target.window_bytes()
    }

    /// Hands the backlog to the reader, and appends its acknowledgements to `acks`.
    pub(super) fn poll_acks(&mut self, cx: &mut Context<'_>, acks: &mut Vec<Ack>) -> Poll<()> {
        if self.is_idle() {
            return Poll::Pending;
        }
        let before = self.target.backlog();
        let progress = self.target.poll_acks(cx, acks);
        if !self.is_full() {
            self.backlog = Backlog::HasRoom;
        } else if self.backlog == Backlog::HasRoom || self.target.backlog() < before {
            self.backlog = Backlog::Full;
        }
        progress
    }

    /// Records that a second has passed.
    pub(super) const fn tick(&mut self) {
        self.backlog = match self.backlog {
            Backlog::HasRoom => Backlog::HasRoom,
            Backlog::Full => Backlog::Waiting,
            Backlog::Waiting | Backlog::Stalled => Backlog::Stalled,
        };
    }

    /// Tells the reader that its source holds state. Returns `Ready` if it has asked for that state
    /// since the last call.
    pub(super) fn poll_resync(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let source = &self.target.source;
        let requests = self.resync.get_or_insert_with(|| source.resync_requests());
        requests.poll_next(cx)
    }
}
