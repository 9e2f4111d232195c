//! A running route: its engine, its storage and its current configuration.
//!
//! [`RouteShared`] lives until the route is removed and has no messages left. A reload that changes
//! the route creates a new [`RouteHandle`] for the same `RouteShared`, so the route keeps its
//! messages and counters.

pub(crate) mod destination;
mod last_values;
mod orphan;
mod owned_state;
pub(crate) mod registry;
mod replay;
mod replies;
pub mod rules;
pub(crate) mod saved_values;
mod spool_move;
pub(crate) mod summary;
pub(crate) mod tap;
#[cfg(test)]
pub(crate) mod tests;
mod timer;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_core::Filter;
use weida_engine::access::acl::{AclRule, StoredPublish};
use weida_engine::adapter::pressure::PressureLevel;
use weida_engine::adapter::{
    AnyAdapter, AnyEnd, DeliveryReports, FanOut, GraphNode, OwnPath, RouteStats, TopicDrops,
    Upstream,
};
use weida_engine::engine::{
    Call, End, Overflow, Parts, RouteEnds, RouteFilter, RouteStore, Span, Status,
};
use weida_engine::message::reserved::QUEUE_HEADER;
use weida_engine::metrics::{LossCause, LossCounts, RouteState};
use weida_engine::{
    ConnectionState, DropCause, Engine, Envelope, GatewayId, Outcome, Reason, Refusal, RouteId,
    Topic,
};
use weida_expr::Pipeline;

use self::destination::Destination;
use self::last_values::LastValues;
pub(crate) use self::orphan::{Orphan, OrphanError};
pub(crate) use self::owned_state::OwnedState;
use self::replay::Replay;
pub(crate) use self::replay::{NewerValues, ReplayCounts};
use self::replies::{ReplyRoute, ReplyWindow};
use self::rules::{Neighbors, RouteRules};
use self::spool_move::SpoolMove;
use self::summary::{EndPeriods, SummaryEnds, SummaryRules};
use self::tap::{RouteTaps, Selector, Tap};
use self::timer::Timer;
use crate::config::RouteConfig;
use crate::plan::graph::{Edge, Graph};
use crate::storage::{
    DeadLetterQueue, KeyedRoute, Persistence, RouteStorage, StorageSettings, TotalsStore, Unindexed,
};
use crate::telemetry::traces::{RouteTracer, Tracer};

/// Maximum number of queued replays per route, and of queued moves.
const MAX_REPLAYS: usize = 16;

/// The parts of a route that are kept across reloads.
#[derive(Debug)]
pub struct RouteShared {
    pub(crate) engine: Engine,
    storage: Option<Arc<RouteStorage>>,
    stats: Arc<RouteStats>,
    /// The losses that [`take_losses`](Self::take_losses) has returned.
    taken_losses: parking_lot::Mutex<LossCounts>,
    taps: Arc<RouteTaps>,
    pub(crate) ends: ArcSwapOption<RouteEnds>,
    timer: watch::Sender<Option<Timer>>,
    reply_route: ArcSwapOption<ReplyRoute>,
    reply_window: watch::Sender<Option<ReplyWindow>>,
    calls: Mutex<mpsc::UnboundedReceiver<Call>>,
    last_values: parking_lot::Mutex<Option<Arc<LastValues>>>,
    summary: watch::Sender<Option<SummaryEnds>>,
    pending_summaries: Arc<AtomicUsize>,
    summary_commands: (
        mpsc::Sender<summary::Command>,
        Mutex<mpsc::Receiver<summary::Command>>,
    ),
    replays: (mpsc::Sender<Replay>, Mutex<mpsc::Receiver<Replay>>),
    pub(crate) moves: (mpsc::Sender<SpoolMove>, Mutex<mpsc::Receiver<SpoolMove>>),
    /// Whether the route has not started yet, or was removed and has drained.
    is_stopped: AtomicBool,
    /// Held by the route's [`Orphan`], and during a move to the route.
    orphan_lock: Arc<Mutex<()>>,
    /// Cancelled when the registry has forgotten the route. Ends its tasks.
    released: CancellationToken,
}

