//! Tests of what passes a backlog, and of keys that step out of it.

use super::defaults::default_route;
use super::*;
use crate::{Principal, SessionRef};

impl Route {
    fn send_as(&mut self, login: &str, topic: &str, numbers: impl IntoIterator<Item = u8>) {
        let session = Arc::new(SessionRef {
            adapter: "mqtt",
            listener: "devices".into(),
            principal: Some(Principal::user(login)),
            claims: None,
            client_id: "".into(),
            address: None,
        });
        for number in numbers {
            self.push(Envelope {
                session: Some(Arc::clone(&session)),
                ..message(topic, number)
            });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_message_passes_the_backlog_unless_its_key_or_sender_is_in_it() {
    for (login, topic, restarts, passes) in [
        ("quiet", "own", false, true),
        ("quiet", "flood", false, false),
        ("busy", "own", false, false),
        ("quiet", "own", true, false),
    ] {
        let mut route = default_route(Arc::default());
        route.send_as("busy", "flood", 0..200);
        route.acks().await;
        let main_sender = route.engine.main_sender();
        assert_eq!(main_sender.as_deref(), Some(r#"the login "user:busy""#));
        if restarts {
            let store = Arc::clone(&route.store);
            drop(route);
            route = default_route(store);
        }
        route.send_as(login, topic, [255]);
        route.acks().await;
        let mut arrived = route.accept_all().await;
        let position = arrived.iter().position(|number| *number == 255).unwrap();
        // Once it is read, it takes turns with the end of the backlog.
        let expected = if passes { 0..=1 } else { 188..=200 };
        assert!(expected.contains(&position), "{login} {topic}: {position}");
        arrived.remove(position);
        assert_eq!(arrived, Vec::from_iter(0..200));
        assert_eq!(route.engine.main_sender(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn turns_keep_the_order_of_each_sender_and_each_key() {
    let mut route = Route::new(|_| {});
    route.send_as("busy", "shared", 0..5);
    route.send_as("late", "shared", [10]);
    route.send_as("late", "own", [11]);
    route.send_as("quiet", "other", 20..22);
    assert_eq!(route.accept_all().await, [0, 20, 1, 21, 2, 3, 4, 10, 11]);
}

#[tokio::test(start_paused = true)]
async fn live_messages_and_the_backlog_share_the_destination() {
    let mut route = default_route(Arc::default());
    route.send("backlog", 0..100);
    route.acks().await;
    let mut arrived = Vec::new();
    // The live messages alone could keep the destination busy.
    for _ in 0..10 {
        for _ in 0..4 {
            route.send_at_most_once("live", 255);
        }
        arrived.extend(route.complete_next(Outcome::Accepted).await);
        route.acks().await;
    }
    arrived.retain(|number| *number != 255);
    assert_eq!(arrived, Vec::from_iter(0..20));
}

#[tokio::test(start_paused = true)]
async fn more_waiting_keys_than_the_buffer_holds_do_not_stop_the_others() {
    for refusal in [
        Outcome::Uncertain,
        Outcome::Refused(Refusal::QueueFull),
        Outcome::Dropped(DropCause::NoSubscriber),
    ] {
        let open = |store| {
            Route::with_store(store, |settings| {
                settings.spool = SpoolPlan::DEFAULT;
                settings.buffer_messages = 36;
                settings.max_in_flight = 4;
            })
        };
        let mut route = open(Arc::default());
        for number in 0..200 {
            route.send(&format!("bad{number}"), [number]);
        }
        for number in [200, 201] {
            route.send("good", [number]);
            assert_eq!(route.refuse_for(70, refusal.clone()).await, [number]);
            assert!(route.engine.counters().spooled > 150);
            let store = Arc::clone(&route.store);
            drop(route);
            route = open(store);
        }
        route.refuse_for(20, refusal).await;
        let mut arrived = route.accept_all().await;
        arrived.sort_unstable();
        assert_eq!(arrived, Vec::from_iter(0..200));
        assert_eq!(route.dead_letters(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn retries_keep_their_rate_when_many_keys_make_ticks_rare() {
    let refusal = Outcome::Refused(Refusal::QueueFull);
    let mut route = Route::new(|settings| settings.spool = SpoolPlan::DEFAULT);
    route.sink.set_has_consumers(true);
    for key in 0..3_000 {
        route.send(&format!("bad{key}"), [0]);
    }
    route.refuse_for(4, refusal.clone()).await;

    let end = Instant::now() + SECOND * 2;
    let mut retries = 0;
    while Instant::now() < end {
        retries += route.complete_next(refusal.clone()).await.len();
    }
    // The budget is 1,280 a second. One refill for each of these ticks would be a fifth of that.
    assert!(retries > 1_500, "{retries}");
}

#[tokio::test(start_paused = true)]
async fn route_waits_when_too_many_keys_do() {
    let mut route = Route::new(|settings| {
        settings.spool = SpoolPlan::DEFAULT;
        settings.buffer_messages = 8;
        settings.max_in_flight = 4;
        settings.max_waiting_keys = 20;
    });
    for number in 0..100 {
        route.send(&format!("bad{number}"), [number]);
    }
    route.send("good", [100]);
    assert_eq!(route.refuse_for(60, Outcome::Uncertain).await, [0; 0]);
    assert_eq!(route.state(), RouteState::Blocked);
    assert_eq!(route.accept_all().await.len(), 101);
}

#[tokio::test(start_paused = true)]
async fn keys_that_waited_together_drain_in_one_line_at_full_speed() {
    let mut route = Route::new(|settings| {
        settings.spool = SpoolPlan::DEFAULT;
        settings.refuses_in_order = true;
    });
    for number in 0..60 {
        route.send(&format!("bad{}", number % 3), [number]);
    }
    route.refuse_for(20, Outcome::Unavailable).await;
    assert_eq!(route.engine.counters().spooled, 57);
    route.sink.retry_now();
    assert_eq!(route.complete_next(Outcome::Accepted).await.len(), 3);
    let rest = route.complete_next(Outcome::Accepted).await;
    assert_eq!(rest, Vec::from_iter(3..60));
}

#[tokio::test(start_paused = true)]
async fn deadline_counts_an_outage_in_memory_and_on_disk() {
    let mut route = Route::new(|settings| {
        settings.spool = SpoolPlan::DEFAULT;
        settings.lifetime = Lifetime::ShortUnless(&[]);
    });
    route.sink.set_state(disconnected());
    for (number, topic, source_mode) in [
        (1, "a", SourceMode::Redelivers),
        (2, "a", SourceMode::Unacknowledged),
        (3, "b", SourceMode::Unacknowledged),
    ] {
        route.push(Envelope {
            source_mode,
            deliver_by: Some(Instant::now() + SECOND * 60),
            ..message(topic, number)
        });
    }
    route.send("a", [4]);
    sleep(SECOND * 61).await;
    route.sink.set_state(ConnectionState::Connected);
    assert_eq!(route.accept_all().await, [4]);
    assert_eq!(route.dead_letters(), [(1, DropCause::Expired)]);
    let counters = route.engine.counters();
    assert_eq!(counters.expired, 2);
    assert_eq!(counters.lost.of(DropCause::Expired), 2);
}

#[tokio::test(start_paused = true)]
async fn changed_timeout_applies_to_the_backlog() {
    let short = Lifetime::Timeout(SECOND * 10);
    let changes = [
        (Lifetime::Unlimited, short, vec![]),
        (short, Lifetime::Timeout(SECOND * 100), vec![1]),
        (short, Lifetime::Unlimited, vec![1]),
    ];
    for plan in [SpoolPlan::DEFAULT, SpoolPlan::TO_UNBLOCK] {
        for (before, after, expected) in &changes {
            let mut route = Route::new(|settings| {
                settings.spool = plan;
                settings.lifetime = *before;
            });
            route.sink.set_state(disconnected());
            route.send("a", [1]);
            sleep(SECOND * 6).await;
            let ends = route.engine.prepare(RouteSettings {
                lifetime: *after,
                ..route.source.settings().clone()
            });
            ends.activate();
            route.sink = ends.sink().unwrap();
            sleep(SECOND * 6).await;
            assert_eq!(
                route.accept_all().await,
                *expected,
                "{before:?} to {after:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn delivery_that_a_sink_holds_beyond_the_timeout_is_dead_lettered() {
    let mut route = Route::new(|settings| settings.lifetime = Lifetime::Timeout(SECOND * 5));
    route.send("a", [1]);
    let delivery = route.take().await.remove(0);
    assert_eq!(
        delivery.envelope.deliver_by,
        Some(Instant::now() + SECOND * 5)
    );
    assert!(!route.sink.end_if_unwanted(&delivery));
    sleep(SECOND * 5).await;
    assert!(route.sink.end_if_unwanted(&delivery));
    route.acks().await;
    assert_eq!(route.dead_letters(), [(1, DropCause::Expired)]);
}

#[tokio::test(start_paused = true)]
async fn reader_keeps_the_ordering_of_former_writers_until_it_has_caught_up() {
    let reader = |settings: &mut RouteSettings| settings.own_keys = OwnKeys::NONE;
    let store = Arc::<MemoryRouteStore>::default();
    for (seq, topic) in [(0, "a"), (1, "b")] {
        let mut stored = kept_message(topic, seq);
        stored.terms.from_writer = Some(crate::WriterKeys {
            on_unroutable: None,
            ordering: Ordering::Total,
        });
        let rows = vec![(seq.into(), Arc::new(stored))];
        store.append(rows).await.unwrap();
    }
    let mut route = Route::with_store(store, reader);
    route.sink.set_preserves_order(false);
    route.send("b", [2]);
    for number in 0..3 {
        assert_eq!(route.complete_next(Outcome::Accepted).await, [number]);
    }
    assert!(route.take().await.is_empty());
    route.send("a", [3, 4]);
    assert_eq!(route.complete_next(Outcome::Accepted).await, [3, 4]);
}

#[tokio::test(start_paused = true)]
async fn reload_to_at_most_once_resends_the_delivery_that_it_interrupts() {
    let mut route = Route::new(|_| {});
    route.send("a", [1]);
    assert_eq!(numbers(&route.take().await), [1]);
    let ends = route.engine.prepare(RouteSettings {
        plan: DeliveryPlan::AtMostOnce,
        ..RouteSettings::default()
    });
    ends.activate();
    route.sink = ends.sink().unwrap();
    assert_eq!(route.accept_all().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn backlog_keeps_its_guarantee_when_the_source_changes_but_not_against_a_key() {
    for (own_keys, resent) in [(OwnKeys::NONE, vec![1]), (OwnKeys::ALL, vec![])] {
        for restarts in [false, true] {
            let mut route = Route::new(|settings| settings.spool = SpoolPlan::DEFAULT);
            route.sink.set_state(disconnected());
            route.send("a", [1]);
            route.acks().await;
            let lossy = |settings: &mut RouteSettings| {
                settings.plan = DeliveryPlan::AtMostOnce;
                settings.overflow = Overflow::DropNewest;
                settings.own_keys = own_keys;
            };
            if restarts {
                route = Route::with_store(Arc::clone(&route.store), lossy);
            } else {
                let mut settings = route.source.settings().clone();
                lossy(&mut settings);
                let ends = route.engine.prepare(settings);
                ends.activate();
                route.sink = ends.sink().unwrap();
            }
            assert_eq!(route.complete_next(Outcome::Indeterminate).await, [1]);
            assert_eq!(route.accept_all().await, resent, "{restarts}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_of_the_writers_binds_only_the_backlog_from_before_the_path() {
    let mut route = Route::new(|settings| settings.spool = SpoolPlan::DEFAULT);
    route.sink.set_state(disconnected());
    route.send("a", [1]);
    let mut of_former_writer = message("a", 2);
    of_former_writer.terms.from_writer = Some(crate::WriterKeys::default());
    route.push(of_former_writer);
    route.acks().await;
    let ends = route.engine.prepare(RouteSettings {
        writers_timeout: Some(SECOND * 10),
        ..route.source.settings().clone()
    });
    sleep(SECOND * 11).await;
    ends.activate();
    route.sink = ends.sink().unwrap();
    assert_eq!(route.accept_all().await, [2]);
    assert_eq!(route.dead_letters(), [(1, DropCause::Expired)]);
}

#[tokio::test(start_paused = true)]
async fn busy_key_is_passed_where_the_destination_keeps_no_order_between_keys() {
    // The buffer is full at 11 messages by their size, or at 14 or 44 by their number.
    let buffers = [(200, 6000), (10, 1 << 20), (40, 1 << 20)];
    for ((messages, bytes), restarts) in buffers
        .into_iter()
        .flat_map(|buffer| [(buffer, false), (buffer, true)])
    {
        let settings = |settings: &mut RouteSettings| {
            settings.spool = SpoolPlan::DEFAULT;
            settings.buffer_messages = messages;
            settings.buffer_bytes = bytes;
            settings.max_in_flight = 4;
        };
        let mut route = Route::new(settings);
        route.sink.limit_to_one_per_key();
        route.send("busy", 0..60);
        sleep(SECOND * 2).await;
        route.send("quiet", [250]);
        route.acks().await;
        if restarts {
            route = Route::with_store(Arc::clone(&route.store), settings);
            route.sink.limit_to_one_per_key();
        }
        let mut arrived = Vec::new();
        while !arrived.contains(&250) {
            arrived.extend(route.complete_next(Outcome::Accepted).await);
            sleep(SECOND / 10).await;
        }
        assert!(arrived.len() < 6, "{arrived:?}");
        let busiest = route.engine.busiest_topic();
        assert_eq!(busiest.as_ref().map(Topic::as_str), Some("busy"));
        arrived.extend(route.accept_all().await);
        arrived.retain(|number| *number != 250);
        assert_eq!(arrived, Vec::from_iter(0..60));
    }
}
