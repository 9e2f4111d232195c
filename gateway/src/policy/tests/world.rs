//! A route's stack over a destination that follows a script.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use weida_bridge::{
    Envelope, FabricError, FabricErrorKind, GatewayId, Ledger, Outcome, RouteId, RouteService,
    Store,
};
use weida_core::Topic;
use weida_core::topic::MAX_TOPIC_BYTES;

use crate::config::valid::{self, Overflow};
use crate::kept::Kept;
use crate::policy::admission::Room;
use crate::policy::again::Keeping;
use crate::policy::crew::Crew;
use crate::policy::dead::{DeadEnd, Halt};
use crate::policy::filter::Rules;
use crate::policy::flow::Flow;
use crate::policy::forward::Forward;
use crate::policy::message::Attempt;
use crate::policy::presence::Presence;
use crate::policy::retry::RetryTerms;
use crate::policy::stats::RouteStats;
use crate::policy::{RouteParts, Terms, waiting};

pub(super) const OWN: GatewayId = GatewayId([7; 8]);

/// What the destination does with one attempt.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Answer(Outcome),
    After(Duration, Outcome),
    /// Takes the message only after the first time, and gives a receipt after the second.
    TakenAfter(Duration, Duration),
    Fail(FabricErrorKind),
    /// What the plan says for this moment, counted from its beginning; a receipt when it is over.
    Follow(Arc<Plan>),
    Never,
    Panic,
}

/// How a destination behaves, one time after the other.
#[derive(Debug)]
pub(super) struct Plan {
    pub begun: Instant,
    pub phases: Vec<(Duration, Step)>,
}

impl Plan {
    pub(super) fn at(&self, now: Instant) -> Step {
        let mut until = self.begun;
        for (long, step) in &self.phases {
            until += *long;
            if now < until {
                return step.clone();
            }
        }
        Step::Answer(Outcome::Receipt)
    }
}

/// One attempt as the destination saw it.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub payload: Bytes,
    pub number: u32,
    pub at: Instant,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Destination(Arc<DestinationInner>);

#[derive(Debug, Default)]
struct DestinationInner {
    script: Mutex<VecDeque<Step>>,
    otherwise: Mutex<Option<Step>>,
    seen: Mutex<Vec<Seen>>,
    taken: Mutex<Vec<Bytes>>,
    running: AtomicUsize,
    most_running: AtomicUsize,
    /// Payloads that begin so are answered when it is another one.
    held: watch::Sender<Option<u8>>,
}

impl Destination {
    pub(super) fn then(&self, step: Step) -> &Self {
        self.0.script.lock().unwrap().push_back(step);
        self
    }

    pub(super) fn otherwise(&self, step: Step) -> &Self {
        *self.0.otherwise.lock().unwrap() = Some(step);
        self
    }

    /// Answers nothing that begins so, until another word is held.
    pub(super) fn hold(&self, begins: Option<u8>) {
        self.0.held.send_replace(begins);
    }

    pub(super) fn seen(&self) -> Vec<Seen> {
        self.0.seen.lock().unwrap().clone()
    }

    /// What it said yes to.
    pub(super) fn taken(&self) -> Vec<Bytes> {
        self.0.taken.lock().unwrap().clone()
    }

    pub(super) fn payloads(&self) -> Vec<Bytes> {
        self.seen().into_iter().map(|seen| seen.payload).collect()
    }

    pub(super) fn most_running(&self) -> usize {
        self.0.most_running.load(Ordering::SeqCst)
    }
}

struct Running(Arc<DestinationInner>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Service<Attempt> for Destination {
    type Response = Outcome;
    type Error = FabricError;
    type Future = Pin<Box<dyn Future<Output = Result<Outcome, FabricError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        self.0.seen.lock().unwrap().push(Seen {
            payload: attempt.envelope.payload.clone(),
            number: attempt.number,
            at: Instant::now(),
        });
        let step = self.0.script.lock().unwrap().pop_front();
        let step = step
            .or_else(|| self.0.otherwise.lock().unwrap().clone())
            .unwrap_or(Step::Answer(Outcome::Receipt));
        let step = match step {
            Step::Follow(plan) => plan.at(Instant::now()),
            step => step,
        };
        let running = self.0.running.fetch_add(1, Ordering::SeqCst) + 1;
        self.0.most_running.fetch_max(running, Ordering::SeqCst);
        let running = Running(Arc::clone(&self.0));
        let payload = attempt.envelope.payload.clone();
        let (mut held, first) = (self.0.held.subscribe(), payload.first().copied());
        let acts = async move {
            let is_free = |held: &Option<u8>| held.is_none() || *held != first;
            assert!(held.wait_for(is_free).await.is_ok());
            match step {
                Step::Answer(outcome) => Ok(outcome),
                Step::After(wait, outcome) => {
                    tokio::time::sleep(wait).await;
                    Ok(outcome)
                }
                Step::TakenAfter(taken, answered) => {
                    attempt.mark.unsent();
                    tokio::time::sleep(taken).await;
                    attempt.mark.sent();
                    tokio::time::sleep(answered).await;
                    Ok(Outcome::Receipt)
                }
                Step::Fail(kind) => Err(kind.into()),
                Step::Follow(_) => panic!("a plan in a plan"),
                Step::Never => std::future::pending().await,
                Step::Panic => panic!("the destination panics"),
            }
        };
        Box::pin(async move {
            let answer: Result<Outcome, FabricError> = acts.await;
            if matches!(&answer, Ok(outcome) if outcome.reached().is_some()) {
                running.0.taken.lock().unwrap().push(payload);
            }
            answer
        })
    }
}

