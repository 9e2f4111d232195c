//! Tests of fan-out, without sockets.

use std::collections::VecDeque;

use super::*;
use crate::broker::session::{Journal, NoopJournal, OutboundQueue, Persister, PullLimits};
use crate::codec::{Publish, QoS, SubscribeOptions, SubscriptionId, TopicName};
use crate::config::{QueueLimits, ShareStrategy};
use crate::metrics::ListenerMetrics;

pub(super) fn router() -> Router {
    router_with(ShareStrategy::default(), &Arc::default())
}

/// Returns the limits of a queue that is full at 1,000 messages.
fn counted_limits() -> QueueLimits {
    QueueLimits {
        is_count_limited: true,
        ..QueueLimits::default()
    }
}

pub(super) fn share_settings(
    strategy: ShareStrategy,
    metrics: &Arc<ListenerMetrics>,
    journal: Arc<dyn Journal>,
) -> ShareSettings {
    ShareSettings {
        strategy,
        queue: counted_limits(),
        metrics: Arc::clone(metrics),
        budget: crate::broker::session::MemoryBudget::new(1 << 30),
        group: "g".into(),
        journal,
    }
}

pub(super) fn router_with(strategy: ShareStrategy, metrics: &Arc<ListenerMetrics>) -> Router {
    let quota = RetainedQuota::new(100, 1 << 20);
    let settings = share_settings(strategy, metrics, Arc::new(NoopJournal));
    let retained = RetainedMessages::new(
        quota,
        Arc::clone(metrics),
        "g".into(),
        Arc::new(NoopJournal),
    );
    Router::new(retained, settings)
}

pub(super) fn session(id: &str) -> Arc<Session> {
    let outbound = OutboundQueue::new(
        counted_limits(),
        Arc::new(ListenerMetrics::default()),
        crate::broker::session::MemoryBudget::new(1 << 30).queue_reservation(),
        Persister::default(),
    );
    Session::for_test(id, outbound)
}

pub(super) fn subscribe(
    router: &Router,
    session: &Arc<Session>,
    filter: &str,
    qos: QoS,
    id: Option<u32>,
) {
    subscribe_with(router, session, filter, SubscribeOptions::new(qos), id);
}

fn subscribe_with(
    router: &Router,
    session: &Arc<Session>,
    filter: &str,
    options: SubscribeOptions,
    id: Option<u32>,
) {
    let subscription = Subscription {
        session: Arc::clone(session),
        options,
        id: id.and_then(SubscriptionId::new),
        filtered: false,
    };
    let filter = TopicFilter::parse(filter).unwrap();
    router.subscribe(&filter, subscription, 1000).unwrap();
}

pub(super) fn publish(
    router: &Router,
    topic: &str,
    qos: QoS,
    origin: impl Into<Option<u64>>,
) -> FanOutResult {
    let topic = TopicName::parse(topic).unwrap();
    let bytes = topic.clone();
    let make = || {
        let publish = Publish {
            qos,
            topic,
            retain: true,
            ..Publish::default()
        };
        Arc::new(Message::new(publish, Instant::now()))
    };
    let context = PublishContext {
        origin: origin.into(),
        ..PublishContext::default()
    };
    router.publish(bytes.as_bytes(), context, make)
}

fn received(session: &Session) -> Vec<(QoS, Vec<u32>, bool)> {
    let mut copies = VecDeque::new();
    session.outbound().pull(
        PullLimits {
            bytes: usize::MAX,
            window: 100,
        },
        &mut copies,
    );
    let ids = |copy: &MessageCopy| {
        let mut ids: Vec<u32> = copy
            .subscription_ids
            .as_slice()
            .iter()
            .map(|id| id.get())
            .collect();
        ids.sort_unstable();
        ids
    };
    copies
        .iter()
        .map(|copy| (copy.qos, ids(copy), copy.retain))
        .collect()
}

/// With identifiers, the expected copies are those of Mosquitto 2.0.
#[test]
fn overlapping_filters_give_a_copy_each_only_with_identifiers() {
    use QoS::{AtLeastOnce, AtMostOnce, ExactlyOnce};
    for ids in [
        [Some(1), Some(2), Some(3)],
        [Some(5), Some(5), Some(5)],
        [None, Some(1), None],
        [None, None, None],
    ] {
        let router = router();
        let a = session("a");
        let subscriptions = [
            ("x/#", AtMostOnce),
            ("x/+", AtLeastOnce),
            ("x/y", ExactlyOnce),
        ];
        let mut expected = Vec::new();
        for ((filter, qos), id) in subscriptions.into_iter().zip(ids) {
            let options = SubscribeOptions {
                retain_as_published: qos == AtLeastOnce,
                ..SubscribeOptions::new(qos)
            };
            subscribe_with(&router, &a, filter, options, id);
            expected.push((qos, Vec::from_iter(id), options.retain_as_published));
        }
        if ids == [None; 3] {
            expected = vec![(ExactlyOnce, vec![], true)];
        }
        publish(&router, "x/y", ExactlyOnce, None);
        let mut copies = received(&a);
        copies.sort();
        assert_eq!(copies, expected);
    }
}

