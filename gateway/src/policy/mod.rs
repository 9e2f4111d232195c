//! The service stack of one route: what is in the way of a message between its source and its destination.
//!
//! Outermost first (`gateway.md` 9; [weida BR-7], [weida BR-8]):
//!
//! ```text
//! pause       an operator's word that nothing more is taken
//! detach      a taken message goes on, whoever stops waiting
//! observe     born once, ends once; latency
//! filter      loops, size, where, set, and the rate of a fan-out
//! dedup       ids that were delivered a moment ago               (dedup)
//! spill       what has to wait goes to the disk                  (overflow = "spill")
//! remember    what arrives is kept for a while                (store.replay_window)
//! dead        what nobody takes is kept, or stops the route      (dead_letter)
//! deadline    expires_at and timeout, over everything below      (not for a fan-out)
//! admission   block, reject, drop-newest, drop-oldest            (not for a fan-out)
//!   room      messages and KiB                                   (not for a fan-out)
//!   way       lanes                                              (ordering)
//! concurrency in_flight, tower's                                 (not for a fan-out)
//!   way       the pace, also that of the tenant                  (rate)
//! stop        a message that nobody takes holds the route      (dead_letter.to = "stop")
//! retry       tower's, with tower's token budget                 (not for a fan-out)
//! breaker     waits while it fails and fails                     (breaker)
//! gate        waits while the destination is away                (not for a fan-out)
//! attempt     attempt_timeout                                    (not for a fan-out)
//! relay       to the foot of a later configuration; ends a streamed body (`fabric/relay.rs`)
//! foot        the destination (`fabric/outbound.rs`, `fabric/deliver.rs`)
//! ```
//!
//! A weida fan-out never waits and can't be repeated, so the layers that bound waiting have nothing to do there and are
//! left out ([`direct`]): what is switched off costs nothing.

pub mod admission;
pub mod again;
pub mod attempt;
pub mod breaker;
pub mod crew;
pub mod dead;
pub mod deadline;
pub mod dedup;
pub mod detach;
pub mod filter;
pub mod flow;
pub mod forward;
pub mod lanes;
pub mod message;
pub mod observe;
pub mod pause;
pub mod presence;
pub mod rate;
pub mod remember;
pub mod retry;
pub mod spelling;
pub mod spill;
pub mod stats;
pub mod stop;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;
use tower::ServiceBuilder;
use tower::limit::ConcurrencyLimitLayer;
use tower::retry::RetryLayer;
use tower_service::Service;
use weida_bridge::{
    DeliveryClass, Direction, FabricError, GatewayId, Ledger, Outcome, Pattern, RouteService,
};
use weida_core::topic::MAX_TOPIC_BYTES;

use self::admission::{AdmissionLayer, Room};
use self::again::{Again, Keeping};
use self::attempt::AttemptTimeoutLayer;
use self::breaker::BreakerLayer;
use self::crew::Crew;
use self::dead::{DeadEnd, DeadLayer};
use self::deadline::DeadlineLayer;
use self::dedup::DedupLayer;
use self::detach::DetachLayer;
use self::filter::{FilterLayer, Names, Rules};
use self::flow::Flow;
use self::forward::Forward;
use self::message::{Attempt, Message, ShareLayer};
use self::observe::ObserveLayer;
use self::pause::{Pause, PauseLayer};
use self::presence::{GateLayer, Presence};
use self::remember::RememberLayer;
use self::retry::{RetryPolicy, RetryTerms};
use self::spelling::NatsNames;
use self::spill::{Below, Spill, SpillLayer, SpillTerms};
use self::stats::RouteStats;
use self::stop::{StopLayer, Stops};
use crate::config::valid::{
    DeadLetterBounds, DeadLetterTo, End, ForeignEnd, Overflow, RouteConfig,
};
use crate::traces::Recorder;