impl RouteShared {
    pub(crate) fn new(id: &RouteId, persistence: Option<&Persistence>) -> Arc<Self> {
        let storage = persistence.map(|persistence| persistence.route(id));
        let store = storage.clone().map(|store| store as Arc<dyn RouteStore>);
        let (replays, replay_rx) = mpsc::channel(MAX_REPLAYS);
        let (moves, move_rx) = mpsc::channel(MAX_REPLAYS);
        let (summary_commands, summary_rx) = mpsc::channel(1);
        let engine = Engine::new(id.clone(), store);
        Arc::new(Self {
            calls: Mutex::new(engine.calls()),
            engine,
            storage,
            stats: Arc::default(),
            taken_losses: parking_lot::Mutex::default(),
            taps: Arc::default(),
            ends: ArcSwapOption::empty(),
            timer: watch::Sender::new(None),
            reply_route: ArcSwapOption::empty(),
            reply_window: watch::Sender::new(None),
            last_values: parking_lot::Mutex::default(),
            summary: watch::Sender::new(None),
            pending_summaries: Arc::default(),
            summary_commands: (summary_commands, Mutex::new(summary_rx)),
            replays: (replays, Mutex::new(replay_rx)),
            moves: (moves, Mutex::new(move_rx)),
            is_stopped: AtomicBool::new(true),
            orphan_lock: Arc::default(),
            released: CancellationToken::new(),
        })
    }

    /// Returns the messages that the route has lost since it started.
    pub(crate) fn losses(&self) -> LossCounts {
        let mut losses = self.engine.counters().lost;
        losses.add(DropCause::QueueFull, self.stats.lost_copies());
        if let Some(storage) = &self.storage {
            let evicted = storage.dead_letters().evicted();
            losses.add(LossCause::DeadLetterEvicted, evicted);
        }
        losses
    }

    /// Returns the messages that the route has lost since the previous call.
    pub(crate) fn take_losses(&self) -> LossCounts {
        let losses = self.losses();
        let taken = std::mem::replace(&mut *self.taken_losses.lock(), losses);
        losses.since(&taken)
    }

    /// Returns the number of spooled messages and dead letters.
    pub(crate) fn stored_messages(&self) -> u64 {
        let dead_letters = self
            .storage
            .as_ref()
            .map_or(0, |storage| storage.dead_letters().size().0);
        self.engine.counters().spooled + dead_letters as u64
    }

    /// Returns whether the route has stopped, has nothing in the store, and is not part of a move.
    fn is_unused(&self) -> bool {
        let is_needed =
            |storage: &RouteStorage| storage.moves().involves(self.engine.id().as_str());
        self.is_stopped()
            && self.engine.has_ended()
            && !self.storage.as_deref().is_some_and(is_needed)
            && self.orphan_lock.try_lock().is_ok()
            && self.stored_messages() == 0
    }

    /// Ends the tasks of an [unused](Self::is_unused) route.
    fn release(&self) {
        self.released.cancel();
        // The engine reports the size only when it runs, and a move does not wake it.
        if let Some(storage) = &self.storage {
            storage.set_spooled_bytes(0);
        }
    }

    /// Runs the route's background work until `stop`, or until the route is released. The engine
    /// closes when `close_routes` or `stop` is cancelled.
    pub(crate) async fn run(
        self: Arc<Self>,
        close_routes: CancellationToken,
        stop: CancellationToken,
    ) {
        let close = async {
            let _: Option<()> = stop.run_until_cancelled(close_routes.cancelled()).await;
            self.engine.close();
        };
        let maintenance = async {
            let Some(storage) = &self.storage else { return };
            let moves = close_routes.run_until_cancelled(self.run_moves(storage));
            tokio::join!(self.run_replays(storage), moves);
        };
        let engine = self.engine.clone();
        let maintenance = stop.run_until_cancelled(maintenance);
        let own_ends = stop.run_until_cancelled(async {
            let mut calls = self.calls.lock().await;
            let mut summary_commands = self.summary_commands.1.lock().await;
            tokio::join!(
                timer::run(self.timer.subscribe()),
                summary::run(self.summary.subscribe(), &mut summary_commands),
                replies::forward(
                    &self.engine,
                    &mut calls,
                    &self.reply_route,
                    self.reply_window.subscribe()
                ),
            )
        });
        let values = async {
            if let Some(storage) = &self.storage {
                let dead_letters = storage.dead_letters();
                dead_letters.maintain_values(&self.engine, &stop).await;
            }
        };
        let run = async {
            tokio::join!(biased; close, engine.run(stop.clone()), maintenance, own_ends, values)
        };
        self.released.run_until_cancelled(Box::pin(run)).await;
    }

