//! An in-memory route table for adapter tests. It runs real route engines. The adapter under test
//! is a route's source or sink, and a scripted *probe* plays the other end.

use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_core::Filter;

use crate::adapter::route_table::{RouteTable, RouteTableError};
use crate::adapter::{ComponentContext, Process};
use crate::engine::{
    Completer, ConnectionState, Counters, DeadLetter, DeadLetterTarget, DeliveryId, End, Engine,
    RouteEnds, RouteSettings, RouteStore, Rows, SinkHandle, SourceHandle, SpoolContents, SpoolRow,
    StoreFuture, StoreUnavailable,
};
use crate::message::envelope::Envelope;
use crate::message::outcome::{DropCause, Outcome, Refusal};
use crate::message::route_id::RouteId;
use crate::metrics::MetricsScope;

/// A route table for tests. Clones share their routes. Adding a route needs a tokio runtime.
#[derive(Debug, Clone, Default)]
pub struct MemoryRouteTable {
    routes: Arc<Mutex<Routes>>,
    store: Arc<MemoryRouteStore>,
    process: Arc<Process>,
    metrics: MetricsScope,
}

#[derive(Debug, Default)]
struct Routes {
    /// Each route's ends, and the end that belongs to the adapter under test.
    ends: BTreeMap<RouteId, (RouteEnds, End)>,
    tasks: JoinSet<()>,
    dead_letter: Option<DeadLetterTarget>,
    max_read_bytes: Option<usize>,
    demanded_filters: BTreeMap<RouteId, Vec<Filter>>,
    without_demand: Vec<RouteId>,
    rejects_subscriptions: bool,
}

impl MemoryRouteTable {
    /// The most messages that a probe buffers. It discards the oldest first.
    pub const MAX_BUFFERED: usize = 65_536;

    /// Creates a table without routes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a context with these routes. All contexts of one table share their metrics, memory
    /// pressure and client registry.
    #[must_use]
    pub fn context(&self) -> ComponentContext {
        ComponentContext {
            process: Arc::clone(&self.process),
            metrics: self.metrics.clone(),
            ..ComponentContext::new(Arc::new(self.clone()))
        }
    }

    /// Adds a route without a probe, so that the caller can take both its source and its sink. Its
    /// spool is in memory.
    pub fn add_route(&self, route: &str, settings: RouteSettings) -> Engine {
        self.add(route, settings, End::Sink).engine().clone()
    }

    /// Adds a route from the adapter to a probe, which completes each message with `outcome`. Every
    /// outcome is reported to the source, without a retry.
    pub fn add_ingress(&self, route: &str, outcome: Outcome) -> IngressProbe {
        let ends = self.add(route, self.pass_through(usize::MAX / 2), End::Source);
        let mut sink = SinkHandle::new(ends.clone());
        let probe = IngressProbe(Arc::new(Probe {
            state: Mutex::new(ProbeState {
                default_outcome: outcome,
                script: VecDeque::new(),
                received: VecDeque::new(),
                seen: 0,
                is_holding: false,
                releases: 0,
                held: VecDeque::new(),
            }),
            arrived: Notify::new(),
            completer: sink.completer(),
            ends,
        }));
        let receiver = probe.clone();
        self.routes.lock().tasks.spawn(async move {
            let mut deliveries = Vec::new();
            while sink.recv_many(&mut deliveries, 256).await.is_some() {
                for delivery in deliveries.drain(..) {
                    receiver.receive(delivery.id, Envelope::clone(&delivery.envelope));
                }
            }
        });
        probe
    }

    /// Adds a route from a probe to the adapter, with at most `in_flight` messages at the sink.
    /// Every outcome of the sink is reported to the probe, without a retry.
    pub fn add_egress(&self, route: &str, in_flight: usize) -> EgressProbe {
        EgressProbe(self.add(route, self.pass_through(in_flight), End::Sink))
    }

    /// Sets [`RouteSettings::max_read_bytes`] for the probes that are added later.
    pub fn set_max_read_bytes(&self, bytes: usize) {
        self.routes.lock().max_read_bytes = Some(bytes);
    }

    fn pass_through(&self, max_in_flight: usize) -> RouteSettings {
        let routes = self.routes.lock();
        RouteSettings {
            pass_through: true,
            max_in_flight,
            buffer_bytes: usize::MAX / 2,
            max_read_bytes: routes
                .max_read_bytes
                .unwrap_or(RouteSettings::MAX_READ_BYTES),
            dead_letter: routes.dead_letter.unwrap_or(DeadLetterTarget::Discard),
            ..RouteSettings::default()
        }
    }

