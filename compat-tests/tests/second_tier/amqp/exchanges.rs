//! Publishing to exchanges: publisher confirms and the broker's rejections.

use std::collections::BTreeSet;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, DecimalValue, FieldTable};
use tokio::time::timeout;
use weida_amqp::AMQP;
use weida_amqp::amqp091::ExchangeSink;
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_engine::adapter::memory::EgressProbe;
use weida_engine::engine::RouteSettings;
use weida_engine::{
    ConnectionState, DropCause, MemoryRouteTable, Outcome, Refusal, RouteTable, Template,
};
use weida_testkit::eventually;

use crate::amqp::harness::{
    Harness, TIMEOUT, broker, envelope, long_or_short, parse_table, sink, source,
};
use crate::amqp::{queues, regressions};

#[tokio::test(flavor = "multi_thread")]
async fn exchanges() {
    let rabbit = Rabbit::start().await;
    let client = rabbit.client().await;
    each_rejection_has_its_own_outcome(&rabbit, &client).await;
    headers_of_every_type_round_trip(&rabbit, &client).await;
    missing_exchange_fails_only_its_route(&rabbit, &client).await;
    stored_outcome_needs_a_declared_queue(&rabbit, &client).await;
    denied_routing_keys_do_not_block_other_messages(&rabbit, &client).await;
    // These scenarios only need a running broker, so they share this one.
    queues::slow_route_holds_at_most_its_prefetch(&rabbit, &client).await;
    queues::shutdown_loses_nothing(&rabbit, &client).await;
    regressions::early_shutdown_loses_nothing(&rabbit, &client).await;
    client.close().await;
}

/// Returns a sink that publishes directly to one queue.
fn into_queue(queue: &str) -> ExchangeSink {
    let mut sink = sink(queue);
    sink.exchange = "".into();
    sink.route.topic = Template::parse(queue, &AMQP).unwrap();
    sink
}

async fn push(probe: &EgressProbe, topic: &str, text: &str) -> Outcome {
    let settled = probe.push(envelope(topic, text));
    timeout(TIMEOUT, settled).await.unwrap()
}

async fn each_rejection_has_its_own_outcome(rabbit: &Rabbit, client: &Client) {
    client.exchange("a06", "eu.#").await;
    let mut small = FieldTable::default();
    small.insert("x-max-length".into(), AMQPValue::LongInt(1));
    let overflow = AMQPValue::LongString("reject-publish".into());
    small.insert("x-overflow".into(), overflow);
    client.queue_with("a06-small", small).await;
    let route_table = MemoryRouteTable::new();
    let exchange = route_table.add_egress("a06", 8);
    let small_queue = route_table.add_egress("a06-small", 8);
    let sinks = vec![sink("a06"), into_queue("a06-small")];
    let harness = Harness::start(broker(&rabbit.url()), route_table, Vec::new(), sinks).await;
    assert_eq!(push(&exchange, "eu.new", "1").await, Outcome::Accepted);
    let unbound = push(&exchange, "us.new", "2").await;
    assert_eq!(unbound, Outcome::Dropped(DropCause::NoSubscriber));
    assert_eq!(harness.metrics.unroutable.get(), 1);
    // With many messages in flight, each gets its own outcome.
    let mut waiting = Vec::new();
    for number in 0..300 {
        let region = if number % 3 == 0 { "us" } else { "eu" };
        let message = envelope(&format!("{region}.{number}"), "x");
        waiting.push((region, exchange.push(message)));
    }
    for (region, settled) in waiting {
        let is_accepted = timeout(TIMEOUT, settled).await.unwrap() == Outcome::Accepted;
        assert_eq!(is_accepted, region == "eu");
    }
    let long = "x".repeat(long_or_short(140 << 20, (1 << 20) + 1));
    let long = push(&exchange, "eu.new", &long).await;
    assert_eq!(long, Outcome::Refused(Refusal::TooLarge));
    let first = push(&small_queue, "a", "1").await;
    assert_eq!(first, Outcome::Accepted);
    let full = push(&small_queue, "a", "2").await;
    assert_eq!(full, Outcome::Refused(Refusal::QueueFull));
    let after = push(&exchange, "eu.old", "3").await;
    assert_eq!(after, Outcome::Accepted, "the other route is untouched");
    harness.stop().await;
    let message = client.take("a06").await;
    assert_eq!(
        (&*message.data, message.routing_key.as_str()),
        (&b"1"[..], "eu.new")
    );
    let persistent = *message.properties.delivery_mode();
    assert_eq!(persistent, Some(2));
}

