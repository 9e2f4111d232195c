//! One running route: its configuration, the parts of its stack, and the one truth about its state.

pub(crate) mod report;
mod streaming;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida::{Publisher, Pusher};
use weida_bridge::body::Streaming;
use weida_bridge::metrics::{BreakerState, RouteState};
use weida_bridge::pressure::Level;
use weida_bridge::{Direction, GatewayId, Ledger, Pattern, Reach, RouteId};

use crate::config::valid::{End, ForeignEnd, Overflow, RouteConfig, WeidaEnd};
use crate::kept::Kept;
use crate::policy::admission::{Room, Squeezed};
use crate::policy::again::Keeping;
use crate::policy::crew::Crew;
use crate::policy::dead::Halt;
use crate::policy::presence::Presence;
use crate::policy::stats::RouteStats;
use crate::policy::{RouteParts, Terms};

use self::report::Reports;

/// A route counts as flowing for so long after its last success.
const FLOWING: Duration = Duration::from_secs(10);

/// One running route, shared by the fabric, the admin pages and the drain.
#[derive(Debug)]
pub struct RouteHandle {
    config: RouteConfig,
    parts: RouteParts,
    terms: Terms,
    publishers: OnceLock<Arc<[Arc<Publisher>]>>,
    pusher: OnceLock<Arc<Pusher>>,
    /// Whether what the route is fed from is there; only a dialled publisher can be away.
    source: Arc<Presence>,
    reports: Arc<Reports>,
    /// Cuts what it has under way.
    cut: CancellationToken,
    reaches: Reaches,
    streaming: Option<Streaming>,
}

/// What adapters said last of the foreign ends; a weida end is always here.
#[derive(Debug)]
struct Reaches {
    from: Mutex<Reach>,
    to: Mutex<Reach>,
}

impl Reaches {
    /// Before the first word of anybody.
    fn unreported(config: &RouteConfig) -> Self {
        let of = |end: &End| {
            let why = end.foreign().and_then(ForeignEnd::until_reported);
            Mutex::new(why.map_or(Reach::Here, Reach::Away))
        };
        Self {
            from: of(&config.from),
            to: of(&config.to),
        }
    }

