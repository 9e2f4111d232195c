//! `dead_letter` and `on_unroutable`: one message that nobody takes never stops the others, unless the route says so.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weida_bridge::{DropCause, FabricErrorKind, Outcome, Refusal, RouteId};

use super::world::{Setup, Step, World, message, secs};
use crate::config::valid::{DeadLetterBounds, Flow, OnFull, Ordering, Overflow};
use crate::kept::Kept;
use crate::kept::tests::Disk;
use crate::policy::dead::{DeadEnd, Halt};

const DEAD: u8 = b'D';

fn refused() -> Step {
    Step::Answer(Outcome::Refused(Refusal::Rejected))
}

/// Kept after the last attempt; the next one is delivered; once the destination is mended the message arrives. [gateway scenario 24]
#[tokio::test(start_paused = true)]
async fn gateway_17_24_a_poison_message_is_kept_and_replayed() {
    let disk = Disk::new();
    let setup = Setup {
        max_attempts: 3,
        in_flight: 1,
        ..Setup::default()
    };
    let world = World::on(disk.store(), setup).await;
    for _ in 0..3 {
        let busy = Outcome::Refused(Refusal::LimitExceeded(Some("schema 7".into())));
        world.destination.then(Step::Answer(busy));
    }
    let dead = Outcome::DeadLettered(DropCause::AttemptsExhausted);
    assert_eq!(world.send("poison").await, dead);
    assert_eq!(world.send("next").await, Outcome::Receipt);
    let letters = world.parts.kept.letters.as_ref().unwrap();
    let listed = letters.list(None, 10).await.unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!(
        (&*listed[0].payload, &*listed[0].cause, listed[0].attempts),
        (&b"poison"[..], "attempts_exhausted", 3)
    );
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.dead_lettered.total(), row.difference()), (1, 0));
    // Still refused: it is a dead letter again, and only once.
    world.destination.then(refused());
    assert_eq!(world.parts.kept.replay(letters.numbers()), 1);
    world.parts.crew.finished().await;
    let listed = letters.list(None, 10).await.unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0].cause, "refused_by_destination");
    assert_eq!(world.parts.kept.replay(letters.numbers()), 1);
    world.parts.crew.finished().await;
    assert_eq!(world.destination.taken(), ["next", "poison"]);
    assert_eq!((letters.held(), disk.rows(DEAD).await), ((0, 0), 0));
    assert_eq!(world.parts.ledger.snapshot().difference(), 0);
    assert_eq!(world.parts.kept.replay(vec![7]), 0, "there is none");
}

/// What the message is not to blame for is no dead letter, and of a source that promised nothing nothing is kept.
#[tokio::test(start_paused = true)]
async fn gateway_6_only_a_definite_end_is_a_dead_letter() {
    let disk = Disk::new();
    let world = World::on(disk.store(), Setup::default()).await;
    for (step, end) in [
        (Outcome::Dropped(DropCause::NoSubscriber), None),
        (Outcome::Refused(Refusal::QueueFull), Some(Outcome::Receipt)),
        (Outcome::Expired, None),
    ] {
        world.destination.then(Step::Answer(step.clone()));
        assert_eq!(world.send("x").await, end.unwrap_or(step));
    }
    world.destination.then(refused());
    let mut careless = message("qos 0");
    careless.at_most_once = true;
    let end = world.hand_in(careless).await.await.unwrap();
    assert_eq!(end, Outcome::Refused(Refusal::Rejected));
    assert_eq!(disk.rows(DEAD).await, 0);
    for (step, cause) in [
        (Step::Panic, DropCause::Internal),
        (Step::Fail(FabricErrorKind::Internal), DropCause::Internal),
        (
            Step::Answer(Outcome::Dropped(DropCause::BadName)),
            DropCause::BadName,
        ),
    ] {
        world.destination.then(step);
        assert_eq!(world.send("x").await, Outcome::DeadLettered(cause));
    }
    assert_eq!(disk.rows(DEAD).await, 3);
}

/// A source with ways of its own for such messages is told, and nothing is kept here.
#[tokio::test(start_paused = true)]
async fn gateway_2_5_a_dead_letter_can_be_its_sources() {
    let disk = Disk::new();
    let setup = Setup {
        returns: true,
        ..Setup::default()
    };
    let world = World::on(disk.store(), setup).await;
    world.destination.then(refused());
    let dead = Outcome::DeadLettered(DropCause::RefusedByDestination);
    assert_eq!(world.send("x").await, dead);
    assert_eq!(disk.rows(DEAD).await, 0);
    assert_eq!(world.send("y").await, Outcome::Receipt);
}

