//! A gateway continues streams where it stopped, and restores what it has declared.

use std::ops::Range;

use lapin::options::{BasicPublishOptions, ExchangeDeclareOptions, ExchangeDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, ExchangeKind};
use weida_compat_tests::peers::rabbit::{Client, Rabbit};
use weida_testkit::{Gateway, Signal, eventually_some};

use crate::amqp::fidelity::{configuration, route};
use crate::amqp::harness::TIMEOUT;

pub(crate) async fn run(rabbit: &Rabbit) {
    tokio::join!(
        stream_is_resumed_after_a_stop_a_kill_and_its_recreation(rabbit),
        arguments_and_bindings_outlast_deletions(rabbit),
        filters_priority_and_original_exchange_are_applied(rabbit),
        Box::pin(crate::amqp::backlogs::run(rabbit)),
        Box::pin(only_a_fanout_exchange_delivers_keys_outside_the_topic(
            rabbit
        )),
    );
}

fn headers(name: &str, value: AMQPValue) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert(name.into(), value);
    table
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// Starts a gateway, and waits until all its routes are connected.
async fn start(folder: &std::path::Path, configuration: &str) -> Gateway {
    let gateway = Gateway::run_in(folder.to_owned(), configuration).await;
    let is_ready = || async {
        let routes = gateway.page("/api/v1/routes").await;
        let routes: serde_json::Value = serde_json::from_str(&routes).unwrap();
        let mut routes = routes["items"].as_array().unwrap().iter();
        routes
            .all(|route| route["state"] == "idle" || route["state"] == "flowing")
            .then_some(())
    };
    assert!(eventually_some(is_ready, TIMEOUT).await.is_some());
    gateway
}

async fn stop(mut gateway: Gateway) {
    gateway.process.signal(Signal::Term).unwrap();
    assert_eq!(gateway.wait_for_exit(TIMEOUT).await, Some(0));
}

const READERS: [&str; 2] = ["v091", "v10"];

/// Asserts that `numbers` arrive next, after any duplicates from `repeated`.
async fn assert_arrive(client: &Client, repeated: Range<usize>, numbers: Range<usize>) {
    for reader in READERS {
        let mut arrived = Vec::new();
        while arrived.len() < numbers.len() {
            let payload = client.take(&format!("log.{reader}")).await.data;
            let number: usize = String::from_utf8(payload).unwrap().parse().unwrap();
            arrived.extend((!repeated.contains(&number)).then_some(number));
        }
        assert_eq!(arrived, Vec::from_iter(numbers.clone()), "{reader}");
    }
}

async fn stream_is_resumed_after_a_stop_a_kill_and_its_recreation(rabbit: &Rabbit) {
    let client = rabbit.client().await;
    let folder = tempfile::tempdir().unwrap();
    let create = || client.queue_with("log", headers("x-queue-type", text("stream")));
    create().await;
    let routes = READERS.map(|reader| {
        let from = format!("broker = '{reader}', queue = 'log', start = 'next'");
        route(
            reader,
            &from,
            &format!("broker = 'v091', queue = 'log.{reader}'"),
        )
    });
    let configuration = configuration(rabbit, &routes.concat());
    let start = || start(folder.path(), &configuration);

    // No message has given the routes an offset yet.
    stop(start().await).await;
    client.put_range("log", 0..9).await;
    // A message that was copied from another stream has that stream's offset.
    let copied = headers("x-stream-offset", AMQPValue::LongLongInt(999));
    client
        .put_with("log", b"9", BasicProperties::default().with_headers(copied))
        .await;
    let gateway = start().await;
    assert_arrive(&client, 0..0, 0..10).await;

    stop(gateway).await;
    client.put_range("log", 10..20).await;
    let mut gateway = start().await;
    assert_arrive(&client, 0..0, 10..20).await;

    gateway.process.kill().unwrap();
    client.put_range("log", 20..30).await;
    let gateway = start().await;
    assert_arrive(&client, 10..20, 20..30).await;

    stop(gateway).await;
    client.delete("log").await;
    create().await;
    client.put_range("log", 100..105).await;
    let _gateway = start().await;
    assert_arrive(&client, 0..0, 100..105).await;
}

async fn publish(client: &Client, exchange: &str, key: &str, region: &str) {
    let properties = BasicProperties::default().with_headers(headers("region", text(region)));
    let channel = &client.channel;
    let options = BasicPublishOptions::default();
    let sent = channel.basic_publish(
        exchange.into(),
        key.into(),
        options,
        region.as_bytes(),
        properties,
    );
    sent.await.unwrap().await.unwrap();
}

