//! Tests of uncertain failures, and of the order after a refusal.

use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// A route between a source with a window and a destination that a function answers for.
struct Flow {
    route: Route,
    /// The messages that the source has not sent yet.
    queue: VecDeque<(String, u8)>,
    /// The messages that occupy the source's window, and whether they have been acknowledged.
    window: VecDeque<(u8, bool)>,
    window_size: usize,
    /// How long the destination takes to answer one message.
    latency: Option<Duration>,
    requests: usize,
    arrived: Vec<u8>,
}

impl Flow {
    /// Creates a route like one from an MQTT broker to a webhook.
    fn new(window_size: usize, edit: impl FnOnce(&mut RouteSettings)) -> Self {
        let route = Route::new(|settings| {
            settings.acks_in_order = true;
            settings.fixed_destination = true;
            edit(settings);
        });
        route.sink.limit_to_one_per_key();
        Self {
            route,
            queue: VecDeque::new(),
            window: VecDeque::new(),
            window_size,
            latency: None,
            requests: 0,
            arrived: Vec::new(),
        }
    }

    fn publish(&mut self, topic: &str, numbers: impl IntoIterator<Item = u8>) {
        let messages = numbers.into_iter().map(|number| (topic.to_owned(), number));
        self.queue.extend(messages);
    }

    /// Runs for `time`. A message for which `answer` returns `None` stays in flight.
    async fn run(&mut self, time: Duration, answer: impl Fn(u8) -> Option<Outcome>) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            for (tag, ..) in self.route.acks().await {
                let sent = self.window.iter_mut().find(|sent| u64::from(sent.0) == tag);
                sent.unwrap().1 = true;
            }
            while self.window.pop_front_if(|sent| sent.1).is_some() {}
            while self.window.len() < self.window_size
                && !self.route.source.is_suspended()
                && let Some((topic, number)) = self.queue.pop_front()
            {
                self.window.push_back((number, false));
                self.route.send(&topic, [number]);
            }
            for delivery in self.route.take_within(SECOND / 10).await {
                let number = delivery.envelope.payload[0];
                self.requests += 1;
                if let Some(latency) = self.latency {
                    sleep(latency).await;
                }
                if let Some(outcome) = answer(number) {
                    self.arrived
                        .extend((outcome == Outcome::Accepted).then_some(number));
                    self.route.sink.fail(delivery.id, outcome, "500");
                }
            }
        }
        assert_eq!(self.route.engine.counters().difference(), 0);
    }

    fn dead(&self) -> Vec<u8> {
        let dead_letters = self.route.dead_letters().into_iter();
        dead_letters.map(|(number, _)| number).collect()
    }
}

/// Returns a destination that fails on some messages without saying why.
fn failing(is_bad: impl Fn(u8) -> bool) -> impl Fn(u8) -> Option<Outcome> {
    move |number| {
        if is_bad(number) {
            Some(Outcome::Uncertain)
        } else {
            Some(Outcome::Accepted)
        }
    }
}

#[tokio::test(start_paused = true)]
async fn route_flows_while_only_one_topic_waits() {
    let mut flow = Flow::new(10, |_| {});
    let answer = |number| match number {
        0 => Some(Outcome::Refused(Refusal::QueueFull)),
        _ => Some(Outcome::Accepted),
    };
    flow.publish("waits", [0]);
    flow.run(SECOND * 2, answer).await;
    assert_eq!(flow.route.state(), RouteState::Blocked);
    flow.publish("flows", [1]);
    flow.run(SECOND * 5, answer).await;
    let status = flow.route.engine.status(Instant::now());
    assert_eq!(status.state, RouteState::Flowing);
    assert_eq!(status.reason.as_deref(), Some("500"));
    flow.run(MINUTE, answer).await;
    assert_eq!(flow.route.state(), RouteState::Blocked);
}

