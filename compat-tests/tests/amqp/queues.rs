//! Queues into weida: nothing lost, nothing for ever, and a message that cannot be delivered holds up nobody.

use std::collections::BTreeSet;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use tokio::time::{Instant, timeout};
use weida_amqp::amqp091::{DeadLetter, Declared, Queue, Topology};
use weida_bridge::{DropCause, MemoryFabric, Outcome, Reach, Refusal, RouteId};
use weida_testkit::eventually;

use crate::nodes::amqp_b01_rabbitmq_3_is_a_broker_too;
use crate::rabbit::{Client, Rabbit};
use crate::relay::{ODD, Relay};
use crate::world::{DRAIN, PATIENCE, World, broker, figure, source};

#[tokio::test(flavor = "multi_thread")]
async fn queues() {
    let rabbit = Rabbit::start_with_plugin().await;
    let client = rabbit.client().await;
    amqp_a01_every_message_arrives_and_the_queue_is_empty(&rabbit, &client).await;
    amqp_a08_poison_is_dead_lettered_after_its_attempts(&rabbit, &client).await;
    amqp_a09_a_quorum_queue_ends_messages_by_its_own_limit(&rabbit, &client).await;
    amqp_a10_a_queue_that_goes_and_comes_back_is_read_again(&rabbit, &client).await;
    amqp_a11_a_mismatch_stops_the_route_with_both_values(&rabbit, &client).await;
    amqp_n1_what_goes_back_loses_its_place(&rabbit, &client).await;
    amqp_a16_an_ordered_route_keeps_the_order(&rabbit, &client).await;
    amqp_17_a_key_that_is_no_text_disturbs_nobody(&rabbit, &client).await;
    amqp_b01_rabbitmq_3_is_a_broker_too(&rabbit, &client).await;
    client.close().await;
}

async fn amqp_a01_every_message_arrives_and_the_queue_is_empty(rabbit: &Rabbit, client: &Client) {
    const COUNT: usize = 10_000;
    client.queue("a01").await;
    client.put_numbers("a01", COUNT).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("a01", Outcome::Receipt);
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
        vec![source("a01")],
        Vec::new(),
    )
    .await;
    let mut seen = BTreeSet::new();
    for _ in 0..COUNT {
        let envelope = timeout(PATIENCE, probe.next()).await.unwrap();
        seen.insert(envelope.payload);
    }
    assert_eq!(seen.len(), COUNT);
    let idle = || world.metrics.prefetch_used.get() == 0;
    assert!(
        eventually(idle, PATIENCE).await,
        "everything is acknowledged"
    );
    world.stop().await;
    assert!(client.is_settled("a01").await);
    assert_eq!(probe.seen(), COUNT as u64, "once each");
}

pub(crate) async fn amqp_a07_a_slow_path_holds_the_prefetch_and_no_more(
    rabbit: &Rabbit,
    client: &Client,
) {
    client.queue("a07").await;
    client.queue("a07-fast").await;
    client.put_numbers("a07", 1000).await;
    let fabric = MemoryFabric::new();
    let slow = fabric.add_ingress("a07", Outcome::Receipt);
    let fast = fabric.add_ingress("a07-fast", Outcome::Receipt);
    slow.stall();
    let mut held = source("a07");
    held.prefetch = 50;
    let sources = vec![held, source("a07-fast")];
    let world = World::start(broker(&rabbit.url()), fabric, sources, Vec::new()).await;
    let full = || world.metrics.prefetch_used.get() == 50;
    assert!(eventually(full, PATIENCE).await);
    assert_eq!(
        client.ready("a07").await,
        950,
        "the rest waits where everybody sees it"
    );
    client.put_numbers("a07-fast", 500).await;
    assert!(eventually(|| fast.seen() == 500, PATIENCE).await);
    slow.resume();
    assert!(eventually(|| slow.seen() == 1000, PATIENCE).await);
    world.stop().await;
}

