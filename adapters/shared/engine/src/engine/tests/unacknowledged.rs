//! Tests of the messages without an acknowledgement that a route keeps by default.

use super::*;
use crate::MaxWait;

const IMPATIENT: [MaxWait; 3] = [MaxWait::None, MaxWait::Brief, MaxWait::WhileMoving];
/// The messages that fit into the route's memory.
const BUFFER: u8 = 12;

fn keeping_route(store: Arc<MemoryRouteStore>, max_wait: MaxWait) -> Route {
    Route::with_store(store, |settings| {
        settings.plan = DeliveryPlan::AtLeastOnce(Keeps::WhileRoom(max_wait));
        settings.spools_only_copies = true;
        if max_wait != MaxWait::Unlimited {
            settings.spool = SpoolPlan::DEFAULT;
        }
        settings.on_unroutable = Unroutable::Filter;
        settings.buffer_messages = 8;
        settings.max_in_flight = 4;
    })
}

impl Route {
    async fn publish(&mut self, topic: &str, numbers: impl IntoIterator<Item = u8>) {
        for number in numbers {
            self.send_at_most_once(topic, number);
            self.acks().await;
        }
    }

    /// Accepts one message after each `pause`, and returns the most rows that the spool has had.
    async fn accept_slowly(&mut self, messages: usize, pause: Duration) -> u64 {
        let mut most_rows = 0;
        for _ in 0..messages {
            let mut deliveries = Vec::new();
            self.sink.recv_many(&mut deliveries, 1).await;
            sleep(pause).await;
            most_rows = most_rows.max(self.rows());
            self.sink.complete([(deliveries[0].id, Outcome::Accepted)]);
        }
        most_rows
    }
}

