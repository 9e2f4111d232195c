//! Tests of the tracker of retained messages.

use super::*;

fn publish(topic: &str, payload: &'static str, retain: bool) -> Publish {
    Publish {
        retain,
        topic: TopicName::parse(topic).unwrap(),
        payload: payload.into(),
        ..Publish::default()
    }
}

impl RetainedTracker {
    fn is_duplicate(&mut self, publish: &Publish, now: Instant) -> bool {
        self.received(publish, SetMembership::Possible, now).0 == Novelty::Unchanged
    }
}

fn finish_set(retained: &mut RetainedTracker) -> Vec<TopicName> {
    retained.ping_sent();
    let removed = retained.on_pingresp(|_, _| true).unwrap();
    removed.into_iter().map(|(_, topic)| topic).collect()
}

/// Changed values and live repetitions are forwarded.
#[tokio::test(start_paused = true)]
async fn unchanged_retained_value_is_a_duplicate() {
    let mut retained = RetainedTracker::default();
    let now = Instant::now();
    retained.start_set(now);
    assert!(!retained.is_duplicate(&publish("a", "1", true), now));
    assert!(finish_set(&mut retained).is_empty());
    assert!(
        !retained.is_duplicate(&publish("a", "1", true), now),
        "live"
    );
    retained.start_set(now);
    assert!(retained.is_duplicate(&publish("a", "1", true), now));
    retained.start_set(now);
    assert!(!retained.is_duplicate(&publish("a", "2", true), now));
}

/// MQTT 3.1.1 clears the RETAIN flag on live messages.
#[tokio::test(start_paused = true)]
async fn value_that_arrived_live_is_a_duplicate_in_the_next_set() {
    let mut retained = RetainedTracker::default();
    let now = Instant::now();
    retained.start_set(now);
    retained.is_duplicate(&publish("a", "1", true), now);
    finish_set(&mut retained);
    assert!(!retained.is_duplicate(&publish("a", "2", false), now));
    retained.start_set(now);
    assert!(retained.is_duplicate(&publish("a", "2", true), now));
}

#[tokio::test(start_paused = true)]
async fn topics_deleted_during_an_outage_are_reported() {
    let mut retained = RetainedTracker::default();
    let now = Instant::now();
    retained.start_set(now);
    for topic in ["a", "b", "c"] {
        retained.is_duplicate(&publish(topic, "1", true), now);
    }
    assert!(finish_set(&mut retained).is_empty());
    retained.is_duplicate(&publish("c", "", true), now);
    retained.start_set(now);
    retained.is_duplicate(&publish("a", "1", true), now + QUIET_PERIOD / 2);
    assert_eq!(
        retained.ping_at(),
        Some(now + QUIET_PERIOD / 2 + QUIET_PERIOD)
    );
    let removed = [TopicName::parse("b").unwrap()];
    assert_eq!(finish_set(&mut retained), removed);
    assert_eq!(retained.ping_at(), None);
}

/// A PINGRESP ends the set only if it confirms an uninterrupted quiet period.
#[tokio::test(start_paused = true)]
async fn slow_set_reports_no_missing_topics() {
    let mut retained = RetainedTracker::default();
    let now = Instant::now();
    retained.start_set(now);
    for topic in ["a", "b"] {
        retained.is_duplicate(&publish(topic, "1", true), now);
    }
    finish_set(&mut retained);
    retained.start_set(now);
    assert!(
        retained.on_pingresp(|_, _| true).is_none(),
        "an ordinary keep-alive response"
    );
    retained.ping_sent();
    retained.is_duplicate(&publish("a", "1", true), now);
    assert!(
        retained.on_pingresp(|_, _| true).is_none(),
        "the set continues"
    );
    retained.is_duplicate(&publish("b", "1", true), now);
    assert!(finish_set(&mut retained).is_empty());
}

#[tokio::test(start_paused = true)]
async fn value_restored_during_an_outage_is_forwarded() {
    let mut retained = RetainedTracker::default();
    let now = Instant::now();
    retained.start_set(now);
    retained.is_duplicate(&publish("a", "off", true), now);
    finish_set(&mut retained);
    retained.is_duplicate(&publish("a", "on", false), now);
    retained.start_set(now);
    assert!(!retained.is_duplicate(&publish("a", "off", true), now));
}

#[tokio::test(start_paused = true)]
async fn dropped_or_redelivered_values_are_not_duplicates() {
    let mut retained = RetainedTracker::default();
    let now = Instant::now();
    retained.start_set(now);
    retained.is_duplicate(&publish("a", "1", true), now);
    retained.forget(&publish("a", "1", true));
    retained.start_set(now);
    assert!(!retained.is_duplicate(&publish("a", "1", true), now));
    retained.start_set(now);
    let redelivery = Publish {
        dup: true,
        ..publish("a", "1", true)
    };
    assert!(!retained.is_duplicate(&redelivery, now));
    // Topics of a filter that the broker now rejects are not reported as missing.
    retained.start_set(now);
    retained.ping_sent();
    assert_eq!(retained.on_pingresp(|_, _| false), Some(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn live_repetition_is_forwarded_and_does_not_extend_the_set() {
    let mut retained = RetainedTracker::default();
    let now = Instant::now();
    retained.start_set(now);
    retained.is_duplicate(&publish("a", "1", true), now);
    finish_set(&mut retained);
    retained.start_set(now);
    assert!(retained.is_duplicate(&publish("a", "1", true), now));
    for n in 1..5 {
        let later = now + Duration::from_secs(n);
        assert!(!retained.is_duplicate(&publish("a", "1", true), later));
    }
    assert_eq!(retained.ping_at(), Some(now + QUIET_PERIOD));
    assert!(finish_set(&mut retained).is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_subscription_has_its_own_set() {
    let mut retained = RetainedTracker::default();
    let now = Instant::now();
    let copy = |id| {
        let mut publish = publish("a", "1", true);
        let id = SubscriptionId::new(id).unwrap();
        publish.properties.subscription_ids = std::iter::once(id).collect();
        publish
    };
    retained.start_set(now);
    assert!(!retained.is_duplicate(&copy(1), now) && !retained.is_duplicate(&copy(2), now));
    finish_set(&mut retained);
    retained.start_set(now);
    assert!(retained.is_duplicate(&copy(1), now));
    retained.ping_sent();
    let removed = [(SubscriptionId::new(2), TopicName::parse("a").unwrap())];
    assert_eq!(retained.on_pingresp(|_, _| true).unwrap(), removed);
}
