//! With default settings, the gateway gives up a message only for one of a few [reasons](Reason).
//!
//! A new cause of loss does not compile without one, and a new place that expires or evicts fails
//! the test. If none of them fits, keep the message.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use weida_engine::engine::{DeadLetterTarget, RouteSettings, SpoolPlan};
use weida_engine::metrics::LossCause;
use weida_engine::{
    DeliveryPlan, DropCause, Envelope, Keeps, MaxWait, MemoryRouteTable, Outcome, SourceMode,
    Topic, WEIDA,
};

use self::Reason::{
    Damage, LiveData, Loop, MemoryLimit, NoRoom, OperatorSaidSo, Request, SenderSaidSo, Tick,
};

/// The reasons of `docs/guides/delivery.md` for which a message may be given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    /// A client set an expiry, ended its session, or received a rejection for the message.
    SenderSaidSo,
    /// A key or a command of the operator.
    OperatorSaidSo,
    /// It has no acknowledgement, and is on its way to subscribers.
    LiveData,
    /// The store, or the memory for its index, is full.
    NoRoom,
    /// It has passed the same route before, or too many.
    Loop,
    /// It is too large to be read into memory.
    MemoryLimit,
    /// The next tick of its timer replaces it.
    Tick,
    /// It is a request, whose sender sees the failure or its own timeout.
    Request,
    /// The store is damaged.
    Damage,
}

const fn reasons_for(cause: LossCause) -> &'static [Reason] {
    match cause {
        LossCause::Dropped(cause) => reasons_to_drop(cause),
        LossCause::SenderExpiry => &[SenderSaidSo],
        LossCause::Tick => &[Tick],
        LossCause::DeadLetterEvicted => &[NoRoom, OperatorSaidSo],
        LossCause::DiscardedByQueue => &[NoRoom, OperatorSaidSo, Damage],
        LossCause::SessionEnded => &[SenderSaidSo, OperatorSaidSo, NoRoom],
        LossCause::SubscriberLeft => &[SenderSaidSo, OperatorSaidSo, LiveData],
        LossCause::ConnectionLost => &[LiveData, OperatorSaidSo],
    }
}

const fn reasons_to_drop(cause: DropCause) -> &'static [Reason] {
    match cause {
        DropCause::QueueFull | DropCause::Shutdown => &[LiveData, NoRoom, Request, OperatorSaidSo],
        DropCause::RateLimited => &[OperatorSaidSo],
        DropCause::TooLarge | DropCause::HeadersTooLarge => &[LiveData, Request, MemoryLimit],
        // Any other such message becomes a dead letter.
        DropCause::BadName
        | DropCause::NameTooLong
        | DropCause::BadPayload
        | DropCause::Unroutable
        | DropCause::RefusedByDestination
        | DropCause::AttemptsExhausted
        | DropCause::NoSubscriber => &[LiveData, Request],
        DropCause::NotAuthorized | DropCause::Expired => &[LiveData, Request, OperatorSaidSo],
        DropCause::Loop => &[Loop],
        DropCause::Qos0Disconnected => &[LiveData],
        DropCause::StoreFull => &[NoRoom],
        DropCause::Internal => &[Damage],
    }
}

/// A place that ends connections or forgets bookkeeping, and gives up no message.
const NO_MESSAGE: &[Reason] = &[];

