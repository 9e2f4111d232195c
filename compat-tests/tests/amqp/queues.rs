//! Queues into weida: nothing lost, nothing for ever, and a message that cannot be delivered holds up nobody.

use std::collections::BTreeSet;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use tokio::time::{Instant, timeout};
use weida_amqp::amqp091::{Binding, Declared, Exchange, Queue, Topology};
use weida_bridge::engine::{DeadLetterTarget, Rate, RouteSettings};
use weida_bridge::{
    ConnectionState, DropCause, Fabric, MemoryFabric, Outcome, Refusal, RouteId, SinkHandle,
};
use weida_testkit::{eventually, eventually_some};

use crate::nodes::amqp_b01_rabbitmq_3_is_a_broker_too;
use crate::rabbit::{Client, Rabbit};
use crate::relay::{ODD, Relay};
use crate::world::{DRAIN, PATIENCE, World, broker, envelope, figure, sink, source};

#[tokio::test(flavor = "multi_thread")]
async fn queues() {
    let rabbit = Rabbit::start_with_plugin().await;
    let client = rabbit.client().await;
    amqp_a01_every_message_arrives_and_the_queue_is_empty(&rabbit, &client).await;
    rejected_and_expired_messages_reach_the_dead_letter_exchange(&rabbit, &client).await;
    pause_stays_within_the_delivery_limit_of_a_quorum_queue(&rabbit, &client).await;
    amqp_a08_poison_message_is_dead_lettered_after_max_attempts(&rabbit, &client).await;
    amqp_a16_order_holds_across_a_requeue(&rabbit, &client).await;
    deleted_queue_is_declared_again(&rabbit, &client).await;
    amqp_a10_a_queue_that_goes_and_comes_back_is_read_again(&rabbit, &client).await;
    amqp_a11_a_mismatch_stops_the_route_with_both_values(&rabbit, &client).await;
    next_single_active_consumer_continues_in_order(&rabbit, &client).await;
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
        "the rest stays in the queue"
    );
    client.put_numbers("a07-fast", 500).await;
    assert!(eventually(|| fast.seen() == 500, PATIENCE).await);
    slow.resume();
    assert!(eventually(|| slow.seen() == 1000, PATIENCE).await);
    world.stop().await;
}

async fn rejected_and_expired_messages_reach_the_dead_letter_exchange(
    rabbit: &Rabbit,
    client: &Client,
) {
    client.exchange("a08-dead", "#").await;
    client
        .queue_with(
            "a08",
            arguments([("x-dead-letter-exchange", text("a08-dead"))]),
        )
        .await;
    let fabric = MemoryFabric::new();
    fabric.set_dead_letter(DeadLetterTarget::Source);
    let probe = fabric.add_ingress("a08", Outcome::Receipt);
    probe
        .then(Outcome::Refused(Refusal::Rejected))
        .then(Outcome::Expired);
    client.put_numbers("a08", 1000).await;
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
        vec![source("a08")],
        Vec::new(),
    )
    .await;
    assert_eq!(client.take("a08-dead").await.data, b"0");
    assert_eq!(client.take("a08-dead").await.data, b"1");
    assert!(eventually(|| probe.seen() == 1000, PATIENCE).await);
    world.stop().await;
    assert!(client.is_settled("a08").await);
}

/// Consumes the numbers `0..count` from `queue` into a retrying route, and returns its sink.
async fn consume_numbers(
    (rabbit, client): (&Rabbit, &Client),
    queue: &str,
    count: usize,
    settings: RouteSettings,
) -> (World, SinkHandle) {
    client.queue(queue).await;
    client.put_numbers(queue, count).await;
    let fabric = MemoryFabric::new();
    fabric.add_route(queue, settings);
    fabric.keep_letters();
    let sink = fabric.sink(&queue.into()).unwrap();
    let world = World::start(broker(&rabbit.url()), fabric, vec![source(queue)], vec![]).await;
    (world, sink)
}

/// Completes the next `count` deliveries with `outcome`, and returns their numbers.
async fn complete(
    sink: &mut SinkHandle,
    count: usize,
    outcome: fn(usize) -> Outcome,
) -> Vec<usize> {
    let (mut numbers, mut batch) = (Vec::new(), Vec::new());
    while numbers.len() < count {
        let received = sink.recv_many(&mut batch, count - numbers.len());
        timeout(PATIENCE, received).await.unwrap();
        for delivery in batch.drain(..) {
            let payload = std::str::from_utf8(&delivery.envelope.payload).unwrap();
            let number = payload.parse().unwrap();
            sink.complete([(delivery.id, outcome(number))]);
            numbers.push(number);
        }
    }
    numbers
}

async fn amqp_a08_poison_message_is_dead_lettered_after_max_attempts(
    rabbit: &Rabbit,
    client: &Client,
) {
    let settings = RouteSettings {
        max_attempts: 3,
        ..RouteSettings::default()
    };
    let (world, mut sink) = consume_numbers((rabbit, client), "poison", 1000, settings).await;
    let outcome = |number| match number {
        500 => Outcome::Indeterminate,
        _ => Outcome::Accepted,
    };
    let mut numbers = complete(&mut sink, 999 + 3, outcome).await;
    numbers.retain(|number| *number != 500);
    assert!(numbers.into_iter().eq((0..500).chain(501..1000)));
    assert!(eventually(|| world.fabric.route("poison").unfinished() == 0, PATIENCE).await);
    let letters = world.fabric.buried().into_iter();
    let letters = Vec::from_iter(letters.map(|(letter, cause)| (letter.payload, cause)));
    assert_eq!(letters, [("500".into(), DropCause::AttemptsExhausted)]);
    world.stop().await;
    assert!(client.is_settled("poison").await);
}

