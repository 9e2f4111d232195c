//! The messages of one writer in one reader.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::adapter::RouteSpec;
use weida_engine::engine::{DeadLetterTarget, Overflow, Progress, Spooling, WhenSlow};
use weida_engine::{
    Ack, AckTag, DropCause, Envelope, MaxWait, Outcome, Resent, ResyncRequests, Topic,
};

use super::copy::Copier;
use super::readers::Reader;
use crate::link::receiver::Target as _;
use crate::routes::linked::target::RouteTarget;

/// A reader's backlog holds this many of its buffers, like that of a direct route from a broker.
const BACKLOG_BUFFERS: usize = 4;
/// How long a full reader may admit nothing before it is stuck. A listener waits a second before it
/// drops a client's QoS 0 messages, which would cost the other readers theirs.
const STUCK_AFTER: Duration = Duration::from_millis(700);

/// The state of a reader's backlog: the messages that were pushed, but not admitted yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backlog {
    HasRoom,
    /// Full, and the reader has admitted nothing since this time.
    Full(Instant),
    /// Full, and the reader has admitted nothing for [`STUCK_AFTER`].
    Stuck,
}

/// Pushes the messages of one writer into one reader, across the reader's reloads.
pub(super) struct Feed {
    pub(super) reader: Arc<Reader>,
    target: RouteTarget,
    copier: Copier,
    pub(super) backlog: Backlog,
    /// The reader's progress at the last tick.
    pub(super) progress: Progress,
    when_slow: WhenSlow,
    /// Set if the reader keeps, [while it has room](weida_engine::Keeps::WhileRoom), the messages that the writer
    /// does not. It is the maximum wait of the writer's source.
    pub(super) keeps_while_room: Option<MaxWait>,
    /// Whether the reader's filters may match a topic of the writer.
    pub(super) may_match: bool,
    /// Whether they have matched one.
    pub(super) has_matched: bool,
    /// Whether a reload has removed the reader. It gets no more messages, and finishes those that
    /// it has.
    pub(super) is_removed: bool,
    /// The reader's requests for state, if the writer's source has any.
    resync: Option<ResyncRequests>,
}

impl Feed {
    pub(super) fn new(reader: &Arc<Reader>, writer: &RouteSpec) -> Self {
        let mut feed = Self {
            reader: Arc::clone(reader),
            target: RouteTarget::new(Arc::clone(&reader.route)),
            copier: Copier::new(reader.route.spec()),
            backlog: Backlog::HasRoom,
            progress: Progress::Moving,
            when_slow: WhenSlow::AsPlanned,
            keeps_while_room: None,
            may_match: false,
            has_matched: false,
            is_removed: false,
            resync: None,
        };
        feed.update(reader, writer);
        feed
    }

    /// Switches to the next configuration of the same reader.
    pub(super) fn update(&mut self, reader: &Arc<Reader>, writer: &RouteSpec) {
        self.reader = Arc::clone(reader);
        self.target.update(Arc::clone(&reader.route));
        self.copier = Copier::new(reader.route.spec());
        self.is_removed = false;
        self.keeps_while_room = reader.route.spec().keeps_while_room(writer);
        self.set_when_slow(self.as_direct_route(writer));
    }

    /// Returns the number that identifies the reader among those of its path.
    pub(super) const fn key(&self) -> u64 {
        self.copier.key
    }

    pub(super) fn is_idle(&self) -> bool {
        self.target.is_idle()
    }

    /// Returns whether the reader can get further messages of the writer.
    pub(super) const fn is_active(&self) -> bool {
        self.may_match && !self.is_removed
    }

    /// Returns whether the reader could deliver the writer's next message.
    pub(super) fn could_go_on(&self) -> bool {
        let is_held = match self.progress {
            Progress::Moving => false,
            // Only some of its topics may be stalled, and those may be in its spool.
            Progress::Stalled => !self.is_idle(),
            Progress::Down => true,
        };
        let would_drop = self.backlog == Backlog::Stuck && self.is_lossy();
        self.is_active() && !is_held && !would_drop
    }

    /// Returns whether the reader's keys say to lose messages rather than to wait.
    pub(super) fn is_lossy(&self) -> bool {
        self.reader.route.spec().is_lossy()
    }

    /// Returns whether the reader keeps messages without an acknowledgement like any other.
    pub(super) fn keeps_all(&self) -> bool {
        self.reader.route.settings().plan.keeps_all()
    }

    /// Returns whether the reader, or one behind its own path, may keep a message that the writer
    /// does not.
    pub(super) fn may_keep(&self) -> bool {
        self.is_active() && (self.keeps_while_room.is_some() || self.lets_readers_keep())
    }

    /// Returns whether such a message may also become a dead letter.
    pub(super) fn may_keep_dead_letters(&self) -> bool {
        let discards = self.reader.route.settings().dead_letter == DeadLetterTarget::Discard;
        self.may_keep() && (!discards || self.lets_readers_keep())
    }

    fn lets_readers_keep(&self) -> bool {
        self.reader.route.spec().max_wait_at_readers.is_some()
    }

    /// Returns whether the reader leaves the writer's messages at their source during an outage.
    pub(super) fn waits_in_outage(&self) -> bool {
        let settings = self.reader.route.settings();
        // Only a pause suspends such a reader.
        let takes_all = settings.drains_source && !self.target.source.is_suspended();
        self.when_slow == WhenSlow::Wait && settings.overflow == Overflow::Block && !takes_all
    }