/// Everything one route's stack shares with whoever watches it.
#[derive(Clone, Debug)]
pub struct RouteParts {
    /// The conservation row.
    pub ledger: Arc<Ledger>,
    /// The other counters.
    pub stats: Arc<RouteStats>,
    /// Whether the destination is there.
    pub presence: Arc<Presence>,
    /// Room in front of the destination.
    pub room: Arc<Room>,
    /// Who sees messages to their ends.
    pub crew: Arc<Crew>,
    /// Whether an operator paused it.
    pub pause: Arc<Pause>,
    /// What it keeps beyond its memory.
    pub kept: Arc<Keeping>,
    /// When the route was built.
    pub started: Instant,
}

/// What the stack is told by the route's configuration.
#[derive(Clone, Debug)]
pub struct Terms {
    /// What happens at the door of a full route.
    pub overflow: Overflow,
    /// Payload bytes on their way to the disk at once, where the route spills.
    pub spill_bytes: usize,
    /// The source is settled by our own store alone.
    pub stores_all: bool,
    /// Where a message goes that nobody takes.
    pub dead_end: DeadEnd,
    /// The source is a broker that forgets what the rules end. Clients are told instead, and AMQP sources make the dead letter themselves.
    pub source_forgets: bool,
    /// Life of a message in the gateway.
    pub timeout: Option<Duration>,
    /// The clock runs on while the destination is away.
    pub runs_while_away: bool,
    /// An outcome that stays unknown is final.
    pub at_most_once: bool,
    /// Longest attempt.
    pub attempt_timeout: Option<Duration>,
    /// Messages at the destination at once.
    pub in_flight: usize,
    /// Rules of the second layer.
    pub rules: Arc<Rules>,
    /// Retries.
    pub retry: Arc<RetryTerms>,
    /// Order, pace, breaker, ids.
    pub flow: Flow,
    /// Who records its spans; set before its stack is built.
    pub recorder: OnceLock<Arc<Recorder>>,
}

impl Terms {
    /// Terms of one configured route, which goes on with what it can of the configuration `before`.
    #[must_use]
    pub fn new(
        config: &RouteConfig,
        own: GatewayId,
        parts: &RouteParts,
        before: Option<&Self>,
    ) -> Self {
        let stats = &parts.stats;
        let at_most_once = config.route.delivery == DeliveryClass::AtMostOnce;
        let is_exchange = matches!(config.route.pattern, Pattern::Request | Pattern::Reply);
        // What a foreign session has got may be answered late or by somebody else; its own redelivery is the retry.
        let toward_weida = config.to.weida().is_some();
        let patient = |end: &End, way| end.foreign().is_some_and(|it| it.is_patient(way));
        let is_patient =
            patient(&config.from, Direction::Ingress) || patient(&config.to, Direction::Egress);
        let repeatable =
            (toward_weida || is_patient) && !at_most_once && (!is_exchange || config.idempotent);
        let in_flight = if is_exchange {
            config.in_flight.min(config.max_pending_replies)
        } else {
            config.in_flight
        };
        let flow = match before {
            Some(before) => &before.flow,
            None => &Flow::default(),
        };
        let flow = flow.renewed(&config.flow, in_flight, &parts.presence, stats);
        // Whoever never waits has what is too fast dropped by the rules.
        let is_fan_out = config.route.pattern == Pattern::Publish && toward_weida;
        Self {
            overflow: config.overflow,
            spill_bytes: config.buffer.bytes,
            stores_all: config.is_settled_by_store(),
            dead_end: match (config.dead_letter.to, &parts.kept.letters) {
                (DeadLetterTo::Store, Some(letters)) => {
                    DeadEnd::Letters(Arc::clone(letters), config.dead_letter.bounds)
                }
                (DeadLetterTo::Route, Some(letters)) => {
                    let letters = Arc::clone(letters);
                    DeadEnd::Forward(Forward::new(letters, config.dead_letter.bounds))
                }
                (DeadLetterTo::Stop, _) => DeadEnd::Stop(Arc::clone(&parts.kept.halt)),
                (DeadLetterTo::Broker, _) => DeadEnd::Source,
                (DeadLetterTo::Discard | DeadLetterTo::Store | DeadLetterTo::Route, _) => {
                    DeadEnd::Discard
                }
            },
            source_forgets: matches!(
                config.from.foreign(),
                Some(ForeignEnd::Nats(_) | ForeignEnd::Broker(_))
            ),
            timeout: config.route.timeout,
            runs_while_away: is_exchange,
            at_most_once,
            // An exchange that is not repeated has the whole timeout for its one attempt. Toward the foreign side the adapter
            // knows what became of a message that took too long.
            attempt_timeout: (toward_weida && !is_patient && (!is_exchange || repeatable))
                .then_some(config.attempt_timeout),
            in_flight,
            rules: Arc::new(Rules {
                conditions: config.conditions.clone(),
                transform: config.transform.clone(),
                max_message_bytes: config.route.max_message_bytes,
                // The bound is about names that were mapped; what a weida peer wrote is as long as the wire allows.
                max_topic_bytes: match config.route.direction {
                    Direction::Ingress => config.max_topic_bytes,
                    Direction::Egress => MAX_TOPIC_BYTES,
                },
                own,
                is_marked: matches!(config.from.foreign(), Some(ForeignEnd::Letters(_))),
                max_hops: usize::from(config.max_hops),
                stats: Arc::clone(stats),
                names: config.flow.key.as_ref().map(|key| Names {
                    filter: config.source_filter(),
                    key: key.clone(),
                    topic: config.flow.topic.clone(),
                }),
                nats_names: config.nats_names.then(|| match config.from.foreign() {
                    Some(ForeignEnd::Mqtt(_) | ForeignEnd::Broker(_)) => NatsNames::Write,
                    _ => NatsNames::Read,
                }),
                flow: is_fan_out.then(|| flow.clone()),
            }),
            flow,
            recorder: OnceLock::new(),
            retry: RetryTerms::new(
                &config.retry,
                repeatable,
                config.dead_letter.max_attempts,
                config.hold_unroutable,
                Arc::clone(&parts.ledger),
                Arc::clone(stats),
            ),
        }
    }
}