    async fn run_replays(&self, storage: &RouteStorage) {
        let mut replays = self.replays.1.lock().await;
        while let Some(replay) = replays.recv().await {
            if let Some(ends) = self.ends.load_full() {
                Box::pin(replay.run(storage, &ends)).await;
            }
        }
    }
}

/// One configuration of a route, with the source and sink handles that belong to it.
#[derive(Debug)]
pub struct RouteHandle {
    config: RouteConfig,
    shared: Arc<RouteShared>,
    ends: RouteEnds,
    fan_out: OnceLock<Weak<dyn FanOut>>,
    upstream: OnceLock<Weak<dyn Upstream>>,
}

#[derive(Debug)]
struct RuleFilter {
    rules: RouteRules,
    /// The outer sources of the route's messages.
    sources: Arc<[AnyEnd]>,
    /// All adapters, for a stored message from another source.
    adapters: Vec<AnyAdapter>,
    /// The ACL rules with a `deny_publish`. Empty if the route keeps names.
    deny_rules: Arc<[AclRule]>,
    /// The kind of path that the route reads, if any.
    own_path: Option<OwnPath>,
    carries_replies: bool,
    /// The weida address to which the route sends, if any.
    weida_address: Option<String>,
    route_tracer: RouteTracer,
    destination: Arc<Destination>,
    taps: Arc<RouteTaps>,
}

impl RuleFilter {
    /// Applies `deny_publish` to a destination name that the listener has not seen.
    fn check_deny_rules(&self, envelope: &Envelope) -> Result<(), (Outcome, Reason)> {
        if self.deny_rules.is_empty() {
            return Ok(());
        }
        let Some(session) = &envelope.session else {
            return Ok(());
        };
        let publish = StoredPublish {
            rules: &self.deny_rules,
            route: &self.destination.route,
            envelope,
        };
        let is_allowed_at = |source: &AnyEnd| (source.adapter.may_replay)(Some(source), publish);
        let is_origin = |source: &&AnyEnd| source.instance == session.listener;
        let mut origins = self.sources.iter().filter(is_origin).peekable();
        let is_allowed = if origins.peek().is_some() {
            origins.all(is_allowed_at)
        } else {
            // The listener of a stored message has been renamed, or no longer leads to this route. Its
            // session names the protocol without a version.
            let adapters = self.adapters.iter();
            let mut of_sender =
                adapters.filter(|adapter| adapter.protocol.starts_with(session.adapter));
            self.sources.iter().all(is_allowed_at)
                && of_sender.all(|adapter| (adapter.may_replay)(None, publish))
        };
        if is_allowed {
            return Ok(());
        }
        let reason = "`deny_publish` denies the destination name to the message's sender; a rule \
                      for a claim that was not stored with the message applies too";
        Err((Outcome::Refused(Refusal::NotAuthorized), reason.into()))
    }
}

impl RouteFilter for RuleFilter {
    fn apply(
        &self,
        envelope: &mut Envelope,
        stored_by: Option<&RouteId>,
    ) -> Result<(), (Outcome, Reason)> {
        let now = envelope.received_at;
        if let Some(route) = stored_by {
            // A queue's dead letter returns as it was, whichever route has filled the queue.
            let queue = envelope.headers.get(QUEUE_HEADER);
            if let Some((queue, address)) = queue.zip(self.weida_address.as_deref())
                && is_queue_of(address, queue)
            {
                rules::exempt_from_report(envelope);
                return Ok(());
            }
            self.rules.remove_mark(route, envelope);
            self.check_deny_rules(envelope)?;
            return self.rules.apply_again(envelope, now);
        }
        // The listener has seen only the whole message, and only the first route that it takes.
        let is_new_name = envelope.is_part || self.own_path.is_some() || self.carries_replies;
        if is_new_name
            && !Pipeline::is_excluded_part(envelope)
            && let Err(denial) = self.check_deny_rules(envelope)
        {
            // A direct route would never have seen the message, so the reader does not fail.
            if !envelope.is_part && self.own_path == Some(OwnPath::Published) {
                return Err((Outcome::Filtered, denial.1));
            }
            return Err(denial);
        }
        self.rules.apply(envelope, now)
    }

