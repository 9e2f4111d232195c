//! Tests of the stored messages of a route that is not running.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use weida_engine::{ConnectionState, Envelope, Outcome, Topic, WEIDA};

use super::{SPILL, TestRoute, open_persistence};
use crate::route::RouteShared;
use crate::storage::Persistence;
use crate::storage::tests::FaultyStore;

fn open_old(persistence: &Persistence) -> Arc<RouteShared> {
    RouteShared::new(&"old".into(), Some(persistence))
}

/// Returns the route `old`, which is not running and has spooled the messages 1 to 3.
async fn orphaned_route(disk: &FaultyStore) -> (Persistence, Arc<RouteShared>) {
    let mut route = TestRoute::new(&open_persistence(disk).await, "old", SPILL);
    assert_eq!(route.send("t", 1..=3).await, 0);
    drop(route);
    let persistence = open_persistence(disk).await;
    let old = open_old(&persistence);
    (persistence, old)
}

#[tokio::test(start_paused = true)]
async fn moved_messages_precede_those_in_memory_and_in_the_spool() {
    let both = "overflow = 'spill'\nmax_in_flight = 1\nbuffer.messages = 1";
    for (keys, is_connected) in [("", false), (SPILL, false), (both, true)] {
        let disk = FaultyStore::new();
        let (persistence, old) = orphaned_route(&disk).await;
        let mut new = TestRoute::new(&persistence, "new", keys);
        if is_connected {
            new.sink.set_state(ConnectionState::Connected);
        }
        new.send("t", 4..=7).await;
        assert_eq!(
            old.orphan().unwrap().start_move(&new.handle, None).await,
            Ok(3)
        );
        new.send("t", [8]).await;
        let delivered = new.complete_all(Outcome::Receipt).await;
        assert_eq!(delivered, [1, 2, 3, 4, 5, 6, 7, 8], "{keys}");
        assert_eq!((old.stored_messages(), disk.rows(b'P').await), (0, 0));
        assert_eq!(new.unacknowledged().await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn message_in_flight_is_sent_again_after_the_moved_ones() {
    let (persistence, old) = orphaned_route(&FaultyStore::new()).await;
    let mut new = TestRoute::new(&persistence, "new", "");
    new.sink.set_state(ConnectionState::Connected);
    new.send("t", [4]).await;
    assert_eq!(new.sink.recv_many(&mut Vec::new(), 1).await, Some(1));
    old.orphan()
        .unwrap()
        .start_move(&new.handle, None)
        .await
        .unwrap();
    assert_eq!(new.complete_all(Outcome::Receipt).await, [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn move_waits_for_room_on_a_full_disk() {
    let disk = FaultyStore::new();
    let (persistence, old) = orphaned_route(&disk).await;
    let mut new = TestRoute::new(&persistence, "new", "");
    disk.set_full(true);
    old.orphan()
        .unwrap()
        .start_move(&new.handle, None)
        .await
        .unwrap();
    new.send("t", [4]).await;
    assert_eq!(new.complete_all(Outcome::Receipt).await, [0; 0]);
    disk.set_full(false);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(new.complete_all(Outcome::Receipt).await, [1, 2, 3, 4]);
}

/// Spools messages so large that each is moved with a write of its own.
async fn spool_large(route: &mut TestRoute, numbers: [u8; 3]) {
    for number in numbers {
        let topic = Topic::new(&WEIDA, "t");
        let payload = vec![number; 600_000].into();
        let envelope = Envelope::new(topic, payload, Instant::now());
        route.source.push(Some(0), envelope);
    }
    assert_eq!(route.unacknowledged().await, 0);
}

#[tokio::test(start_paused = true)]
async fn move_keeps_the_order_after_a_crash_at_any_write() {
    let mut crashed_halfway = false;
    for steps in 0..16 {
        let disk = FaultyStore::new();
        let persistence = open_persistence(&disk).await;
        spool_large(&mut TestRoute::new(&persistence, "old", SPILL), [1, 2, 3]).await;
        let persistence = open_persistence(&disk).await;
        let mut new = TestRoute::new(&persistence, "new", SPILL);
        spool_large(&mut new, [4, 5, 6]).await;
        let orphan = open_old(&persistence).orphan().unwrap();
        orphan.start_move(&new.handle, None).await.unwrap();
        for _ in 0..steps {
            yield_now().await;
        }
        drop(new);

        let persistence = open_persistence(&disk).await;
        let mut new = TestRoute::new(&persistence, "new", SPILL);
        let old = open_old(&persistence);
        crashed_halfway |= matches!(old.stored_messages(), 1 | 2);
        if persistence.moves().target("old").is_some() {
            old.orphan()
                .unwrap()
                .start_move(&new.handle, None)
                .await
                .unwrap();
        }
        let delivered = new.complete_all(Outcome::Receipt).await;
        assert_eq!(delivered, [1, 2, 3, 4, 5, 6], "after {steps} steps");
    }
    assert!(crashed_halfway);
}

#[tokio::test(start_paused = true)]
async fn orphan_keeps_the_messages_that_the_new_route_excludes() {
    let (persistence, old) = orphaned_route(&FaultyStore::new()).await;
    let keys = r#"when = '!string(payload).startsWith("\u0002")'"#;
    let mut new = TestRoute::new(&persistence, "new", keys);
    old.orphan()
        .unwrap()
        .start_move(&new.handle, None)
        .await
        .unwrap();
    assert_eq!(new.complete_all(Outcome::Receipt).await, [1, 3]);
    assert_eq!(old.stored_messages(), 1);
    assert_eq!(persistence.moves().target("old"), None);
}

#[tokio::test(start_paused = true)]
async fn discarded_orphan_does_not_count_its_damaged_rows() {
    let disk = FaultyStore::new();
    let (_persistence, old) = orphaned_route(&disk).await;
    disk.damage_first(b'P').await;
    assert_eq!(old.orphan().unwrap().discard().await, 2);
    assert_eq!(old.stored_messages(), 0);
}
