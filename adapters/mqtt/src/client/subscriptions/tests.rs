//! Tests of SUBSCRIBE packet building and SUBACK handling.

use super::*;
use crate::codec::Version;

fn granted(ids: bool) -> NegotiatedParams {
    NegotiatedParams {
        version: if ids { Version::V5 } else { Version::V311 },
        session_present: false,
        send_window: 10,
        max_packet_bytes: u32::MAX,
        max_qos: QoS::ExactlyOnce,
        retain: true,
        wildcards: true,
        shared: true,
        subscription_ids: ids,
        is_artemis: false,
        keep_alive_secs: 30,
        session_expiry_secs: 0,
    }
}

const OPTIONS: SubscriberOptions = SubscriberOptions {
    no_local: true,
    retain_sync: false,
    lower_qos: false,
};

fn subscriptions(filters: &[(&str, QoS)]) -> Arc<Subscriptions> {
    Arc::new(Subscriptions::new(filters.iter().map(|(filter, qos)| {
        SubscriptionSpec {
            filter: TopicFilter::parse(filter).unwrap(),
            qos: *qos,
        }
    })))
}

type Filters = Vec<(String, QoS)>;

/// Acknowledges every queued SUBSCRIBE with `code`, and returns the identifier, filters and QoS of
/// each.
fn ack_all(subscriber: &mut BrokerSubscriber, code: ReasonCode) -> Vec<(Option<u32>, Filters)> {
    let mut requests = Vec::new();
    while let Some(packet) = subscriber.next_packet() {
        let Packet::Subscribe(subscribe) = packet else {
            continue;
        };
        let filters = subscribe.filters.iter().map(|subscription| {
            let filter = subscription.filter.unwrap().as_str().to_owned();
            (filter, subscription.options.max_qos)
        });
        let id = subscribe.properties.subscription_id.map(|id| id.get());
        requests.push((id, filters.collect::<Vec<_>>()));
        let suback = Suback {
            packet_id: subscribe.packet_id,
            properties: crate::codec::AckProperties::default(),
            codes: vec![code; subscribe.filters.count()],
        };
        subscriber.on_suback(&suback, Instant::now()).unwrap();
    }
    requests
}

const QOS1: QoS = QoS::AtLeastOnce;

#[tokio::test]
async fn overlapping_filters_get_separate_identifiers() {
    let entries = subscriptions(&[("a/#", QOS1), ("a/b", QOS1), ("c", QOS1), ("a/+", QOS1)]);
    let mut subscriber = BrokerSubscriber::new(Arc::clone(&entries), OPTIONS, granted(true));
    subscriber.subscribe_all(&[]);
    let requests: Vec<_> = ack_all(&mut subscriber, ReasonCode::GrantedQos1)
        .into_iter()
        .map(|(id, filters)| {
            let names: Vec<_> = filters.into_iter().map(|(name, _)| name).collect();
            (id.unwrap(), names.join(" "))
        })
        .collect();
    let id = |filter| subscription_id(&TopicFilter::parse(filter).unwrap()).get();
    let expected = ["a/#", "a/b", "c", "a/+"].map(|filter| (id(filter), filter.to_owned()));
    assert_eq!(requests, expected);
    // Brokers remember identifiers, so they must not change between versions.
    assert_eq!(id("a/#"), 173_661_476);
    assert!(subscriber.is_idle());
    assert!(
        subscriber
            .statuses()
            .all(|(_, status)| status == SubscriptionStatus::Granted)
    );
}

/// The subscription has the highest QoS of the filters that it covers.
#[tokio::test]
async fn widest_filter_covers_the_others_without_identifiers() {
    let entries = subscriptions(&[("a/b", QOS1), ("a/+", QoS::AtMostOnce), ("c", QOS1)]);
    let mut subscriber = BrokerSubscriber::new(Arc::clone(&entries), OPTIONS, granted(false));
    subscriber.subscribe_all(&[]);
    let requests = ack_all(&mut subscriber, ReasonCode::GrantedQos1);
    let expected = vec![("a/+".to_owned(), QOS1), ("c".to_owned(), QOS1)];
    assert_eq!(requests, [(None, expected)]);
    assert_eq!(subscriber.statuses().count(), 3);
    assert!(
        subscriber
            .statuses()
            .all(|(_, status)| status == SubscriptionStatus::Granted)
    );
}