    fn add(&self, route: &str, settings: RouteSettings, end: End) -> RouteEnds {
        let store = MemoryRouteStore {
            dead_letters: Arc::clone(&self.store.dead_letters),
            ..MemoryRouteStore::default()
        };
        let engine = Engine::new(route.into(), Some(Arc::new(store)));
        let ends = engine.prepare(settings);
        ends.activate();
        let mut routes = self.routes.lock();
        routes.tasks.spawn(engine.run(CancellationToken::new()));
        routes.ends.insert(route.into(), (ends.clone(), end));
        ends
    }

    /// Removes and closes a route, as a reload does.
    pub fn remove(&self, route: &str) {
        if let Some((ends, _)) = self.routes.lock().ends.remove(&route.into()) {
            ends.close();
        }
    }

    /// Returns a route's engine.
    ///
    /// # Panics
    /// Panics if there is no such route.
    #[must_use]
    pub fn route(&self, route: &str) -> Engine {
        self.routes.lock().ends[&route.into()].0.engine().clone()
    }

    /// Returns a route's counters.
    ///
    /// # Panics
    /// Panics if there is no such route.
    #[must_use]
    pub fn counters(&self, route: &str) -> Counters {
        self.route(route).counters()
    }

    /// Returns the connection state that the adapter last reported for a route, or `None` before
    /// its first report.
    #[must_use]
    pub fn state_of(&self, route: &str) -> Option<ConnectionState> {
        let (ends, end) = self.routes.lock().ends.get(&route.into())?.clone();
        ends.has_reported_state().then(|| ends.state(end))
    }

    /// Returns the filters that the sink last passed to [`RouteTable::subscribe_on_demand`].
    #[must_use]
    pub fn demanded_filters(&self, route: &str) -> Option<Vec<String>> {
        let routes = self.routes.lock();
        let filters = routes.demanded_filters.get(&route.into())?.iter();
        Some(filters.map(|filter| filter.as_str().to_owned()).collect())
    }

    /// Sets the result of [`RouteTable::has_demand`], which is true at first.
    pub fn set_demand(&self, route: &str, has_demand: bool) {
        let mut routes = self.routes.lock();
        routes.without_demand.retain(|id| id.as_str() != route);
        routes
            .without_demand
            .extend((!has_demand).then(|| route.into()));
    }

    /// Sets whether [`RouteTable::subscribe_on_demand`] succeeds.
    pub fn accept_subscriptions(&self, accepts: bool) {
        self.routes.lock().rejects_subscriptions = !accepts;
    }

    /// Makes all routes, including later ones, store dead letters.
    pub fn store_dead_letters(&self) {
        self.set_dead_letter(DeadLetterTarget::Store);
    }

    /// Sets the dead-letter target of all routes, including later ones.
    pub fn set_dead_letter(&self, target: DeadLetterTarget) {
        let mut routes = self.routes.lock();
        routes.dead_letter = Some(target);
        for (ends, _) in routes.ends.values() {
            ends.engine().lock().core.set_dead_letter(target);
        }
    }

    /// Returns the dead letters of all routes.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<(Envelope, DropCause)> {
        let dead_letters = self.store.dead_letters().into_iter();
        let parts = |letter: DeadLetter| (Envelope::clone(&letter.envelope), letter.cause);
        dead_letters.map(parts).collect()
    }

    fn ends(&self, route: &RouteId) -> Result<RouteEnds, RouteTableError> {
        let ends = self
            .routes
            .lock()
            .ends
            .get(route)
            .map(|(ends, _)| ends.clone());
        ends.ok_or(RouteTableError::UnknownRoute)
    }
}

impl RouteTable for MemoryRouteTable {
    fn source(&self, route: &RouteId) -> Result<SourceHandle, RouteTableError> {
        Ok(self.ends(route)?.source())
    }

    fn sink(&self, route: &RouteId) -> Result<SinkHandle, RouteTableError> {
        self.ends(route)?.sink().ok_or(RouteTableError::SinkTaken)
    }

    fn has_demand(&self, route: &RouteId) -> bool {
        !self.routes.lock().without_demand.contains(route)
    }

    fn subscribe_on_demand(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        let mut routes = self.routes.lock();
        if routes.rejects_subscriptions && !filters.is_empty() {
            return Err(Refusal::LimitExceeded(None));
        }
        routes
            .demanded_filters
            .insert(route.clone(), filters.to_vec());
        Ok(())
    }
}

/// About the size of a small message's row.
const ROW_BYTES: u64 = 128;