async fn amqp_a16_order_holds_across_a_requeue(rabbit: &Rabbit, client: &Client) {
    let half = figure(5000, 1000);
    let settings = RouteSettings::default();
    let (world, mut sink) = consume_numbers((rabbit, client), "ordered", 2 * half, settings).await;
    let mut numbers = complete(&mut sink, half, |_| Outcome::Accepted).await;
    let route = world.fabric.route("ordered");
    assert!(eventually(|| route.unfinished() == 128, PATIENCE).await);
    route.set_paused(true);
    expect_ready(client, "ordered", half.try_into().unwrap()).await;
    route.set_paused(false);
    numbers.extend(complete(&mut sink, half, |_| Outcome::Accepted).await);
    assert!(numbers.into_iter().eq(0..2 * half));
    assert_eq!(world.fabric.counters("ordered").requeued, 128);
    world.stop().await;
}

async fn deleted_queue_is_declared_again(rabbit: &Rabbit, client: &Client) {
    let mut declaring = sink("bound");
    declaring.topology = Topology::Declare(Declared {
        exchanges: vec![Exchange::new("bound")],
        queues: vec![Queue::new("bound")],
        bindings: vec![Binding::new("bound", "bound", "a.#")],
    });
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("bound", 1);
    let world = World::start(broker(&rabbit.url()), fabric, vec![], vec![declaring]).await;
    client.delete("bound").await;
    for (key, expected) in [
        ("a.1", Outcome::Unavailable),
        ("a.1", Outcome::Accepted),
        ("b", Outcome::Dropped(DropCause::NoSubscriber)),
    ] {
        let outcome = timeout(PATIENCE, probe.push(envelope(key, "1"))).await;
        assert_eq!(outcome.unwrap(), expected, "{key}");
    }
    world.stop().await;
    assert_eq!(client.ready("bound").await, 1);
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn arguments<const N: usize>(entries: [(&str, AMQPValue); N]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert(name.into(), value);
    }
    table
}

/// Waits until `queue` has at least `count` messages that no consumer holds.
async fn expect_ready(client: &Client, queue: &str, count: u32) {
    let has_them = || async { (client.ready(queue).await >= count).then_some(()) };
    assert!(
        eventually_some(has_them, PATIENCE).await.is_some(),
        "{queue}"
    );
}

async fn pause_stays_within_the_delivery_limit_of_a_quorum_queue(rabbit: &Rabbit, client: &Client) {
    let limited = [
        ("x-queue-type", text("quorum")),
        ("x-delivery-limit", AMQPValue::LongInt(1)),
    ];
    client.queue_with("a09", arguments(limited)).await;
    client.put_numbers("a09", 10).await;
    let fabric = MemoryFabric::new();
    let probe = fabric.add_ingress("a09", Outcome::Receipt);
    probe.stall();
    let world = World::start(
        broker(&rabbit.url()),
        fabric,
        vec![source("a09")],
        Vec::new(),
    )
    .await;
    assert!(eventually(|| world.metrics.prefetch_used.get() == 10, PATIENCE).await);
    probe.pause(true);
    expect_ready(client, "a09", 10).await;
    probe.resume();
    probe.pause(false);
    for number in 0..10 {
        let arrived = timeout(PATIENCE, probe.next()).await.unwrap();
        assert_eq!(arrived.payload, number.to_string());
    }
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
    let gone = || {
        matches!(
            world.fabric.state_of("a10"),
            Some(ConnectionState::Failed(_))
        )
    };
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
    let broken = || {
        matches!(
            world.fabric.state_of("a11"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(broken, PATIENCE).await);
    let problem = world.metrics.problem(&RouteId::new("a11")).unwrap();
    assert!(
        problem.contains("'true'") && problem.contains("'false'"),
        "{problem}"
    );
    world.stop().await;
    assert_eq!(client.ready("a11").await, 1, "the queue is as it was");
}

async fn next_single_active_consumer_continues_in_order(rabbit: &Rabbit, client: &Client) {
    let single = [("x-single-active-consumer", AMQPValue::Boolean(true))];
    client.queue_with("a16-in", arguments(single)).await;
    client.exchange("a16", "#").await;
    let start = |rate| {
        let settings = RouteSettings {
            rate,
            ..RouteSettings::default()
        };
        World::shovel(broker(&rabbit.url()), "a16-in", sink("a16"), settings)
    };
    let active = start(Some(Rate {
        per_second: 20,
        burst: 1,
    }))
    .await;
    client.put_numbers("a16-in", 400).await;
    expect_ready(client, "a16", 1).await;
    let standby = start(None).await;
    expect_ready(client, "a16", 10).await;
    active.stop().await;
    expect_ready(client, "a16", 400).await;
    standby.stop().await;
    assert_eq!(client.ready("a16").await, 400, "once each");
    assert!(client.first_copies("a16").await.into_iter().eq(0..400));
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
    let connects = world.metrics.status.snapshot().connects;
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
    let lives = world.metrics.status.snapshot().connects == connects;
    assert!(lives, "the connection stays open");
    world.stop().await;
    assert!(client.is_settled("odd").await);
}
