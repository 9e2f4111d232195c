//! Tests of routes that wait for the replies to their calls.

use std::collections::VecDeque;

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
