//! Order, pace, breaker, ids, and the clock of a destination that takes nothing.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, advance};
use weida_bridge::metrics::BreakerState;
use weida_bridge::{DropCause, Envelope, Outcome, Refusal};
use weida_core::Topic;

use super::world::{Setup, Step, World, message, secs, sized};
use crate::config::valid::{Breaker, Dedup, Flow, Ordering, Overflow, RouteRate};
use crate::policy::presence::BLOCKED_AFTER;

fn ordered(ordering: Ordering) -> Flow {
    Flow {
        ordering,
        ..Flow::default()
    }
}

fn of(topic: &str, payload: &'static str) -> Envelope {
    let mut envelope = message(payload);
    envelope.topic = Topic::new(topic).unwrap();
    envelope
}

/// One after the other, whatever becomes of each: a message that is tried again is not overtaken.
#[tokio::test(start_paused = true)]
async fn gateway_8_total_order_survives_retries() {
    let world = World::new(Setup {
        flow: ordered(Ordering::Total),
        ..Setup::default()
    });
    let not_now = Outcome::Refused(Refusal::LimitExceeded(None));
    world
        .destination
        .then(Step::Answer(Outcome::Indeterminate))
        .then(Step::Answer(not_now))
        .otherwise(Step::After(secs(1), Outcome::Receipt));
    let mut ends = Vec::new();
    for payload in ["1", "2", "3"] {
        ends.push(world.hand_in(message(payload)).await);
    }
    for end in join_all(ends).await {
        assert_eq!(end.unwrap(), Outcome::Receipt);
    }
    assert_eq!(world.destination.payloads(), ["1", "1", "1", "2", "3"]);
    assert_eq!(world.destination.most_running(), 1);
}

/// A message that is tried again holds up its own key and nobody else's.
#[tokio::test(start_paused = true)]
async fn gateway_9_a_retry_holds_its_lane_only() {
    let world = World::new(Setup {
        flow: ordered(Ordering::PerKey),
        ..Setup::default()
    });
    world
        .destination
        .then(Step::After(secs(60), Outcome::Receipt));
    let held = world.hand_in(of("held", "1")).await;
    let behind = world.hand_in(of("held", "2")).await;
    // Two keys may share a lane; twenty do not all share this one.
    let mut others = Vec::new();
    for number in 0..20 {
        let topic = format!("other.{number}");
        others.push(world.hand_in(of(&topic, "x")).await);
    }
    advance(secs(1)).await;
    let went = world.destination.payloads();
    assert!(went.contains(&Bytes::from("x")), "{went:?}");
    assert!(!went.contains(&Bytes::from("2")), "{went:?}");
    for end in [held, behind].into_iter().chain(others) {
        assert_eq!(end.await.unwrap(), Outcome::Receipt);
    }
}

/// Messages that wait for their turn hold bytes, and the one in front of them still finds some.
#[tokio::test(start_paused = true)]
async fn gateway_9_a_full_room_keeps_its_order() {
    let world = World::new(Setup {
        messages: 64,
        bytes: 4096,
        flow: ordered(Ordering::Total),
        ..Setup::default()
    });
    world
        .destination
        .otherwise(Step::After(Duration::from_millis(10), Outcome::Receipt));
    let mut ends = Vec::new();
    for size in 0..50 {
        let large = sized(Bytes::from(vec![0; size * 97 % 3000]));
        ends.push(world.hand_in(large).await);
    }
    let all = join_all(ends);
    let all = tokio::time::timeout(secs(60), all).await;
    assert_eq!(all.expect("nobody waits for ever").len(), 50);
    let sizes: Vec<_> = world
        .destination
        .payloads()
        .iter()
        .map(Bytes::len)
        .collect();
    let wanted: Vec<_> = (0..50).map(|size| size * 97 % 3000).collect();
    assert_eq!(sizes, wanted);
}

/// Sources that wait take turns: a busy one has one place in the line like everybody.
#[tokio::test(start_paused = true)]
async fn gateway_9_a_busy_source_starves_nobody() {
    let world = World::new(Setup {
        messages: 1,
        ..Setup::default()
    });
    world
        .destination
        .otherwise(Step::After(Duration::from_millis(100), Outcome::Receipt));
    let source = async |payload: &'static str, count: usize| {
        for _ in 0..count {
            world.hand_in(message(payload)).await.await.unwrap();
        }
    };
    // The busy one has ten readers for its ten thousand messages, the quiet ones one each.
    let busy = join_all((0..10).map(|_| source("busy", 1000)));
    let quiet = join_all(["a", "b", "c"].map(|name| source(name, 10)));
    tokio::select! {
        _all = busy => panic!("the quiet ones waited for the busy one"),
        _quiet = quiet => {}
    }
    let rounds = world.destination.seen().len();
    assert!(rounds <= 14 * 11, "{rounds} messages for ten of each");
}