/// A [`RouteStore`] in memory.
#[derive(Debug, Default)]
pub struct MemoryRouteStore {
    rows: Mutex<BTreeMap<u64, Arc<Envelope>>>,
    dead_letters: Arc<Mutex<Vec<DeadLetter>>>,
    is_full: AtomicBool,
    max_rows: Mutex<Option<usize>>,
}

impl MemoryRouteStore {
    /// Returns the dead letters.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<DeadLetter> {
        self.dead_letters.lock().clone()
    }

    /// Makes writes fail, or succeed again.
    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Limits the rows of the spool.
    pub fn set_max_rows(&self, max: usize) {
        *self.max_rows.lock() = Some(max);
    }

    fn write(&self, write: impl FnOnce()) -> StoreFuture<'_, ()> {
        let has_space = !self.is_full.load(Ordering::Relaxed);
        Box::pin(ready(has_space.then(write).ok_or(StoreUnavailable)))
    }
}

impl RouteStore for MemoryRouteStore {
    fn recovered(&self) -> SpoolContents {
        let rows = self.rows.lock();
        let bounds = rows.keys().next().zip(rows.keys().next_back());
        let adopted = rows.values().filter(|row| row.is_kept_while_room());
        SpoolContents {
            range: bounds.map_or(0..0, |(first, last)| *first..last + 1),
            messages: rows.len() as u64,
            bytes: rows.values().map(|row| row.payload.len() as u64).sum(),
            adopted_bytes: adopted.count() as u64 * ROW_BYTES,
        }
    }

    fn share_for_adopted(&self, held: u64) -> u64 {
        let rows = self.rows.lock().len();
        let max_rows = *self.max_rows.lock();
        max_rows.map_or(u64::MAX, |max| {
            let free = max.saturating_sub(rows) as u64 * ROW_BYTES;
            held.midpoint(free)
        })
    }

    fn append(&self, rows: Vec<(u64, Arc<Envelope>)>) -> StoreFuture<'_, ()> {
        let needed = self.rows.lock().len() + rows.len();
        if self.max_rows.lock().is_some_and(|max| needed > max) {
            return Box::pin(ready(Err(StoreUnavailable)));
        }
        self.write(|| self.rows.lock().extend(rows))
    }

    fn read(&self, selection: Rows, max_bytes: usize) -> StoreFuture<'_, Vec<SpoolRow>> {
        let rows = self.rows.lock();
        let found: Vec<_> = match selection {
            Rows::Range(range, limit) => rows.range(range).take(limit).collect(),
            Rows::List(seqs) => seqs
                .iter()
                .filter_map(|seq| rows.get_key_value(seq))
                .collect(),
        };
        let mut bytes = 0;
        let found = found.into_iter().take_while(|(_, envelope)| {
            let has_room = bytes < max_bytes;
            bytes += envelope.payload.len();
            has_room
        });
        let found = found.map(|(seq, envelope)| SpoolRow {
            seq: *seq,
            envelope: Some(Envelope::clone(envelope)),
        });
        Box::pin(ready(Ok(found.collect())))
    }

    fn remove(&self, seqs: Vec<u64>) -> StoreFuture<'_, ()> {
        let mut rows = self.rows.lock();
        for seq in seqs {
            rows.remove(&seq);
        }
        Box::pin(ready(Ok(())))
    }

    fn dead_letter(&self, letter: DeadLetter) -> StoreFuture<'_, ()> {
        self.write(|| self.dead_letters.lock().push(letter))
    }
}

/// The scripted sink of a route. Clones refer to the same probe.
#[derive(Debug, Clone)]
pub struct IngressProbe(Arc<Probe>);

#[derive(Debug)]
struct Probe {
    state: Mutex<ProbeState>,
    arrived: Notify,
    completer: Completer,
    ends: RouteEnds,
}

#[derive(Debug)]
struct ProbeState {
    default_outcome: Outcome,
    script: VecDeque<Outcome>,
    received: VecDeque<Envelope>,
    seen: u64,
    is_holding: bool,
    /// The number of future messages that `release` has already released.
    releases: usize,
    held: VecDeque<(DeliveryId, Outcome)>,
}

impl IngressProbe {
    /// Sets the outcome for messages after the scripted ones.
    pub fn set_outcome(&self, outcome: Outcome) {
        self.0.state.lock().default_outcome = outcome;
    }

    /// Scripts the outcome of one more message.
    pub fn then(&self, outcome: Outcome) -> &Self {
        self.0.state.lock().script.push_back(outcome);
        self
    }

