//! The route engine, which buffers, orders, retries, spools and dead-letters the messages between a
//! route's source and sink (its two *ends*).
//!
//! Each route has one [`Engine`]. It holds a state machine without I/O behind a mutex. Sources and
//! the sink call into it once per batch, through their handles, and [`Engine::run`], the *driver*
//! task, runs its timers and its store operations. `docs/guides/delivery.md` specifies the
//! behaviour.
//!
//! An engine outlives configurations, which it numbers as *epochs*. A reload calls
//! [`Engine::prepare`], gives the new handles to the adapters, and then calls
//! [`RouteEnds::activate`]. Messages in the route are not touched.

mod ack;
mod call_limit;
mod counters;
mod dedup;
pub mod guarantee;
#[cfg(feature = "test-util")]
mod plan_kind;
mod rate;
mod request;
pub mod route;
mod settings;
mod sink;
mod source;
mod spool_lock;
pub(crate) mod state;
mod store;
pub mod terms;
#[cfg(test)]
mod tests;

use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering as Atomic};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::error;

pub use self::ack::{Ack, AckAction, AckTag};
pub use self::call_limit::{CallLimit, CallResult, CallRoom, KeyHealth, OpenCall, TimeoutCause};
pub use self::counters::{CauseCounts, Counters};
pub use self::guarantee::{KeepingReaders, OwnKeys, UnroutableBasis};
#[cfg(feature = "test-util")]
pub use self::plan_kind::PlanKind;
pub use self::rate::Rate;
use self::request::RequestService;
pub use self::settings::{
    DeadLetterTarget, DedupSettings, Lifetime, Ordering, Overflow, ReportSettings, RequestSettings,
    RouteSettings, SpoolPlan, Spooling, Unroutable, WhenSlow,
};
pub use self::sink::{Call, Completer, Delivery, DeliveryId, SendMode, SinkHandle};
pub use self::source::{REMOVED_FILTER, SourceHandle};
pub use self::spool_lock::SpoolLock;
use self::state::{CoreLimits, Pause, RouteCore, SinkState, SourceId, SourceOptions};
pub(crate) use self::state::{OutcomeClass, classify};
pub use self::state::{Progress, ReportedValues, Status};
pub use self::store::{
    DeadLetter, RouteStore, Rows, SpoolContents, SpoolRow, StoreFuture, StoreUnavailable,
    ValueTracker,
};
use crate::message::envelope::Envelope;
use crate::message::outcome::{Outcome, Reason};
use crate::message::resync::Resync;
use crate::message::route_id::RouteId;
use crate::metrics::{LatencyCounts, RouteState};
use crate::traffic::{self, Meter};

/// How often [`Engine::finished`] checks the route.
const FINISHED_POLL: Duration = Duration::from_millis(5);

/// The state of an adapter's connection to the source or the destination of a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionState {
    /// Messages can flow.
    Connected,
    /// The adapter is trying to connect.
    Reconnecting(Reason),
    /// The adapter cannot connect until an operator fixes the cause. It keeps trying.
    Failed(Reason),
}

/// The losses at a route's source since the process started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gaps {
    /// The number of lost messages. A gap of unknown size counts as one.
    pub messages: u64,
    /// When the latest gap was found.
    pub found_at: Instant,
    /// The cause of the latest gap, and what to do about it.
    pub reason: Reason,
}

/// Inspects and changes each message before it enters a route.
pub trait RouteFilter: Send + Sync + fmt::Debug + 'static {
    /// Applies the route's conditions and transformations. A stored message that is sent again
    /// names the route that stored it in `stored_by`, so that it does not count as a loop.
    ///
    /// # Errors
    /// Returns the final outcome and its reason if the message must not enter the route.
    fn apply(
        &self,
        envelope: &mut Envelope,
        stored_by: Option<&RouteId>,
    ) -> Result<(), (Outcome, Reason)>;

    /// Returns whether [`split`](Self::split) can return parts.
    fn splits(&self) -> bool {
        false
    }

    /// Returns the messages that replace this one, or `None` if [`apply`](Self::apply) decides on it
    /// as a whole. Each part passes `apply`, and the source is acknowledged when all have finished.
    fn split(&self, _envelope: &Envelope, _is_replay: bool) -> Option<Parts> {
        None
    }

    /// Returns the steps that expressions have needed on this thread so far. The number wraps
    /// around. The engine reads it to limit the work for all parts of a message.
    fn steps_on_thread(&self) -> u64 {
        0
    }

    /// Starts tracing a message, if it is sampled.
    fn start_span(&self, envelope: &mut Envelope) -> Option<Box<dyn Span>>;
}

