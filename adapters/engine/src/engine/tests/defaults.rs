//! Tests of a route that spools by default, as those from MQTT do.

use super::*;

fn default_route(store: Arc<MemoryRouteStore>) -> Route {
    Route::with_store(store, |settings| {
        settings.spools_when_late = true;
        settings.acks_in_order = true;
        settings.on_unroutable = Unroutable::Filter;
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
