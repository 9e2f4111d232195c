//! Tests of what a route keeps when the process stops.

use super::defaults::default_route;
use super::*;

fn small_route(store: Arc<MemoryRouteStore>) -> Route {
    Route::with_store(store, |settings| {
        settings.buffer_messages = 8;
        settings.max_in_flight = 4;
    })
}

impl Route {
    /// Ends the source and stores the rest, as the last steps of a shutdown do.
    async fn exit(self) -> (Arc<MemoryRouteStore>, Counters) {
        drop(self.source);
        self.engine.start_storing();
        self.engine.stored().await;
        self.engine.close();
        (self.store, self.engine.counters())
    }
}

#[tokio::test(start_paused = true)]
async fn at_most_once_messages_outlast_a_restart_in_order() {
    for start in [small_route, default_route] {
        let mut route = start(Arc::default());
        (0..100).for_each(|number| route.send_at_most_once("a", number));
        route.engine.stop();
        route.engine.pause_input();
        let mut arrived = route.complete_next(Outcome::Accepted).await;
        assert_eq!(arrived, [0, 1, 2, 3]);
        route.complete_next(Outcome::Unavailable).await;
        (100..200).for_each(|number| route.send_at_most_once("a", number));

        let (store, counters) = route.exit().await;
        assert_eq!((counters.spooled, counters.dropped.total()), (196, 0));
        arrived.extend(start(store).accept_all().await);
        assert_eq!(arrived, Vec::from_iter(0..200));
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_only_the_shutdown_has_stored_expires_after_ten_minutes() {
    let mut route = small_route(Arc::default());
    (0..20).for_each(|number| route.send_at_most_once("a", number));
    route.source.push(
        None,
        Envelope {
            source_mode: SourceMode::Unacknowledged,
            expires_at: Some(Instant::now() + 3600 * SECOND),
            ..message("a", 20)
        },
    );
    route.engine.stop();
    let (store, _) = route.exit().await;

    sleep(601 * SECOND).await;
    let mut route = small_route(store);
    assert_eq!(route.accept_all().await, [20]);
    assert_eq!(route.engine.counters().expired, 20);
}

#[tokio::test(start_paused = true)]
async fn route_that_accepts_losses_stores_nothing_and_counts_them() {
    let mut route = Route::new(|settings| {
        settings.accepts_losses = true;
        settings.buffer_messages = 1;
        settings.max_in_flight = 1;
    });
    (0..5).for_each(|number| route.send_at_most_once("a", number));
    route.engine.stop();
    let (_, counters) = route.exit().await;
    assert_eq!(counters.spooled, 0);
    assert_eq!(counters.dropped.of(DropCause::Shutdown), 5);
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_a_sink_that_has_ended() {
    let mut route = small_route(Arc::default());
    route.send_at_most_once("a", 1);
    route.engine.stop();
    assert_eq!(route.engine.unfinished(), 1);
    drop(route.sink);
    assert_eq!(route.engine.unfinished(), 0);
}

#[tokio::test(start_paused = true)]
async fn message_in_flight_is_stored_unless_the_route_accepts_losses() {
    for (accepts_losses, stored) in [(false, vec![1, 2]), (true, vec![])] {
        for ending in ["no answer", "connection lost", "interrupted"] {
            let mut route = Route::new(|settings| settings.accepts_losses = accepts_losses);
            (1..=2).for_each(|number| route.send_at_most_once("a", number));
            let sent = route.take().await;
            let ids = sent.iter().map(|delivery| delivery.id);
            route.engine.stop();
            if ending == "connection lost" {
                let outcomes = ids.map(|id| (id, Outcome::Indeterminate));
                route.sink.complete(outcomes);
                assert!(route.take().await.is_empty());
            } else if ending == "interrupted" {
                route.sink.interrupt(ids);
            }
            let (store, _) = route.exit().await;
            assert_eq!(small_route(store).accept_all().await, stored, "{ending}");
        }
    }
}
