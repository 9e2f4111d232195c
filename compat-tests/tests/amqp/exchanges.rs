//! From weida into exchanges: what the broker's word is worth, and what it refuses.

use std::collections::BTreeSet;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, DecimalValue, FieldTable};
use tokio::time::timeout;
use weida_amqp::AMQP;
use weida_amqp::amqp091::ExchangeSink;
use weida_bridge::engine::RouteSettings;
use weida_bridge::memory::EgressProbe;
use weida_bridge::{ConnectionState, DropCause, Fabric, MemoryFabric, Outcome, Refusal, Template};
use weida_testkit::eventually;

use crate::rabbit::{Client, Rabbit};
use crate::world::{PATIENCE, World, broker, envelope, figure, sink, source, table};
use crate::{complaints, queues};

#[tokio::test(flavor = "multi_thread")]
async fn exchanges() {
    let rabbit = Rabbit::start().await;
    let client = rabbit.client().await;
    amqp_a06_every_refusal_is_told_apart(&rabbit, &client).await;
    amqp_a15_headers_of_every_type_cross_both_ways(&rabbit, &client).await;
    amqp_20_02_a_missing_exchange_breaks_its_route_alone(&rabbit, &client).await;
    amqp_5_2_the_word_for_disk_needs_a_queue_of_ours(&rabbit, &client).await;
    denied_routing_keys_hold_up_no_other_message(&rabbit, &client).await;
    // These only need some broker.
    queues::amqp_a07_a_slow_path_holds_the_prefetch_and_no_more(&rabbit, &client).await;
    queues::amqp_a17_a_stop_finishes_what_it_can_and_loses_nothing(&rabbit, &client).await;
    complaints::amqp_20_13_an_early_stop_loses_nothing(&rabbit, &client).await;
    client.close().await;
}

/// A route straight into one queue.
fn into_queue(queue: &str) -> ExchangeSink {
    let mut sink = sink(queue);
    sink.exchange = "".into();
    sink.route.topic = Template::parse(queue, &AMQP).unwrap();
    sink
}

async fn push(probe: &EgressProbe, topic: &str, text: &str) -> Outcome {
    let settled = probe.push(envelope(topic, text));
    timeout(PATIENCE, settled).await.unwrap()
}

/// [amqp 21 A-6]
async fn amqp_a06_every_refusal_is_told_apart(rabbit: &Rabbit, client: &Client) {
    client.exchange("a06", "eu.#").await;
    let mut small = FieldTable::default();
    small.insert("x-max-length".into(), AMQPValue::LongInt(1));
    let overflow = AMQPValue::LongString("reject-publish".into());
    small.insert("x-overflow".into(), overflow);
    client.queue_with("a06-small", small).await;
    let fabric = MemoryFabric::new();
    let wide = fabric.add_egress("a06", 8);
    let narrow = fabric.add_egress("a06-small", 8);
    let sinks = vec![sink("a06"), into_queue("a06-small")];
    let world = World::start(broker(&rabbit.url()), fabric, Vec::new(), sinks).await;
    assert_eq!(push(&wide, "eu.new", "1").await, Outcome::Accepted);
    let unbound = push(&wide, "us.new", "2").await;
    assert_eq!(unbound, Outcome::Dropped(DropCause::NoSubscriber));
    assert_eq!(world.metrics.unroutable.get(), 1);
    // Many at once: each hears its own end, and not that of its neighbour. [amqp 20.3]
    let mut waiting = Vec::new();
    for number in 0..300 {
        let region = if number % 3 == 0 { "us" } else { "eu" };
        let message = envelope(&format!("{region}.{number}"), "x");
        waiting.push((region, wide.push(message)));
    }
    for (region, settled) in waiting {
        let taken = timeout(PATIENCE, settled).await.unwrap() == Outcome::Accepted;
        assert_eq!(taken, region == "eu");
    }
    let long = "x".repeat(figure(140 << 20, (1 << 20) + 1));
    let long = push(&wide, "eu.new", &long).await;
    assert_eq!(long, Outcome::Refused(Refusal::TooLarge));
    let first = push(&narrow, "a", "1").await;
    assert_eq!(first, Outcome::Accepted);
    let full = push(&narrow, "a", "2").await;
    assert_eq!(full, Outcome::Refused(Refusal::QueueFull));
    let after = push(&wide, "eu.old", "3").await;
    assert_eq!(after, Outcome::Accepted, "the other route is untouched");
    world.stop().await;
    let taken = client.take("a06").await;
    assert_eq!(
        (&*taken.data, taken.routing_key.as_str()),
        (&b"1"[..], "eu.new")
    );
    let persistent = *taken.properties.delivery_mode();
    assert_eq!(persistent, Some(2));
}