/// The whole stack, in front of a destination that may be away, slow or of unknown outcome.
pub fn waiting<F>(parts: &RouteParts, terms: &Terms, foot: F) -> RouteService
where
    F: Service<Attempt, Response = Outcome, Error = FabricError> + Clone + Send + Sync + 'static,
    F::Future: Send + 'static,
{
    let (deadline, stops) = clocks(parts, terms);
    // Set once: each configuration of a route has a way of its own.
    let _: Result<(), DeadlineLayer> = terms.flow.way.deadline.set(deadline.clone());
    let dead = DeadLayer {
        end: terms.dead_end.clone(),
        is_exchange: terms.runs_while_away,
        crew: Arc::clone(&parts.crew),
    };
    let tries = ServiceBuilder::new()
        .layer(StopLayer(stops))
        .layer(RetryLayer::new(RetryPolicy::new(Arc::clone(&terms.retry))))
        .layer(BreakerLayer(terms.flow.breaker.clone()))
        .layer(GateLayer(Arc::clone(&parts.presence)))
        .layer(AttemptTimeoutLayer {
            limit: terms.attempt_timeout,
            stats: Arc::clone(&parts.stats),
            started: parts.started,
        })
        .service(foot);
    let turn = ServiceBuilder::new()
        .layer(dead.clone())
        .layer(deadline.clone())
        .service(tries.clone());
    let foot = ServiceBuilder::new()
        .layer(ConcurrencyLimitLayer::new(terms.in_flight.max(1)))
        .service(tries);
    let below = |overflow, dead: &DeadLayer| {
        ServiceBuilder::new()
            .layer(RememberLayer(parts.kept.history.clone()))
            .layer(dead.clone())
            .layer(deadline.clone())
            .layer(AdmissionLayer {
                room: Arc::clone(&parts.room),
                overflow,
                stats: Arc::clone(&parts.stats),
                way: Arc::clone(&terms.flow.way),
            })
            .service(foot.clone())
    };
    let lanes = terms.flow.way.lanes.as_ref();
    let spill = parts.kept.spool.as_ref().map(|spool| {
        Spill::new(SpillTerms {
            spool: Arc::clone(spool),
            max_bytes: terms.spill_bytes,
            max_read: parts.room.max_messages(),
            ends: terms.overflow != Overflow::Spill,
            always: terms.stores_all,
            at_most_once: terms.at_most_once,
            keyed: lanes.is_some_and(|it| it.are_several()),
            observe: observe(parts, terms, true),
            presence: Arc::clone(&parts.presence),
            crew: Arc::clone(&parts.crew),
        })
    });
    // What is sent again has no source any more that could keep it.
    let mut kept_here = dead.clone();
    if let (DeadEnd::Source, Some(letters)) = (&terms.dead_end, &parts.kept.letters) {
        kept_here.end = DeadEnd::Letters(Arc::clone(letters), DeadLetterBounds::default());
    }
    parts.kept.set_again(Again {
        // What the route kept is promised: it waits for room, whatever becomes of others that find none.
        below: Below::new(below(Overflow::Block, &kept_here)),
        turn: Below::new(turn),
        stops: matches!(terms.dead_end, DeadEnd::Stop(_)),
        spill: spill.clone(),
        observe: observe(parts, terms, true),
        crew: Arc::clone(&parts.crew),
        runtime: Handle::try_current().ok(),
    });
    // A source that never waits does not wait for what is on the disk either.
    let spill = spill.filter(|_| matches!(terms.overflow, Overflow::Spill | Overflow::Block));
    let stack = ServiceBuilder::new()
        .layer(PauseLayer(Arc::clone(&parts.pause)))
        .layer(detach(parts, true))
        .layer(observe(parts, terms, true))
        .layer(filter(terms))
        .layer(DedupLayer(terms.flow.seen.clone()))
        .layer(ShareLayer)
        .layer(SpillLayer(spill))
        .service(below(terms.overflow, &dead));
    RouteService::from_boxed(stack)
}

