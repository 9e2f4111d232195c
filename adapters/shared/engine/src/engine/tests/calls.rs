//! Tests of routes that wait for the replies to their calls.

use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::sync::mpsc::UnboundedReceiver;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

fn calling_route() -> Route {
    let mut route = Route::new(|settings| {
        settings.forwards_replies = true;
        settings.reply_timeout = Some(TIMEOUT);
    });
    for number in 0..100 {
        route.send(&number.to_string(), [number]);
    }
    route
}

fn remedy(route: &Route) -> String {
    let reason = route.engine.status(Instant::now()).reason.unwrap();
    reason.remedy().unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn responder_with_one_worker_gets_through_a_backlog() {
    let mut route = calling_route();
    let mut replies = route.engine.calls();
    let mut queue = VecDeque::new();
    let mut calls_run = 0;
    while route.engine.counters().delivered < 100 {
        queue.extend(route.take_within(SECOND / 100).await);
        sleep(2 * SECOND).await;
        if let Some(call) = queue.pop_front() {
            let reply = Outcome::Reply(Box::default());
            route.sink.complete([(call.id, reply)]);
            calls_run += 1;
        }
        if let Ok(call) = replies.try_recv() {
            call.completer.complete([(call.id, Outcome::Accepted)]);
        }
        assert!(calls_run < 350, "{:?}", route.engine.counters());
    }
    assert_eq!(route.dead_letters(), []);
}

#[tokio::test(start_paused = true)]
async fn longer_timeout_is_advised_only_for_a_call_that_was_alone() {
    let mut route = calling_route();
    loop {
        let open = route.take().await.len();
        sleep(TIMEOUT + SECOND).await;
        if open == 1 {
            break;
        }
        assert_eq!(route.state(), RouteState::Blocked);
        assert!(!remedy(&route).contains("attempt_timeout"), "{open}");
    }
    assert!(remedy(&route).contains("attempt_timeout"));
}

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const STEP: Duration = Duration::from_millis(100);

/// A server that passes calls on to devices. It never answers for one whose topic starts with `off`.
struct Server {
    route: Route,
    replies: UnboundedReceiver<Call>,
    /// The time that its only worker needs for a call. With zero, it answers all calls at once.
    work_time: Duration,
    is_down: bool,
    /// The calls that it has yet to answer. It runs them even if they have timed out.
    queue: VecDeque<Delivery>,
    busy_since: Instant,
    longest_delay: Duration,
}

impl Server {
    fn new(work_time: Duration, lifetime: Lifetime) -> Self {
        let route = Route::new(|settings| {
            settings.forwards_replies = true;
            settings.orders_replies = true;
            settings.reply_timeout = Some(CALL_TIMEOUT);
            settings.max_in_flight = 32;
            settings.lifetime = lifetime;
            settings.backoff = (STEP / 10, 5 * STEP);
        });
        Self {
            replies: route.engine.calls(),
            route,
            work_time,
            is_down: false,
            queue: VecDeque::new(),
            busy_since: Instant::now(),
            longest_delay: Duration::ZERO,
        }
    }

    async fn run(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if self.queue.is_empty() {
                self.busy_since = Instant::now();
            }
            let calls = self.route.take_within(SECOND / 1000).await;
            let is_answered =
                |call: &Delivery| !self.is_down && !call.envelope.topic.as_str().starts_with("off");
            self.queue.extend(calls.into_iter().filter(is_answered));
            while self.busy_since.elapsed() >= self.work_time
                && let Some(call) = self.queue.pop_front()
            {
                self.busy_since = Instant::now();
                let reply = Outcome::Reply(Box::default());
                self.route.sink.complete([(call.id, reply)]);
            }
            while let Ok(call) = self.replies.try_recv() {
                self.longest_delay = self.longest_delay.max(call.request.received_at.elapsed());
                call.completer.complete([(call.id, Outcome::Accepted)]);
            }
            sleep(STEP).await;
        }
    }

    fn delivered(&self) -> u64 {
        self.route.engine.counters().delivered
    }
}

#[tokio::test(start_paused = true)]
async fn silent_devices_do_not_delay_the_others() {
    for (seed, silent) in (0..).zip([1, 2, 3, 10, 31, 32, 40, 40]) {
        let mut random = StdRng::seed_from_u64(seed);
        // With a timeout, a silent device has no message left between its commands.
        let lifetime =
            [Lifetime::Unlimited, Lifetime::Timeout(3 * CALL_TIMEOUT)][seed as usize % 2];
        let mut server = Server::new(Duration::ZERO, lifetime);
        for device in 0..silent {
            server.route.send(&format!("off{device}"), [0]);
        }
        server.run(6 * CALL_TIMEOUT).await;
        for _ in 0..20 {
            for _ in 0..random.random_range(0..4) {
                let device = random.random_range(0..silent);
                server.route.send(&format!("off{device}"), [0]);
            }
            server.run(STEP * random.random_range(0..60)).await;
            let device = random.random_range(0..5);
            server.route.send(&format!("on{device}"), [0]);
            server.run(2 * STEP).await;
        }
        assert_eq!(server.delivered(), 20, "{silent} silent");
        assert!(server.longest_delay < STEP, "{silent} silent");
    }
}

#[tokio::test(start_paused = true)]
async fn crowd_that_falls_silent_delays_the_others_by_a_bounded_time() {
    let mut server = Server::new(Duration::ZERO, Lifetime::Unlimited);
    let command_known = async |server: &mut Server| {
        for device in 0..5 {
            server.route.send(&format!("on{device}"), [0]);
        }
        server.run(10 * STEP).await;
    };
    command_known(&mut server).await;
    for device in 0..200 {
        server.route.send(&format!("off{device}"), [0]);
    }
    // Until the first timeout, nothing tells the silent devices apart.
    for round in 0..14 {
        if round == 4 {
            assert!(std::mem::take(&mut server.longest_delay) < CALL_TIMEOUT + 2 * STEP);
        }
        command_known(&mut server).await;
    }
    assert_eq!(server.delivered(), 75);
    // The five share one call, and the server answers once in each step.
    assert!(
        server.longest_delay < 5 * STEP,
        "{:?}",
        server.longest_delay
    );

    for timeouts_before in [1, 4, 15] {
        let mut server = Server::new(Duration::ZERO, Lifetime::Unlimited);
        for device in 0..200 {
            server.route.send(&format!("off{device}"), [0]);
        }
        server.run(timeouts_before * CALL_TIMEOUT + 5 * STEP).await;
        server.route.send("new", [0]);
        server.run(3 * CALL_TIMEOUT + 5 * STEP).await;
        assert_eq!(server.delivered(), 1, "after {timeouts_before} timeouts");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_worker_gets_through_keys_that_have_all_timed_out() {
    for (steps, has_new_keys) in [(5, true), (14, false), (18, true), (24, false), (24, true)] {
        let work_time = STEP * steps;
        let mut server = Server::new(work_time, Lifetime::Unlimited);
        server.is_down = true;
        for device in 0..40 {
            server.route.send(&format!("on{device}"), [0]);
        }
        server.run(10 * CALL_TIMEOUT).await;
        server.is_down = false;
        for round in 0..160 {
            if has_new_keys {
                server.route.send(&format!("new{round}"), [0]);
            }
            server.run(work_time).await;
        }
        let delivered = server.delivered();
        assert!(delivered >= 40, "{delivered} at {work_time:?} each");
    }
}
