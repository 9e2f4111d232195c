//! `overflow = "spill"`: nothing is lost, nothing overtakes, and a full disk makes it a route that blocks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use tokio_util::sync::CancellationToken;
use weida_bridge::store::Batch;
use weida_bridge::{FabricErrorKind, Ledger, Outcome, Refusal, RouteId};

use super::world::{Setup, Step, World, message, secs, sized};
use crate::config::valid::Overflow;
use crate::kept::Kept;
use crate::kept::tests::Disk;

const SPOOL: u8 = b'P';

fn spills() -> Setup {
    Setup {
        overflow: Overflow::Spill,
        ..Setup::default()
    }
}

/// One at the destination at a time: what arrives says in which order messages left.
fn in_order() -> Setup {
    Setup {
        in_flight: 1,
        ..spills()
    }
}

fn numbered(number: usize) -> Bytes {
    Bytes::from(number.to_string())
}

fn numbers(count: usize) -> Vec<Bytes> {
    (0..count).map(numbered).collect()
}

/// The source is settled when its message is on the disk, and the row is gone when it has arrived. [gateway 8]
#[tokio::test(start_paused = true)]
async fn gateway_9_spill_settles_a_source_from_the_disk() {
    let disk = Disk::new();
    let world = World::on(disk.store(), spills()).await;
    assert_eq!(world.send("direct").await, Outcome::Receipt);
    assert_eq!(disk.rows(SPOOL).await, 0);
    world.go_away();
    assert_eq!(world.send("later").await, Outcome::Stored);
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.queued, row.shelved, row.shelved_bytes), (1, 1, 5));
    assert_eq!((row.delivered, row.difference()), (1, 0));
    assert_eq!(disk.rows(SPOOL).await, 1);
    world.come();
    world.settles().await;
    assert_eq!(world.destination.payloads(), ["direct", "later"]);
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.delivered, row.queued, row.shelved_bytes), (2, 0, 0));
    assert_eq!(disk.rows(SPOOL).await, 0);
}

/// A queue gives up what it has waited for too long, a consumer what it has at a stop: with one word for many messages, also for those
/// that it has acknowledged since. [amqp 9] [nats 10]
#[tokio::test(start_paused = true)]
async fn gateway_9_a_source_cannot_abandon_what_the_disk_has_settled() {
    let disk = Disk::new();
    let world = World::on(disk.store(), in_order()).await;
    world
        .destination
        .otherwise(Step::After(secs(4), Outcome::Receipt));
    let gone = CancellationToken::new();
    let mut ends = Vec::new();
    for payload in numbers(3) {
        let mut envelope = sized(payload);
        envelope.abandoned = Some(gone.clone());
        ends.push(world.hand_in(envelope).await);
    }
    for end in ends {
        assert_eq!(end.await.unwrap(), Outcome::Stored);
    }
    gone.cancel();
    world.settles().await;
    assert_eq!(world.destination.payloads(), numbers(3));
    assert_eq!(world.parts.ledger.snapshot().delivered, 3);
}

/// Ten minutes without the destination: memory stays what it was, and everything arrives in its order, before and among what
/// comes meanwhile. [gateway scenario 5]
#[tokio::test(start_paused = true)]
async fn gateway_17_5_spilled_messages_arrive_later_and_in_order() {
    let disk = Disk::new();
    let world = World::on(disk.store(), in_order()).await;
    world
        .destination
        .otherwise(Step::After(Duration::from_millis(1), Outcome::Receipt));
    world.go_away();
    for number in 0..600 {
        let end = world.hand_in(sized(numbered(number))).await;
        assert_eq!(end.await.unwrap(), Outcome::Stored);
        assert_eq!(world.parts.room.messages(), 0, "nothing waits in memory");
        tokio::time::sleep(secs(1)).await;
    }
    assert!(world.parts.crew.is_empty());
    world.come();
    let mut ends = Vec::new();
    for number in 600..900 {
        ends.push(world.hand_in(sized(numbered(number))).await);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for end in ends {
        assert!(end.await.unwrap().reached().is_some());
    }
    world.settles().await;
    assert_eq!(world.destination.taken(), numbers(900));
    assert_eq!(disk.rows(SPOOL).await, 0);
}

/// What an earlier run left comes first; it counts as received and queued. [gateway 14]
#[tokio::test(start_paused = true)]
async fn gateway_14_after_a_restart_the_spool_goes_first() {
    let disk = Disk::new();
    let before = World::on(disk.store(), in_order()).await;
    before.go_away();
    for number in 0..100 {
        let end = before.hand_in(sized(numbered(number))).await;
        assert_eq!(end.await.unwrap(), Outcome::Stored);
    }
    before.cut.cancel();
    drop(before);
    let world = World::on(disk.store(), in_order()).await;
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.received, row.queued, row.difference()), (100, 100, 0));
    for number in 100..120 {
        let end = world.hand_in(sized(numbered(number))).await;
        assert!(end.await.unwrap().reached().is_some());
    }
    world.settles().await;
    assert_eq!(world.destination.taken(), numbers(120));
}