    fn splits(&self) -> bool {
        self.rules.splits()
    }

    fn split(&self, envelope: &Envelope, is_replay: bool) -> Option<Parts> {
        let parts = self.rules.split(envelope, is_replay, None)?;
        Some(parts)
    }

    fn steps_on_thread(&self) -> u64 {
        weida_expr::steps_on_thread()
    }

    fn start_span(&self, envelope: &mut Envelope) -> Option<Box<dyn Span>> {
        let span = self.route_tracer.start_spans(envelope);
        self.taps.observe(&self.destination, envelope, span)
    }
}

impl RouteHandle {
    /// Prepares a configuration of a route. Nothing changes until it is activated.
    pub(crate) fn new(config: RouteConfig, shared: Arc<RouteShared>) -> Arc<Self> {
        let storage = shared.storage.as_deref();
        let mut settings = config.settings.clone();
        settings.can_spool =
            storage.is_some_and(RouteStorage::is_durable) && settings.tick_period.is_none();
        let ends = shared.engine.prepare(settings);
        for (end, reason) in [
            (End::Source, config.source.texts.initial_status),
            (End::Sink, config.sink.texts.initial_status),
        ] {
            if let Some(reason) = reason {
                ends.set_state(end, ConnectionState::Reconnecting(reason.into()));
            }
        }
        Arc::new(Self {
            config,
            shared,
            ends,
            fan_out: OnceLock::new(),
            upstream: OnceLock::new(),
        })
    }

    /// Creates an active route that is not connected to any adapter.
    #[must_use]
    pub fn detached(
        config: RouteConfig,
        gateway_id: GatewayId,
        persistence: Option<&Persistence>,
    ) -> Arc<Self> {
        let shared = RouteShared::new(&config.route.id, persistence);
        let route = Self::new(config, shared);
        let neighbors = Neighbors::new(&[], gateway_id);
        route.update_dependent_state(&neighbors, &Arc::default(), &[], &Arc::default(), None);
        route.ends.activate();
        route
    }

    /// Updates the state that depends on the other routes, such as loop detection and the route that
    /// carries this route's dead letters, and on the ACL rules that have a `deny_publish`.
    pub(crate) fn update_dependent_state(
        &self,
        neighbors: &Neighbors<'_>,
        deny_rules: &Arc<[AclRule]>,
        adapters: &[AnyAdapter],
        tracer: &Arc<Tracer>,
        dead_letter_route: Option<&Self>,
    ) {
        let shared = &self.shared;
        let config = &self.config;
        let mut rules = RouteRules::among(config, neighbors, Arc::clone(&shared.stats));
        rules.share_last_values(&mut shared.last_values.lock());
        shared.ends.store(Some(Arc::new(self.ends.clone())));
        let route_tracer = RouteTracer::new(tracer, config);
        // The operator has chosen where dead letters go, whatever their senders may publish.
        let may_rename = !config.route.keeps_names() && !config.carries_dead_letters();
        shared.engine.set_name(self.name().clone());
        shared.engine.set_filter(Arc::new(RuleFilter {
            rules,
            sources: neighbors.sources(config),
            adapters: adapters.to_vec(),
            deny_rules: if may_rename {
                Arc::clone(deny_rules)
            } else {
                Arc::default()
            },
            own_path: config.source.own_path,
            carries_replies: config.replies_of().is_some(),
            weida_address: config.weida_address.clone(),
            route_tracer,
            destination: Arc::new(Destination::new(config)),
            taps: Arc::clone(&shared.taps),
        }));
        if let Some(storage) = &shared.storage {
            let keyed = config.sink.value_keys.clone().map(|keys| KeyedRoute {
                route: config.route.clone(),
                keys,
            });
            storage.dead_letters().values.configure(keyed);
            storage.configure(StorageSettings {
                name: self.name().to_string(),
                bounds: config.dead_letter_bounds,
                forward: dead_letter_route.map(|route| Arc::new(route.ends.clone())),
                forward_storage: dead_letter_route.and_then(|route| route.shared.storage.clone()),
            });
        }
    }