/// One from before has no source any more: refused again, it is still here.
#[tokio::test(start_paused = true)]
async fn gateway_2_5_an_old_dead_letter_is_not_given_to_its_source() {
    let disk = Disk::new();
    let old = World::on(disk.store(), Setup::default()).await;
    old.destination.then(refused());
    let dead = Outcome::DeadLettered(DropCause::RefusedByDestination);
    assert_eq!(old.send("x").await, dead);
    let world = old.renewed(Setup {
        returns: true,
        ..Setup::default()
    });
    let letters = world.parts.kept.letters.as_ref().unwrap();
    for (step, left) in [(refused(), 1), (Step::Answer(Outcome::Receipt), 0)] {
        world.destination.then(step);
        assert_eq!(world.parts.kept.replay(letters.numbers()), 1);
        world.parts.crew.finished().await;
        assert_eq!(disk.rows(DEAD).await, left);
    }
}

/// Full dead letters hold the route up until an operator made room, or lose their oldest. [gateway 2.5]
#[tokio::test(start_paused = true)]
async fn gateway_2_5_full_dead_letters_block_or_drop_their_oldest() {
    let bounds = DeadLetterBounds {
        max_messages: 2,
        ..DeadLetterBounds::default()
    };
    let setup = |on_full| Setup {
        bounds: DeadLetterBounds { on_full, ..bounds },
        ..Setup::default()
    };
    let disk = Disk::new();
    let world = World::on(disk.store(), setup(OnFull::Block)).await;
    world.destination.otherwise(refused());
    let dead = Outcome::DeadLettered(DropCause::RefusedByDestination);
    for payload in ["0", "1"] {
        assert_eq!(world.send(payload).await, dead);
    }
    let end = world.hand_in(message("2")).await;
    let mut end = tokio_test::task::spawn(end);
    tokio::time::sleep(secs(60)).await;
    assert!(end.poll().is_pending());
    let letters = world.parts.kept.letters.as_ref().unwrap();
    assert!(letters.is_full() && world.is_blocked());
    assert!(letters.discard(letters.numbers()[0]).await);
    assert_eq!(end.await.unwrap(), dead);
    assert!(!letters.is_full() && !world.is_blocked());
    drop(world);
    // The same rows in the next life, with the other rule.
    let world = World::on(disk.store(), setup(OnFull::DropOldest)).await;
    world.destination.otherwise(refused());
    assert_eq!(world.send("3").await, dead);
    let letters = world.parts.kept.letters.as_ref().unwrap();
    let kept = letters.list(None, 10).await.unwrap();
    let kept: Vec<_> = kept.into_iter().map(|it| it.payload).collect();
    assert_eq!(kept, ["2", "3"]);
    assert_eq!((letters.overwritten(), disk.rows(DEAD).await), (1, 2));
}

/// `to = "stop"`: the message stays where it is, nothing overtakes it, and an operator lets the route go on.
#[tokio::test(start_paused = true)]
async fn gateway_2_5_stop_holds_the_route_at_the_message() {
    let setup = Setup {
        stops: true,
        in_flight: 1,
        ..Setup::default()
    };
    let world = World::new(setup);
    world.destination.then(refused());
    let end = world.hand_in(message("first")).await;
    let mut end = tokio_test::task::spawn(end);
    tokio::time::sleep(secs(60)).await;
    assert!(end.poll().is_pending() && world.is_blocked());
    assert!(world.parts.kept.halt.is_stopped());
    world.parts.kept.halt.go_on();
    assert_eq!(end.await.unwrap(), Outcome::Receipt);
    assert!(!world.is_blocked());
    assert_eq!(world.destination.payloads(), ["first", "first"]);
}

