//! Tests of a route that spools by default, as those from MQTT do.

use super::*;

fn default_route(store: Arc<MemoryRouteStore>) -> Route {
    route_with(store, Unroutable::Filter)
}

fn route_with(store: Arc<MemoryRouteStore>, on_unroutable: Unroutable) -> Route {
    Route::with_store(store, |settings| {
        settings.spools_by_default = true;
        settings.acks_in_order = true;
        settings.on_unroutable = on_unroutable;
        settings.keeps_unroutable = true;
        settings.buffer_messages = 8;
        settings.buffer_bytes = 32 << 10;
        settings.max_in_flight = 4;
    })
}

impl Route {
    fn send_at_most_once(&mut self, topic: &str, number: u8) {
        let mut envelope = message(topic, number);
        envelope.at_most_once = true;
        envelope.redeliverable = false;
        self.source.push(None, envelope);
        self.source.acks(&mut self.acks).now_or_never();
    }

    /// Stops or continues delivery, with a pause or with an outage.
    fn set_stopped(&self, is_stopped: bool, by_pause: bool) {
        if by_pause {
            self.engine.set_paused(is_stopped);
        } else if is_stopped {
            self.sink.set_state(disconnected());
        } else {
            self.sink.set_state(ConnectionState::Connected);
        }
    }

    fn rows(&self) -> u64 {
        self.store.recovered().messages
    }
}