    /// Connects the route to its timer and to the route that carries its replies, where it has them.
    fn connect_own_ends(&self, reply_route: Option<&Self>) {
        let shared = &self.shared;
        shared
            .timer
            .send_replace(self.config.period().map(|period| Timer {
                period,
                ticks_at_start: period > timer::LONGEST_FIRST_WAIT && !self.config.filters(),
                topic: Topic::new(self.config.source.topics.syntax, self.name().as_str()),
                ends: self.ends.clone(),
                clock: timer::system_clock,
            }));
        let window = match reply_route {
            Some(route) if self.config.waits_for_replies => Some(ReplyWindow {
                carrier: route.engine().clone(),
                size: self.config.settings.max_in_flight as u64,
            }),
            Some(_) | None => None,
        };
        // The sink may start before the task that follows the window.
        let is_full = window.as_ref().is_some_and(ReplyWindow::is_full);
        shared.engine.set_awaits_replies(is_full);
        shared.reply_window.send_replace(window);
        // Calls from before a reload may still be open, so a route that is gone stays here.
        if let Some(route) = reply_route {
            shared.reply_route.store(Some(Arc::new(ReplyRoute {
                ends: route.ends.clone(),
                max_bytes: self.config.route.max_message_bytes,
                transform: self.config.reply_transform.clone(),
            })));
        }
    }

    /// Connects a route with `report.every` to the route of its summaries, and to its totals.
    fn connect_summaries(&self, summary_route: Option<&Self>, store: Option<TotalsStore>) {
        let rules = SummaryRules::new(&self.config);
        let ends = rules.zip(summary_route).map(|(rules, route)| SummaryEnds {
            readings: self.ends.clone(),
            summaries: route.ends.clone(),
            rules: Arc::new(rules),
            pending: Arc::clone(&self.shared.pending_summaries),
            store,
        });
        self.shared.summary.send_replace(ends);
    }

    /// Returns the number of open periods of `report.every`, and of summaries that have not been
    /// delivered or spooled.
    pub(crate) fn pending_summaries(&self) -> usize {
        self.shared.pending_summaries.load(Ordering::Acquire)
    }

    /// [Retires](Engine::retire) the route, which then keeps no period open.
    pub(crate) fn retire(&self) {
        self.engine().retire();
        let command = (EndPeriods::Send, oneshot::channel().0);
        // If the channel is full, another command ends the periods.
        let _: Result<(), _> = self.shared.summary_commands.0.try_send(command);
    }

    /// Ends the open periods of `report.every`, if the route has any, and waits for their summaries.
    ///
    /// # Cancel safety
    /// The periods may still be ended after the future is dropped.
    pub(crate) async fn end_periods(&self, how: EndPeriods) {
        if self.config.summary.is_none() {
            return;
        }
        let (done, is_done) = oneshot::channel();
        let ended = async {
            let commands = &self.shared.summary_commands.0;
            let _: Result<(), _> = commands.send((how, done)).await;
            let _: Result<(), _> = is_done.await;
        };
        self.shared.released.run_until_cancelled(ended).await;
    }

    /// Stops the route's timer, if it has one.
    pub(crate) fn stop_timer(&self) {
        self.shared.timer.send_replace(None);
    }

    /// Returns the route's configuration.
    #[must_use]
    pub const fn config(&self) -> &RouteConfig {
        &self.config
    }

    /// Returns the name that operators see.
    #[must_use]
    pub fn name(&self) -> &RouteId {
        &self.config.route.name
    }

    /// Returns the ID to which the route's state belongs.
    #[must_use]
    pub fn id(&self) -> &RouteId {
        &self.config.route.id
    }