    fn of(&self, end: Direction) -> MutexGuard<'_, Reach> {
        let reach = match end {
            Direction::Ingress => &self.from,
            Direction::Egress => &self.to,
        };
        reach.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RouteHandle {
    /// A route that has not moved anything yet. A dialled destination counts as away until it was reached.
    #[must_use]
    pub fn new(
        config: RouteConfig,
        own: GatewayId,
        cut: CancellationToken,
        now: Instant,
        kept: Option<&Kept>,
    ) -> Arc<Self> {
        let dials = |end: &End| matches!(end, End::Weida(WeidaEnd::Dial { .. }));
        let until_reached = |away: bool| match away {
            true => Presence::away(now),
            false => Presence::here(),
        };
        let waits = config.to.foreign().is_some_and(ForeignEnd::is_waited_for);
        let presence = until_reached(dials(&config.to) || waits);
        let source = until_reached(dials(&config.from));
        let id = &config.route.id;
        let ledger = match kept {
            Some(kept) => kept.ledger(id),
            None => Ledger::new(id.clone()),
        };
        let parts = RouteParts {
            kept: keeping(&config, kept, &ledger),
            ledger,
            stats: Arc::new(RouteStats::default()),
            presence,
            // What is being sent has left the buffer and still occupies room.
            room: Room::new(
                config.buffer.messages.saturating_add(config.in_flight),
                config.buffer.bytes,
            ),
            crew: Crew::new(cut.clone()),
            pause: Arc::default(),
            started: now,
        };
        let terms = Terms::new(&config, own, &parts, None);
        let reaches = Reaches::unreported(&config);
        Arc::new(Self {
            streaming: streaming::of(&config, &parts),
            config,
            parts,
            terms,
            publishers: OnceLock::new(),
            pusher: OnceLock::new(),
            source,
            reports: Arc::default(),
            cut,
            reaches,
        })
    }

    /// The same route under another configuration. Its counters go on, and so does what it has under way when that can go to the new
    /// destination as well.
    #[must_use]
    pub fn renewed(
        old: &Self,
        config: RouteConfig,
        own: GatewayId,
        cut: CancellationToken,
        kept: Option<&Kept>,
    ) -> Arc<Self> {
        let (now, before) = (Instant::now(), &old.config);
        let fresh = Self::new(config, own, cut, now, kept);
        let config = &fresh.config;
        let mut parts = old.parts.clone();
        parts.kept = fresh.parts.kept.after(&old.parts.kept);
        let ends = |it: &RouteConfig| (it.route.pattern, it.outward().pattern);
        let goes_on = ends(before) == ends(config);
        if !goes_on {
            parts.presence = Arc::clone(&fresh.parts.presence);
            parts.crew = Arc::clone(&fresh.parts.crew);
        }
        if !goes_on || (before.buffer, before.in_flight) != (config.buffer, config.in_flight) {
            parts.room = Arc::clone(&fresh.parts.room);
        }
        let source = match before.from == config.from {
            true => &old.source,
            false => &fresh.source,
        };
        let terms = Terms::new(config, own, &parts, goes_on.then_some(&old.terms));
        Arc::new(Self {
            streaming: streaming::of(config, &parts),
            terms,
            config: config.clone(),
            parts,
            publishers: OnceLock::new(),
            pusher: OnceLock::new(),
            source: Arc::clone(source),
            reports: Arc::clone(&old.reports),
            cut: match goes_on {
                true => old.cut.clone(),
                false => fresh.cut.clone(),
            },
            reaches: Reaches::unreported(config),
        })
    }

    /// Ends what it has under way at once.
    pub(crate) const fn cut(&self) -> &CancellationToken {
        &self.cut
    }

    /// What it owes to pushers that ordered a report.
    pub(crate) fn reports(&self) -> &Reports {
        &self.reports
    }

    /// Whether the dialled publisher that feeds the route is there. Unlike a destination's absence it holds nothing up: what
    /// came before still goes out.
    pub(crate) const fn source(&self) -> &Arc<Presence> {
        &self.source
    }

    /// Whether somebody says when its destination is there, and messages wait until then.
    pub(crate) fn waits_for_destination(&self) -> bool {
        match &self.config.to {
            End::Weida(end) => matches!(end, WeidaEnd::Dial { .. }),
            End::Foreign(end) => end.is_waited_for(),
        }
    }

    /// Hears how a foreign end is. As a destination that is away it holds the route's messages back.
    pub(crate) fn set_reach(&self, end: Direction, reach: Reach, now: Instant) {
        let told = match end {
            Direction::Ingress => &self.config.from,
            Direction::Egress => &self.config.to,
        };
        // The last word of a broker that the route left for a listener.
        if matches!(
            told.foreign(),
            None | Some(ForeignEnd::Mqtt(_) | ForeignEnd::Letters(_))
        ) {
            return;
        }
        *self.reaches.of(end) = reach;
        let to = self.config.to.foreign();
        if end == Direction::Egress && to.is_some_and(ForeignEnd::is_waited_for) {
            self.parts.presence.set(reach == Reach::Here, now);
        }
    }

    /// Its configuration.
    #[must_use]
    pub fn config(&self) -> &RouteConfig {
        &self.config
    }

    /// Its name.
    #[must_use]
    pub fn id(&self) -> &RouteId {
        &self.config.route.id
    }

    /// Messages that it holds at once.
    pub(crate) const fn places(&self) -> usize {
        self.config
            .buffer
            .messages
            .saturating_add(self.config.in_flight)
    }

    /// Holds less for as long as the result lives, because memory is short; nothing at that level takes no place.
    pub(crate) fn squeeze(&self, level: Level) -> Option<Squeezed> {
        let room = &self.parts.room;
        let half = room.max_messages() / 2;
        let places = match (level, self.config.overflow) {
            (Level::None, _) => return None,
            // More would throw away what waits already.
            (Level::High, _) | (Level::Full, Overflow::DropOldest) => half,
            (Level::Full, _) => room.max_messages(),
        };
        Some(room.squeeze(places))
    }

    /// Its largest payload.
    pub(crate) const fn max_message_bytes(&self) -> usize {
        self.config.route.max_message_bytes
    }

    /// Whether it hands large bodies on while they are still coming.
    pub(crate) const fn streaming(&self) -> Option<&Streaming> {
        self.streaming.as_ref()
    }

    /// What its stack shares.
    #[must_use]
    pub fn parts(&self) -> &RouteParts {
        &self.parts
    }

    /// What its stack is told.
    #[must_use]
    pub fn terms(&self) -> &Terms {
        &self.terms
    }

    /// The publishers of a publish route.
    #[must_use]
    pub fn publishers(&self) -> &[Arc<Publisher>] {
        self.publishers.get().map_or(&[], |publishers| publishers)
    }

    pub(crate) fn set_publishers(&self, publishers: Arc<[Arc<Publisher>]>) {
        // Set once, while the fabric is built.
        let _: Result<(), Arc<[Arc<Publisher>]>> = self.publishers.set(publishers);
    }

    /// The pusher of a push route.
    #[must_use]
    pub fn pusher(&self) -> Option<&Pusher> {
        self.pusher.get().map(|pusher| &**pusher)
    }

    pub(crate) fn set_pusher(&self, pusher: Arc<Pusher>) {
        // Set once, while the fabric is built.
        let _: Result<(), Arc<Pusher>> = self.pusher.set(pusher);
    }

    /// How long the oldest message has been here, in memory or on the disk.
    #[must_use]
    pub fn oldest_age(&self, now: Instant) -> Duration {
        let spool = self.parts.kept.spool.as_ref();
        let since = spool.and_then(|it| it.waits_since());
        let on_disk = since.map_or(Duration::ZERO, |it| now.saturating_duration_since(it));
        self.parts.crew.oldest_age(now).max(on_disk)
    }

    /// What the route is doing, and why it does nothing (`gateway.md` rule 6).
    #[must_use]
    pub fn state(&self, now: Instant) -> (RouteState, Option<&'static str>) {
        let parts = &self.parts;
        if parts.pause.is_paused() {
            return (RouteState::Paused, Some("paused by an operator"));
        }
        if parts.crew.is_broken(now) {
            return (RouteState::Broken, Some("the route keeps panicking"));
        }
        if parts.kept.halt.is_stopped() {
            let why = "stopped at an undeliverable message; retry it with `routes dead replay`";
            return (RouteState::Broken, Some(why));
        }
        let reaches = [Direction::Ingress, Direction::Egress].map(|end| *self.reaches.of(end));
        for reach in reaches {
            if let Reach::Broken(why) = reach {
                return (RouteState::Broken, Some(why));
            }
        }
        for reach in reaches {
            if let Reach::Away(why) = reach {
                return (RouteState::Retrying, Some(why));
            }
        }
        if !parts.presence.is_here() {
            let reason =
                if parts.stats.last_success().is_some() || parts.ledger.snapshot().received > 0 {
                    "the destination is disconnected"
                } else {
                    "the destination was not reached yet"
                };
            return (RouteState::Retrying, Some(reason));
        }
        if !self.source.is_here() {
            let reason = match self.source.visit() {
                0 => "the weida publisher was not reached yet",
                _ => "the weida publisher is disconnected",
            };
            return (RouteState::Retrying, Some(reason));
        }
        let since_start = now.saturating_duration_since(parts.started);
        if let Some(refusing) = parts.stats.is_refused(since_start) {
            return (RouteState::Broken, Some(refusing.as_str()));
        }
        let row = parts.ledger.snapshot();
        // Nobody can answer a body that is still passing.
        let passing = self.streaming().map_or(0, Streaming::under_way) as u64;
        if parts.stats.is_silent() && row.in_flight + row.queued > passing {
            return (
                RouteState::Retrying,
                Some("the destination did not respond within attempt_timeout"),
            );
        }
        if parts.kept.letters.as_ref().is_some_and(|it| it.is_full()) {
            return (RouteState::Blocked, Some("the dead-letter queue is full"));
        }
        let spool = parts.kept.spool.as_ref();
        if spool.is_some_and(|it| it.is_refused() && it.waits_since().is_some()) {
            let why = "the store is full; undelivered messages wait at the source";
            return (RouteState::Blocked, Some(why));
        }
        if self.terms.flow.breaker_state() != BreakerState::Closed {
            let reason = "the circuit breaker is open after repeated failures";
            return (RouteState::Retrying, Some(reason));
        }
        if parts.presence.is_blocked(now) {
            return (
                RouteState::Blocked,
                Some("the destination is not accepting messages"),
            );
        }
        if parts.stats.blocked() > 0 {
            return (
                RouteState::Blocked,
                Some("the buffer is full; applying backpressure to the source"),
            );
        }
        if parts.stats.retrying() > 0 {
            return (
                RouteState::Retrying,
                Some("messages are waiting to be retried"),
            );
        }
        let flows = parts
            .stats
            .last_success()
            .is_some_and(|at| at + FLOWING >= since_start);
        if flows || passing > 0 {
            (RouteState::Flowing, None)
        } else {
            (RouteState::Idle, None)
        }
    }
}

/// What a route has in the store. A fan-out keeps nothing: it takes or drops at once.
fn keeping(config: &RouteConfig, kept: Option<&Kept>, ledger: &Ledger) -> Arc<Keeping> {
    let id = &config.route.id;
    let is_fan_out = config.route.pattern == Pattern::Publish && config.onward.is_none();
    let kept = kept.filter(|_| !is_fan_out);
    let spool = kept.and_then(|it| it.spool(id, config.overflow == Overflow::Spill, ledger));
    let letters = kept.map(|it| it.letters(id));
    let history = kept.and_then(|it| it.history(id));
    Keeping::new(spool, letters, history, Halt::new(id.clone()))
}