/// The parts of a message. Each is built when the route has room for it.
pub type Parts = Box<dyn ExactSizeIterator<Item = Envelope> + Send + Sync>;

/// The trace of one message.
pub trait Span: Send + Sync + fmt::Debug {
    /// Records a step on the message's way. The route's lock may be held during this call.
    fn record(&mut self, _event: SpanEvent<'_>) {}

    /// Ends the trace. `sent_at` is the time of the last attempt. The route's lock is held during
    /// this call.
    fn end(self: Box<Self>, outcome: &Outcome, attempts: u32, sent_at: Option<Instant>);
}

/// A step between the start and the end of a [`Span`].
#[derive(Debug, Clone, Copy)]
pub enum SpanEvent<'a> {
    /// The message passed the route's filter, which left it in this form.
    Passed(&'a Envelope),
    /// The filter, the source's adapter or the destination did not accept the message. The route
    /// may still retry it.
    Failed(&'a Reason),
    /// The message was written to the spool.
    Spooled,
}

/// The engine of one route. Clones refer to the same route.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

struct Inner {
    id: RouteId,
    shared: Mutex<Shared>,
    store: Option<Arc<dyn RouteStore>>,
    resync: Resync,
    calls: OnceLock<mpsc::UnboundedSender<Call>>,
    /// Follows `Shared::send_mode`, for sinks that do not hold the lock.
    send_modes: watch::Sender<SendMode>,
    epochs: AtomicU64,
    /// Changes with `Shared::filter`, so that sources can cache the filter.
    filter_version: AtomicU64,
}

/// The state machine, and the tasks that wait for it.
pub(crate) struct Shared {
    pub(crate) core: RouteCore,
    meter: &'static Meter,
    filter: Option<Arc<dyn RouteFilter>>,
    requests: Option<(RequestService, RequestSettings)>,
    source_state: (ConnectionState, Instant),
    /// The configuration whose source misses messages while it is disconnected.
    volatile_epoch: Option<u64>,
    gaps: Option<Gaps>,
    /// The configuration whose source has created its queue again, and its report.
    recreated: Option<(u64, Reason)>,
    /// Whether the route was paused for a reload, and not by an operator.
    is_paused_for_reload: bool,
    send_mode: SendMode,
    sources: Vec<Option<Waker>>,
    /// The sink's waker, and whether the sink can accept messages.
    sink: Option<(Waker, bool)>,
    /// The waker of a sink whose configuration is not active yet.
    next_sink: Option<Waker>,
    driver: Option<Waker>,
    /// When the driver's timer fires.
    timer_deadline: Option<Instant>,
    /// Whether the driver waits for the store.
    has_store_calls: bool,
}

impl Shared {
    pub(crate) fn register_source(&mut self, id: SourceId, waker: &Waker) {
        if self.sources.len() <= id {
            self.sources.resize(id + 1, None);
        }
        match &mut self.sources[id] {
            Some(known) => known.clone_from(waker),
            empty @ None => *empty = Some(waker.clone()),
        }
    }

    fn register_sink(&mut self, waker: &Waker, can_accept: bool) {
        let sink = self.sink.get_or_insert_with(|| (waker.clone(), can_accept));
        sink.0.clone_from(waker);
        sink.1 = can_accept;
    }

    pub(crate) fn remove_source(&mut self, id: SourceId, now: Instant) {
        self.core.remove_source(id, now);
        if let Some(waker) = self.sources.get_mut(id) {
            *waker = None;
        }
    }

    fn close(&mut self, now: Instant) {
        self.core.close(false, now);
        // The request service holds a clone of the engine, so drop it to break the reference cycle.
        self.requests = None;
    }

    /// Takes the wakers of the tasks that have work to do.
    fn take_wakers(&mut self, now: Instant) -> SmallVec<[Waker; 4]> {
        let mut wakers = SmallVec::new();
        while let Some(id) = self.core.sources.poll_notified() {
            wakers.extend(self.sources.get_mut(id).and_then(Option::take));
        }
        let core = &self.core;
        let has_work = |(_, can_accept): &mut (Waker, bool)| {
            core.controls.is_closed() || (*can_accept && core.has_deliveries(now))
        };
        wakers.extend(self.sink.take_if(has_work).map(|(waker, _)| waker));
        if self.driver.is_some() {
            let timeout = core.poll_timeout(now);
            let is_earlier = timeout.is_some_and(|at| {
                self.timer_deadline
                    .is_none_or(|timer_deadline| at < timer_deadline)
            });
            if is_earlier || core.has_store_requests() {
                wakers.extend(self.driver.take());
            }
        }
        wakers
    }
}

impl Engine {
    /// Creates an engine. It admits nothing until a configuration is activated.
    #[must_use]
    pub fn new(id: RouteId, store: Option<Arc<dyn RouteStore>>) -> Self {
        Self::with_limits(id, store, CoreLimits::DEFAULT)
    }

    fn with_limits(id: RouteId, store: Option<Arc<dyn RouteStore>>, limits: CoreLimits) -> Self {
        let now = Instant::now();
        let spool = store.as_ref().map(|store| store.recovered());
        let mut core = RouteCore::new(id.clone(), spool, limits, now);
        core.values = store.as_ref().and_then(|store| store.value_tracker());
        if let Some(arrival) = store.as_ref().and_then(|store| store.first_recovered_at()) {
            core.backlog.set_oldest(arrival);
        }
        Self(Arc::new(Inner {
            shared: Mutex::new(Shared {
                core,
                meter: Meter::assign(),
                filter: None,
                requests: None,
                source_state: (ConnectionState::Connected, now),
                volatile_epoch: None,
                gaps: None,
                recreated: None,
                is_paused_for_reload: false,
                send_mode: SendMode::Normal,
                sources: Vec::new(),
                sink: None,
                next_sink: None,
                driver: None,
                timer_deadline: None,
                has_store_calls: false,
            }),
            id,
            store,
            resync: Resync::default(),
            calls: OnceLock::new(),
            send_modes: watch::Sender::new(SendMode::Normal),
            epochs: AtomicU64::new(0),
            filter_version: AtomicU64::new(0),
        }))
    }

    /// Sets the name under which the engine logs. The default is the ID.
    pub fn set_name(&self, name: RouteId) {
        self.lock().core.name = name;
    }

    /// Returns the route's ID.
    #[must_use]
    pub fn id(&self) -> &RouteId {
        &self.0.id
    }

    /// Creates the source and sink ends for a configuration. Nothing changes until they are
    /// activated.
    #[must_use]
    pub fn prepare(&self, settings: RouteSettings) -> RouteEnds {
        RouteEnds(Arc::new(Epoch {
            engine: self.clone(),
            number: self.0.epochs.fetch_add(1, Atomic::Relaxed) + 1,
            settings,
            sink_taken: AtomicBool::new(false),
            state_reported: AtomicBool::new(false),
            states: Mutex::new((ConnectionState::Connected, SinkState::default())),
        }))
    }

    /// Sets the filter that sources apply from their next message on.
    pub fn set_filter(&self, filter: Arc<dyn RouteFilter>) {
        self.lock().filter = Some(filter);
        self.0.filter_version.fetch_add(1, Atomic::Release);
    }

    /// Returns the successful replies of the sink while the route
    /// [forwards replies](RouteSettings::forwards_replies). The receiver must complete each delivery,
    /// so the route's window bounds the channel. Only the first receiver gets any.
    #[must_use]
    pub fn calls(&self) -> mpsc::UnboundedReceiver<Call> {
        #[expect(clippy::disallowed_methods, reason = "the window bounds it")]
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.calls.get_or_init(|| sender);
        receiver
    }

    /// Drives the route's timers and store until `stop` is cancelled and the store's writes have
    /// finished. Close the route before that.
    pub async fn run(self, stop: CancellationToken) {
        let mut calls = FuturesUnordered::new();
        let mut timer = pin!(sleep_until(Instant::now()));
        let mut stopped = pin!(stop.cancelled());
        let mut is_stopping = false;
        let store = self.0.store.as_deref();
        poll_fn(|cx| {
            is_stopping = is_stopping || stopped.as_mut().poll(cx).is_ready();
            let mut events = Vec::new();
            while let Poll::Ready(Some(event)) = calls.poll_next_unpin(cx) {
                events.push(event);
            }
            let mut requests = Vec::new();
            let step = self.update(|shared, now| {
                for event in events {
                    shared.core.handle_store(event, now);
                }
                let share = |held| store.map_or(0, |store| store.share_for_adopted(held));
                shared.core.adopted_rows.update_share(share);
                shared.core.handle_timeout(now);
                shared.core.settle(now);
                requests.extend(std::iter::from_fn(|| shared.core.poll_store()));
                if let Some(store) = store {
                    store.set_spooled_bytes(shared.core.backlog.bytes());
                }
                shared.timer_deadline = shared.core.poll_timeout(now);
                shared.has_store_calls = !calls.is_empty() || !requests.is_empty();
                shared.driver = Some(cx.waker().clone());
                (shared.timer_deadline, shared.core.calls.is_flushed())
            });
            let mut poll_again = !requests.is_empty();
            let requests = requests.into_iter();
            calls.extend(requests.filter_map(|request| Some(request.run(store?))));
            match step {
                Some((_, true)) if is_stopping && calls.is_empty() => return Poll::Ready(()),
                Some((Some(at), _)) => {
                    if timer.deadline() != at {
                        timer.as_mut().reset(at);
                    }
                    poll_again |= timer.as_mut().poll(cx).is_ready();
                }
                Some((None, _)) => {}
                None => poll_again = true,
            }
            if poll_again {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
    }

    /// Pauses or resumes the route, and returns whether that changed anything. A paused route
    /// admits no messages, except to its spool, and sends none.
    pub fn set_paused(&self, paused: bool) -> bool {
        let pause = if paused {
            Pause::Everything
        } else {
            Pause::Nothing
        };
        let changed = self.update(|shared, _| {
            shared.is_paused_for_reload = false;
            shared.core.controls.set_pause(pause)
        });
        changed.unwrap_or(false)
    }

    /// Pauses only the route's input, so that it still delivers the messages in memory. This has no
    /// effect on a route that is paused already.
    pub fn pause_input(&self) {
        self.update(|shared, _| {
            if !shared.core.controls.is_paused() {
                shared.core.controls.set_pause(Pause::Input);
            }
        });
    }

    /// Describes the site, login or client that has sent most of the messages in the spool, such as
    /// `the login "user:ann"`. The senders of rows from before a restart are unknown.
    #[must_use]
    pub fn main_sender(&self) -> Option<String> {
        self.lock().core.backlog.main_sender().map(str::to_owned)
    }

    /// Returns the topic that has the most messages waiting, if they come faster than the destination
    /// takes them one after another.
    #[must_use]
    pub fn busiest_topic(&self) -> Option<crate::Topic> {
        self.lock().core.busiest_topic().cloned()
    }

    /// Makes the route treat its destination as disconnected, or ends that for `None`. The route's
    /// status shows the `reason`.
    pub fn set_hold(&self, reason: Option<&'static str>) {
        self.update(|shared, now| shared.core.set_hold(reason, now));
    }

    /// Makes the route send nothing more until earlier replies of its destination are delivered, or
    /// ends that.
    pub fn set_awaits_replies(&self, awaits_replies: bool) {
        self.update(|shared, _| shared.core.controls.set_awaits_replies(awaits_replies));
    }

    /// Returns the numbers from that of the oldest message in memory or in the spool, up to that of
    /// the next message. Returns `None` while the route is paused or closed, or its spool is locked,
    /// because it may then still receive older messages.
    #[must_use]
    pub fn pending_range(&self) -> Option<std::ops::Range<u64>> {
        self.lock().core.pending_range()
    }

    /// Returns whether the route or its [input](Self::pause_input) is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.lock().core.controls.is_paused()
    }

    /// Returns whether the whole route is [paused](Self::set_paused).
    #[must_use]
    pub fn sends_nothing(&self) -> bool {
        self.lock().core.controls.send_mode() == SendMode::Paused
    }

    /// Returns whether [`retire`](Self::retire) was called.
    #[must_use]
    pub fn is_retiring(&self) -> bool {
        self.lock().core.controls.is_retiring()
    }

    /// Returns whether the route is closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.lock().core.controls.is_closed()
    }

    /// Returns whether the route is closed and has finished its writes, so that another engine may
    /// take over its store.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        let shared = self.lock();
        shared.core.controls.is_closed()
            && shared.core.calls.is_flushed()
            && !shared.has_store_calls
    }

    /// Returns whether an undeliverable message has halted the route.
    #[must_use]
    pub fn is_halted(&self) -> bool {
        self.lock().core.controls.is_halted()
    }

    /// Resumes a halted route, and retries the message that halted it.
    pub fn resume(&self) {
        self.update(|shared, now| shared.core.resume(now));
    }

    /// Records that the caller has deleted rows from the spool of a closed or
    /// [unloaded](SpoolLock::unload) route. They are counted as filtered.
    pub fn forget_spooled(&self, messages: u64, payload_bytes: u64) {
        self.lock().core.forget_spooled(messages, payload_bytes);
    }

    /// Limits the number of messages in memory below the configured buffer, or lifts the limit.
    pub fn set_memory_limit(&self, messages: Option<usize>) {
        self.update(|shared, _| shared.core.shares.set_memory_limit(messages));
    }

    /// Passes each message in memory to `correct`, which may change its times.
    pub fn correct_times(&self, correct: impl Fn(&mut Envelope)) {
        self.update(|shared, _| shared.core.correct_times(&correct));
    }

    /// [Suspends](SourceHandle::is_suspended) the sources for good. Unlike a paused route, this one
    /// delivers its spool and admits the messages that still arrive.
    pub fn retire(&self) {
        self.update(|shared, _| shared.core.controls.retire());
    }

    /// Returns the number of messages that wait in the route or its spool. A message in flight
    /// counts only if the gateway alone is responsible for it, so that a route that keeps up with
    /// its clients has none.
    #[must_use]
    pub fn undelivered(&self) -> u64 {
        self.lock().core.undelivered()
    }

    /// Prepares for closing. The route [flushes](Self::flush), stops reading its spool, and writes to
    /// it the undelivered at-least-once messages that their sources would not send again.
    pub fn drain(&self) {
        self.update(|shared, _| shared.core.controls.drain());
    }

    /// Like [`drain`](Self::drain), for the end of the process. The route also stores the
    /// at-most-once messages that it cannot admit. Call [`start_storing`](Self::start_storing)
    /// before closing.
    pub fn stop(&self) {
        self.update(|shared, _| shared.core.controls.stop());
    }

    /// Stops sending for good, and writes to the spool every message that closing would lose. Other
    /// messages that have not been admitted return to their sources.
    pub fn start_storing(&self) {
        self.update(|shared, _| shared.core.controls.start_storing());
    }

    /// Waits until no message waits to be written to the store.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn stored(&self) {
        while self.lock().core.has_unwritten() {
            sleep(FINISHED_POLL).await;
        }
    }

    /// Sends the messages that wait for the end of their topic's interval, or for a fuller batch.
    /// The sink sends batches at once until another configuration is activated.
    pub fn flush(&self) {
        self.update(|shared, now| shared.core.flush(now));
    }

    /// Closes the route. Spooled messages stay on disk, and the others return to their sources.
    /// Activating a configuration opens it again.
    pub fn close(&self) {
        self.update(Shared::close);
    }

    /// Takes the values that a [closed](Self::close) route with `report` has delivered last. Returns
    /// `None` if it has none, or is open.
    #[must_use]
    pub fn take_reported_values(&self) -> Option<ReportedValues> {
        let mut shared = self.lock();
        if !shared.core.controls.is_closed() {
            return None;
        }
        shared.core.reports.take_values()
    }

    /// Continues with the [values](Self::take_reported_values) of an earlier process. Call this
    /// before the first configuration is activated.
    pub fn restore_reported_values(&self, values: ReportedValues) {
        self.lock().core.reports.restore(values);
    }

    /// Returns the number of messages that are neither finished nor queued with a copy in the
    /// spool.
    #[must_use]
    pub fn unfinished(&self) -> usize {
        self.lock().core.unfinished()
    }

    /// Waits until there are no [`unfinished`](Self::unfinished) messages.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn finished(&self) {
        while self.unfinished() > 0 {
            sleep(FINISHED_POLL).await;
        }
    }