async fn amqp_a08_poison_is_dead_lettered_after_its_attempts(rabbit: &Rabbit, client: &Client) {
    client.queue("a08").await;
    client.exchange("a08-dead", "#").await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("a08", Outcome::Indeterminate);
    let mut poisoned = source("a08");
    poisoned.max_attempts = 3;
    poisoned.dead_letter = DeadLetter::Exchange {
        exchange: "a08-dead".into(),
        routing_key: "orders.dead".into(),
    };
    let world = World::start(broker(&rabbit.url()), fabric, vec![poisoned], Vec::new()).await;
    client.put("a08", "bad").await;
    let letter = client.take("a08-dead").await;
    assert_eq!((&*letter.data, probe.seen()), (&b"bad"[..], 3));
    let headers = letter.properties.headers().clone().unwrap();
    let text = |name: &str| match headers.inner().get(name) {
        Some(AMQPValue::LongString(text)) => text.to_string(),
        other => panic!("{name}: {other:?}"),
    };
    assert_eq!(
        text("x-weida-reason"),
        DropCause::AttemptsExhausted.as_str()
    );
    assert_eq!(text("x-weida-route"), "a08");
    let attempts = headers.inner().get("x-weida-attempts");
    assert_eq!(attempts, Some(&AMQPValue::LongLongInt(3)));
    // One that is refused for good is not tried again.
    probe.answer(Outcome::Refused(Refusal::Rejected));
    client.put("a08", "no").await;
    assert_eq!(client.take("a08-dead").await.data, b"no");
    probe.answer(Outcome::Receipt);
    client.put_numbers("a08", 999).await;
    assert!(eventually(|| probe.seen() == 4 + 999, PATIENCE).await);
    world.stop().await;
    assert!(client.is_settled("a08").await);
}

/// [amqp 21 A-9]
async fn amqp_a09_a_quorum_queue_ends_messages_by_its_own_limit(rabbit: &Rabbit, client: &Client) {
    client.exchange("a09-dead", "#").await;
    let mut limited = FieldTable::default();
    let text = |text: &str| AMQPValue::LongString(text.into());
    limited.insert("x-queue-type".into(), text("quorum"));
    limited.insert("x-delivery-limit".into(), AMQPValue::LongInt(3));
    limited.insert("x-dead-letter-exchange".into(), text("a09-dead"));
    client.queue_with("a09", limited).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("a09", Outcome::Indeterminate);
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
        vec![source("a09")],
        Vec::new(),
    )
    .await;
    client.put("a09", "bad").await;
    assert_eq!(client.take("a09-dead").await.data, b"bad");
    assert_eq!(probe.seen(), 4, "the first delivery and three more");
    assert_eq!(world.metrics.nacked.get(), 4);
    world.stop().await;
}

async fn amqp_a10_a_queue_that_goes_and_comes_back_is_read_again(rabbit: &Rabbit, client: &Client) {
    client.queue("a10").await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("a10", Outcome::Receipt);
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
        vec![source("a10")],
        Vec::new(),
    )
    .await;
    client.delete("a10").await;
    let gone = || matches!(world.fabric.reach_of("a10"), Some(Reach::Broken(_)));
    assert!(eventually(gone, PATIENCE).await);
    assert_eq!(world.metrics.consumer_cancelled.get(), 1);
    client.queue("a10").await;
    world.here("a10").await;
    client.put("a10", "1").await;
    timeout(PATIENCE, probe.next()).await.unwrap();
    world.stop().await;
}

async fn amqp_a11_a_mismatch_stops_the_route_with_both_values(rabbit: &Rabbit, client: &Client) {
    client.queue("a11").await;
    client.put("a11", "kept").await;
    let fabric = MemoryFabric::new();
    fabric.add_ingress("a11", Outcome::Receipt);
    let mut other = source("a11");
    let transient = Queue {
        durable: false,
        ..Queue::new("a11")
    };
    other.topology = Topology::Declare(Declared {
        queues: vec![transient],
        ..Declared::default()
    });
    let world = World::begin(broker(&rabbit.url()), fabric, vec![other], Vec::new());
    let broken = || matches!(world.fabric.reach_of("a11"), Some(Reach::Broken(_)));
    assert!(eventually(broken, PATIENCE).await);
    let problem = world.metrics.problem(&RouteId::new("a11")).unwrap();
    assert!(
        problem.contains("'true'") && problem.contains("'false'"),
        "{problem}"
    );
    world.stop().await;
    assert_eq!(client.ready("a11").await, 1, "the queue is as it was");
}

