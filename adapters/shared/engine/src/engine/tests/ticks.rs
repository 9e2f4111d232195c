//! Tests of routes that carry the ticks of a timer.

use super::*;
use crate::SourceKind;

/// Splits each message into the parts 1, 2 and 3.
#[derive(Debug)]
struct ThreeParts;

impl RouteFilter for ThreeParts {
    fn apply(&self, _: &mut Envelope, _: Option<&RouteId>) -> Result<(), (Outcome, Reason)> {
        Ok(())
    }

    fn splits(&self) -> bool {
        true
    }

    fn split(&self, tick: &Envelope, _: bool) -> Option<Parts> {
        let parts = [1, 2, 3].map(|number| tick.part(vec![number].into()));
        Some(Box::new(parts.into_iter()))
    }

    fn start_span(&self, _: &mut Envelope) -> Option<Box<dyn Span>> {
        None
    }
}

fn hourly_poll() -> Route {
    let route = Route::new(|settings| {
        settings.tick_period = Some(3600 * SECOND);
        settings.has_poll_backoff = true;
        settings.can_spool = false;
    });
    route.sink.limit_to_one_per_key();
    route
}

impl Route {
    /// Does what a timer does when a tick is due.
    fn tick(&mut self) {
        self.source.recall();
        self.source = self.ends.source();
        self.send_tick(0);
    }

    fn send_tick(&mut self, number: u8) {
        self.push(Envelope {
            source_kind: SourceKind::Timer,
            ..message("poll", number)
        });
    }
}

#[tokio::test(start_paused = true)]
async fn retries_of_a_failed_tick_thin_out() {
    for error in [Outcome::Uncertain, Outcome::Unavailable] {
        let mut route = hourly_poll();
        route.tick();
        let start = Instant::now();
        let mut calls = Vec::new();
        while let [call] = &*route.take_within(3000 * SECOND).await {
            calls.push(start.elapsed().as_secs());
            route.sink.complete([(call.id, error.clone())]);
        }
        assert_eq!(calls, [0, 1, 5, 21, 85, 341, 1365]);
        assert_eq!(route.engine.counters().expired, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn tick_that_arrives_before_the_last_has_expired_starts_without_its_backoff() {
    let mut route = hourly_poll();
    let start = Instant::now();
    route.send_tick(1);
    while let [call] = &*route.take_within(1100 * SECOND).await {
        route.sink.complete([(call.id, Outcome::Uncertain)]);
    }
    route.send_tick(2);
    assert_eq!(numbers(&route.take_within(3600 * SECOND).await), [2]);
    assert_eq!(start.elapsed().as_secs(), 3600);
}

#[tokio::test(start_paused = true)]
async fn failed_or_open_part_of_a_tick_holds_up_only_its_own_successor() {
    let mut route = hourly_poll();
    route.engine.set_filter(Arc::new(ThreeParts));
    route.tick();
    let parts = route.take().await;
    assert_eq!(numbers(&parts), [1, 2, 3]);
    route.sink.complete([(parts[0].id, Outcome::Uncertain)]);
    route.sink.complete([(parts[2].id, Outcome::Accepted)]);

    route.tick();
    assert_eq!(route.complete_next(Outcome::Accepted).await, [1, 3]);
    route.sink.complete([(parts[1].id, Outcome::Accepted)]);
    route.tick();
    assert_eq!(route.accept_all().await, [1, 2, 3]);
    assert_eq!(route.engine.counters().expired, 2);
}

#[tokio::test(start_paused = true)]
async fn backlog_of_former_writers_is_not_treated_as_ticks() {
    let store = Arc::<MemoryRouteStore>::default();
    let stored = kept_message("a", 1);
    store.append(vec![(0, Arc::new(stored))]).await.unwrap();
    let mut route = Route::with_store(store, |settings| {
        settings.own_keys = OwnKeys::NONE;
        settings.plan = DeliveryPlan::AtMostOnce;
        settings.dead_letter = DeadLetterTarget::Discard;
        settings.tick_period = Some(60 * SECOND);
        settings.has_poll_backoff = true;
        settings.can_spool = false;
    });
    for (number, last_outcome) in [
        (1, Outcome::Refused(Refusal::Rejected)),
        (2, Outcome::Accepted),
    ] {
        // These retries take longer than the timer's period.
        for _ in 0..40 {
            assert_eq!(route.complete_next(Outcome::Unavailable).await, [number]);
        }
        assert_eq!(route.complete_next(last_outcome).await, [number]);
        route.send_at_most_once("a", number + 1);
    }
    assert_eq!(route.dead_letters(), [(1, DropCause::RefusedByDestination)]);
}