    /// Stops admitting messages, which stay in the source's backlog.
    pub fn stall(&self) {
        self.route().set_memory_limit(Some(0));
    }

    /// Admits messages again.
    pub fn resume(&self) {
        self.route().set_memory_limit(None);
    }

    /// Pauses or resumes the route.
    pub fn pause(&self, paused: bool) {
        self.route().set_paused(paused);
    }

    /// Holds received messages without completing them until they are released.
    pub fn hold(&self) {
        self.0.state.lock().is_holding = true;
    }

    /// Completes the next `messages` held messages, including ones that have not arrived yet.
    pub fn release(&self, messages: usize) {
        let mut state = self.0.state.lock();
        state.releases += messages;
        let count = state.releases.min(state.held.len());
        state.releases -= count;
        self.0.completer.complete(state.held.drain(..count));
    }

    /// Completes all held messages and stops holding new ones.
    pub fn release_all(&self) {
        let mut state = self.0.state.lock();
        state.is_holding = false;
        self.0.completer.complete(state.held.drain(..));
    }

    /// Returns the number of held messages.
    #[must_use]
    pub fn held(&self) -> usize {
        self.0.state.lock().held.len()
    }

    /// Waits for the next message.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&self) -> Envelope {
        loop {
            let arrived = self.0.arrived.notified();
            if let Some(envelope) = self.try_next() {
                return envelope;
            }
            arrived.await;
        }
    }

    /// Returns the next message, if one has arrived.
    #[must_use]
    pub fn try_next(&self) -> Option<Envelope> {
        self.0.state.lock().received.pop_front()
    }

    /// Returns the number of messages that have arrived.
    #[must_use]
    pub fn seen(&self) -> u64 {
        self.0.state.lock().seen
    }

    /// Closes the route.
    pub fn close(&self) {
        self.0.ends.close();
    }

    /// Returns the route's engine.
    #[must_use]
    pub fn route(&self) -> Engine {
        self.0.ends.engine().clone()
    }

    /// Sets the state of the sink's connection.
    pub fn set_state(&self, state: ConnectionState) {
        self.0.completer.set_state(state);
    }

    fn receive(&self, id: DeliveryId, envelope: Envelope) {
        let mut state = self.0.state.lock();
        state.seen += 1;
        if state.received.len() >= MemoryRouteTable::MAX_BUFFERED {
            state.received.pop_front();
        }
        state.received.push_back(envelope);
        let outcome = state.script.pop_front();
        let outcome = outcome.unwrap_or_else(|| state.default_outcome.clone());
        if state.is_holding {
            state.held.push_back((id, outcome));
            drop(state);
            self.release(0);
        } else {
            self.0.completer.complete([(id, outcome)]);
        }
        self.0.arrived.notify_one();
    }
}

/// The scripted source of a route.
#[derive(Debug, Clone)]
pub struct EgressProbe(RouteEnds);

impl EgressProbe {
    /// Sends a message at once, and returns a future for its outcome.
    pub fn push(&self, envelope: Envelope) -> PendingOutcome {
        self.send(envelope, None)
    }

    /// Sends a request that times out at `deadline`, and returns a future for its outcome.
    pub fn request(&self, envelope: Envelope, deadline: Instant) -> PendingOutcome {
        self.send(envelope, Some(deadline))
    }

    /// Returns the route's engine.
    #[must_use]
    pub fn route(&self) -> Engine {
        self.0.engine().clone()
    }

    fn send(&self, envelope: Envelope, deadline: Option<Instant>) -> PendingOutcome {
        let mut source = self.0.source();
        source.prepare();
        let mut message = source.filter(Some(0), envelope.into(), true);
        if deadline.is_some() {
            Arc::make_mut(&mut message.envelope).deliver_by = deadline;
        }
        source.enqueue(message);
        let mut acks = Vec::new();
        let _: Poll<()> = source.poll_acks(&mut Context::from_waker(Waker::noop()), &mut acks);
        PendingOutcome { source, acks }
    }
}

/// The outcome of a message that an [`EgressProbe`] sent. Dropping it does not cancel the message.
#[derive(Debug)]
pub struct PendingOutcome {
    source: SourceHandle,
    acks: Vec<crate::Ack>,
}

impl Future for PendingOutcome {
    type Output = Outcome;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let Self { source, acks } = self.get_mut();
        loop {
            if let Some(ack) = acks.pop() {
                return Poll::Ready(ack.outcome);
            }
            std::task::ready!(source.poll_acks(cx, acks));
        }
    }
}