    /// Counts a message that was dropped or rejected before it reached a [`SourceHandle`].
    pub fn discard(&self, topic: &[u8], payload_bytes: usize, outcome: &Outcome) {
        self.discard_many(topic, 1, payload_bytes, outcome);
    }

    /// Like [`discard`](Self::discard), for `messages` messages with `bytes` of payload in total.
    fn discard_many(&self, topic: &[u8], messages: usize, bytes: usize, outcome: &Outcome) {
        let now = Instant::now();
        self.lock()
            .core
            .discard(topic, messages, bytes, outcome, now);
    }

    /// Returns the route's counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.lock().core.counters()
    }

    /// Returns the times from receiving a message to acknowledging it.
    #[must_use]
    pub fn latency(&self) -> LatencyCounts {
        self.lock().core.activity.latency.counts.clone()
    }

    /// Returns the times that the sink took to complete a delivery.
    #[must_use]
    pub fn attempt_time(&self) -> LatencyCounts {
        self.lock().core.activity.attempt_time.counts.clone()
    }

    /// Returns the route's state and the reason for it.
    #[must_use]
    pub fn status(&self, now: Instant) -> Status {
        let shared = self.lock();
        let mut status = shared.core.snapshot(&shared.source_state, now).status();
        if shared.is_paused_for_reload {
            status.reason = Some("waiting for a removed route to deliver its messages".into());
        } else if shared.core.controls.is_spool_locked() {
            status.state = RouteState::Paused;
            status.reason = Some("taking over the stored messages of another route".into());
        }
        status
    }

    /// Returns whether the source has [reported](SourceHandle::set_volatile) that it misses
    /// messages while it is disconnected.
    #[must_use]
    pub fn is_source_volatile(&self) -> bool {
        let shared = self.lock();
        shared.volatile_epoch == Some(shared.core.epoch)
    }

    /// Returns the number of messages that wait at the source, if it has
    /// [reported](SourceHandle::set_lag) that.
    #[must_use]
    pub fn source_lag(&self) -> Option<u64> {
        self.lock().core.activity.lag().map(|lag| lag.messages)
    }

    /// Returns the losses that the source has [reported](SourceHandle::report_gap), if any.
    #[must_use]
    pub fn gaps(&self) -> Option<Gaps> {
        self.lock().gaps.clone()
    }

    /// Returns the source's [report](SourceHandle::set_recreated) that it has created its queue
    /// again.
    #[must_use]
    pub fn recreated_source(&self) -> Option<Reason> {
        let shared = self.lock();
        let (epoch, reason) = shared.recreated.as_ref()?;
        (*epoch == shared.core.epoch).then(|| reason.clone())
    }

    /// Returns the error with which the route is failing or broken, even if
    /// [`status`](Self::status) shows another problem.
    #[must_use]
    pub fn failure(&self, now: Instant) -> Option<Reason> {
        let shared = self.lock();
        if shared.core.controls.is_paused() {
            return None;
        }
        let problems = shared.core.snapshot(&shared.source_state, now).problems();
        let needs_operator =
            |problem: &Status| matches!(problem.state, RouteState::Failing | RouteState::Broken);
        problems.into_iter().find(needs_operator)?.reason
    }

    /// Returns when the oldest message in memory or in the spool arrived.
    #[must_use]
    pub fn oldest(&self) -> Option<Instant> {
        self.lock().core.oldest()
    }

    /// Returns the number of sources that wait for buffer space.
    #[must_use]
    pub fn blocked_sources(&self) -> usize {
        self.lock().core.sources.blocked_count()
    }

    /// Returns whether the sink is connected to its destination.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.lock().core.is_connected()
    }

    /// Updates a cached filter, and returns whether it has changed.
    pub(crate) fn refresh_filter(&self, cached: &mut (u64, Option<Arc<dyn RouteFilter>>)) -> bool {
        let version = self.0.filter_version.load(Atomic::Acquire);
        let is_stale = cached.0 != version;
        if is_stale {
            *cached = (version, self.lock().filter.clone());
        }
        is_stale
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.shared.lock()
    }

    /// Changes the state machine, and wakes the tasks that then have something to do.
    ///
    /// If `change` panics, the messages in memory return to their sources or to the spool, the
    /// route starts again, and the result is `None`.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Shared, Instant) -> T) -> Option<T> {
        self.update_locked(self.lock(), change)
    }

    fn update_locked<T>(
        &self,
        mut shared: MutexGuard<'_, Shared>,
        change: impl FnOnce(&mut Shared, Instant) -> T,
    ) -> Option<T> {
        let now = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(|| {
            let result = change(&mut shared, now);
            shared.core.settle(now);
            result
        }));
        self.finish_update(shared, result.is_err(), now);
        result.ok()
    }

    /// Closes the route after a panic, and wakes its tasks. Unlike `update`, this is not generic,
    /// so it is compiled only once.
    fn finish_update(&self, mut shared: MutexGuard<'_, Shared>, panicked: bool, now: Instant) {
        if panicked {
            error!(code = "RTE015", route = %self.0.id,
                "route engine panicked, restarting the route");
            shared.core.close(true, now);
        }
        let send_mode = shared.core.controls.send_mode();
        if std::mem::replace(&mut shared.send_mode, send_mode) != send_mode {
            self.0.send_modes.send_replace(send_mode);
        }
        let wakers = shared.take_wakers(now);
        drop(shared);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Engine").field(&self.0.id).finish()
    }
}

