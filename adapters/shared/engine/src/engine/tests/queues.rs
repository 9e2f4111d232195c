//! Tests of what stays in a queue or stream while the destination takes nothing.

use std::collections::VecDeque;

use super::*;
use crate::SourceKind;

const TIMEOUT: Duration = Duration::from_secs(5);

/// A route from a queue that sends a window of unacknowledged messages.
struct Queue {
    route: Route,
    window: usize,
    ready: VecDeque<u8>,
    arrived: Vec<u8>,
}

impl Queue {
    fn new(window: usize, edit: impl FnOnce(&mut RouteSettings)) -> Self {
        let route = Route::new(|settings| {
            settings.source_is_queue = true;
            edit(settings);
        });
        Self {
            route,
            window,
            ready: VecDeque::new(),
            arrived: Vec::new(),
        }
    }

    /// Runs for `seconds`. Each ten messages have a topic of their own.
    async fn run(&mut self, seconds: u32, answer: impl Fn(u8) -> Outcome) {
        let end = Instant::now() + SECOND * seconds;
        while Instant::now() < end {
            if self.route.source.is_suspended() {
                self.route.source.recall();
            }
            for (tag, action, _) in self.route.acks().await.into_iter().rev() {
                if action == AckAction::Requeue {
                    self.ready.push_front(tag as u8);
                }
            }
            while self.route.source.outstanding() < self.window
                && !self.route.source.is_suspended()
                && let Some(number) = self.ready.pop_front()
            {
                self.route.send(&(number / 10).to_string(), [number]);
            }
            let has_room = self.route.source.outstanding() < self.window;
            self.route.source.report_room(has_room);
            for delivery in self.route.take_within(SECOND / 10).await {
                let number = delivery.envelope.payload[0];
                let outcome = answer(number);
                if outcome == Outcome::Accepted {
                    self.arrived.push(number);
                }
                self.route.sink.complete([(delivery.id, outcome)]);
            }
        }
    }
}

fn failures() -> [Outcome; 4] {
    [
        Outcome::Uncertain,
        Outcome::Unavailable,
        Outcome::Refused(Refusal::QueueFull),
        Outcome::Refused(Refusal::UnknownEndpoint),
    ]
}

#[tokio::test(start_paused = true)]
async fn queue_keeps_its_backlog_while_every_message_fails() {
    for failure in failures() {
        let mut queue = Queue::new(100, |_| {});
        queue.ready.extend(0..50);
        queue.run(90, |_| failure.clone()).await;
        queue.route.engine.set_paused(true);
        queue.run(1, |_| failure.clone()).await;
        assert_eq!(queue.ready, Vec::from_iter(0..50), "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn full_window_is_spooled_to_reach_the_messages_behind_it() {
    for failure in failures() {
        let mut queue = Queue::new(20, |_| {});
        queue.ready.extend(0..30);
        let answer = |number| match number {
            0..20 => failure.clone(),
            _ => Outcome::Accepted,
        };
        queue.run(15, answer).await;
        assert_eq!(queue.arrived, Vec::from_iter(20..30), "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn command_does_not_outlive_its_timeout_by_waiting_in_the_queue() {
    for failure in failures().map(Some).into_iter().chain([None]) {
        let mut queue = Queue::new(4, |settings| {
            settings.lifetime = Lifetime::Timeout(TIMEOUT);
            settings.drains_source = true;
            settings.fixed_destination = true;
        });
        if failure.is_none() {
            queue.route.sink.set_state(disconnected());
        }
        let fail = |_| failure.clone().unwrap_or(Outcome::Unavailable);
        queue.run(20, fail).await;
        queue.ready.extend(0..100);
        queue.run(25, fail).await;
        queue.route.sink.set_state(ConnectionState::Connected);
        queue.ready.push_back(100);
        queue.run(10, |_| Outcome::Accepted).await;
        assert_eq!(queue.arrived, [100], "{failure:?}");
        assert_eq!(queue.route.dead_letters().len(), 100, "{failure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_counts_from_the_time_of_storing() {
    let mut route = Route::new(|settings| settings.lifetime = Lifetime::Timeout(TIMEOUT));
    let stored = [
        (1, SourceKind::Log, 25_000),
        (2, SourceKind::AsPlanned, 25_000),
        (3, SourceKind::Log, 4_000),
        (4, SourceKind::Log, -60_000),
    ];
    for (number, kind, age_millis) in stored {
        let mut message = message("a", number);
        message.source_kind = kind;
        let arrival = message.arrival_nanos();
        message.set_storage_time(arrival.saturating_add_signed(-age_millis * 1_000_000));
        route.push(message);
    }
    let now = Instant::now();
    let sent = route.take().await;
    let left = sent.iter().map(|sent| sent.deadline.unwrap() - now);
    assert_eq!(numbers(&sent), [3, 4]);
    assert_eq!(Vec::from_iter(left), [SECOND, TIMEOUT]);
    route.acks().await;
    assert_eq!(route.engine.counters().expired, 1);
    assert_eq!(route.dead_letters(), [(2, DropCause::Expired)]);
}
