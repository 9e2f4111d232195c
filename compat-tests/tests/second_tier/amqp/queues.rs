//! Consuming queues: no message is lost or retried forever, and an undeliverable one blocks no
//! others.

use std::collections::BTreeSet;
use std::time::Duration;

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use tokio::time::{Instant, timeout};
use weida_amqp::amqp091::{Binding, Declarations, Exchange, Queue, Topology};
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_engine::engine::{DeadLetterTarget, Rate, RouteSettings};
use weida_engine::{
    ConnectionState, DropCause, MemoryRouteTable, Outcome, Refusal, RouteId, RouteTable, SinkHandle,
};
use weida_testkit::{eventually, eventually_some};

use crate::amqp::exchanges::take_distinct;
use crate::amqp::harness::{
    DRAIN_TIMEOUT, Harness, TIMEOUT, broker, envelope, long_or_short, sink, source,
};
use crate::amqp::nodes::rabbitmq_3_works_with_its_amqp10_plugin;
use crate::amqp::relay::{CORRUPT_MARKER, Relay};

#[tokio::test(flavor = "multi_thread")]
async fn queues() {
    let rabbit = Rabbit::start_with_plugin().await;
    let client = rabbit.client().await;
    every_message_arrives_and_the_queue_is_empty(&rabbit, &client).await;
    rejected_and_expired_messages_reach_the_dead_letter_exchange(&rabbit, &client).await;
    pause_stays_within_the_delivery_limit_of_a_quorum_queue(&rabbit, &client).await;
    poison_message_is_dead_lettered_after_max_attempts(&rabbit, &client).await;
    order_is_kept_across_a_requeue(&rabbit, &client).await;
    deleted_queue_is_declared_again(&rabbit, &client).await;
    recreated_queue_is_consumed_again(&rabbit, &client).await;
    declaration_mismatch_fails_the_route_with_both_values(&rabbit, &client).await;
    next_single_active_consumer_continues_in_order(&rabbit, &client).await;
    invalid_utf8_header_fails_only_its_message(&rabbit, &client).await;
    temporary_queue_outlasts_a_message_that_is_too_large_to_read(&rabbit, &client).await;
    rabbitmq_3_works_with_its_amqp10_plugin(&rabbit, &client).await;
    client.close().await;
}

async fn every_message_arrives_and_the_queue_is_empty(rabbit: &Rabbit, client: &Client) {
    const COUNT: usize = 10_000;
    client.queue("a01").await;
    client.put_numbers("a01", COUNT).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("a01", Outcome::Receipt);
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        vec![source("a01")],
        Vec::new(),
    )
    .await;
    let mut seen = BTreeSet::new();
    for _ in 0..COUNT {
        let envelope = timeout(TIMEOUT, probe.next()).await.unwrap();
        seen.insert(envelope.payload);
    }
    assert_eq!(seen.len(), COUNT);
    let idle = || harness.metrics.prefetch_used.get() == 0;
    assert!(
        eventually(idle, TIMEOUT).await,
        "everything is acknowledged"
    );
    harness.stop().await;
    assert!(client.is_settled("a01").await);
    assert_eq!(probe.seen(), COUNT as u64, "each message arrives once");
}

pub(crate) async fn slow_route_holds_at_most_its_prefetch(rabbit: &Rabbit, client: &Client) {
    client.queue("a07").await;
    client.queue("a07-fast").await;
    client.put_numbers("a07", 1000).await;
    let route_table = MemoryRouteTable::new();
    let slow = route_table.add_ingress("a07", Outcome::Receipt);
    let fast = route_table.add_ingress("a07-fast", Outcome::Receipt);
    slow.stall();
    let mut limited = source("a07");
    limited.prefetch = 50;
    let sources = vec![limited, source("a07-fast")];
    let harness = Harness::start(broker(&rabbit.url()), route_table, sources, Vec::new()).await;
    let full = || harness.metrics.prefetch_used.get() == 50;
    assert!(eventually(full, TIMEOUT).await);
    assert_eq!(
        client.ready("a07").await,
        950,
        "the rest stays in the queue"
    );
    client.put_numbers("a07-fast", 500).await;
    assert!(eventually(|| fast.seen() == 500, TIMEOUT).await);
    slow.resume();
    assert!(eventually(|| slow.seen() == 1000, TIMEOUT).await);
    harness.stop().await;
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
    let route_table = MemoryRouteTable::new();
    route_table.set_dead_letter(DeadLetterTarget::Source);
    let probe = route_table.add_ingress("a08", Outcome::Receipt);
    probe
        .then(Outcome::Refused(Refusal::Rejected))
        .then(Outcome::Expired);
    client.put_numbers("a08", 1000).await;
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        vec![source("a08")],
        Vec::new(),
    )
    .await;
    assert_eq!(client.take("a08-dead").await.data, b"0");
    assert_eq!(client.take("a08-dead").await.data, b"1");
    assert!(eventually(|| probe.seen() == 1000, TIMEOUT).await);
    harness.stop().await;
    assert!(client.is_settled("a08").await);
}

