//! Replays to a destination that keeps one value for each key.

use tokio::time::sleep;

use super::*;

const KEYED: &str = "to.keeps_values = true\noverflow = 'spill'";

impl TestRoute {
    async fn keyed(disk: &FaultyStore, keys: &str) -> Self {
        let keys = format!("{KEYED}\n{keys}");
        Self::new(&open_persistence(disk).await, "r", &keys)
    }

    /// Sends one message, which the destination answers with `outcome`.
    async fn pass(&mut self, topic: &str, number: u8, outcome: Outcome) {
        self.send(topic, [number]).await;
        assert_eq!(self.complete_all(outcome).await, [number]);
    }

    /// Starts a replay, and returns how many dead letters are queued, superseded and unchecked.
    async fn start_replay(&self, newer_values: NewerValues) -> [usize; 3] {
        let (numbers, rest) = self.handle.dead_letters().unwrap().select(None);
        let counts = self.handle.replay(numbers, rest, newer_values, &[]).await;
        [counts.queued, counts.superseded, counts.unchecked]
    }
}

#[tokio::test(start_paused = true)]
async fn replay_keeps_a_newer_value_unless_it_is_forced() {
    // The route restarts before the newer message, after it, or not at all.
    for restart_at in [Some(0), Some(1), None] {
        let disk = FaultyStore::new();
        let mut route = TestRoute::keyed(&disk, "").await;
        route.pass("free", 1, Outcome::Receipt).await;
        assert_eq!(disk.rows(b'K').await, 0);
        for (topic, number) in [("valve", 2), ("free", 3), ("keyless", 4), ("free", 5)] {
            route.pass(topic, number, REJECTED).await;
        }
        for (step, (topic, number, outcome)) in
            [("valve", 6, Outcome::Receipt), ("valve", 7, REJECTED)]
                .into_iter()
                .enumerate()
        {
            if restart_at == Some(step) {
                drop(route);
                route = TestRoute::keyed(&disk, "").await;
            }
            route.pass(topic, number, outcome).await;
        }

        assert_eq!(route.start_replay(NewerValues::Keep).await, [4, 1, 1]);
        assert_eq!(route.complete_all(Outcome::Receipt).await, [3, 4, 5, 7]);
        assert_eq!(route.dead_letters().await, [2]);
        sleep(SECOND * 60).await;
        assert_eq!(disk.rows(b'K').await, 1);
        assert_eq!(route.start_replay(NewerValues::Keep).await, [0, 1, 0]);

        assert_eq!(route.start_replay(NewerValues::Overwrite).await, [1, 0, 0]);
        assert_eq!(route.complete_all(Outcome::Receipt).await, [2]);
        sleep(SECOND * 60).await;
        assert_eq!((disk.rows(b'D').await, disk.rows(b'K').await), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn value_that_is_confirmed_before_the_rejection_of_an_older_one_is_kept() {
    let mut route = TestRoute::keyed(&FaultyStore::new(), "").await;
    route.send("valve", [1, 2]).await;
    route.sink.set_state(ConnectionState::Connected);
    let mut batch = Vec::new();
    route.sink.recv_many(&mut batch, 2).await;
    let outcomes = [(batch[1].id, Outcome::Receipt), (batch[0].id, REJECTED)];
    route.sink.complete(outcomes);
    sleep(SECOND).await;
    assert_eq!(route.start_replay(NewerValues::Keep).await, [0, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn replay_behind_an_undelivered_newer_value_is_dead_lettered_again() {
    for (keys, restarts) in [("", false), ("", true), ("when = 'topic != \"x\"'", true)] {
        let disk = FaultyStore::new();
        let mut route = TestRoute::keyed(&disk, keys).await;
        route.pass("valve", 1, REJECTED).await;
        route.pass("free", 2, REJECTED).await;
        route
            .sink
            .set_state(ConnectionState::Reconnecting("down".into()));
        route.send("valve", [3]).await;
        assert_eq!(route.start_replay(NewerValues::Keep).await, [2, 0, 0]);
        sleep(SECOND * 60).await;
        if restarts {
            drop(route);
            route = TestRoute::keyed(&disk, keys).await;
        }
        assert_eq!(route.complete_all(Outcome::Receipt).await, [3, 2]);
        assert_eq!(route.dead_letters().await, [1]);
        assert_eq!(route.start_replay(NewerValues::Keep).await, [0, 1, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letters_beyond_the_index_are_counted_and_kept() {
    let mut route = TestRoute::keyed(&FaultyStore::new(), "").await;
    for topic in ["a", "b", "c"] {
        route.send(topic, 0..200).await;
    }
    route.complete_all(REJECTED).await;
    route.pass("c", 200, Outcome::Receipt).await;
    assert_eq!(route.start_replay(NewerValues::Keep).await, [400, 200, 0]);
    assert_eq!(route.complete_all(Outcome::Receipt).await.len(), 400);
    assert_eq!(route.dead_letters().await.len(), 200);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_without_a_stored_key_is_replayed_unchecked() {
    let disk = FaultyStore::new();
    let mut route = TestRoute::new(&open_persistence(&disk).await, "r", "");
    route.pass("valve", 1, REJECTED).await;
    assert_eq!(disk.rows(b'K').await, 0);
    drop(route);
    let mut route = TestRoute::keyed(&disk, "").await;
    route.pass("valve", 2, Outcome::Receipt).await;
    assert_eq!(route.start_replay(NewerValues::Keep).await, [1, 0, 1]);
    assert_eq!(route.complete_all(Outcome::Receipt).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn dead_letter_is_unchecked_only_after_an_edit_that_changes_its_key() {
    for (edit, unchecked) in [("to.topic = 'plant.{topic}'", 1), ("max_in_flight = 7", 0)] {
        let disk = FaultyStore::new();
        let mut route = TestRoute::keyed(&disk, "").await;
        route.pass("valve", 1, REJECTED).await;
        drop(route);
        let route = TestRoute::keyed(&disk, edit).await;
        assert_eq!(
            route.start_replay(NewerValues::Keep).await,
            [1, 0, unchecked]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn later_message_is_newer_although_the_clock_of_its_sender_went_back() {
    let mut route = TestRoute::keyed(&FaultyStore::new(), "").await;
    route.pass("valve", 1, REJECTED).await;
    let mut envelope = Envelope::new(Topic::new(&WEIDA, "valve"), vec![2].into(), Instant::now());
    envelope.backdate_arrival(SECOND * 1800);
    route.source.push(Some(2), envelope);
    route.unacknowledged().await;
    assert_eq!(route.complete_all(Outcome::Receipt).await, [2]);
    assert_eq!(route.start_replay(NewerValues::Keep).await, [0, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn value_from_another_topic_that_passes_a_failing_message_is_kept() {
    let mut route = TestRoute::keyed(&FaultyStore::new(), "to.topic = 'row'").await;
    route.send("updated", [1]).await;
    route.send("closed", [2]).await;
    route.sink.set_state(ConnectionState::Connected);
    let mut batch = Vec::new();
    while batch.len() < 2 {
        route.sink.recv_many(&mut batch, 1).await;
    }
    let outcomes = [
        (batch[0].id, Outcome::Uncertain),
        (batch[1].id, Outcome::Receipt),
    ];
    route.sink.complete(outcomes);
    assert_eq!(route.complete_all(REJECTED).await, [1]);
    assert_eq!(route.start_replay(NewerValues::Keep).await, [0, 1, 0]);
}