#[tokio::test(start_paused = true)]
async fn failure_of_every_message_is_an_outage() {
    for topics in [1, 7] {
        let mut flow = Flow::new(10, |_| {});
        for number in 0..200 {
            flow.publish(&(number % topics).to_string(), [number]);
        }
        flow.run(MINUTE * 20, failing(|_| true)).await;
        assert_eq!(flow.route.state(), RouteState::Blocked);
        assert!(flow.queue.len() > 100, "the backlog stays at the source");
        flow.run(MINUTE, failing(|_| false)).await;
        flow.arrived.sort_by_key(|number| number % topics);
        let mut expected = Vec::from_iter(0..200);
        expected.sort_by_key(|number| number % topics);
        assert_eq!((flow.dead(), flow.arrived), (vec![], expected));
    }
}

#[tokio::test(start_paused = true)]
async fn outage_is_probed_at_a_rate_that_does_not_grow_with_the_keys() {
    let mut flow = Flow::new(1, |_| {});
    for key in 0..2000 {
        let envelope = message(&key.to_string(), 0);
        flow.route.source.push(None, envelope);
    }
    flow.run(SECOND * 20, failing(|_| true)).await;
    assert!(flow.requests < 2000 + 20 * 60, "{}", flow.requests);
    flow.run(SECOND * 6, failing(|_| false)).await;
    assert_eq!(flow.arrived.len(), 2000);
}

#[tokio::test(start_paused = true)]
async fn one_message_does_not_stop_a_source_that_acknowledges_in_order() {
    for answer in [Some(Outcome::Uncertain), Some(Outcome::Unavailable), None] {
        let mut flow = Flow::new(10, |_| {});
        for number in 0..200 {
            flow.publish(["bad", "a", "b", "c"][usize::from(number % 4)], [number]);
        }
        let answer = |number| match number {
            0 => answer.clone(),
            _ => Some(Outcome::Accepted),
        };
        flow.run(SECOND * 10, answer).await;
        assert_eq!(flow.arrived.len(), 150, "{:?}", answer(0));
        assert!(flow.arrived.iter().all(|number| number % 4 != 0));
        assert!(flow.window.is_empty() && flow.dead().is_empty());
    }
}