/// What stood behind it in the queue stays behind it, and the hour that the route stood still is nobody's.
#[tokio::test(start_paused = true)]
async fn gateway_2_5_stop_holds_the_order_and_the_clock() {
    for in_flight in [1, 16] {
        let world = World::new(Setup {
            stops: true,
            in_flight,
            timeout: Some(secs(10)),
            flow: Flow {
                ordering: Ordering::Total,
                ..Flow::default()
            },
            ..Setup::default()
        });
        // The others are in the queue by then.
        let refused_later = Step::After(secs(1), Outcome::Refused(Refusal::Rejected));
        world.destination.then(refused_later).then(refused());
        let mut ends = Vec::new();
        for payload in ["1", "2", "3"] {
            ends.push(world.hand_in(message(payload)).await);
        }
        for tries in 1..3 {
            tokio::time::sleep(secs(3600)).await;
            assert!(world.parts.kept.halt.is_stopped() && world.is_blocked());
            assert_eq!(world.destination.payloads(), vec!["1"; tries]);
            world.parts.kept.halt.go_on();
        }
        for end in ends {
            assert_eq!(end.await.unwrap(), Outcome::Receipt);
        }
        assert_eq!(world.destination.taken(), ["1", "2", "3"]);
        assert!(!world.is_blocked());
        // One that it stopped for because its time was over has all of it again.
        world.destination.then(Step::Never);
        let end = world.hand_in(message("4")).await;
        tokio::time::sleep(secs(3600)).await;
        assert!(world.parts.kept.halt.is_stopped());
        world.parts.kept.halt.go_on();
        assert_eq!(end.await.unwrap(), Outcome::Receipt);
        assert_eq!(world.parts.ledger.snapshot().difference(), 0);
    }
}

/// A message that nobody takes waits for a disk that takes nothing; the others need none.
#[tokio::test(start_paused = true)]
async fn gateway_17_24_a_poison_message_and_a_full_disk_stop_nobody_else() {
    let disk = Disk::new();
    let world = World::on(disk.store(), Setup::default()).await;
    disk.full(true);
    world.destination.then(refused());
    let end = world.hand_in(message("poison")).await;
    tokio::time::sleep(secs(60)).await;
    assert!(!world.is_blocked());
    assert_eq!(world.send("good").await, Outcome::Receipt);
    world.destination.otherwise(refused());
    let mut ends = vec![end];
    while let Ok(end) = tokio::time::timeout(secs(5), world.hand_in(message("poison"))).await {
        ends.push(end);
        tokio::time::sleep(secs(1)).await;
        assert!(ends.len() < 100, "memory has a bound");
    }
    disk.full(false);
    let dead = Outcome::DeadLettered(DropCause::RefusedByDestination);
    for end in ends {
        assert_eq!(end.await.unwrap(), dead);
    }
}

/// `on_unroutable = "hold"`: tried until somebody serves the path, and no attempt of it counts. [gateway 14]
#[tokio::test(start_paused = true)]
async fn gateway_14_an_unroutable_message_is_held_when_the_route_says_so() {
    let setup = Setup {
        hold_unroutable: true,
        max_attempts: 2,
        ..Setup::default()
    };
    let world = World::on(Disk::new().store(), setup).await;
    for _ in 0..10 {
        let nobody = Outcome::Refused(Refusal::UnknownEndpoint);
        world.destination.then(Step::Answer(nobody));
    }
    assert_eq!(world.send("x").await, Outcome::Receipt);
    assert_eq!(world.destination.payloads().len(), 11);
    let world = World::on(Disk::new().store(), Setup::default()).await;
    world
        .destination
        .then(Step::Answer(Outcome::Refused(Refusal::UnknownEndpoint)));
    assert_eq!(
        world.send("x").await,
        Outcome::DeadLettered(DropCause::Unroutable)
    );
}

/// A spilled message that is refused later is no loss: its source has forgotten it, so it is kept.
#[tokio::test(start_paused = true)]
async fn gateway_2_5_a_spilled_message_can_become_a_dead_letter() {
    let disk = Disk::new();
    let setup = Setup {
        overflow: Overflow::Spill,
        ..Setup::default()
    };
    let world = World::on(disk.store(), setup).await;
    world.destination.then(refused());
    world.go_away();
    assert_eq!(world.send("x").await, Outcome::Stored);
    world.come();
    world.settles().await;
    assert_eq!((disk.rows(b'P').await, disk.rows(DEAD).await), (0, 1));
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.dead_lettered.total(), row.difference()), (1, 0));
}

/// `store.replay_window`: what was delivered is there for so long, and is sent again in its order. [gateway 12]
#[tokio::test(start_paused = true)]
async fn gateway_12_delivered_messages_can_be_replayed_inside_the_window() {
    let disk = Disk::new();
    let setup = Setup {
        window: secs(300),
        in_flight: 1,
        ..Setup::default()
    };
    let world = World::on(disk.store(), setup).await;
    for payload in ["old", "1", "2", "3"] {
        assert_eq!(world.send(payload).await, Outcome::Receipt);
        tokio::time::sleep(secs(90)).await;
    }
    // The first one is 360 s old.
    assert_eq!(disk.rows(b'H').await, 3);
    assert_eq!(world.parts.kept.replay_since(secs(200)).await, 2);
    world.parts.crew.finished().await;
    let seen = world.destination.taken();
    assert_eq!(seen, ["old", "1", "2", "3", "2", "3"]);
    assert_eq!(world.parts.ledger.snapshot().difference(), 0);
    // A full store loses the history before it refuses what is promised.
    disk.full(true);
    assert_eq!(world.send("4").await, Outcome::Receipt);
    tokio::time::sleep(secs(5)).await;
    assert_eq!(disk.rows(b'H').await, 0);
    let history = world.parts.kept.history.as_ref().unwrap();
    assert_eq!(history.left_out(), 1);
}