/// A client whose window is full of messages for a destination that just died is not held up by them, and they arrive once.
#[tokio::test(start_paused = true)]
async fn gateway_14_a_message_on_its_way_is_settled_when_the_destination_leaves() {
    let disk = Disk::new();
    let world = World::on(disk.store(), spills()).await;
    world
        .destination
        .then(Step::After(secs(600), Outcome::Receipt));
    let end = world.hand_in(message("slow")).await;
    let mut end = tokio_test::task::spawn(end);
    assert!(end.poll().is_pending());
    world.go_away();
    assert_eq!(end.await.unwrap(), Outcome::Stored);
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.in_flight + row.queued, row.difference()), (1, 0));
    assert_eq!(disk.rows(SPOOL).await, 1);
    world.come();
    world.settles().await;
    assert_eq!(world.destination.payloads(), ["slow"], "sent once");
    assert_eq!(disk.rows(SPOOL).await, 0);
}

/// A full disk: the route blocks, says so, and goes on by itself when there is room. [gateway 12] [gateway scenario 33]
#[tokio::test(start_paused = true)]
async fn scenario_33_gateway_17_33_a_full_disk_blocks_and_comes_back() {
    let disk = Disk::new();
    let world = World::on(disk.store(), in_order()).await;
    world.go_away();
    disk.full(true);
    let mut ends = Vec::new();
    let patience = secs(60);
    while let Ok(end) =
        tokio::time::timeout(patience, world.hand_in(sized(numbered(ends.len())))).await
    {
        ends.push(tokio_test::task::spawn(end));
        assert!(ends.len() < 5000, "memory has a bound");
    }
    assert!(world.is_blocked());
    assert!(world.parts.kept.spool.as_ref().unwrap().is_refused());
    for end in &mut ends {
        assert!(end.poll().is_pending(), "nothing is promised");
    }
    disk.full(false);
    let count = ends.len();
    for end in ends {
        assert_eq!(end.await.unwrap(), Outcome::Stored);
    }
    assert!(!world.is_blocked());
    // Again, and this time the destination is what comes back.
    disk.full(true);
    let end = world.hand_in(sized(numbered(count))).await;
    world.come();
    assert_eq!(
        end.await.unwrap(),
        Outcome::Receipt,
        "it went on from memory"
    );
    world.settles().await;
    assert_eq!(world.destination.taken(), numbers(count + 1));
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.delivered, row.difference()), (count as u64 + 1, 0));
}

/// `ack_on = "stored"`: the disk says it, whatever the destination can say. [gateway 8] [reconciled 4]
#[tokio::test(start_paused = true)]
async fn reconciled_4_stored_is_reached_by_the_spill() {
    let disk = Disk::new();
    let setup = Setup {
        stores_all: true,
        ..spills()
    };
    let world = World::on(disk.store(), setup).await;
    assert_eq!(world.send("fast").await, Outcome::Stored);
    world
        .destination
        .then(Step::After(secs(5), Outcome::Receipt));
    assert_eq!(world.send("slow").await, Outcome::Stored);
    assert_eq!(disk.rows(SPOOL).await, 1, "still on its way");
    disk.full(true);
    let end = world.hand_in(message("held")).await;
    assert!(
        tokio::time::timeout(secs(60), end).await.is_err(),
        "no disk, no word"
    );
    disk.full(false);
    world.settles().await;
    assert_eq!(world.destination.taken(), ["fast", "held", "slow"]);
    assert_eq!(disk.rows(SPOOL).await, 0);
}