/// Settings of a test's route; the defaults never get in the way.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub overflow: Overflow,
    pub messages: usize,
    pub bytes: usize,
    pub in_flight: usize,
    pub timeout: Option<Duration>,
    pub attempt_timeout: Option<Duration>,
    pub at_most_once: bool,
    pub exchange: bool,
    pub repeatable: bool,
    pub max_attempts: u32,
    pub retry: valid::Retry,
    pub conditions: Vec<valid::Condition>,
    pub transform: valid::Transform,
    pub stores_all: bool,
    pub hold_unroutable: bool,
    pub stops: bool,
    pub returns: bool,
    pub forwards: bool,
    pub is_marked: bool,
    pub kept: Option<Arc<Keeping>>,
    pub ledger: Arc<Ledger>,
    pub window: Duration,
    pub bounds: valid::DeadLetterBounds,
    pub flow: valid::Flow,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            overflow: Overflow::Block,
            messages: 1000,
            bytes: 16 << 20,
            in_flight: 256,
            timeout: None,
            attempt_timeout: None,
            at_most_once: false,
            exchange: false,
            repeatable: true,
            max_attempts: 16,
            retry: valid::Retry::default(),
            conditions: Vec::new(),
            transform: valid::Transform::default(),
            stores_all: false,
            hold_unroutable: false,
            stops: false,
            returns: false,
            forwards: false,
            is_marked: false,
            kept: None,
            ledger: Ledger::new(RouteId::new("r")),
            window: Duration::ZERO,
            bounds: valid::DeadLetterBounds::default(),
            flow: valid::Flow::default(),
        }
    }
}

/// One route.
#[derive(Debug)]
pub(super) struct World {
    pub destination: Destination,
    pub parts: RouteParts,
    pub ingress: RouteService,
    pub flow: Flow,
    pub dead_end: DeadEnd,
    pub cut: CancellationToken,
    /// Ends reading the spool.
    pub stop: CancellationToken,
    gone: CancellationToken,
    store: Option<Arc<Kept>>,
    reader: JoinSet<()>,
}

impl World {
    pub(super) fn new(setup: Setup) -> Self {
        let cut = CancellationToken::new();
        let now = Instant::now();
        let parts = RouteParts {
            ledger: Arc::clone(&setup.ledger),
            stats: Arc::new(RouteStats::default()),
            presence: Presence::here(),
            room: Room::new(setup.messages, setup.bytes),
            crew: Crew::new(cut.clone()),
            pause: Arc::default(),
            kept: setup
                .kept
                .clone()
                .unwrap_or_else(|| Keeping::new(None, None, None, Halt::new("r".into()))),
            started: now,
        };
        let terms = terms(&setup, &parts);
        let destination = Destination::default();
        let ingress = waiting(&parts, &terms, destination.clone());
        Self {
            destination,
            parts,
            ingress,
            flow: terms.flow,
            dead_end: terms.dead_end,
            cut,
            stop: CancellationToken::new(),
            gone: CancellationToken::new(),
            store: None,
            reader: JoinSet::new(),
        }
    }

    /// A route that keeps what it has to in `store`, which may have something of an earlier one.
    pub(super) async fn on(store: Arc<dyn Store>, setup: Setup) -> Self {
        let kept = Kept::load(store, CancellationToken::new()).await.unwrap();
        let counts = Arc::clone(&setup.ledger);
        let kept = kept.remembering(setup.window);
        Self::with(Arc::new(kept), setup, &counts)
    }