    /// Passes on whether the writer's source could send more without an acknowledgement.
    pub(super) fn report_room(&mut self, has_room: bool) {
        self.target.source.report_room(has_room);
    }

    /// Returns what a direct route from the writer's source would do with a late message.
    fn as_direct_route(&self, writer: &RouteSpec) -> WhenSlow {
        let cannot_wait = self
            .keeps_while_room
            .is_some_and(|max_wait| max_wait != MaxWait::Unlimited);
        let spool = self.reader.route.settings().spool;
        if writer.source.origin.flow.needs_prompt_acks()
            || cannot_wait
            || spool.spills
            || spool.when == Spooling::InOutage
        {
            WhenSlow::AsPlanned
        } else {
            WhenSlow::Wait
        }
    }

    /// Decides whether the reader spools. `holds_up_others` is whether another reader could go on.
    pub(super) fn set_pace(&mut self, writer: &RouteSpec, holds_up_others: bool) {
        let spec = self.reader.route.spec();
        let direct = self.as_direct_route(writer);
        let spools_anyway = direct == WhenSlow::AsPlanned && spec.settings.spool.takes_late();
        let when_slow = match (self.progress, self.when_slow) {
            _ if !holds_up_others || !spec.spools_for_other_readers => direct,
            (Progress::Stalled | Progress::Down, _) => WhenSlow::Spool,
            (Progress::Moving, _) if spools_anyway => direct,
            (Progress::Moving, WhenSlow::SpoolUpTo(limit)) => WhenSlow::SpoolUpTo(limit),
            // The others must not wait until the reader has delivered its whole backlog.
            (Progress::Moving, WhenSlow::AsPlanned | WhenSlow::Spool | WhenSlow::Wait) => {
                let backlog = self.target.source.counters().spooled;
                WhenSlow::SpoolUpTo(u32::try_from(backlog).unwrap_or(u32::MAX))
            }
        };
        self.set_when_slow(when_slow);
    }

    /// Has the reader spool what it cannot deliver, because the writer cannot keep that for it.
    pub(super) fn spool_remainder(&mut self) {
        self.set_when_slow(WhenSlow::Spool);
    }

    fn set_when_slow(&mut self, when_slow: WhenSlow) {
        self.when_slow = when_slow;
        self.target.set_when_slow(when_slow);
    }

    /// Takes back the messages that the writer's source redelivers, unless they are in flight.
    pub(super) fn recall(&mut self) {
        self.target.recall();
    }

    /// Returns whether the reader gets a message that its filters match. A value that only repeats an
    /// earlier one is for the readers that store values.
    pub(super) fn wants(&mut self, resent: Option<Resent>) -> bool {
        let is_new = match resent {
            None | Some(Resent::MaybeNew) => true,
            Some(Resent::Value | Resent::ToOrigin) => false,
        };
        !self.is_removed && (is_new || self.resync_requests().count() > 0)
    }

    /// Pushes a message that the writer keeps until the reader reports `tag`.
    pub(super) fn push(
        &mut self,
        tag: AckTag,
        writer: &RouteSpec,
        message: &Envelope,
        topic: &Topic,
    ) {
        self.has_matched = true;
        let copy = self.copy(writer, message, topic);
        self.target.next_source().push(Some(tag), copy);
    }

    /// Pushes a message that the writer does not keep for this reader, or counts it as dropped if
    /// there is no room.
    pub(super) fn push_unkept(&mut self, writer: &RouteSpec, message: &Envelope, topic: &Topic) {
        self.has_matched = true;
        if self.backlog != Backlog::HasRoom {
            let dropped = Outcome::Dropped(DropCause::QueueFull);
            let topic = message.topic.as_str().as_bytes();
            let source = &self.target.source;
            return source.discard(topic, message.payload.len(), &dropped);
        }
        let copy = self.copy(writer, message, topic);
        self.target.next_source().push(None, copy);
    }

    fn copy(&mut self, writer: &RouteSpec, message: &Envelope, topic: &Topic) -> Envelope {
        let mut copy = self.copier.copy(message, topic);
        let reader = self.reader.route.spec();
        reader.state_facts(writer, message, &mut copy);
        copy
    }

    /// Returns whether the last push has filled the backlog. The reader may still have room for it,
    /// so the caller must [`poll_acks`](Self::poll_acks) before it pushes again.
    pub(super) fn has_just_filled(&self) -> bool {
        self.backlog == Backlog::HasRoom && self.is_full()
    }

    fn is_full(&self) -> bool {
        let target = &self.target;
        let buffer = target.route.settings().buffer_messages;
        target.backlog() >= buffer.saturating_mul(BACKLOG_BUFFERS)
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
            self.backlog = Backlog::Full(Instant::now());
        }
        progress
    }

    /// Finds out whether the reader makes progress.
    pub(super) fn tick(&mut self, now: Instant) {
        self.progress = self.target.source.progress();
        if matches!(self.backlog, Backlog::Full(since) if since + STUCK_AFTER <= now) {
            self.backlog = Backlog::Stuck;
        }
    }

    /// Tells the reader that its source holds state. Returns `Ready` if it has asked for that state
    /// since the last call.
    pub(super) fn poll_resync(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.resync_requests().poll_next(cx)
    }

    fn resync_requests(&mut self) -> &mut ResyncRequests {
        let source = &self.target.source;
        self.resync.get_or_insert_with(|| source.resync_requests())
    }
}
