//! The handle through which an adapter feeds messages into a route and receives their
//! acknowledgements.

mod split;

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::engine::Counters;
use tokio::time::Instant;
use tracing::warn;

use self::split::Splitter;
use crate::engine::ack::{Ack, AckTag};
use crate::engine::request::OpenRequests;
use crate::engine::state::{PendingMessage, SourceId, SourceOptions};
use crate::engine::{
    ConnectionState, End, Gaps, Progress, RouteEnds, RouteFilter, RouteSettings, Shared, SpanEvent,
    WhenSlow,
};
use crate::message::envelope::Envelope;
use crate::message::outcome::{DropCause, Outcome, Reason};
use crate::message::resync::ResyncRequests;

/// The suffix of the dead-letter reason for a message that a broker had queued for a route that was
/// since removed. Replaying such a dead letter sends it through every route whose source matches
/// its topic.
pub const REMOVED_FILTER: &str = "was queued for a filter that no route has any more";

/// The number of pushed messages at which a filtered one makes the handle pass them on without a poll.
const EARLY_BATCH: usize = 32;

/// Feeds messages into a route and receives their acknowledgements.
///
/// Use one handle per session, link or consumer. [`push`](Self::push) adds messages to the handle's
/// backlog, and [`poll_acks`](Self::poll_acks) hands them to the route. A route that is full leaves
/// them in the backlog, which the caller must bound with its protocol's window or by not reading.
///
/// Dropping the handle discards the backlog and cancels open requests. Messages that the route has
/// admitted are still delivered.
pub struct SourceHandle {
    ends: RouteEnds,
    /// Allocated on first use, because most sessions use few of their listener's routes.
    active: Option<Box<ActiveSource>>,
    /// Takes all pushed messages once the route's filter has split any.
    splitter: Option<Box<Splitter>>,
    options: SourceOptions,
    suspended: bool,
}

struct ActiveSource {
    id: SourceId,
    filter: (u64, Option<Arc<dyn RouteFilter>>),
    /// Messages pushed since the last call into the route.
    pushed: VecDeque<PendingMessage>,
    /// The message count and payload bytes of `pushed` plus the backlog inside the route.
    backlog: (usize, usize),
    outstanding: usize,
    is_sender_blocked: bool,
    has_room: bool,
    /// Whether another route has counted the messages as [traffic](crate::traffic).
    is_internal: bool,
    requests: Option<OpenRequests>,
}

impl ActiveSource {
    /// Moves the pushed messages into the route.
    fn pass_on(&mut self, shared: &mut Shared, now: Instant) {
        if !self.is_internal {
            shared.meter.count_received(self.pushed.len());
        }
        shared
            .core
            .append_to_backlog(self.id, &mut self.pushed, now);
    }
}

impl SourceHandle {
    pub(crate) const fn new(ends: RouteEnds, options: SourceOptions) -> Self {
        Self {
            ends,
            active: None,
            splitter: None,
            options,
            suspended: false,
        }
    }