/// Consumes the numbers `0..count` from `queue` into a retrying route, and returns its sink.
async fn consume_numbers(
    (rabbit, client): (&Rabbit, &Client),
    queue: &str,
    count: usize,
    settings: RouteSettings,
) -> (Harness, SinkHandle) {
    client.queue(queue).await;
    client.put_numbers(queue, count).await;
    let route_table = MemoryRouteTable::new();
    route_table.add_route(queue, settings);
    route_table.store_dead_letters();
    let sink = route_table.sink(&queue.into()).unwrap();
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        vec![source(queue)],
        vec![],
    )
    .await;
    (harness, sink)
}

/// Completes the next `count` deliveries with `outcome`, and returns their numbers.
async fn complete(
    sink: &mut SinkHandle,
    count: usize,
    outcome: fn(usize) -> Outcome,
) -> Vec<usize> {
    let mut numbers = Vec::new();
    let mut batch = Vec::new();
    while numbers.len() < count {
        let received = sink.recv_many(&mut batch, count - numbers.len());
        timeout(TIMEOUT, received).await.unwrap();
        for delivery in batch.drain(..) {
            let payload = std::str::from_utf8(&delivery.envelope.payload).unwrap();
            let number = payload.parse().unwrap();
            sink.complete([(delivery.id, outcome(number))]);
            numbers.push(number);
        }
    }
    numbers
}

async fn poison_message_is_dead_lettered_after_max_attempts(rabbit: &Rabbit, client: &Client) {
    let settings = RouteSettings {
        max_attempts: 3,
        ..RouteSettings::default()
    };
    let (harness, mut sink) = consume_numbers((rabbit, client), "poison", 1000, settings).await;
    let outcome = |number| match number {
        500 => Outcome::Indeterminate,
        _ => Outcome::Accepted,
    };
    let mut numbers = complete(&mut sink, 999 + 3, outcome).await;
    numbers.retain(|number| *number != 500);
    assert!(numbers.into_iter().eq((0..500).chain(501..1000)));
    assert!(
        eventually(
            || harness.route_table.route("poison").unfinished() == 0,
            TIMEOUT
        )
        .await
    );
    let dead_letters = harness.route_table.dead_letters().into_iter();
    let dead_letters =
        Vec::from_iter(dead_letters.map(|(envelope, cause)| (envelope.payload, cause)));
    assert_eq!(dead_letters, [("500".into(), DropCause::AttemptsExhausted)]);
    harness.stop().await;
    assert!(client.is_settled("poison").await);
}

async fn order_is_kept_across_a_requeue(rabbit: &Rabbit, client: &Client) {
    let half = long_or_short(5000, 1000);
    let settings = RouteSettings::default();
    let (harness, mut sink) =
        consume_numbers((rabbit, client), "ordered", 2 * half, settings).await;
    let mut numbers = complete(&mut sink, half, |_| Outcome::Accepted).await;
    let route = harness.route_table.route("ordered");
    assert!(eventually(|| route.unfinished() == 128, TIMEOUT).await);
    route.set_paused(true);
    wait_for_ready_messages(client, "ordered", half.try_into().unwrap()).await;
    route.set_paused(false);
    numbers.extend(complete(&mut sink, half, |_| Outcome::Accepted).await);
    assert!(numbers.into_iter().eq(0..2 * half));
    assert_eq!(harness.route_table.counters("ordered").requeued, 128);
    harness.stop().await;
}