/// [amqp 14: N1]
async fn amqp_n1_what_goes_back_loses_its_place(rabbit: &Rabbit, client: &Client) {
    client.queue("n1").await;
    client.put_numbers("n1", 2).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("n1", Outcome::Receipt);
    probe.then(Outcome::Indeterminate);
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
        vec![source("n1")],
        Vec::new(),
    )
    .await;
    for number in ["0", "1", "0"] {
        let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
        assert_eq!(*arrived.payload, *number.as_bytes());
    }
    world.stop().await;
}

/// [amqp 21 A-16]
async fn amqp_a16_an_ordered_route_keeps_the_order(rabbit: &Rabbit, client: &Client) {
    let count = figure(10_000, 2000);
    client.queue("a16").await;
    client.put_numbers("a16", count).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("a16", Outcome::Receipt);
    let back = count / 2;
    for _ in 0..back {
        probe.then(Outcome::Receipt);
    }
    probe.then(Outcome::Indeterminate);
    let mut ordered = source("a16");
    ordered.in_order = true;
    let world = World::start(broker(&rabbit.url()), fabric, vec![ordered], Vec::new()).await;
    let mut order = Vec::new();
    for _ in 0..=count {
        order.push(timeout(PATIENCE, probe.next()).await.unwrap().payload);
    }
    let again = order.iter().rposition(|it| *it == back.to_string());
    order.remove(again.unwrap());
    assert!(order.into_iter().eq((0..count).map(|it| it.to_string())));
    assert_eq!(world.metrics.nacked.get(), 1);
    world.stop().await;
}

/// [amqp 21 A-17]
pub(crate) async fn amqp_a17_a_stop_finishes_what_it_can_and_loses_nothing(
    rabbit: &Rabbit,
    client: &Client,
) {
    client.queue("a17").await;
    client.put_numbers("a17", 500).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("a17", Outcome::Receipt);
    probe.hold();
    let mut wide = source("a17");
    wide.prefetch = 500;
    let world = World::start(broker(&rabbit.url()), fabric, vec![wide], Vec::new()).await;
    assert!(eventually(|| probe.held() == 500, PATIENCE).await);
    probe.release(200);
    let begun = Instant::now();
    world.stop().await;
    let took = begun.elapsed();
    assert!(took < DRAIN + Duration::from_secs(figure(1, 3)), "{took:?}");
    assert_eq!(
        client.ready("a17").await,
        300,
        "the others are in the queue"
    );
}

/// Octets that are no text, in a header name: the message is poison, and neither the connection nor the next message is hurt.
async fn amqp_17_a_key_that_is_no_text_disturbs_nobody(rabbit: &Rabbit, client: &Client) {
    client.queue("odd").await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("odd", Outcome::Receipt);
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
        vec![source("odd")],
        Vec::new(),
    )
    .await;
    let connects = world.metrics.connects.get();
    // No library spells such a name, so the wire changes it.
    let relay = Relay::start(rabbit.port).await;
    let stranger = Client::connect(relay.port).await;
    let mut headers = FieldTable::default();
    headers.insert(ODD.into(), AMQPValue::Boolean(true));
    let properties = BasicProperties::default().with_headers(headers);
    stranger.put_with("odd", b"bad", properties).await;
    client.put("odd", "good").await;
    let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
    assert_eq!(&*arrived.payload, b"good");
    let lives = world.metrics.connects.get() == connects;
    assert!(lives, "the connection lives");
    world.stop().await;
    assert!(client.is_settled("odd").await);
}