#[tokio::test(start_paused = true)]
async fn filters_are_batched_and_rejections_retried_after_a_minute() {
    let names: Vec<_> = (0..22).map(|n| format!("t/{n}")).collect();
    let filters: Vec<_> = names.iter().map(|name| (&**name, QOS1)).collect();
    let entries = subscriptions(&filters);
    let mut subscriber = BrokerSubscriber::new(Arc::clone(&entries), OPTIONS, granted(false));
    subscriber.subscribe_all(&[]);
    let start = Instant::now();
    let sizes: Vec<_> = ack_all(&mut subscriber, ReasonCode::NotAuthorized)
        .iter()
        .map(|(_, filters)| filters.len())
        .collect();
    assert_eq!(sizes, [8, 8, 6]);
    let refused = SubscriptionStatus::Refused(SubscriptionFailure {
        reason: "the broker rejected the subscription: not authorized",
        remedy: Some(weida_engine::remedy::GRANT_PERMISSION),
    });
    assert!(subscriber.statuses().all(|(_, status)| status == refused));
    assert_eq!(subscriber.retry_at(), Some(start + RETRY_DELAY));
    subscriber.retry_rejected();
    assert_eq!(ack_all(&mut subscriber, ReasonCode::GrantedQos1).len(), 3);
    assert!(
        subscriber
            .statuses()
            .all(|(_, status)| status == SubscriptionStatus::Granted)
    );
}

/// Unsupported filters are not sent. A lower granted QoS is a failure unless `lower_qos` is set.
#[tokio::test]
async fn unsupported_and_downgraded_subscriptions_are_rejected() {
    let entries = subscriptions(&[("a/#", QOS1), ("$share/g/b", QOS1), ("c", QOS1)]);
    let limited = NegotiatedParams {
        wildcards: false,
        shared: false,
        ..granted(true)
    };
    let mut subscriber = BrokerSubscriber::new(Arc::clone(&entries), OPTIONS, limited);
    subscriber.subscribe_all(&[]);
    assert_eq!(ack_all(&mut subscriber, ReasonCode::Success).len(), 1);
    let refused = subscriber
        .statuses()
        .map(|(_, status)| status)
        .collect::<Vec<_>>();
    assert_eq!(
        refused,
        [
            SubscriptionStatus::Refused(rejection(ReasonCode::WildcardSubscriptionsNotSupported)),
            SubscriptionStatus::Refused(rejection(ReasonCode::SharedSubscriptionsNotSupported)),
            SubscriptionStatus::Refused(QOS_NOT_GRANTED),
        ]
    );
    let lower = SubscriberOptions {
        lower_qos: true,
        ..OPTIONS
    };
    let mut subscriber = BrokerSubscriber::new(Arc::clone(&entries), lower, granted(true));
    subscriber.subscribe_all(&[]);
    ack_all(&mut subscriber, ReasonCode::Success);
    assert!(
        subscriber
            .statuses()
            .all(|(_, status)| status == SubscriptionStatus::Granted)
    );
}

/// MQTT 3.1.1: the narrow subscriptions are removed again once the wide filter is granted.
#[tokio::test(start_paused = true)]
async fn rejected_wide_filter_falls_back_to_the_narrow_ones() {
    let entries = subscriptions(&[("#", QOS1), ("a/b", QOS1), ("c", QOS1)]);
    let mut subscriber = BrokerSubscriber::new(Arc::clone(&entries), OPTIONS, granted(false));
    subscriber.subscribe_all(&[]);
    let names = |requests: Vec<(Option<u32>, Filters)>| -> Vec<String> {
        let filters = requests.into_iter().flat_map(|(_, filters)| filters);
        filters.map(|(name, _)| name).collect()
    };
    let suback = |subscriber: &mut BrokerSubscriber, code| {
        let Some(Packet::Subscribe(subscribe)) = subscriber.next_packet() else {
            panic!("expected SUBSCRIBE");
        };
        let suback = Suback {
            packet_id: subscribe.packet_id,
            properties: crate::codec::AckProperties::default(),
            codes: vec![code; subscribe.filters.count()],
        };
        subscriber.on_suback(&suback, Instant::now()).unwrap();
    };
    suback(&mut subscriber, ReasonCode::UnspecifiedError);
    assert_eq!(
        names(ack_all(&mut subscriber, ReasonCode::GrantedQos1)),
        ["a/b", "c"]
    );
    let refused = SubscriptionStatus::Refused(rejection(ReasonCode::UnspecifiedError));
    let statuses: Vec<_> = subscriber.statuses().map(|(_, status)| status).collect();
    assert_eq!(
        statuses,
        [
            refused,
            SubscriptionStatus::Granted,
            SubscriptionStatus::Granted
        ]
    );
    subscriber.retry_rejected();
    suback(&mut subscriber, ReasonCode::GrantedQos1);
    let Some(Packet::Unsubscribe(unsubscribe)) = subscriber.next_packet() else {
        panic!("expected UNSUBSCRIBE for the narrow filters");
    };
    assert_eq!(unsubscribe.filters.iter().count(), 2);
    assert!(
        subscriber
            .statuses()
            .all(|(_, status)| status == SubscriptionStatus::Granted)
    );
}