/// The pace holds for all sources of a route together, and the order stays.
#[tokio::test(start_paused = true)]
async fn gateway_9_the_rate_makes_messages_wait() {
    let rate = RouteRate {
        per_second: 10,
        burst: 2,
    };
    let world = World::new(Setup {
        flow: Flow {
            rate: Some(rate),
            ..Flow::default()
        },
        ..Setup::default()
    });
    let start = Instant::now();
    let mut ends = Vec::new();
    for payload in ["1", "2", "3", "4", "5"] {
        ends.push(world.hand_in(message(payload)).await);
    }
    join_all(ends).await;
    assert_eq!(start.elapsed().as_millis(), 300);
    assert_eq!(world.destination.payloads(), ["1", "2", "3", "4", "5"]);
}

/// Failures in a row open it, nothing is tried while it is open, and the probes decide. What waits meanwhile keeps its time.
#[tokio::test(start_paused = true)]
async fn gateway_9_an_open_breaker_pushes_back() {
    let terms = Breaker {
        failures: 3,
        open_for: secs(30),
        probes: 2,
    };
    let world = World::new(Setup {
        timeout: Some(secs(20)),
        in_flight: 3,
        flow: Flow {
            breaker: Some(terms),
            ..Flow::default()
        },
        ..Setup::default()
    });
    let start = Instant::now();
    for _ in 0..4 {
        world.destination.then(Step::Answer(Outcome::Indeterminate));
    }
    let mut ends = Vec::new();
    for payload in ["1", "2", "3", "4", "5"] {
        ends.push(world.hand_in(message(payload)).await);
    }
    advance(secs(10)).await;
    let breaker = world.flow.breaker.clone().unwrap();
    assert_eq!(breaker.state(), BreakerState::Open);
    assert_eq!(world.destination.seen().len(), 3);
    // The first probe fails, and everybody waits for as long again.
    advance(secs(21)).await;
    assert_eq!(breaker.state(), BreakerState::Open);
    let tried = world.destination.seen().len();
    assert!(
        (4..=5).contains(&tried),
        "{tried} attempts, two probes at most"
    );
    for end in join_all(ends).await {
        assert_eq!(end.unwrap(), Outcome::Receipt);
    }
    assert!(start.elapsed() >= secs(60), "longer than the timeout");
    assert_eq!(breaker.state(), BreakerState::Closed);
    assert_eq!(world.parts.ledger.snapshot().difference(), 0);
}

fn with_id(id: &str, payload: &'static str) -> Envelope {
    let mut envelope = message(payload);
    envelope.meta.push("message-id", id).unwrap();
    envelope
}

fn remembers() -> World {
    World::new(remembering())
}

fn remembering() -> Setup {
    let dedup = Dedup {
        window: secs(60),
        entries: 2,
        header: "message-id".into(),
    };
    Setup {
        repeatable: false,
        flow: Flow {
            dedup: Some(dedup),
            ..Flow::default()
        },
        ..Setup::default()
    }
}

/// Two publishers behind one broker, who both count from one.
#[tokio::test(start_paused = true)]
async fn gateway_8_an_id_under_another_topic_is_another_message() {
    let world = remembers();
    for (topic, end) in [
        ("a", Outcome::Receipt),
        ("b", Outcome::Receipt),
        ("a", Outcome::Filtered),
    ] {
        let mut envelope = with_id("1", "x");
        envelope.topic = topic.try_into().unwrap();
        assert_eq!(world.hand_in(envelope).await.await.unwrap(), end);
    }
}

/// An id that was delivered is not delivered again while it is remembered, and its source hears "done" each time.
#[tokio::test(start_paused = true)]
async fn gateway_8_a_known_id_is_left_out() {
    let world = remembers();
    let send = async |id| world.hand_in(with_id(id, "x")).await.await.unwrap();
    assert_eq!(send("a").await, Outcome::Receipt);
    assert_eq!(send("a").await, Outcome::Filtered);
    assert_eq!(world.send("without").await, Outcome::Receipt);
    assert_eq!(world.send("without").await, Outcome::Receipt);
    // Two more push it out, and time does.
    assert_eq!(send("b").await, Outcome::Receipt);
    assert_eq!(send("c").await, Outcome::Receipt);
    assert_eq!(send("a").await, Outcome::Receipt);
    assert_eq!(send("a").await, Outcome::Filtered);
    advance(secs(60)).await;
    assert_eq!(send("a").await, Outcome::Receipt);
    assert_eq!(world.parts.stats.duplicates_suppressed(), 2);
    assert_eq!(world.parts.ledger.snapshot().difference(), 0);
}

