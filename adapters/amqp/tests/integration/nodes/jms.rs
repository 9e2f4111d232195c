//! Tests of what JMS brokers need: durable subscriptions, selectors, wildcards and commands.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use weida_amqp::Argument;
use weida_amqp::amqp10::codec::{DeliveryState, ExpiryPolicy, Source, Value};
use weida_amqp::amqp10::config::broker::NodeSource;
use weida_amqp::amqp10::state::Event;
use weida_amqp::amqp091::{Broker as Broker091, ConnectorConfig};
use weida_engine::{ConnectionState, DeliveryClass, MemoryRouteTable, Outcome, Pattern};
use weida_testkit::eventually;

use crate::nodes::broker::{Broker, Peer, message};
use crate::nodes::harness::{Harness, TIMEOUT, envelope, route, sink, source};

type Response = fn(&mut Source);

async fn start(config: NodeSource) -> (Broker, Harness) {
    let route_table = MemoryRouteTable::new();
    let broker = Broker::start().await;
    route_table.add_ingress("in", Outcome::Receipt);
    let harness = Harness::start(route_table, &broker, vec![config], vec![]);
    (broker, harness)
}

/// Accepts the next link with the source that `edit` makes of the requested one.
async fn accept(broker: &Broker, edit: impl FnOnce(&mut Source)) -> Peer {
    let mut peer = broker.accept().await;
    let (link, mut attach) = peer.next_attach().await;
    edit(attach.source.as_mut().unwrap());
    peer.accept(link, &attach).await;
    peer
}

async fn assert_fails_with(harness: &Harness, text: &str) {
    let has_failed = || {
        let state = harness.route_table.state_of("in");
        matches!(state, Some(ConnectionState::Failed(reason)) if reason.contains(text))
    };
    assert!(eventually(has_failed, TIMEOUT).await, "{text}");
}

#[tokio::test]
async fn route_is_at_most_once_unless_the_broker_keeps_its_messages() {
    let (broker, harness) = start(source(Pattern::Push)).await;
    let responses: [(Response, bool); 4] = [
        (|source| source.durable = 0, true),
        (|_| {}, false),
        (|source| source.expiry = ExpiryPolicy::SessionEnd, true),
        (
            |source| (source.durable, source.capabilities) = (0, vec!["queue".into()]),
            false,
        ),
    ];
    for (respond, is_volatile) in responses {
        let mut peer = accept(&broker, respond).await;
        assert!(matches!(peer.event().await, Event::Credit(_)));
        let route = harness.route_table.route("in");
        assert_eq!(route.is_source_volatile(), is_volatile);
    }
}

#[tokio::test]
async fn explicit_guarantee_needs_a_durable_subscription() {
    let mut config = source(Pattern::Push);
    config.requires_subscription = true;
    let (broker, harness) = start(config).await;
    let _peer = accept(&broker, |source| source.durable = 0).await;
    assert_fails_with(&harness, "no durable subscription").await;
}

#[tokio::test]
async fn route_that_accepts_loss_leaves_no_subscription_behind() {
    let mut config = source(Pattern::Push);
    config.route = config.route.with_delivery(DeliveryClass::AtMostOnce);
    let (broker, _harness) = start(config).await;
    accept(&broker, |source| assert_eq!(source.durable, 0)).await;
}

#[tokio::test]
async fn unconfirmed_filter_stops_the_route_before_it_grants_credit() {
    let mut config = source(Pattern::Push);
    let name = "apache.org:selector-filter:string";
    let selector = Argument::Text("region = 'eu'".into());
    config.from.filters.insert(name.into(), selector);
    let (broker, harness) = start(config).await;
    let mut peer = accept(&broker, |source| source.filter = Value::Null).await;
    let event = peer.event().await;
    assert!(matches!(event, Event::Detached(_)), "{event:?}");
    assert_fails_with(&harness, name).await;
    let mut peer = accept(&broker, |_| {}).await;
    assert!(matches!(peer.event().await, Event::Credit(_)));

    // The subscription now exists, and closing its link would delete its backlog.
    drop(peer);
    let mut peer = accept(&broker, |source| source.filter = Value::Null).await;
    while let Some(event) = peer.next().await {
        assert!(!matches!(event, Event::Credit(_)));
        assert!(!matches!(event, Event::Detached(link) if peer.machine.is_link_closed(link)));
    }
}

#[tokio::test]
async fn message_keeps_its_topic_its_group_and_its_loop_marks() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let config = NodeSource::new(route("in", Pattern::Push), "plant.#");
    let (_harness, mut peer, link) = Harness::attach_source(route_table, config).await;
    let mut sent = message("JMSType", "1");
    sent.properties.to = Some("plant.7.temp".into());
    sent.properties.group_id = Some("line-7".into());
    let via = ["x_weida_via", "0123456789abcdef"].map(|text| Value::String(text.into()));
    sent.application_properties = Value::Map(vec![via.into()]);
    peer.send(link, &sent).await;
    let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
    assert_eq!(arrived.topic.as_str(), "plant.7.temp");
    assert_eq!(arrived.ordering_key.as_deref(), Some(&b"line-7"[..]));
    assert_eq!(arrived.via.len(), 1);
}

#[tokio::test]
async fn only_allowed_commands_reach_the_broker() {
    let route_table = MemoryRouteTable::new();
    let broker = Broker::start().await;
    let probe = route_table.add_egress("out", 16);
    let mut config = sink(Pattern::Pull);
    config.to.allow_headers = vec!["_AMQ_LVQ*".into()];
    let _harness = Harness::start(route_table, &broker, vec![], vec![config]);
    let mut peer = broker.accept().await;
    let (_, attach) = peer.accept_next_link().await;
    let outcomes = DeliveryState::OUTCOMES.map(Box::from);
    assert_eq!(attach.source.unwrap().outcomes, outcomes);
    let properties = ["_AMQ_DUPL_ID", "_AMQ_LVQ_NAME", "routing-key"];
    let annotations = [
        "x-opt-jms-dest",
        "x-opt-scheduled-enqueue-time",
        "x-opt-jms-msg-type",
    ];
    let mut sent = envelope("a", "1");
    for (property, annotation) in properties.into_iter().zip(annotations) {
        sent.headers.push(property, "1").unwrap();
        sent.headers
            .push(format!("amqp.annotation.{annotation}"), "1")
            .unwrap();
    }
    let _outcome = probe.push(sent);
    let (_, _, arrived) = peer.next_delivery().await;
    let kept = properties.map(|name| arrived.application_properties.get(name).is_some());
    assert_eq!(kept, [false, true, true]);
    let kept = annotations.map(|name| arrived.message_annotations.get(name).is_some());
    assert_eq!(kept, [false, false, true]);
}

#[tokio::test]
async fn client_of_the_other_version_names_the_key_to_set() {
    let broker = Broker::start().await;
    let config = ConnectorConfig {
        broker: Broker091::new("bus", broker.addr()),
        sources: Vec::new(),
        sinks: Vec::new(),
        drain_timeout: TIMEOUT,
    };
    let respond = async {
        let mut stream = broker.accept_tcp().await;
        stream.read_exact(&mut [0; 8]).await.unwrap();
        stream.write_all(b"AMQP\x03\x01\x00\x00").await.unwrap();
    };
    let (results, ()) = tokio::join!(Box::pin(config.probe()), respond);
    let error = results[0].result.as_ref().unwrap_err();
    let help = error.help.as_deref().unwrap_or_default();
    assert!(help.contains(r#"protocol = "amqp10""#), "{error}");
}