fn filter(terms: &Terms) -> FilterLayer {
    FilterLayer {
        rules: Arc::clone(&terms.rules),
        dead_end: terms.source_forgets.then(|| terms.dead_end.clone()),
    }
}

fn detach(parts: &RouteParts, waits: bool) -> DetachLayer {
    let crew = Arc::clone(&parts.crew);
    DetachLayer { crew, waits }
}

/// What ends a message whose time is over. On a route that stops at messages `timeout` does so when their turn has come, else outside of
/// the queue.
fn clocks(parts: &RouteParts, terms: &Terms) -> (DeadlineLayer, Option<Stops>) {
    let deadline = |timeout| DeadlineLayer {
        timeout,
        runs_while_away: terms.runs_while_away,
        at_most_once: terms.at_most_once,
        presence: Arc::clone(&parts.presence),
        stats: Arc::clone(&parts.stats),
    };
    let DeadEnd::Stop(halt) = &terms.dead_end else {
        return (deadline(terms.timeout), None);
    };
    // Whoever waits for an answer is told in time.
    let is_exchange = terms.runs_while_away;
    let stops = Stops {
        halt: Arc::clone(halt),
        deadline: deadline(terms.timeout.filter(|_| !is_exchange)),
        is_exchange,
        crew: Arc::clone(&parts.crew),
        successor: parts.kept.successor(),
    };
    let outside = terms.timeout.filter(|_| is_exchange);
    (deadline(outside), Some(stops))
}

/// The stack of a destination that takes or drops at once and is never asked twice.
pub fn direct<F>(parts: &RouteParts, terms: &Terms, foot: F) -> RouteService
where
    F: Service<Message, Response = Outcome, Error = FabricError> + Clone + Send + Sync + 'static,
    F::Future: Send + Unpin + 'static,
{
    let stack = ServiceBuilder::new()
        .layer(PauseLayer(Arc::clone(&parts.pause)))
        .layer(detach(parts, false))
        .layer(observe(parts, terms, false))
        .layer(filter(terms))
        .layer(DedupLayer(terms.flow.seen.clone()))
        .service(foot);
    RouteService::from_boxed(stack)
}

fn observe(parts: &RouteParts, terms: &Terms, waits: bool) -> ObserveLayer {
    ObserveLayer {
        ledger: Arc::clone(&parts.ledger),
        stats: Arc::clone(&parts.stats),
        started: parts.started,
        waits,
        recorder: terms.recorder.get().cloned(),
    }
}

#[cfg(test)]
mod tests;
