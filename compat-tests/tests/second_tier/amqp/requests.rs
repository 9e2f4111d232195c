//! Requests in both directions, with RabbitMQ's direct reply-to.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use lapin::BasicProperties;
use lapin::options::{BasicConsumeOptions, BasicPublishOptions};
use lapin::types::FieldTable;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_amqp::AMQP;
use weida_amqp::amqp091::{ExchangeSink, QueueSource};
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_engine::{DropCause, MemoryRouteTable, Outcome, Pattern, Reply, Template};
use weida_testkit::eventually;

use crate::amqp::harness::{Harness, TIMEOUT, broker, envelope, long_or_short, route};
use crate::amqp::regressions;

const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";

#[tokio::test(flavor = "multi_thread")]
async fn requests() {
    let rabbit = Rabbit::start().await;
    let client = rabbit.client().await;
    replies_are_matched_to_their_requests(&rabbit, &client).await;
    clients_get_replies_from_a_route(&rabbit, &client).await;
    regressions::stalled_routes_stay_connected_and_reconnect(&rabbit, &client).await;
    regressions::requeue_affects_only_one_delivery(&rabbit, &client).await;
    client.close().await;
}

/// Replies to every request with its own payload, in reverse order within each batch.
async fn echo(client: Client, queue: &'static str) {
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let consumed =
        client
            .channel
            .basic_consume(queue.into(), "".into(), no_ack, FieldTable::default());
    let mut batches = consumed.await.unwrap().ready_chunks(50);
    while let Some(batch) = batches.next().await {
        for request in batch.into_iter().rev() {
            let request = request.unwrap();
            let correlation = request.properties.correlation_id().clone().unwrap();
            let reply_to = request.properties.reply_to().clone().unwrap();
            let options = BasicPublishOptions::default();
            let properties = BasicProperties::default().with_correlation_id(correlation);
            let published = client.channel.basic_publish(
                "".into(),
                reply_to,
                options,
                &request.data,
                properties,
            );
            drop(published.await.unwrap());
        }
    }
}

async fn replies_are_matched_to_their_requests(rabbit: &Rabbit, client: &Client) {
    const COUNT: usize = 1000;
    client.queue("echo").await;
    let route_table = MemoryRouteTable::new();
    let requester = route_table.add_egress("ask", 64);
    let mut request_route = route("ask", Pattern::Reply);
    request_route.topic = Template::parse("{1}", &AMQP).unwrap();
    request_route.filters = vec!["*".into()];
    let sink = ExchangeSink::new(request_route, "");
    let harness = Harness::start(broker(&rabbit.url()), route_table, Vec::new(), vec![sink]).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(echo(rabbit.client().await, "echo"));
    let deadline = Instant::now() + TIMEOUT;
    let mut waiting = Vec::new();
    for number in 0..COUNT {
        let request = envelope("echo", &number.to_string());
        waiting.push(requester.request(request, deadline));
    }
    for (number, outcome) in join_all(waiting).await.into_iter().enumerate() {
        let Outcome::Reply(reply) = outcome else {
            panic!("{number}: {outcome:?}");
        };
        assert_eq!(*reply.payload, *number.to_string().as_bytes());
    }
    // Without a queue the request fails immediately, not at its timeout.
    let start = Instant::now();
    let request = envelope("absent", "?");
    let outcome = requester.request(request, deadline).await;
    assert_eq!(outcome, Outcome::Dropped(DropCause::NoSubscriber));
    assert!(start.elapsed() < Duration::from_millis(long_or_short(100, 2000)));
    harness.stop().await;
}

async fn clients_get_replies_from_a_route(rabbit: &Rabbit, client: &Client) {
    client.queue("served").await;
    let route_table = MemoryRouteTable::new();
    let outcome = Outcome::Reply(Box::new(Reply {
        payload: "4.2".into(),
        ..Reply::default()
    }));
    let probe = route_table.add_ingress("served", outcome);
    let mut served = QueueSource::new(route("served", Pattern::Request), "served");
    served.route.replies.prefixes = vec!["amq.".into()];
    let harness =
        Harness::start(broker(&rabbit.url()), route_table, vec![served], Vec::new()).await;
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let requester = rabbit.client().await;
    let replies = requester.channel.basic_consume(
        DIRECT_REPLY_TO.into(),
        "".into(),
        no_ack,
        FieldTable::default(),
    );
    let mut replies = replies.await.unwrap();
    let request_properties = |id: &str| {
        BasicProperties::default()
            .with_reply_to(DIRECT_REPLY_TO.into())
            .with_correlation_id(id.into())
    };
    // A request for a reply at another queue is not forwarded.
    let misdirected = BasicProperties::default().with_reply_to("served".into());
    requester.put_with("served", b"?", misdirected).await;
    requester
        .put_with("served", b"?", request_properties("7"))
        .await;
    let reply = timeout(TIMEOUT, replies.next()).await.unwrap();
    let reply = reply.unwrap().unwrap();
    assert_eq!(reply.data, b"4.2");
    let correlation = reply.properties.correlation_id().clone().unwrap();
    assert_eq!((correlation.as_str(), probe.seen()), ("7", 1));
    // The requester disconnects before the reply is ready.
    probe.hold();
    requester
        .put_with("served", b"?", request_properties("8"))
        .await;
    assert!(eventually(|| probe.held() == 1, TIMEOUT).await);
    requester.close().await;
    probe.release_all();
    let undeliverable = || harness.metrics.reply_undeliverable.get() == 1;
    assert!(eventually(undeliverable, TIMEOUT).await);
    harness.stop().await;
    assert!(
        client.is_settled("served").await,
        "the request is not redelivered"
    );
}