/// [amqp 21 A-15]
async fn amqp_a15_headers_of_every_type_cross_both_ways(rabbit: &Rabbit, client: &Client) {
    client.queue("a15").await;
    client.exchange("a15-out", "#").await;
    let fabric = MemoryFabric::new();
    let arriving = fabric.add_ingress("a15", Outcome::Receipt);
    let leaving = fabric.add_egress("a15-out", 8);
    let (sources, sinks) = (vec![source("a15")], vec![sink("a15-out")]);
    let world = World::start(broker(&rabbit.url()), fabric, sources, sinks).await;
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
    let arrived = timeout(PATIENCE, arriving.next()).await.unwrap();
    let settled = leaving.push(arrived);
    assert_eq!(timeout(PATIENCE, settled).await.unwrap(), Outcome::Accepted);
    let taken = client.take("a15-out").await;
    assert_eq!(taken.properties, sent);
    world.stop().await;
}

/// [amqp 20.2]
async fn amqp_20_02_a_missing_exchange_breaks_its_route_alone(rabbit: &Rabbit, client: &Client) {
    client.exchange("here", "#").await;
    let fabric = MemoryFabric::new();
    let good = fabric.add_egress("here", 8);
    let late = fabric.add_egress("nowhere", 8);
    let sinks = vec![sink("here"), sink("nowhere")];
    let world = World::begin(broker(&rabbit.url()), fabric, Vec::new(), sinks);
    world.here("here").await;
    let broken = || {
        matches!(
            world.fabric.state_of("nowhere"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(broken, Duration::from_secs(5)).await);
    assert_eq!(push(&good, "a", "1").await, Outcome::Accepted);
    client.exchange("nowhere", "#").await;
    world.here("nowhere").await;
    assert_eq!(push(&late, "a", "1").await, Outcome::Accepted);
    world.stop().await;
}

async fn denied_routing_keys_hold_up_no_other_message(rabbit: &Rabbit, client: &Client) {
    client.exchange("deny", "#").await;
    rabbit
        .ctl(&["set_topic_permissions", "guest", "deny", "^ok", ".*"])
        .await;
    let fabric = MemoryFabric::new();
    fabric.add_route("deny", RouteSettings::default());
    fabric.keep_letters();
    let mut source = fabric.source(&"deny".into()).unwrap();
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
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
        timeout(PATIENCE, source.acks(&mut Vec::new()))
            .await
            .unwrap();
    }
    let causes = world.fabric.buried().into_iter().map(|(_, cause)| cause);
    assert_eq!(causes.collect::<Vec<_>>(), [DropCause::NotAuthorized; 20]);
    world.stop().await;
    let allowed: Vec<_> = (0..200).filter(|number| number % 10 != 5).collect();
    assert!(
        client.ready("deny").await <= 185,
        "only the first five can be duplicated"
    );
    assert_eq!(client.first_copies("deny").await, allowed);
}

/// Only of a durable queue that we declared do we know what a confirmation means. [amqp 5.2]
async fn amqp_5_2_the_word_for_disk_needs_a_queue_of_ours(rabbit: &Rabbit, client: &Client) {
    client.queue("theirs").await;
    let fabric = MemoryFabric::new();
    let (ours, theirs) = (fabric.add_egress("ours", 8), fabric.add_egress("theirs", 8));
    let to = table("exchange = ''\ntopic = 'ours'\ntopology = 'declare'");
    let declared = ExchangeSink::from_config(into_queue("ours").route, &to, 256);
    let sinks = vec![declared, into_queue("theirs")];
    let world = World::start(broker(&rabbit.url()), fabric, Vec::new(), sinks).await;
    assert_eq!(push(&ours, "a", "1").await, Outcome::Stored);
    assert_eq!(push(&theirs, "a", "1").await, Outcome::Accepted);
    world.stop().await;
    assert_eq!(client.ready("ours").await, 1);
}

impl Client {
    /// Empties a queue of numbers, and returns them in the order of their first copies.
    pub(crate) async fn first_copies(&self, queue: &str) -> Vec<usize> {
        let messages = self
            .take_many(queue, self.ready(queue).await as usize)
            .await;
        let number = |message: Delivery| String::from_utf8(message.data).unwrap().parse().unwrap();
        let mut seen = BTreeSet::new();
        messages
            .into_iter()
            .map(number)
            .filter(|number| seen.insert(*number))
            .collect()
    }
}