/// The history gives way to what is promised, also when nothing is delivered, and goes with its route.
#[tokio::test(start_paused = true)]
async fn gateway_12_the_history_gives_way() {
    let disk = Disk::new();
    let setup = Setup {
        overflow: Overflow::Spill,
        window: secs(300),
        ..Setup::default()
    };
    let world = World::on(disk.store(), setup.clone()).await;
    assert_eq!(world.send("1").await, Outcome::Receipt);
    world.go_away();
    disk.full(true);
    let end = world.hand_in(message("2")).await;
    tokio::time::sleep(secs(5)).await;
    assert_eq!(disk.rows(b'H').await, 0);
    disk.full(false);
    assert_eq!(end.await.unwrap(), Outcome::Stored);
    // It begins again when nobody has waited for room for a while.
    tokio::time::sleep(secs(3)).await;
    world.come();
    world.settles().await;
    assert_eq!(disk.rows(b'H').await, 1);
    drop(world);
    let kept = Kept::load(disk.store(), CancellationToken::new()).await;
    let kept = kept.unwrap().remembering(secs(300));
    kept.history(&"r".into()).unwrap();
    kept.forget_histories().await.unwrap();
    assert_eq!(disk.rows(b'H').await, 1);
    let kept = Kept::load(disk.store(), CancellationToken::new()).await;
    kept.unwrap().forget_histories().await.unwrap();
    assert_eq!(disk.rows(b'H').await, 0);
}

/// `to` as a table: the message goes there with the reason, and into the store when that destination does not take it either.
#[tokio::test(start_paused = true)]
async fn gateway_2_5_a_dead_letter_goes_elsewhere_or_is_kept() {
    let disk = Disk::new();
    let setup = Setup {
        forwards: true,
        max_attempts: 2,
        ..Setup::default()
    };
    let world = World::on(disk.store(), setup).await;
    let carries = Setup {
        is_marked: true,
        ..Setup::default()
    };
    let elsewhere = World::new(carries);
    let DeadEnd::Forward(forward) = &world.dead_end else {
        panic!("{:?}", world.dead_end)
    };
    let dead = Outcome::DeadLettered(DropCause::RefusedByDestination);
    world.destination.otherwise(refused());
    assert_eq!(world.send("early").await, dead);
    assert_eq!(disk.rows(DEAD).await, 1, "nobody is there yet");
    forward.leads(elsewhere.ingress.clone());
    assert_eq!(world.send("late").await, dead);
    assert_eq!(elsewhere.destination.taken(), ["late"]);
    elsewhere.destination.otherwise(refused());
    assert_eq!(world.send("unwanted").await, dead);
    assert_eq!(disk.rows(DEAD).await, 2, "refused there as well");
    // A reload has taken that destination away.
    elsewhere
        .destination
        .otherwise(Step::Fail(FabricErrorKind::Closed));
    assert_eq!(world.send("cut").await, dead);
    assert_eq!(disk.rows(DEAD).await, 3, "its way is gone");
    for world in [&world, &elsewhere] {
        assert_eq!(world.parts.ledger.snapshot().difference(), 0);
    }
}

/// A message that can't even enter its route stops it too. When somebody says go on, one that had no tries left goes back to its source
/// for another, and one that never fits ends.
#[tokio::test(start_paused = true)]
async fn gateway_2_5_what_cannot_enter_a_route_stops_it() {
    let halt = Halt::new(RouteId::new("r"));
    let too_large = DropCause::TooLarge;
    for (cause, expected) in [
        (DropCause::AttemptsExhausted, Err(FabricErrorKind::Away)),
        (DropCause::RefusedByDestination, Err(FabricErrorKind::Away)),
        (too_large, Ok(Outcome::Dropped(too_large))),
    ] {
        let end = DeadEnd::Stop(Arc::clone(&halt));
        let mut buried = tokio_test::task::spawn(end.bury(message("x"), cause));
        assert!(buried.poll().is_pending() && halt.is_stopped());
        halt.go_on();
        let ended = buried.await.map_err(|error| error.kind());
        assert_eq!(ended, expected);
    }
}