/// The failing topics alone could keep the destination busy, because the backoff of one ends before
/// the others have had their turn.
#[tokio::test(start_paused = true)]
async fn failing_topics_do_not_starve_others_on_a_slow_line() {
    let full = Outcome::Refused(Refusal::QueueFull);
    for failure in [Outcome::Uncertain, Outcome::Unavailable, full] {
        let mut flow = Flow::new(200, |settings| settings.max_in_flight = 1);
        flow.latency = Some(SECOND);
        let failing_below = |limit: u8| {
            let failure = failure.clone();
            move |number| {
                if number < limit {
                    Some(failure.clone())
                } else {
                    Some(Outcome::Accepted)
                }
            }
        };
        for number in 0..20 {
            flow.publish(&number.to_string(), [number]);
        }
        flow.run(MINUTE * 3, failing_below(20)).await;

        flow.publish("good", 100..130);
        flow.run(SECOND * 62, failing_below(20)).await;
        assert_eq!(flow.arrived, Vec::from_iter(100..130), "{failure:?}");

        // The youngest failing topic recovers. Neither the older ones nor a backlog hold it up.
        flow.publish("good", 130..230);
        flow.run(SECOND * 42, failing_below(19)).await;
        assert!(flow.arrived.contains(&19), "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failing_topic_behind_a_backlog_does_not_delay_the_retries_of_another() {
    let mut flow = Flow::new(200, |settings| settings.max_in_flight = 1);
    flow.latency = Some(SECOND);
    let expiring = Envelope {
        expires_at: Some(Instant::now() + SECOND * 20),
        ..message("expiring", 0)
    };
    flow.route.source.push(None, expiring);
    flow.publish("recovering", [1]);
    flow.run(SECOND * 10, failing(|_| true)).await;

    for number in 100..200 {
        flow.publish(&number.to_string(), [number]);
    }
    // Once its first message has expired, this topic has to wait for the backlog.
    flow.publish("expiring", [2]);
    flow.run(SECOND * 30, failing(|number| number < 100)).await;
    flow.run(SECOND * 10, failing(|_| false)).await;
    assert!(flow.arrived.contains(&1));
    assert!(!flow.arrived.contains(&2));
}

#[tokio::test(start_paused = true)]
async fn bad_messages_of_the_only_key_are_found_by_probes() {
    for (window, bad) in [(1, 1..2), (10, 1..2), (10, 1..4), (10, 1..40)] {
        let mut flow = Flow::new(window, |_| {});
        flow.publish("a", 1..=45);
        let answer = failing(|number| bad.contains(&number));
        flow.run(SECOND * 29, &answer).await;
        assert_eq!(flow.arrived, [0; 0]);
        flow.run(SECOND * 40, &answer).await;
        assert_eq!(flow.dead(), Vec::from_iter(bad.clone()));
        assert!(flow.arrived.ends_with(&Vec::from_iter(bad.end..=45)));
        assert!(flow.arrived.len() <= usize::from(47 - bad.end));
    }
}

#[tokio::test(start_paused = true)]
async fn topic_with_frequent_bad_messages_keeps_up() {
    let mut flow = Flow::new(10, |_| {});
    flow.publish("a", 0..100);
    flow.run(MINUTE * 2, failing(|number| number % 10 == 0))
        .await;
    assert_eq!((flow.dead().len(), flow.arrived.len()), (10, 90));
    assert!(flow.arrived.is_sorted());
}

#[tokio::test(start_paused = true)]
async fn route_that_stops_at_a_bad_message_never_passes_it() {
    let mut flow = Flow::new(10, |settings| settings.dead_letter = DeadLetterTarget::Stop);
    flow.publish("a", 1..=3);
    flow.run(MINUTE * 2, failing(|number| number == 1)).await;
    assert_eq!(flow.arrived, [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn bad_message_is_rejected_to_a_source_that_keeps_dead_letters() {
    let mut flow = Flow::new(10, |settings| {
        settings.dead_letter = DeadLetterTarget::Source;
        settings.acks_in_order = false;
    });
    flow.publish("a", 1..=3);
    flow.run(MINUTE, failing(|number| number == 1)).await;
    assert_eq!(flow.route.engine.counters().dead_lettered.total(), 1);
    assert_eq!((flow.dead(), flow.arrived), (vec![], vec![2, 3]));
}

#[tokio::test(start_paused = true)]
async fn key_is_at_fault_after_ten_minutes_in_which_others_succeeded() {
    let mut flow = Flow::new(10, |_| {});
    flow.publish("gone", 1..=3);
    // Neither an outage nor the success that ends it counts.
    flow.run(MINUTE * 12, failing(|_| true)).await;
    for minute in 0..13 {
        assert!(minute > 8 || flow.dead().is_empty(), "minute {minute}");
        flow.publish("other", [100 + minute]);
        flow.run(MINUTE, failing(|number| number < 100)).await;
    }
    flow.publish("gone", [4]);
    flow.run(SECOND, failing(|_| true)).await;
    flow.route.acks().await;
    let mut dead = flow.dead();
    dead.sort_unstable();
    assert_eq!(dead, [1, 2, 3, 4]);

    flow.publish("gone", 5..=6);
    flow.run(MINUTE, failing(|number| number == 6)).await;
    assert_eq!((flow.dead().len(), flow.arrived.last()), (4, Some(&5)));
}

#[tokio::test(start_paused = true)]
async fn key_is_not_at_fault_once_the_others_are_silent_or_fail_too() {
    for (backlog, others) in [(1, None), (90, Some(200))] {
        let mut flow = Flow::new(10, |_| {});
        flow.publish("first", [0]);
        for number in 100..110 {
            flow.publish("other", [number]);
            flow.run(SECOND * 5, failing(|number| number == 0)).await;
        }
        flow.publish("other", others);
        flow.publish("first", 1..=backlog);
        flow.run(MINUTE * 30, failing(|_| true)).await;
        assert_eq!(flow.dead(), [0; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn failing_key_that_fills_the_spool_reader_is_still_found() {
    let mut flow = Flow::new(250, |settings| settings.overflow = Overflow::Spill);
    flow.route.sink.set_state(disconnected());
    for number in 0..200 {
        flow.publish(["gone", "other"][usize::from(number % 2)], [number]);
    }
    flow.route.engine.set_memory_limit(Some(8));
    flow.run(SECOND, |_| None).await;
    flow.route.sink.set_state(ConnectionState::Connected);
    flow.run(MINUTE * 11, failing(|number| number % 2 == 0))
        .await;
    assert_eq!((flow.arrived.len(), flow.dead().len()), (100, 100));
}

#[tokio::test(start_paused = true)]
async fn suspended_route_looks_for_evidence_against_its_only_message() {
    let mut flow = Flow::new(1, |_| {});
    flow.publish("a", 1..=2);
    flow.run(MINUTE * 16, |_| Some(Outcome::Unavailable)).await;
    assert!(flow.route.source.is_suspended());
    flow.run(MINUTE, failing(|number| number == 1)).await;
    assert_eq!((flow.dead(), flow.arrived), (vec![1], vec![2]));
}

#[tokio::test(start_paused = true)]
async fn failing_key_loses_its_own_at_most_once_messages_when_the_route_is_full() {
    for failure in [Outcome::Uncertain, Outcome::Unavailable] {
        let mut flow = Flow::new(1, |settings| {
            settings.buffer_messages = 8;
            settings.max_in_flight = 1;
        });
        for number in 0..100 {
            let envelope = Envelope {
                source_mode: SourceMode::Unacknowledged,
                ..message(["bad", "a"][usize::from(number % 2)], number)
            };
            flow.route.source.push(None, envelope);
        }
        let answer = |number: u8| match number % 2 {
            0 => Some(failure.clone()),
            _ => Some(Outcome::Accepted),
        };
        flow.run(SECOND * 10, answer).await;
        assert_eq!(flow.arrived.len(), 50, "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn later_messages_are_sent_again_only_if_the_refused_one_is_accepted() {
    for (refusal, retried, is_confirmed_first, again) in [
        (Outcome::Uncertain, Outcome::Accepted, false, vec![2, 3]),
        (Outcome::Unavailable, Outcome::Accepted, false, vec![2, 3]),
        (Outcome::Unavailable, Outcome::Accepted, true, vec![2, 3]),
        (Outcome::Uncertain, Outcome::Uncertain, false, vec![]),
        (Outcome::Uncertain, Outcome::Uncertain, true, vec![]),
    ] {
        let mut route = Route::new(|_| {});
        route.send("a", 1..=3);
        let sent = route.take().await;
        let outcomes = [refusal, Outcome::Accepted, Outcome::Accepted];
        let mut results: Vec<_> = sent.iter().map(|sent| sent.id).zip(outcomes).collect();
        if is_confirmed_first {
            results.reverse();
        }
        route.sink.complete(results);
        assert_eq!(route.acks().await, [], "a crash must not lose the order");
        assert_eq!(route.complete_next(retried).await, [1]);
        let mut resent = Vec::new();
        while route
            .sink
            .recv_many(&mut resent, 1)
            .now_or_never()
            .is_some()
        {
            let copy = resent.last().unwrap();
            assert_ne!(copy.envelope.id, sent[resent.len()].envelope.id);
            route.sink.complete([(copy.id, Outcome::Accepted)]);
        }
        assert_eq!(numbers(&resent), again);
        assert_eq!(route.acks().await.len(), 3);
        let dead = u64::from(again.is_empty());
        assert_eq!(route.dead_letters().len() as u64, dead);
        assert_eq!(route.engine.counters().delivered, 3 - dead);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_message_defers_only_the_newest_confirmation_for_long() {
    let mut route = Route::new(|_| {});
    route.send("a", 1..=3);
    let sent = route.take().await;
    let later = sent[1..].iter().map(|sent| (sent.id, Outcome::Accepted));
    route.sink.complete(later);
    sleep(SECOND * 20).await;
    let acks = [(2, AckAction::Acknowledge, Outcome::Accepted)];
    assert_eq!(route.acks().await, acks);
    route.sink.complete([(sent[0].id, Outcome::Accepted)]);
    assert_eq!(route.acks().await.len(), 2);
    assert!(route.take().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn message_at_a_stalled_consumer_defers_no_confirmation() {
    let mut route = Route::new(|_| {});
    route.send("a", 1..=2);
    let sent = route.take().await;
    route.sink.complete([(sent[1].id, Outcome::Accepted)]);
    route.sink.exempt_from_limits(&[sent[0].id]);
    sleep(SECOND * 2).await;
    let ack = (2, AckAction::Acknowledge, Outcome::Accepted);
    assert!(route.acks().await.contains(&ack));
}

/// The destination discards messages without an answer, and also those whose ID it knows.
#[tokio::test(start_paused = true)]
async fn newest_message_arrives_last_after_others_were_passed_over() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let sink_resends = random.random_bool(0.5);
        let mut route = Route::new(|_| {});
        let mut known = Vec::new();
        let mut arrived = Vec::new();
        let mut unanswered: Vec<Delivery> = Vec::new();
        for second in 0..200 {
            if second < 30 {
                route.send(["a", "b"][usize::from(second % 2)], [second]);
            }
            let mut sent = Vec::new();
            if second % 20 == 19 && !unanswered.is_empty() {
                route.sink.set_state(disconnected());
                sent = std::mem::take(&mut unanswered);
                if !sink_resends {
                    let lost = sent.drain(..).map(|sent| (sent.id, Outcome::Indeterminate));
                    route.sink.complete(lost);
                }
                route.sink.set_state(ConnectionState::Connected);
            }
            sent.extend(route.take_within(SECOND / 10).await);
            for delivery in sent {
                if second < 45 && random.random_bool(0.3) {
                    unanswered.push(delivery);
                    continue;
                }
                if !known.contains(&delivery.envelope.id) {
                    known.push(delivery.envelope.id);
                    arrived.push(delivery.envelope.payload[0]);
                }
                route.sink.complete([(delivery.id, Outcome::Accepted)]);
            }
            sleep(SECOND).await;
        }
        assert!(
            (0..30).all(|number| arrived.contains(&number)),
            "seed {seed}"
        );
        let last = |key| arrived.iter().rfind(|number| *number % 2 == key).copied();
        assert_eq!([last(0), last(1)], [Some(28), Some(29)], "seed {seed}");
        assert_eq!(route.acks().await.len(), 30, "seed {seed}");
        assert_eq!(route.engine.counters().difference(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn close_by_the_gateway_never_makes_a_poison_message() {
    let mut route = Route::new(|_| {});
    route.send("a", 1..=2);
    for _ in 0..30 {
        let sent = route.take().await;
        assert_eq!(numbers(&sent), [1, 2]);
        route.sink.interrupt(sent.iter().map(|sent| sent.id));
    }
}

#[tokio::test(start_paused = true)]
async fn status_shows_the_newest_refusal() {
    let mut route = Route::new(|_| {});
    for (number, outcome, reason) in [
        (1, Outcome::Refused(Refusal::Rejected), "400"),
        (2, Outcome::Unavailable, "503"),
        (3, Outcome::Uncertain, "404"),
    ] {
        route.send(reason, [number]);
        let sent = route.take().await;
        route.sink.fail(sent[0].id, outcome, reason);
        let status = route.engine.status(Instant::now());
        assert_eq!(status.reason.as_deref(), Some(reason));
        sleep(SECOND / 1000).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rare_bad_messages_and_expiries_leave_the_route_flowing() {
    let mut route = Route::new(|settings| settings.lifetime = Lifetime::Timeout(SECOND));
    route.send("a", 0..10);
    sleep(2 * SECOND).await;
    assert_eq!(route.dead_letters().len(), 10);
    assert_eq!(route.state(), RouteState::Flowing);

    route.send("a", 10..13);
    assert_eq!(route.complete_next(Outcome::Accepted).await.len(), 3);
    let unreadable = message("a", 13);
    route
        .source
        .reject(Some(13), unreadable, DropCause::BadPayload, "not JSON");
    for (number, state) in [
        (14, RouteState::Flowing),
        (15, RouteState::Flowing),
        (16, RouteState::Failing),
    ] {
        route.send("a", [number]);
        let rejected = Outcome::Refused(Refusal::Rejected);
        assert_eq!(route.complete_next(rejected).await, [number]);
        assert_eq!(route.state(), state, "{number}");
    }
}
