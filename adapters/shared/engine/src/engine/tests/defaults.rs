//! Tests of a route that spools by default, as those from MQTT do.

use super::*;

pub(super) fn default_route(store: Arc<MemoryRouteStore>) -> Route {
    route_with(store, Unroutable::Filter)
}

fn route_with(store: Arc<MemoryRouteStore>, on_unroutable: Unroutable) -> Route {
    Route::with_store(store, |settings| {
        settings.spool = SpoolPlan::DEFAULT;
        settings.acks_in_order = true;
        settings.on_unroutable = on_unroutable;
        settings.buffer_messages = 8;
        settings.buffer_bytes = 32 << 10;
        settings.max_in_flight = 4;
    })
}

impl Route {
    pub(super) fn send_at_most_once(&mut self, topic: &str, number: u8) {
        let mut envelope = message(topic, number);
        envelope.source_mode = SourceMode::Unacknowledged;
        self.source.push(None, envelope);
        self.source.acks(&mut self.acks).now_or_never();
    }

    /// Stops or continues delivery, with a pause or with an outage.
    pub(super) fn set_stopped(&self, is_stopped: bool, by_pause: bool) {
        if by_pause {
            self.engine.set_paused(is_stopped);
        } else if is_stopped {
            self.sink.set_state(disconnected());
        } else {
            self.sink.set_state(ConnectionState::Connected);
        }
    }

    pub(super) fn rows(&self) -> u64 {
        self.store.recovered().messages
    }
}

#[tokio::test(start_paused = true)]
async fn at_most_once_messages_follow_the_backlog_of_their_topic() {
    for by_pause in [false, true] {
        let mut route = default_route(Arc::default());
        route.set_stopped(true, by_pause);
        for number in (0..250).step_by(2) {
            route.send("a", [number]);
            route.send_at_most_once("a", number + 1);
            let stored = (number.into(), AckAction::Acknowledge, Outcome::Stored);
            assert_eq!(route.acks().await, [stored]);
        }
        route.set_stopped(false, by_pause);
        assert_eq!(route.accept_all().await, Vec::from_iter(0..250));
        assert_eq!(route.rows(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn at_most_once_messages_of_other_topics_stay_in_memory() {
    for by_pause in [false, true] {
        let mut route = default_route(Arc::default());
        route.set_stopped(true, by_pause);
        for number in 0..100 {
            route.send_at_most_once("live", 100 + number);
            route.send("a", [number]);
            assert_eq!(route.acks().await.len(), 1);
        }
        assert_eq!(route.rows(), 100);
        if by_pause {
            assert!(route.take().await.is_empty());
        }
        route.set_stopped(false, by_pause);
        let arrived = route.accept_all().await.into_iter();
        let (reliable, live): (Vec<u8>, Vec<u8>) = arrived.partition(|number| *number < 100);
        assert_eq!(reliable, Vec::from_iter(0..100));
        assert!(
            live.is_sorted() && (20..50).contains(&live.len()),
            "{live:?}"
        );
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
    /// Fails the topic `bad` for some seconds, and returns the other messages, which are accepted.
    pub(super) async fn refuse_for(&mut self, seconds: u32, refusal: Outcome) -> Vec<u8> {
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
async fn denied_topics_are_dead_lettered_while_others_continue() {
    for refusal in [DENIED, Outcome::Dropped(DropCause::Unroutable)] {
        let mut route = route_with(Arc::default(), Unroutable::DeadLetter);
        for number in 0..100 {
            route.send(&format!("bad{}", number % 40), [number]);
            route.send("good", [100 + number]);
        }
        let arrived = route.refuse_for(1, refusal).await;
        assert_eq!(arrived, Vec::from_iter(100..200));
        let mut dead = route.dead_numbers();
        dead.sort_unstable();
        assert_eq!((dead, route.rows()), (Vec::from_iter(0..100), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn connection_that_ends_after_each_denial_makes_no_poison_message() {
    let mut route = default_route(Arc::default());
    for number in 0..10 {
        route.send("bad", [number]);
        assert_eq!(route.complete_next(DENIED).await, [number]);
        route.send("good", [100]);
        for _ in 0..10 {
            assert_eq!(route.complete_next(Outcome::Indeterminate).await, [100]);
            route.sink.set_state(disconnected());
            route.sink.set_state(ConnectionState::Connected);
        }
        assert_eq!(route.complete_next(Outcome::Accepted).await, [100]);
    }
    route.acks().await;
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

#[tokio::test(start_paused = true)]
async fn source_without_a_backlog_is_spooled_in_an_outage_and_slowed_otherwise() {
    type Outage = fn(&Route, bool);
    let outages: [Outage; 3] = [
        |route, is_out| route.set_stopped(is_out, true),
        |route, is_out| route.set_stopped(is_out, false),
        // The destination takes nothing.
        |_, _| {},
    ];
    for set_outage in outages {
        let mut route = Route::new(|settings| {
            settings.spool = SpoolPlan::IN_OUTAGE;
            settings.buffer_messages = 4;
            settings.max_in_flight = 1;
        });
        route.send("a", 0..20);
        for _ in 0..20 {
            sleep(SECOND * 2).await;
            route.complete_next(Outcome::Accepted).await;
            assert_eq!((route.acks().await.len(), route.rows()), (1, 0));
        }

        set_outage(&route, true);
        route.send("a", 20..120);
        sleep(SECOND * 6).await;
        assert_eq!((route.acks().await.len(), route.rows()), (100, 100));

        // New messages neither wait for the whole backlog, nor make it grow.
        set_outage(&route, false);
        route.complete_next(Outcome::Accepted).await;
        route.send("a", 120..220);
        for _ in 0..19 {
            route.complete_next(Outcome::Accepted).await;
            sleep(SECOND / 10).await;
        }
        assert_eq!(route.acks().await.len(), 10);
        assert_eq!(route.accept_all().await, Vec::from_iter(40..220));
    }
}
