//! Requests for subscriptions, and what their answers mean.

use super::*;
use crate::codec::Version;

fn granted(ids: bool) -> Granted {
    Granted {
        version: if ids { Version::V5 } else { Version::V311 },
        session_present: false,
        send_window: 10,
        max_packet_bytes: u32::MAX,
        max_qos: QoS::ExactlyOnce,
        retain: true,
        wildcards: true,
        shared: true,
        subscription_ids: ids,
        keep_alive_secs: 30,
        session_expiry_secs: 0,
    }
}

const OPTIONS: Options = Options {
    no_local: true,
    retain_as_published: true,
    retain_sync: false,
    lower_qos: false,
};

fn subscriptions(filters: &[(&str, QoS)]) -> Arc<Subscriptions> {
    Arc::new(Subscriptions::new(filters.iter().map(|(filter, qos)| {
        Wanted {
            filter: TopicFilter::parse(filter).unwrap(),
            qos: *qos,
        }
    })))
}

type Filters = Vec<(String, QoS)>;

/// Identifier, filters and their QoS of every SUBSCRIBE, each answered with `code`.
fn asked(plan: &mut Plan, code: ReasonCode) -> Vec<(Option<u32>, Filters)> {
    let mut seen = Vec::new();
    while let Some(packet) = plan.next_packet() {
        let Packet::Subscribe(subscribe) = packet else {
            continue;
        };
        let filters = subscribe.filters.iter().map(|subscription| {
            let filter = subscription.filter.unwrap().as_str().to_owned();
            (filter, subscription.options.max_qos)
        });
        let id = subscribe.properties.subscription_id.map(|id| id.get());
        seen.push((id, filters.collect::<Vec<_>>()));
        let suback = Suback {
            packet_id: subscribe.packet_id,
            properties: crate::codec::AckProperties::default(),
            codes: vec![code; subscribe.filters.count()],
        };
        plan.on_suback(&suback, Instant::now()).unwrap();
    }
    seen
}

const ONE: QoS = QoS::AtLeastOnce;

#[tokio::test]
async fn mqtt_13_9_overlapping_filters_have_identifiers_of_their_own() {
    let wanted = subscriptions(&[("a/#", ONE), ("a/b", ONE), ("c", ONE), ("a/+", ONE)]);
    let mut plan = Plan::new(Arc::clone(&wanted), OPTIONS, granted(true));
    plan.open(&[]);
    let seen: Vec<_> = asked(&mut plan, ReasonCode::GrantedQos1)
        .into_iter()
        .map(|(id, filters)| {
            let names: Vec<_> = filters.into_iter().map(|(name, _)| name).collect();
            (id.unwrap(), names.join(" "))
        })
        .collect();
    let id = |filter| subscription_id(&TopicFilter::parse(filter).unwrap()).get();
    let expected = ["a/#", "a/b", "c", "a/+"].map(|filter| (id(filter), filter.to_owned()));
    assert_eq!(seen, expected);
    // Brokers remember identifiers, so they must not change between versions.
    assert_eq!(id("a/#"), 173_661_476);
    assert!(plan.is_answered());
    assert!(plan.standings().all(|(_, it)| it == Standing::Granted));
}

/// Without identifiers the widest filter serves those inside it, at the highest QoS that any of them wants.
#[tokio::test]
async fn mqtt_13_9_without_identifiers_the_widest_filter_serves_all() {
    let wanted = subscriptions(&[("a/b", ONE), ("a/+", QoS::AtMostOnce), ("c", ONE)]);
    let mut plan = Plan::new(Arc::clone(&wanted), OPTIONS, granted(false));
    plan.open(&[]);
    let seen = asked(&mut plan, ReasonCode::GrantedQos1);
    let expected = vec![("a/+".to_owned(), ONE), ("c".to_owned(), ONE)];
    assert_eq!(seen, [(None, expected)]);
    assert_eq!(plan.standings().count(), 3);
    assert!(plan.standings().all(|(_, it)| it == Standing::Granted));
}