    /// Returns the route's engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.shared.engine
    }

    /// Returns the source and sink handles of this configuration.
    #[must_use]
    pub const fn ends(&self) -> &RouteEnds {
        &self.ends
    }

    /// Returns the counters that the engine does not keep.
    #[must_use]
    pub fn stats(&self) -> &Arc<RouteStats> {
        &self.shared.stats
    }

    /// Returns the parts that all configurations of the route share.
    #[must_use]
    pub const fn shared(&self) -> &Arc<RouteShared> {
        &self.shared
    }

    /// Returns the state of the delivery reports that weida pushers have requested.
    #[must_use]
    pub fn reports(&self) -> &DeliveryReports {
        self.shared.stats.reports()
    }

    /// Sets the subscribers that the route publishes to. Later calls have no effect.
    pub(crate) fn set_fan_out(&self, fan_out: Weak<dyn FanOut>) {
        self.fan_out.get_or_init(|| fan_out);
    }

    /// Sets the publisher that the route subscribes to. Later calls have no effect.
    pub(crate) fn set_upstream(&self, upstream: Weak<dyn Upstream>) {
        self.upstream.get_or_init(|| upstream);
    }

    /// Returns false if the route publishes to weida and has no subscribers.
    #[must_use]
    pub fn has_subscribers(&self) -> bool {
        let fan_out = self.fan_out.get().and_then(Weak::upgrade);
        fan_out.is_none_or(|fan_out| fan_out.has_subscribers())
    }

    /// Returns the number of copies that were dropped for weida subscribers, by topic.
    #[must_use]
    pub fn topic_drops(&self) -> Vec<TopicDrops> {
        let fan_out = self.fan_out.get().and_then(Weak::upgrade);
        fan_out.map_or_else(Vec::new, |fan_out| fan_out.topic_drops())
    }

    /// Returns the number of peers that read the path to which the route writes.
    pub(crate) fn peers(&self) -> usize {
        let fan_out = self.fan_out.get().and_then(Weak::upgrade);
        fan_out.map_or(0, |fan_out| fan_out.peers())
    }

    /// See [`FanOut::warning`].
    pub(crate) fn subscriber_warning(&self) -> Option<String> {
        self.fan_out.get()?.upgrade()?.warning()
    }

    /// See [`FanOut::awaited_readers`].
    pub(crate) fn awaited_readers(&self) -> Vec<RouteId> {
        let fan_out = self.fan_out.get().and_then(Weak::upgrade);
        fan_out.map_or_else(Vec::new, |fan_out| fan_out.awaited_readers())
    }

    /// Returns the key of the weida subscriber that last missed a copy, if it is known.
    pub(crate) fn slow_subscriber(&self) -> Option<String> {
        self.fan_out.get()?.upgrade()?.slow_subscriber()
    }

    /// See [`Upstream::set_demand`].
    pub(crate) fn set_demand(&self, filters: &[Filter]) -> Result<(), Refusal> {
        let upstream = self.upstream.get().and_then(Weak::upgrade);
        upstream.map_or(Ok(()), |upstream| upstream.set_demand(self.id(), filters))
    }

    /// Opens a tap that samples up to `budget` of the selected messages.
    pub(crate) fn tap(&self, selector: Selector, budget: u32) -> Tap {
        self.shared.taps.open(selector, budget)
    }

    /// Opens one tap on all of `routes`.
    pub(crate) fn tap_all(routes: &[Arc<Self>], selector: Selector, budget: u32) -> Tap {
        let taps = routes.iter().map(|route| Arc::clone(&route.shared.taps));
        RouteTaps::open_all(taps.collect(), selector, budget)
    }

    /// Returns the route's storage, unless the process has no store.
    pub(crate) fn storage(&self) -> Option<&RouteStorage> {
        self.shared.storage.as_deref()
    }

    /// Returns the route's dead letters, unless the process has no store.
    #[must_use]
    pub fn dead_letters(&self) -> Option<&Arc<DeadLetterQueue>> {
        self.storage().map(RouteStorage::dead_letters)
    }

    /// Queues the dead letters `numbers` and `rest` for a replay. Those without a payload are skipped.
    ///
    /// A broker may still deliver messages for a filter that was removed from the configuration,
    /// and a route dead-letters those. Such a message is replayed through every route in `all` that
    /// now subscribes to its topic, and is skipped if no route does.
    pub(crate) async fn replay(
        &self,
        numbers: Vec<u64>,
        mut rest: Option<Unindexed>,
        newer_values: NewerValues,
        all: &[Arc<Self>],
    ) -> ReplayCounts {
        let mut total = ReplayCounts::default();
        let Some(storage) = self.storage() else {
            return total;
        };
        let dead_letters = storage.dead_letters();
        // The messages may also go to other routes, such as the readers of a path.
        for route in all {
            route.stats().record_intervention();
        }
        let may_be_from_removed_filter = matches!(self.config.source.node, GraphNode::Broker(_));
        let mut by_readers = BTreeMap::<Vec<usize>, Vec<u64>>::new();
        let mut of_removed_filters = Vec::new();
        for number in numbers {
            let usage = dead_letters.usage(number).await;
            let Some(usage) = usage.filter(|usage| !usage.lacks_payload) else {
                continue;
            };
            if may_be_from_removed_filter && usage.has_removed_filter {
                of_removed_filters.push(number);
            } else {
                by_readers.entry(Vec::new()).or_default().push(number);
            }
        }
        let source = &self.config.source.node;
        let mut unread = of_removed_filters.as_slice();
        while let Some(page) = dead_letters.next_listed(&mut unread).await {
            for letter in page {
                let readers = Vec::from_iter((0..all.len()).filter(|&index| {
                    let route = &all[index];
                    route.config.source.node.is_same_node(source)
                        && !route.config.route.is_request
                        && route.config.subscribes_to(&letter.message.topic)
                }));
                if !readers.is_empty() {
                    by_readers.entry(readers).or_default().push(letter.number);
                }
            }
        }
        if rest.is_some() {
            by_readers.entry(Vec::new()).or_default();
        }
        let pipeline = self.config.pipeline.as_deref();
        let has_condition = self.config.filters() || pipeline.is_some_and(Pipeline::splits);
        let keeps_newer = newer_values == NewerValues::Keep && dead_letters.values.is_keyed();
        for (readers, numbers) in by_readers {
            let rest = rest.take_if(|_| readers.is_empty());
            let targets = readers.iter().map(|&index| all[index].ends.clone());
            let replay = Replay {
                numbers,
                rest,
                routes: targets.collect(),
                applies_when: readers.is_empty() && has_condition,
                keeps_newer_values: readers.is_empty() && keeps_newer,
            };
            let counts = replay.count(storage, self.engine()).await;
            if self.shared.replays.0.try_send(replay).is_ok() {
                total.queued += counts.queued;
                total.superseded += counts.superseded;
                total.unchecked += counts.unchecked;
            }
        }
        total
    }

    /// Returns the maximum number of messages that the route holds in memory.
    pub(crate) fn capacity(&self) -> usize {
        let settings = &self.config.settings;
        settings
            .buffer_messages
            .saturating_add(settings.max_in_flight)
    }

    /// Shrinks the route's buffer while memory is short.
    pub(crate) fn set_pressure(&self, level: PressureLevel) {
        let limit = match (level, self.config.settings.overflow) {
            (PressureLevel::None, _) => None,
            // A lower limit would make `drop-oldest` discard what is already queued.
            (PressureLevel::High, _) | (PressureLevel::Full, Overflow::DropOldest) => {
                Some(self.capacity().div_ceil(2))
            }
            // An empty route frees nothing by waiting, and might wait forever.
            (PressureLevel::Full, _) => Some(1),
        };
        self.engine().set_memory_limit(limit);
    }

    /// Returns the age of the oldest message in memory or in the spool.
    #[must_use]
    pub fn oldest_age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.engine().oldest().unwrap_or(now))
    }

    /// Returns the route's state, and the reason it is not delivering.
    #[must_use]
    pub fn state(&self, now: Instant) -> (RouteState, Option<Reason>) {
        let status = self.status(now);
        (status.state, status.reason)
    }

    /// Returns the status of the engine. A writer that waits for readers of its path names them.
    pub(crate) fn status(&self, now: Instant) -> Status {
        let mut status = self.engine().status(now);
        if status.state == RouteState::Blocked
            && let Some(path) = &self.config.sink.address
            && let [reader, others @ ..] = &self.awaited_readers()[..]
        {
            let others = match others.len() {
                0 => String::new(),
                count => format!(", and for {count} more"),
            };
            let reason = format!("waiting for the route `{reader}`, which reads {path}{others}");
            status.reason = Some(reason.into());
        }
        status
    }
}

/// Returns `routes` in the order in which a message passes them: the readers of a path come after its
/// writers, and replies and summaries after their origin.
pub(crate) fn writers_first(routes: &[Arc<RouteHandle>]) -> Vec<Arc<RouteHandle>> {
    let graph = Graph::new(routes.iter().map(|route| route.config()));
    let order = graph.upstream_first(&Edge::OF_SENDERS).into_iter();
    order.map(|index| Arc::clone(&routes[index])).collect()
}

/// Returns whether `queue` is at the weida path `address`, which may have a placeholder for a peer.
fn is_queue_of(address: &str, queue: &str) -> bool {
    match address.split_once('{').zip(address.split_once('}')) {
        Some(((prefix, _), (_, suffix))) => queue.starts_with(prefix) && queue.ends_with(suffix),
        None => queue == address,
    }
}
