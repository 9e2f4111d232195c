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
use weida_bridge::{DropCause, MemoryFabric, Outcome, Pattern, Reply, Template};
use weida_testkit::eventually;

use crate::complaints;
use crate::rabbit::{Client, Rabbit};
use crate::world::{PATIENCE, World, broker, envelope, figure, route};

const DIRECT: &str = "amq.rabbitmq.reply-to";

#[tokio::test(flavor = "multi_thread")]
async fn requests() {
    let rabbit = Rabbit::start().await;
    let client = rabbit.client().await;
    amqp_a12_weida_asks_and_the_right_answer_comes_back(&rabbit, &client).await;
    amqp_a12_clients_ask_weida(&rabbit, &client).await;
    complaints::amqp_20_05_amqp_20_06_amqp_20_14_busy_routes_stay_and_come_back(&rabbit, &client)
        .await;
    complaints::amqp_20_10_a_requeue_concerns_one_delivery(&rabbit, &client).await;
    client.close().await;
}

/// Answers every request with its own text, the later ones first in each batch.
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
            let answer = client.channel.basic_publish(
                "".into(),
                reply_to,
                options,
                &request.data,
                properties,
            );
            drop(answer.await.unwrap());
        }
    }
}

async fn amqp_a12_weida_asks_and_the_right_answer_comes_back(rabbit: &Rabbit, client: &Client) {
    const COUNT: usize = 1000;
    client.queue("echo").await;
    let fabric = MemoryFabric::new();
    let asking = fabric.add_egress("ask", 64);
    let mut shared = route("ask", Pattern::Reply);
    shared.topic = Template::parse("{1}", &AMQP).unwrap();
    shared.filters = vec!["*".into()];
    let ask = ExchangeSink::new(shared, "");
    let world = World::start(broker(&rabbit.url()), fabric, Vec::new(), vec![ask]).await;
    let mut tasks = JoinSet::new();
    tasks.spawn(echo(rabbit.client().await, "echo"));
    let deadline = Instant::now() + PATIENCE;
    let mut waiting = Vec::new();
    for number in 0..COUNT {
        let request = envelope("echo", &number.to_string());
        waiting.push(asking.request(request, deadline));
    }
    for (number, outcome) in join_all(waiting).await.into_iter().enumerate() {
        let Outcome::Reply(reply) = outcome else {
            panic!("{number}: {outcome:?}");
        };
        assert_eq!(*reply.payload, *number.to_string().as_bytes());
    }
    // Nobody reads there: told at once, not after the request's time.
    let begun = Instant::now();
    let request = envelope("nobody", "?");
    let outcome = asking.request(request, deadline).await;
    assert_eq!(outcome, Outcome::Dropped(DropCause::NoSubscriber));
    assert!(begun.elapsed() < Duration::from_millis(figure(100, 2000)));
    world.stop().await;
}

async fn amqp_a12_clients_ask_weida(rabbit: &Rabbit, client: &Client) {
    client.queue("served").await;
    let fabric = MemoryFabric::new();
    let answer = Outcome::Reply(Box::new(Reply {
        payload: "4.2".into(),
        ..Reply::default()
    }));
    let probe = fabric.add_ingress("served", answer);
    let served = QueueSource::new(route("served", Pattern::Request), "served");
    let world = World::start(broker(&rabbit.url()), fabric, vec![served], Vec::new()).await;
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..BasicConsumeOptions::default()
    };
    let asker = rabbit.client().await;
    let answers =
        asker
            .channel
            .basic_consume(DIRECT.into(), "".into(), no_ack, FieldTable::default());
    let mut answers = answers.await.unwrap();
    let asks = |id: &str| {
        BasicProperties::default()
            .with_reply_to(DIRECT.into())
            .with_correlation_id(id.into())
    };
    asker.put_with("served", b"?", asks("7")).await;
    let answered = timeout(PATIENCE, answers.next()).await.unwrap();
    let answered = answered.unwrap().unwrap();
    assert_eq!(answered.data, b"4.2");
    let correlation = answered.properties.correlation_id().clone().unwrap();
    assert_eq!(correlation.as_str(), "7");
    // Whoever asked is gone when the answer is there.
    probe.hold();
    asker.put_with("served", b"?", asks("8")).await;
    assert!(eventually(|| probe.held() == 1, PATIENCE).await);
    asker.close().await;
    probe.release_all();
    let undeliverable = || world.metrics.reply_undeliverable.get() == 1;
    assert!(eventually(undeliverable, PATIENCE).await);
    world.stop().await;
    assert!(
        client.is_settled("served").await,
        "the request is not redelivered"
    );
}