/// A row that cannot be read costs only itself, and is there for whoever wants to look. [gateway 12]
#[tokio::test(start_paused = true)]
async fn gateway_12_a_damaged_row_is_put_aside() {
    let disk = Disk::new();
    let world = World::on(disk.store(), spills()).await;
    world.go_away();
    assert_eq!(world.send("bad").await, Outcome::Stored);
    disk.damage(SPOOL).await;
    assert_eq!(world.send("good").await, Outcome::Stored);
    world.come();
    world.settles().await;
    assert_eq!(world.destination.taken(), ["good"]);
    assert_eq!((disk.rows(SPOOL).await, disk.rows(b'X').await), (0, 1));
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.dropped.total(), row.difference()), (1, 0));
    assert_eq!((row.queued, row.queued_bytes), (0, 0));
    // The same at a start.
    world.go_away();
    assert_eq!(world.send("bad").await, Outcome::Stored);
    disk.damage(SPOOL).await;
    drop(world);
    let world = World::on(disk.store(), spills()).await;
    assert_eq!(world.parts.ledger.snapshot().received, 0);
    assert_eq!((disk.rows(SPOOL).await, disk.rows(b'X').await), (0, 2));
    // The copy needs a byte more than the row, and a full disk has none: the start and the reader go on without it.
    world.go_away();
    assert_eq!(world.send("bad").await, Outcome::Stored);
    assert_eq!(world.send("good").await, Outcome::Stored);
    disk.damage_first(SPOOL).await;
    drop(world);
    disk.full(true);
    let world = World::on(disk.store(), spills()).await;
    world.settles().await;
    assert_eq!(world.destination.taken(), ["good"]);
    let row = world.parts.ledger.snapshot();
    assert_eq!((row.dropped.total(), row.difference()), (1, 0));
    assert_eq!((disk.rows(SPOOL).await, disk.rows(b'X').await), (1, 2));
    drop(world);
    disk.full(false);
    // Its number was used before, and so was its key among those put aside.
    let _world = World::on(disk.store(), spills()).await;
    assert_eq!((disk.rows(SPOOL).await, disk.rows(b'X').await), (0, 2));
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => Just(Step::Answer(Outcome::Receipt)),
        2 => (1..3000_u64).prop_map(|wait| Step::After(Duration::from_millis(wait), Outcome::Receipt)),
        1 => Just(Step::Answer(Outcome::Indeterminate)),
        1 => Just(Step::Answer(Outcome::Refused(Refusal::Rejected))),
        1 => Just(Step::Answer(Outcome::Refused(Refusal::LimitExceeded(None)))),
        1 => Just(Step::Fail(FabricErrorKind::Away)),
        1 => Just(Step::Fail(FabricErrorKind::Internal)),
        1 => Just(Step::Never),
        1 => Just(Step::Panic),
    ]
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Nothing,
    Away,
    Come,
    Full,
    Room,
    Pass(u64),
    Restart,
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => Just(Event::Nothing),
        2 => Just(Event::Away),
        2 => Just(Event::Come),
        1 => Just(Event::Full),
        2 => Just(Event::Room),
        3 => (1..3000_u64).prop_map(Event::Pass),
        1 => Just(Event::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    /// Whatever the destination, the disk and the process do: the law holds, and a message of which its source heard that it is
    /// safe has arrived, or is a dead letter.
    #[test]
    fn gateway_rule_2_nothing_acknowledged_is_lost_with_spill_and_dead_letters(
        steps in prop::collection::vec(any_step(), 0..40),
        events in prop::collection::vec(any_event(), 1..40),
        stores_all in any::<bool>(),
        messages in 1..6_usize,
        in_flight in 1..4_usize,
    ) {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async move {
            let disk = Disk::new();
            let setup = || Setup {
                overflow: Overflow::Spill,
                stores_all,
                messages,
                in_flight,
                attempt_timeout: Some(Duration::from_secs(1)),
                max_attempts: 4,
                ..Setup::default()
            };
            let mut world = World::on(disk.store(), setup()).await;
            for step in steps {
                world.destination.then(step);
            }
            let (mut safe, mut arrived) = (Vec::new(), Vec::new());
            let mut ends = Vec::new();
            for (number, event) in events.into_iter().enumerate() {
                match event {
                    Event::Nothing => {}
                    Event::Away => world.go_away(),
                    Event::Come => world.come(),
                    Event::Full => disk.full(true),
                    Event::Room => disk.full(false),
                    Event::Pass(millis) => tokio::time::sleep(Duration::from_millis(millis)).await,
                    Event::Restart => {
                        world.cut.cancel();
                        world.parts.crew.finished().await;
                        let row = world.parts.ledger.snapshot();
                        assert_eq!((row.difference(), row.forgotten), (0, 0));
                        arrived.extend(world.destination.taken());
                        // The next life of the process finds a store that works.
                        disk.full(false);
                        world = World::on(disk.store(), setup()).await;
                    }
                }
                let payload = numbered(number);
                let door = Duration::from_secs(30);
                let taken = tokio::time::timeout(door, world.hand_in(sized(payload.clone()))).await;
                if let Ok(end) = taken {
                    ends.push((payload, tokio_test::task::spawn(end)));
                }
                ends.retain_mut(|(payload, end)| match end.poll() {
                    std::task::Poll::Pending => true,
                    std::task::Poll::Ready(result) => {
                        if result.is_ok_and(|it| it.reached().is_some() || matches!(it, Outcome::DeadLettered(_))) {
                            safe.push(payload.clone());
                        }
                        false
                    }
                });
                let row = world.parts.ledger.snapshot();
                assert_eq!((row.difference(), row.forgotten), (0, 0));
            }
            disk.full(false);
            world.come();
            world.settles().await;
            for (payload, end) in ends {
                if end.await.is_ok_and(|it| it.reached().is_some() || matches!(it, Outcome::DeadLettered(_))) {
                    safe.push(payload);
                }
            }
            arrived.extend(world.destination.taken());
            let letters = world.parts.kept.letters.as_ref().unwrap();
            let letters = letters.list(None, usize::MAX).await.unwrap();
            arrived.extend(letters.into_iter().map(|it| it.payload));
            for payload in safe {
                assert!(arrived.contains(&payload), "{payload:?} is lost");
            }
            assert_eq!(disk.rows(SPOOL).await, 0);
            let row = world.parts.ledger.snapshot();
            assert_eq!((row.difference(), row.in_flight, row.queued, row.shelved), (0, 0, 0, 0));
            assert_eq!((world.parts.room.messages(), world.parts.room.kib()), (0, 0));
        });
    }
}