    /// Creates another handle for the same route, with an empty backlog.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self::new(self.ends.clone(), self.options)
    }

    /// Like [`fork`](Self::fork), but creates a [replay source](RouteEnds::replay_source).
    #[must_use]
    pub fn fork_for_replay(&self) -> Self {
        self.ends.replay_source()
    }

    /// Returns the settings of the route's engine.
    #[must_use]
    pub fn settings(&self) -> &RouteSettings {
        &self.ends.0.settings
    }

    /// See [`RouteStore::overflow_room`](super::RouteStore::overflow_room).
    #[must_use]
    pub fn overflow_room(&self) -> Option<(usize, u64)> {
        self.ends.engine().0.store.as_ref()?.overflow_room()
    }

    /// Adds a message to the backlog. Its `tag`, if any, is reported exactly once.
    // An envelope is large, and each call that is not inlined would copy it.
    #[inline(always)]
    pub fn push(&mut self, tag: Option<AckTag>, envelope: Envelope) {
        self.push_allocated(tag, Arc::new(envelope));
    }

    fn push_allocated(&mut self, tag: Option<AckTag>, mut envelope: Arc<Envelope>) {
        self.prepare();
        if self.splitter.is_some() {
            // The parts get the terms of the whole, whatever tag the splitter gives them.
            self.classify(tag, Arc::make_mut(&mut envelope));
        }
        if let Some(splitter) = &mut self.splitter {
            return splitter.push(tag, Arc::unwrap_or_clone(envelope));
        }
        let message = self.filter(tag, envelope, true);
        let is_filtered = matches!(message.verdict.as_deref(), Some((Outcome::Filtered, _)));
        self.enqueue(message);
        if is_filtered {
            self.pass_on_early();
        }
    }

    /// Lets the route free filtered messages before the next poll, which still reports them.
    ///
    /// Where many routes choose by content, each has a copy of every message of one read. Together
    /// they would exceed the processor's cache.
    fn pass_on_early(&mut self) {
        let (engine, active) = Self::activate(&self.ends, &mut self.active, self.options);
        if active.pushed.len() >= EARLY_BATCH {
            engine.update(|shared, now| active.pass_on(shared, now));
        }
    }

    /// Adds a message that the adapter could not convert. `partial` holds the parts that could be
    /// converted. The route counts and dead-letters it before reporting `tag`, unless the route's
    /// filter removes it.
    pub fn reject(
        &mut self,
        tag: Option<AckTag>,
        partial: Envelope,
        cause: DropCause,
        reason: impl Into<Reason>,
    ) {
        // The filter's result is ignored for a message that could not be read, or is meant for
        // another route.
        let is_readable = !matches!(cause, DropCause::BadPayload | DropCause::BadName)
            && !partial.payload.is_empty();
        self.prepare();
        let mut message = self.filter(tag, Arc::new(partial), !self.options.replay);
        let is_filtered = matches!(message.verdict.as_deref(), Some((Outcome::Filtered, _)));
        if !(is_readable && is_filtered) {
            let reason = reason.into();
            if let Some(span) = &mut message.span {
                span.record(SpanEvent::Failed(&reason));
            }
            message.verdict = Some(Box::new((Outcome::Dropped(cause), reason)));
        }
        self.enqueue(message);
    }

    /// Counts a message that the adapter dropped or rejected without pushing it. The log names its
    /// `topic`, which is empty if it is unknown.
    pub fn discard(&self, topic: &[u8], payload_bytes: usize, outcome: &Outcome) {
        self.ends.engine().discard(topic, payload_bytes, outcome);
    }

    /// Hands the backlog to the route and appends finished messages to `out`.
    ///
    /// Returns `Ready` if it appended any, if the backlog shrank, or if
    /// [`is_suspended`](Self::is_suspended) changed. The next change wakes `cx` in either case.
    pub fn poll_acks(&mut self, cx: &mut Context<'_>, out: &mut Vec<Ack>) -> Poll<()> {
        let (engine, active) = Self::activate(&self.ends, &mut self.active, self.options);
        let acks_before = out.len();
        let backlog_before = active.backlog.0;
        let mut admitted = Vec::new();
        let id = active.id;
        let mut collect = |shared: &mut Shared| {
            shared.register_source(id, cx.waker());
            let backlog = shared.core.sources.poll(id, out, &mut admitted);
            (backlog, shared.core.is_suspended())
        };
        // With nothing to admit, a poll needs no clock and wakes no task.
        let polled = if backlog_before == 0 {
            Some(collect(&mut engine.lock()))
        } else {
            engine.update(|shared, now| {
                active.pass_on(shared, now);
                collect(shared)
            })
        };
        let Some((backlog, suspended)) = polled else {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        };
        active.backlog = backlog;
        for message in admitted {
            let requests = active.requests.get_or_insert_default();
            requests.start(&self.ends, message);
        }
        if let Some(requests) = &mut active.requests {
            requests.poll(cx, out);
        }
        let acks = out.len() - acks_before;
        active.outstanding -= acks;
        let changed = std::mem::replace(&mut self.suspended, suspended) != suspended;
        let splitter = self.splitter.as_mut();
        // Parts must not overtake the messages from before a reload added the split.
        let has_split =
            splitter.is_some_and(|splitter| splitter.poll_acks(cx, out, backlog.0 == 0).is_ready());
        if acks > 0 || backlog.0 < backlog_before || changed || has_split {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Waits until [`poll_acks`](Self::poll_acks) is ready.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn acks(&mut self, out: &mut Vec<Ack>) {
        poll_fn(|cx| self.poll_acks(cx, out)).await;
    }

    /// Returns the number of messages that the route had not admitted at the last poll, plus those
    /// pushed since.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.active.as_ref().map_or(0, |active| active.backlog.0)
            + self.splitter.as_deref().map_or(0, Splitter::backlog)
    }

    /// Returns the size of the backlog's payloads, topics and headers.
    #[must_use]
    pub fn backlog_bytes(&self) -> usize {
        self.active.as_ref().map_or(0, |active| active.backlog.1)
            + self.splitter.as_deref().map_or(0, Splitter::backlog_bytes)
    }

    /// Returns whether the backlog has used up the source's share of the memory budget.
    #[must_use]
    pub fn is_window_full(&self) -> bool {
        self.backlog_bytes() >= self.settings().window_bytes
    }

    /// Returns the number of tags that have not been reported.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.active.as_ref().map_or(0, |active| active.outstanding)
            + self.splitter.as_deref().map_or(0, Splitter::outstanding)
    }

    /// Drops the at-most-once messages in the backlog that need no acknowledgement, except the
    /// oldest `keep`, and returns how many it dropped. They are counted as `queue_full`.
    pub fn shed(&mut self, keep: usize) -> usize {
        let Some(active) = &mut self.active else {
            return 0;
        };
        let shed = self.ends.engine().update(|shared, now| {
            active.pass_on(shared, now);
            let shed = shared.core.shed(active.id, keep, now);
            active.backlog = shared.core.sources.backlog_size(active.id);
            shed
        });
        shed.unwrap_or(0)
            + self
                .splitter
                .as_mut()
                .map_or(0, |splitter| splitter.shed(keep))
    }

    /// Returns whether, at the last poll, the route was paused, retiring or closed, or its
    /// destination had been unavailable for a while. A flapping destination suspends its sources
    /// only once.
    ///
    /// A source that reads a queue should then stop consuming, call [`recall`](Self::recall), and
    /// return the messages to the queue so that another consumer can take them.
    #[must_use]
    pub const fn is_suspended(&self) -> bool {
        self.suspended
    }

    /// Takes back the messages that the source redelivers, unless they are in flight, and reports them as
    /// [`Requeue`](super::AckAction::Requeue).
    /// Those in flight finish, but are not retried.
    pub fn recall(&mut self) {
        self.take_back(false);
    }

    fn take_back(&mut self, has_copies: bool) {
        let Some(active) = &mut self.active else {
            return;
        };
        if let Some(requests) = &mut active.requests {
            requests.recall();
        }
        self.ends.engine().update(|shared, now| {
            shared
                .core
                .recall(active.id, &mut active.pushed, has_copies, now);
        });
        if let Some(splitter) = &mut self.splitter {
            splitter.recall();
        }
    }

    /// Like [`recall`](Self::recall), but also takes back the rest of the backlog. This is for a
    /// source that has kept a copy of every message.
    pub fn withdraw(&mut self) {
        self.take_back(true);
        if let Some(splitter) = &mut self.splitter {
            splitter.withdraw();
        }
    }

    /// Recalls all messages and forgets their tags. Call this when the connection to the source is
    /// lost and the source will redeliver what was not acknowledged.
    pub fn reset(&mut self) {
        self.recall();
        self.release();
    }

    /// Sets whether the route spools this source's messages, and acknowledges them as stored,
    /// whenever it cannot deliver them promptly.
    ///
    /// Use this if a late acknowledgement would delay the acknowledgements of another route on the
    /// same connection. It has no effect without a durable store.
    pub fn set_spool_when_slow(&mut self, on: bool) {
        self.set_when_slow(if on {
            WhenSlow::Spool
        } else {
            WhenSlow::AsPlanned
        });
    }

    /// Sets what the route does with this source's messages when it cannot deliver them promptly.
    pub fn set_when_slow(&mut self, when_slow: WhenSlow) {
        if std::mem::replace(&mut self.options.when_slow, when_slow) == when_slow {
            return;
        }
        if let Some(splitter) = &mut self.splitter {
            splitter.handle.set_when_slow(when_slow);
        }
        self.apply_options();
    }

    /// Declares that the source is passing on its last messages. A route that keeps messages without
    /// an acknowledgement then spools them instead of slowing the source down.
    pub fn set_ending(&mut self) {
        if std::mem::replace(&mut self.options.is_ending, true) {
            return;
        }
        if let Some(splitter) = &mut self.splitter {
            splitter.handle.set_ending();
        }
        self.apply_options();
    }

    fn apply_options(&self) {
        if let Some(active) = &self.active {
            self.ends.engine().update(|shared, now| {
                shared.core.set_source_options(active.id, self.options, now);
            });
        }
    }

    /// Reports that the sender has `unacknowledged` messages on this connection, for all routes, and
    /// stops at `window` if that is known. A route that spools does so once the window stays full.
    pub fn report_window(&mut self, unacknowledged: usize, window: Option<usize>) {
        if let Some(splitter) = &mut self.splitter {
            splitter.handle.report_window(unacknowledged, window);
        }
        let Some(active) = &mut self.active else {
            return;
        };
        // Some messages and acknowledgements are always on their way.
        let full = window.filter(|window| unacknowledged >= window - window / 8);
        if std::mem::replace(&mut active.is_sender_blocked, full.is_some()) != full.is_some() {
            self.ends
                .engine()
                .lock()
                .core
                .sources
                .set_full_window(active.id, full);
        }
    }

    /// Reports whether a queue or stream could send further messages without an acknowledgement.
    /// While it could and every message fails, the route spools none, so they stay at the source.
    pub fn report_room(&mut self, has_room: bool) {
        if let Some(splitter) = &mut self.splitter {
            splitter.handle.report_room(has_room);
        }
        if let Some(active) = &mut self.active
            && std::mem::replace(&mut active.has_room, has_room) != has_room
        {
            let mut shared = self.ends.engine().lock();
            shared.core.sources.set_has_room(active.id, has_room);
        }
    }

    /// Declares that the source holds state, and returns the requests to send it again. See
    /// [`resync`](crate::message::resync).
    #[must_use]
    pub fn resync_requests(&self) -> ResyncRequests {
        self.ends.engine().0.resync.subscribe()
    }

    /// Returns whether the route delivers its messages.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.ends.engine().lock().core.progress(Instant::now())
    }

    /// Returns the counters of the route.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.ends.engine().counters()
    }

    /// Reports the state of the connection to the source.
    pub fn set_state(&self, state: ConnectionState) {
        self.ends.set_state(End::Source, state);
    }

    /// Reports whether the broker discards the subscription when the source disconnects. The
    /// route's status then says at-most-once, whatever the configuration allows.
    pub fn set_volatile(&self, is_volatile: bool) {
        let mut shared = self.ends.engine().lock();
        let epoch = self.ends.epoch();
        if epoch >= shared.core.epoch {
            shared.volatile_epoch = is_volatile.then_some(epoch);
        }
    }

    /// Reports that the source has created a deleted queue again, which messages may no longer reach.
    /// This raises an alarm until the source passes `None`.
    pub fn set_recreated(&self, reason: Option<Reason>) {
        let mut shared = self.ends.engine().lock();
        let epoch = self.ends.epoch();
        if epoch >= shared.core.epoch {
            shared.recreated = reason.map(|reason| (epoch, reason));
        }
    }

    /// Reports how many messages the source has that its consumers have not acknowledged.
    pub fn set_lag(&self, messages: u64) {
        let mut shared = self.ends.engine().lock();
        shared
            .core
            .activity
            .set_lag(self.ends.epoch(), messages, Instant::now());
    }

    /// Reports that a message is still arriving, so that the route is not idle on a slow line.
    pub fn report_progress(&self) {
        self.ends
            .engine()
            .lock()
            .core
            .activity
            .record_input(Instant::now());
    }

    /// Reports that the source has lost messages, or the session or position that kept them.
    /// `messages` is their number, if it is known. This logs a warning and raises an alarm.
    pub fn report_gap(&self, messages: Option<u64>, reason: impl Into<Reason>) {
        let reason = reason.into();
        let mut shared = self.ends.engine().lock();
        warn!(code = "RTE023", route = %shared.core.name, messages, %reason,
            "messages may be missing at the source");
        let before = shared.gaps.as_ref().map_or(0, |gaps| gaps.messages);
        shared.gaps = Some(Gaps {
            messages: before.saturating_add(messages.unwrap_or(1)),
            found_at: Instant::now(),
            reason,
        });
    }

    /// Switches to the route's current filter. Call this before [`filter`](Self::filter).
    #[inline]
    pub(crate) fn prepare(&mut self) {
        let (engine, active) = Self::activate(&self.ends, &mut self.active, self.options);
        if engine.refresh_filter(&mut active.filter)
            && active
                .filter
                .1
                .as_ref()
                .is_some_and(|filter| filter.splits())
            && self.splitter.is_none()
        {
            self.splitter = Some(Box::new(Splitter::new(self.fork())));
        }
    }

    /// Like [`prepare`](Self::prepare), for the handle of a [`Splitter`]. Returns the filter.
    fn refresh_filter(&mut self) -> Option<&dyn RouteFilter> {
        let (engine, active) = Self::activate(&self.ends, &mut self.active, self.options);
        engine.refresh_filter(&mut active.filter);
        active.filter.1.as_deref()
    }

    /// Gives a message its terms, and returns whether it is a request.
    #[inline]
    fn classify(&self, tag: Option<AckTag>, envelope: &mut Envelope) -> bool {
        let settings = self.settings();
        let carries_requests = settings.requests.is_some();
        if self.options.replay {
            // No requester waits for a replayed message, and it stays in its class.
            envelope.is_one_way |= carries_requests;
            envelope.terms = settings.terms(envelope);
        } else if carries_requests && !envelope.is_one_way {
            envelope.terms = settings.request_terms(envelope);
            return true;
        } else {
            settings.enter(envelope, tag.is_some());
        }
        false
    }

    /// Starts the message's span, and runs the route's filter if it `applies`. Both happen in the
    /// caller's task and outside the route's lock.
    #[inline(always)]
    pub(crate) fn filter(
        &mut self,
        tag: Option<AckTag>,
        mut envelope: Arc<Envelope>,
        applies: bool,
    ) -> PendingMessage {
        let message = Arc::make_mut(&mut envelope);
        let is_request = self.classify(tag, message);
        let (engine, active) = Self::activate(&self.ends, &mut self.active, self.options);
        let filtered = catch_unwind(AssertUnwindSafe(|| {
            let Some(filter) = &active.filter.1 else {
                return (None, Ok(()));
            };
            let span = filter.start_span(message);
            let stored_by = self.options.replay.then(|| engine.id());
            if applies {
                (span, filter.apply(message, stored_by))
            } else {
                (span, Ok(()))
            }
        }));
        let (span, verdict) = filtered.unwrap_or_else(|_panic| {
            let outcome = Outcome::Dropped(DropCause::Internal);
            (None, Err((outcome, "the route's filter panicked".into())))
        });
        let mut message = PendingMessage::shared(tag, envelope);
        message.verdict = verdict.err().map(Box::new);
        message.span = span;
        message.is_request = is_request;
        if let Some(span) = &mut message.span {
            span.record(match message.verdict.as_deref() {
                None => SpanEvent::Passed(&message.envelope),
                Some((_, reason)) => SpanEvent::Failed(reason),
            });
        }
        message
    }

    #[inline]
    pub(crate) fn enqueue(&mut self, message: PendingMessage) {
        let (_, active) = Self::activate(&self.ends, &mut self.active, self.options);
        active.outstanding += usize::from(message.tag.is_some());
        active.backlog.0 += 1;
        active.backlog.1 += message.size;
        active.pushed.push_back(message);
    }

    #[inline]
    fn activate<'a>(
        ends: &'a RouteEnds,
        active: &'a mut Option<Box<ActiveSource>>,
        options: SourceOptions,
    ) -> (&'a crate::Engine, &'a mut ActiveSource) {
        let active = active.get_or_insert_with(|| {
            Box::new(ActiveSource {
                id: ends.engine().lock().core.sources.add(options),
                filter: (0, None),
                pushed: VecDeque::new(),
                backlog: (0, 0),
                outstanding: 0,
                is_sender_blocked: false,
                has_room: false,
                is_internal: ends.0.settings.has_internal_source,
                requests: None,
            })
        });
        (ends.engine(), active)
    }

    fn release(&mut self) {
        let Some(mut active) = self.active.take() else {
            return;
        };
        self.ends.engine().update(|shared, now| {
            active.pass_on(shared, now);
            shared.remove_source(active.id, now);
        });
        if let Some(splitter) = self.splitter.take() {
            splitter.release();
        }
    }
}

impl Drop for SourceHandle {
    fn drop(&mut self) {
        self.release();
    }
}

impl fmt::Debug for SourceHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceHandle")
            .field("route", self.ends.engine().id())
            .field("backlog", &self.backlog())
            .field("outstanding", &self.outstanding())
            .finish()
    }
}
