//! Tests of ACL rules that name topics.

use tokio::time::timeout;
use weida_amqp::amqp10::codec::{Condition, DeliveryState};
use weida_engine::message::names::syntax::AMQP;
use weida_engine::{MemoryRouteTable, Outcome, Pattern, Template, Topic, WEIDA};

use crate::listener::client::{Client, message, payload};
use crate::listener::harness::{Harness, TIMEOUT, config, rule};
use crate::listener::receiving::envelope;

#[tokio::test]
async fn sender_is_limited_by_topic_before_and_after_mapping() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Receipt);
    let mut config = config(&[("in", Pattern::Push)]);
    let route = &mut config.ingress[0].route;
    route.source_syntax = &AMQP;
    route.filters = vec!["up.#".into()];
    route.topic = Template::parse("{rest}", &AMQP).unwrap();
    config.acl = vec![rule(
        "principals = ['anonymous']
        publish = ['/in topic=up.#']
        deny_publish = ['/in topic=cmd.#']",
    )];
    let harness = Harness::start(route_table, config).await;
    let mut client = Client::connect(harness.addr).await;
    client.sender(0, "in").await.unwrap();
    for subject in ["down.temp", "up.cmd.open"] {
        let id = client.send(0, &message(subject, "1")).await;
        let DeliveryState::Rejected(Some(error)) = client.outcome(id).await else {
            panic!("{subject} is not rejected");
        };
        assert!(error.is(Condition::UnauthorizedAccess));
    }
    let id = client.send(0, &message("up.temp", "1")).await;
    assert_eq!(client.outcome(id).await, DeliveryState::Accepted);
    assert_eq!(probe.seen(), 1);
    harness.stop().await;
}

#[tokio::test]
async fn receiver_gets_the_copies_that_it_may_read_but_no_share_of_a_queue() {
    let route_table = MemoryRouteTable::new();
    let out = route_table.add_egress("out", 8);
    let _jobs = route_table.add_egress("jobs", 8);
    let mut config = config(&[("out", Pattern::Subscribe), ("jobs", Pattern::Pull)]);
    config.acl = vec![rule(
        "principals = ['anonymous']\nsubscribe = ['* topic=eu.#']",
    )];
    let harness = Harness::start(route_table, config).await;
    let mut client = Client::connect(harness.addr).await;
    client.receiver(1, "jobs", 10).await.unwrap_err();
    client.receiver(0, "out", 10).await.unwrap();
    for topic in ["us.new", "eu.new"] {
        let mut message = envelope(topic);
        message.topic = Topic::new(&WEIDA, topic);
        timeout(TIMEOUT, out.push(message)).await.unwrap();
    }
    assert_eq!(payload(&client.receive().await.1), b"eu.new");
    harness.stop().await;
}
