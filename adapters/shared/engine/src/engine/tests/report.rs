//! Tests of report by exception that need a special destination or store.

use super::*;
use crate::message::envelope::{Sample, SampleValue};

fn reporting(interval: Duration, edit: impl FnOnce(&mut RouteSettings)) -> Route {
    Route::new(|settings| {
        settings.report = Some(ReportSettings {
            interval,
            max_topics: 10,
            ..ReportSettings::default()
        });
        edit(settings);
    })
}

fn sample(number: u8, value: u128) -> Envelope {
    let mut envelope = message("t", number);
    envelope.pin_arrival();
    envelope.set_sample(&Sample {
        topic: 1,
        subject: 1,
        value: Some(SampleValue {
            digest: value,
            numbers: Box::default(),
        }),
        is_forced: false,
        follows_change: false,
    });
    envelope
}

#[tokio::test(start_paused = true)]
async fn held_message_does_not_wait_for_a_subscriber() {
    let mut route = reporting(SECOND * 10, |settings| {
        settings.on_unroutable = Unroutable::Filter
    });
    route.push(sample(1, 1));
    route.push(sample(2, 2));
    sleep(SECOND * 20).await;
    let nobody = Outcome::Published {
        copies: 0,
        dropped: 0,
    };
    assert_eq!(route.complete_next(nobody).await, [1, 2]);
    assert_eq!(route.engine.counters().filtered, 2);
}

#[tokio::test(start_paused = true)]
async fn change_is_not_compared_with_itself_when_it_returns_from_the_spool() {
    let mut route = reporting(Duration::ZERO, |settings| {
        settings.overflow = Overflow::Spill
    });
    for (number, value) in [(1, 7), (2, 7), (3, 8)] {
        route.push(sample(number, value));
    }
    // The waiting messages move to the spool.
    for _ in 0..10 {
        route.complete_next(Outcome::Unavailable).await;
    }
    assert_eq!(route.engine.counters().spooled, 1);
    assert_eq!(route.accept_all().await, [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn deletion_without_a_sample_follows_the_held_value_and_resets_the_topic() {
    let mut route = reporting(SECOND * 600, |_| {});
    for envelope in [sample(1, 7), sample(2, 8), message("t", 3), sample(4, 8)] {
        route.push(envelope);
    }
    assert_eq!(route.complete_next(Outcome::Accepted).await, [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn at_most_once_message_does_not_replace_a_stored_one() {
    let mut route = reporting(SECOND * 600, |_| {});
    let mut last = sample(3, 3);
    last.source_mode = SourceMode::Unacknowledged;
    for envelope in [sample(1, 1), sample(2, 2), last] {
        route.push(envelope);
    }
    assert_eq!(route.complete_next(Outcome::Accepted).await, [1, 2]);
    sleep(SECOND * 600).await;
    assert_eq!(route.complete_next(Outcome::Accepted).await, [3]);
}