    /// The same route under another configuration, with a destination of its own; the old one reads its spool no longer.
    pub(super) fn renewed(&self, setup: Setup) -> Self {
        self.gone.cancel();
        let kept = Arc::clone(self.store.as_ref().unwrap());
        let setup = Setup {
            ledger: Arc::clone(&self.parts.ledger),
            ..setup
        };
        // They go on: what waits on the disk is counted there already.
        Self::with(kept, setup, &Ledger::new(RouteId::new("r")))
    }

    fn with(kept: Arc<Kept>, setup: Setup, counts: &Ledger) -> Self {
        let store = Some(Arc::clone(&kept));
        let id = RouteId::new("r");
        let spool = kept.spool(&id, setup.overflow == Overflow::Spill, counts);
        let letters = kept.letters(&id);
        let kept = Keeping::new(spool, Some(letters), kept.history(&id), Halt::new(id));
        let mut world = Self::new(Setup {
            kept: Some(kept),
            ..setup
        });
        world.store = store;
        let (gone, stop) = (world.gone.clone(), world.stop.clone());
        if let Some(cleaner) = world.parts.kept.cleaner(gone, stop) {
            world.reader.spawn(cleaner);
        }
        if let Some(reader) = world
            .parts
            .kept
            .reader(world.gone.clone(), world.stop.clone())
        {
            world.reader.spawn(reader);
        }
        world
    }

    /// Waits until no message is on its way.
    pub(super) async fn settles(&self) {
        while self.parts.ledger.snapshot().in_flight + self.parts.ledger.snapshot().queued > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.parts.crew.finished().await;
    }

    /// Reads one message from the source and hands it in, waiting at the door if need be.
    pub(super) async fn hand_in(
        &self,
        envelope: Envelope,
    ) -> impl Future<Output = Result<Outcome, FabricError>> + use<> {
        let mut ingress = self.ingress.clone();
        ingress.ready().await.unwrap();
        ingress.call(envelope)
    }

    /// Hands one message in and waits for its end.
    pub(super) async fn send(&self, payload: &'static str) -> Outcome {
        self.hand_in(message(payload)).await.await.unwrap()
    }

    /// Whether a source would have to wait now.
    pub(super) fn is_blocked(&self) -> bool {
        let mut ingress = self.ingress.clone();
        tokio_test::task::spawn(async move { ingress.ready().await.map(|_| ()) })
            .poll()
            .is_pending()
    }

    pub(super) fn come(&self) {
        self.parts.presence.set(true, Instant::now());
    }

    pub(super) fn go_away(&self) {
        self.parts.presence.set(false, Instant::now());
    }
}

pub(super) fn terms(setup: &Setup, parts: &RouteParts) -> Terms {
    Terms {
        recorder: std::sync::OnceLock::new(),
        overflow: setup.overflow,
        spill_bytes: setup.bytes,
        stores_all: setup.stores_all,
        source_forgets: false,
        dead_end: match &parts.kept.letters {
            _ if setup.stops => DeadEnd::Stop(Arc::clone(&parts.kept.halt)),
            _ if setup.returns => DeadEnd::Source,
            Some(letters) if setup.forwards => {
                DeadEnd::Forward(Forward::new(Arc::clone(letters), setup.bounds))
            }
            Some(letters) => DeadEnd::Letters(Arc::clone(letters), setup.bounds),
            None => DeadEnd::Discard,
        },
        timeout: setup.timeout,
        runs_while_away: setup.exchange,
        at_most_once: setup.at_most_once,
        attempt_timeout: setup.attempt_timeout,
        in_flight: setup.in_flight,
        rules: Arc::new(Rules {
            conditions: setup.conditions.clone(),
            transform: setup.transform.clone(),
            max_message_bytes: 1 << 20,
            max_topic_bytes: MAX_TOPIC_BYTES,
            own: OWN,
            is_marked: setup.is_marked,
            max_hops: 4,
            stats: Arc::clone(&parts.stats),
            names: None,
            nats_names: None,
            flow: None,
        }),
        flow: Flow::new(&setup.flow, setup.in_flight, &parts.presence, &parts.stats),
        retry: RetryTerms::new(
            &setup.retry,
            setup.repeatable && !setup.at_most_once,
            setup.max_attempts,
            setup.hold_unroutable,
            Arc::clone(&parts.ledger),
            Arc::clone(&parts.stats),
        ),
    }
}

pub(super) fn message(payload: &'static str) -> Envelope {
    sized(Bytes::from_static(payload.as_bytes()))
}

pub(super) fn sized(payload: Bytes) -> Envelope {
    Envelope::new(
        RouteId::new("r"),
        Topic::new("a.b").unwrap(),
        payload,
        Instant::now(),
    )
}

pub(super) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