async fn arguments_and_bindings_outlast_deletions(rabbit: &Rabbit) {
    let client = rabbit.client().await;
    let folder = tempfile::tempdir().unwrap();
    let create_exchange = async || {
        let kind = ExchangeKind::Headers;
        let options = ExchangeDeclareOptions::default();
        let channel = &client.channel;
        let declared =
            channel.exchange_declare("regions".into(), kind, options, FieldTable::default());
        declared.await.unwrap();
    };
    create_exchange().await;
    let eu = "{ x-match = 'all', region = 'eu' }";
    let routes = [
        route(
            "eu",
            &format!("broker = 'v091', exchange = 'regions', bind_arguments = {eu}"),
            &format!(
                "broker = 'v091', exchange = 'eu', declare = {{ type = 'headers' }}, \
                 bind = {{ queue = 'eu', arguments = {eu} }}"
            ),
        ),
        route(
            "low",
            "broker = 'v091', queue = 'shared'",
            "broker = 'v091', queue = 'low'",
        ),
        route(
            "high",
            "broker = 'v091', queue = 'shared', arguments = { x-priority = 5 }",
            "broker = 'v091', exchange = 'eu'",
        ) + "on_unroutable = 'dead-letter'\ndead_letter.to = { broker = 'v091', queue = 'dead' }\n",
    ];
    let _gateway = start(folder.path(), &configuration(rabbit, &routes.concat())).await;

    // The destination's queue is declared again, and the message that found it missing is kept.
    client.delete("eu").await;
    publish(&client, "regions", "", "us").await;
    publish(&client, "regions", "", "eu").await;
    wait_for_queue(rabbit, "eu").await;
    assert_eq!(client.take("eu").await.data, b"eu");

    // The consumer with the higher priority gets the message, which matches no binding.
    client.delete("dead").await;
    publish(&client, "", "shared", "us").await;
    wait_for_queue(rabbit, "dead").await;
    let letter = client.take("dead").await.properties;
    let header = |name: &str| letter.headers().as_ref().unwrap().inner()[name].clone();
    assert_eq!(
        ["x-weida-reason", "x-weida-route", "x-weida-topic"].map(header),
        ["unroutable", "high", "shared"].map(text)
    );

    // The source's binding disappears with its exchange.
    let deleted = client
        .channel
        .exchange_delete("regions".into(), ExchangeDeleteOptions::default());
    deleted.await.unwrap();
    create_exchange().await;
    client.delete("shared").await;
    let is_bound = || async {
        publish(&client, "regions", "", "eu").await;
        (client.ready("eu").await > 0).then_some(())
    };
    assert!(eventually_some(is_bound, TIMEOUT).await.is_some());
    wait_for_queue(rabbit, "shared").await;
}

async fn filters_priority_and_original_exchange_are_applied(rabbit: &Rabbit) {
    let client = rabbit.client().await;
    let folder = tempfile::tempdir().unwrap();
    client
        .queue_with("mixed", headers("x-queue-type", text("stream")))
        .await;
    for region in ["us", "eu"] {
        let filter_value = headers("x-stream-filter-value", text(region));
        let properties = BasicProperties::default().with_headers(filter_value);
        client
            .put_with("mixed", region.as_bytes(), properties)
            .await;
    }
    client.queue("ranked").await;
    client.exchange("origin", "copy.#").await;
    let stream = "queue = 'mixed', start = 'first'";
    let sources = [
        (
            "mixed-091",
            format!("broker = 'v091', {stream}, arguments.x-stream-filter = ['eu']"),
        ),
        (
            "mixed-10",
            format!("broker = 'v10', {stream}, filters.'rabbitmq:stream-filter' = ['eu']"),
        ),
        (
            "ranked-1",
            "broker = 'v091', queue = 'ranked', arguments.x-priority = 1".to_owned(),
        ),
        (
            "ranked-5",
            "broker = 'v10', queue = 'ranked', link_properties.'rabbitmq:priority' = 5".to_owned(),
        ),
    ];
    let routes = sources
        .map(|(name, from)| route(name, &from, &format!("broker = 'v091', queue = '{name}'")));
    let copy = route(
        "copy",
        "broker = 'v091', exchange = 'origin', topic = 'new'",
        "broker = 'v091', exchange = '{exchange}', topic = 'copy.{topic}'",
    );
    let _gateway = start(
        folder.path(),
        &configuration(rabbit, &(routes.concat() + &copy)),
    )
    .await;
    publish(&client, "", "ranked", "eu").await;
    publish(&client, "origin", "new", "eu").await;
    for queue in ["mixed-091", "mixed-10", "ranked-5", "origin"] {
        assert_eq!(client.take(queue).await.data, b"eu", "{queue}");
    }
}

async fn only_a_fanout_exchange_delivers_keys_outside_the_topic(rabbit: &Rabbit) {
    let client = rabbit.client().await;
    let folder = tempfile::tempdir().unwrap();
    let channel = &client.channel;
    let mut routes = String::new();
    for (name, kind) in [
        ("to-all", ExchangeKind::Fanout),
        ("to-one", ExchangeKind::Direct),
    ] {
        let options = ExchangeDeclareOptions::default();
        let declared = channel.exchange_declare(name.into(), kind, options, FieldTable::default());
        declared.await.unwrap();
        let from = format!("broker = 'v091', exchange = '{name}', topic = 'bound'");
        routes += &route(name, &from, &format!("broker = 'v091', queue = '{name}'"));
    }
    let _gateway = start(folder.path(), &configuration(rabbit, &routes)).await;
    for (name, first) in [("to-all", "other"), ("to-one", "bound")] {
        for key in ["other", "bound"] {
            let hidden = AMQPValue::FieldArray(vec![text("bound")].into());
            let properties = BasicProperties::default().with_headers(headers("BCC", hidden));
            let options = BasicPublishOptions::default();
            let sent =
                channel.basic_publish(name.into(), key.into(), options, key.as_bytes(), properties);
            sent.await.unwrap().await.unwrap();
        }
        assert_eq!(client.take(name).await.data, first.as_bytes(), "{name}");
    }
}

async fn wait_for_queue(rabbit: &Rabbit, queue: &str) {
    let client = rabbit.client().await;
    let exists = || async { client.has_queue(queue).await.then_some(()) };
    assert!(eventually_some(exists, TIMEOUT).await.is_some(), "{queue}");
}