async fn deleted_queue_is_declared_again(rabbit: &Rabbit, client: &Client) {
    let mut declaring = sink("bound");
    declaring.topology = Topology::Declare(Declarations {
        exchanges: vec![Exchange::new("bound")],
        queues: vec![Queue::new("bound")],
        bindings: vec![Binding::new("bound", "bound", "a.#")],
    });
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("bound", 1);
    let harness = Harness::start(broker(&rabbit.url()), route_table, vec![], vec![declaring]).await;
    client.delete("bound").await;
    for (key, expected) in [
        ("a.1", Outcome::Unavailable),
        ("a.1", Outcome::Accepted),
        ("b", Outcome::Dropped(DropCause::NoSubscriber)),
    ] {
        let outcome = timeout(TIMEOUT, probe.push(envelope(key, "1"))).await;
        assert_eq!(outcome.unwrap(), expected, "{key}");
    }
    harness.stop().await;
    assert_eq!(client.ready("bound").await, 1);
}

async fn temporary_queue_outlasts_a_message_that_is_too_large_to_read(
    rabbit: &Rabbit,
    client: &Client,
) {
    for (name, exclusive, auto_delete) in [("exclusive", true, false), ("auto-delete", false, true)]
    {
        let route_table = MemoryRouteTable::new();
        let settings = RouteSettings {
            max_read_bytes: 1000,
            ..RouteSettings::default()
        };
        route_table.add_route(name, settings);
        route_table.store_dead_letters();
        let mut sink = route_table.sink(&RouteId::new(name)).unwrap();
        let mut source = source(name);
        source.topology = Topology::Declare(Declarations {
            queues: vec![Queue {
                exclusive,
                auto_delete,
                ..Queue::new(name)
            }],
            ..Declarations::default()
        });
        let config = broker(&rabbit.url());
        let harness = Harness::start(config, route_table, vec![source], Vec::new()).await;
        // Another client cannot inspect an exclusive queue.
        let exists = || async {
            let queues = rabbit.ctl(&["list_queues"]).await;
            queues.contains(name).then_some(())
        };
        assert!(eventually_some(exists, TIMEOUT).await.is_some());
        client.put(name, &" ".repeat(500_000)).await;
        client.put(name, "next").await;

        let mut deliveries = Vec::new();
        let received = timeout(TIMEOUT, sink.recv_many(&mut deliveries, 1)).await;
        assert_eq!(received, Ok(Some(1)));
        assert_eq!(deliveries[0].envelope.payload, "next");
        let is_stored = || harness.metrics.dead_lettered.get() == 1;
        assert!(eventually(is_stored, TIMEOUT).await);
        let (letter, cause) = harness.route_table.dead_letters().remove(0);
        assert_eq!((letter.payload.len(), cause), (0, DropCause::TooLarge));
        assert_eq!(harness.metrics.status.snapshot().connects, 1);
        sink.complete([(deliveries[0].id, Outcome::Accepted)]);
        harness.stop().await;
    }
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
async fn wait_for_ready_messages(client: &Client, queue: &str, count: u32) {
    let has_them = || async { (client.ready(queue).await >= count).then_some(()) };
    assert!(
        eventually_some(has_them, TIMEOUT).await.is_some(),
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
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("a09", Outcome::Receipt);
    probe.stall();
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        vec![source("a09")],
        Vec::new(),
    )
    .await;
    assert!(eventually(|| harness.metrics.prefetch_used.get() == 10, TIMEOUT).await);
    probe.pause(true);
    wait_for_ready_messages(client, "a09", 10).await;
    probe.resume();
    probe.pause(false);
    for number in 0..10 {
        let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
        assert_eq!(arrived.payload, number.to_string());
    }
    harness.stop().await;
}

async fn recreated_queue_is_consumed_again(rabbit: &Rabbit, client: &Client) {
    client.queue("a10").await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("a10", Outcome::Receipt);
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        vec![source("a10")],
        Vec::new(),
    )
    .await;
    client.delete("a10").await;
    let has_failed = || {
        matches!(
            harness.route_table.state_of("a10"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(has_failed, TIMEOUT).await);
    assert_eq!(harness.metrics.consumer_cancelled.get(), 1);
    client.queue("a10").await;
    harness.wait_connected("a10").await;
    client.put("a10", "1").await;
    timeout(TIMEOUT, probe.next()).await.unwrap();
    harness.stop().await;
}

async fn declaration_mismatch_fails_the_route_with_both_values(rabbit: &Rabbit, client: &Client) {
    client.queue("a11").await;
    client.put("a11", "kept").await;
    let route_table = MemoryRouteTable::new();
    route_table.add_ingress("a11", Outcome::Receipt);
    let mut other = source("a11");
    let transient = Queue {
        durable: false,
        ..Queue::new("a11")
    };
    other.topology = Topology::Declare(Declarations {
        queues: vec![transient],
        ..Declarations::default()
    });
    let harness = Harness::spawn(broker(&rabbit.url()), route_table, vec![other], Vec::new());
    let has_failed = || {
        matches!(
            harness.route_table.state_of("a11"),
            Some(ConnectionState::Failed(_))
        )
    };
    assert!(eventually(has_failed, TIMEOUT).await);
    let problem = harness.metrics.problem(&RouteId::new("a11")).unwrap();
    assert!(
        problem.contains("'true'") && problem.contains("'false'"),
        "{problem}"
    );
    harness.stop().await;
    assert_eq!(client.ready("a11").await, 1, "the queue is unchanged");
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
        Harness::shovel(broker(&rabbit.url()), "a16-in", sink("a16"), settings)
    };
    let active = start(Rate::new(20.0, 1)).await;
    client.put_numbers("a16-in", 400).await;
    wait_for_ready_messages(client, "a16", 1).await;
    let standby = start(None).await;
    wait_for_ready_messages(client, "a16", 10).await;
    active.stop().await;
    wait_for_ready_messages(client, "a16", 400).await;
    standby.stop().await;
    assert_eq!(client.ready("a16").await, 400, "each message arrives once");
    assert!(take_distinct(client, "a16").await.into_iter().eq(0..400));
}

pub(crate) async fn shutdown_loses_nothing(rabbit: &Rabbit, client: &Client) {
    client.queue("a17").await;
    client.put_numbers("a17", 250).await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("a17", Outcome::Receipt);
    probe.hold();
    let mut config = source("a17");
    config.prefetch = 250;
    let harness =
        Harness::start(broker(&rabbit.url()), route_table, vec![config], Vec::new()).await;
    assert!(eventually(|| probe.held() == 250, TIMEOUT).await);
    probe.release(100);
    let start = Instant::now();
    harness.stop().await;
    let elapsed = start.elapsed();
    assert!(
        elapsed < DRAIN_TIMEOUT + Duration::from_secs(long_or_short(1, 3)),
        "{elapsed:?}"
    );
    assert_eq!(
        client.ready("a17").await,
        150,
        "the unfinished messages are back in the queue"
    );
}

/// A header name that is not UTF-8 fails its message, but neither the connection nor the next
/// message.
async fn invalid_utf8_header_fails_only_its_message(rabbit: &Rabbit, client: &Client) {
    client.queue("odd").await;
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("odd", Outcome::Receipt);
    let harness = Harness::start(
        broker(&rabbit.url()),
        route_table,
        vec![source("odd")],
        Vec::new(),
    )
    .await;
    let connects = harness.metrics.status.snapshot().connects;
    // No client library can encode such a name, so the relay corrupts it.
    let relay = Relay::start(rabbit.port).await;
    let publisher = Client::connect(relay.port).await;
    let mut headers = FieldTable::default();
    headers.insert(CORRUPT_MARKER.into(), AMQPValue::Boolean(true));
    let properties = BasicProperties::default().with_headers(headers);
    publisher.put_with("odd", b"bad", properties).await;
    client.put("odd", "good").await;
    let arrived = timeout(TIMEOUT, probe.next()).await.unwrap();
    assert_eq!(&*arrived.payload, b"good");
    let is_same_connection = harness.metrics.status.snapshot().connects == connects;
    assert!(is_same_connection, "the connection stays open");
    harness.stop().await;
    assert!(client.is_settled("odd").await);
}