#[test]
fn routed_message_is_queued_for_all_subscriptions_of_a_session_or_none() {
    let router = router();
    let a = session("a");
    let waker = Arc::default();
    for (id, filter) in [(1, "x/#"), (2, "x/+"), (3, "x/y")] {
        subscribe(&router, &a, filter, QoS::AtLeastOnce, Some(id));
    }
    a.stall();
    let limit = QueueLimits::default().messages;
    assert_ne!(limit % 3, 0);
    for number in 0..limit {
        let tracker = FanOutTracker::new(&waker, true, true);
        let context = PublishContext {
            tracker: Some(&tracker),
            ..PublishContext::default()
        };
        router.publish(b"x/y", context, || test_message("x/y"));
        let full = if number * 3 < limit { 0 } else { 3 };
        assert_eq!(tracker.finish().0.full, full, "message {number}");
    }
}

#[test]
fn copies_and_identifiers_are_bounded() {
    let router = router();
    let a = session("a");
    for id in 1..=256 {
        let level = |bit: u32| if (id >> bit) & 1 == 0 { "x" } else { "+" };
        let filter = (0..8).map(level).collect::<Vec<_>>().join("/");
        subscribe(&router, &a, &filter, QoS::AtMostOnce, Some(id));
    }
    publish(&router, "x/x/x/x/x/x/x/x", QoS::AtMostOnce, None);
    let copies = received(&a);
    assert_eq!(copies.len(), MAX_COPIES_PER_SESSION);
    assert_eq!(copies.last().unwrap().1.len(), MAX_SUBSCRIPTION_IDS);
}

#[test]
fn copy_uses_the_lower_qos() {
    let router = router();
    let a = session("a");
    subscribe(&router, &a, "x", QoS::AtLeastOnce, None);
    publish(&router, "x", QoS::AtMostOnce, None);
    assert_eq!(received(&a), [(QoS::AtMostOnce, vec![], false)]);
}

#[test]
fn no_local_and_retain_as_published() {
    let router = router();
    let a = session("a");
    let options = SubscribeOptions {
        no_local: true,
        retain_as_published: true,
        ..SubscribeOptions::new(QoS::AtLeastOnce)
    };
    subscribe_with(&router, &a, "x", options, None);
    assert_eq!(
        publish(&router, "x", QoS::AtMostOnce, a.number()).matched,
        0
    );
    assert_eq!(publish(&router, "x", QoS::AtMostOnce, None).matched, 1);
    assert_eq!(received(&a), [(QoS::AtMostOnce, vec![], true)]);
}

/// [MQTT-3.8.4-3]
#[test]
fn resubscribe_replaces_atomically() {
    let router = router();
    let a = session("a");
    subscribe(&router, &a, "x", QoS::AtMostOnce, Some(1));
    subscribe(&router, &a, "x", QoS::AtLeastOnce, Some(2));
    assert_eq!(router.len(), 1);
    publish(&router, "x", QoS::AtLeastOnce, None);
    assert_eq!(received(&a), [(QoS::AtLeastOnce, vec![2], false)]);
    router.unsubscribe(&a, [&b"x"[..]]);
    assert_eq!(publish(&router, "x", QoS::AtLeastOnce, None).matched, 0);
}

#[test]
fn total_subscriptions_are_bounded() {
    let router = router();
    let a = session("a");
    let subscription = |session: &Arc<Session>| Subscription {
        session: Arc::clone(session),
        options: SubscribeOptions::new(QoS::AtMostOnce),
        id: None,
        filtered: false,
    };
    let filter = |text: &str| TopicFilter::parse(text).unwrap();
    assert_eq!(
        router.subscribe(&filter("x"), subscription(&a), 1),
        Ok(true)
    );
    assert_eq!(
        router.subscribe(&filter("x"), subscription(&a), 1),
        Ok(false),
        "replacing does not count against the limit"
    );
    assert_eq!(
        router.subscribe(&filter("y"), subscription(&a), 1),
        Err(TooManySubscriptions)
    );
    assert_eq!(publish(&router, "y", QoS::AtMostOnce, None).matched, 0);
}

#[test]
fn route_waits_only_for_qos_1_copies() {
    let router = router();
    let a = session("a");
    let b = session("b");
    subscribe(&router, &a, "x", QoS::AtLeastOnce, None);
    subscribe(&router, &b, "x", QoS::AtMostOnce, None);
    let waker = Arc::default();
    let tracker = FanOutTracker::new(&waker, true, true);
    let context = PublishContext {
        tracker: Some(&tracker),
        ..PublishContext::default()
    };
    router.publish(b"x", context, || test_message("x"));
    let (outcomes, settlement) = tracker.finish();
    assert_eq!((outcomes.confirming, outcomes.sent), (1, 1));
    let settlement = settlement.unwrap();
    assert!(settlement.status().is_awaited());
    let mut copies = VecDeque::new();
    let pull = PullLimits {
        bytes: 1 << 20,
        window: 1,
    };
    a.outbound().pull(pull, &mut copies);
    copies.pop_front().unwrap().ticket.unwrap().acked();
    assert!(settlement.status().any_acked() && !settlement.status().is_open());
}