/// Nobody hears "done" for a message that is still on its way: the copy waits, and goes itself when the first one failed.
#[tokio::test(start_paused = true)]
async fn gateway_rule_3_a_copy_waits_for_the_first() {
    let world = remembers();
    world
        .destination
        .then(Step::After(secs(5), Outcome::Indeterminate))
        .then(Step::After(secs(5), Outcome::Receipt));
    let mut ends = Vec::new();
    for payload in ["first", "second", "third"] {
        ends.push(world.hand_in(with_id("a", payload)).await);
    }
    let ends = join_all(ends).await;
    let ends: Vec<_> = ends.into_iter().map(Result::unwrap).collect();
    assert_eq!(ends[0], Outcome::Indeterminate);
    let mut rest = [ends[1].clone(), ends[2].clone()];
    rest.sort_by_key(|it| *it == Outcome::Filtered);
    assert_eq!(rest, [Outcome::Receipt, Outcome::Filtered]);
    assert_eq!(world.destination.seen().len(), 2);
}

/// Copies that wait for the first one are bounded, by number and by bytes, though the route's room knows nothing of them.
#[tokio::test(start_paused = true)]
async fn gateway_9_copies_that_wait_are_bounded() {
    for (payload_bytes, at_most) in [(10, 1024), (1 << 20, 4)] {
        let world = World::new(Setup {
            overflow: Overflow::Reject,
            ..remembering()
        });
        let first = Step::After(secs(5), Outcome::Receipt);
        world.destination.then(first);
        let payload = Bytes::from(vec![0; payload_bytes]);
        let mut ends = Vec::new();
        for _ in 0..2000 {
            let mut copy = sized(payload.clone());
            copy.meta.push("message-id", "a").unwrap();
            ends.push(world.hand_in(copy).await);
        }
        let ends = join_all(ends).await;
        let ends: Vec<_> = ends.into_iter().map(Result::unwrap).collect();
        let of = |wanted: Outcome| ends.iter().filter(|end| **end == wanted).count();
        let waited = of(Outcome::Filtered);
        assert!((1..=at_most).contains(&waited), "{waited} waited");
        assert_eq!(of(Outcome::Receipt), 1);
        assert_eq!(of(Outcome::Refused(Refusal::QueueFull)), 1999 - waited);
        assert_eq!(world.parts.ledger.snapshot().difference(), 0);
        assert_eq!(world.parts.room.messages(), 0);
        assert_eq!(world.send("afterwards").await, Outcome::Receipt);
    }
}

/// Connected, and takes nothing: waiting for that is no failure, however long it takes. [reconciled R8]
#[tokio::test(start_paused = true)]
async fn r8_the_timeout_stands_still_while_the_destination_takes_nothing() {
    let world = World::new(Setup {
        timeout: Some(secs(10)),
        in_flight: 2,
        ..Setup::default()
    });
    world
        .destination
        .then(Step::TakenAfter(secs(3600), secs(1)))
        .then(Step::TakenAfter(secs(3605), secs(1)));
    let start = Instant::now();
    let mut ends = Vec::new();
    for payload in ["1", "2", "3"] {
        ends.push(world.hand_in(message(payload)).await);
    }
    advance(secs(60)).await;
    assert!(world.parts.presence.is_blocked(Instant::now()));
    for end in join_all(ends).await {
        assert_eq!(end.unwrap(), Outcome::Receipt);
    }
    assert!(start.elapsed() >= secs(3606));
    assert!(!world.parts.presence.is_blocked(Instant::now()));
    assert!(world.parts.presence.away_since().is_none());
}

/// The valid neighbour: a destination that takes messages is slow, not blocked, and the route's time runs.
#[tokio::test(start_paused = true)]
async fn r8_the_timeout_runs_while_a_slow_destination_takes_messages() {
    let world = World::new(Setup {
        timeout: Some(secs(10)),
        in_flight: 1,
        ..Setup::default()
    });
    let slow = BLOCKED_AFTER - Duration::from_millis(500);
    world
        .destination
        .otherwise(Step::TakenAfter(slow, Duration::ZERO));
    let mut ends = Vec::new();
    for _ in 0..20 {
        ends.push(world.hand_in(message("x")).await);
    }
    let ends = join_all(ends).await;
    let late = ends
        .into_iter()
        .filter(|end| matches!(end, Ok(Outcome::Dropped(DropCause::Expired))));
    assert_eq!(late.count(), 14, "six were taken in 10 s");
}

/// Short of memory a route holds less, and everything again afterwards; what is in it goes on.
#[tokio::test(start_paused = true)]
async fn gateway_9_a_squeezed_room_holds_less() {
    let world = World::new(Setup {
        messages: 4,
        ..Setup::default()
    });
    world
        .destination
        .otherwise(Step::After(secs(1), Outcome::Receipt));
    let mut ends = Vec::new();
    for payload in ["1", "2", "3"] {
        ends.push(world.hand_in(message(payload)).await);
    }
    let squeezed = world.parts.room.squeeze(2);
    assert!(world.is_blocked(), "three are more than half");
    join_all(ends).await;
    let first = world.hand_in(message("4")).await;
    let second = world.hand_in(message("5")).await;
    assert!(world.is_blocked(), "two are half");
    drop(squeezed);
    assert!(!world.is_blocked());
    join_all([first, second]).await;
    assert_eq!(world.parts.room.messages(), 0);
}