#[tokio::test(start_paused = true)]
async fn mqtt_13_9_at_most_32_filters_a_packet_and_a_refusal_is_asked_again_after_a_minute() {
    let names: Vec<_> = (0..70).map(|n| format!("t/{n}")).collect();
    let filters: Vec<_> = names.iter().map(|name| (&**name, ONE)).collect();
    let wanted = subscriptions(&filters);
    let mut plan = Plan::new(Arc::clone(&wanted), OPTIONS, granted(false));
    plan.open(&[]);
    let begun = Instant::now();
    let sizes: Vec<_> = asked(&mut plan, ReasonCode::NotAuthorized)
        .iter()
        .map(|(_, filters)| filters.len())
        .collect();
    assert_eq!(sizes, [32, 32, 6]);
    let refused = Standing::Refused("the broker rejected the subscription: not authorized");
    assert!(plan.standings().all(|(_, it)| it == refused));
    assert_eq!(plan.ask_again_at(), Some(begun + ASK_AGAIN));
    plan.ask_again();
    assert_eq!(asked(&mut plan, ReasonCode::GrantedQos1).len(), 3);
    assert!(plan.standings().all(|(_, it)| it == Standing::Granted));
}

/// What the broker does not have is not asked for; a lower QoS is given up again unless it is allowed.
#[tokio::test]
async fn mqtt_13_4_what_the_broker_does_not_grant_is_said_of_the_route() {
    let wanted = subscriptions(&[("a/#", ONE), ("$share/g/b", ONE), ("c", ONE)]);
    let poor = Granted {
        wildcards: false,
        shared: false,
        ..granted(true)
    };
    let mut plan = Plan::new(Arc::clone(&wanted), OPTIONS, poor);
    plan.open(&[]);
    assert_eq!(asked(&mut plan, ReasonCode::Success).len(), 1);
    let refused = plan.standings().map(|(_, it)| it).collect::<Vec<_>>();
    assert_eq!(
        refused,
        [
            Standing::Refused("the broker does not support wildcard subscriptions"),
            Standing::Refused("the broker does not support shared subscriptions"),
            Standing::Refused(LOWER_QOS),
        ]
    );
    let lower = Options {
        lower_qos: true,
        ..OPTIONS
    };
    let mut plan = Plan::new(Arc::clone(&wanted), lower, granted(true));
    plan.open(&[]);
    asked(&mut plan, ReasonCode::Success);
    assert!(plan.standings().all(|(_, it)| it == Standing::Granted));
}

/// 3.1.1: a wide filter that the broker refuses takes none of those inside it along, and serves them again once it is granted.
#[tokio::test(start_paused = true)]
async fn mqtt_13_9_a_refused_wide_filter_leaves_the_narrow_ones() {
    let wanted = subscriptions(&[("#", ONE), ("a/b", ONE), ("c", ONE)]);
    let mut plan = Plan::new(Arc::clone(&wanted), OPTIONS, granted(false));
    plan.open(&[]);
    let names = |seen: Vec<(Option<u32>, Filters)>| -> Vec<String> {
        let filters = seen.into_iter().flat_map(|(_, filters)| filters);
        filters.map(|(name, _)| name).collect()
    };
    let suback = |plan: &mut Plan, code| {
        let Some(Packet::Subscribe(subscribe)) = plan.next_packet() else {
            panic!("expected SUBSCRIBE");
        };
        let suback = Suback {
            packet_id: subscribe.packet_id,
            properties: crate::codec::AckProperties::default(),
            codes: vec![code; subscribe.filters.count()],
        };
        plan.on_suback(&suback, Instant::now()).unwrap();
    };
    suback(&mut plan, ReasonCode::UnspecifiedError);
    assert_eq!(
        names(asked(&mut plan, ReasonCode::GrantedQos1)),
        ["a/b", "c"]
    );
    let refused = Standing::Refused("the broker rejected the subscription");
    let standings: Vec<_> = plan.standings().map(|(_, it)| it).collect();
    assert_eq!(standings, [refused, Standing::Granted, Standing::Granted]);
    plan.ask_again();
    suback(&mut plan, ReasonCode::GrantedQos1);
    let Some(Packet::Unsubscribe(unsubscribe)) = plan.next_packet() else {
        panic!("expected UNSUBSCRIBE for the narrow filters");
    };
    assert_eq!(unsubscribe.filters.iter().count(), 2);
    assert!(plan.standings().all(|(_, it)| it == Standing::Granted));
}