#[tokio::test(start_paused = true)]
async fn messages_outlast_an_outage_or_a_pause_and_a_crash() {
    for max_wait in IMPATIENT {
        for by_pause in [false, true] {
            let mut route = keeping_route(Arc::default(), max_wait);
            route.set_stopped(true, by_pause);
            route.publish("a", 0..200).await;
            assert_eq!(route.source.backlog(), 0, "{max_wait:?}");
            sleep(SECOND * 3600).await;

            let store = Arc::clone(&route.store);
            drop(route);
            let mut route = keeping_route(store, max_wait);
            assert_eq!(route.accept_all().await, Vec::from_iter(0..200));
            assert_eq!(route.rows(), 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn silent_destination_costs_no_message() {
    for max_wait in IMPATIENT {
        let mut route = keeping_route(Arc::default(), max_wait);
        route.publish("a", 0..200).await;
        // The MQTT listener would begin to drop messages after a second.
        sleep(SECOND * 7 / 10).await;
        route.acks().await;
        assert_eq!(route.source.backlog(), 0, "{max_wait:?}");
        assert_eq!(route.accept_all().await, Vec::from_iter(0..200));
    }
}

#[tokio::test(start_paused = true)]
async fn source_that_can_wait_keeps_its_backlog_and_the_route_stores_the_rest() {
    let mut route = keeping_route(Arc::default(), MaxWait::Unlimited);
    route.sink.set_state(disconnected());
    route.publish("a", 0..100).await;
    sleep(SECOND).await;
    assert_eq!(route.rows(), u64::from(BUFFER));
    assert_eq!(route.source.backlog(), usize::from(100 - BUFFER));
    route.sink.set_state(ConnectionState::Connected);
    assert_eq!(route.accept_all().await, Vec::from_iter(0..100));
}

#[tokio::test(start_paused = true)]
async fn burst_to_a_fast_destination_is_not_written() {
    for max_wait in [MaxWait::Brief, MaxWait::WhileMoving] {
        let mut route = keeping_route(Arc::default(), max_wait);
        for number in 0..100 {
            route.send_at_most_once("a", number);
        }
        assert_eq!(route.accept_slowly(100, SECOND / 1000).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_destination_slows_only_a_sender_that_can_be_slowed() {
    for max_wait in IMPATIENT {
        let mut route = keeping_route(Arc::default(), max_wait);
        for number in 0..200 {
            route.send_at_most_once("a", number);
        }
        let most_rows = route.accept_slowly(200, SECOND / 5).await;
        let is_slowed = most_rows <= u64::from(BUFFER);
        assert_eq!(is_slowed, max_wait == MaxWait::WhileMoving, "{most_rows}");
        assert_eq!(route.engine.counters().delivered, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_message_of_another_topic_passes_the_backlog() {
    let mut route = keeping_route(Arc::default(), MaxWait::Brief);
    route.sink.set_state(disconnected());
    route.publish("readings", 0..200).await;
    route.sink.set_state(ConnectionState::Connected);
    route.send("alarm", [250]);
    route.send("readings", [251]);
    route.acks().await;
    let arrived = route.accept_all().await;
    let position = arrived.iter().position(|number| *number == 250).unwrap();
    assert!(position <= usize::from(BUFFER), "{arrived:?}");
    assert_eq!(arrived.last(), Some(&251));
}

#[tokio::test(start_paused = true)]
async fn half_of_the_spool_is_left_to_acknowledged_messages_also_after_a_restart() {
    for max_wait in IMPATIENT {
        let store = Arc::<MemoryRouteStore>::default();
        store.set_max_rows(100);
        for numbers in [0..100, 100..200] {
            let mut route = keeping_route(Arc::clone(&store), max_wait);
            route.sink.set_state(disconnected());
            route.acks().await;
            route.publish("a", numbers).await;
            assert_eq!((route.rows(), route.source.backlog()), (50, 0));
            assert!(route.engine.counters().dropped.of(DropCause::StoreFull) >= 50);
        }

        let mut route = keeping_route(store, max_wait);
        route.sink.set_state(disconnected());
        route.send("b", 200..250);
        assert_eq!(route.acks().await.len(), 50);
        route.sink.set_state(ConnectionState::Connected);
        let expected = Vec::from_iter((0..50).chain(200..250));
        let mut arrived = route.accept_all().await;
        arrived.sort_unstable();
        assert_eq!(arrived, expected);

        route.sink.set_state(disconnected());
        route.publish("a", 0..100).await;
        assert_eq!(route.rows(), 50);
    }
}

#[tokio::test(start_paused = true)]
async fn buffer_that_becomes_late_at_once_takes_only_half_of_the_spool() {
    let store = Arc::<MemoryRouteStore>::default();
    store.set_max_rows(12);
    let mut route = keeping_route(store, MaxWait::Brief);
    route.publish("a", 0..BUFFER).await;
    sleep(SECOND * 3).await;
    assert_eq!(route.rows(), 6);
    assert_eq!(route.accept_all().await, Vec::from_iter(0..BUFFER));
}

#[tokio::test(start_paused = true)]
async fn message_passes_a_spool_that_others_have_filled() {
    let store = Arc::<MemoryRouteStore>::default();
    store.set_max_rows(50);
    let mut route = keeping_route(store, MaxWait::Brief);
    route.sink.set_state(disconnected());
    route.send("a", 0..50);
    route.acks().await;
    route.publish("live", [200]).await;
    route.sink.set_state(ConnectionState::Connected);
    assert!(route.accept_all().await[..4].contains(&200));
}

#[tokio::test(start_paused = true)]
async fn message_is_resent_and_dead_lettered_but_never_stops_the_route() {
    for target in [DeadLetterTarget::Store, DeadLetterTarget::Stop] {
        let mut route = Route::new(|settings| {
            settings.plan = DeliveryPlan::AtLeastOnce(Keeps::WhileRoom(MaxWait::Brief));
            settings.spool = SpoolPlan::DEFAULT;
            settings.dead_letter = target;
        });
        let rejected = Outcome::Refused(Refusal::Rejected);
        route.publish("a", [1]).await;
        assert_eq!(route.complete_next(Outcome::Indeterminate).await, [1]);
        assert_eq!(route.complete_next(rejected.clone()).await, [1]);
        route.acks().await;
        assert_eq!(route.dead_letters().len(), 1);

        route.store.set_full(true);
        route.publish("a", [2]).await;
        assert_eq!(route.complete_next(rejected).await, [2]);
        route.acks().await;
        assert_eq!(route.engine.counters().dropped.of(DropCause::StoreFull), 1);
        route.send("a", [3]);
        assert_eq!(route.accept_all().await, [3]);
    }
}

#[tokio::test(start_paused = true)]
async fn writer_of_a_path_keeps_messages_only_for_a_reader_that_would() {
    for is_kept in [false, true] {
        let mut route = Route::new(|settings| {
            settings.plan = DeliveryPlan::AtMostOnce;
            settings.dead_letter = DeadLetterTarget::Discard;
        });
        let readers = KeepingReaders {
            max_wait: MaxWait::None,
            keep_dead_letters: true,
        };
        route.sink.set_keeping_readers(is_kept.then_some(readers));
        let mut envelope = message("a", 1);
        envelope.source_mode = SourceMode::Unacknowledged;
        let cause = DropCause::BadPayload;
        route.source.reject(None, envelope, cause, "not JSON");
        route.acks().await;
        assert_eq!(route.dead_letters().len(), usize::from(is_kept));

        route.engine.set_paused(true);
        route.publish("a", 0..100).await;
        assert_eq!(route.source.backlog() == 0, is_kept);
        route.engine.set_paused(false);
        let deliveries = route.take().await;
        assert_eq!(numbers(&deliveries), Vec::from_iter(0..100));
        assert!(deliveries[0].envelope.is_best_effort());
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_disconnects_while_it_is_slowed_loses_nothing() {
    let mut route = keeping_route(Arc::default(), MaxWait::WhileMoving);
    for number in 0..100 {
        route.send_at_most_once("a", number);
    }
    assert!(route.source.backlog() > 0);
    assert_eq!(route.source.shed(0), 0);
    assert_eq!(route.accept_all().await, Vec::from_iter(0..100));
}

#[tokio::test(start_paused = true)]
async fn retried_message_does_not_wait_for_a_subscriber() {
    let mut route = keeping_route(Arc::default(), MaxWait::None);
    route.publish("a", [1]).await;
    route.complete_next(Outcome::Indeterminate).await;
    route
        .complete_next(Outcome::Dropped(DropCause::NoSubscriber))
        .await;
    assert_eq!(route.engine.counters().filtered, 1);
}

#[tokio::test(start_paused = true)]
async fn will_keeps_the_terms_of_an_acknowledged_message() {
    let mut route = keeping_route(Arc::default(), MaxWait::WhileMoving);
    let mut will = message("status", 1);
    will.source_mode = SourceMode::Waits;
    route.source.push(None, will);
    route.acks().await;
    assert!(!route.take().await[0].envelope.is_kept_while_room());
}
