//! Tests of routes whose filter excludes most messages.

use super::*;

/// Passes the messages whose number is a multiple of 50.
#[derive(Debug)]
struct EveryFiftieth;

impl RouteFilter for EveryFiftieth {
    fn apply(&self, message: &mut Envelope, _: Option<&RouteId>) -> Result<(), (Outcome, Reason)> {
        if message.payload[0].is_multiple_of(50) {
            Ok(())
        } else {
            Err((Outcome::Filtered, "not a multiple".into()))
        }
    }

    fn start_span(&self, _: &mut Envelope) -> Option<Box<dyn Span>> {
        None
    }
}

#[tokio::test(start_paused = true)]
async fn long_batch_is_acknowledged_once_and_waits_for_a_paused_route() {
    for is_paused in [false, true] {
        let mut route = Route::new(|_| {});
        route.engine.set_filter(Arc::new(EveryFiftieth));
        route.engine.set_paused(is_paused);
        for number in 0..200 {
            route.source.push(Some(number.into()), message("a", number));
        }
        // The route has freed most filtered messages, which only a poll reports to the source.
        assert_eq!(route.engine.counters().filtered > 150, !is_paused);
        assert_eq!(route.source.backlog(), 200);

        let mut acks = route.acks().await;
        assert_eq!(acks.len(), if is_paused { 0 } else { 196 });
        route.engine.set_paused(false);
        assert_eq!(route.accept_all().await, [0, 50, 100, 150]);
        acks.extend(route.acks().await);
        acks.sort_by_key(|(tag, ..)| *tag);
        let expected = (0..200).map(|tag| match tag % 50 {
            0 => (tag, AckAction::Acknowledge, Outcome::Accepted),
            _ => (tag, AckAction::Acknowledge, Outcome::Filtered),
        });
        assert_eq!(acks, Vec::from_iter(expected));
        assert_eq!(route.source.backlog(), 0);
    }
}