/// Another configuration of the route is in force: what the old one had in memory is read again, once, and in its order.
#[tokio::test(start_paused = true)]
async fn gateway_7_4_what_waits_on_the_disk_outlives_a_reload() {
    let disk = Disk::new();
    let old = World::on(disk.store(), in_order()).await;
    old.destination.otherwise(Step::Never);
    old.go_away();
    for number in 0..50 {
        let end = old.hand_in(sized(numbered(number))).await;
        assert_eq!(end.await.unwrap(), Outcome::Stored);
    }
    old.come();
    tokio::time::sleep(secs(5)).await;
    assert_eq!(
        old.destination.payloads(),
        numbers(1),
        "the first one is on its way"
    );
    let next = old.renewed(in_order());
    old.cut.cancel();
    next.settles().await;
    assert_eq!(next.destination.taken(), numbers(50));
    assert_eq!(disk.rows(SPOOL).await, 0);
    assert_eq!(next.parts.ledger.snapshot().difference(), 0);
}

/// `[[tenant]].store_bytes`: what two routes of one tenant keep together has a bound of its own; beyond it sources wait, and what leaves
/// makes room. [gateway 11]
#[tokio::test(start_paused = true)]
async fn gateway_11_a_tenant_has_its_part_of_the_store() {
    let kept = Kept::load(Disk::new().store(), CancellationToken::new()).await;
    let tenant: Arc<str> = "plant".into();
    let kept = kept.unwrap().shared_by([(Arc::clone(&tenant), 10_000)]);
    let spool = |name: &str, tenant: Option<&Arc<str>>| {
        let id = RouteId::new(name);
        kept.belongs(&id, tenant);
        kept.spool(&id, true, &Ledger::new(id.clone())).unwrap()
    };
    let (one, other) = (spool("one", Some(&tenant)), spool("other", Some(&tenant)));
    let free = spool("free", None);
    let row = |bytes: usize| Batch::new().put("x", vec![0; bytes]);
    one.shelve(9000);
    for (spool, bytes, fits) in [
        (&one, 500, true),
        (&other, 2000, false),
        (&free, 2000, true),
    ] {
        assert_eq!(spool.shelf.write(row(bytes)).await.is_ok(), fits);
    }
    assert!(other.is_refused() && !free.is_refused());
    assert!(other.shelf.write(Batch::new().delete("x")).await.is_ok());
    one.unshelve(9000);
    assert!(other.shelf.write(row(2000)).await.is_ok());
    // A reload gives it a route with all that waits there, and takes it away again.
    free.shelve(9000);
    for (tenant, fits) in [(None, true), (Some(&tenant), false), (None, true)] {
        kept.belongs(&"free".into(), tenant);
        assert_eq!(other.shelf.write(row(2000)).await.is_ok(), fits);
    }
    // What holds others up has a little more.
    one.shelve(9000);
    let row = row(1100);
    assert!(other.shelf.write(row.clone()).await.is_err());
    assert!(other.shelf.write(row.with_reserve()).await.is_ok());
}