/// The source and sink of one configuration of a route. Clones refer to the same ends.
#[derive(Debug, Clone)]
pub struct RouteEnds(Arc<Epoch>);

#[derive(Debug)]
struct Epoch {
    engine: Engine,
    number: u64,
    settings: RouteSettings,
    sink_taken: AtomicBool,
    state_reported: AtomicBool,
    /// The connection states that the adapters reported. They apply only while this configuration
    /// is active.
    states: Mutex<(ConnectionState, SinkState)>,
}

/// One end of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The end that produces messages.
    Source,
    /// The end that consumes messages.
    Sink,
}

impl RouteEnds {
    /// Returns the route's engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.0.engine
    }

    /// Returns a new handle for a source.
    #[must_use]
    pub fn source(&self) -> SourceHandle {
        SourceHandle::new(self.clone(), SourceOptions::default())
    }

    /// Returns a source handle for replaying messages, such as dead letters. They are admitted
    /// even while the route is paused or its dead-letter store is full. Those that the handle
    /// [rejects](SourceHandle::reject) have passed the filter before, and skip it.
    #[must_use]
    pub fn replay_source(&self) -> SourceHandle {
        let options = SourceOptions {
            replay: true,
            ..SourceOptions::default()
        };
        SourceHandle::new(self.clone(), options)
    }

    /// Returns the handle for the sink, or `None` if it was already taken.
    #[must_use]
    pub fn sink(&self) -> Option<SinkHandle> {
        let taken = self.0.sink_taken.swap(true, Atomic::Relaxed);
        (!taken).then(|| SinkHandle::new(self.clone()))
    }

    /// Makes this the route's configuration. The previous sink receives no more messages.
    pub fn activate(&self) {
        let engine = self.engine();
        let settings = &self.0.settings;
        let requests = settings
            .requests
            .map(|limits| (request::service(engine, settings, limits), limits));
        let states = self.0.states.lock();
        let sinks = engine.update(|shared, now| {
            shared.requests = requests;
            if std::mem::take(&mut shared.is_paused_for_reload) {
                shared.core.controls.set_pause(Pause::Nothing);
            }
            shared.source_state = (states.0.clone(), now);
            let sink = states.1.clone();
            shared
                .core
                .reconfigure(self.epoch(), settings.clone(), sink, now);
            let previous = shared.sink.take().map(|(waker, _)| waker);
            [previous, shared.next_sink.take()]
        });
        sinks.into_iter().flatten().flatten().for_each(Waker::wake);
    }

    /// Returns whether this is the route's latest activated configuration.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.engine().lock().core.epoch == self.epoch()
    }

    /// [Pauses the route's input](Engine::pause_input) until another configuration is activated.
    pub fn suspend(&self) {
        self.engine().update(|shared, _| {
            if shared.core.epoch == self.epoch() && !shared.core.controls.is_paused() {
                shared.core.controls.set_pause(Pause::Input);
                shared.is_paused_for_reload = true;
            }
        });
    }

    /// Closes the route, unless another configuration has been activated since.
    pub fn close(&self) {
        self.engine().update(|shared, now| {
            if shared.core.epoch == self.epoch() {
                shared.close(now);
            }
        });
    }

    /// Sets the connection state of the source or the sink, like `set_state` on its handle.
    pub fn set_state(&self, end: End, state: ConnectionState) {
        self.0.state_reported.store(true, Atomic::Relaxed);
        if end == End::Sink {
            return self.edit_sink(|sink| sink.connection = state);
        }
        let mut states = self.0.states.lock();
        let was_connected = states.0 == ConnectionState::Connected;
        states.0 = state.clone();
        let mut shared = self.engine().lock();
        if shared.core.epoch == self.epoch() {
            shared.source_state.0 = state;
            if was_connected {
                shared.source_state.1 = Instant::now();
            }
        }
    }

    /// Returns the state of an end's connection.
    #[must_use]
    pub fn state(&self, end: End) -> ConnectionState {
        match end {
            End::Source => self.0.states.lock().0.clone(),
            End::Sink => self.0.states.lock().1.connection.clone(),
        }
    }

    /// Returns whether the state of either end has been set.
    #[must_use]
    pub fn has_reported_state(&self) -> bool {
        self.0.state_reported.load(Atomic::Relaxed)
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.0.number
    }

    pub(crate) fn edit_sink(&self, edit: impl FnOnce(&mut SinkState)) {
        let mut states = self.0.states.lock();
        let before = states.1.clone();
        edit(&mut states.1);
        if states.1 != before {
            self.engine().update(|shared, now| {
                if shared.core.epoch == self.epoch() {
                    shared.core.set_sink(states.1.clone(), now);
                }
            });
        }
    }

    pub(crate) fn has_ended(&self, shared: &Shared) -> bool {
        let active = shared.core.epoch;
        self.epoch() < active || (self.epoch() == active && shared.core.controls.is_closed())
    }

    pub(crate) fn poll_take(
        &self,
        cx: &Context<'_>,
        out: &mut Vec<Delivery>,
        max: usize,
    ) -> Poll<Option<usize>> {
        let mut shared = self.engine().lock();
        if self.has_ended(&shared) {
            return Poll::Ready(None);
        }
        if self.epoch() > shared.core.epoch {
            shared.next_sink = Some(cx.waker().clone());
            return Poll::Pending;
        }
        // Most polls find nothing. They change no state, so they need no clock and wake no task.
        if max == 0 || shared.core.next_queued().is_none() {
            shared.register_sink(cx.waker(), max > 0);
            return Poll::Pending;
        }
        let before = out.len();
        let polled = self.engine().update_locked(shared, |shared, now| {
            shared.core.take(out, max, now);
            if out.len() > before {
                shared.meter.count_sent(out.len() - before);
                if self.0.settings.is_interactive {
                    traffic::mark_interactive();
                }
                return Poll::Ready(Some(out.len() - before));
            }
            shared.register_sink(cx.waker(), true);
            Poll::Pending
        });
        polled.unwrap_or_else(|| {
            out.truncate(before);
            cx.waker().wake_by_ref();
            Poll::Pending
        })
    }
}