/// The files with a function that expires, evicts or sheds something.
const PLACES: &[(&str, &[Reason])] = &[
    ("adapters/amqp/src/amqp091/client/heartbeat.rs", NO_MESSAGE),
    (
        "adapters/amqp/src/amqp10/routes/listener/sink.rs",
        &[SenderSaidSo, OperatorSaidSo],
    ),
    (
        "adapters/amqp/src/amqp10/termini/registry.rs",
        &[SenderSaidSo],
    ),
    (
        "adapters/shared/engine/src/access/auth/admission.rs",
        NO_MESSAGE,
    ),
    (
        "adapters/shared/engine/src/access/auth/admission/state.rs",
        NO_MESSAGE,
    ),
    (
        "adapters/shared/engine/src/engine/source.rs",
        &[LiveData, NoRoom],
    ),
    (
        "adapters/shared/engine/src/engine/source/split.rs",
        &[LiveData, NoRoom],
    ),
    (
        "adapters/shared/engine/src/engine/state/admit.rs",
        &[LiveData, NoRoom, OperatorSaidSo],
    ),
    (
        "adapters/shared/engine/src/engine/state/isolate.rs",
        &[LiveData],
    ),
    (
        "adapters/shared/engine/src/engine/state/timers.rs",
        &[SenderSaidSo, OperatorSaidSo, LiveData, Tick, Request],
    ),
    ("adapters/shared/engine/src/sink/replies.rs", &[Request]),
    ("adapters/mqtt/src/broker/replies.rs", &[Request]),
    (
        "adapters/mqtt/src/broker/router/retained.rs",
        &[SenderSaidSo],
    ),
    (
        "adapters/mqtt/src/broker/router/shared/queue.rs",
        &[LiveData, NoRoom, OperatorSaidSo],
    ),
    ("adapters/mqtt/src/broker/session/eviction.rs", &[NoRoom]),
    ("adapters/mqtt/src/broker/session/queue.rs", &[LiveData]),
    ("adapters/mqtt/src/client/echo.rs", NO_MESSAGE),
    ("adapters/mqtt/src/listener/eviction.rs", &[NoRoom]),
    (
        "adapters/mqtt/src/listener/handshake/authorize.rs",
        &[NoRoom],
    ),
    (
        "adapters/mqtt/src/routes/listener/source.rs",
        &[LiveData, NoRoom],
    ),
    ("adapters/mqtt/src/listener/shortages.rs", &[NoRoom]),
    ("adapters/nats/src/state/pending.rs", NO_MESSAGE),
    ("adapters/weida/src/listener/memory.rs", NO_MESSAGE),
    ("adapters/weida/src/routes/queue/room.rs", &[NoRoom]),
    ("adapters/weida/src/routes/source/pull.rs", NO_MESSAGE),
    ("gateway/src/monitor/alarms/past/alarms.rs", NO_MESSAGE),
    ("gateway/src/monitor/session_pages.rs", NO_MESSAGE),
    ("gateway/src/monitor/unmatched_topics.rs", NO_MESSAGE),
    (
        "gateway/src/storage/dead_letter/carried.rs",
        &[NoRoom, OperatorSaidSo],
    ),
    (
        "gateway/src/storage/dead_letter/expendable.rs",
        &[NoRoom, OperatorSaidSo],
    ),
    (
        "gateway/src/storage/dead_letter/index.rs",
        &[NoRoom, OperatorSaidSo],
    ),
    ("weida/broker/src/queue/admin.rs", &[NoRoom]),
    (
        "weida/broker/src/queue/storage.rs",
        &[SenderSaidSo, OperatorSaidSo],
    ),
    (
        "weida/broker/src/state/absence.rs",
        &[NoRoom, OperatorSaidSo],
    ),
    ("weida/broker/src/state/dispatch.rs", NO_MESSAGE),
    (
        "weida/broker/src/state/overflow.rs",
        &[SenderSaidSo, OperatorSaidSo],
    ),
];

fn gives_something_up(source: &str) -> bool {
    let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let names = product.split("fn ").skip(1);
    let mut names = names.filter_map(|rest| rest.split(['(', '<']).next());
    names.any(|name| {
        let verb = name.split('_').next().unwrap_or_default();
        ["evict", "expire", "shed"].contains(&verb) || name.starts_with("drop_oldest")
    })
}

fn collect_places(root: &Path, folder: &Path, places: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().unwrap().to_str().unwrap();
        if ["tests", "simulation", "model", "benches"].contains(&stem) {
            continue;
        }
        if path.is_dir() {
            collect_places(root, &path, places);
        } else if path.extension().is_some_and(|extension| extension == "rs")
            && gives_something_up(&std::fs::read_to_string(&path).unwrap())
        {
            let relative = path.strip_prefix(root).unwrap();
            places.insert(relative.display().to_string());
        }
    }
}

#[test]
fn every_cause_of_loss_and_every_place_that_expires_or_evicts_has_a_reason() {
    for cause in LossCause::all() {
        assert!(!reasons_for(cause).is_empty(), "{cause:?}");
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut found = BTreeSet::new();
    for folder in ["adapters", "gateway/src", "weida/broker/src"] {
        collect_places(&root, &root.join(folder), &mut found);
    }
    let listed = BTreeSet::from_iter(PLACES.iter().map(|(file, _)| (*file).to_owned()));
    let differences = Vec::from_iter(found.symmetric_difference(&listed));
    assert!(differences.is_empty(), "update `PLACES`: {differences:?}");
}

/// None of the reasons applies to such a route, whatever its destination answers.
#[tokio::test(start_paused = true)]
async fn default_route_with_room_retries_or_dead_letters_for_every_cause() {
    for mode in [SourceMode::Redelivers, SourceMode::Unacknowledged] {
        for &cause in DropCause::ALL {
            let routes = MemoryRouteTable::new();
            let settings = RouteSettings {
                plan: DeliveryPlan::AtLeastOnce(Keeps::WhileRoom(MaxWait::Brief)),
                spool: SpoolPlan::DEFAULT,
                can_spool: true,
                dead_letter: DeadLetterTarget::Store,
                ..RouteSettings::default()
            };
            let engine = routes.add_route("r", settings.clone());
            let ends = engine.prepare(settings);
            ends.activate();
            let mut source = ends.source();
            let mut sink = ends.sink().unwrap();
            let mut message = Envelope::new(Topic::new(&WEIDA, "t"), "1".into(), Instant::now());
            message.source_mode = mode;
            source.push((mode == SourceMode::Redelivers).then_some(0), message);
            source.acks(&mut Vec::new()).await;

            for outcome in [Outcome::Dropped(cause), Outcome::Accepted] {
                let mut deliveries = Vec::new();
                let receiving = sink.recv_many(&mut deliveries, 1);
                if timeout(Duration::from_secs(60), receiving).await.is_ok() {
                    sink.complete([(deliveries[0].id, outcome)]);
                }
            }
            let counters = engine.counters();
            let kept = counters.delivered + counters.dead_lettered.total();
            assert_eq!(kept, 1, "{mode:?} {cause:?} {counters:?}");
        }
    }
}
