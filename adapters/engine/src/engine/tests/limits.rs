//! Tests with a slow destination, a source's window, and messages without acknowledgements.

use std::collections::VecDeque;

use super::*;

const STEP: Duration = Duration::from_millis(5);
/// The messages that Mosquitto sends without an acknowledgement.
const WINDOW: usize = 20;

/// Offers `per_step` messages every [`STEP`] for 20 s to a route that spills. Returns the longest
/// queue at the source, and how many messages were spooled.
async fn offer(per_step: usize, latency: Duration) -> (usize, usize) {
    let mut route = Route::new(|settings| settings.overflow = Overflow::Spill);
    let mut in_flight = VecDeque::new();
    let mut queued = 0;
    let mut longest = 0;
    for _ in 0..4000 {
        while let Some((_, id)) = in_flight.pop_front_if(|(due, _)| *due <= Instant::now()) {
            route.sink.complete([(id, Outcome::Accepted)]);
        }
        route.source.acks(&mut route.acks).now_or_never();
        queued += per_step;
        while queued > 0 && route.source.outstanding() < WINDOW {
            route.send("a", [0]);
            queued -= 1;
        }
        longest = longest.max(queued);
        let mut sent = Vec::new();
        route.sink.recv_many(&mut sent, 1000).now_or_never();
        in_flight.extend(
            sent.iter()
                .map(|delivery| (Instant::now() + latency, delivery.id)),
        );
        sleep(STEP).await;
    }
    let spooled = route
        .acks
        .iter()
        .filter(|ack| ack.outcome == Outcome::Stored);
    (longest, spooled.count())
}

#[tokio::test(start_paused = true)]
async fn slow_or_silent_destination_does_not_throttle_the_source() {
    for latency in [SECOND / 10, SECOND * 6 / 10, SECOND * 3, SECOND * 3600] {
        let (longest_queue, _) = offer(2, latency).await;
        assert!(
            longest_queue < 600,
            "{longest_queue} messages at {latency:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn route_that_keeps_up_writes_nothing() {
    assert_eq!(offer(1, SECOND / 25).await, (0, 0));
    assert_eq!(offer(5, SECOND / 100).await, (0, 0));
}

#[tokio::test(start_paused = true)]
async fn kept_qos_0_message_is_retried_and_dead_lettered() {
    for keeps_received in [true, false] {
        let mut route = Route::new(|settings| settings.keeps_received = keeps_received);
        let mut envelope = message("a", 1);
        envelope.at_most_once = true;
        envelope.redeliverable = false;
        route.push(envelope);
        route.complete_next(Outcome::Indeterminate).await;
        let resent = route
            .complete_next(Outcome::Refused(Refusal::Rejected))
            .await;
        route.acks().await;
        assert_eq!(resent.len(), usize::from(keeps_received));
        assert_eq!(route.dead_letters().len(), usize::from(keeps_received));
    }
}

#[tokio::test(start_paused = true)]
async fn missing_destination_frees_the_window_that_it_fills() {
    let mut route = Route::new(|settings| settings.acks_in_order = true);
    route.send("missing", 0..20);
    let until = Instant::now() + SECOND * 11;
    while Instant::now() < until {
        route.complete_next(Outcome::Unavailable).await;
    }
    assert_eq!(route.acks().await.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn route_is_not_idle_while_its_lag_stands_still() {
    let route = Route::new(|_| {});
    for (lag, expected) in [
        (5, RouteState::Idle),
        (5, RouteState::Blocked),
        (4, RouteState::Idle),
        (0, RouteState::Idle),
        (0, RouteState::Idle),
    ] {
        sleep(SECOND * 15).await;
        route.source.set_lag(lag);
        assert_eq!(route.state(), expected, "{lag}");
    }
    route.source.report_progress();
    assert_eq!(route.state(), RouteState::Flowing);
}

#[tokio::test(start_paused = true)]
async fn outage_does_not_hide_a_failure() {
    let mut route = Route::new(|_| {});
    route.send("a", [1]);
    route
        .complete_next(Outcome::Refused(Refusal::Rejected))
        .await;
    route.sink.set_state(disconnected());
    sleep(SECOND * 600).await;
    assert_eq!(route.state(), RouteState::Retrying);
    assert!(route.engine.is_degraded(Instant::now()));
    route.sink.set_state(ConnectionState::Connected);
    assert!(!route.engine.is_degraded(Instant::now()));
}

/// Splits each message into 1,000 parts, and rejects all but the last.
#[derive(Debug)]
struct FailingParts;

impl RouteFilter for FailingParts {
    fn apply(&self, envelope: &mut Envelope, _: Option<&RouteId>) -> Result<(), (Outcome, Reason)> {
        match envelope.payload[0] {
            0 => Err((
                Outcome::Dropped(DropCause::BadPayload),
                "no such field".into(),
            )),
            _ => Ok(()),
        }
    }

    fn splits(&self) -> bool {
        true
    }

    fn split(&self, _: &Envelope, _: bool) -> Option<Parts> {
        Some(Box::new(
            (0..1000).map(|index| message("a", u8::from(index == 999))),
        ))
    }

    fn start_span(&self, _: &mut Envelope) -> Option<Box<dyn Span>> {
        None
    }
}

#[tokio::test(start_paused = true)]
async fn whole_message_stands_for_too_many_failed_parts() {
    let mut route = Route::new(|_| {});
    route.engine.set_filter(Arc::new(FailingParts));
    route.send("a", [7]);
    assert_eq!(route.accept_all().await, [1]);
    assert_eq!(route.acks().await.len(), 1);
    let dead_letters = route.dead_letters();
    assert_eq!(dead_letters.len(), 101);
    assert!(dead_letters.contains(&(7, DropCause::BadPayload)));
}
