//! Tests with a slow destination, a source's window, and messages without acknowledgements.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::*;

const STEP: Duration = Duration::from_millis(5);
/// The messages that Mosquitto sends without an acknowledgement.
const WINDOW: usize = 20;

/// Offers `per_step` messages every [`STEP`] for 20 s to a route that spills, and to one that
/// spools by default. Returns the longest queue at the source, and how many messages were spooled.
async fn offer(per_step: usize, latency: Duration) -> (usize, usize) {
    let spills = Route::new(|settings| settings.overflow = Overflow::Spill);
    let result = offer_to(spills, per_step, latency, None).await;
    let by_default = Route::new(|settings| settings.spool = SpoolPlan::DEFAULT);
    assert_eq!(offer_to(by_default, per_step, latency, None).await, result);
    result
}

async fn offer_to(
    mut route: Route,
    per_step: usize,
    latency: Duration,
    known_window: Option<usize>,
) -> (usize, usize) {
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
        route
            .source
            .report_window(route.source.outstanding(), known_window);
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
async fn known_window_keeps_a_stock_broker_from_overflowing_at_3000_a_second() {
    for latency in [SECOND / 10, SECOND * 3600] {
        let route = Route::new(|settings| settings.spool = SpoolPlan::DEFAULT);
        let (longest_queue, _) = offer_to(route, 15, latency, Some(WINDOW)).await;
        assert!(
            longest_queue < 1000,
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
    for keeps in [Keeps::All, Keeps::Acknowledged] {
        let copies = usize::from(keeps == Keeps::All);
        let mut route = Route::new(|settings| settings.plan = DeliveryPlan::AtLeastOnce(keeps));
        let mut envelope = message("a", 1);
        envelope.source_mode = SourceMode::Unacknowledged;
        route.push(envelope);
        route.complete_next(Outcome::Indeterminate).await;
        let resent = route
            .complete_next(Outcome::Refused(Refusal::Rejected))
            .await;
        route.acks().await;
        assert_eq!(resent.len(), copies);
        assert_eq!(route.dead_letters().len(), copies);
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
    assert!(route.engine.failure(Instant::now()).is_some());
    route.sink.set_state(ConnectionState::Connected);
    assert!(route.engine.failure(Instant::now()).is_none());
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

/// Splits each message into 5,000 parts, each of which takes `steps` and grows to `payload`.
#[derive(Debug)]
struct CostlyParts {
    steps: u64,
    payload: bytes::Bytes,
    taken: AtomicU64,
}

impl CostlyParts {
    fn new(steps: u64, part_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            steps,
            payload: vec![1; part_bytes].into(),
            taken: AtomicU64::new(0),
        })
    }
}

impl RouteFilter for CostlyParts {
    fn apply(&self, envelope: &mut Envelope, _: Option<&RouteId>) -> Result<(), (Outcome, Reason)> {
        self.taken.fetch_add(self.steps, Relaxed);
        envelope.payload = self.payload.clone();
        Ok(())
    }

    fn splits(&self) -> bool {
        true
    }

    fn split(&self, _: &Envelope, _: bool) -> Option<Parts> {
        Some(Box::new((0..5000).map(|_| message("a", 1))))
    }

    fn steps_on_thread(&self) -> u64 {
        self.taken.load(Relaxed)
    }

    fn start_span(&self, _: &mut Envelope) -> Option<Box<dyn Span>> {
        None
    }
}

impl Route {
    /// Completes each delivery with the outcome for its position, and returns their number.
    async fn complete_all(&mut self, outcome: impl Fn(usize) -> Outcome) -> usize {
        let mut count = 0;
        loop {
            self.acks().await;
            let deliveries = self.take().await;
            if deliveries.is_empty() && self.source.backlog() == 0 {
                return count;
            }
            for delivery in deliveries {
                self.sink.complete([(delivery.id, outcome(count))]);
                count += 1;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn work_and_bytes_of_parts_are_limited_for_the_whole_message() {
    let whole = [(7, DropCause::TooLarge)];
    for (steps, part_bytes, sent, dead_letters) in [
        (1000, 1000, 5000, &[][..]),
        (1_000_000, 1, 21, &whole),
        (0, 1 << 20, 129, &whole),
    ] {
        let mut route = Route::new(|_| {});
        route.engine.set_filter(CostlyParts::new(steps, part_bytes));
        route.send("a", [7]);
        assert_eq!(route.complete_all(|_| Outcome::Accepted).await, sent);
        assert_eq!(route.dead_letters(), dead_letters);
        assert_eq!(route.source.outstanding(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn parts_that_the_destination_rejects_add_limited_dead_letters() {
    // The parts that are already in the route add to the limits of 100 and 1,000.
    for (tag, rejects_one_in, limit) in [(Some(7), 1, 700), (None, 1, 700), (Some(7), 3, 1400)] {
        let mut route = Route::new(|settings| {
            settings.buffer_messages = 10;
            settings.plan = DeliveryPlan::AtLeastOnce(Keeps::All);
        });
        route.engine.set_filter(CostlyParts::new(0, 1));
        route.source.push(tag, message("a", 7));
        assert_eq!(route.source.outstanding(), tag.iter().count());
        let outcome = |position: usize| match position % rejects_one_in {
            0 => Outcome::Refused(Refusal::Rejected),
            _ => Outcome::Accepted,
        };
        route.complete_all(outcome).await;
        let dead_letters = route.dead_letters();
        assert!(dead_letters.len() < limit, "{}", dead_letters.len());
        assert!(dead_letters.contains(&(7, DropCause::RefusedByDestination)));
    }
}

fn large_message(number: u8, bytes: usize) -> Envelope {
    let mut envelope = message("a", number);
    envelope.payload = vec![number; bytes].into();
    envelope
}

#[tokio::test(start_paused = true)]
async fn rejected_messages_wait_for_room_in_the_buffer() {
    let mut route = Route::new(|settings| settings.buffer_bytes = 3000);
    for number in 0..20 {
        let envelope = large_message(number, 2000);
        route.source.reject(None, envelope, DropCause::TooLarge, "");
    }
    route.source.acks(&mut route.acks).now_or_never();
    assert_eq!(route.source.backlog(), 19);
    route.acks().await;
    assert_eq!(route.dead_letters().len(), 20);
}

#[tokio::test(start_paused = true)]
async fn read_of_the_spool_is_limited_by_its_bytes() {
    const BUFFER: usize = 100_000;
    const LARGE: usize = 40_000;
    for large_messages in [0, 10] {
        let mut route = Route::new(|settings| {
            settings.overflow = Overflow::Spill;
            settings.buffer_bytes = BUFFER;
        });
        route.sink.set_state(disconnected());
        for number in 0..large_messages {
            route.push(large_message(number, LARGE));
        }
        route.send("a", large_messages..=255);
        assert_eq!(route.acks().await.len(), 256);
        route.sink.set_state(ConnectionState::Connected);
        let first = route.take().await;
        sleep(SECOND / 10).await;
        let counters = route.engine.counters();
        let in_flight = first.iter().map(|delivery| delivery.envelope.payload.len());
        let queued = usize::try_from(counters.queued_bytes - counters.spooled_bytes).unwrap();
        assert!(in_flight.sum::<usize>() + queued <= BUFFER + LARGE);
        assert!(large_messages > 0 || first.len() >= 128, "{}", first.len());
    }
}

#[tokio::test(start_paused = true)]
async fn closing_route_spools_the_backlog_that_no_source_has() {
    for (redeliverable, spooled) in [(false, 5), (true, 0)] {
        let mut route = Route::new(|_| {});
        route.engine.set_paused(true);
        for number in 0..5 {
            let mut envelope = message("a", number);
            envelope.source_mode = SourceMode::redelivers_if(redeliverable);
            route.source.push(None, envelope);
        }
        route.acks().await;
        assert_eq!(route.source.backlog(), 5);
        route.engine.drain();
        route.engine.finished().await;
        route.engine.close();
        assert_eq!(route.engine.counters().spooled, spooled);
    }
}

#[tokio::test(start_paused = true)]
async fn paused_route_spools_what_has_arrived_without_an_acknowledgement() {
    for (source_is_queue, backlog) in [(false, 0), (true, 5)] {
        let mut route = Route::new(|settings| {
            settings.overflow = Overflow::Spill;
            settings.plan = DeliveryPlan::AtLeastOnce(Keeps::All);
            settings.source_is_queue = source_is_queue;
        });
        route.engine.set_paused(true);
        // Another client waits for its acknowledgement, and so does this one at first.
        let mut other = route.source.fork();
        other.push(Some(9), message("b", 9));
        other.acks(&mut Vec::new()).now_or_never();
        route.send("a", [0]);
        for number in 1..5 {
            let mut envelope = message("a", number);
            envelope.source_mode = SourceMode::Unacknowledged;
            route.source.push(None, envelope);
        }
        route.acks().await;
        assert_eq!(route.source.backlog(), backlog);
        assert_eq!(route.take_within(SECOND).await.len(), 0);
        assert_eq!(route.engine.counters().spooled, 5 - backlog as u64);

        route.engine.set_paused(false);
        let mut delivered = route.accept_all().await;
        delivered.retain(|number| *number != 9);
        assert_eq!(delivered, [0, 1, 2, 3, 4]);
    }
}

#[tokio::test(start_paused = true)]
async fn later_acknowledged_message_does_not_keep_a_burst_from_the_spool_of_a_paused_route() {
    const BURST: u64 = 10_000;
    let mut route = Route::new(|settings| {
        settings.overflow = Overflow::Spill;
        settings.plan = DeliveryPlan::AtLeastOnce(Keeps::All);
    });
    route.engine.set_paused(true);
    for _ in 0..BURST {
        let mut envelope = message("a", 0);
        envelope.source_mode = SourceMode::Unacknowledged;
        route.source.push(None, envelope);
    }
    route.source.acks(&mut Vec::new()).now_or_never();
    assert!(route.source.backlog() > 0, "one write takes only a part");

    route.send("a", [1]);
    route.acks().await;
    assert_eq!(route.source.backlog(), 0);
    assert_eq!(route.engine.counters().spooled, BURST + 1);
}