async fn headers_of_every_type_round_trip(rabbit: &Rabbit, client: &Client) {
    client.queue("a15").await;
    client.exchange("a15-out", "#").await;
    let route_table = MemoryRouteTable::new();
    let ingress = route_table.add_ingress("a15", Outcome::Receipt);
    let egress = route_table.add_egress("a15-out", 8);
    let sources = vec![source("a15")];
    let sinks = vec![sink("a15-out")];
    let harness = Harness::start(broker(&rabbit.url()), route_table, sources, sinks).await;
    let mut inner = FieldTable::default();
    inner.insert("a".into(), AMQPValue::LongLongInt(-5));
    let mut headers = FieldTable::default();
    for (name, value) in [
        ("bool", AMQPValue::Boolean(true)),
        ("i8", AMQPValue::ShortShortInt(-8)),
        ("i16", AMQPValue::ShortInt(-1600)),
        ("i32", AMQPValue::LongInt(-320_000)),
        ("i64", AMQPValue::LongLongInt(i64::MIN)),
        ("f32", AMQPValue::Float(0.1)),
        ("f64", AMQPValue::Double(0.1)),
        (
            "decimal",
            AMQPValue::DecimalValue(DecimalValue {
                scale: 2,
                value: 314,
            }),
        ),
        ("text", AMQPValue::LongString("grüße".into())),
        ("time", AMQPValue::Timestamp(1_700_000_000)),
        ("table", AMQPValue::FieldTable(inner)),
        ("bytes", AMQPValue::ByteArray(vec![0, 255, 7].into())),
        ("void", AMQPValue::Void),
    ] {
        headers.insert(name.into(), value);
    }
    let sent = BasicProperties::default()
        .with_delivery_mode(2)
        .with_content_type("application/json".into())
        .with_priority(3)
        .with_message_id("id-1".into())
        .with_headers(headers);
    client.put_with("a15", b"{}", sent.clone()).await;
    let arrived = timeout(TIMEOUT, ingress.next()).await.unwrap();
    let settled = egress.push(arrived);
    assert_eq!(timeout(TIMEOUT, settled).await.unwrap(), Outcome::Accepted);
    let message = client.take("a15-out").await;
    assert_eq!(message.properties, sent);
    harness.stop().await;
}

async fn missing_exchange_fails_only_its_route(rabbit: &Rabbit, client: &Client) {
    client.exchange("here", "#").await;
    let route_table = MemoryRouteTable::new();
    let good = route_table.add_egress("here", 8);
    let late = route_table.add_egress("nowhere", 8);
    let sinks = vec![sink("here"), sink("nowhere")];
    let harness = Harness::spawn(broker(&rabbit.url()), route_table, Vec::new(), sinks);
    harness.wait_connected("here").await;
    let has_failed = || {
        matches!(
            harness.route_table.state_of("nowhere"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(has_failed, Duration::from_secs(5)).await);
    assert_eq!(push(&good, "a", "1").await, Outcome::Accepted);
    client.exchange("nowhere", "#").await;
    harness.wait_connected("nowhere").await;
    assert_eq!(push(&late, "a", "1").await, Outcome::Accepted);
    harness.stop().await;
}

async fn denied_routing_keys_do_not_block_other_messages(rabbit: &Rabbit, client: &Client) {
    client.exchange("deny", "#").await;
    rabbit
        .ctl(&["set_topic_permissions", "guest", "deny", "^ok", ".*"])
        .await;
    let route_table = MemoryRouteTable::new();
    route_table.add_route("deny", RouteSettings::default());
    route_table.store_dead_letters();
    let mut source = route_table.source(&"deny".into()).unwrap();
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        Vec::new(),
        vec![sink("deny")],
    )
    .await;
    for number in 0..200 {
        let key = if number % 10 == 5 {
            format!("no.{number}")
        } else {
            "ok".to_owned()
        };
        source.push(Some(number), envelope(&key, &number.to_string()));
    }
    while source.outstanding() > 0 {
        timeout(TIMEOUT, source.acks(&mut Vec::new()))
            .await
            .unwrap();
    }
    let causes = harness
        .route_table
        .dead_letters()
        .into_iter()
        .map(|(_, cause)| cause);
    assert_eq!(causes.collect::<Vec<_>>(), [DropCause::NotAuthorized; 20]);
    harness.stop().await;
    let allowed: Vec<_> = (0..200).filter(|number| number % 10 != 5).collect();
    assert!(
        client.ready("deny").await <= 185,
        "only the first five can be duplicated"
    );
    assert_eq!(take_distinct(client, "deny").await, allowed);
}

/// A confirm counts as stored only for a durable queue that the gateway declared.
async fn stored_outcome_needs_a_declared_queue(rabbit: &Rabbit, client: &Client) {
    client.queue("theirs").await;
    let route_table = MemoryRouteTable::new();
    let declared_probe = route_table.add_egress("ours", 8);
    let existing_probe = route_table.add_egress("theirs", 8);
    let to = parse_table("exchange = ''\ntopic = 'ours'\ntopology = 'declare'");
    let declared = ExchangeSink::from_config(into_queue("ours").route, &to, 256);
    let sinks = vec![declared, into_queue("theirs")];
    let harness = Harness::start(broker(&rabbit.url()), route_table, Vec::new(), sinks).await;
    assert_eq!(push(&declared_probe, "a", "1").await, Outcome::Stored);
    assert_eq!(push(&existing_probe, "a", "1").await, Outcome::Accepted);
    harness.stop().await;
    assert_eq!(client.ready("ours").await, 1);
}

/// Empties a queue of numbers, and returns them in order of first occurrence.
pub(crate) async fn take_distinct(client: &Client, queue: &str) -> Vec<usize> {
    let messages = client
        .take_many(queue, client.ready(queue).await as usize)
        .await;
    let number = |message: Delivery| String::from_utf8(message.data).unwrap().parse().unwrap();
    let mut seen = BTreeSet::new();
    messages
        .into_iter()
        .map(number)
        .filter(|number| seen.insert(*number))
        .collect()
}