#[tokio::test(start_paused = true)]
async fn at_most_once_messages_stay_in_memory_and_in_line() {
    // The first number of messages fits into memory, and the others do not.
    for (count, by_pause) in [(40, false), (40, true), (250, false), (250, true)] {
        let mut route = default_route(Arc::default());
        route.set_stopped(true, by_pause);
        for number in (0..count).step_by(2) {
            route.send_at_most_once("a", number);
            route.send("a", [number + 1]);
            let stored = (
                u64::from(number) + 1,
                AckAction::Acknowledge,
                Outcome::Stored,
            );
            assert_eq!(route.acks().await, [stored]);
        }
        assert_eq!(route.rows(), u64::from(count / 2));

        route.set_stopped(false, by_pause);
        let arrived = route.accept_all().await;
        assert!(arrived.is_sorted(), "{arrived:?}");
        assert!(arrived.starts_with(&Vec::from_iter(0..40)), "{arrived:?}");
        let reliable = arrived.iter().filter(|number| *number % 2 == 1);
        assert_eq!(reliable.count(), usize::from(count / 2));
        assert!(arrived.len() < 200, "memory is not bounded");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_keeps_at_most_once_messages_behind_the_spool() {
    let mut route = default_route(Arc::default());
    route.send("a", 0..30);
    route.send_at_most_once("a", 30);
    route.acks().await;
    route.engine.drain();
    let mut arrived = route.accept_all().await;

    let store = Arc::clone(&route.store);
    drop(route);
    arrived.extend(default_route(store).accept_all().await);
    assert_eq!(arrived, Vec::from_iter(0..=30));
}

#[tokio::test(start_paused = true)]
async fn at_most_once_messages_alone_wait_at_their_source() {
    let mut route = default_route(Arc::default());
    route.sink.set_state(disconnected());
    for number in 0..100 {
        route.send_at_most_once("a", number);
    }
    sleep(SECOND * 60).await;
    assert_eq!((route.rows(), route.source.backlog()), (0, 88));
    route.sink.set_state(ConnectionState::Connected);
    assert_eq!(route.accept_all().await, Vec::from_iter(0..100));
}

#[tokio::test(start_paused = true)]
async fn spool_does_not_make_a_publication_wait_for_a_subscriber() {
    let mut route = default_route(Arc::default());
    // A subscriber has this message, and does not acknowledge it.
    route.send("sent", [0]);
    assert_eq!(numbers(&route.take().await), [0]);
    route.engine.set_paused(true);
    route.send("unsent", 1..=3);
    assert_eq!(route.acks().await.len(), 4);

    let store = Arc::clone(&route.store);
    drop(route);
    let mut route = default_route(store);
    for _ in 0..5 {
        route
            .complete_next(Outcome::Dropped(DropCause::NoSubscriber))
            .await;
    }
    assert_eq!(route.engine.counters().filtered, 3);
    assert_eq!(route.accept_all().await, [0]);
}

#[tokio::test(start_paused = true)]
async fn burst_without_a_subscriber_is_filtered() {
    let mut route = default_route(Arc::default());
    route.send("a", [0]);
    let first = route.take().await;
    route.send("a", 1..40);
    assert_eq!(route.acks().await.len(), 40);
    let no_subscriber = Outcome::Dropped(DropCause::NoSubscriber);
    route.sink.complete([(first[0].id, no_subscriber.clone())]);
    for _ in 0..40 {
        route.complete_next(no_subscriber.clone()).await;
    }
    assert_eq!(route.engine.counters().filtered, 40);
}

#[tokio::test(start_paused = true)]
async fn spooled_message_that_a_subscriber_left_waits_after_a_restart() {
    let mut route = default_route(Arc::default());
    route.sink.set_has_consumers(true);
    route.engine.set_paused(true);
    route.send("a", [1]);
    assert_eq!(route.acks().await.len(), 1);
    route.engine.set_paused(false);
    assert_eq!(route.complete_next(Outcome::Indeterminate).await, [1]);
    sleep(SECOND).await;

    let store = Arc::clone(&route.store);
    drop(route);
    let mut route = default_route(store);
    route
        .complete_next(Outcome::Dropped(DropCause::NoSubscriber))
        .await;
    assert_eq!(route.accept_all().await, [1]);
}

impl Route {
    /// Creates a route with room for three dead letters.
    async fn with_few_dead_letters() -> Self {
        let store = Arc::<MemoryRouteStore>::default();
        store.set_max_dead_letters(3);
        let mut route = route_with(store, Unroutable::DeadLetter);
        route.acks().await;
        route
    }

    /// Fails the topic `bad` for some seconds, and returns the other messages, which are accepted.
    async fn refuse_for(&mut self, seconds: u32, refusal: Outcome) -> Vec<u8> {
        let end = Instant::now() + SECOND * seconds;
        let mut arrived = Vec::new();
        while Instant::now() < end {
            for delivery in self.take_within(SECOND / 10).await {
                if delivery.envelope.topic.as_str().starts_with("bad") {
                    self.sink.fail(delivery.id, refusal.clone(), "no access");
                } else {
                    arrived.push(delivery.envelope.payload[0]);
                    self.sink.complete([(delivery.id, Outcome::Accepted)]);
                }
            }
        }
        arrived
    }

    fn dead_numbers(&self) -> Vec<u8> {
        self.dead_letters()
            .into_iter()
            .map(|(number, _)| number)
            .collect()
    }
}

const DENIED: Outcome = Outcome::Dropped(DropCause::NotAuthorized);

#[tokio::test(start_paused = true)]
async fn denied_topic_waits_in_the_spool_while_others_continue() {
    for refusal in [
        DENIED,
        Outcome::Uncertain,
        Outcome::Dropped(DropCause::Unroutable),
    ] {
        let mut route = Route::with_few_dead_letters().await;
        for number in 0..40 {
            route.send("bad", [number]);
            route.send("good", [100 + number]);
            assert_eq!(route.refuse_for(30, refusal.clone()).await, [100 + number]);
            assert_eq!(route.acks().await.len(), 2);
        }
        assert!(route.engine.denial().unwrap().contains("no access"));
        let dead = route.dead_numbers();
        assert_eq!(dead.len(), 3);
        let rest = Vec::from_iter((0..40).filter(|number| !dead.contains(number)));
        assert_eq!(route.accept_all().await, rest);
        assert_eq!(route.engine.denial(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn denied_backlog_is_kept_until_the_spool_is_full() {
    let mut route = Route::with_few_dead_letters().await;
    route.store.set_max_rows(200);
    route.send("bad", 0..200);
    route.refuse_for(600, DENIED).await;
    assert_eq!(route.dead_numbers(), [0, 1, 2]);

    route.send("bad", 200..210);
    route.refuse_for(60, DENIED).await;
    assert_eq!(route.acks().await.len(), 210);
    let mut all = route.dead_numbers();
    assert!((10..50).contains(&all.len()), "{all:?}");
    all.extend(route.accept_all().await);
    assert_eq!(all, Vec::from_iter(0..210));
}

#[tokio::test(start_paused = true)]
async fn many_denied_messages_or_topics_do_not_stop_the_others() {
    for topics in [1, 200] {
        let mut route = Route::with_few_dead_letters().await;
        let mut arrived = Vec::new();
        for number in 0..200 {
            route.send(&format!("bad{}", number % topics), [number]);
            route.send("good", [number]);
            arrived.extend(route.refuse_for(1, DENIED).await);
        }
        arrived.extend(route.refuse_for(10, DENIED).await);
        assert_eq!(arrived, Vec::from_iter(0..200), "{topics} topics");
    }
}

#[tokio::test(start_paused = true)]
async fn more_denied_topics_than_the_buffer_has_slots_are_all_kept() {
    let mut route = Route::with_few_dead_letters().await;
    for number in 0..40 {
        route.send(&format!("bad{number}"), [number]);
    }
    route.send("good", 100..140);
    assert_eq!(route.refuse_for(60, DENIED).await, Vec::from_iter(100..140));
    assert_eq!(route.dead_numbers(), [0, 1, 2]);
    assert_eq!(route.accept_all().await.len(), 37);
}

#[tokio::test(start_paused = true)]
async fn connection_that_ends_after_each_denial_makes_no_poison_message() {
    let mut route = Route::with_few_dead_letters().await;
    route.send("bad", 0..10);
    route.refuse_for(60, DENIED).await;
    for number in 100..110 {
        assert_eq!(route.complete_next(DENIED).await, [3]);
        route.send("good", [number]);
        for _ in 0..10 {
            assert_eq!(route.complete_next(Outcome::Indeterminate).await, [number]);
            route.sink.set_state(disconnected());
            route.sink.set_state(ConnectionState::Connected);
        }
        assert_eq!(route.complete_next(Outcome::Accepted).await, [number]);
    }
    assert_eq!(route.dead_numbers(), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn message_that_is_at_fault_does_not_wait_for_room() {
    let mut route = Route::with_few_dead_letters().await;
    route.send("bad", 0..10);
    route
        .refuse_for(1, Outcome::Refused(Refusal::TooLarge))
        .await;
    assert_eq!(route.dead_numbers(), Vec::from_iter(0..10));
}

#[tokio::test(start_paused = true)]
async fn possible_duplicates_are_counted_after_waiting_on_disk() {
    let mut route = default_route(Arc::default());
    route.send("a", 1..=3);
    assert_eq!(route.complete_next(Outcome::Indeterminate).await, [1, 2, 3]);
    route.sink.set_state(disconnected());
    sleep(SECOND * 5).await;
    route.sink.set_state(ConnectionState::Connected);
    assert_eq!(route.accept_all().await, [1, 2, 3]);
    assert_eq!(route.engine.counters().duplicates_possible, 3);
}
